//! File locks of programs: `flock`, and both kinds of record locks. They count on one node, so only
//! the primary grants an exclusive one.
//!
//! A lock belongs to an inode, and another node's version of a file is a new inode. So the placer
//! puts that version off while a program here has locked the file, or may be about to
//! (INV-FILES-12). Two nodes can still hold one file's lock: the kernel grants record locks by
//! itself, a lock outlasts a change of the primary, and some programs ignore a refusal. This module
//! finds the updates that they lose without a visible conflict, so that the other version goes to
//! `lost-files` (INV-FILES-9):
//!
//! | a program here | while another node |
//! |---|---|
//! | changes a file that it can read, appends, or writes under a lock | stores the same bytes |
//! | reads a file under a lock, and later overwrites it | stores a version in between |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_base::status_field;
use litefs_fuse::{KnownFile, OpenRequest, Opener};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::Files;
use crate::error::{Error, Result};
use litefs_base::ListedLock;

/// A program that has opened a file for writing gets so long to lock it.
const LOCKING_TIME: Duration = Duration::from_secs(1);
/// A write counts as built on a read for so long. A server may hold some lock all its life.
const UPDATE_TIME: Duration = Duration::from_secs(60);
/// `status` names a file whose new version has waited for so long.
const SILENT_TIME: Duration = Duration::from_secs(10);
/// A list of [`Notes`] with so many paths is emptied.
const MAX_NOTED_COUNT: usize = 4096;

/// A node's notes on file locks, and on the calls under them.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// Files that were found locked. Each later open may be followed by a lock.
    locked: BTreeSet<PathBuf>,
    /// Files whose new version waits, each with the beginning of that.
    pub(crate) put_off: BTreeMap<PathBuf, Instant>,
    /// Open files whose next version may build on the last.
    pub(crate) updated: BTreeSet<PathBuf>,
    /// Files that another node has changed since a program here read them, and when it did.
    unread: BTreeMap<PathBuf, Instant>,
    /// Files that were open, and not locked, when another node's version took their names.
    replaced: Vec<(PathBuf, KnownFile)>,
}

/// The locks of one node's programs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Locks<'a>(pub(crate) &'a Files);

impl Locks<'_> {
    fn file(self, path: &Path) -> Option<KnownFile> {
        self.0.kernel()?.file(path)
    }

    /// Returns whether a file has to keep its inode. A lock is looked for only where one was found.
    pub(crate) fn is_kept(self, path: &Path) -> bool {
        let Some(file) = self.file(path) else {
            return false;
        };
        let is_known = self.0.state.lock().own.locks.locked.contains(path);
        // A mere reader, such as `tail -f`, must not keep a file old.
        let may_lock = |opener: &Opener| match is_known {
            true => opener.is_writer || opener.at.elapsed() < LOCKING_TIME,
            false => opener.is_writer && opener.at.elapsed() < LOCKING_TIME,
        };
        file.openers().iter().any(may_lock) || is_known && self.is_any_locked(&[file])
    }

    /// Prepares for another node's version of a file.
    ///
    /// # Errors
    /// [`Error::Locked`], if that version has to wait.
    pub(crate) fn make_way(self, path: &Path) -> Result<()> {
        let Some(file) = self.file(path) else {
            return Ok(());
        };
        let is_known = self.0.state.lock().own.locks.locked.contains(path);
        if !is_known && self.is_any_locked(std::slice::from_ref(&file)) {
            let locked = &mut self.0.state.lock().own.locks.locked;
            if locked.len() >= MAX_NOTED_COUNT {
                locked.clear();
            }
            locked.insert(path.to_owned());
        }
        if self.is_kept(path) {
            return Err(Error::Locked);
        }
        if let Some(at) = file.read_at() {
            let unread = &mut self.0.state.lock().own.locks.unread;
            if unread.len() >= MAX_NOTED_COUNT {
                unread.clear();
            }
            unread.insert(path.to_owned(), at);
        }
        if !file.openers().is_empty() {
            self.replaced();
            (self.0.state.lock().own.locks.replaced).push((path.to_owned(), file));
        }
        Ok(())
    }

    /// Runs `replace`, unless a program has opened a file with locks since `make_way`.
    pub(crate) fn unless_opened(
        self,
        path: &Path,
        replace: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_known = self.0.state.lock().own.locks.locked.contains(path);
        match self.file(path).filter(|_| is_known) {
            Some(file) if file.openers().is_empty() => {
                file.unless_open(replace).ok_or(Error::Locked)?
            }
            // A file that has its second name in `lost-files` cannot stay: it would be read-only.
            Some(_) if self.is_kept(path) && self.0.tree.linked(path).is_none() => {
                Err(Error::Locked)
            }
            _ => replace(),
        }
    }

    /// Notes what an open for writing may do to a file. The caller has claimed the path.
    pub(crate) fn note_open(self, request: &OpenRequest<'_>) -> Result<()> {
        let (path, flags) = (request.path, request.flags);
        if flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY {
            return self.keep_unread(path, request.caller.pid);
        }
        // The kernel shows these two flags only for a new file (`fuse_send_open` in
        // fs/fuse/file.c).
        if request.writable && flags & (libc::O_TRUNC | libc::O_EXCL) == 0 {
            let updated = &mut self.0.state.lock().own.locks.updated;
            if updated.len() >= MAX_NOTED_COUNT {
                updated.clear();
            }
            updated.insert(path.to_owned());
        }
        Ok(())
    }

    /// Notes that a file is truncated or replaced. Without a lock, that begins a copy, as `O_TRUNC`
    /// does.
    pub(crate) fn note_rewrite(self, path: &Path) {
        let is_noted = self.0.state.lock().own.locks.updated.contains(path);
        if is_noted && !self.is_any_locked(&self.open_files()) {
            self.0.state.lock().own.locks.updated.remove(path);
        }
    }

    /// Returns whether a file that is being closed may have been computed from its last version.
    pub(crate) fn is_update(self, path: &Path) -> bool {
        let is_noted = self.0.state.lock().own.locks.updated.contains(path);
        is_noted || self.is_any_locked(&self.open_files())
    }

    /// Copies a file that a thread is about to overwrite, if its program has read only an older
    /// version under a lock. The caller has claimed the path.
    pub(crate) fn keep_unread(self, path: &Path, thread: u32) -> Result<()> {
        let files = self.0;
        let read_at = files.state.lock().own.locks.unread.get(path).copied();
        let Some(read_at) = read_at.filter(|at| at.elapsed() < UPDATE_TIME) else {
            return Ok(());
        };
        let real = (files.tree.look(path)?).filter(|it| it.kind().is_file() && it.len > 0);
        let is_read = (self.file(path)).is_some_and(|it| it.read_at() > Some(read_at));
        if let Some(real) = real.filter(|_| !is_read && self.holds_lock(thread, read_at)) {
            let mut theirs = files.tree.existing(path)?.open()?;
            let mut kept = std::fs::File::create_new(files.place_for_loser(path, real.len)?)?;
            std::io::copy(&mut theirs, &mut kept)?;
            files.tree.sync()?;
        }
        files.state.lock().own.locks.unread.remove(path);
        Ok(())
    }

    /// Returns whether a thread's process, or a parent such as flock(1), has locked a file that it
    /// opened before a moment.
    fn holds_lock(self, thread: u32, since: Instant) -> bool {
        let first = status_field::<u32>(thread, "Tgid");
        let family = Vec::from_iter(std::iter::successors(first, |it| {
            status_field::<u32>(*it, "PPid")
        }));
        let is_theirs = |opener: &Opener| {
            opener.at <= since
                && status_field::<u32>(opener.thread, "Tgid").is_some_and(|it| family.contains(&it))
        };
        let mut open = self.open_files();
        open.retain(|file| file.openers().iter().any(is_theirs));
        self.is_any_locked(&open)
    }

    /// Returns the files for which a lock does not do what it would on one machine, with the cause.
    pub(crate) fn faults(self) -> Vec<(PathBuf, String)> {
        let state = self.0.state.lock();
        let waiting = (state.own.locks.put_off.iter()).filter(|it| it.1.elapsed() >= SILENT_TIME);
        let mut all = Vec::from_iter(waiting.map(|it| (it.0.clone(), Error::Locked.to_string())));
        drop(state);
        let (paths, files): (Vec<_>, Vec<_>) = self.replaced().into_iter().unzip();
        if self.is_any_locked(&files) {
            let why = "a program has locked a version that another node had replaced, so its lock \
                       does not exclude later opens: have it open the file again";
            let locked = (paths.into_iter().zip(files))
                .filter(|(_, file)| self.is_any_locked(std::slice::from_ref(file)));
            all.extend(locked.map(|(path, _)| (path, why.to_owned())));
        }
        all
    }

    /// Returns the replaced files that are still open, and forgets the closed ones.
    fn replaced(self) -> Vec<(PathBuf, KnownFile)> {
        let all = self.0.state.lock().own.locks.replaced.clone();
        let (mut open, closed): (Vec<_>, Vec<_>) =
            (all.into_iter()).partition(|(_, file)| !file.openers().is_empty());
        let is_closed = |file: &KnownFile| closed.iter().any(|it| it.1.is(file));
        (self.0.state.lock().own.locks.replaced).retain(|(_, file)| !is_closed(file));
        open.retain(|(_, file)| file.path().is_none());
        open
    }

    /// Returns the replicated files that programs have open.
    fn open_files(self) -> Vec<KnownFile> {
        let mut all = (self.0.kernel().map(|it| it.open_files())).unwrap_or_default();
        all.retain(|file| file.path().is_some_and(|path| self.0.watches(&path)));
        all
    }

    /// Searches the mount's locks and the kernel's.
    fn is_any_locked(self, files: &[KnownFile]) -> bool {
        let openers = Vec::from_iter(files.iter().flat_map(KnownFile::openers));
        let Some(kernel) = self.0.kernel().filter(|_| !openers.is_empty()) else {
            return false;
        };
        if files.iter().any(|file| kernel.serves_lock_on(file)) {
            return true;
        }
        // With this flag the kernel sends no request (`fuse_update_get_attr` in fs/fuse/dir.c).
        let (mount, how) = (&self.0.node.dirs.real_mount, AtFlags::STATX_DONT_SYNC);
        let dev = statx(CWD, mount, how, StatxFlags::empty())
            .map(|it| makedev(it.stx_dev_major, it.stx_dev_minor));
        let is_ours = |lock: &ListedLock| {
            Ok(lock.dev) == dev && files.iter().any(|file| file.ino() == lock.ino)
        };
        let processes = (openers.iter()).filter_map(|it| status_field::<u32>(it.thread, "Tgid"));
        ListedLock::all().iter().any(is_ours)
            || (BTreeSet::from_iter(processes).into_iter())
                .any(|pid| ListedLock::of_process(pid).iter().any(is_ours))
    }
}
