//! Slow disks: how long syncs take, and acknowledgements that wait for one.
//!
//! On a fast disk a sync is part of the step that asks for it. On a slow disk it is an event of its
//! own, and any fault can come between a write and its sync.

use litefs_ltx::Pos;

use super::mutants::{Mutant, is_on};
use super::world::{Id, MS, Us, What, World};
use litefs_base::DbName;

impl World {
    /// Makes syncs take from 10 to 1,000 ms on one, some or all nodes. The other disks become fast.
    pub(crate) fn slow_syncs(&mut self) {
        let longest = self.pick(&[20, 50, 200, 200, 1_000]) * MS;
        let one = self.pick(&self.ids());
        let shape = self.random(0..3);
        self.count("slow disks");
        for id in self.ids() {
            let is_slow = id == one || shape == 2 || shape == 1 && self.one_in(2);
            let time = is_slow.then_some(longest / 2..longest);
            self.note(|| format!("syncs of {id} take {time:?} us"));
            self.node(id).delays.sync_time = time;
        }
    }

    /// Returns how long a node needs for `count` syncs in a row.
    pub(crate) fn syncs_take(&mut self, id: Id, count: u64) -> Us {
        let time = self.nodes[&id].delays.sync_time.clone();
        time.map_or(0, |time| count * self.random(time))
    }

    /// Syncs a replica's log. A slow disk sends another acknowledgement when it is done.
    pub(crate) fn sync_replica(&mut self, id: Id, conn: u64, db: &DbName) {
        let time = self.syncs_take(id, 1);
        let pos = self.nodes[&id].disk.dbs[db].pos();
        if time == 0 {
            self.note_durable(id, db, pos);
        } else {
            let db = db.clone();
            self.at(self.now + time, id, What::Synced { conn, db, pos });
        }
    }

    /// Ends a sync that began when the log was at `pos`.
    pub(crate) fn synced(&mut self, id: Id, conn: u64, db: &DbName, pos: Pos) {
        self.note_durable(id, db, pos);
        self.ack(id, conn, db);
    }

    fn note_durable(&mut self, id: Id, db: &DbName, pos: Pos) {
        let copy = self.node(id).disk.dbs.get_mut(db).expect("a database");
        // A snapshot or a later sync may have come first.
        if copy.pos_at(pos.txid) != pos || copy.durable.txid > pos.txid {
            return;
        }
        if !is_on(Mutant::AckBeforeSync) {
            copy.synced = copy
                .synced
                .max(usize::try_from(pos.txid.0).expect("a length"));
        }
        copy.durable = pos;
    }
}
