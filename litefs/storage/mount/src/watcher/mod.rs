//! Schedules captures on a primary. inotify marks report the writes that the kernel serves.
//!
//! ```text
//! armed ──(first write; the mark is gone with it)──▶ looking ──(nothing, or a lone commit)─▶ armed
//!                                                   ▲        │
//!                                                   └─(more)─┘ every WAL_POLL
//! ```
//!
//! A mark reports one event, so a program that keeps writing pays for no more. The watcher polls
//! its database meanwhile. An event only schedules a check (a `Look`), and the capture finds what
//! changed. This module has the queue of checks, `marks` the events, and `checks` runs them.
//! `pace` decides when to poll. `written` has the new files that responses may have to wait for,
//! and `quiet` finds the databases that they need not look at.

mod checks;
mod marks;
mod pace;
mod quiet;
mod written;

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use inotify::Inotify;
use litefs_fuse::Current;
use litefs_sqlite_format::header::DB_MAGIC;
use parking_lot::{Condvar, Mutex};

use self::marks::{Events, Marks};
use self::pace::Pace;
use self::written::Written;
use litefs_base::files::{is_database, open_regular, read_full};
use litefs_db::{Db, NodeContext};
use litefs_store::Store;

/// The time from the first write of a commit to the first check.
const WAL_GATHER: Duration = Duration::from_micros(100);
/// The fastest writer takes longer than this to fill a WAL for its next checkpoint.
const CHECKPOINTS_APART: Duration = Duration::from_millis(3);
/// The time from a write to a database file to its check.
const FILE_SETTLE: Duration = Duration::from_millis(5);
/// How long to wait for a transaction that is under way, at first and at most.
const BUSY_WAIT: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));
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
    /// Many databases are in use, and some may have become quiet.
    InUse,
}

/// Watches files and runs the captures that their events ask for.
#[derive(Debug)]
pub struct Watcher {
    node: Arc<NodeContext>,
    /// Held while the databases in use are checked. It is only tried. Order: first.
    settling: Mutex<()>,
    /// Held from the read of events until they are noted. Before `marks` and `queue`.
    events: Mutex<Option<Events>>,
    /// A leaf lock.
    marks: Mutex<Marks>,
    /// Before the store's map of databases. Never held during a capture.
    queue: Mutex<Queue>,
    /// A leaf lock.
    written: Mutex<Written>,
    due: Condvar,
    stop: AtomicBool,
}

#[derive(Debug, Default)]
struct Queue {
    by_time: BTreeSet<(Instant, Look)>,
    times: HashMap<Look, Instant>,
    /// For each check that found its database busy: the last delay, and when it first did.
    busy: HashMap<Look, (Duration, Instant)>,
    paces: HashMap<Look, Pace>,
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

    /// Doubles the time to wait for something that is under way.
    fn next_wait(&mut self, look: &Look, first: Duration) -> Duration {
        let (wait, since) = match self.busy.get(look) {
            Some((wait, since)) => ((*wait * 2).min(BUSY_WAIT.1), *since),
            None => (first, Instant::now()),
        };
        self.busy.insert(look.clone(), (wait, since));
        wait
    }

    /// Notes a write or a sync of a WAL, and returns whether it needs a check of its own.
    ///
    /// The waits for its commit restart. That commit may follow just after the check, and causes no
    /// event.
    fn note_growth(&mut self, look: &Look) -> bool {
        if let Some(grew) = self.looked_at.get_mut(look) {
            *grew = true;
            return false;
        }
        self.busy.remove(look).is_some() || !self.times.contains_key(look)
    }
}

/// The threads of a watcher; end them with [`Running::stop`].
#[derive(Debug)]
pub struct Running {
    watcher: Arc<Watcher>,
    threads: Vec<JoinHandle<()>>,
    /// Wakes the thread that reads events.
    stopping: std::io::PipeWriter,
}

impl Watcher {
    /// Makes a watcher that watches nothing yet.
    #[must_use]
    pub fn new(node: Arc<NodeContext>) -> Arc<Watcher> {
        Arc::new(Watcher {
            node,
            settling: Mutex::default(),
            events: Mutex::default(),
            marks: Mutex::default(),
            queue: Mutex::default(),
            written: Mutex::default(),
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
        let (watches, readable) = (inotify.watches(), inotify.as_fd().try_clone_to_owned()?);
        *self.events.lock() = Some(Events::new(inotify));
        self.marks.lock().watches = Some(watches);
        for db in store.all() {
            self.written_at(&db.paths().relative);
        }
        let mut threads = Vec::new();
        let (watcher, of_events) = (self.clone(), store.clone());
        let (stopped, stopping) = std::io::pipe()?;
        threads.push(
            std::thread::Builder::new()
                .name("watch".into())
                .spawn(move || watcher.read_events(&of_events, &readable, &stopped))?,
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
            stopping,
        })
    }

    /// Makes sure that writes to a database and to its WAL are noticed.
    pub fn written_at(&self, main: &Path) {
        self.arm(&Look::Wal(main.to_owned()), false);
        self.arm(&Look::File(main.to_owned()), false);
    }

    /// Calls [`written_at`](Self::written_at) for a database that has just become writable. An
    /// untouched database is skipped, because its inotify mark is still in place.
    pub fn granted(&self, db: &Db) {
        if !db.status().is_untouched() {
            self.written_at(&db.paths().relative);
        }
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

    /// Registers a replicated file that SQLite opens, and has it captured. The node must be the
    /// primary. Returns whether it is a database.
    pub fn adopt_for_sqlite(&self, store: &Store, path: &Path) -> bool {
        let is_adopted =
            is_database(&self.node.dirs.files.join(path)) && store.adopt_for_sqlite(path).is_some();
        if is_adopted {
            // The store may have known the name, from a database that was removed.
            store.take_from_files(path);
            self.note_written(path);
            self.look_below(path);
        }
        is_adopted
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
        let needs_check = self.queue.lock().note_growth(&look);
        if needs_check {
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
                Look::InUse => self.settle(store),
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
}

impl Running {
    /// Ends the threads, after their current captures.
    pub fn stop(mut self) {
        self.watcher.stop.store(true, Ordering::Release);
        // A child process may have a copy of the descriptor, so a close would not do.
        let _ = std::io::Write::write_all(&mut self.stopping, &[0]);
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

/// Returns whether a file is empty or begins like a database, so that it may become one.
pub(crate) fn may_become_database(path: &Path) -> bool {
    let mut head = [0; DB_MAGIC.len()];
    (open_regular(path).and_then(Current::of))
        .and_then(|file| read_full(&file, &mut head, 0))
        .is_ok_and(|len| DB_MAGIC.starts_with(&head[..len]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_of_a_long_transaction_is_looked_for_soon_after_its_last_write() {
        let (mut queue, look) = (Queue::default(), Look::Wal("a.db".into()));
        queue.times.insert(look.clone(), Instant::now());
        assert!(!queue.note_growth(&look), "it is being polled");
        let longest = (0..20).map(|_| queue.next_wait(&look, WAL_GATHER)).max();
        assert_eq!(longest, Some(BUSY_WAIT.1));
        assert!(queue.note_growth(&look));
        assert_eq!(queue.next_wait(&look, WAL_GATHER), WAL_GATHER);
    }
}
