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
//! | `saved_state` | saves and restores the position and the page checksums |
//! | `plan` | chooses the steps |
//! | `rollback` | rolls a hot journal back |
//! | `primary`, `replica` | compare the files with the log |
//! | `unexplained` | tells damage from commits that the log lost |
//! | `heal` | restores pages from the log |
//! | `adopted` | starts the log of a history that began in another program |

pub(super) mod adopted;
mod heal;
mod plan;
mod primary;
mod replica;
pub(super) mod rollback;
mod saved_state;
mod unexplained;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::log::{Finding, Log};
use super::recovery::rollback::Rollback;
use super::{Attention, Db, DbError, DbPaths, Inner, NodeContext, Trust, steps};
use crate::base::DbName;
use crate::db::files::DbFiles;
use crate::db::files::markers::{Marker, SeenMarkers};
use crate::db::state::FileState;
use plan::{LogHealth, Role, Step};
use saved_state::Restored;

impl Db {
    /// Opens a database, and recovers it.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn open(
        node: Arc<NodeContext>,
        name: DbName,
        meta: PathBuf,
        trust: Trust,
    ) -> Result<Db, DbError> {
        let paths = Arc::new(DbPaths::new(
            &node.dirs.files,
            &node.dirs.mount,
            meta,
            name.as_str().as_ref(),
        ));
        let seen_markers = Arc::new(SeenMarkers::in_dir(&paths.meta));
        let files = DbFiles {
            name,
            paths,
            node,
            seen_markers,
        };
        files.refuse_special_files()?;
        let (log, health) = open_log(&files, trust)?;
        let db = Db::new(files, log);
        db.recover(trust, health)?;
        Ok(db)
    }

    fn recover(&self, trust: Trust, log: LogHealth) -> Result<(), DbError> {
        let mut inner = self.lock();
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
        if let Err(error) = self.mend_from_log() {
            let error = crate::base::chain(&error);
            tracing::warn!(db = %self.name, error, "cannot heal damaged pages, will try again");
        }
        Ok(())
    }

    /// Returns whether the start need not sync this database, because it syncs the whole volume.
    /// Recovery removes a WAL or the marker of a repair earlier, so these need their own syncs.
    pub(in crate::db) fn leaves_sync_to_volume(&self) -> bool {
        self.node.role.syncs_volume.load(Ordering::Acquire)
            && self.log.end().is_some_and(|end| end.commit > 0)
            && !self.files.is_marked(Marker::Healing)
            && !self.paths.wal.exists()
    }

    /// Learns that the start has synced the whole volume. Nothing has written since that began.
    pub(crate) fn volume_synced(&self) {
        let mut inner = self.lock();
        self.log.volume_synced();
        (self.attention).store(Attention::Stirred as u8, Ordering::Release);
        if inner.as_read_only().is_some() {
            inner.read_only().synced = Some(inner.pos);
        }
    }

    /// Syncs log and files, in place of a sync of the volume that has failed.
    pub(crate) fn sync_alone(&self) -> Result<(), DbError> {
        self.sync_log().and_then(|()| self.files.sync())
    }

    fn inspect(&self, trust: Trust, restored: &Restored) -> plan::Found {
        plan::Found {
            trust,
            role: match self.is_writable() {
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
            is_diverged_saved: self.is_diverged_saved(),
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
                self.clean_diverged()?;
                if !keeps_marker {
                    self.unmark_diverged_saved()?;
                }
            }
            Step::FinishCommit => self.finish_commit()?,
            Step::RollBack => *journal = self.roll_back_journal()?,
            Step::LeaveToCapture => inner.stamp = None,
            Step::ComparePrimary {
                trust,
                is_log_right,
            } => self.recover_primary(inner, trust, restored, is_log_right, *journal)?,
            Step::SyncFiles => self.files.sync()?,
            Step::KeepChangedFile => self.keep_changed_by_hand(inner, restored.end_stamp)?,
            Step::CompareReplica { is_trusted } => self.recover_replica(inner, is_trusted)?,
            Step::EndHealing => self.files.end_healing()?,
            Step::EndLoan => self.files.sync_and_unmark(Marker::Lent)?,
            Step::Publish => self.publish_recovered(inner),
            Step::MoveFilesAside => self.keep_aside_strangers()?,
        }
        Ok(())
    }

    fn publish_recovered(&self, inner: &mut Inner) {
        let cursor = inner.cursor;
        if let Ok(writable) = inner.writable() {
            writable.wal.round_end = cursor;
        }
        self.publish(inner, self.log.end().map_or(0, |end| end.timestamp_ms));
        if let Some(unconfirmed) = inner.unconfirmed_pos() {
            let _ = self
                .unconfirmed_at_start
                .set((std::time::Instant::now(), unconfirmed));
        }
    }
}

/// Opens the log, and reports what is wrong with it.
fn open_log(files: &DbFiles, trust: Trust) -> Result<(Log, LogHealth), DbError> {
    let DbFiles {
        name, paths, node, ..
    } = files;
    node.disk
        .create_dir_all(steps::FILES_CREATE, &paths.meta)
        .map_err(DbError::io("create directory", &paths.meta))?;
    let (log, opened) =
        Log::open(node.disk.clone(), &paths.meta, node.log_options).map_err(|source| {
            DbError::Log {
                db: name.to_string(),
                source,
            }
        })?;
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
fn was_at_the_end(path: &std::path::Path, kept: &std::path::Path, end: Option<ltx::Txid>) -> bool {
    let name = |path: &std::path::Path| path.file_name()?.to_str().map(str::to_owned);
    let is_tail = name(kept).is_some_and(|name| name.contains(".tail-"));
    let first = name(path).and_then(|name| name.split(['.', '-']).next()?.parse().ok());
    is_tail || first.is_some_and(|first: ltx::Txid| Some(first) > end)
}
