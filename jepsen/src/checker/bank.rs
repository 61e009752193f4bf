//! Guarantee: every read is of one state. A bank's sum is constant in each, rows do not come and go within one, and SQLite
//! never calls a database damaged.
//!
//! Only a connection from before a restart of the daemon may hear once, and then no more, that its file is no database
//! (docs/develop/consistency.md).

use super::{Anomaly, Evidence, anomaly};
use crate::history::Operation;
use crate::workload::TOTAL;

const GUARANTEE: &str = "snapshot";
/// What SQLite says of a database that is damaged, or of pages of two states.
const DAMAGE: [&str; 2] = ["DatabaseCorrupt", CUT_OFF];
/// And of a file that is no longer the database's.
const CUT_OFF: &str = "NotADatabase";
/// After these a connection stays open.
const PASSING: [&str; 3] = ["DatabaseBusy", "DiskFull", "ReadOnly"];

/// Whether this is the first that a connection says after the daemon ended that it was opened with.
fn is_cut_off(evidence: &Evidence, operation: &Operation) -> bool {
    let ended = |o: &Operation| o.end.unwrap_or(o.begin);
    let restarts = evidence.faults.restarts.iter().filter(|restart| {
        restart.node == operation.node && restart.ended <= ended(operation) && restart.ended > 0
    });
    let Some(last) = restarts.map(|restart| restart.ended).max() else {
        return false;
    };
    let has_closed = |o: &&Operation| {
        let passes = |error: &String| PASSING.iter().any(|word| error.starts_with(word));
        o.process == operation.process && o.error.as_ref().is_some_and(|error| !passes(error))
    };
    let mut closed = evidence.operations.iter().filter(has_closed).map(ended);
    !closed.any(|at| (last..ended(operation)).contains(&at))
}

/// Checks all reads, and the final states.
#[must_use]
pub fn snapshots(evidence: &Evidence) -> Vec<Anomaly> {
    let mut all = Vec::new();
    for operation in &evidence.operations {
        let at = format!(
            "n{} ({}) at {}",
            operation.node, operation.process, operation.begin
        );
        if let Some(error) = &operation.error
            && DAMAGE.iter().any(|word| error.contains(word))
            && !(error.starts_with(CUT_OFF) && is_cut_off(evidence, operation))
        {
            all.push(anomaly(GUARANTEE, &operation.db, format!("{at}: {error}")));
        }
        let Some(seen) = operation.seen else { continue };
        if seen.sum.is_some_and(|sum| sum != TOTAL) {
            let text = format!("{at}: the sum is {:?}, not {TOTAL}", seen.sum);
            all.push(anomaly(GUARANTEE, &operation.db, text));
        }
        if seen.rows != seen.rows_again {
            let text = format!("{at}: {} rows, then {}", seen.rows, seen.rows_again);
            all.push(anomaly(GUARANTEE, &operation.db, text));
        }
    }
    for (db, finals) in evidence.finals.iter().chain(&evidence.copies) {
        for (node, state) in finals.iter().enumerate() {
            if let Ok(content) = &state.content
                && content.sum.is_some_and(|sum| sum != TOTAL)
            {
                let text = format!("n{node} at the end: the sum is {:?}", content.sum);
                all.push(anomaly(GUARANTEE, db, text));
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Restart;
    use crate::checker::tests::{self, evidence, holding};
    use crate::history::{Micros, Outcome};

    fn read(rows: i64, rows_again: i64, sum: Option<i64>) -> Operation {
        let mut read = tests::read(1, 5, rows, 0);
        if let Some(seen) = &mut read.seen {
            (seen.rows_again, seen.sum) = (rows_again, sum);
        }
        read
    }

    fn says(error: &str, at: Micros) -> Operation {
        Operation {
            seen: None,
            outcome: Outcome::Fail,
            error: Some(error.into()),
            ..tests::read(0, at, 0, 0)
        }
    }

    #[test]
    fn damage_is_found_and_a_file_of_the_past_is_none() {
        let run = |errors: &[(&str, Micros)]| {
            let history = errors.iter().map(|(error, at)| says(error, *at));
            let mut run = evidence(history.collect(), vec![]);
            let restart = |node, ended| Restart {
                node,
                ended,
                begun: ended + 10,
            };
            run.faults.restarts = vec![restart(0, 0), restart(0, 100), restart(1, 300)];
            snapshots(&run).len()
        };
        assert_eq!(run(&[("fail DatabaseCorrupt 11: x", 120)]), 1);
        assert_eq!(run(&[("NotADatabase 26: x", 50)]), 1);
        assert_eq!(run(&[("NotADatabase 26: x", 120)]), 0);
        assert_eq!(
            run(&[("DatabaseBusy 5: x", 110), ("NotADatabase 26: x", 120)]),
            0
        );
        // It had been opened anew.
        assert_eq!(
            run(&[("SystemIoFailure 10: x", 110), ("NotADatabase 26: x", 120)]),
            1
        );
        assert_eq!(
            run(&[("NotADatabase 26: x", 120), ("NotADatabase 26: x", 400)]),
            1
        );
    }

    #[test]
    fn sums_and_counts_must_hold() {
        let good = evidence(vec![read(3, 3, Some(TOTAL)), read(0, 0, None)], vec![]);
        assert_eq!(snapshots(&good), []);
        for bad in [read(3, 3, Some(TOTAL - 1)), read(3, 4, None)] {
            assert_eq!(snapshots(&evidence(vec![bad], vec![])).len(), 1);
        }
    }

    #[test]
    fn a_wrong_sum_at_the_end_is_found() {
        let mut last = holding(&[]);
        if let Ok(content) = &mut last.content {
            content.sum = Some(TOTAL + 1);
        }
        assert_eq!(snapshots(&evidence(vec![], vec![last])).len(), 1);
    }

    #[test]
    fn damage_is_found() {
        let mut bad = tests::write(1, 0, 1, Outcome::Fail);
        bad.error = Some("DatabaseCorrupt 11: database disk image is malformed".into());
        assert_eq!(snapshots(&evidence(vec![bad], vec![])).len(), 1);
    }
}
