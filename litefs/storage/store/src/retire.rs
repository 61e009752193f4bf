//! Deletes the logs of removed databases once the retention has passed: see `removed`.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::Txid;

use super::Store;
use super::removed::steps;
use litefs_base::DbName;
use litefs_base::disk::Disk;
use litefs_db::{Db, DbError, Ended};

/// Extension of a directory that is about to be deleted with all its contents.
const RETIRED: &str = "removed";

impl Store {
    /// Forgets the databases that were removed longer ago than `age`: a line stays of each that
    /// ever had a transaction.
    ///
    /// # Errors
    /// Disk; they stay as they are, and this can be tried again.
    pub fn retire(&self, now_ms: i64, age: Duration) -> Result<(), DbError> {
        let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
        let is_old = |when_ms: i64| now_ms.saturating_sub(when_ms) > age_ms;
        let mut old: Vec<(DbName, Ended)> = Vec::new();
        for db in self.all() {
            // The pages of an announced database are on their way, and need its permissions.
            let is_over =
                |e: &Ended| is_old(e.when_ms) && db.files().announced_ms().is_none_or(is_old);
            old.extend(db.remains().filter(is_over).map(|e| (db.name().clone(), e)));
        }
        if old.is_empty() {
            return Ok(());
        }
        let is_known = |(_, ended): &&(DbName, Ended)| ended.pos.txid > Txid::ZERO;
        let lines: Vec<(DbName, Ended)> = old.iter().filter(is_known).cloned().collect();
        if !lines.is_empty() {
            self.note(&lines)?;
        }
        let metas = &self.node.dirs.metas;
        let taken: Vec<PathBuf> = old
            .iter()
            .filter_map(|(name, ended)| self.take_out(name, ended))
            .collect();
        // A power cut must not leave half of a directory under its old name.
        let synced = self.node.disk.sync_dir(steps::TAKE_DIR, metas);
        synced.map_err(DbError::io("sync", metas))?;
        for dir in taken {
            clear_if_retired(&*self.node.disk, &dir);
        }
        Ok(())
    }

    /// Takes a database out, unless it is in use again. Returns where its directory is now.
    fn take_out(&self, name: &DbName, ended: &Ended) -> Option<PathBuf> {
        let _making = self.making.lock();
        let db = {
            let mut dbs = self.dbs.write();
            let is_free = |db: &Arc<Db>| {
                // Every reference comes from this map, which is locked now.
                Arc::strong_count(db) == 1 && db.remains() == Some(*ended)
            };
            if !dbs.get(name).is_some_and(is_free) {
                drop(dbs);
                self.removed.forget(name);
                return None;
            }
            dbs.remove(name)?
        };
        let meta = db.paths().meta.clone();
        drop(db);
        let retired = meta.with_extension(RETIRED);
        #[expect(
            clippy::disallowed_methods,
            reason = "all are synced together, and one that comes back is as it was"
        )]
        let renamed = self
            .node
            .disk
            .change(steps::TAKE_DIR, &mut || fs::rename(&meta, &retired));
        if let Err(error) = &renamed {
            tracing::warn!(db = %name, path = %meta.display(), %error, "the directory of a removed database stays until the next start");
        }
        renamed.ok().map(|()| retired)
    }

    /// Returns where a removed database ended, if nothing else is left of it.
    #[must_use]
    pub fn ended(&self, name: &DbName) -> Option<Ended> {
        // In this order: one that is taken out has its line before.
        match self.dbs.read().contains_key(name) || self.broken.read().contains_key(name) {
            true => None,
            false => self.removed.get(name),
        }
    }

    /// Returns all databases of which nothing is left but where they ended.
    #[must_use]
    pub fn all_ended(&self) -> Vec<(DbName, Ended)> {
        let mut all = self.removed.all();
        let (dbs, broken) = (self.dbs.read(), self.broken.read());
        all.retain(|(name, _)| !dbs.contains_key(name) && !broken.contains_key(name));
        all
    }

    /// Takes note of where databases ended of which this node never had a transaction. Of others it
    /// does nothing.
    ///
    /// # Errors
    /// Disk.
    pub fn note_ended(&self, ended: &[(DbName, Ended)]) -> Result<(), DbError> {
        let _making = self.making.lock();
        let mut unknown = Vec::new();
        for (name, ended) in ended {
            if let Some(db) = self.get(name.as_str()) {
                db.go_on_after(ended)?; // a program may be about to make it
            } else if self.why_broken(name.as_str()).is_none() {
                unknown.push((name.clone(), *ended));
            }
        }
        match unknown.is_empty() {
            true => Ok(()),
            false => self.note(&unknown),
        }
    }

    /// INV-REMOVED-1
    fn note(&self, ended: &[(DbName, Ended)]) -> Result<(), DbError> {
        let path = self.node.dirs.metas.with_file_name("removed");
        let noted = self.removed.note(ended);
        noted.map_err(DbError::io("write", &path))
    }
}

/// Removes a directory if it is one that [`Store::retire`] took out. Returns whether it is.
pub(super) fn clear_if_retired(disk: &dyn Disk, dir: &Path) -> bool {
    if dir.extension() != Some(OsStr::new(RETIRED)) {
        return false;
    }
    if let Err(error) = disk.remove_tree(steps::CLEAR, dir) {
        tracing::warn!(path = %dir.display(), %error, "cannot delete the files of a removed database, will try again at the next start");
    }
    true
}

/// Leaves one directory for each database: where one could not be made at first, earlier versions
/// left an empty one beside the next.
pub(super) fn one_of_each(
    disk: &dyn Disk,
    found: Vec<(DbName, PathBuf)>,
) -> Vec<(DbName, PathBuf)> {
    let mut by_name: HashMap<DbName, PathBuf> = HashMap::new();
    for (name, meta) in found {
        let Some(other) = by_name.remove(&name) else {
            by_name.insert(name, meta);
            continue;
        };
        let (stays, goes) = match newest_segment(&meta) > newest_segment(&other) {
            true => (meta, other),
            false => (other, meta),
        };
        // Then nothing but a name was ever written there.
        if are_empty(&goes, &KEPT) && are_empty(&goes, &["log", "ltx"]) {
            let _ = disk.remove_tree(super::steps::DISCARD, &goes);
        } else {
            tracing::error!(
                db = %name, used = %stays.display(), left = %goes.display(),
                "two directories belong to one database: using the one with the newer log"
            );
        }
        by_name.insert(name, stays);
    }
    by_name.into_iter().collect()
}

/// Directories of what is kept about a database for an operator.
pub(super) const KEPT: [&str; 2] = ["lost", "quarantine"];

/// Returns whether nothing is in some of the directories that are kept about a database.
pub(super) fn are_empty(meta: &Path, dirs: &[&str]) -> bool {
    dirs.iter().all(|dir| match fs::read_dir(meta.join(dir)) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    })
}

/// Returns the name of the last file of a log, which begins with its first transaction.
fn newest_segment(meta: &Path) -> Option<OsString> {
    let files = fs::read_dir(meta.join("log")).ok()?;
    files.filter_map(Result::ok).map(|f| f.file_name()).max()
}
