//! The record of removed databases: a line each, in one file, with the position at which they
//! ended.
//!
//! Once `data.retention` has passed since a database was removed, its log, its directory and all
//! that is kept in memory go. The line stays. Other nodes may still know the name: a replica that
//! comes back after a week has the old file, and is told to remove it. A new database under that
//! name goes on after the old one's last position.
//!
//! INV-REMOVED-1: the line of a database is on disk before its log is deleted. So a name that is
//! used again never goes back to an earlier position.
//!
//! A database that has a directory needs no line: its log says where it is. Lines that are no
//! longer needed stay until the file is rewritten. Of more than [`MAX_LINES`] databases the oldest
//! share one line without a name. A new database without a line begins after the highest of their
//! positions.
//!
//! Format: docs/internals/formats/data-dir.md, `removed`.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use litefs_base::DbName;
use litefs_base::disk::{Disk, OpenMode};
use litefs_db::Ended;

/// Names of what is done to forget a database.
pub mod steps {
    litefs_base::disk::steps! {
        LOAD = "store.removed:load",
        NOTE = "store.removed:note",
        REWRITE = "store.removed:rewrite",
        RENAME = "store.removed:rename",
        TAKE_DIR = "store.removed:take_dir",
        CLEAR = "store.removed:clear",
    }
}

/// More databases than these are not remembered by their names.
const MAX_LINES: usize = 10_000;
/// So many lines that are no longer needed may be in the file.
const MAX_SPARE: usize = 1_000;
const HEADER: &str = "litefs removed databases 1\n";

#[derive(Debug, Serialize, Deserialize)]
struct Line<'a> {
    /// Empty in the line that stands for those without a name.
    #[serde(borrow)]
    name: std::borrow::Cow<'a, str>,
    pos: String,
    epoch: u64,
    ms: i64,
}

/// The lines of a node.
#[derive(Debug)]
pub(super) struct Removed {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held while the file is written, so that no reader of `lines` waits for the disk.
    written: Mutex<Written>,
    lines: Mutex<Lines>,
}

#[derive(Debug, Default, Clone)]
struct Lines {
    by_name: HashMap<DbName, Ended>,
    /// The highest position of those without a name.
    rest: Option<Ended>,
}

/// What the file holds.
#[derive(Debug, Default)]
struct Written {
    /// Zero if the file is missing or damaged.
    len: u64,
    line_count: usize,
}

impl Removed {
    /// Reads the file, if there is one. A damaged line is left out: that database begins again at
    /// the first position.
    pub(super) fn open(disk: Arc<dyn Disk>, path: PathBuf) -> Removed {
        let (mut lines, mut written) = (Lines::default(), Written::default());
        match disk.read_file(steps::LOAD, &path) {
            Ok(bytes) => {
                if lines.read(&bytes) {
                    written.len = bytes.len() as u64;
                    written.line_count = bytes.split_inclusive(|b| *b == b'\n').skip(1).count();
                } else {
                    tracing::error!(
                        path = %path.display(), read = lines.by_name.len(),
                        "the list of removed databases is damaged: a database that is missing \
                         from it starts at transaction 1 if it is created again"
                    );
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "cannot read the list of removed databases");
            }
        }
        Removed {
            disk,
            path,
            written: Mutex::new(written),
            lines: Mutex::new(lines),
        }
    }

    /// Returns where a removed database ended.
    pub(super) fn get(&self, name: &DbName) -> Option<Ended> {
        self.lines.lock().by_name.get(name).copied()
    }

    /// Returns the end after which a new database with this name begins, if there is one. A replica
    /// ignores the line without a name, because its primary is about to send the database.
    pub(super) fn before(&self, name: &DbName, is_primary: bool) -> Option<Ended> {
        let lines = self.lines.lock();
        let ended = lines.by_name.get(name).copied();
        ended.or(lines.rest.filter(|_| is_primary))
    }

    /// Returns all that have a name.
    pub(super) fn all(&self) -> Vec<(DbName, Ended)> {
        let lines = self.lines.lock();
        lines.by_name.iter().map(|(n, e)| (n.clone(), *e)).collect()
    }

    /// Forgets a name that is one of a database again, whose log says where it is. The file may
    /// keep the line.
    pub(super) fn forget(&self, name: &DbName) {
        self.lines.lock().by_name.remove(name);
    }

    /// Writes down, durably, where databases ended.
    ///
    /// # Errors
    /// Disk; then nothing is known of them here, and their logs have to stay.
    pub(super) fn note(&self, ended: &[(DbName, Ended)]) -> io::Result<()> {
        let mut written = self.written.lock();
        let known = self.lines.lock().by_name.len();
        let spare = written.line_count.saturating_sub(known);
        if written.len == 0 || known + ended.len() > MAX_LINES || spare > MAX_SPARE {
            let mut next = self.lines.lock().clone();
            next.add(ended);
            *written = self.rewrite(&next)?;
        } else {
            self.append(&mut written, ended)?;
        }
        self.lines.lock().add(ended);
        Ok(())
    }

    fn append(&self, written: &mut Written, ended: &[(DbName, Ended)]) -> io::Result<()> {
        let text: String = ended.iter().map(|(n, e)| line(n.as_str(), e)).collect();
        let file = self.disk.open(steps::NOTE, &self.path, OpenMode::Write)?;
        // This overwrites any bytes that a failed attempt left after the last good line.
        self.disk
            .write_all_at(steps::NOTE, &file, text.as_bytes(), written.len)?;
        let end = written.len + text.len() as u64;
        self.disk.set_len(steps::NOTE, &file, end)?;
        self.disk.sync_data(steps::NOTE, &file)?;
        written.len = end;
        written.line_count += ended.len();
        Ok(())
    }

    fn rewrite(&self, lines: &Lines) -> io::Result<Written> {
        let mut text = HEADER.to_owned();
        text.extend(lines.rest.iter().map(|rest| line("", rest)));
        text.extend(lines.by_name.iter().map(|(n, e)| line(n.as_str(), e)));
        let tmp = self.path.with_extension("tmp");
        let file = self.disk.open(steps::REWRITE, &tmp, OpenMode::Truncate)?;
        self.disk
            .write_all_at(steps::REWRITE, &file, text.as_bytes(), 0)?;
        self.disk.sync_data(steps::REWRITE, &file)?;
        self.disk.rename(steps::RENAME, &tmp, &self.path)?;
        Ok(Written {
            len: text.len() as u64,
            line_count: lines.by_name.len(),
        })
    }
}

impl Lines {
    /// Takes the lines of a file in; returns whether all are good. Later ones count.
    fn read(&mut self, bytes: &[u8]) -> bool {
        let text = String::from_utf8_lossy(bytes);
        let mut is_good = text.starts_with(HEADER);
        for text in text.split_inclusive('\n').skip(1) {
            match parse(text) {
                Some((name, ended)) if name.is_empty() => self.rest = Some(ended),
                Some((name, ended)) => match name.parse() {
                    Ok(name) => drop(self.by_name.insert(name, ended)),
                    Err(_) => is_good = false,
                },
                None => is_good = false,
            }
        }
        is_good
    }

    /// Adds lines. Past [`MAX_LINES`], it leaves the newer half, and one line for the others.
    fn add(&mut self, ended: &[(DbName, Ended)]) {
        self.by_name.extend(ended.iter().cloned());
        if self.by_name.len() <= MAX_LINES {
            return;
        }
        let mut times: Vec<i64> = self.by_name.values().map(|ended| ended.when_ms).collect();
        times.sort_unstable_by_key(|ms| std::cmp::Reverse(*ms));
        let oldest_kept = times[MAX_LINES / 2];
        let mut rest = self.rest;
        self.by_name.retain(|_, ended| {
            let stays = ended.when_ms > oldest_kept;
            if !stays && rest.is_none_or(|rest| rest.pos.txid < ended.pos.txid) {
                rest = Some(*ended);
            }
            stays
        });
        self.rest = rest;
    }
}

fn line(name: &str, ended: &Ended) -> String {
    let line = Line {
        name: name.into(),
        pos: ended.pos.to_string(),
        epoch: ended.epoch,
        ms: ended.when_ms,
    };
    // Strings and numbers always are JSON.
    let json = serde_json::to_string(&line).unwrap_or_default();
    format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()))
}

fn parse(text: &str) -> Option<(String, Ended)> {
    let (crc, json) = text.strip_suffix('\n')?.split_once(' ')?;
    if crc != format!("{:08x}", crc32fast::hash(json.as_bytes())) {
        return None;
    }
    let line: Line<'_> = serde_json::from_str(json).ok()?;
    let ended = Ended {
        pos: line.pos.parse().ok()?,
        epoch: line.epoch,
        when_ms: line.ms,
    };
    Some((line.name.into_owned(), ended))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_base::disk::RealDisk;
    use litefs_ltx::{Checksum, Pos, Txid};

    fn ended(txid: u64) -> Ended {
        Ended {
            pos: Pos {
                txid: Txid(txid),
                post_apply_checksum: Checksum::EMPTY,
            },
            epoch: 3,
            when_ms: i64::try_from(txid).unwrap(),
        }
    }

    fn name(name: &str) -> DbName {
        name.parse().unwrap()
    }

    fn open(dir: &tempfile::TempDir) -> Removed {
        Removed::open(Arc::new(RealDisk), dir.path().join("removed"))
    }

    #[test]
    fn lines_are_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let removed = open(&dir);
        assert_eq!(removed.get(&name("a.db")), None);
        let odd = name("with \"quotes\" and\na line.db");
        removed.note(&[(name("a.db"), ended(7))]).unwrap();
        removed
            .note(&[(odd.clone(), ended(1)), (name("a.db"), ended(9))])
            .unwrap();
        removed.forget(&name("gone"));
        for removed in [removed, open(&dir)] {
            assert_eq!(removed.get(&name("a.db")), Some(ended(9)));
            assert_eq!(removed.get(&odd), Some(ended(1)));
            assert_eq!(removed.before(&name("new"), true), None);
        }
    }

    #[test]
    fn no_reader_waits_for_the_disk() {
        #[derive(Debug)]
        struct Watching(std::sync::Weak<Removed>);
        impl Disk for Watching {
            fn sync_data(&self, _: litefs_base::disk::Step, _: &std::fs::File) -> io::Result<()> {
                let removed = self.0.upgrade().unwrap();
                assert!(!removed.lines.is_locked());
                // INV-REMOVED-1: what is not on disk is not known.
                assert_eq!(removed.get(&name("b.db")), None);
                Ok(())
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let removed = Arc::new_cyclic(|removed| {
            let disk = Arc::new(Watching(removed.clone()));
            Removed::open(disk, dir.path().join("removed"))
        });
        // The first note writes a new file, and the second appends.
        for db in ["a.db", "b.db"] {
            removed.note(&[(name(db), ended(7))]).unwrap();
            assert_eq!(removed.get(&name(db)), Some(ended(7)));
        }
    }

    #[test]
    fn a_torn_or_damaged_line_costs_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("removed");
        let removed = open(&dir);
        for i in 1..=3 {
            removed.note(&[(name(&format!("{i}")), ended(i))]).unwrap();
        }
        let whole = std::fs::read(&path).unwrap();
        for len in HEADER.len()..whole.len() {
            std::fs::write(&path, &whole[..len]).unwrap();
            let removed = open(&dir);
            let lines = whole[..len].iter().filter(|b| **b == b'\n').count() - 1;
            assert_eq!(removed.all().len(), lines, "{len}");
            removed.note(&[(name("next"), ended(4))]).unwrap();
            assert_eq!(open(&dir).all().len(), lines + 1, "{len}");
        }
        for at in HEADER.len()..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            std::fs::write(&path, &damaged).unwrap();
            assert!(!open(&dir).all().is_empty(), "{at}");
        }
    }

    #[test]
    fn the_file_does_not_grow_with_names_that_are_used_again() {
        let dir = tempfile::tempdir().unwrap();
        let removed = open(&dir);
        for i in 1..=2 * MAX_SPARE as u64 {
            removed.note(&[(name("same.db"), ended(i))]).unwrap();
        }
        let len = std::fs::metadata(dir.path().join("removed")).unwrap().len();
        assert!(len < 120 * MAX_SPARE as u64, "{len}");
        assert_eq!(open(&dir).get(&name("same.db")), Some(ended(2000)));
    }

    #[test]
    fn of_very_many_the_oldest_share_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let removed = open(&dir);
        let all: Vec<(DbName, Ended)> = (1..=MAX_LINES as u64 + 1)
            .map(|i| (name(&format!("{i}")), ended(i)))
            .collect();
        removed.note(&all).unwrap();
        for removed in [removed, open(&dir)] {
            assert!(removed.all().len() <= MAX_LINES / 2);
            let last = MAX_LINES as u64 + 1;
            assert_eq!(removed.get(&name(&last.to_string())), Some(ended(last)));
            assert_eq!(removed.get(&name("1")), None);
            let before = removed.before(&name("1"), true).unwrap();
            assert!(before.pos.txid.0 >= 1, "{before:?}");
        }
    }
}
