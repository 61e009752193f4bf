//! Changes the role of a database while programs have it open.
//!
//! ```text
//! primary ──fence: litefs takes SQLite's write locks, and captures everything──▶ replica
//! replica ──promote: litefs leaves the WAL as SQLite would, and unlocks──▶ primary
//! ```
//!
//! Invariants:
//! - INV-ROLE-1: a database has the replica role only while litefs holds the write lock, or no
//!   program has it open. All earlier commits are in the log by then.
//! - INV-ROLE-2: a thread that holds the lock of `Inner` neither waits for a lock nor calls into
//!   the mount. A program that holds SQLite's lock may be waiting for litefs in a hook.
//! - INV-ROLE-3: a program keeps its connection. Its writes get SQLITE_BUSY while the database has
//!   the replica role, and are allowed otherwise.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sqlite_format::locks::{LockKind, LockRange, OfdLocks, db, shm};

use crate::base::disk::crash_point;
use crate::base::files::with_suffix;
use crate::db::files::view::View;
use crate::db::recovery::rollback::Rollback;
use crate::db::replica::wal_writer::ReplicaWal;
use crate::db::{Db, DbError, Inner, Stamp, role_steps as steps};

/// How long to wait between two rounds of tries.
const POLL: Duration = Duration::from_micros(50);
/// How long one round waits at least for a lock that is contended.
const ROUND: Duration = Duration::from_millis(10);
/// How long new readers of a rollback mode are kept out for those there are to leave, before they are let in again.
const HOLD_READERS_OFF: Duration = Duration::from_millis(200);

/// Why a database is not fenced that another file is about to replace.
const NOT_WHOLE: &str = "the file that replaces the database is not complete yet: the database";
/// Why an attempt fails although no program holds a lock.
const NOT_READY: &str = "its files are not ready for a change of the role: the database";

type Step = fn(&Db) -> Result<(), DbError>;

/// What was found at one try to fence.
pub(in crate::db) enum Try {
    Fenced,
    /// A program holds this lock.
    Held(&'static str),
}

/// The files of a database opened through the mount, for their locks.
pub(in crate::db) struct Opened {
    pub(in crate::db) main: File,
    pub(in crate::db) shm: Option<File>,
}

/// Takes a lock that programs hold most of the time, in the moment in which they let go of it.
pub(in crate::db) fn seize(
    locks: &OfdLocks<'_>,
    range: LockRange,
    until: Instant,
) -> std::io::Result<bool> {
    locks.wait_write(range, until.max(Instant::now() + ROUND))
}

/// Keeps programs from reading a database in a rollback mode, once those that do have ended; they may go on if that takes long.
pub(in crate::db) fn keep_readers_out(main: &OfdLocks<'_>) -> std::io::Result<bool> {
    let until = Instant::now() + HOLD_READERS_OFF;
    if !main.try_write(db::PENDING)? {
        return Ok(false);
    }
    while !main.try_write(db::SHARED)? {
        if Instant::now() >= until {
            main.unlock(db::PENDING)?;
            return Ok(false);
        }
        std::thread::sleep(POLL);
    }
    Ok(true)
}

/// Takes the locks of a writer and checkpointer of a wal-index; `false` if somebody has one of them.
pub(in crate::db) fn lock_index(shm: &File) -> std::io::Result<bool> {
    let locks = OfdLocks::new(shm.as_fd());
    Ok(locks.try_read(shm::DMS)? && locks.try_write(shm::WRITE)? && locks.try_write(shm::CKPT)?)
}

impl Db {
    /// Takes the right to write from the programs that have the database open, capturing all they committed; readers go on.
    ///
    /// Uses the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// `Locked` if a program is in a write transaction for longer than `patience`; it goes on then as before. Disk, log.
    pub fn revoke_writes(&self, patience: Duration) -> Result<(), DbError> {
        let deadline = Instant::now() + patience;
        let mut opened = None;
        let _revoking = self.revoking.read();
        if self.is_cutting_off.load(Ordering::Acquire) {
            return Err(DbError::Locked {
                what: "its programs are being cut off: the database",
                path: self.paths.main.clone(),
            });
        }
        while self.is_writable() {
            let tried = match self.try_fence(&mut opened, deadline) {
                Err(error) if self.fence_unopened(&error) => break,
                tried => tried?,
            };
            match tried {
                Try::Fenced => break,
                Try::Held(what) if Instant::now() >= deadline => {
                    return Err(DbError::Locked {
                        what,
                        path: self.paths.main.clone(),
                    });
                }
                Try::Held(_) => std::thread::sleep(POLL),
            }
        }
        Ok(())
    }

    fn try_fence(&self, opened: &mut Option<Opened>, until: Instant) -> Result<Try, DbError> {
        if self.published().page_count == 0
            && let Some(tried) = self.fence_unborn(until)?
        {
            return Ok(tried);
        }
        let Some(files) = opened else {
            *opened = Some(self.open_for_locks()?);
            return self.try_fence(opened, until);
        };
        if self.removed_wal().is_some() {
            return Ok(Try::Held("a removed WAL"));
        }
        let has_wal = std::fs::metadata(&self.paths.wal).is_ok_and(|m| m.len() > 0);
        if has_wal || crate::db::capture::full_scan::is_wal_mode(&files.main) {
            self.try_fence_wal(opened, until)
        } else {
            self.try_fence_journal(opened, until)
        }
    }

    fn open_for_locks(&self) -> Result<Opened, DbError> {
        let path = &self.paths.mounted;
        let main = self
            .node
            .in_mount(|| OpenOptions::new().read(true).write(true).open(path))
            .map_err(DbError::io("open", path))?;
        Ok(Opened { main, shm: None })
    }

    /// Opens the wal-index that has the name now; SHARED or more is held on the main file.
    pub(in crate::db) fn open_index(&self, files: &mut Opened) -> Result<(), DbError> {
        // That of an earlier attempt may be gone: who closes the database last removes it.
        let path = with_suffix(&self.paths.mounted, "-shm");
        let mut how = OpenOptions::new();
        how.read(true).write(true).create(true).truncate(false);
        let shm = self.node.in_mount(|| {
            let shm = how.open(&path)?;
            crate::db::files::owner::as_database(&shm, &self.paths.main).map(|()| shm)
        });
        files.shm = Some(shm.map_err(DbError::io("open", &path))?);
        Ok(())
    }

    fn try_fence_wal(&self, opened: &mut Option<Opened>, until: Instant) -> Result<Try, DbError> {
        let Some(files) = opened else {
            return Ok(Try::Held(NOT_READY));
        };
        let io = || DbError::io("lock", &self.paths.shm);
        // Keeps whoever closes the database from removing its companions.
        if !OfdLocks::new(files.main.as_fd())
            .try_read(db::SHARED)
            .map_err(io())?
        {
            return Ok(Try::Held("SHARED"));
        }
        self.open_index(files)?;
        let (main, index) = (
            OfdLocks::new(files.main.as_fd()),
            files.shm.as_ref().map(|f| OfdLocks::new(f.as_fd())),
        );
        let Some(index) = index else {
            return Ok(Try::Held(NOT_READY));
        };
        let give_back = || {
            let _ = index.unlock(shm::ALL_BUT_DMS);
            let _ = index.unlock(shm::DMS);
            let _ = main.unlock(db::SHARED);
        };
        if !seize(&index, shm::WRITE, until).map_err(io())? {
            give_back();
            return Ok(Try::Held("WRITE"));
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
                return Ok(Try::Held(name));
            }
        }
        crash_point(steps::FENCE_LOCKED);
        let is_good = match &files.shm {
            Some(shm) => {
                ReplicaWal::index_is_good(shm, &self.paths) && !self.is_index_stale(shm)?
            }
            None => false,
        };
        if !is_good {
            // Nobody reads by it; who would has to build it anew first, which takes these locks.
            for range in shm::READ.into_iter().chain([shm::RECOVER]) {
                if !index.try_write(range).map_err(io())? {
                    give_back();
                    return Ok(Try::Held("READ"));
                }
            }
            return self.fence_anew(opened, true);
        }
        let Some(files) = opened.take() else {
            return Ok(Try::Held(NOT_READY));
        };
        let Some(shm) = files.shm else {
            return Ok(Try::Held(NOT_READY));
        };
        let mut wal = ReplicaWal::adopt(&self.node, &self.paths, files.main, shm)?;
        let mut inner = self.lock();
        if inner
            .unseen
            .is_some_and(|unseen| !unseen.is_shown_by(&wal.index_header()))
        {
            // INV-HELD-2: the lock of a writer is ours.
            self.doubt_unseen(&mut inner);
        }
        let doubtful = self.doubtful(&inner)?;
        if doubtful.is_none() {
            self.capture_wal_to(&mut inner, wal.index_header())?;
            if !self.capture_all(&mut inner, true)? {
                return Ok(Try::Held(NOT_WHOLE));
            }
        }
        let Some(page_size) = inner.page_size else {
            return Ok(Try::Held(NOT_READY));
        };
        let page_count = self.pages_in_file(&inner, doubtful.is_some());
        wal.take_over(&self.paths, page_size, page_count)?;
        self.hide_in_doubt(&mut inner, &wal, doubtful)?;
        self.become_replica(&mut inner, wal);
        Ok(Try::Fenced)
    }

    /// Returns whether a dead program left a wal-index that lacks commits of the WAL. The next
    /// program would build a new one and find them (`unixLockSharedMemory` in os_unix.c).
    fn is_index_stale(&self, index: &File) -> Result<bool, DbError> {
        let user = OfdLocks::new(index.as_fd()).conflict(LockKind::Write, shm::DMS);
        if user
            .map_err(DbError::io("lock", &self.paths.shm))?
            .is_some()
            || self.is_in_doubt()
        {
            return Ok(false);
        }
        let end = View::open(&self.paths, true)?.and_then(|view| view.wal_end);
        let header = crate::db::capture::live_index::read_header(index);
        Ok(end
            .zip(header)
            .is_some_and(|((_, end), header)| end.frame_no > header.mx_frame))
    }

    /// A writer of a rollback mode keeps everybody out at its commit; so do we, for a moment.
    fn try_fence_journal(
        &self,
        opened: &mut Option<Opened>,
        until: Instant,
    ) -> Result<Try, DbError> {
        let Some(files) = opened else {
            return Ok(Try::Held(NOT_READY));
        };
        let main = OfdLocks::new(files.main.as_fd());
        let io = || DbError::io("lock", &self.paths.main);
        let give_back = || {
            for range in [db::SHARED, db::PENDING, db::RESERVED] {
                let _ = main.unlock(range);
            }
        };
        if !seize(&main, db::RESERVED, until).map_err(io())? {
            return Ok(Try::Held("RESERVED"));
        }
        if !keep_readers_out(&main).map_err(io())? {
            give_back();
            return Ok(Try::Held("SHARED"));
        }
        if std::fs::metadata(&self.paths.wal).is_ok_and(|m| m.len() > 0)
            || crate::db::capture::full_scan::is_wal_mode(&files.main)
        {
            give_back();
            return Ok(Try::Held("WAL")); // its mode was changed a moment ago
        }
        // The locks outlast the bar, so a program with POSIX locks never meets it.
        let _locks = files.main.try_clone().map_err(io())?;
        let Some(bar) = self.bar_journal() else {
            // A program without POSIX locks is waited for like any other.
            give_back();
            return Ok(Try::Held("a journal"));
        };
        crash_point(steps::FENCE_LOCKED);
        if self.is_in_doubt()
            && self.roll_back_journal()? != Rollback::Left
            && files.main.metadata().is_ok_and(|m| m.len() == 0)
        {
            // Its first transaction is in doubt: to readers there is no database yet.
            main.unlock(db::SHARED).map_err(io())?;
            let Some(Opened { main, .. }) = opened.take() else {
                return Ok(Try::Held(NOT_READY));
            };
            return Ok(match self.hide_first(main)? {
                true => Try::Fenced,
                false => Try::Held(NOT_READY),
            });
        }
        if self.is_to_be_replaced()? {
            drop(bar);
            give_back();
            return Ok(Try::Held(NOT_WHOLE));
        }
        self.open_index(files)?;
        self.fence_anew(opened, false)
    }

    /// Makes sure that there is a WAL, as programs see it.
    pub(in crate::db) fn make_wal(&self) -> Result<(), DbError> {
        let wal = with_suffix(&self.paths.mounted, "-wal");
        let mut how = OpenOptions::new();
        how.read(true).write(true).create(true).truncate(false);
        let made = self
            .node
            .in_mount(|| crate::db::files::owner::as_database(&how.open(&wal)?, &self.paths.main));
        made.map_err(DbError::io("open", &wal))
    }

    /// Nobody is in a transaction, and nobody can begin one: makes a WAL of ours beside a file that has everything.
    fn fence_anew(&self, opened: &mut Option<Opened>, with_wal: bool) -> Result<Try, DbError> {
        let Some(Opened {
            main,
            shm: Some(shm),
        }) = opened.take()
        else {
            return Ok(Try::Held(NOT_READY));
        };
        self.make_wal()?;
        // What the database has after this is known before the lock of `Inner` is taken: who could write is kept out.
        let rolled_back = match with_wal {
            true => Rollback::None,
            false => self.roll_back_journal()?,
        };
        if rolled_back == Rollback::Left {
            return Ok(Try::Held("hot journal"));
        }
        if !lock_index(&shm).map_err(DbError::io("lock", &self.paths.shm))? {
            return Ok(Try::Held("wal-index"));
        }
        let (page_size, page_count, doubtful) = {
            let mut inner = self.lock();
            let doubtful = self.doubtful(&inner)?;
            let captures = doubtful.is_none();
            if with_wal && captures {
                self.capture_wal_by_frames(&mut inner)?;
            }
            if captures && !self.capture_all(&mut inner, with_wal)? {
                return Ok(Try::Held(NOT_WHOLE));
            }
            if with_wal {
                self.fold_into_file(&inner)?;
            }
            let page_count = self.pages_in_file(&inner, !captures);
            (inner.page_size, page_count, doubtful)
        };
        let Some(page_size) = page_size else {
            return Ok(Try::Held(NOT_READY));
        };
        let wal = ReplicaWal::anew(&self.node, &self.paths, main, shm, page_size, page_count)?;
        let mut inner = self.lock();
        self.hide_in_doubt(&mut inner, &wal, doubtful)?;
        self.become_replica(&mut inner, wal);
        Ok(Try::Fenced)
    }

    /// Captures whatever is not, while nobody can write. Returns whether there is a whole database.
    fn capture_all(&self, inner: &mut Inner, with_wal: bool) -> Result<bool, DbError> {
        let is_in_doubt = inner.trouble.is_some()
            || inner.is_replaced
            || inner.is_provisional
            || inner.page_count == 0;
        let stamp = File::open(&self.paths.main)
            .ok()
            .and_then(|f| Stamp::of(&f).ok());
        if is_in_doubt || (!with_wal && stamp != inner.stamp) {
            if !self.capture_view(inner, with_wal)? {
                return Ok(false);
            }
            inner.trouble = None;
        }
        crash_point(steps::FENCE_CAPTURED);
        Ok(true)
    }

    /// Returns how many pages readers find without what is in doubt.
    fn pages_in_file(&self, inner: &Inner, is_in_doubt: bool) -> u32 {
        let page_size = inner.page_size.map_or(1, |size| u64::from(size.get()));
        match std::fs::metadata(&self.paths.main) {
            Ok(m) if is_in_doubt => u32::try_from(m.len() / page_size).unwrap_or(u32::MAX),
            _ => inner.page_count,
        }
    }

    fn become_replica(&self, inner: &mut Inner, wal: ReplicaWal) {
        Self::forget_wal(inner);
        inner.cursor = None;
        inner.index_change = None;
        inner.stamp = None;
        (inner.unseen, inner.ahead) = (None, None);
        inner.in_doubt = None;
        inner.synced = None;
        inner.replica_wal = Some(wal);
        *self.cut_off_at.lock() = None;
        let mut gate = self.gate.lock();
        self.is_primary.store(false, Ordering::Release);
        gate.is_prepared = true;
    }

    /// Makes a replica's database of one that was opened as a primary's, before any program can open it.
    ///
    /// # Errors
    /// Disk, log.
    pub fn settle_as_replica(&self) -> Result<(), DbError> {
        // What is in the WAL has to be in the log for good before it goes.
        self.capture_for_good()?;
        let mut inner = self.lock();
        if inner.page_count > 0 {
            self.fold_wal_into_file(&inner)?;
        }
        Self::forget_wal(&mut inner);
        inner.cursor = None;
        inner.index_change = None;
        inner.stamp = File::open(&self.paths.main)
            .ok()
            .and_then(|f| Stamp::of(&f).ok());
        self.is_primary.store(false, Ordering::Release);
        Ok(())
    }

    /// Makes durable what this node wrote to the files as a replica, without a sync, because the log had it. INV-ROLE-7: it is on disk
    /// before this node counts as a primary. Programs sync only what they write, and after a power cut a primary's files are
    /// believed where they are newer than the log. If they lack what the log has, and still do, a mark says so.
    ///
    /// # Errors
    /// Disk.
    pub fn prepare_for_writers(&self) -> Result<(), DbError> {
        let is_marked = self.unconfirmed_pos().is_some();
        let mut steps: Vec<Step> = vec![Db::settle_files];
        if is_marked {
            steps.push(Db::begin_healing);
        }
        if let Err(error) = crate::base::parallel::try_each(&steps, |step| step(self)) {
            tracing::error!(db = %self.name, error = crate::base::chain(&error), "the files are behind the log");
            self.begin_healing()?;
        } else if self.unconfirmed_pos().is_some() && !(is_marked && self.healing_mark().exists()) {
            self.begin_healing()?;
        }
        Ok(())
    }

    fn settle_files(&self) -> Result<(), DbError> {
        self.check_for_foreign_writes()?;
        if self.serves_readers() && self.reader_count() == 0 {
            self.release_readers()?;
        }
        let mut inner = self.lock();
        if self.is_writable() {
            return Ok(());
        }
        if inner.hidden.is_none() {
            // Nobody who was asked has more than this.
            self.finish_difference(&mut inner)?;
        }
        self.finish_locked(&mut inner)?;
        if inner.is_damaged() {
            return Err(DbError::Corrupt {
                what: "pages that a program wrote on this replica".into(),
                path: self.paths.main.clone(),
            });
        }
        self.sync_for_writers(&mut inner)?;
        match inner.hidden.is_none() && self.healing_mark().exists() {
            true => self.end_healing(),
            false => Ok(()),
        }
    }

    /// Does the same ahead for a replica's database that is not written just now: a takeover waits for it.
    ///
    /// # Errors
    /// Disk.
    pub fn sync_idle(&self) -> Result<(), DbError> {
        let unsynced = |inner: &Inner| {
            let is_due =
                !self.is_writable() && inner.page_count > 0 && inner.synced != Some(inner.pos);
            let stamp = |path: &Path| path.metadata().ok().map(|m| Stamp::from(&m));
            is_due.then(|| (inner.pos, stamp(&self.paths.main), stamp(&self.paths.wal)))
        };
        let Some(before) = self.inner.try_lock().and_then(|inner| unsynced(&inner)) else {
            return Ok(());
        };
        // Without the lock: databases become idle when their primary dies, and a takeover follows.
        self.sync_files()?;
        let mut inner = self.lock();
        if unsynced(&inner) == Some(before) {
            inner.synced = Some(inner.pos);
        }
        Ok(())
    }

    fn sync_for_writers(&self, inner: &mut Inner) -> Result<(), DbError> {
        if !self.is_writable() && inner.page_count > 0 && inner.synced != Some(inner.pos) {
            self.sync_files()?;
            inner.synced = Some(inner.pos);
        }
        Ok(())
    }

    /// Gives the right to write to the programs that have the database open.
    ///
    /// # Errors
    /// `Corrupt` if the database is half written: it must be fetched again first. Disk.
    pub fn grant_writes(&self) -> Result<(), DbError> {
        self.settle_files()?;
        if !self.is_writable() {
            self.put_journal_aside()?;
        }
        let mut inner = self.lock();
        if self.is_writable() {
            return Ok(());
        }
        let was_hidden = inner.hidden.is_some();
        if was_hidden {
            // Also where a full disk kept it from the files until now.
            self.show_hidden(&mut inner)?;
        }
        if let Some(what) = &inner.trouble {
            return Err(DbError::Corrupt {
                what: format!("unfinished: {what}"),
                path: self.paths.main.clone(),
            });
        }
        if was_hidden {
            self.sync_files()?;
            inner.synced = Some(inner.pos);
            self.remove_healing_mark()?;
        }
        self.sync_for_writers(&mut inner)?;
        self.forget_replacing()?;
        crash_point(steps::PROMOTE);
        self.end_giving_way()?;
        if let Some(wal) = &mut inner.replica_wal {
            wal.write_header(&self.paths)?;
        }
        self.end_lending()?;
        Self::forget_wal(&mut inner);
        let wal = inner.replica_wal.take();
        inner.cursor = wal.as_ref().map(ReplicaWal::cursor);
        (inner.round_end, inner.round_begin) = (inner.cursor, inner.cursor);
        inner.index_change = None;
        inner.stamp = match &wal {
            // Nothing but what the log has is in the file.
            None if inner.page_count > 0 => File::open(&self.paths.main)
                .ok()
                .and_then(|f| Stamp::of(&f).ok()),
            // Or what was copied there has yet to be captured.
            _ => None,
        };
        let reserved = {
            let mut gate = self.gate.lock();
            gate.is_prepared = false;
            self.is_primary.store(true, Ordering::Release);
            gate.reserved.take()
        };
        drop(inner);
        // The locks go with the descriptors, of which the mount may be told.
        drop((wal, reserved));
        Ok(())
    }

    /// Returns how many handles programs have on the file that has the database's name now, as the mount knows.
    pub fn handles_in_mount(&self) -> u32 {
        let all = self
            .node
            .mount
            .invalidator
            .lock()
            .as_ref()
            .map_or(0, |inv| inv.handle_count(&self.paths.relative));
        // One is ours while we serve readers.
        all.saturating_sub(u32::from(self.serves_readers()))
    }
}
