//! Decides which nodes are a quorum, and when a node may become a voter.

use std::collections::{BTreeMap, BTreeSet};

use litefs_ltx::{Checksum, Pos};
use litefs_mutation::mutated;

use super::choice::Report;
use litefs_base::DbName;

/// Returns whether these nodes are a majority of each set. There are two sets while voters change.
pub(crate) fn is_quorum(sets: &[BTreeSet<u64>], nodes: &BTreeSet<u64>) -> bool {
    !sets.is_empty() && sets.iter().all(|set| is_majority(set, nodes))
}

/// Returns whether a commit on these nodes is safe, also with the `coming` voters (INV-QUORUM-4).
pub fn is_commit_quorum(
    sets: &[BTreeSet<u64>],
    coming: Option<&BTreeSet<u64>>,
    nodes: &BTreeSet<u64>,
) -> bool {
    is_quorum(sets, nodes)
        && coming.is_none_or(|set| is_majority(set, nodes) || mutated!(NoBarrier))
}

fn is_majority(set: &BTreeSet<u64>, nodes: &BTreeSet<u64>) -> bool {
    set.intersection(nodes).count() > set.len() / 2
}

/// Returns whether a node has on disk what the primary of an epoch had at some moment.
///
/// Before the voters change, a majority of the new ones must have all commits that did not wait for
/// them (INV-QUORUM-4). A new node never hears of a removed database, so it does not need one.
pub fn is_caught_up(report: &Report, epoch: u64, floor: &BTreeMap<DbName, Pos>) -> bool {
    let has = |(db, pos): (&DbName, &Pos)| match report.databases.get(db) {
        Some(standing) => standing.pos.txid >= pos.txid,
        None => pos.post_apply_checksum == Checksum::EMPTY,
    };
    report.accepted_epoch == epoch && floor.iter().all(has)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::choice::DbReport;
    use litefs_ltx::Txid;

    #[test]
    fn a_node_without_a_removed_database_lacks_nothing() {
        let at = |txid, checksum| Pos {
            txid: Txid(txid),
            post_apply_checksum: checksum,
        };
        let report = |databases: &[(&str, u64)]| Report {
            accepted_epoch: 3,
            databases: (databases.iter())
                .map(|(name, txid)| {
                    let pos = at(*txid, Checksum::new(7));
                    (name.parse().unwrap(), DbReport::new(pos, 3))
                })
                .collect(),
            ..Report::default()
        };
        let floor = |checksum| BTreeMap::from([("a.db".parse().unwrap(), at(5, checksum))]);
        let (removed, there) = (floor(Checksum::EMPTY), floor(Checksum::new(7)));
        for (databases, with_removed, with_there) in [
            (&[][..], true, false),
            (&[("a.db", 4)][..], false, false),
            (&[("a.db", 5)][..], true, true),
        ] {
            assert_eq!(is_caught_up(&report(databases), 3, &removed), with_removed);
            assert_eq!(is_caught_up(&report(databases), 3, &there), with_there);
        }
        assert!(!is_caught_up(&report(&[]), 4, &removed));
    }
}
