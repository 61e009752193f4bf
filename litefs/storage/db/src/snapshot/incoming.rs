//! Receives a snapshot into a file of its own, verifies it, and puts it in place.

use std::fs::File;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use litefs_ltx::{PageSize, Pgno, Pos, Txid, page_checksum};

use crate::diverged::Relation;
use crate::diverged_entry::Reason;
use crate::history::merged::Merged;
use crate::log::{Milestone, Older, RecordMeta};
use crate::range::{LtxRange, RangeMeta, SnapshotStart, with_wrong_checksum};
use crate::replica::install::Delta;
use crate::replica::pages::InFile;
use crate::replica::readers::Serving;
use crate::{Db, DbError, Marker, PageChecksums, ReadOnly, steps};
use litefs_base::disk::OpenMode;
use litefs_base::files;
use litefs_protocol::epoch_table::Descent;
use litefs_protocol::lineage;

/// How long a snapshot that bypasses the WAL waits for readers to end their transactions; new ones
/// wait meanwhile.
const READERS_WAIT: Duration = Duration::from_secs(2);
const READERS_PAUSE: Duration = Duration::from_micros(200);
/// The pages of ranges that are decoded for one write, and the pages of one check.
const PAGES_AT_ONCE: usize = 64;

/// The receiver's side of a snapshot.
#[derive(Debug)]
pub struct IncomingSnapshot {
    db: Arc<Db>,
    /// Its number as the owner of the file.
    no: u64,
    start: Pos,
    page_size: PageSize,
    page_count: u32,
    is_delta: bool,
    /// The database's position when the first page came. `None` once a write over a page has failed.
    base: Option<Pos>,
    /// The file has pages of an earlier snapshot, so its end says nothing about this one.
    is_renewed: bool,
    /// The sender's epoch, and positions of its history, newest first.
    sender_epoch: u64,
    history: Vec<Milestone>,
    file: File,
    /// Pages in the file.
    sums: PageChecksums,
    /// The last range that is in the file. Ranges come after all pages.
    last_range: Option<RangeMeta>,
}

impl IncomingSnapshot {
    /// Begins a snapshot in a file beside the log. Each further step of an earlier snapshot then
    /// fails. The caller has checked only the page size of `snapshot`.
    ///
    /// # Errors
    /// The disk fails.
    pub fn begin(
        db: Arc<Db>,
        snapshot: &SnapshotStart,
        page_size: PageSize,
        history: Vec<Milestone>,
    ) -> Result<IncomingSnapshot, DbError> {
        let path = db.files.copy_path();
        let (in_use, no) = db.snapshot_file.take();
        // `Replica::finish_delta` uses the file under this lock, for as long as it has the marker.
        let state = db.state.lock();
        if db.files.is_marked(Marker::Installing) {
            // A failed installation left the marker. Recovery would install this snapshot in its
            // place, even if incomplete.
            db.files.unmark(Marker::Installing)?;
        }
        drop(state);
        let file = db
            .node
            .disk
            .open(steps::COPY_WRITE, &path, OpenMode::Truncate)
            .map_err(DbError::io("create", &path))?;
        drop(in_use);
        Ok(IncomingSnapshot {
            base: Some(db.pos()),
            db,
            no,
            start: snapshot.start,
            page_size,
            page_count: snapshot.page_count,
            is_delta: snapshot.is_delta,
            is_renewed: false,
            sender_epoch: snapshot.sender_epoch,
            history,
            file,
            sums: PageChecksums::new(page_size),
            last_range: None,
        })
    }

    /// Returns where the snapshot starts from and the first page that it lacks.
    #[must_use]
    pub fn resume_point(&self) -> Option<(Pos, Pgno)> {
        let next = self.sums.page_count().checked_add(1)?;
        let is_in_order = self.last_range.is_none() && !self.is_delta && !self.is_renewed;
        (is_in_order && self.has_file()).then_some((self.start, Pgno::new(next)?))
    }

    /// Returns whether the pages of an interrupted snapshot can serve the next one.
    #[must_use]
    pub fn is_of_use(&self) -> bool {
        self.sums.page_count() > 0 && self.base == Some(self.db.pos()) && self.has_file()
    }

    fn has_file(&self) -> bool {
        self.db.snapshot_file.is_owned_by(self.no)
    }

    /// Returns the checksums to offer after an interruption: those of the received pages, on top of
    /// the database's `own`. So the snapshots of a log that is often reset still make progress.
    #[must_use]
    pub fn offer(&self, mut own: PageChecksums) -> PageChecksums {
        if !self.is_delta || own.page_size() != self.page_size {
            return self.sums.clone();
        }
        (self.sums.pages()).for_each(|(pgno, sum)| own.set(pgno, sum));
        own
    }

    /// Returns whether a snapshot builds on the pages of this interrupted one.
    #[must_use]
    pub fn is_continued_by(&self, next: &SnapshotStart) -> bool {
        match next.next {
            Pgno::ONE => next.is_delta && next.page_size == self.page_size.get(),
            page => self.resume_point() == Some((next.start, page)),
        }
    }

    /// Goes on with a snapshot that continues this one, possibly from another sender.
    pub fn resumed(&mut self, snapshot: &SnapshotStart, history: Vec<Milestone>) {
        if snapshot.next == Pgno::ONE {
            self.is_renewed = true;
        }
        (self.start, self.page_count) = (snapshot.start, snapshot.page_count);
        (self.sender_epoch, self.history) = (snapshot.sender_epoch, history);
        self.last_range = None;
    }

    /// Returns how many pages were received so far.
    #[must_use]
    pub fn taken_count(&self) -> usize {
        self.sums.pages().count()
    }

    /// Writes received pages into the snapshot's file.
    ///
    /// # Errors
    /// The disk fails, or a page has the wrong length.
    pub fn pages(&mut self, pages: &[(Pgno, Bytes)]) -> Result<(), DbError> {
        let db = self.db.clone();
        let _in_use = db.snapshot_file.keep(self.no)?;
        if let Some((pgno, _)) = pages.last() {
            let len_of = |page_count| self.page_size.len_of(page_count);
            (self.db.activity()).set_snapshot_progress(len_of(pgno.get()), len_of(self.page_count));
        }
        match self.last_range {
            Some(_) => Err(DbError::InvalidPages("pages after ranges".to_owned())),
            None => self.write(pages),
        }
    }

    fn write(&mut self, pages: &[(Pgno, impl Deref<Target = [u8]>)]) -> Result<(), DbError> {
        let path = self.db.files.copy_path();
        let len = self.page_size.len();
        for run in pages.chunk_by(|a, b| a.0.get() + 1 == b.0.get()) {
            let mut bytes = Vec::with_capacity(run.len() * len);
            for (pgno, page) in run {
                if page.len() != len {
                    let what = format!("{} bytes for page {pgno}, not {len}", page.len());
                    return Err(DbError::InvalidPages(what));
                }
                bytes.extend_from_slice(page);
            }
            self.db
                .node
                .disk
                .write_all_at(
                    steps::COPY_WRITE,
                    &self.file,
                    &bytes,
                    self.page_size.offset(run[0].0),
                )
                .inspect_err(|_| {
                    if run.iter().any(|(pgno, _)| self.sums.get(*pgno).is_some()) {
                        self.base = None;
                    }
                })
                .map_err(DbError::io("write", &path))?;
            // Only now: a resumed snapshot continues after the last page that has a checksum.
            for (pgno, page) in run {
                self.sums.set(*pgno, page_checksum(*pgno, page));
            }
        }
        Ok(())
    }

    /// Writes ranges on top of the pages.
    ///
    /// # Errors
    /// The disk fails, or a range is damaged or has another page size.
    pub fn records(&mut self, mut records: Vec<LtxRange>) -> Result<(), DbError> {
        let db = self.db.clone();
        let _in_use = db.snapshot_file.keep(self.no)?;
        records.retain(|record| record.meta.max_txid > self.start.txid);
        let Some(merged) = Merged::of(&self.db.files, &records)? else {
            return Ok(());
        };
        self.last_range = records.last().map(|record| record.meta);
        let mut pages = merged.iter();
        while pages.len() > 0 {
            self.write(&Vec::from_iter(pages.by_ref().take(PAGES_AT_ONCE)))?;
        }
        Ok(())
    }

    /// Verifies the snapshot and installs it.
    ///
    /// # Errors
    /// The disk fails. `PosMismatch` means that the result does not match `end`, and a new snapshot
    /// is needed.
    pub fn finish(self, end: Pos) -> Result<Pos, DbError> {
        let db = self.db.clone();
        let _in_use = db.snapshot_file.keep(self.no)?;
        let (lacks_room, is_delta, before) = (self.lacks_room_for_wal(), self.is_delta, db.pos());
        let finished =
            (self.wait_for_readers(lacks_room)).and_then(|()| self.install(end, lacks_room));
        if let Some(wal) = db.state.lock().replica_wal() {
            wal.let_readers_in();
        }
        let target = finished?;
        // A delta leaves pages alone by their stored checksums, and those have proved wrong.
        if is_delta && db.history.diverged().has_wrong_copy(before) {
            let pages = (1..=db.published().page_count).filter_map(Pgno::new);
            for piece in Vec::from_iter(pages).chunks(PAGES_AT_ONCE) {
                db.repair().check_pages(piece)?;
            }
        }
        Ok(target)
    }

    /// Returns whether the volume is too full for a second copy of the pages in a WAL, and the
    /// file may take them instead.
    fn lacks_room_for_wal(&self) -> bool {
        let len = self.taken_count() as u64 * u64::from(self.page_size.get());
        files::free_len(&self.db.paths.meta).is_some_and(|free_len| free_len < len + len / 4)
            && !self.db.replica().must_keep_file_unchanged()
    }

    /// If the pages cannot go through the WAL, keeps new readers out and waits a limited time for
    /// the others to finish.
    fn wait_for_readers(&self, lacks_room: bool) -> Result<(), DbError> {
        let until = Instant::now() + READERS_WAIT;
        loop {
            // Hold the lock only briefly, because a reader's request may need it.
            let mut inner = self.db.state.lock();
            if !lacks_room && inner.page_size.is_none_or(|size| size == self.page_size) {
                return Ok(());
            }
            let Some(wal) = inner.replica_wal() else {
                return Ok(());
            };
            let all = wal.hold_off_readers();
            drop(inner);
            if all.map_err(DbError::io("lock", &self.db.paths.shm))? || Instant::now() > until {
                return Ok(());
            }
            #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
            std::thread::sleep(READERS_PAUSE);
        }
    }

    /// Verifies the pages. Returns their checksums, the page count, the position and its time.
    fn complete(
        &self,
        inner: &ReadOnly,
        end: Pos,
    ) -> Result<(PageChecksums, u32, Pos, i64), DbError> {
        let (page_count, target, timestamp_ms) = match self.last_range {
            Some(meta) => (meta.commit, meta.post_pos(), meta.timestamp_ms),
            None => (self.page_count, self.start, litefs_base::clock::wall_ms()),
        };
        let mut sums = if self.is_delta && inner.page_size == Some(self.page_size) {
            inner.checksums.clone()
        } else {
            PageChecksums::new(self.page_size)
        };
        for (pgno, sum) in self.sums.pages() {
            sums.set(pgno, sum);
        }
        sums.truncate(page_count);
        let have = Pos {
            txid: target.txid,
            post_apply_checksum: sums.total(),
        };
        if have != target || target.txid < end.txid {
            return Err(DbError::PosMismatch {
                have,
                want: if have == target { end } else { target },
            });
        }
        Ok((sums, page_count, target, timestamp_ms))
    }

    fn install(mut self, end: Pos, lacks_room: bool) -> Result<Pos, DbError> {
        let db = self.db.clone();
        let path = db.files.copy_path();
        let mut inner = db.replica().lock_for_pages()?;
        db.replica().show_whole_queue(&mut inner)?;
        let (sums, page_count, target, timestamp_ms) = self.complete(&inner, end)?;
        let was_twin = db.status.is_twin_at(inner.pos);
        let is_twin = match db.history.descent_at(inner.pos.txid) {
            Descent::Shared => false,
            Descent::Parted => true,
            Descent::Unknown => was_twin && (target != inner.pos || self.taken_count() > 0),
        };
        // An equal position is no common one if its commits differ.
        let has_parted = |pos: Pos| {
            is_twin && pos == inner.pos || db.history.descent_at(pos.txid) == Descent::Parted
        };
        for known in self.history.iter_mut().filter(|it| has_parted(it.pos)) {
            known.pos = with_wrong_checksum(known.pos);
        }
        let older = self.save_if_diverged(&inner, target, is_twin)?;
        let meta = RecordMeta {
            // Use the sender's epoch, not the old log's. A takeover compares epochs
            // (INV-TAKEOVER-2).
            epoch: self.sender_epoch,
            pre_apply_checksum: inner.pos.post_apply_checksum,
            timestamp_ms,
            ..RecordMeta::at(target, self.page_size, page_count)
        };
        let is_other_size = inner.page_size.is_some_and(|size| size != self.page_size);
        let is_whole = is_other_size || !(self.is_delta || inner.has_readers());
        if is_whole {
            let len = self.page_size.len_of(page_count);
            db.node
                .disk
                .set_len(steps::COPY_WRITE, &self.file, len)
                .map_err(DbError::io("truncate", &path))?;
        }
        let is_read = is_other_size && inner.has_readers();
        let bypasses_wal =
            !is_whole && lacks_room && self.prepare_bypass(&mut inner, page_count)?;
        let delta = (!is_whole).then(|| {
            let pages = self.sums.pages().map(|(pgno, _)| pgno);
            Delta::new(self.page_size, page_count, pages)
        });
        // The log is reset before the snapshot is installed, so sync the snapshot first. Pages that
        // a delta leaves alone may be durable only in the log, so sync them too.
        db.node
            .disk
            .sync_data(steps::COPY_WRITE, &self.file)
            .map_err(DbError::io("sync", &path))?;
        if delta.is_some() {
            db.files.sync()?;
        }
        if inner.page_count > 0 {
            db.files.open_to_overwrite(&inner)?;
        }
        db.replica().mark_installing(target, delta.as_ref())?;
        *db.status.durable.lock() = Pos::ZERO;
        let is_continued = inner.pos == self.start && !is_twin
            || self.history.iter().any(|known| known.pos == inner.pos);
        db.status.gate.change(|known| match is_continued {
            true => known.will_show(target),
            false => known.will_replace(),
        });
        match is_continued {
            true => db.history.continue_log(inner.pos.txid, &meta, older)?,
            false => db.history.restart_log(&meta, older)?,
        }
        db.history.note_received(Txid::ZERO, &meta, 0);
        inner.hidden = None;
        litefs_base::disk::crash_point(steps::COPY_LOGGED);
        if bypasses_wal {
            self.bypass_wal(&mut inner, page_count, target)?;
        } else if !is_whole
            || inner.page_count == 0
                && (db.replica().serving() == Serving::EmptyFile
                    || db.files.handle_count("") > 0 && db.files.is_empty_file())
        {
            // If programs have the empty file open, the pages go into that file.
            db.replica()
                .show_pages(&mut inner, &self.in_file(page_count), target)?;
        } else if !(is_read && self.replace_for_readers(&mut inner, page_count)?) {
            if is_other_size {
                db.replica().abandon_readers(&mut inner)?;
            }
            db.replica().put_in_place(&path)?;
            inner.trouble = None;
        }
        if was_twin {
            db.replica().end_twin(target, page_count, timestamp_ms);
        }
        db.replica().copy_is_written(&mut inner, sums, &meta)?;
        Ok(target)
    }

    /// Saves the local history if it diverges from the snapshot's. Returns whether the old log may
    /// be removed.
    fn save_if_diverged(
        &self,
        inner: &ReadOnly,
        target: Pos,
        is_twin: bool,
    ) -> Result<Older, DbError> {
        let db = &self.db;
        let (diverged, winner) = (db.history.diverged(), (self.sender_epoch, target));
        let hidden = inner.hidden_pos();
        let is_replaced = |end: &Pos| {
            ![self.start, target].contains(end)
                || db.history.descent_at(end.txid) == Descent::Parted
        };
        if let Some(last) = hidden.filter(is_replaced)
            && db.node.role.was_primary.load(Ordering::Acquire)
        {
            let fork = match diverged.relation(inner, &self.history) {
                Relation::Within => Some(inner.pos),
                relation => relation.fork(),
            };
            return diverged.save_and_mark(Reason::Replaced, last, fork, winner);
        }
        let was_removed = inner.page_count == 0 && inner.pos != Pos::ZERO;
        if was_removed && db.log.base() == inner.pos.txid {
            return Ok(Older::Remove); // the log has only the position of the drop
        }
        let relation = match inner.pos == self.start && !is_twin {
            true => Relation::Within,
            false => diverged.relation(inner, &self.history),
        };
        let has_diverged = match relation {
            _ if is_twin => true,
            Relation::Within => false,
            Relation::Parted(_) => true,
            Relation::Unknown(fork) => {
                // INV-LOST-2, INV-LOST-3
                let was_primary = db.node.role.was_primary.load(Ordering::Acquire);
                lineage::is_kept(inner.pos, self.start, was_primary)
                    || inner.page_count > 0 && !lineage::descends(inner.pos, fork)
            }
        };
        // The remains of a history that is already saved need no entry, and the log has none of it.
        if !has_diverged || (diverged.is_diverged_saved() && inner.pos != db.log.end_pos()) {
            return Ok(Older::Remove);
        }
        if inner.pos.txid == Txid::ZERO {
            return Ok(Older::Quarantine);
        }
        diverged.save_and_mark(Reason::Replaced, inner.pos, relation.fork(), winner)
    }

    /// Returns the pages that belong to a database of `page_count` pages.
    fn in_file(&self, page_count: u32) -> InFile<'_> {
        InFile {
            file: &self.file,
            page_size: self.page_size,
            page_count,
            sums: &self.sums,
        }
    }

    /// Puts a database of another page size into the file that programs have open, if it can.
    fn replace_for_readers(&self, inner: &mut ReadOnly, page_count: u32) -> Result<bool, DbError> {
        let pages = self.in_file(page_count);
        Ok(self.db.replica().write_for_file_readers(inner, &pages)?
            || self.replace(inner, page_count))
    }

    /// Writes the snapshot into the readers' file, because a WAL cannot change the page size. If
    /// readers prevent that, they get an error at their next transaction.
    fn replace(&self, inner: &mut ReadOnly, page_count: u32) -> bool {
        let db = &self.db;
        let Some(wal) = inner.replica_wal() else {
            return false;
        };
        match wal.replace(&db.paths, &self.in_file(page_count)) {
            Ok(true) => {
                inner.trouble = None;
                return true;
            }
            Ok(false) => {
                tracing::warn!(db = %db.name, "the page size changed during a reader's transaction: the reader gets an error in its next transaction, and has to reopen the database");
            }
            Err(error) => {
                tracing::error!(db = %db.name, %error, "readers that have the database open get an error, and have to open it again");
            }
        }
        wal.end_readers(&db.paths);
        false
    }

    /// Prepares to write a delta straight into a file that programs read through a WAL. Returns
    /// `false` if a reader is in a transaction, or if there is no such WAL.
    fn prepare_bypass(&mut self, inner: &mut ReadOnly, page_count: u32) -> Result<bool, DbError> {
        let Some(wal) = inner.replica_wal() else {
            return Ok(false);
        };
        let Some(first_page) = wal.prepare_replace(&self.db.paths, page_count)? else {
            wal.let_readers_in();
            return Ok(false);
        };
        // The first page is zeroed meanwhile, so a start after a crash needs it from the delta.
        if self.sums.get(Pgno::ONE).is_none() {
            self.write(&[(Pgno::ONE, first_page)])?;
        }
        Ok(true)
    }

    fn bypass_wal(
        &self,
        inner: &mut ReadOnly,
        page_count: u32,
        target: Pos,
    ) -> Result<(), DbError> {
        let db = &self.db;
        let Some(wal) = inner.replica_wal() else {
            return Ok(());
        };
        tracing::info!(db = %db.name, "the volume has no room for these pages in the WAL: readers wait while they are written");
        db.status.announce(target);
        let Err(error) = wal.replace_unread(&db.paths, &self.in_file(page_count)) else {
            return Ok(());
        };
        db.status.published.lock().arriving = None;
        tracing::error!(db = %db.name, %error, "readers that have the database open get an error, and have to open it again");
        wal.end_readers(&db.paths);
        inner.trouble = Some(error.to_string());
        db.replica().abandon_readers(inner).and(Err(error))
    }
}
