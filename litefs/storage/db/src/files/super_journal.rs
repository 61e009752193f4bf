//! Transactions over several databases in a rollback mode.
//!
//! ```text
//! a.db-mj0A1B2C9FF   lists ─▶ a.db-journal, b.db-journal   each names it
//! its removal is the commit; the journals are removed afterwards
//! ```
//! INV-SUPER-1: the removal of the super-journal is the last moment at which such a transaction can
//! be refused. SQLite ignores errors from removing the journals.
//!
//! INV-SUPER-2: a restart after a kill keeps such a transaction in all databases or in none. It
//! keeps it if it can, because replicas may show a part as soon as one log has it. The
//! super-journal's [`Mark`] tells recovery which. No file is rolled back under [`Mark::Keep`].
//! docs/reference/caveats.md has the exceptions: a power cut, a failover, a commit in doubt, a second kill.
//!
//! These files hold paths as the program sees them. The program may see the mount, or a part of it,
//! at another path than litefs does.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use litefs_sqlite_format::journal;

use crate::{NodeContext, steps};
use litefs_base::disk::{OpenMode, crash_point};
use litefs_base::files::read_small;

/// What a restart does with the transaction of a super-journal. The value is a count of empty names
/// at the end of the file, which SQLite skips (`pager_delsuper`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// No log has it, or each log restores it after the rollback.
    None = 0,
    /// The logs are getting it, and the files keep it.
    Keep = 1,
    /// Some log cannot restore it, so the rollback stands in all databases.
    Undo = 2,
}

/// The state of a super-journal that a journal names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SuperJournal {
    /// It exists. Holds its path if it is in the mount.
    There(Option<PathBuf>),
    /// It is gone from the mount.
    Gone,
    /// It is missing from a directory outside the mount.
    NotSeen,
    /// Its directory is not known here.
    Unknown,
}

impl NodeContext {
    /// Returns the journals, relative to the mount, that a super-journal lists and that name it.
    #[must_use]
    pub fn journals_of(&self, super_journal: &Path) -> Vec<PathBuf> {
        let list = read_small(self.dirs.files.join(super_journal)).unwrap_or_default();
        let names_it = |path: &PathBuf| {
            let file = File::open(self.dirs.files.join(path)).ok();
            let named = file.and_then(|file| journal::super_journal(&file).ok()?);
            named.is_some_and(|n| {
                Path::new(OsStr::from_bytes(&n)).file_name() == super_journal.file_name()
            })
        };
        let names = list.split(|b| *b == 0).filter(|name| !name.is_empty());
        let found = names.filter_map(|name| {
            let name = Path::new(OsStr::from_bytes(name));
            self.places_of(name, super_journal)
                .into_iter()
                .find(names_it)
        });
        found.collect()
    }

    /// Sets [`Mark::Keep`] while `capture` logs the transaction, and then the mark that it returns
    /// (INV-SUPER-2). SQLite has written and synced all of the databases by now (`vdbeCommit` in
    /// vdbeaux.c).
    ///
    /// # Errors
    /// The disk fails before `capture` runs. The commit must then be refused.
    pub fn mark_super_journal_during<T>(
        &self,
        path: &Path,
        capture: impl FnOnce() -> (T, Mark),
    ) -> std::io::Result<T> {
        let (disk, step) = (&self.disk, steps::SUPER_JOURNAL_MARK);
        let file = disk.open(step, &self.dirs.files.join(path), OpenMode::Write)?;
        let len = file.metadata()?.len();
        // If the daemon dies, the program must not roll the files back. SQLite does so only if its
        // `stat` of the super-journal succeeds (`pager_playback`), which now needs the daemon.
        self.invalidate(|inv| inv.attributes(path));
        disk.set_len(step, &file, len + Mark::Keep as u64)?;
        let (captured, mark) = capture();
        if let Err(error) = disk.set_len(step, &file, len + mark as u64) {
            // Any answer may lead to a rollback, and a restart would keep a half-undone file.
            tracing::error!(path = %path.display(), %error, "cannot write a super-journal, so litefs ends: check the disk of data.dir; the next start finishes the commit");
            std::process::abort();
        }
        crash_point(steps::SUPER_JOURNAL_LOGGED);
        Ok(captured)
    }

    /// Returns the mark of a super-journal.
    pub(crate) fn super_journal_mark(&self, path: &Path) -> Mark {
        let list = read_small(self.dirs.files.join(path)).unwrap_or_default();
        match list[..] {
            [.., 0, 0, 0] => Mark::Undo,
            [.., 0, 0] => Mark::Keep,
            _ => Mark::None,
        }
    }

    /// Turns [`Mark::Keep`] into [`Mark::Undo`], before litefs rolls one of the files back.
    pub(crate) fn give_up_super_journal(&self, path: &Path) -> std::io::Result<()> {
        if !is_super_journal(path) || self.super_journal_mark(path) != Mark::Keep {
            return Ok(());
        }
        let (disk, step) = (&self.disk, steps::SUPER_JOURNAL_MARK);
        let file = disk.open(step, &self.dirs.files.join(path), OpenMode::Write)?;
        disk.set_len(step, &file, file.metadata()?.len() + 1)
    }

    /// Looks for the super-journal that the journal of a database names.
    pub(crate) fn find_super_journal(&self, name: &[u8], db: &Path) -> SuperJournal {
        let name = Path::new(OsStr::from_bytes(name));
        let mut places = self.places_of(name, db).into_iter();
        if let Some(there) = places.find(|path| self.dirs.files.join(path).exists()) {
            return SuperJournal::There(Some(there));
        }
        match name.parent() {
            _ if self.dirs.below_mount(name).is_some() => SuperJournal::Gone,
            _ if name.exists() => SuperJournal::There(None),
            Some(dir) if dir.is_dir() => SuperJournal::NotSeen,
            _ => SuperJournal::Unknown,
        }
    }

    /// Removes a super-journal that no journal names any more, as SQLite does after it rolled the
    /// last one back.
    pub(crate) fn end_super_journal(&self, path: &Path) {
        if is_super_journal(path)
            && self.journals_of(path).is_empty()
            && self
                .disk
                .remove_file(steps::ROLL_BACK_REMOVE, &self.dirs.files.join(path))
                .is_ok()
        {
            self.invalidate(|inv| inv.name(path));
        }
    }

    /// Returns the paths in the mount that a program's `name` may mean, the likeliest first.
    /// `beside` is another file of that program.
    fn places_of(&self, name: &Path, beside: &Path) -> Vec<PathBuf> {
        if let Some(relative) = self.dirs.below_mount(name) {
            return vec![relative];
        }
        let parts: Vec<Component<'_>> = name.components().skip(1).collect();
        let dirs = beside.ancestors().skip(1);
        dirs.flat_map(|dir| {
            (0..parts.len()).map(|i| dir.join(parts[i..].iter().collect::<PathBuf>()))
        })
        .collect()
    }
}

/// Returns whether a path names a super-journal in the mount.
///
/// SQLite appends `-mj`, six hexadecimal digits, a 9 and two more digits to the main database's
/// name. litefs removes only such files, because a program can write any path into a journal.
pub fn is_super_journal(path: &Path) -> bool {
    let is_below = path
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    let name = path.file_name().and_then(|name| name.to_str());
    let digits = name.and_then(|name| name.rsplit_once("-mj"));
    digits.is_some_and(|(db, digits)| {
        is_below
            && !db.is_empty()
            && digits.len() == 9
            && digits.as_bytes()[6] == b'9'
            && digits.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn super_journals_are_told_by_their_digits() {
        assert!(is_super_journal(Path::new("a/b.db-mj0A1B2C9FF")));
        for other in [
            "b.db-mj0A1B2C8FF",
            "b.db-mj0A1B2C9F",
            "-mj0A1B2C9FF",
            "b.db-mjx",
            "../b.db-mj0A1B2C9FF",
            "/b.db-mj0A1B2C9FF",
            "b.db",
        ] {
            assert!(!is_super_journal(Path::new(other)), "{other}");
        }
    }
}
