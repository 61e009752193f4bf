//! Extended attributes, which the backing files store.
//!
//! Access control lists are refused, as on a file system without them; `cp` then uses `chmod`. The
//! kernel would enforce them only with `FUSE_POSIX_ACL`, which adds requests to path lookups.

use std::ffi::OsStr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use fuser::Errno;
use rustix::fs::{
    XattrFlags, fgetxattr, fgetxattr_query, lgetxattr, lgetxattr_query, llistxattr, lremovexattr,
    lsetxattr,
};

use super::Shared;
use super::sys::{Res, errno};
use crate::inode::Node;
use crate::volume::Volume;

const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// `XATTR_LIST_MAX` in linux/limits.h.
const MAX_LIST_LEN: usize = 64 << 10;

impl<V: Volume> Shared<V> {
    /// Sets an attribute.
    pub(super) fn set_xattr(&self, node: &Node, name: &OsStr, value: &[u8], flags: i32) -> Res<()> {
        refuse_acl(name)?;
        let flags = XattrFlags::from_bits_retain(flags.cast_unsigned());
        lsetxattr(self.xattr_path(node)?, name, value, flags).map_err(errno)
    }

    /// Reads an attribute and returns its length. An empty buffer asks for the length alone.
    pub(super) fn get_xattr(&self, node: &Node, name: &OsStr, buf: &mut [u8]) -> Res<usize> {
        refuse_acl(name)?;
        // The kernel asks for capabilities at each first write after a look at the attributes.
        let len = match (node.open_file(), buf.is_empty()) {
            (Some(file), true) => fgetxattr_query(&file, name),
            (Some(file), false) => fgetxattr(&file, name, buf),
            (None, true) => lgetxattr_query(self.xattr_path(node)?, name),
            (None, false) => lgetxattr(self.xattr_path(node)?, name, buf),
        };
        len.map_err(errno)
    }

    /// Reads the names of all attributes, each ended by NUL, and returns their length.
    pub(super) fn list_xattrs(&self, node: &Node, buf: &mut [u8]) -> Res<usize> {
        let mut all = vec![0_u8; MAX_LIST_LEN];
        let len = llistxattr(self.xattr_path(node)?, &mut all[..]).map_err(errno)?;
        let names = all[..len].split_inclusive(|byte| *byte == 0);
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
        lremovexattr(self.xattr_path(node)?, name).map_err(errno)
    }

    /// Returns a path that reaches a node from anywhere, through our own descriptor of the backing
    /// directory.
    fn xattr_path(&self, node: &Node) -> Res<PathBuf> {
        if node.is_virtual {
            return Err(Errno::EOPNOTSUPP);
        }
        let base = PathBuf::from(format!("/proc/thread-self/fd/{}", self.root.as_raw_fd()));
        let path = self.reach(node)?;
        // "/." makes the link itself resolve when the node is the root.
        Ok(base.join(match path.as_os_str().is_empty() {
            true => Path::new("."),
            false => &path,
        }))
    }
}

fn refuse_acl(name: &OsStr) -> Res<()> {
    match name.as_encoded_bytes().starts_with(ACL_PREFIX) {
        true => Err(Errno::EOPNOTSUPP),
        false => Ok(()),
    }
}
