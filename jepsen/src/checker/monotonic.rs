//! Guarantee: on one node, reads never go back in time, whatever client or connection makes them.
//!
//! Rows of `t` are only ever added, so their number tells how far a read is. What was undone may go again (`undone`). Of clients of the
//! proxy only reads at `eventual` count: others may be answered by another node.

use std::collections::BTreeMap;

use super::undone::Undone;
use super::{Anomaly, Evidence, anomaly};
use crate::history::{Level, Micros, Operation, Outcome};

const GUARANTEE: &str = "monotonic";

/// How long a node that starts may have the primary answer all its requests.
const START: Micros = 20_000_000;

/// Returns whether a read through the proxy may show the primary's state instead of its node's.
fn may_be_forwarded(evidence: &Evidence, read: &Operation) -> bool {
    let mut restarts = evidence.faults.restarts.iter();
    read.level.is_some()
        && restarts.any(|restart| {
            restart.node == read.node
                && (restart.ended..restart.begun.saturating_add(START)).contains(&read.begin)
        })
}

/// Checks all databases, node by node.
#[must_use]
pub fn monotonic(evidence: &Evidence) -> Vec<Anomaly> {
    let mut all = Vec::new();
    let undone = Undone::new(evidence);
    let mut nodes: BTreeMap<(&str, usize), Vec<(&Operation, i64)>> = BTreeMap::new();
    for operation in evidence
        .operations
        .iter()
        .filter(|o| o.outcome == Outcome::Ok)
    {
        if let Some(seen) = operation.seen
            && matches!(operation.level, None | Some(Level::Eventual))
        {
            let at = (operation.db.as_str(), operation.node);
            nodes.entry(at).or_default().push((operation, seen.rows));
        }
    }
    for ((db, node), mut reads) in nodes {
        reads.sort_by_key(|(o, _)| o.begin);
        let mut ended = reads.clone();
        ended.retain(|(o, _)| !may_be_forwarded(evidence, o));
        ended.sort_by_key(|(o, _)| o.end);
        let mut ended = ended.into_iter().peekable();
        let mut furthest: Option<(&Operation, i64)> = None;
        for (operation, rows) in reads {
            while let Some((earlier, had)) = ended.next_if(|(o, _)| o.is_before(operation)) {
                if furthest.is_none_or(|(_, most)| had >= most) {
                    furthest = Some((earlier, had));
                }
            }
            let Some((earlier, had)) = furthest.take_if(|(_, had)| *had > rows) else {
                continue;
            };
            // What a disk lost is fetched anew, and until then the node has an older past, or none.
            let has_past = !(evidence.faults.lost_disks.iter())
                .chain(&evidence.faults.damaged_disks)
                .any(|(lost, at)| *lost == node && (earlier.begin..operation.begin).contains(at));
            let may_go = if undone.is_shown_by(earlier) {
                i64::try_from(undone.before(earlier).count()).unwrap_or(i64::MAX)
            } else {
                0
            };
            if has_past && had - rows > may_go {
                let text = format!("n{node} showed {had} rows, and later {rows}");
                all.push(Anomaly {
                    history: vec![earlier.clone(), operation.clone()],
                    ..anomaly(GUARANTEE, db, text)
                });
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Restart;
    use crate::checker::tests::{self, evidence, holding, write};

    fn read(node: usize, at: u64, rows: i64) -> Operation {
        tests::read(node, at, rows, 0)
    }

    #[test]
    fn a_node_that_goes_back_is_found_once() {
        let run = |reads| monotonic(&evidence(reads, vec![])).len();
        assert_eq!(
            run(vec![
                read(0, 10, 5),
                read(1, 20, 3),
                read(0, 30, 5),
                read(0, 40, 6)
            ]),
            0
        );
        assert_eq!(run(vec![read(0, 10, 5), read(0, 30, 4), read(0, 40, 4)]), 1);
    }

    #[test]
    fn reads_at_the_same_time_may_see_either() {
        let mut long = read(0, 10, 5);
        long.end = Some(50);
        assert_eq!(monotonic(&evidence(vec![long, read(0, 20, 4)], vec![])), []);
    }

    /// kill-all: a commit in doubt was on the disk of its node alone, which showed it again and then came back to the others.
    #[test]
    fn what_was_undone_may_go_again() {
        let mut in_doubt = write(7, 0, 5, Outcome::Info);
        in_doubt.end = None;
        let run = |latest, node, rows, there: &[i64]| {
            let shows = tests::read(node, 30, 5, latest);
            let reads = [in_doubt.clone(), shows, read(node, 50, rows)];
            let mut run = evidence(reads.to_vec(), vec![holding(there)]);
            run.faults.restarts = vec![Restart {
                node: 0,
                ended: 10,
                begun: 20,
            }];
            monotonic(&run).len()
        };
        assert_eq!(run(7, 0, 4, &[]), 0);
        // One row more, a write that took place, another node, another row.
        assert_eq!([run(7, 0, 3, &[]), run(7, 0, 4, &[7])], [1; 2]);
        assert_eq!([run(7, 1, 4, &[]), run(6, 0, 4, &[])], [1; 2]);
    }

    #[test]
    fn the_proxy_of_a_node_that_starts_may_show_the_primary() {
        let run = |level, at| {
            let forwarded = Operation {
                level,
                ..read(0, at, 5)
            };
            let mut run = evidence(vec![forwarded, read(0, at + 10, 3)], vec![]);
            run.faults.restarts = vec![Restart {
                node: 0,
                ended: 10,
                begun: 20,
            }];
            monotonic(&run).len()
        };
        let eventual = Some(Level::Eventual);
        assert_eq!(
            [run(eventual, 30), run(eventual, START + 30), run(None, 30)],
            [0, 1, 1]
        );
    }

    #[test]
    fn only_a_lost_or_damaged_disk_excuses_it() {
        let mut run = evidence(vec![read(0, 10, 5), read(0, 30, 4)], vec![]);
        run.faults.lost_disks = vec![(1, 20), (0, 5)];
        assert_eq!(monotonic(&run).len(), 1);
        run.faults.lost_disks = vec![(0, 20)];
        assert_eq!(monotonic(&run), []);
        run.faults.damaged_disks = std::mem::take(&mut run.faults.lost_disks);
        assert_eq!(monotonic(&run), []);
        // It was where it had been, and then went back.
        run.operations.insert(1, read(0, 25, 5));
        assert_eq!(monotonic(&run).len(), 1);
    }
}
