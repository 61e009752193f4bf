//! Directory listings.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::FileType;

use super::Shared;
use super::sys::{Res, errno};
use crate::inode::Node;
use crate::volume::Volume;

/// First directory cookie of virtual names; ext4, whose cookies are the largest, ends below it.
const VIRTUAL_COOKIES: u64 = 0x7fff_ffff_0000_0000;

impl<V: Volume> Shared<V> {
    /// Lists a directory from a cookie on, until `add` says that the reply is full.
    ///
    /// The cookies are those of the backing directory, which stay right while names come and go, so
    /// that no handle is needed. Virtual names come last, with cookies that no file system uses.
    pub(super) fn list(
        &self,
        node: &Node,
        offset: u64,
        mut add: impl FnMut(u64, u64, FileType, &OsStr) -> bool,
    ) -> Res<()> {
        let path = node.path();
        if offset < VIRTUAL_COOKIES {
            let dir = self.open_backing_file(&path, libc::O_RDONLY | libc::O_DIRECTORY, 0)?;
            rustix::fs::seek(&dir, rustix::fs::SeekFrom::Start(offset)).map_err(errno)?;
            let mut buf = Vec::with_capacity(32 * 1024);
            let mut entries = rustix::fs::RawDir::new(&dir, buf.spare_capacity_mut());
            while let Some(entry) = entries.next() {
                let entry = entry.map_err(errno)?;
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                if self.watches_files && path.as_os_str().is_empty() && self.volume.hides(name) {
                    continue;
                }
                let kind = crate::attr::kind(entry.file_type().as_raw_mode());
                let cookie = entry.next_entry_cookie().min(VIRTUAL_COOKIES);
                if add(entry.ino(), cookie, kind, name) {
                    return Ok(());
                }
            }
        }
        let names = self.volume.virtual_names(&path);
        // A cookie past every name is the backing directory's own mark of its end.
        let first = usize::try_from(offset.saturating_sub(VIRTUAL_COOKIES)).unwrap_or(usize::MAX);
        for (i, name) in names.iter().enumerate().skip(first) {
            let cookie = VIRTUAL_COOKIES + i as u64 + 1;
            if add(u64::MAX, cookie, FileType::RegularFile, name) {
                break;
            }
        }
        Ok(())
    }
}
