//! Makes the files of a replica agree with its log. The primary sends what the log cannot restore.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Instant;

use litefs_ltx::{Pgno, Pos};

use crate::diverged_entry::Reason;
use crate::files::overwrite;
use crate::{Content, DbError, PageChecksums, ReadOnly, Recovery, Stamp, View, diverged, steps};

impl Recovery<'_> {
    /// Keeps a copy of a file that replaced a replica's database while litefs was stopped.
    pub(super) fn keep_changed_by_hand(
        &self,
        inner: &Content,
        end_stamp: Option<Stamp>,
    ) -> Result<(), DbError> {
        if inner.page_count == 0 {
            return Ok(());
        }
        let Ok(main) = File::open(&self.paths.main) else {
            return Ok(());
        };
        let is_as_left = Stamp::of_descriptor(&main).ok() == end_stamp;
        match is_as_left || self.files.has_captured_first_page(inner, &main) {
            true => Ok(()),
            false => self.files.keep_copy_of_files(),
        }
    }

    pub(super) fn recover_replica(
        &self,
        inner: &mut ReadOnly,
        is_trusted: bool,
    ) -> Result<(), DbError> {
        if self.log.end().is_none() && inner.pos == Pos::ZERO {
            return Ok(()); // local files with its names are moved aside when the database arrives
        }
        if self.history.leaves_sync_to_volume() {
            self.files.remove_wal(steps::FOLD_REMOVE)?;
        } else if inner.page_count > 0 || self.paths.wal.exists() {
            self.files
                .fold_wal_into_file(inner, self.damage.is_page_damaged(Pgno::ONE))?;
        }
        inner.cursor = None;
        let stamp = self.files.stamp();
        if is_trusted && stamp.is_some() && stamp == inner.stamp {
            return Ok(());
        }
        let view = View::open(self.paths, false)?;
        let Some(view) = view else {
            if inner.page_count == 0 {
                return match inner.hidden {
                    // The log has kept only the first commit, and the file was never synced.
                    Some(_) => self.files.move_files_aside(),
                    None => Ok(()),
                };
            }
            if let Some((sums, _)) = self.damage.is_as_logged(inner, |_| {})? {
                inner.checksums = sums;
                return Ok(());
            }
            if !overwrite::may_be_database_at(&self.paths.main) {
                self.files.move_files_aside()?;
            }
            let nothing = PageChecksums::new(inner.checksums.page_size());
            if !self.heal_from_log(inner, &nothing)? {
                // Programs would take what is left for an ordinary file.
                self.files.move_files_aside()?;
                inner.hidden = None;
                inner.forget_pages();
                self.status.publish_again(self.log, inner, None);
            }
            return Ok(());
        };
        let page_count = if inner.page_size == Some(view.page_size) {
            inner.page_count
        } else {
            view.page_count
        };
        let actual = view.checksums()?;
        if actual.total() == inner.pos.post_apply_checksum && actual.page_count() == page_count {
            inner.checksums = actual;
            return Ok(());
        }
        if self.replica.was_shown(inner, &actual) {
            return Ok(());
        }
        let page_size = view.page_size;
        drop(view);
        let was_primary = self.node.role.was_primary.load(Ordering::Acquire);
        if was_primary && !self.history.diverged().is_diverged_saved() {
            // This former primary has pages that its log lacks.
            let last = Pos {
                post_apply_checksum: actual.total(),
                ..inner.pos
            };
            self.history
                .diverged()
                .save_diverged(&diverged::Divergence {
                    reason: Reason::NotInLog,
                    last,
                    fork: Some(inner.pos),
                    winner: None,
                    note: None,
                })?;
        }
        if self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        if self.replica.give_up_hiding(inner) && self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        inner.page_size = Some(page_size);
        inner.page_count = actual.page_count();
        inner.pos.post_apply_checksum = actual.total();
        inner.checksums = actual;
        if !was_primary {
            // SQLite kept a primary's files whole. A replica's may have half of a transaction.
            let _ = self
                .replica
                .reader_state
                .unrestored_at_start
                .set((Instant::now(), inner.pos));
        }
        tracing::warn!(db = %self.name, pos = %inner.pos, "database does not match the log; the primary will send the pages that differ");
        Ok(())
    }
}
