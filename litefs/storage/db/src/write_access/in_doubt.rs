//! Turns a commit in doubt into a hidden commit, when writes are revoked (INV-HELD-1).

use std::fs::File;
use std::os::unix::fs::FileExt;

use litefs_ltx::{Pgno, Pos, page_checksum};

use crate::history::merged::Merged;
use crate::log::Older;
use crate::replica::hidden::Hidden;
use crate::replica::readers::Readers;
use crate::replica::wal_writer::ReplicaWal;
use crate::{Content, DbError, Marker, PageChecksums, Writable, WriteAccess};

impl WriteAccess<'_> {
    /// Turns the commit in doubt into a hidden commit, for the readers of `wal` or of the
    /// file.
    pub(super) fn hide_in_doubt(
        &self,
        inner: &mut Writable,
        wal: Option<&ReplicaWal>,
        doubtful: Option<Merged>,
    ) -> Result<Option<Hidden>, DbError> {
        let (Some(merged), Some(before)) = (doubtful, inner.in_doubt()) else {
            return Ok(None);
        };
        let page_count =
            wal.map_or_else(|| self.pages_in_file(inner, true), ReplicaWal::page_count);
        let past_the_end = merged.page_count.saturating_add(1)..=page_count;
        let changed = merged.numbers();
        let lock_pgno = merged.page_size.lock_pgno();
        let touched: std::collections::BTreeSet<Pgno> = changed
            .chain(past_the_end.filter_map(Pgno::new))
            .filter(|pgno| pgno.get() <= page_count && *pgno != lock_pgno)
            .collect();
        let mut sums = inner.checksums.clone();
        sums.truncate(page_count);
        let mut note = |pgno, page: &[u8]| {
            sums.set(pgno, page_checksum(pgno, page));
        };
        if let Some(wal) = wal {
            wal.read_seen(self.paths, &touched, note)?;
        } else {
            let io = || DbError::io("read", &self.paths.main);
            let main = File::open(&self.paths.main).map_err(io())?;
            let mut page = vec![0; merged.page_size.len()];
            for pgno in touched {
                main.read_exact_at(&mut page, merged.page_size.offset(pgno))
                    .map_err(io())?;
                note(pgno, &page);
            }
        }
        let end = inner.pos;
        if sums.total() == end.post_apply_checksum {
            return Ok(None); // a majority had the commit, and its program wrote it after all
        }
        // The log must win over the files, even if this node restarts as the primary.
        self.files.mark(Marker::Healing)?;
        let timestamp_ms = self.status.published().timestamp_ms;
        inner.checksums = sums;
        inner.page_count = page_count;
        inner.pos = Pos {
            // SQLite does not journal free pages, so one may keep the commit's bytes. The commit
            // repairs that, or else the primary's delta snapshot does.
            post_apply_checksum: inner.checksums.total(),
            ..before
        };
        Ok(Some(Hidden::new(end, timestamp_ms, merged)))
    }

    /// Revokes writes while the first transaction of a database is in doubt, and makes it
    /// hidden. `reserved` holds the locks on the empty file (INV-ROLE-4).
    ///
    /// An oversized transaction was only in the files, and its program has rolled it back. A
    /// primary then records a drop, unless a majority has the transaction. A former primary forgets
    /// it, and leaves the decision to the other nodes.
    ///
    /// Returns whether writes are revoked. Otherwise nothing has changed.
    pub(super) fn hide_first(&self, reserved: File) -> Result<bool, DbError> {
        let mut locked = self.state.lock();
        let Ok(inner) = locked.writable() else {
            return Ok(false);
        };
        let Some(before) = inner.in_doubt() else {
            return Ok(false);
        };
        let Some(merged) = self.primary.doubtful(inner)? else {
            if self.node.is_primary() {
                let wait = self.node.commit_wait_of(self.name);
                if wait.is_some_and(|wait| wait.has(self.history, inner.pos)) {
                    return Ok(false);
                }
                self.primary.commit_drop(inner)?;
            } else {
                (inner.pos, inner.page_count, inner.page_size) = (before, 0, None);
                inner.checksums = PageChecksums::new(litefs_ltx::PageSize::DEFAULT);
                let meta = self.history.meta_here(inner);
                self.history.restart_log(&meta, Older::Remove)?;
                *self.status.durable.lock() = Pos::ZERO;
                (self.status.gate).give_up_if(|known| known.takes_back(before));
                self.status
                    .publish(self.log, inner, None, meta.timestamp_ms);
            }
            self.become_read_only(&mut locked, Readers::EmptyFile(reserved), None);
            return Ok(true);
        };
        self.files.mark(Marker::Healing)?;
        let timestamp_ms = self.status.published().timestamp_ms;
        let end = std::mem::replace(&mut inner.pos, before);
        inner.page_count = 0;
        inner.page_size = None;
        inner.checksums = PageChecksums::new(merged.page_size);
        let hidden = Hidden::new(end, timestamp_ms, merged);
        self.become_read_only(&mut locked, Readers::EmptyFile(reserved), Some(hidden));
        Ok(true)
    }

    /// Returns how many pages readers see, without the commit in doubt.
    pub(super) fn pages_in_file(&self, inner: &Content, is_in_doubt: bool) -> u32 {
        let page_size = inner.page_size.map_or(1, |size| u64::from(size.get()));
        match std::fs::metadata(&self.paths.main) {
            Ok(m) if is_in_doubt => u32::try_from(m.len() / page_size).unwrap_or(u32::MAX),
            _ => inner.page_count,
        }
    }
}
