//! Handles the locks of which the library of `sqlite-preload` tells (adr/0027).
//!
//! They wait and are refused like served ones. A program may lack the library, so a deploy also
//! hears of each commit to a WAL (`intents`).
//!
//! A process that has told of its lock on a database gets that WAL by passthrough. It relays its
//! writes, unless the database has the quiet mark (`store::quiet`).

use std::path::Path;

use litefs_base::ListedLock;
use litefs_fuse::{Caller, Errno, LockRequest, OpenRequest, Serve};

use super::intents::READ_MARKS;
use super::names::Role;
use super::{LiteVolume, WRITE, open};

/// Returns whether the process has a read lock in the wal-index. A writer has, unlike a reader that
/// has found the header half written (`walIndexReadHdr` in wal.c).
pub(super) fn has_read_mark(request: &LockRequest, descriptor: u32) -> bool {
    let thread = request.caller.pid;
    // In a container, root may not look at the descriptors of other users.
    let locks = ListedLock::of_descriptor(thread, descriptor).unwrap_or_else(|| {
        let is_its = |pid| Path::new(&format!("/proc/{pid}/task/{thread}")).exists();
        let all = ListedLock::all().into_iter();
        all.filter(|lock| lock.holder().is_some_and(is_its))
            .collect()
    });
    let marks = READ_MARKS.start..=READ_MARKS.end;
    // The node sees no process of another PID namespace.
    thread == 0 || locks.iter().any(|lock| marks.contains(&lock.start))
}

/// Returns whether SQLite has the library in the caller's process, by the database of `path`.
pub(super) fn has_library(volume: &LiteVolume, path: &Path, caller: Caller) -> bool {
    let kernel = volume.node.mount.invalidator.lock().clone();
    kernel.is_some_and(|kernel| {
        kernel
            .library_of(Role::of(path).main(path), caller.pid)
            .relays
    })
}

/// Lets the library relay the writes of a WAL that the daemon would serve.
pub(super) fn allow_relays(volume: &LiteVolume, request: &OpenRequest<'_>, serve: Serve) -> Serve {
    match (Role::of(request.path), serve) {
        (Role::Wal(_), Serve::Direct) => Serve::Relayable {
            has_library: open::is_sqlite(request)
                && has_library(volume, request.path, request.caller),
        },
        _ => serve,
    }
}

/// Spares the library its next requests, if the node needs none. Returns whether a deploy is to
/// hear of the lock.
pub(super) fn hear(volume: &LiteVolume, path: &Path) -> bool {
    if let Some(db) = volume.owner_by(path, "-shm") {
        litefs_store::quiet::offer(&volume.store, &db);
    }
    volume.store.admission.is_watching()
}

/// Waits for the database. With `EAGAIN` the library refuses the lock. With `EPERM` it asks the
/// kernel only once.
pub(super) fn obtain(
    volume: &LiteVolume,
    path: &Path,
    request: &LockRequest,
    descriptor: u32,
) -> Result<(), Errno> {
    let db = volume.owner_by(path, "-shm");
    let db = db.filter(|_| request.range.overlaps(WRITE));
    let Some((db, loans)) = db.zip(volume.store.loans.get()) else {
        return Ok(());
    };
    if !db.is_writable() && !has_read_mark(request, descriptor) {
        return Err(Errno::EPERM);
    }
    loans.wanted(&db, 0, request.caller.pid);
    // The kernel would refuse too, and its trace would count the attempt again.
    db.is_writable().then_some(()).ok_or(Errno::EAGAIN)
}
