//! Changes of the role: the guard of the lease, revoking and granting writes, and handoffs. The
//! steps follow `roles`, `lease_guard` and `handoff`.

use litefs_ltx::Pos;

use super::fence::Answering;
use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::raft::Transfer;
use super::world::{Id, MS, Us, What, World, us};
use crate::timing::{GUARD_GRACE, HANDOFF_PATIENCE, RETRY};
use crate::{doubts, epochs};
use litefs_base::DbName;
use litefs_base::timeouts::{DRAIN, REVOKE_ALL};

/// Programs are losing the right to write.
#[derive(Debug)]
pub(crate) struct Demotion {
    until: Us,
    then: Then,
}

/// The step that follows a demotion.
#[derive(Debug, Clone)]
pub(crate) enum Then {
    Nothing,
    /// A node was fenced, and says what it has.
    Answer(Answering),
}

/// The role is being given to another node.
#[derive(Debug, Clone)]
pub(crate) struct Handoff {
    to: Id,
    epoch: u64,
    loans_until: Us,
    revoke_until: Us,
    /// Set once all writes are revoked.
    drain_until: Option<Us>,
}

impl World {
    pub(crate) fn is_primary_in(&self, id: Id, epoch: u64) -> bool {
        let process = &self.nodes[&id].process;
        process.is_primary && process.epoch == epoch
    }

    /// Returns the epoch in which a node may take writes.
    pub(crate) fn leased_epoch(&self, id: Id) -> Option<u64> {
        let node = &self.nodes[&id];
        epochs::leased_epoch(self.raft_lease(id), node.process.given_up, node.disk.seen)
    }

    /// Takes the right to write from programs; those in a transaction have some time to end it.
    pub(crate) fn demote(&mut self, id: Id, patience: Us, then: Then) {
        let process = self.process(id);
        if std::mem::replace(&mut process.is_primary, false) {
            let epoch = process.epoch;
            self.note(|| format!("{id} is no longer the primary of {epoch}"));
            self.moment(id, Moment::Demoted);
        }
        let (no, until) = (self.no(), self.now + patience);
        self.process(id)
            .demotions
            .insert(no, Demotion { until, then });
        self.demote_step(id, no);
    }

    pub(crate) fn demote_step(&mut self, id: Id, no: u64) {
        let left_count = self.revoke_all(id);
        let is_left = left_count > 0;
        let Some(demotion) = self.nodes[&id].process.demotions.get(&no) else {
            return;
        };
        if is_left && self.now < demotion.until {
            self.after(id, 10 * MS..25 * MS, What::Demoting { no });
            return;
        }
        let process = self.process(id);
        let then = process.demotions.remove(&no).map(|d| d.then);
        let count_before = std::mem::replace(&mut process.old_writer_count, left_count);
        if epochs::must_reconnect(count_before, left_count) {
            self.unfollow(id);
        }
        if is_left {
            self.count("a program writes on after an epoch");
        }
        if let Some(Then::Answer(answer)) = then {
            self.fence_step_done(id, answer);
        }
    }

    /// Revokes writes to each database without a writer. Returns how many are left.
    fn revoke_all(&mut self, id: Id) -> usize {
        let names: Vec<DbName> = self.nodes[&id].disk.dbs.keys().cloned().collect();
        names.iter().filter(|db| !self.revoke_db(id, db)).count()
    }

    fn revoke_db(&mut self, id: Id, db: &DbName) -> bool {
        let epoch = self.nodes[&id].process.epoch;
        let Some(copy) = self.node(id).disk.dbs.get_mut(db) else {
            return true;
        };
        if copy.is_primary && copy.is_locked() {
            return false;
        }
        if copy.is_primary {
            copy.capture(epoch);
            copy.is_primary = false;
            copy.is_in_doubt = false;
        }
        true
    }

    /// Opens the databases to programs. One with a hidden commit stays closed until a
    /// majority has that (INV-ROLE-6).
    pub(crate) fn promote_all(&mut self, id: Id) {
        self.recall_loans(id);
        let node = self.node(id);
        let commits = &mut node.process.commits;
        for (db, copy) in &mut node.disk.dbs {
            copy.is_primary = !copy.hides_last;
            if copy.hides_last {
                doubts::note(&mut commits.doubtful, db.clone(), copy.pos(), PartialEq::eq);
                commits.has_doubts = true;
            }
        }
    }

    /// The thread that ends an epoch with its lease.
    pub(crate) fn guard(&mut self, id: Id) {
        self.cut_off_holders(id);
        let process = &self.nodes[&id].process;
        if !process.demotions.is_empty() {
            return;
        }
        let is_over =
            |epoch| epochs::is_over(epoch, self.raft_lease(id), self.nodes[&id].disk.seen);
        if epochs::must_step_down(
            self.primary_epoch(id),
            is_over,
            process.old_writer_count > 0,
        ) {
            self.demote(id, us(GUARD_GRACE), Then::Nothing);
        } else if process.is_primary && process.commits.has_doubts {
            self.settle_doubts(id);
        }
    }

    /// Settles commits that did not get their quorum in time.
    fn settle_doubts(&mut self, id: Id) {
        self.process(id).commits.has_doubts = false;
        let in_doubt: Vec<(DbName, Pos)> = self.nodes[&id]
            .disk
            .dbs
            .iter()
            .filter(|(_, copy)| copy.is_primary && copy.is_in_doubt)
            .map(|(db, copy)| (db.clone(), copy.pos()))
            .collect();
        for (db, pos) in in_doubt {
            if self.revoke_db(id, &db) {
                doubts::note(
                    &mut self.process(id).commits.doubtful,
                    db,
                    pos,
                    PartialEq::eq,
                );
            } else {
                self.process(id).commits.has_doubts = true;
            }
        }
        let epoch = self.nodes[&id].process.epoch;
        let mut doubtful = std::mem::take(&mut self.process(id).commits.doubtful);
        doubtful.retain(|(db, pos)| {
            if !self.is_primary_in(id, epoch) || self.nodes[&id].disk.dbs[db].pos() != *pos {
                return false;
            }
            let copy = self.node(id).disk.dbs.get_mut(db).expect("a database");
            copy.sync();
            let has = !self.nodes[&id].raft.waits(db)
                || self.majority_has(id, epoch, db, pos.txid, |p| p == *pos, true);
            if self.leased_epoch(id).is_none() || !has {
                return true;
            }
            self.count("a commit in doubt took place");
            let (db, doubt) = (db.clone(), Some(*pos));
            self.after(id, 0..200, What::Reopen { db, epoch, doubt });
            false
        });
        let process = self.process(id);
        process.commits.has_doubts |= !doubtful.is_empty();
        process.commits.doubtful = doubtful;
    }

    /// Gives a database back to its writers in an epoch that goes on.
    pub(crate) fn reopen(&mut self, id: Id, db: &DbName, epoch: u64, doubt: Option<Pos>) {
        let primary = self.primary_epoch(id);
        if epochs::may_reopen(epoch, primary, self.leased_epoch(id)) {
            if let Some(copy) = self.node(id).disk.dbs.get_mut(db) {
                copy.hides_last &= doubt.is_none();
                copy.is_primary = !copy.hides_last;
            }
            return;
        }
        if primary != Some(epoch) {
            return;
        }
        match doubt {
            // Its lease may come back.
            Some(pos) => {
                let process = self.process(id);
                doubts::note(
                    &mut process.commits.doubtful,
                    db.clone(),
                    pos,
                    PartialEq::eq,
                );
                process.commits.has_doubts = true;
            }
            // A new takeover follows if the lease comes back.
            None => self.demote(id, 0, Then::Nothing),
        }
    }

    /// Returns the epoch in which a node is the primary, if it is.
    pub(crate) fn primary_epoch(&self, id: Id) -> Option<u64> {
        let process = &self.nodes[&id].process;
        process.is_primary.then_some(process.epoch)
    }

    // Handoffs.

    pub(crate) fn hand_over(&mut self, id: Id, to: Id) {
        let process = &self.nodes[&id].process;
        if !process.is_primary
            || process.handoff.is_some()
            || !process.demotions.is_empty()
            || !self.nodes[&id].raft.voters().contains(&to)
        {
            return;
        }
        let handoff = Handoff {
            to,
            epoch: process.epoch,
            loans_until: self.now + us(HANDOFF_PATIENCE),
            revoke_until: self.now + us(REVOKE_ALL),
            drain_until: None,
        };
        self.note(|| format!("{id} hands over to {to}"));
        self.process(id).handoff = Some(handoff);
    }

    pub(crate) fn drive_handoff(&mut self, id: Id) {
        let Some(handoff) = self.nodes[&id].process.handoff.clone() else {
            return;
        };
        let Handoff { to, epoch, .. } = handoff;
        if !self.is_primary_in(id, epoch) {
            // The epoch has ended. Do not close a database that a newer one has opened.
            self.process(id).handoff = None;
            return;
        }
        if !self.ask_loans_back(id) && self.now < handoff.loans_until {
            return;
        }
        self.recall_loans(id);
        if self.revoke_all(id) > 0 {
            if self.now > handoff.revoke_until {
                self.take_back(id, epoch);
            }
            return;
        }
        let node = &self.nodes[&id];
        let is_caught_up = node.disk.dbs.iter().all(|(db, copy)| {
            let acked = node.process.commits.replicas.get(&(to, db.clone()));
            copy.log.is_empty()
                || acked.is_some_and(|(shown, durable)| [*shown, *durable].contains(&copy.pos()))
        });
        if !is_caught_up && !is_on(Mutant::DrainSkipped) {
            let drain_until = handoff.drain_until.unwrap_or(self.now + us(DRAIN));
            self.process(id).handoff = Some(Handoff {
                drain_until: Some(drain_until),
                ..handoff
            });
            if self.now > drain_until {
                self.take_back(id, epoch);
            }
            return;
        }
        match self.give_up(id, epoch, to, true) {
            Transfer::Done => {
                self.count("handoffs");
                self.moment(id, Moment::HandedOver);
                self.process(id).handoff = None;
                self.demote(id, us(HANDOFF_PATIENCE), Then::Nothing);
            }
            Transfer::NotBegun | Transfer::Failed => self.take_back(id, epoch),
        }
    }

    /// Gives the lead away, and the role with it unless that does not even begin.
    pub(crate) fn give_up(&mut self, id: Id, epoch: u64, to: Id, is_drained: bool) -> Transfer {
        self.client.passes_on(id, epoch, &self.nodes[&id].disk);
        let process = self.process(id);
        let before = process.given_up;
        process.given_up = before.max(epoch);
        let transfer = self.raft_transfer(id, to, is_drained);
        if transfer == Transfer::NotBegun && !is_on(Mutant::GivenUpForNothing) {
            self.count("a transfer does not begin");
            self.process(id).given_up = before;
        }
        transfer
    }

    /// Programs write again in an epoch that was not given away after all.
    fn take_back(&mut self, id: Id, epoch: u64) {
        self.process(id).handoff = None;
        let names: Vec<DbName> = self.nodes[&id].disk.dbs.keys().cloned().collect();
        for db in names {
            let doubt = None;
            self.after(id, 0..30 * MS, What::Reopen { db, epoch, doubt });
        }
    }

    // Acceptance.

    /// Accepts an epoch in the background.
    pub(crate) fn accept_soon(&mut self, id: Id, epoch: u64) {
        let process = self.process(id);
        process.accept.accepted_from = process.stream.target;
        let node = &self.nodes[&id];
        if node.disk.accepted >= epoch {
            // After a restart: the primary may never have heard of it.
            if node.disk.accepted == epoch && !is_on(Mutant::ToldOnce) {
                self.process(id).accept.acceptance = epoch;
            }
            return;
        }
        if std::mem::replace(&mut self.process(id).accept.is_accepting, true) {
            return;
        }
        let slow = self.accepting_takes(id);
        self.moment(id, Moment::Accepting);
        let sync = self.syncs_take(id, 1);
        self.after(id, sync + 100..sync + slow, What::AcceptSynced { epoch });
    }

    pub(crate) fn accept_synced(&mut self, id: Id, epoch: u64) {
        self.node(id).disk.sync_all();
        let slow = self.accepting_takes(id);
        self.moment(id, Moment::AcceptSynced);
        let sync = self.syncs_take(id, 1);
        self.after(id, sync + 100..sync + slow, What::AcceptWritten { epoch });
    }

    fn accepting_takes(&mut self, id: Id) -> Us {
        let usual = if self.one_in(4) { 150 * MS } else { 5 * MS };
        usual.max(self.nodes[&id].delays.slow_disk)
    }

    pub(crate) fn accept_written(&mut self, id: Id, epoch: u64) {
        let disk = &mut self.node(id).disk;
        let may = epochs::may_accept(epoch, disk.seen);
        if may {
            disk.accepted = disk.accepted.max(epoch);
            self.process(id).accept.acceptance = epoch;
            self.moment(id, Moment::Accepted);
        } else {
            self.count("an epoch ends while it is being accepted");
        }
        self.process(id).accept.is_accepting = false;
    }

    /// Tells the primary of the epoch that was accepted, until it has heard.
    pub(crate) fn tell_accepted(&mut self, id: Id) {
        let process = &self.nodes[&id].process;
        let raft = &self.nodes[&id].raft;
        let epoch = process.accept.acceptance;
        let is_old = is_on(Mutant::ToldToTheOld);
        let leader = if is_old {
            process.accept.accepted_from
        } else {
            raft.leader
        };
        let Some(leader) = leader.filter(|leader| *leader != id) else {
            return;
        };
        let is_of_another_epoch = raft.term != epoch && !is_old;
        if epoch == 0
            || process.accept.told >= epoch
            || is_of_another_epoch
            || self.now < process.accept.tell_at
        {
            return;
        }
        let run = self.nodes[&id].run;
        self.process(id).accept.tell_at = self.now + us(RETRY);
        let node = id;
        let message = super::world::Message::Accepted { epoch, node, run };
        self.send(id, leader, message);
    }
}
