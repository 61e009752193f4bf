//! Lists the databases that are in use, so that a response need not look at the others.
//!
//! ```text
//!          ◀── a request of the mount, an inotify event, a new position, a grant of writes ──
//! in use                                                                                quiet
//!          ── no such sign for a while; inotify marks are armed; all commits are captured ──▶
//! ```
//!
//! INV-GATE-8: a quiet database has no uncaptured, pending or hidden commit. Its next commit begins
//! with one of those signs. The kernel queues an inotify event before the write returns
//! (`fsnotify_modify` in fs/read_write.c), so a caller reads the queue first (`mount::watcher`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_base::{ChangeHub, DbName};

/// A database stays in use for at least this long after a sign.
pub const QUIET_AFTER: Duration = Duration::from_millis(100);

/// The databases of a node that are in use.
#[derive(Debug, Default)]
pub struct InUse {
    /// The time of the last sign, by the address of the database's gate. A removed database may
    /// outlive the next one of its name. A leaf lock.
    signs: Mutex<BTreeMap<usize, (DbName, Instant)>>,
    /// Announces each database whose next position readers may see before it is published.
    pub arrivals: ChangeHub,
}

impl InUse {
    /// Returns their names.
    #[must_use]
    pub fn names(&self) -> Vec<DbName> {
        let signs = self.signs.lock();
        signs.values().map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn note(&self, key: usize, name: &DbName) {
        let sign = (name.clone(), Instant::now());
        self.signs.lock().insert(key, sign);
    }

    pub(crate) fn remove(&self, key: usize) {
        self.signs.lock().remove(&key);
    }

    /// Removes a database without a recent sign if `is_quiet` says so, and no sign comes meanwhile.
    pub(crate) fn settle(&self, key: usize, is_quiet: impl FnOnce() -> bool) {
        let last = self.signs.lock().get(&key).map(|(_, at)| *at);
        let Some(last) = last.filter(|at| at.elapsed() >= QUIET_AFTER) else {
            return;
        };
        let is_quiet = is_quiet();
        let mut signs = self.signs.lock();
        if let Some((_, at)) = signs.get_mut(&key).filter(|(_, at)| *at == last) {
            *at = Instant::now();
            if is_quiet {
                signs.remove(&key);
            }
        }
    }
}
