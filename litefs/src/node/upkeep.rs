//! The periodic maintenance of a running node.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::bare_dir::Below;
use super::room::{self, Room};
use crate::base::{DbName, chain, files, memory};
use crate::db::{Db, LogLimit, NodeContext};
use crate::replication::replicas::Replicas;
use crate::store::Store;
use crate::store::data_dir::DataDir;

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
const UPKEEP_NICE: i32 = 10;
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

/// The notes that the upkeep keeps of a database between two rounds.
#[derive(Debug, Default)]
struct Noted {
    /// The position at the last round.
    seen: Option<ltx::Pos>,
    /// The position whose checksums are on disk.
    persisted: Option<ltx::Pos>,
    /// Since when no program has had it open.
    unread_since: Option<Instant>,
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

/// Compacts logs, enforces retention, closes idle databases of a replica, writes checksums down.
pub(super) fn run(
    store: &Store,
    pace: Option<Duration>,
    mut attendance: Attendance,
    mut below: Below,
    stopped: &Receiver<()>,
) {
    // SAFETY: changes the priority of this thread alone, by value. It can wait for programs, they
    // should not for it.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, UPKEEP_NICE) };
    let [mut last_round, mut last_persist, mut last_trim] = [Instant::now(); 3];
    let mut noted: HashMap<DbName, Noted> = HashMap::new();
    let tick = pace.map_or(MAINTENANCE, |pace| pace.clamp(MIN_MAINTENANCE, MAINTENANCE));
    let (mut wait, mut was_short) = (tick, false);
    while stopped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        let (all, retains) = (store.all(), pace.is_some());
        let room = make_room(&all, &attendance.node, retains);
        if room.limit.is_some() && !std::mem::replace(&mut was_short, true) {
            tracing::info!("the volume is small: the logs keep less than `data.retention` allows");
        }
        if last_round.elapsed() < tick {
            continue;
        }
        attendance.note();
        store.settle_local();
        below.look();
        let round = Round {
            tick,
            retains,
            persists: last_persist.elapsed() >= PERSIST,
            limit: room.limit,
        };
        let mut is_written = false;
        for db in &all {
            let noted = noted.entry(db.name().clone()).or_default();
            is_written |= noted.seen != Some(db.pos());
            look_after(db, noted, round);
        }
        if is_written && attendance.node.memory.is_short() {
            all.iter().for_each(|db| db.release_buffers());
        }
        drop(all);
        if retains {
            forget_removed(store, &attendance.node);
        }
        last_round = Instant::now();
        if round.persists {
            last_persist = last_round;
            noted.retain(|name, _| store.get(name.as_str()).is_some());
        }
        if last_trim.elapsed() >= TRIM {
            last_trim = last_round;
            memory::give_back();
        }
        wait = tick.min(if is_written && room.is_tight {
            TIGHT
        } else {
            tick
        });
    }
}

/// Shortens the logs if they have more than their share of the volume.
fn make_room(all: &[Arc<Db>], node: &NodeContext, retains: bool) -> Room {
    let free_len = files::free_len(&node.dirs.metas).unwrap_or(u64::MAX);
    let room = room::share(
        all.iter().map(|db| db.log().len_bytes()).collect(),
        free_len,
    );
    if let Some(limit) = room.limit.filter(|limit| retains || limit.is_urgent) {
        for db in all {
            if let Err(error) = db.shorten_log(limit) {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot shorten the log");
            }
        }
    }
    room
}

fn look_after(db: &Db, noted: &mut Noted, round: Round) {
    db.tell_of_removed_wal();
    db.release_old_file();
    if let Err(error) = db.check_for_foreign_writes() {
        tracing::error!(db = %db.name(), error = chain(&error), "cannot compare a file that a program wrote");
    }
    match db.repair_log() {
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
    if let Err(error) = db.maintain_log(round.retains) {
        tracing::warn!(db = %db.name(), error = chain(&error), "log upkeep");
    }
    let pos = db.pos();
    if noted.seen.replace(pos) == Some(pos) {
        rest(db, round);
    }
    if !db.serves_readers() || db.reader_count() > 0 {
        noted.unread_since = None;
    } else if noted
        .unread_since
        .get_or_insert_with(Instant::now)
        .elapsed()
        >= IDLE_TICKS * round.tick
        && let Err(error) = db.release_readers()
    {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot close an idle database");
    }
    // A start needs checksums from which the log continues, to tell which page is damaged.
    let saved = noted.persisted.unwrap_or_default();
    let is_outrun = db.log().base() > saved.txid && db.sound_pos().is_some();
    if (round.persists || is_outrun) && noted.persisted != Some(db.pos()) {
        match db.persist(false) {
            Ok(()) => noted.persisted = Some(db.pos()),
            Err(error) => {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot write checksums");
            }
        }
    }
}

/// Frees the memory, the files and the disk that an idle database does not need.
fn rest(db: &Db, round: Round) {
    let limit = (round.limit).filter(|limit| round.retains || limit.is_urgent);
    if let Err(error) = db.expire_idle_log(round.retains, limit)
        && error.errno() != libc::ENOSPC
    // `disk_watch` reports that once
    {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot remove the log of an idle database");
    }
    db.release_buffers();
    db.log().close_files();
    if let Err(error) = db.checkpoint_idle().and(db.sync_idle()) {
        tracing::warn!(db = %db.name(), error = chain(&error), "cannot sync an idle database");
    }
}

/// Forgets databases that were removed before the retention period.
fn forget_removed(store: &Store, node: &NodeContext) {
    let age = node.log_options.retention_age;
    if let Err(error) = store.retire(crate::base::clock::wall_ms(), age) {
        tracing::warn!(
            error = chain(&error),
            "cannot clean up removed databases, will try again"
        );
    }
}
