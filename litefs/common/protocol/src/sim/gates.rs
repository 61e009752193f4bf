//! The gates of a node with `durability: gated`. The steps follow `db::gating`,
//! `db::replica::queue` and `cluster::gating`. The shipped `Confirmation` and `Acks` make the
//! decisions.
//!
//! In a run from [`FIRST_GATED_SEED`] on, all databases are gated from beginning to end.

use std::collections::BTreeMap;

use litefs_ltx::{Pos, Txid};

use super::descent::Upstream;
use super::mutants::{Mutant, is_on};
use super::offers::Heard;
use super::plots::Moment;
use super::store::{Copy, Tx, end_of};
use super::world::{Id, MS, What, World};
use crate::confirmation::Confirmation;
use crate::epochs;
use crate::members::is_commit_quorum;
use litefs_base::DbName;

/// A seed from here on has the faults of the seed that is lower by this much.
pub(crate) const FIRST_GATED_SEED: u64 = 6_000_000_000;
/// A seed from here on is gated, and its programs raise counters (`descent`).
pub(crate) const FIRST_COUNTER_SEED: u64 = 2 * FIRST_GATED_SEED;

/// The gates of a process.
#[derive(Debug, Default)]
pub(crate) struct Gates {
    /// The history number. Requests end with their process, so it may begin at zero again.
    pub(crate) history: u64,
    pub(crate) dbs: BTreeMap<DbName, Gate>,
    pub(crate) upstreams: BTreeMap<DbName, Upstream>,
    pub(crate) heard: Heard,
}

/// The gate of one database.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) known: Confirmation,
    /// The last transaction that `known` has heard of.
    logged: Txid,
    /// The last transaction of a stream that readers see. The queue follows it.
    shown: Txid,
    /// The last transaction that came over a stream.
    received: Txid,
    /// The position of a snapshot that is in the files, and that `known` has not heard of yet.
    replacing: Option<Pos>,
    /// The position at which the database was found to be a twin.
    pub(crate) twin: Option<Pos>,
    is_syncing: bool,
}

impl Gate {
    fn at(pos: Pos) -> Gate {
        Gate {
            known: Confirmation::at(pos),
            logged: pos.txid,
            shown: pos.txid,
            received: Txid::ZERO,
            replacing: None,
            twin: None,
            is_syncing: false,
        }
    }

    /// Returns the newest transaction that a reader sees.
    pub(crate) fn newest_visible(&self, copy: &Copy) -> Option<u64> {
        let txid = match self.shown < self.logged {
            true => self.shown,
            false => copy.pos().txid,
        };
        (copy.wal.last().copied()).or_else(|| copy.id_at(txid))
    }

    /// Returns whether readers see the whole log, and all of it is confirmed.
    fn is_clear(&self, copy: &Copy) -> bool {
        self.known.mark().is_none() && self.shown == copy.pos().txid
    }
}

impl World {
    /// Switches the gates on when a process starts. Readers see the whole log.
    pub(crate) fn start_gates(&mut self, id: Id) {
        if self.setting.is_gated {
            let node = self.node(id);
            let dbs = node.disk.dbs.iter();
            let gates = dbs.map(|(db, copy)| (db.clone(), Gate::at(copy.pos())));
            node.process.commits.gates.dbs = gates.collect();
        }
    }

    /// Returns the gate and the copy of a database, if it is gated and here.
    pub(crate) fn gate(&mut self, id: Id, db: &DbName) -> Option<(&mut Gate, &mut Copy)> {
        let node = self.nodes.get_mut(&id).filter(|_| self.setting.is_gated)?;
        let copy = node.disk.dbs.get_mut(db)?;
        let gate = node.process.commits.gates.dbs.entry(db.clone());
        Some((gate.or_insert_with(|| Gate::at(Pos::ZERO)), copy))
    }

    fn gated_names(&self, id: Id) -> Vec<DbName> {
        match self.setting.is_gated {
            true => self.nodes[&id].disk.dbs.keys().cloned().collect(),
            false => Vec::new(),
        }
    }

    /// Tells a gate the position of the files. The history number changes if a commit is lost.
    pub(crate) fn files_show(&mut self, id: Id, db: &DbName, pos: Pos) -> Option<()> {
        let (gate, _) = self.gate(id, db)?;
        gate.shown = pos.txid;
        if gate.known.shows(pos) {
            self.process(id).commits.gates.history += 1;
            self.count("history numbers that change");
            self.note(|| format!("{id} gives up commits of {db} that it has shown"));
        }
        Some(())
    }

    /// Ends a snapshot. Each step that needs the lock of the database waits for that.
    pub(crate) fn end_snapshot(&mut self, id: Id, db: &DbName) -> Option<()> {
        let pos = self.gate(id, db)?.0.replacing.take()?;
        self.files_show(id, db, pos);
        self.tell_descent(id, db).map(drop)
    }

    /// Shows the queue up to a transaction.
    fn show_queue(&mut self, id: Id, db: &DbName, upto: Txid) -> Option<()> {
        let (gate, copy) = self.gate(id, db)?;
        let pos = copy.pos_at(upto.min(gate.logged));
        (pos.txid > gate.shown).then(|| self.files_show(id, db, pos))?
    }

    pub(crate) fn show_confirmed(&mut self, id: Id, db: &DbName) -> Option<()> {
        let confirmed = self.gate(id, db)?.0.known.confirmed();
        self.show_queue(id, db, confirmed)
    }

    /// Shows all queues, for a new stream or for a report. Both wait for records that are being
    /// synced.
    pub(crate) fn show_queues(&mut self, id: Id) {
        for db in self.gated_names(id) {
            self.end_snapshot(id, &db);
            self.show_queue(id, &db, Txid(u64::MAX));
            if let Some((gate, copy)) = self.gate(id, &db) {
                copy.sync_up_to(gate.received);
            }
        }
    }

    /// Tells the gates what this node has logged of its own, and has the primary sync it.
    pub(crate) fn tend_gates(&mut self, id: Id) {
        if !self.setting.is_gated || self.are_gates_tended(id) {
            return;
        }
        for db in self.gated_names(id) {
            self.tend_gate(id, &db);
        }
    }

    /// Returns whether `tend_gates` has nothing to do, as after most events.
    fn are_gates_tended(&self, id: Id) -> bool {
        let (process, dbs) = (&self.nodes[&id].process, &self.nodes[&id].disk.dbs);
        let mut gates = process.commits.gates.dbs.iter().zip(dbs.values());
        process.commits.gates.dbs.len() == dbs.len()
            && gates.all(|((db, gate), copy)| {
                let is_counted =
                    || process.commits.acks.here(process.epoch(), db) == Some(copy.pos());
                gate.logged == copy.pos().txid
                    && (!process.is_primary() || gate.is_syncing || is_counted())
            })
    }

    pub(crate) fn tend_gate(&mut self, id: Id, db: &DbName) -> Option<()> {
        while let Some((gate, copy)) = self.gate(id, db)
            && gate.logged < copy.pos().txid
        {
            gate.logged = Txid(gate.logged.0 + 1);
            let pos = copy.pos_at(gate.logged);
            self.files_show(id, db, pos);
            self.moment(id, Moment::Logged);
        }
        let epoch = self.primary_epoch(id)?;
        let counted = self.nodes[&id].process.commits.acks.here(epoch, db);
        let (gate, copy) = self.gate(id, db)?;
        if counted != Some(copy.pos()) && !std::mem::replace(&mut gate.is_syncing, true) {
            let (db, end) = (db.clone(), None);
            self.after(id, 50..MS, What::GateSync { db, epoch, end });
        }
        Some(())
    }

    /// Begins the primary's sync of a log, or ends the one that began at `end`.
    pub(crate) fn sync_gated(&mut self, id: Id, db: &DbName, epoch: u64, end: Option<Pos>) {
        let (primary, slow) = (self.primary_epoch(id), self.nodes[&id].delays.slow_disk);
        let (gate, copy) = self.gate(id, db).expect("a gated database");
        let Some(end) = end else {
            let (db, end, sync) = (db.clone(), Some(copy.pos()), self.syncs_take(id, 1));
            let time = sync + 50..sync + slow.max(3 * MS);
            return self.after(id, time, What::GateSync { db, epoch, end });
        };
        gate.is_syncing = false;
        if copy.pos_at(end.txid) == end && !is_on(Mutant::OwnLogNotSynced) {
            copy.sync_up_to(end.txid);
            self.sync_files(id);
        }
        if epochs::may_commit(epoch, primary) {
            self.process(id).commits.acks.synced_here(epoch, db, end);
        }
        self.confirm(id, db);
    }

    pub(crate) fn confirm_all(&mut self, id: Id) {
        for db in self.gated_names(id) {
            self.confirm(id, &db);
        }
    }

    /// Confirms the newest position that a majority has.
    pub(crate) fn confirm(&mut self, id: Id, db: &DbName) -> Option<()> {
        let node = Some(self.node(id)).filter(|node| node.disk.founding.is_none())?;
        let (process, raft) = (&mut node.process, &node.raft);
        let (epoch, known) = (
            process.epoch(),
            &mut process.commits.gates.dbs.get_mut(db)?.known,
        );
        let (sets, coming) = (raft.sets(), process.change.as_ref().map(|it| &it.goal));
        let pos = process.commits.acks.newest_on_majority(
            epoch,
            db,
            id,
            |pos| known.has(pos),
            |nodes| is_commit_quorum(&sets, coming, nodes),
        )?;
        let before = known.told_in(epoch);
        known.confirm(epoch, pos);
        if before != Some(pos) {
            self.moment(id, Moment::Committed);
            if pos.txid.0 == 1 {
                self.moment(id, Moment::CreatedForGood);
            }
        }
        Some(())
    }

    /// Handles `Confirmed`.
    pub(crate) fn take_confirmed(&mut self, id: Id, db: &DbName, epoch: u64, pos: Pos) {
        (self.process(id).commits.gates.heard).confirm(db, epoch, pos.txid);
        if epochs::may_take(epoch, self.nodes[&id].disk.seen) {
            // The database may not be here yet, and the primary does not say this again.
            let gate = self.process(id).commits.gates.dbs.entry(db.clone());
            gate.or_insert_with(|| Gate::at(Pos::ZERO))
                .known
                .tell(epoch, pos);
            self.tell_descent(id, db);
            self.show_confirmed(id, db);
        }
    }

    /// Queues the records that a stream has just logged. `primary` is the epoch of the sender, or
    /// `None` for a fetch, whose records are shown at once.
    pub(crate) fn queue_records(
        &mut self,
        id: Id,
        db: &DbName,
        primary: Option<u64>,
    ) -> Option<()> {
        self.end_snapshot(id, db);
        let is_full = self.setting.is_gated && self.one_in(30);
        let (gate, copy) = self.gate(id, db)?;
        let end = copy.pos();
        for txid in gate.logged.0 + 1..=end.txid.0 {
            gate.known.logged(copy.pos_at(Txid(txid)));
        }
        (gate.logged, gate.received) = (end.txid, end.txid);
        primary.inspect(|epoch| gate.known.joined(*epoch, end));
        match is_full || primary.is_none() {
            true => self.show_queue(id, db, end.txid),
            false => self.show_confirmed(id, db),
        }
    }

    /// Ends the queue of a database before a snapshot or a drop.
    pub(crate) fn before_snapshot(&mut self, id: Id, db: &DbName) {
        self.end_snapshot(id, db);
        self.show_queue(id, db, Txid(u64::MAX));
    }

    /// Tells the gate that a snapshot or a drop has replaced the history `before`. Readers see the
    /// new state for a while before the gate learns its position.
    pub(crate) fn after_snapshot(&mut self, id: Id, db: &DbName, before: &[Tx]) -> Option<()> {
        let (gate, copy) = self.gate(id, db)?;
        let pos = copy.pos();
        // A node has only positions and epochs. A twin has found the other epoch by now.
        let had = end_of(before);
        match copy.pos_at(had.txid) == had && !copy.is_dropped() {
            true => gate.known.will_show(pos),
            false => gate.known.will_replace(),
        }
        (gate.logged, gate.shown, gate.received) = (pos.txid, pos.txid, Txid::ZERO);
        (gate.replacing, gate.twin, copy.durable) = (Some(pos), None, pos);
        self.after(id, 100..30 * MS, What::SnapshotEnds { db: db.clone() });
        Some(())
    }

    /// Returns a node and a database of the primary whose responses would still have to wait.
    pub(crate) fn waiting_gate(&self) -> Option<(Id, &DbName)> {
        let up = || self.nodes.values().filter(|node| node.is_up);
        let primary = up().find(|node| node.process.is_primary())?;
        up().find_map(|node| {
            let mut gates = node.process.commits.gates.dbs.iter();
            let (db, _) = gates.find(|(db, gate)| {
                (primary.disk.dbs.get(*db))
                    .is_some_and(|it| !it.log.is_empty() && !gate.is_clear(it))
            })?;
            Some((node.id, db))
        })
    }
}
