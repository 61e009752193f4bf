//! Runs the check of a WAL, a file or a directory, and decides when the next one is due.

use std::fs::OpenOptions;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use litefs_sqlite_format::locks::{LockKind, OfdLocks, db as db_lock};

use super::pace::{Pace, WAL_POLL, WAL_POLL_MAX};
use super::{BUSY_WAIT, FILE_SETTLE, Look, Watcher, may_become_database};
use litefs_base::chain;
use litefs_base::complaint::is_news;
use litefs_base::files::is_database;
use litefs_db::{COARSE_TICK, Db, DbError, Scanned};
use litefs_store::Store;

/// How often a database is checked while hooks capture its commits.
const HOOKED_POLL: Duration = Duration::from_millis(50);
/// How long a scan in `journal_mode` MEMORY or OFF waits for a pause between writes. Then litefs
/// takes SHARED, and a writer without a busy timeout gets SQLITE_BUSY.
const HOLD_AFTER: Duration = Duration::from_secs(10);
/// How long to wait at first for a commit whose frames are in the WAL.
const UNPUBLISHED_WAIT: Duration = Duration::from_micros(200);
/// After a check that found nothing, a WAL rests this many times as long as the check computed.
/// Without a wal-index each check reads all frames of the open transaction.
const REST_FACTOR: u32 = 8;

impl Watcher {
    pub(super) fn look_at_wal(&self, store: &Store, main: &Path) {
        let Some(db) = store.at(main) else {
            self.look_at(main);
            return;
        };
        let look = Look::Wal(main.to_owned());
        if db.primary().skip_wal_check() {
            self.queue.lock().busy.remove(&look);
            return self.ask(look, HOOKED_POLL);
        }
        let is_marked = db.gate().is_on() && self.grown(&db, &look) > 0;
        let begin = computed();
        match self.capture_new(&db, &look) {
            Err(error) => {
                complain(&db, &error);
                self.ask(look, BUSY_WAIT.1);
            }
            Ok(_) if db.is_in_trouble() => {
                self.look_at(main);
                self.ask(look, BUSY_WAIT.1);
            }
            Ok(len) if len > 0 || is_marked => self.follow_commits(&db, look, len, is_marked),
            Ok(_) => {
                let rest = computed().saturating_sub(begin) * REST_FACTOR;
                if rest > WAL_POLL_MAX {
                    let end = Instant::now() + rest.min(BUSY_WAIT.1);
                    self.queue.lock().resting.insert(look.clone(), end);
                }
                match self.commit_wait(&db, &look) {
                    Some(wait) => self.ask(look, wait),
                    None => self.rest_at_wal(&db, look),
                }
            }
        }
    }

    /// Schedules the next check of a WAL whose log has grown.
    fn follow_commits(&self, db: &Db, look: Look, len: u64, is_marked: bool) {
        if let Err(error) = db.maintenance().forget_history() {
            tracing::error!(db = %db.name(), error = chain(&error), "cannot reset the log");
        }
        self.queue.lock().busy.remove(&look);
        match self.with_pace(&look, |pace| pace.next_poll(len, is_marked, Instant::now())) {
            Some(poll) => self.ask(look, poll),
            None => self.rest_at_wal(db, look),
        }
    }

    /// Returns how long to wait for a commit whose frames are being written, unless that has taken
    /// long. An inotify mark would wake two threads for each of its further writes.
    fn commit_wait(&self, db: &Db, look: &Look) -> Option<Duration> {
        let last = self.queue.lock().busy.get(look).map(|(wait, _)| *wait);
        let is_young = last.is_none_or(|wait| 2 * wait <= WAL_POLL);
        (is_young && db.primary().has_unpublished_frames())
            .then(|| self.queue.lock().next_wait(look, UNPUBLISHED_WAIT))
    }

    fn with_pace<T>(&self, look: &Look, change: impl FnOnce(&mut Pace) -> T) -> T {
        change(self.queue.lock().paces.entry(look.clone()).or_default())
    }

    /// Captures the WAL. Returns the bytes logged since the last check, including those of hooks.
    fn capture_new(&self, db: &Db, look: &Look) -> Result<u64, DbError> {
        db.primary().capture_wal()?;
        Ok(self.grown(db, look))
    }

    /// Returns how many bytes the log has grown by since this was last asked.
    fn grown(&self, db: &Db, look: &Look) -> u64 {
        let bytes = db.history().captured_bytes();
        let seen = self.with_pace(look, |pace| {
            std::mem::replace(&mut pace.captured_len, bytes)
        });
        bytes.saturating_sub(seen)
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
        self.with_pace(&look, |pace| pace.note_idle(Instant::now()));
        if !db.primary().has_unpublished_frames() {
            self.queue.lock().busy.remove(&look);
            return;
        }
        let wait = self.queue.lock().next_wait(&look, UNPUBLISHED_WAIT);
        self.ask(look, wait);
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

    pub(super) fn look_at_file(&self, store: &Store, path: &Path, look: &Look) {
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
            if may_become_database(&full) && !store.is_left_to_files(path) {
                self.arm(look, false);
            }
            return;
        };
        let is_hooked = self.grown(&db, look) > 0;
        let scanned = self.capture_file(&db, look);
        // The next check must not mistake this capture for a hook's.
        self.grown(&db, look);
        match scanned {
            Ok(Scanned::Clean) if is_hooked && !db.files().has_wal() => {
                self.queue.lock().busy.remove(look);
                self.ask(look.clone(), HOOKED_POLL);
            }
            Ok(Scanned::Clean) => {
                self.queue.lock().busy.remove(look);
                // A WAL shows every write. Its removal arms the mark on the file again.
                if !db.files().has_wal() && self.arm(look, false) && !db.primary().is_captured() {
                    self.ask(look.clone(), FILE_SETTLE);
                }
            }
            Ok(scanned @ (Scanned::Traced | Scanned::Busy | Scanned::StandIn)) => {
                if is_hooked || scanned != Scanned::Busy {
                    // Earlier writes are captured, or will be when the transaction ends.
                    self.forget_busy(look);
                }
                let wait = self.queue.lock().next_wait(look, BUSY_WAIT.0);
                self.ask(look.clone(), wait);
            }
            Err(error) => {
                complain(&db, &error);
                self.ask(look.clone(), BUSY_WAIT.1);
            }
        }
    }

    fn capture_file(&self, db: &Db, look: &Look) -> Result<Scanned, DbError> {
        if db.primary().is_captured() {
            return Ok(Scanned::Clean);
        }
        // Try without SQLite's lock first, because it could block a program. A journal makes it
        // unnecessary.
        let seen = db.primary().capture_untraced(None)?;
        if seen != Scanned::Busy {
            return Ok(seen);
        }
        let file = self
            .node
            .in_mount(|| OpenOptions::new().read(true).open(&db.paths().mounted));
        let Ok(file) = file else {
            return db.primary().capture_untraced(Some(&|| true));
        };
        let locks = OfdLocks::new(file.as_fd());
        let nobody_writes = || {
            [db_lock::RESERVED, db_lock::PENDING, db_lock::SHARED]
                .into_iter()
                .all(|range| matches!(locks.conflict(LockKind::Read, range), Ok(None)))
        };
        let seen = db.primary().capture_untraced(Some(&nobody_writes))?;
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
            #[expect(clippy::disallowed_methods, reason = "outwaits a clock")]
            std::thread::sleep(COARSE_TICK); // a stamp counts only once it is this old
            db.primary().capture_untraced(Some(&|| true))
        } else {
            Ok(Scanned::Busy)
        }
    }

    pub(super) fn look_at_tree(&self, path: &Path) {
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

/// Logs a failed capture, unless it only repeats the last one.
fn complain(db: &Db, error: &DbError) {
    let error = chain(error);
    if is_news(format_args!("capture {}", db.name()), &error) {
        tracing::error!(db = %db.name(), error, "cannot capture, will try again");
    }
}

/// Returns the processor time of this thread.
fn computed() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}
