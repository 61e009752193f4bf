//! Finds the names that a node has to bring up to date, before a program's call may use them.

use std::path::{Path, PathBuf};

use crate::Files;
use crate::entry::{Entry, Named};
use crate::error::Result;
use crate::locks::Locks;
use crate::sql::Session;
use litefs_db::PlacedFiles as _;

/// What a call needs to know of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Whether it exists, and its type.
    Kind,
    /// Also whether a directory is empty.
    Emptiness,
    /// Its newest version.
    Contents,
}

impl Files {
    /// Returns whether a program here has changed a file, and has not closed it.
    pub(crate) fn is_unfinished(&self, path: &Path, had: Option<&Entry>) -> Result<bool> {
        Ok(self.is_being_written(path)
            && !(self.tree.look(path)?.zip(had))
                .is_some_and(|(real, had)| real.has_stamp_of(&had.attributes)))
    }

    /// Returns those of a name, its directory and its children that differ from the table.
    pub(crate) fn behind(
        &self,
        table: &mut Session<'_>,
        path: &Path,
        need: Need,
    ) -> Result<Vec<PathBuf>> {
        let parent = path.parent().filter(|it| it.file_name().is_some());
        let mut all = Vec::from_iter(parent.map(|it| (it.to_owned(), Need::Kind)));
        all.push((path.to_owned(), need));
        if need == Need::Emptiness && self.tree.look(path)?.is_some_and(|it| it.is_dir()) {
            let children = match table.first_live_below(path)? {
                Some(child) => vec![child],
                None => Vec::from_iter(
                    self.local
                        .read(|it| it.below(path, None))?
                        .into_iter()
                        .map(|it| it.path),
                ),
            };
            all.extend(children.into_iter().map(|it| (it, Need::Kind)));
        }
        let mut behind = Vec::new();
        for (path, need) in all {
            if self.is_behind(table, &path, need)? {
                behind.push(path);
            }
        }
        Ok(behind)
    }

    fn is_behind(&self, table: &mut Session<'_>, path: &Path, need: Need) -> Result<bool> {
        let (live, had) = (table.live(path)?, self.local.get(path)?);
        let [new, old] = [&live, &had].map(|it| it.as_ref().map(|it| it.attributes.kind()));
        if live == had || need != Need::Contents && new == old {
            return Ok(false);
        }
        // In these cases the real name is the newer one, or is not the table's to decide.
        let state = self.state.lock();
        let is_newer = state.is_unstored(path)
            || state.revived.contains_key(path)
            || (live.as_ref()).is_some_and(|it| state.own.open.drafted.is_origin_of(path, it));
        drop(state);
        let is_replicated = self.covers(path) || new.into_iter().chain(old).any(|it| it.is_dir());
        if !is_replicated || is_newer || self.is_database(path) {
            return Ok(false);
        }
        let stays =
            self.is_unfinished(path, had.as_ref())? || new == old && Locks(self).is_kept(path);
        Ok(!stays)
    }

    /// Like [`behind`](Self::behind), for a name that a call takes. If another node has reserved
    /// it, all nodes get its empty file now, as a plain directory would show it.
    pub(crate) fn contend(&self, table: &mut Session<'_>, path: &Path) -> Result<Vec<PathBuf>> {
        let is_taken = |it: &Named| {
            it.reserved_by()
                .is_some_and(|node| node != self.node.node_id)
        };
        if let Some(reserved) = table.get(path)?.filter(is_taken) {
            table.put(path, &reserved.entry);
            table.note_change(path, false);
        }
        self.behind(table, path, Need::Emptiness)
    }
}
