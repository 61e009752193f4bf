//! Owners and modes of new files, and the access checks that the kernel leaves to the daemon.

use std::os::fd::AsRawFd;
use std::path::Path;

use fuser::{AccessFlags, Errno};

use super::Shared;
use super::sys::{Res, check, cstr, is_dir};
use crate::inode::Node;
use crate::volume::{Caller, OpenRequest, Volume};

impl<V: Volume> Shared<V> {
    /// Gives a new file or directory to the caller, as a file system would.
    pub(super) fn give(&self, path: &Path, mode: u32, caller: Caller, is_link: bool) -> Res<()> {
        let c = cstr(path)?;
        let root = self.root.as_raw_fd();
        // The file has already inherited the group of a directory with the setgid bit.
        let parent = self.stat_path(path.parent().unwrap_or(Path::new("")))?;
        let inherits = parent.st_mode & libc::S_ISGID != 0;
        if self.is_root && (caller.uid, caller.gid) != (0, 0) {
            let gid = if inherits { u32::MAX } else { caller.gid };
            // SAFETY: `c` is NUL-terminated and lives through the call.
            check(unsafe {
                libc::fchownat(root, c.as_ptr(), caller.uid, gid, libc::AT_SYMLINK_NOFOLLOW)
            })?;
        }
        if !is_link && mode & self.umask != 0 {
            let made = self.stat_path(path)?;
            let inherited = if is_dir(&made) {
                made.st_mode & libc::S_ISGID
            } else {
                0
            };
            let mode = (mode & 0o7777) | inherited;
            // SAFETY: as above.
            check(unsafe { libc::fchmodat(root, c.as_ptr(), mode, 0) })?;
        }
        Ok(())
    }

    /// Checks an open where the kernel does not. The shared backing file may have been opened
    /// before the mode changed.
    pub(super) fn check_access(
        &self,
        node: &Node,
        request: &OpenRequest<'_>,
        flags: i32,
    ) -> Res<()> {
        let (has_file, has_programs) = {
            let open = node.open.lock();
            (open.file.is_some(), open.handle_count > 0)
        };
        // Root is refused only an immutable file. The cache may have kept that open since before.
        if !has_file || self.is_root && has_programs {
            return Ok(());
        }
        let path = cstr(request.path)?;
        let mode = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => libc::R_OK,
            libc::O_WRONLY => libc::W_OK,
            _ => libc::R_OK | libc::W_OK,
        };
        // SAFETY: the string is NUL-terminated and lives through the call.
        let may = unsafe {
            libc::faccessat(self.root.as_raw_fd(), path.as_ptr(), mode, libc::AT_EACCESS)
        };
        check(may).map(|_| ())
    }

    /// Answers `access(2)`.
    pub(super) fn access(&self, node: &Node, mask: AccessFlags) -> Res<()> {
        if node.is_virtual {
            let refused = mask.intersects(AccessFlags::W_OK | AccessFlags::X_OK);
            return if refused { Err(Errno::EACCES) } else { Ok(()) };
        }
        let path = cstr(&node.path())?;
        // Only the daemon's own user gets here (see `mount`), so the caller has the daemon's
        // rights.
        let flags = libc::AT_EACCESS | libc::AT_SYMLINK_NOFOLLOW;
        // SAFETY: the string is NUL-terminated and lives through the call.
        check(unsafe { libc::faccessat(self.root.as_raw_fd(), path.as_ptr(), mask.bits(), flags) })
            .map(|_| ())
    }
}
