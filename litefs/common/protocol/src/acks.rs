//! Decides whether a majority of the voters has a commit on disk.
//!
//! INV-QUORUM-1: an acknowledgement counts only if all of these hold:
//! - It was given in the primary's own epoch.
//! - It covers bytes that are on disk.
//! - The voter had everything that this epoch began with. INV-TAKEOVER-1 relies on this.
//! - Its position is in the primary's own history.
//! - It is from the voter's present process. A restart may have brought an older disk.

use std::collections::{BTreeSet, HashMap};

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use litefs_base::DbName;

/// The acknowledgements of one epoch.
#[derive(Debug, Default)]
pub struct Acks {
    /// Epoch of which the rest is.
    epoch: u64,
    /// Voters that have accepted this epoch.
    accepted: BTreeSet<u64>,
    durable: HashMap<DbName, HashMap<u64, Pos>>,
    /// What the primary has on disk of each gated database.
    here: HashMap<DbName, Pos>,
    /// The process of each node that opened a stream last.
    instances: HashMap<u64, u64>,
}

impl Acks {
    /// Returns those of an epoch, unless it is older than the newest.
    fn of(&mut self, epoch: u64) -> Option<&mut Acks> {
        if epoch > self.epoch && mutated!(OldEpochAcks) {
            self.epoch = epoch;
        } else if epoch > self.epoch {
            *self = Acks {
                epoch,
                ..Acks::default()
            };
        }
        (epoch == self.epoch).then_some(self)
    }

    /// Notes that a process of a node has opened a stream. A new process reports again what it has
    /// accepted, once that stream has caught up.
    pub fn greeted(&mut self, node: u64, epoch: u64, instance: u64) {
        if let Some(acks) = self.of(epoch)
            && (acks.instances.insert(node, instance)).is_some_and(|before| before != instance)
            && !mutated!(RestoredVoterCounts)
        {
            acks.accepted.remove(&node);
            for of_db in acks.durable.values_mut() {
                of_db.remove(&node);
            }
        }
    }

    /// Notes that a node has accepted an epoch: its disk has everything that the epoch began with.
    pub fn accepted(&mut self, node: u64, epoch: u64) {
        if let Some(acks) = self.of(epoch) {
            acks.accepted.insert(node);
        }
    }

    /// Learns where a node's copy is on disk, over a stream of an epoch.
    pub fn acked(&mut self, node: u64, epoch: u64, db: &DbName, durable: Pos) {
        if let Some(acks) = self.of(epoch) {
            let of_db = acks.durable.entry(db.clone()).or_default();
            of_db.insert(node, durable);
        }
    }

    /// Notes that the primary has synced a gated database, and was still the primary afterwards.
    pub fn synced_here(&mut self, epoch: u64, db: &DbName, pos: Pos) {
        if let Some(acks) = self.of(epoch) {
            acks.here.insert(db.clone(), pos);
        }
    }

    /// Returns the last position that [`synced_here`](Acks::synced_here) got.
    pub fn here(&self, epoch: u64, db: &DbName) -> Option<Pos> {
        self.here.get(db).copied().filter(|_| epoch == self.epoch)
    }

    /// Returns the newest position of the primary's history that a majority has. The end of any
    /// range counts: under load, no majority ever has the last one.
    ///
    /// The primary is always one of the majority. A winner trusts the report of the former primary,
    /// and a power cut must not take a confirmed commit out of the copy that it then fetches.
    pub fn newest_on_majority(
        &mut self,
        epoch: u64,
        db: &DbName,
        primary: u64,
        is_ours: impl Fn(Pos) -> bool,
        is_majority: impl Fn(&BTreeSet<u64>) -> bool,
    ) -> Option<Pos> {
        let here = self.here(epoch, db).filter(|pos| is_ours(*pos))?;
        let counts = |end: &Pos| (end.txid <= here.txid).then_some(primary);
        let others = self
            .of(epoch)?
            .durable
            .get(db)
            .into_iter()
            .flat_map(HashMap::values);
        let mut ends: Vec<Pos> = others
            .copied()
            .filter(|pos| (pos.txid < here.txid || mutated!(PrimaryNotNeeded)) && is_ours(*pos))
            .chain([here])
            .collect();
        ends.sort_unstable_by_key(|pos| std::cmp::Reverse(pos.txid));
        ends.into_iter()
            .find(|end| is_majority(&self.holders(epoch, db, end.txid, &is_ours, counts(end))))
    }

    /// Returns what [`newest_on_majority`](Acks::newest_on_majority) would return if a process of
    /// a voter acknowledged everything (INV-GATE-9).
    pub fn offer(
        &mut self,
        epoch: u64,
        db: &DbName,
        primary: u64,
        (voter, instance): (u64, u64),
        is_ours: impl Fn(Pos) -> bool,
        is_majority: impl Fn(&BTreeSet<u64>) -> bool,
    ) -> Option<Pos> {
        if !self.accepted.contains(&voter) || self.instances.get(&voter) != Some(&instance) {
            return None;
        }
        let with_voter = |nodes: &BTreeSet<u64>| is_majority(&(nodes | &[voter].into()));
        self.newest_on_majority(epoch, db, primary, is_ours, with_voter)
    }

    /// Returns the nodes that have a transaction of the primary's history. `here` is the primary,
    /// if it counts. `is_ours` says whether a position at or after the transaction is in that
    /// history.
    ///
    /// A node that accepted the epoch may still have another history, even a longer one. This
    /// happens if the primary did not know the database at that time.
    pub fn holders(
        &mut self,
        epoch: u64,
        db: &DbName,
        txid: Txid,
        is_ours: impl Fn(Pos) -> bool,
        here: Option<u64>,
    ) -> BTreeSet<u64> {
        let Some(acks) = self.of(epoch) else {
            return BTreeSet::new();
        };
        let has =
            |durable: &Pos| durable.txid >= txid && (is_ours(*durable) || mutated!(AckByTxid));
        let has_say = |node: &u64| acks.accepted.contains(node) || mutated!(UnacceptedCounts);
        let others = acks.durable.get(db).into_iter().flatten();
        others
            .filter(|(node, durable)| has(durable) && has_say(node))
            .map(|(node, _)| *node)
            .chain(here)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pos(txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            post_apply_checksum: litefs_ltx::Checksum::new(txid),
        }
    }

    fn who_has(acks: &mut Acks, epoch: u64, pos: Pos, here: Option<u64>) -> BTreeSet<u64> {
        let db: DbName = "a.db".parse().unwrap();
        acks.holders(epoch, &db, pos.txid, |p| p == pos, here)
    }

    #[test]
    fn a_voter_that_has_restarted_counts_once_it_has_accepted_the_epoch_again() {
        let (mut acks, db) = (Acks::default(), "a.db".parse().unwrap());
        acks.greeted(2, 1, 70);
        acks.accepted(2, 1);
        acks.acked(2, 1, &db, pos(5));
        acks.greeted(2, 1, 70);
        assert_eq!(who_has(&mut acks, 1, pos(5), None), [2].into());
        acks.greeted(2, 1, 71);
        acks.acked(2, 1, &db, pos(6));
        assert_eq!(who_has(&mut acks, 1, pos(6), None), [].into());
        acks.accepted(2, 1);
        assert_eq!(who_has(&mut acks, 1, pos(6), None), [2].into());
    }

    #[test]
    fn a_gated_position_needs_the_primary_and_a_majority_of_its_history() {
        let (mut acks, db) = (Acks::default(), "a.db".parse().unwrap());
        let newest = |acks: &mut Acks| {
            acks.newest_on_majority(1, &db, 1, |at| at.txid.0 < 100, |nodes| nodes.len() >= 3)
        };
        for (node, txid) in [(2, 9), (3, 6), (4, 3), (5, 100)] {
            acks.accepted(node, 1);
            acks.acked(node, 1, &db, pos(txid));
        }
        assert_eq!(newest(&mut acks), None);
        acks.synced_here(1, &db, pos(4));
        assert_eq!(newest(&mut acks), Some(pos(4)));
        acks.synced_here(1, &db, pos(12));
        assert_eq!(newest(&mut acks), Some(pos(6)));
    }

    #[test]
    fn what_was_acknowledged_in_another_epoch_does_not_count() {
        let mut acks = Acks::default();
        let db: DbName = "a.db".parse().unwrap();
        acks.accepted(7, 3);
        acks.acked(7, 3, &db, pos(100));
        assert_eq!(who_has(&mut acks, 3, pos(100), Some(1)), [1, 7].into());
        assert_eq!(who_has(&mut acks, 5, pos(100), Some(1)), [1].into());
        acks.accepted(8, 3);
        acks.acked(8, 3, &db, pos(100));
        let over = who_has(&mut acks, 3, pos(100), Some(1));
        assert!(over.is_empty(), "an epoch that is over");
        assert_eq!(who_has(&mut acks, 5, pos(100), None), [].into());
    }

    #[test]
    fn a_voter_that_lacks_what_the_epoch_began_with_does_not_count() {
        let mut acks = Acks::default();
        let db: DbName = "a.db".parse().unwrap();
        acks.acked(7, 3, &db, pos(100));
        assert!(who_has(&mut acks, 3, pos(100), None).is_empty());
        acks.accepted(7, 3);
        assert_eq!(who_has(&mut acks, 3, pos(100), None), [7].into());
        assert!(who_has(&mut acks, 3, pos(101), None).is_empty());
    }

    #[test]
    fn a_position_in_another_history_does_not_count() {
        let mut acks = Acks::default();
        let db: DbName = "a.db".parse().unwrap();
        acks.accepted(7, 3);
        acks.acked(7, 3, &db, pos(100));
        let other = Pos {
            post_apply_checksum: litefs_ltx::Checksum::new(9),
            ..pos(100)
        };
        assert!(who_has(&mut acks, 3, other, None).is_empty());
        assert!(who_has(&mut acks, 3, pos(99), None).is_empty());
        let ours = [pos(99), pos(100), pos(101)];
        let of = |acks: &mut Acks, ours: &[Pos]| {
            acks.holders(3, &db, Txid(99), |p| ours.contains(&p), None)
        };
        assert_eq!(
            of(&mut acks, &ours),
            [7].into(),
            "one of those before the last"
        );
        let of_others = of(&mut acks, &[pos(99), other, pos(101)]);
        assert!(of_others.is_empty(), "shorter than ours, and another");
    }

    #[test]
    fn an_offer_needs_the_primarys_sync_and_the_process_that_has_accepted_the_epoch() {
        let (mut acks, db) = (Acks::default(), "a.db".parse().unwrap());
        let offer = |acks: &mut Acks, instance, needed| {
            acks.offer(
                1,
                &db,
                1,
                (2, instance),
                |_| true,
                |nodes| nodes.len() >= needed,
            )
        };
        acks.greeted(2, 1, 70);
        acks.accepted(2, 1);
        assert_eq!(offer(&mut acks, 70, 2), None);
        acks.synced_here(1, &db, pos(8));
        assert_eq!(offer(&mut acks, 70, 2), Some(pos(8)));
        acks.acked(2, 1, &db, pos(7));
        assert_eq!(offer(&mut acks, 70, 3), None, "the voter counts once");
        acks.accepted(3, 1);
        acks.acked(3, 1, &db, pos(6));
        assert_eq!(offer(&mut acks, 70, 3), Some(pos(6)));
        acks.greeted(2, 1, 71);
        assert_eq!(offer(&mut acks, 71, 2), None);
        acks.accepted(2, 1);
        assert_eq!(offer(&mut acks, 70, 2), None);
    }
}
