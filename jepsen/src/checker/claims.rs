//! Guarantee: on a healthy cluster, one node gets a name that all try to create, no call fails, and
//! all nodes have the winner's bytes. A failover may lose a claim, because no response waits for
//! it.
//! `uploads` still requires that all nodes agree then.

use super::Uploads;

/// Returns the results that some place contradicts: a second winner's, or an error.
pub(super) fn faults(uploads: &Uploads) -> Vec<String> {
    let mut all = Vec::new();
    for (name, result) in uploads.claims.iter().filter_map(|it| it.split_once(' ')) {
        for (place, files) in &uploads.finals {
            let file = files.get(name).and_then(|it| it.file.as_deref());
            if file != Some(result) {
                all.push(format!(
                    "the claim of {name} gave {result}, and {place} has {file:?}"
                ));
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::super::Picture;
    use super::*;

    #[test]
    fn a_second_winner_is_found() {
        let (row, file) = (None, Some("first".to_owned()));
        let mut uploads = Uploads {
            claims: vec!["a first".into()],
            finals: [("n0".into(), [("a".into(), Picture { row, file })].into())].into(),
            ..Uploads::default()
        };
        assert!(faults(&uploads).is_empty());
        uploads.claims.push("a second".into());
        assert_eq!(faults(&uploads).len(), 1);
    }
}
