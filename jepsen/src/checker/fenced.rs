//! Guarantee: a node that lost its role makes writers fail within seconds, whatever locks they
//! keep.
//!
//! Only a history that lost can show this: where commits wait for a majority, none is acknowledged
//! there. What another node committed since, and the cluster kept, tells that the role had gone.
//! While its daemon stands still or is dead, nobody can stop writers.

use std::collections::BTreeSet;

use super::durable::{Loss, held, missing};
use super::{Anomaly, Evidence, anomaly};
use crate::history::{Micros, Op, Operation, Outcome};

const GUARANTEE: &str = "fenced";
/// So long after another node took over, nothing is acknowledged any more.
const LATE: Micros = 5_000_000;
/// Two clients may note their commits in the wrong order within this time.
const NOTING: Micros = 200_000;

/// Checks all databases: the first row of each that was acknowledged too late.
#[must_use]
pub fn fenced(evidence: &Evidence) -> Vec<Anomaly> {
    let mut survivors = Vec::new();
    for db in evidence.finals.keys() {
        let there: BTreeSet<i64> = held(evidence, db).into_iter().flatten().collect();
        let is_there = |o: &&Operation| match o.op {
            Op::Write(id) => o.outcome == Outcome::Ok && there.contains(&id),
            Op::Turn(..) | Op::Read => false,
        };
        survivors.extend(evidence.of(db).filter(is_there));
    }
    survivors.sort_by_key(|o| o.end);
    let took_over = |late: &Operation| {
        // A write may wait for the lock until its node is the primary again. So its end counts.
        let until = late.end.map(|end| end + NOTING);
        let before = survivors.iter().rev().filter(|o| o.end < until);
        // The last that the cluster kept: by another node, since long.
        let mut since = before.take_while(|o| o.node != late.node);
        since
            .find(|o| o.end.is_some_and(|end| end + LATE < late.begin))
            .copied()
    };
    let mut all = Vec::new();
    for db in evidence.finals.keys() {
        let late = missing(evidence, db)
            .into_iter()
            .find_map(|(late, excuse)| {
                let is_late =
                    matches!(excuse, Some(Loss::KeptApart(_))) && is_awake(evidence, late);
                Some((late, took_over(late).filter(|_| is_late)?))
            });
        if let Some((late, other)) = late {
            let text = format!(
                "n{} acknowledged {:?} though n{} had taken over {} s before",
                late.node,
                late.op,
                other.node,
                (late.begin - other.end.unwrap_or(0)) / 1_000_000
            );
            all.push(Anomaly {
                history: vec![other.clone(), late.clone()],
                ..anomaly(GUARANTEE, db, text)
            });
        }
    }
    all
}

/// Whether the daemon could have stopped the writer: it had been there for as long as it may take.
fn is_awake(evidence: &Evidence, late: &Operation) -> bool {
    let since = late.begin.saturating_sub(LATE);
    let restarts = evidence
        .faults
        .restarts
        .iter()
        .map(|r| (r.node, r.ended, r.begun));
    let mut away = restarts.chain(evidence.faults.pauses.iter().copied());
    !away.any(|(node, from, to)| {
        node == late.node && from < late.end.unwrap_or(late.begin) && to > since
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding, write};
    use crate::durability::Durability;

    /// n0 writes row 1, n1 takes over with row 2, and n0 acknowledges row 3, which it keeps apart.
    fn run(late: Micros, pauses: &[(usize, Micros, Micros)]) -> usize {
        let ok = Outcome::Ok;
        let history = vec![
            write(1, 0, 10, ok),
            write(2, 1, 1_000, ok),
            write(3, 0, late, ok),
        ];
        let mut run = evidence(history, vec![holding(&[1, 2]); 2]);
        run.durability = Durability::Async;
        run.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1, 3])]);
        run.faults.pauses = pauses.to_vec();
        fenced(&run).len()
    }

    #[test]
    fn a_commit_long_after_another_node_took_over_is_found() {
        assert_eq!(run(2_000, &[]), 0);
        assert_eq!(run(LATE + 2_000, &[]), 1);
    }

    #[test]
    fn a_write_that_waited_until_its_node_was_the_primary_again_is_not_late() {
        let ok = Outcome::Ok;
        let waited = Operation {
            end: Some(3 * LATE),
            ..write(3, 0, 2 * LATE, ok)
        };
        let history = vec![write(1, 1, 10, ok), waited, write(2, 0, 3 * LATE - 9, ok)];
        let mut run = evidence(history, vec![holding(&[1, 2]); 2]);
        run.durability = Durability::Async;
        run.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1, 2, 3])]);
        assert_eq!(fenced(&run), []);
    }

    #[test]
    fn a_daemon_that_stands_still_stops_nobody() {
        let late = 2 * LATE;
        assert_eq!(run(late, &[(0, 500, late - 100)]), 0);
        assert_eq!(run(late, &[(1, 500, late - 100)]), 1);
        assert_eq!(run(late, &[(0, 500, late - LATE - 1)]), 1);
    }
}
