//! The port through which the mount asks its owner about the meaning of files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::Path;
use std::time::SystemTime;

use fuser::Errno;

use crate::notify::{Invalidator, KnownFile};

/// How the reads and writes of an inode are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Serve {
    /// By the kernel: by passthrough, or else from its writeback cache. The volume sees no write.
    Kernel,
    /// The same, for shared memory whose contents need not survive the daemon.
    SharedMemory,
    /// By this process, every read and write.
    Direct,
    /// Like `Direct`, except for a program whose library *relays* the writes that the volume must
    /// see. Its handle gets passthrough. Without passthrough, this is `Direct`.
    Relayable {
        /// Whether the caller is such a program.
        has_library: bool,
    },
}

/// What the preloaded library does in a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Library {
    /// It relays the writes to a WAL that the volume must see.
    pub relays: bool,
    /// It delays the calls of the process until its commits are confirmed.
    pub waits: bool,
}

/// The sender of a request.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// User id of the process.
    pub uid: u32,
    /// Group id of the process.
    pub gid: u32,
    /// Thread id; zero where the kernel does not say.
    pub pid: u32,
}

/// An open, before the backing file is touched.
#[derive(Debug, Clone, Copy)]
pub struct OpenRequest<'a> {
    /// Path relative to the mount.
    pub path: &'a Path,
    /// Whether the caller may write through the handle.
    pub writable: bool,
    /// Whether the file is being made by this very request.
    pub create: bool,
    /// The flags of open(2), as far as the kernel passes them on.
    pub flags: i32,
    /// The sender of a request.
    pub caller: Caller,
}

/// The state of a doubt about a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// There is none any more.
    Over,
    /// It may last, and the request goes on.
    Noted,
    /// It lasts, and the request fails.
    Lasting,
}

/// The answer of a [`Volume`] to an open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenAnswer {
    /// How to serve the inode, if this is its first handle.
    pub serve: Serve,
    /// A mark that comes back with each sync and with the release of the handle; 0 to 255.
    pub mark: u8,
}

/// A change that is about to happen to the backing directory, or has just happened.
#[derive(Debug)]
pub enum Op<'a> {
    /// A file is made.
    Create {
        /// Path relative to the mount.
        path: &'a Path,
    },
    /// A file is written through a handle that this process serves.
    Write {
        /// Path relative to the mount.
        path: &'a Path,
        /// Backing file.
        file: &'a File,
        /// First byte written.
        offset: u64,
        /// Bytes written.
        data: &'a [u8],
    },
    /// The length of a file is set.
    Truncate {
        /// Path relative to the mount.
        path: &'a Path,
        /// New length in bytes.
        size: u64,
    },
    /// A name is removed.
    Unlink {
        /// Path relative to the mount.
        path: &'a Path,
    },
    /// A name is changed; with `exchange` the two swap.
    Rename {
        /// Old path relative to the mount.
        from: &'a Path,
        /// New path relative to the mount.
        to: &'a Path,
        /// Whether the two names swap.
        exchange: bool,
    },
    /// A second name is given to a file.
    Link {
        /// Old path relative to the mount.
        from: &'a Path,
        /// New path relative to the mount.
        to: &'a Path,
    },
    /// A file is synced to disk.
    Fsync {
        /// Path relative to the mount.
        path: &'a Path,
        /// The mark of the handle, from its [`OpenAnswer`].
        mark: u8,
    },
}

/// A change of names or attributes, for a volume that watches files.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    /// A directory, a symbolic link or a file is made, and not opened.
    Make(&'a Path),
    /// The file with the first name gets the second too.
    Link(&'a Path, &'a Path),
    /// A file is opened for writing, or an open creates it with this mode.
    Open(&'a OpenRequest<'a>, u32),
    /// A name is removed, also that of a directory.
    Remove(&'a Path),
    /// The first name becomes the second.
    Rename(&'a Path, &'a Path),
    /// Two names swap.
    Exchange(&'a Path, &'a Path),
    /// The mode, the owner or the times are set.
    Attributes(&'a Path, Fields),
    /// The length is set, and perhaps more.
    Resize(&'a Path),
}

/// The attributes that a request sets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fields {
    /// The permission bits.
    pub mode: bool,
    /// The owner.
    pub uid: bool,
    /// The group.
    pub gid: bool,
    /// The time of the last write.
    pub mtime: bool,
}

/// How a program has finished a version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finish {
    /// By `close`, which waits.
    Closed,
    /// By `fsync`, which waits. The backing file is synced.
    Synced,
    /// The last descriptor of a handle is gone, and no close has counted. No program waits.
    Released,
    /// The same after a close that has counted. Only a mapping can have written since.
    Unmapped,
}

/// How an operation goes on after [`Volume::before`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// As asked for.
    Proceed,
    /// The volume has done it, in its own way.
    Done,
}

/// A file without bytes on disk.
#[derive(Debug, Clone)]
pub struct VirtualFile {
    /// The contents.
    pub data: Vec<u8>,
    /// Time of the last change.
    pub mtime: SystemTime,
    /// Whether it may be opened for writing, which an exclusive lock needs. Writes are still
    /// refused.
    pub is_lock: bool,
}

/// Bytes of a file, both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRange {
    /// First byte.
    pub start: u64,
    /// Last byte; `i64::MAX` for whatever the file may grow to.
    pub end: u64,
}

impl LockRange {
    /// The whole of a file.
    pub const ALL: LockRange = LockRange {
        start: 0,
        end: u64::MAX,
    };

    /// Returns whether two ranges share a byte.
    #[must_use]
    pub fn overlaps(self, other: LockRange) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Returns whether no byte lies between two ranges.
    pub(crate) fn touches(self, other: LockRange) -> bool {
        self.start <= other.end.saturating_add(1) && other.start <= self.end.saturating_add(1)
    }
}

/// The kind of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// `F_RDLCK`: others may have shared locks too.
    Shared,
    /// `F_WRLCK`: others have none.
    Exclusive,
}

/// A request for a lock, `F_SETLK` or `F_OFD_SETLK`, where locks are served in user space.
#[derive(Debug, Clone, Copy)]
pub struct LockRequest {
    /// The bytes.
    pub range: LockRange,
    /// Shared or exclusive.
    pub kind: LockKind,
    /// The owner of the lock: a number for a process or, with `F_OFD_SETLK`, for an open file
    /// description.
    pub owner: u64,
    /// Process id; zero where the kernel does not say.
    pub pid: u32,
    /// Whether the program waits until the lock is free.
    pub is_blocking: bool,
    /// The program's descriptor, if the kernel has the locks, and a library in the program tells of
    /// this one beforehand. `owner` and `pid` are zero then.
    pub told_on: Option<u32>,
    /// The sender of the request; its `pid` is the thread's.
    pub caller: Caller,
}

/// An owner that has a lock or waits for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockHolder {
    /// The bytes.
    pub range: LockRange,
    /// Shared or exclusive.
    pub kind: LockKind,
    /// As in [`LockRequest`].
    pub owner: u64,
    /// Process that asked for it; zero where the kernel does not say.
    pub pid: u32,
    /// Whether it has yet to get the lock.
    pub is_waiting: bool,
}

/// The calls from the mount to its owner about file locks.
pub trait LockHooks {
    /// Returns up to 256 bytes for a library in the caller's process, at its first lock. It may wait.
    fn terms(&self, _caller: Caller) -> Option<Vec<u8>> {
        None
    }

    /// Returns whether [`before_lock`](Self::before_lock) is to be asked about a lock. This is
    /// called for each lock that is served or [told](LockRequest::told_on): it must be quick, and
    /// must not use the mount.
    fn lock_may_wait(&self, _path: &Path, _request: &LockRequest) -> bool {
        false
    }

    /// Learns that a program wants a lock, before the check for conflicts. It may wait for other
    /// nodes and use the mount, its locks too. The program cannot be killed meanwhile, so each wait
    /// needs a bound.
    ///
    /// # Errors
    /// The errno for the program, which does not get the lock.
    fn before_lock(&self, _path: &Path, _request: &LockRequest) -> Result<(), Errno> {
        Ok(())
    }

    /// Says whether an exclusive `flock`, or such a record lock that the mount serves, keeps its
    /// promise. Only a volume that watches files is asked. It must be quick, and must not use the
    /// mount.
    ///
    /// # Errors
    /// The errno for the program. The lock is taken all the same, until an unlock or the close: some
    /// programs ignore the error, as PHP's sessions do, and still need to exclude each other.
    fn may_lock(&self, _path: &Path, _request: &LockRequest) -> Result<(), Errno> {
        Ok(())
    }
}

/// The calls from the mount to its owner.
///
/// `before` may refuse an operation by an errno and may block for as long as the operation may
/// take. It may run on a session thread (see `may_wait`), so it must not touch the mount, except
/// through [`Current`](crate::Current). `open` may touch the mount if `open_may_block` said so.
pub trait Volume: LockHooks + Send + Sync + 'static {
    /// Returns a virtual file's content, if the path names one.
    fn virtual_file(&self, path: &Path) -> Option<VirtualFile>;

    /// Returns whether the path is kept for a virtual file, whether or not it is there now.
    fn is_virtual_name(&self, path: &Path) -> bool;

    /// Returns whether the volume opens this path itself, so that no link, pipe or device may be
    /// there.
    fn needs_regular_file(&self, _path: &Path) -> bool {
        false
    }

    /// Says whether programs may read or follow a symbolic link.
    ///
    /// # Errors
    /// The errno for the program.
    fn may_follow(&self, _link: &Path) -> Result<(), Errno> {
        Ok(())
    }

    /// Returns whether a removal of this name succeeds without an effect. The next lookup finds the
    /// same inode again, with its locks.
    fn outlives_removal(&self, _path: &Path) -> bool {
        false
    }

    /// Returns whether a name that stands for nothing may become that of a virtual file.
    fn may_appear(&self, _path: &Path) -> bool {
        false
    }

    /// Returns the names of virtual files to list in a directory.
    fn virtual_names(&self, dir: &Path) -> Vec<OsString>;

    /// Returns whether `open` of this path may take long or use the mount, so that it needs a
    /// thread of its own.
    fn open_may_block(&self, request: &OpenRequest<'_>) -> bool;

    /// Returns whether a file is only to be made by the request that makes it, and opened by one of
    /// its own, so that `open_may_block` counts: the kernel keeps the directory locked while a file
    /// is made. O_EXCL is not asked about.
    fn opens_once_made(&self, _request: &OpenRequest<'_>) -> bool {
        false
    }

    /// Returns the mode for a file that an open creates, given the mode that the caller asked for.
    fn creation_mode(&self, _request: &OpenRequest<'_>, mode: u32) -> u32 {
        mode
    }

    /// Learns that the mode or the owner of a file has changed. It must not use the mount.
    fn permissions_changed(&self, _path: &Path) {}

    /// Decides how to serve a file, or refuses.
    ///
    /// # Errors
    /// The errno for the program.
    fn open(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno>;

    /// Says whether a program may open a virtual file, which it may take for an ordinary one.
    ///
    /// # Errors
    /// The errno for the program.
    fn may_open_virtual(&self, _request: &OpenRequest<'_>) -> Result<(), Errno> {
        Ok(())
    }

    /// Learns that a virtual file that is a lock is opened; `open_may_block` is asked about it
    /// before. Returns a mark that comes back with the release of the handle, if it is not 0.
    ///
    /// # Errors
    /// The errno for the program.
    fn open_lock(&self, _request: &OpenRequest<'_>) -> Result<u8, Errno> {
        Ok(0)
    }

    /// Learns that a handle is gone, or never came to be.
    fn released(&self, path: &Path, writable: bool, mark: u8);

    /// Returns whether [`before`](Volume::before) may wait for other nodes when a file is written,
    /// cut or removed: a thread of its own does it then, if too few would be left to serve the
    /// mount. Every sync is treated so.
    fn may_wait(&self, _path: &Path) -> bool {
        false
    }

    /// Learns what is about to happen.
    ///
    /// # Errors
    /// The errno for the program. The operation does not happen.
    fn before(&self, op: &Op<'_>, caller: Caller) -> Result<Flow, Errno>;

    /// Learns that an allowed operation failed, or was done only in part. May return another errno
    /// for the program.
    fn failed(&self, _op: &Op<'_>) -> Option<Errno> {
        None
    }

    /// Says whether programs may write a file in the writeback cache. `file` is its backing file.
    /// This must be quick, and must not use the mount.
    ///
    /// # Errors
    /// The errno for the program.
    fn may_write_cached(&self, _path: &Path, _file: &File) -> Result<(), Errno> {
        Ok(())
    }

    /// Says whether a file's [doubt](Invalidator::doubt) lasts, for the caller of an `fstat`. A
    /// lookup has no caller, and must be answered quickly. This must not use the mount.
    fn doubt(&self, _path: &Path, _caller: Option<Caller>) -> Doubt {
        Doubt::Over
    }

    /// Returns whether a file that is opened for writing is likely to be written.
    fn expects_writes(&self, _request: &OpenRequest<'_>) -> bool {
        true
    }

    /// Learns that programs are about to write a file in the writeback cache. The mount calls this
    /// again from time to time while they do. It may use the mount.
    ///
    /// `is_first` means that the backing file had everything until now. From now on only
    /// [`Current`](crate::Current) shows the writes.
    fn before_cached_write(&self, _path: &Path, _is_first: bool) {}

    /// Returns whether the calls from here to `hides` are made. The answer must never change.
    /// Each `flock` and the closes of writers are requests then, and without passthrough all closes.
    fn watches_files(&self) -> bool {
        false
    }

    /// Returns whether a file that is opened for writing could ever be watched.
    fn may_watch(&self, _path: &Path) -> bool {
        false
    }

    /// Returns whether [`finished`](Volume::finished) is called for a file. It must be quick.
    fn watches(&self, _path: &Path) -> bool {
        false
    }

    /// Learns that a program has finished a file. It may wait for other nodes.
    ///
    /// # Errors
    /// The errno for the program.
    fn finished(&self, _file: &KnownFile, _how: Finish) -> Result<(), Errno> {
        Ok(())
    }

    /// Runs or refuses a change. It may wait for other nodes, while the kernel holds the directory.
    ///
    /// # Errors
    /// The errno for the program.
    fn changing(
        &self,
        _change: &Change<'_>,
        _caller: Caller,
        act: &mut dyn FnMut() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        act()
    }

    /// Returns whether listings of the root leave a name out.
    fn hides(&self, _name: &OsStr) -> bool {
        false
    }

    /// Learns that the mount is there, and whether the kernel agreed to passthrough. No request is
    /// served before this returns (INV-FUSE-3), because even the first request may need
    /// `invalidator`. Do not use the mount here.
    fn mounted(&self, _invalidator: Invalidator, _passthrough: bool) {}

    /// Learns that the connection has ended, although this process has not unmounted. The kernel
    /// ends it at `umount`, through sysfs, and after `fs.fuse.max_request_timeout` (`fuse_abort_conn`
    /// in fs/fuse/dev.c). No request comes any more.
    fn disconnected(&self) {}

    /// Learns what has happened.
    fn after(&self, op: &Op<'_>, caller: Caller);
}
