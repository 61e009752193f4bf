//! Pages whose bytes on this disk are not those that were committed.
//!
//! INV-ROT-1: a damaged page is no transaction. The position and the page checksums stay those of
//! the log, and no capture or snapshot takes the damaged bytes.
//!
//! INV-ROT-2: a damaged page is overwritten only by bytes with its logged checksum, and only after
//! its own bytes are kept in `quarantine`.
//!
//! A checksum names the wanted bytes. So any node, in any role and at any position, may supply
//! them. `node::verify` asks the other nodes.
//!
//! | module | job |
//! |---|---|
//! | this one | lists the damaged pages, and holds new programs off |
//! | `check` | finds them while programs run |
//! | `uncounted` | tells them from commits when all pages are compared |
//! | `at_rest` | tells a start that no program has written the file |
//! | `mend` | finds good copies on this node, and writes them into the file |

mod at_rest;
mod check;
mod mend;
mod uncounted;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ltx::{Checksum, PageSize, Pgno, Pos};

use super::page_checksums::PageChecksums;
use super::{Db, DbError, Inner, Stamp};

pub(crate) use check::Checked;
pub(crate) use mend::BATCH_LEN;

/// The disk steps of this module.
pub mod steps {
    crate::base::disk::steps! {
        NOTE = "damage.at_rest:write",
        KEEP = "damage.mend:keep",
        WRITE = "damage.mend:page",
    }
}

/// How long programs wait to open a database whose damaged pages another node may have. A replica
/// connects again within ten seconds.
const OPEN_WAIT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);

/// The damaged pages of one database.
#[derive(Debug, Default)]
pub(super) struct Damage {
    pages: BTreeMap<Pgno, Damaged>,
    /// Programs wait until then for these pages.
    awaited_until: Option<Instant>,
    /// This node's log has none of these pages.
    is_log_searched: bool,
    /// Good copies from a log that was reset since.
    rescued: mend::Copies,
    /// The position and stamp that `at_rest` has last looked at.
    at_rest: Option<(Pos, Stamp)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Damaged {
    /// The checksum of the committed page.
    logged: Checksum,
    /// The checksum of the bytes in the file.
    found: Checksum,
}

impl Db {
    /// Returns how many pages are known to be damaged.
    #[must_use]
    pub fn damaged_count(&self) -> usize {
        self.damage.lock().pages.len()
    }

    /// Returns the first damaged pages, each with the checksum that it must have.
    #[must_use]
    pub fn damaged_pages(&self, max_count: usize) -> Vec<(Pgno, Checksum)> {
        let damage = self.damage.lock();
        let pages = damage.pages.iter().take(max_count);
        pages.map(|(pgno, page)| (*pgno, page.logged)).collect()
    }

    pub(in crate::db) fn is_page_damaged(&self, pgno: Pgno) -> bool {
        self.damage.lock().pages.contains_key(&pgno)
    }

    /// Lists pages as damaged. Each comes with the checksum of its bytes in the file.
    pub(in crate::db) fn note_damage(
        &self,
        inner: &Inner,
        pages: impl IntoIterator<Item = (Pgno, Checksum)>,
    ) {
        let mut damage = self.damage.lock();
        let mut new = Vec::new();
        for (pgno, found) in pages {
            if let Some(logged) = inner.checksums.get(pgno)
                && (damage.pages.insert(pgno, Damaged { logged, found })).is_none()
            {
                new.push(pgno);
            }
        }
        let Some(first) = new.first() else { return };
        let has_others = !self.node.is_primary() || self.node.history.seen_ms().is_some();
        damage.awaited_until = has_others.then(|| Instant::now() + OPEN_WAIT);
        damage.is_log_searched = false;
        drop(damage);
        let count = &self.activity.damaged_count;
        count.fetch_add(new.len() as u64, Ordering::Relaxed);
        tracing::error!(
            db = %self.name, path = %self.paths.main.display(), pages = new.len(), %first,
            "pages are damaged on this disk: they are not replicated, and are restored from the \
             log or from another node; check the disk"
        );
        self.node.hooks.repairs.wake.notify_one();
    }

    /// Gives each damaged page in `actual` its logged checksum, so that it counts as unchanged.
    pub(in crate::db) fn overlook_damage(&self, inner: &Inner, actual: &mut PageChecksums) {
        for (pgno, page) in &self.damage.lock().pages {
            if actual.get(*pgno) == Some(page.found)
                && inner.checksums.get(*pgno) == Some(page.logged)
            {
                actual.set(*pgno, page.logged);
            }
        }
    }

    /// Forgets the damaged pages that were written since: by a transaction, a snapshot or a copy.
    pub fn forget_replaced_damage(&self) {
        let pages: Vec<Pgno> = self.damage.lock().pages.keys().copied().collect();
        let page_size = PageSize::new(self.published().page_size);
        let now = page_size.and_then(|size| self.read_checksums(size, pages.into_iter()).ok());
        let now = now.unwrap_or_default();
        let inner = self.lock();
        let mut damage = self.damage.lock();
        (damage.pages).retain(|pgno, page| now.get(pgno) != Some(&page.logged));
        let before = damage.pages.len();
        (damage.pages).retain(|pgno, page| inner.checksums.get(*pgno) == Some(page.logged));
        if damage.pages.len() < before && self.is_writable() {
            tracing::warn!(
                db = %self.name, pages = before - damage.pages.len(),
                "a program has written over damaged pages; if it read them first, its commit took \
                 the damage to all nodes: run `PRAGMA integrity_check`"
            );
        }
    }

    /// Waits a limited time for the damaged pages, before SQLite opens the database. A program
    /// would otherwise read them, and its next commit could spread them.
    ///
    /// # Errors
    /// The header stays damaged. SQLite would report "not a database", and some programs remove
    /// such a file.
    pub fn wait_until_mended(&self) -> Result<(), DbError> {
        let is_awaited = || {
            let damage = self.damage.lock();
            let is_early = (damage.awaited_until).is_some_and(|until| Instant::now() < until);
            is_early && !damage.pages.is_empty()
        };
        while is_awaited() {
            std::thread::sleep(POLL);
        }
        let path = &self.paths.main;
        match self.is_page_damaged(Pgno::ONE) && !crate::base::files::is_database(path) {
            true => Err(DbError::DamagedHeader { path: path.clone() }),
            false => Ok(()),
        }
    }
}
