//! Restores pages that the files of a database lost, from the log.

use ltx::{Decoder, PageSize, Pgno};

use crate::db::capture::full_scan::cursor_of;
use crate::db::files::markers::Marker;
use crate::db::files::view::View;
use crate::db::log::WalCursor;
use crate::db::page_checksums::PageChecksums;
use crate::db::{Db, DbError, Inner, Stamp, steps};

impl Db {
    /// Returns the checksums and the WAL cursor of a file with an unreadable header, if its pages
    /// match the log. Such a file is encrypted.
    pub(in crate::db) fn is_as_logged(
        &self,
        inner: &Inner,
    ) -> Result<Option<(PageChecksums, Option<WalCursor>)>, DbError> {
        let Some(view) = View::open_as(&self.paths, true, inner.page_size)? else {
            return Ok(None);
        };
        let mut sums = view
            .checksums()
            .map_err(DbError::io("read", &self.paths.main))?;
        self.overlook_damage(inner, &mut sums);
        if !view.has_header_in_file && inner.as_writable().is_some() {
            self.note_lost_header(inner, &mut sums);
        }
        let is_same =
            sums.total() == inner.pos.post_apply_checksum && sums.page_count() == inner.page_count;
        Ok(is_same.then(|| (sums, cursor_of(&view))))
    }

    /// Rebuilds a missing or unreadable file, if the log has all pages. Otherwise a missing file is
    /// recorded as dropped.
    pub(in crate::db) fn rebuild_from_log(&self, inner: &mut Inner) -> Result<(), DbError> {
        let is_there = std::fs::metadata(&self.paths.main).is_ok_and(|m| m.len() > 0);
        if is_there && let Some((sums, cursor)) = self.is_as_logged(inner)? {
            (inner.checksums, inner.cursor, inner.stamp) = (sums, cursor, self.files.stamp());
            return self.forget_replaced(inner);
        }
        if is_there && inner.file.is_replaced() {
            // The marker shows that a program replaced the file, so nothing was lost by accident.
            let pos = inner.pos;
            self.commit_drop(inner)?;
            tracing::warn!(
                db = %self.name, path = %self.paths.main.display(), was = %pos,
                "a file that SQLite cannot read, perhaps an encrypted one, has taken the place of \
                 the database: other nodes drop the database; the file stays here and is not \
                 replicated"
            );
            return self.log.sync().map(drop).map_err(self.log_error());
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
        self.commit_drop(inner)
    }

    /// Restores a file with fewer pages than its header says, if the log has the missing ones.
    /// Otherwise the file stays, and is not replicated until it is whole. Other nodes keep their
    /// state.
    pub(in crate::db) fn recover_part(
        &self,
        inner: &mut Inner,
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
        self.set_file_state(inner, inner.file.replaced())
    }

    /// Returns the newest version of a page that the log has, if it can be read.
    pub(in crate::db) fn newest_in_log(
        &self,
        inner: &Inner,
        wanted: Pgno,
    ) -> Result<Option<Vec<u8>>, DbError> {
        for record in self.log.newest_first() {
            let Ok(record) = record else { return Ok(None) };
            let mut decoder = match Decoder::new(&record.ltx) {
                Ok(d) if Some(d.header().page_size) == inner.page_size => d,
                _ => return Ok(None),
            };
            let mut page = vec![0; decoder.header().page_size.len()];
            while let Some(pgno) = decoder.next_page(&mut page).map_err(self.ltx_error())? {
                if pgno == wanted {
                    return Ok(Some(page));
                }
            }
        }
        Ok(None)
    }

    /// Restores the pages that the files lost from the log. Returns whether the files match the log
    /// now.
    pub(in crate::db) fn heal_from_log(
        &self,
        inner: &mut Inner,
        actual: &PageChecksums,
    ) -> Result<bool, DbError> {
        self.restore_from_log(inner, actual, false)
    }

    /// Like [`heal_from_log`](Db::heal_from_log). With `allows_gaps` it also writes if the log
    /// lacks some of the pages. Returns whether it wrote.
    pub(super) fn restore_from_log(
        &self,
        inner: &mut Inner,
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
            let mut decoder = match Decoder::new(&record.ltx) {
                Ok(d) if d.header().page_size == page_size => d,
                _ => break,
            };
            let mut page = vec![0; page_size.len()];
            while let Some(pgno) = decoder.next_page(&mut page).map_err(self.ltx_error())? {
                if let Some(slot @ None) = missing.get_mut(&pgno)
                    && expected.get(pgno) == Some(ltx::page_checksum(pgno, &page))
                {
                    *slot = Some(page.clone());
                    left -= 1;
                }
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
        let main = self.open_to_overwrite(inner)?;
        self.files.mark(Marker::Healing)?;
        self.fold_wal_into_file(inner)?;
        let io = || DbError::io("write", &self.paths.main);
        for (pgno, page) in missing.iter().filter_map(|(p, d)| Some((p, d.as_ref()?))) {
            self.node
                .disk
                .write_all_at(steps::HEAL_PAGE, &main, page, page_size.offset(*pgno))
                .map_err(io())?;
        }
        self.node
            .disk
            .set_len(
                steps::HEAL_CUT,
                &main,
                u64::from(inner.page_count) * u64::from(page_size.get()),
            )
            .map_err(io())?;
        self.node
            .disk
            .sync_data(steps::FILES_SYNC, &main)
            .map_err(io())?;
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
    pub(in crate::db) fn expected_pages(
        &self,
        inner: &Inner,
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
            let mut decoder = match Decoder::new(&record.ltx) {
                Ok(d) if d.header().page_size == page_size => d,
                _ => return Ok(None),
            };
            let mut page = vec![0; page_size.len()];
            while let Some(pgno) = decoder.next_page(&mut page).map_err(self.ltx_error())? {
                if pgno.get() <= inner.page_count && seen.insert(pgno) {
                    expected.set(pgno, ltx::page_checksum(pgno, &page));
                }
            }
        }
        Ok((expected.total() == total).then_some(expected))
    }
}
