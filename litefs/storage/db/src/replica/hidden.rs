//! The hidden commit: a replica logs it, and shows it once a majority has it (adr/0012).
//!
//! ```text
//! record ─▶ log, synced ─▶ ack ─▶ primary counts ─▶ next record, or `Decided` ─▶ files, readers
//!                                              └─▶ another history: the log drops the commit
//! ```
//! Invariants:
//! - INV-HIDE-1: no part of a hidden commit is in the files. Readers, page checksums and the
//!   position show the state before it. Only the log is ahead.
//! - INV-HIDE-2: the commit becomes visible once a majority of the voters has it on disk. The
//!   primary confirms this explicitly, or by sending the next record. A node that becomes the
//!   primary hides the commit until it can confirm it itself.
//! - INV-HIDE-3: a node includes its hidden commit when it acknowledges, and when it reports
//!   to the winner of an election.

use std::sync::atomic::Ordering;

use litefs_ltx::{Checksum, Pgno, Pos};

use crate::diverged::Divergence;
use crate::diverged_entry::Reason;
use crate::history::merged::Merged;
use crate::log::{Older, RecordMeta};
use crate::range::LtxRange;
use crate::{DbError, Marker, PageChecksums, ReadOnly, Replica};
use litefs_protocol::epoch_table::Descent;

/// A commit that is logged and that readers do not see.
#[derive(Debug)]
pub(crate) struct Hidden {
    /// The position after the commit.
    pub(crate) end: Pos,
    timestamp_ms: i64,
    merged: Merged,
    sums: Vec<(Pgno, Checksum)>,
}

impl Hidden {
    pub(crate) fn new(end: Pos, timestamp_ms: i64, merged: Merged) -> Hidden {
        Hidden {
            end,
            timestamp_ms,
            sums: merged.sums(),
            merged,
        }
    }

    /// Returns the checksum of a page that the commit wrote.
    fn sum_of(&self, pgno: Pgno) -> Option<Checksum> {
        let at = self.sums.binary_search_by_key(&pgno, |(pgno, _)| *pgno);
        Some(self.sums[at.ok()?].1)
    }

    /// Returns a page that the commit wrote.
    pub(crate) fn page(&self, pgno: Pgno) -> Option<std::borrow::Cow<'_, [u8]>> {
        self.merged.page(pgno)
    }
}

impl Replica<'_> {
    /// Shows the hidden commit if the records follow it, and discards it if they replace it.
    pub(super) fn decide_by_next_ranges(
        &self,
        inner: &mut ReadOnly,
        records: &[LtxRange],
        sender_epoch: u64,
        hides_last: bool,
    ) -> Result<(), DbError> {
        let (Some(hidden), Some(first), Some(last)) = (
            inner.hidden_pos(),
            records.first().map(|record| &record.meta),
            records.last().map(|record| record.meta.post_pos()),
        ) else {
            return Ok(());
        };
        let has_parted = match self.history.descent_at(hidden.txid) {
            Descent::Unknown => self.differs_from_hidden(inner, &records[0])?,
            descent => descent == Descent::Parted,
        };
        if has_parted && first.pre_pos() == inner.pos {
            return self.discard_hidden(inner, Some((sender_epoch, last)));
        }
        if last == hidden && hides_last {
            return Ok(()); // it is sent again
        }
        let is_among = records.iter().any(|r| r.meta.post_pos() == hidden);
        if is_among || first.pre_pos() == hidden {
            return self.show_hidden(inner);
        }
        let is_spanned = |r: &LtxRange| {
            (r.meta.min_txid..r.meta.max_txid).contains(&hidden.txid)
                && r.meta.max_txid > r.meta.min_txid
        };
        if records.iter().any(is_spanned) {
            // Only a snapshot can tell whether the range contains the commit.
            return Err(DbError::PosMismatch {
                have: inner.pos,
                want: first.pre_pos(),
            });
        }
        match first.pre_pos() == inner.pos {
            true => self.discard_hidden(inner, Some((sender_epoch, last))),
            false => Ok(()), // the caller finds that they do not fit
        }
    }

    /// Returns whether a record has the position of the hidden commit, but other pages. A CRC
    /// is linear, so the same change at the same offset of two pages gives the same position.
    fn differs_from_hidden(&self, inner: &ReadOnly, record: &LtxRange) -> Result<bool, DbError> {
        let ends = (record.meta.pre_pos(), record.meta.post_pos());
        let Some(ours) = (inner.hidden.as_ref()).filter(|it| ends == (inner.pos, it.end)) else {
            return Ok(false);
        };
        let theirs = Merged::of(self.files, std::slice::from_ref(record))?;
        let differs = |(pgno, sum)| ours.sum_of(pgno).or(inner.checksums.get(pgno)) != Some(sum);
        Ok(theirs.is_some_and(|theirs| theirs.sums().into_iter().any(differs)))
    }

    /// Logs the next record as the hidden commit. Some records cannot wait and are applied at
    /// once, such as a drop or a new page size.
    pub(super) fn hide(
        &self,
        inner: &mut ReadOnly,
        record: &LtxRange,
        sender_epoch: u64,
        sync: bool,
    ) -> Result<Pos, DbError> {
        let (end, begin) = (record.meta.post_pos(), record.meta.pre_pos());
        let is_hidden = inner.hidden_pos() == Some(end);
        if !is_hidden {
            let logged = self.log.end_pos();
            let is_other_size = inner.page_count > 0
                && inner.page_size.map(litefs_ltx::PageSize::get) != Some(record.meta.page_size);
            if begin != inner.pos
                || record.meta.commit == 0
                || inner.trouble.is_some()
                || is_other_size
                || ![inner.pos, end].contains(&logged)
            {
                let record = std::slice::from_ref(record);
                return self.apply_locked(inner, record, sender_epoch, sync);
            }
            let Some(merged) = Merged::of(self.files, std::slice::from_ref(record))? else {
                return Ok(inner.pos);
            };
            let hidden = Hidden::new(end, record.meta.timestamp_ms, merged);
            let total = (inner.checksums).total_after(hidden.merged.page_count, &hidden.sums);
            if total != end.post_apply_checksum {
                let (have, want) = (inner.pos, begin);
                return Err(DbError::PosMismatch { have, want });
            }
            self.note_hiding(true)?;
            if logged != end {
                self.append_records(std::slice::from_ref(record))?;
            }
            inner.hidden = Some(hidden);
            self.publish_hidden(inner);
        }
        if sync {
            self.history.sync()?;
            *self.status.durable.lock() = end;
        }
        Ok(inner.pos)
    }

    /// Shows the hidden commit to readers, because a majority has it.
    ///
    /// # Errors
    /// The disk fails. The commit stays hidden, and the call can be repeated.
    pub(crate) fn show_hidden(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        let Some(hidden) = inner.hidden.take() else {
            return Ok(());
        };
        if self.log.end_pos() != hidden.end {
            self.publish_hidden(inner); // the log lost it
            return Ok(());
        }
        let sums = hidden.sums.clone();
        let shown = self.install(inner, &hidden.merged, sums, hidden.end, hidden.timestamp_ms);
        if shown.is_err() {
            // The disk may be full. Keep the commit for the next try.
            inner.hidden = Some(hidden);
        }
        shown
    }

    /// Shows or discards the hidden commit, once its outcome is known. `winner` is the epoch
    /// of the primary that decided, if that is another node.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn decided(
        &self,
        hidden: Pos,
        took_place: bool,
        winner: Option<u64>,
    ) -> Result<(), DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(());
        };
        if inner.hidden_pos() != Some(hidden) {
            return Ok(()); // something followed it, or took its place
        }
        match took_place {
            true => self.show_hidden(&mut inner),
            false => {
                let here = inner.pos;
                self.discard_hidden(&mut inner, winner.map(|epoch| (epoch, here)))
            }
        }
    }

    /// Discards a hidden commit that the primary lacks, and resets the log to the readers'
    /// position. A commit that this node may have made itself is saved as diverged.
    fn discard_hidden(
        &self,
        inner: &mut ReadOnly,
        winner: Option<(u64, Pos)>,
    ) -> Result<(), DbError> {
        let Some(last) = inner.hidden_pos() else {
            return Ok(());
        };
        let older = match self.node.role.was_primary.load(Ordering::Acquire) {
            true => self.history.diverged().save_diverged(&Divergence {
                reason: Reason::Replaced,
                last,
                fork: Some(inner.pos),
                winner,
                note: None,
            })?,
            false => Older::Remove,
        };
        // After the reset, only the files have the older pages.
        self.files.sync()?;
        let meta = RecordMeta {
            // The commit followed the readers' position in that epoch, so the epoch had that
            // position.
            epoch: self.log.end().map_or(0, |end| end.epoch),
            ..self.history.meta_here(inner)
        };
        self.history.continue_log(inner.pos.txid, &meta, older)?;
        *self.status.durable.lock() = inner.pos;
        inner.hidden = None;
        (self.status.gate).give_up_if(|known| known.takes_back(inner.pos));
        self.publish_hidden(inner);
        tracing::info!(db = %self.name, pos = %inner.pos, was = %last, "discarded a commit that did not reach a majority");
        Ok(())
    }

    /// Notes on disk whether the last commit may be hidden, so that recovery does not show it.
    pub(super) fn note_hiding(&self, is_on: bool) -> Result<(), DbError> {
        if self.reader_state.is_hiding_noted.load(Ordering::Acquire) == is_on {
            return Ok(());
        }
        match is_on {
            true => self.files.mark(Marker::HidesLast)?,
            false => self.files.unmark_unsynced(Marker::HidesLast)?,
        }
        self.reader_state
            .is_hiding_noted
            .store(is_on, Ordering::Release);
        Ok(())
    }

    /// Makes the last record of the log hidden at a start, if it may have been so before. A
    /// power cut leaves no trace of a confirmation. `inner` is the state before the record. Returns
    /// whether the record is hidden now.
    pub(crate) fn hide_again(
        &self,
        inner: &mut ReadOnly,
        record: &crate::log::Record,
    ) -> Result<bool, DbError> {
        if !self.reader_state.is_hiding_noted.load(Ordering::Acquire) {
            return Ok(false);
        }
        let meta = &record.meta;
        let is_other_size = inner.page_count > 0 && inner.page_size != Some(meta.page_size);
        if meta.pre_apply_pos() != inner.pos || meta.commit == 0 || is_other_size {
            return Ok(false);
        }
        let record = LtxRange::from(record.clone());
        let Some(merged) = Merged::of(self.files, &[record])? else {
            return Ok(false);
        };
        inner.hidden = Some(Hidden::new(meta.pos(), meta.timestamp_ms, merged));
        Ok(true)
    }

    /// Returns whether the files have the commit that recovery took for hidden. Readers saw it
    /// then, so the position moves past it.
    pub(crate) fn was_shown(&self, inner: &mut ReadOnly, actual: &PageChecksums) -> bool {
        let Some(hidden) = &inner.hidden else {
            return false;
        };
        let was_shown = actual.total() == hidden.end.post_apply_checksum
            && actual.page_count() == hidden.merged.page_count;
        was_shown && self.give_up_hiding(inner)
    }

    /// Moves the position past the hidden commit, which the files have or will get by healing.
    /// Returns whether there was one.
    pub(crate) fn give_up_hiding(&self, inner: &mut ReadOnly) -> bool {
        let Some(hidden) = inner.hidden.take() else {
            return false;
        };
        let merged = &hidden.merged;
        inner.advance(
            hidden.end,
            merged.page_size,
            merged.page_count,
            &hidden.sums,
        );
        true
    }

    /// Publishes whether there is a hidden commit.
    pub(crate) fn publish_hidden(&self, inner: &ReadOnly) {
        self.status.published.lock().hidden = inner.hidden_pos();
        if self.node.is_primary() {
            // Replicas get the commit from the log.
            self.node.hub.publish(self.name);
        } else {
            self.node.hub.changed.notify();
        }
    }
}
