//! The contents of files: reads and writes that the kernel does not serve itself, and syncs.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use fuser::Errno;

use super::Shared;
use super::sys::{Res, check, os, sync};
use crate::inode::Node;
use crate::volume::{Caller, Op, Volume};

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
        let mut buf = vec![0; size as usize];
        let mut len = 0;
        while len < buf.len() {
            match file.read_at(&mut buf[len..], offset + len as u64) {
                Ok(0) => break,
                Ok(n) => len += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(os(&e)),
            }
        }
        buf.truncate(len);
        Ok(buf)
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
                    Err(e) => return Err(os(&e)),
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

    pub(super) fn fsync(&self, node: &Node, is_data_only: bool, caller: Caller) -> Res<()> {
        if node.is_virtual {
            return Ok(());
        }
        let file = node.open_file().ok_or(Errno::EBADF)?;
        self.with_before(&Op::Fsync { path: &node.path() }, caller, || {
            sync(&file, is_data_only)
        })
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
