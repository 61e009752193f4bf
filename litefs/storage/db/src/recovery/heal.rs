//! Restores pages that the files of a database lost, from the log.

use litefs_ltx::{PageSize, Pgno};

use crate::history::merged::each_page;
use crate::{Content, DbError, Marker, PageChecksums, Recovery, Stamp, Writable, steps};

impl Recovery<'_> {
    /// Rebuilds a missing or unreadable file, if the log has all pages. Otherwise a missing file is
    /// recorded as dropped.
    pub(super) fn rebuild_from_log(&self, inner: &mut Writable) -> Result<(), DbError> {
        let is_there = std::fs::metadata(&self.paths.main).is_ok_and(|m| m.len() > 0);
        if is_there && let Some((sums, cursor)) = self.primary.read_encrypted(inner)? {
            (inner.checksums, inner.cursor, inner.stamp) = (sums, cursor, self.files.stamp());
            return self.primary.forget_replaced(inner);
        }
        if is_there && inner.file.is_replaced() {
            // The marker shows that a program replaced the file, so nothing was lost by accident.
            self.primary.drop_for_foreign_file(inner)?;
            return self.history.sync();
        }
        let nothing = PageChecksums::new(inner.page_size.unwrap_or(PageSize::DEFAULT));
        if self.heal_from_log(inner, &nothing)? {
            return Ok(());
        }
        if is_there {
            return Err(DbError::NotADatabase {
                path: self.paths.main.clone(),
            });
        }
        tracing::error!(db = %self.name, pos = %inner.pos, path = %self.paths.main.display(), "database file is gone, recorded as dropped");
        self.primary.commit_drop(inner)
    }

    /// Restores a file with fewer pages than its header says, if the log has the missing ones.
    /// Otherwise the file stays, and is not replicated until it is whole. Other nodes keep their
    /// state.
    pub(super) fn recover_part(
        &self,
        inner: &mut Writable,
        actual: &PageChecksums,
    ) -> Result<(), DbError> {
        if inner.page_count == 0 || self.heal_from_log(inner, actual)? {
            return Ok(());
        }
        let what = "it has fewer pages than its header says, like an interrupted copy, and the log does not have the missing ones: put a whole database in its place";
        if inner.checksums.total() != inner.pos.post_apply_checksum {
            return Err(DbError::Incomplete {
                what: format!("{what}, and start the node again"),
                path: self.paths.main.clone(),
            });
        }
        tracing::error!(db = %self.name, path = %self.paths.main.display(), pos = %inner.pos, "{what}; until then it is not replicated");
        self.primary.set_file_state(inner, inner.file.replaced())
    }

    /// Restores the pages that the files lost from the log. Returns whether the files match the log
    /// now.
    pub(super) fn heal_from_log(
        &self,
        inner: &mut Content,
        actual: &PageChecksums,
    ) -> Result<bool, DbError> {
        self.restore_from_log(inner, actual, false)
    }

    /// Restores the pages that the files lost, using the log. If the log lacks some of those pages,
    /// this writes only when `allows_gaps` is set. Returns whether it wrote.
    pub(super) fn restore_from_log(
        &self,
        inner: &mut Content,
        actual: &PageChecksums,
        allows_gaps: bool,
    ) -> Result<bool, DbError> {
        let Some(page_size) = inner.page_size else {
            return Ok(false);
        };
        if actual.page_size() != page_size {
            return Ok(false);
        }
        let Some(expected) = self.expected_pages(inner, page_size, actual)? else {
            return Ok(false);
        };
        let mut missing: std::collections::BTreeMap<Pgno, Option<Vec<u8>>> = expected
            .differing_pages(actual)
            .filter(|p| p.get() <= inner.page_count)
            .map(|p| (p, None))
            .collect();
        let mut left = missing.len();
        for record in self.log.newest_first() {
            if left == 0 {
                break;
            }
            let Ok(record) = record else { break };
            let take = |pgno, page: &[u8]| {
                if let Some(slot @ None) = missing.get_mut(&pgno)
                    && expected.get(pgno) == Some(litefs_ltx::page_checksum(pgno, page))
                {
                    *slot = Some(page.to_vec());
                    left -= 1;
                }
            };
            if !each_page(&record.ltx, page_size, take).map_err(self.files.ltx_error())? {
                break;
            }
        }
        if left > 0 && !allows_gaps {
            return Ok(false);
        }
        // Pages that the log does not explain may be those of another, newer database.
        if inner.file.is_replaced() || left > 0 {
            self.files.keep_copy_of_files()?;
        }
        // Check the file before the WAL is copied into it.
        let main = self.files.open_to_overwrite(inner)?;
        self.files.mark(Marker::Healing)?;
        self.files
            .fold_wal_into_file(inner, self.damage.is_page_damaged(Pgno::ONE))?;
        for (pgno, page) in missing.iter().filter_map(|(p, d)| Some((p, d.as_ref()?))) {
            main.write_page(steps::HEAL_PAGE, page_size, *pgno, page)?;
        }
        main.resize(steps::HEAL_CUT, page_size.len_of(inner.page_count))?;
        main.sync(steps::FILES_SYNC)?;
        self.files.end_healing()?;
        tracing::warn!(db = %self.name, pages = missing.len() - left, pos = %inner.pos, "pages lost by the files were written back from the log");
        inner.checksums = expected;
        inner.cursor = None;
        inner.stamp = Stamp::of_descriptor(&main).ok();
        Ok(true)
    }

    /// Returns the page checksums at the end of the log, if they are known or can be derived.
    ///
    /// The log has the pages that changed since it began, and the files have the rest. A snapshot's
    /// pages are synced before any later record is acknowledged.
    pub(super) fn expected_pages(
        &self,
        inner: &Content,
        page_size: PageSize,
        actual: &PageChecksums,
    ) -> Result<Option<PageChecksums>, DbError> {
        let total = inner.pos.post_apply_checksum;
        if inner.checksums.total() == total {
            return Ok(Some(inner.checksums.clone()));
        }
        let mut expected = actual.clone();
        expected.truncate(inner.page_count);
        let mut seen = std::collections::BTreeSet::new();
        for record in self.log.newest_first() {
            let Ok(record) = record else { return Ok(None) };
            let note = |pgno: Pgno, page: &[u8]| {
                if pgno.get() <= inner.page_count && seen.insert(pgno) {
                    expected.set(pgno, litefs_ltx::page_checksum(pgno, page));
                }
            };
            if !each_page(&record.ltx, page_size, note).map_err(self.files.ltx_error())? {
                return Ok(None);
            }
        }
        Ok((expected.total() == total).then_some(expected))
    }
}
