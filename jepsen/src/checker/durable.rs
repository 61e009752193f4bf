//! Guarantee: what was acknowledged is there at the end, what failed is not.
//!
//! | durability | an acknowledged row is missing | accounted for by |
//! |---|---|---|
//! | quorum; gated through the proxy | never | nothing |
//! | async; gated without the proxy | when its node's history lost | what a node keeps apart, or the loss of the disk of its node right after it |
//! | bounded | so too, and then not many, and none much older than the last | the same |
//!
//! Where roles are only handed over, nothing is ever missing.
//!
//! A history loses its end: what is kept apart accounts for a row only if all that was written after it there is missing too. Nothing
//! excuses a row that failed and is there, or one that nobody wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Anomaly, Evidence, anomaly};
use crate::durability::Durability;
use crate::history::{Micros, Op, Operation, Outcome};

const GUARANTEE: &str = "durable";
/// No replica is further behind, even where writers use up the machine.
pub(super) const BEHIND: Micros = 5_000_000;

/// The loss to which a missing row belongs. It follows the write, and the durability limits it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// The number of what is kept apart.
    KeptApart(usize),
    /// The disk of a node was lost, then.
    DiskLost(usize, Micros),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Loss::KeptApart(_) => f.write_str("a history that lost and is kept apart"),
            Loss::DiskLost(node, _) => write!(f, "the disk that n{node} lost"),
        }
    }
}

/// Acknowledged rows that a node does not hold at the end, with what accounts for them: nothing, if they are lost.
#[must_use]
pub fn missing<'a>(evidence: &'a Evidence, db: &'a str) -> Vec<(&'a Operation, Option<Loss>)> {
    let present: Vec<BTreeSet<i64>> = held(evidence, db);
    let acknowledged = evidence.of(db).filter(|o| o.outcome == Outcome::Ok);
    let written = acknowledged.filter_map(|o| match o.op {
        Op::Write(id) => Some((o, id)),
        Op::Turn(..) | Op::Read => None,
    });
    let is_there = |(_, id): &(&Operation, i64)| present.iter().all(|ids| ids.contains(id));
    let (there, missing): (Vec<_>, Vec<_>) = written.partition(is_there);
    let apart = evidence.kept_apart.get(db).into_iter().flatten();
    // With the begin of the last write that survives of it.
    let survives = |rows: &BTreeSet<i64>| {
        let survivors = there.iter().filter(|(_, id)| rows.contains(id));
        survivors.map(|(o, _)| o.begin).max()
    };
    let apart: Vec<_> = apart.map(|rows| (rows, survives(rows))).collect();
    let excuse = |operation: &Operation, id: i64| {
        if evidence.keeps_acknowledged() || evidence.faults.is_gentle {
            return None;
        }
        let has_it = |(rows, survives): &(&BTreeSet<i64>, Option<Micros>)| {
            rows.contains(&id) && (survives.is_none() || operation.end >= *survives)
        };
        let entry = apart.iter().position(has_it).map(Loss::KeptApart);
        entry.or_else(|| {
            let acknowledged = operation.end.unwrap_or(operation.begin);
            let since = acknowledged..=acknowledged + BEHIND;
            let mut lost = evidence.faults.lost_disks.iter();
            lost.find(|(node, at)| *node == operation.node && since.contains(at))
                .map(|(node, at)| Loss::DiskLost(*node, *at))
        })
    };
    let excused = missing.into_iter().map(|(o, id)| (o, excuse(o, id)));
    excused.collect()
}

/// What each node holds.
pub(super) fn held(evidence: &Evidence, db: &str) -> Vec<BTreeSet<i64>> {
    let finals = evidence.finals.get(db).into_iter().flatten();
    // A node that cannot be read is another checker's matter, but where none can be, nothing is there.
    let contents = finals.filter_map(|f| f.content.as_ref().ok());
    let held: Vec<BTreeSet<i64>> = contents.map(|c| c.ids.iter().copied().collect()).collect();
    if held.is_empty() {
        vec![BTreeSet::new()]
    } else {
        held
    }
}

/// Missing rows by loss, in the order in which they were acknowledged.
fn losses<'a>(evidence: &'a Evidence, db: &'a str) -> Vec<Vec<&'a Operation>> {
    let mut losses: BTreeMap<Loss, Vec<&Operation>> = BTreeMap::new();
    for (operation, excuse) in missing(evidence, db) {
        if let Some(excuse) = excuse {
            losses.entry(excuse).or_default().push(operation);
        }
    }
    let mut all: Vec<_> = losses.into_values().collect();
    all.iter_mut().for_each(|rows| rows.sort_by_key(|o| o.end));
    all
}

/// Checks that no loss is larger than what a bound allows.
fn bounds(evidence: &Evidence, db: &str) -> Vec<Anomaly> {
    let Durability::Bounded { ms, count } = evidence.durability else {
        return Vec::new();
    };
    let mut all = Vec::new();
    for rows in losses(evidence, db) {
        let [first, .., last] = rows[..] else {
            continue;
        };
        let mut say = |text| {
            all.push(Anomaly {
                history: vec![first.clone(), last.clone()],
                ..anomaly(GUARANTEE, db, text)
            });
        };
        if rows.len() > count {
            say(format!(
                "n{} lost {} rows at once, and {count} are the bound",
                first.node,
                rows.len()
            ));
        }
        // The last returned later than it began: this much is certain.
        let older = last.begin.saturating_sub(first.end.unwrap_or(first.begin)) / 1000;
        if older > ms {
            say(format!(
                "n{} lost a row that was acknowledged {older} ms before another, and {ms} ms are the bound",
                first.node
            ));
        }
    }
    all
}

/// Checks all databases.
#[must_use]
pub fn durable(evidence: &Evidence) -> Vec<Anomaly> {
    let mut all = Vec::new();
    for db in evidence.finals.keys() {
        for (operation, excuse) in missing(evidence, db) {
            if excuse.is_none() {
                let Operation {
                    op, node, process, ..
                } = operation;
                all.push(anomaly(
                    GUARANTEE,
                    db,
                    format!(
                        "{op:?} was acknowledged on n{node} ({process}) at {:?} and is missing",
                        operation.end
                    ),
                ));
            }
        }
        all.extend(bounds(evidence, db));
        let mut written: BTreeMap<i64, &Operation> = BTreeMap::new();
        for operation in evidence.of(db) {
            if let Op::Write(id) = operation.op {
                written.insert(id, operation);
            }
        }
        let there: BTreeSet<i64> = held(evidence, db).into_iter().flatten().collect();
        for id in there {
            match written.get(&id) {
                None => all.push(anomaly(
                    GUARANTEE,
                    db,
                    format!("row {id} is there, and nobody wrote it"),
                )),
                Some(o) if o.outcome == Outcome::Fail => all.push(anomaly(
                    GUARANTEE,
                    db,
                    format!(
                        "row {id} failed on n{} ({:?}) and is there",
                        o.node, o.error
                    ),
                )),
                Some(_) => {}
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding, write};

    #[test]
    fn a_lost_row_is_found_on_one_node_too() {
        let operations = vec![write(1, 0, 1, Outcome::Ok), write(2, 0, 3, Outcome::Ok)];
        let bad = evidence(operations, vec![holding(&[1, 2]), holding(&[1])]);
        assert_eq!(durable(&bad).len(), 1);
    }

    #[test]
    fn a_database_that_no_node_has_is_lost() {
        let mut gone = holding(&[]);
        gone.content = Err("unable to open database file".into());
        let operations = vec![write(1, 0, 1, Outcome::Ok)];
        let bad = evidence(operations, vec![gone.clone(), gone]);
        assert_eq!(durable(&bad).len(), 1);
    }

    #[test]
    fn an_unknown_row_may_be_there_or_not() {
        let operations = vec![write(1, 0, 1, Outcome::Info), write(2, 0, 3, Outcome::Info)];
        assert_eq!(durable(&evidence(operations, vec![holding(&[2])])), []);
    }

    #[test]
    fn a_failed_row_must_not_be_there() {
        let bad = evidence(vec![write(1, 0, 1, Outcome::Fail)], vec![holding(&[1])]);
        assert_eq!(durable(&bad).len(), 1);
    }

    #[test]
    fn a_row_of_nobody_must_not_be_there() {
        assert_eq!(durable(&evidence(vec![], vec![holding(&[9])])).len(), 1);
    }

    #[test]
    fn quorum_accepts_no_excuse() {
        let mut bad = evidence(vec![write(1, 0, 1, Outcome::Ok)], vec![holding(&[])]);
        bad.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1])]);
        bad.faults.lost_disks.push((0, 9));
        assert_eq!(durable(&bad).len(), 1);
    }

    #[test]
    fn async_accepts_what_is_kept_apart_or_was_on_a_disk_that_is_lost() {
        let operations = vec![write(1, 0, 1, Outcome::Ok), write(2, 1, 3, Outcome::Ok)];
        let mut run = evidence(operations, vec![holding(&[])]);
        run.durability = Durability::Async;
        run.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1])]);
        run.faults.lost_disks.push((1, 9));
        assert_eq!(durable(&run), []);
        // The loss of another disk explains nothing, nor does one from before.
        run.faults.lost_disks = vec![(0, 9), (1, 2)];
        assert_eq!(durable(&run).len(), 1);
        // Nor does one long after it.
        run.faults.lost_disks = vec![(1, 4 + BEHIND)];
        assert_eq!(durable(&run), []);
        run.faults.lost_disks = vec![(1, 5 + BEHIND)];
        assert_eq!(durable(&run).len(), 1);
    }

    #[test]
    fn a_handoff_loses_nothing_in_any_mode() {
        let mut run = evidence(vec![write(1, 0, 1, Outcome::Ok)], vec![holding(&[])]);
        run.durability = Durability::Async;
        run.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1])]);
        assert_eq!(durable(&run), []);
        run.faults.is_gentle = true;
        assert_eq!(durable(&run).len(), 1);
    }

    #[test]
    fn a_loss_is_within_its_bounds() {
        // By node and time in milliseconds; the survivors are given, and what is kept apart.
        let run = |rows: &[(usize, Micros)], there: &[i64], apart: &[&[i64]]| {
            let written = (0..).zip(rows);
            let written = written.map(|(id, (node, at))| write(id, *node, at * 1000, Outcome::Ok));
            let mut run = evidence(written.collect(), vec![holding(there)]);
            run.durability = Durability::Bounded { ms: 100, count: 2 };
            let apart = apart.iter().map(|rows| rows.iter().copied().collect());
            run.kept_apart.insert("a.db".into(), apart.collect());
            durable(&run).len()
        };
        assert_eq!(run(&[(0, 10), (0, 20)], &[], &[&[0, 1]]), 0);
        assert_eq!(run(&[(0, 10), (0, 20), (0, 30)], &[], &[&[0, 1, 2]]), 1);
        assert_eq!(run(&[(0, 10), (0, 112)], &[], &[&[0, 1]]), 1);
        // Another node wrote meanwhile: these are two losses.
        let rows = [(0, 10), (0, 20), (1, 500), (0, 900)];
        assert_eq!(run(&rows, &[2], &[&[0, 1], &[2, 3]]), 0);
    }

    #[test]
    fn a_history_loses_its_end_and_nothing_else() {
        let written = [1, 2, 3].map(|id| write(id, 0, 10 * id.unsigned_abs(), Outcome::Ok));
        let run = |there: &[i64]| {
            let mut run = evidence(written.to_vec(), vec![holding(there)]);
            run.durability = Durability::Async;
            run.kept_apart
                .insert("a.db".into(), vec![BTreeSet::from([1, 2, 3])]);
            durable(&run).len()
        };
        assert_eq!([run(&[1, 2]), run(&[1]), run(&[])], [0; 3]);
        assert_eq!([run(&[1, 3]), run(&[3]), run(&[2])], [1, 2, 1]);
    }
}
