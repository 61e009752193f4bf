//! Writes that reads may have shown although they never took place.
//!
//! A commit in doubt is seen by nobody until it is decided, unless the node was killed or restarted meanwhile (docs/develop/consistency.md):
//! then its disk has it, and the node shows it until it comes back to the history of the others. So a write is undone if nobody knows
//! what became of it, no node has it at the end, and the daemon of its node ended and began again after it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Evidence, durable};
use crate::history::{Level, Op, Operation, Outcome};

/// All such writes, by database.
pub(super) struct Undone<'a> {
    evidence: &'a Evidence,
    writes: BTreeMap<&'a str, Vec<&'a Operation>>,
}

impl<'a> Undone<'a> {
    pub(super) fn new(evidence: &'a Evidence) -> Undone<'a> {
        let mut writes: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for db in evidence.finals.keys() {
            let there: BTreeSet<i64> = durable::held(evidence, db).into_iter().flatten().collect();
            let is_gone = |o: &&Operation| match o.op {
                Op::Write(id) => o.outcome == Outcome::Info && !there.contains(&id),
                Op::Turn(..) | Op::Read => false,
            };
            writes.insert(db, evidence.of(db).filter(is_gone).collect());
        }
        Undone { evidence, writes }
    }

    /// Those that a node may have shown by then.
    pub(super) fn before(&self, read: &'a Operation) -> impl Iterator<Item = &'a Operation> {
        let writes = self.writes.get(read.db.as_str()).into_iter().flatten();
        writes.copied().filter(|write| {
            // Which node it was that a request through the proxy wrote on is not known.
            let is_here = write.node == read.node || write.level.is_some();
            let mut restarts = self.evidence.faults.restarts.iter();
            is_here
                && restarts.any(|restart| {
                    restart.node == read.node
                        && write.begin < restart.begun
                        && read.end.is_none_or(|end| restart.ended < end)
                })
        })
    }

    /// Whether a read is of a state that ends with one of them: nothing comes after what is undone. A strong one is confirmed, and must
    /// not be.
    pub(super) fn is_shown_by(&self, read: &'a Operation) -> bool {
        let latest = read.seen.map(|seen| Op::Write(seen.latest));
        read.level != Some(Level::Strong)
            && latest.is_some_and(|latest| self.before(read).any(|write| write.op == latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{self, evidence, holding, write};
    use crate::checker::{Restart, serializable, sessions};
    use crate::history::{Micros, Step};
    use Step::{Append, List, Version};

    const RESTART: Restart = Restart {
        node: 0,
        ended: 100,
        begun: 200,
    };

    fn read(node: usize, at: Micros, step: Step, latest: i64) -> Operation {
        Operation {
            steps: vec![step],
            ..tests::read(node, at, 5, latest)
        }
    }

    /// kill-all: n0 alone had the append of 99 on its disk, and showed it until it came back to the others.
    #[test]
    fn reads_of_what_was_undone_are_no_order() {
        let append = |value, node, at, outcome| Operation {
            steps: vec![Append(1, value)],
            ..write(value, node, at, outcome)
        };
        let run = |shown: Operation, there: &[i64]| {
            let history = vec![
                append(1, 0, 10, Outcome::Ok),
                append(99, 0, 90, Outcome::Info),
                shown,
                append(3, 1, 400, Outcome::Ok),
                read(1, 500, List(1, Some(vec![1, 3])), 3),
            ];
            let mut run = evidence(history, vec![holding(there)]);
            run.faults.restarts = vec![RESTART];
            serializable(&run).len()
        };
        let list = || List(1, Some(vec![1, 99]));
        assert_eq!(run(read(0, 300, list(), 99), &[1, 3]), 0);
        // Before the restart, on another node, of what took place, or by a transaction that the cluster confirmed.
        assert_eq!(run(read(0, 95, list(), 99), &[1, 3]), 1);
        assert_eq!(run(read(1, 300, list(), 99), &[1, 3]), 1);
        assert_eq!(run(read(0, 300, list(), 99), &[1, 3, 99]), 1);
        let mut confirmed = read(0, 300, list(), 0);
        (confirmed.op, confirmed.seen) = (Op::Write(5), None);
        assert!(run(confirmed, &[1, 3, 5]) > 0);
    }

    #[test]
    fn a_version_that_was_undone_counts_only_for_strong_reads() {
        let answer = |mut operation: Operation, level, version| {
            operation.level = Some(level);
            operation.steps = vec![Version(version)];
            operation
        };
        let run = |level, latest, restarts: &[Restart]| {
            let history = vec![
                answer(write(9, 1, 90, Outcome::Info), Level::Session, None),
                answer(read(0, 300, Version(None), latest), level, Some(8)),
                answer(write(10, 1, 400, Outcome::Ok), Level::Session, Some(8)),
            ];
            let mut run = evidence(history, vec![holding(&[10])]);
            run.faults.restarts = restarts.to_vec();
            sessions(&run).len()
        };
        assert_eq!(run(Level::Session, 9, &[RESTART]), 0);
        assert_eq!(run(Level::Session, 8, &[RESTART]), 1);
        assert_eq!(run(Level::Session, 9, &[]), 1);
        assert!(run(Level::Strong, 9, &[RESTART]) > 0);
    }
}
