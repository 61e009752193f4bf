//! Epoch tables in the gated seeds. The steps follow `db::replica::twin`, and the shipped
//! `EpochTable` and `Confirmation` make the decisions.
//!
//! In a seed with counters, a position depends only on the number of commits. So all histories of a
//! database collide, and only their epochs tell them apart.

use litefs_ltx::{Checksum, Pos};

use super::store::Tx;
use super::stream::Frame;
use super::world::{Id, World};
use crate::epoch_table::{Descent, EpochTable};
use litefs_base::DbName;

/// A sender's description of a database. Only the simulation knows `log`.
#[derive(Debug, Clone)]
pub(crate) struct Upstream {
    pub(crate) epoch: u64,
    pub(crate) table: EpochTable,
    log: Vec<Tx>,
}

impl World {
    /// Returns the frame with the epochs of a database, if the server has it.
    pub(crate) fn epochs_frame(
        &self,
        server: Id,
        db: &DbName,
        epoch: u64,
        is_fetch: bool,
    ) -> Option<Frame> {
        let copy = &self.nodes[&server].disk.dbs[db];
        let mut table = copy.epochs.clone();
        table.begin(copy.pos().txid, (!is_fetch).then_some(epoch));
        let (db, log) = (db.clone(), copy.log.clone());
        let upstream = Upstream { epoch, table, log };
        (!copy.log.is_empty()).then_some(Frame::Epochs { db, upstream })
    }

    /// Compares the histories. Returns a position that only a snapshot can follow, if they differ.
    pub(crate) fn check_descent(&mut self, id: Id, db: &DbName) -> Option<Pos> {
        let descent = self.tell_descent(id, db)?;
        let pos = self.gate(id, db)?.1.pos();
        if descent == Descent::Parted {
            self.note_twin(id, db, pos);
        }
        self.is_twin(id, db).then(|| Pos {
            post_apply_checksum: Checksum::new(!pos.post_apply_checksum.get()),
            ..pos
        })
    }

    /// Tells the gate how far the history is the sender's.
    pub(crate) fn tell_descent(&mut self, id: Id, db: &DbName) -> Option<Descent> {
        let upstream = self.nodes[&id]
            .process
            .commits
            .gates
            .upstreams
            .get(db)?
            .clone();
        self.tend_gate(id, db);
        let (gate, copy) = self.gate(id, db)?;
        let end = copy.pos();
        let descent = match copy.epochs.descent_at(end.txid, &upstream.table) {
            Descent::Parted if copy.is_dropped() => Descent::Unknown,
            descent => descent,
        };
        let is_lost = gate.known.descends(upstream.epoch, end.txid, descent);
        let theirs = upstream.log.get(..copy.log.len());
        // The node goes on by the position. Its state is the sender's, so it takes those commits.
        if let Some(theirs) = theirs.filter(|it| super::store::end_of(it) == end)
            && descent == Descent::Unknown
            && copy.log != theirs
        {
            let before = std::mem::replace(&mut copy.log, theirs.to_vec());
            let gone = before
                .iter()
                .filter(|tx| !theirs.contains(tx))
                .map(|tx| tx.id);
            self.client.excused.extend(gone.clone());
            // A request from before the gate began has only read that state.
            self.client.reverted.extend(gone.filter(|_| !is_lost));
        }
        if is_lost {
            self.process(id).commits.gates.history += 1;
            self.count("commits whose descent cannot be shown");
        }
        Some(descent)
    }

    /// Notes that the cluster has another commit at a position, if the node is there.
    pub(crate) fn note_twin(&mut self, id: Id, db: &DbName, pos: Pos) -> Option<()> {
        self.before_snapshot(id, db);
        let (gate, copy) = self.gate(id, db)?;
        if copy.pos() == pos && !copy.is_dropped() {
            gate.twin = Some(pos);
            gate.known.will_replace();
            self.count("twins");
        }
        Some(())
    }

    pub(crate) fn is_twin(&self, id: Id, db: &DbName) -> bool {
        let node = &self.nodes[&id];
        let twin = (node.process.commits.gates.dbs.get(db)).and_then(|gate| gate.twin);
        twin.is_some() && twin == node.disk.dbs.get(db).map(super::store::Copy::pos)
    }

    /// Notes that a takeover has chosen the copies of this node.
    pub(crate) fn note_chosen(&mut self, id: Id) {
        let gates = self.process(id).commits.gates.dbs.iter_mut();
        let twins = gates.filter_map(|(db, gate)| Some((db.clone(), gate.twin.take()?)));
        for (db, pos) in Vec::from_iter(twins) {
            if self.nodes[&id].disk.dbs[&db].pos() == pos {
                self.files_show(id, &db, pos);
            }
        }
    }
}
