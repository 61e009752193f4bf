//! Keeps a row and its file together if a failover loses the first of their two steps.
//!
//! The program outlives the failover, and takes the second step on the new primary (INV-FILES-6):
//!
//! | lost | second step | what litefs does |
//! |---|---|---|
//! | the `DELETE` | the removal of the file | refuses the removal, and places the file again |
//! | the new file | the `INSERT` | stores the file again, and borrows no database until then |

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ltx::Txid;

use crate::Files;
use crate::entry::Needs;
use crate::error::{Error, Result};
use crate::table::Cursor;
use litefs_base::clock::wall_ms;
use litefs_db::Db;

/// A removal that begins so soon after a loss of commits may follow a lost `DELETE`.
const REMOVAL_GAP: Duration = Duration::from_secs(5);
/// A program may take so long from the close of a file to its row.
const ROW_GAP: Duration = Duration::from_secs(60);

/// A name that this node has stored, and that no majority is known to have.
#[derive(Debug)]
struct Unconfirmed {
    path: PathBuf,
    txid: Txid,
    change: Cursor,
    at: Instant,
}

/// What this node knows about first steps that may be lost.
#[derive(Debug, Default)]
pub(crate) struct Halves {
    /// When it has last given up commits of a database other than the hidden one.
    rows_lost_at: Option<Instant>,
    /// Oldest first.
    unconfirmed: VecDeque<Unconfirmed>,
    /// The lost files that it stores again, each with the time of its first store.
    again: BTreeMap<PathBuf, Instant>,
}

impl Halves {
    pub(crate) fn note_lost_rows(&mut self) {
        self.rows_lost_at = Some(Instant::now());
    }

    /// Forgets the names that were stored before the placer began to compare all.
    pub(crate) fn forget_before(&mut self, began: Instant) {
        self.unconfirmed.retain(|it| it.at >= began);
    }
}

/// Returns whether the primary of an epoch has told this node its history of a database.
fn is_compared(db: &Db, epoch: Option<u64>) -> bool {
    db.history().upstream_epoch() == epoch
}

impl Files {
    /// Fails unless the commits before a removal have survived. This node may write the table.
    pub(crate) fn check_rows_survive(&self, needs: &Needs, began: Instant) -> Result<()> {
        let node = &self.node;
        if !node.is_primary() && node.role.was_primary.load(Ordering::Acquire) {
            let epoch = (self.store.files_db()).and_then(|db| db.history().upstream_epoch());
            let age_ms = (began.elapsed() + ROW_GAP).as_millis();
            // The primary never compares a database that only this node has.
            let is_recent =
                |db: &Db| u128::from(wall_ms().abs_diff(db.published().timestamp_ms)) < age_ms;
            for db in needs.iter().filter_map(|(name, _)| self.store.get(name)) {
                match is_compared(&db, epoch) {
                    true if db.replica().check_descent() => return Err(Error::RowsLost),
                    false if is_recent(&db) => return Err(Error::Undecided),
                    _ => {}
                }
            }
        }
        let lost_at = self.state.lock().halves.rows_lost_at;
        match lost_at.is_some_and(|at| at + REMOVAL_GAP >= began) {
            true => Err(Error::RowsLost),
            false => Ok(()),
        }
    }

    /// Notes that the last change of this node has given a file its name.
    pub(crate) fn note_stored(&self, path: &Path, txid: Txid) {
        let confirmed = (self.store.files_db()).and_then(|db| db.gate().confirmed());
        let mut state = self.state.lock();
        // After a snapshot, what is confirmed may be of another history.
        let is_same_history = state.placed != Txid::ZERO;
        let change = state.own.change;
        let Halves {
            unconfirmed, again, ..
        } = &mut state.halves;
        again.remove(path);
        let Some(confirmed) = confirmed else {
            return; // the commit has waited for a majority, or nothing is promised
        };
        let is_over =
            |it: &Unconfirmed| is_same_history && it.txid <= confirmed || it.at.elapsed() > ROW_GAP;
        while unconfirmed.front().is_some_and(is_over) {
            unconfirmed.pop_front();
        }
        unconfirmed.push_back(Unconfirmed {
            path: path.to_owned(),
            txid,
            change,
            at: Instant::now(),
        });
    }

    /// Has a file stored again that the table lacks, if its row may still come. Returns whether it
    /// does so.
    pub(crate) fn store_again(&self, path: &Path) -> Result<bool> {
        let state = self.state.lock();
        let mut recent = (state.halves.unconfirmed.iter().rev())
            .filter(|it| path.starts_with(&it.path) && it.at.elapsed() <= ROW_GAP);
        let found = recent.next().map(|it| (it.change, it.at));
        drop(state);
        let Some((change, at)) = found.filter(|_| self.node.keeps_writers()) else {
            return Ok(false);
        };
        if self.read(|table| table.has_change(change))? {
            return Ok(false); // another node has removed it since
        }
        self.local.note(path, None)?;
        self.state.lock().halves.again.insert(path.to_owned(), at);
        self.leave_to_upkeep(&[path], "a change of the primary has lost it");
        Ok(true)
    }

    /// Returns whether the primary of an epoch may lack a file that a program here has just closed.
    pub(crate) fn may_be_lacking(&self, epoch: u64) -> bool {
        let Some(db) = self.store.files_db() else {
            return false;
        };
        // In this order: each step begins before the one before it ends.
        let is_known = is_compared(&db, Some(epoch)) && !db.replica().check_descent();
        let mut state = self.state.lock();
        let is_known = is_known && state.placed != Txid::ZERO;
        let is_recent = |at: &Instant| at.elapsed() <= ROW_GAP;
        let mut again = std::mem::take(&mut state.halves.again);
        again.retain(|path, at| is_recent(at) && state.is_unstored(path));
        state.halves.again = again;
        let last = state.halves.unconfirmed.back();
        !state.halves.again.is_empty() || !is_known && last.is_some_and(|it| is_recent(&it.at))
    }
}
