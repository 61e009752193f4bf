//! Makes the files of a replica agree with its log. The primary sends what the log cannot restore.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ltx::Pos;

use crate::db::diverged::{self, Reason};
use crate::db::files::overwrite;
use crate::db::files::view::View;
use crate::db::page_checksums::PageChecksums;
use crate::db::{Db, DbError, Inner, Stamp, steps};

/// How long after the start an open waits for pages from the primary.
const RESTORE_WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(2);

impl Db {
    /// Keeps a copy of a file that replaced a replica's database while litefs was stopped.
    pub(super) fn keep_changed_by_hand(
        &self,
        inner: &Inner,
        end_stamp: Option<Stamp>,
    ) -> Result<(), DbError> {
        if inner.page_count == 0 {
            return Ok(());
        }
        let Ok(main) = File::open(&self.paths.main) else {
            return Ok(());
        };
        let is_as_left = Stamp::of_descriptor(&main).ok() == end_stamp;
        match is_as_left || self.has_captured_first_page(inner, &main) {
            true => Ok(()),
            false => self.files.keep_copy_of_files(),
        }
    }

    pub(super) fn recover_replica(
        &self,
        inner: &mut Inner,
        is_trusted: bool,
    ) -> Result<(), DbError> {
        if self.log.end().is_none() && inner.pos == Pos::ZERO {
            return Ok(()); // local files with its names are moved aside when the database arrives
        }
        if self.leaves_sync_to_volume() {
            self.files.remove_wal(steps::FOLD_REMOVE)?;
        } else if inner.page_count > 0 || self.paths.wal.exists() {
            self.fold_wal_into_file(inner)?;
        }
        inner.cursor = None;
        let stamp = self.files.stamp();
        if is_trusted && stamp.is_some() && stamp == inner.stamp {
            return Ok(());
        }
        let view = View::open(&self.paths, false)?;
        let Some(view) = view else {
            if inner.page_count == 0 {
                return Ok(());
            }
            if let Some((sums, _)) = self.is_as_logged(inner)? {
                inner.checksums = sums;
                return Ok(());
            }
            if !overwrite::may_be_database_at(&self.paths.main) {
                self.files.move_files_aside()?;
            }
            if !self.heal_from_log(inner, &PageChecksums::new(inner.checksums.page_size()))? {
                // Programs would take what is left for an ordinary file.
                self.files.move_files_aside()?;
                self.forget_pages(inner);
            }
            return Ok(());
        };
        let page_count = if inner.page_size == Some(view.page_size) {
            inner.page_count
        } else {
            view.page_count
        };
        let actual = view
            .checksums()
            .map_err(DbError::io("read", &self.paths.main))?;
        if actual.total() == inner.pos.post_apply_checksum && actual.page_count() == page_count {
            inner.checksums = actual;
            return Ok(());
        }
        if self.was_shown(inner, &actual) {
            return Ok(());
        }
        let page_size = view.page_size;
        drop(view);
        let was_primary = self.node.role.was_primary.load(Ordering::Acquire);
        if was_primary && !self.is_diverged_saved() {
            // This former primary has pages that its log lacks.
            let last = Pos {
                post_apply_checksum: actual.total(),
                ..inner.pos
            };
            self.save_diverged(&diverged::Divergence {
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
        if self.give_up_hiding(inner) && self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        inner.page_size = Some(page_size);
        inner.page_count = actual.page_count();
        inner.pos.post_apply_checksum = actual.total();
        inner.checksums = actual;
        if !was_primary {
            // SQLite kept a primary's files whole. A replica's may have half of a transaction.
            let _ = self.unrestored_at_start.set((Instant::now(), inner.pos));
        }
        tracing::warn!(db = %self.name, pos = %inner.pos, "database does not match the log; the primary will send the pages that differ");
        Ok(())
    }

    /// Fails while the files lack pages that only the primary has. Shortly after the start it waits
    /// for them.
    pub(in crate::db) fn wait_until_restored(&self) -> Result<(), DbError> {
        let Some((since, unrestored)) = self.unrestored_at_start.get() else {
            return Ok(());
        };
        while self.pos() == *unrestored && !self.is_writable() {
            if since.elapsed() >= RESTORE_WAIT {
                return Err(DbError::BehindLog {
                    why: "they were lost on this disk, and come from the primary; make sure that \
                          this node can reach it"
                        .into(),
                    path: self.paths.main.clone(),
                });
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}
