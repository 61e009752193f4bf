//! Recovers a database when the daemon starts, before the mount, from any state.
//!
//! ```text
//! open the log, restore the saved state ─▶ inspect ─▶ plan (pure) ─▶ run each step
//! ```
//!
//! - The page cache survived (a clean stop, or only the daemon died): trust log and checksums;
//!   capture the WAL's tail.
//! - Power was lost, so pages, WAL and log may each be older or newer: read and compare every page.
//! - The files are older than the log, or have damaged pages: restore those pages from the log.
//! - On the primary, pages differ that SQLite cannot have written: list them as damaged. Other
//!   nodes send those that the log lacks.
//! - On the primary, the files are newer: capture the state that SQLite shows as one transaction.
//! - On a replica, the log lacks pages that differ: report the state; the primary sends a delta
//!   snapshot.
//! - A marker shows that restoring was interrupted: restore again.
//! - A hot journal: roll it back, as SQLite would at its next open. If the log has its transaction,
//!   restore that from the log, unless its super-journal is marked `Undo`.
//! - A hot journal whose super-journal is gone or marked `Keep`: only remove it.
//! - The node died as a replica and is now the primary: restore from the log, which a replica
//!   writes first.
//! - The file was changed after a clean stop: capture it as one transaction.
//! - The end of the log is damaged: continue from the page checksums, or skip TXIDs; then as above.
//!
//! Recovery never stops the node from starting. A database that cannot be opened fails alone.
//!
//! | module | job |
//! |---|---|
//! | `saved_state` | restores the position and the page checksums |
//! | `plan` | chooses the steps |
//! | `install` | finishes the installation of a snapshot |
//! | `primary`, `replica` | compare the files with the log |
//! | `unexplained` | tells damage from commits that the log lost |
//! | `heal` | restores pages from the log |

mod heal;
mod install;
mod plan;
mod primary;
mod replica;
mod saved_state;
mod unexplained;

use std::sync::atomic::Ordering;

use self::plan::{LogHealth, Role, Step};
use self::saved_state::Restored;
use crate::files::content::FileState;
use crate::files::rollback::Rollback;
use crate::log::{Finding, Log};
use crate::{
    Busy, Damage, DbError, DbFiles, DbPaths, History, Inner, Marker, NodeContext, Primary, Repair,
    Replica, State, Status, steps,
};
use litefs_base::DbName;

/// Makes the files and the log of one database consistent at startup.
pub(super) struct Recovery<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) history: &'a History,
    pub(super) status: &'a Status,
    pub(super) damage: &'a Damage,
    pub(super) state: &'a State,
    pub(super) primary: Primary<'a>,
    pub(super) replica: Replica<'a>,
    pub(super) repair: Repair<'a>,
}

impl Recovery<'_> {
    pub(super) fn recover(&self, trust: Trust, log: LogHealth) -> Result<(), DbError> {
        let mut inner = self.state.lock();
        let restored = self.restore_state(&mut inner, trust, log)?;
        let found = self.inspect(trust, &restored);
        if found.is_replaced {
            inner.file = FileState::Replaced;
        }
        let mut journal = Rollback::None;
        plan::plan(&found)
            .into_iter()
            .try_for_each(|step| self.run(&mut inner, step, &restored, &mut journal))?;
        drop(inner);
        if let Err(error) = self.repair.mend_from_log() {
            let error = litefs_base::chain(&error);
            tracing::warn!(db = %self.name, error, "cannot heal damaged pages, will try again");
        }
        Ok(())
    }

    fn inspect(&self, trust: Trust, restored: &Restored) -> plan::Found {
        plan::Found {
            trust,
            role: match self.status.is_writable() {
                true if self.node.role.was_replica.load(Ordering::Acquire) => Role::NewPrimary,
                true => Role::Primary,
                false => Role::Replica,
            },
            log: restored.log,
            is_log_empty: self.log.end().is_none(),
            has_checksums: restored.has_checksums,
            is_healing: self.files.is_marked(Marker::Healing),
            is_lent: self.files.is_marked(Marker::Lent),
            is_replaced: self.files.is_marked(Marker::Replaced),
            is_installing: self.files.is_marked(Marker::Installing),
            is_diverged_saved: self.history.diverged().is_diverged_saved(),
        }
    }

    /// Runs one step. `journal` carries the result of the rollback to the comparison.
    fn run(
        &self,
        inner: &mut Inner,
        step: Step,
        restored: &Restored,
        journal: &mut Rollback,
    ) -> Result<(), DbError> {
        match step {
            Step::SkipTxids if restored.is_log_continued => {}
            Step::SkipTxids => self.skip_txids(inner)?,
            Step::FinishSnapshot => self.finish_installing(inner)?,
            Step::CleanDiverged { keeps_marker } => {
                self.history.diverged().clean_diverged()?;
                if !keeps_marker {
                    self.history.diverged().unmark_diverged_saved()?;
                }
            }
            Step::FinishCommit => self.files.finish_commit()?,
            Step::RollBack => *journal = self.files.roll_back_journal(self.log)?,
            Step::LeaveToCapture => inner.stamp = None,
            Step::ComparePrimary {
                trust,
                is_log_right,
            } => {
                let inner = inner.writable()?;
                self.recover_primary(inner, trust, restored, is_log_right, *journal)?;
                self.primary.forget_kept_journal(inner)?;
            }
            Step::SyncFiles => self.files.sync()?,
            Step::KeepChangedFile => self.keep_changed_by_hand(inner, restored.end_stamp)?,
            Step::CompareReplica { is_trusted } => {
                let inner = inner
                    .read_only()
                    .ok_or_else(|| self.files.busy(Busy::Writing))?;
                self.recover_replica(inner, is_trusted)?;
            }
            Step::EndHealing => self.files.end_healing()?,
            Step::EndLoan => self.files.sync_and_unmark(Marker::Lent)?,
            Step::Publish => self.publish_recovered(inner),
            Step::MoveFilesAside => self.replica.keep_aside_strangers()?,
        }
        Ok(())
    }

    fn publish_recovered(&self, inner: &mut Inner) {
        if let Ok(inner) = inner.writable() {
            inner.end_round_at_cursor();
        }
        self.status.publish(
            self.log,
            inner,
            inner.hidden_pos(),
            self.log.end().map_or(0, |end| end.timestamp_ms),
        );
        if let Some(hidden) = inner.hidden_pos() {
            let _ = self
                .replica
                .reader_state
                .hidden_at_start
                .set((std::time::Instant::now(), hidden));
        }
    }
}

/// Opens the log, and reports what is wrong with it.
pub(super) fn open_log(files: &DbFiles, trust: Trust) -> Result<(Log, LogHealth), DbError> {
    let DbFiles {
        name, paths, node, ..
    } = files;
    node.disk
        .create_dir_all(steps::FILES_CREATE, &paths.meta)
        .map_err(DbError::io("create directory", &paths.meta))?;
    let (log, opened) = Log::open(node.disk.clone(), &paths.meta, node.log_options)
        .map_err(DbError::of_log(name))?;
    let mut health = LogHealth::Whole;
    for finding in &opened.findings {
        match finding {
            Finding::TornTail { .. } => {
                tracing::info!(db = %name, ?finding, "log ended in the middle of a write")
            }
            Finding::Damaged { .. } | Finding::Unreachable { .. } if trust == Trust::Nothing => {
                // Pages that were not synced reach the disk in any order.
                health = LogHealth::DamagedByPowerCut;
                tracing::warn!(db = %name, ?finding, "power was lost and the log is damaged; the damaged files are kept aside, and all pages are compared");
            }
            Finding::Damaged { path, kept, .. } | Finding::Unreachable { path, kept } => {
                let is_end_lost = was_at_the_end(path, kept, opened.end.map(|end| end.max_txid));
                health = health.max(if is_end_lost {
                    LogHealth::EndLost
                } else {
                    LogHealth::Damaged
                });
                tracing::error!(
                    db = %name, path = %path.display(), kept = %kept.display(), ?finding,
                    "log is damaged: all pages are compared, and replicas get a snapshot if \
                     they need one; the damaged files are kept aside, remove them once you do \
                     not need them"
                );
            }
            _ => tracing::debug!(db = %name, ?finding, "log"),
        }
    }
    Ok((log, health))
}

/// Returns whether a damaged log file had transactions after the log's current end.
fn was_at_the_end(
    path: &std::path::Path,
    kept: &std::path::Path,
    end: Option<litefs_ltx::Txid>,
) -> bool {
    let name = |path: &std::path::Path| path.file_name()?.to_str().map(str::to_owned);
    let is_tail = name(kept).is_some_and(|name| name.contains(".tail-"));
    let first = name(path).and_then(|name| name.split(['.', '-']).next()?.parse().ok());
    is_tail || first.is_some_and(|first: litefs_ltx::Txid| Some(first) > end)
}

/// How far recovery trusts the files that the last run left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// Power may have been lost: files, WAL and log may each be older than the others.
    Nothing,
    /// Only the daemon died, but the files may lack writes that were in the kernel's cache of the
    /// mount. The log and the journals have every write.
    LogAndJournals,
    /// Only the daemon died. The files have every write.
    PageCache,
    /// The last run synced everything, and no database was open. Any later change was made by hand.
    CleanEnd,
    /// The node is running, and a program may be writing the new database. The caller captures it
    /// between two transactions.
    Running,
}

impl Trust {
    /// Returns whether the database file and its WAL have every write of the last run.
    fn covers_files(self) -> bool {
        !matches!(self, Trust::Nothing | Trust::LogAndJournals)
    }
}
