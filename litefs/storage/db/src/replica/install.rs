//! Installs a snapshot. Once the log is reset to its position, the installation must finish.
//!
//! INV-INSTALL-1: the snapshot is durable, and a marker holds its position, from before the log
//! drops the old state until the files have the snapshot.
//!
//! The sender may be gone, and half a snapshot over the old state is not a valid state. So recovery
//! finishes an interrupted installation. After a full disk, a node also finishes it before it
//! reports its position or becomes the primary. Until then another primary sees the node as outside
//! its history, and sends its own state. Otherwise the node could count as caught up, and install
//! the old snapshot later.

use std::fs::File;
use std::os::unix::fs::FileExt;

use litefs_ltx::{PageSize, Pgno, Pos, page_checksum};

use super::pages::InFile;
use crate::log::RecordMeta;
use crate::{DbError, Marker, PageChecksums, ReadOnly, Replica, steps};

/// The list of pages in the file of a delta snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    pub(crate) page_size: PageSize,
    /// Pages that the database has afterwards.
    pub(crate) page_count: u32,
    /// First and last of each run, ascending.
    runs: Vec<(u32, u32)>,
}

impl Delta {
    pub(crate) fn new(
        page_size: PageSize,
        page_count: u32,
        pages: impl Iterator<Item = Pgno>,
    ) -> Delta {
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for pgno in pages.map(Pgno::get).filter(|pgno| *pgno <= page_count) {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == pgno => *last = pgno,
                _ => runs.push((pgno, pgno)),
            }
        }
        Delta {
            page_size,
            page_count,
            runs,
        }
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = Pgno> + '_ {
        let runs = self.runs.iter().flat_map(|(first, last)| *first..=*last);
        runs.filter_map(Pgno::new)
    }
}

impl std::fmt::Display for Delta {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.page_size.get(), self.page_count)?;
        let mut runs = self.runs.iter();
        runs.try_for_each(|(first, last)| write!(f, " {first}-{last}"))
    }
}

impl std::str::FromStr for Delta {
    type Err = ();
    fn from_str(text: &str) -> Result<Delta, ()> {
        let mut words = text.split(' ');
        let mut number = || words.next().and_then(|word| word.parse().ok());
        let page_size = number().and_then(PageSize::new).ok_or(())?;
        let page_count = number().ok_or(())?;
        let run = |word: &str| {
            let (first, last) = word.split_once('-')?;
            Some((first.parse().ok()?, last.parse().ok()?))
        };
        let runs = words.map(run).collect::<Option<_>>().ok_or(())?;
        Ok(Delta {
            page_size,
            page_count,
            runs,
        })
    }
}

impl Replica<'_> {
    pub(crate) fn mark_installing(
        &self,
        target: Pos,
        delta: Option<&Delta>,
    ) -> Result<(), DbError> {
        let mark = self.files.begin_marker(Marker::Installing);
        let delta = delta.map(|d| format!("\n{d}")).unwrap_or_default();
        let (disk, step) = (&self.node.disk, steps::MARKER_WRITE);
        disk.write_synced(step, &mark, format!("{target}{delta}").as_bytes())
            .and_then(|()| disk.sync_dir(step, &self.paths.meta))
            .map_err(DbError::io("write", &mark))
    }

    /// Reads the marker.
    pub(crate) fn installing(&self) -> Option<(String, Option<Delta>)> {
        let text = self.files.read_marker(Marker::Installing)?;
        let (target, delta) = match text.split_once('\n') {
            Some((target, delta)) => (target, Some(delta.parse().ok()?)),
            None => (text.as_str(), None),
        };
        Some((target.to_owned(), delta))
    }

    /// Returns whether the log was reset for a snapshot that is not in the files yet.
    fn is_installing(&self, pos: Pos) -> bool {
        let end = self.log.end_pos();
        let is_behind = !self.status.is_writable() && pos.txid < end.txid;
        is_behind && (self.installing()).is_some_and(|(target, _)| target == end.to_string())
    }

    /// Returns the position to report to a new primary. A damaged or half-installed database, or a
    /// twin, reports a wrong checksum, to get a snapshot.
    #[must_use]
    pub fn pos_to_follow_from(&self) -> Pos {
        let pos = self.status.pos();
        // A busy database is taking pages, and their checksums show damage too.
        let inner = self
            .state
            .try_lock_for(std::time::Duration::from_millis(100));
        let is_damaged = inner.is_some_and(|mut locked| locked.content().is_damaged());
        match self.is_installing(pos) || is_damaged || self.status.is_twin_at(pos) {
            true => crate::range::with_wrong_checksum(pos),
            false => pos,
        }
    }

    /// Retries the installation of a delta snapshot that failed after the log was reset, as on a
    /// full disk.
    ///
    /// # Errors
    /// The disk fails.
    pub(crate) fn finish_delta(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        let Some((target, Some(delta))) = self.installing() else {
            return Ok(());
        };
        let Some(end) = self.log.end().filter(|end| {
            end.pos().to_string() == target && end.pos() != inner.pos && inner.page_count > 0
        }) else {
            return Ok(());
        };
        let path = self.files.copy_path();
        let file = File::open(&path).map_err(DbError::io("open", &path))?;
        let mut sums = PageChecksums::new(delta.page_size);
        let mut page = vec![0; delta.page_size.len()];
        for pgno in delta.pages() {
            file.read_exact_at(&mut page, delta.page_size.offset(pgno))
                .map_err(DbError::io("read", &path))?;
            sums.set(pgno, page_checksum(pgno, &page));
        }
        let mut all = inner.checksums.clone();
        sums.pages().for_each(|(pgno, sum)| all.set(pgno, sum));
        all.truncate(delta.page_count);
        if all.total() != end.post_apply_checksum {
            return Ok(()); // the primary sends another
        }
        let pages = InFile {
            file: &file,
            page_size: delta.page_size,
            page_count: delta.page_count,
            sums: &sums,
        };
        self.status.gate.change(|known| known.will_replace());
        self.show_pages(inner, &pages, end.pos())?;
        self.copy_is_written(inner, all, &end)?;
        tracing::info!(db = %self.name, pos = %inner.pos, "installed the delta snapshot that had failed before");
        Ok(())
    }

    /// Ends an installation whose pages are in the files. `end` is the end of the log.
    pub(crate) fn copy_is_written(
        &self,
        inner: &mut ReadOnly,
        sums: PageChecksums,
        end: &RecordMeta,
    ) -> Result<(), DbError> {
        litefs_base::disk::crash_point(steps::COPY_WRITTEN);
        inner.checksums = sums;
        inner.page_size = Some(end.page_size);
        inner.page_count = end.commit;
        inner.pos = end.pos();
        // The old durable position may belong to another, longer history.
        *self.status.durable.lock() = Pos::ZERO;
        self.publish(inner, end.timestamp_ms);
        // The log lacks these pages, and each later acknowledgement covers them.
        self.files.sync()?;
        self.files.unmark(Marker::Installing)?;
        let _ = self
            .node
            .disk
            .remove_file(steps::COPY_WRITTEN, &self.files.copy_path());
        *self.status.durable.lock() = inner.pos;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delta_is_read_as_it_was_written() {
        let pages = [1, 2, 3, 7, 9, 10, 12].into_iter().filter_map(Pgno::new);
        let delta = Delta::new(PageSize::DEFAULT, 10, pages);
        assert_eq!(delta.runs, [(1, 3), (7, 7), (9, 10)]);
        assert_eq!(delta.to_string().parse(), Ok(delta));
        let nothing = Delta::new(PageSize::DEFAULT, 10, std::iter::empty());
        assert_eq!(nothing.to_string().parse(), Ok(nothing));
        for bad in ["", "4096", "4096 x", "4096 10 1", "5 10 1-2"] {
            assert_eq!(bad.parse::<Delta>(), Err(()), "{bad}");
        }
    }
}
