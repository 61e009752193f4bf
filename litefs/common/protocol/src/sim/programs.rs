//! Programs that keep SQLite's lock between transactions, or replace a database in place.
//!
//! The simulated steps mirror the code in `writer_fencing::lock_holders` and
//! `db::primary::stand_in`.

use super::client::Promise;
use super::mutants::{Mutant, is_on};
use super::store::{Copy, Lock};
use super::world::{Id, World, us};
use litefs_base::DbName;
use litefs_base::timeouts::HOLDER_PATIENCE;

impl World {
    /// Returns a database that a program can begin to write now.
    fn writable(&mut self, id: Id, db: &DbName) -> Option<&mut Copy> {
        if self.waits_for_loan(id, db) {
            return None;
        }
        let node = self.node(id);
        let runs = node.is_up && !node.is_paused;
        let copy = node.disk.dbs.get_mut(db)?;
        let is_free = copy.is_primary && !copy.is_locked() && !copy.is_in_doubt;
        (runs && is_free && !copy.log.is_empty()).then_some(copy)
    }

    /// A program takes the lock for good, as with `locking_mode=EXCLUSIVE`, and goes on writing.
    pub(crate) fn keep_lock(&mut self, id: Id, db: &DbName) {
        if let Some(copy) = self.writable(id, db) {
            copy.lock = Lock::Kept;
            self.note(|| format!("a program keeps the lock of {db} on {id}"));
        }
    }

    /// Cuts off programs that have kept the lock of a database for too long after it was closed.
    pub(crate) fn cut_off_holders(&mut self, id: Id) {
        let now = self.clock(id);
        let node = self.node(id);
        let mut cut_count = 0;
        for copy in node.disk.dbs.values_mut() {
            copy.lock = match copy.lock {
                Lock::Released => continue,
                _ if node.process.is_primary() && !copy.is_in_doubt => Lock::Kept,
                Lock::Kept => Lock::Wanted { since: now },
                Lock::Wanted { since }
                    if now - since >= us(HOLDER_PATIENCE) && !is_on(Mutant::HolderStays) =>
                {
                    cut_count += 1;
                    Lock::Released
                }
                wanted @ Lock::Wanted { .. } => wanted,
            };
        }
        for _ in 0..cut_count {
            self.count("programs cut off");
            self.note(|| format!("a program is cut off on {id}"));
        }
    }

    /// A program writes another database over this one. That waits for no majority, and replicas
    /// need a snapshot, as for a file that is larger than the log.
    pub(crate) fn replace_db(&mut self, id: Id, db: &DbName) {
        let (epoch, no) = (self.nodes[&id].process.epoch(), self.no());
        let Some(copy) = self.writable(id, db) else {
            return;
        };
        copy.capture(epoch);
        copy.append(no, epoch);
        copy.sync();
        copy.reset_at = copy.log.len();
        self.returns(id, db, no, Promise::Nobody);
        self.count("databases replaced in place");
        self.note(|| format!("{db} is replaced on {id}"));
    }
}
