//! Tells whether a program holds SQLite's lock, and refuses the write that is unsafe without it.
//!
//! litefs writes a replica's file between two transactions, which it knows by their locks. A
//! transaction with `nolock=1` or `unix-none` shows none. After a promotion it would write from
//! outdated pages, and damage the database on all nodes.

use std::path::Path;

use litefs_fuse::{Caller, Errno, LockRange, OpenRequest};
use litefs_sqlite_format::locks::db::PENDING;

use super::LiteVolume;
use super::names::Role;
use litefs_base::ListedLock;

/// SQLite's locks PENDING, RESERVED and SHARED.
const LOCK_BYTES: LockRange = LockRange {
    start: PENDING.start,
    end: PENDING.start + 511,
};

/// Returns whether the caller's process has one of SQLite's POSIX locks on a file. Returns
/// `None` if litefs may not look at that process. It does not use the mount.
pub(super) fn has_sqlite_lock(volume: &LiteVolume, main: &Path, caller: Caller) -> Option<bool> {
    let kernel = volume.node.mount.invalidator.lock().clone()?;
    let served = kernel.lock_holders(main, LOCK_BYTES);
    if served.iter().any(|it| it.pid != std::process::id()) {
        return Some(true);
    }
    let ino = kernel.file(main)?.ino();
    let is_sqlites =
        |it: &ListedLock| it.ino == ino && (LOCK_BYTES.start..=LOCK_BYTES.end).contains(&it.start);
    let mut found = None;
    for entry in std::fs::read_dir(format!("/proc/{}/fdinfo", caller.pid)).ok()? {
        let descriptor = entry.ok()?.file_name().to_str()?.parse().ok()?;
        match ListedLock::of_descriptor(caller.pid, descriptor) {
            Some(locks) if locks.iter().any(is_sqlites) => return Some(true),
            Some(_) => found = Some(false),
            None => {}
        }
    }
    found
}

/// Refuses the journal of a program without locks that may have read outdated pages.
pub(super) fn refuse_outrun_writer(
    volume: &LiteVolume,
    request: &OpenRequest<'_>,
) -> Result<(), Errno> {
    let role = Role::of(request.path);
    let main = role.main(request.path);
    let Some(db) = (volume.owner(main)).filter(|db| db.programs().are_outrun()) else {
        return Ok(());
    };
    if role == Role::Main && db.replica().reader_count() == 0 {
        db.programs().set_outrun(false);
    }
    if !matches!(role, Role::Journal(_))
        || !request.writable
        || !db.is_writable()
        || volume.is_own(request.caller)
        || db.files().is_dotfile_locked()
        || has_sqlite_lock(volume, main, request.caller) != Some(false)
    {
        return Ok(());
    }
    tracing::error!(
        db = %db.name(),
        "refused a write without SQLite's locks (nolock=1, unix-none): the program may have \
         read outdated pages while this node was a replica; have all programs here close the \
         database, and run this one with `if-primary`"
    );
    Err(Errno::EACCES)
}
