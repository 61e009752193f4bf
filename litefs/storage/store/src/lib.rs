//! All databases of a node, by name.
//!
//! ```text
//! <data>/files/<path>          the contents of the mount: databases, companions, other files
//! <data>/dbs/<id>/name         the database's path, then a line `crc32 <8 hex digits>` of it
//! <data>/dbs/<id>/{log,ltx,lost,quarantine,checksums-*}
//! <data>/removed               where databases ended of which nothing else is left (`removed`)
//! ```
//!
//! This crate knows `db` and `config`, but no mount and no connection.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

pub mod admission;
pub mod data_dir;
pub mod diverged;
pub mod identity;
mod links;
mod loans;
mod local;
pub mod original;
mod placed;
pub mod privacy;
pub mod quiet;
pub mod rekey;
mod removed;
mod retire;
pub mod seed;
mod unreplicated;
mod volume_sync;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};

use litefs_base::disk::{Disk, OpenMode};
use litefs_base::files::{is_database, read_small_text};
use litefs_base::{DbName, chain, parallel};
use litefs_db::{Db, DbError, NodeContext, Trust};

#[doc(hidden)] // for litefs/fuzz
pub use loans::Loans;
pub use original::ltx_v1::read as read_ltx_v1;
use removed::Removed;
pub use removed::steps as removed_steps;
pub use unreplicated::is_scratch;

/// Names of the disk operations on the directories of databases.
pub mod steps {
    litefs_base::disk::steps! {
        MAKE_DIR = "store.make:dir",
        MAKE_NAME = "store.make:name",
        WRITE_NAME = "store.make:write",
        MAKE_SYNC = "store.make:sync",
        GIVE_UP = "store.give_up:keep",
        KEEP_NAME = "store.name:keep",
        RESTORE_NAME = "store.name:write",
        SYNC_VOLUME = "store.sync_volume",
        DISCARD = "store.discard",
        ADOPT_WRITE = "original.adopt:write",
        ADOPT_RENAME = "original.adopt:rename",
    }
}

/// The databases of a node.
#[derive(Debug)]
pub struct Store {
    node: Arc<NodeContext>,
    dbs: RwLock<HashMap<DbName, Arc<Db>>>,
    /// One at a time makes a database.
    making: Mutex<()>,
    /// Databases that could not be opened.
    broken: RwLock<HashMap<DbName, Broken>>,
    /// Databases that a link or another special file keeps from being opened. A leaf lock.
    blocked: Mutex<HashSet<DbName>>,
    /// Databases of which nothing is left but where they ended.
    removed: Removed,
    /// Databases that only this node has.
    local: Mutex<BTreeSet<PathBuf>>,
    /// Files that may be such databases: they were being written when that was to be found out.
    unsettled: Mutex<BTreeSet<PathBuf>>,
    /// Paths that other nodes do not get. A leaf lock.
    unreplicated: Mutex<unreplicated::Findings>,
    /// Says whether the section `files` names a path.
    accounted: std::sync::OnceLock<unreplicated::Accounted>,
    /// The files are found; programs come from now on.
    is_open: AtomicBool,
    /// Borrows databases from the primary. This field is set once, while the node starts.
    pub loans: std::sync::OnceLock<Arc<dyn Loans>>,
    /// Says what programs may do.
    pub admission: admission::Port,
    /// The backup, if there is one. This field is set while the node starts.
    pub backup: std::sync::OnceLock<Arc<dyn seed::BackupPort>>,
}

#[derive(Debug, Clone)]
struct Broken {
    why: String,
    meta: PathBuf,
    /// Its files went to quarantine. What it has made since then is not worth keeping.
    is_reset: bool,
}

impl Broken {
    fn new(why: String, meta: PathBuf) -> Broken {
        Broken {
            why,
            meta,
            is_reset: false,
        }
    }
}

impl Store {
    /// Opens every database that the node knows, and those it does not know yet among the files.
    /// [`finish_syncs`](Store::finish_syncs) must follow.
    ///
    /// # Errors
    /// When the directories cannot be read. A database that cannot be opened is left alone with its
    /// error.
    pub fn open(node: Arc<NodeContext>, trust: Trust) -> Result<Store, DbError> {
        let removed = Removed::open(node.disk.clone(), node.dirs.metas.with_file_name("removed"));
        let store = Store {
            node,
            removed,
            dbs: RwLock::default(),
            making: Mutex::default(),
            broken: RwLock::default(),
            blocked: Mutex::default(),
            local: Mutex::default(),
            unsettled: Mutex::default(),
            unreplicated: Mutex::default(),
            accounted: Default::default(),
            is_open: AtomicBool::new(false),
            loans: Default::default(),
            admission: Default::default(),
            backup: Default::default(),
        };
        let metas = &store.node.dirs.metas;
        let entries = fs::read_dir(metas).map_err(DbError::io("read directory", metas))?;
        let entries: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        let found = parallel::map(&entries, |meta| {
            let is_retired = retire::clear_if_retired(&*store.node.disk, meta);
            Some(((!is_retired).then(|| store.name_of(meta))??, meta.clone()))
        });
        let found = found.into_iter().flatten().collect();
        let found = retire::one_of_each(&*store.node.disk, found);
        store.plan_syncs(found.len());
        let thread_count = (found.len() / DATABASES_PER_THREAD).clamp(2, MAX_OPEN_THREADS);
        let next = Mutex::new(found.into_iter());
        std::thread::scope(|scope| {
            for _ in 0..thread_count {
                scope.spawn(|| {
                    while let Some((name, meta)) = { next.lock().next() } {
                        store.open_one(name, meta, trust);
                    }
                });
            }
        });
        if store.node.is_primary() {
            store.visit_candidates(Path::new(""), &mut |path| drop(store.adopt(path)))?;
        }
        for name in store.dbs.read().keys().chain(store.broken.read().keys()) {
            store.removed.forget(name);
        }
        store.is_open.store(true, Ordering::Release);
        Ok(store)
    }

    /// Returns the database that a directory is about; a damaged name is found again in its page
    /// checksums.
    fn name_of(&self, meta: &Path) -> Option<DbName> {
        let path = meta.join("name");
        let why = match read_name(&path) {
            Ok(name) => return Some(name),
            Err(why) => why,
        };
        if original::is_original(meta) {
            say_original(meta);
            return None;
        }
        if remove_if_unused(meta) {
            return None;
        }
        let Some(name) = Db::recorded_name(&*self.node.disk, meta) else {
            tracing::error!(
                path = %path.display(), why,
                "cannot read which database this directory belongs to: its log is left alone; \
                 remove the directory once nothing in it is needed"
            );
            return None;
        };
        let kept = meta.join("name.damaged");
        let rewrite = || {
            let disk = &self.node.disk;
            disk.rename(steps::KEEP_NAME, &path, &kept)?;
            disk.write_synced(steps::RESTORE_NAME, &path, name_file(&name).as_bytes())?;
            disk.sync_dir(steps::RESTORE_NAME, meta)
        };
        let rewritten = rewrite();
        tracing::error!(
            db = %name, path = %path.display(), kept = %kept.display(), why, ?rewritten,
            "the name of a database was damaged, and is restored from its page checksum file"
        );
        Some(name)
    }

    fn open_db(&self, name: &DbName, meta: &Path, trust: Trust) -> Result<Db, DbError> {
        let opened = Db::open(self.node.clone(), name.clone(), meta.to_owned(), trust);
        self.note_way(name, &opened);
        opened
    }

    fn open_one(&self, name: DbName, meta: PathBuf, trust: Trust) {
        // A start may have come between the making of its directory and that of its log.
        let begun = match self.removed.get(&name) {
            Some(ended) => Db::begin_after(&self.node, &name, &meta, &ended),
            None => Ok(()),
        };
        match begun.and_then(|()| self.open_db(&name, &meta, trust)) {
            Ok(db) => {
                self.dbs.write().insert(name, Arc::new(db));
            }
            Err(error) => {
                let why = chain(&error);
                tracing::error!(db = %name, error = why, "database cannot be opened; the others go on without it");
                self.broken.write().insert(name, Broken::new(why, meta));
            }
        }
    }

    /// Calls `visit` for the files below a directory that may be databases. Among replicated files
    /// those have a companion, so a start opens none of the others.
    fn visit_candidates(&self, dir: &Path, visit: &mut dyn FnMut(&Path)) -> Result<(), DbError> {
        let path = self.node.dirs.files.join(dir);
        let is_among_files = self.node.is_among_files(dir);
        for entry in fs::read_dir(&path)
            .map_err(DbError::io("read directory", &path))?
            .filter_map(Result::ok)
        {
            let relative = dir.join(entry.file_name());
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => self.visit_candidates(&relative, visit)?,
                Ok(kind) if kind.is_file() && !is_among_files => visit(&relative),
                Ok(kind) if kind.is_file() => _ = placed::main_of(&relative).map(&mut *visit),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns a database.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Arc<Db>> {
        self.dbs.read().get(name).cloned()
    }

    /// Returns the database at a path, if there is one.
    #[must_use]
    pub fn at(&self, path: &Path) -> Option<Arc<Db>> {
        self.get(path.to_str()?)
    }

    /// Returns all databases.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Db>> {
        self.dbs.read().values().cloned().collect()
    }

    /// Syncs all logs that have grown, at the same time.
    ///
    /// # Errors
    /// The first of a log; the others are synced all the same.
    pub fn sync_logs(&self) -> Result<(), DbError> {
        let mut due = self.all();
        due.retain(|db| !db.log().is_synced() || db.log().is_broken());
        parallel::try_each(&due, |db| db.sync_log())
    }

    /// Returns how many databases there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.dbs.read().len()
    }

    /// Returns the databases that `is_wanted`, which must take no lock.
    #[must_use]
    pub fn matching(&self, mut is_wanted: impl FnMut(&Db) -> bool) -> Vec<Arc<Db>> {
        let dbs = self.dbs.read();
        dbs.values().filter(|db| is_wanted(db)).cloned().collect()
    }

    /// Returns up to `count` of the databases that `is_wanted`, and looks at no further ones.
    #[must_use]
    pub fn some_matching(&self, count: usize, is_wanted: impl Fn(&Db) -> bool) -> Vec<Arc<Db>> {
        let dbs = self.dbs.read();
        let wanted = dbs.values().filter(|db| is_wanted(db));
        wanted.take(count).cloned().collect()
    }

    /// Returns databases that could not be opened, with why.
    #[must_use]
    pub fn broken(&self) -> Vec<(DbName, String)> {
        self.broken
            .read()
            .iter()
            .map(|(name, broken)| (name.clone(), broken.why.clone()))
            .collect()
    }

    /// Returns whether there is one that could not be opened.
    #[must_use]
    pub fn has_broken(&self) -> bool {
        !self.broken.read().is_empty()
    }

    /// Returns why a database could not be opened, if so.
    #[must_use]
    pub fn why_broken(&self, name: &str) -> Option<String> {
        let name: DbName = name.parse().ok()?;
        self.broken
            .read()
            .get(&name)
            .map(|broken| broken.why.clone())
    }

    /// Opens a database again that could not be opened, now that its primary sends it. If that
    /// fails too, the database is reset once, and its local files go to quarantine.
    ///
    /// # Errors
    /// Disk; nothing is given up for what may pass, as a full one does.
    pub fn open_broken(&self, name: &DbName) -> Result<(), DbError> {
        let _making = self.making.lock();
        let Some(Broken {
            why,
            meta,
            is_reset,
        }) = self.broken.read().get(name).cloned()
        else {
            return Ok(());
        };
        let open = |trust| self.open_db(name, &meta, trust);
        match open(Trust::Nothing) {
            Ok(db) => {
                self.add(Arc::new(db));
                self.broken.write().remove(name);
                tracing::warn!(db = %name, why, "the database that could not be opened is open now");
                return Ok(());
            }
            // A reset would not remove the cause.
            Err(error @ DbError::SpecialFile { .. }) => return Err(error),
            Err(error) if is_reset || PASSING.contains(&error.errno()) => return Err(error),
            Err(_) => {}
        }
        let kept = format!("quarantine/unopened-{}", litefs_base::clock::wall_ms());
        let kept = meta.join(kept);
        let keep = || {
            let disk = &self.node.disk;
            disk.create_dir_all(steps::GIVE_UP, &kept)?;
            for entry in fs::read_dir(&meta)? {
                let entry = entry?.file_name();
                if !["name", "lost", "quarantine"]
                    .iter()
                    .any(|stays| entry == *stays)
                {
                    disk.rename(steps::GIVE_UP, &meta.join(&entry), &kept.join(&entry))?;
                }
            }
            disk.sync_dir(steps::GIVE_UP, &meta)
        };
        keep().map_err(DbError::io("keep aside", &meta))?;
        if let Some(broken) = self.broken.write().get_mut(name) {
            broken.is_reset = true;
        }
        tracing::error!(
            db = %name, why, kept = %kept.display(),
            "the primary sends the database that could not be opened: the local files are kept; \
             remove them once you do not need them"
        );
        let db = open(Trust::Running)?;
        // Before a program can open them, and write what has no name any more.
        db.replica().keep_aside_strangers()?;
        self.add(Arc::new(db));
        self.broken.write().remove(name);
        Ok(())
    }

    /// Makes replicas' databases of those that were opened as a primary's. One with which that
    /// fails is left alone with its error.
    pub fn settle_as_replicas(&self) {
        for db in self.all() {
            if let Err(error) = db.write_access().settle_as_replica() {
                let why = chain(&error);
                tracing::error!(db = %db.name(), error = why, "cannot finish the previous epoch of this database; the other databases continue without it");
                self.leave_out(&db, why);
            }
        }
    }

    /// Counts a database among those that could not be opened.
    fn leave_out(&self, db: &Db, why: String) {
        self.dbs.write().remove(db.name());
        let broken = Broken::new(why, db.paths().meta.clone());
        self.broken.write().insert(db.name().clone(), broken);
    }

    /// Returns a database, making the record of it if it is new.
    ///
    /// # Errors
    /// Disk, or it is one that could not be opened.
    pub fn get_or_create(&self, name: &DbName) -> Result<Arc<Db>, DbError> {
        if let Some(db) = self.dbs.read().get(name) {
            return Ok(db.clone());
        }
        let _making = self.making.lock();
        if let Some(db) = self.dbs.read().get(name) {
            return Ok(db.clone());
        }
        if let Some(broken) = self.broken.read().get(name) {
            return Err(DbError::NotOpened {
                db: name.to_string(),
                why: broken.why.clone(),
            });
        }
        let trust = match self.is_open.load(Ordering::Acquire) {
            true => Trust::Running,
            false => Trust::PageCache,
        };
        let meta = make_meta(&*self.node.disk, &self.node.dirs.metas, name)?;
        let open = || {
            if let Some(ended) = self.removed.before(name, self.node.is_primary()) {
                Db::begin_after(&self.node, name, &meta, &ended)?;
            }
            self.open_db(name, &meta, trust)
        };
        let opened = open().inspect_err(|_| {
            // The next try makes another, and a start would find two.
            if retire::are_empty(&meta, &retire::KEPT) {
                let _ = self.node.disk.remove_tree(steps::DISCARD, &meta);
            }
        });
        let db = Arc::new(opened?);
        self.add(db.clone());
        self.removed.forget(name);
        self.take_from_files(Path::new(name.as_str()));
        Ok(db)
    }

    /// Lists a database, and tells the subscribers before any thread can find it. `Db::open` has
    /// published its position too early for them.
    fn add(&self, db: Arc<Db>) {
        // On the primary, the backup's writer holds the log, unless the backup is refused.
        if let Some(backup) = self.backup.get().filter(|_| !self.node.is_primary()) {
            backup.hold(&db);
        }
        let mut dbs = self.dbs.write();
        self.node.hub.publish(db.name());
        dbs.insert(db.name().clone(), db);
    }

    /// Makes a database of a file that has become one; returns it if it is one.
    pub fn adopt(&self, relative: &Path) -> Option<Arc<Db>> {
        (!self.is_left_to_files(relative)).then(|| self.adopt_for_sqlite(relative))?
    }

    /// Like [`adopt`](Self::adopt), but also takes a replicated file, because SQLite opens it.
    pub fn adopt_for_sqlite(&self, relative: &Path) -> Option<Arc<Db>> {
        if self.report_if_unfit(relative) {
            return None;
        }
        let name: DbName = relative.to_str()?.parse().ok()?;
        if let Some(db) = self.dbs.read().get(&name) {
            return Some(db.clone());
        }
        if !is_database(&self.node.dirs.files.join(relative)) {
            return None;
        }
        let found = self.get_or_create(&name);
        // A handoff may have begun: then it waits for this one too.
        let found = found.and_then(|db| match self.node.is_primary() {
            true => db.write_access().grant_writes().map(|()| db),
            false => Ok(db),
        });
        match found {
            Ok(db) => Some(db),
            Err(error) => {
                tracing::error!(db = %name, error = chain(&error), "cannot treat the file as a database");
                None
            }
        }
    }

    /// Returns databases at or below a path.
    #[must_use]
    pub fn below(&self, dir: &Path) -> Vec<Arc<Db>> {
        self.dbs
            .read()
            .values()
            .filter(|db| db.paths().relative.starts_with(dir))
            .cloned()
            .collect()
    }
}

/// Makes the directory of a new database in `metas` durably, in the time of one sync.
fn make_meta(disk: &dyn Disk, metas: &Path, name: &DbName) -> Result<PathBuf, DbError> {
    let meta = metas.join(format!("{:016x}", rand::random::<u64>()));
    disk.create_dir_all(steps::MAKE_DIR, &meta)
        .map_err(DbError::io("create directory", &meta))?;
    let path = meta.join("name");
    let write = || {
        let file = disk.open(steps::MAKE_NAME, &path, OpenMode::Truncate)?;
        disk.write_all_at(steps::WRITE_NAME, &file, name_file(name).as_bytes(), 0)?;
        let all = [file, fs::File::open(&meta)?, fs::File::open(metas)?];
        parallel::try_each(&all, |file| disk.sync_all(steps::MAKE_SYNC, file))
    };
    write()
        .inspect_err(|_| _ = remove_if_unused(&meta))
        .map_err(DbError::io("write", &path))?;
    Ok(meta)
}

/// Removes a database's directory that has no file but its name, as when a kill or a full disk has
/// interrupted [`make_meta`]. Returns whether it is gone.
fn remove_if_unused(meta: &Path) -> bool {
    let is_name = |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|it| it.file_name() == "name");
    fs::read_dir(meta).is_ok_and(|mut entries| entries.all(is_name))
        && litefs_base::files::if_found(fs::remove_file(meta.join("name"))).is_ok()
        && fs::remove_dir(meta).is_ok()
}

/// A database of the original LiteFS may be the only copy there is.
fn say_original(meta: &Path) {
    if meta.join(original::DATABASE).is_file() {
        tracing::warn!(
            path = %meta.display(),
            "a database of the original LiteFS 0.5 is here, and not in the mount; to copy it there, unless that has been done: {}",
            original::import_command(meta)
        );
    }
}

/// Many small databases wait for the disk, and threads let those waits overlap. A few may be large,
/// and each thread needs buffers for one.
const DATABASES_PER_THREAD: usize = 100;
const MAX_OPEN_THREADS: usize = 8;

/// Errors that say nothing of what is on the disk.
const PASSING: [i32; 7] = [
    libc::ENOSPC,
    libc::EDQUOT,
    libc::EROFS,
    libc::EMFILE,
    libc::ENFILE,
    libc::ENOMEM,
    libc::EINTR,
];

const CRC_LINE: &str = "\ncrc32 ";

fn name_file(name: &DbName) -> String {
    let crc = crc32fast::hash(name.as_str().as_bytes());
    format!("{name}{CRC_LINE}{crc:08x}\n")
}

fn read_name(path: &Path) -> Result<DbName, String> {
    let text = read_small_text(path).map_err(|e| e.to_string())?;
    let (name, crc) = text.rsplit_once(CRC_LINE).ok_or("cut short")?;
    if crc.trim_end() != format!("{:08x}", crc32fast::hash(name.as_bytes())) {
        return Err("crc-32 mismatch".to_owned());
    }
    name.parse()
        .map_err(|e: litefs_base::DbNameError| e.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn the_three_syncs_of_a_new_directory_wait_together() {
        #[derive(Debug)]
        struct Slow(Barrier);
        impl Disk for Slow {
            fn sync_all(&self, _: litefs_base::disk::Step, _: &fs::File) -> io::Result<()> {
                self.0.wait();
                Ok(())
            }
        }
        let (metas, name) = (tempfile::tempdir().unwrap(), "a.db".parse().unwrap());
        let meta = make_meta(&Slow(Barrier::new(3)), metas.path(), &name).unwrap();
        assert_eq!(read_name(&meta.join("name")), Ok(name));
    }
}
