//! Keeps an empty WAL for programs that open the database for each request, as PHP does.
//!
//! The last connection removes the WAL and the wal-index, and the next one makes them again. That
//! takes most of such a request's time in the mount. So after many of these in a row, litefs holds
//! the two locks of an idle connection for a second: SHARED, and DMS (`sqlite3WalClose` in wal.c,
//! `unixLockSharedMemory` in os_unix.c).
//!
//! INV-WAL-KEPT-1: the locks end at the first request that changes the database. So the close of a
//! program that has written still checkpoints. SQLite syncs the header of a new WAL before its
//! first frame (`walFrames`), unless `synchronous` is OFF. A WAL that gets frames without a
//! request is never kept again.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use sqlite_format::locks::{LockRange, OfdLocks, db, shm};
use sqlite_format::wal::WAL_HEADER_LEN;

use crate::files::inspect::is_wal_mode;
use crate::{DbFiles, Status};
use litefs_base::files::{current_len, with_suffix};

/// So many empty WALs must be removed in a row, at most [`GAP`] apart. A script that changes the
/// journal mode would get SQLITE_BUSY, and opens fewer connections.
const STREAK_COUNT: u32 = 50;
const GAP: Duration = Duration::from_millis(500);
const KEPT: Duration = Duration::from_secs(1);
/// How long a closing program may keep its lock, and the pause between two tries.
const PATIENCE: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_micros(500);
/// Each kept WAL has a thread. The programs of further databases make their WALs as usual.
const MAX_THREAD_COUNT: usize = 32;

static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);

/// The locks that keep the WAL of one database.
#[derive(Debug)]
pub struct KeptWal {
    files: DbFiles,
    status: Arc<Status>,
    /// A leaf lock. It is held over no request of the mount.
    state: Mutex<State>,
    news: Condvar,
}

#[derive(Debug, Default)]
struct State {
    step: Step,
    streak_count: u32,
    /// When a WAL was last removed or kept.
    last_at: Option<Instant>,
    /// A program has opened the wal-index since the last removal. One with `locking_mode=EXCLUSIVE`
    /// opens none, and could not open the database beside the locks.
    has_index: bool,
    /// A program has closed the wal-index since the thread last looked for it.
    is_index_left: bool,
    thread: Option<JoinHandle<()>>,
}

/// How far the thread has come. A request that changes the database leads back to `Idle`.
///
/// The thread keeps the files open beyond that, because a request of the mount must not close them.
#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    /// The thread runs, and has no lock.
    Begun,
    /// It has SHARED, and waits for a wal-index.
    Shared { main: Arc<File> },
    /// It has DMS too.
    Kept { main: Arc<File>, index: Arc<File> },
    /// No WAL is kept again.
    Off,
}

impl Step {
    fn is_wanted(&self) -> bool {
        !matches!(self, Step::Idle | Step::Off)
    }
}

/// Counts a thread, until it is dropped.
struct Seat;

impl Seat {
    fn take() -> Option<Seat> {
        let next = |count| (count < MAX_THREAD_COUNT).then_some(count + 1);
        let taken = THREAD_COUNT.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        taken.ok().map(|_| Seat)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        THREAD_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

impl KeptWal {
    pub(super) fn new(files: &DbFiles, status: Arc<Status>) -> Arc<KeptWal> {
        Arc::new(KeptWal {
            files: files.clone(),
            status,
            state: Mutex::default(),
            news: Condvar::new(),
        })
    }

    /// Learns that a program is about to remove the WAL, and may keep the next one. The kernel must
    /// have the file locks.
    pub fn note_removal(self: &Arc<Self>) {
        let is_empty = !self.files.has_wal_bytes();
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.has_index)
            || state.last_at.is_none_or(|at| at.elapsed() > GAP)
        {
            state.streak_count = 0;
        }
        state.last_at = Some(Instant::now());
        state.streak_count = state.streak_count.saturating_add(is_empty.into());
        let is_idle = matches!(state.step, Step::Idle)
            && state.thread.as_ref().is_none_or(JoinHandle::is_finished);
        if is_empty
            && state.streak_count >= STREAK_COUNT
            && is_idle
            && let Some(seat) = Seat::take()
        {
            let this = self.clone();
            let thread = std::thread::Builder::new().name("kept-wal".into());
            state.thread = thread.spawn(move || this.keep(seat)).ok();
            if state.thread.is_some() {
                (state.step, state.is_index_left) = (Step::Begun, false);
            }
        }
    }

    pub(super) fn note_index_opened(&self) {
        self.state.lock().has_index = true;
    }

    pub(super) fn note_index_closed(&self) {
        let mut state = self.state.lock();
        state.is_index_left = true;
        if matches!(state.step, Step::Shared { .. }) {
            self.news.notify_one();
        }
    }

    /// Gives the locks up before it returns.
    pub fn end(&self) {
        self.leave(&mut self.state.lock(), Step::Idle);
    }

    fn leave(&self, state: &mut State, next: Step) {
        // The close ends the lock otherwise.
        let unlock = |file: &File, range| _ = OfdLocks::new(file.as_fd()).unlock(range);
        match &state.step {
            Step::Off => return,
            Step::Idle | Step::Begun => {}
            Step::Shared { main } => unlock(main, db::SHARED),
            Step::Kept { main, index } => {
                unlock(main, db::SHARED);
                unlock(index, shm::DMS);
            }
        }
        state.step = next;
        self.news.notify_one();
    }

    /// Closes the files for good. Blocks.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        self.leave(&mut state, Step::Off);
        let thread = state.thread.take();
        let was_recent = state.last_at.is_some_and(|at| at.elapsed() < KEPT * 2);
        drop(state);
        if thread.is_some_and(|thread| thread.join().is_ok()) && was_recent {
            // The kernel tells the mount of a close later.
            let until = Instant::now() + PATIENCE;
            while self.files.handle_count("") > 0 && Instant::now() < until {
                std::thread::sleep(RETRY);
            }
        }
    }

    fn keep(&self, _seat: Seat) {
        let (until, mut files) = (Instant::now() + KEPT, Vec::new());
        let _ = self.lock(&mut files, until);
        let mut state = self.state.lock();
        if matches!(state.step, Step::Kept { .. }) {
            (self.news).wait_while_until(&mut state, |it| it.step.is_wanted(), until);
            state.last_at = Some(Instant::now());
        }
        let has_lock = matches!(state.step, Step::Shared { .. } | Step::Kept { .. });
        // A program that has written only the header is about to sync it.
        let has_grown = has_lock && current_len(&self.files.paths.wal) > WAL_HEADER_LEN as u64;
        self.leave(&mut state, if has_grown { Step::Off } else { Step::Idle });
        drop(state);
        drop(files);
    }

    /// Takes the locks, and adds the files that it opens to `files`.
    fn lock(&self, files: &mut Vec<Arc<File>>, until: Instant) -> Option<()> {
        let is_ours = || self.status.is_writable() && !self.status.is_borrowed();
        let main = Arc::new(self.files.open_for_locks().ok()?);
        files.push(main.clone());
        self.take(&main, db::SHARED, Step::Shared { main: main.clone() })?;
        // The next program may have written already.
        if !is_ours() || !is_wal_mode(&main) || self.files.has_wal_bytes() {
            return None;
        }
        // A program makes the wal-index. Made here, it would have another owner for a moment.
        let path = with_suffix(&self.files.paths.mounted, "-shm");
        loop {
            let mut state = self.state.lock();
            let has_no_news = |it: &mut State| it.step.is_wanted() && !it.is_index_left;
            self.news.wait_while_until(&mut state, has_no_news, until);
            if !state.step.is_wanted() || !std::mem::take(&mut state.is_index_left) {
                return None;
            }
            drop(state);
            if let Ok(index) = self.files.node.in_mount(|| File::open(&path)).map(Arc::new) {
                files.push(index.clone());
                return self.take(&index.clone(), shm::DMS, Step::Kept { main, index });
            }
        }
    }

    fn take(&self, file: &File, range: LockRange, next: Step) -> Option<()> {
        let until = Instant::now() + PATIENCE;
        loop {
            let mut state = self.state.lock();
            if !state.step.is_wanted() || Instant::now() > until {
                return None;
            }
            if OfdLocks::new(file.as_fd()).try_read(range).ok()? {
                state.step = next;
                return Some(());
            }
            drop(state);
            std::thread::sleep(RETRY);
        }
    }
}
