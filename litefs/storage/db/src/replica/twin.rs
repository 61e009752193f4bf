//! Finds a *twin*: a database whose last commit is not the sender's commit of that TXID.
//!
//! The positions need not differ, and the contents need not either (INV-LOST-5). A twin reports a
//! wrong checksum and confirms nothing, until a snapshot has replaced it.

use litefs_ltx::{Pos, Txid};

use crate::Replica;
use crate::tap::TappedRange;
use litefs_protocol::epoch_table::Descent;

impl Replica<'_> {
    /// Compares this history with the sender's. Returns whether the database is a twin.
    #[must_use]
    pub fn check_descent(&self) -> bool {
        if self.tell_descent() == Descent::Parted {
            self.note_twin(self.status.pos());
        }
        self.is_twin()
    }

    /// Tells the gate how far this history is the sender's, and returns that of its last commit.
    pub fn tell_descent(&self) -> Descent {
        let Some(epoch) = self.history.upstream_epoch() else {
            return Descent::Unknown;
        };
        let published = self.status.published();
        // The hidden commit is decided apart. A queue counts, because it will be shown.
        let end = match published.hidden {
            Some(_) => published.pos.txid,
            None => published.pos.txid.max(self.log.end_pos().txid),
        };
        let end = end.min(self.history.accepted_upto().unwrap_or(Txid(u64::MAX)));
        let descent = match self.history.descent_at(end) {
            // A removed database has no contents that a snapshot could replace.
            Descent::Parted if published.page_count == 0 => Descent::Unknown,
            descent => descent,
        };
        (self.status.gate).give_up_if(|known| known.descends(epoch, end, descent));
        descent
    }

    /// Notes that the cluster has another commit at a position, if programs here see that position.
    pub fn note_twin(&self, pos: Pos) {
        let published = self.status.published();
        if published.pos == pos && published.page_count > 0 {
            *self.status.twin.lock() = Some(pos);
            self.status.gate.change(|known| known.will_replace());
        }
    }

    /// Returns whether the database is a twin, and waits for its snapshot.
    #[must_use]
    pub fn is_twin(&self) -> bool {
        self.status.is_twin_at(self.status.pos())
    }

    /// Notes that a takeover has chosen this copy. The other commit is the lost one then.
    pub fn note_chosen(&self) {
        if self.status.twin.lock().take().is_some() {
            self.status.gate.shows(self.status.pos());
        }
    }

    /// Notes that a snapshot has replaced a twin's pages. Its position may stay the same, so the
    /// feed of changes is told here.
    pub(crate) fn end_twin(&self, pos: Pos, page_count: u32, timestamp_ms: i64) {
        *self.status.twin.lock() = None;
        let range = TappedRange {
            pos,
            page_count,
            timestamp_ms,
            writes: None,
        };
        self.status.tap().inspect(|tap| tap.push(pos, range));
    }
}
