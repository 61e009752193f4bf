//! Guarantee: a healthy cluster refuses no good transaction. A program may find a database busy
//! there, and never hears of an I/O error.

use super::{Anomaly, Evidence, anomaly};

const GUARANTEE: &str = "refused";
/// What SQLite says of a file that cannot be read, written or opened.
const REFUSALS: [&str; 2] = ["SystemIoFailure", "CannotOpen"];

/// Checks runs in which nothing is broken.
#[must_use]
pub fn refused(evidence: &Evidence) -> Vec<Anomaly> {
    let is_refused = |error: &String| REFUSALS.iter().any(|word| error.contains(word));
    let all = evidence
        .operations
        .iter()
        .filter(|_| evidence.faults.is_healthy);
    let refused = all.filter_map(|o| Some((o, o.error.as_ref().filter(|e| is_refused(e))?)));
    let say = |(operation, error): (&crate::history::Operation, &String)| Anomaly {
        history: vec![operation.clone()],
        ..anomaly(
            GUARANTEE,
            &operation.db,
            format!("{:?} on n{}: {error}", operation.op, operation.node),
        )
    };
    refused.map(say).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding, write};
    use crate::history::Outcome;

    #[test]
    fn an_io_error_is_found_where_nothing_is_broken() {
        let run = |error: &str, is_healthy| {
            let mut write = write(1, 0, 10, Outcome::Info);
            write.error = Some(error.into());
            let mut run = evidence(vec![write], vec![holding(&[1])]);
            run.faults.is_healthy = is_healthy;
            refused(&run).len()
        };
        assert_eq!(run("SystemIoFailure 778: disk I/O error", true), 1);
        assert_eq!(run("fail CannotOpen 14: unable to open", true), 1);
        assert_eq!(run("DatabaseBusy 5: database is locked", true), 0);
        assert_eq!(run("SystemIoFailure 778: disk I/O error", false), 0);
    }
}
