//! Extended attributes, which the backing files store.

use std::ffi::{CString, OsStr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use fuser::Errno;

use super::Shared;
use super::sys::{Res, check, cstr, last};
use crate::inode::Node;
use crate::volume::Volume;

impl<V: Volume> Shared<V> {
    /// Sets an attribute.
    pub(super) fn set_xattr(&self, node: &Node, name: &OsStr, value: &[u8], flags: i32) -> Res<()> {
        let (path, name) = (self.xattr_path(node)?, cstr(Path::new(name))?);
        // SAFETY: both strings are NUL-terminated, `value` lives through the call.
        check(unsafe {
            libc::lsetxattr(
                path.as_ptr(),
                name.as_ptr(),
                value.as_ptr().cast(),
                value.len(),
                flags,
            )
        })
        .map(|_| ())
    }

    /// Reads an attribute and returns its length. An empty buffer asks for the length alone.
    pub(super) fn get_xattr(&self, node: &Node, name: &OsStr, buf: &mut [u8]) -> Res<usize> {
        let name = cstr(Path::new(name))?;
        // The kernel asks for capabilities at each first write after a look at the attributes.
        if let Some(file) = node.open_file() {
            // SAFETY: the string is NUL-terminated, the buffer has this length, the descriptor is
            // open.
            return xattr_len(unsafe {
                libc::fgetxattr(
                    file.as_raw_fd(),
                    name.as_ptr(),
                    buf.as_mut_ptr().cast(),
                    buf.len(),
                )
            });
        }
        let path = self.xattr_path(node)?;
        // SAFETY: both strings are NUL-terminated, the buffer has this length.
        xattr_len(unsafe {
            libc::lgetxattr(
                path.as_ptr(),
                name.as_ptr(),
                buf.as_mut_ptr().cast(),
                buf.len(),
            )
        })
    }

    /// Reads the names of all attributes, each ended by NUL, and returns their length.
    pub(super) fn list_xattrs(&self, node: &Node, buf: &mut [u8]) -> Res<usize> {
        let path = self.xattr_path(node)?;
        // SAFETY: the string is NUL-terminated, the buffer has this length.
        xattr_len(unsafe { libc::llistxattr(path.as_ptr(), buf.as_mut_ptr().cast(), buf.len()) })
    }

    /// Removes an attribute.
    pub(super) fn remove_xattr(&self, node: &Node, name: &OsStr) -> Res<()> {
        let (path, name) = (self.xattr_path(node)?, cstr(Path::new(name))?);
        // SAFETY: both strings are NUL-terminated and live through the call.
        check(unsafe { libc::lremovexattr(path.as_ptr(), name.as_ptr()) }).map(|_| ())
    }

    /// Returns a path that reaches a node from anywhere, through our own descriptor of the backing
    /// directory.
    fn xattr_path(&self, node: &Node) -> Res<CString> {
        if node.is_virtual {
            return Err(Errno::EOPNOTSUPP);
        }
        let base = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        let path = self.reach(node)?;
        // "/." makes the link itself resolve when the node is the root.
        cstr(&base.join(if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            &path
        }))
    }
}

fn xattr_len(n: libc::ssize_t) -> Res<usize> {
    usize::try_from(n).map_err(|_| last())
}
