//! The file system itself: a mirror of a backing directory that asks its [`Volume`] before it acts.

mod attributes;
mod closes;
mod data;
mod handles;
mod listing;
pub(crate) mod locks;
mod names;
mod permissions;
mod relays;
mod requests;
pub(crate) mod sys;
mod write_leases;
mod xattrs;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use fuser::{Errno, FileAttr, INodeNo, Request};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, Stat};

use self::locks::Locks;
use self::sys::{Res, cstr, errno, fstat, stat_at};
use crate::attr;
use crate::cache::Cache;
use crate::inode::{Inodes, Node};
use crate::mount::MountOptions;
use crate::notify::{Invalidator, Kernel};
use crate::volume::{Caller, Op, Volume};

/// How long the kernel may keep names, and attributes of directories; we tell it of every change
/// that it does not make itself.
const KEEP: Duration = Duration::from_secs(3600);
const NO_KEEP: Duration = Duration::ZERO;
/// How long the kernel may answer for the attributes of a file without asking.
///
/// SQLite asks for the size of a database before it reads from it. Once this time is over, the
/// files of a daemon that has ended fail there (`fuse_update_get_attr` in fs/fuse/dir.c), also
/// those that the kernel can still read.
pub const KEEP_FILE_ATTRIBUTES: Duration = Duration::from_millis(200);

pub(crate) struct MirrorFs<V: Volume> {
    shared: Arc<Shared<V>>,
}

/// The state that session threads and the threads of blocking opens share.
pub(crate) struct Shared<V: Volume> {
    volume: Arc<V>,
    root: Arc<OwnedFd>,
    inodes: Arc<Inodes>,
    kernel: Kernel,
    /// `None` with passthrough.
    cache: Option<Arc<Cache>>,
    is_root: bool,
    umask: u32,
    /// How many more session threads may wait for other nodes or for a sync.
    spare_threads: AtomicUsize,
    /// Whether the kernel asks us about file locks.
    user_space_locks: bool,
    watches_files: bool,
    locks: Arc<Mutex<Locks>>,
    handles_made: AtomicU64,
    openings: Arc<crate::openings::Openings>,
    repeats: crate::openers::Repeats,
}

/// Session threads that never wait for other nodes, and run no program's sync. With the cache they
/// never wait for the volume.
pub(crate) const KEPT_THREADS: usize = 2;

fn caller(req: &Request) -> Caller {
    // Only an idmapped mount lacks the ids, and this one never asks for that.
    Caller {
        uid: req.uid().unwrap_or(u32::MAX),
        gid: req.gid().unwrap_or(u32::MAX),
        pid: req.pid(),
    }
}

impl<V: Volume> MirrorFs<V> {
    pub(crate) fn new(
        volume: Arc<V>,
        options: &MountOptions,
        has_passthrough: bool,
        thread_count: usize,
    ) -> io::Result<MirrorFs<V>> {
        let backing = &options.backing;
        let root: OwnedFd = File::open(backing)
            .map_err(|e| io::Error::new(e.kind(), format!("open {}: {e}", backing.display())))?
            .into();
        let st = rustix::fs::fstat(&root)?;
        // SAFETY: geteuid and umask only read and set process state; the umask is set back at once.
        let (is_root, umask) = unsafe {
            let mask = libc::umask(0o022);
            libc::umask(mask);
            (libc::geteuid() == 0, mask)
        };
        let kernel = Kernel::default();
        let cache = (!has_passthrough)
            .then(|| Cache::start(&options.mount_point, kernel.clone()))
            .transpose()?;
        Ok(MirrorFs {
            shared: Arc::new(Shared {
                watches_files: volume.watches_files(),
                volume,
                root: Arc::new(root),
                inodes: Arc::new(Inodes::new(attr::key(&st))),
                kernel,
                cache,
                is_root,
                umask,
                spare_threads: AtomicUsize::new(thread_count.saturating_sub(KEPT_THREADS)),
                user_space_locks: options.user_space_locks,
                locks: Arc::default(),
                handles_made: AtomicU64::new(0),
                openings: Arc::default(),
                repeats: crate::openers::Repeats::default(),
            }),
        })
    }

    pub(crate) fn invalidator(&self) -> Invalidator {
        Invalidator {
            inodes: self.shared.inodes.clone(),
            root: self.shared.root.clone(),
            locks: self.shared.locks.clone(),
            kernel: self.shared.kernel.clone(),
            cache: self.shared.cache.clone(),
            openings: self.shared.openings.clone(),
        }
    }
}

impl<V: Volume> Shared<V> {
    fn node(&self, ino: INodeNo) -> Res<Arc<Node>> {
        let node = self.any_node(ino)?;
        match node.is_cut_off.load(Ordering::Acquire) {
            true => Err(Errno::EIO),
            false => Ok(node),
        }
    }

    /// Returns a node also if it is cut off: for the end of a lock or of a handle.
    fn any_node(&self, ino: INodeNo) -> Res<Arc<Node>> {
        self.inodes.get(ino.0).ok_or(Errno::ESTALE)
    }

    fn stat_path(&self, path: &Path) -> Res<Stat> {
        stat_at(&self.root, path)
    }

    fn stat_node(&self, node: &Node) -> Res<Stat> {
        match node.open_file() {
            Some(file) => fstat(&file),
            None => {
                let st = self.stat_path(&self.reach(node)?)?;
                self.same_file(node, &st)?;
                Ok(st)
            }
        }
    }

    /// Returns a name by which a file can be reached. `ESTALE` if another file has taken it, which
    /// makes the kernel look the name up again and retry; `ENOENT` if none has.
    fn reach(&self, node: &Node) -> Res<PathBuf> {
        if let Some(path) = node.live_path() {
            return Ok(path);
        }
        self.stat_path(&node.path())?;
        Err(Errno::ESTALE)
    }

    /// Refuses a file that has taken the name of a node's.
    fn same_file(&self, node: &Node, st: &Stat) -> Res<()> {
        if node.key.is_some_and(|key| key != attr::key(st)) {
            return Err(Errno::ESTALE);
        }
        Ok(())
    }

    fn virtual_attr(&self, node: &Node) -> Res<FileAttr> {
        let file = self
            .volume
            .virtual_file(&node.path())
            .ok_or(Errno::ENOENT)?;
        Ok(attr::of_virtual(node.ino, &file))
    }

    fn open_backing_file(&self, path: &Path, flags: i32, mode: u32) -> Res<File> {
        let how =
            OFlags::from_bits_retain(flags.cast_unsigned()) | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let opened = rustix::fs::openat(&self.root, cstr(path)?, how, Mode::from_bits_retain(mode));
        opened.map(File::from).map_err(errno)
    }

    /// Runs a job that may wait for other nodes or for a sync. It gets a thread of its own if too
    /// few would be left to serve the mount.
    fn do_waiting<J: FnOnce(&Arc<Self>) + Send + 'static>(self: &Arc<Self>, job: J) {
        let (take, give) = (Ordering::Acquire, Ordering::Release);
        let is_spare = self
            .spare_threads
            .try_update(take, take, |n| n.checked_sub(1))
            .is_ok();
        if is_spare {
            job(self);
            self.spare_threads.fetch_add(1, give);
        } else {
            let (shared, (sender, jobs)) = (self.clone(), std::sync::mpsc::sync_channel::<J>(1));
            match std::thread::Builder::new().spawn(move || jobs.recv().map(|job| job(&shared))) {
                Ok(_) => drop(sender.send(job)),
                Err(_) => job(self), // the process is at its limit of threads
            }
        }
    }

    /// Does what calls the volume's hooks. With the cache a hook may wait for a thread that reads
    /// through the mount, so it must leave session threads for that read (INV-CACHE-3).
    fn do_hooked(self: &Arc<Self>, may_wait: bool, job: impl FnOnce(&Arc<Self>) + Send + 'static) {
        match may_wait || self.cache.is_some() {
            true => self.do_waiting(job),
            false => job(self),
        }
    }

    /// Returns whether a request comes from the cache's own calls into the mount.
    fn is_own(&self, caller: Caller) -> bool {
        (self.cache.as_ref()).is_some_and(|cache| cache.is_own(caller.pid))
    }

    fn with_before<T>(&self, op: &Op<'_>, caller: Caller, act: impl FnOnce() -> Res<T>) -> Res<T> {
        // Only a truncation can be done by the volume; see `set_attributes`.
        self.volume.before(op, caller)?;
        let result = act().map_err(|e| self.volume.failed(op).unwrap_or(e))?;
        self.volume.after(op, caller);
        Ok(result)
    }
}
