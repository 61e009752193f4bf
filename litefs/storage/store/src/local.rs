//! Databases that only this node has: files that were copied or renamed into the mount while
//! another node was the primary.
//!
//! They are named in the log and in `litefs status`, and become the cluster's once this node is the
//! primary.

use std::path::{Path, PathBuf};

use super::Store;
use litefs_base::files::is_database;

/// Whose a file in the place of a database is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The cluster's database, or no database at all.
    NotLocal,
    /// A database that only this node has.
    Local,
    /// A database that is written at this moment, perhaps by us with what comes from the primary.
    Unknown,
}

impl Store {
    /// Takes note of what was written at a path, if that is a database which is not the cluster's.
    pub fn note_local(&self, relative: &Path) {
        if self.report_if_unfit(relative) {
            return;
        }
        match self.owner_of(relative) {
            Owner::NotLocal => return,
            Owner::Unknown => {
                self.unsettled.lock().insert(relative.to_owned());
                return;
            }
            Owner::Local => {}
        }
        if !self.local.lock().insert(relative.to_owned()) {
            return;
        }
        tracing::warn!(
            db = %relative.display(),
            "a database was copied to a node that is not the primary: only this node has it, and no program can write it. It becomes the \
             cluster's once this node is the primary; to have it everywhere now, `litefs import {} FILE`",
            litefs_base::shell::flag("name", &relative.to_string_lossy())
        );
    }

    /// Looks again at files of which [`note_local`](Store::note_local) could not tell whose they
    /// are.
    pub fn settle_local(&self) {
        let unsettled = std::mem::take(&mut *self.unsettled.lock());
        for path in unsettled {
            self.note_local(&path);
        }
    }

    /// Returns the databases that only this node has.
    #[must_use]
    pub fn local(&self) -> Vec<PathBuf> {
        self.settle_local();
        let mut local = self.local.lock();
        local.retain(|path| self.owner_of(path) != Owner::NotLocal);
        local.iter().cloned().collect()
    }

    /// Returns whether only this node has the database at a path, unless it is being written.
    pub fn is_local(&self, relative: &Path) -> Option<bool> {
        let owner = self.owner_of(relative);
        (owner != Owner::Unknown).then_some(owner == Owner::Local)
    }

    fn owner_of(&self, relative: &Path) -> Owner {
        let Some(name) = relative.to_str() else {
            return Owner::NotLocal;
        };
        let has_pages = self
            .at(relative)
            .map_or(Some(false), |db| db.has_pages_now());
        if has_pages == Some(true)
            || self.why_broken(name).is_some()
            || self.at(relative).is_none() && self.node.is_among_files(relative)
            || !is_database(&self.node.dirs.files.join(relative))
        {
            return Owner::NotLocal;
        }
        match has_pages {
            None => Owner::Unknown,
            Some(_) => Owner::Local,
        }
    }

    /// Finds those that were there before this start.
    pub fn look_for_local(&self, dir: &Path) {
        let _ = self.visit_candidates(dir, &mut |path| self.note_local(path));
    }
}
