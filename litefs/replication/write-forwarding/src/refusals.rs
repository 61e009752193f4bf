//! Acts on the write locks that the kernel has refused, or that the mount delays (adr/0021).
//!
//! | node | a program wants to write |
//! |---|---|
//! | replica with write forwarding | the node borrows the database, and SQLite's busy handler then gets the lock |
//! | primary that has lent the database | the node asks for it back |
//! | any replica | the proxy learns which reads write |
//! | any of these | `doctor` names the writes that failed |

use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use litefs_fuse::{LockRange, LockTrace, LockTracing, TracedLock};
use litefs_sqlite_format::locks::{db::RESERVED, shm};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::attempts::{Attempt, Attempts, Outcome, TICK};
use crate::library::Openers;
use crate::{Borrower, processes};
use litefs_base::DbName;
use litefs_base::complaint::is_news;
use litefs_base::files::with_suffix;
use litefs_base::output::WriteAttempts;
use litefs_db::Db;

/// The locks of this time are taken together. That bounds the work for programs that spin.
const BATCH: Duration = Duration::from_millis(1);
/// `doctor` names a failed write for so long.
const REMEMBERED: Duration = Duration::from_secs(3600);

/// A write that failed because another node had the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedWrite {
    /// Unknown if only a program's output told of the failure.
    pub db: Option<DbName>,
    /// The name of the process, if this node can see it.
    pub program: Option<String>,
}

/// Where a node hears of the locks that it refuses.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// Nowhere. The mount may serve its locks, and then delays a writer's until the loan.
    None,
    /// From the kernel, for the FUSE connection with this number.
    Kernel(&'a Arc<LockTracing>, u32),
    /// From the library in the programs, which then waits. The kernel tells of the other programs
    /// on this connection, if it can.
    Library(Option<&'a Arc<LockTracing>>, u32),
}

/// The program behind the proxy.
#[derive(Debug)]
pub struct Served {
    /// `exec` runs it, so a process that does not descend from the node serves no request.
    pub is_in_exec: bool,
}

/// What this node knows of the writes that its programs could not make.
pub struct Refusals {
    borrower: Weak<Borrower>,
    trace: Option<LockTrace>,
    /// The number of the FUSE connection, if the kernel has the locks and the node hears of some.
    connection: Option<u32>,
    /// Nothing unless programs get the library. A leaf lock.
    openers: Option<Mutex<Openers>>,
    served: Option<Served>,
    /// Order: before the locks of the borrower.
    state: Mutex<State>,
    /// Whether `state` follows any thread. The mount reads this at each write lock.
    has_waiters: AtomicBool,
    /// A byte wakes the thread, which ends when this is closed. A leaf lock.
    stop: Mutex<Option<io::PipeWriter>>,
}

#[derive(Default)]
struct State {
    attempts: Attempts,
    latest: WriteAttempts,
    failed: Option<(Instant, FailedWrite)>,
}

impl Refusals {
    /// Begins to listen to a source.
    ///
    /// # Errors
    /// The process has no descriptors or threads left.
    pub fn start(
        borrower: &Arc<Borrower>,
        source: Source<'_>,
        served: Option<Served>,
    ) -> io::Result<Arc<Refusals>> {
        let (trace, connection) = match source {
            Source::Kernel(it, no) | Source::Library(Some(it), no) => {
                (Some(it.trace(no, shm::RECOVER.start)?), Some(no))
            }
            Source::Library(None, no) => (None, Some(no)),
            Source::None => (None, None),
        };
        if served.is_some() {
            let _ = borrower.lender.proxied.set(());
        }
        let refusals = Arc::new(Refusals {
            borrower: Arc::downgrade(borrower),
            trace,
            connection,
            openers: matches!(source, Source::Library(..)).then(Mutex::default),
            served,
            state: Mutex::default(),
            has_waiters: AtomicBool::new(false),
            stop: Mutex::default(),
        });
        if !matches!(source, Source::None) || borrower.serves_locks {
            let ((stopped, stop), this) = (io::pipe()?, refusals.clone());
            *refusals.stop.lock() = Some(stop);
            let thread = std::thread::Builder::new().name("refusals".into());
            thread.spawn(move || this.run(&stopped))?;
        }
        let _ = borrower.refusals.set(refusals.clone());
        Ok(refusals)
    }

    /// Ends the thread.
    pub fn stop(&self) {
        self.stop.lock().take();
    }

    /// Returns whether the programs of `exec` get the library.
    pub fn has_library(&self) -> bool {
        self.openers.is_some()
    }

    /// A shell that looks at the primary's database is no news.
    pub(crate) fn note_opener(&self, thread: u32, is_primary: bool) {
        if let Some(openers) = &self.openers
            && !openers.lock().note_repeat(thread, Instant::now())
            && let Some(pid) = processes::of_thread(thread)
            && !(is_primary && processes::is_outsider(pid))
            && let Some(program) = processes::name(pid)
        {
            openers.lock().note_open(thread, program, Instant::now());
        }
    }

    /// Returns a program that has opened a database without the library within the last hour.
    pub fn program_without_library(&self) -> Option<String> {
        let openers = self.openers.as_ref()?.lock();
        openers.without_library(Instant::now()).map(str::to_owned)
    }

    /// Returns whether the kernel may have refused a write unheard, to a program that has opened a
    /// database after a moment.
    pub fn may_have_missed(&self, moment: Instant) -> bool {
        let mut openers = self.openers.iter();
        self.trace.is_none() && openers.any(|it| it.lock().has_open_after(moment))
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Acquire)
    }

    /// Handles a write lock that the mount serves, or of which the library tells. It waits for the
    /// database.
    pub(crate) fn serve(&self, borrower: &Arc<Borrower>, db: &Arc<Db>, (pid, thread): (u32, u32)) {
        // A writer has a read lock by now, unlike a reader that mends the wal-index.
        let readers = LockRange {
            start: shm::READ[0].start,
            end: shm::READ[4].start,
        };
        let (pid, is_writer) = match self.has_library() {
            // The mount has looked at that, and knows only the thread.
            true => (processes::of_thread(thread).unwrap_or(0), true),
            false => {
                let holders = served_holders(borrower, db, readers);
                (pid, holders.contains(&pid))
            }
        };
        let before = foreign_count(db);
        // The kernel may have refused the library's first try.
        let (mut state, had_work) = self.look_without(Some(thread));
        // SQLite counts only its own sleeps, so a wait at each try would multiply the busy timeout.
        let waits = !state.attempts.has_waited(thread, db.name());
        if waits || db.is_writable() {
            state.attempts.note_asking(pid, thread);
        }
        if waits && is_writer && !borrower.node.is_primary() {
            self.note_beginning(&mut state, db, pid);
        }
        drop(state);
        if had_work {
            self.wake();
        }
        let has_waited = waits && borrower.obtain(db, pid);
        let outcome = match db.is_writable() {
            true if has_waited && foreign_count(db) != before => Outcome::Overtaken,
            true => return,
            false => Outcome::Refused,
        };
        if is_writer {
            let mut state = self.state.lock();
            self.act(&mut state, borrower, db, (pid, thread), outcome);
            state.attempts.note_wait(thread);
            drop(state);
            self.wake();
        }
    }

    /// Returns the process that has SQLite's write lock of a database.
    pub(crate) fn writer_of(&self, borrower: &Borrower, db: &Db) -> Option<u32> {
        let start = shm::WRITE.start;
        let Some(connection) = self.connection else {
            let holders = served_holders(borrower, db, LockRange { start, end: start });
            return holders.into_iter().find(|pid| *pid != std::process::id());
        };
        let is_db =
            |ino| database_of(borrower, ino, start).is_some_and(|it| it.name() == db.name());
        let mut holders = processes::lock_holders(connection, start).into_iter();
        holders.find_map(|(pid, ino)| is_db(ino).then_some(pid))
    }

    /// Returns those of `dbs` whose write lock a process has.
    pub(crate) fn locked_by(&self, borrower: &Borrower, pid: u32, dbs: &[Arc<Db>]) -> Vec<Arc<Db>> {
        let Some(connection) = self.connection else {
            let is_locked = |db: &&Arc<Db>| self.writer_of(borrower, db) == Some(pid);
            return dbs.iter().filter(is_locked).cloned().collect();
        };
        // One look at the kernel's list serves for all databases.
        let holders = processes::lock_holders(connection, shm::WRITE.start).into_iter();
        (holders.filter(|(holder, _)| *holder == pid))
            .filter_map(|(_, ino)| database_of(borrower, ino, shm::WRITE.start))
            .filter(|locked| dbs.iter().any(|db| db.name() == locked.name()))
            .collect()
    }

    /// Has the thread follow the attempts that it has not read itself.
    fn wake(&self) {
        // Only a thread that has ended takes no byte.
        let _ = self.stop.lock().as_mut().map(|pipe| pipe.write(&[0]));
    }

    fn note_beginning(&self, state: &mut State, db: &Db, pid: u32) {
        if let Some(served) = self.served.as_ref().filter(|_| !db.name().is_files()) {
            state.latest.is_outsiders_turn = served.is_in_exec && processes::is_outsider(pid);
            if !state.latest.is_outsiders_turn {
                state.latest.began_at = Some(Instant::now());
            }
        }
    }

    /// Returns the latest attempts, with all that programs have made before the call.
    pub fn latest(&self) -> WriteAttempts {
        let (state, had_work) = self.look();
        let latest = state.latest;
        drop(state);
        if had_work {
            self.wake();
        }
        latest
    }

    /// Notes that a program's output tells of a refused write. That is the only sign without a
    /// trace, and on a node whose programs open databases for reading only.
    pub fn note_reported(&self) {
        let Some(borrower) = self.borrower.upgrade() else {
            return;
        };
        let is_known = self.trace.is_some() && borrower.node.keeps_writers();
        if is_known || borrower.node.role.forwards_writes || !borrower.follows_a_primary() {
            return;
        }
        let mut state = self.state.lock();
        state.latest = WriteAttempts {
            began_at: Some(Instant::now()),
            is_outsiders_turn: false,
        };
        let (db, program) = (None, None);
        state.fail(FailedWrite { db, program });
    }

    /// Returns the last write that failed here within the last hour.
    pub fn failed_write(&self) -> Option<FailedWrite> {
        let state = self.state.lock();
        let (at, failed) = state.failed.as_ref()?;
        (at.elapsed() < REMEMBERED).then(|| failed.clone())
    }

    pub(crate) fn expects(&self, db: &DbName) -> bool {
        self.state.lock().attempts.expects(db, Instant::now())
    }

    fn run(&self, mut stopped: &io::PipeReader) {
        let rings = self.trace.iter().flat_map(LockTrace::descriptors);
        let files = [io::PipeReader::as_fd(stopped)].into_iter().chain(rings);
        let mut files = Vec::from_iter(files.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let mut pause: Option<Timespec> = None;
        while files[0].revents().is_empty() || !matches!(stopped.read(&mut [0; 256]), Ok(0)) {
            // Only a signal can make it fail.
            let _ = poll(&mut files, pause.as_ref());
            #[expect(clippy::disallowed_methods, reason = "gathers a batch")]
            std::thread::sleep(BATCH);
            let (mut state, _) = self.look();
            if let Some(borrower) = self.borrower.upgrade() {
                let was_writable = |it: &Attempt| {
                    let db = borrower.lender.store.get(it.db.as_str());
                    db.is_some_and(|db| db.is_writable() || commit_count(&db) != it.commit_count)
                };
                let now = Instant::now();
                for failed in state
                    .attempts
                    .tick(now, processes::time_if_awake, was_writable)
                {
                    state.fail(failed);
                }
            }
            let has_waiters = state.attempts.has_waiters();
            self.has_waiters.store(has_waiters, Ordering::Release);
            pause = TICK.try_into().ok().filter(|_| has_waiters);
        }
    }

    /// Acts on the locks that the kernel has traced since the last call. Returns whether there were
    /// any.
    fn look(&self) -> (parking_lot::MutexGuard<'_, State>, bool) {
        self.look_without(None)
    }

    fn look_without(&self, thread: Option<u32>) -> (parking_lot::MutexGuard<'_, State>, bool) {
        let mut state = self.state.lock();
        let mut locks = self.trace.as_ref().map(LockTrace::take).unwrap_or_default();
        locks.retain(|lock| Some(lock.thread) != thread);
        if !locks.is_empty()
            && let Some(borrower) = self.borrower.upgrade()
        {
            for lock in of_writers(&locks, std::process::id()) {
                let writer = (lock.pid, lock.thread);
                let db = database_of(&borrower, lock.ino, lock.start);
                if let Some(db) = db.filter(|db| !db.is_writable()) {
                    self.act(&mut state, &borrower, &db, writer, Outcome::Refused);
                }
            }
        }
        (state, !locks.is_empty())
    }

    fn act(
        &self,
        state: &mut State,
        borrower: &Arc<Borrower>,
        db: &Arc<Db>,
        (pid, thread): (u32, u32),
        outcome: Outcome,
    ) {
        let (is_primary, is_refused) = (borrower.node.is_primary(), outcome == Outcome::Refused);
        let is_excused = match is_primary {
            true => is_refused && borrower.lender.writer_waits(db.name()).is_none(),
            false => !borrower.follows_a_primary(),
        };
        let attempt = Attempt {
            db: db.name().clone(),
            pid,
            thread,
            outcome,
            commit_count: commit_count(db),
            is_excused,
            revoked_at: *borrower.lender.revoked_at.lock(),
        };
        let now = Instant::now();
        let is_first = state.attempts.note(attempt, now, || processes::name(pid));
        self.has_waiters.store(true, Ordering::Release);
        if is_primary || !is_refused {
            return;
        }
        if is_first {
            self.note_beginning(state, db, pid);
        }
        if borrower.node.role.forwards_writes && state.attempts.count_for_loan(db.name(), now) {
            borrower.borrow_soon(db, pid);
        }
    }
}

impl State {
    fn fail(&mut self, failed: FailedWrite) {
        // litefs repeats its own writes, and reports those that fail.
        if failed.db.as_ref().is_some_and(|db| db.is_files()) {
            return;
        }
        let db = failed.db.as_ref().map(DbName::as_str);
        if is_news("failed write", db.unwrap_or_default()) {
            tracing::warn!(
                db,
                program = failed.program,
                "a program's write has failed on this node; `litefs doctor` says what to change"
            );
        }
        self.failed = Some((Instant::now(), failed));
    }
}

/// Returns the refused locks of programs that want to write.
///
/// A reader asks for WRITE too, if it finds the header of the wal-index half written. It then asks
/// for RECOVER at once, which no writer does (`walTryBeginRead` in wal.c).
fn of_writers(locks: &[TracedLock], own_pid: u32) -> impl Iterator<Item = &TracedLock> {
    let is_reader = |thread| {
        (locks.iter()).any(|lock| lock.thread == thread && lock.start == shm::RECOVER.start)
    };
    locks.iter().filter(move |lock| {
        lock.is_refused
            && [shm::WRITE.start, RESERVED.start].contains(&lock.start)
            && lock.pid != own_pid
            && !is_reader(lock.thread)
    })
}

fn commit_count(db: &Db) -> u64 {
    db.activity().commit_count.load(Ordering::Relaxed)
}

/// Returns a number that changes with each commit of another node.
fn foreign_count(db: &Db) -> u64 {
    db.pos().txid.0.wrapping_sub(commit_count(db))
}

/// Returns the processes with a lock in the wal-index, if the mount serves the locks.
fn served_holders(borrower: &Borrower, db: &Db, range: LockRange) -> Vec<u32> {
    let invalidator = borrower.node.mount.invalidator.lock().clone();
    let path = with_suffix(&db.paths().relative, "-shm");
    let holders = invalidator
        .iter()
        .flat_map(|it| it.lock_holders(&path, range));
    holders.map(|it| it.pid).collect()
}

/// Returns the database of a lock that begins at the byte `start` of an inode.
fn database_of(borrower: &Borrower, ino: u64, start: u64) -> Option<Arc<Db>> {
    let invalidator = borrower.node.mount.invalidator.lock().clone()?;
    let path = invalidator.path_of(ino)?;
    let main = match start == shm::WRITE.start {
        true => Path::new(path.to_str()?.strip_suffix("-shm")?),
        false => &path,
    };
    borrower.lender.store.at(main)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_of_a_half_written_header_and_the_daemon_are_not_taken_for_writers() {
        let lock = |pid, start, is_refused| TracedLock {
            ino: 2,
            start,
            is_refused,
            pid,
            thread: pid,
        };
        let locks = [
            lock(1, shm::WRITE.start, true),
            lock(2, shm::WRITE.start, true),
            lock(3, shm::WRITE.start, true),
            lock(4, shm::READ[1].start, true),
            lock(5, RESERVED.start, true),
            lock(2, shm::RECOVER.start, false),
        ];
        let writers = Vec::from_iter(of_writers(&locks, 1).map(|lock| lock.pid));
        assert_eq!(writers, [3, 5]);
    }
}
