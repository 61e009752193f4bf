//! The queue of a gated database: ranges that are logged, and hidden until they are confirmed.
//!
//! Hiding only spares the replica's responses their wait, so the replica may show the queue at any
//! time. It does so before every step that is not the next range or a confirmation.
//!
//! INV-GATE-4: the queue is never discarded, and a report to the winner of an election includes it.
//! It may hold a commit that a client has seen, and whose confirmation has not arrived here.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use litefs_ltx::{Pgno, Pos, Txid};
use tokio::sync::OwnedSemaphorePermit;

use crate::diverged_entry::Reason;
use crate::history::merged::Merged;
use crate::range::LtxRange;
use crate::{DbError, ReadOnly, Replica};

/// The ranges between the readers' position and the end of the log, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    ranges: VecDeque<Queued>,
}

#[derive(Debug)]
struct Queued {
    range: LtxRange,
    pages: Arc<Merged>,
    _room: OwnedSemaphorePermit,
}

impl Queue {
    /// Returns the position after the last range, if there is one.
    pub(crate) fn end(&self) -> Option<Pos> {
        Some(self.ranges.back()?.range.meta.post_pos())
    }

    /// Returns the newest version of a page, if a range has it.
    pub(crate) fn page(&self, pgno: Pgno) -> Option<Cow<'_, [u8]>> {
        (self.ranges.iter().rev()).find_map(|queued| queued.pages.page(pgno))
    }
}

impl Replica<'_> {
    /// Logs ranges of a gated database, and shows those that are confirmed or cannot wait.
    pub(super) fn apply_gated(
        &self,
        inner: &mut ReadOnly,
        mut records: &[LtxRange],
        sender_epoch: u64,
        sync: bool,
    ) -> Result<Pos, DbError> {
        while let Some((next, rest)) = records.split_first()
            && self.enqueue(inner, next)?
        {
            records = rest;
        }
        if !records.is_empty() {
            self.show_whole_queue(inner)?;
            self.apply_locked(inner, records, sender_epoch, sync)?;
        }
        let end = inner.queue.end().unwrap_or(inner.pos);
        if sync && end == self.log.end_pos() && inner.trouble.is_none() {
            self.history.sync()?;
            *self.status.durable.lock() = end;
        }
        Ok(inner.pos)
    }

    /// Logs a range without showing it. Returns `false` if it is not an ordinary next range, or if
    /// there is no room for it.
    fn enqueue(&self, inner: &mut ReadOnly, range: &LtxRange) -> Result<bool, DbError> {
        let (meta, end) = (&range.meta, inner.queue.end().unwrap_or(inner.pos));
        let is_ordinary = meta.pre_pos() == end
            && self.log.end_pos() == end
            && inner.trouble.is_none()
            && !inner.is_damaged()
            && inner.page_count > 0
            && meta.commit > 0
            && inner.page_size.map(litefs_ltx::PageSize::get) == Some(meta.page_size);
        if !is_ordinary {
            return Ok(false);
        }
        let one = std::slice::from_ref(range);
        let Some(pages) = Merged::of(self.files, one)? else {
            return Ok(false);
        };
        let len = range.ltx.len() + pages.copied_len();
        let Some(_room) = self.node.gates().take_room(len, self.node.memory) else {
            return Ok(false);
        };
        self.append_records(one)?;
        // The bytes that arrived are part of a read buffer, which is far larger.
        let ltx = bytes::Bytes::copy_from_slice(&range.ltx);
        let range = LtxRange { ltx, ..*range };
        inner.queue.ranges.push_back(Queued {
            range,
            pages: Arc::new(pages),
            _room,
        });
        self.status.wake();
        (self.status.gate).change(|known| known.logged(meta.post_pos()));
        Ok(true)
    }

    /// Shows the queue up to a transaction.
    fn show_queue(&self, inner: &mut ReadOnly, upto: Txid) -> Result<(), DbError> {
        if (inner.queue.end()).is_some_and(|end| end != self.log.end_pos()) {
            // A failed sync has cost the log its end. The rest is read from there.
            inner.queue = Queue::default();
            return self.finish_locked(inner);
        }
        let due = (inner.queue.ranges.iter()).take_while(|it| it.range.meta.max_txid <= upto);
        let due: Vec<LtxRange> = due.map(|queued| queued.range.clone()).collect();
        let merged = match due.len() {
            1 => Some(inner.queue.ranges[0].pages.clone()),
            _ => Merged::of(self.files, &due)?.map(Arc::new),
        };
        let (Some(last), Some(merged)) = (due.last(), merged) else {
            return Ok(());
        };
        let (sums, target) = (merged.sums(), last.meta.post_pos());
        if inner.checksums.total_after(merged.page_count, &sums) != target.post_apply_checksum {
            // The files are not what their position says. The log keeps the ranges.
            inner.queue = Queue::default();
            let (have, want) = (inner.pos, due[0].meta.pre_pos());
            return Err(DbError::PosMismatch { have, want });
        }
        self.install(inner, &merged, sums, target, last.meta.timestamp_ms)?;
        inner.queue.ranges.drain(..due.len());
        Ok(())
    }

    pub(crate) fn show_whole_queue(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        self.show_queue(inner, Txid(u64::MAX))
    }

    /// Shows the ranges that are confirmed.
    ///
    /// # Errors
    /// The disk fails. The call can be repeated.
    pub fn show_confirmed(&self) -> Result<(), DbError> {
        self.show_upto(self.status.gate.confirmed().unwrap_or(Txid(u64::MAX)))
    }

    /// Shows all ranges. Responses on this node then wait until they are confirmed.
    ///
    /// # Errors
    /// The disk fails. The call can be repeated.
    pub fn show_all(&self) -> Result<(), DbError> {
        match self.status.gate.is_on() {
            true => self.show_upto(Txid(u64::MAX)),
            false => Ok(()),
        }
    }

    fn show_upto(&self, txid: Txid) -> Result<(), DbError> {
        if self.status.is_writable() {
            return Ok(());
        }
        match self.state.lock().into_role() {
            Some(mut inner) => self.show_queue(&mut inner, txid),
            None => Ok(()),
        }
    }

    /// Notes that the primary of an epoch has sent the history up to `pos`, and shows what that
    /// confirms.
    ///
    /// # Errors
    /// The disk fails. The call can be repeated.
    pub fn joined(&self, sender_epoch: u64, pos: Pos) -> Result<(), DbError> {
        if !self.status.gate.is_on() {
            return Ok(());
        }
        // The primary's own commit may have the position of one that it has not accepted.
        if (self.history.accepted_upto()).is_none_or(|accepted| pos.txid <= accepted) {
            (self.status.gate).change(|known| known.joined(sender_epoch, pos));
        }
        self.show_confirmed()
    }

    /// Switches the gate as the primary says, and syncs what the primary may now wait for.
    ///
    /// # Errors
    /// The disk fails. The call can be repeated.
    pub fn set_gated(&self, is_on: bool) -> Result<(), DbError> {
        if !is_on {
            self.show_all()?;
            return self.status.gate.switch_off();
        }
        self.status.switch_gate_on();
        self.status.gate.keep_on()?;
        let before = self.status.pos();
        if let Some(inner) = self.state.lock().role() {
            self.show_hidden(inner)?; // one from the time of `quorum`, or one in doubt
        }
        if self.status.pos() != before {
            // The comparison with the sender's history had left it out. A twin changes `applied`.
            let _ = self.check_descent();
        }
        self.sync_applied()
    }

    /// Handles a gated database of which the primary of an epoch has never heard. If a failover has
    /// lost all its commits, it is saved as diverged and removed. Returns whether that was so.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn remove_if_never_confirmed(&self, sender_epoch: u64) -> Result<bool, DbError> {
        if !self.status.gate.was_never_confirmed() {
            return self.set_gated(false).map(|()| false);
        }
        self.show_all()?;
        self.remove_at(Pos::ZERO, sender_epoch, Reason::Replaced)?;
        Ok(true)
    }
}
