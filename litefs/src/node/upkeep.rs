//! The periodic maintenance of a running node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::bare_dir::Below;
use crate::base::{DbName, chain};
use crate::db::NodeContext;
use crate::replication::replicas::Replicas;
use crate::store::Store;
use crate::store::data_dir::DataDir;

/// How often logs are compacted and idle databases closed; as often as retention is enforced, if
/// that is more often.
const MAINTENANCE: Duration = Duration::from_secs(1);
const MIN_MAINTENANCE: Duration = Duration::from_millis(10);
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

/// Compacts logs, enforces retention, closes idle databases of a replica, writes checksums down.
pub(super) fn run(
    store: &Store,
    pace: Option<Duration>,
    mut attendance: Attendance,
    mut below: Below,
    stopped: &std::sync::mpsc::Receiver<()>,
) {
    use std::sync::mpsc::RecvTimeoutError;
    // SAFETY: changes the priority of this thread alone, by value. It can wait for programs, they
    // should not for it.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, UPKEEP_NICE) };
    let mut last_persist = std::time::Instant::now();
    let mut last_trim = last_persist;
    let mut persisted: HashMap<DbName, ltx::Pos> = HashMap::new();
    let mut idle_since: HashMap<DbName, std::time::Instant> = HashMap::new();
    let mut last_seen: HashMap<DbName, ltx::Pos> = HashMap::new();
    let tick = pace.map_or(MAINTENANCE, |pace| pace.clamp(MIN_MAINTENANCE, MAINTENANCE));
    while stopped.recv_timeout(tick) == Err(RecvTimeoutError::Timeout) {
        attendance.note();
        store.settle_local();
        below.look();
        let persist_now = last_persist.elapsed() >= PERSIST;
        for db in store.all() {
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
                    continue;
                }
            }
            if let Err(error) = db.sync_log() {
                tracing::error!(db = %db.name(), error = chain(&error), "cannot sync the log");
            }
            if let Err(error) = db.maintain_log(pace.is_some()) {
                tracing::warn!(db = %db.name(), error = chain(&error), "log upkeep");
            }
            let pos = db.pos();
            if last_seen.get(db.name()) == Some(&pos) {
                db.release_buffers();
                db.log().close_files();
                if let Err(error) = db.checkpoint_idle().and(db.sync_idle()) {
                    tracing::warn!(db = %db.name(), error = chain(&error), "cannot sync an idle database");
                }
            } else {
                last_seen.insert(db.name().clone(), pos);
            }
            if db.serves_readers() {
                let now = std::time::Instant::now();
                let since = *idle_since.entry(db.name().clone()).or_insert(now);
                if db.reader_count() > 0 {
                    idle_since.remove(db.name());
                } else if now - since >= IDLE_TICKS * tick
                    && let Err(error) = db.release_readers()
                {
                    tracing::warn!(db = %db.name(), error = chain(&error), "cannot close an idle database");
                }
            }
            // A start needs checksums from which the log continues, to tell which page is damaged.
            let saved = persisted.get(db.name()).copied().unwrap_or_default();
            let is_outrun = db.log().base() > saved.txid && db.sound_pos().is_some();
            if (persist_now || is_outrun) && persisted.get(db.name()) != Some(&db.pos()) {
                match db.persist(false) {
                    Ok(()) => {
                        persisted.insert(db.name().clone(), db.pos());
                    }
                    Err(error) => {
                        tracing::warn!(db = %db.name(), error = chain(&error), "cannot write checksums")
                    }
                }
            }
        }
        if last_trim.elapsed() >= TRIM {
            crate::base::memory::give_back();
            last_trim = std::time::Instant::now();
        }
        if pace.is_some() {
            forget_removed(store, &attendance.node);
        }
        if persist_now {
            last_persist = std::time::Instant::now();
            let is_here = |name: &DbName| store.get(name.as_str()).is_some();
            persisted.retain(|name, _| is_here(name));
            last_seen.retain(|name, _| is_here(name));
            idle_since.retain(|name, _| is_here(name));
        }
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
