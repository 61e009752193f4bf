//! Shows programs what the daemon has written into a backing file (INV-CACHE-2).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use rustix::fs::AtFlags;

use super::{Cache, current, known_to_kernel, only_mtime, within_bound};
use crate::inode::Node;

/// The part of a backing file that the daemon has changed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    /// Any byte, the length and the time.
    All,
    /// The bytes from this offset on. The file has not shrunk.
    From(u64),
}

impl Cache {
    /// Makes the kernel forget the changed pages, and sets its length and time of the file.
    pub(crate) fn show(self: &Arc<Self>, node: &Arc<Node>, change: Change) -> io::Result<()> {
        if let Change::From(offset) = change
            && self.show_growth(node, offset)?
        {
            return Ok(());
        }
        let (cache, node) = (self.clone(), node.clone());
        within_bound(move || cache.show_all(&node))
    }

    /// Shows a file that has not shrunk, without a request to the daemon. Returns `false` if it has.
    fn show_growth(&self, node: &Arc<Node>, offset: u64) -> io::Result<bool> {
        let own = node.cached.followed.lock().as_ref().map(|f| f.own.clone());
        let Some((own, backing)) = own.zip(node.open_file()) else {
            return Ok(false);
        };
        let (len, known_len) = (backing.metadata()?.len(), known_to_kernel(&own)?.stx_size);
        if len < known_len {
            return Ok(false);
        }
        self.take_over(node);
        if len > known_len {
            // A store is the only message that sets the length (`fuse_notify_store`, fs/fuse/dev.c).
            let mut last = [0];
            std::os::unix::fs::FileExt::read_exact_at(&*backing, &mut last, len - 1)?;
            self.kernel.store(node.ino, len - 1, &last);
        }
        self.kernel.forget_pages(node.ino, offset.min(known_len), 0);
        Ok(true)
    }

    fn show_all(&self, node: &Arc<Node>) -> io::Result<()> {
        let _changing = node.cached.changing.lock();
        self.take_over(node);
        self.kernel.forget_pages(node.ino, 0, 0);
        let own = self.follow(node)?;
        let backing = node
            .open_file()
            .ok_or(io::ErrorKind::NotFound)?
            .metadata()?;
        let path = current::path_of(&own);
        // The daemon answers both calls with the backing file's attributes, and changes nothing.
        self.as_own(|| {
            if known_to_kernel(&own)?.stx_size != backing.len() {
                let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes())?;
                // SAFETY: the string is NUL-terminated and lives through the call.
                if unsafe { libc::truncate(path.as_ptr(), backing.len().cast_signed()) } != 0 {
                    return Err(io::Error::last_os_error());
                }
            }
            let times = only_mtime(backing.mtime(), backing.mtime_nsec());
            let set = rustix::fs::utimensat(rustix::fs::CWD, &path, &times, AtFlags::empty());
            Ok(set?)
        })
    }

    /// Opens the daemon's descriptor early, for a later [`show`](Self::show) that must use no name.
    pub(crate) fn prepare_to_show(&self, node: &Arc<Node>) -> io::Result<()> {
        self.follow(node).map(drop)
    }
}
