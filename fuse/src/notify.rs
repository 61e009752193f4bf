//! Tells the kernel to forget what it has cached, after the backing directory changed behind its
//! back.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{INodeNo, Notifier};
use parking_lot::{Mutex, RwLock};

use crate::attr;
use crate::inode::{Inodes, Node, ROOT};
use crate::mirror::locks::Locks;
use crate::mirror::sys::stat_at;
use crate::volume::{LockHolder, LockRange};

/// Handle for invalidations by path. Never use it on a session thread: the kernel may wait there
/// for us.
#[derive(Clone)]
pub struct Invalidator {
    pub(crate) inodes: Arc<Inodes>,
    pub(crate) root: Arc<OwnedFd>,
    pub(crate) locks: Arc<Mutex<Locks>>,
    pub(crate) notifier: Arc<RwLock<Option<Notifier>>>,
}

/// A file that the kernel knows, even after a rename or a removal.
#[derive(Debug, Clone)]
pub struct KnownFile {
    node: Arc<Node>,
    inodes: Arc<Inodes>,
}

impl KnownFile {
    /// Cuts programs off from the file, or lets them in again: an I/O error is the answer to
    /// whatever the kernel asks about it.
    ///
    /// The kernel may answer for its attributes for
    /// [`KEEP_FILE_ATTRIBUTES`](crate::KEEP_FILE_ATTRIBUTES) more. Where it has passthrough it goes
    /// on reading and writing.
    pub fn cut_off(&self, is_cut_off: bool) {
        self.node.is_cut_off.store(is_cut_off, Ordering::Release);
    }

    /// Learns that another file has taken its name, other than through the mount.
    pub fn replaced(&self) {
        if let Some(key) = self.node.key {
            self.inodes.orphan(key);
        }
    }

    /// Returns the backing file, if programs have it open and it has no name any more.
    #[must_use]
    pub fn removed(&self) -> Option<Arc<File>> {
        match self.node.live_path() {
            Some(_) => None,
            None => self.node.open_file(),
        }
    }
}

impl std::fmt::Debug for Invalidator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Invalidator")
    }
}

impl Invalidator {
    /// Cuts programs off from a file at once: their next `fstat` fails. This does not wait, so a
    /// session thread may call it.
    pub fn cut_off(&self, file: &KnownFile) {
        file.cut_off(true);
        self.send(|n| n.inval_inode(INodeNo(file.node.ino), -1, 0));
    }

    /// Puts a gate at the path `name`, to change `file` behind it. Returns `None` if the kernel does
    /// not know the file.
    #[must_use]
    pub fn gate(&self, name: &Path, file: &Path) -> Option<crate::Gate> {
        let (parent, name) = (self.find(name.parent()?)?, name.file_name()?);
        let file = self.find(file)?;
        let gate = self.inodes.gates.add(parent, name, file);
        // This waits for lookups that are under way (`fuse_reverse_inval_entry` locks the parent).
        self.send(|n| n.inval_entry(INodeNo(parent), name));
        self.send(|n| n.inval_inode(INodeNo(file), -1, 0));
        Some(gate)
    }

    /// Forgets what a name stands for, or that it stands for nothing.
    pub fn name(&self, path: &Path) {
        let Some(name) = path.file_name() else { return };
        let Some(parent) = self.find(path.parent().unwrap_or(Path::new(""))) else {
            return;
        };
        self.send(|n| n.inval_entry(INodeNo(parent), name));
        // That keeps the directory's cached listing if the name was never looked up
        // (`fuse_reverse_inval_entry` in fs/fuse/dir.c).
        self.send(|n| n.inval_inode(INodeNo(parent), 0, 0));
    }

    /// Forgets the attributes of a file.
    pub fn attributes(&self, path: &Path) {
        if let Some(ino) = self.find(path) {
            self.send(|n| n.inval_inode(INodeNo(ino), -1, 0));
        }
    }

    /// Forgets the attributes and `len` cached bytes from `offset` on; `len` 0 means to the end.
    pub fn data(&self, path: &Path, offset: u64, len: u64) {
        if let Some(ino) = self.find(path) {
            let (offset, len) = (offset.cast_signed(), len.cast_signed());
            self.send(|n| n.inval_inode(INodeNo(ino), offset, len));
        }
    }

    /// Forgets cached bytes, and makes it known that the file has `len` bytes now, of which `last`
    /// is the last.
    ///
    /// To forget the attributes alone would not do for a reader: the answer to a question that it
    /// asked before is dropped then, and the kernel goes by the old length instead of asking again.
    pub fn grown(&self, path: &Path, len: u64, last: u8) {
        if let (Some(ino), Some(end)) = (self.find(path), len.checked_sub(1)) {
            self.send(|n| n.inval_inode(INodeNo(ino), 0, 0));
            self.send(|n| n.store(INodeNo(ino), end, &[last]));
        }
    }

    /// Changes bytes of a file in the kernel's cache, and so in the programs that have mapped it.
    pub fn overwrite_cached(&self, file: &KnownFile, offset: u64, data: &[u8]) {
        self.send(|n| n.store(INodeNo(file.node.ino), offset, data));
    }

    /// Returns the number that the kernel knows a backing path by, if it does.
    fn find(&self, path: &Path) -> Option<u64> {
        if path.as_os_str().is_empty() {
            return Some(ROOT);
        }
        let st = stat_at(self.root.as_raw_fd(), path).ok()?;
        self.inodes.find_backing(attr::key(&st)).map(|n| n.ino)
    }

    /// Returns how many handles are open on the file behind a path, in all processes.
    #[must_use]
    pub fn handle_count(&self, path: &Path) -> u32 {
        let Ok(st) = stat_at(self.root.as_raw_fd(), path) else {
            return 0;
        };
        self.inodes
            .find_backing(attr::key(&st))
            .map_or(0, |node| node.open.lock().handle_count)
    }

    /// Returns how many handles can write the file behind a path and not read it.
    #[must_use]
    pub fn write_only_count(&self, path: &Path) -> u32 {
        let Ok(st) = stat_at(self.root.as_raw_fd(), path) else {
            return 0;
        };
        self.inodes
            .find_backing(attr::key(&st))
            .map_or(0, |node| node.open.lock().write_only_count)
    }

    /// Returns whether the file behind a path is open, and the kernel serves it from the backing
    /// directory.
    #[must_use]
    pub fn is_passed_through(&self, path: &Path) -> bool {
        let Ok(st) = stat_at(self.root.as_raw_fd(), path) else {
            return false;
        };
        self.inodes
            .find_backing(attr::key(&st))
            .is_some_and(|node| {
                let open = node.open.lock();
                open.handle_count > 0 && open.backing.is_some()
            })
    }

    /// Returns the holders and waiters of all locks that overlap a range, where locks are served in
    /// user space. This process's own locks in the mount are included.
    #[must_use]
    pub fn lock_holders(&self, path: &Path, range: LockRange) -> Vec<LockHolder> {
        let ino = self.find(path).or_else(|| self.inodes.find_virtual(path));
        ino.map_or_else(Vec::new, |ino| self.locks.lock().table.holders(ino, range))
    }

    /// Returns the file behind a path, if the kernel knows it: it can be told of also when it has
    /// lost its name.
    #[must_use]
    pub fn file(&self, path: &Path) -> Option<KnownFile> {
        let st = stat_at(self.root.as_raw_fd(), path).ok()?;
        Some(KnownFile {
            node: self.inodes.find_backing(attr::key(&st))?,
            inodes: self.inodes.clone(),
        })
    }

    /// Learns that the file behind a path is about to be removed or replaced other than through the
    /// mount.
    pub fn forget_file(&self, path: &Path) {
        if let Ok(st) = stat_at(self.root.as_raw_fd(), path) {
            self.inodes.orphan(attr::key(&st));
        }
    }

    fn send(&self, call: impl FnOnce(&Notifier) -> std::io::Result<()>) {
        if let Some(notifier) = &*self.notifier.read()
            && let Err(error) = call(notifier)
        {
            tracing::debug!(%error, "kernel refused an invalidation");
        }
    }
}
