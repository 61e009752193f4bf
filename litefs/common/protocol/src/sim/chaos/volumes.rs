//! Moves of volumes: a platform restores or clones a snapshot, a log rots, a disk falls ill.
//!
//! The model has no pages, so rot takes the end of a replica's log. A clone that the shipped
//! `protocol::copies` lets in is a restore, because its original is barred from then on.

use std::collections::BTreeSet;

use super::Chaos;
use crate::copies::{self, Answers, Heard};
use crate::sim::raft::{Durability, Raft};
use crate::sim::store::Disk;
use crate::sim::world::{Id, MS, Thread, Us};
use litefs_base::illness::Cause;

/// An ill primary's successor has opened writes after this time.
const GIVE_AWAY: Us = 2_000 * MS;

/// A volume as it was once.
pub(super) struct Snapshot {
    id: Id,
    disk: Disk,
    raft: Raft,
}

fn transactions(disk: &Disk) -> BTreeSet<u64> {
    let logs = disk.dbs.values().flat_map(|copy| &copy.log);
    let wals = disk.dbs.values().flat_map(|copy| &copy.wal);
    let others = wals.chain(&disk.quarantine).copied();
    logs.map(|tx| tx.id).chain(others).collect()
}

impl Chaos {
    pub(super) fn volume_move(&mut self) {
        let id = self.victim();
        match self.world.random(0..16) {
            0..2 => self.snapshot = Some(self.take_snapshot(id)),
            2..5 => self.restore(),
            5..7 => self.clone_volume(),
            7..9 => self.rot(id),
            9 if self.world.nodes[&id].is_up => {
                let cause = self.world.pick(&[Cause::DiskHung, Cause::DiskReadOnly]);
                let until = self.world.now + self.world.random(100 * MS..2_000 * MS);
                self.world.make_ill(id, cause, until);
            }
            _ => {}
        }
    }

    fn take_snapshot(&self, id: Id) -> Snapshot {
        let node = &self.world.nodes[&id];
        let (mut disk, raft) = (node.disk.clone(), node.raft.clone());
        disk.crash(|unsynced| unsynced);
        Snapshot { id, disk, raft }
    }

    /// Returns whether a node can lose the end of its disk without a risk to Raft: another node is
    /// the primary, no voter is gone, and all know its term and its log. docs/reference/caveats.md has the risk.
    fn may_revert(&self, id: Id) -> bool {
        let mut nodes = self.world.nodes.values();
        let Some(primary) = nodes.find(|node| self.world.leased_epoch(node.id).is_some()) else {
            return false;
        };
        let agreed = (primary.raft.term, primary.raft.last());
        primary.id != id
            && primary.process.is_primary()
            && primary.process.change.is_none()
            && (primary.raft.voters().iter().chain([&id]))
                .all(|id| self.world.nodes.contains_key(id))
            && (self.world.nodes.values()).all(|node| (node.raft.term, node.raft.last()) == agreed)
    }

    /// Stops a node, changes its disk, and notes the transactions that it has lost.
    fn revert(&mut self, id: Id, change: impl FnOnce(&mut Disk)) {
        self.world.kill(id, false);
        let before = transactions(&self.world.nodes[&id].disk);
        change(&mut self.world.node(id).disk);
        let lost = &before - &transactions(&self.world.nodes[&id].disk);
        let others = self.world.nodes.values();
        let elsewhere: BTreeSet<u64> = others.flat_map(|node| transactions(&node.disk)).collect();
        self.world.client.excused.extend(&lost - &elsewhere);
        self.world.client.reverted.extend(lost);
        for other in self.world.ids() {
            self.world.end_exemptions(other);
        }
        self.later(id, 5, 500);
    }

    fn restore(&mut self) {
        let id = self.snapshot.as_ref().map(|snapshot| snapshot.id);
        let is_safe = id.is_some_and(|id| self.may_revert(id));
        if let Some(Snapshot { id, disk, raft }) = self.snapshot.take_if(|_| is_safe) {
            self.world.count("volumes restored");
            self.world.note(|| format!("{id} gets an older disk"));
            self.revert(id, |now| *now = disk);
            self.world.node(id).raft = raft;
        }
    }

    /// Starts a copy of a volume at a new address, with the cluster's `lease.peers` or with none.
    fn clone_volume(&mut self) {
        let Some(Snapshot { id, raft, .. }) = &self.snapshot else {
            return;
        };
        let (id, voters) = (*id, raft.voters());
        let answers = |other: &Id| self.world.can_reach(*other, *other);
        if answers(&id) {
            return self.world.count("a copy meets its original");
        }
        let remembered = match voters.iter().any(answers) {
            true => Heard::Settled,
            false => Heard::Nobody,
        };
        let is_staging = self.world.one_in(2);
        let has_moved = copies::has_moved(Answers {
            named: if is_staging {
                Heard::Nobody
            } else {
                remembered
            },
            remembered,
            is_alone: voters.len() == 1,
        });
        match (has_moved, is_staging) {
            (true, true) => self.world.failure = Some(format!("a staging copy of {id} takes part")),
            (true, false) => self.restore(),
            (false, _) => self.world.count("a copy waits"),
        }
    }

    fn rot(&mut self, id: Id) {
        let db = self.any_db();
        let len = (self.world.nodes[&id].disk.dbs.get(&db)).map_or(0, |copy| copy.log.len());
        if len < 2 || !self.may_revert(id) {
            return;
        }
        let kept = usize::try_from(self.world.random(1..len as u64)).unwrap_or(1);
        self.world.count("logs that rot");
        self.world.note(|| format!("{id} keeps {kept} of {db}"));
        self.revert(id, |disk| {
            if let Some(copy) = disk.dbs.get_mut(&db) {
                copy.log.truncate(kept);
                copy.label = copy.log.last().map_or(0, |tx| tx.epoch);
                (copy.synced, copy.reset_at) = (copy.synced.min(kept), copy.reset_at.min(kept));
                copy.hides_last = false;
            }
        });
    }

    /// Runs one drill on a new cluster.
    pub(super) fn volume_drill(&mut self, no: u64) {
        let Some(primary) = self.find_primary() else {
            return;
        };
        match no % 2 {
            0 => self.fall_ill(primary),
            _ => self.commit_on_restored_voter(primary),
        }
    }

    /// The primary's disk falls ill for good, while only some replicas have its last commits.
    fn fall_ill(&mut self, primary: Id) {
        for db in &self.dbs {
            self.world.raft_set(primary, db, Durability::Async);
        }
        self.pass(400 * MS);
        let first = self.world.ids().into_iter().find(|id| *id != primary);
        self.world.net.frozen.extend(first.map(|id| (primary, id)));
        self.pass(100 * MS);
        let cause = self.world.pick(&[Cause::DiskHung, Cause::DiskReadOnly]);
        (self.world).make_ill(primary, cause, self.world.now + GIVE_AWAY);
        self.world.net.frozen.clear();
        self.pass(GIVE_AWAY - MS);
        let mut others = self.world.nodes.values().filter(|node| node.id != primary);
        if !others.any(|node| node.process.is_primary()) {
            (self.world.failure).get_or_insert(format!("the ill {primary} has no successor"));
        }
    }

    /// A voter comes back with a disk of an earlier epoch. It gets the next commits before the other
    /// replicas do, and the primary dies before that voter has accepted the epoch again.
    fn commit_on_restored_voter(&mut self, former: Id) {
        self.world
            .raft_set(former, &self.dbs[0], Durability::Quorum);
        self.pass(400 * MS);
        self.snapshot = Some(self.take_snapshot(former));
        self.world.kill(former, false);
        let Some(primary) = self.find_primary() else {
            return;
        };
        self.world.start(former);
        self.pass(1_000 * MS);
        self.restore();
        self.due.clear();
        let others = self.world.ids().into_iter().filter(|id| *id != former);
        self.world.net.frozen.extend(others.map(|id| (primary, id)));
        self.world.start(former);
        self.stall(&[former], Thread::Accept);
        self.pass(500 * MS);
        self.world.kill(primary, false);
        self.world.net.frozen.clear();
        self.find_primary();
    }
}
