//! Drives `protocol::role` on a simulated node, and performs its actions as `cluster::role` and
//! `cluster::handoff` do.

use std::time::Duration;

use litefs_ltx::Pos;

use super::fence::Answering;
use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::raft::Transfer;
use super::world::{Id, MS, Process, Us, What, World, us};
use crate::role::{Action, Event, Outcome, Purpose, Request, Step, Ticket, Turn};
use crate::timing::{HANDOFF_PATIENCE, RETRY};
use crate::{doubts, epochs};
use litefs_base::DbName;
use litefs_base::timeouts::{DRAIN, REVOKE_ALL};

/// Programs are losing the right to write.
#[derive(Debug)]
pub(crate) struct Demotion {
    turn: Turn,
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

/// The performer of a handoff's steps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Handoff {
    to: Id,
    ticket: Ticket,
    began: Us,
}

impl World {
    pub(crate) fn is_primary_in(&self, id: Id, epoch: u64) -> bool {
        self.primary_epoch(id) == Some(epoch)
    }

    /// Returns the epoch in which a node may take over, or go on as the primary.
    pub(crate) fn leased_epoch(&self, id: Id) -> Option<u64> {
        let node = &self.nodes[&id];
        (node.process.role).leased_epoch(self.raft_lease(id), node.disk.seen)
    }

    /// Gives an event to a node's machine. Returns `None` if that refuses it.
    #[expect(clippy::option_option, reason = "a refusal differs from no action")]
    pub(crate) fn role_event(&mut self, id: Id, event: Event) -> Option<Option<Action>> {
        let before = self.primary_epoch(id);
        let action = self.process(id).role.handle(event).ok();
        if let (Some(epoch), None) = (before, self.primary_epoch(id)) {
            self.note(|| format!("{id} is no longer the primary of {epoch}"));
            self.moment(id, Moment::Demoted);
        }
        action
    }

    /// Sends an event, and begins its action. A transfer gives the lead to the node `to`.
    pub(crate) fn drive_role(&mut self, id: Id, event: Event, to: Id) {
        match self.role_event(id, event).flatten() {
            Some(Action::Revoke(turn, patience)) => self.demote(id, turn, patience, Then::Nothing),
            Some(Action::Reconnect) => self.unfollow(id),
            Some(Action::Step(ticket)) => {
                let began = self.now;
                self.process(id).handoff = Some(Handoff { to, ticket, began });
                self.drive_handoff(id);
            }
            Some(Action::Transfer { epoch, is_drained }) => {
                self.transfer(id, epoch, to, is_drained);
            }
            Some(action @ (Action::Grant(_) | Action::Settle(_))) => {
                unreachable!("{event:?} gives {action:?}")
            }
            None => {}
        }
    }

    /// Takes the right to write from programs; those in a transaction have some time to end it.
    pub(crate) fn demote(&mut self, id: Id, turn: Turn, patience: Duration, then: Then) {
        let (no, until) = (self.no(), self.now + us(patience));
        let demotion = Demotion { turn, until, then };
        self.process(id).demotions.insert(no, demotion);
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
        let revoked = Event::Revoked {
            turn: demotion.turn,
            old_writer_count: u32::try_from(left_count).expect("few databases"),
        };
        let then = self.process(id).demotions.remove(&no).map(|d| d.then);
        self.drive_role(id, revoked, id);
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
        let epoch = self.nodes[&id].process.epoch();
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
        let Process { commits, role, .. } = &mut node.process;
        for (db, copy) in &mut node.disk.dbs {
            copy.is_primary = !copy.hides_last;
            if copy.hides_last {
                doubts::note(&mut commits.doubtful, db.clone(), copy.pos(), PartialEq::eq);
                let _ = role.handle(Event::Doubt);
            }
        }
    }

    /// The thread that ends an epoch with its lease.
    pub(crate) fn guard(&mut self, id: Id) {
        self.cut_off_holders(id);
        let node = &self.nodes[&id];
        let is_busy = !node.process.demotions.is_empty();
        let look = Event::Look {
            turn: node.process.role.turn(),
            lease: self.raft_lease(id),
            seen: node.disk.seen,
        };
        match self.role_event(id, look).flatten().filter(|_| !is_busy) {
            Some(Action::Revoke(turn, patience)) => self.demote(id, turn, patience, Then::Nothing),
            Some(Action::Settle(turn)) => self.settle_doubts(id, turn),
            _ => {}
        }
    }

    /// Settles commits that did not get their quorum in time.
    fn settle_doubts(&mut self, id: Id, turn: Turn) {
        self.role_event(id, Event::Settle(turn));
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
                self.role_event(id, Event::Doubt);
            }
        }
        let epoch = self.nodes[&id].process.epoch();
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
        let result = match doubtful.is_empty() {
            true => Event::Settled(turn),
            false => Event::Doubt,
        };
        self.process(id).commits.doubtful = doubtful;
        self.role_event(id, result);
    }

    /// Returns whether a node's role lets it open a database in an epoch.
    fn has_permit(&self, id: Id, epoch: u64) -> bool {
        let node = &self.nodes[&id];
        let role = &node.process.role;
        let writing_epoch = role.writing_epoch(self.raft_lease(id), node.disk.seen);
        role.permits(Purpose::Write, writing_epoch) && role.turn().epoch == epoch
    }

    /// Gives a database back to its writers in an epoch that goes on.
    pub(crate) fn reopen(&mut self, id: Id, db: &DbName, epoch: u64, doubt: Option<Pos>) {
        if self.has_permit(id, epoch) {
            let is_lent = doubt.is_none() && self.lending(id).is_lent(db);
            if let Some(copy) = self.node(id).disk.dbs.get_mut(db).filter(|_| !is_lent) {
                copy.hides_last &= doubt.is_none();
                copy.is_primary = !copy.hides_last;
            }
            return;
        }
        let process = self.process(id);
        match (doubt, process.handoff) {
            _ if process.role.primary_epoch() != Some(epoch) => {}
            // Its lease may come back.
            (Some(pos), _) => {
                let doubtful = &mut process.commits.doubtful;
                doubts::note(doubtful, db.clone(), pos, PartialEq::eq);
                self.role_event(id, Event::Doubt);
            }
            (None, Some(Handoff { to, ticket, .. })) if ticket.step == Step::Reopening => {
                self.drive_role(id, Event::Stepped(ticket, Outcome::Failed), to);
            }
            (None, _) => {}
        }
    }

    /// Returns the epoch in which a node is the primary, if it is.
    pub(crate) fn primary_epoch(&self, id: Id) -> Option<u64> {
        self.nodes[&id].process.role.primary_epoch()
    }

    // Handoffs.

    pub(crate) fn hand_over(&mut self, id: Id, to: Id) {
        let is_voter = self.nodes[&id].raft.voters().contains(&to);
        let request = Event::HandOver(Request::Forced);
        if is_voter && let Some(Some(Action::Step(ticket))) = self.role_event(id, request) {
            self.note(|| format!("{id} hands over to {to}"));
            let began = self.now;
            self.process(id).handoff = Some(Handoff { to, ticket, began });
        }
    }

    /// Goes on with the step of a handoff, and tells the machine once that has ended.
    pub(crate) fn drive_handoff(&mut self, id: Id) {
        let process = self.process(id);
        let present = process.role.ticket();
        (process.handoff).take_if(|handoff| Some(handoff.ticket) != present);
        let Some(Handoff { to, ticket, began }) = process.handoff else {
            return;
        };
        let elapsed = self.now - began;
        let (is_done, patience) = match ticket.step {
            Step::Preparing { .. } | Step::Salvaging => (true, Duration::ZERO),
            Step::Closing if !self.ask_loans_back(id) && elapsed < us(HANDOFF_PATIENCE) => return,
            Step::Closing => {
                self.recall_loans(id);
                (self.revoke_all(id) == 0, REVOKE_ALL)
            }
            Step::Draining => (self.has_caught_up(id, to), DRAIN),
            Step::Reopening => return self.take_back(id, ticket),
            Step::Transferring => unreachable!("a transfer is no step"),
        };
        if is_done || elapsed > us(patience) {
            let outcome = if is_done {
                Outcome::Done
            } else {
                Outcome::Failed
            };
            self.drive_role(id, Event::Stepped(ticket, outcome), to);
        }
    }

    fn has_caught_up(&self, id: Id, replica: Id) -> bool {
        let node = &self.nodes[&id];
        node.disk.dbs.iter().all(|(db, copy)| {
            let acked = node.process.commits.replicas.get(&(replica, db.clone()));
            copy.log.is_empty()
                || acked.is_some_and(|(shown, durable)| [*shown, *durable].contains(&copy.pos()))
        })
    }

    fn transfer(&mut self, id: Id, epoch: u64, to: Id, is_drained: bool) {
        self.client.passes_on(id, epoch, &self.nodes[&id].disk);
        let transfer = self.raft_transfer(id, to, is_drained);
        match transfer {
            Transfer::NotBegun => self.count("a transfer does not begin"),
            Transfer::Done if is_drained => {
                self.count("handoffs");
                self.moment(id, Moment::HandedOver);
            }
            Transfer::Done | Transfer::Failed => {}
        }
        let is_done = transfer == Transfer::Done;
        self.drive_role(id, Event::Transferred { epoch, is_done }, to);
    }

    /// Programs write again in an epoch that was not given away after all. The databases open one
    /// by one, so that any fault can come between them.
    fn take_back(&mut self, id: Id, ticket: Ticket) {
        if self.process(id).reopening.replace(ticket) == Some(ticket) {
            return;
        }
        let names: Vec<DbName> = self.nodes[&id].disk.dbs.keys().cloned().collect();
        for db in names {
            let (epoch, doubt) = (ticket.epoch, None);
            self.after(id, 0..30 * MS, What::Reopen { db, epoch, doubt });
        }
        self.at(self.now + 30 * MS, id, What::Reopened(ticket));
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
