//! Delays the commits of an *uncovered* process: one whose calls the library does not delay.
//!
//! Under `gated`, such a process could send a mail whose commit a failover then loses. So its
//! `COMMIT` waits until it is confirmed (adr/0029).
//!
//! | journal mode | the commit waits at | if it is not confirmed in time |
//! |---|---|---|
//! | WAL | the sync of the WAL, if there is one | it takes place on this node, and `COMMIT` fails |
//! | DELETE, TRUNCATE, PERSIST | the end of the journal | it is in doubt, as under `quorum` |
//! | MEMORY, OFF | the sync of the database, if there is one | `doubts` hides it |

use std::cell::Cell;
use std::sync::Arc;

use litefs_db::{AtSync, Db, Synced};
use litefs_fuse::{Caller, Errno};
use rustix::process::{Pid, Signal, kill_process};

use super::{LiteVolume, Waits, is_own_thread, refuse, report};

thread_local! {
    /// The database whose commit this thread's sync holds. One thread runs all hooks of a request.
    static HELD: Cell<Option<Arc<Db>>> = const { Cell::new(None) };
}

/// A commit that is to wait.
pub(super) struct Hold<'a> {
    waits: &'a dyn Waits,
    db: &'a Arc<Db>,
    caller: Caller,
}

/// Returns the port, if the commits of uncovered processes to a database wait now.
fn waits_of<'a>(volume: &'a LiteVolume, db: &Db) -> Option<&'a dyn Waits> {
    let waits = volume.waits.as_deref().filter(|it| it.holds_commits())?;
    // The first question also switches on the gate of a new database.
    let is_gated = (!db.commits_wait() || db.is_borrowed()) && db.gate().is_on();
    let is_alone = || (volume.node.hooks.commit_wait.get()).is_some_and(|it| it.is_alone());
    (is_gated && !(volume.node.is_primary() && is_alone())).then_some(waits)
}

/// Returns whether a request for a file of a database may wait here.
pub(super) fn may_wait(volume: &LiteVolume, db: &Db) -> bool {
    waits_of(volume, db).is_some()
}

/// A deploy releases its commits only once its programs have ended or answered. A commit that
/// waited meanwhile would keep them from SQLite's write lock.
fn is_excused(volume: &LiteVolume) -> bool {
    volume.store.admission.stream_ends().is_some()
}

impl<'a> Hold<'a> {
    /// Returns nothing if the caller's commits need not wait.
    pub(super) fn of(volume: &'a LiteVolume, db: &'a Arc<Db>, caller: Caller) -> Option<Hold<'a>> {
        let waits = waits_of(volume, db)?;
        let kernel = volume.node.mount.invalidator.lock().clone()?;
        let is_covered = kernel.library_of(&db.paths().relative, caller.pid).waits;
        let is_spared = is_covered || is_own_thread(caller) || is_excused(volume);
        (!is_spared).then_some(Hold { waits, db, caller })
    }

    /// Waits for the commits that are logged. Returns whether they are confirmed.
    pub(super) fn wait(&self) -> bool {
        self.waits.confirm(self.db, self.caller.pid)
    }

    /// Delays a sync of the WAL. Call [`end_sync`] before the reply.
    pub(super) fn before_wal_sync(&self) -> Result<(), Errno> {
        let db = self.db;
        let synced =
            (AtSync(&db.primary()).log_at_sync()).map_err(|e| refuse(db, "hold a commit", &e))?;
        if synced == Synced::Commit {
            AtSync(&db.primary()).note_syncer(self.caller.pid);
            HELD.set(Some(db.clone()));
        }
        let may_go_on =
            synced == Synced::Nothing || self.wait() || synced == Synced::Private && !self.kill();
        may_go_on.then_some(()).ok_or(Errno::EIO)
    }

    /// Ends a program with `locking_mode=EXCLUSIVE`, whose commit then stays in the WAL. Returns
    /// whether it could. The node sees no process of another PID namespace.
    fn kill(&self) -> bool {
        let (db, pid) = (self.db.name(), self.caller.pid);
        let is_killed = !self.db.programs().is_index_open()
            && Pid::from_raw(pid.cast_signed())
                .is_some_and(|it| kill_process(it, Signal::KILL).is_ok());
        match is_killed {
            true => {
                tracing::error!(%db, pid, "killed a program with locking_mode=EXCLUSIVE: after an error it would overwrite its commit")
            }
            false => {
                tracing::error!(%db, pid, "this commit can be neither confirmed nor refused, so it succeeds, and a failover can lose it")
            }
        }
        is_killed
    }
}

/// Ends this thread's sync of a WAL, whatever its result.
pub(super) fn end_sync() {
    if let Some(db) = HELD.take() {
        report(
            &db,
            "keep a held commit",
            AtSync(&db.primary()).insist_on_commit(),
        );
    }
}
