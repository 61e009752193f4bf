//! The halt lock: byte 72 of `NAME-lock`, as in LiteFS. Its holder may write the database on any
//! node.
//!
//! Locks stay in the kernel, which does not report them to the daemon. So on a replica the daemon
//! locks the byte itself, through the mount, while a program has the file open. `/proc/locks` shows
//! whether a program waits for it (adr/0011).
//!
//! ```text
//! daemon ──a program waits, the primary lends──▶ program ──unlocked──▶ daemon, loan returned
//! ```
//! On the primary the byte is free unless the database is lent. So one program in the cluster holds
//! the lock at a time. Only a change of the primary can give it to a second program, because the
//! new primary does not know the holder.

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use litefs_sqlite_format::locks::{HALT, LockKind, OfdLocks};
use parking_lot::Mutex;

use super::Borrower;
use super::borrower::InUse;
use litefs_base::files::with_suffix;
use litefs_base::timeouts::HALT_LOCK_PATIENCE;
use litefs_base::wait::{Signal, Wait};
use litefs_base::{DbName, ListedLock};
use litefs_db::Db;
use litefs_protocol::loans::borrowing::Purpose;

/// How often the lock is checked while a program has the file open.
const LOOK: Duration = Duration::from_millis(3);
/// How long a program has to take a lock that was left to it.
const HANDOVER: Duration = Duration::from_millis(200);
/// How long until a loan that was refused is asked for again.
const RETRY: Duration = Duration::from_millis(100);

/// Lock files that programs have open.
#[derive(Default)]
pub(super) struct Locks {
    /// Order: after `Lender::state`, before `lent`. Never held during a call into the mount.
    open: Mutex<HashMap<DbName, Open>>,
    /// Databases that this node lends, or is about to: the lock is not to be had here.
    lent: Mutex<HashSet<DbName>>,
    is_stopping: AtomicBool,
    /// Is notified when a lock is watched, is taken for a loan, or is no longer open.
    pub(super) changed: Signal,
}

/// One of them.
#[derive(Default)]
struct Open {
    handle_count: u32,
    /// The first of the processes that have it open. The kernel names no holder of an OFD lock.
    opener: Option<u32>,
    /// The lock is as it should be.
    is_watched: bool,
    /// On the primary: the daemon has the lock, for a program of another node.
    is_ours: bool,
    /// It is the turn of programs here: the lock is left to them once before the database is lent
    /// again.
    has_turn: bool,
}

impl Locks {
    /// Notes that a program has closed a lock file.
    pub(super) fn closed(&self, db: &Db) {
        if let Some(open) = self.open.lock().get_mut(db.name()) {
            open.handle_count = open.handle_count.saturating_sub(1);
        }
    }

    pub(super) fn opener(&self, db: &DbName) -> Option<u32> {
        self.open.lock().get(db)?.opener
    }

    /// Has the lock taken for a program of another node. Returns whether no program here can have
    /// it; else it is tried for until [`returned`](Locks::returned) is called.
    pub(super) fn lend(&self, db: &DbName) -> bool {
        self.lent.lock().insert(db.clone());
        let open = self.open.lock();
        open.get(db).is_none_or(|open| open.is_ours)
    }

    /// Leaves the lock to this node's programs.
    pub(super) fn returned(&self, db: &DbName) {
        let mut all = self.open.lock();
        self.lent.lock().remove(db);
        if let Some(open) = all.get_mut(db) {
            (open.is_ours, open.has_turn) = (false, true);
        }
    }

    /// Notes whether the daemon has the lock on the primary. The lender relies on that at once.
    /// Returns whether the daemon should have it.
    fn is_needed(&self, db: &DbName, is_ours: bool) -> bool {
        let mut all = self.open.lock();
        let mut is_lent = self.lent.lock().contains(db);
        if let Some(open) = all.get_mut(db) {
            is_lent &= !std::mem::take(&mut open.has_turn);
            let was_ours = std::mem::replace(&mut open.is_ours, is_ours && is_lent);
            if open.is_ours && !was_ours {
                self.changed.notify();
            }
        }
        is_lent
    }

    /// Lets the programs go on that wait in [`opened`](Locks::opened).
    fn watched(&self, db: &DbName) {
        if let Some(open) = self.open.lock().get_mut(db) {
            open.is_watched = true;
        }
        self.changed.notify();
    }

    /// Ends all `halt` threads, and waits for them.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        let _ = Wait::on([&self.changed]).block_until(|| self.open.lock().is_empty());
    }

    /// Notes that a program opens a lock file. Returns `true` for the first one, whose caller must
    /// watch the lock. Later callers wait until it is watched.
    fn opened(&self, db: &Db, process: Option<u32>) -> bool {
        let (mut wait, mut is_counted) = (Wait::on([&self.changed]), false);
        loop {
            let mut all = self.open.lock();
            let is_first = !all.contains_key(db.name());
            let open = all.entry(db.name().clone()).or_default();
            if open.handle_count == 0 {
                open.opener = process;
            }
            open.handle_count += u32::from(!std::mem::replace(&mut is_counted, true));
            if is_first || open.is_watched {
                return is_first;
            }
            drop(all);
            let _ = wait.block();
        }
    }
}

/// Whose the lock is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The daemon's.
    Us,
    /// Left to a program that waited for it, which may not have it yet.
    Offered(Instant),
    Program,
    /// Any program may take it, because this node is the primary.
    Free,
}

impl Borrower {
    /// Takes the lock before the program that opens the file can ask for it.
    pub(super) fn open_lock(&self, db: &Arc<Db>, thread: u32) {
        if !self.locks.opened(db, crate::processes::of_thread(thread)) {
            return;
        }
        // No other thread gets here meanwhile. The map stays unlocked, because a FUSE thread may
        // need it.
        if let Err(error) = self.watch_lock(db) {
            tracing::error!(db = %db.name(), %error, "cannot watch the halt lock: programs cannot use it to borrow the database");
        }
        self.locks.watched(db.name());
    }

    fn watch_lock(&self, db: &Arc<Db>) -> std::io::Result<()> {
        let path = with_suffix(&db.paths().mounted, "-lock");
        let mut how = OpenOptions::new();
        how.read(true).write(true);
        let node = &self.node;
        let file = node.in_mount(|| how.open(&path))?;
        let mut lock = HaltLock {
            owner: Owner::Program,
            waits_since: None,
            db: db.clone(),
            file,
        };
        lock.take_unless_free(self);
        if let Some(this) = self.this.upgrade() {
            let thread = std::thread::Builder::new().name("halt".into());
            thread.spawn(move || lock.run(&this))?;
        }
        Ok(())
    }
}

/// The lock of one database, for as long as programs have its file open.
struct HaltLock {
    db: Arc<Db>,
    file: File,
    owner: Owner,
    /// Since when a program waits for a primary.
    waits_since: Option<Instant>,
}

impl HaltLock {
    fn run(mut self, borrower: &Borrower) {
        while !self.may_end(borrower) {
            self.look(borrower);
            #[expect(clippy::disallowed_methods, reason = "polls a file lock")]
            std::thread::sleep(LOOK);
        }
    }

    /// Returns whether there is nothing to watch any more, and gives the lock up then: no program
    /// has the file open, or the node stops.
    fn may_end(&mut self, borrower: &Borrower) -> bool {
        let locks = &borrower.locks;
        let is_stopping = locks.is_stopping.load(Ordering::Acquire);
        {
            let mut all = locks.open.lock();
            let Some(open) = all.get_mut(self.db.name()) else {
                return true;
            };
            let is_closed = open.is_watched
                && open.handle_count == 0
                && matches!(self.owner, Owner::Us | Owner::Free);
            if !is_stopping && !is_closed {
                return false;
            }
            // A program that opens the file from now on waits.
            open.is_watched = false;
        }
        // The map must be unlocked: this may call the mount, whose thread may need the map.
        self.unlock();
        let mut all = locks.open.lock();
        if is_stopping
            || all
                .get(self.db.name())
                .is_none_or(|open| open.handle_count == 0)
        {
            all.remove(self.db.name());
            locks.changed.notify();
            return true;
        }
        drop(all);
        self.owner = Owner::Program;
        self.take_unless_free(borrower);
        locks.watched(self.db.name());
        false
    }

    fn try_lock(&self) -> bool {
        OfdLocks::new(self.file.as_fd())
            .try_write(HALT)
            .unwrap_or(false)
    }

    fn unlock(&self) {
        if let Err(error) = OfdLocks::new(self.file.as_fd()).unlock(HALT) {
            tracing::error!(%error, "release the halt lock");
        }
    }

    fn is_taken(&self) -> bool {
        let locks = OfdLocks::new(self.file.as_fd());
        locks
            .conflict(LockKind::Write, HALT)
            .is_ok_and(|by| by.is_some())
    }

    fn take_unless_free(&mut self, borrower: &Borrower) {
        let is_free = || !borrower.locks.lent.lock().contains(self.db.name());
        if borrower.node.is_primary() && is_free() {
            return;
        }
        if self.try_lock() {
            self.owner = Owner::Us;
        }
    }

    fn look_on_primary(&mut self, borrower: &Borrower) {
        let name = self.db.name();
        if !borrower.locks.is_needed(name, self.owner == Owner::Us) {
            if self.owner == Owner::Us {
                self.unlock();
            }
            self.owner = Owner::Free;
        } else if self.owner != Owner::Us && self.try_lock() {
            self.owner = Owner::Us;
            borrower.locks.is_needed(self.db.name(), true);
        } else if self.is_waited_for(borrower) {
            borrower.lender.writer_waits(name);
        }
    }

    /// Finds the lock's owner, and borrows or returns the database accordingly.
    fn look(&mut self, borrower: &Borrower) {
        if borrower.node.is_primary() {
            return self.look_on_primary(borrower);
        }
        match self.owner {
            Owner::Us if self.is_waited_for(borrower) => self.offer(borrower),
            Owner::Us => self.waits_since = None,
            Owner::Offered(since) if self.is_taken() => {
                tracing::debug!(db = %self.db.name(), took = ?since.elapsed(), "a program has the halt lock");
                self.owner = Owner::Program;
            }
            Owner::Offered(since) if since.elapsed() < HANDOVER => {}
            Owner::Offered(_) | Owner::Program | Owner::Free => self.take_back(borrower),
        }
    }

    /// Lets the program have it that waits, once it may write.
    fn offer(&mut self, borrower: &Borrower) {
        let since = *self.waits_since.get_or_insert_with(Instant::now);
        if let Err(error) = borrower.borrow(&self.db, Purpose::HaltLock) {
            if error.is::<InUse>() {
                self.waits_since = None; // a program may hold the lock for any time
                return;
            }
            let error = format!("{error:#}");
            if since.elapsed() < HALT_LOCK_PATIENCE {
                tracing::info!(db = %self.db.name(), error, "a program waits for the halt lock; the primary does not lend the database yet");
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                std::thread::sleep(RETRY);
                return;
            }
            tracing::error!(
                db = %self.db.name(), error,
                "a program waits for the halt lock, and no primary lends the database: it gets the lock, and cannot write for now"
            );
        }
        self.waits_since = None;
        self.owner = Owner::Offered(Instant::now());
        self.unlock();
    }

    /// Gives the database back if no program has the lock any more, nor waits for it.
    fn take_back(&mut self, borrower: &Borrower) {
        if !self.try_lock() {
            self.owner = Owner::Program;
            // The loan may have ended with an epoch, or a program may have had the lock when this
            // node was the primary.
            if !borrower.keeps(&self.db)
                && let Err(error) = borrower.borrow(&self.db, Purpose::HaltLock)
            {
                let error = format!("{error:#}");
                tracing::info!(db = %self.db.name(), error, "a program has the halt lock; the primary does not lend the database");
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                std::thread::sleep(RETRY);
            }
        } else if self.is_waited_for(borrower)
            && borrower.keeps(&self.db)
            && !borrower.is_wanted(&self.db)
        {
            self.owner = Owner::Offered(Instant::now());
            self.unlock();
        } else {
            self.owner = Owner::Us;
            borrower.give_back(&self.db);
        }
    }

    /// Returns whether a program waits for the lock.
    fn is_waited_for(&self, borrower: &Borrower) -> bool {
        let node = &borrower.node;
        if borrower.serves_locks {
            // Locks are served by us, and not by the kernel.
            let path = with_suffix(&self.db.paths().relative, "-lock");
            let byte = litefs_fuse::LockRange {
                start: HALT.start,
                end: HALT.start,
            };
            let invalidator = node.mount.invalidator.lock().clone();
            let holders = invalidator.map(|inv| inv.lock_holders(&path, byte));
            return holders.is_some_and(|all| all.iter().any(|holder| holder.is_waiting));
        }
        let Ok(meta) = self.file.metadata() else {
            return false;
        };
        (ListedLock::all().iter()).any(|lock| lock.is_waiting && lock.is_on(&meta))
    }
}
