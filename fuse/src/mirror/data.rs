//! The contents of files: reads and writes that the kernel does not serve itself, and syncs.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use fuser::Errno;

use super::Shared;
use super::sys::{Res, check, errno, sync};
use crate::inode::Node;
use crate::volume::{Caller, Op, Serve, Volume};

impl<V: Volume> Shared<V> {
    pub(super) fn read(&self, node: &Node, offset: u64, size: u32) -> Res<Vec<u8>> {
        if node.is_virtual {
            let data = self
                .volume
                .virtual_file(&node.path())
                .map(|f| f.data)
                .unwrap_or_default();
            let start = usize::try_from(offset)
                .unwrap_or(usize::MAX)
                .min(data.len());
            let end = start.saturating_add(size as usize).min(data.len());
            return Ok(data[start..end].to_vec());
        }
        let Some(file) = node.open_file() else {
            return Err(Errno::EBADF);
        };
        let len = size as usize;
        (node.cached.backlog).read(offset, len, || read_backing(&file, offset, len))
    }

    /// Runs a read or write that bypasses the cache, while other handles of the file use it. Before
    /// Linux 6.6 the kernel does not keep the two coherent (`fuse_direct_io` in fs/fuse/file.c).
    pub(super) fn beside_cache<T>(&self, node: &Node, access: impl FnOnce() -> T) -> T {
        if self.cache.is_none() || node.open.lock().serve == Some(Serve::Direct) {
            return access();
        }
        // This writes dirty pages back first.
        self.kernel.forget_pages(node.ino, 0, 0);
        let result = access();
        self.kernel.forget_pages(node.ino, 0, 0);
        result
    }

    /// Writes pages that the kernel writes back. Their writes succeeded long ago, so this never
    /// waits for the volume, and also serves a file that is cut off.
    pub(super) fn write_back(&self, node: &Node, offset: u64, data: &[u8]) -> Res<u32> {
        let (path, file) = (node.path(), node.open_file().ok_or(Errno::EBADF)?);
        self.volume.may_write_cached(&path, &file)?;
        let was_behind = !node.cached.backlog.is_empty();
        if let Err(error) = node.cached.backlog.write(&file, offset, data) {
            if let Some(cache) = &self.cache {
                cache.end_lease(node);
            }
            if !was_behind {
                tracing::error!(
                    file = %path.display(), %error,
                    "cannot write the file: its last changes are only in memory, and programs get \
                     this error until the disk takes them; do not stop litefs before that"
                );
            }
            // After an error the kernel fails the close by itself, and the volume would not learn
            // of it (`fuse_flush` in fs/fuse/file.c). The flush reports the backlog.
            let has_writers = !node.open.lock().writers.is_empty();
            if !has_writers || !self.volume.watches(&path) {
                return Err(error.into());
            }
        }
        Ok(u32::try_from(data.len()).unwrap_or(u32::MAX))
    }

    pub(super) fn write(&self, node: &Node, offset: u64, data: &[u8], caller: Caller) -> Res<u32> {
        let file = node.open_file().ok_or(Errno::EBADF)?;
        let path = node.path();
        let op = Op::Write {
            path: &path,
            file: &file,
            offset,
            data,
        };
        node.cached.backlog.write_to(&file)?;
        self.volume.before(&op, caller)?;
        let write = || {
            let mut done = 0;
            if node.is_cut_off.load(Ordering::Acquire) {
                return Err(Errno::EIO); // while the volume waited
            }
            while done < data.len() {
                match file.write_at(&data[done..], offset + done as u64) {
                    Ok(n) => done += n,
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(_) if done > 0 => break,
                    Err(e) => return Err(e.into()),
                }
            }
            Ok(done)
        };
        let written = write();
        let is_whole = written.as_ref().is_ok_and(|n| *n == data.len());
        if let Some(errno) = (!is_whole).then(|| self.volume.failed(&op)).flatten() {
            return Err(errno);
        }
        let written = written?;
        self.volume.after(&op, caller);
        Ok(u32::try_from(written).unwrap_or(u32::MAX))
    }

    pub(super) fn fsync(
        &self,
        node: &Node,
        mark: u8,
        is_data_only: bool,
        caller: Caller,
    ) -> Res<()> {
        if node.is_virtual {
            return Ok(());
        }
        let file = node.open_file().ok_or(Errno::EBADF)?;
        node.cached.backlog.write_to(&file)?;
        self.with_before(
            &Op::Fsync {
                path: &node.path(),
                mark,
            },
            caller,
            || sync(&file, is_data_only),
        )
    }

    /// Answers `lseek(2)` for the next hole or the next data.
    pub(super) fn seek(&self, node: &Node, offset: u64, whence: fuser::Whence) -> Res<u64> {
        let file = node.open_file().ok_or(Errno::EBADF)?;
        if self.cache.is_some() {
            // The backing file has holes where the cache has dirty pages. This writes them back.
            self.kernel.forget_pages(node.ino, 0, 0);
            node.cached.backlog.write_to(&file)?;
        }
        let to = match whence {
            fuser::Whence::Data => rustix::fs::SeekFrom::Data(offset),
            fuser::Whence::Hole => rustix::fs::SeekFrom::Hole(offset),
        };
        // No other code uses the descriptor's offset.
        rustix::fs::seek(&*file, to).map_err(errno)
    }

    /// Answers `fallocate(2)`. The volume sees it as a truncation.
    pub(super) fn allocate(
        &self,
        node: &Node,
        offset: u64,
        length: u64,
        mode: i32,
        caller: Caller,
    ) -> Res<()> {
        let file = node.open_file().ok_or(Errno::EBADF)?;
        let path = node.path();
        let (offset, length) = (
            i64::try_from(offset).map_err(|_| Errno::EFBIG)?,
            i64::try_from(length).map_err(|_| Errno::EFBIG)?,
        );
        let size = offset
            .checked_add(length)
            .ok_or(Errno::EFBIG)?
            .cast_unsigned();
        self.with_before(&Op::Truncate { path: &path, size }, caller, || {
            // SAFETY: the descriptor is open.
            check(unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, length) }).map(|_| ())
        })
    }
}

fn read_backing(file: &File, offset: u64, max_len: usize) -> Res<Vec<u8>> {
    let mut buf = vec![0; max_len];
    let mut len = 0;
    while len < buf.len() {
        match file.read_at(&mut buf[len..], offset + len as u64) {
            Ok(0) => break,
            Ok(n) => len += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e.into()),
        }
    }
    buf.truncate(len);
    Ok(buf)
}
