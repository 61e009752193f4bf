//! Watches what the programs of `exec` do, for `litefs doctor`. It knows no framework.
//!
//! | module | finds | looks |
//! |---|---|---|
//! | `open_files` | databases outside the mount, and other stores | at each check, and during some requests |
//! | `written_files` | files in the working directory | at each check |
//!
//! Some programs open their database only for a request, as those in PHP do. So the first requests
//! are sampled while the mount has no database, and otherwise one in a while. An idle node does
//! nothing.

mod open_files;
mod written_files;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_api::conduct::{Conduct, Page, digest, is_probe};
use litefs_base::clock;
use litefs_config::Resolved;
use litefs_db::Db;
use litefs_doctor::Finding;
use litefs_doctor::program::{self, Databases};
use litefs_proxy::Front;
use litefs_store::Store;

/// So many samples have a short pause while the mount has no database. They take up to 4 % of a
/// core, which is most of a small machine.
const FIRST_REQUESTS: u32 = 30;
const SHORT_PAUSE: Duration = Duration::from_millis(250);
/// Each other pause is eight times as long as the one before, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(120);
/// The open files are read for so long after a request has begun.
const SAMPLING: Duration = Duration::from_millis(60);
const PROCESSES_FRESH: Duration = Duration::from_secs(2);
const MAX_DATABASE_COUNT: usize = 10;
/// A program may take so long to notice a commit.
const SETTLING_MS: i64 = 2000;

pub(super) struct Watcher {
    since_ms: i64,
    mount: PathBuf,
    /// The mount and the data directory, without links.
    own_dirs: [PathBuf; 2],
    /// Nothing if no program runs.
    work_dir: Option<PathBuf>,
    /// The last entry of `exec` runs on replicas too.
    runs_everywhere: bool,
    /// The databases that a program had open outside the mount. A leaf lock.
    outside: Mutex<BTreeSet<PathBuf>>,
}

impl Watcher {
    pub(super) fn start(
        config: &Resolved,
        own_dirs: [PathBuf; 2],
        front: &Front,
        store: &Arc<Store>,
    ) -> Arc<Self> {
        let watcher = Arc::new(Watcher {
            since_ms: clock::wall_ms(),
            mount: config.fuse.dir.clone(),
            own_dirs,
            work_dir: (std::env::current_dir().ok()).filter(|_| !config.exec.is_empty()),
            runs_everywhere: config.exec.last().is_some_and(|it| !it.if_primary),
            outside: Mutex::default(),
        });
        if let Some(asked) = front
            .program_is_asked()
            .filter(|_| watcher.work_dir.is_some())
        {
            tokio::spawn(
                watcher
                    .clone()
                    .sample_requests(asked, Arc::downgrade(store)),
            );
        }
        watcher
    }

    /// Runs until the runtime ends.
    async fn sample_requests(self: Arc<Self>, asked: Arc<tokio::sync::Notify>, store: Weak<Store>) {
        let mut known: Option<(Instant, Vec<u32>)> = None;
        let mut pause = SHORT_PAUSE;
        for count in 0.. {
            asked.notified().await;
            let watcher = self.clone();
            let sample = move || {
                // The search for processes may outlast the request, so the known ones come first.
                let (at, processes) = known.unwrap_or_else(open_files::processes_now);
                let began = Instant::now();
                while began.elapsed() < SAMPLING {
                    let look = Instant::now();
                    watcher.look_at(open_files::written(&processes));
                    std::thread::sleep((look.elapsed() * 4).clamp(SAMPLING / 60, SAMPLING));
                }
                match at.elapsed() < PROCESSES_FRESH {
                    true => (at, processes),
                    false => open_files::processes_now(),
                }
            };
            known = tokio::task::spawn_blocking(sample).await.ok();
            let is_programs = |db: &Db| !db.name().is_files() && !is_probe(db.name().as_str());
            let has_database = |store: Arc<Store>| !store.some_matching(1, is_programs).is_empty();
            if count >= FIRST_REQUESTS || store.upgrade().is_none_or(has_database) {
                pause = (pause * 8).min(LONGEST_PAUSE);
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn look_at(&self, files: BTreeSet<PathBuf>) {
        for path in open_files::databases(files, &self.own_dirs) {
            let mut outside = self.outside.lock();
            if outside.len() < MAX_DATABASE_COUNT {
                outside.insert(path);
            }
        }
    }

    /// Returns this node's findings and its record. `databases` are those in the mount. Blocks.
    pub(super) fn check(
        &self,
        databases: &[&Arc<Db>],
        pages: Vec<Page>,
        is_starting: bool,
    ) -> (Vec<Finding>, Conduct) {
        let has_served = !pages.is_empty();
        let has_none = databases.iter().all(|db| db.name().is_files());
        let mut conduct = self.of_pages(databases, pages);
        let Some(work_dir) = &self.work_dir else {
            return (Vec::new(), conduct);
        };
        let mut files = open_files::written(&open_files::processes_now().1);
        files.retain(|path| !path.starts_with(&self.own_dirs[1]));
        // On the primary, the store may be that of a worker which runs only there.
        let is_replica = databases.iter().any(|db| !db.is_writable());
        let store = open_files::store(&files).filter(|_| is_replica && self.runs_everywhere);
        let store = store.map(|dir| {
            let mut tops = [work_dir, &self.own_dirs[0]].into_iter();
            program::own_store(
                tops.find_map(|top| dir.strip_prefix(top).ok())
                    .unwrap_or(dir),
            )
        });
        self.look_at(files);
        let mut outside = self.outside.lock().clone();
        // Beside a replicated database, a program may read a table of its own, such as GeoIP.
        outside.retain(|path| {
            path.symlink_metadata().is_ok_and(|file| file.is_file())
                && (has_none || self.was_written(path))
        });
        // A directory that has the node's own files is not the program's alone.
        let is_shared = self.own_dirs.iter().any(|dir| dir.starts_with(work_dir));
        let walk = (!is_shared).then(|| written_files::walk(work_dir, self.since_ms));
        if let Some(walk) = walk.flatten() {
            // Otherwise such a file is more likely an export.
            outside.extend(walk.databases.into_iter().filter(|_| has_none));
            // Until it listens, a program may still build what all nodes will have.
            conduct.files = (!is_starting).then_some(walk.places);
        }
        let short = |path: &PathBuf| path.strip_prefix(work_dir).unwrap_or(path).to_owned();
        let seen = Databases {
            outside: outside.iter().take(MAX_DATABASE_COUNT).map(short).collect(),
            is_mount_unused: has_none && has_served,
        };
        let mut found = program::check_databases(&self.mount, &seen);
        found.extend(store);
        (found, conduct)
    }

    fn was_written(&self, database: &Path) -> bool {
        let wal = litefs_base::files::with_suffix(database, "-wal");
        [database, &wal].into_iter().any(|path| {
            let file = path.metadata().ok().filter(|file| file.len() > 0);
            file.and_then(|file| clock::ms_of(file.modified().ok()?)) >= Some(self.since_ms)
        })
    }

    /// Keeps the pages that were served well after the last commit.
    fn of_pages(&self, databases: &[&Arc<Db>], mut pages: Vec<Page>) -> Conduct {
        let (mut state, mut changed_ms) = (0_u32, 0);
        for db in databases {
            let at = db.published();
            let position = format!("{} {}", db.name(), at.pos);
            state = state.wrapping_add(digest([position.as_bytes()]));
            changed_ms = at.timestamp_ms.max(changed_ms);
        }
        pages.retain(|page| page.at_ms >= changed_ms.saturating_add(SETTLING_MS));
        for page in &mut pages {
            page.path = litefs_doctor::usage::pattern(&page.path);
        }
        Conduct {
            since_ms: self.since_ms,
            files: None,
            state,
            pages,
        }
    }
}
