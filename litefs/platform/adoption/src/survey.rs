//! Reads a volume, and changes nothing. It follows no link.

use std::fs::{self, File, Metadata};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use litefs_base::files::{is_database, with_suffix};
use litefs_config::OWN_PREFIX;
use litefs_sqlite_format::locks::{LockKind, OfdLocks, db};

/// The files beside a database that can have a part of its contents.
pub(crate) const COMPANIONS: [&str; 2] = ["-wal", "-journal"];
/// Each name takes at least a block.
const BLOCK_LEN: u64 = 4096;

/// Returns whether a name at the top of a volume is the user's.
pub(crate) fn is_users(name: &Path) -> bool {
    let bytes = name.as_os_str().as_bytes();
    name.iter().count() > 1 || bytes != b"lost+found" && !bytes.starts_with(OWN_PREFIX.as_bytes())
}

/// Calls `visit` for the user's files, directories and links below `top`, parents first.
pub(crate) fn walk(
    top: &Path,
    visit: &mut dyn FnMut(&Path, &Metadata) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut left = vec![PathBuf::new()];
    while let Some(dir) = left.pop() {
        let listing = || format!("list {}", top.join(&dir).display());
        for entry in fs::read_dir(top.join(&dir)).with_context(listing)? {
            let entry = entry.with_context(listing)?;
            let (name, about) = (
                dir.join(entry.file_name()),
                entry.metadata().with_context(listing)?,
            );
            if is_users(&name) && (about.is_dir() || about.is_file() || about.is_symlink()) {
                visit(&name, &about).with_context(|| entry.path().display().to_string())?;
                left.extend(about.is_dir().then_some(name));
            }
        }
    }
    Ok(())
}

/// Returns a sum over the names, lengths and times of a volume, or `None` if it is empty.
pub(crate) fn digest(top: &Path) -> anyhow::Result<Option<u64>> {
    let mut sum = None;
    walk(top, &mut |name, about| {
        let mut one = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Nvme);
        one.update(name.as_os_str().as_bytes());
        if about.is_file() {
            let numbers = [about.len().cast_signed(), about.mtime(), about.mtime_nsec()];
            one.update(numbers.map(i64::to_be_bytes).as_flattened());
        }
        sum = Some(one.finalize().wrapping_add(sum.unwrap_or(0)));
        Ok(())
    })?;
    Ok(sum)
}

/// The contents of a tree.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) count: u64,
    /// The room of all names, and that of the databases among them.
    pub(crate) len: u64,
    pub(crate) database_len: u64,
    pub(crate) databases: Vec<PathBuf>,
    /// The longest file that is no database, with its length.
    pub(crate) longest: (u64, PathBuf),
}

/// Fails if a copy of a database could be torn, or could not be recovered at another path.
pub(crate) fn survey(top: &Path) -> anyhow::Result<Survey> {
    let mut found = Survey::default();
    walk(top, &mut |name, about| {
        let (path, len) = (
            top.join(name),
            about.len().max(1).next_multiple_of(BLOCK_LEN),
        );
        (found.count, found.len) = (found.count + 1, found.len + len);
        // Journals name it by its former path. Without it, SQLite takes them for committed
        // (`pager_playback` in pager.c).
        ensure!(
            !litefs_db::files::super_journal::is_super_journal(name),
            "a transaction over several databases is unfinished: let the program open them once \
             without litefs, or remove this file if no `-journal` is left"
        );
        if about.is_file() && is_database(&path) {
            ensure!(
                !is_in_use(&path)?,
                "a program has this database open: stop it first"
            );
            found.databases.push(name.to_owned());
            found.database_len += len;
        } else if about.len() > found.longest.0 && main_of(&path).is_none() {
            found.longest = (about.len(), name.to_owned());
        }
        Ok(())
    })?;
    Ok(found)
}

/// Returns the database that a file is the WAL, the wal-index or the journal of.
fn main_of(path: &Path) -> Option<PathBuf> {
    let ends = COMPANIONS.into_iter().chain(["-shm"]);
    let mut mains = ends.filter_map(|end| path.to_str()?.strip_suffix(end).map(PathBuf::from));
    mains.find(|main| is_database(main))
}

/// Returns whether a companion beside a database has any bytes.
pub(crate) fn needs_recovery(database: &Path) -> bool {
    let has_bytes = |end| {
        with_suffix(database, end)
            .metadata()
            .is_ok_and(|it| it.len() > 0)
    };
    COMPANIONS.into_iter().any(has_bytes)
}

/// A connection keeps its shared lock in WAL mode, and otherwise during a transaction
/// (sqlite.org/walformat.html, section 3). The digest tells of later writes.
fn is_in_use(database: &Path) -> std::io::Result<bool> {
    let file = File::open(database)?;
    let held = OfdLocks::new(file.as_fd()).conflict(LockKind::Write, db::SHARED)?;
    Ok(held.is_some())
}
