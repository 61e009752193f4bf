//! Answers the mount's calls about ordinary files, which excludes databases and their companions.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_fuse::{Caller, Change, Errno, Finish, KnownFile, OpenRequest};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use crate::error::{Error, Result};
use crate::naming::{Call, paths_of};
use crate::record::Reading;
use crate::room::{ROOM_PATIENCE, pause_for_room};
use crate::state::Unstored;
use crate::writing::{Author, Writer, disk_error};
use crate::{Files, MAX_FILE_COUNT};
use litefs_base::complaint::is_news;
use litefs_db::{Db, PlacedFiles as _};

/// How long a close waits for a node that has just started, or for the end of a database.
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
        Writer::new(self, Author::Program)
    }

    fn is_companion(&self, path: &Path) -> bool {
        let main = path.to_str().and_then(main_of);
        main.is_some_and(|main| {
            self.store.get(main).is_some()
                || self.database_lens(main.as_ref()).is_some()
                    && !self.store.is_left_to_files(main.as_ref())
        })
    }

    /// Returns how long a file would be as a whole database, and how long it is.
    fn database_lens(&self, path: &Path) -> Option<(u64, u64)> {
        // Not as programs see it: a hook of the file itself must not read it through the mount.
        let file = litefs_base::files::open_regular(&self.node.dirs.files.join(path)).ok()?;
        let mut head = [0; DB_HEADER_LEN];
        file.read_exact_at(&mut head, 0).ok()?;
        let (header, len) = (DbHeader::parse(&head)?, file.metadata().ok()?.len());
        let page_count = header.page_count_in_header.unwrap_or(1);
        Some((
            u64::from(page_count) * u64::from(header.page_size.get()),
            len,
        ))
    }

    /// Returns whether the store takes a file for a database. An upload can be a part of one.
    pub(crate) fn is_for_store(&self, path: &Path) -> bool {
        path.to_str().and_then(main_of).is_none()
            && (self.database_lens(path)).is_some_and(|(whole, len)| len >= whole)
            && !self.store.is_left_to_files(path)
    }

    /// Returns whether a file is replicated, and does not begin like a database.
    #[must_use]
    pub fn has_other_contents(&self, path: &Path) -> bool {
        self.covers(path) && self.database_lens(path).is_none() && self.has_placed(path)
    }

    /// Returns whether a replicated file is to become a database if SQLite uses it.
    #[must_use]
    pub fn could_be_database(&self, path: &Path) -> bool {
        let is_whole = |(whole, len)| len >= whole;
        self.covers(path)
            && self.database_lens(path).is_some_and(is_whole)
            && !self.store.is_hard_linked(path)
            && (path.to_str().and_then(|it| it.parse().ok()))
                .is_some_and(|name| self.settings.follows.matches(&name))
    }

    /// Returns whether a path is a database or its companion. An empty file that SQLite has opened
    /// counts as one.
    pub(crate) fn is_database(&self, path: &Path) -> bool {
        let is_empty = || {
            (self.node.dirs.files.join(path).symlink_metadata())
                .is_ok_and(|it| it.is_file() && it.len() == 0)
        };
        let is_known =
            |db: Arc<Db>| db.published().page_count > 0 || db.pos().txid.0 == 0 && is_empty();
        let is_handed_over = self.state.lock().work.handed_over.contains(path);
        self.store.at(path).is_some_and(is_known)
            || is_handed_over && self.is_for_store(path)
            || self.is_companion(path)
            || self.store.has_broken()
                && path
                    .to_str()
                    .is_some_and(|it| self.store.why_broken(it).is_some())
    }

    /// Returns whether a file could be replicated, under this name or after a rename.
    #[must_use]
    pub fn may_watch(&self, path: &Path) -> bool {
        let has_no_pages = (self.store.at(path)).is_none_or(|db| db.published().page_count == 0);
        !self.is_companion(path) && (has_no_pages || self.is_overwritten(path))
    }

    /// Returns whether a path is that of a replicated ordinary file, or may become that.
    #[must_use]
    pub fn watches(&self, path: &Path) -> bool {
        self.may_watch(path)
            && self.covers(path)
            && (!self.is_database(path) || self.is_overwritten(path))
    }

    fn is_overwritten(&self, path: &Path) -> bool {
        self.state.lock().own.overwritten.contains(path)
    }

    fn note_overwrite(&self, path: &Path) {
        let has_pages = |db: Arc<Db>| db.published().page_count > 0 && db.is_writable();
        if self.store.at(path).is_some_and(has_pages) && self.covers(path) {
            self.state.lock().own.overwritten.insert(path.to_owned());
        }
    }

    /// Fails while the store has a database whose place an ordinary file has taken.
    pub(crate) fn end_overwrite(&self, path: &Path) -> Result<()> {
        if self.is_overwritten(path) {
            let has_bytes = self.tree.look(path)?.is_some_and(|it| it.len > 0);
            if has_bytes && self.is_database(path) && self.database_lens(path).is_none() {
                return Err(Error::InPlaceOfDatabase);
            }
            self.state.lock().own.overwritten.remove(path);
        }
        Ok(())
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
            caller.pid != 0 && caller.pid == self.sql_helper_pid.load(Ordering::Acquire)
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
        // SQLite always opens for reading too.
        if request.flags & libc::O_ACCMODE == libc::O_WRONLY {
            self.note_overwrite(path);
        }
        if !request.writable || !self.watches(path) {
            return Ok(());
        }
        let is_full = || {
            self.local
                .totals()
                .is_ok_and(|(count, _)| count >= MAX_FILE_COUNT)
        };
        let error = match request.create {
            _ if !self.writer().may_write() => Error::ReadOnly,
            // No program ignores the failure of an open.
            _ if !self.node.is_primary() && self.awaits_primary() => Error::NoPrimary,
            true if is_full() => Error::TooMany,

            _ => return Ok(()),
        };
        Err(refuse(path, &error))
    }

    /// Returns whether a change has failed for lack of a primary, and still does. The maintenance
    /// does not try a file again while it is open, so such a file says nothing.
    fn awaits_primary(&self) -> bool {
        let state = self.state.lock();
        let failed =
            (state.faults.unstored.iter()).filter(|(_, it)| it.has_failed && it.lacks_primary);
        let paths = Vec::from_iter(failed.map(|(path, _)| path.clone()));
        drop(state);
        paths.iter().any(|path| !self.is_being_written(path))
    }

    /// Stores a file that a program has finished.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn finished(&self, file: &KnownFile, how: Finish) -> Result<(), Errno> {
        let opened_at = file.openers().iter().map(|opener| opener.at).max();
        let _call = opened_at.map(|time| self.closes.begin(time));
        self.wait_for_start();
        // The store gives such a database up after some seconds (`db::primary::stand_in`).
        let until = Instant::now() + START_PATIENCE;
        while file
            .path()
            .is_some_and(|path| self.end_overwrite(&path).is_err())
            && Instant::now() < until
        {
            #[expect(clippy::disallowed_methods, reason = "this state has no signal")]
            std::thread::sleep(Duration::from_millis(50));
        }
        let writer = Writer::new(self, Author::Close);
        let name = || {
            self.name_of(file)
                .map_err(|error| to_errno(&self.complain(Path::new(""), error)))
        };
        while let Some(path) = name()?.filter(|path| self.watches(path)) {
            let claim = self.claims.one(&path);
            if file.path().as_ref() != Some(&path) {
                continue; // it was renamed meanwhile
            }
            let is_released = matches!(how, Finish::Released | Finish::Unmapped);
            if is_released && self.state.lock().has_failed(&path) {
                break; // the close has failed
            }
            // A mapping cannot change the length, but the next writer may have done so.
            let has_same_len = || {
                let both = self.local.get(&path).ok()?.zip(self.tree.look(&path).ok()?);
                both.map(|(had, real)| had.attributes.len == real.len)
            };
            if how == Finish::Unmapped && has_same_len() == Some(false) {
                break;
            }
            let reading = if is_released {
                Reading::IfStamped
            } else {
                Reading::Always
            };
            let stored = (file.write_refused().map_err(Error::from))
                .and_then(|()| writer.record(&path, reading, file.backing().as_deref()));
            // Its program may ignore an error, and commit the row.
            if stored
                .as_ref()
                .is_err_and(|it| it.lacks_room() && !it.is_refusal())
                && !is_released
                && writer.began.elapsed() < ROOM_PATIENCE
                && self.check_is_running().is_ok()
            {
                drop(claim);
                pause_for_room();
                continue;
            }
            let synced = stored.and_then(|()| match how {
                Finish::Synced => self
                    .store
                    .sync_files_log()
                    .map_err(|error| disk_error(&error)),
                _ => Ok(()),
            });
            let is_last = how != Finish::Synced && file.writer_count() <= usize::from(!is_released);
            if is_last {
                self.state.lock().own.locks.updated.remove(&path);
                self.note_rewrite(&path);
                crate::unclosed::note(self, &path, false);
            }
            let is_new =
                (is_last || synced.is_ok()) && self.state.lock().own.open.created.remove(&path);
            // A refusal must not delete the only copy of what the file had before this open.
            let is_only_copy =
                || !is_new && (!self.is_known(&path) || self.state.lock().is_unstored(&path));
            let error = match synced {
                Ok(()) => break,
                Err(error) if error.is_refusal() && is_last && is_only_copy() => {
                    self.failed(writer, &[&path], error)
                }
                Err(error) if error.is_refusal() && is_last => {
                    self.take_back(writer, &path, claim)
                        .map_err(|it| to_errno(&self.failed(writer, &[&path], it)))?;
                    self.complain(&path, error)
                }
                // The last close decides.
                Err(error) if error.is_refusal() => self.complain(&path, error),
                Err(error @ Error::Displaced) => {
                    self.follow_table_at(&path);
                    self.complain(&path, error)
                }
                Err(error) => self.failed(writer, &[&path], error),
            };
            return Err(to_errno(&error));
        }
        Ok(())
    }

    /// Returns whether a change touches replicated files.
    pub fn is_concerned(&self, change: &Change<'_>) -> bool {
        self.concerns(change, paths_of(change)[0])
    }

    /// Deletes a version that was refused, and puts the table's in its place.
    fn take_back(
        &self,
        writer: Writer<'_>,
        path: &Path,
        claim: crate::claims::Claim<'_>,
    ) -> Result<()> {
        let (kernel, spot) = (
            self.kernel().ok_or(Error::Stopping)?,
            self.tree.existing(path)?,
        );
        let open = spot
            .open_to_write()
            .ok()
            .filter(|_| self.tree.linked(path).is_none());
        kernel.replacing(path, || spot.remove(false))?;
        // The kernel releases the file after the close, and the old version needs its room now.
        open.map(|it| it.set_len(0)).transpose()?;
        self.local.note(path, None)?;
        writer.release(path);
        drop(claim);
        if self.catch_up(&[path.to_owned()]).is_err() {
            self.follow_table_at(path);
        }
        kernel.name(path);
        Ok(())
    }

    /// Runs an open for writing or a change of names or attributes, as the table decides.
    ///
    /// # Errors
    /// The errno for the program.
    pub fn changing(
        &self,
        change: &Change<'_>,
        caller: Caller,
        act: &mut dyn FnMut() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let paths @ [first, second] = paths_of(change);
        if !self.concerns(change, first) {
            return act();
        }
        let writer = self.writer();
        let _call = matches!(change, Change::Open(..)).then(|| self.opens.begin(writer.began));
        if !writer.may_write() {
            if matches!(change, Change::Remove(_) | Change::Rename(..)) {
                self.state.lock().own.halves.forget(first);
            }
            return Err(refuse(first, &Error::ReadOnly));
        }
        if paths.iter().all(|path| path.iter().count() > 1) {
            self.wait_for_start();
        }
        if self.state.lock().is_starting || self.patterns().is_none() {
            // The SQL helper may need the directory that the kernel holds for this request.
            let _claim = self.claims.trees(paths);
            act()?;
            match change {
                Change::Open(request, _) if request.writable => return Ok(()),
                Change::Rename(..) | Change::Exchange(..) => self.note_rename(first, second),
                _ => {}
            }
            self.leave_to_maintenance(&paths, "the node is starting");
            return Ok(());
        }
        crate::inheritance::take(self);
        let act = &mut || act().map_err(|it| std::io::Error::from_raw_os_error(it.code()).into());
        let done = match change {
            Change::Open(request, mode) => writer
                .open(request, *mode, act)
                .map(|()| self.store_if_unwritable(request)),
            _ => Call::run(writer, change, caller.pid, act),
        };
        done.map_err(|error| match error {
            Error::Io(_) => to_errno(&error),
            Error::InDoubt(_) => to_errno(&self.complain(second, error)),
            _ => refuse(second, &error),
        })
    }

    /// Stores a file that an open for reading has created. No close reports it.
    fn store_if_unwritable(&self, request: &OpenRequest<'_>) {
        if !request.writable {
            let _claim = self.claims.one(request.path);
            if let Err(error) = self.writer().record(request.path, Reading::IfStamped, None) {
                self.failed(self.writer(), &[request.path], error);
            }
        }
    }

    pub(crate) fn note_rename(&self, from: &Path, to: &Path) {
        self.note_overwrite(to);
        self.state.lock().follow_rename(from, to);
    }

    fn wait_for_start(&self) {
        let is_starting = |it: &mut crate::state::State| it.is_starting && !it.is_stopping;
        (self.progress).wait_while_for(&mut self.state.lock(), is_starting, START_PATIENCE);
    }

    /// Returns whether the table has a file as it is, as far as its length and its time show.
    pub(crate) fn is_stored(&self, from: &Path, to: &Path) -> Result<bool> {
        let both = self.local.get(from)?.zip(self.tree.look(to)?);
        // Without passthrough the first writes may still be in the kernel.
        Ok(both.is_some_and(|(had, real)| real.len > 0 && had.attributes.has_stamp_of(&real)))
    }

    /// Refuses a second name through which a write would not be replicated.
    ///
    /// # Errors
    /// The errno for a link to another file system, after which programs copy the file.
    pub fn may_link(&self, from: &Path, to: &Path) -> Result<(), Errno> {
        match self.watches(from) && !self.watches(to) {
            true => Err(Errno::EXDEV),
            false => Ok(()),
        }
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
            Change::Make(_) | Change::Open(..) => self.watches(path),
            Change::Link(_, to) => self.watches(to),
            Change::Rename(_, to) | Change::Exchange(_, to) => {
                self.moves_files(path, to) || self.moves_files(to, path)
            }
            Change::Remove(_) => self.is_known(path) || self.watches(path) && !is_special(),
            Change::Attributes(_, it)
                if (it.mode || it.uid || it.gid) && self.is_being_written(path) =>
            {
                self.watches(path) && self.is_known(path) && self.writer().may_write()
            }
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

    /// Reports a failure that the program may ignore, as many do for a close (INV-FILES-1).
    fn complain(&self, path: &Path, error: Error) -> Error {
        if self.node.gates().is_any_on() {
            *self.node.role.uncaptured_at.lock() = Some(Instant::now());
        }
        if is_news("store a file", &error.to_string()) {
            tracing::error!(file = %path.display(), %error, "cannot replicate a change, so the program gets an error");
        }
        error
    }

    /// Handles a change that the real files have and the table lacks. The maintenance tries it
    /// again.
    pub(crate) fn failed(&self, writer: Writer<'_>, paths: &[&Path], error: Error) -> Error {
        let unstored = Unstored {
            why: error.to_string(),
            has_failed: true,
            lacks_primary: matches!(error, Error::NoPrimary),
            since: writer.began,
        };
        self.note_unstored(paths, &unstored);
        if is_news("store a file later", &unstored.why) {
            tracing::warn!(file = %paths[0].display(), "the outcome of a change is unknown: this node has it, and keeps trying to send it");
        }
        self.complain(paths[0], error)
    }

    pub(crate) fn leave_to_maintenance(&self, paths: &[&Path], why: &str) {
        self.note_unstored(paths, &Unstored::new(why));
    }

    fn note_unstored(&self, paths: &[&Path], unstored: &Unstored) {
        let mut state = self.state.lock();
        for path in paths {
            state.note_unstored(path, unstored.clone());
        }
        state.work.has_chores = true;
        self.maintenance.notify_one();
    }
}

fn refuse(path: &Path, error: &Error) -> Errno {
    if is_news("refuse a file", &error.to_string()) {
        tracing::warn!(file = %path.display(), "refused a write: {error}");
    }
    to_errno(error)
}
