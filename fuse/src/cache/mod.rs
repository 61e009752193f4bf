//! The kernel's writeback cache, which serves files where there is no passthrough (adr/0014).
//!
//! A program's `write` only changes the kernel's page cache. The backing file follows at a sync, at
//! a close, and otherwise within [`maintenance::WRITE_BACK_EVERY`]. The kernel also keeps the
//! length and the times of each file, and ignores those of the backing file (`fuse_get_cache_mask`
//! in fs/fuse/inode.c). The daemon therefore *follows* such a file: it keeps a descriptor of its
//! own in the mount.
//!
//! ```text
//!                 a program asks to write (mirror::write_leases)
//! Backed ─────────────────────────────────────────────────────────▶ Written
//!        ◀───────────────────────────────────────────────────────
//!                 the daemon takes the file over, or programs empty or close it
//! ```
//!
//! | state | the newest bytes are | [`Current`] reads | after a kill |
//! |---|---|---|---|
//! | `Backed` | in the backing file | the backing file | nothing is to do |
//! | `Written` | in the cache | through the mount | the guard saves the cache ([`drain`], [`rescue`]) |
//! | `Mapped` | in the cache, by shared memory | through the mount | the bytes do not matter |
//!
//! - INV-CACHE-1: a `write` succeeds only while its file is `Written`.
//! - INV-CACHE-2: before the daemon writes a backing file, it has the cache written back.
//!   Afterwards it makes the kernel forget the pages, and sets the kernel's length and time.
//! - INV-CACHE-3: a read through the mount needs no thread that waits for the volume. Calls that
//!   need the kernel's lock of an inode run on a thread of their own, and their callers give up
//!   after a time. A request whose hook waits for the caller may hold that lock.
//! - INV-CACHE-4: a file that is emptied becomes `Backed`. The kernel drops the old length and
//!   pages only once the program that asked runs again (`fuse_do_setattr` in fs/fuse/dir.c).

pub(crate) mod backlog;
mod current;
pub(crate) mod drain;
pub(crate) mod holder;
pub(crate) mod intent;
mod maintenance;
mod pipe_lock;
pub(crate) mod rescue;
mod show;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, Timespec, Timestamps, UTIME_OMIT};

use self::current::OwnFile;
pub use self::current::{Current, CurrentMetadata};
pub(crate) use self::show::Change;
use crate::inode::Node;
use crate::notify::Kernel;

/// How long programs may write a file without asking again. They can go on for this long after the
/// daemon has died.
pub(crate) const LEASE: Duration = Duration::from_millis(50);
/// A caller waits in steps, so that a process that was stopped does not give up when it continues.
const WAIT_STEP: Duration = Duration::from_millis(100);
const WAIT_STEP_COUNT: u32 = 50;

/// The files of one mount that the daemon follows.
#[derive(Debug)]
pub(crate) struct Cache {
    mount_point: PathBuf,
    kernel: Kernel,
    /// By inode number. A leaf lock.
    followed: Mutex<HashMap<u64, Arc<Node>>>,
    /// Threads whose requests come from this module. A leaf lock.
    own_threads: Mutex<HashSet<u32>>,
    /// The mount is about to end, and programs get no more leases.
    is_closed: AtomicBool,
    jobs: mpsc::Sender<maintenance::Job>,
}

/// The part of a node that this module owns.
#[derive(Debug, Default)]
pub(crate) struct Cached {
    /// Held while the kernel's length is set, and while a lease is granted. Before `followed`.
    pub(crate) changing: Mutex<()>,
    /// Never held while the mount is used.
    followed: Mutex<Option<Followed>>,
    pub(crate) backlog: backlog::Backlog,
    /// Counts the calls of [`Cache::end_lease`].
    pub(crate) ended_count: AtomicU64,
}

#[derive(Debug)]
struct Followed {
    own: Arc<OwnFile>,
    state: State,
    /// When a program or the daemon last had a use for the file.
    used_at: Instant,
}

#[derive(Debug)]
enum State {
    Backed,
    Written(Written),
    Mapped(#[expect(dead_code, reason = "held for its drop")] current::Listed),
}

#[derive(Debug)]
struct Written {
    listed: current::Listed,
    backing: Arc<File>,
    /// Whether an answer about the file's attributes renews the lease.
    is_leased: bool,
    /// The end of the last lease, unless everything since has been written back.
    dirty_until: Option<Instant>,
}

impl Cache {
    /// Starts the thread that closes files and writes them back. It ends with the cache.
    pub(crate) fn start(mount_point: &Path, kernel: Kernel) -> io::Result<Arc<Cache>> {
        let (jobs, queue) = mpsc::channel();
        let cache = Arc::new(Cache {
            mount_point: std::path::absolute(mount_point)?,
            kernel,
            followed: Mutex::default(),
            own_threads: Mutex::default(),
            is_closed: AtomicBool::new(false),
            jobs,
        });
        maintenance::start(Arc::downgrade(&cache), queue)?;
        Ok(cache)
    }

    /// Returns whether a request comes from this module.
    pub(crate) fn is_own(&self, thread: u32) -> bool {
        self.own_threads.lock().contains(&thread)
    }

    /// Returns `false` once the mount is about to end.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire)
    }

    fn as_own<T>(&self, call: impl FnOnce() -> T) -> T {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        self.own_threads.lock().insert(thread.cast_unsigned());
        let result = call();
        self.own_threads.lock().remove(&thread.cast_unsigned());
        result
    }

    /// Returns the daemon's descriptor of a file. To open it may wait for the file's directory.
    fn follow(&self, node: &Arc<Node>) -> io::Result<Arc<OwnFile>> {
        if let Some(followed) = &mut *node.cached.followed.lock() {
            followed.used_at = Instant::now();
            return Ok(followed.own.clone());
        }
        let file = self.as_own(|| self.open(node))?;
        let opened = Arc::new(OwnFile::new(file, self.jobs.clone()));
        let mut followed = node.cached.followed.lock();
        let followed = followed.get_or_insert_with(|| Followed {
            own: opened,
            state: State::Backed,
            used_at: Instant::now(),
        });
        let mut all = self.followed.lock();
        if all.is_empty() {
            let _ = self.jobs.send(maintenance::Job::Wake);
        }
        all.insert(node.ino, node.clone());
        Ok(followed.own.clone())
    }

    /// Opens a file in the mount for reading. Whatever else has taken its name is not opened.
    fn open(&self, node: &Node) -> io::Result<File> {
        let path = node.live_path().ok_or(io::ErrorKind::NotFound)?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = File::from(rustix::fs::open(
            self.mount_point.join(path),
            flags,
            Mode::empty(),
        )?);
        let (file, root) = (known_to_kernel(&found)?, known_root(&self.mount_point)?);
        if (file.stx_ino, file.stx_dev_minor) != (node.ino, root.stx_dev_minor)
            || file.stx_dev_major != root.stx_dev_major
        {
            return Err(io::ErrorKind::NotFound.into());
        }
        File::open(current::path_of(&found))
    }

    /// Makes a file `Written`, and returns whether it was not before. The caller holds `changing`.
    pub(crate) fn begin_writes(&self, node: &Arc<Node>) -> io::Result<bool> {
        if !self.is_open() {
            return Err(io::Error::from_raw_os_error(libc::ENOTCONN));
        }
        let own = self.follow(node)?;
        let (key, backing) = (node.key.zip(node.open_file())).ok_or(io::ErrorKind::NotFound)?;
        let mut followed = node.cached.followed.lock();
        let followed = followed.as_mut().ok_or(io::ErrorKind::NotFound)?;
        if let State::Written(written) = &followed.state {
            written.listed.limit_rescue(u64::MAX);
            return Ok(false);
        }
        followed.state = State::Backed; // ends an earlier listing first
        followed.state = State::Written(Written {
            listed: current::Listed::new(key, node.ino, own, Some(&backing))?,
            backing,
            is_leased: false,
            dirty_until: None,
        });
        Ok(true)
    }

    /// Lets programs write a `Written` file without asking, for a [`LEASE`] at a time. That needs
    /// the [`Cached::ended_count`] from before the volume was asked: a later end still counts.
    pub(crate) fn grant_lease(&self, node: &Node, ended_count: Option<u64>) {
        node.cached.with_written(|written| {
            let now = node.cached.ended_count.load(Ordering::Acquire);
            written.is_leased = ended_count == Some(now);
            written.dirty_until = Some(Instant::now() + LEASE);
        });
    }

    /// Returns whether the kernel may be told to keep a file's attributes for a [`LEASE`].
    pub(crate) fn renew_lease(&self, node: &Node) -> bool {
        let renew = |written: &mut Written| {
            if written.is_leased {
                written.dirty_until = Some(Instant::now() + LEASE);
            }
            written.is_leased
        };
        self.is_open() && node.cached.with_written(renew) == Some(true)
    }

    /// Makes the next write to a file ask first. Does not wait.
    pub(crate) fn end_lease(&self, node: &Node) {
        node.cached.ended_count.fetch_add(1, Ordering::AcqRel);
        (node.cached).with_written(|written| written.is_leased = false);
        self.kernel.forget_attributes(node.ino);
    }

    /// Notes that a backing file is being cut. The guard must not bring back what lay behind `len`.
    pub(crate) fn truncating(&self, node: &Node, len: u64) {
        node.cached.backlog.truncate(len);
        node.cached.with_written(|written| {
            written.is_leased = false;
            written.listed.limit_rescue(len);
        });
    }

    /// Learns that a backing file has been cut to no bytes, so that the cache has nothing newer.
    pub(crate) fn emptied(&self, node: &Node) {
        if node.cached.with_written(|_| ()).is_some() {
            self.take_over(node); // INV-CACHE-4
        }
    }

    /// Makes a file `Mapped`. To open it may wait for the file's directory.
    pub(crate) fn follow_mapped(&self, node: &Arc<Node>) -> io::Result<()> {
        let _changing = node.cached.changing.lock();
        let own = self.follow(node)?;
        if let (Some(followed), Some(key)) = (&mut *node.cached.followed.lock(), node.key)
            && matches!(followed.state, State::Backed)
        {
            followed.state = State::Mapped(current::Listed::new(key, node.ino, own, None)?);
        }
        Ok(())
    }

    /// Makes a file `Backed`. Its cache must have been written back. Does not wait.
    pub(crate) fn take_over(&self, node: &Node) {
        let was_written = node
            .cached
            .followed
            .lock()
            .as_mut()
            .is_some_and(|followed| {
                let state = std::mem::replace(&mut followed.state, State::Backed);
                matches!(state, State::Written(_))
            });
        if was_written {
            self.kernel.forget_attributes(node.ino);
        }
    }

    /// Brings a backing file up to date with all writes so far. It does not sync.
    pub(crate) fn write_back(&self, node: &Arc<Node>) -> io::Result<()> {
        if node.cached.with_written(|_| ()).is_none() {
            return Ok(());
        }
        let node = node.clone();
        within_bound(move || node.cached.write_back())
    }

    /// Learns that the last program has closed a file.
    pub(crate) fn closed(&self, node: &Arc<Node>) {
        let mut followed = node.cached.followed.lock();
        let Some(followed) = &mut *followed else {
            return;
        };
        followed.used_at = Instant::now();
        if matches!(followed.state, State::Mapped(_)) {
            followed.state = State::Backed;
        }
        if node.live_path().is_none() {
            let _ = self.jobs.send(maintenance::Job::Closed(node.clone()));
        }
    }

    /// Refuses further writes, writes everything back, and closes the files that no program has
    /// open. They would keep the mount busy.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.all().iter().for_each(|node| self.end_lease(node));
        let (done, is_done) = mpsc::sync_channel(1);
        if self.jobs.send(maintenance::Job::Finish(done)).is_ok() && wait(&is_done).is_err() {
            tracing::warn!("cannot close this process's files in the mount");
        }
    }

    fn all(&self) -> Vec<Arc<Node>> {
        self.followed.lock().values().cloned().collect()
    }
}

impl Cached {
    fn with_written<T>(&self, call: impl FnOnce(&mut Written) -> T) -> Option<T> {
        match &mut self.followed.lock().as_mut()?.state {
            State::Written(written) => Some(call(written)),
            State::Backed | State::Mapped(_) => None,
        }
    }

    /// Returns the length of a followed file as programs see it.
    pub(crate) fn len(&self) -> Option<u64> {
        let own = self.followed.lock().as_ref()?.own.clone();
        Some(known_to_kernel(&own).ok()?.stx_size)
    }

    /// Writes a `Written` file back. This needs the kernel's lock of the inode.
    fn write_back(&self) -> io::Result<()> {
        let files = |written: &mut Written| (written.listed.own(), written.backing.clone());
        let Some((own, backing)) = self.with_written(files) else {
            return Ok(());
        };
        // Each close writes the dirty pages and waits for the answers (`fuse_flush` in
        // fs/fuse/file.c). Before Linux 6.16 `sync_file_range` does not wait for those.
        drop(own.try_clone()?);
        self.backlog.write_to(&backing)?;
        // Keep the time that programs see, so that the file does not seem to change again.
        let seen = known_to_kernel(&own)?.stx_mtime;
        let (seen, has) = ((seen.tv_sec, i64::from(seen.tv_nsec)), backing.metadata()?);
        if seen != (has.mtime(), has.mtime_nsec()) {
            // Only the file's owner may. Without it, the volume looks at the file once more.
            let _ = rustix::fs::futimens(&*backing, &only_mtime(seen.0, seen.1));
        }
        Ok(())
    }
}

/// Returns the attributes that the kernel has of a file in the mount, without a request.
fn known_to_kernel(file: &File) -> io::Result<rustix::fs::Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    Ok(rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS)?)
}

fn known_root(mount_point: &Path) -> io::Result<rustix::fs::Statx> {
    let (flags, wanted) = (AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
    Ok(rustix::fs::statx(
        rustix::fs::CWD,
        mount_point,
        flags,
        wanted,
    )?)
}

fn only_mtime(tv_sec: i64, tv_nsec: i64) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec { tv_sec, tv_nsec },
    }
}

/// Runs a job on a thread of its own, and waits for a limited time (INV-CACHE-3).
fn within_bound(job: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let (answer, answered) = mpsc::sync_channel(1);
    std::thread::Builder::new()
        .name("cache-job".into())
        .spawn(move || drop(answer.send(job())))?;
    wait(&answered)?
}

fn wait<T>(answered: &mpsc::Receiver<T>) -> io::Result<T> {
    for _ in 0..WAIT_STEP_COUNT {
        match answered.recv_timeout(WAIT_STEP) {
            Err(RecvTimeoutError::Timeout) => {}
            result => return result.map_err(io::Error::other),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
