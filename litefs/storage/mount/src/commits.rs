//! Delays a commit until a quorum has it (`db::primary::pending`), or until the primary
//! accepts it (`db::primary::forwarded`).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litefs_fuse::{Caller, Errno, Op};

use super::names::Role;
use super::uncovered::{self, Hold};
use super::{LiteVolume, refuse, report};
use litefs_db::Db;
use litefs_db::files::super_journal::{Mark, is_super_journal};
use litefs_ltx::Pos;

impl LiteVolume {
    /// Returns whether a path names a WAL whose commits may have to be forwarded.
    pub(super) fn may_be_borrowed(&self, path: &Path) -> bool {
        let Role::Wal(main) = Role::of(path) else {
            return false;
        };
        let is_fixed_primary = self.node.is_primary() && !self.node.role.is_candidate;
        // A close that outlasts the role borrows the files, also without write forwarding.
        let borrows = self.node.role.forwards_writes
            || self.node.role.is_candidate && main == Path::new(litefs_base::FILES_DB);
        borrows && !is_fixed_primary || self.store.at(&main).is_some_and(|db| db.is_borrowed())
    }

    /// Returns whether litefs must see each commit of a journal: commits or output wait for other
    /// nodes, or the starting node does not know that yet.
    pub(super) fn journal_waits(&self, main: &Path) -> bool {
        self.node.role.is_candidate && self.node.hooks.commit_wait.get().is_none()
            || (self.owner(main)).is_some_and(|db| db.commits_wait() || db.gate().is_on())
    }

    /// Delays a write to a WAL that completes a commit until the commit may be acknowledged.
    pub(super) fn before_wal_write(
        &self,
        main: &Path,
        wal: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Errno> {
        let Some(db) = self.owner(main) else {
            return Ok(());
        };
        db.primary().attach_index();
        if !db.commits_wait() {
            if db.status().has_bad_frame() {
                // A commit behind that frame would be dropped with it (INV-DB-9).
                let captured = db.primary().capture_wal();
                captured.map_err(|e| refuse(&db, "write the wal", &e))?;
            }
            db.programs().note_wal_write(offset + data.len() as u64);
            return Ok(());
        }
        let held = db
            .primary()
            .log_pending_commit(wal, offset, data)
            .map_err(|e| refuse(&db, "hold a commit", &e))?;
        match held {
            Some(before) => self.wait_for_others(&db, before),
            None => Ok(()),
        }
    }

    /// Delays the sync of a WAL whose writes the kernel serves. With `synchronous=FULL`, a commit
    /// can still fail there.
    pub(super) fn before_wal_sync(&self, db: &Arc<Db>) -> Result<(), Errno> {
        let held = db
            .primary()
            .hold_synced()
            .map_err(|e| refuse(db, "hold a commit", &e))?;
        let Some((begin, before)) = held else {
            return Ok(());
        };
        self.wait_for_others(db, before).inspect_err(|_| {
            // Otherwise the commit would reappear after a crash.
            report(
                db,
                "cut a refused commit off the WAL",
                db.primary().cut_refused(begin),
            );
        })
    }

    /// Captures the commits of a WAL that is about to be synced, while the file still has the old
    /// pages for their deltas. SQLite syncs the WAL before it copies (`walCheckpoint` in wal.c).
    pub(super) fn capture_before_checkpoint(&self, main: &Path) {
        if self.node.in_memory.packed.is_wanted()
            && let Some(db) = self.owner(main).filter(|db| !db.commits_wait())
        {
            report(&db, "capture before a sync", db.primary().capture_wal());
        }
    }

    /// Captures the transaction of a journal that is about to end, and waits until the commit may
    /// be acknowledged.
    pub(super) fn commit_journal(&self, db: &Arc<Db>, caller: Caller) -> Result<(), Errno> {
        let (before, is_borrowed) = (db.pos(), db.is_borrowed());
        db.primary()
            .capture_journal()
            .map_err(|e| refuse(db, "capture journal", &e))?;
        match db.pos() == before && db.primary().forwarded_commit().is_none() {
            // A cut-off drops the commit that was to be forwarded.
            true if is_borrowed && !db.is_writable() => Err(Errno::EIO),
            true => Ok(()),
            false => wait_at_journal(self, db, before, caller),
        }
    }

    /// Commits a transaction over several databases, before SQLite removes its super-journal
    /// (INV-SUPER-1).
    pub(super) fn commit_super_journal(&self, path: &Path, caller: Caller) -> Result<(), Errno> {
        let all = self.databases_of(path);
        if let Some(db) = all.iter().find(|db| !db.is_writable()) {
            tracing::warn!(db = %db.name(), "refused a transaction of several databases: this node may no longer write them all");
            return Err(Errno::EROFS);
        }
        let mut begun = Vec::new();
        let mut capture_all = || {
            let mut mark = Mark::None;
            for db in &all {
                let before = db.pos();
                let captured = db.primary().capture_journal();
                if db.pos() != before
                    || db.primary().forwarded_commit().is_some()
                    || !db.is_writable()
                {
                    begun.push((db, before));
                }
                if let Err(error) = captured {
                    return (Err(refuse(db, "capture journal", &error)), Mark::Undo);
                }
                // The part was too large for the log, which begins after it.
                if db.pos() != before && db.log().base() == db.pos().txid {
                    mark = Mark::Undo;
                }
            }
            (Ok(()), mark)
        };
        // A borrower logs nothing before the primary has accepted it.
        let captured = match all.iter().all(|db| db.is_borrowed()) {
            true => capture_all().0,
            false => (self.node.mark_super_journal_during(path, capture_all))
                .unwrap_or_else(|error| {
                    tracing::error!(path = %path.display(), %error, "refused a transaction of several databases: cannot write its super-journal; check the disk of data.dir");
                    Err(Errno::EIO)
                }),
        };
        // All are captured before the first wait, so that they replicate together.
        let mut waiting = begun.iter();
        let done = captured.and_then(|()| {
            waiting.try_for_each(|(db, before)| wait_at_journal(self, db, *before, caller))
        });
        if done.is_err() {
            // The transaction has one outcome, so refuse it in all databases.
            let waits = |db| Hold::of(self, db, caller).is_some() || db.commits_wait();
            for (db, before) in begun.iter().filter(|(db, _)| waits(db)) {
                db.primary().refuse_forwarded(*before);
            }
        }
        done
    }

    /// Returns the databases whose journals name a super-journal.
    pub(super) fn databases_of(&self, super_journal: &Path) -> Vec<Arc<Db>> {
        if !is_super_journal(super_journal) {
            return Vec::new();
        }
        let journals = self.node.journals_of(super_journal);
        let of_journal = |path: &PathBuf| self.owner_by(path, "-journal");
        journals.iter().filter_map(of_journal).collect()
    }

    /// Returns the database that an operation may have committed to.
    pub(super) fn committing_db(&self, op: &Op<'_>) -> Option<Arc<Db>> {
        let (Op::Write { path, .. } | Op::Truncate { path, .. } | Op::Unlink { path }) = op else {
            return None;
        };
        match Role::of(path) {
            Role::Wal(main) | Role::Journal(main) => self.owner(&main),
            _ => None,
        }
    }

    pub(super) fn wait_for_others(&self, db: &Arc<Db>, before: Pos) -> Result<(), Errno> {
        if db.is_borrowed() || db.primary().forwarded_commit().is_some() {
            if !self
                .store
                .loans
                .get()
                .is_some_and(|loans| loans.commit(db, before))
            {
                return Err(Errno::EIO);
            }
            db.primary().hold_until_written(before);
            return Ok(());
        }
        if db.pos() == before {
            return Err(Errno::EIO); // a cut-off dropped the commit that was to be forwarded
        }
        let pos = db.pos();
        let Some(has_majority) = db.wait_for_majority(pos) else {
            return Ok(());
        };
        if has_majority {
            // The commit stays pending until the files have it too (INV-HELD-2).
            db.primary().hold_until_written(before);
            return Ok(());
        }
        db.primary().leave_in_doubt(before);
        tracing::error!(
            db = %db.name(), %pos,
            "no quorum has this commit in time: the program gets an I/O error, and the cluster \
             decides later whether the commit took place"
        );
        Err(Errno::EIO)
    }

    /// Refuses to remove, empty or rename a borrowed database. Only transactions can be forwarded.
    pub(super) fn refuse_if_borrowed(&self, op: &Op<'_>) -> Result<(), Errno> {
        let is_borrowed = |path: &Path| self.store.at(path).is_some_and(|db| db.is_borrowed());
        let is_refused = match op {
            Op::Unlink { path } | Op::Truncate { path, size: 0 } => is_borrowed(path),
            Op::Rename { from, to, .. } => {
                self.renamed_by(from, to).iter().any(|db| db.is_borrowed())
            }
            _ => false,
        };
        match is_refused {
            true => Err(Errno::EROFS),
            false => Ok(()),
        }
    }
}

/// Delays the end of a journal whose transaction is captured.
fn wait_at_journal(
    volume: &LiteVolume,
    db: &Arc<Db>,
    before: Pos,
    caller: Caller,
) -> Result<(), Errno> {
    volume.wait_for_others(db, before)?;
    if Hold::of(volume, db, caller).is_none_or(|hold| hold.wait()) {
        return Ok(());
    }
    // A borrower's commit was about to be written.
    db.primary().written();
    db.primary().leave_in_doubt(before);
    Err(Errno::EIO)
}

/// Returns whether a commit to a database may have to wait for other nodes.
pub(super) fn may_wait(volume: &LiteVolume, db: &Db) -> bool {
    db.commits_wait() || uncovered::may_wait(volume, db)
}

/// Returns the database at `path`, if a sync of that file may have to wait for other nodes.
pub(super) fn waits_at_sync(volume: &LiteVolume, path: &Path) -> Option<Arc<Db>> {
    let db = volume.owner(path).filter(|db| !db.is_borrowed())?;
    let wait = volume.node.commit_wait_of(db.name())?;
    (!wait.is_alone()).then_some(db)
}

/// Delays the sync of a database file that completes a commit without a journal file.
///
/// After a failure the commit stays in the file and in the log, and `doubts` hides it.
pub(super) fn before_file_sync(
    volume: &LiteVolume,
    path: &Path,
    caller: Caller,
) -> Result<(), Errno> {
    let Some(db) = &volume.owner(path).filter(|db| !db.is_borrowed()) else {
        return Ok(());
    };
    // The sync of a journal's transaction or of a checkpoint is spared the look at its process.
    let is_unjournaled = || !db.files().has_begun_journal() && !db.files().has_wal_bytes();
    let may_be_held = uncovered::may_wait(volume, db) && is_unjournaled();
    let hold = may_be_held.then(|| Hold::of(volume, db, caller)).flatten();
    if hold.is_none() && waits_at_sync(volume, path).is_none() {
        return Ok(());
    }
    let before = db.pos();
    let is_commit = (db.primary().capture_unjournaled())
        .map_err(|e| refuse(db, "capture a commit without a journal", &e))?;
    let pos = db.pos();
    // The watcher may have captured the commit of a program without locks.
    let is_open = is_commit && (pos != before || db.confirmed() < pos.txid);
    let wait = || {
        hold.map(|hold| hold.wait())
            .or_else(|| db.wait_for_majority(pos))
    };
    if !is_open || wait() != Some(false) {
        return Ok(());
    }
    tracing::error!(
        db = %db.name(), %pos,
        "no quorum has this commit in time: the program gets an I/O error, and the outcome is \
         unknown. Until the cluster has decided, transactions on this node fail too"
    );
    super::doubts::begin(volume, path);
    Err(Errno::EIO)
}
