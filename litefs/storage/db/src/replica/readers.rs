//! Serves the programs that have a read-only database open, from the first open to the last close.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use super::file_writer::ReplicaFile;
use super::seal::Seal;
use super::wal_writer::ReplicaWal;
use crate::files::content::Lifecycle;
use crate::role_lock::Locked;
use crate::{DbError, DbFiles, ReadOnly, Replica, steps};
use litefs_base::files::with_suffix;
use litefs_base::wait::Wait;

/// How long after a start programs wait for a hidden commit. Then they read the state before
/// it.
const PATIENCE_AT_START: Duration = Duration::from_secs(15);
/// How long after the start an open waits for pages from the primary.
const RESTORE_WAIT: Duration = Duration::from_secs(3);

/// How long an open for reading waits for a range that is being applied.
const APPLY_WAIT: Duration = Duration::from_millis(10);

/// How programs read a database that litefs writes. Each value holds the SQLite locks that keep
/// them from writing.
#[derive(Debug, Default)]
pub(crate) enum Readers {
    /// No program has it open. Pages go straight into the file, and opens wait meanwhile.
    #[default]
    None,
    /// Programs wait at an empty file for the first pages, or read it as it is (INV-ROLE-4).
    EmptyFile(File),
    /// Programs read the file of a database in a rollback mode.
    File(Box<ReplicaFile>),
    /// Programs read through a WAL that litefs writes.
    Wal(Box<ReplicaWal>),
}

/// The kind of [`Readers`], for threads that must not wait for the database's lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Serving {
    #[default]
    Nothing,
    EmptyFile,
    Pages,
}

/// The handles on the file of a read-only database.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    /// Programs' handles, counted before the mount knows them.
    pub(crate) count: u32,
    pub(crate) serving: Serving,
    /// A program may have it open as a mount of its own (`mount::bound_files`).
    pub(crate) has_bound_reader: bool,
    /// Earlier files that the database did not arrive in. Their locks keep programs out.
    pub(crate) left_behind: Vec<File>,
}

impl Readers {
    /// Serves the file. `locked` is that file, opened through the mount.
    pub(crate) fn of_file(files: &DbFiles, locked: File) -> Result<Readers, DbError> {
        Ok(Readers::File(Box::new(ReplicaFile::new(files, locked)?)))
    }

    /// Returns whether the database file is as litefs left it (INV-FENCE-2).
    pub(crate) fn is_sealed(&self) -> bool {
        match self {
            Readers::None | Readers::EmptyFile(_) => true,
            Readers::File(file) => file.is_sealed(),
            Readers::Wal(wal) => wal.is_sealed(),
        }
    }

    /// Accepts the database file as it is, after litefs has written it.
    pub(crate) fn seal_own_writes(&mut self) {
        match self {
            Readers::None | Readers::EmptyFile(_) => {}
            Readers::File(file) => file.seal = Seal::of(&file.backing).unwrap_or(file.seal),
            Readers::Wal(wal) => wal.seal_own_writes(),
        }
    }

    pub(crate) fn serving(&self) -> Serving {
        match self {
            Readers::None => Serving::Nothing,
            Readers::EmptyFile(_) => Serving::EmptyFile,
            Readers::File(_) | Readers::Wal(_) => Serving::Pages,
        }
    }
}

impl Replica<'_> {
    /// Changes how readers are served, and returns the old way.
    pub(super) fn set_readers(&self, inner: &mut ReadOnly, readers: Readers) -> Readers {
        self.reader_state.handles.lock().serving = readers.serving();
        std::mem::replace(&mut inner.readers, readers)
    }

    pub(crate) fn serving(&self) -> Serving {
        self.reader_state.handles.lock().serving
    }

    /// Returns whether litefs holds SQLite's locks on this database for its readers.
    #[must_use]
    pub fn serves_readers(&self) -> bool {
        self.serving() != Serving::Nothing
    }

    /// Returns how many handles programs have on the database file, as the mount knows.
    pub fn handles_in_mount(&self) -> u32 {
        // litefs's own handles may come or go meanwhile. Too high a result is harmless.
        let own = || u32::from(self.serves_readers()) + u32::from(self.has_old_file_handle());
        let (before, all) = (own(), self.files.handle_count(""));
        all.saturating_sub(before.min(own()))
    }

    /// Returns how many handles programs have on the file of a read-only database.
    #[must_use]
    pub fn reader_count(&self) -> u32 {
        // Only the mount knows those that were opened while the database was writable.
        let counted = self.reader_state.handles.lock().count;
        counted.max(self.handles_in_mount())
    }

    /// Lets a program open a read-only database.
    ///
    /// May use the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The disk fails, or a program holds a lock.
    pub fn open_for_readers(&self) -> Result<(), DbError> {
        if self.open_if_ready() {
            return Ok(());
        }
        self.wait_for_confirmation();
        self.wait_until_restored()?;
        let mut locked = self.state.lock();
        // Writes may have been granted while this open was on its way.
        if let Some(inner) = locked.role().filter(|inner| !inner.has_readers()) {
            self.files.check_is_open(inner)?;
            self.files.check_is_finished(inner)?;
            self.begin_serving(inner)?;
        }
        self.reader_state.handles.lock().count += 1;
        Ok(())
    }

    fn begin_serving(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        let Some(page_size) = inner.page_size else {
            return Ok(());
        };
        self.files.open_to_overwrite(inner)?; // INV-FILE-1: litefs writes into it from now on
        let locked = self.files.open_for_locks()?;
        let readers = if self.begins_without_wal() {
            Readers::of_file(self.files, locked)?
        } else {
            let wal =
                ReplicaWal::prepare(self.files, Arc::new(locked), page_size, inner.page_count)?;
            wal.show(self.paths)?;
            Readers::Wal(Box::new(wal))
        };
        self.set_readers(inner, readers);
        Ok(())
    }

    /// Counts a reader, if the database is served already.
    fn open_if_ready(&self) -> bool {
        let mut handles = self.reader_state.handles.lock();
        let is_ready = handles.serving == Serving::Pages;
        handles.count += u32::from(is_ready);
        is_ready
    }

    /// Counts a program that closes the database.
    pub fn closed_by_reader(&self) {
        let mut handles = self.reader_state.handles.lock();
        handles.count = handles.count.saturating_sub(1);
    }

    /// Copies a replica's commits into its database file, as far as readers allow. Tools that copy
    /// that file alone then get them too. The next call truncates a long WAL.
    ///
    /// # Errors
    /// The disk fails.
    pub fn checkpoint_idle(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.state.try_lock().and_then(Locked::into_role) else {
            return Ok(());
        };
        let Some(wal) = inner.replica_wal() else {
            return Ok(());
        };
        if wal.is_in_file() {
            return wal.shrink(self.files);
        }
        let copied = wal.checkpoint(self.paths);
        inner.synced = None;
        copied.map(drop)
    }

    /// Copies a replica's commits into its database file now. Returns whether the file has them
    /// all, which readers or a busy database may prevent.
    ///
    /// # Errors
    /// The disk fails.
    pub fn complete_file(&self) -> Result<bool, DbError> {
        let locked = self.state.try_lock_for(APPLY_WAIT);
        let Some(mut inner) = locked.and_then(Locked::into_role) else {
            return Ok(false);
        };
        let Some(wal) = inner.replica_wal().filter(|wal| !wal.is_in_file()) else {
            return Ok(true);
        };
        let copied = wal.checkpoint(self.paths);
        inner.synced = None;
        copied
    }

    /// Stops serving readers if no program has the database open. Returns whether it has stopped.
    ///
    /// # Errors
    /// The disk fails.
    pub fn release_readers(&self) -> Result<bool, DbError> {
        (self.state.lock().role()).map_or(Ok(false), |inner| self.release_readers_locked(inner))
    }

    pub(super) fn release_readers_locked(&self, inner: &mut ReadOnly) -> Result<bool, DbError> {
        if !inner.readers.is_sealed() || self.handles_in_mount() > 0 {
            return Ok(false);
        }
        {
            let mut handles = self.reader_state.handles.lock();
            if handles.count > 0 {
                return Ok(false);
            }
            handles.has_bound_reader = false;
            handles.serving = Serving::Nothing; // opens wait for `inner` from here on
        }
        let old_file = self.reader_state.old_file.lock().take();
        drop(old_file);
        if let Some(wal) = inner.replica_wal() {
            let is_in_file = wal.checkpoint(self.paths);
            if !matches!(is_in_file, Ok(true)) {
                self.reader_state.handles.lock().serving = Serving::Pages;
                return is_in_file;
            }
        }
        if matches!(self.set_readers(inner, Readers::None), Readers::Wal(_)) {
            inner.synced = None;
            self.files.remove_wal(steps::RELEASE_REMOVE)?;
        }
        Ok(true)
    }

    /// Stops serving a file that is removed or replaced. Its connections get an I/O error at their
    /// next transaction. They would otherwise read the old rows for ever, or take the WAL of the
    /// next database for their own.
    pub(crate) fn abandon_readers(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        if inner.has_readers() && self.handles_in_mount() > 0 {
            tracing::warn!(
                db = %self.name,
                "the primary has removed or replaced this database: programs that have it open \
                 here get I/O errors until they open it again"
            );
        }
        let old_file = self.reader_state.old_file.lock().take();
        drop(old_file);
        if inner.has_readers() {
            // A transaction asks for the length of the file. With a WAL it does so only to rebuild
            // the wal-index (`walIndexRecover` in wal.c).
            let files = ["", "-wal"].map(|suffix| with_suffix(&self.paths.relative, suffix));
            self.node.invalidate(|inv| {
                (files.iter().filter_map(|path| inv.file(path))).for_each(|it| inv.cut_off(&it));
            });
            if let Readers::Wal(mut wal) = self.set_readers(inner, Readers::None) {
                wal.invalidate_index();
            }
            self.files.end_connections();
            self.node.invalidate_name(&self.paths.relative);
        }
        self.files.remove_wal(steps::APPLY_REMOVE)
    }

    /// Closes litefs's files in the mount, which would keep it busy. Nothing is applied afterwards
    /// (INV-CLOSE-1).
    ///
    /// If programs have the database open, the locks stay until this process ends (INV-ROLE-1).
    /// The programs could otherwise commit what no node captures.
    ///
    /// # Errors
    /// The disk fails. The log has what was not copied into the file.
    pub fn close_for_unmount(&self) -> Result<(), DbError> {
        let is_in_use = self.handles_in_mount() > 0;
        let checked = self.check_for_foreign_writes();
        let mut locked = self.state.lock();
        locked.content().lifecycle = Lifecycle::Closed;
        let copied = (locked.role().and_then(ReadOnly::replica_wal))
            .map_or(Ok(true), |wal| wal.checkpoint(self.paths));
        let readers = locked
            .role()
            .map(|inner| std::mem::take(&mut inner.readers));
        let left_behind = std::mem::take(&mut self.reader_state.handles.lock().left_behind);
        let old_file = self.reader_state.old_file.lock().take();
        match is_in_use {
            true => std::mem::forget((readers, left_behind, old_file)),
            false => self.reader_state.handles.lock().serving = Serving::Nothing,
        }
        copied.and(checked)
    }

    /// Waits, shortly after a start, for the primary to decide about the hidden commit.
    /// Programs may have seen that commit before a power cut.
    fn wait_for_confirmation(&self) {
        let Some((since, hidden)) = self.reader_state.hidden_at_start.get() else {
            return;
        };
        let wait = Wait::on([&self.node.hub.changed]).by(*since + PATIENCE_AT_START);
        let _ = wait.block_until(|| self.status.published().hidden != Some(*hidden));
    }

    /// Fails while the files lack pages that only the primary has. Shortly after the start it waits
    /// for them.
    fn wait_until_restored(&self) -> Result<(), DbError> {
        let Some((since, unrestored)) = self.reader_state.unrestored_at_start.get() else {
            return Ok(());
        };
        let signals = [&self.node.hub.changed, &self.node.hooks.role_changed];
        let mut wait = Wait::on(signals).by(*since + RESTORE_WAIT);
        while self.status.pos() == *unrestored && !self.status.is_writable() {
            if wait.block().is_err() {
                return Err(DbError::BehindLog {
                    why: "they were lost on this disk, and come from the primary; make sure that \
                          this node can reach it"
                        .into(),
                    path: self.paths.main.clone(),
                });
            }
        }
        Ok(())
    }
}
