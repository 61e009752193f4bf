//! Runs the checks of `litefs doctor` on this node: at its start, and when its status is asked for.
//!
//! A check may wait for the disk, so it has a thread of its own. A request waits only a moment for
//! it, and then takes the last result.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::state_watcher::Watcher;
use litefs_api::findings::Checkup;
use litefs_api::releases::is_serving;
use litefs_base::{clock, files};
use litefs_cluster::ports::Ports;
use litefs_config::{Resolved, Role, show_durability};
use litefs_db::Db;
use litefs_deploy::{PROBE_DB, is_probe};
use litefs_doctor::machine::{self, Load};
use litefs_doctor::usage::{self, Usage};
use litefs_doctor::{self as doctor, Finding, host, settings};
use litefs_proxy::Front;
use litefs_write_forwarding::Refusals;

use crate::calls::Calls;
use crate::locks::Locks;

/// `litefs status` takes a result that is younger than so many times the duration of its check. So
/// a status that is asked for all the time costs little, however many databases there are.
const FRESH_FACTOR: u32 = 500;
const LONGEST_FRESH: Duration = Duration::from_secs(300);
/// It waits so long for a newer one.
const GLANCE: Duration = Duration::from_millis(50);
/// `litefs doctor` waits so long. Another node gives this one two seconds.
const THOROUGH: Duration = Duration::from_millis(1200);
/// The journal mode is read of so many databases, those that were written last.
const SAMPLED_COUNT: usize = 20;
/// An export counts as a backup for so long.
const BACKUP_MS: i64 = 2 * 24 * 3600 * 1000;

pub(super) struct Checker {
    ledger: Arc<litefs_deploy::Ledger>,
    config: Resolved,
    ports: Arc<Ports>,
    front: Arc<Front>,
    calls: Arc<Calls>,
    refusals: Arc<Refusals>,
    pub(super) watcher: Arc<Watcher>,
    /// Held during a check. Has the time of a sync, which only thorough checks measure.
    running: Arc<tokio::sync::Mutex<Option<Duration>>>,
    /// The last result, and until when it is fresh. A leaf lock.
    last: Mutex<Option<(Instant, Checkup)>>,
}

impl Checker {
    /// Makes the checker, and logs what the settings and the machine show.
    pub(super) fn start(
        config: &Resolved,
        ports: Arc<Ports>,
        ledger: Arc<litefs_deploy::Ledger>,
        front: Arc<Front>,
        (calls, refusals): (Arc<Calls>, Arc<Refusals>),
    ) -> Arc<Checker> {
        let data = &config.data.dir;
        let data = data.canonicalize().unwrap_or_else(|_| data.clone());
        let own_dirs = [ports.node.dirs.real_mount.clone(), data];
        let checker = Arc::new(Checker {
            ledger,
            watcher: Watcher::start(config, own_dirs, &ports.store),
            config: config.clone(),
            ports,
            front,
            calls,
            refusals,
            running: Arc::default(),
            last: Mutex::default(),
        });
        let first = checker.clone();
        tokio::task::spawn_blocking(move || {
            let found = first.of_node(None, Load::default());
            let found = doctor::arrange(found, &first.config.log.ignored_checks);
            if !found.is_empty() {
                let ids = Vec::from_iter(found.iter().map(|finding| finding.id.as_str()));
                let count = doctor::count_in_words(&found);
                tracing::warn!(
                    "`litefs doctor` has {count} for this node: {}",
                    ids.join(", ")
                );
            }
            let checkup = Checkup {
                findings: found,
                ignored: first.config.log.ignored_checks.clone(),
                ..Checkup::default()
            };
            first.last.lock().get_or_insert((Instant::now(), checkup));
        });
        checker
    }

    /// Checks again, and returns the newest result. Without `is_thorough` it writes nothing, and a
    /// recent result is enough.
    pub(super) async fn checkup(self: &Arc<Self>, is_thorough: bool) -> Option<Checkup> {
        let checking = async {
            let mut sync_time = self.running.clone().lock_owned().await;
            let fresh_until = self.last.lock().as_ref().map(|(until, _)| *until);
            if !is_thorough && fresh_until > Some(Instant::now()) {
                return;
            }
            let checker = self.clone();
            let check = tokio::task::spawn_blocking(move || {
                if is_thorough {
                    *sync_time = host::sync_time(&checker.config);
                }
                let began = Instant::now();
                let checkup = checker.check(*sync_time);
                let fresh = LONGEST_FRESH.min(began.elapsed() * FRESH_FACTOR);
                *checker.last.lock() = Some((began + fresh, checkup));
            });
            // The runtime has logged a panic.
            let _ = check.await;
        };
        let patience = if is_thorough { THOROUGH } else { GLANCE };
        let is_late = tokio::time::timeout(patience, checking).await.is_err();
        let mut checkup = self
            .last
            .lock()
            .as_ref()
            .map(|(_, checkup)| checkup.clone());
        if is_late && is_thorough {
            checkup
                .get_or_insert_default()
                .findings
                .push(usage::not_checked());
        }
        checkup
    }

    /// Blocks.
    fn check(&self, sync_time: Option<Duration>) -> Checkup {
        let all = (self.ports.store).matching(|db| !is_probe(db.name().as_str()));
        let mut databases = Vec::from_iter(all.iter().map(|db| (db, db.published())));
        databases.retain(|(_, at)| at.page_count > 0);
        databases.sort_by_key(|(_, at)| std::cmp::Reverse(at.timestamp_ms));
        let lens = (databases.iter()).map(|(db, at)| {
            (
                db.name(),
                u64::from(at.page_count) * u64::from(at.page_size),
            )
        });
        let report = self.ledger.report();
        let has_release = report.release.is_some();
        let load = Load {
            database_count: databases.len() as u64,
            largest_len: lens
                .filter(|(name, _)| !name.is_files())
                .map(|(_, len)| len)
                .max()
                .unwrap_or(0),
        };
        let databases = databases.iter().map(|(db, _)| db);
        let in_mount = Vec::from_iter(databases.clone().copied());
        let databases = databases.filter(|db| !db.name().is_files());
        let sampled = databases.clone().take(SAMPLED_COUNT);
        let sampled = sampled.filter(|_| self.ports.node.is_primary());
        let in_rollback_mode = sampled.clone().filter(|db| has_journal(db));
        let with_long_wal = sampled.filter(|db| has_long_wal(db));
        let diverged =
            (all.iter()).filter(|db| litefs_store::diverged::count(&db.paths().meta) > 0);
        let seen = self.front.observations();
        let usage = Usage {
            in_rollback_mode: in_rollback_mode.map(|db| db.name().clone()).collect(),
            with_long_wal: with_long_wal.map(|db| db.name().clone()).collect(),
            diverged: diverged.map(|db| db.name().clone()).collect(),
            is_program_silent: seen
                .unheard_target
                .filter(|_| !has_release || is_serving(report.stage))
                .is_some_and(|target| !host::listens(&target)),
            challenge_pages: seen.challenge_pages,
            failed_write: self.refusals.failed_write().map(|it| (it.db, it.program)),
            has_only_loopback: seen.has_only_loopback,
        };
        let mut findings = self.of_node(sync_time, load);
        findings.extend(usage::check(&self.config, &usage));
        findings.extend(settings::without_release(&self.config).filter(|_| !has_release));
        let unprepared = self.refusals.program_without_library();
        findings.extend(unprepared.as_deref().map(doctor::writes::without_library));
        let costly = self.calls.tally.costly().into_iter();
        findings.extend(costly.map(|(program, place)| doctor::calls::costly(&program, place)));
        if matches!(self.calls.locks, Locks::Served { why: None }) {
            let pages = litefs_base::page_locks::read();
            findings.extend(doctor::writes::slow_locks(pages, || self.request_time()));
        }
        let (of_program, behaviour) = (self.watcher).check(&in_mount, self.front.pages());
        // The cluster's problems name that database, so the guess from the settings is needless.
        for written in behaviour.files.iter().flat_map(|it| it.values()) {
            findings.retain(|it| it.id != doctor::program::check_of(written).id);
        }
        findings.extend(of_program);
        // In production, stale tabs and scanners send such requests too.
        if PROBE_DB.get().is_some() && self.config.exec.last().is_some_and(|it| !it.if_primary) {
            findings.extend(
                self.front
                    .missed_post()
                    .as_deref()
                    .map(doctor::program::missed_post),
            );
        }
        let ignored = self.config.log.ignored_checks.clone();
        let exported_ms = self.ports.data_dir.exported_ms();
        let is_database = |file: &std::path::Path| {
            let name = self.ports.node.dirs.below_mount(file);
            name.is_some_and(|name| {
                (databases.clone()).any(|db| name.as_os_str() == db.name().as_str())
            })
        };
        let kind = match self.refusals.has_library() {
            true => "sqlite-preload",
            false => "sqlite",
        };
        Checkup {
            findings: doctor::arrange(findings, &ignored),
            ignored,
            behaviour: Some(behaviour),
            durability: matches!(self.config.lease.role, Role::Candidate | Role::Witness)
                .then(|| show_durability(self.config.file_durability())),
            write_forwarding: (self.config.write_forwarding.is_on()).then(|| kind.to_owned()),
            has_backup: Some(
                exported_ms.is_some_and(|ms| clock::wall_ms() - ms < BACKUP_MS)
                    || host::holds_open("litestream", is_database)
                    // The primary's own status tells whether it makes the backup.
                    || self.config.data.backup.is_some()
                        && self.ports.lag.primary_hostname().is_none(),
            ),
        }
    }

    /// Returns the median time of a request of the mount. The kernel caches no `statfs`. Blocks.
    fn request_time(&self) -> Duration {
        let node = &self.ports.node;
        let time = || {
            let began = Instant::now();
            rustix::fs::statfs(&node.dirs.real_mount).map_or(Duration::ZERO, |_| began.elapsed())
        };
        let mut times = [(); 31].map(|()| node.in_mount(time));
        times.sort_unstable();
        times[times.len() / 2]
    }

    /// Checks the settings and the machine. Blocks.
    fn of_node(&self, sync_time: Option<Duration>, load: Load) -> Vec<Finding> {
        let mut measured = host::measure(&self.config, Some(self.ports.node.has_passthrough()));
        measured.sync_time = sync_time;
        let mut findings = settings::check(&self.config, &host::surroundings());
        findings.extend(machine::check(&self.config, &measured, load));
        if let Locks::Served { why: Some(why) } = &self.calls.locks {
            findings.push(litefs_doctor::writes::slow_queries(why));
        }
        findings
    }
}

fn has_long_wal(db: &Db) -> bool {
    let at = db.published();
    let len = u64::from(at.page_count) * u64::from(at.page_size);
    litefs_doctor::usage::is_long_wal(files::current_len(&db.paths().wal), len)
}

/// Returns whether a database is in a rollback mode. Byte 18 of its header is 1 then, and 2 in WAL
/// mode (sqlite.org/fileformat.html, section 1.3.3).
fn has_journal(db: &Db) -> bool {
    let mut version = [0];
    let read = files::open_regular(&db.paths().main).and_then(|f| f.read_at(&mut version, 18));
    read.is_ok() && version == [1] && !db.files().has_wal()
}
