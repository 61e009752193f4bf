//! What the mount asks about ordinary files. Databases and their companions are not among them.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuse::{Caller, Change, Errno, Finish, KnownFile, OpenRequest};

use crate::error::{Error, Result};
use crate::record::Reading;
use crate::state::Unstored;
use crate::writing::{Author, Writer, disk_error};
use crate::{Files, MAX_FILE_COUNT};
use litefs_base::complaint::is_news;

/// How long a close waits for a node that has just started.
const START_PATIENCE: Duration = Duration::from_secs(10);

/// Returns the database that a name would be the WAL, the wal-index or a journal of.
fn main_of(name: &str) -> Option<&str> {
    // A super-journal ends with `-mj` and nine hex digits (`vdbeCommit` in vdbeaux.c).
    let is_serial = |end: &str| end.len() == 9 && end.bytes().all(|byte| byte.is_ascii_hexdigit());
    let of_several = name.rsplit_once("-mj").filter(|(_, end)| is_serial(end));
    let mut suffixes = ["-wal", "-shm", "-journal"].into_iter();
    suffixes
        .find_map(|suffix| name.strip_suffix(suffix))
        .or(of_several.map(|(main, _)| main))
}

fn to_errno(error: &Error) -> Errno {
    Errno::from_i32(error.errno())
}

impl Files {
    fn writer(&self) -> Writer<'_> {
        Writer {
            files: self,
            author: Author::Program,
        }
    }

    fn is_companion(&self, path: &Path) -> bool {
        let main = path.to_str().and_then(main_of);
        main.is_some_and(|main| {
            self.store.get(main).is_some() || self.has_database_header(main.as_ref())
        })
    }

    pub(crate) fn has_database_header(&self, path: &Path) -> bool {
        // Not as programs see it: a hook of the file itself must not read it through the mount.
        let mut head = [0; sqlite_format::header::DB_HEADER_LEN];
        let file = litefs_base::files::open_regular(&self.node.dirs.files.join(path));
        file.is_ok_and(|file| {
            std::os::unix::fs::FileExt::read_exact_at(&file, &mut head, 0).is_ok()
        }) && sqlite_format::header::DbHeader::parse(&head).is_some()
    }

    /// Returns whether a path is a database or its companion. An empty file that SQLite has opened
    /// counts as one.
    pub(crate) fn is_database(&self, path: &Path) -> bool {
        let is_empty = || {
            (self.node.dirs.files.join(path).symlink_metadata())
                .is_ok_and(|it| it.is_file() && it.len() == 0)
        };
        let is_known = |db: std::sync::Arc<litefs_db::Db>| {
            db.published().page_count > 0 || db.pos().txid.0 == 0 && is_empty()
        };
        self.store.at(path).is_some_and(is_known)
            || self.is_companion(path)
            || self.store.has_broken()
                && path
                    .to_str()
                    .is_some_and(|it| self.store.why_broken(it).is_some())
    }

    /// Returns whether a file could be replicated, under this name or after a rename.
    #[must_use]
    pub fn may_watch(&self, path: &Path) -> bool {
        !self.is_companion(path)
            && self
                .store
                .at(path)
                .is_none_or(|db| db.published().page_count == 0)
    }

    /// Returns whether a path is that of a replicated ordinary file.
    #[must_use]
    pub fn watches(&self, path: &Path) -> bool {
        self.may_watch(path)
            && self.patterns().is_some_and(|it| it.covers(path))
            && !self.is_database(path)
    }

    pub(crate) fn is_being_written(&self, path: &Path) -> bool {
        self.kernel()
            .is_some_and(|kernel| kernel.is_being_written(path))
    }

    /// Refuses a request for the hidden directory, unless it comes from litefs.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn guard(&self, path: &Path, caller: Caller) -> Result<(), Errno> {
        let is_ours = || {
            caller.pid != 0 && caller.pid == self.scribe_pid.load(Ordering::Acquire)
                || Path::new(&format!("/proc/self/task/{}", caller.pid)).exists()
        };
        match path.starts_with(litefs_base::FILES_DIR) && !is_ours() {
            true => Err(Errno::EACCES),
            false => Ok(()),
        }
    }

    /// Refuses to open a file for a write that could not be replicated.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn may_open(&self, request: &OpenRequest<'_>) -> Result<(), Errno> {
        let path = request.path;
        if !request.writable || !self.watches(path) {
            return Ok(());
        }
        let is_linked =
            || (self.node.dirs.files.join(path).symlink_metadata()).is_ok_and(|it| it.nlink() > 1);
        let is_full = || {
            self.local
                .totals()
                .is_ok_and(|(count, _)| count >= MAX_FILE_COUNT)
        };
        let error = match request.create {
            _ if !self.writer().may_write() => Error::ReadOnly,
            true if is_full() => Error::TooMany,
            false if is_linked() => Error::Linked,
            _ => return Ok(()),
        };
        Err(refuse(path, &error))
    }

    /// Stores a file that a program has finished.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn finished(&self, file: &KnownFile, how: Finish) -> Result<(), Errno> {
        let mut state = self.state.lock();
        (self.progress).wait_while_for(
            &mut state,
            |it| it.is_starting && !it.is_stopping,
            START_PATIENCE,
        );
        drop(state);
        while let Some(path) = file.path().filter(|path| self.watches(path)) {
            let _claim = self.claims.one(&path);
            if file.path().as_ref() != Some(&path) {
                continue; // it was renamed meanwhile
            }
            let is_released = how == Finish::Released;
            if is_released && self.state.lock().is_unstored(&path) {
                break; // the close has failed
            }
            let reading = if is_released {
                Reading::IfStamped
            } else {
                Reading::Always
            };
            let stored = self
                .writer()
                .record(&path, reading, file.backing().as_deref());
            let synced = stored.and_then(|()| match how {
                Finish::Synced => self
                    .store
                    .sync_files_log()
                    .map_err(|error| disk_error(&error)),
                _ => Ok(()),
            });
            return synced.map_err(|error| self.failed(&[&path], &error));
        }
        Ok(())
    }

    /// Runs a change of names or attributes, and stores it.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn changing(
        &self,
        change: &Change<'_>,
        act: &mut dyn FnMut() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let (first, second) = match *change {
            Change::Rename(from, to) | Change::Exchange(from, to) => (from, Some(to)),
            Change::Make(path)
            | Change::Remove(path)
            | Change::Attributes(path)
            | Change::Resize(path) => (path, None),
        };
        let is_concerned = match second {
            Some(to) => self.moves_files(first, to) || self.moves_files(to, first),
            None => self.concerns(change, first),
        };
        if !is_concerned {
            return act();
        }
        if !self.writer().may_write() {
            return Err(refuse(first, &Error::ReadOnly));
        }
        let _claim = second.map_or_else(
            || self.claims.one(first),
            |to| self.claims.trees([first, to]),
        );
        act()?;
        let paths = Vec::from_iter([first].into_iter().chain(second));
        if self.state.lock().is_starting {
            // The scribe may need the directory that the kernel holds for this request.
            self.leave_to_upkeep(&paths, "the node is starting", false);
            return Ok(());
        }
        self.record_change(change)
            .map_err(|error| self.failed(&paths, &error))
    }

    fn is_known(&self, path: &Path) -> bool {
        !self.is_companion(path) && self.local.get(path).is_ok_and(|had| had.is_some())
    }

    fn concerns(&self, change: &Change<'_>, path: &Path) -> bool {
        let is_special = || {
            self.tree
                .look(path)
                .is_ok_and(|real| real.is_some_and(|it| !it.is_ordinary()))
        };
        match change {
            Change::Make(_) => self.watches(path),
            Change::Remove(_) => self.is_known(path) || self.watches(path) && !is_special(),
            // The close stores these.
            _ if self.is_being_written(path) => false,
            _ => {
                !self.is_database(path)
                    && (self.is_known(path) || self.watches(path) && !is_special())
            }
        }
    }

    /// Returns whether a replicated file loses or gets its name if one path becomes another.
    fn moves_files(&self, from: &Path, to: &Path) -> bool {
        let Ok(Some(real)) = self.tree.look(from) else {
            return false;
        };
        let mut is_found = self.is_known(from)
            || real.is_ordinary()
                && !self.is_database(from)
                && (self.watches(from) || self.watches(to));
        if real.is_dir() && !is_found {
            let walked = self.tree.walk(from, &mut |path| {
                is_found |= path
                    .strip_prefix(from)
                    .is_ok_and(|rest| self.watches(&to.join(rest)));
                Ok(!is_found)
            });
            is_found |= walked.is_err();
        }
        is_found
    }

    fn record_change(&self, change: &Change<'_>) -> Result<()> {
        let writer = self.writer();
        let tree = |root, reading| {
            writer.record_tree(root, &mut |path| match self.is_being_written(path) {
                true => Ok(()),
                false => writer.record(path, reading, None),
            })
        };
        match *change {
            Change::Make(path) | Change::Remove(path) | Change::Resize(path) => {
                writer.record(path, Reading::Always, None)
            }
            Change::Attributes(path) => writer.record(path, Reading::IfResized, None),
            // Two names of one file stay as they are (rename(2)).
            Change::Rename(from, _) if self.tree.look(from)?.is_some() => Ok(()),
            Change::Rename(from, to) if self.watches(to) && writer.rename(from, to)? => {
                tree(to, Reading::IfStamped)
            }
            Change::Rename(from, to) | Change::Exchange(from, to) => {
                tree(to, Reading::Always)?;
                tree(from, Reading::Always)
            }
        }
    }

    /// Handles a change that the real files have and the table lacks (INV-FILES-1).
    fn failed(&self, paths: &[&Path], error: &Error) -> Errno {
        // Many programs ignore the result of a close.
        if self.node.gates().is_any_on() {
            *self.node.role.uncaptured_at.lock() = Some(Instant::now());
        }
        let why = error.to_string();
        if is_news("store a file", &why) {
            tracing::error!(file = %paths[0].display(), error = why, "cannot replicate a change, so the program gets an error");
        }
        self.leave_to_upkeep(paths, &why, true);
        to_errno(error)
    }

    pub(crate) fn leave_to_upkeep(&self, paths: &[&Path], why: &str, has_failed: bool) {
        let mut state = self.state.lock();
        for path in paths {
            let unstored = Unstored {
                why: why.to_owned(),
                has_failed,
            };
            state.unstored.insert(path.to_path_buf(), unstored);
        }
        state.has_chores = true;
        self.upkeep.notify_one();
    }
}

fn refuse(path: &Path, error: &Error) -> Errno {
    if is_news("refuse a file", &error.to_string()) {
        tracing::warn!(file = %path.display(), "refused a write: {error}");
    }
    to_errno(error)
}
