//! The diverged transactions of all databases in a data directory, as an operator sees them.
//!
//! Besides the entries of `db::diverged` there are files that no entry describes: whole databases
//! that an earlier version kept in `quarantine`, and any other files there. They are listed too,
//! with the reason [`Reason::Unknown`]. An entry is found by its id, or by a prefix of it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use litefs_ltx::{PageSize, Pgno, Pos};

use super::rekey::Layout;
use litefs_base::clock;
use litefs_base::disk::Disk;
use litefs_db::diverged::{
    Copied, DATABASE, DIR, Entry, METADATA, Reason, TRANSACTIONS, UNFINISHED, copy,
    discard_steps as steps, entry_id,
};
use litefs_db::files::inspect::read_header;
use litefs_db::log::{self, Record, read_apart};
use litefs_db::page_checksums::PageChecksums;
use litefs_ranges::diverged_entry::FindError;
use litefs_security::encryption::{self, Key, RECORD_OVERHEAD};

/// Fewer digits name no entry.
const MIN_ID_LEN: usize = 4;

/// One entry, and where it is.
#[derive(Debug, Clone)]
pub struct Kept {
    /// Its description.
    pub entry: Entry,
    /// Its directory; of a file without an entry, that file; of several, the directory that they
    /// are in.
    pub path: PathBuf,
    /// All its files.
    pub files: Vec<PathBuf>,
    /// The whole database.
    pub database: Option<PathBuf>,
    /// Records of the log.
    pub transactions: Option<PathBuf>,
    /// The size of its files on disk, in bytes.
    pub bytes: u64,
    /// Its damage, in words.
    pub problem: Option<String>,
    /// It has a directory of its own.
    is_entry: bool,
}

/// Returns all entries of a node, oldest first. `metas` is the directory of what is kept about
/// databases.
///
/// # Errors
/// It cannot be read.
pub fn list(metas: &Path) -> io::Result<Vec<Kept>> {
    let mut all = Vec::new();
    for meta in dirs(metas)? {
        let name = name_in(&meta);
        all.extend(entries(&meta, &name));
        all.extend(strays(&meta, &name));
    }
    all.sort_by(|a, b| order(&a.entry).cmp(&order(&b.entry)));
    Ok(all)
}

/// Returns the entries of a node in any order, without the files that no entry describes. It reads
/// less than [`list`] does.
///
/// # Errors
/// `metas` cannot be read.
pub fn described(metas: &Path) -> io::Result<Vec<Kept>> {
    let with_entries = dirs(metas)?.into_iter().filter(|meta| count(meta) > 0);
    let all = with_entries.flat_map(|meta| entries(&meta, &name_in(&meta)));
    Ok(all.collect())
}

/// Returns the name of a database by its directory, or an empty one.
fn name_in(meta: &Path) -> String {
    super::read_name(&meta.join("name")).map_or_else(|_| String::new(), |name| name.to_string())
}

/// Returns how many entries there are of one database, by its directory. Files without an entry
/// and undone migrations do not count.
#[must_use]
pub fn count(meta: &Path) -> usize {
    let paths = dirs(&meta.join(DIR)).unwrap_or_default();
    let is_loss = |path: &&PathBuf| !Entry::read(path).is_ok_and(|entry| entry.is_undone);
    (paths.iter().filter(|path| is_finished(path)))
        .filter(is_loss)
        .count()
}

/// Finds an entry by its id, or by the first digits of it.
///
/// # Errors
/// [`FindError`].
pub fn find(metas: &Path, id: &str) -> Result<Kept, FindError> {
    let wanted = id.to_ascii_lowercase();
    if wanted.len() < MIN_ID_LEN || !wanted.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(FindError::NoId(id.chars().take(40).collect()));
    }
    let all = list(metas).map_err(|source| FindError::Io {
        path: metas.display().to_string(),
        source,
    })?;
    let mut found: Vec<Kept> = all
        .into_iter()
        .filter(|kept| kept.entry.id.starts_with(&wanted))
        .collect();
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(FindError::None {
            id: id.to_owned(),
            dir: metas.display().to_string(),
        }),
        _ => {
            let ids: Vec<&str> = found.iter().map(|kept| kept.entry.id.as_str()).collect();
            Err(FindError::Several {
                id: id.to_owned(),
                all: ids.join(", "),
            })
        }
    }
}

impl Kept {
    /// Reads the transactions, oldest first; `each` says whether to go on.
    ///
    /// # Errors
    /// Disk; damage, after those before it.
    pub fn read_transactions(
        &self,
        key: Option<Key>,
        each: impl FnMut(Record) -> bool,
    ) -> Result<(), log::Error> {
        match &self.transactions {
            Some(path) => read_apart(path, key, each),
            None => Ok(()),
        }
    }

    /// Returns the pages that differ from a database by its checksums; `None` if there is no copy,
    /// or the pages of the two are not of one size.
    ///
    /// # Errors
    /// The copy cannot be read.
    pub fn differing_pages(
        &self,
        key: Option<Key>,
        now: &PageChecksums,
    ) -> io::Result<Option<Vec<Pgno>>> {
        let (Some(path), Some(copy)) = (&self.database, &self.entry.copy) else {
            return Ok(None);
        };
        let Some(page_size) = PageSize::new(copy.page_size).filter(|s| *s == now.page_size())
        else {
            return Ok(None);
        };
        let sums = copy::checksums(path, self.key(key), page_size, copy.page_count)?;
        Ok(Some(sums.differing_pages(now).collect()))
    }

    /// Returns the bytes of the whole database, and their number if that is known.
    ///
    /// # Errors
    /// There is no copy, or it cannot be read.
    pub fn open_database(
        &self,
        key: Option<Key>,
    ) -> io::Result<(Box<dyn Read + Send>, Option<u64>)> {
        let file = litefs_base::files::open_regular(
            self.database.as_ref().ok_or(io::ErrorKind::NotFound)?,
        )?;
        let key = self.key(key);
        let len = match key {
            Some(_) => self.entry.copy.as_ref().map(|copy| copy.bytes),
            None => Some(file.metadata()?.len()),
        };
        Ok((encryption::plaintext(key, file)?, len))
    }

    /// Returns the key of the copy. A database in quarantine is never encrypted.
    fn key(&self, of_node: Option<Key>) -> Option<Key> {
        of_node.filter(|_| self.is_entry)
    }

    /// Removes it for good.
    ///
    /// # Errors
    /// Disk.
    pub fn discard(&self, disk: &dyn Disk) -> io::Result<()> {
        if self.is_entry {
            // In one step: half of an entry would look like a damaged one.
            let gone = self.path.with_extension(UNFINISHED);
            disk.rename(steps::RENAME, &self.path, &gone)?;
            disk.remove_tree(steps::REMOVE, &gone)?;
        } else {
            for file in &self.files {
                disk.remove_file(steps::REMOVE, file)?;
            }
        }
        let dir = self.files.first().map_or(self.path.as_path(), |file| file);
        let dir = match self.is_entry {
            true => self.path.parent(),
            false => dir.parent(),
        };
        match dir {
            Some(dir) => disk.sync_dir(steps::REMOVE, dir),
            None => Ok(()),
        }
    }
}

fn is_finished(path: &Path) -> bool {
    path.extension().is_none_or(|e| e != UNFINISHED)
}

fn order(entry: &Entry) -> (i64, &str, &str) {
    (entry.when_ms, &entry.database, &entry.id)
}

fn total_len(files: &[PathBuf]) -> u64 {
    files.iter().flat_map(fs::metadata).map(|m| m.len()).sum()
}

fn dirs(path: &Path) -> io::Result<Vec<PathBuf>> {
    let all = fs::read_dir(path)?.filter_map(Result::ok);
    Ok(all.map(|e| e.path()).filter(|path| path.is_dir()).collect())
}

fn entries(meta: &Path, name: &str) -> Vec<Kept> {
    let paths = dirs(&meta.join(DIR)).unwrap_or_default();
    let whole = paths.into_iter().filter(|path| is_finished(path));
    whole.map(|path| read_entry(path, name)).collect()
}

fn read_entry(path: PathBuf, name: &str) -> Kept {
    let id = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let file = |name: &str| Some(path.join(name)).filter(|path| path.is_file());
    let (database, transactions) = (file(DATABASE), file(TRANSACTIONS));
    let files: Vec<PathBuf> = [DATABASE, TRANSACTIONS, METADATA]
        .into_iter()
        .filter_map(file)
        .collect();
    let mut problem = None;
    let mut entry = Entry::read(&path).unwrap_or_else(|why| {
        let path = path.join(METADATA);
        problem = Some(format!(
            "{}: {why}; its files may be intact",
            path.display()
        ));
        unknown(&id, name, &files)
    });
    // Lookups use this id, so it replaces the stored one.
    entry.id = id;
    let len = |path: &PathBuf| fs::metadata(path).map_or(0, |m| m.len());
    let lacks = |is_there: bool, wanted: u64, path: &Option<PathBuf>| {
        is_there && path.as_ref().map(len) != Some(wanted)
    };
    // The entry has the lengths without encryption.
    let is_encrypted = |layout: Layout, name| matches!(layout.key(&path.join(name)), Ok(Some(_)));
    let mut copied = entry.copy.as_ref().map_or(0, |copy| copy.bytes);
    if is_encrypted(Layout::Whole, DATABASE) {
        copied = encryption::encrypted_len(copied);
    }
    if lacks(entry.copy.is_some(), copied, &database) {
        let path = path.join(DATABASE);
        problem = Some(format!("{} does not have {copied} bytes", path.display()));
    }
    let mut logged = entry.transactions.bytes;
    if is_encrypted(Layout::Segment, TRANSACTIONS) {
        logged += entry.transactions.record_count * RECORD_OVERHEAD as u64;
    }
    if lacks(logged > 0, logged, &transactions) {
        let path = path.join(TRANSACTIONS);
        problem = Some(format!("{} does not have {logged} bytes", path.display()));
    }
    Kept {
        entry,
        bytes: total_len(&files),
        files,
        database,
        transactions,
        problem,
        is_entry: true,
        path,
    }
}

/// Finds what lies in `quarantine`: whole databases one by one, the rest together.
fn strays(meta: &Path, name: &str) -> Vec<Kept> {
    let dir = meta.join("quarantine");
    let Ok(found) = fs::read_dir(&dir) else {
        return Vec::new();
    };
    let mut paths: Vec<PathBuf> = found
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| path.is_file())
        .collect();
    paths.sort();
    let (databases, rest): (Vec<PathBuf>, Vec<PathBuf>) = paths.into_iter().partition(|path| {
        path.extension().is_some_and(|e| e == "db") && litefs_base::files::is_database(path)
    });
    let mut all: Vec<Kept> = databases
        .into_iter()
        .map(|path| stray(name, path.clone(), vec![path.clone()], Some(path)))
        .collect();
    if !rest.is_empty() {
        let mut kept = stray(name, dir, rest, None);
        kept.entry.note = Some(
            "files of a damaged log, a damaged WAL with the commits that it dropped, or local \
             files that had the name of a replicated database"
                .into(),
        );
        all.push(kept);
    }
    all
}

fn stray(name: &str, path: PathBuf, files: Vec<PathBuf>, database: Option<PathBuf>) -> Kept {
    let what = path.file_name().unwrap_or_default().to_string_lossy();
    let mut entry = unknown(&entry_id(name, &what), name, &files);
    if let Some(path) = &database {
        // `<txid>-<checksum>.db`
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let last: Option<Pos> = stem.replacen('-', "/", 1).parse().ok();
        entry.last = last.map(|pos| pos.to_string()).unwrap_or_default();
        entry.copy = copied(path);
    }
    Kept {
        entry,
        bytes: total_len(&files),
        files,
        database,
        transactions: None,
        problem: None,
        is_entry: false,
        path,
    }
}

fn copied(path: &Path) -> Option<Copied> {
    let bytes = fs::metadata(path).ok()?.len();
    let page_size = read_header(&File::open(path).ok()?)?.page_size.get();
    Some(Copied {
        bytes,
        page_size,
        page_count: u32::try_from(bytes / u64::from(page_size)).ok()?,
        checksum: String::new(),
    })
}

/// Describes files that nothing else describes.
fn unknown(id: &str, name: &str, files: &[PathBuf]) -> Entry {
    let modified = files.iter().filter_map(|file| {
        let m = fs::metadata(file).ok()?;
        clock::ms_of(m.modified().ok()?)
    });
    Entry {
        version: 1,
        id: id.to_owned(),
        database: name.to_owned(),
        when_ms: modified.max().unwrap_or(0),
        reason: Reason::Unknown,
        ..Entry::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_base::disk::RealDisk;

    fn meta_of(root: &Path, name: &str) -> PathBuf {
        let meta = root.join("00000000000000aa");
        fs::create_dir_all(meta.join(DIR)).unwrap();
        fs::create_dir_all(meta.join("quarantine")).unwrap();
        fs::write(meta.join("name"), crate::name_file(&name.parse().unwrap())).unwrap();
        meta
    }

    #[test]
    fn files_that_nothing_describes_are_listed_and_discarded_by_themselves() {
        let root = tempfile::tempdir().unwrap();
        let meta = meta_of(root.path(), "a.db");
        let old = meta.join("quarantine/0000000000000005-8000000000000011.db");
        let db = rusqlite::Connection::open(&old).unwrap();
        db.execute_batch("CREATE TABLE t(v)").unwrap();
        drop(db);
        let segment = meta.join("quarantine/0000000000000001.seg");
        fs::write(&segment, b"damaged").unwrap();
        fs::create_dir(meta.join(DIR).join("half.tmp")).unwrap();
        fs::create_dir(meta.join(DIR).join("0123456789abcdef")).unwrap();
        let all = list(root.path()).unwrap();
        assert_eq!(all.len(), 3);
        assert!(all.iter().all(|kept| kept.entry.reason == Reason::Unknown));
        assert!(all.iter().all(|kept| kept.entry.database == "a.db"));
        let damaged = find(root.path(), "0123").unwrap();
        assert!(damaged.problem.is_some_and(|p| p.contains(METADATA)));
        let database = all.iter().find(|kept| kept.database.is_some()).unwrap();
        assert_eq!(database.entry.last, "0000000000000005/8000000000000011");
        database.discard(&RealDisk).unwrap();
        assert!(!old.exists() && segment.exists());
        find(root.path(), "0123")
            .unwrap()
            .discard(&RealDisk)
            .unwrap();
        assert_eq!(list(root.path()).unwrap().len(), 1);
        assert!(matches!(
            find(root.path(), "0123"),
            Err(FindError::None { .. })
        ));
        for bad in ["", "012", "../x", "zzzz"] {
            assert!(
                matches!(find(root.path(), bad), Err(FindError::NoId(_))),
                "{bad}"
            );
        }
    }
}
