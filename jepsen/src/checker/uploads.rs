//! Guarantee: with `gated`, an upload that got the status 200 is on all nodes and in the backup
//! until it is removed. No row lacks its file, and each file has all the bytes that were sent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Anomaly, Evidence, PROOF, anomaly};
use crate::durability::Durability;

const GUARANTEE: &str = "uploads";

/// The result of a client's last request about a picture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Promise {
    /// Its last request has failed.
    None,
    /// It is there.
    Kept,
    /// It is gone.
    Removed,
}

/// A picture that a client has sent.
#[derive(Debug, Clone, Serialize)]
pub struct Sent {
    /// Its length and checksum.
    pub sum: String,
    /// The result of its last request.
    pub promise: Promise,
}

/// The lengths and checksums that a place has for one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Picture {
    /// Those in the row.
    pub row: Option<String>,
    /// Those of the file.
    pub file: Option<String>,
}

/// The history of the workload `uploads`.
#[derive(Debug, Default, Serialize)]
pub struct Uploads {
    /// All pictures, by their names.
    pub sent: BTreeMap<String, Sent>,
    /// How often a client has looked at pictures.
    pub look_count: usize,
    /// The faults that those looks have found.
    pub faults: Vec<String>,
    /// The results of the site's exclusive creations, each after its name.
    pub claims: Vec<String>,
    /// The pictures of each node and of the backup, at the end.
    pub finals: BTreeMap<String, BTreeMap<String, Picture>>,
}

impl Uploads {
    /// Says how much the clients were told, unless the run has no such clients.
    pub(super) fn summary(&self) -> Option<String> {
        let count = |promise| {
            self.sent
                .values()
                .filter(|it| it.promise == promise)
                .count()
        };
        (!self.sent.is_empty()).then(|| {
            let (kept, removed) = (count(Promise::Kept), count(Promise::Removed));
            let (all, looks) = (self.sent.len(), self.look_count);
            format!("of {all} uploads {kept} kept and {removed} removed, {looks} looks")
        })
    }

    /// On a full disk the program itself closes a part of a file, and writes no row.
    fn faults(&self, had_full_disk: bool) -> Vec<String> {
        let mut all = self.faults.clone();
        for (place, pictures) in &self.finals {
            for (name, Sent { sum, promise }) in &self.sent {
                let Picture { row, file } = pictures.get(name).cloned().unwrap_or_default();
                let is_whole = file.as_ref() == Some(sum);
                let is_right = match promise {
                    Promise::Kept => is_whole && row.is_some(),
                    Promise::Removed => file.is_none() && row.is_none(),
                    Promise::None => is_whole || row.is_none() && (file.is_none() || had_full_disk),
                };
                if !is_right {
                    all.push(format!(
                        "{name} ({sum}, {promise:?}): {place} has the row {row:?} and the file {file:?}"
                    ));
                }
            }
            let first = self.finals.first_key_value();
            if let Some((first, _)) = first.filter(|(_, first)| *first != pictures) {
                all.push(format!("{place} and {first} have different pictures"));
            }
        }
        all
    }
}

/// Checks a run with `gated`.
#[must_use]
pub fn uploads(evidence: &Evidence) -> Vec<Anomaly> {
    let uploads = &evidence.watched.receipts.uploads;
    if uploads.sent.is_empty() || evidence.durability != Durability::Gated {
        return Vec::new();
    }
    let is_idle = uploads.look_count == 0;
    let idle = is_idle.then(|| anomaly(PROOF, "", "no client saw its upload"));
    let faults = uploads.faults(evidence.faults.had_full_disk).into_iter();
    let claims = evidence
        .faults
        .is_healthy
        .then(|| super::claims::faults(uploads));
    let faults = faults.chain(claims.unwrap_or_default());
    Vec::from_iter(faults.map(|it| anomaly(GUARANTEE, "", it)).chain(idle))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_right(promise: Promise, row: Option<&str>, file: Option<&str>) -> bool {
        let [row, file] = [row, file].map(|it| it.map(String::from));
        let sum = "whole".to_owned();
        let uploads = Uploads {
            sent: [("a".into(), Sent { sum, promise })].into(),
            finals: [("n0".into(), [("a".into(), Picture { row, file })].into())].into(),
            ..Uploads::default()
        };
        uploads.faults(false).is_empty()
    }

    #[test]
    fn a_lost_upload_a_part_and_a_row_without_its_file_are_found() {
        let whole = Some("whole");
        assert!(is_right(Promise::Kept, whole, whole));
        assert!(is_right(Promise::None, None, whole) && is_right(Promise::None, None, None));
        assert!(!is_right(Promise::Kept, None, None));
        assert!(!is_right(Promise::None, whole, None));
        assert!(!is_right(Promise::None, None, Some("part")));
        assert!(!is_right(Promise::Removed, None, whole));
    }
}
