//! The periodic maintenance of a running node. The maintenance jobs are listed in [`run`].
//!
//! A round looks after the databases in use, and a few of those that are asleep, in turn. So the
//! logs of these expire too, and a round costs little more with ten thousand databases.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::bare_dir::Below;
use super::room;
use litefs_base::{DbName, chain, files, memory};
use litefs_db::{Attention, Db, LogLimit, NodeContext};
use litefs_mount::watcher::Watcher;
use litefs_store::data_dir::DataDir;
use litefs_store::{Store, quiet};
use litefs_stream::replicas::Replicas;

/// How often logs are compacted and idle databases closed; as often as retention is enforced, if
/// that is more often.
const MAINTENANCE: Duration = Duration::from_secs(1);
const MIN_MAINTENANCE: Duration = Duration::from_millis(10);
/// How often the logs are measured while they grow on a small volume.
const TIGHT: Duration = Duration::from_millis(100);
/// How often page checksums are written down, so that a start after a crash has little to redo.
const PERSIST: Duration = Duration::from_secs(30);
/// How often freed memory goes back to the system.
const TRIM: Duration = Duration::from_secs(3);
const MAINTENANCE_NICE: i32 = 10;
/// The most databases that are asleep and that one round looks after.
const ASLEEP_PER_ROUND: usize = 100;
/// The most databases that are only stirred and that one round takes up.
const STIRRED_PER_ROUND: usize = 500;
/// A replica closes a database after this many rounds without a reader.
const IDLE_TICKS: u32 = 10;

/// Writes down when a replica was last here: history is kept for it.
pub(super) struct Attendance {
    pub(super) node: Arc<NodeContext>,
    pub(super) data_dir: DataDir,
    pub(super) replicas: Arc<Replicas>,
    pub(super) written_ms: i64,
}

impl Attendance {
    fn note(&mut self) {
        if self.replicas.connected_count() > 0 {
            self.node.history.replica_is_here();
        }
        let Some(seen) = self.node.history.seen_ms() else {
            return;
        };
        if seen.abs_diff(self.written_ms) < ATTENDANCE_MS {
            return;
        }
        match self.data_dir.set_replicas_seen_ms(seen) {
            Ok(()) => self.written_ms = seen,
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot note that a replica follows"
                );
            }
        }
    }
}

/// How exactly it is known after a restart when a replica followed last.
const ATTENDANCE_MS: u64 = 60_000;

/// The notes that the maintenance keeps of a database between two rounds.
#[derive(Debug, Default)]
struct Noted {
    /// The position at the last round.
    seen: Option<litefs_ltx::Pos>,
    /// The position whose checksums are on disk.
    persisted: Option<litefs_ltx::Pos>,
    /// The checksums were saved while a replica served readers, so without the file's stamp.
    lacks_stamp: bool,
    /// Since when no program has had it open.
    unread_since: Option<Instant>,
    /// The length of its log when the maintenance last looked.
    log_len: u64,
}

/// The settings of one round.
#[derive(Debug, Clone, Copy)]
struct Round {
    tick: Duration,
    /// Whether retention is switched on.
    retains: bool,
    persists: bool,
    limit: Option<LogLimit>,
}

/// Runs the background jobs of a node, until the sender of `stopped` is dropped.
pub(super) fn run(
    store: &Store,
    watcher: &Watcher,
    pace: Option<Duration>,
    mut attendance: Attendance,
    mut below: Below,
    stopped: &Receiver<()>,
) {
    // SAFETY: changes the priority of this thread alone, by value. It can wait for programs, they
    // should not for it.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, MAINTENANCE_NICE) };
    let tick = pace.map_or(MAINTENANCE, |pace| pace.clamp(MIN_MAINTENANCE, MAINTENANCE));
    let node = attendance.node.clone();
    let dbs = RefCell::new(Databases::new(store, &node, tick, pace.is_some()));
    // Each entry is a job and the minimum interval between its runs. The jobs that are due run in
    // this order.
    let jobs: [(Duration, &mut dyn FnMut()); _] = [
        (Duration::ZERO, &mut || dbs.borrow_mut().make_room()),
        (tick, &mut || attendance.note()),
        (tick, &mut || store.settle_local()),
        (tick, &mut || _ = watcher.adopt_written(store)),
        (tick, &mut || _ = quiet::end_outdated(store, Duration::ZERO)),
        (tick, &mut || below.look()),
        (tick, &mut || dbs.borrow_mut().run_round(watcher)),
        (tick, &mut || watcher.settle(store)),
        (TRIM, &mut memory::give_back),
    ];
    let mut jobs = jobs.map(|(period, run)| (Instant::now(), period, run));
    while stopped.recv_timeout(dbs.borrow().pause) == Err(RecvTimeoutError::Timeout) {
        for (last_run, period, run) in &mut jobs {
            if last_run.elapsed() >= *period {
                run();
                *last_run = Instant::now();
            }
        }
    }
}

/// The state shared by the two jobs that maintain the databases, `make_room` and `run_round`.
struct Databases<'a> {
    store: &'a Store,
    node: &'a NodeContext,
    noted: HashMap<DbName, Noted>,
    /// The databases that the next maintenance round visits. `round` has the settings for it.
    due: Vec<Arc<Db>>,
    round: Round,
    round_index: usize,
    last_persist: Instant,
    is_tight: bool,
    was_short: bool,
    /// How long the thread sleeps before it measures the logs again.
    pause: Duration,
}

impl<'a> Databases<'a> {
    fn new(store: &'a Store, node: &'a NodeContext, tick: Duration, retains: bool) -> Self {
        let mut dbs = Databases {
            store,
            node,
            noted: HashMap::new(),
            due: store.all(),
            round: Round {
                tick,
                retains,
                persists: false,
                limit: None,
            },
            round_index: 0,
            last_persist: Instant::now(),
            is_tight: false,
            was_short: false,
            pause: tick,
        };
        dbs.measure_logs();
        dbs
    }

    fn measure_logs(&mut self) {
        for db in &self.due {
            self.noted.entry(db.name().clone()).or_default().log_len = db.log().len_bytes();
        }
    }

    /// Chooses the databases for the next maintenance round, and shortens each log that exceeds its
    /// share of the disk space.
    fn make_room(&mut self) {
        self.due = due(self.store, self.round_index);
        self.measure_logs();
        let free_len = files::free_len(&self.node.dirs.metas).unwrap_or(u64::MAX);
        let room = room::share(self.noted.values().map(|n| n.log_len).collect(), free_len);
        self.round.limit = (room.limit).filter(|limit| self.round.retains || limit.is_urgent);
        self.is_tight = room.is_tight;
        if let Some(limit) = self.round.limit {
            let too_long = self.noted.iter().filter(|(_, n)| n.log_len > limit.max_len);
            for db in too_long.filter_map(|(name, _)| self.store.get(name.as_str())) {
                db.status().wake(); // a round may reset its log
                if let Err(error) = db.maintenance().shorten_log(limit) {
                    tracing::warn!(db = %db.name(), error = chain(&error), "cannot shorten the log");
                }
            }
        }
        if room.limit.is_some() && !std::mem::replace(&mut self.was_short, true) {
            tracing::info!("the volume is small: the logs keep less than `data.retention` allows");
        }
    }

    /// Compacts logs, enforces retention, closes idle databases of a replica, and saves checksums.
    fn run_round(&mut self, watcher: &Watcher) {
        let Databases {
            store,
            node,
            noted,
            round,
            ..
        } = self;
        let due = std::mem::take(&mut self.due);
        round.persists = self.last_persist.elapsed() >= PERSIST;
        let (mut is_written, mut is_any_removed) = (false, false);
        for db in &due {
            let noted = noted.entry(db.name().clone()).or_default();
            let is_idle = noted.seen == Some(db.pos());
            is_written |= !is_idle;
            is_any_removed |= db.published().page_count == 0;
            look_after(db, noted, *round);
            if is_idle {
                let watch = || watcher.keep_watching(&db.paths().relative);
                db.maintenance().note_untouched(watch);
            }
        }
        if is_written && node.memory.is_short() {
            due.iter().for_each(|db| db.maintenance().release_buffers());
        }
        drop(due);
        if round.retains && is_any_removed {
            forget_removed(store, node);
        }
        self.round_index += 1;
        if round.persists {
            self.last_persist = Instant::now();
        }
        if noted.len() > store.count() {
            noted.retain(|name, _| store.get(name.as_str()).is_some());
        }
        self.pause = match is_written && self.is_tight {
            true => round.tick.min(TIGHT),
            false => round.tick,
        };
    }
}

/// Returns the databases that a round looks after.
fn due(store: &Store, round_index: usize) -> Vec<Arc<Db>> {
    let (count, mut index, mut stirred_count) = (store.count(), 0, 0);
    store.matching(|db| {
        index += 1;
        match db.status().attention() {
            Attention::Awake => true,
            Attention::Stirred if stirred_count < STIRRED_PER_ROUND => {
                stirred_count += 1;
                true
            }
            _ => has_turn(index - 1, count, round_index),
        }
    })
}

/// Returns whether a round looks after the database at an index, even if that is asleep.
fn has_turn(index: usize, count: usize, round_index: usize) -> bool {
    let round_count = count.div_ceil(ASLEEP_PER_ROUND).max(1);
    index / ASLEEP_PER_ROUND == round_index % round_count
}

fn look_after(db: &Db, noted: &mut Noted, round: Round) {
    db.status().wake();
    db.programs().tell_of_removed_wal();
    db.replica().release_old_file();
    db.maintenance().show_empty();
    if let Err(error) = db.replica().check_for_foreign_writes() {
        tracing::error!(db = %db.name(), error = chain(&error), "cannot compare a file that a program wrote");
    }
    match db.maintenance().repair_log() {
        Ok(false) => {}
        Ok(true) => tracing::info!(db = %db.name(), "the log works again"),
        Err(error) => {
            tracing::error!(db = %db.name(), error = chain(&error), "the log could not be synced, and accepts no records until a sync succeeds");
            return;
        }
    }
    if let Err(error) = db.sync_log() {
        tracing::error!(db = %db.name(), error = chain(&error), "cannot sync the log");
    }
    if let Err(error) = db.maintenance().maintain_log(round.retains) {
        tracing::warn!(db = %db.name(), error = chain(&error), "log upkeep");
    }
    if let Err(error) = db.gate().save() {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot write the confirmed position");
    }
    let pos = db.pos();
    let is_idle = noted.seen.replace(pos) == Some(pos);
    if is_idle {
        rest(db, round);
    }
    if !db.replica().serves_readers() || db.replica().reader_count() > 0 {
        noted.unread_since = None;
    } else if noted
        .unread_since
        .get_or_insert_with(Instant::now)
        .elapsed()
        >= IDLE_TICKS * round.tick
        && let Err(error) = db.replica().release_readers()
    {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot close an idle database");
    }
    // A start needs checksums from which the log continues, to tell which page is damaged.
    let saved = noted.persisted.unwrap_or_default();
    let is_outrun = db.log().base() > saved.txid && db.sound_pos().is_some();
    let (now_at, is_read) = (db.pos(), db.replica().serves_readers());
    let is_stale = noted.persisted != Some(now_at) || noted.lacks_stamp && !is_read;
    if (round.persists || is_outrun) && is_stale {
        match db.maintenance().persist(false) {
            Ok(()) => (noted.persisted, noted.lacks_stamp) = (Some(now_at), is_read),
            Err(error) => {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot write checksums");
            }
        }
    }
    noted.log_len = db.log().len_bytes();
    let is_saved = noted.persisted == Some(pos) && (is_read || !noted.lacks_stamp);
    if is_idle && is_saved && !db.gate().is_ahead() {
        db.maintenance().fall_asleep(pos);
    }
}

/// Frees the memory, the files and the disk that an idle database does not need.
fn rest(db: &Db, round: Round) {
    if let Err(error) = db.maintenance().expire_idle_log(round.retains, round.limit)
        && error.errno() != libc::ENOSPC
    // `disk_watch` reports that once
    {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot remove the log of an idle database");
    }
    db.maintenance().release_buffers();
    db.log().close_files();
    if let Err(error) = db.replica().checkpoint_idle().and(db.replica().sync_idle()) {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot sync an idle database");
    }
}

/// Forgets databases that were removed before the retention period.
fn forget_removed(store: &Store, node: &NodeContext) {
    let age = node.log_options.retention_age;
    if let Err(error) = store.retire(litefs_base::clock::wall_ms(), age) {
        tracing::warn!(
            error = chain(&error),
            "cannot clean up removed databases, will try again"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use super::*;
    use litefs_db::Trust;

    const SAVING: Round = Round {
        tick: MAINTENANCE,
        retains: true,
        persists: true,
        limit: None,
    };

    fn write(root: &Path, sql: &str) {
        let path = DataDir::open(root).unwrap().files().join("a.db");
        (rusqlite::Connection::open(path).unwrap().execute_batch(sql)).unwrap();
    }

    fn open(root: &Path, is_primary: bool, trust: Trust) -> Arc<Db> {
        let data_dir = DataDir::open(root).unwrap();
        let node = NodeContext::new(data_dir.files(), data_dir.metas(), root.join("mnt"));
        if is_primary {
            node.role.view.publish(litefs_db::RoleState::primary(0));
        }
        let store = Store::open(Arc::new(node), trust).unwrap();
        store.get("a.db").unwrap()
    }

    /// Makes the file look as if it was written long ago.
    fn age(db: &Db) {
        let file = std::fs::File::open(&db.paths().main).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    #[test]
    fn a_database_sleeps_once_it_is_idle_and_saved_and_a_commit_wakes_it() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "CREATE TABLE t(v)");
        let (db, mut noted) = (open(dir.path(), true, Trust::PageCache), Noted::default());
        for _ in 0..2 {
            for persists in [false, false, true] {
                assert_eq!(db.status().attention(), Attention::Awake);
                look_after(&db, &mut noted, Round { persists, ..SAVING });
            }
            assert_eq!(db.status().attention(), Attention::Asleep);
            assert!(db.log().is_synced() && !db.is_in_trouble());
            assert_eq!(db.status().attention(), Attention::Stirred);
            let before = db.pos();
            write(dir.path(), "INSERT INTO t VALUES(1)");
            age(&db);
            db.primary().capture_untraced(Some(&|| true)).unwrap();
            assert_ne!(db.pos(), before);
        }
    }

    #[test]
    fn a_start_after_a_kill_reads_no_page_of_an_idle_replica_and_one_after_a_power_cut_does() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "CREATE TABLE t(v)");
        drop(open(dir.path(), true, Trust::PageCache));
        let db = open(dir.path(), false, Trust::Nothing);
        age(&db);
        look_after(&db, &mut Noted::default(), SAVING);
        // Only a start that reads the pages heals this byte.
        let main = db.paths().main.clone();
        let file = std::fs::File::options().write(true).open(&main).unwrap();
        file.write_all_at(&[7], 5000).unwrap();
        age(&db);
        drop(db);
        for (trust, byte) in [(Trust::PageCache, 7), (Trust::Nothing, 0)] {
            drop(open(dir.path(), false, trust));
            assert_eq!(std::fs::read(&main).unwrap()[5000], byte, "{trust:?}");
        }
    }

    #[test]
    fn a_round_looks_after_few_sleeping_databases_and_each_has_its_turn() {
        for count in [1, 100, 101, 1050_usize] {
            let mut turns = vec![0; count];
            for round_index in 7..7 + count.div_ceil(ASLEEP_PER_ROUND) {
                let due = (0..count).filter(|index| has_turn(*index, count, round_index));
                assert!(due.map(|index| turns[index] += 1).count() <= ASLEEP_PER_ROUND);
            }
            assert_eq!(turns, vec![1; count]);
        }
    }
}
