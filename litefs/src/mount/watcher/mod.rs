//! Schedules captures on a primary. inotify marks report the writes that the kernel serves.
//!
//! ```text
//! armed ──(first write; the mark is gone with it)──▶ looking ──(nothing new at two looks)──▶ armed
//!                                                   ▲        │
//!                                                   └─(more)─┘ every WAL_POLL
//! ```
//!
//! A mark reports one event, so a program that keeps writing pays for no more. The watcher polls
//! its database meanwhile. An event only schedules a check (a `Look`), and the capture finds what
//! changed.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::fs::OpenOptions;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fuse::Current;
use inotify::{EventMask, Inotify, WatchDescriptor, WatchMask, Watches};
use parking_lot::{Condvar, Mutex};
use sqlite_format::locks::{LockKind, OfdLocks, db as db_lock};

use crate::base::chain;
use crate::base::files::{is_database, open_regular, read_full, with_suffix};
use crate::db::{COARSE_TICK, Db, DbError, NodeContext, Scanned};
use crate::store::Store;

/// The time from the first write of a commit to the first check.
const WAL_GATHER: Duration = Duration::from_micros(100);
/// How often a database is checked while it is written.
const WAL_POLL: Duration = Duration::from_millis(1);
/// Each multiple of this many captured bytes delays the next check by one [`WAL_POLL`], up to
/// [`WAL_POLL_MAX`]. Longer ranges log fewer versions of each page.
const BYTES_PER_POLL: u64 = 32 << 10;
const WAL_POLL_MAX: Duration = Duration::from_millis(10);
/// The fastest writer takes longer than this to fill a WAL for its next checkpoint.
const CHECKPOINTS_APART: Duration = Duration::from_millis(3);
/// The time from a write to a database file to its check.
const FILE_SETTLE: Duration = Duration::from_millis(5);
/// How often a database is checked while hooks capture its commits.
const HOOKED_POLL: Duration = Duration::from_millis(50);
/// How long a scan in `journal_mode` MEMORY or OFF waits for a pause between writes. Then litefs
/// takes SHARED, and a writer without a busy timeout gets SQLITE_BUSY.
const HOLD_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for a transaction that is under way, at first and at most.
const BUSY_WAIT: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));
/// How long to wait at first for a commit whose frames are in the WAL.
const UNPUBLISHED_WAIT: Duration = Duration::from_micros(200);
/// After a check that found nothing, a WAL rests this many times as long as the check computed.
/// Without a wal-index each check reads all frames of the open transaction.
const REST_FACTOR: u32 = 8;
const WORKERS: usize = 2;

thread_local! {
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// A check that the watcher can schedule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Look {
    /// The WAL of a database grew.
    Wal(PathBuf),
    /// A file was written that is a database in a rollback mode, or may have become one.
    File(PathBuf),
    /// A directory was renamed to this path.
    Tree(PathBuf),
}

/// Watches files and runs the captures that their events ask for.
pub struct Watcher {
    node: Arc<NodeContext>,
    /// A leaf lock.
    marks: Mutex<Marks>,
    /// Before the store's map of databases. Never held during a capture.
    queue: Mutex<Queue>,
    due: Condvar,
    stop: AtomicBool,
}

/// The one-shot inotify marks that are armed.
#[derive(Default)]
struct Marks {
    watches: Option<Watches>,
    by_watch: HashMap<WatchDescriptor, Look>,
    by_look: HashMap<Look, WatchDescriptor>,
}

#[derive(Debug, Default)]
struct Queue {
    by_time: BTreeSet<(Instant, Look)>,
    times: HashMap<Look, Instant>,
    /// For each check that found its database busy: the last delay, and when it first did.
    busy: HashMap<Look, (Duration, Instant)>,
    /// The captured bytes of each database at the end of its last check.
    seen: HashMap<Look, u64>,
    /// When a program last began to sync each WAL.
    synced_at: HashMap<Look, Instant>,
    /// The WALs that are being checked now, and whether they grew meanwhile.
    looked_at: HashMap<Look, bool>,
    /// For each WAL whose last check was long and found nothing: the end of its rest.
    resting: HashMap<Look, Instant>,
    /// The moment at which a sleeping worker wakes by itself.
    alarm: Option<Instant>,
}

impl Queue {
    fn has_alarm_by(&self, at: Instant) -> bool {
        self.alarm.is_some_and(|alarm| alarm <= at)
    }
}

impl std::fmt::Debug for Watcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Watcher")
    }
}

/// The threads of a watcher; end them with [`Running::stop`].
#[derive(Debug)]
pub struct Running {
    watcher: Arc<Watcher>,
    threads: Vec<JoinHandle<()>>,
}

impl Watcher {
    /// Makes a watcher that watches nothing yet.
    #[must_use]
    pub fn new(node: Arc<NodeContext>) -> Arc<Watcher> {
        Arc::new(Watcher {
            node,
            marks: Mutex::default(),
            queue: Mutex::default(),
            due: Condvar::new(),
            stop: AtomicBool::new(false),
        })
    }

    /// Starts watching and capturing.
    ///
    /// # Errors
    /// inotify is unavailable, or a thread cannot start.
    pub fn start(self: &Arc<Self>, store: Arc<Store>) -> std::io::Result<Running> {
        let inotify = Inotify::init()?;
        self.marks.lock().watches = Some(inotify.watches());
        for db in store.all() {
            self.written_at(&db.paths().relative);
        }
        let mut threads = Vec::new();
        let watcher = self.clone();
        threads.push(
            std::thread::Builder::new()
                .name("watch".into())
                .spawn(move || watcher.read_events(inotify))?,
        );
        for i in 0..WORKERS {
            let (watcher, store) = (self.clone(), store.clone());
            let run = move || watcher.work(&store);
            threads.push(
                std::thread::Builder::new()
                    .name(format!("capture-{i}"))
                    .spawn(run)?,
            );
        }
        Ok(Running {
            watcher: self.clone(),
            threads,
        })
    }

    /// Makes sure that writes to a database and to its WAL are noticed.
    pub fn written_at(&self, main: &Path) {
        self.arm(&Look::Wal(main.to_owned()), false);
        self.arm(&Look::File(main.to_owned()), false);
    }

    /// Watches for the next write to a file that is or may become a database. `is_new` means that
    /// the path names a new file.
    pub fn file_opened(&self, path: &Path, is_new: bool) {
        self.arm(&Look::File(path.to_owned()), is_new);
    }

    /// Watches for the next write to a database's WAL. `is_new` means that the WAL is a new file.
    pub fn wal_opened(&self, main: &Path, is_new: bool) {
        self.arm(&Look::Wal(main.to_owned()), is_new);
    }

    /// Arms a mark for the next write, unless one is armed. Returns whether this call armed it.
    fn arm(&self, look: &Look, is_new_file: bool) -> bool {
        let path = match look {
            Look::Wal(main) => with_suffix(&self.node.dirs.files.join(main), "-wal"),
            Look::File(path) => self.node.dirs.files.join(path),
            Look::Tree(_) => return false,
        };
        let mut marks = self.marks.lock();
        if !is_new_file && marks.by_look.contains_key(look) {
            return false;
        }
        let Some(watches) = &mut marks.watches else {
            return false;
        };
        let add = |path: &Path| watches.add(path, WatchMask::MODIFY | WatchMask::ONESHOT);
        match Current::with_watched_path(&path, add) {
            Ok(watch) => {
                if let Some(old) = marks.by_watch.insert(watch.clone(), look.clone())
                    && old != *look
                {
                    marks.by_look.remove(&old);
                }
                marks.by_look.insert(look.clone(), watch);
                true
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
            Err(error) => {
                drop(marks);
                tracing::error!(
                    file = %path.display(), %error,
                    "cannot watch a file, so it is polled every second; raise \
                     fs.inotify.max_user_watches"
                );
                self.ask(look.clone(), BUSY_WAIT.1);
                false
            }
        }
    }

    /// Schedules a check of a file that was written or renamed.
    pub fn look_at(&self, relative: &Path) {
        self.ask(Look::File(relative.to_owned()), FILE_SETTLE);
    }

    /// Registers databases that were just copied here, or that only this node has. The node must be
    /// the primary.
    pub fn take_in(&self, store: &Store) {
        let mut found = store.local();
        let queue = self.queue.lock();
        found.extend(queue.times.keys().filter_map(|look| match look {
            Look::File(path) if store.at(path).is_none() => Some(path.clone()),
            _ => None,
        }));
        drop(queue);
        for path in found {
            if store.adopt(&path).is_some() {
                self.look_below(&path);
            }
        }
    }

    /// Schedules a check of all files at or below a path.
    pub fn look_below(&self, relative: &Path) {
        self.ask(Look::Tree(relative.to_owned()), Duration::ZERO);
    }

    /// Schedules a check, unless it is already due sooner.
    fn ask(&self, look: Look, after: Duration) {
        let at = Instant::now() + after;
        let mut queue = self.queue.lock();
        let at = queue.resting.get(&look).map_or(at, |end| at.max(*end));
        if let Some(asked) = queue.times.get(&look).copied() {
            if asked <= at {
                return;
            }
            queue.by_time.remove(&(asked, look.clone()));
        }
        queue.times.insert(look.clone(), at);
        queue.by_time.insert((at, look));
        // A worker is about to look at the queue itself.
        if !IS_WORKER.get() {
            self.wake_if_needed(&queue);
        }
    }

    /// Wakes a worker, unless one wakes in time by itself. Each wake-up takes time from programs.
    fn wake_if_needed(&self, queue: &Queue) {
        if (queue.by_time.first()).is_some_and(|(at, _)| !queue.has_alarm_by(*at)) {
            self.due.notify_one();
        }
    }

    /// Schedules a check of a WAL that grew, unless it is being polled already.
    ///
    /// A running check schedules the next one itself. Otherwise a program that syncs each commit
    /// would cause one capture per commit.
    pub fn wal_grew(&self, main: PathBuf) {
        let look = Look::Wal(main);
        let is_seen_to = {
            let mut queue = self.queue.lock();
            if let Some(grew) = queue.looked_at.get_mut(&look) {
                *grew = true;
                return;
            }
            queue.times.contains_key(&look) && !queue.busy.contains_key(&look)
        };
        if !is_seen_to {
            self.ask(look, WAL_GATHER);
        }
    }

    /// Learns that a program begins to sync a WAL, and captures meanwhile if that is a checkpoint.
    ///
    /// The checkpoint would otherwise wait for the capture afterwards (INV-DB-2). Syncs that follow
    /// each other closely belong to commits.
    pub fn wal_sync_begins(&self, main: &Path) {
        let (look, now) = (Look::Wal(main.to_owned()), Instant::now());
        let is_due = {
            let mut queue = self.queue.lock();
            let last = queue.synced_at.insert(look.clone(), now);
            queue.times.contains_key(&look) && last.is_none_or(|at| now - at > CHECKPOINTS_APART)
        };
        if is_due {
            self.ask(look, Duration::ZERO);
        }
    }

    fn read_events(&self, mut inotify: Inotify) {
        let mut buffer = vec![0; 64 * 1024];
        while !self.stop.load(Ordering::Acquire) {
            let mut fds = [rustix::event::PollFd::new(
                &inotify,
                rustix::event::PollFlags::IN,
            )];
            // Wakes up now and then to see `stop`; nothing is due by this timeout.
            let wait = rustix::time::Timespec {
                tv_sec: 0,
                tv_nsec: 200_000_000,
            };
            match rustix::event::poll(&mut fds, Some(&wait)) {
                Ok(0) | Err(rustix::io::Errno::INTR) => continue,
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(%error, "inotify poll");
                    return;
                }
            }
            let events: Vec<(WatchDescriptor, EventMask)> = match inotify.read_events(&mut buffer) {
                Ok(events) => events.map(|e| (e.wd, e.mask)).collect(),
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => continue,
                Err(error) => {
                    tracing::error!(%error, "inotify read");
                    return;
                }
            };
            for (watch, mask) in events {
                self.event(&watch, mask);
            }
        }
    }

    fn event(&self, watch: &WatchDescriptor, mask: EventMask) {
        if mask.contains(EventMask::Q_OVERFLOW) {
            self.look_below(Path::new(""));
            return;
        }
        // Every event ends its mark.
        let look = {
            let mut marks = self.marks.lock();
            let Some(look) = marks.by_watch.remove(watch) else {
                return;
            };
            if marks.by_look.get(&look) == Some(watch) {
                marks.by_look.remove(&look);
            }
            look
        };
        match look {
            _ if mask.contains(EventMask::IGNORED) => {}
            Look::Wal(main) => self.wal_grew(main),
            look => self.ask(look, FILE_SETTLE),
        }
    }

    fn work(&self, store: &Store) {
        // Make sleeps of less than a millisecond precise.
        // SAFETY: sets an attribute of this thread, by value.
        unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1000, 0, 0, 0) };
        IS_WORKER.set(true);
        while let Some(look) = self.next() {
            match &look {
                Look::Wal(main) => {
                    self.queue.lock().looked_at.entry(look.clone()).or_default();
                    self.look_at_wal(store, main);
                    if self.queue.lock().looked_at.remove(&look) == Some(true) {
                        self.wal_grew(main.clone());
                    }
                }
                Look::File(path) => self.look_at_file(store, path, &look),
                Look::Tree(path) => self.look_at_tree(path),
            }
        }
    }

    fn next(&self) -> Option<Look> {
        let mut queue = self.queue.lock();
        loop {
            if self.stop.load(Ordering::Acquire) {
                return None;
            }
            match queue.by_time.first().cloned() {
                None => self.due.wait(&mut queue),
                Some((at, look)) if at <= Instant::now() => {
                    queue.by_time.remove(&(at, look.clone()));
                    queue.times.remove(&look);
                    queue.resting.remove(&look);
                    self.wake_if_needed(&queue);
                    return Some(look);
                }
                Some((at, _)) if queue.has_alarm_by(at) => self.due.wait(&mut queue),
                Some((at, _)) => {
                    queue.alarm = Some(at);
                    self.due.wait_until(&mut queue, at);
                    queue.alarm.take_if(|alarm| *alarm == at);
                }
            }
        }
    }

    fn look_at_wal(&self, store: &Store, main: &Path) {
        let Some(db) = store.at(main) else {
            self.look_at(main);
            return;
        };
        let look = Look::Wal(main.to_owned());
        if db.skip_wal_check() {
            self.queue.lock().busy.remove(&look);
            return self.ask(look, HOOKED_POLL);
        }
        let begin = computed();
        match self.capture_new(&db, &look) {
            Err(error) => {
                tracing::error!(db = %db.name(), error = chain(&error), "cannot capture, will try again");
                self.ask(look, BUSY_WAIT.1);
            }
            Ok(_) if db.is_in_trouble() => {
                self.look_at(main);
                self.ask(look, BUSY_WAIT.1);
            }
            Ok(bytes @ 1..) => {
                if let Err(error) = db.forget_history() {
                    tracing::error!(db = %db.name(), error = chain(&error), "cannot reset the log");
                }
                self.queue.lock().busy.remove(&look);
                let polls = u32::try_from(bytes / BYTES_PER_POLL).unwrap_or(u32::MAX);
                self.ask(look, WAL_POLL_MAX.min(WAL_POLL.saturating_mul(polls + 1)));
            }
            Ok(0) => {
                let rest = computed().saturating_sub(begin) * REST_FACTOR;
                if rest > WAL_POLL_MAX {
                    let end = Instant::now() + rest.min(BUSY_WAIT.1);
                    self.queue.lock().resting.insert(look.clone(), end);
                }
                self.rest_at_wal(&db, look);
            }
        }
    }

    /// Captures the WAL. Returns the bytes logged since the last check, including those of hooks.
    fn capture_new(&self, db: &Db, look: &Look) -> Result<u64, DbError> {
        db.capture_wal()?;
        Ok(self.grown(db, look))
    }

    /// Returns how many bytes the log has grown by since this was last asked.
    fn grown(&self, db: &Db, look: &Look) -> u64 {
        let bytes = db.captured_bytes();
        let seen = self.queue.lock().seen.insert(look.clone(), bytes);
        bytes - seen.unwrap_or_default().min(bytes)
    }

    /// Stops polling an idle WAL, and waits for the next write.
    ///
    /// A commit causes no event when it appears in the wal-index. So checks continue, at growing
    /// intervals, while the WAL has uncaptured frames.
    fn rest_at_wal(&self, db: &Db, look: Look) {
        let is_armed_now = self.arm(&look, false);
        // A write may have come between the check and the new mark.
        if is_armed_now && self.capture_new(db, &look).unwrap_or(1) > 0 {
            self.ask(look, WAL_POLL);
            return;
        }
        if !db.has_unpublished_frames() {
            self.queue.lock().busy.remove(&look);
            return;
        }
        let wait = self.next_wait(&look, UNPUBLISHED_WAIT);
        self.ask(look, wait);
    }

    /// Doubles the time to wait for something that is under way.
    fn next_wait(&self, look: &Look, first: Duration) -> Duration {
        let mut queue = self.queue.lock();
        let now = Instant::now();
        let (wait, since) = match queue.busy.get(look) {
            Some((wait, since)) => ((*wait * 2).min(BUSY_WAIT.1), *since),
            None => (first, now),
        };
        queue.busy.insert(look.clone(), (wait, since));
        wait
    }

    /// Restarts the time for which a database counts as busy.
    fn forget_busy(&self, look: &Look) {
        if let Some((_, since)) = self.queue.lock().busy.get_mut(look) {
            *since = Instant::now();
        }
    }

    /// Returns whether untraced writes have left no pause for so long that litefs must lock the
    /// database.
    fn is_never_idle(&self, look: &Look) -> bool {
        let queue = self.queue.lock();
        let busy = queue.busy.get(look);
        busy.is_some_and(|(_, since)| since.elapsed() > HOLD_AFTER)
    }

    fn look_at_file(&self, store: &Store, path: &Path, look: &Look) {
        let full = self.node.dirs.files.join(path);
        if std::fs::symlink_metadata(&full).is_ok_and(|m| !m.is_file()) {
            return;
        }
        if !self.node.takes_writes() && store.at(path).is_none_or(|db| !db.is_writable()) {
            // A running handoff registers the file, or else this node's next promotion does.
            store.note_local(path);
            return;
        }
        let Some(db) = store.adopt(path) else {
            if may_become_database(&full) {
                self.arm(look, false);
            }
            return;
        };
        let is_hooked = self.grown(&db, look) > 0;
        let scanned = self.capture_file(&db, look);
        // The next check must not mistake this capture for a hook's.
        self.grown(&db, look);
        match scanned {
            Ok(Scanned::Clean) if is_hooked && !db.has_wal() => {
                self.queue.lock().busy.remove(look);
                self.ask(look.clone(), HOOKED_POLL);
            }
            Ok(Scanned::Clean) => {
                self.queue.lock().busy.remove(look);
                // A WAL shows every write. Its removal arms the mark on the file again.
                if !db.has_wal() && self.arm(look, false) && !db.is_captured() {
                    self.ask(look.clone(), FILE_SETTLE);
                }
            }
            Ok(scanned @ (Scanned::Traced | Scanned::Busy | Scanned::StandIn)) => {
                if is_hooked || scanned != Scanned::Busy {
                    // Earlier writes are captured, or will be when the transaction ends.
                    self.forget_busy(look);
                }
                let wait = self.next_wait(look, BUSY_WAIT.0);
                self.ask(look.clone(), wait);
            }
            Err(error) => {
                tracing::error!(db = %db.name(), error = chain(&error), "cannot capture, will try again");
                self.ask(look.clone(), BUSY_WAIT.1);
            }
        }
    }

    fn capture_file(&self, db: &Db, look: &Look) -> Result<Scanned, DbError> {
        if db.is_captured() {
            return Ok(Scanned::Clean);
        }
        // Try without SQLite's lock first, because it could block a program. A journal makes it
        // unnecessary.
        let seen = db.capture_untraced(None)?;
        if seen != Scanned::Busy {
            return Ok(seen);
        }
        let file = self
            .node
            .in_mount(|| OpenOptions::new().read(true).open(&db.paths().mounted));
        let Ok(file) = file else {
            return db.capture_untraced(Some(&|| true));
        };
        let locks = OfdLocks::new(file.as_fd());
        let nobody_writes = || {
            [db_lock::RESERVED, db_lock::PENDING, db_lock::SHARED]
                .into_iter()
                .all(|range| matches!(locks.conflict(LockKind::Read, range), Ok(None)))
        };
        let seen = db.capture_untraced(Some(&nobody_writes))?;
        if seen != Scanned::Busy || !self.is_never_idle(look) {
            return Ok(seen);
        }
        // Take PENDING first, as SQLite does, so as not to overtake a writer that waits for
        // readers.
        let taken = locks.try_read(db_lock::PENDING).unwrap_or(false) && {
            let shared = locks.try_read(db_lock::SHARED).unwrap_or(false);
            let _ = locks.unlock(db_lock::PENDING);
            shared
        };
        // Closing the descriptor releases the locks.
        if taken {
            std::thread::sleep(COARSE_TICK); // a stamp counts only once it is this old
            db.capture_untraced(Some(&|| true))
        } else {
            Ok(Scanned::Busy)
        }
    }

    fn look_at_tree(&self, path: &Path) {
        let full = self.node.dirs.files.join(path);
        let Ok(kind) = std::fs::symlink_metadata(&full) else {
            return;
        };
        if kind.is_dir() {
            let Ok(entries) = std::fs::read_dir(&full) else {
                return;
            };
            for entry in entries.filter_map(Result::ok) {
                self.look_at_tree(&path.join(entry.file_name()));
            }
        } else if kind.is_file() && is_database(&full) {
            self.written_at(path);
            self.ask(Look::Wal(path.to_owned()), Duration::ZERO);
            self.look_at(path);
        }
    }
}

impl Running {
    /// Ends the threads, after their current captures.
    pub fn stop(self) {
        self.watcher.stop.store(true, Ordering::Release);
        {
            let _queue = self.watcher.queue.lock();
            self.watcher.due.notify_all();
        }
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a capture thread panicked");
            }
        }
    }
}

/// Returns the processor time of this thread.
fn computed() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Returns whether a file is empty or begins like a database, so that it may become one.
pub(crate) fn may_become_database(path: &Path) -> bool {
    let mut head = [0; MAGIC.len()];
    (open_regular(path).and_then(Current::of))
        .and_then(|file| read_full(&file, &mut head, 0))
        .is_ok_and(|len| MAGIC.starts_with(&head[..len]))
}

const MAGIC: &[u8] = b"SQLite format 3\0";
