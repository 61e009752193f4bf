//! Revokes writes to a database while programs have it open.
//!
//! ```text
//! Writable ──revoke: litefs takes SQLite's write locks, and captures everything──▶ ReadOnly
//! ReadOnly ──grant: litefs leaves the files as SQLite would, and unlocks──▶ Writable
//! ```
//!
//! Invariants:
//! - INV-ROLE-1: a database is read-only only while litefs holds the write lock, or no program has
//!   it open. All earlier commits are in the log by then.
//! - INV-ROLE-2: litefs waits for a writer's SQLite lock before it takes `Db::state`, because that
//!   writer may need `inner` in a hook. Under `inner` it only tries locks, for a limited time. It
//!   opens files or invalidates names in the mount under `inner` only while the database is
//!   read-only. The hooks that capture do not run then, and opens leave session threads free.
//!   docs/internals/concurrency.md has the details and the exceptions.
//! - INV-ROLE-3: a program keeps its connection. Its writes get SQLITE_BUSY while the database is
//!   read-only, and are allowed otherwise.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use litefs_ltx::Pgno;
use litefs_sqlite_format::locks::{LockKind, LockRange, OfdLocks, db, shm};

use super::turnstile::seize_fairly;
use crate::files::inspect::is_wal_mode;
use crate::files::locks::{keep_readers_out, lock_index, seize};
use crate::files::rollback::Rollback;
use crate::history::merged::Merged;
use crate::primary::stand_in::Found;
use crate::programs::live_index::read_header;
use crate::replica::old_file::OldFile;
use crate::replica::readers::Readers;
use crate::replica::wal_writer::ReplicaWal;
use crate::status::CutOff;
use crate::{AtSync, Busy, DbError, Inner, View, Writable, WriteAccess, steps};
use litefs_base::disk::crash_point;

/// How long to wait between two rounds of tries.
const POLL: Duration = Duration::from_micros(50);

/// The result of one try to revoke writes.
enum Try {
    Revoked,
    /// A program holds this lock.
    Blocked(Busy),
}

/// The files of a database opened through the mount, for their locks.
struct Opened {
    main: File,
    shm: Option<File>,
}

impl WriteAccess<'_> {
    /// Revokes writes from the programs that have the database open, and captures all their
    /// commits. Readers continue.
    ///
    /// Uses the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The disk or the log fails. `Locked` means that a write transaction outlasted `patience`; its
    /// program continues as before.
    pub fn revoke_writes(&self, patience: Duration) -> Result<(), DbError> {
        if self.status.is_writable() && self.revoke_idle() {
            return Ok(());
        }
        // Writers then ask first, and give way. The next grant reports a failure.
        let _ = self.programs.quiet.erase();
        let deadline = Instant::now() + patience;
        let mut opened = None;
        let _revoking = self.revoking.read();
        if *self.status.cut_off.lock() == CutOff::UnderWay {
            return Err(self.files.busy(Busy::CuttingOff));
        }
        while self.status.is_writable() {
            let tried = match self.try_revoke(&mut opened, deadline) {
                Err(DbError::WritesRevoked) => break, // another thread was faster
                Err(error) if self.revoke_unopened(&error) => break,
                tried => tried?,
            };
            match tried {
                Try::Revoked => break,
                Try::Blocked(why) if Instant::now() >= deadline => {
                    return Err(self.files.busy(why));
                }
                #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
                Try::Blocked(_) => std::thread::sleep(POLL),
            }
        }
        Ok(())
    }

    fn try_revoke(&self, opened: &mut Option<Opened>, until: Instant) -> Result<Try, DbError> {
        if self.status.published().page_count == 0
            && let Some(tried) = self.revoke_empty(until)?
        {
            return Ok(tried);
        }
        let Some(files) = opened else {
            *opened = Some(Opened {
                main: self.files.open_for_locks()?,
                shm: None,
            });
            return self.try_revoke(opened, until);
        };
        if self.programs.removed_wal().is_some() {
            return Ok(Try::Blocked(Busy::RemovedWal));
        }
        let has_wal = self.files.has_wal_bytes();
        if has_wal || is_wal_mode(&files.main) {
            self.try_revoke_wal(opened, until)
        } else {
            self.try_revoke_journal(opened, until)
        }
    }

    fn try_revoke_wal(&self, opened: &mut Option<Opened>, until: Instant) -> Result<Try, DbError> {
        let Some(files) = opened else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let io = || DbError::io("lock", &self.paths.shm);
        // SHARED keeps the last program that closes the database from removing the WAL and the
        // wal-index.
        if !OfdLocks::new(files.main.as_fd())
            .try_read(db::SHARED)
            .map_err(io())?
        {
            return Ok(Try::Blocked(Busy::Lock("SHARED")));
        }
        // The last program to close the database removes the wal-index, so each try opens it again.
        files.shm = Some(self.files.open_companion("-shm")?);
        let (main, index) = (
            OfdLocks::new(files.main.as_fd()),
            files.shm.as_ref().map(|f| OfdLocks::new(f.as_fd())),
        );
        let Some(index) = index else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let give_back = || {
            let _ = index.unlock(shm::ALL_BUT_DMS);
            let _ = index.unlock(shm::DMS);
            let _ = main.unlock(db::SHARED);
        };
        // A loan's commits are few, so the pauses between them are too rare to wait for.
        let is_ours = match files
            .shm
            .as_ref()
            .filter(|_| self.node.role.forwards_writes)
        {
            Some(file) => seize_fairly(file, &self.files.node, until),
            None => seize(&index, shm::WRITE, until),
        };
        if !is_ours.map_err(io())? {
            give_back();
            return Ok(Try::Blocked(Busy::Lock("WRITE")));
        }
        let wanted: [(LockRange, bool, &'static str); 2] =
            [(shm::DMS, false, "DMS"), (shm::CKPT, true, "CKPT")];
        for (range, exclusive, name) in wanted {
            let taken = match exclusive {
                true => index.try_write(range),
                false => index.try_read(range),
            };
            if !taken.map_err(io())? {
                give_back();
                return Ok(Try::Blocked(Busy::Lock(name)));
            }
        }
        self.files.write_back()?;
        crash_point(steps::role::FENCE_LOCKED);
        let is_good = files.shm.as_ref().map(|shm| self.is_index_good(shm));
        if is_good.transpose()? != Some(true) {
            // A new reader must rebuild this wal-index first, and needs these locks. Earlier
            // readers must end.
            for range in shm::READ.into_iter().chain([shm::RECOVER]) {
                if !index.try_write(range).map_err(io())? {
                    give_back();
                    return Ok(Try::Blocked(Busy::Lock("READ")));
                }
            }
            return self.serve_new_wal(opened, true);
        }
        let Some(files) = opened.take() else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let Some(shm) = files.shm else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let mut wal = ReplicaWal::adopt(self.files, files.main, shm)?;
        let mut locked = self.state.lock();
        let inner = locked.writable()?;
        if inner
            .pending()
            .is_some_and(|pending| !pending.is_shown_by(&wal.index_header()))
        {
            // INV-HELD-2: litefs holds WRITE, so no program can show the commit any more.
            self.primary.doubt_pending(inner);
        }
        let doubtful = self.primary.doubtful(inner)?;
        if doubtful.is_none() {
            self.primary.capture_wal_to(inner, wal.index_header())?;
            if !self.capture_all(inner, true)? {
                return Ok(Try::Blocked(Busy::BeingReplaced));
            }
        }
        let Some(page_size) = inner.page_size else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let page_count = self.pages_in_file(inner, doubtful.is_some());
        wal.finish_adoption(self.paths, page_size, page_count)?;
        self.serve_through(&mut locked, wal, doubtful)?;
        Ok(Try::Revoked)
    }

    /// Returns whether readers can go on with a wal-index. litefs holds SQLite's write lock.
    fn is_index_good(&self, index: &File) -> Result<bool, DbError> {
        let lacks_commit = || {
            (self.state.lock().writable()).is_ok_and(|it| AtSync(&self.primary).awaits_index(it))
        };
        if !ReplicaWal::index_is_good(index, self.paths)
            || self.is_index_stale(index)?
            || lacks_commit()
        {
            return Ok(false);
        }
        // The capture also completes the copy of a WAL that has a bad frame (INV-DB-9).
        match (self.status.has_bad_frame()).then(|| self.primary.capture_wal()) {
            Some(Err(DbError::BadFrame { .. })) => Ok(false),
            captured => captured.transpose().map(|_| true),
        }
    }

    /// Returns whether a dead program left a wal-index that lacks commits of the WAL. The next
    /// program would build a new one and find them (`unixLockSharedMemory` in os_unix.c).
    fn is_index_stale(&self, index: &File) -> Result<bool, DbError> {
        let user = OfdLocks::new(index.as_fd()).conflict(LockKind::Write, shm::DMS);
        if user
            .map_err(DbError::io("lock", &self.paths.shm))?
            .is_some()
            || self.primary.is_in_doubt()
        {
            return Ok(false);
        }
        let end = View::open(self.paths, true)?.and_then(|view| view.wal_end);
        let header = read_header(index);
        Ok(end
            .zip(header)
            .is_some_and(|((_, end), header)| end.frame_no > header.mx_frame))
    }

    /// Tries to revoke writes in a rollback mode. Like a commit, this may lock readers out for a
    /// moment.
    fn try_revoke_journal(
        &self,
        opened: &mut Option<Opened>,
        until: Instant,
    ) -> Result<Try, DbError> {
        let Some(files) = opened else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let main = OfdLocks::new(files.main.as_fd());
        let io = || DbError::io("lock", &self.paths.main);
        let give_back = || {
            for range in [db::SHARED, db::PENDING, db::RESERVED] {
                let _ = main.unlock(range);
            }
        };
        if !seize(&main, db::RESERVED, until).map_err(io())? {
            return Ok(Try::Blocked(Busy::Lock("RESERVED")));
        }
        // Readers may go on, unless the file is about to change or they have to find a new WAL.
        let stays_as_it_is = self.replica.begins_without_wal()
            && !self.primary.is_in_doubt()
            && !self.files.has_hot_journal()?;
        let is_locked = match stays_as_it_is {
            true => main.try_read(db::SHARED),
            false => keep_readers_out(&main),
        };
        if !is_locked.map_err(io())? {
            give_back();
            return Ok(Try::Blocked(Busy::Lock("SHARED")));
        }
        if self.files.has_wal_bytes() || is_wal_mode(&files.main) {
            give_back();
            return Ok(Try::Blocked(Busy::NotReady)); // its mode was changed a moment ago
        }
        // The locks outlast the bar, so a program with POSIX locks never meets it.
        let _locks = files.main.try_clone().map_err(io())?;
        let Some(bar) = self.programs.bar_journal(!self.primary.is_in_doubt()) else {
            // A program without POSIX locks is waited for like any other.
            give_back();
            return Ok(Try::Blocked(Busy::Journal));
        };
        self.files.write_back()?;
        crash_point(steps::role::FENCE_LOCKED);
        if self.primary.is_in_doubt()
            && self.files.roll_back_journal(self.log)? != Rollback::Left
            && files.main.metadata().is_ok_and(|m| m.len() == 0)
        {
            // Its first transaction is in doubt: to readers there is no database yet.
            main.unlock(db::SHARED).map_err(io())?;
            let Some(Opened { main, .. }) = opened.take() else {
                return Ok(Try::Blocked(Busy::NotReady));
            };
            return Ok(match self.hide_first(main)? {
                true => Try::Revoked,
                false => Try::Blocked(Busy::NotReady),
            });
        }
        if self.primary.is_to_be_replaced()? {
            drop(bar);
            give_back();
            return Ok(Try::Blocked(Busy::BeingReplaced));
        }
        if stays_as_it_is || self.replica.begins_without_wal() {
            return self.serve_file(opened, stays_as_it_is);
        }
        // The last program to close the database removes the wal-index, so each try opens it again.
        files.shm = Some(self.files.open_companion("-shm")?);
        self.serve_new_wal(opened, false)
    }

    /// Serves readers through a new, empty WAL, once the file has all commits. No program is in a
    /// transaction or can begin one.
    fn serve_new_wal(&self, opened: &mut Option<Opened>, with_wal: bool) -> Result<Try, DbError> {
        let Some(Opened {
            main,
            shm: Some(shm),
        }) = opened.take()
        else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        self.files.open_companion("-wal")?;
        // The rollback does not need `inner`, because SQLite's locks keep all writers out.
        let rolled_back = match with_wal {
            true => Rollback::None,
            false => self.files.roll_back_journal(self.log)?,
        };
        if rolled_back == Rollback::Left {
            return Ok(Try::Blocked(Busy::Journal));
        }
        if !lock_index(&shm).map_err(DbError::io("lock", &self.paths.shm))? {
            return Ok(Try::Blocked(Busy::Lock("WRITE")));
        }
        // SQLite's locks must outlast `is_retired`, also if the new WAL cannot be made.
        let keep = |file: &File| (file.try_clone()).map_err(DbError::io("lock", &self.paths.main));
        let _locks = (keep(&main)?, keep(&shm)?);
        let (page_size, page_count, doubtful) = {
            let mut locked = self.state.lock();
            let inner = locked.writable()?;
            let doubtful = self.primary.doubtful(inner)?;
            let captures = doubtful.is_none();
            if with_wal && captures {
                self.primary.capture_wal_by_frames(inner)?;
            }
            if captures && !self.capture_all(inner, with_wal)? {
                return Ok(Try::Blocked(Busy::BeingReplaced));
            }
            if with_wal {
                self.files
                    .fold_into_file(inner, self.primary.damage.is_page_damaged(Pgno::ONE))?;
            }
            let Some(page_size) = inner.page_size else {
                return Ok(Try::Blocked(Busy::NotReady));
            };
            // The old wal-index may lack captured frames, so no capture may go by it meanwhile.
            inner.wal.is_retired = true;
            (page_size, self.pages_in_file(inner, !captures), doubtful)
        };
        let wal = ReplicaWal::begin_empty(self.files, main, shm, page_size, page_count);
        let mut locked = self.state.lock();
        locked.writable()?.wal.is_retired = false;
        let wal = wal?;
        if !with_wal {
            *self.replica.reader_state.old_file.lock() =
                Some(OldFile::new(self.files, wal.locked(), None));
        }
        self.serve_through(&mut locked, wal, doubtful)?;
        Ok(Try::Revoked)
    }

    /// Captures the rest of a database in a rollback mode, whose readers go on with the file.
    /// litefs holds RESERVED, and EXCLUSIVE too unless there are `readers_inside`.
    fn serve_file(
        &self,
        opened: &mut Option<Opened>,
        readers_inside: bool,
    ) -> Result<Try, DbError> {
        let Some(Opened { main, .. }) = opened.take() else {
            return Ok(Try::Blocked(Busy::NotReady));
        };
        let is_half_written = match readers_inside {
            true => self.files.has_hot_journal()?,
            false => self.files.roll_back_journal(self.log)? == Rollback::Left,
        };
        if is_half_written {
            return Ok(Try::Blocked(Busy::Journal));
        }
        let mut locked = self.state.lock();
        let inner = locked.writable()?;
        let doubtful = self.primary.doubtful(inner)?;
        if doubtful.is_none() && !self.capture_all(inner, false)? {
            return Ok(Try::Blocked(Busy::BeingReplaced));
        }
        // The rollback may have emptied the file, or brought it back to WAL mode.
        if inner.page_size.is_none() || !self.replica.begins_without_wal() {
            return Ok(Try::Blocked(Busy::NotReady));
        }
        self.node
            .invalidate(|inv| inv.attributes(&self.paths.relative));
        let readers = Readers::of_file(self.files, main)?;
        let hidden = self.hide_in_doubt(inner, None, doubtful)?;
        self.become_read_only(&mut locked, readers, hidden);
        Ok(Try::Revoked)
    }

    fn serve_through(
        &self,
        inner: &mut Inner,
        wal: ReplicaWal,
        doubtful: Option<Merged>,
    ) -> Result<(), DbError> {
        let hidden = self.hide_in_doubt(inner.writable()?, Some(&wal), doubtful)?;
        self.become_read_only(inner, Readers::Wal(Box::new(wal)), hidden);
        Ok(())
    }

    /// Captures all remaining changes while no program can write. Returns whether the file is a
    /// whole database.
    fn capture_all(&self, inner: &mut Writable, with_wal: bool) -> Result<bool, DbError> {
        let is_in_doubt = inner.trouble.is_some()
            || inner.file.is_replaced()
            || inner.file.is_provisional()
            || inner.page_count == 0;
        let stamp = self.files.stamp();
        if is_in_doubt || (!with_wal && stamp != inner.stamp) {
            if !self.primary.capture_view(inner, with_wal)? {
                return Ok(false);
            }
            inner.trouble = None;
        }
        self.primary.forget_kept_journal(inner)?;
        crash_point(steps::role::FENCE_CAPTURED);
        Ok(true)
    }

    /// Makes a database read-only that was opened as writable, before any program can open it.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn settle_as_replica(&self) -> Result<(), DbError> {
        let is_synced_later = self.history.leaves_sync_to_volume();
        if !is_synced_later {
            // The WAL's commits must be durable in the log before the WAL is removed.
            self.primary.capture_for_good()?;
        }
        let mut inner = self.state.lock();
        if !self.status.is_writable() {
            return Ok(());
        }
        if is_synced_later {
            self.files.remove_wal(steps::FOLD_REMOVE)?;
        } else if inner.page_count > 0 {
            self.files
                .fold_wal_into_file(&inner, self.primary.damage.is_page_damaged(Pgno::ONE))?;
        }
        self.become_read_only(&mut inner, Readers::None, None);
        inner.stamp = self.files.stamp();
        Ok(())
    }

    /// Revokes writes to a database without pages. Returns `None` if it is getting pages right now.
    fn revoke_empty(&self, until: Instant) -> Result<Option<Try>, DbError> {
        let reserved = match self.files.reserve(until)? {
            Some((_, false)) => return Ok(Some(Try::Blocked(Busy::Lock("RESERVED")))),
            Some((file, true)) => Some(file),
            None => None,
        };
        // An unfinished copy stays a local file.
        let is_filled = !self.files.is_being_copied()
            && View::open(self.paths, false)?.is_some_and(|view| view.is_whole());
        if reserved.is_some() != self.files.is_empty_file() || is_filled {
            return Ok(None);
        }
        let mut inner = self.state.lock();
        if inner.page_count > 0 {
            return Ok(None);
        }
        // Another thread may have been faster, and holds the locks then.
        if self.status.is_writable() {
            let readers = reserved.map_or(Readers::None, Readers::EmptyFile);
            // The primary needs no heartbeat to know that the database is empty.
            if (self.node.hooks.emptiness).await_pages(self.name, Instant::now()) {
                readers.admit_to_empty(self.log);
            }
            self.become_read_only(&mut inner, readers, None);
        }
        Ok(Some(Try::Revoked))
    }

    /// Moves a stand-in aside, so that this node can follow the new primary. The cluster continues
    /// from the last captured state. Returns whether there was a stand-in and writes are revoked
    /// now.
    ///
    /// # Errors
    /// The disk fails.
    pub fn set_stand_in_aside(&self) -> Result<bool, DbError> {
        let Some(mut inner) = self.primary.lock_if_writable() else {
            return Ok(false);
        };
        if inner.page_count == 0 || inner.stand_in.is_none() {
            return Ok(false);
        }
        let Found::StandIn(_) = self.primary.find(&inner, true)? else {
            return Ok(false);
        };
        // A response may wait for the change that is undone here.
        self.status.gate.give_up_if(|_| true);
        let mut names = Vec::new();
        let moved = self
            .files
            .move_files_aside_with(|name| names.push(name))
            .map(|()| {
                inner.forget_pages();
                self.status.publish_again(self.log, &inner, None);
            });
        drop(inner); // INV-ROLE-2
        names
            .iter()
            .for_each(|name| self.node.invalidate_name(name));
        moved?;
        // An empty file stays, and no program may fill it (INV-ROLE-4).
        let revoked = self.revoke_empty(Instant::now())?;
        Ok(matches!(revoked, Some(Try::Revoked)))
    }
}
