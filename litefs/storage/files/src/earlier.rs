//! Holds a call that the table has decided, until this node shows all earlier changes
//! (INV-FILES-11). Programs use such calls as locks, and reads under a lock are local.
//!
//! The call has no claim meanwhile, but the kernel holds its directory. So the placer does not wait
//! for the invalidator while a call waits here.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_ltx::Txid;

use crate::entry::Needs;
use crate::error::{Error, Result};
use crate::newest::Need;
use crate::record::Reading;
use crate::state::State;
use crate::table::Cursor;
use crate::writing::{CLOSE_PATIENCE, Writer};
use litefs_base::complaint::is_news;

/// How long a call waits for the rows of a removal. They may be waiting for the call's directory.
const ROW_PATIENCE: Duration = Duration::from_secs(3);

/// How far the placer has come, and what a call has to wait for.
#[derive(Debug, Default)]
pub(crate) struct Earlier {
    /// A position of the table that has all changes of other nodes before this node's last commit.
    pub(crate) foreign: Txid,
    /// The last change that the placer has followed.
    pub(crate) followed: Cursor,
    /// The names that the placer's last round has put off.
    pub(crate) busy: BTreeSet<PathBuf>,
    /// The removals that were waiting for their rows after that round (INV-FILES-3).
    pub(crate) removals: BTreeMap<PathBuf, Needs>,
    /// Those for which a call has waited in vain.
    overdue: BTreeMap<PathBuf, Needs>,
    /// The calls that wait.
    pub(crate) call_count: usize,
}

impl Writer<'_> {
    /// Returns once programs here see the changes that came before this node's last commit. It
    /// waits for a placer that fails only as long as `on_failure`.
    pub(crate) fn await_earlier(self, on_failure: Duration) -> Result<()> {
        let files = self.files;
        let end = files
            .store
            .files_db()
            .map_or(Txid::ZERO, |db| db.pos().txid);
        let mut state = files.state.lock();
        // A failover may have shortened the table's history.
        let txid = state.work.earlier.foreign.min(end);
        if state.placed < txid || !state.work.earlier.removals.is_empty() {
            state.work.earlier.call_count += 1;
            files.invalidator.notify_all();
            let is_placed = self.await_placer(&mut state, txid, on_failure);
            if is_placed {
                self.await_removals(&mut state);
            }
            state.work.earlier.call_count -= 1;
            is_placed.then_some(()).ok_or(Error::Behind)?;
        }
        let mut busy = state.work.earlier.busy.clone();
        // `status` names these, and one of them must not fail all calls.
        busy.retain(|path| !state.faults.unplaced.contains_key(path));
        drop(state);
        let mut behind = Vec::new();
        for path in busy {
            behind.extend(files.read(|table| files.behind(table, &path, Need::Contents))?);
        }
        files.catch_up(&behind)
    }

    fn await_placer(self, state: &mut Guard<'_>, txid: Txid, on_failure: Duration) -> bool {
        let began = Instant::now();
        while state.placed < txid && !state.is_stopping {
            let patience = match state.faults.failure {
                Some(_) => on_failure,
                None => CLOSE_PATIENCE,
            };
            if began.elapsed() >= patience {
                break;
            }
            self.files.progress.wait_until(state, began + patience);
        }
        state.placed >= txid
    }

    fn await_removals(self, state: &mut Guard<'_>) {
        let mut left = state.work.earlier.removals.clone();
        left.retain(|path, needs| state.work.earlier.overdue.get(path) != Some(needs));
        let is_any_left = |state: &mut State| {
            left.retain(|path, needs| state.work.earlier.removals.get(path) == Some(needs));
            !left.is_empty() && !state.is_stopping
        };
        (self.files.progress).wait_while_for(state, is_any_left, ROW_PATIENCE);
        if let Some(path) = left.keys().next() {
            state.work.earlier.overdue = state.work.earlier.removals.clone();
            if is_news("show a removal", "") {
                tracing::warn!(file = %path.display(), "a removal waits for its rows, so a program under a lock file may still find the file");
            }
        }
    }

    /// Removes the name that a call has made, so that the call can fail without an effect.
    pub(crate) fn unmake(self, path: &Path) -> Result<()> {
        let (files, _claim) = (self.files, self.files.claims.one(path));
        let (kernel, spot) = (
            files.kernel().ok_or(Error::Stopping)?,
            files.tree.existing(path)?,
        );
        let real = spot.look()?.filter(|_| !files.is_database(path));
        let is_dir = real.ok_or(Error::Changed)?.is_dir();
        kernel.replacing(path, || spot.remove(is_dir))?;
        if let Err(error) = self.record(path, Reading::Always, None) {
            files.failed(self, &[path], error);
        }
        Ok(())
    }
}

type Guard<'a> = parking_lot::MutexGuard<'a, State>;
