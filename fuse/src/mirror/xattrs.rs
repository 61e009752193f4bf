//! Extended attributes, which the backing files store.
//!
//! Access control lists are refused, as on a file system without them; `cp` then uses `chmod`. The
//! kernel would enforce them only with `FUSE_POSIX_ACL`, which adds requests to path lookups.

use std::ffi::{CString, OsStr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use fuser::Errno;

use super::Shared;
use super::sys::{Res, check, cstr, last};
use crate::inode::Node;
use crate::volume::Volume;

const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// `XATTR_LIST_MAX` in linux/limits.h.
const MAX_LIST_LEN: usize = 64 << 10;

impl<V: Volume> Shared<V> {
    /// Sets an attribute.
    pub(super) fn set_xattr(&self, node: &Node, name: &OsStr, value: &[u8], flags: i32) -> Res<()> {
        refuse_acl(name)?;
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
        refuse_acl(name)?;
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
        let mut all = vec![0_u8; MAX_LIST_LEN];
        let path = self.xattr_path(node)?;
        // SAFETY: the string is NUL-terminated, the buffer has this length.
        let len = unsafe { libc::llistxattr(path.as_ptr(), all.as_mut_ptr().cast(), all.len()) };
        let names = all[..xattr_len(len)?].split_inclusive(|byte| *byte == 0);
        let shown: Vec<u8> = names
            .filter(|name| !name.starts_with(ACL_PREFIX))
            .flatten()
            .copied()
            .collect();
        if !buf.is_empty() {
            buf.get_mut(..shown.len())
                .ok_or(Errno::ERANGE)?
                .copy_from_slice(&shown);
        }
        Ok(shown.len())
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
        let base = PathBuf::from(format!("/proc/thread-self/fd/{}", self.root.as_raw_fd()));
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

fn refuse_acl(name: &OsStr) -> Res<()> {
    match name.as_encoded_bytes().starts_with(ACL_PREFIX) {
        true => Err(Errno::EOPNOTSUPP),
        false => Ok(()),
    }
}
