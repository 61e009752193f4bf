//! Decides when programs may write to the kernel's cache (INV-CACHE-1).
//!
//! With the writeback cache no `write` reaches the daemon. But before each one the kernel asks for
//! the file's attributes, unless it may still keep them, and the write fails if that request fails
//! (`fuse_cache_write_iter` in fs/fuse/file.c). So the time for which the kernel keeps the
//! attributes is a lease to write. While a file has a writable handle and no lease, that time is
//! zero.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::{Errno, FileAttr, FileType};
use rustix::fs::FallocateFlags;

use super::sys::{Res, errno};
use super::{KEEP, KEEP_FILE_ATTRIBUTES, NO_KEEP, Shared};
use crate::cache::intent::Intent;
use crate::cache::{Cache, LEASE};
use crate::inode::Node;
use crate::volume::{Caller, OpenRequest, Volume};

/// With fewer free bytes than this there are no leases, and each write reserves its room first.
const LITTLE_ROOM: u64 = 128 << 20;
/// The bytes that are reserved for a write of unknown length. SQLite writes at most half of that.
const UNKNOWN_WRITE_LEN: u64 = 128 << 10;

impl<V: Volume> Shared<V> {
    /// Returns how long the kernel may keep the attributes of a file or directory.
    pub(super) fn keep_attributes(&self, attr: &FileAttr) -> Duration {
        if attr.kind != FileType::RegularFile {
            return KEEP;
        }
        let node = self.inodes.get(attr.ino.0);
        if (node.as_ref()).is_some_and(|it| it.doubt_no.load(Ordering::Acquire) != 0) {
            return NO_KEEP;
        }
        let Some((cache, node)) = self.cache.as_ref().zip(node) else {
            return KEEP_FILE_ATTRIBUTES;
        };
        let is_leased = cache.renew_lease(&node);
        match node.open.lock().leased_count {
            // A handle that is opened later must find no more than a lease.
            _ if is_leased => LEASE,
            0 => KEEP_FILE_ATTRIBUTES,
            _ => NO_KEEP,
        }
    }

    /// Prepares a file that was opened for writes to the cache. It may use the mount.
    ///
    /// An early lease spares SQLite a request for each `fstat` before its first write.
    pub(super) fn lease_at_open(&self, cache: &Cache, node: &Arc<Node>, request: &OpenRequest<'_>) {
        if cache.renew_lease(node) {
            return;
        }
        cache.end_lease(node);
        if self.volume.expects_writes(request) {
            // The first write asks again, and gets the error.
            let _ = self.grant_lease(cache, node);
        }
    }

    /// Answers the request that precedes a write to the cache. It may use the mount.
    pub(super) fn admit_write(&self, cache: &Cache, node: &Arc<Node>, caller: Caller) -> Res<()> {
        let granted = self.grant_lease(cache, node);
        if granted == Ok(true) {
            return Ok(());
        }
        let len = node.cached.len();
        let (offset, write_len) = match Intent::of(caller.pid) {
            Intent::Read => return Ok(()),
            Intent::Write { offset, len } => (offset, len),
            Intent::Unknown => (None, UNKNOWN_WRITE_LEN),
        };
        granted?;
        match (node.open_file(), offset.or(len)) {
            (Some(file), Some(offset)) => reserve(&file, offset, write_len),
            _ => Ok(()),
        }
    }

    /// Lets programs write a file. Returns `false` if each write has to ask again.
    fn grant_lease(&self, cache: &Cache, node: &Arc<Node>) -> Res<bool> {
        let (path, file) = (node.path(), node.open_file().ok_or(Errno::EBADF)?);
        let check = || self.volume.may_write_cached(&path, &file);
        check()?;
        node.cached.backlog.write_to(&file)?;
        let is_first = {
            let _changing = node.cached.changing.lock();
            match cache.begin_writes(node) {
                Ok(is_first) => is_first,
                // The file has no name, or its mode lets no one read it. Its close writes it back.
                Err(e) if matches!(e.kind(), NOT_FOUND | DENIED) => return Ok(true),
                Err(e) => return Err(e.raw_os_error().map_or(Errno::EIO, Errno::from_i32)),
            }
        };
        let ended_count = node.cached.ended_count.load(Ordering::Acquire);
        self.volume.before_cached_write(&path, is_first);
        let has_room = has_room(&file);
        cache.grant_lease(node, has_room.then_some(ended_count));
        // The volume may have taken the file over since the first check.
        check().inspect_err(|_| match is_first {
            true => cache.take_over(node),
            false => cache.end_lease(node),
        })?;
        Ok(has_room)
    }
}

const NOT_FOUND: io::ErrorKind = io::ErrorKind::NotFound;
const DENIED: io::ErrorKind = io::ErrorKind::PermissionDenied;

fn has_room(file: &File) -> bool {
    // A file system that reports no size has no limit.
    rustix::fs::fstatvfs(file).map_or(true, |disk| {
        disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= LITTLE_ROOM
    })
}

/// Makes a full disk fail the write itself, as it does in a plain directory.
fn reserve(file: &File, offset: u64, len: u64) -> Res<()> {
    use rustix::io::Errno as Os;
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, offset, len) {
        Err(e @ (Os::NOSPC | Os::DQUOT)) => Err(errno(e)),
        // Not every file system reserves. The backlog keeps what it refuses later.
        _ => Ok(()),
    }
}
