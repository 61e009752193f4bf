//! Finds data in the mount that no other node gets, for the log and for `litefs status`.
//!
//! The thread `survey` walks the backing directory. Each walk reads a bounded number of names, and
//! the pause after it grows with that number. No request waits for a walk: a link may lead to a
//! file system that hangs.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litefs_sqlite_format::header::DB_HEADER_LEN;

use super::Store;
use litefs_base::files::is_database;
use litefs_base::{DbName, clock};
use litefs_db::Db;

/// The most names that a walk reads in all, below one top directory, and behind one link.
const NAMES_PER_WALK: u32 = 10_000;
const NAMES_PER_TREE: u32 = 1000;
const NAMES_PER_LINK: usize = 100;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_PER_NAME: Duration = Duration::from_millis(10);
/// A directory is reported from this many ordinary files on, or from its first upload.
const MANY_FILES: u32 = 10;
/// A younger file may be a database that is being copied.
const MIN_UPLOAD_AGE_MS: i64 = 1000;
/// Programs keep all kinds of files beside a database. There, only these are uploads.
const UPLOAD_EXTENSIONS: [&str; 12] = [
    "avif", "docx", "gif", "heic", "jpeg", "jpg", "mp3", "mp4", "pdf", "png", "svg", "webp",
];
const MAX_PATHS_PER_CAUSE: usize = 20;

/// The reason why a path is not replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Name,
    HardLink,
    LinkOut,
    EngineLog,
    OrdinaryFiles,
}

impl Cause {
    fn advice(self) -> &'static str {
        match self {
            Cause::Name => {
                "the database's path is not UTF-8, or longer than 1024 bytes; rename it on the \
                 primary"
            }
            Cause::HardLink => "the database has several names (hard links); remove all but one",
            Cause::LinkOut => {
                "the link leads to a database outside the mount; move the database into the \
                 mount, and link to it from outside"
            }
            Cause::EngineLog => {
                "Turso keeps commits in this file in its MVCC mode, and a failover loses them; \
                 use `PRAGMA journal_mode=wal`"
            }
            Cause::OrdinaryFiles => {
                "the directory has files that are not databases, and other nodes lack them \
                 after a failover; name it in files.paths, or a cache in files.except"
            }
        }
    }
}

pub(super) type Findings = BTreeMap<PathBuf, Cause>;

/// Says whether a path is replicated as an ordinary file, or left out on purpose.
pub(super) struct Accounted(IsAccounted);
type IsAccounted = Box<dyn Fn(&Path) -> bool + Send + Sync>;

impl std::fmt::Debug for Accounted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Accounted")
    }
}

impl Store {
    /// Keeps the survey from reporting the ordinary files for which `is_accounted` holds.
    pub fn leave_out_of_survey(&self, is_accounted: IsAccounted) {
        let _ = self.accounted.set(Accounted(is_accounted));
    }

    /// Starts the thread `survey`, which ends after the store is dropped.
    pub fn start_survey(self: &Arc<Self>) {
        let store = Arc::downgrade(self);
        let survey = move || {
            while let Some(name_count) = store.upgrade().map(|store| store.survey()) {
                #[expect(clippy::disallowed_methods, reason = "periodic work")]
                std::thread::sleep(MIN_PAUSE + PAUSE_PER_NAME * name_count);
            }
        };
        if let Err(error) = std::thread::Builder::new()
            .name("survey".into())
            .spawn(survey)
        {
            tracing::warn!(%error, "cannot start the search for files that are not replicated");
        }
    }

    /// Returns the paths that are not replicated, each with its cause and the remedy.
    #[must_use]
    pub fn unreplicated(&self) -> BTreeMap<String, String> {
        let why = |db: &Db| db.status().why_uncaptured();
        let uncaptured = self.matching(|db| why(db).is_some()).into_iter();
        let uncaptured =
            uncaptured.filter_map(|db| Some((db.name().to_string(), why(&db)?.into())));
        let found = self.unreplicated.lock();
        found
            .iter()
            .map(|(path, cause)| (show(path), cause.advice().to_owned()))
            .chain(uncaptured)
            .collect()
    }

    /// Returns the databases whose writes litefs cannot capture (`db::uncaptured`).
    #[must_use]
    pub fn uncaptured(&self) -> Vec<Arc<Db>> {
        self.matching(|db| db.status().has_uncaptured_writes())
    }

    /// Returns whether a file has several names, and this one is not yet that of a database.
    #[must_use]
    pub fn is_hard_linked(&self, relative: &Path) -> bool {
        let file = || self.node.dirs.files.join(relative).symlink_metadata();
        self.at(relative).is_none() && file().is_ok_and(|file| file.is_file() && file.nlink() > 1)
    }

    /// Returns the databases that were reported for having several names.
    #[must_use]
    pub fn hard_linked(&self) -> Vec<PathBuf> {
        let found = self.unreplicated.lock();
        let linked = found.iter().filter(|(_, cause)| **cause == Cause::HardLink);
        linked.map(|(path, _)| path.clone()).collect()
    }

    /// Returns whether no database can be replicated under this name, and reports one that is there.
    /// The answer must not depend on the file's bytes, which a program may be writing now.
    pub fn report_if_unfit(&self, relative: &Path) -> bool {
        if let Some(cause) = self.why_unfit(relative) {
            self.report(relative, cause);
        }
        self.fault_of_name(relative).is_some()
    }

    fn fault_of_name(&self, relative: &Path) -> Option<Cause> {
        match relative.to_str().map(str::parse::<DbName>) {
            None | Some(Err(_)) => Some(Cause::Name),
            Some(Ok(_)) => self.is_hard_linked(relative).then_some(Cause::HardLink),
        }
    }

    fn why_unfit(&self, relative: &Path) -> Option<Cause> {
        let cause = self.fault_of_name(relative)?;
        (!self.is_left_to_files(relative) && is_database(&self.node.dirs.files.join(relative)))
            .then_some(cause)
    }

    fn report(&self, path: &Path, cause: Cause) {
        let mut found = self.unreplicated.lock();
        let has_room =
            found.values().filter(|other| **other == cause).count() < MAX_PATHS_PER_CAUSE;
        if has_room && found.insert(path.to_owned(), cause) != Some(cause) {
            drop(found);
            tracing::warn!(path = %show(path), "not replicated: {}", cause.advice());
        }
    }

    /// Brings the findings up to date. Returns how many names it has read.
    fn survey(&self) -> u32 {
        let walk = Walk::run(self);
        let before = self.unreplicated.lock().clone();
        for (path, cause) in before {
            // A database that was reported when it was written may be out of the walk's reach.
            if !walk.found.contains_key(&path) && self.why_unfit(&path).is_none() {
                self.unreplicated.lock().remove(&path);
                if cause == Cause::HardLink && !self.node.is_primary() {
                    self.note_local(&path);
                }
            }
        }
        for (path, cause) in &walk.found {
            self.report(path, *cause);
        }
        walk.name_count
    }
}

/// One walk through the backing directory.
struct Walk<'a> {
    store: &'a Store,
    name_count: u32,
    found: Findings,
}

impl Walk<'_> {
    fn run(store: &Store) -> Walk<'_> {
        let mut walk = Walk {
            store,
            name_count: 0,
            found: Findings::new(),
        };
        let mut tops = VecDeque::new();
        if walk.list(Path::new(""), NAMES_PER_WALK / 2, &mut tops) >= MANY_FILES {
            walk.found.insert(".".into(), Cause::OrdinaryFiles);
        }
        for top in tops {
            let limit = NAMES_PER_WALK.min(walk.name_count + NAMES_PER_TREE);
            let (mut dirs, mut file_count) = (VecDeque::from([top.clone()]), 0);
            // Depth first: uploads often lie at the bottom of a wide tree.
            while walk.name_count < limit
                && let Some(dir) = dirs.pop_back()
            {
                // A wide directory leaves half of the names to those below it.
                let half = walk.name_count.midpoint(limit + 1);
                file_count += walk.list(&dir, half, &mut dirs);
            }
            if file_count >= MANY_FILES {
                walk.found.insert(top, Cause::OrdinaryFiles);
            }
        }
        walk
    }

    /// Reads a directory until the walk has read `limit` names. Returns its number of ordinary
    /// files, and adds its directories to `dirs`.
    fn list(&mut self, dir: &Path, limit: u32, dirs: &mut VecDeque<PathBuf>) -> u32 {
        let mut file_count = 0;
        for entry in entries(&self.store.node.dirs.files.join(dir)) {
            if self.name_count >= limit {
                break;
            }
            self.name_count += 1;
            let path = dir.join(entry.file_name());
            let Ok(kind) = entry.file_type() else {
                continue;
            };
            if kind.is_dir() {
                dirs.push_back(path);
            } else if kind.is_symlink() && self.finds_database_behind(&path) {
                self.found.insert(path, Cause::LinkOut);
            } else if kind.is_file() && !self.is_replicated(&path) {
                match self.store.why_unfit(&path) {
                    Some(cause) => drop(self.found.insert(path, cause)),
                    None if self.is_engine_log(&path, &entry) => {
                        self.found.insert(path, Cause::EngineLog);
                    }
                    None if self.is_accounted(&path) => {}
                    None if file_count >= MANY_FILES || is_database(&entry.path()) => {}
                    None if is_upload(self.store, &path, &entry) => file_count += MANY_FILES,
                    None => file_count += 1,
                }
            }
        }
        file_count
    }

    fn is_accounted(&self, path: &Path) -> bool {
        self.store.accounted.get().is_some_and(|it| it.0(path))
    }

    /// Returns whether a file may have commits that its database lacks.
    ///
    /// Turso 0.8 replaces the database's extension with `db-log`, and empties the file at a
    /// checkpoint. `files.paths` does not help: it sends a file at its close, apart from the pages.
    fn is_engine_log(&self, path: &Path, entry: &fs::DirEntry) -> bool {
        let Some(main) = path.to_str().and_then(|name| name.strip_suffix("-log")) else {
            return false;
        };
        (main.ends_with(".db") || self.store.get(main).is_some() && !self.is_accounted(path))
            && entry.metadata().is_ok_and(|file| file.len() > 0)
    }

    fn is_replicated(&self, path: &Path) -> bool {
        let name = path.to_str().unwrap_or_default();
        let mains = ["", "-wal", "-shm", "-journal"].map(|suffix| name.strip_suffix(suffix));
        mains
            .into_iter()
            .flatten()
            .any(|main| self.store.get(main).is_some())
    }

    /// Returns whether a link leads out of the mount, to a database or to its directory.
    fn finds_database_behind(&mut self, link: &Path) -> bool {
        // Files in /proc have no length, and a read of one may have effects.
        let is_found = |path: &Path| {
            path.symlink_metadata()
                .is_ok_and(|file| file.is_file() && file.len() >= DB_HEADER_LEN as u64)
                && is_database(path)
        };
        self.target_outside(link).is_some_and(|target| {
            let files = entries(&target).take(NAMES_PER_LINK);
            let mut files = files.inspect(|_| self.name_count += 1);
            is_found(&target)
                || files.any(|file| {
                    file.file_type().is_ok_and(|kind| kind.is_file()) && is_found(&file.path())
                })
        })
    }

    fn target_outside(&self, link: &Path) -> Option<PathBuf> {
        let dirs = &self.store.node.dirs;
        let is_outside = |path: &PathBuf| dirs.below_mount(path).is_none();
        // Resolved as text first, so that a link within the mount causes no request.
        let mut target = dirs.real_mount.join(link.parent()?);
        for part in fs::read_link(dirs.files.join(link)).ok()?.components() {
            match part {
                Component::ParentDir => drop(target.pop()),
                part => target.push(part),
            }
        }
        Some(target)
            .filter(is_outside)?
            .canonicalize()
            .ok()
            .filter(is_outside)
    }
}

/// Returns whether the last name of a path is that of a log, a lock, a cache or the like. No other
/// node needs such a file.
#[must_use]
pub fn is_scratch(path: &Path) -> bool {
    const NAMES: [&str; 6] = ["log", "logs", "pids", ".next", ".vite", "nohup.out"];
    #[rustfmt::skip]
    const ENDS: [&str; 11] =
        [".log", ".lock", ".pid", ".pyc", ".tmp", ".swp", "~", "-wal", "-shm", "-journal", "-lock"];
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = name.to_ascii_lowercase();
    NAMES.contains(&&*name) || ENDS.iter().any(|end| name.ends_with(end)) || name.contains("cache")
}

/// Returns whether one ordinary file is reason enough to report its directory.
fn is_upload(store: &Store, path: &Path, entry: &fs::DirEntry) -> bool {
    let is_hidden = |name: &std::ffi::OsStr| name.as_encoded_bytes().starts_with(b".");
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let is_settled = |file: fs::Metadata| {
        let written_ms = file.modified().ok().and_then(clock::ms_of);
        file.len() > 0 && written_ms.is_some_and(|ms| clock::wall_ms() - ms >= MIN_UPLOAD_AGE_MS)
    };
    let is_apart = |dir: &Path| {
        let is_here = |db: &Arc<Db>| db.paths().relative.parent() == Some(dir);
        dir != Path::new("") && !store.below(dir).iter().any(is_here)
    };
    (UPLOAD_EXTENSIONS.iter().any(|known| extension == *known)
        || path.parent().is_some_and(is_apart))
        && !path.ancestors().any(is_scratch)
        && !path.iter().any(is_hidden)
        && entry.metadata().is_ok_and(is_settled)
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map_while(Result::ok)
}

/// Prints a path on one line. Bytes that are not UTF-8 appear as `\xe9`.
fn show(path: &Path) -> String {
    let chunks = path.as_os_str().as_encoded_bytes().utf8_chunks();
    chunks
        .map(|chunk| {
            format!(
                "{}{}",
                chunk.valid().escape_debug(),
                chunk.invalid().escape_ascii()
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_db::{NodeContext, Trust};

    #[test]
    fn the_first_upload_is_reported_and_a_log_or_a_lock_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.path().join(name));
        fs::create_dir(&metas).unwrap();
        for path in [
            "storage/1/a",
            "logs/a",
            "run/a.pid",
            ".notify/a",
            "types.d.ts",
        ] {
            let path = files.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "text").unwrap();
            let file = fs::File::open(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let node = Arc::new(NodeContext::new(files, metas, mount));
        let store = Store::open(node, Trust::Nothing).unwrap();
        store.survey();
        assert!(store.unreplicated().keys().eq(["storage"]));
    }

    #[test]
    fn a_file_with_two_names_is_not_adopted_while_a_program_fills_it() {
        let dir = tempfile::tempdir().unwrap();
        let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.path().join(name));
        fs::create_dir(&metas).unwrap();
        fs::create_dir(&files).unwrap();
        let source = dir.path().join("source.db");
        let connection = rusqlite::Connection::open(&source).unwrap();
        connection.execute_batch("CREATE TABLE t(v)").unwrap();
        let (bytes, path) = (fs::read(source).unwrap(), files.join("a.db"));
        let file = fs::File::create(&path).unwrap();
        fs::hard_link(&path, files.join("b.db")).unwrap();
        let node = Arc::new(NodeContext::new(files, metas, mount));
        let store = Store::open(node, Trust::Nothing).unwrap();
        std::thread::scope(|scope| {
            let filler = scope.spawn(|| {
                for _ in 0..5000 {
                    file.set_len(0).unwrap();
                    std::os::unix::fs::FileExt::write_all_at(&file, &bytes, 0).unwrap();
                }
            });
            while !filler.is_finished() {
                store.adopt(Path::new("a.db"));
            }
        });
        assert!(store.get("a.db").is_none());

        file.set_len(0).unwrap();
        assert!(store.report_if_unfit(Path::new("a.db")));
    }

    #[test]
    fn a_wide_directory_is_reported_without_being_read_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.path().join(name));
        fs::create_dir(&metas).unwrap();
        for n in 0..NAMES_PER_TREE {
            let own = files.join(format!("uploads/{n}"));
            fs::create_dir_all(&own).unwrap();
            fs::write(own.join("picture"), "").unwrap();
        }
        let node = Arc::new(NodeContext::new(files, metas, mount));
        let store = Store::open(node, Trust::Nothing).unwrap();
        assert!(store.survey() <= 1 + NAMES_PER_TREE);
        assert!(store.unreplicated().keys().eq(["uploads"]));
    }
}
