//! The requests of the kernel. Each method picks a thread, calls [`super::Shared`], and replies.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileAttr, FileHandle, Filesystem,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};

use super::attributes::Change;
use super::handles::{mark, writable};
use super::locks::Asked;
use super::sys::{Res, last, sync};
use super::{KEEP, KEEP_FILE_ATTRIBUTES, MirrorFs, NO_KEEP, caller, keep_attributes};
use crate::attr;
use crate::volume::{LockRange, OpenRequest, Volume};

fn done(reply: ReplyEmpty, result: Res<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e),
    }
}

fn entry(reply: ReplyEntry, result: Res<FileAttr>) {
    match result {
        Ok(a) => reply.entry_with_ttls(&keep_attributes(&a), &KEEP, &a, Generation(0)),
        Err(e) => reply.error(e),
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
        if self.shared.want_passthrough
            && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(1).is_ok()
        {
            self.shared.passthrough.store(true, Ordering::Relaxed);
        }
        if self.shared.user_space_locks {
            config
                .add_capabilities(InitFlags::FUSE_POSIX_LOCKS)
                .map_err(|_| {
                    let what = "this kernel cannot leave file locks to a daemon";
                    io::Error::new(io::ErrorKind::Unsupported, what)
                })?;
        }
        Ok(())
    }

    fn destroy(&mut self) {
        self.shared.interrupt(|_| true);
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if let Some(gate) = self.shared.inodes.gates.at(parent.0, name) {
            let name = name.to_owned();
            return self.shared.do_waiting(move |s| {
                gate.pass();
                match s.lookup(parent, &name) {
                    Ok((a, _)) => reply.entry(&NO_KEEP, &a, Generation(0)),
                    Err(e) => reply.error(e),
                }
            });
        }
        match self.shared.lookup(parent, name) {
            Ok((a, _)) if self.shared.inodes.gates.is_changing(a.ino.0) => {
                reply.entry(&NO_KEEP, &a, Generation(0))
            }
            Ok((a, keep)) => {
                reply.entry_with_ttls(&keep.min(keep_attributes(&a)), &keep, &a, Generation(0));
            }
            Err(e) => reply.error(e),
        }
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.shared.inodes.forget(ino.0, nlookup);
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let s = &self.shared;
        let attr = s.node(ino).and_then(|node| {
            if node.is_virtual {
                return Ok((s.virtual_attr(&node)?, NO_KEEP));
            }
            let attr = attr::from_stat(node.ino, &s.stat_node(&node)?);
            Ok((attr, keep_attributes(&attr)))
        });
        match attr {
            Ok((a, _)) if s.inodes.gates.is_changing(ino.0) => reply.attr(&NO_KEEP, &a),
            Ok((a, keep)) => reply.attr(&keep, &a),
            Err(e) => reply.error(e),
        }
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let change = Change {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
        };
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let answer = |reply: ReplyAttr, changed| match changed {
            Ok(a) => reply.attr(&keep_attributes(&a), &a),
            Err(e) => reply.error(e),
        };
        let caller = caller(req);
        match size.is_some() && self.shared.volume.may_wait(&node.path()) {
            false => answer(reply, self.shared.set_attributes(&node, &change, caller)),
            true => self
                .shared
                .do_waiting(move |s| answer(reply, s.set_attributes(&node, &change, caller))),
        }
    }

    fn readlink(&self, _req: &Request, ino: INodeNo, reply: ReplyData) {
        let link = self.shared.node(ino).and_then(|n| {
            rustix::fs::readlinkat(&*self.shared.root, n.path(), Vec::new())
                .map_err(|e| Errno::from_i32(e.raw_os_error()))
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
        mode: u32,
        _umask: u32,
        rdev: u32,
        reply: ReplyEntry,
    ) {
        let s = &self.shared;
        let made = s
            .node(parent)
            .and_then(|parent| s.make_node(&parent, name, mode, rdev, caller(req)));
        entry(reply, made);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        reply: ReplyEntry,
    ) {
        let s = &self.shared;
        let made = s
            .node(parent)
            .and_then(|parent| s.make_dir(&parent, name, mode, caller(req)));
        entry(reply, made);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let path = match self.shared.node(parent) {
            Ok(parent) => parent.child(name),
            Err(e) => return reply.error(e),
        };
        let caller = caller(req);
        match self.shared.volume.may_wait(&path) {
            false => done(reply, self.shared.unlink(&path, caller, 0)),
            true => self
                .shared
                .do_waiting(move |s| done(reply, s.unlink(&path, caller, 0))),
        }
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let s = &self.shared;
        done(
            reply,
            s.node(parent)
                .and_then(|p| s.unlink(&p.child(name), caller(req), libc::AT_REMOVEDIR)),
        );
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let s = &self.shared;
        let made = s
            .node(parent)
            .and_then(|parent| s.make_symlink(&parent, link_name, target, caller(req)));
        entry(reply, made);
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let s = &self.shared;
        let result = s.node(parent).and_then(|a| {
            let (from, to) = (a.child(name), s.node(newparent)?.child(newname));
            s.refuse_special_from(&from, &to)?;
            if flags.bits() & libc::RENAME_EXCHANGE != 0 {
                s.refuse_special_from(&to, &from)?;
            }
            s.rename(&from, &to, flags.bits(), caller(req))
        });
        done(reply, result);
    }

    fn link(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let s = &self.shared;
        let made = s
            .node(ino)
            .and_then(|node| s.link(&node, newparent, newname, caller(req)));
        entry(reply, made);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let path = node.path();
        let request = OpenRequest {
            path: &path,
            writable: writable(flags.0),
            create: false,
            flags: flags.0,
            caller: caller(req),
        };
        if !node.is_virtual
            && let Err(e) = self.shared.check_access(&node, &request, flags.0)
        {
            return reply.error(e);
        }
        if !self.shared.volume.open_may_block(&request) {
            return self.shared.open_now(&node, &request, reply);
        }
        let (shared, writable, caller) = (self.shared.clone(), request.writable, request.caller);
        std::thread::spawn(move || {
            let path = node.path();
            shared.open_now(
                &node,
                &OpenRequest {
                    path: &path,
                    writable,
                    create: false,
                    flags: flags.0,
                    caller,
                },
                reply,
            );
        });
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let s = &self.shared;
        // Not EIO for a file that is cut off: SQLite would call it corrupt (`unixRead` in
        // os_unix.c), and some programs remove such a database.
        let node = s.node(ino).map_err(|_| Errno::ESTALE);
        match node.and_then(|node| s.read(&node, offset, size)) {
            Ok(data) => reply.data(&data),
            Err(e) => reply.error(e),
        }
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let answer = |reply: ReplyWrite, written| match written {
            Ok(n) => reply.written(n),
            Err(e) => reply.error(e),
        };
        let caller = caller(req);
        if !self.shared.volume.may_wait(&node.path()) {
            return answer(reply, self.shared.write(&node, offset, data, caller));
        }
        let data = data.to_vec();
        self.shared
            .do_waiting(move |s| answer(reply, s.write(&node, offset, &data, caller)));
    }

    fn flush(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        if !self.shared.user_space_locks {
            // There is nothing to do on close, and the kernel never asks again.
            return reply.error(Errno::ENOSYS);
        }
        match self.shared.any_node(ino) {
            Ok(node) => self.shared.unlock(node, lock_owner, LockRange::ALL, reply),
            Err(e) => reply.error(e),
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
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let range = LockRange { start, end };
        match Asked::new(req, fh, lock_owner, range, typ, pid) {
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
        typ: i32,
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
            None => self.shared.unlock(node, lock_owner, range, reply),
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
        let released = node.clone();
        self.shared.release_locks(node, fh, move |s| {
            s.drop_handle(&released, flags.0);
            if !released.is_virtual || mark(fh) != 0 {
                s.volume
                    .released(&released.path(), writable(flags.0), mark(fh));
            }
            reply.ok();
        });
    }

    fn fsync(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        let node = match self.shared.node(ino) {
            Ok(node) => node,
            Err(e) => return reply.error(e),
        };
        let caller = caller(req);
        match self.shared.volume.may_wait(&node.path()) {
            false => done(reply, self.shared.fsync(&node, datasync, caller)),
            true => self
                .shared
                .do_waiting(move |s| done(reply, s.fsync(&node, datasync, caller))),
        }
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
        let s = &self.shared;
        let result = s.node(ino).and_then(|n| {
            let dir = s.open_backing_file(&n.path(), libc::O_RDONLY | libc::O_DIRECTORY, 0)?;
            sync(&dir, datasync)
        });
        done(reply, result);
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
            Err(e) => reply.error(Errno::from_i32(e.raw_os_error())),
        }
    }

    fn setxattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let s = &self.shared;
        let result = s
            .node(ino)
            .and_then(|node| s.set_xattr(&node, name, value, flags));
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
        mode: u32,
        _umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let s = &self.shared;
        let prepared = s
            .node(parent)
            .and_then(|parent| s.create(&parent, name, mode, flags, caller(req), &reply));
        // One time for both: the kernel looks the name up once more when it is over.
        let keep = KEEP_FILE_ATTRIBUTES.min(s.keep_name(name.as_ref()));
        match prepared {
            Ok((a, (flags, Some(id)), mark)) => {
                reply.created_passthrough(&keep, &a, Generation(0), s.handle(mark), flags, &id);
            }
            Ok((a, (flags, None), mark)) => {
                reply.created(&keep, &a, Generation(0), s.handle(mark), flags)
            }
            Err(e) => reply.error(e),
        }
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let s = &self.shared;
        let result = s
            .node(ino)
            .and_then(|node| s.allocate(&node, offset, length, mode, caller(req)));
        done(reply, result);
    }

    fn lseek(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let at = self.shared.node(ino).and_then(|node| {
            let file = node.open_file().ok_or(Errno::EBADF)?;
            // SAFETY: the descriptor is open, and no other code uses its offset.
            let at = unsafe { libc::lseek(file.as_raw_fd(), offset, whence) };
            if at < 0 { Err(last()) } else { Ok(at) }
        });
        match at {
            Ok(at) => reply.offset(at),
            Err(e) => reply.error(e),
        }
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
        reply: ReplyWrite,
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
