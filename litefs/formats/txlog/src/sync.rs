//! Makes records durable, and repairs a log whose sync failed.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use litefs_ltx::Txid;
use litefs_mutation::mutated;

use super::append::Writer;
use super::segment::Segment;
use super::{Error, Finding, Log, open, steps};
use litefs_disk::{OpenMode, parallel};

/// After so many syncs that follow one another within [`SOON_AFTER`], more are expected.
const OFTEN: u32 = 64;
const SOON_AFTER: Duration = Duration::from_secs(2);

/// Tells whether syncs come one after the other, each for a record or two.
#[derive(Debug, Default)]
pub(super) struct Syncer {
    last: Option<std::time::Instant>,
    in_a_row: u32,
}

impl Syncer {
    fn is_often(&mut self, record_count: u64) -> bool {
        let now = std::time::Instant::now();
        let is_next = self.last.is_some_and(|last| now - last <= SOON_AFTER);
        self.last = Some(now);
        self.in_a_row = match is_next && record_count <= 4 {
            true => self.in_a_row.saturating_add(1),
            false => 0,
        };
        self.in_a_row >= OFTEN
    }
}

impl Log {
    /// Returns whether all records are on disk.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        let state = self.state.lock();
        state.durable == state.appended
    }

    /// Makes every record appended so far durable and returns the last of them.
    ///
    /// Callers that come while another one syncs share one sync after it.
    ///
    /// # Errors
    /// `Io`, and `Broken` until [`reopen`](Log::reopen): after a failed sync, the bytes on disk are
    /// unknown.
    pub fn sync(&self) -> Result<Txid, Error> {
        let wanted = self.state.lock().appended;
        let mut syncer = self.syncer.lock();
        let (file, first, appended, dir_is_dirty, end) = {
            let state = self.state.lock();
            state.check_usable()?;
            let is_often = syncer.is_often(state.appended - state.durable);
            self.is_synced_often.store(is_often, Ordering::Relaxed);
            let end = state.end_pos().txid;
            match state.segments.back() {
                Some(active) if state.durable < wanted => (
                    active.file.clone(),
                    active.first,
                    state.appended,
                    state.dir_is_dirty,
                    end,
                ),
                _ => return Ok(state.durable_txid),
            }
        };
        if !mutated!(SyncSkipped) {
            let file = match file {
                Some(file) => file,
                None => Arc::new(self.open_segment(first)?),
            };
            self.sync_file(&file, first, dir_is_dirty)
                .inspect_err(|e| self.break_at(e))?;
        }
        let mut state = self.state.lock();
        state.durable = appended;
        state.durable_txid = end;
        state.dir_is_dirty &= !dir_is_dirty;
        Ok(end)
    }

    /// Counts all records as durable. The caller has synced their file system since the last append.
    pub fn volume_synced(&self) {
        let _syncer = self.syncer.lock();
        let mut state = self.state.lock();
        if state.broken.is_none() {
            (state.durable, state.durable_txid) = (state.appended, state.end_pos().txid);
            state.dir_is_dirty = false;
        }
    }

    fn sync_file(&self, file: &File, first: Txid, dir_is_dirty: bool) -> Result<(), Error> {
        let sync_data = || self.sync_at(steps::SYNC, file, &self.paths.segment(first));
        if !dir_is_dirty {
            return sync_data();
        }
        parallel::try_each(&[false, true], |&is_dir| match is_dir {
            false => sync_data(),
            true => self.sync_dir_at(steps::SYNC_DIR, &self.paths.segments),
        })
    }

    /// Returns whether the log takes nothing more before [`reopen`](Log::reopen).
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.state.lock().broken.is_some()
    }

    /// Opens a broken log again in place; does nothing to a sound one.
    ///
    /// The kernel marks pages as clean even if their write failed, so a second sync of the same
    /// file proves nothing. The readable part of the last segment goes into a new file, which is
    /// synced and replaces it. All remaining records are then durable. Some may be lost: compare
    /// [`end`](Log::end).
    ///
    /// # Errors
    /// `Io`; the log is then as broken as before, and this can be tried again.
    pub fn reopen(&self) -> Result<Vec<Finding>, Error> {
        let _maintenance = self.maintenance.lock();
        let mut writer = self.writer.lock();
        let _syncer = self.syncer.lock();
        let appended = {
            let state = self.state.lock();
            if state.broken.is_none() {
                return Ok(Vec::new());
            }
            state.appended
        };
        let (mut state, findings) = open::recover(&*self.disk, &self.paths, &self.options)?;
        if let Some(last) = state.segments.back_mut() {
            self.rewrite(last)?;
        }
        state.appended = appended;
        state.durable = appended;
        state.durable_txid = state.end_pos().txid;
        state.dir_is_dirty = false;
        *writer = Writer::default();
        *self.state.lock() = state;
        Ok(findings)
    }

    /// Replaces the file of a segment by a durable copy.
    fn rewrite(&self, segment: &mut Segment) -> Result<(), Error> {
        let path = self.paths.segment(segment.first);
        let len = usize::try_from(segment.len)
            .map_err(|e| Error::io(steps::READ, &path, io::Error::other(e)))?;
        let mut bytes = vec![0; len];
        let old = self.open_segment(segment.first)?;
        self.disk
            .read_exact_at(steps::READ, &old, &mut bytes, 0)
            .map_err(|e| Error::io(steps::READ, &path, e))?;
        let tmp = self.paths.rewrite();
        let file = self.open_file(steps::REOPEN_OPEN, &tmp, OpenMode::Truncate)?;
        let written = self
            .disk
            .write_all_at(steps::REOPEN_WRITE, &file, &bytes, 0)
            .map_err(|e| Error::io(steps::REOPEN_WRITE, &tmp, e))
            .and_then(|()| self.sync_at(steps::REOPEN_SYNC, &file, &tmp))
            .and_then(|()| {
                self.disk
                    .rename(steps::REOPEN_RENAME, &tmp, &path)
                    .map_err(|e| Error::io(steps::REOPEN_RENAME, &tmp, e))
            });
        if let Err(error) = written {
            let _ = self.disk.remove_file(steps::REOPEN_OPEN, &tmp);
            return Err(error);
        }
        segment.file = Some(Arc::new(file));
        Ok(())
    }
}
