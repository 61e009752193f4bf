//! Open files. All handles of an inode share one backing file, and one way of being served.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{BackingId, Errno, FileAttr, FileHandle, FopenFlags, ReplyCreate, ReplyOpen};

use super::Shared;
use super::sys::{Res, fstat};
use crate::attr;
use crate::inode::{Node, OpenState};
use crate::volume::{Caller, Op, OpenRequest, Serve, Volume};

/// The flags of a handle, and the backing file if the kernel serves it.
type Served = (FopenFlags, Option<Arc<BackingId>>);

impl<V: Volume> Shared<V> {
    pub(super) fn open_now(&self, node: &Node, request: &OpenRequest<'_>, reply: ReplyOpen) {
        if node.is_virtual {
            return match self.open_virtual(node, request) {
                Ok(mark) => reply.opened(self.handle(mark), FopenFlags::FOPEN_DIRECT_IO),
                Err(e) => reply.error(e),
            };
        }
        let answer = match self.volume.open(request) {
            Ok(answer) => answer,
            Err(e) => return reply.error(e),
        };
        match self.add_handle(node, answer.serve, request, |f| reply.open_backing(f)) {
            Ok((flags, Some(id))) => reply.opened_passthrough(self.handle(answer.mark), flags, &id),
            Ok((flags, None)) => reply.opened(self.handle(answer.mark), flags),
            Err(e) => {
                self.volume
                    .released(request.path, request.writable, answer.mark);
                reply.error(e);
            }
        }
    }

    /// Opens a virtual file; returns the mark of the handle.
    fn open_virtual(&self, node: &Node, request: &OpenRequest<'_>) -> Res<u8> {
        self.volume.may_open_virtual(request)?;
        let file = self.volume.virtual_file(request.path);
        let mark = match file.is_some_and(|file| file.is_lock) {
            true => self.volume.open_lock(request)?,
            false if request.writable => return Err(Errno::EACCES),
            false => 0,
        };
        node.open.lock().handle_count += 1;
        Ok(mark)
    }

    /// Creates and opens a file. Returns its attributes, how it is served, and the volume's mark.
    pub(super) fn create(
        &self,
        parent: &Node,
        name: &OsStr,
        mode: u32,
        flags: i32,
        caller: Caller,
        reply: &ReplyCreate,
    ) -> Res<(FileAttr, Served, u8)> {
        let path = parent.child(name);
        self.refuse_virtual(&path)?;
        self.volume.before(&Op::Create { path: &path }, caller)?;
        let request = OpenRequest {
            path: &path,
            writable: writable(flags),
            create: true,
            flags,
            caller,
        };
        let mode = self.volume.creation_mode(&request, mode);
        if flags & libc::O_EXCL == 0 && self.volume.opens_once_made(&request) {
            self.make_only(&request, mode)?;
            // The kernel looks the name up again, and opens what it finds.
            return Err(Errno::ESTALE);
        }
        let answer = self.volume.open(&request)?;
        let made = (|| {
            let existed = self.stat_path(&path).is_ok();
            let how = libc::O_CREAT | libc::O_RDWR | (flags & libc::O_EXCL);
            let file = self.open_backing_file(&path, how, mode & 0o7777)?;
            if !existed {
                self.give(&path, mode, caller, false)?;
            }
            let st = self.stat_path(&path)?;
            let node = self.inodes.intern(attr::key(&st), &path, st.st_nlink);
            if !existed {
                // The mode is for later opens; this one may write whatever it says.
                Self::put_file(&mut node.open.lock(), file, true);
            }
            let opened = self
                .add_handle(&node, answer.serve, &request, |f| reply.open_backing(f))
                .inspect_err(|_| self.inodes.forget(node.ino, 1))?;
            Ok((attr::from_stat(node.ino, &st), opened))
        })();
        match made {
            Ok((attr, opened)) => {
                self.volume.after(&Op::Create { path: &path }, caller);
                Ok((attr, opened, answer.mark))
            }
            Err(e) => {
                self.volume.released(&path, request.writable, answer.mark);
                Err(e)
            }
        }
    }

    /// Makes an empty file, unless it is there.
    fn make_only(&self, request: &OpenRequest<'_>, mode: u32) -> Res<()> {
        let how = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
        match self.open_backing_file(request.path, how, mode & 0o7777) {
            Ok(_) => self.give(request.path, mode, request.caller, false)?,
            Err(e) if e.code() == libc::EEXIST => return Ok(()),
            Err(e) => return Err(e),
        }
        self.volume
            .after(&Op::Create { path: request.path }, request.caller);
        Ok(())
    }

    /// Puts the inode's shared file in place, writable if asked for.
    fn ensure_file(&self, node: &Node, state: &mut OpenState, want_write: bool) -> Res<()> {
        if state.file.is_some() && (state.file_writable || !want_write) {
            return Ok(());
        }
        let path = self.reach(node)?;
        let (file, file_writable) = match self.open_backing_file(&path, libc::O_RDWR, 0) {
            Ok(file) => (file, true),
            Err(e) if want_write => return Err(e),
            Err(_) => (self.open_backing_file(&path, libc::O_RDONLY, 0)?, false),
        };
        self.same_file(node, &fstat(file.as_raw_fd())?)?;
        Self::put_file(state, file, file_writable);
        Ok(())
    }

    fn put_file(state: &mut OpenState, file: File, is_writable: bool) {
        // A reader asks for thousands of pages in a row, and each read would look at the clock.
        // Only the file's owner may set this flag; a refusal is harmless.
        // SAFETY: changes a flag of our own descriptor.
        let _ = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_NOATIME) };
        state.file = Some(Arc::new(file));
        state.file_writable = is_writable;
    }

    /// Adds a handle to an inode: decides how it is served, within INV-FUSE-1.
    fn add_handle(
        &self,
        node: &Node,
        wanted: Serve,
        request: &OpenRequest<'_>,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Res<Served> {
        let (want_write, is_write_only) = (request.writable, is_write_only(request.flags));
        let mut state = node.open.lock();
        if state.handle_count == 0 {
            // The state of earlier handles no longer applies.
            state.serve = None;
            state.backing = None;
        }
        self.ensure_file(node, &mut state, want_write)?;
        if state.serve.is_none() {
            let mut serve = wanted;
            if serve == Serve::Passthrough {
                let file = state.file.clone().ok_or(Errno::EIO)?;
                match self
                    .passthrough
                    .load(Ordering::Relaxed)
                    .then(|| register(&file))
                {
                    Some(Ok(id)) => state.backing = Some(Arc::new(id)),
                    Some(Err(error)) => {
                        tracing::debug!(path = %node.path().display(), %error, "passthrough refused, serving from user space");
                        self.volume.passthrough_refused();
                        serve = Serve::Cached;
                    }
                    None => serve = Serve::Cached,
                }
            }
            state.serve = Some(serve);
        }
        state.handle_count += 1;
        state.write_only_count += u32::from(is_write_only);
        let flags = match state.serve {
            // The kernel lets a handle whose reads and writes come to us be beside those that it
            // serves.
            Some(Serve::Passthrough) if wanted == Serve::Direct => FopenFlags::FOPEN_DIRECT_IO,
            Some(Serve::Passthrough) => FopenFlags::empty(),
            Some(Serve::Direct) => FopenFlags::FOPEN_DIRECT_IO,
            // The close of a reader need not wait until other programs' pages are written back.
            _ if !want_write && !self.user_space_locks => {
                FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH
            }
            _ => FopenFlags::FOPEN_KEEP_CACHE,
        };
        Ok((flags, state.backing.clone()))
    }

    /// Makes a handle that no other open file has: a number, and the mark of the volume in its
    /// lowest byte.
    pub(super) fn handle(&self, mark: u8) -> FileHandle {
        let number = self.handles_made.fetch_add(1, Ordering::Relaxed);
        FileHandle(number << 8 | u64::from(mark))
    }

    pub(super) fn drop_handle(&self, node: &Node, flags: i32) {
        let mut state = node.open.lock();
        let write_only = u32::from(is_write_only(flags));
        state.write_only_count = state.write_only_count.saturating_sub(write_only);
        state.handle_count = state.handle_count.saturating_sub(1);
        if state.handle_count == 0 {
            *state = OpenState::default();
        }
    }
}

pub(super) fn mark(fh: FileHandle) -> u8 {
    fh.0.to_le_bytes()[0]
}

fn is_write_only(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_WRONLY
}

pub(super) fn writable(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}
