//! File locks in user space: the kernel's requests, and the programs that wait for an answer.
//!
//! The kernel (6.18) sends these requests with `FUSE_POSIX_LOCKS`:
//!
//! | program | request | owner |
//! |---|---|---|
//! | `F_SETLK`, `F_SETLKW` | SETLK, SETLKW | the process's table of descriptors |
//! | `F_OFD_SETLK`, `F_OFD_SETLKW` | the same | the open file description |
//! | closes a descriptor, or ends | FLUSH | as for `F_SETLK`, for all kinds of locks |
//! | has closed the last descriptor | RELEASE, later | none, for all kinds of locks |
//! | `flock`, with `FUSE_FLOCK_LOCKS` | SETLK, SETLKW with a flag | the open file description |
//!
//! So FLUSH ends the locks of a process, and RELEASE those of an open file description, which we
//! know by the handle. RELEASE comes in the background: for a moment after `close` the lock is
//! still there. A program avoids that by unlocking first.
//!
//! A waiting program holds no thread of ours. Only the kernel's INTERRUPT ends its wait early. The
//! kernel sends that once the waiting thread has a signal (`request_wait_answer` in fs/fuse/dev.c).
//! No other cause may give `EINTR`: `fuse_setlk` in fs/fuse/file.c turns it into `ERESTARTSYS`,
//! which reaches a thread without a signal as errno 512.

use std::sync::Arc;

use fuser::{
    Errno, FileHandle, INodeNo, LockOwner, LockType, ReplyEmpty, ReplyIoctl, ReplyLock, Request,
    RequestId,
};

use super::{Shared, caller};
use crate::inode::Node;
use crate::lock_table::{Lock, LockTable};
use crate::volume::{Library, LockHolder, LockKind, LockRange, LockRequest, Volume};

/// The argument of the `ioctl` [`TELL`]: a byte, flags, and the descriptor.
type Told = [[u8; 4]; 3];
/// The flags: the lock is exclusive; the fields of [`Library`].
const EXCLUSIVE: u32 = 1;
const RELAYS: u32 = 2;
const WAITS: u32 = 4;
/// `_IOW('l', 0xf5, Told)`. The kernel copies the argument by that size (fs/fuse/ioctl.c).
pub(super) const TELL: u32 = 0x400c_6cf5;
/// `_IOR('l', 0xfa, [u8; 256])`, which returns `LockHooks::terms`.
pub(super) const TERMS: u32 = 0x8100_6cfa;

/// Returns the number under which the table has the `flock`s of a file. They never conflict with
/// record locks (flock(2)).
pub(crate) fn flocks_of(ino: u64) -> u64 {
    ino | 1 << 63
}

/// The locks of a mount. No reply is sent, and the volume is not called, under its mutex.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    pub(crate) table: LockTable<Waiter>,
    /// The requests that the volume has yet to allow. They may become waiters.
    arriving: Vec<RequestId>,
}

/// A program that waits for a lock.
#[derive(Debug)]
pub(crate) struct Waiter {
    reply: ReplyEmpty,
    id: RequestId,
    /// The error that the program gets although it has the lock (`LockHooks::may_lock`).
    error: Option<Errno>,
}

impl Waiter {
    fn granted(self) {
        match self.error {
            Some(error) => self.reply.error(error),
            None => self.reply.ok(),
        }
    }
}

/// A lock request through one handle.
pub(super) struct Asked {
    id: RequestId,
    pub(super) handle: FileHandle,
    pub(super) request: LockRequest,
}

impl Asked {
    /// Nothing if it is not a lock that is asked for, but the end of one.
    pub(super) fn new(
        req: &Request,
        handle: FileHandle,
        owner: LockOwner,
        range: LockRange,
        kind: LockType,
        pid: u32,
    ) -> Option<Asked> {
        let kind = match kind {
            LockType::Read => LockKind::Shared,
            LockType::Write => LockKind::Exclusive,
            LockType::Unlock => return None,
        };
        let request = LockRequest {
            range,
            kind,
            owner: owner.0,
            pid,
            is_blocking: false,
            told_on: None,
            caller: caller(req),
        };
        Some(Asked {
            id: req.request_id(),
            handle,
            request,
        })
    }

    pub(super) fn blocking(mut self, is_blocking: bool) -> Asked {
        self.request.is_blocking = is_blocking;
        self
    }

    fn lock(&self) -> Lock {
        Lock {
            owner: self.request.owner,
            handle: self.handle.0,
            range: self.request.range,
            kind: self.request.kind,
            pid: self.request.pid,
        }
    }
}

impl<V: Volume> Shared<V> {
    /// Replies with the lock that would block a request, if there is one.
    pub(super) fn test_lock(&self, ino: INodeNo, asked: &Asked, reply: ReplyLock) {
        let conflict = {
            let locks = self.locks.lock();
            locks.table.conflict(ino.0, &asked.lock()).copied()
        };
        match conflict {
            None => reply.locked(0, 0, LockType::Unlock, 0),
            Some(Lock {
                range, kind, pid, ..
            }) => {
                let kind = match kind {
                    LockKind::Shared => LockType::Read,
                    LockKind::Exclusive => LockType::Write,
                };
                reply.locked(range.start, range.end, kind, pid);
            }
        }
    }

    /// Takes a lock, once the volume allows it.
    pub(super) fn lock(self: &Arc<Self>, node: Arc<Node>, asked: Asked, reply: ReplyEmpty) {
        let volume = &self.volume;
        if let Err(error) = self.may_lock(&node, &asked) {
            return self.take_lock(node.ino, &asked, Some(error), reply);
        }
        if node.is_virtual || !node.with_path(|path| volume.lock_may_wait(path, &asked.request)) {
            return self.take_lock(node.ino, &asked, None, reply);
        }
        self.locks.lock().arriving.push(asked.id);
        self.do_waiting(move |s| {
            match s.volume.before_lock(&node.path(), &asked.request) {
                Ok(()) => s.take_lock(node.ino, &asked, None, reply),
                Err(e) => reply.error(e),
            }
            s.locks.lock().arriving.retain(|id| *id != asked.id);
        });
    }

    fn may_lock(&self, node: &Node, asked: &Asked) -> Result<(), Errno> {
        if !self.watches_files || node.is_virtual || asked.request.kind == LockKind::Shared {
            return Ok(());
        }
        (node.live_path()).map_or(Ok(()), |path| self.volume.may_lock(&path, &asked.request))
    }

    /// Takes, converts or ends a `flock`. A conversion ends the old lock first, as in the kernel
    /// (`flock_lock_inode` in fs/locks.c).
    pub(super) fn flock(
        &self,
        node: &Node,
        owner: LockOwner,
        asked: Option<Asked>,
        reply: ReplyEmpty,
    ) {
        let file = flocks_of(node.ino);
        let mut locks = self.locks.lock();
        let is_same = |held: LockHolder| {
            let kind = asked.as_ref().map(|it| it.request.kind);
            held.owner == owner.0 && !held.is_waiting && Some(held.kind) == kind
        };
        let granted = match locks
            .table
            .holders(file, LockRange::ALL)
            .into_iter()
            .any(is_same)
        {
            true => Vec::new(),
            false => locks.table.unlock(file, owner.0, LockRange::ALL),
        };
        drop(locks);
        answer(granted);
        match asked {
            Some(asked) => self.take_lock(file, &asked, self.may_lock(node, &asked).err(), reply),
            None => reply.ok(),
        }
    }

    /// Lets the volume delay or refuse a lock for which the program is about to ask the kernel.
    ///
    /// A shared lock introduces the library. The result is then 1 if it may get WALs by passthrough.
    pub(super) fn tell(
        self: &Arc<Self>,
        node: Arc<Node>,
        handle: FileHandle,
        req: &Request,
        bytes: &[u8],
        reply: ReplyIoctl,
    ) {
        let Ok::<Told, _>(words) = bytes.as_chunks().0.try_into() else {
            return reply.error(Errno::EINVAL);
        };
        let [byte, flags, descriptor] = words.map(u32::from_ne_bytes);
        if flags & EXCLUSIVE == 0 {
            let library = Library {
                relays: flags & RELAYS != 0 && !self.user_space_locks,
                waits: flags & WAITS != 0,
            };
            super::relays::note_teller(&node, handle, caller(req).pid, library);
            return reply.ioctl((library.relays && self.cache.is_none()).into(), &[]);
        }
        if self.user_space_locks {
            return reply.error(Errno::ENOSYS);
        }
        let start = u64::from(byte);
        let request = LockRequest {
            range: LockRange { start, end: start },
            kind: LockKind::Exclusive,
            owner: 0,
            pid: 0,
            is_blocking: false,
            told_on: Some(descriptor),
            caller: caller(req),
        };
        if node.is_virtual || !self.volume.lock_may_wait(&node.path(), &request) {
            return reply.ioctl(0, &[]);
        }
        self.do_waiting(
            move |s| match s.volume.before_lock(&node.path(), &request) {
                Ok(()) => reply.ioctl(0, &[]),
                Err(e) => reply.error(e),
            },
        );
    }

    fn take_lock(&self, ino: u64, asked: &Asked, error: Option<Errno>, reply: ReplyEmpty) {
        let (lock, id) = (asked.lock(), asked.id);
        let waiter = Waiter { reply, id, error };
        let mut locks = self.locks.lock();
        if let Some(granted) = locks.table.try_lock(ino, lock) {
            drop(locks);
            answer(granted);
            return waiter.granted();
        }
        let (reply, errno) = if asked.request.is_blocking {
            match locks.table.wait(ino, lock, waiter) {
                Ok(()) => return,
                Err(waiter) => (waiter.reply, Errno::EDEADLK),
            }
        } else {
            (waiter.reply, Errno::EAGAIN)
        };
        drop(locks);
        reply.error(errno);
    }

    /// Ends what an owner has locked within a range.
    pub(super) fn unlock(&self, node: &Node, owner: LockOwner, range: LockRange) {
        let granted = self.locks.lock().table.unlock(node.ino, owner.0, range);
        answer(granted);
    }

    /// Releases the locks that were taken through this file handle.
    pub(super) fn release_locks(&self, node: &Node, handle: FileHandle) {
        for file in [node.ino, flocks_of(node.ino)] {
            let granted = self.locks.lock().table.release(file, handle.0);
            answer(granted);
        }
    }

    /// Ends a request that waits for a lock. All other requests have a bound, and go on.
    ///
    /// fuser calls this again once the request's handler has returned, and after `EAGAIN`.
    pub(super) fn interrupt(&self, id: RequestId) -> Result<(), Errno> {
        let mut locks = self.locks.lock();
        let gone = locks.table.give_up(|waiter| waiter.id == id);
        if gone.is_empty() && locks.arriving.contains(&id) {
            return Err(Errno::EAGAIN);
        }
        drop(locks);
        refuse(gone, Errno::EINTR);
        Ok(())
    }

    /// Ends all waits, at the end of the mount.
    pub(super) fn end_lock_waits(&self) {
        let gone = self.locks.lock().table.give_up(|_| true);
        refuse(gone, Errno::ENOTCONN);
    }
}

fn refuse(gone: Vec<Waiter>, errno: Errno) {
    for waiter in gone {
        waiter.reply.error(errno);
    }
}

/// Tells each waiter that its lock was granted. The caller must have released the mutex of the lock
/// table.
fn answer(granted: Vec<Waiter>) {
    for waiter in granted {
        waiter.granted();
    }
}
