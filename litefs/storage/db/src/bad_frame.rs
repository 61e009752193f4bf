//! A frame that the wal-index shows as committed, and that is cut off or fails SQLite's checksum.
//!
//! SQLite checks frames only when it rebuilds the wal-index, and then drops the bad frame and all
//! after it (`walIndexRecover` in wal.c). Until then its readers take the frame as it is.
//!
//! INV-DB-9: a page is captured from a WAL only if its frame passes that checksum. Nothing after a
//! bad frame is captured either. The database is named as a problem, and its checkpoints fail. When
//! writes are revoked, or no program uses the wal-index, the WAL ends before the bad frame.
//! The dropped commits stay in a copy of the WAL in `quarantine`.
//!
//! Further writes to that WAL fail, if litefs hears them. Those that only the kernel sees go on.

use std::fs::File;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::{DbError, DbFiles, Gate, steps};
use litefs_base::disk::OpenMode;
use litefs_base::files::read_full;

const PIECE_LEN: usize = 1 << 20;

/// Whether the WAL of one database has a bad frame. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct BadFrame(Mutex<Option<WalCopy>>);

/// The copy of a WAL in `quarantine`.
#[derive(Debug, Clone, Default)]
struct WalCopy {
    path: Option<PathBuf>,
    len: u64,
}

impl BadFrame {
    pub(crate) fn is_found(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Notes that the WAL goes on without the bad frame, if there was one. The caller holds the
    /// lock of the database.
    pub(crate) fn end(&self, files: &DbFiles, gate: &Gate) {
        if self.0.lock().take().is_some() {
            // A response may wait for a commit that is dropped.
            gate.give_up_if(|_| true);
            tracing::warn!(
                db = %files.name,
                "the database goes on from before the bad frame of its WAL: the commits from there on \
                 are only in the copy that `litefs lost list` names; run `litefs verify`"
            );
        }
    }

    /// Notes a bad frame, and copies the commits that the copy lacks. They end at `committed_end`.
    /// Returns the error for the capture. The caller holds the lock of the database.
    pub(crate) fn note(
        &self,
        files: &DbFiles,
        wal: &File,
        frame_no: u32,
        committed_end: u64,
    ) -> DbError {
        let mut copy = self.0.lock().get_or_insert_default().clone();
        let copied = copy.extend(files, wal, committed_end);
        *self.0.lock() = Some(copy);
        let path = files.paths.wal.clone();
        copied.err().unwrap_or(DbError::BadFrame { frame_no, path })
    }

    /// Copies the rest of a WAL with a bad frame, whose programs have ended.
    pub(crate) fn copy_rest(&self, files: &DbFiles, wal: &File) -> Result<(), DbError> {
        let Some(mut copy) = self.0.lock().clone() else {
            return Ok(());
        };
        let file = wal.metadata();
        let file = file.map_err(DbError::io("look at", &files.paths.wal))?;
        copy.extend(files, wal, file.len())
    }
}

impl WalCopy {
    fn extend(&mut self, files: &DbFiles, wal: &File, end: u64) -> Result<(), DbError> {
        if self.len >= end {
            return Ok(());
        }
        let (path, mode) = match &self.path {
            Some(path) => (path.clone(), OpenMode::Write),
            None => (files.aside("damaged-wal")?, OpenMode::Truncate),
        };
        let io = || DbError::io("copy the damaged WAL to", &path);
        let (disk, step) = (&files.node.disk, steps::FILES_QUARANTINE);
        let file = disk.open(step, &path, mode).map_err(io())?;
        self.path = Some(path.clone());
        let mut piece = vec![0; PIECE_LEN];
        for at in (self.len..end).step_by(PIECE_LEN) {
            let len = read_full(wal, &mut piece, at).map_err(io())?;
            (disk.write_all_at(step, &file, &piece[..len], at)).map_err(io())?;
        }
        disk.sync_all(step, &file).map_err(io())?;
        (disk.sync_dir(step, path.parent().unwrap_or(&path))).map_err(io())?;
        self.len = end;
        Ok(())
    }
}
