//! Tells the kernel to forget what it has cached, after the backing directory changed behind its
//! back.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{INodeNo, Notifier};
use parking_lot::{Mutex, RecursiveRwLock};
use rustix::fs::{Mode, OFlags, Stat};

use crate::attr;
use crate::cache::{Cache, Change};
use crate::inode::{Inodes, Node, ROOT};
use crate::last_resort::Parked;
use crate::mirror::locks::Locks;
use crate::mirror::sys::{is_dir, stat_at};
use crate::volume::{LockHolder, LockRange, Serve};

/// The connection to the kernel, while the mount is there.
#[derive(Debug, Clone, Default)]
pub(crate) struct Kernel(Arc<RecursiveRwLock<Option<Connection>>>);

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) notifier: Notifier,
    /// The descriptor of `/dev/fuse`.
    pub(crate) device: RawFd,
    pub(crate) parked: Option<Parked>,
}

impl Kernel {
    pub(crate) fn connect(&self, connection: Connection) {
        *self.0.write() = Some(connection);
    }

    pub(crate) fn disconnect(&self) {
        if let Some(parked) = self.0.write().take().and_then(|old| old.parked) {
            parked.discard();
        }
    }

    pub(crate) fn device(&self) -> Option<RawFd> {
        Some(self.0.read().as_ref()?.device)
    }

    pub(crate) fn parked(&self) -> Option<Parked> {
        self.0.read().as_ref()?.parked
    }

    /// Makes the kernel forget a file's attributes. Does not wait.
    pub(crate) fn forget_attributes(&self, ino: u64) {
        self.send(|n| n.inval_inode(INodeNo(ino), -1, 0));
    }

    /// Makes the kernel forget the attributes and `len` bytes from `offset` on; `len` 0 means to
    /// the end. It writes dirty pages back first, and waits for reads that are under way.
    pub(crate) fn forget_pages(&self, ino: u64, offset: u64, len: u64) {
        self.send(|n| n.inval_inode(INodeNo(ino), offset.cast_signed(), len.cast_signed()));
    }

    /// Puts bytes into the kernel's cache.
    pub(crate) fn store(&self, ino: u64, offset: u64, data: &[u8]) {
        self.send(|n| n.store(INodeNo(ino), offset, data));
    }

    fn forget_name(&self, parent: u64, name: &OsStr) {
        self.send(|n| n.inval_entry(INodeNo(parent), name));
    }

    fn send(&self, call: impl FnOnce(&Notifier) -> io::Result<()>) {
        // Recursive, because one message may wait for a request whose handler sends another.
        if let Some(Connection { notifier, .. }) = &*self.0.read()
            && let Err(error) = call(notifier)
        {
            tracing::debug!(%error, "kernel refused an invalidation");
        }
    }
}

/// Handle for invalidations by path. The kernel may wait for a session thread, and for a directory
/// that a request holds. So a hook must not invalidate a name.
#[derive(Debug, Clone)]
pub struct Invalidator {
    pub(crate) inodes: Arc<Inodes>,
    pub(crate) root: Arc<OwnedFd>,
    pub(crate) locks: Arc<Mutex<Locks>>,
    pub(crate) kernel: Kernel,
    pub(crate) cache: Option<Arc<Cache>>,
    pub(crate) openings: Arc<crate::openings::Openings>,
}

/// A file that the kernel knows, even after a rename or a removal.
#[derive(Debug, Clone)]
pub struct KnownFile {
    pub(crate) node: Arc<Node>,
    inodes: Arc<Inodes>,
}

/// Learns that a name no longer leads to a file that was as `st` says.
pub(crate) fn name_is_gone(
    inodes: &Inodes,
    cache: Option<&Cache>,
    root: &OwnedFd,
    st: &Stat,
    path: &Path,
) {
    let key = attr::key(st);
    if st.st_nlink <= 1 || is_dir(st) {
        let node = inodes.find_backing(key);
        inodes.orphan(key);
        if let Some((cache, node)) = cache.zip(node)
            && node.open.lock().handle_count == 0
        {
            cache.closed(&node);
        }
        return;
    }
    inodes.lost_name(key, path, |other| {
        stat_at(root, other).is_ok_and(|st| attr::key(&st) == key)
    });
}

impl KnownFile {
    pub(crate) fn new(node: Arc<Node>, inodes: Arc<Inodes>) -> KnownFile {
        KnownFile { node, inodes }
    }

    /// Returns its path in the mount, unless it has lost its name.
    #[must_use]
    pub fn path(&self) -> Option<std::path::PathBuf> {
        self.node.live_path()
    }

    /// Returns whether both stand for one file.
    #[must_use]
    pub fn is(&self, other: &KnownFile) -> bool {
        Arc::ptr_eq(&self.node, &other.node)
    }

    /// Returns how many watched handles no program has closed yet.
    #[must_use]
    pub fn writer_count(&self) -> usize {
        self.node.open.lock().writers.len()
    }

    /// Learns that it has a name again, other than through the mount.
    pub fn named(&self, path: &Path) {
        self.node.found_at(path, true);
    }

    /// Returns the backing file, while programs have it open.
    #[must_use]
    pub fn backing(&self) -> Option<Arc<File>> {
        self.node.open_file()
    }

    /// Writes the bytes that the backing file has refused so far.
    ///
    /// # Errors
    /// It refuses them again.
    pub fn write_refused(&self) -> io::Result<()> {
        (self.backing()).map_or(Ok(()), |file| self.node.cached.backlog.write_to(&file))
    }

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
        let is_removed = self.node.live_path().is_none();
        let open = self.node.open.lock();
        (open.file.clone()).filter(|_| is_removed && open.handle_count > 0)
    }
}

impl Invalidator {
    /// Cuts programs off from a file at once: their next `fstat` fails. This does not wait, so a
    /// session thread may call it.
    pub fn cut_off(&self, file: &KnownFile) {
        file.cut_off(true);
        self.kernel.forget_attributes(file.node.ino);
    }

    /// Leaves each `fstat` of a file to [`Volume::doubt`](crate::Volume::doubt), until the doubt is
    /// over. This does not wait.
    pub fn doubt(&self, path: &Path) {
        if let Some(node) = self.node(path) {
            node.doubt();
            self.kernel.forget_attributes(node.ino);
        }
    }

    /// Puts a barrier at the path `name`, to change `file` behind it. Returns `None` if the kernel
    /// does not know the file.
    #[must_use]
    pub fn barrier(&self, name: &Path, file: &Path) -> Option<crate::Barrier> {
        let (parent, name) = (self.find(name.parent()?)?, name.file_name()?);
        let node = self.node(file)?;
        if let Some(cache) = &self.cache {
            // `data` must not look a name up while the barrier is closed. It reports a failure.
            let _ = cache.prepare_to_show(&node);
        }
        let file = node.ino;
        let barrier = self.inodes.barriers.add(parent, name, file);
        // This waits for lookups that are under way (`fuse_reverse_inval_entry` locks the parent).
        self.kernel.forget_name(parent, name);
        self.kernel.forget_attributes(file);
        Some(barrier)
    }

    /// Forgets what a name stands for, or that it stands for nothing.
    pub fn name(&self, path: &Path) {
        let Some(name) = path.file_name() else { return };
        let Some(parent) = self.find(path.parent().unwrap_or(Path::new(""))) else {
            return;
        };
        // In a directory whose name is forgotten, getcwd(2) fails (`d_unlinked` in fs/d_path.c). No
        // lookup through a bind mount would mend that.
        if !self.is_bound(path) {
            self.kernel.forget_name(parent, name);
        }
        // That keeps the directory's cached listing if the name was never looked up
        // (`fuse_reverse_inval_entry` in fs/fuse/dir.c).
        self.kernel.forget_pages(parent, 0, 0);
    }

    /// Returns whether a bind mount needs this directory. It must keep its name and its inode.
    #[must_use]
    pub fn is_bound(&self, path: &Path) -> bool {
        self.inodes.is_bound(path)
    }

    /// Forgets the listing of the directory that has a path. This does not wait for the directory.
    pub fn listing(&self, path: &Path) {
        if let Some(parent) = path.parent().and_then(|parent| self.find(parent)) {
            self.kernel.forget_pages(parent, 0, 0);
        }
    }

    /// Forgets the attributes of a file.
    pub fn attributes(&self, path: &Path) {
        if let Some(ino) = self.find(path) {
            self.kernel.forget_attributes(ino);
        }
    }

    /// Shows programs a backing file that the daemon has written (INV-CACHE-2). Their next write
    /// asks the volume again.
    ///
    /// # Errors
    /// The kernel did not learn the new length in time. It may still do so later.
    pub fn data(&self, path: &Path) -> io::Result<()> {
        self.show(path, Change::All)
    }

    /// The same for a file that has changed only from `offset` on. It may keep its old time.
    ///
    /// # Errors
    /// As for [`data`](Self::data).
    pub fn data_from(&self, path: &Path, offset: u64) -> io::Result<()> {
        self.show(path, Change::From(offset))
    }

    fn show(&self, path: &Path, change: Change) -> io::Result<()> {
        let Some(node) = self.node(path) else {
            return Ok(());
        };
        let Some(cache) = self.cache.as_ref().filter(|cache| cache.is_open()) else {
            self.kernel.forget_attributes(node.ino);
            return Ok(());
        };
        match cache.show(&node, change) {
            // Another file has its name, and the kernel learns that one's length at the lookup.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            shown => shown,
        }
    }

    /// Makes the kernel forget the bytes from `offset` on, and keep the length. A hook of the file
    /// itself may call this.
    pub fn pages_from(&self, path: &Path, offset: u64) {
        if let Some(ino) = self.find(path) {
            self.kernel.forget_pages(ino, offset, 0);
        }
    }

    /// Writes what programs have written to the kernel's cache into the backing file. It does not
    /// sync. A hook of the file itself must not call this.
    ///
    /// # Errors
    /// The disk fails, or the kernel does not answer in time.
    pub fn write_back(&self, file: &KnownFile) -> io::Result<()> {
        (self.cache.as_ref()).map_or(Ok(()), |cache| cache.write_back(&file.node))
    }

    /// Learns that the daemon writes a file from now on. Its cache must have been written back.
    /// Does not wait.
    pub fn take_over(&self, file: &KnownFile) {
        if let Some(cache) = &self.cache {
            cache.take_over(&file.node);
        }
    }

    /// Makes the next write to a file call [`before_cached_write`](crate::Volume). Does not wait.
    pub fn ask_before_write(&self, file: &KnownFile) {
        if let Some(cache) = &self.cache {
            cache.end_lease(&file.node);
        }
    }

    /// Makes [`Current`](crate::Current) show what programs write into their mappings of a file,
    /// until the last one closes it. This uses the mount.
    ///
    /// # Errors
    /// The file cannot be opened in the mount.
    pub fn follow_shared_memory(&self, file: &KnownFile) -> io::Result<()> {
        (self.cache.as_ref()).map_or(Ok(()), |cache| cache.follow_mapped(&file.node))
    }

    pub(crate) fn node(&self, path: &Path) -> Option<Arc<Node>> {
        let st = stat_at(&self.root, path).ok()?;
        self.inodes.find_backing(attr::key(&st))
    }

    /// Changes bytes of a file in the kernel's cache, and so in the programs that have mapped it.
    pub fn overwrite_cached(&self, file: &KnownFile, offset: u64, data: &[u8]) {
        self.kernel.store(file.node.ino, offset, data);
    }

    /// Returns the number that the kernel knows a backing path by, if it does.
    fn find(&self, path: &Path) -> Option<u64> {
        if path.as_os_str().is_empty() {
            return Some(ROOT);
        }
        self.node(path).map(|node| node.ino)
    }

    /// Returns the path of the file that the kernel knows by a number, if it still has one.
    #[must_use]
    pub fn path_of(&self, ino: u64) -> Option<std::path::PathBuf> {
        self.inodes.get(ino)?.live_path()
    }

    /// Returns how many handles are open on the file behind a path, in all processes.
    #[must_use]
    pub fn handle_count(&self, path: &Path) -> u32 {
        (self.node(path)).map_or(0, |node| node.open.lock().handle_count)
    }

    /// Calls `change` if no program has a file open or is opening it, and returns whether it did.
    /// Each later open sees the change. All opens wait meanwhile, so `change` must not block.
    pub fn unless_open(&self, path: &Path, change: impl FnOnce()) -> bool {
        self.openings.hold(|under_way| {
            let is_open = |node: Arc<Node>| {
                under_way.contains(&Some(node.ino))
                    || (node.open.try_lock()).is_none_or(|open| open.handle_count > 0)
            };
            let is_free = !under_way.contains(&None) && !self.node(path).is_some_and(is_open);
            is_free.then(change).is_some()
        })
    }

    /// Returns how many handles can write the file behind a path and not read it.
    #[must_use]
    pub fn write_only_count(&self, path: &Path) -> u32 {
        (self.node(path)).map_or(0, |node| node.open.lock().write_only_count)
    }

    /// Returns how many handles can write the file behind a path, and lack `O_NOFOLLOW`.
    #[must_use]
    pub fn following_writer_count(&self, path: &Path) -> u32 {
        (self.node(path)).map_or(0, |node| node.open.lock().following_writer_count)
    }

    /// Returns whether the file behind a path is open, and programs may have handles whose writes
    /// the daemon does not see. Handles that relay their writes do not count.
    #[must_use]
    pub fn is_served_by_kernel(&self, path: &Path) -> bool {
        self.node(path).is_some_and(|node| {
            let open = node.open.lock();
            open.handle_count > 0 && open.serve != Some(Serve::Direct)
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
        Some(KnownFile {
            node: self.node(path)?,
            inodes: self.inodes.clone(),
        })
    }

    /// Returns whether a program has opened a watched file for writing, and has not closed it.
    #[must_use]
    pub fn is_being_written(&self, path: &Path) -> bool {
        self.node(path).is_some_and(|node| {
            let has_writers = !node.open.lock().writers.is_empty();
            has_writers || !node.cached.backlog.is_empty()
        })
    }

    /// Returns whether [`is_being_written`](Self::is_being_written) holds for any file.
    #[must_use]
    pub fn has_writers(&self) -> bool {
        self.inodes.has_writers()
    }

    /// Runs `change`, which removes or replaces a name in the backing directory. It does not wait
    /// for the kernel, so [`name`](Self::name) must follow.
    ///
    /// # Errors
    /// That of `change`.
    pub fn replacing<E>(
        &self,
        path: &Path,
        change: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        // While it is held, no new file can get its inode number.
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let held = rustix::fs::openat(&*self.root, path, how, Mode::empty()).ok();
        let before = held.as_ref().and_then(|old| rustix::fs::fstat(old).ok());
        change()?;
        before.inspect(|st| self.took_name(st, path));
        Ok(())
    }

    /// Learns that the daemon has taken a name from a file that was as `st` says. The file must
    /// still exist, so that no other has its inode number.
    pub fn took_name(&self, st: &Stat, path: &Path) {
        let node = self.inodes.find_backing(attr::key(st));
        if let Some(node) = &node {
            node.is_outdated.store(true, Ordering::Release);
        }
        name_is_gone(&self.inodes, self.cache.as_deref(), &self.root, st, path);
        // The kernel may still know the name. Its next question then leads to a lookup.
        match node {
            Some(node) if st.st_mode & libc::S_IFMT == libc::S_IFLNK => {
                self.kernel.forget_pages(node.ino, 0, 0);
            }
            Some(node) => self.kernel.forget_attributes(node.ino),
            None => {}
        }
    }

    /// Runs `patch`, which changes a backing file in place, unless the file is open. Programs see
    /// that as a replacement, so [`name`](Self::name) must follow. `patch` must not use the mount.
    pub fn patching<T>(&self, path: &Path, patch: impl FnOnce() -> T) -> Option<T> {
        let key = attr::key(&stat_at(&self.root, path).ok()?);
        let node = self.inodes.find_backing(key);
        let done = self.inodes.patch(key, patch);
        node.inspect(|node| self.kernel.forget_attributes(node.ino));
        done
    }

    /// Learns that the file behind a path is about to be removed or replaced other than through the
    /// mount.
    pub fn forget_file(&self, path: &Path) {
        if let Ok(st) = stat_at(&self.root, path) {
            self.inodes.orphan(attr::key(&st));
        }
    }
}
