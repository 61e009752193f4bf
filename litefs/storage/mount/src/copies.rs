//! Gives a program that copies the file of a database all of its commits, or an error.
//!
//! The file of a database in a rollback mode is whole between two transactions, and scripts rely on
//! that. A replica may keep commits in a WAL of its own (`db::replica::rollback_mode`), which stays
//! after a promotion. So an open for reading only has those commits copied into the file first.

use std::time::Duration;

use litefs_fuse::{Errno, OpenRequest};

use super::open::is_sqlite;
use super::refuse;
use litefs_base::wait::Wait;
use litefs_db::Db;

/// How long an open waits for the transactions that keep commits out of the file.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);

/// Returns whether an open is surely not SQLite's.
///
/// `cp -a` and `rsync` open with `O_NOFOLLOW` too, but without `O_CLOEXEC` (`robust_open` in
/// os_unix.c). Only the caller's system call shows that flag (proc_pid_syscall(5)).
fn is_copy(request: &OpenRequest<'_>) -> bool {
    let lacks_cloexec = || {
        let call = std::fs::read_to_string(format!("/proc/{}/syscall", request.caller.pid)).ok()?;
        let mut words = call.split(' ');
        let is_openat = words.next()?.parse() == Ok(libc::SYS_openat);
        let flags = u64::from_str_radix(words.nth(2)?.strip_prefix("0x")?, 16).ok()?;
        Some(is_openat && flags & u64::from(libc::O_CLOEXEC.cast_unsigned()) == 0)
    };
    !is_sqlite(request) || request.flags & libc::O_NONBLOCK != 0 || lacks_cloexec() == Some(true)
}

/// Prepares a program's open of a database's file. On a replica it may wait for seconds.
pub(super) fn complete_file(db: &Db, request: &OpenRequest<'_>) -> Result<(), Errno> {
    if request.writable || request.create || !db.files().has_wal_bytes() {
        return Ok(());
    }
    // The file of a database in WAL mode may lack commits in any directory.
    let may_lack_commits = || !is_copy(request) || !db.files().is_in_rollback_mode();
    let is_complete = || match db.is_writable() {
        true if may_lack_commits() => Ok(true),
        true => (db.files().is_checkpointed()).map_err(|e| refuse(db, "read the wal", &e)),
        false => (db.replica().complete_file()).map_err(|e| refuse(db, "checkpoint", &e)),
    };
    if is_complete()? || may_lack_commits() {
        return Ok(());
    }
    let mut wait = Wait::poll(POLL).within(PATIENCE);
    while !db.is_writable() && wait.block().is_ok() {
        if is_complete()? {
            return Ok(());
        }
    }
    tracing::error!(
        db = %db.name(),
        "refused to open the file for a copy: its last commits are only in the WAL; copy it \
         with `litefs export`, `VACUUM INTO` or `.backup`"
    );
    Err(Errno::EBUSY)
}
