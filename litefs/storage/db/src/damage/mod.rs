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
//! This module tracks the damaged pages, and makes new programs wait for their repair. `at_rest`
//! records the file's metadata, so that litefs can tell at startup whether a program has written
//! the file since. `db::repair` finds and restores damaged pages while programs run.
//! `primary::uncounted` distinguishes damage from changes that a program made.

mod at_rest;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_ltx::{Checksum, Pgno, Pos};
use litefs_types::observation::{Topic, What};
use parking_lot::Mutex;

use crate::files::view::cursor_of;
use crate::log::WalCursor;
use crate::{Content, DbError, DbFiles, PageChecksums, Stamp, Status, View};

/// The disk steps of this module.
pub mod steps {
    litefs_base::disk::steps! {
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
#[derive(Debug)]
pub struct Damage {
    files: DbFiles,
    status: Arc<Status>,
    /// A leaf lock.
    pub(super) known: Mutex<Known>,
}

/// The known damage of one database.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) pages: BTreeMap<Pgno, Damaged>,
    /// Programs wait until then for these pages.
    awaited_until: Option<Instant>,
    /// This node's log has none of these pages.
    pub(super) is_log_searched: bool,
    /// Good copies from a log that was reset since.
    pub(super) rescued: BTreeMap<Pgno, Vec<u8>>,
    /// The position and stamp that `at_rest` has last looked at.
    pub(super) at_rest: Option<(Pos, Stamp)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Damaged {
    /// The checksum of the committed page.
    pub(super) logged: Checksum,
    /// The checksum of the bytes in the file.
    found: Checksum,
}

impl Damage {
    pub(super) fn new(files: &DbFiles, status: Arc<Status>) -> Damage {
        Damage {
            files: files.clone(),
            status,
            known: Mutex::default(),
        }
    }

    /// Returns how many pages are known to be damaged.
    #[must_use]
    pub fn damaged_count(&self) -> usize {
        self.known.lock().pages.len()
    }

    /// Returns the first damaged pages, each with the checksum that it must have.
    #[must_use]
    pub fn damaged_pages(&self, max_count: usize) -> Vec<(Pgno, Checksum)> {
        let damage = self.known.lock();
        let pages = damage.pages.iter().take(max_count);
        pages.map(|(pgno, page)| (*pgno, page.logged)).collect()
    }

    pub(super) fn is_page_damaged(&self, pgno: Pgno) -> bool {
        self.known.lock().pages.contains_key(&pgno)
    }

    /// Lists pages as damaged. Each comes with the checksum of its bytes in the file.
    pub(super) fn note_damage(
        &self,
        inner: &Content,
        pages: impl IntoIterator<Item = (Pgno, Checksum)>,
    ) {
        let mut damage = self.known.lock();
        let mut new = Vec::new();
        for (pgno, found) in pages {
            if let Some(logged) = inner.checksums.get(pgno)
                && (damage.pages.insert(pgno, Damaged { logged, found })).is_none()
            {
                new.push(pgno);
            }
        }
        let Some(first) = new.first() else { return };
        let has_others =
            !self.files.node.is_primary() || self.files.node.history.seen_ms().is_some();
        damage.awaited_until = has_others.then(|| Instant::now() + OPEN_WAIT);
        damage.is_log_searched = false;
        drop(damage);
        let count = &self.status.activity.damaged_count;
        count.fetch_add(new.len() as u64, Ordering::Relaxed);
        tracing::error!(
            db = %self.files.name, path = %self.files.paths.main.display(), pages = new.len(), %first,
            "pages are damaged on this disk: they are not replicated, and are restored from the \
             log or from another node; check the disk"
        );
        self.files.node.hooks.observations.note(What::Trouble {
            topic: Topic::Pages(self.files.name.to_string()),
            why: format!("{} page(s) differ from their last commit", new.len()),
            remedy: "check the disk, and see docs/operate/damaged-disks.md".to_owned(),
            stops_writes: false,
        });
        self.files.node.hooks.repairs.wake.notify_one();
    }

    /// Gives each damaged page in `actual` its logged checksum, so that it counts as unchanged.
    pub(super) fn overlook_damage(&self, inner: &Content, actual: &mut PageChecksums) {
        for (pgno, page) in &self.known.lock().pages {
            if actual.get(*pgno) == Some(page.found)
                && inner.checksums.get(*pgno) == Some(page.logged)
            {
                actual.set(*pgno, page.logged);
            }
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
            let damage = self.known.lock();
            let is_early = (damage.awaited_until).is_some_and(|until| Instant::now() < until);
            is_early && !damage.pages.is_empty()
        };
        while is_awaited() {
            #[expect(clippy::disallowed_methods, reason = "this state has no signal")]
            std::thread::sleep(POLL);
        }
        let path = &self.files.paths.main;
        match self.is_page_damaged(Pgno::ONE) && !litefs_base::files::is_database(path) {
            true => Err(DbError::DamagedHeader { path: path.clone() }),
            false => Ok(()),
        }
    }

    /// Returns the checksums and the WAL cursor of a file with an unreadable header, if its pages
    /// match the log. Such a file is encrypted.
    pub(super) fn is_as_logged(
        &self,
        inner: &Content,
        on_lost_header: impl FnOnce(&mut PageChecksums),
    ) -> Result<Option<(PageChecksums, Option<WalCursor>)>, DbError> {
        let Some(view) = View::open_as(&self.files.paths, true, inner.page_size)? else {
            return Ok(None);
        };
        let mut sums = view.checksums()?;
        self.overlook_damage(inner, &mut sums);
        if !view.has_header_in_file {
            on_lost_header(&mut sums);
        }
        let is_same =
            sums.total() == inner.pos.post_apply_checksum && sums.page_count() == inner.page_count;
        Ok(is_same.then(|| (sums, cursor_of(&view))))
    }

    /// Lists pages of `actual` as damaged.
    pub(super) fn note_differing(
        &self,
        inner: &Content,
        actual: &PageChecksums,
        pages: &BTreeSet<Pgno>,
    ) {
        let found = pages.iter().filter_map(|p| Some((*p, actual.get(*p)?)));
        self.note_damage(inner, found);
    }
}
