//! Keeps a row and its file together if a failover loses the first of their two steps.
//!
//! The program outlives the failover, and takes the second step on the new primary (INV-FILES-6):
//!
//! | lost | second step | what litefs does |
//! |---|---|---|
//! | the `DELETE` | the removal of the file | refuses the removal, and places the file again |
//! | the new file | the `INSERT` | stores the file again, and borrows no database until then |
//!
//! A lost change of an older file stays lost. Its row is usually lost with it, and another node may
//! have removed the file since.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_ltx::Txid;

use crate::Files;
use crate::entry::{Entry, Needs};
use crate::error::{Error, Result};
use crate::state::Unstored;
use crate::table::Cursor;
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;

/// A removal that begins so soon after a loss of commits may follow a lost `DELETE`. It also waits
/// so long to learn of such a loss.
const REMOVAL_GAP: Duration = Duration::from_secs(5);
/// A program may take so long from the close of a file to its row.
pub(crate) const ROW_GAP: Duration = Duration::from_secs(60);
const MAX_RECENT_COUNT: usize = 4096;

/// A new name that this node has stored, and that no majority is known to have.
#[derive(Debug)]
struct Recent {
    path: PathBuf,
    epoch: u64,
    txid: Txid,
    change: Cursor,
    at: Instant,
}

/// This node's recent new files, and its last loss of rows.
#[derive(Debug, Default)]
pub(crate) struct Halves {
    /// When a failover has last taken commits of another database, also by the wall clock.
    rows_lost_at: Option<(Instant, i64)>,
    /// Oldest first.
    recent: VecDeque<Recent>,
    /// The lost files that it stores again, each with the time of its first store.
    again: BTreeMap<PathBuf, Instant>,
}

impl Halves {
    /// Returns whether a lost file has been on its way for a moment only.
    pub(crate) fn is_on_its_way(&self, path: &Path, unstored: &Unstored) -> bool {
        self.again.contains_key(path) && unstored.since.elapsed() < REMOVAL_GAP * 2
    }

    /// Keeps a file from being stored again that a program wanted to remove, such as its lock.
    pub(crate) fn forget(&mut self, path: &Path) {
        self.recent.retain(|it| it.path != path);
    }

    /// The same for all files since a moment.
    pub(crate) fn forget_since(&mut self, began: Instant) {
        self.recent.retain(|it| it.at < began);
    }

    pub(crate) fn note_lost_rows(&mut self) {
        self.rows_lost_at = Some((Instant::now(), wall_ms()));
    }
}

fn is_recent(at: Instant) -> bool {
    at.elapsed() <= ROW_GAP
}

/// Returns whether a removal may be the second step after a lost `DELETE`.
///
/// If a node finds the loss before it starts its programs, they have not taken the first step. Some
/// remove files as they start, as Gitea does with its hooks. A later restart of the programs does
/// not count, because programs outside `exec` run on through it.
fn may_follow_loss(lost_at: Instant, programs_started_at: Option<Instant>, began: Instant) -> bool {
    let is_by_new_program = programs_started_at.is_some_and(|at| lost_at < at && at <= began);
    began <= lost_at + REMOVAL_GAP && !is_by_new_program
}

impl Files {
    /// Returns the epoch of the primary whose table this node has.
    pub(crate) fn epoch(&self) -> u64 {
        let upstream = || self.store.files_db()?.history().upstream_epoch();
        match self.node.is_primary() {
            true => self.node.epoch(),
            false => upstream().unwrap_or(0),
        }
    }

    /// Fails unless the commits before the removal of a file have survived. This node may write
    /// the table.
    pub(crate) fn check_rows_survive(
        &self,
        needs: &Needs,
        had: &Entry,
        began: Instant,
    ) -> Result<()> {
        let dbs = needs.iter().filter_map(|(name, _)| self.store.get(name));
        for db in dbs.filter(|_| !self.node.is_primary()) {
            let age = Duration::from_millis(wall_ms().abs_diff(db.published().timestamp_ms));
            // The primary never compares a database that only this node has.
            match db.history().upstream_epoch() == Some(self.epoch()) {
                true if !db.replica().check_descent() => {}
                false if age > began.elapsed() + ROW_GAP => {}
                false if began.elapsed() < REMOVAL_GAP => return Err(Error::Undecided),
                _ => return Err(Error::RowsLost),
            }
        }
        let programs_started_at = self.node.gates().programs_started_at();
        let follows = |(at, ms): (Instant, i64)| {
            // No lost row names a later file, such as a program's lock.
            let is_older = had.attributes.mtime_ns / 1_000_000 <= ms;
            is_older && may_follow_loss(at, programs_started_at, began)
        };
        match self
            .state
            .lock()
            .own
            .halves
            .rows_lost_at
            .is_some_and(follows)
        {
            true => Err(Error::RowsLost),
            false => Ok(()),
        }
    }

    /// Notes that the last change of this node has made a file under a name that the table lacked.
    pub(crate) fn note_stored(&self, path: &Path, txid: Txid) {
        if self.store.admission.stream_ends().is_some() {
            return; // a failover ends the migration, so no row follows
        }
        let confirmed = (self.store.files_db()).and_then(|db| db.gate().confirmed());
        let mut state = self.state.lock();
        let (change, epoch) = (state.own.change, state.own.epoch);
        let Halves { recent, again, .. } = &mut state.own.halves;
        again.remove(path);
        let is_over =
            |it: &Recent| it.epoch == epoch && Some(it.txid) <= confirmed || !is_recent(it.at);
        while recent.front().is_some_and(is_over) || recent.len() >= MAX_RECENT_COUNT {
            recent.pop_front();
        }
        recent.push_back(Recent {
            path: path.to_owned(),
            epoch,
            txid,
            change,
            at: Instant::now(),
        });
    }

    /// Has a file stored again that the table lacks, if a failover has lost it and its row may
    /// still come. Returns whether it does so.
    pub(crate) fn store_again(&self, path: &Path) -> Result<bool> {
        let (epoch, state) = (self.epoch(), self.state.lock());
        // Within an epoch, only a restore takes a change back.
        let found = (state.own.halves.recent.iter().rfind(|it| it.path == path))
            .filter(|it| it.epoch < epoch && is_recent(it.at))
            .map(|it| (it.change, it.at));
        drop(state);
        // A candidate may get the role back, and then take the row or keep it.
        let Some((change, at)) = found.filter(|_| self.node.keeps_writers()) else {
            return Ok(false);
        };
        let may_be_removed = self.read(|table| {
            let text = "SELECT no FROM changes WHERE path = ? LIMIT 1";
            Ok(table.has_change(change)?
                || change.no < table.change_range()?.0
                || table.int(text, [path.into()])?.is_some())
        })?;
        if may_be_removed {
            return Ok(false); // by another node
        }
        self.local.note(path, None)?;
        if is_news("store a file again", "") {
            tracing::warn!(file = %path.display(), "a change of the primary has lost new files of this node, which stores them again");
        }
        self.state
            .lock()
            .own
            .halves
            .again
            .insert(path.to_owned(), at);
        self.leave_to_maintenance(
            &[path],
            "a change of the primary has lost it: wait until this node has stored it again",
        );
        Ok(true)
    }

    /// Returns whether the primary of an epoch may lack a file that a program here has just closed.
    pub(crate) fn may_be_lacking(&self, epoch: u64) -> bool {
        let Some(db) = self.store.files_db() else {
            return false;
        };
        // In this order: each step begins before the one before it ends.
        let is_known =
            db.history().upstream_epoch() == Some(epoch) && !db.replica().check_descent();
        let mut state = self.state.lock();
        let is_known = is_known && state.placed != Txid::ZERO && !state.own.has_parted;
        let mut again = std::mem::take(&mut state.own.halves.again);
        again.retain(|path, at| is_recent(*at) && state.is_unstored(path));
        state.own.halves.again = again;
        let is_in_doubt = |it: &Recent| it.epoch < epoch && is_recent(it.at);
        !state.own.halves.again.is_empty()
            || !is_known && state.own.halves.recent.iter().any(is_in_doubt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_follows_a_loss_until_the_gap_ends_or_the_programs_start() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        for (started, began, follows) in [
            (None, 9, true),
            (None, 15, true),
            (None, 16, false),
            (Some(1), 12, true),
            (Some(11), 12, false),
            // A program outside `exec` began it, and it has waited for the primary since.
            (Some(11), 9, true),
        ] {
            let found = may_follow_loss(at(10), started.map(at), at(began));
            assert_eq!(found, follows, "{started:?}, {began}");
        }
    }
}
