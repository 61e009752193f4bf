//! The name of a database.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};

/// Longest database name in bytes.
pub const MAX_DB_NAME_LEN: usize = 1024;

/// Path of a database within the mount: `/`-separated, relative, without `.`, `..` or empty parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DbName(pub(super) Arc<str>);

impl DbName {
    /// Returns the path as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the hidden database that carries ordinary files.
    #[must_use]
    pub fn files() -> DbName {
        static FILES: LazyLock<DbName> = LazyLock::new(|| DbName(super::FILES_DB.into()));
        FILES.clone()
    }

    /// Returns whether this is [`DbName::files`]. Only litefs writes that database, nodes make real
    /// files of it, and its commits precede the rows of all others (INV-FILES-2).
    #[must_use]
    pub fn is_files(&self) -> bool {
        self.as_str() == super::FILES_DB
    }
}

impl fmt::Display for DbName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Text that cannot name a database.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} cannot name a database: want a relative path without empty, \".\" or \"..\" parts, at most {MAX_DB_NAME_LEN} bytes"
)]
pub struct DbNameError(String);

/// It hashes and sorts as its text does.
impl std::borrow::Borrow<str> for DbName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl FromStr for DbName {
    type Err = DbNameError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let part_is_good = |p: &str| !p.is_empty() && p != "." && p != "..";
        if s.len() > MAX_DB_NAME_LEN || s.contains('\0') || !s.split('/').all(part_is_good) {
            return Err(DbNameError(s.chars().take(80).collect()));
        }
        Ok(DbName(s.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_relative_paths() {
        for good in ["a", "a.db", "x/y/z.db", "..a"] {
            assert_eq!(good.parse::<DbName>().unwrap().as_str(), good);
        }
        let long = "x".repeat(MAX_DB_NAME_LEN + 1);
        for bad in ["", "/a", "a/", "a//b", ".", "a/../b", "./a", "a\0b", &long] {
            assert!(bad.parse::<DbName>().is_err(), "{bad:?}");
        }
    }
}
