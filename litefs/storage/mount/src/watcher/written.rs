//! Files that programs have written, and that may be databases which the store does not have yet.
//!
//! The watcher registers such a file some milliseconds after its last write. A mark cannot leave it
//! to that (INV-GATE-5), so the mount notes each path before the program's request returns.
//! Clusters without a gated database note nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litefs_fuse::Current;
use litefs_sqlite_format::header::DB_MAGIC;

use super::Watcher;
use litefs_base::files::{is_database, open_regular, read_full};
use litefs_store::Store;

/// The noted paths, each with the number of its last note.
#[derive(Debug, Default)]
pub(super) struct Written {
    paths: BTreeMap<PathBuf, u64>,
    note_count: u64,
}

/// The state in which a mark finds a noted path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// It is a registered database, or none at all. The note goes.
    Settled,
    /// A mark covers all that it has now, but a program is still making it.
    Unfinished,
    /// It is a database that cannot be registered at this moment.
    Unregistered,
}

impl Watcher {
    /// Notes a file that a program writes, or a file or directory that it has given a name.
    pub fn note_written(&self, path: &Path) {
        let may_be_asked = self.node.is_primary() || self.node.gates().has_led();
        if may_be_asked && self.node.has_gated() {
            let written = &mut *self.written.lock();
            written.note_count += 1;
            written.paths.insert(path.to_owned(), written.note_count);
        }
    }

    /// Returns whether [`adopt_written`](Self::adopt_written) has work.
    pub fn has_written(&self) -> bool {
        !self.written.lock().paths.is_empty()
    }

    /// Registers the databases among the noted files. Returns `false` if it has left one out.
    /// Blocks.
    pub fn adopt_written(&self, store: &Store) -> bool {
        let (mut is_all, noted) = (true, self.written.lock().paths.clone());
        for (path, note_no) in noted {
            let found = self.adopt_below(store, &path);
            is_all &= found != Found::Unregistered;
            let paths = &mut self.written.lock().paths;
            if found == Found::Settled && paths.get(&path) == Some(&note_no) {
                paths.remove(&path);
            }
        }
        is_all
    }

    fn adopt_below(&self, store: &Store, path: &Path) -> Found {
        let full = self.node.dirs.files.join(path);
        match std::fs::symlink_metadata(&full) {
            Ok(kind) if kind.is_file() => self.adopt_file(store, path),
            Ok(kind) if kind.is_dir() => {
                let Ok(entries) = std::fs::read_dir(&full) else {
                    return Found::Unregistered;
                };
                let mut worst = Found::Settled;
                for path in entries.flatten().map(|entry| path.join(entry.file_name())) {
                    match self.adopt_below(store, &path) {
                        Found::Settled => {}
                        Found::Unfinished => self.note_written(&path),
                        Found::Unregistered => worst = Found::Unregistered,
                    }
                }
                worst
            }
            _ => Found::Settled,
        }
    }

    fn adopt_file(&self, store: &Store, path: &Path) -> Found {
        let name = path.to_str().and_then(|name| name.parse().ok());
        let known = store.at(path);
        if (known.as_ref()).is_some_and(|db| db.published().page_count > 0)
            || !name.is_some_and(|name| self.node.is_gated(&name))
            || store.is_left_to_files(path)
        {
            return Found::Settled;
        }
        // Ask this first: a file that is closed cannot change after it was read.
        let is_closed = self.node.is_closed_in_mount(path);
        let full = self.node.dirs.files.join(path);
        if !is_database(&full) {
            return match is_closed || has_other_contents(&full) {
                true => Found::Settled,
                false => Found::Unfinished,
            };
        }
        if store.report_if_unfit(path) {
            // It has a second name, which the program may remove next.
            return Found::Unfinished;
        }
        let db = known.or_else(|| self.node.takes_writes().then(|| store.adopt(path))?);
        if db.is_some_and(|db| db.is_writable() && db.gate().is_on()) {
            self.look_at(path);
            return Found::Unfinished;
        }
        match store.is_local(path) {
            // A running handoff registers the file, or else this node loses its role.
            Some(true) if self.node.is_primary() => Found::Unregistered,
            None => Found::Unregistered,
            Some(is_local) => {
                if is_local {
                    self.node.gates().give_up_own_work();
                }
                Found::Settled
            }
        }
    }
}

/// Returns whether a file begins with bytes that neither a database nor a hole has.
fn has_other_contents(path: &Path) -> bool {
    let mut head = [0; DB_MAGIC.len()];
    let read = (open_regular(path).and_then(Current::of)).and_then(|f| read_full(&f, &mut head, 0));
    read.is_ok_and(|len| !DB_MAGIC.starts_with(&head[..len]) && head.iter().any(|byte| *byte != 0))
}
