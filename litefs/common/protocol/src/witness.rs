//! The extra rules for a cluster with a witness, which votes and stores no database.
//!
//! A witness acknowledges no commit. So a commit that a majority has is on a node with data in
//! every other majority too, and a takeover finds it. Commits that did not wait need one more rule.
//!
//! INV-WITNESS-1: a winner opens writes only with everything that the witnesses among its answers
//! have noted, or after all voters have answered. Otherwise a node that was away for a day could
//! take over with the witness's vote, and a day of commits would diverge. The one exception
//! is files that give way by INV-TAKEOVER-4.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use litefs_ltx::{Checksum, Pos};

use super::choice::Report;
use litefs_base::DbName;

/// The positions that a witness saw on a primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Witnessed {
    /// The primary's epoch.
    pub epoch: u64,
    /// TXID and checksum of each database, as in the `-pos` file.
    pub positions: std::collections::BTreeMap<String, String>,
}

/// Positions that the primary of an epoch had some seconds before a witness last saw it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Floor {
    pub epoch: u64,
    pub databases: BTreeMap<DbName, Pos>,
}

/// The nodes that answered are too far behind to take over.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the witness saw {db} at {pos}, and no node that answers has that: start the former primary. \
     If it is gone for good, remove the file `witnessed` from the witness's data.dir"
)]
pub struct TooFarBehind {
    db: DbName,
    pos: Pos,
}

impl Floor {
    /// Checks that a takeover from these reports would begin at this floor or above it.
    pub fn check(&self, reports: &[&Report]) -> Result<(), TooFarBehind> {
        let newest = reports.iter().map(|r| r.accepted_epoch).max().unwrap_or(0);
        let has = |report: &Report, db, pos: Pos| match (
            newest.cmp(&self.epoch),
            report.databases.get(db),
        ) {
            // A later primary has decided what stays of that epoch.
            (Ordering::Greater, _) => true,
            (_, None) => pos.post_apply_checksum == Checksum::EMPTY,
            (Ordering::Equal, Some(copy)) => copy.pos.txid >= pos.txid,
            // A higher TXID may belong to another history.
            (Ordering::Less, Some(copy)) => copy.pos == pos,
        };
        for (db, &pos) in &self.databases {
            // INV-TAKEOVER-1: the winner takes nothing from the other nodes.
            let mut sources = reports.iter().filter(|r| r.accepted_epoch == newest);
            if !sources.any(|report| has(report, db, pos)) {
                return Err(TooFarBehind {
                    db: db.clone(),
                    pos,
                });
            }
        }
        Ok(())
    }
}

/// Returns whether the voters may become a set of `voter_count` nodes (INV-QUORUM-4). `witnesses`
/// counts only those that answer.
///
/// Together they must be a majority, and every majority must include a node that has caught up.
pub fn may_change_voters(caught_up: usize, witnesses: usize, voter_count: usize) -> bool {
    2 * (caught_up + witnesses) > voter_count && 2 * caught_up >= voter_count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::choice::DbReport;
    use litefs_ltx::Txid;

    #[test]
    fn a_takeover_needs_what_the_witness_noted_unless_a_later_primary_decided() {
        let db: DbName = "a.db".parse().unwrap();
        let pos = |txid| Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(txid),
        };
        let floor = Floor {
            epoch: 5,
            databases: [(db.clone(), pos(10))].into(),
        };
        for (epoch, txid, may_open) in [
            (5, Some(10), true),
            (5, Some(11), true),
            (5, Some(9), false),
            (5, None, false),
            (4, Some(10), true),
            (4, Some(11), false),
            (6, Some(9), true),
        ] {
            let copy = txid.map(|txid| (db.clone(), DbReport::new(pos(txid), epoch)));
            let winner = Report {
                accepted_epoch: epoch,
                databases: copy.into_iter().collect(),
                ..Report::default()
            };
            let checked = floor.check(&[&winner, &Report::default()]);
            assert_eq!(checked.is_ok(), may_open, "epoch {epoch}, {txid:?}");
        }
    }

    #[test]
    fn after_a_change_of_the_voters_every_majority_has_the_data() {
        for voters in 1..=7 {
            let majority = voters / 2 + 1;
            for caught_up in 0..=voters {
                assert_eq!(
                    may_change_voters(caught_up, 0, voters),
                    caught_up >= majority
                );
                let rest = voters - caught_up;
                assert_eq!(may_change_voters(caught_up, rest, voters), rest < majority);
            }
        }
    }
}
