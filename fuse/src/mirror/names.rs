//! Names in directories: lookup, creation, links, renaming and removal.

use std::ffi::OsStr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fuser::{Errno, FileAttr, INodeNo};
use rustix::fs::{AtFlags, Stat};

use super::sys::{Res, check, cstr, errno, is_dir};
use super::{KEEP, NO_KEEP, Shared};
use crate::attr;
use crate::inode::{Moved, Node};
use crate::volume::{Caller, Op, Volume};

impl<V: Volume> Shared<V> {
    /// Finds a name, counting one lookup: the entry, and how long the kernel may keep the name.
    pub(super) fn lookup(&self, parent: INodeNo, name: &OsStr) -> Res<(FileAttr, Duration)> {
        let path = self.node(parent)?.child(name);
        if self.volume.is_virtual_name(&path) {
            return match self.volume.virtual_file(&path) {
                Some(file) => {
                    // A lock must stay one inode.
                    let is_versioned = self.cache.is_some() && !file.is_lock;
                    let version = is_versioned.then_some((file.data.len(), file.mtime));
                    let node = self.inodes.intern_virtual(&path, version);
                    Ok((attr::of_virtual(node.ino, &file), NO_KEEP))
                }
                None => Ok((attr::negative(), NO_KEEP)),
            };
        }
        match self.stat_path(&path) {
            Ok(st) => {
                let node = self.inodes.intern(&st, &path);
                // The kernel may have forgotten the file during a doubt.
                if self.volume.doubt(&path, None) != crate::Doubt::Over {
                    node.doubt();
                }
                // With the cache the kernel keeps the first length that it hears. The daemon may
                // have changed the file before it could find the node to report that.
                self.inodes.await_patch(attr::key(&st));
                let may_differ = self.cache.is_some() || self.watches_files;
                let again = may_differ.then(|| self.stat_node(&node).ok()).flatten();
                let attr = attr::from_stat(node.ino, &again.unwrap_or(st));
                Ok((attr, self.keep_name(&path)))
            }
            // The daemon cannot announce a new file while a request holds its directory.
            Err(e) if e.code() == libc::ENOENT && self.volume.may_watch(&path) => {
                Ok((attr::negative(), NO_KEEP))
            }
            Err(e) if e.code() == libc::ENOENT => Ok((attr::negative(), self.keep_name(&path))),
            Err(e) => Err(e),
        }
    }

    /// Returns how long the kernel may keep a name: not at all if a virtual file may take it.
    pub(super) fn keep_name(&self, path: &Path) -> Duration {
        match self.volume.may_appear(path) {
            true => NO_KEEP,
            false => KEEP,
        }
    }

    /// Interns what was just made at a path.
    fn made(&self, path: &Path) -> Res<FileAttr> {
        let st = self.stat_path(path)?;
        Ok(attr::from_stat(self.inodes.intern(&st, path).ino, &st))
    }

    pub(super) fn refuse_virtual(&self, path: &Path) -> Res<()> {
        if self.volume.is_virtual_name(path) {
            Err(Errno::EPERM)
        } else {
            Ok(())
        }
    }

    /// Returns the path for a new entry `name` in the directory `parent`. Fails if a virtual file
    /// has that path.
    pub(super) fn new_path(&self, parent: INodeNo, name: &OsStr) -> Res<PathBuf> {
        let path = self.node(parent)?.child(name);
        self.refuse_virtual(&path).map(|()| path)
    }

    /// Refuses a file of the type in `mode` at a path where the volume needs a regular one.
    fn refuse_special(&self, path: &Path, mode: u32) -> Res<()> {
        let is_plain = matches!(mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR);
        match !is_plain && self.volume.needs_regular_file(path) {
            true => Err(Errno::EPERM),
            false => Ok(()),
        }
    }

    /// The same for the file at `from`, if there is one.
    pub(super) fn refuse_special_from(&self, from: &Path, to: &Path) -> Res<()> {
        self.stat_path(from)
            .map_or(Ok(()), |st| self.refuse_special(to, st.st_mode))
    }

    /// Creates a file of any type, without opening it.
    pub(super) fn make_node(
        &self,
        path: &Path,
        mode: u32,
        rdev: u32,
        caller: Caller,
    ) -> Res<FileAttr> {
        self.refuse_special(path, mode)?;
        let make = || {
            let c = cstr(path)?;
            // SAFETY: `c` is NUL-terminated and lives through the call.
            check(unsafe {
                libc::mknodat(self.root.as_raw_fd(), c.as_ptr(), mode, u64::from(rdev))
            })?;
            self.give(path, mode, caller, false)?;
            self.made(path)
        };
        if mode & libc::S_IFMT != libc::S_IFREG {
            // A pipe, a socket or a device: nothing that the volume could read, and a pipe it would
            // wait for.
            return make();
        }
        self.with_before(&Op::Create { path }, caller, make)
    }

    /// Creates a directory.
    pub(super) fn make_dir(&self, path: &Path, mode: u32, caller: Caller) -> Res<FileAttr> {
        let c = cstr(path)?;
        // SAFETY: `c` is NUL-terminated and lives through the call.
        check(unsafe { libc::mkdirat(self.root.as_raw_fd(), c.as_ptr(), mode & 0o7777) })?;
        self.give(path, mode, caller, false)?;
        self.made(path)
    }

    /// Creates a symbolic link.
    pub(super) fn make_symlink(&self, path: &Path, target: &Path, caller: Caller) -> Res<FileAttr> {
        self.refuse_special(path, libc::S_IFLNK)?;
        let (t, c) = (cstr(target)?, cstr(path)?);
        // SAFETY: both strings are NUL-terminated and live through the call.
        check(unsafe { libc::symlinkat(t.as_ptr(), self.root.as_raw_fd(), c.as_ptr()) })?;
        self.give(path, 0, caller, true)?;
        self.made(path)
    }

    /// Gives a file another name.
    pub(super) fn link(
        &self,
        node: &Node,
        parent: INodeNo,
        name: &OsStr,
        caller: Caller,
    ) -> Res<FileAttr> {
        let (from, to) = (node.path(), self.node(parent)?.child(name));
        if node.is_virtual {
            return Err(Errno::EPERM);
        }
        self.refuse_virtual(&to)?;
        self.refuse_special_from(&from, &to)?;
        let (from, to) = (from.as_path(), to.as_path());
        self.with_before(&Op::Link { from, to }, caller, || {
            let (root, how) = (&self.root, AtFlags::empty());
            rustix::fs::linkat(root, cstr(from)?, root, cstr(to)?, how).map_err(errno)?;
            self.made(to)
        })
    }

    pub(super) fn unlink(&self, path: &Path, caller: Caller, flags: i32) -> Res<()> {
        self.refuse_virtual(path)?;
        let st = self.stat_path(path)?;
        if self.volume.outlives_removal(path) {
            return Ok(());
        }
        let remove = || {
            let c = cstr(path)?;
            // SAFETY: `c` is NUL-terminated and lives through the call.
            check(unsafe { libc::unlinkat(self.root.as_raw_fd(), c.as_ptr(), flags) })?;
            self.name_is_gone(&st, path);
            Ok(())
        };
        match flags {
            0 => self.with_before(&Op::Unlink { path }, caller, remove),
            _ => remove(),
        }
    }

    fn name_is_gone(&self, st: &Stat, path: &Path) {
        crate::notify::name_is_gone(&self.inodes, self.cache.as_deref(), &self.root, st, path);
    }

    pub(super) fn rename(&self, from: &Path, to: &Path, flags: u32, caller: Caller) -> Res<()> {
        self.refuse_virtual(from)?;
        self.refuse_virtual(to)?;
        let exchange = flags & libc::RENAME_EXCHANGE != 0;
        let replaced = self.stat_path(to).ok();
        let moved = self.stat_path(from)?;
        self.with_before(&Op::Rename { from, to, exchange }, caller, || {
            let (a, b) = (cstr(from)?, cstr(to)?);
            let root = self.root.as_raw_fd();
            // SAFETY: both strings are NUL-terminated and live through the call.
            check(unsafe { libc::renameat2(root, a.as_ptr(), root, b.as_ptr(), flags) })?;
            match replaced {
                Some(other) if exchange => {
                    let (a, b) = (moved_file(&moved), moved_file(&other));
                    self.inodes.exchanged((&a, from), (&b, to));
                    return Ok(());
                }
                Some(other) if attr::key(&other) != attr::key(&moved) => {
                    self.name_is_gone(&other, to);
                }
                _ => {}
            }
            self.inodes.renamed(&moved_file(&moved), from, to);
            Ok(())
        })
    }
}

fn moved_file(st: &Stat) -> Moved {
    Moved {
        key: attr::key(st),
        is_dir: is_dir(st),
    }
}
