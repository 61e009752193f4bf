//! Bounds the long records of all databases together, however many of them are behind.
//!
//! A record is in memory whole on both nodes, until its acknowledgement. So the windows
//! do not bound records that are longer than a turn. A database begins such a record only while the
//! others have no more than one window of them. Otherwise it drops the record, and reads it again
//! when its turn has come. One database alone delays no other, and short records never wait.

use std::collections::{BTreeSet, HashMap, VecDeque};

use super::{NextTask, Phase, SendSession};
use litefs_ranges::range::LtxRange;

/// The databases that have long records, or that wait to begin one.
#[derive(Debug, Default)]
pub(super) struct LongRecords {
    holders: BTreeSet<u16>,
    waiting: VecDeque<u16>,
    /// The databases that the replica cannot apply, each with the bytes that were done by then.
    stalled: HashMap<u16, u64>,
}

impl SendSession {
    /// Returns the bytes of a database that are read and not done, up to one window.
    fn long_len(&self, stream: u16) -> u64 {
        let db = &self.dbs[usize::from(stream) - 1];
        if self.long.stalled.get(&stream) == Some(&db.done_bytes) {
            return 0;
        }
        let unsent = db.backlog.iter().map(|it| it.ltx.len()).sum::<usize>() - db.offset;
        (db.sent_bytes - db.done_bytes + unsent as u64).min(self.limits.db_window)
    }

    fn has_room_for_long(&mut self, stream: u16) -> bool {
        let mut holders = std::mem::take(&mut self.long.holders);
        holders.retain(|holder| self.long_len(*holder) > 0);
        let others = holders.iter().filter(|holder| **holder != stream);
        let len: u64 = others.map(|holder| self.long_len(*holder)).sum();
        self.long.holders = holders;
        len <= self.limits.db_window
    }

    /// Returns whether records that were just read may be kept. Otherwise their database waits.
    pub(super) fn may_keep(&mut self, stream: u16, records: &[LtxRange]) -> bool {
        // Files wait for no other database, because that one may wait for them.
        if self.at(stream).name.is_files()
            || (records.iter()).all(|record| record.ltx.len() <= self.limits.turn_bytes)
        {
            return true;
        }
        if self.has_room_for_long(stream) {
            self.long.holders.insert(stream);
            return true;
        }
        let db = self.at(stream);
        (db.is_dirty, db.is_paused) = (true, true);
        self.long.waiting.push_back(stream);
        false
    }

    /// Gives the next turn to the database that has waited longest, once there is room for it.
    pub(super) fn turn_for_long(&mut self) -> Option<NextTask> {
        while let Some(&stream) = self.long.waiting.front()
            && self.has_room_for_long(stream)
        {
            self.long.waiting.pop_front();
            let db = self.at(stream);
            db.is_paused = false;
            let is_due = !db.is_queued && matches!(db.phase, Phase::Live | Phase::Tail { .. });
            match is_due.then(|| self.turn_of(stream)).flatten() {
                Some(turn) => return Some(turn),
                None => self.touch(stream),
            }
        }
        None
    }

    /// Lets no database wait for the records of one that the replica cannot apply.
    pub(super) fn leave_out_of_long(&mut self, stream: u16) {
        if let Some(db) = self.dbs.get(usize::from(stream).wrapping_sub(1)) {
            self.long.stalled.insert(stream, db.done_bytes);
        }
    }
}
