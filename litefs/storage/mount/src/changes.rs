//! Hooks around changes to the files of a writable database. No change may destroy an uncaptured
//! transaction.

use std::path::Path;
use std::sync::Arc;

use litefs_fuse::{Caller, Errno, Flow, Op};
use litefs_sqlite_format::journal;

use super::names::Role;
use super::uncovered::{self, Hold};
use super::{BY_SQLITE, LiteVolume, commits, keeping, refuse, replacing, report};
use crate::watcher::may_become_database;
use litefs_base::chain;
use litefs_db::{AtSync, Db, DbError};

/// Length to which SQLite cuts a wal-index that it is the first to open.
const FRESH_SHM_LEN: u64 = 3;

fn abandon_mark(db: &Db) -> Result<(), Errno> {
    (db.programs().quiet.abandon()).map_err(|e| refuse(db, "erase the quiet mark", &e))
}

/// Logs the refusal of a request that would undo a logged commit (INV-HELD-5).
fn keep_failed_commit(db: &Db, what: &str, errno: Errno) -> Errno {
    tracing::warn!(
        db = %db.name(), pos = %db.pos(),
        "refused {what}: a commit that had failed takes place, because other nodes may have shown it"
    );
    errno
}

impl LiteVolume {
    /// Prepares an operation on the files of writable databases.
    pub(super) fn before_on_primary(&self, op: &Op<'_>, caller: Caller) -> Result<Flow, Errno> {
        let flow = self.capture_before(op, caller)?;
        keeping::before(self, op);
        if let Op::Rename { from, to, exchange } = *op {
            self.keep_databases(from, to)?;
            if exchange {
                self.keep_databases(to, from)?;
            }
        }
        self.begin_replacing(op).map(|()| flow)
    }

    /// Captures the commits that an operation could destroy or complete, before it runs.
    fn capture_before(&self, op: &Op<'_>, caller: Caller) -> Result<Flow, Errno> {
        match op {
            Op::Create { path } => {
                if matches!(Role::of(path), Role::Journal(_)) {
                    self.survivors.journal_used(path, caller.pid);
                }
                if let Role::Wal(main) | Role::Journal(main) = Role::of(path)
                    && !self.is_own(caller)
                    && self.has_main(&main)
                    && let Some(db) = self.become_database(&main)?
                {
                    db.primary()
                        .capture_before_journal()
                        .map_err(|e| refuse(&db, "capture before a journal", &e))?;
                }
            }
            Op::Truncate { path, size } => return self.before_truncate(path, *size, caller),
            Op::Unlink { path } => {
                self.refuse_survivor(path, caller)?;
                self.before_unlink(path, caller).inspect_err(|_| {
                    // The journal stays, and the program will try to remove it again.
                    if matches!(Role::of(path), Role::Journal(_)) {
                        self.survivors.journal_used(path, caller.pid);
                    }
                })?;
            }
            Op::Write {
                path,
                file,
                offset,
                data,
            } if matches!(Role::of(path), Role::Wal(_)) => {
                if let Role::Wal(main) = Role::of(path) {
                    self.before_wal_write(&main, file, *offset, data)?;
                }
            }
            Op::Fsync { path, mark } => {
                // Another program may sync a file in the middle of a transaction.
                let is_by_sqlite = mark & BY_SQLITE != 0 && !self.is_own(caller);
                if is_by_sqlite {
                    commits::before_file_sync(self, path, caller)?;
                }
                if let Role::Wal(main) = Role::of(path) {
                    match self.owner(&main) {
                        Some(db) if db.is_borrowed() => self.before_wal_sync(&db)?,
                        // SQLite syncs the WAL before a checkpoint copies it into the file.
                        Some(db) if db.status().has_bad_frame() => {
                            let captured = db.primary().capture_wal();
                            captured.map_err(|e| refuse(&db, "sync the wal", &e))?;
                        }
                        _ => {
                            self.capture_before_checkpoint(&main);
                            self.watcher.wal_sync_begins(&main);
                        }
                    }
                    if let Some(db) = self.owner(&main).filter(|_| is_by_sqlite)
                        && let Some(hold) = Hold::of(self, &db, caller)
                    {
                        // No `after` follows a failure.
                        hold.before_wal_sync().inspect_err(|_| {
                            uncovered::end_sync();
                            self.watcher.wal_grew(main);
                        })?;
                    }
                }
            }
            Op::Write {
                path,
                file,
                offset,
                data,
            } => {
                if let Some(db) = self.owner_by(path, "-journal")
                    && (journal::is_ended_by(*file, *offset, data)).map_err(|e| {
                        refuse(&db, "follow a journal", &DbError::io("read", path)(e))
                    })?
                {
                    self.commit_journal(&db, caller)?;
                }
            }
            Op::Rename { from, to, .. } => self.before_rename(from, to)?,
            Op::Link { from, .. } => {
                // An empty file that SQLite has open is about to be a database.
                let is_database = |db: Arc<Db>| {
                    db.published().page_count > 0
                        || db.replica().reader_count() > 0 && may_become_database(&db.paths().main)
                };
                if self.store.at(from).is_some_and(is_database) {
                    return Err(Errno::EPERM);
                }
            }
        }
        Ok(Flow::Proceed)
    }

    /// Prepares the capture of writes that go to the kernel's cache.
    pub(super) fn follow_cached_writes(&self, path: &Path, is_first: bool) {
        let note = self.node.mount.cache_note.as_ref();
        if let Some(note) = note.filter(|_| is_first && self.is_primary_at(path))
            && let Err(error) = note.set(true)
        {
            tracing::error!(%error, "cannot write the file `cache` in data.dir");
        }
        // The inotify marks of a quiet database may be on its backing files (INV-GATE-8).
        (self.owner(Role::of(path).main(path))).inspect(|db| db.status().note_in_use());
        match Role::of(path) {
            // The marks on the backing files would only fire at the writeback.
            Role::Main if is_first => self.watcher.file_opened(path, true),
            Role::Wal(main) => {
                if is_first {
                    self.watcher.wal_opened(&main, true);
                }
                if let Some(db) = self.owner(&main) {
                    db.primary().attach_index();
                    if is_first {
                        db.primary().wait_for_capture();
                    }
                }
            }
            _ => {}
        }
    }

    fn before_truncate(&self, path: &Path, size: u64, caller: Caller) -> Result<Flow, Errno> {
        let role = Role::of(path);
        let Some(db) = self.owner(role.main(path)) else {
            return Ok(Flow::Proceed);
        };
        let primary = db.primary();
        let mut is_done = false;
        match role {
            Role::Main => {
                // The checkpoint hook.
                let captured = match size {
                    0 => primary.capture_wal(),
                    _ => (primary.capture_synced()).and_then(|()| primary.capture_at_checkpoint()),
                };
                captured.map_err(|e| refuse(&db, "capture before checkpoint", &e))?;
                if size > 0 && AtSync(&primary).would_drop_commit(caller.pid) {
                    return Err(keep_failed_commit(&db, "a checkpoint", Errno::EIO));
                }
            }
            Role::Wal(_) => {
                let captured = match size {
                    0 => replacing::capture_last_of_wal(&db),
                    _ => primary.capture_for_good(),
                };
                captured.map_err(|e| refuse(&db, "capture before wal truncation", &e))?;
                if size == 0 {
                    let emptied = primary.empty_wal_visibly();
                    is_done = emptied.map_err(|e| refuse(&db, "empty the wal", &e))?;
                }
            }
            Role::Journal(_) if size == 0 => self.commit_journal(&db, caller)?,
            Role::Shm(main) if size == FRESH_SHM_LEN => {
                is_done = self.write_fresh_index(path, &main).unwrap_or(false);
            }
            _ => {}
        }
        Ok(if is_done { Flow::Done } else { Flow::Proceed })
    }

    fn before_unlink(&self, path: &Path, caller: Caller) -> Result<(), Errno> {
        let role = Role::of(path);
        let Some(db) = self.owner(role.main(path)) else {
            return Ok(());
        };
        match role {
            Role::Main => {
                let captured = db.primary().capture_wal();
                captured.map_err(|e| refuse(&db, "capture before removal", &e))?;
            }
            Role::Wal(_) => {
                let refused = |e| refuse(&db, "capture before wal removal", &e);
                if AtSync(&db.primary())
                    .has_unshown_commit()
                    .map_err(refused)?
                {
                    return Err(keep_failed_commit(
                        &db,
                        "the removal of the WAL",
                        Errno::EBUSY,
                    ));
                }
                replacing::capture_last_of_wal(&db).map_err(refused)?;
                db.programs().wal_loses_name();
            }
            Role::Journal(_) if self.is_own(caller) => self.commit_journal(&db, caller)?,
            Role::Journal(_) if db.programs().admit_journal_writer() => {
                let committed = self.commit_journal(&db, caller);
                db.programs().journal_writer_left();
                committed?;
            }
            // litefs is rolling the transaction back, so its commit must fail.
            Role::Journal(_) => return Err(Errno::EACCES),
            Role::Shm(_) => {
                abandon_mark(&db)?;
                let noted = AtSync(&db.primary()).note_last_shown();
                report(&db, "capture before wal-index removal", noted);
            }
        }
        Ok(())
    }

    fn before_rename(&self, from: &Path, to: &Path) -> Result<(), Errno> {
        let mut touched = self.renamed_by(from, to);
        if let Role::Wal(main) | Role::Journal(main) = Role::of(from) {
            touched.extend(self.owner(&main));
        }
        for db in touched {
            db.primary()
                .capture_wal()
                .map_err(|e| refuse(&db, "capture before rename", &e))?;
            abandon_mark(&db)?;
        }
        let mut indexes = [from, to]
            .into_iter()
            .filter_map(|it| self.owner_by(it, "-shm"));
        indexes.try_for_each(|db| abandon_mark(&db))
    }

    /// Registers an ordinary or empty file as a database, because SQLite is creating its journal or
    /// WAL.
    pub(super) fn become_database(&self, main: &Path) -> Result<Option<Arc<Db>>, Errno> {
        let Some(name) = main.to_str().and_then(|s| s.parse().ok()) else {
            return Ok(None);
        };
        if self.store.at(main).is_none() && !may_become_database(&self.node.dirs.files.join(main)) {
            // Another program happens to use SQLite's suffixes.
            return Ok(None);
        }
        self.refuse_hard_linked(main)?;
        self.store.get_or_create(&name).map(Some).map_err(|error| {
            tracing::error!(db = %name, error = chain(&error), "cannot keep a log for the database, so its writes are refused");
            Errno::from_i32(error.errno())
        })
    }

    fn after_sync(&self, path: &Path, mark: u8) {
        let role = Role::of(path);
        if let Role::Wal(main) = role {
            // SQLite shows the commit in shared memory after this returns. That causes no inotify
            // event.
            return self.watcher.wal_grew(main);
        }
        // Another program may sync a file in the middle of a transaction.
        let Some(db) = (self.owner(role.main(path))).filter(|_| mark & BY_SQLITE != 0) else {
            return;
        };
        // A build of SQLite that writes through `mmap` causes no inotify event.
        db.status().note_in_use();
        let noted = match role {
            Role::Main => db.primary().file_synced(),
            Role::Journal(_) => db.primary().journal_synced(),
            _ => Ok(()),
        };
        report(&db, "follow a sync", noted);
    }

    pub(super) fn after_on_primary(&self, op: &Op<'_>) {
        match op {
            Op::Truncate { path, .. } => {
                if let Some(db) = self.owner_by(path, "-wal") {
                    db.primary().wal_replaced();
                    if db.primary().is_replaced() {
                        self.watcher.look_at(&db.paths().relative);
                    }
                }
            }
            Op::Create { path } => match Role::of(path) {
                Role::Wal(main) => {
                    // litefs creates the WAL of a read-only database itself, under `inner`
                    // (INV-ROLE-2).
                    if let Some(db) = self.owner(&main).filter(|db| db.is_writable()) {
                        db.primary().wal_replaced();
                    }
                    self.watcher.wal_opened(&main, true);
                }
                Role::Main => self.watcher.file_opened(path, true),
                _ => {}
            },
            Op::Fsync { path, mark } => self.after_sync(path, *mark),
            Op::Unlink { path } => match Role::of(path) {
                Role::Main => {
                    self.recheck_hard_links(path);
                    if let Some(db) = self.store.at(path) {
                        report(&db, "record the removal", db.primary().dropped_for_good());
                    }
                }
                Role::Journal(main) => {
                    if let Some(db) = self.owner(&main) {
                        report(
                            &db,
                            "sync the end of a journal",
                            db.primary().journal_removed(),
                        );
                    }
                }
                Role::Wal(main) => {
                    if let Some(db) = self.owner(&main) {
                        db.primary().wal_replaced();
                        // The database may go on in another mode.
                        self.watcher.file_opened(&main, false);
                        if db.primary().is_replaced() {
                            self.watcher.look_at(&main);
                        }
                    }
                }
                Role::Shm(main) => {
                    _ = self
                        .owner(&main)
                        .inspect(|db| db.programs().index_replaced())
                }
            },
            Op::Rename { from, to, exchange } => {
                for db in self.store.below(from) {
                    if !exchange {
                        report(&db, "record the renaming", db.primary().dropped_for_good());
                    }
                    self.watcher.look_at(&db.paths().relative);
                }
                for path in [from, to] {
                    (self.owner_by(path, "-shm")).inspect(|db| db.programs().index_replaced());
                    if let Role::Wal(main) = Role::of(path)
                        && let Some(db) = self.owner(&main)
                    {
                        db.primary().wal_replaced();
                        self.watcher.wal_opened(&main, true);
                        self.watcher.look_at(&main);
                    }
                }
                // Check these even if the new file is not a database.
                for db in self.store.below(to) {
                    self.watcher.look_at(&db.paths().relative);
                }
                self.watcher.look_below(to);
            }
            _ => {}
        }
    }
}
