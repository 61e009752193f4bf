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

use crate::{Db, Status};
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
}

impl Status {
    fn key(&self) -> usize {
        std::sync::Arc::as_ptr(&self.gate).addr()
    }

    fn signs(&self) -> &Mutex<BTreeMap<usize, (DbName, Instant)>> {
        &self.files.node.hooks.in_use.signs
    }

    /// Notes a sign that the database is in use.
    pub fn note_in_use(&self) {
        let sign = (self.files.name.clone(), Instant::now());
        self.signs().lock().insert(self.key(), sign);
    }

    pub(super) fn leave_in_use(&self) {
        self.signs().lock().remove(&self.key());
    }
}

impl Db {
    /// Makes the database quiet if it meets the conditions of INV-GATE-8. `watch` must arm the
    /// inotify marks, and return whether it has. Returns `false` if the check after that has
    /// failed. Blocks.
    pub fn settle(&self, watch: impl FnOnce() -> bool) -> bool {
        let (signs, key) = (self.status.signs(), self.status.key());
        let last = signs.lock().get(&key).map(|(_, at)| *at);
        let Some(last) = last.filter(|at| at.elapsed() >= QUIET_AFTER) else {
            return true;
        };
        let (is_quiet, is_checked) = match self.is_writable() {
            false => (self.hidden_pos().is_none(), false),
            true if self.status.is_untouched() => (true, false),
            true if !self.files.has_other_writer() && watch() => (self.primary().is_still(), true),
            true => (false, false),
        };
        let mut signs = signs.lock();
        if let Some((_, at)) = signs.get_mut(&key).filter(|(_, at)| *at == last) {
            *at = Instant::now();
            if is_quiet {
                signs.remove(&key);
            }
        }
        is_quiet || !is_checked
    }
}
