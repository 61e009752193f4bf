//! Chooses between the file and a WAL for the readers of a database in a rollback mode (adr/0002).
//!
//! ```text
//! first open ─▶ file ─(a Cause)─▶ WAL ─(last close)─▶ not served
//! ```
//! A connection that has seen a WAL uses it until it closes, so there is no other way back.

use std::fs::File;
use std::time::Duration;

use litefs_ltx::Pgno;
use litefs_sqlite_format::header::DbHeader;

use super::file_writer::{READERS_PATIENCE, ReplicaFile, Written};
use super::old_file::{OldFile, stop_checkpoints};
use super::pages::Pages;
use super::readers::Readers;
use super::wal_writer::ReplicaWal;
use crate::files::inspect::read_header;
use crate::{Busy, DbError, ReadOnly, Replica};
use litefs_base::WalPolicy;

/// Why readers of the file get a WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The primary switched the database to WAL mode.
    WalMode,
    /// Readers left no moment to write.
    LongReader,
    /// The change counter does not grow (INV-DB-8).
    SameCounter,
    /// A program wrote the file. SQLite without locks cannot open a database that has a WAL.
    ForeignWrite,
}

impl Cause {
    fn advice(self) -> Option<&'static str> {
        Some(match self {
            Cause::WalMode => return None,
            Cause::LongReader => {
                "readers held up replication; `fuse.replica-wal: avoid` waits for them"
            }
            Cause::SameCounter => {
                "the database was replaced, or written with locking_mode=EXCLUSIVE"
            }
            Cause::ForeignWrite => "a program changed the file on this node",
        })
    }
}

impl Replica<'_> {
    /// Returns whether readers could do without a WAL, if the file had all pages.
    fn allows_file_readers(&self) -> bool {
        let header = || read_header(&File::open(&self.paths.main).ok()?);
        // A writer of the file would hold SHARED while this node has to catch up for its loan.
        !self.node.role.forwards_writes
            && self.node.mount.replica_wal != WalPolicy::Always
            && !self.reader_state.has_lockless_writer()
            && header().is_some_and(|header| !header.is_wal())
    }

    /// Returns whether readers begin with the file.
    pub(crate) fn begins_without_wal(&self) -> bool {
        // Connections that use a WAL write without RESERVED, even if that WAL is empty.
        self.allows_file_readers()
            && !self.files.has_wal_bytes()
            && (!self.status.is_writable() || self.files.handle_count("-wal") == 0)
    }

    /// Notes a program that finds neither the barrier nor a WAL, until all programs have closed the
    /// database. For a reader of a read-only database, this waits for the pages that are being
    /// written: call it from a thread that serves no requests of the mount then.
    pub fn opened_as_bound_file(&self, is_read_only: bool) {
        let was_known =
            std::mem::replace(&mut self.reader_state.handles.lock().has_bound_reader, true);
        let has_wal = || {
            self.state
                .lock()
                .role()
                .and_then(ReadOnly::replica_wal)
                .is_some()
        };
        if is_read_only && has_wal() && !was_known {
            tracing::warn!(
                db = %self.name,
                "a program has this database as a mount of its own, where it cannot find the WAL \
                 and reads wrong data: mount the directory instead of the file"
            );
        }
    }

    /// Returns whether litefs takes SQLite's locks as a writer does, and waits for long readers.
    pub(super) fn locks_readers_out(&self) -> bool {
        self.node.mount.replica_wal == WalPolicy::Avoid
            || self.reader_state.handles.lock().has_bound_reader
    }

    /// Writes pages for the readers of the file, if there are such. After `false` there are none,
    /// and the pages are still to be written.
    pub(crate) fn write_for_file_readers(
        &self,
        inner: &mut ReadOnly,
        pages: &dyn Pages,
    ) -> Result<bool, DbError> {
        let Readers::File(file) = &mut inner.readers else {
            return Ok(false);
        };
        let locks_out = self.locks_readers_out();
        let mut first_page = Vec::new();
        match pages.pgnos().next() {
            None => return Ok(true),
            Some(Pgno::ONE) => pages
                .read(Pgno::ONE, &mut first_page)
                .map_err(DbError::io("read a page for", &self.paths.main))?,
            Some(_) => {}
        }
        let cause = match DbHeader::parse(&first_page) {
            Some(header) if header.is_wal() => Cause::WalMode,
            Some(header) if file.is_noticed(&header) => match file.write(pages, locks_out)? {
                Written::All => {
                    self.programs.set_outrun(true);
                    return Ok(true);
                }
                Written::Nothing if !file.is_sealed() => Cause::ForeignWrite,

                Written::Nothing => Cause::LongReader,
                Written::Torn(error) => {
                    tracing::error!(db = %self.name, "a write of pages failed half way: programs get I/O errors until they reopen the database");
                    inner.trouble = Some(error.to_string());
                    self.set_readers(inner, Readers::None);
                    self.node.invalidate_name(&self.paths.relative);
                    return Err(error);
                }
            },
            _ => Cause::SameCounter,
        };
        if self.release_readers_locked(inner)? {
            return Ok(false);
        }
        if cause == Cause::LongReader && self.locks_readers_out() {
            return Err(self.files.busy(match self.files.is_dotfile_locked() {
                true => Busy::Dotfile,
                false => Busy::Lock("SHARED"),
            }));
        }
        self.switch_to_wal(inner, cause).map(|()| false)
    }

    /// Gives the readers of the file a WAL. Each connection finds it at its next transaction
    /// (`pagerOpenWalIfPresent` in pager.c).
    pub(super) fn switch_to_wal(&self, inner: &mut ReadOnly, cause: Cause) -> Result<(), DbError> {
        let page_count = inner.page_count;
        let (Some(page_size), Readers::File(file)) = (inner.page_size, &inner.readers) else {
            return Ok(());
        };
        let mut wal = ReplicaWal::prepare(self.files, file.locked.clone(), page_size, page_count)?;
        wal.reseal(self.paths, file.seal)?;
        let index = self.show_wal(file, &wal, cause)?;
        *self.reader_state.old_file.lock() = Some(OldFile::new(self.files, wal.locked(), index));
        self.set_readers(inner, Readers::Wal(Box::new(wal)));
        if let Some(why) = cause.advice() {
            tracing::warn!(
                db = %self.name, why,
                "programs read this database through a WAL until all have closed it; meanwhile \
                 `PRAGMA journal_mode=DELETE` and SQLite without locks fail on this node, and \
                 programs that have the file as a mount of its own read wrong data"
            );
        }
        Ok(())
    }

    /// Makes a WAL visible. Returns the protection of transactions that began without it, if any.
    fn show_wal(
        &self,
        file: &ReplicaFile,
        wal: &ReplicaWal,
        cause: Cause,
    ) -> Result<Option<File>, DbError> {
        let patience = match cause {
            Cause::LongReader => Duration::ZERO,
            _ => READERS_PATIENCE,
        };
        let locks_out = self.locks_readers_out();
        if let Some(shown) =
            file.between_transactions(patience, locks_out, || wal.show(self.paths))?
        {
            return shown.map(|()| None);
        }
        let index = stop_checkpoints(self.files)?;
        wal.show(self.paths).map(|()| Some(index))
    }

    /// Removes the WAL of a database in a rollback mode that no program has open. A program is
    /// about to open it, and would keep the WAL in use.
    ///
    /// # Errors
    /// The disk fails.
    pub fn remove_unused_wal(&self) -> Result<(), DbError> {
        if !self.files.has_wal_bytes() || self.reader_count() > 0 || !self.allows_file_readers() {
            return Ok(());
        }
        self.release_old_file();
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(());
        };
        let Some(wal) = inner.replica_wal() else {
            return Ok(());
        };
        if wal.checkpoint(self.paths)? {
            self.files.sync_contents()?; // the log lacks pages that came by a snapshot
            self.release_readers_locked(&mut inner)?;
        }
        Ok(())
    }
}
