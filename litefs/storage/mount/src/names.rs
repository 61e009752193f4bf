//! Classifies the names in the mount.

use std::path::{Path, PathBuf};

use litefs_ltx::Pos;

/// The meaning of a path to SQLite.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Role {
    /// A database, an ordinary file, or nothing yet.
    Main,
    /// The WAL of the database at this path.
    Wal(PathBuf),
    /// The wal-index of the database at this path.
    Shm(PathBuf),
    /// The rollback journal of the database at this path.
    Journal(PathBuf),
}

impl Role {
    /// Classifies a name. The caller checks whether the database exists.
    pub(super) fn of(path: &Path) -> Role {
        let strip = |suffix| strip_suffix(path, suffix);
        if let Some(db) = strip("-wal") {
            Role::Wal(db)
        } else if let Some(db) = strip("-shm") {
            Role::Shm(db)
        } else if let Some(db) = strip("-journal") {
            Role::Journal(db)
        } else {
            Role::Main
        }
    }

    /// Returns the path of the main database file that `path` belongs to. `self` must be the role
    /// of `path`.
    pub(super) fn main<'a>(&'a self, path: &'a Path) -> &'a Path {
        match self {
            Role::Main => path,
            Role::Wal(main) | Role::Shm(main) | Role::Journal(main) => main,
        }
    }
}

/// Takes a suffix off the last part of a path, if something is left of it.
pub(super) fn strip_suffix(path: &Path, suffix: &str) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?.strip_suffix(suffix)?;
    (!name.is_empty()).then(|| path.with_file_name(name))
}

/// Suffixes of the virtual files that each database has: its position, and its halt lock.
pub(super) const VIRTUAL: [&str; 2] = ["-pos", "-lock"];
/// Length of a position with the end of its line, as `NAME-pos` shows it.
const POSITION_LEN: u64 = 34;

/// Returns whether a real file has the name of a virtual file, and so takes its place.
///
/// A copy of a position (`cp /litefs/* NEW/`) does not: it would hide the real one.
pub(super) fn is_real_file(path: &Path) -> bool {
    let Ok(m) = std::fs::symlink_metadata(path) else {
        return false;
    };
    let is_position = || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.trim_end().parse::<Pos>().is_ok()
    };
    !(m.is_file() && m.len() == POSITION_LEN && is_position())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn companions_are_told_by_suffix() {
        assert_eq!(
            Role::of(Path::new("a/b.db-wal")),
            Role::Wal("a/b.db".into())
        );
        assert_eq!(Role::of(Path::new("b.db-shm")), Role::Shm("b.db".into()));
        assert_eq!(
            Role::of(Path::new("b.db-journal")),
            Role::Journal("b.db".into())
        );
        assert_eq!(Role::of(Path::new("-wal")), Role::Main);
        assert_eq!(Role::of(Path::new("b.db")), Role::Main);
    }

    #[test]
    fn a_copied_position_is_no_file_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db-pos");
        assert!(!is_real_file(&path));
        let pos = format!("{}\n", Pos::ZERO);
        assert_eq!(pos.len() as u64, POSITION_LEN);
        for (text, is_real) in [
            (pos.as_str(), false),
            ("notes that have as many letters..\n", true),
            ("", true),
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(is_real_file(&path), is_real, "{text:?}");
        }
    }
}
