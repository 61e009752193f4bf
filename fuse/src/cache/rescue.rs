//! Saves what programs wrote to the cache of a daemon that was killed.
//!
//! The guard shares the daemon's table of descriptors, and a list in shared memory says which of
//! them it needs. The guard first lets the kernel write the dirty pages back (`drain`). Then it
//! compares the pages that are still cached, for writebacks that failed or died with the daemon.
//! They can be read after the connection has ended (`fuse_cache_read_iter` in fs/fuse/file.c).
//!
//! The guard is the child of a process with threads, so [`List`] only makes system calls there.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, AtFlags, StatxFlags};
use rustix::io::{Errno, pread, pwrite};
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

/// Descriptors with higher numbers cannot be listed. Untouched slots take no memory.
const SLOT_COUNT: usize = 1 << 22;
/// The guard closes this descriptor.
const FREE: i32 = 0;
/// The guard keeps this descriptor open.
const KEPT: i32 = -1;
/// A file in the mount on which programs take locks. A positive value is such a file too, and is
/// the number of its backing file plus one.
const LOCKED: i32 = -2;

/// After this time without an answer no program can write. The kernel rounds a lease up to ticks.
pub(crate) const LEASES_END: Duration = super::LEASE.saturating_add(Duration::from_millis(25));
/// How long the guard waits for programs to release their write locks.
const LOCKS_WAIT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_micros(200);
/// No supported architecture has larger pages.
const MAX_PAGE_LEN: usize = 64 << 10;
/// The guard asks about this many pages at a time.
const WINDOW_PAGE_COUNT: usize = 4096;
/// The guard's other threads only make system calls.
const SMALL_STACK_LEN: usize = 64 << 10;

#[derive(Debug)]
#[repr(C)]
struct Slot {
    role: AtomicI32,
    /// The guard saves only the bytes before this offset.
    limit: AtomicU64,
    /// The file's inode number in the mount.
    ino: AtomicU64,
}

/// The descriptors that the guard needs, by their numbers. All zeros is an empty list.
#[repr(C)]
pub(crate) struct List {
    /// No slot from here on was ever used.
    end: AtomicUsize,
    slots: [Slot; SLOT_COUNT],
}

/// A file in the list. Dropping it removes the file.
#[derive(Debug)]
pub(super) struct Entry {
    slot: &'static Slot,
    backing: Option<(&'static Slot, Arc<File>)>,
}

impl Entry {
    /// Lists a descriptor in the mount, which must stay open for as long as the entry lives.
    pub(super) fn new(own: RawFd, ino: u64, backing: Option<Arc<File>>) -> io::Result<Entry> {
        let list = List::get()?;
        let slot = list.slot(own)?;
        let (role, backing) = match backing {
            Some(file) => (file.as_raw_fd() + 1, Some((list.keep_slot(&file)?, file))),
            None => (LOCKED, None),
        };
        slot.limit.store(u64::MAX, Ordering::SeqCst);
        slot.ino.store(ino, Ordering::SeqCst);
        slot.role.store(role, Ordering::SeqCst);
        Ok(Entry { slot, backing })
    }

    pub(super) fn limit(&self, len: u64) {
        self.slot.limit.store(len, Ordering::SeqCst);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.slot.role.store(FREE, Ordering::SeqCst);
        if let Some((slot, _)) = &self.backing {
            slot.role.store(FREE, Ordering::SeqCst);
        }
    }
}

impl List {
    /// Returns the list of this process. Children that start afterwards share it.
    pub(crate) fn get() -> io::Result<&'static List> {
        static LIST: OnceLock<rustix::io::Result<&'static List>> = OnceLock::new();
        let map = || {
            let (access, how) = (
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED | MapFlags::NORESERVE,
            );
            // SAFETY: the mapping is new, zeroed, aligned and never unmapped. It holds only atomics.
            unsafe {
                mmap_anonymous(std::ptr::null_mut(), size_of::<List>(), access, how)
                    .map(|at| &*at.cast::<List>())
            }
        };
        Ok((*LIST.get_or_init(map))?)
    }

    fn slot(&self, fd: RawFd) -> io::Result<&Slot> {
        let index = usize::try_from(fd).map_err(io::Error::other)?;
        let too_many = || io::Error::from_raw_os_error(libc::EMFILE);
        let slot = self.slots.get(index).ok_or_else(too_many)?;
        self.end.fetch_max(index + 1, Ordering::SeqCst);
        Ok(slot)
    }

    fn keep_slot(&self, fd: &impl AsRawFd) -> io::Result<&Slot> {
        let slot = self.slot(fd.as_raw_fd())?;
        slot.role.store(KEPT, Ordering::SeqCst);
        Ok(slot)
    }

    fn used(&self) -> impl Iterator<Item = (RawFd, &Slot)> {
        let slots = &self.slots[..self.end.load(Ordering::SeqCst)];
        (0..)
            .zip(slots)
            .filter(|(_, slot)| slot.role.load(Ordering::SeqCst) != FREE)
    }

    /// Closes all descriptors except the listed ones and `kept`.
    ///
    /// # Safety
    /// No code may use the closed descriptors again.
    pub(crate) unsafe fn close_others(&self, kept: impl Iterator<Item = RawFd>) {
        kept.for_each(|fd| drop(self.keep_slot(&fd)));
        let mut first = 0;
        for (fd, _) in self.used() {
            // SAFETY: the caller's promise.
            unsafe { close_range(first, fd) };
            first = fd + 1;
        }
        // SAFETY: as above.
        unsafe { close_range(first, RawFd::MAX) };
    }

    /// Returns whether programs may have written any listed file.
    pub(crate) fn has_writes(&self) -> bool {
        self.written().next().is_some()
    }

    /// Returns the descriptors in the mount and of the backing file, and the slot.
    fn written(&self) -> impl Iterator<Item = (BorrowedFd<'_>, BorrowedFd<'_>, &Slot)> {
        self.used().filter_map(|(fd, slot)| {
            let backing = Some(slot.role.load(Ordering::SeqCst) - 1).filter(|fd| *fd >= 0)?;
            // SAFETY: listed descriptors are open.
            let [cached, backing] = [fd, backing].map(|fd| unsafe { BorrowedFd::borrow_raw(fd) });
            Some((cached, backing, slot))
        })
    }

    /// Returns the descriptors in the mount of the files that programs may have written.
    pub(super) fn cached_files(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.written().map(|(cached, ..)| cached)
    }

    /// Writes the bytes before a file's limit into its backing file.
    pub(super) fn write(&self, ino: u64, mut offset: u64, data: &[u8]) -> rustix::io::Result<()> {
        let found = (self.written()).find(|(.., slot)| slot.ino.load(Ordering::SeqCst) == ino);
        let (_, backing, slot) = found.ok_or(Errno::NOTCONN)?;
        let room = slot.limit.load(Ordering::SeqCst).saturating_sub(offset);
        let mut rest = &data[..usize::try_from(room).map_or(data.len(), |n| n.min(data.len()))];
        while !rest.is_empty() {
            match pwrite(backing, rest, offset)? {
                0 => return Err(Errno::IO),
                n => (rest, offset) = (&rest[n..], offset + n as u64),
            }
        }
        Ok(())
    }

    /// Waits for programs to release their write locks, for a limited time.
    ///
    /// A write may have passed the lease's check and not have been scheduled since. Its program
    /// holds a lock if the write matters to others.
    pub(crate) fn wait_for_locks(&self) {
        let deadline = Instant::now() + LOCKS_WAIT;
        for (fd, _) in self
            .used()
            .filter(|(_, slot)| slot.role.load(Ordering::SeqCst) != KEPT)
        {
            while is_write_locked(fd) && Instant::now() < deadline {
                #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
                std::thread::sleep(POLL);
            }
        }
    }

    /// Saves all files. The connection has ended, and so has each lease.
    pub(crate) fn save(&self) {
        // The end of the connection wakes the writes that waited behind a request.
        self.wait_for_locks();
        for (cached, backing, slot) in self.written() {
            // There is no one to tell. The next start compares all pages in any case.
            let _ = save_file(cached, backing, slot.limit.load(Ordering::SeqCst));
        }
    }
}

/// Starts a thread in the guard, and returns whether it runs. This only makes system calls.
///
/// # Safety
/// All signals must be blocked, because the thread has no thread-local storage of its own. `run`
/// must be sound with `argument`.
pub(super) unsafe fn spawn_bare(
    run: extern "C" fn(*mut c_void) -> c_int,
    argument: *mut c_void,
) -> bool {
    let shared = libc::CLONE_VM | libc::CLONE_FS | libc::CLONE_FILES | libc::CLONE_SIGHAND;
    let (access, how) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE);
    // SAFETY: the stack is new and never unmapped.
    unsafe {
        mmap_anonymous(std::ptr::null_mut(), SMALL_STACK_LEN, access, how).is_ok_and(|stack| {
            let top = stack.byte_add(SMALL_STACK_LEN);
            libc::clone(run, top, shared | libc::CLONE_THREAD, argument) != -1
        })
    }
}

/// Closes the descriptors from `first` to before `end`.
pub(super) unsafe fn close_range(first: RawFd, end: RawFd) {
    // SAFETY: system calls with arguments by value.
    unsafe {
        if first < end && libc::syscall(libc::SYS_close_range, first, end - 1, 0) != 0 {
            // Some seccomp profiles refuse the call.
            let limit = RawFd::try_from(libc::sysconf(libc::_SC_OPEN_MAX)).unwrap_or(end);
            for fd in first..end.min(limit) {
                libc::close(fd);
            }
        }
    }
}

fn is_write_locked(fd: RawFd) -> bool {
    // SAFETY: all zeros is a valid `flock` for the whole file, and it lives through the call.
    unsafe {
        let mut lock: libc::flock = std::mem::zeroed();
        lock.l_type = libc::F_RDLCK.try_into().unwrap_or_default();
        libc::fcntl(fd, libc::F_OFD_GETLK, &raw mut lock) == 0
            && i32::from(lock.l_type) != libc::F_UNLCK
    }
}

/// Writes the cached pages before `limit` that differ from the backing file.
fn save_file(
    cached: BorrowedFd<'_>,
    backing: BorrowedFd<'_>,
    limit: u64,
) -> rustix::io::Result<()> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let known = rustix::fs::statx(cached, c"", flags, StatxFlags::SIZE)?;
    // SAFETY: reads a constant of the process.
    let page_len = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) });
    let (len, page_len) = (known.stx_size.min(limit), page_len.unwrap_or(MAX_PAGE_LEN));
    rustix::fs::fadvise(cached, 0, None, Advice::Random)?;
    let (mut new, mut old) = ([0; MAX_PAGE_LEN], [0; MAX_PAGE_LEN]);
    for window in (0..len).step_by(WINDOW_PAGE_COUNT * page_len) {
        let pages = (window..len).step_by(page_len);
        let are_cached = cached_pages(cached, window, page_len);
        for (at, _) in pages.zip(are_cached).filter(|(_, flags)| flags & 1 != 0) {
            // A read past the end would ask the daemon for the length.
            let n = usize::try_from(len - at).map_or(page_len, |rest| rest.min(page_len));
            let (new, old) = (&mut new[..n], &mut old[..n]);
            if pread(cached, &mut *new, at) == Ok(n)
                && (pread(backing, &mut *old, at) != Ok(n) || new != old)
            {
                pwrite(backing, new, at)?;
            }
        }
    }
    Ok(())
}

/// Returns for each page of a window whether it is cached, in the lowest bit. If the kernel does not
/// say, all count as cached.
fn cached_pages(file: BorrowedFd<'_>, offset: u64, page_len: usize) -> [u8; WINDOW_PAGE_COUNT] {
    let mut are_cached = [1; WINDOW_PAGE_COUNT];
    let (len, anywhere) = (WINDOW_PAGE_COUNT * page_len, std::ptr::null_mut());
    // SAFETY: the mapping is never accessed, and `are_cached` has one byte for each of its pages.
    unsafe {
        if let Ok(map) = mmap(
            anywhere,
            len,
            ProtFlags::READ,
            MapFlags::SHARED,
            file,
            offset,
        ) {
            libc::mincore(map, len, are_cached.as_mut_ptr());
            let _ = munmap(map, len);
        }
    }
    are_cached
}
