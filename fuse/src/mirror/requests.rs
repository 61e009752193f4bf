//! The requests of the kernel. Each method picks a thread, calls [`super::Shared`], and replies.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileAttr, FileHandle, FileType,
    Filesystem, Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, LockType,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, Whence,
    WriteFlags, XattrFlags,
};

use super::attributes::Change;
use super::handles::{Kind, mark, writable};
use super::locks::{Asked, TELL, TERMS};
use super::sys::{Res, errno, sync};
use super::{KEEP, MirrorFs, NO_KEEP, Shared, caller, relays};
use crate::attr::{self, bits, type_bits};
use crate::inode::Node;
use crate::volume::{self, Caller, Finish, LockRange, OpenRequest, Volume};

fn done(reply: ReplyEmpty, result: Res<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e),
    }
}

fn request_to_open(path: &Path, flags: OpenFlags, caller: Caller) -> OpenRequest<'_> {
    OpenRequest {
        path,
        writable: writable(flags.0),
        create: false,
        flags: flags.0,
        caller,
    }
}

impl<V: Volume> Shared<V> {
    fn reply_entry(&self, reply: ReplyEntry, result: Res<FileAttr>) {
        match result {
            Ok(a) => reply.entry_with_ttls(&self.keep_attributes(&a), &KEEP, &a, Generation(0)),
            Err(e) => reply.error(e),
        }
    }

    fn reply_attr(&self, reply: ReplyAttr, result: Res<FileAttr>) {
        match result {
            Ok(a) if self.inodes.barriers.is_changing(a.ino.0) => reply.attr(&NO_KEEP, &a),
            Ok(a) => reply.attr(&self.keep_attributes(&a), &a),
            Err(e) => reply.error(e),
        }
    }

    fn attr(&self, node: &Node) -> Res<FileAttr> {
        Ok(attr::from_stat(node.ino, &self.stat_node(node)?))
    }
}

impl<V: Volume> Filesystem for MirrorFs<V> {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        for wanted in [
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            InitFlags::FUSE_CACHE_SYMLINKS,
        ] {
            // An older kernel lacks some; nothing depends on them but speed.
            let _ = config.add_capabilities(wanted);
        }
        // The volume must see the pieces of a large write in their order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        match self.shared.cache {
            None => crate::passthrough::ask_for(config)?,
            // Every Linux since 3.15 has it. Without it, each write would come as a request.
            Some(_) => drop(config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE)),
        }
        if self.shared.user_space_locks {
            config
                .add_capabilities(InitFlags::FUSE_POSIX_LOCKS)
                .map_err(|_| {
                    let what = "this kernel cannot leave file locks to a daemon";
                    io::Error::new(io::ErrorKind::Unsupported, what)
                })?;
        }
        if self.shared.watches_files {
            // Every Linux since 3.1 has it.
            let _ = config.add_capabilities(InitFlags::FUSE_FLOCK_LOCKS);
        }
        Ok(())
    }

    fn destroy(&self) {
        self.shared.end_lock_waits();
        // `Mounted::unmount` takes the device away first.
        if self.shared.kernel.device().is_some() {
            self.shared.volume.disconnected();
        }
    }

    fn interrupt(&self, _req: &Request, request: RequestId) -> Res<()> {
        self.shared.interrupt(request)
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (barrier, name) = (
            self.shared.inodes.barriers.at(parent.0, name),
            name.to_owned(),
        );
        self.shared.do_hooked(barrier.is_some(), move |s| {
            barrier.iter().for_each(|barrier| barrier.pass());
            match s.lookup(parent, &name) {
                Ok((a, _)) if barrier.is_some() || s.inodes.barriers.is_changing(a.ino.0) => {
                    reply.entry(&NO_KEEP, &a, Generation(0));
                }
                Ok((a, keep)) => {
                    let keep_attributes = keep.min(s.keep_attributes(&a));
                    reply.entry_with_ttls(&keep_attributes, &keep, &a, Generation(0));
                }
                Err(e) => reply.error(e),
            }
        });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.shared.inodes.forget(ino.0, nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let (s, caller) = (&self.shared, caller(req));
        let node = match s.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        match (s.cache.clone(), fh.map(Kind::of)) {
            _ if node.is_virtual => s.do_hooked(false, move |s| match s.virtual_attr(&node) {
                Ok(a) => reply.attr(&NO_KEEP, &a),
                Err(e) => reply.error(e),
            }),
            _ if super::attributes::is_withheld(&*s.volume, &node, caller) => {
                reply.error(Errno::EIO)
            }
            (Some(cache), Some(Kind::Leased)) => s.do_waiting(move |s| {
                let admitted = s.admit_write(&cache, &node, caller);
                s.reply_attr(reply, admitted.and_then(|()| s.attr(&node)));
            }),
            _ => s.reply_attr(reply, s.attr(&node)),
        }
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let change = Change {
            mode: changes.mode.map(bits),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime,
            mtime: changes.mtime,
        };
        let (s, caller) = (&self.shared, caller(req));
        if s.is_own(caller) {
            // The cache only wants the kernel to learn the backing file's length and time.
            return s.reply_attr(reply, s.any_node(ino).and_then(|node| s.attr(&node)));
        }
        if s.cache.is_some() && change.is_only_mtime() {
            let node = s.any_node(ino);
            let may_wait = fh.is_none() && (node.iter()).any(|it| s.volume.watches(&it.path()));
            let set = move |s: &Arc<Shared<V>>| match node
                .and_then(|n| s.set_mtime(&n, &change, fh.is_some(), caller))
            {
                Ok(a) => reply.attr(&NO_KEEP, &a),
                Err(e) => reply.error(e),
            };
            return if may_wait { s.do_waiting(set) } else { set(s) };
        }
        let node = match s.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let may_wait = s.watches_files || change.size.is_some() && s.volume.may_wait(&node.path());
        s.do_hooked(may_wait, move |s| {
            s.reply_attr(reply, s.set_attributes(&node, &change, caller));
        });
    }

    fn readlink(&self, _req: &Request, ino: INodeNo, reply: ReplyData) {
        let link = self.shared.node(ino).and_then(|n| {
            self.shared.volume.may_follow(&n.path())?;
            rustix::fs::readlinkat(&*self.shared.root, n.path(), Vec::new()).map_err(errno)
        });
        match link {
            Ok(target) => reply.data(target.as_bytes()),
            Err(e) => reply.error(e),
        }
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, caller) = (name.to_owned(), caller(req));
        let mode = type_bits(kind) | bits(mode);
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let make = |path: PathBuf| {
                let make = || s.make_node(&path, mode, rdev, caller);
                match mode & libc::S_IFMT {
                    libc::S_IFREG => s.changing(&volume::Change::Make(&path), caller, make),
                    _ => make(),
                }
            };
            s.reply_entry(reply, s.new_path(parent, &name).and_then(make));
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, caller) = (name.to_owned(), caller(req));
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let make = |path: PathBuf| {
                s.changing(&volume::Change::Make(&path), caller, || {
                    s.make_dir(&path, bits(mode), caller)
                })
            };
            s.reply_entry(reply, s.new_path(parent, &name).and_then(make));
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let path = match self.shared.node(parent) {
            Ok(parent) => parent.child(name),
            Err(e) => return reply.error(e),
        };
        let (s, caller) = (&self.shared, caller(req));
        s.do_hooked(s.watches_files || s.volume.may_wait(&path), move |s| {
            let remove = || s.unlink(&path, caller, 0);
            done(
                reply,
                s.changing(&volume::Change::Remove(&path), caller, remove),
            );
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let path = self.shared.node(parent).map(|parent| parent.child(name));
        let caller = caller(req);
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let remove = |path: PathBuf| {
                let remove = || s.unlink(&path, caller, libc::AT_REMOVEDIR);
                s.changing(&volume::Change::Remove(&path), caller, remove)
            };
            done(reply, path.and_then(remove));
        });
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, target, caller) = (link_name.to_owned(), target.to_owned(), caller(req));
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let make = |path: PathBuf| {
                s.changing(&volume::Change::Make(&path), caller, || {
                    s.make_symlink(&path, &target, caller)
                })
            };
            s.reply_entry(reply, s.new_path(parent, &name).and_then(make));
        });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (name, newname, caller) = (name.to_owned(), newname.to_owned(), caller(req));
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let result = s.node(parent).and_then(|a| {
                let (from, to) = (a.child(&name), s.node(newparent)?.child(&newname));
                s.refuse_special_from(&from, &to)?;
                let mut change = volume::Change::Rename(&from, &to);
                if flags.bits() & libc::RENAME_EXCHANGE != 0 {
                    s.refuse_special_from(&to, &from)?;
                    change = volume::Change::Exchange(&from, &to);
                }
                s.changing(&change, caller, || {
                    s.rename(&from, &to, flags.bits(), caller)
                })
            });
            done(reply, result);
        });
    }

    fn link(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let (name, caller) = (newname.to_owned(), caller(req));
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let link = |node: Arc<Node>| {
                let (from, to) = (node.path(), s.node(newparent)?.child(&name));
                s.changing(&volume::Change::Link(&from, &to), caller, || {
                    s.link(&node, newparent, &name, caller)
                })
            };
            s.reply_entry(reply, s.node(ino).and_then(link));
        });
    }

    fn open(
        &self,
        req: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        if self.shared.is_own(caller(req)) {
            return self.shared.open_own(&node, reply);
        }
        let path = node.path();
        let caller = caller(req);
        let request = request_to_open(&path, flags, caller);
        if !node.is_virtual
            && let Err(e) = self.shared.check_access(&node, &request, flags.0)
        {
            return reply.error(e);
        }
        let opening = self.shared.openings.begin(Some(node.ino));
        let open = move |s: &Arc<Shared<V>>| {
            s.open_now(&node, &request_to_open(&node.path(), flags, caller), reply);
            drop(opening);
        };
        let s = &self.shared;
        let may_wait = s.volume.open_may_block(&request) || s.watches_files && request.writable;
        s.do_hooked(may_wait, open);
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let s = &self.shared;
        // Not EIO for a file that is cut off: SQLite would call it corrupt (`unixRead` in
        // os_unix.c), and some programs remove such a database.
        let Ok(node) = s.node(ino) else {
            return reply.error(Errno::ESTALE);
        };
        let answer = |read: Res<Vec<u8>>| match read {
            Ok(data) => reply.data(&data),
            Err(e) => reply.error(e),
        };
        match Kind::of(fh) {
            _ if node.is_virtual => {
                s.do_hooked(false, move |s| answer(s.read(&node, offset, size)))
            }
            Kind::Direct => s.do_hooked(false, move |s| {
                answer(s.beside_cache(&node, || s.read(&node, offset, size)));
            }),
            _ => answer(s.read(&node, offset, size)),
        }
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (s, caller) = (&self.shared, caller(req));
        let answer = |written| match written {
            Ok(n) => reply.written(n),
            Err(e) => reply.error(e),
        };
        if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            return answer(s.any_node(ino).and_then(|n| s.write_back(&n, offset, data)));
        }
        let node = match s.node(ino) {
            Ok(node) => node,
            Err(e) => return answer(Err(e)),
        };
        let data = data.to_vec();
        s.do_hooked(s.volume.may_wait(&node.path()), move |s| {
            let write = || s.write(&node, offset, &data, caller);
            answer(match Kind::of(fh) {
                Kind::Direct => s.beside_cache(&node, write),
                _ => write(),
            });
        });
    }

    fn flush(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let (s, caller) = (&self.shared, caller(req));
        if !s.user_space_locks && !s.watches_files {
            // There is nothing to do on close, and the kernel never asks again.
            return reply.error(Errno::ENOSYS);
        }
        let node = match s.any_node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        if s.user_space_locks {
            s.unlock(&node, lock_owner, LockRange::ALL);
        }
        match s.watches(&node, fh) {
            true => s.do_waiting(move |s| done(reply, s.flush(&node, fh, caller))),
            false => {
                // A rename may follow before the release.
                node.open.lock().writers.retain(|(it, _)| *it != fh.0);
                reply.ok();
            }
        }
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let range = LockRange { start, end };
        match Asked::new(req, fh, lock_owner, range, typ, 0) {
            Some(asked) => self.shared.test_lock(ino, &asked, reply),
            None => reply.error(Errno::EINVAL),
        }
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let range = LockRange { start, end };
        let node = match self.shared.any_node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        match Asked::new(req, fh, lock_owner, range, typ, pid) {
            Some(asked) => self.shared.lock(node, asked.blocking(sleep), reply),
            None => {
                self.shared.unlock(&node, lock_owner, range);
                reply.ok();
            }
        }
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let asked = Asked::new(req, fh, lock_owner, LockRange::ALL, typ, pid);
        match self.shared.any_node(ino) {
            Ok(node) => {
                self.shared
                    .flock(&node, lock_owner, asked.map(|it| it.blocking(sleep)), reply)
            }
            Err(e) => reply.error(e),
        }
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        if relays::is_relay(cmd, fh) {
            let (s, caller, argument) = (&self.shared, caller(req), in_data.to_vec());
            return match s.node(ino) {
                Ok(node) => {
                    s.do_hooked(
                        s.volume.may_wait(&node.path()),
                        move |s| match relays::write(s, &node, &argument, caller) {
                            Ok(len) => reply.ioctl(len, &[]),
                            Err(e) => reply.error(e),
                        },
                    )
                }
                Err(e) => reply.error(e),
            };
        }
        match self.shared.any_node(ino) {
            Ok(node) if cmd == TELL => self.shared.tell(node, fh, req, in_data, reply),
            Ok(_) if cmd == TERMS => {
                let caller = caller(req);
                self.shared
                    .do_waiting(move |s| match s.volume.terms(caller) {
                        Some(terms) => reply.ioctl(0, &terms),
                        None => reply.error(Errno::ENOSYS),
                    });
            }
            _ => reply.error(Errno::ENOSYS),
        }
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let Ok(node) = self.shared.any_node(ino) else {
            return reply.ok();
        };
        if Kind::of(fh) == Kind::Own {
            self.shared.drop_handle(&node, fh, flags.0);
            return reply.ok();
        }
        self.shared.release_locks(&node, fh);
        let is_watched = self.shared.watches(&node, fh);
        self.shared.do_hooked(is_watched, move |s| {
            if is_watched {
                s.released(&node, fh, flags.0);
            }
            s.drop_handle(&node, fh, flags.0);
            if !node.is_virtual || mark(fh) != 0 {
                s.volume.released(&node.path(), writable(flags.0), mark(fh));
            }
            reply.ok();
        });
    }

    fn fsync(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let caller = caller(req);
        let is_watched = self.shared.watches_files && self.shared.volume.watches(&node.path());
        self.shared.do_waiting(move |s| {
            let synced = s.fsync(&node, mark(fh), datasync, caller);
            match synced {
                Ok(()) if is_watched => done(reply, s.finish(&node, Finish::Synced)),
                _ => done(reply, synced),
            }
        });
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        // Listing needs no handle. The kernel then stops asking, which spares two requests in each
        // directory sync.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let s = &self.shared;
        let listed = s.node(ino).and_then(|n| {
            s.list(&n, offset, |ino, cookie, kind, name| {
                reply.add(INodeNo(ino), cookie, kind, name)
            })
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(e),
        }
    }

    fn fsyncdir(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.shared.do_waiting(move |s| {
            let result = s.node(ino).and_then(|n| {
                let dir = s.open_backing_file(&n.path(), libc::O_RDONLY | libc::O_DIRECTORY, 0)?;
                sync(&dir, datasync)
            });
            done(reply, result);
        });
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        match rustix::fs::fstatvfs(&*self.shared.root) {
            Ok(st) => reply.statfs(
                st.f_blocks,
                st.f_bfree,
                st.f_bavail,
                st.f_files,
                st.f_ffree,
                u32::try_from(st.f_bsize).unwrap_or(4096),
                u32::try_from(st.f_namemax).unwrap_or(255),
                u32::try_from(st.f_frsize).unwrap_or(4096),
            ),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn setxattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let s = &self.shared;
        let result = s
            .node(ino)
            .and_then(|node| s.set_xattr(&node, name, value, flags.bits()));
        done(reply, result);
    }

    fn access(&self, _req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let s = &self.shared;
        let result = s.node(ino).and_then(|node| s.access(&node, mask));
        done(reply, result);
    }

    fn getxattr(&self, _req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let s = &self.shared;
        let mut buf = vec![0_u8; size as usize];
        let len = s
            .node(ino)
            .and_then(|node| s.get_xattr(&node, name, &mut buf));
        xattr_reply(reply, size, &buf, len);
    }

    fn listxattr(&self, _req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let s = &self.shared;
        let mut buf = vec![0_u8; size as usize];
        let len = s.node(ino).and_then(|node| s.list_xattrs(&node, &mut buf));
        xattr_reply(reply, size, &buf, len);
    }

    fn removexattr(&self, _req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let s = &self.shared;
        let result = s.node(ino).and_then(|node| s.remove_xattr(&node, name));
        done(reply, result);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (name, caller) = (name.to_owned(), caller(req));
        self.shared.do_hooked(self.shared.watches_files, move |s| {
            let _opening = s.openings.begin(None);
            let create = |path| s.create(path, libc::S_IFREG | bits(mode), flags.0, caller, &reply);
            let (a, opened) = match s.new_path(parent, &name).and_then(create) {
                Ok(made) => made,
                Err(e) => return reply.error(e),
            };
            // One time for both: the kernel looks the name up once more when it is over.
            let keep = s.keep_attributes(&a).min(s.keep_name(name.as_ref()));
            let (handle, flags) = (opened.handle, opened.flags);
            match opened.backing {
                Some(id) => reply.created_passthrough(&keep, &a, Generation(0), handle, flags, &id),
                None => reply.created(&keep, &a, Generation(0), handle, flags),
            }
        });
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let caller = caller(req);
        self.shared.do_hooked(false, move |s| {
            let allocate = |node: Arc<Node>| s.allocate(&node, offset, length, mode.bits(), caller);
            done(reply, s.node(ino).and_then(allocate));
        });
    }

    fn lseek(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        self.shared.do_hooked(false, move |s| {
            match s.node(ino).and_then(|node| s.seek(&node, offset, whence)) {
                Ok(at) => reply.offset(at),
                Err(e) => reply.error(e),
            }
        });
    }

    fn copy_file_range(
        &self,
        _req: &Request,
        _ino_in: INodeNo,
        _fh_in: FileHandle,
        _offset_in: u64,
        _ino_out: INodeNo,
        _fh_out: FileHandle,
        _offset_out: u64,
        _len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        // The kernel then copies through the page cache, where writes are seen like any other.
        reply.error(Errno::EOPNOTSUPP);
    }
}

fn xattr_reply(reply: ReplyXattr, size: u32, buf: &[u8], len: Res<usize>) {
    match len {
        Ok(len) if size == 0 => reply.size(u32::try_from(len).unwrap_or(u32::MAX)),
        Ok(len) => reply.data(&buf[..len]),
        Err(e) => reply.error(e),
    }
}
