//! Applies ranges on a replica.
//!
//! A replica checks a range, logs it, and only then writes its pages (INV-DB-5). If a program has
//! the database open, `wal_writer` or `file_writer` writes them (adr/0002). Otherwise the pages go
//! straight into the file, and opens wait meanwhile.

use std::sync::Arc;

use litefs_ltx::{Checksum, PageSize, Pgno, Pos, Txid};

use super::pages::{Pages, write_file};
use crate::diverged_entry::Reason;
use crate::files::overwrite::is_blank;
use litefs_base::disk::{OpenMode, crash_point};

use crate::history::merged::Merged;
use crate::log::{Older, ReadAfter, RecordMeta};
use crate::old_pages::{OldPages, WalFrames};
use crate::range::Upstream;
use crate::range::{LtxRange, RANGE_LEN, Wants, to_log, with_wrong_checksum};
use crate::role_lock::Locked;
use crate::tap_recorder::{Recorded, Recorder};
use crate::{Busy, DbError, ReadOnly, Replica, Stamp, View, steps};

impl Replica<'_> {
    /// Applies consecutive records to a read-only database. See `Db::apply` for details.
    pub(crate) fn apply_ranges(
        &self,
        inner: &mut ReadOnly,
        records: &[LtxRange],
        sender_epoch: u64,
        wants: Wants,
    ) -> Result<Pos, DbError> {
        // A program may have committed here since the stream began.
        if self.check_descent() {
            let want = records.first().map_or(inner.pos, |it| it.meta.pre_pos());
            let have = with_wrong_checksum(inner.pos);
            return Err(DbError::PosMismatch { have, want });
        }
        let is_gated = self.status.gate.is_on() && !wants.hides_last;
        if !is_gated {
            self.show_whole_queue(inner)?;
        }
        self.decide_by_next_ranges(inner, records, sender_epoch, wants.hides_last)?;
        match records.split_last() {
            Some((last, before)) if wants.hides_last => {
                if !before.is_empty() {
                    // Synced together with the last.
                    self.apply_locked(inner, before, sender_epoch, false)?;
                }
                self.hide(inner, last, sender_epoch, wants.sync)
            }
            _ => {
                self.note_hiding(false)?;
                match is_gated {
                    true => self.apply_gated(inner, records, sender_epoch, wants.sync),
                    false => self.apply_locked(inner, records, sender_epoch, wants.sync),
                }
            }
        }
    }

    pub(super) fn apply_locked(
        &self,
        inner: &mut ReadOnly,
        records: &[LtxRange],
        sender_epoch: u64,
        sync: bool,
    ) -> Result<Pos, DbError> {
        let end = self.log.end_pos();
        if inner.trouble.is_some() && !records.iter().any(|r| r.meta.post_pos() == end) {
            // These records do not repeat the half-written range. They come from another primary,
            // and must be checked against the real file.
            self.look_at_half_written(inner);
        }
        let known = inner.pos;
        let first_new = records
            .iter()
            .position(|r| r.meta.max_txid > known.txid)
            .unwrap_or(records.len());
        if let Some(same) = records[..first_new]
            .iter()
            .find(|r| r.meta.max_txid == known.txid)
            && same.meta.post != known.post_apply_checksum
        {
            return Err(DbError::PosMismatch {
                have: known,
                want: same.meta.pre_pos(),
            });
        }
        let records = &records[first_new..];
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return Ok(known);
        };
        let overlaps = first.meta.min_txid <= known.txid;
        let mismatch = || DbError::PosMismatch {
            have: known,
            want: first.meta.pre_pos(),
        };
        if !overlaps && first.meta.pre_pos() != known {
            return Err(mismatch());
        }
        if overlaps && !self.is_surely_within(first.meta.epoch, sender_epoch) {
            // The range could overwrite diverged pages unnoticed. A snapshot finds where the
            // histories diverge.
            return Err(mismatch());
        }
        let Some(merged) = Merged::of(self.files, records)? else {
            return Ok(known);
        };
        if merged.page_count > 0
            && inner.page_count > 0
            && inner.page_size != Some(merged.page_size)
        {
            return Err(mismatch());
        }
        let sums = merged.sums();
        let target = last.meta.post_pos();
        if inner.checksums.total_after(merged.page_count, &sums) != target.post_apply_checksum {
            // The pages belong to another history. A delta snapshot resolves that.
            return Err(mismatch());
        }
        let is_log_reset = self.log_records(inner, records, overlaps, &merged)?;
        if sync {
            self.history.sync()?;
        }
        self.install(inner, &merged, sums, target, last.meta.timestamp_ms)?;
        if is_log_reset {
            self.files.sync()?; // the log has none of these pages
        }
        if sync {
            *self.status.durable.lock() = target;
        }
        Ok(target)
    }

    /// Returns whether a range that begins before the current position is known to contain it.
    ///
    /// An epoch has one history (INV-LOST-2). So the local epoch must be the sender's, or the one
    /// in which the range was committed. `committed` is zero if that epoch is unknown.
    fn is_surely_within(&self, committed: u64, sender_epoch: u64) -> bool {
        use std::sync::atomic::Ordering;
        let ours = self.log.end().map_or(0, |end| end.epoch);
        let is_one_epoch = sender_epoch <= ours || committed == ours;
        is_one_epoch && !self.node.role.was_primary.load(Ordering::Acquire)
    }

    /// Makes the applied records durable, so that they can be acknowledged as durable.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn sync_applied(&self) -> Result<(), DbError> {
        let mut locked = self.state.lock();
        let hidden = (locked.role()).and_then(|it| it.hidden_pos().or(it.queue.end()));
        let inner = locked.content();
        let is_replica = !self.status.is_writable() || self.status.is_borrowed();
        let end = hidden.unwrap_or(inner.pos);
        if is_replica && self.log.end_pos() == end && inner.trouble.is_none() {
            self.history.sync()?;
            *self.status.durable.lock() = end;
        }
        Ok(())
    }

    /// Removes the database because the primary dropped it at `at`.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn apply_drop(&self, at: Pos, sender_epoch: u64) -> Result<(), DbError> {
        self.remove_at(at, sender_epoch, Reason::Dropped)
    }

    /// Removes the database, and resets its log to `at`. Diverged transactions are saved.
    pub(super) fn remove_at(
        &self,
        at: Pos,
        sender_epoch: u64,
        reason: Reason,
    ) -> Result<(), DbError> {
        let mut inner = self.lock_for_pages()?;
        if inner.pos == at {
            return Ok(());
        }
        let page_size = inner.page_size.unwrap_or(PageSize::DEFAULT);
        let meta = RecordMeta {
            // Use the sender's epoch. A takeover compares epochs (INV-TAKEOVER-2), and an older
            // copy must not win.
            epoch: sender_epoch,
            pre_apply_checksum: inner.pos.post_apply_checksum,
            timestamp_ms: litefs_base::clock::wall_ms(),
            ..RecordMeta::at(at, page_size, 0)
        };
        let was_primary = &self.node.role.was_primary;
        let may_be_own = was_primary.load(std::sync::atomic::Ordering::Acquire);
        let may_have_parted = may_be_own || self.is_twin();
        let older = if inner.pos.txid > at.txid || (may_have_parted && inner.page_count > 0) {
            let (diverged, winner) = (self.history.diverged(), (sender_epoch, at));
            diverged.save_and_mark(reason, inner.pos, None, winner)?
        } else {
            Older::Remove
        };
        self.history.restart_log(&meta, older)?;
        self.history.note_received(Txid::ZERO, &meta, 0);
        *self.status.twin.lock() = None;
        (self.status.gate).change(|known| known.will_drop(sender_epoch, at));
        // The drop ends the history that the queue belongs to.
        (inner.hidden, inner.queue) = Default::default();
        *self.status.durable.lock() = Pos::ZERO;
        let merged = Merged::empty(page_size);
        self.install(&mut inner, &merged, Vec::new(), at, meta.timestamp_ms)?;
        // The reset of the log is durable. The removal must be too, or a power cut restores the
        // file.
        self.files.sync()?;
        self.log.close_files();
        *self.status.durable.lock() = at;
        Ok(())
    }

    /// Logs the records. Returns `true` if the log had to be reset to their end instead.
    fn log_records(
        &self,
        inner: &mut ReadOnly,
        records: &[LtxRange],
        overlaps: bool,
        merged: &Merged,
    ) -> Result<bool, DbError> {
        // An earlier try may have logged some or all of them.
        let end = self.log.end_pos();
        let logged = records.iter().position(|r| r.meta.post_pos() == end);
        if let Some(logged) = logged {
            return self.append_records(&records[logged + 1..]).map(|()| false);
        }
        let is_continued = end == inner.pos;
        if !is_continued || overlaps {
            // The log needs consecutive records, so merge these into one range from the current
            // position.
            let (Some(first), Some(last)) = (records.first(), records.last()) else {
                return Ok(false);
            };
            // As in `append_records`, the epochs of a log never fall.
            let continued = self.log.end().filter(|_| is_continued);
            let epoch = self.epoch_of(first.meta.epoch.max(last.meta.epoch));
            let meta = RecordMeta {
                epoch: epoch.max(continued.map_or(0, |end| end.epoch)),
                min_txid: inner.pos.txid.next(),
                max_txid: last.meta.max_txid,
                pre_apply_checksum: inner.pos.post_apply_checksum,
                post_apply_checksum: last.meta.post,
                timestamp_ms: last.meta.timestamp_ms,
                commit: merged.page_count,
                page_size: merged.page_size,
                wal: None,
            };
            let ltx =
                self.history
                    .encode(std::mem::take(&mut inner.encoded), &meta, merged.iter())?;
            (self.history).note_received(inner.pos.txid, &meta, last.meta.epoch);
            let appended = if is_continued {
                self.history.append(&meta, &ltx)
            } else {
                let base = RecordMeta {
                    min_txid: meta.max_txid,
                    ..meta
                };
                *self.status.durable.lock() = Pos::ZERO;
                self.history.restart_log(&base, Older::Quarantine)
            };
            inner.encoded = ltx;
            return appended.map(|()| !is_continued);
        }
        self.append_records(records).map(|()| false)
    }

    pub(super) fn append_records(&self, records: &[LtxRange]) -> Result<(), DbError> {
        for record in records {
            let mut meta = to_log(&record.meta)?;
            // A snapshot has its sender's epoch, which may be later than that of the records after
            // it.
            let end = self.log.end().map_or(0, |end| end.epoch);
            meta.epoch = self.epoch_of(meta.epoch).max(end);
            (self.history).note_received(meta.min_txid.prev(), &meta, record.meta.epoch);
            self.history.append(&meta, &record.ltx)?;
        }
        Ok(())
    }

    /// Returns the epoch under which a record is logged here. The sender sends zero for a compacted
    /// record, whose epoch is at least that of the previous one.
    fn epoch_of(&self, sent: u64) -> u64 {
        match sent {
            0 => self.log.end().map_or(0, |end| end.epoch),
            known => known,
        }
    }

    /// Writes pages where readers find them, and moves the position.
    pub(crate) fn install(
        &self,
        inner: &mut ReadOnly,
        merged: &Merged,
        sums: Vec<(Pgno, Checksum)>,
        target: Pos,
        timestamp_ms: i64,
    ) -> Result<(), DbError> {
        crash_point(steps::APPLY_LOGGED);
        let frames = WalFrames::Written(&|pgno| inner.frame_of(pgno));
        let recorded = Recorder::if_tapped(self.status, self.files, inner, frames)
            .map(|recorder| recorder.applied(merged, target, timestamp_ms));
        self.show_pages(inner, merged, target)?;
        crash_point(steps::APPLY_WRITTEN);
        Recorded::add_to_queue(recorded);
        inner.advance(target, merged.page_size, merged.page_count, &sums);
        self.publish(inner, timestamp_ms);
        Ok(())
    }

    /// Writes the logged pages that an error, such as a full disk, kept from a replica's files.
    /// Skips a snapshot of an epoch before `seen`, because the cluster went on without it.
    ///
    /// # Errors
    /// The disk or the log fails. `BehindLog` means that the log is not enough, and the primary
    /// must send a delta snapshot.
    pub fn finish_logged(&self, seen: u64) -> Result<(), DbError> {
        self.check_for_foreign_writes()?;
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(());
        };
        let is_current = self.log.end().is_none_or(|end| end.epoch >= seen);
        if inner.hidden_pos().is_none() && is_current {
            self.finish_delta(&mut inner)?;
        }
        self.finish_locked(&mut inner)
    }

    pub(crate) fn finish_locked(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        self.show_whole_queue(inner)?;
        if inner.hidden_pos().is_some() {
            return Ok(()); // the files have all earlier commits
        }
        while inner.pos.txid < self.log.end_pos().txid {
            let read = self.log.read_after(inner.pos.txid, RANGE_LEN);
            let ReadAfter::Records(records) = read.map_err(self.files.log_error())? else {
                break;
            };
            let Some(last) = records.last().map(|r| r.meta) else {
                break;
            };
            let records: Vec<LtxRange> = (records.into_iter()).map(LtxRange::from).collect();
            let Some(merged) = Merged::of(self.files, &records)? else {
                break;
            };
            let sums = merged.sums();
            let total = inner.checksums.total_after(merged.page_count, &sums);
            if total != last.post_apply_checksum {
                break;
            }
            self.install(inner, &merged, sums, last.pos(), last.timestamp_ms)?;
            tracing::info!(db = %self.name, pos = %inner.pos, "the files have caught up with the log");
        }
        let end = self.log.end_pos();
        match &inner.trouble {
            None if inner.pos.txid >= end.txid => Ok(()),
            why => Err(DbError::BehindLog {
                why: format!(
                    "it is at {}, and the log at {end}: {}",
                    inner.pos,
                    why.as_deref().unwrap_or("unfinished")
                ),
                path: self.paths.main.clone(),
            }),
        }
    }

    /// Writes the pages that lead to `target` where readers find them. Readers may see them before
    /// the position is published, so `target` is announced first.
    pub(crate) fn show_pages(
        &self,
        inner: &mut ReadOnly,
        pages: &dyn Pages,
        target: Pos,
    ) -> Result<(), DbError> {
        self.status.announce(target);
        self.write_pages(inner, pages)
            .inspect_err(|_| self.status.published.lock().arriving = None)
    }

    fn write_pages(&self, inner: &mut ReadOnly, pages: &dyn Pages) -> Result<(), DbError> {
        if pages.page_count() > 0 && self.write_for_file_readers(inner, pages)? {
            return Ok(());
        }
        if pages.page_count() > 0 && inner.has_readers() {
            return self.install_in_wal(inner, pages);
        }
        if inner.page_count == 0 {
            self.files.refuse_special_files()?;
        }
        let written = if pages.page_count() == 0 {
            self.remove_files(inner)
        } else {
            self.install_in_file(inner, pages)
        };
        inner.trouble = written.as_ref().err().map(ToString::to_string);
        written
    }

    fn install_in_wal(&self, inner: &mut ReadOnly, pages: &dyn Pages) -> Result<(), DbError> {
        let Some(wal) = inner.replica_wal() else {
            return Ok(());
        };
        if pages.pgnos().next().is_none() {
            return Ok(());
        }
        wal.append(self.paths, pages)?;
        if wal.wants_checkpoint() {
            // A failure is harmless: the pages are in the WAL, and readers see them.
            if let Err(error) = wal.checkpoint(self.paths) {
                tracing::warn!(db = %self.name, error = litefs_base::chain(&error), "cannot checkpoint, will try again");
            }
        }
        Ok(())
    }

    fn install_in_file(&self, inner: &mut ReadOnly, pages: &dyn Pages) -> Result<(), DbError> {
        // No program can open the file meanwhile. While no readers are served, an open waits for
        // `inner`.
        if inner.page_count == 0 {
            return match self.fill_reserved(inner, pages)? {
                true => Ok(()),
                false => self.create_file(pages),
            };
        }
        let file = self.files.open_to_overwrite(inner)?;
        write_file(&*self.node.disk, &file, pages).map_err(DbError::io("write", &self.paths.main))
    }

    /// Recomputes the checksums of a half-written file. A delta snapshot must start from its real
    /// pages, of which the first may be zeroed.
    pub(crate) fn look_at_half_written(&self, inner: &mut ReadOnly) {
        if inner.trouble.is_none() || inner.has_readers() {
            return;
        }
        let if_blank = inner.page_size.filter(|_| is_blank(&self.paths.main));
        if let Ok(Some(view)) = View::open_as(self.paths, false, if_blank)
            && (view.page_count > 0 || if_blank.is_none())
            && inner.page_size == Some(view.page_size)
            && let Ok(actual) = view.checksums()
        {
            inner.page_count = actual.page_count();
            inner.pos.post_apply_checksum = actual.total();
            inner.checksums = actual;
            self.status
                .publish_again(self.log, inner, inner.hidden_pos());
        }
    }

    /// Makes the file of a database new to this node, and the directories above it.
    fn create_file(&self, pages: &dyn Pages) -> Result<(), DbError> {
        let tmp = self.paths.meta.join("new.db");
        let io = || DbError::io("write", &tmp);
        let file = self
            .node
            .disk
            .open(steps::APPLY_FILE, &tmp, OpenMode::Truncate)
            .map_err(io())?;
        write_file(&*self.node.disk, &file, pages).map_err(io())?;
        self.put_in_place(&tmp)
    }

    /// Renames a finished file to the database's name. An earlier file is replaced or moved aside.
    pub(crate) fn put_in_place(&self, tmp: &std::path::Path) -> Result<(), DbError> {
        self.node.keep_placer_out();
        self.files.refuse_special_files()?;
        let main = &self.paths.main;
        if let Some(dir) = main.parent() {
            self.files.make_dirs(dir)?;
        }
        self.lock_out_of_placed_file()?;
        self.keep_aside_strangers()?;
        self.node
            .invalidate(|inv| inv.forget_file(&self.paths.relative));
        crate::files::owner::as_in_its_place(tmp, main)
            .map_err(DbError::io("change the owner of", tmp))?;
        self.node
            .disk
            .rename(steps::APPLY_CREATE, tmp, main)
            .map_err(DbError::io("rename", main))?;
        self.node.invalidate(|inv| inv.name(&self.paths.relative));
        Ok(())
    }

    /// Makes the connections to a replicated ordinary file fail, before a database replaces it.
    /// They would never see a commit. Programs that only copy the file take no lock.
    fn lock_out_of_placed_file(&self) -> Result<(), DbError> {
        let (node, path) = (&self.node, &self.paths.relative);
        let kernel = node.mount.invalidator.lock().clone();
        if self.status.published().page_count == 0
            && node.placed_files().is_some_and(|it| it.covers(path))
            && kernel.is_some_and(|it| it.handle_count(path) > 0)
            && litefs_base::files::is_database(&self.paths.main)
        {
            let file = self.files.lock_out_readers()?;
            self.reader_state.handles.lock().left_behind.push(file);
        }
        Ok(())
    }

    /// Moves aside local files that have the names of a replicated database or its companions.
    /// SQLite would take them for parts of that database. An empty database file may stay.
    ///
    /// # Errors
    /// The disk fails.
    pub fn keep_aside_strangers(&self) -> Result<(), DbError> {
        if self.status.published().page_count > 0 {
            return Ok(()); // the files belong to this database
        }
        self.files.move_files_aside()
    }

    /// Removes all files of a dropped database.
    fn remove_files(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        self.abandon_readers(inner)?;
        self.files.remove(steps::APPLY_REMOVE, "-journal")?;
        self.files.remove(steps::APPLY_REMOVE, "")?;
        self.files.remove_made_dirs();
        Ok(())
    }

    /// Applies a borrower's commit (INV-LOAN-1), unless it is already the last one here. Returns
    /// the position after it. It confirms a hidden commit that it follows.
    ///
    /// # Errors
    /// Returns `PosMismatch` if the record does not begin at the expected position. The other
    /// errors are the same as for `Db::apply`.
    pub fn apply_forwarded(
        &self,
        record: &LtxRange,
        epoch: u64,
        wants: Wants,
    ) -> Result<Pos, DbError> {
        let mut locked = self.state.lock();
        match self.apply_forwarded_locked(&mut locked, record, epoch, wants) {
            // The commit is logged, so it takes place once readers let it into the file.
            Err(DbError::Locked { why, path }) if self.log.end_pos() == record.meta.post_pos() => {
                Err(DbError::BehindLog {
                    why: why.to_string(),
                    path,
                })
            }
            applied => applied,
        }
    }

    fn apply_forwarded_locked(
        &self,
        locked: &mut Locked<'_, ReadOnly>,
        record: &LtxRange,
        epoch: u64,
        wants: Wants,
    ) -> Result<Pos, DbError> {
        locked
            .role()
            .map_or(Ok(()), |inner| self.finish_locked(inner))?;
        let hidden = locked.role().and_then(|inner| inner.hidden_pos());
        let have = hidden.unwrap_or(locked.content().pos);
        let (want, end) = (record.meta.pre_pos(), record.meta.post_pos());
        if end == have {
            if wants.sync {
                self.history.sync()?;
            }
            return Ok(have);
        }
        if want != have {
            return Err(DbError::PosMismatch { have, want });
        }
        self.files.check_is_open(locked.content())?;
        let inner = locked
            .role()
            .ok_or_else(|| self.files.busy(Busy::Writing))?;
        self.show_hidden(inner)?;
        (self.history).set_upstream(Arc::new(Upstream::primary_of(epoch)));
        let frames = WalFrames::Written(&|pgno| inner.frame_of(pgno));
        OldPages::new(self.files, inner, frames).keep_delta(&record.meta, &record.ltx);
        match wants.hides_last {
            true => self.hide(inner, record, epoch, wants.sync)?,
            false => self.apply_locked(inner, std::slice::from_ref(record), epoch, wants.sync)?,
        };
        Ok(end)
    }

    /// Syncs the files of an idle replica early, so that a takeover need not wait for that.
    ///
    /// # Errors
    /// The disk fails.
    pub fn sync_idle(&self) -> Result<(), DbError> {
        let unsynced = |inner: &ReadOnly| {
            let is_due = inner.is_unsynced();
            is_due.then(|| (inner.pos, self.files.stamp(), Stamp::at(&self.paths.wal)))
        };
        let Some(before) = self
            .state
            .try_lock()
            .and_then(|mut locked| unsynced(locked.role()?))
        else {
            return Ok(());
        };
        // Without the lock: databases become idle when their primary dies, and a takeover follows.
        self.files.sync()?;
        if let Some(inner) = self.state.lock().role()
            && unsynced(inner) == Some(before)
        {
            inner.synced = Some(inner.pos);
        }
        Ok(())
    }
}
