//! Symbolic links that stand in the way of a replicated database.
//!
//! litefs writes through no link, so a file behind one gets no commits. Programs must not take that
//! file for the database: the mount refuses to follow the link.

use std::path::Path;

use super::Store;
use litefs_base::DbName;
use litefs_db::DbError;

impl Store {
    /// Records whether a link or another special file kept a database from being opened.
    pub(super) fn note_way<T>(&self, name: &DbName, opened: &Result<T, DbError>) {
        let mut blocked = self.blocked.lock();
        match opened {
            Err(DbError::SpecialFile { .. }) => blocked.insert(name.clone()),
            _ => blocked.remove(name),
        };
    }

    /// Returns whether a link has the name of a database that this node lacks because of it, or of
    /// a directory above that database.
    #[must_use]
    pub fn is_in_the_way(&self, link: &Path) -> bool {
        let is_behind = |name: &DbName| Path::new(name.as_str()).starts_with(link);
        // On the primary, a link leads to a database that is not replicated (`unreplicated`).
        !self.node.is_primary() && self.blocked.lock().iter().any(is_behind)
    }
}
