//! Programs that keep a database locked even between their transactions.
//!
//! With `locking_mode=EXCLUSIVE`, SQLite keeps its locks until the connection closes. Some other
//! engines lock the whole file while they have it open. SQLite's locks cannot revoke writes from
//! such a program (`db::write_access::revoke`).
//!
//! The same is true of a program whose WAL was removed. It keeps writing to an unlinked file, with
//! locks that other processes cannot see. SQLite moves those commits into the database when the
//! program closes it.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Instant;

use litefs_sqlite_format::locks::{LockKind, OfdLocks, db};
use litefs_sqlite_format::wal_index::HEADER_LEN;

use crate::files::inspect::is_wal_mode;
use crate::log::BoxError;
use crate::status::CutOff;
use crate::{DbError, Stamp, WriteAccess, steps};
use litefs_base::disk::OpenMode;
use litefs_base::files::with_suffix;

/// How a program locks all others out of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// No program does.
    Free,
    /// A transaction is under way.
    Transaction,
    /// The program keeps the lock between transactions.
    Lasting,
    /// The program has the lock and no journal. It has not written yet, or it writes without a
    /// journal.
    WithoutJournal(FileStamp),
}

/// Tells whether the database file was written between two looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileStamp(Stamp);

impl WriteAccess<'_> {
    /// Returns how the database is locked. Uses the mount: call it from a thread that serves none
    /// of its requests.
    ///
    /// # Errors
    /// The disk fails.
    pub fn hold(&self) -> Result<Hold, DbError> {
        if self.programs.removed_wal().is_some() {
            return Ok(Hold::Lasting);
        }
        let path = &self.paths.mounted;
        let main = self.node.in_mount(|| File::open(path));
        let main = main.map_err(DbError::io("open", path))?;
        let lock = OfdLocks::new(main.as_fd()).conflict(LockKind::Read, db::SHARED);
        if lock.map_err(DbError::io("lock", path))?.is_none() && !self.files.is_journal_open() {
            return Ok(Hold::Free); // a reader gets in
        }
        let has_wal = self.files.has_wal_bytes();
        if has_wal || is_wal_mode(&main) {
            // An ordinary transaction in WAL mode does not lock readers out.
            return Ok(Hold::Lasting);
        }
        if !self.paths.journal.exists() {
            let stamp = Stamp::of_descriptor(&main).map_err(DbError::io("stat", path))?;
            return Ok(Hold::WithoutJournal(FileStamp(stamp)));
        }
        // In the exclusive mode SQLite keeps the journal open, with a header of zeros. In other
        // modes it closes the journal with the transaction.
        Ok(
            match self.files.is_journal_open() && !self.files.has_begun_journal() {
                true => Hold::Lasting,
                false => Hold::Transaction,
            },
        )
    }

    /// Returns whether programs can commit by passthrough, without a request to litefs.
    #[must_use]
    pub fn is_committed_by_kernel(&self) -> bool {
        let has_wal = self.files.has_wal_bytes();
        let suffixes: &[&str] = if has_wal {
            &["-wal"]
        } else {
            &["", "-journal"]
        };
        let mut names = suffixes
            .iter()
            .map(|suffix| with_suffix(&self.paths.relative, suffix));
        self.node.has_passthrough() && names.any(|name| self.node.is_served_by_kernel(&name))
            || self.programs.quiet.is_on()
    }

    /// Restores an unlinked WAL that programs still write, after `end_writes` has stopped them. If
    /// another WAL has the name, the unlinked one goes to `quarantine`.
    fn bring_back_wal(
        &self,
        end_writes: impl FnOnce(&File) -> Result<(), BoxError>,
    ) -> Result<(), DbError> {
        let Some(wal) = self.programs.removed_wal() else {
            return Ok(());
        };
        let file = self
            .programs
            .removed
            .lock()
            .as_ref()
            .map(|removed| removed.file.clone());
        if let Some((inv, file)) = self.node.invalidator().zip(file) {
            inv.cut_off(&file);
            (inv.write_back(&file)).map_err(DbError::io("write back", &self.paths.wal))?;
        }
        end_writes(&wal).map_err(DbError::CutOff)?;
        let is_free = std::fs::metadata(&self.paths.wal).map_or(true, |m| m.len() == 0);
        let to = match is_free {
            true => self.paths.wal.clone(),
            false => self.files.aside("removed-wal")?,
        };
        let io = || DbError::io("copy the removed WAL to", &to);
        let (disk, step) = (&self.node.disk, steps::role::RESTORE_WAL);
        let copy = disk.open(step, &to, OpenMode::Truncate).map_err(io())?;
        crate::files::owner::as_database(&copy, &self.paths.main).map_err(io())?;
        let len = wal.metadata().map_err(io())?.len();
        let mut buf = vec![0; 1 << 20];
        let mut at = 0;
        while at < len {
            let n = wal.read_at(&mut buf, at).map_err(io())?;
            if n == 0 {
                break;
            }
            disk.write_all_at(step, &copy, &buf[..n], at)
                .map_err(io())?;
            at += n as u64;
        }
        disk.sync_all(step, &copy).map_err(io())?;
        if is_free {
            // Some of its commits may have been recorded as undone.
            self.state.lock().trouble = Some("a WAL that was removed is back".into());
            tracing::warn!(db = %self.name, "brought back the WAL that was removed under a program, with all that the program committed");
        } else {
            tracing::error!(
                db = %self.name, kept = %to.display(),
                "two programs wrote this database through different WALs, because one WAL was \
                 removed: the removed WAL is kept, and its transactions are not in the database"
            );
        }
        *self.programs.removed.lock() = None;
        Ok(())
    }

    /// Moves aside a journal that was begun while writes were revoked. Its rollback would undo
    /// another primary's commits.
    pub(super) fn put_journal_aside(&self) -> Result<(), DbError> {
        let path = &self.paths.journal;
        let Ok(found) = std::fs::metadata(path) else {
            return Ok(());
        };
        let changed_ms = found.mtime() * 1000 + found.mtime_nsec() / 1_000_000;
        if changed_ms <= self.status.opened_ms || !self.files.has_begun_journal() {
            return Ok(()); // recovery has handled a journal from before the start
        }
        let to = self.files.aside("journal")?;
        let relative = with_suffix(&self.paths.relative, "-journal");
        self.node.invalidate(|inv| {
            if let Some(file) = inv.file(&relative) {
                file.cut_off(true);
                file.replaced();
            }
        });
        let renamed = self.node.disk.rename(steps::FILES_QUARANTINE, path, &to);
        renamed.map_err(DbError::io("put aside", path))?;
        self.node.invalidate_name(&relative);
        tracing::error!(
            db = %self.name, kept = %to.display(),
            "a program that does not use the usual locks was in a transaction while this node was not the primary: its journal is kept, and \
             not rolled back over newer pages"
        );
        Ok(())
    }

    /// Cuts off the programs that have the database open: `replace` puts copies in the places of
    /// its files, and `end_writes` ends writes to a file without a name. The programs get I/O
    /// errors, and have to open the database again.
    ///
    /// Returns `false` and does nothing if writes were revoked meanwhile: litefs then writes these
    /// files itself.
    ///
    /// Uses the mount, and takes as long as the copies take.
    ///
    /// # Errors
    /// Those of `replace`; the programs go on as before then.
    pub fn cut_off(
        &self,
        end_writes: impl FnOnce(&File) -> Result<(), BoxError>,
        replace: impl FnOnce() -> Result<(), BoxError>,
    ) -> Result<bool, DbError> {
        let names = ["", "-wal", "-shm", "-journal"]
            .map(|suffix| with_suffix(&self.paths.relative, suffix));
        {
            let _no_revocation = self.revoking.write();
            if !self.status.is_writable() {
                return Ok(false);
            }
            *self.status.cut_off.lock() = CutOff::UnderWay;
        }
        let invalidator = self.node.invalidator();
        let files: Vec<litefs_fuse::KnownFile> = invalidator
            .iter()
            .flat_map(|inv| names.iter().filter_map(move |name| inv.file(name)))
            .collect();
        let index = invalidator.and_then(|inv| inv.file(&names[2]));
        files.iter().for_each(|file| file.cut_off(true));
        // After this, no new transaction can begin, and earlier requests are answered.
        #[expect(clippy::disallowed_methods, reason = "outwaits the kernel's cache")]
        std::thread::sleep(2 * litefs_fuse::KEEP_FILE_ATTRIBUTES);
        let replaced = (self.files.write_back())
            .and_then(|()| self.bring_back_wal(end_writes))
            .and_then(|()| replace().map_err(DbError::CutOff));
        match &replaced {
            Ok(()) => {
                files.iter().for_each(litefs_fuse::KnownFile::replaced);
                // SQLite then tries to rebuild the wal-index. It asks for the WAL's size, and gets
                // an I/O error.
                if let Some(index) = index
                    && let Err(error) = self.erase_index_header(&index)
                {
                    tracing::warn!(db = %self.name, %error, "a program that was cut off can still read");
                }
            }
            Err(_) => files.iter().for_each(|file| file.cut_off(false)),
        }
        {
            // litefs's own descriptors still refer to the old files.
            let mut inner = self.state.lock();
            if let Ok(inner) = inner.writable() {
                inner.forget_wal();
                inner.forget_index_change();
            }
            inner.stamp = None;
            self.status.touch();
        }
        for name in &names {
            self.node.invalidate_name(name);
        }
        *self.status.cut_off.lock() = match replaced {
            Ok(()) => CutOff::Done(Instant::now()),
            Err(_) => CutOff::None,
        };
        replaced.map(|()| true)
    }

    fn erase_index_header(&self, index: &litefs_fuse::KnownFile) -> std::io::Result<()> {
        let zeros = [0; 2 * HEADER_LEN];
        if !self.node.has_passthrough() {
            self.node
                .invalidate(|inv| inv.overwrite_cached(index, 0, &zeros));
        }
        index.removed().map_or(Ok(()), |file| {
            self.node
                .disk
                .write_all_at(steps::role::ERASE_INDEX, &file, &zeros, 0)
        })
    }
}
