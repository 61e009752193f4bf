//! Turns a rollback-journal transaction into a range at its commit point, while SQLite holds its
//! lock.
//!
//! The changed pages are those that the journal saved, and those past the old end of the file.
//! SQLite reuses free-list leaves without saving them, but it saves the trunk that listed them. So
//! capture also checks the leaves of every saved page that could be a trunk. A page counts as
//! changed only if its checksum changed. Checking too many pages therefore only costs time, and a
//! rolled-back transaction changes nothing.
//!
//! This holds for a journal that began where the last capture ended. Some earlier writes leave no
//! trace: `journal_mode` MEMORY and OFF, or a journal that the kernel served. They are captured
//! when a journal is created. A reused journal reveals them by its copy of page 1, whose counter
//! every commit increments.

use std::fs::File;

use litefs_fuse::Current;
use litefs_ltx::{PageSize, Pgno, page_checksum};
use litefs_sqlite_format::header::{self, DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::journal;

use super::commit::Range;
use super::page_buffer::PageBuffer;
use crate::error::open_if_found;
use crate::{DbError, Marker, PageChecksums, Primary, Stamp, Writable, steps};
use litefs_base::disk::crash_point;
use litefs_base::files::{read_full, read_padded};

impl Primary<'_> {
    /// Captures the transaction whose journal is about to be removed, truncated or zeroed.
    ///
    /// # Errors
    /// The disk or the log fails. The commit must then be refused.
    pub fn capture_journal(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(());
        };
        if inner.in_doubt().is_some() {
            // This ends the rollback of the commit in doubt, or another transaction. A program can
            // reuse an existing journal without a request to litefs.
            return match self.files.is_rolled_back()? {
                // With `locking_mode=EXCLUSIVE` no counter would tell a start that the log is
                // right.
                true => self.files.mark(Marker::Healing),
                false => self.check_not_in_doubt(&inner),
            };
        }
        self.capture_journal_locked(&mut inner)
    }

    /// Makes the removal of a journal durable, if its commit was too large for the log.
    ///
    /// Nothing else shows that the commit took place, so a power cut must not restore the journal.
    /// SQLite syncs the directory only with `synchronous=EXTRA`.
    ///
    /// # Errors
    /// The disk fails.
    pub fn journal_removed(&self) -> Result<(), DbError> {
        let end = self.log.end_pos();
        if end.txid.0 == 0 || self.log.base() != end.txid {
            return Ok(());
        }
        self.files.sync_dir()
    }

    fn capture_journal_locked(&self, inner: &mut Writable) -> Result<(), DbError> {
        let Some(journal) = open_if_found(&self.paths.journal, File::open)? else {
            return Ok(());
        };
        let Some(main) = open_if_found(&self.paths.main, Current::open)? else {
            return Ok(());
        };
        let mut journal_head = [0; journal::JOURNAL_HEADER_LEN];
        let n = read_full(&journal, &mut journal_head, 0)
            .map_err(DbError::io("read", &self.paths.journal))?;
        let Ok(journal_header) = journal::JournalHeader::parse(&journal_head[..n]) else {
            // The journal has no transaction, so it covers no write to the database.
            self.programs.expect_uncounted_writes(); // `locking_mode=EXCLUSIVE` removes it at its end
            return Ok(());
        };
        let io = || DbError::io("read", &self.paths.main);
        let mut head = [0; DB_HEADER_LEN];
        let n = read_full(&main, &mut head, 0).map_err(io())?;
        let stamp = Stamp::of(&main).map_err(io())?;
        let Some(header) = DbHeader::parse(&head[..n]) else {
            // SQLite rolls the transaction back after this error, and must then end its journal.
            let path = self.paths.main.clone();
            return (n == 0 || self.files.is_rolled_back()?)
                .then_some(())
                .ok_or(DbError::NoHeader { path });
        };
        let page_count = header::page_count(&header, stamp.size);
        if inner.page_size != Some(header.page_size) || journal_header.page_size != header.page_size
        {
            return self.capture_view(inner, false).map(drop);
        }
        if self.files.is_marked(Marker::Uncounted) && !self.status.is_borrowed() {
            self.capture_view(inner, false)?;
            self.history.sync()?;
            // After a commit over several databases, the program goes on with the same journal.
            if self.files.is_journal_open()
                && matches!(journal::super_journal(&journal), Ok(Some(_)))
            {
                return Ok(());
            }
            return self.files.unmark(Marker::Uncounted);
        }
        let Ok(changed) = journal::changed_pages(&journal, page_count) else {
            return Ok(());
        };
        let mut candidates = changed.journaled_or_new;
        candidates.extend(changed.leaves);
        candidates.extend((inner.page_count + 1..=page_count).filter_map(Pgno::new));
        candidates.remove(&header.page_size.lock_pgno());
        let mut page = vec![0; header.page_size.len()];
        read_full(&main, &mut page, 0).map_err(io())?;
        let before = page_checksum(Pgno::ONE, changed.old_first_page.as_ref().unwrap_or(&page));
        let now = page_checksum(Pgno::ONE, &page);
        let captured = inner.checksums.get(Pgno::ONE);
        if captured != Some(before) && captured != Some(now) {
            // A transaction before this one left no trace: no journal tells what it changed.
            return self.capture_view(inner, false).map(drop);
        }
        if before == now {
            // Every commit changes page 1, so this is a rollback. Free-list leaves may keep their
            // new bytes.
            candidates.extend(journal::freelist_leaves(&*main).map_err(io())?);
        }

        self.commit_changed(inner, &main, header.page_size, page_count, candidates)?;
        self.note_captured(inner, stamp);
        self.programs.syncs.lock().count_commit(stamp);
        Ok(())
    }

    /// Logs those of the `candidates` whose checksums have changed, as one transaction.
    fn commit_changed(
        &self,
        inner: &mut Writable,
        main: &File,
        page_size: PageSize,
        page_count: u32,
        candidates: impl IntoIterator<Item = Pgno>,
    ) -> Result<(), DbError> {
        let io = || DbError::io("read", &self.paths.main);
        let mut page = vec![0; page_size.len()];
        let mut changed = PageBuffer::default();
        let mut too_large: Option<PageChecksums> = None;
        let max_len = self.max_range_len(false);
        for pgno in candidates {
            read_padded(main, &mut page, page_size.offset(pgno)).map_err(io())?;
            let sum = page_checksum(pgno, &page);
            if inner.checksums.get(pgno) == Some(sum) {
                continue;
            }
            if let Some(sums) = &mut too_large {
                sums.set(pgno, sum);
                continue;
            }
            changed.push(pgno, &page);
            if changed.len() > max_len {
                // The change is too large for a range, so the log is reset after it.
                let mut sums = inner.checksums.clone();
                sums.truncate(page_count);
                for (pgno, page) in std::mem::take(&mut changed).into_pages() {
                    sums.set(pgno, page_checksum(pgno, &page));
                }
                too_large = Some(sums);
            }
        }
        if let Some(sums) = too_large {
            if self.status.is_borrowed() {
                return Err(self.files.not_forwardable("is too large"));
            }
            self.restart_at(inner, 1, sums, page_size, page_count, None)?;
        } else if changed.len() > 0 || page_count != inner.page_count {
            let range = Range {
                page_size,
                page_count,
                tx_count: 1,
                pages: changed.into_pages(),
                cursor: None,
                is_forwarded: self.status.is_borrowed(),
            };
            let counts_up = range.pages.first().is_some_and(|(p, _)| *p == Pgno::ONE);
            crash_point(steps::CAPTURE_JOURNAL);
            self.commit_range(inner, range)?;
            if !counts_up {
                // `locking_mode=EXCLUSIVE` increments the counter only once. Recovery could not
                // tell from it that the file is newer.
                self.history.sync()?;
            }
            crash_point(steps::CAPTURE_JOURNAL_DONE);
        }
        Ok(())
    }
}
