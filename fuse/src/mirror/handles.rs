//! Open files. All handles of an inode share one backing file, and one way of being served.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use fuser::{BackingId, Errno, FileAttr, FileHandle, FopenFlags, ReplyCreate, ReplyOpen};

use super::Shared;
use super::sys::{Res, fstat};
use crate::attr;
use crate::inode::{Node, OpenState};
use crate::openers::Opener;
use crate::volume::{Caller, Change, Op, OpenAnswer, OpenRequest, Serve, Volume};

/// How a handle is served. Its number carries this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// By the kernel, without a lease.
    Kernel,
    /// By the kernel's cache, and it may write (`write_leases`).
    Leased,
    Direct,
    /// A handle of [`Cache`](crate::cache::Cache). The volume does not learn of it.
    Own,
}

/// The answer to an open.
pub(super) struct Opened {
    pub(super) handle: FileHandle,
    pub(super) flags: FopenFlags,
    /// The backing file, with passthrough.
    pub(super) backing: Option<Arc<BackingId>>,
}

/// A bit beside the kind: the handle may write, and the volume may want to know when it ends.
const WATCHED: u64 = 4 << 8;
/// Another such bit: the handle was opened with `O_APPEND`.
const APPENDS: u64 = 8 << 8;
/// Another such bit: the handle may write by relays.
const RELAYS: u64 = 16 << 8;

impl Kind {
    pub(super) fn of(handle: FileHandle) -> Kind {
        let all = [Kind::Kernel, Kind::Leased, Kind::Direct, Kind::Own];
        all[usize::from(handle.0.to_le_bytes()[1]) % all.len()]
    }
}

impl<V: Volume> Shared<V> {
    pub(super) fn open_now(&self, node: &Arc<Node>, request: &OpenRequest<'_>, reply: ReplyOpen) {
        if node.is_virtual {
            return match self.open_virtual(node, request) {
                Ok(mark) => {
                    reply.opened(self.handle(Kind::Kernel, mark), FopenFlags::FOPEN_DIRECT_IO);
                }
                Err(e) => reply.error(e),
            };
        }
        let answer = match self.volume.open(request) {
            Ok(answer) => answer,
            Err(e) => return reply.error(e),
        };
        let add = || self.add_handle(node, answer, request, |f| reply.open_backing(f));
        let admit = || self.admit(node, request, add);
        let added = match self.watches_files {
            // The volume brings the file up to date first.
            true if request.writable => {
                self.changing(&Change::Open(request, 0), request.caller, admit)
            }
            true => admit(),
            false => add(),
        };
        let opened = match added {
            Ok(opened) => opened,
            Err(e) => {
                self.volume
                    .released(request.path, request.writable, answer.mark);
                return reply.error(e);
            }
        };
        if let (Some(cache), Kind::Leased) = (&self.cache, Kind::of(opened.handle)) {
            self.lease_at_open(cache, node, request);
        }
        match opened.backing {
            Some(id) => reply.opened_passthrough(opened.handle, opened.flags, &id),
            None => reply.opened(opened.handle, opened.flags),
        }
    }

    /// Has the kernel look a name up again whose file the volume has replaced. Writes must never go
    /// to a replaced version. A reader gets one only if its repeated open reaches one too.
    fn admit(
        &self,
        node: &Node,
        request: &OpenRequest<'_>,
        add: impl FnOnce() -> Res<Opened>,
    ) -> Res<Opened> {
        let mut read_at = node.admission.lock();
        let is_replaced = node.is_outdated.load(Ordering::Acquire) && node.live_path().is_none();
        let is_stale = match request.writable {
            true => is_replaced,
            false => (self.repeats).send_back(request.caller.pid, request.path, is_replaced),
        };
        if is_stale {
            return Err(Errno::ESTALE);
        }
        let opened = add()?;
        if !is_write_only(request.flags) {
            *read_at = Some(Instant::now());
        }
        Ok(opened)
    }

    /// Opens a file for the cache itself.
    pub(super) fn open_own(&self, node: &Node, reply: ReplyOpen) {
        let mut state = node.open.lock();
        if let Err(e) = self.ensure_file(node, &mut state, false) {
            return reply.error(e);
        }
        state.own_count += 1;
        reply.opened(self.handle(Kind::Own, 0), FopenFlags::FOPEN_KEEP_CACHE);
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

    /// Creates and opens a file. Returns its attributes too.
    pub(super) fn create(
        &self,
        path: PathBuf,
        mode: u32,
        flags: i32,
        caller: Caller,
        reply: &ReplyCreate,
    ) -> Res<(FileAttr, Opened)> {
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
        let made = self.changing(&Change::Open(&request, mode), caller, || {
            let existed = self.stat_path(&path).is_ok();
            let how = libc::O_CREAT | libc::O_RDWR | (flags & libc::O_EXCL);
            let file = self.open_backing_file(&path, how, mode & 0o7777)?;
            if !existed {
                self.give(&path, mode, caller, false)?;
            }
            let st = self.stat_path(&path)?;
            let node = self.inodes.intern(&st, &path);
            if !existed {
                // The mode is for later opens; this one may write whatever it says.
                Self::put_file(&mut node.open.lock(), file, true);
            }
            let opened = self
                .add_handle(&node, answer, &request, |f| reply.open_backing(f))
                .inspect_err(|_| self.inodes.forget(node.ino, 1))?;
            Ok((attr::from_stat(node.ino, &st), opened))
        });
        match made {
            Ok(made) => {
                self.volume.after(&Op::Create { path: &path }, caller);
                Ok(made)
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
        self.same_file(node, &fstat(&file)?)?;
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
        answer: OpenAnswer,
        request: &OpenRequest<'_>,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Res<Opened> {
        let may_watch =
            self.watches_files && request.writable && self.volume.may_watch(request.path);
        // A daemon that is killed would wait for its own flush.
        let writer = (may_watch.then(|| super::closes::process_of(request.caller.pid)))
            .filter(|process| *process != std::process::id());
        let is_watched = writer.is_some();
        let (serve, relayed) = match answer.serve {
            Serve::Relayable { has_library } => {
                (Serve::Direct, self.cache.is_none().then_some(has_library))
            }
            serve => (serve, None),
        };
        let mut state = node.open.lock();
        self.ensure_file(node, &mut state, request.writable)?;
        if state.handle_count == 0 {
            state.backing = match (&self.cache, serve, &state.file) {
                (None, Serve::Kernel | Serve::SharedMemory, Some(file)) => {
                    let id = register(file).map_err(|error| refused(node, error))?;
                    Some(Arc::new(id))
                }
                // A later handle may need it, and then all opens must name it (`fuse_file_io_open`
                // in fs/fuse/iomode.c). Without it, the daemon serves them all.
                (None, _, Some(file)) if relayed.is_some() => register(file).ok().map(Arc::new),
                (Some(cache), Serve::Direct, _) => {
                    cache.take_over(node); // each close has written the cache back
                    None
                }
                _ => None,
            };
            state.serve = Some(serve);
        }
        let kind = match (state.serve, serve) {
            _ if relayed == Some(true) && state.backing.is_some() => Kind::Kernel,
            // The kernel lets a handle that we serve be beside those that it serves.
            (Some(Serve::Direct), _) | (_, Serve::Direct) => Kind::Direct,
            (Some(Serve::Kernel), _) if self.cache.is_some() && request.writable => Kind::Leased,
            _ => Kind::Kernel,
        };
        state.handle_count += 1;
        state.write_only_count += u32::from(is_write_only(request.flags));
        state.following_writer_count += u32::from(is_following_writer(request.flags));
        state.leased_count += u32::from(kind == Kind::Leased);
        let mut flags = FopenFlags::empty();
        flags.set(FopenFlags::FOPEN_DIRECT_IO, kind == Kind::Direct);
        let is_cached = self.cache.is_some() && state.serve != Some(Serve::Direct);
        flags.set(FopenFlags::FOPEN_KEEP_CACHE, is_cached);
        let mut handle = self.handle(kind, answer.mark);
        handle.0 |= RELAYS * u64::from(relayed.is_some() && request.writable);
        if let Some(process) = writer {
            handle.0 |= WATCHED | (APPENDS * u64::from(request.flags & libc::O_APPEND != 0));
            state.writers.push((handle.0, process));
        }
        state.openers.extend(self.watches_files.then(|| Opener {
            handle: handle.0,
            thread: request.caller.pid,
            at: Instant::now(),
            is_writer: is_watched,
            watched_mode: is_watched.then_some(request.flags & libc::O_ACCMODE),
        }));
        let needs_flush = is_watched || self.user_space_locks;
        flags.set(
            FopenFlags::FOPEN_NOFLUSH,
            self.watches_files && !needs_flush,
        );
        let backing = state.backing.clone();
        drop(state);
        if is_watched {
            let may_map = backing.is_some() && request.flags & libc::O_ACCMODE == libc::O_RDWR;
            (self.inodes.written).add(node.ino, writer.filter(|_| may_map));
        }
        Ok(Opened {
            handle,
            flags,
            backing,
        })
    }

    /// Makes a handle that no other open file has: a number, then a byte for the kind, and the
    /// volume's mark in the lowest byte.
    fn handle(&self, kind: Kind, mark: u8) -> FileHandle {
        let number = self.handles_made.fetch_add(1, Ordering::Relaxed);
        FileHandle(number << 16 | (kind as u64) << 8 | u64::from(mark))
    }

    pub(super) fn drop_handle(&self, node: &Arc<Node>, handle: FileHandle, flags: i32) {
        let kind = Kind::of(handle);
        let mut state = node.open.lock();
        let less =
            |count: &mut u32, is_counted| *count = count.saturating_sub(u32::from(is_counted));
        less(&mut state.own_count, kind == Kind::Own);
        less(&mut state.handle_count, kind != Kind::Own);
        less(&mut state.leased_count, kind == Kind::Leased);
        less(&mut state.write_only_count, is_write_only(flags));
        state.writers.retain(|(it, _)| *it != handle.0);
        state.openers.retain(|it| it.handle != handle.0);
        state.tellers.retain(|it| it.handle != handle.0);
        let was_counted = kind != Kind::Own && is_following_writer(flags);
        less(&mut state.following_writer_count, was_counted);
        if state.handle_count > 0 {
            return;
        }
        if state.own_count == 0 {
            *state = OpenState::default();
            node.cached.backlog.truncate(0); // only that of shared memory can be left
        } else if let Some(cache) = self.cache.as_ref().filter(|_| kind != Kind::Own) {
            cache.closed(node);
        }
    }
}

/// Logs that the kernel refuses passthrough for one file, although it served another.
fn refused(node: &Node, error: io::Error) -> Errno {
    tracing::error!(
        file = %node.path().display(), %error,
        "the kernel refuses passthrough for this file, so it cannot be opened; if it is on another \
         file system than the data directory, set `fuse.passthrough: off`"
    );
    error.into()
}

pub(super) fn mark(fh: FileHandle) -> u8 {
    fh.0.to_le_bytes()[0]
}

pub(super) fn takes_relays(fh: FileHandle) -> bool {
    fh.0 & RELAYS != 0
}

pub(super) fn is_watched(fh: FileHandle) -> bool {
    fh.0 & WATCHED != 0
}

/// Returns whether `F_SETFL` has taken `O_APPEND` from a handle. A release has the last flags
/// (`fuse_release` in fs/fuse/file.c).
pub(super) fn has_stopped_appending(fh: FileHandle, last_flags: i32) -> bool {
    fh.0 & APPENDS != 0 && last_flags & libc::O_APPEND == 0
}

fn is_write_only(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_WRONLY
}

fn is_following_writer(flags: i32) -> bool {
    writable(flags) && flags & libc::O_NOFOLLOW == 0
}

pub(super) fn writable(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}
