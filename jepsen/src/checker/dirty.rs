//! Guarantee: a read is of a state that took place: the write that came last in it is there at the end.
//!
//! What a node has alone and shows after a restart may be undone (`undone`).

use std::collections::{BTreeMap, BTreeSet};

use super::undone::Undone;
use super::{Anomaly, Evidence, anomaly, durable};
use crate::history::{Op, Operation};

const GUARANTEE: &str = "dirty read";

/// Checks all databases.
#[must_use]
pub fn dirty(evidence: &Evidence) -> Vec<Anomaly> {
    let undone = Undone::new(evidence);
    let mut all = Vec::new();
    for db in evidence.finals.keys() {
        let there: BTreeSet<i64> = durable::held(evidence, db).into_iter().flatten().collect();
        let writes = evidence.of(db).filter_map(|o| match o.op {
            Op::Write(id) => Some((id, o)),
            Op::Turn(..) | Op::Read => None,
        });
        let writes: BTreeMap<i64, &Operation> = writes.collect();
        // Each write once, with the first read that shows it.
        let mut found = BTreeSet::new();
        for read in evidence.of(db) {
            let Some(seen) = read.seen.filter(|seen| seen.latest != 0) else {
                continue;
            };
            let id = seen.latest;
            if there.contains(&id) || undone.is_shown_by(read) || !found.insert(id) {
                continue;
            }
            let write = writes.get(&id).copied();
            let outcome = write.map(|write| write.outcome);
            let text = format!(
                "n{} showed row {id} ({outcome:?}), which is not there at the end",
                read.node
            );
            all.push(Anomaly {
                history: write.into_iter().chain([read]).cloned().collect(),
                ..anomaly(GUARANTEE, db, text)
            });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Restart;
    use crate::checker::tests::{evidence, holding, read, write};
    use crate::history::Outcome;

    /// Adya's G1a: a replica shows a commit that is in doubt, and the cluster goes on without it.
    #[test]
    fn what_is_shown_and_never_took_place_is_found_once() {
        let run = |outcome, shown, there: &[i64], restarts: &[Restart]| {
            let history = vec![
                write(1, 0, 10, Outcome::Ok),
                write(9, 0, 20, outcome),
                read(1, 30, 2, shown),
                read(1, 40, 2, shown),
            ];
            let mut run = evidence(history, vec![holding(there)]);
            run.faults.restarts = restarts.to_vec();
            dirty(&run).len()
        };
        assert_eq!(run(Outcome::Info, 9, &[1], &[]), 1);
        assert_eq!(run(Outcome::Fail, 9, &[1], &[]), 1);
        assert_eq!(run(Outcome::Ok, 9, &[1], &[]), 1);
        assert_eq!(run(Outcome::Info, 7, &[1], &[]), 1);
        assert_eq!(run(Outcome::Info, 9, &[1, 9], &[]), 0);
        assert_eq!(run(Outcome::Info, 1, &[1], &[]), 0);
        let restart = |node| Restart {
            node,
            ended: 22,
            begun: 25,
        };
        // The node that wrote it may show it again; others had nothing to do with it.
        assert_eq!(run(Outcome::Info, 9, &[1], &[restart(1)]), 1);
        assert_eq!(run(Outcome::Info, 9, &[1], &[restart(0)]), 1);
    }
}
