//! Implements [`litefs_fuse::Volume`] for a store of databases.
//!
//! A primary delays a program only where a transaction could be lost. That is at a checkpoint, at
//! the truncation or removal of a WAL, and at the commit point of a journal. litefs sees a
//! checkpoint because SQLite truncates the database file before it lets the WAL be reset.
//!
//! On a replica, programs open databases for reading only. A candidate or a node that forwards
//! writes also lets them open for writing. litefs then prevents writes by holding SQLite's locks.
//!
//! | module | job |
//! |---|---|
//! | this one | closes, virtual files, and refusals on a replica |
//! | `watcher` | notices a COMMIT in WAL mode, and calls `db::primary` |
//! | `commits` | a COMMIT in a rollback mode, or one that waits for other nodes |
//! | `uncovered` | a gated COMMIT of a process whose calls do not wait |
//! | `doubts` | hides a failed commit that has no journal file |
//! | `open`, `rules` | which opens and names are allowed, and how the kernel serves a file |
//! | `unfit` | refuses writes to a database that cannot be replicated |
//! | `copies` | an open of a database by `cp` and the like |
//! | `lockless` | programs that take none of SQLite's locks |
//! | `changes` | the hooks before and after each change to a file |
//! | `replacing` | the databases whose files a request replaces or empties |
//! | `new_database` | the first open of an empty file or a wal-index |
//! | `among_files` | the first open of a replicated file that contains a database |
//! | `bound_files` | finds programs that have a database as a mount of its own |
//! | `intents` | tells `store::admission` what programs are about to do |
//! | `told_locks` | the requests of the library in the programs |
//! | `keeping` | the hooks that keep former pages, for the undo of a deploy |
//! | `names` | tells databases, their companions and virtual files apart |
//!
//! This crate knows `db`, `store`, `files` and `writer-fencing`, but no connection.

mod among_files;
mod bound_files;
mod changes;
mod commits;
mod copies;
mod doubts;
mod first_opens;
mod intents;
mod keeping;
mod lockless;
mod names;
mod new_database;
mod open;
mod replacing;
mod rules;
mod told_locks;
mod uncovered;
mod unfit;
pub mod watcher;

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use litefs_fuse::{
    Caller, Change, Errno, Flow, LockKind, LockRange, LockRequest, Op, OpenAnswer, OpenRequest,
    Serve, VirtualFile,
};

use crate::watcher::Watcher;
use intents::Intents;
use litefs_base::chain;
use litefs_base::lag::Lag;
use litefs_base::mounts::MountRecord;
use litefs_db::{Db, DbError, NodeContext, is_same_file};
use litefs_files::Files;
use litefs_store::Store;
use litefs_writer_fencing::last_writers::LastWriters;
use litefs_writer_fencing::survivors::Survivors;
use names::{Role, VIRTUAL, is_real_file, strip_suffix};

/// Handle of a program on a database that it may write.
const MARK_PLAIN: u8 = 0;
/// Handle of one of litefs's own threads.
const MARK_OWN: u8 = 1;
/// Handle of a reader of a replica's database, which is counted.
const MARK_READER: u8 = 2;
/// A program's handle of a wal-index.
const MARK_INDEX: u8 = 3;
/// A program's handle of a halt lock.
const MARK_LOCK: u8 = 4;
/// A program's writable handle of a journal.
const MARK_JOURNAL: u8 = 5;
/// A bit beside any of these marks: SQLite has opened the handle, for writing.
const BY_SQLITE: u8 = 0x80;
/// The longest wait for the checks of a fixed primary's start.
const START_PATIENCE: Duration = Duration::from_secs(30);
/// SQLite's lock for writers, in a wal-index (`litefs_sqlite_format::locks`).
const WRITE: LockRange = LockRange {
    start: 120,
    end: 120,
};

/// Makes a process wait for its commits: before its calls, or else in `COMMIT` (adr/0029).
pub trait Waits: std::fmt::Debug + Send + Sync {
    /// Returns the terms of the preloaded library in the process of a thread. It may wait.
    fn terms_of(&self, thread: u32) -> Option<Vec<u8>>;
    /// Returns whether a process waits in `COMMIT`, if its calls do not wait.
    fn holds_commits(&self) -> bool;
    /// Waits for the logged commits of a database, within a bound. Returns whether the thread's
    /// `COMMIT` may succeed.
    fn confirm(&self, db: &Db, thread: u32) -> bool;
}

/// The files of a node, as the mount shows them.
#[derive(Debug)]
pub struct LiteVolume {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    watcher: Arc<Watcher>,
    lag: Arc<Lag>,
    survivors: Arc<Survivors>,
    /// The file that lists the frozen files.
    fenced: PathBuf,
    list_virtual: bool,
    first_opens: first_opens::FirstOpens,
    bound_files: bound_files::BoundFiles,
    doubts: doubts::Doubts,
    /// With the section `files`.
    files: Option<Arc<Files>>,
    waits: Option<Arc<dyn Waits>>,
}

impl LiteVolume {
    /// Makes the volume of a store.
    #[must_use]
    pub fn new(
        node: Arc<NodeContext>,
        store: Arc<Store>,
        watcher: Arc<Watcher>,
        lag: Arc<Lag>,
        survivors: Arc<Survivors>,
        fenced: PathBuf,
        list_virtual: bool,
    ) -> LiteVolume {
        LiteVolume {
            node,
            store,
            watcher,
            lag,
            survivors,
            fenced,
            list_virtual,
            first_opens: first_opens::FirstOpens::default(),
            bound_files: bound_files::BoundFiles::default(),
            doubts: doubts::Doubts::default(),
            files: None,
            waits: None,
        }
    }

    /// Has ordinary files replicated too, and has processes wait for their commits.
    #[must_use]
    pub fn with(self, files: Option<Arc<Files>>, waits: Arc<dyn Waits>) -> LiteVolume {
        let waits = Some(waits);
        LiteVolume {
            files,
            waits,
            ..self
        }
    }

    fn is_own(&self, caller: Caller) -> bool {
        self.node.mount.own_threads.lock().contains(&caller.pid)
    }

    /// Returns the database that a companion belongs to, if there is one.
    fn owner(&self, main: &Path) -> Option<Arc<Db>> {
        self.store.at(main)
    }

    /// Removes `suffix` (such as `-wal`) from `path`, and returns the database at the resulting
    /// path.
    fn owner_by(&self, path: &Path, suffix: &str) -> Option<Arc<Db>> {
        self.store.at(&strip_suffix(path, suffix)?)
    }

    /// Returns whether `main` is the path of a replicated database that has at least one page.
    fn has_pages(&self, main: &Path) -> bool {
        (self.store.at(main)).is_some_and(|db| db.published().page_count > 0)
    }

    /// Returns the databases that a rename moves or replaces.
    fn renamed_by(&self, from: &Path, to: &Path) -> Vec<Arc<Db>> {
        [self.store.below(from), self.store.below(to)].concat()
    }

    /// Returns the database whose pages are in a file, if programs may not write it. Only programs
    /// without POSIX locks get as far as a write or a sync of such a file
    /// (`db::replica::foreign_writes`).
    fn replica_at(&self, path: &Path) -> Option<Arc<Db>> {
        let db = match Role::of(path) {
            Role::Main => self.store.at(path),
            Role::Wal(main) => self.owner(&main),
            Role::Shm(_) | Role::Journal(_) => None,
        };
        db.filter(|db| !db.is_writable() && db.published().page_count > 0)
    }

    /// Returns whether a companion's name belongs to a file that is, or could become, a database.
    fn has_main(&self, main: &Path) -> bool {
        self.has_pages(main)
            || std::fs::symlink_metadata(self.node.dirs.files.join(main)).is_ok_and(|m| m.is_file())
                && !self.is_plain_file(main)
    }

    /// Returns whether programs may write the file at a path, which may be a companion.
    fn is_primary_at(&self, path: &Path) -> bool {
        match self.store.at(Role::of(path).main(path)) {
            Some(db) if db.published().page_count > 0 => db.is_writable(),
            // A program may be about to fill the empty file.
            Some(db) if db.is_writable() => self.node.is_primary(),
            _ => self.node.takes_writes(),
        }
    }

    /// Records that one of a database's files is being opened or changed (INV-ROLE-9).
    fn touch(&self, path: &Path, caller: Caller) {
        let db = self.store.at(Role::of(path).main(path));
        db.inspect(|db| touch(db, caller));
    }

    /// Calls [`touch`](Self::touch) for each path that `op` changes without an open file, as an
    /// unlink or a rename does.
    fn touch_for(&self, op: &Op<'_>, caller: Caller) {
        match op {
            Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. } => {
                self.touch(path, caller);
            }
            Op::Rename { from, to, .. } | Op::Link { from, to } => {
                self.touch(from, caller);
                self.touch(to, caller);
                // Either name may be a directory of databases.
                (self.renamed_by(from, to).iter()).for_each(|db| touch(db, caller));
            }
            _ => {}
        }
    }

    /// Has the next mark look at a path that may become a database.
    fn note_written(&self, path: &Path) {
        if matches!(Role::of(path), Role::Main) && !self.has_pages(path) {
            self.watcher.note_written(path);
        }
    }

    fn is_primary_for(&self, op: &Op<'_>) -> bool {
        match op {
            Op::Create { path }
            | Op::Unlink { path }
            | Op::Truncate { path, .. }
            | Op::Write { path, .. }
            | Op::Fsync { path, .. } => self.is_primary_at(path),
            Op::Rename { from, to, .. } => {
                let all = self.renamed_by(from, to);
                let is_ours = |db: Arc<Db>| db.is_writable() || db.published().page_count == 0;
                self.is_primary_at(from) && self.is_primary_at(to) && all.into_iter().all(is_ours)
            }
            Op::Link { from, to } => self.is_primary_at(from) && self.is_primary_at(to),
        }
    }

    /// Returns the database whose WAL a program may write through a handle.
    fn wal_user_of(&self, path: &Path, writable: bool, mark: u8) -> Option<Arc<Db>> {
        match writable && mark != MARK_OWN {
            true => self.owner_by(path, "-wal"),
            false => None,
        }
    }

    /// Returns the database whose `-pos` file is at a path. A primary captures first, so that a
    /// program sees the position of its own commit.
    fn position_at(&self, path: &Path) -> Option<Arc<Db>> {
        let db = self.owner_of_virtual(path, "-pos")?;
        if let Err(error) = db.primary().capture_now() {
            // The watcher tries again.
            tracing::warn!(db = %db.name(), error = chain(&error), "cannot capture");
        }
        (db.published().page_count > 0).then_some(db)
    }

    /// Returns the database whose halt lock is at a path.
    fn halt_lock_at(&self, path: &Path) -> Option<Arc<Db>> {
        let db = self.owner_of_virtual(path, "-lock")?;
        (db.published().page_count > 0).then_some(db)
    }

    /// Returns the database that owns the virtual file with this suffix.
    ///
    /// A real file keeps its name, if it is older than the database or came from the primary. So
    /// `shop-pos` may be a database beside `shop`, which then has no position file.
    fn owner_of_virtual(&self, path: &Path, suffix: &str) -> Option<Arc<Db>> {
        let db = self.owner_by(path, suffix)?;
        (!is_real_file(&self.node.dirs.files.join(path))).then_some(db)
    }

    /// Refuses a removal by a program that uses a former mount. When it closes its old files, it
    /// would remove the current ones.
    fn refuse_survivor(&self, path: &Path, caller: Caller) -> Result<(), Errno> {
        let (Role::Wal(main) | Role::Shm(main) | Role::Journal(main)) = Role::of(path) else {
            return Ok(());
        };
        if self.owner(&main).is_none() {
            return Ok(());
        }
        let Some(survivor) = self.survivors.may_not_remove(path, caller.pid) else {
            return Ok(());
        };
        tracing::error!(
            file = %path.display(), %survivor,
            "refused to remove: the program has this open through the mount of a daemon that ended; restart the program"
        );
        Err(Errno::EIO)
    }
}

impl litefs_fuse::LockHooks for LiteVolume {
    fn terms(&self, caller: Caller) -> Option<Vec<u8>> {
        self.waits.as_ref()?.terms_of(caller.pid)
    }

    fn lock_may_wait(&self, path: &Path, request: &LockRequest) -> bool {
        let is_minded = match request.told_on {
            Some(_) => told_locks::hear(self, path),
            None => {
                litefs_base::page_locks::count_lock();
                Intents(self).may_wait(request.caller, |it| it.of_lock(path, request))
            }
        };
        if is_minded {
            return true;
        }
        let wants_to_write = request.kind == LockKind::Exclusive && request.range.overlaps(WRITE);
        wants_to_write
            && request.pid != std::process::id()
            && (self.owner_by(path, "-shm")).is_some_and(|db| {
                !db.is_writable()
                    || (self.store.loans.get()).is_some_and(|it| it.follows_writers(&db))
            })
    }

    fn before_lock(&self, path: &Path, request: &LockRequest) -> Result<(), Errno> {
        // SQLite tries again until its busy timeout has passed.
        let admit = || {
            Intents(self)
                .admit(request.caller, |it| it.of_lock(path, request))
                .map_err(|_| Errno::EAGAIN)
        };
        admit()?;
        if let Some(descriptor) = request.told_on {
            return told_locks::obtain(self, path, request, descriptor).and_then(|()| admit());
        }
        if let (Some(db), Some(loans)) = (self.owner_by(path, "-shm"), self.store.loans.get())
            && request.range.overlaps(WRITE)
        {
            loans.wanted(&db, request.pid, request.caller.pid);
            // The role may have come during that wait, and an old release must not write then.
            admit()?;
        }
        // The lock itself decides whether the program may write. litefs holds it while writes are
        // revoked.
        Ok(())
    }

    fn may_lock(&self, path: &Path, request: &LockRequest) -> Result<(), Errno> {
        rules::refuse_local_lock(self, path, request)
    }
}

impl litefs_fuse::Volume for LiteVolume {
    fn virtual_file(&self, path: &Path) -> Option<VirtualFile> {
        let text = |data: String, ms: i64| {
            let mtime = UNIX_EPOCH + Duration::from_millis(ms.try_into().unwrap_or(0));
            Some(VirtualFile {
                data: data.into_bytes(),
                mtime,
                is_lock: false,
            })
        };
        if self.halt_lock_at(path).is_some() {
            return Some(VirtualFile {
                data: Vec::new(),
                mtime: UNIX_EPOCH,
                is_lock: true,
            });
        }
        match path.to_str()? {
            ".primary" => {
                // LiteFS's clients, such as litefs-js, take a missing file for "this node is the
                // primary", and some an empty one too. No host has this name (RFC 6761, 6.4).
                let unknown = || (!self.node.is_primary()).then(|| "unknown.invalid".to_owned());
                let host = (self.lag.primary_hostname().or_else(unknown))
                    .filter(|_| !self.node.is_known_as_primary())?;
                text(format!("{host}\n"), self.lag.primary_ms())
            }
            ".lag" => text(
                format!("{:+010}\n", self.lag.ms(self.node.is_primary())),
                self.lag.primary_ms(),
            ),
            _ => {
                let published = self.position_at(path)?.published();
                text(format!("{}\n", published.pos), published.timestamp_ms)
            }
        }
    }

    fn needs_regular_file(&self, path: &Path) -> bool {
        match Role::of(path) {
            Role::Wal(main) | Role::Shm(main) | Role::Journal(main) => self.owner(&main).is_some(),
            Role::Main => false,
        }
    }

    fn may_follow(&self, link: &Path) -> Result<(), Errno> {
        match self.store.is_in_the_way(link) {
            true => Err(Errno::EIO),
            false => Ok(()),
        }
    }

    /// Start scripts remove what a killed program may have left. These two are litefs's own files.
    fn outlives_removal(&self, path: &Path) -> bool {
        let (Role::Wal(main) | Role::Shm(main)) = Role::of(path) else {
            return false;
        };
        self.replica_at(&main)
            .is_some_and(|db| db.replica().serves_readers())
            || self
                .owner(&main)
                .is_some_and(|db| db.primary().has_commits_behind_file())
    }

    fn is_virtual_name(&self, path: &Path) -> bool {
        path == Path::new(".primary")
            || path == Path::new(".lag")
            || self.halt_lock_at(path).is_some()
            || self.position_at(path).is_some()
    }

    fn may_appear(&self, path: &Path) -> bool {
        VIRTUAL
            .iter()
            .any(|suffix| strip_suffix(path, suffix).is_some())
    }

    /// Keeps SQLite from opening a virtual file as a database. SQLite first opens for writing with
    /// `O_NOFOLLOW`, and no client of a halt lock uses that flag.
    fn may_open_virtual(&self, request: &OpenRequest<'_>) -> Result<(), Errno> {
        let is_lock = self.halt_lock_at(request.path).is_some();
        let is_misled = request.writable && (!is_lock || request.flags & libc::O_NOFOLLOW != 0);
        if !is_misled || self.is_own(request.caller) {
            return Ok(());
        }
        tracing::error!(
            file = %request.path.display(),
            "refused to write: this name is reserved for another database (NAME-pos is its \
             position, NAME-lock its halt lock); give the new file another name"
        );
        Err(Errno::EACCES)
    }

    fn open_lock(&self, request: &OpenRequest<'_>) -> Result<u8, Errno> {
        let Some(db) = self.halt_lock_at(request.path) else {
            return Ok(0);
        };
        if !request.writable || self.is_own(request.caller) {
            return Ok(0);
        }
        // The hook is missing while the node starts.
        let loans = self.store.loans.get().ok_or(Errno::EAGAIN)?;
        loans.lock_opened(&db, request.caller.pid);
        Ok(MARK_LOCK)
    }

    fn virtual_names(&self, dir: &Path) -> Vec<OsString> {
        let mut names = Vec::new();
        if !self.list_virtual {
            // Virtual files would disturb programs that copy, archive or remove a directory.
            return names;
        }
        if dir.as_os_str().is_empty() {
            names.push(".lag".into());
            if self.virtual_file(Path::new(".primary")).is_some() {
                names.push(".primary".into());
            }
        }
        for db in self.store.all() {
            let relative = &db.paths().relative;
            if relative.parent() == Some(dir)
                && db.published().page_count > 0
                && let Some(name) = relative.file_name()
            {
                let mut name = name.to_owned();
                name.push("-pos");
                if !is_real_file(&self.node.dirs.files.join(dir).join(&name)) {
                    names.push(name);
                }
            }
        }
        names
    }

    fn open_may_block(&self, request: &OpenRequest<'_>) -> bool {
        if self.begins_database(request)
            || Intents(self).may_wait(request.caller, |it| it.of_open(request))
            || self.ends_file(request)
            || self.damaged_at(request).is_some()
        {
            return true;
        }
        // An open may block even if readers are served now. litefs may release an idle database
        // before `open` runs. Serving it again uses the mount, which needs a free session
        // thread.
        if self.halt_lock_at(request.path).is_some() {
            return !self.is_own(request.caller);
        }
        (!request.writable || self.node.keeps_writers())
            && matches!(Role::of(request.path), Role::Main)
            && self
                .store
                .at(request.path)
                .is_some_and(|db| db.has_pages_now() != Some(false) && !db.is_writable())
            && !self.is_own(request.caller)
    }

    fn creation_mode(&self, request: &OpenRequest<'_>, mode: u32) -> u32 {
        self.narrow_mode(request, mode)
    }

    fn permissions_changed(&self, path: &Path) {
        self.publish_permissions(path);
    }

    fn opens_once_made(&self, request: &OpenRequest<'_>) -> bool {
        self.begins_database(request)
    }

    fn failed(&self, op: &Op<'_>) -> Option<Errno> {
        uncovered::end_sync();
        self.end_replacing();
        let db = self.committing_db(op)?;
        let before = db.primary().written()?;
        db.primary().leave_in_doubt(before);
        tracing::error!(
            db = %db.name(),
            "other nodes have this commit, but it cannot be written here: the program gets an I/O \
             error, and litefs writes the commit into the file as soon as it can"
        );
        Some(Errno::EIO)
    }

    fn may_wait(&self, path: &Path) -> bool {
        let (Role::Wal(main) | Role::Journal(main)) = Role::of(path) else {
            let several = self.databases_of(path);
            return several.iter().any(|db| commits::may_wait(self, db))
                || commits::waits_at_sync(self, path).is_some()
                || (self.owner(path)).is_some_and(|db| uncovered::may_wait(self, &db));
        };
        Intents(self).hears_wal_commits()
            || (self.owner(&main)).is_some_and(|db| commits::may_wait(self, &db))
    }

    fn open(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        if request.writable {
            await_start(self, request.caller)?;
        }
        unfit::refuse_name(self, request)?;
        lockless::refuse_outrun_writer(self, request)?;
        Intents(self).admit(request.caller, |it| it.of_open(request))?;
        if let Some(files) = &self.files {
            files.guard(request.path, request.caller)?;
            if self.ends_file(request) {
                self.end_file(request.path)?;
            }
            if !self.begins_database(request) && !self.is_own(request.caller) {
                files.may_open(request)?;
            }
        }
        self.touch(request.path, request.caller);
        if request.writable {
            self.note_written(request.path);
        }
        let mut answer = self.open_in_role(request)?;
        answer.serve = told_locks::allow_relays(self, request, answer.serve);
        if answer.mark != MARK_OWN && unfit::must_see_writes(self, request) {
            answer.serve = Serve::Direct;
        }
        if answer.mark != MARK_OWN
            && let Some(db) = self.store.at(request.path)
            && self.bound_files.has(request.caller.pid, request.path)
        {
            db.replica()
                .opened_as_bound_file(answer.mark == MARK_READER);
        }
        if let Some(db) = self.wal_user_of(request.path, request.writable, answer.mark) {
            db.programs().wal_opened();
        }
        if request.writable && open::is_sqlite(request) {
            if let Some(loans) = self.store.loans.get().filter(|_| answer.mark == MARK_INDEX)
                && !Intents(self).is_own(request.path, request.caller)
                && !told_locks::has_library(self, request.path, request.caller)
            {
                loans.index_opened(request.caller.pid);
            }
            answer.mark |= BY_SQLITE;
        }
        Ok(answer)
    }

    fn released(&self, path: &Path, writable: bool, mark: u8) {
        let mark = mark & !BY_SQLITE;
        if let Some(db) = self.wal_user_of(path, writable, mark) {
            db.programs().wal_closed();
        }
        if mark == MARK_READER {
            if let Some(db) = self.store.at(path) {
                db.replica().closed_by_reader();
            }
            if writable && self.is_primary_at(path) {
                self.watcher.look_at(path);
            }
        } else if mark == MARK_LOCK {
            if let (Some(db), Some(loans)) = (self.halt_lock_at(path), self.store.loans.get()) {
                loans.lock_closed(&db);
            }
        } else if mark == MARK_JOURNAL {
            if let Some(db) = self.owner_by(path, "-journal") {
                db.programs().journal_writer_left();
            }
        } else if mark == MARK_INDEX {
            if let Some(db) = self.owner_by(path, "-shm") {
                db.programs().index_closed();
            }
        } else if mark == MARK_PLAIN && writable && self.is_primary_at(path) {
            match Role::of(path) {
                Role::Main => self.watcher.look_at(path),
                // The WAL may have been copied by a call that causes no inotify event.
                Role::Wal(main)
                    if self.store.at(&main).is_some_and(|db| {
                        !db.programs().is_index_open() && db.files().has_wal_bytes()
                    }) =>
                {
                    self.watcher.wal_grew(main);
                }
                _ => {}
            }
        } else if mark == MARK_PLAIN && writable && matches!(Role::of(path), Role::Main) {
            self.store.note_local(path);
        }
    }

    fn watches_files(&self) -> bool {
        self.files.is_some()
    }

    fn may_watch(&self, path: &Path) -> bool {
        self.files.as_ref().is_some_and(|it| it.may_watch(path))
    }

    fn watches(&self, path: &Path) -> bool {
        self.files.as_ref().is_some_and(|it| it.watches(path))
    }

    fn finished(
        &self,
        file: &litefs_fuse::KnownFile,
        how: litefs_fuse::Finish,
    ) -> Result<(), Errno> {
        (self.files.as_ref()).map_or(Ok(()), |it| it.finished(file, how))
    }

    fn changing(
        &self,
        change: &Change<'_>,
        caller: Caller,
        act: &mut dyn FnMut() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        match *change {
            Change::Remove(path) => rules::refuse_other_user(self, path, caller)?,
            Change::Rename(from, to) | Change::Exchange(from, to) => {
                rules::refuse_other_user(self, from, caller)?;
                rules::refuse_other_user(self, to, caller)?;
            }
            _ => {}
        }
        Intents(self).admit(caller, |it| it.of_change(change))?;
        match &self.files {
            Some(_) if matches!(change, Change::Open(..)) && self.is_own(caller) => act(),
            Some(files) => files.changing(change, caller, act),
            None => act(),
        }
    }

    fn hides(&self, name: &std::ffi::OsStr) -> bool {
        name == litefs_base::FILES_DIR || name == litefs_base::GIVEN_DIR
    }

    fn before(&self, op: &Op<'_>, caller: Caller) -> Result<Flow, Errno> {
        await_start(self, caller)?;
        match *op {
            Op::Create { path } | Op::Unlink { path } | Op::Link { to: path, .. } => {
                rules::refuse_other_user(self, path, caller)?;
            }
            Op::Rename { from, to, .. } => {
                rules::refuse_other_user(self, from, caller)?;
                rules::refuse_other_user(self, to, caller)?;
            }
            Op::Write {
                path,
                file,
                offset,
                data,
            } => unfit::refuse_write(self, path, file, offset, data)?,
            Op::Fsync { path, .. } => unfit::refuse_sync(self, path, caller)?,
            _ => {}
        }
        Intents(self).admit(caller, |it| it.of_op(op, caller))?;
        match (&self.files, op) {
            (
                Some(files),
                Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. },
            ) => {
                files.guard(path, caller)?;
                files.note_rewrite(path);
            }
            (Some(files), Op::Rename { from, to, .. } | Op::Link { from, to }) => {
                files.guard(from, caller).and(files.guard(to, caller))?;
                files.note_rewrite(from);
                files.note_rewrite(to);
                if matches!(op, Op::Link { .. }) {
                    files.may_link(from, to)?;
                }
            }
            _ => {}
        }
        self.touch_for(op, caller);
        if let Op::Unlink { path } = op {
            unfit::refuse_visible_halves(self, path)?;
            self.commit_super_journal(path, caller)?;
        }
        if self.is_primary_for(op) {
            self.refuse_if_borrowed(op)?;
            return (self.before_on_primary(op, caller)).inspect_err(|_| self.end_replacing());
        }
        if self.is_own(caller) {
            return Ok(Flow::Proceed);
        }
        let is_database = |path: &Path| match Role::of(path) {
            Role::Main => self.has_pages(path),
            Role::Wal(main) | Role::Journal(main) => self.has_main(&main),
            Role::Shm(main) => self.has_pages(&main),
        };
        let refused = match op {
            Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. } => {
                is_database(path)
            }
            Op::Rename { from, to, .. } => {
                is_database(from)
                    || is_database(to)
                    || self
                        .store
                        .below(from)
                        .iter()
                        .any(|d| d.published().page_count > 0)
            }
            Op::Link { from, to } => is_database(from) || is_database(to),
            Op::Write { path, file, .. } => self.may_write_cached(path, file).is_err(),
            Op::Fsync { path, .. } => self.replica_at(path).is_some_and(|db| {
                matches!(Role::of(path), Role::Wal(_)) || db.replica().was_written_by_program()
            }),
        };
        if let (Op::Create { path }, true) = (op, refused) {
            self.ask_for_database(path);
        }
        match op {
            // SQLite says that the database is read-only, not that it cannot be opened.
            Op::Create { path } if refused && matches!(Role::of(path), Role::Journal(_)) => {
                Err(Errno::EACCES)
            }
            _ if refused => Err(Errno::EROFS),
            _ => Ok(Flow::Proceed),
        }
    }

    fn after(&self, op: &Op<'_>, caller: Caller) {
        uncovered::end_sync();
        self.touch_for(op, caller);
        match op {
            Op::Create { path } | Op::Truncate { path, .. } => self.note_written(path),
            Op::Rename { from, to, .. } | Op::Link { from, to } => {
                // An exchange gives both names another file.
                self.note_written(from);
                self.note_written(to);
            }
            _ => {}
        }
        if let Op::Rename { to, .. } = op
            && self.may_appear(to)
        {
            // The kernel would keep the new name as long as the old one, and so hide a virtual
            // file. It holds the directory until this request ends, hence the thread.
            let (node, to) = (self.node.clone(), to.to_path_buf());
            let _ = std::thread::Builder::new().spawn(move || node.invalidate_name(&to));
        }
        if let Some(db) = self.committing_db(op) {
            db.primary().was_written();
        }
        if self.is_primary_for(op) {
            self.after_on_primary(op);
        } else if let Op::Rename { to, .. } = op {
            match self.node.dirs.files.join(to).is_dir() {
                true => self.store.look_for_local(to),
                false => self.store.note_local(to),
            }
        }
        // Until now a capture could still read a removed WAL, through the database's descriptor.
        self.end_replacing();
    }

    fn mounted(&self, invalidator: litefs_fuse::Invalidator, passthrough: bool) {
        self.node
            .mount
            .passthrough
            .store(passthrough, Ordering::Release);
        *self.node.mount.invalidator.lock() = Some(invalidator.clone());
        // Start the guard before the first request. If the daemon is killed while one request waits
        // for another, all programs in the mount would hang.
        let own = MountRecord::of(&self.node.dirs.mount, String::new(), 0);
        if let Some(own) = &own {
            self.bound_files.mounted(own);
        }
        let connection = own.as_ref().and_then(MountRecord::connection);
        let bare = self
            .node
            .mount
            .bare
            .get()
            .and_then(litefs_fuse::BareDir::held);
        let held = self.node.mount.cache_note.as_ref().map(AsFd::as_fd);
        let writers = LastWriters::of(&self.node, &self.fenced, connection);
        let end = writers.map(|writers| move || writers.end());
        let last_step = end.as_ref().map(|end| end as &dyn Fn());
        match litefs_fuse::Guard::start(&invalidator, connection, bare, held, last_step) {
            Ok(guard) => *self.node.mount.guard.lock() = Some(guard),
            Err(error) => tracing::warn!(
                %error,
                "the mount has no guard process: if this process is killed, the last commits may \
                 be lost, and programs in the mount may hang until you run `fusermount3 -uz`"
            ),
        }
    }

    /// Ends the process as a kill does. An orderly stop needs the mount to revoke writes, and would
    /// record a clean end although the kernel may have dropped its cache.
    fn disconnected(&self) {
        tracing::error!(
            mount = %self.node.dirs.mount.display(),
            "the mount has ended, by `umount` or because the kernel has aborted its connection, so \
             this node ends too: start it again"
        );
        // SAFETY: `_exit` runs no code of this process.
        unsafe { libc::_exit(1) }
    }

    fn may_write_cached(&self, path: &Path, file: &File) -> Result<(), Errno> {
        let is_replicated =
            self.replica_at(path).is_some() && is_same_file(file, &self.node.dirs.files.join(path));
        match is_replicated {
            true => Err(Errno::EROFS),
            false => Ok(()),
        }
    }

    fn doubt(&self, path: &Path, caller: Option<Caller>) -> litefs_fuse::Doubt {
        doubts::state(self, path, caller)
    }

    fn expects_writes(&self, request: &OpenRequest<'_>) -> bool {
        !self.is_own(request.caller) && self.is_primary_at(request.path)
    }

    fn before_cached_write(&self, path: &Path, is_first: bool) {
        self.follow_cached_writes(path, is_first);
    }
}

/// Holds a program's write until the node knows that it may begin.
fn await_start(volume: &LiteVolume, caller: Caller) -> Result<(), Errno> {
    let start = &volume.node.mount.start;
    match start.is_open() || volume.is_own(caller) || start.pass(START_PATIENCE) {
        true => Ok(()),
        false => Err(Errno::EIO),
    }
}

/// Records that a thread uses a database. Marks cover it from a program's first request on.
fn touch(db: &Db, caller: Caller) {
    db.status().touch();
    db.gate().note_use(|| !is_own_thread(caller));
}

/// An import writes through the mount, as a thread of this process (proc_pid_task(5)).
fn is_own_thread(caller: Caller) -> bool {
    Path::new(&format!("/proc/self/task/{}", caller.pid)).exists()
}

/// Logs why something is refused, and returns the errno for it.
fn refuse(db: &Db, what: &str, error: &DbError) -> Errno {
    tracing::error!(db = %db.name(), what, error = chain(error), "refused a program's request; nothing is lost");
    Errno::from_i32(error.errno())
}

fn report(db: &Db, what: &str, result: Result<(), DbError>) {
    if let Err(error) = result {
        tracing::error!(db = %db.name(), what, error = chain(&error), "failed");
    }
}
