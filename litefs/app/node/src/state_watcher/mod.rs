//! Watches what the programs of `exec` do, for `litefs doctor`. It knows no framework.
//!
//! | module | job |
//! |---|---|
//! | `writes` | hears which files they write |
//! | `open_files` | adds the files that they never close |
//! | `places` | tells state from caches and code, and names its place |
//! | `records` | keeps those places |

mod open_files;
mod places;
mod records;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_base::{clock, files};
use litefs_config::Resolved;
use litefs_db::Db;
use litefs_deploy::is_probe;
use litefs_doctor::{Finding, program};
use litefs_rpc::behaviour::{DEV_WRITES, Page, ProgramBehaviour, Written, digest};
use litefs_store::Store;
use places::Places;
use records::{Records, Rules};
use writes::{Gap, Writes};

/// The places are reviewed so soon after a write.
const SOON: Duration = Duration::from_secs(1);
/// The open files are read after pauses that double up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(120);
/// The times of files lag behind the clock by up to a tick of the kernel.
const TICK_MS: i64 = 10;
/// A program may take so long to notice a commit.
const SETTLING_MS: i64 = 2000;

pub(super) struct Watcher {
    since_ms: i64,
    mount: PathBuf,
    /// The mount and the data directory, without links.
    own_dirs: [PathBuf; 2],
    store: Weak<Store>,
    ignored: Vec<String>,
    /// The last entry of `exec` runs on replicas too.
    runs_everywhere: bool,
    has_all_databases: bool,
    /// Nothing if no program runs. It is held while files are read, and before `seen`.
    records: Option<Mutex<Records>>,
    /// A leaf lock.
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    places: BTreeMap<String, Written>,
    /// Why the node has missed writes.
    gap: Option<Gap>,
}

impl Seen {
    fn finding(&self) -> Option<Finding> {
        self.gap.as_ref().map(|gap| program::unwatched(&gap.why))
    }
}

fn rules(config: &Resolved, runs_everywhere: bool) -> Rules {
    let mount = config.fuse.dir.to_string_lossy();
    let values = std::env::vars_os()
        .map(|it| it.1)
        .filter(|it| it.to_string_lossy().contains(&*mount));
    let (values, ignored) = (BTreeSet::from_iter(values), &config.log.ignored_checks);
    let commands = config.exec.iter().map(|entry| &entry.argv[..]);
    let words = commands
        .clone()
        .flatten()
        .chain(&values)
        .map(|it| it.as_encoded_bytes());
    let linked = commands.filter_map(|words| match words {
        [_, link, .., path, _] if link == "link" => Some(path.into()),
        _ => None,
    });
    Rules {
        setup: digest(words.chain(ignored.iter().map(String::as_bytes))),
        local: (ignored
            .iter()
            .filter_map(|it| Some(it.strip_prefix("state:")?.trim_start_matches("./").into())))
        .collect(),
        linked: linked.collect(),
        salt: if runs_everywhere {
            String::new()
        } else {
            config.lease.hostname.clone()
        },
    }
}

/// `litefs link` may have bound the node's mount to further paths. `litefs dev` has files of its
/// own beside those of its nodes.
fn closed_dirs(own_dirs: &[PathBuf]) -> Vec<PathBuf> {
    let of_dev = std::env::var_os(DEV_WRITES)
        .and_then(|it| Some(Path::new(&it).ancestors().nth(2)?.to_owned()));
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mounts = litefs_fuse::parse_mountinfo(&table)
        .filter(|it| ["fuse", "fuse.litefs"].contains(&it.kind));
    own_dirs
        .iter()
        .cloned()
        .chain(mounts.map(|it| it.at))
        .chain(of_dev)
        .collect()
}

impl Watcher {
    pub(super) fn start(
        config: &Resolved,
        own_dirs: [PathBuf; 2],
        store: &Arc<Store>,
    ) -> Arc<Self> {
        let (since_ms, work_dir) = (
            clock::wall_ms(),
            std::env::current_dir().unwrap_or("/".into()),
        );
        let runs_everywhere = config.exec.last().is_some_and(|it| !it.if_primary);
        let records = (!config.exec.is_empty()).then(|| {
            let mut places = Places::here(&work_dir, since_ms - TICK_MS);
            places.closed = closed_dirs(&own_dirs);
            places.backup = (config.data.backup.as_ref())
                .and_then(|it| places.resolve(it.location.directory()?));
            let note = files::read_small(own_dirs[1].join("outside")).unwrap_or_default();
            let note = serde_json::from_slice(&note).unwrap_or_default();
            Mutex::new(Records::new(places, rules(config, runs_everywhere), note))
        });
        let watcher = Arc::new(Watcher {
            since_ms,
            mount: config.fuse.dir.clone(),
            own_dirs,
            store: Arc::downgrade(store),
            ignored: config.log.ignored_checks.clone(),
            runs_everywhere,
            has_all_databases: config.lease.databases.takes_all(),
            records,
            seen: Mutex::default(),
        });
        if let Some(records) = &watcher.records {
            watcher.review(&mut records.lock());
            let (own, thread) = (
                watcher.clone(),
                std::thread::Builder::new().name("writes".into()),
            );
            let writes = Writes::open(&work_dir, &watcher.own_dirs);
            if let Err(error) = writes.and_then(|writes| thread.spawn(move || own.listen(writes))) {
                watcher.note_gap(Gap::limit(format!("fanotify fails: {error}")));
            }
        }
        watcher
    }

    /// Keeps the newest gap, unless an earlier one is worse.
    fn note_gap(&self, gap: Gap) {
        let known = &mut self.seen.lock().gap;
        if known.as_ref().is_none_or(|known| !known.is_unreadable) {
            *known = Some(gap);
        }
    }

    /// Runs until the process ends.
    fn listen(&self, mut writes: Writes) {
        let Some(records) = &self.records else { return };
        let (mut pause, mut paths) = (SOON, Vec::new());
        let mut next_scan = Instant::now() + pause;
        let mut due = next_scan;
        loop {
            let patience = due.saturating_duration_since(Instant::now());
            if let Err(gap) = writes.next(patience, &mut paths) {
                self.note_gap(gap);
            }
            let (now, mut records) = (Instant::now(), records.lock());
            if now >= due
                && let Err(gap) = writes.renamed(&mut paths)
            {
                self.note_gap(gap);
            }
            let is_busy = now >= due && writes.has_recent() || !paths.is_empty();
            paths
                .drain(..)
                .for_each(|path| records.hear(&path, clock::wall_ms()));
            if now >= next_scan {
                self.scan(&mut records);
                pause = LONGEST_PAUSE.min(pause * 2);
                next_scan = now + pause;
            }
            if now >= due {
                self.review(&mut records);
                due = next_scan;
            }
            if is_busy || !records.pending.is_empty() {
                due = due.min(now + SOON);
            }
        }
    }

    /// Notes and returns the files that programs have open, but not those that they have inherited.
    fn scan(&self, records: &mut Records) -> BTreeSet<PathBuf> {
        let own = open_files::written(&["thread-self"]);
        let mut files = open_files::written(&open_files::processes());
        files.retain(|path| !own.contains(path) && !path.starts_with(&self.own_dirs[1]));
        files.iter().for_each(|path| records.hear(path, 0));
        files
    }

    fn review(&self, records: &mut Records) {
        let is_programs = |db: &Db| !db.name().is_files() && !is_probe(db.name().as_str());
        let has_database =
            (self.store.upgrade()).is_none_or(|it| !it.some_matching(1, is_programs).is_empty());
        records.places.closed = closed_dirs(&self.own_dirs);
        let mut places = records.review(clock::wall_ms(), has_database);
        if std::mem::take(&mut records.has_overflowed) {
            self.note_gap(Gap::limit("they write in too many places"));
        }
        places.retain(|_, it| !self.ignored.iter().any(|id| id == program::check_of(it).id));
        let before = std::mem::replace(&mut self.seen.lock().places, places.clone());
        let outline = |all: &BTreeMap<String, Written>| {
            Vec::from_iter(all.iter().map(|(key, it)| (key.clone(), it.is_gone)))
        };
        if outline(&before) != outline(&places) {
            let note = serde_json::to_vec(&records.note).unwrap_or_default();
            if let Err(error) = crate::incidents::write(&self.own_dirs[1].join("outside"), &note) {
                tracing::warn!(%error, "cannot note the state outside the mount for the next start");
            }
        }
    }

    /// Returns the places with state outside the mount, if a program runs.
    pub(super) fn outside(&self) -> Option<BTreeMap<String, Written>> {
        self.records
            .is_some()
            .then(|| self.seen.lock().places.clone())
    }

    /// Returns whether the node has missed writes, unless the user accepts that.
    pub(super) fn misses_writes(&self) -> bool {
        let finding = self.seen.lock().finding();
        finding.is_some_and(|it| !self.ignored.contains(&it.id))
    }

    /// Returns whether one of those is a write whose report could not be read.
    pub(super) fn has_unreadable_write(&self) -> bool {
        self.misses_writes() && (self.seen.lock().gap.as_ref()).is_some_and(|gap| gap.is_unreadable)
    }

    /// Returns this node's findings and its record. `databases` are those in the mount. Blocks.
    pub(super) fn check(
        &self,
        databases: &[&Arc<Db>],
        pages: Vec<Page>,
    ) -> (Vec<Finding>, ProgramBehaviour) {
        let is_unused = !pages.is_empty() && databases.iter().all(|db| db.name().is_files());
        let mut found = Vec::new();
        if let Some(mut records) = self.records.as_ref().map(Mutex::lock) {
            let files = self.scan(&mut records);
            self.review(&mut records);
            // On the primary, the store may be that of a worker which runs only there.
            let is_replica = databases.iter().any(|db| !db.is_writable());
            let store = open_files::store(&files).filter(|_| is_replica && self.runs_everywhere);
            let short = |dir: &Path| {
                records
                    .places
                    .name(dir.strip_prefix(&self.own_dirs[0]).unwrap_or(dir))
            };
            found.extend(store.map(|dir| program::own_store(&short(dir))));
            let seen = self.seen.lock();
            found.extend(seen.finding());
            if is_unused && seen.places.values().all(|it| it.database.is_none()) {
                found.push(program::no_database(&self.mount));
            }
        }
        (found, self.of_pages(databases, pages))
    }

    /// Keeps the pages that were served well after the last commit, and the steady ones.
    fn of_pages(&self, databases: &[&Arc<Db>], mut pages: Vec<Page>) -> ProgramBehaviour {
        let (mut state, mut changed_ms) = (0_u32, 0);
        for db in databases {
            let at = db.published();
            let position = format!("{} {}", db.name(), at.pos);
            state = state.wrapping_add(digest([position.as_bytes()]));
            changed_ms = at.timestamp_ms.max(changed_ms);
        }
        for page in &mut pages {
            page.path = litefs_doctor::usage::pattern(&page.path);
        }
        let is_fresh = |it: &Page| clock::wall_ms().abs_diff(it.at_ms) < program::COMPARABLE_MS;
        let mut steady = pages.clone();
        steady.retain(|it| self.has_all_databases && it.steady_ms > 0 && is_fresh(it));
        pages.retain(|page| page.at_ms >= changed_ms.saturating_add(SETTLING_MS));
        ProgramBehaviour {
            since_ms: self.since_ms,
            files: self.outside(),
            state,
            pages,
            steady,
        }
    }
}
