//! Records a range for the feed of changes, just before the database moves past it.
//!
//! A primary captures several commits as one range, but its readers see each of them. A row may
//! change and change back in between. So the commits are read from the WAL one by one.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use litefs_fuse::Current;
use litefs_ltx::{PageSize, Pgno, Pos};
use litefs_rows::{Commit, Page};
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{WAL_FRAME_HEADER_LEN, WalFrameHeader, frame_offset};

use super::history::merged::Merged;
use super::log::{RecordMeta, WalCursor};
use super::old_pages::{OldPages, WalFrames};
use super::range::{LtxRange, from_log};
use super::tap::{Tap, TappedRange, Writes};
use super::{Content, DbFiles, Status};

/// The memory that the number of a written page takes in the maps of a range.
const ENTRY_LEN: usize = 96;

/// A database whose lock the caller holds, at the position before a range.
pub(super) struct Recorder<'a> {
    tap: Arc<Tap>,
    files: &'a DbFiles,
    inner: &'a Content,
    old: OldPages<'a>,
}

/// A range that enters the queue once the database has taken it.
pub(super) struct Recorded {
    tap: Arc<Tap>,
    pre: Pos,
    range: TappedRange,
}

impl Recorded {
    pub(super) fn add_to_queue(recorded: Option<Recorded>) {
        if let Some(Recorded { tap, pre, range }) = recorded {
            tap.push(pre, range);
        }
    }
}

impl<'a> Recorder<'a> {
    /// Returns `None` if no feed reads the database.
    pub(super) fn if_tapped(
        status: &Status,
        files: &'a DbFiles,
        inner: &'a Content,
        frames: WalFrames<'a>,
    ) -> Option<Recorder<'a>> {
        Some(Recorder {
            tap: status.tap()?,
            files,
            inner,
            old: OldPages::new(files, inner, frames),
        })
    }

    /// Records the pages that a replica is about to show at once.
    pub(super) fn applied(mut self, merged: &Merged, pos: Pos, timestamp_ms: i64) -> Recorded {
        let writes = self.writes(merged);
        self.finish(pos, merged.page_count, timestamp_ms, writes)
    }

    /// Records a range that programs on this node have committed.
    pub(super) fn captured(mut self, meta: &RecordMeta, ltx: &[u8]) -> Recorded {
        let writes = self.captured_writes(meta, ltx);
        self.finish(meta.pos(), meta.commit, meta.timestamp_ms, writes)
    }

    fn finish(
        self,
        pos: Pos,
        page_count: u32,
        timestamp_ms: i64,
        writes: Option<Writes>,
    ) -> Recorded {
        let range = TappedRange {
            pos,
            page_count,
            timestamp_ms,
            writes,
        };
        Recorded {
            tap: self.tap,
            pre: self.inner.pos,
            range,
        }
    }

    fn captured_writes(&mut self, meta: &RecordMeta, ltx: &[u8]) -> Option<Writes> {
        // Decoding needs a copy of the range for a moment.
        self.tap.charge().add(ltx.len() / 2).then_some(())?;
        let range = LtxRange {
            meta: from_log(meta),
            ltx: Bytes::copy_from_slice(ltx),
        };
        let mut writes = self.writes(&Merged::of(self.files, &[range]).ok()??)?;
        let tx_count = meta.max_txid.0 - self.inner.pos.txid.0;
        match meta.wal {
            Some(_) if tx_count == 1 => {}
            Some(end) => match self.commits_in_wal(end, meta.page_size, &mut writes) {
                Some(commits) if commits.len() as u64 == tx_count => writes.commits = commits,
                _ => writes.lacks_states = true,
            },
            // Without a journal file, several commits may pass unseen.
            None => writes.lacks_states = writes.counted_commits().is_none_or(|count| count > 1),
        }
        Some(writes)
    }

    /// Copies the pages of a range and their old versions, as far as there is room.
    fn writes(&mut self, merged: &Merged) -> Option<Writes> {
        (self.inner.page_size == Some(merged.page_size)).then_some(())?;
        let (mut charge, page_len) = (self.tap.charge(), merged.page_size.len());
        let cut_off =
            (merged.page_count..self.inner.page_count).filter_map(|index| Pgno::new(index + 1));
        let entry_count = merged.numbers().count() + cut_off.clone().count();
        charge.add(entry_count * ENTRY_LEN).then_some(())?;
        let (mut old, mut pages) = (BTreeMap::new(), BTreeMap::new());
        for pgno in merged.numbers().chain(cut_off) {
            let has_room = charge.add(2 * page_len);
            old.insert(
                pgno.get(),
                has_room.then(|| self.old_page(pgno, page_len)).flatten(),
            );
            if pgno.get() <= merged.page_count {
                let new = has_room.then(|| merged.page(pgno)).flatten();
                pages.insert(pgno.get(), new.map(Page::from));
            }
        }
        let page_count = merged.page_count;
        Some(Writes {
            old,
            commits: vec![Commit { pages, page_count }],
            lacks_states: false,
            charge,
        })
    }

    fn old_page(&mut self, pgno: Pgno, len: usize) -> Option<Page> {
        let mut page = vec![0; len];
        self.old.read(pgno, &mut page).then(|| page.into())
    }

    /// Reads the commits up to `end`. The WAL keeps them until they are logged (INV-DB-2). Returns
    /// `None` if they do not fit into memory, or do not write the pages of the range.
    fn commits_in_wal(
        &self,
        end: WalCursor,
        size: PageSize,
        writes: &mut Writes,
    ) -> Option<Vec<Commit>> {
        let start = (self.inner.cursor).filter(|it| (it.salt1, it.salt2) == (end.salt1, end.salt2));
        let frame_nos = start.map_or(0, |start| start.frame_no) + 1..=end.frame_no;
        let charge = &mut writes.charge;
        charge
            .add(frame_nos.clone().count() * (size.len() + ENTRY_LEN))
            .then_some(())?;
        let wal = Current::open(&self.files.paths.wal).ok()?;
        let (mut commits, mut pages) = (Vec::new(), BTreeMap::new());
        let mut frame = vec![0; WAL_FRAME_HEADER_LEN + size.len()];
        for frame_no in frame_nos {
            wal.read_exact_at(&mut frame, frame_offset(size, frame_no))
                .ok()?;
            let (head, page) = frame.split_first_chunk()?;
            let head = WalFrameHeader::decode(head)?;
            pages.insert(head.pgno.get(), Some(Page::from(page)));
            if head.commit != 0 {
                let (pages, page_count) = (std::mem::take(&mut pages), head.commit);
                commits.push(Commit { pages, page_count });
            }
        }
        ends_with(&commits, writes.commits.first()?).then_some(commits)
    }
}

/// Returns whether `commits` leave each page of a range as the range has it. A commit that waits
/// for a majority is logged before its last write, so the WAL may still have an old page there.
fn ends_with(commits: &[Commit], range: &Commit) -> bool {
    range.pages.iter().all(|(pgno, want)| {
        let last = commits.iter().rev().find_map(|it| it.pages.get(pgno));
        let (Some(Some(page)), Some(want)) = (last, want) else {
            return false;
        };
        page == want || {
            let mut page = page.to_vec();
            page_sum::put(&mut page); // frames lack the checksums that pages of the file may have
            *page == **want
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_with_an_old_frame_do_not_end_with_the_range() {
        let commit = |pages: &[(u32, u8)]| Commit {
            pages: (pages.iter())
                .map(|(pgno, byte)| (*pgno, Some(Page::from([*byte; 512]))))
                .collect(),
            page_count: 3,
        };
        let range = commit(&[(2, 1), (3, 2)]);
        for (last, want) in [(2, true), (9, false)] {
            let commits = [commit(&[(2, 1), (3, 1)]), commit(&[(3, last)])];
            assert_eq!(ends_with(&commits, &range), want);
        }
        assert!(!ends_with(&[commit(&[(2, 1)])], &range));
    }
}
