//! Changes of a file's owner, mode, length and times.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use fuser::{Errno, FileAttr, TimeOrNow};

use super::Shared;
use super::sys::{Res, check, cstr};
use crate::attr;
use crate::inode::Node;
use crate::volume::{Caller, Doubt, Flow, Op, Volume};

/// The attributes that a SETATTR sets.
pub(super) struct Change {
    pub(super) mode: Option<u32>,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
    pub(super) size: Option<u64>,
    pub(super) atime: Option<TimeOrNow>,
    pub(super) mtime: Option<TimeOrNow>,
}

impl Change {
    /// Returns whether only the time of the last write is set. The kernel sends that by itself for
    /// a file in its cache (`fuse_flush_times` in fs/fuse/dir.c).
    pub(super) fn is_only_mtime(&self) -> bool {
        let has_permissions = self.mode.is_some() || self.uid.is_some() || self.gid.is_some();
        !has_permissions && self.size.is_none() && self.atime.is_none()
    }

    fn fields(&self) -> crate::Fields {
        crate::Fields {
            mode: self.mode.is_some(),
            uid: self.uid.is_some(),
            gid: self.gid.is_some(),
            mtime: self.mtime.is_some(),
        }
    }

    fn times(&self) -> [libc::timespec; 2] {
        [timespec(self.atime), timespec(self.mtime)]
    }
}

/// Returns whether a caller may not learn the attributes of a file, because it is in doubt.
pub(super) fn is_withheld(volume: &impl Volume, node: &Node, caller: Caller) -> bool {
    let no = node.doubt_no.load(Ordering::Acquire);
    if no == 0 {
        return false;
    }
    let doubt = (node.live_path()).map_or(Doubt::Over, |path| volume.doubt(&path, Some(caller)));
    if doubt == Doubt::Over {
        // A doubt that has begun meanwhile stays.
        let _ = (node.doubt_no).compare_exchange(no, 0, Ordering::AcqRel, Ordering::Acquire);
    }
    doubt == Doubt::Lasting
}

impl<V: Volume> Shared<V> {
    /// Sets the time of the last write. The kernel also sends it for files that are removed or cut
    /// off, and an error would fail the writeback.
    ///
    /// Only a writeback names a handle, and it ignores the answer. A `stat` for it would make the
    /// next write take a finer time (Documentation/filesystems/multigrain-ts.rst). The kernel would
    /// then send a new time before each sync, and not once in a tick.
    pub(super) fn set_mtime(
        &self,
        node: &Node,
        c: &Change,
        is_writeback: bool,
        caller: Caller,
    ) -> Res<FileAttr> {
        let ignored = attr::of_nothing(node.ino, 0, SystemTime::UNIX_EPOCH);
        match node.open_file() {
            _ if node.is_cut_off.load(Ordering::Acquire) => Ok(ignored),
            None if node.live_path().is_none() => Ok(ignored),
            Some(file) if is_writeback => set_times(&file, c).map(|()| ignored),
            _ => self.set_attributes(node, c, caller),
        }
    }

    pub(super) fn set_attributes(&self, node: &Node, c: &Change, caller: Caller) -> Res<FileAttr> {
        let set = || self.set_backing_attributes(node, c, caller);
        let Some(path) = self.watches_files.then(|| node.live_path()).flatten() else {
            return set();
        };
        // With the cache, the kernel sends a file's own time back after each change of its names.
        let is_same = |st: rustix::fs::Stat| {
            let [_, time] = c.times();
            (time.tv_sec, time.tv_nsec.cast_unsigned()) == (st.st_mtime, st.st_mtime_nsec)
        };
        match c.size {
            None if c.is_only_mtime() && self.stat_node(node).is_ok_and(is_same) => set(),
            None => self.changing(&crate::Change::Attributes(&path, c.fields()), caller, set),
            Some(_) => self.changing(&crate::Change::Resize(&path), caller, set),
        }
    }

    fn set_backing_attributes(&self, node: &Node, c: &Change, caller: Caller) -> Res<FileAttr> {
        if node.is_virtual {
            return Err(Errno::EPERM);
        }
        let path = node.path();
        let open = node.open_file();
        let name = cstr(&path)?;
        let root = self.root.as_raw_fd();
        if c.mode.is_some() || c.uid.is_some() || c.gid.is_some() {
            let (uid, gid) = (c.uid.unwrap_or(u32::MAX), c.gid.unwrap_or(u32::MAX));
            if uid != u32::MAX || gid != u32::MAX {
                // SAFETY: the string is NUL-terminated and lives through the call, the descriptor
                // is open.
                check(unsafe {
                    match &open {
                        Some(f) => libc::fchown(f.as_raw_fd(), uid, gid),
                        None => {
                            libc::fchownat(root, name.as_ptr(), uid, gid, libc::AT_SYMLINK_NOFOLLOW)
                        }
                    }
                })?;
            }
            if let Some(mode) = c.mode {
                // SAFETY: as above.
                check(unsafe {
                    match &open {
                        Some(f) => libc::fchmod(f.as_raw_fd(), mode & 0o7777),
                        None => libc::fchmodat(root, name.as_ptr(), mode & 0o7777, 0),
                    }
                })?;
            }
            self.volume.permissions_changed(&path);
        }
        if let Some(size) = c.size {
            let op = Op::Truncate { path: &path, size };
            let flow = self.volume.before(&op, caller)?;
            if let Some(cache) = &self.cache {
                cache.truncating(node, size);
            }
            let cut = || {
                let size = i64::try_from(size).map_err(|_| Errno::EFBIG)?;
                let file = match &open {
                    Some(f) if node.open.lock().file_writable => f.clone(),
                    _ => Arc::new(self.open_backing_file(&path, libc::O_WRONLY, 0)?),
                };
                // SAFETY: the descriptor is open.
                check(unsafe { libc::ftruncate(file.as_raw_fd(), size) })
            };
            if flow == Flow::Proceed {
                cut().map_err(|e| self.volume.failed(&op).unwrap_or(e))?;
                if let Some(cache) = self.cache.as_ref().filter(|_| size == 0) {
                    cache.emptied(node);
                }
            }
            self.volume.after(&op, caller);
        }
        match open {
            _ if c.atime.is_none() && c.mtime.is_none() => {}
            Some(file) => set_times(&file, c)?,
            None => {
                let (times, how) = (c.times(), libc::AT_SYMLINK_NOFOLLOW);
                // SAFETY: the array has two elements, the string is NUL-terminated, and both live
                // through the call.
                check(unsafe { libc::utimensat(root, name.as_ptr(), times.as_ptr(), how) })?;
            }
        }
        Ok(attr::from_stat(node.ino, &self.stat_node(node)?))
    }
}

fn set_times(file: &File, change: &Change) -> Res<()> {
    // SAFETY: the array has two elements, and lives through the call.
    check(unsafe { libc::futimens(file.as_raw_fd(), change.times().as_ptr()) }).map(drop)
}

fn timespec(t: Option<TimeOrNow>) -> libc::timespec {
    let (tv_sec, tv_nsec) = match t {
        None => (0, libc::UTIME_OMIT),
        Some(TimeOrNow::Now) => (0, libc::UTIME_NOW),
        Some(TimeOrNow::SpecificTime(t)) => match t.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(d) => (
                i64::try_from(d.as_secs()).unwrap_or(i64::MAX),
                i64::from(d.subsec_nanos()),
            ),
            // Before 1970 the nanoseconds still count forwards (timespec(3type)).
            Err(e) => {
                let (back, nanos) = (e.duration().as_secs(), e.duration().subsec_nanos());
                let seconds = -i64::try_from(back).unwrap_or(i64::MAX);
                match nanos {
                    0 => (seconds, 0),
                    _ => (seconds - 1, 1_000_000_000 - i64::from(nanos)),
                }
            }
        },
    };
    libc::timespec { tv_sec, tv_nsec }
}
