//! Turns the committed WAL frames after the cursor into one range of the log.
//!
//! The wal-index says which frames are committed (`live_index`). A frame that no local reader can
//! see is not captured. If no program has a wal-index open, the salts and checksums of the frames
//! decide, as they do for the next program. That includes `locking_mode=EXCLUSIVE`, which may keep
//! its wal-index in private memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind::NotFound;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_fuse::Current;
use litefs_ltx::{PageSize, Pgno};
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader, WalSalts,
    frame_offset,
};
use litefs_sqlite_format::wal_index::{self, WalIndexHeader};

use super::at_sync::AtSync;
use super::commit::{KEEP_BUFFER, Range};
use super::frames::{Frames, UNSIGNED};
use super::padding;
use super::page_buffer::{PageBuffer, PageData, PageList};
use super::scan::{Commit, Scan, is_intact};
use crate::error::open_if_found;
use crate::files::view::{is_unsigned, read_wal_header};
use crate::log::WalCursor;
use crate::programs::live_index::LiveHeader;
use crate::range::RANGE_LEN;
use crate::{DbError, Primary, Writable, steps};
use litefs_base::files::{current_len, read_full, with_suffix};

/// Frames are read in pieces of about this many bytes.
pub(super) const READ_LEN: usize = 1 << 20;
const FIRST_READ_LEN: usize = 64 << 10;
/// With fewer frames than this, all are read in order.
const FEW_FRAMES: u32 = 16;
/// How long a writer may take between the two copies of the wal-index header, if it is preempted
/// there. A header that stays invalid is a dead writer's, and the next program repairs it.
pub(super) const HEADER_PATIENCE: Duration = Duration::from_secs(2);
pub(super) const HEADER_PACE: Duration = Duration::from_micros(200);

/// The result of one pass over the WAL.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Something was captured, and there may be more.
    More,
    /// Nothing more is committed.
    Done,
}

impl Primary<'_> {
    /// Captures all commits in the WAL. This must happen before the WAL is reset.
    ///
    /// # Errors
    /// The disk or the log fails. The reset must then be refused (INV-DB-2).
    pub fn capture_wal(&self) -> Result<(), DbError> {
        self.try_capture_wal().map(drop)
    }

    /// Captures every commit in the WAL that returned before the call (INV-PROXY-2). Waits for a
    /// writer that is between the two copies of the wal-index header (`walIndexWriteHdr` in wal.c).
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_returned_commits(&self) -> Result<(), DbError> {
        let began = Instant::now();
        while !self.try_capture_wal()? && began.elapsed() < HEADER_PATIENCE {
            #[expect(clippy::disallowed_methods, reason = "polls the wal-index")]
            std::thread::sleep(HEADER_PACE.max(began.elapsed() / 8));
        }
        Ok(())
    }

    /// Returns false if the capture ended at an invalid wal-index header.
    pub(super) fn try_capture_wal(&self) -> Result<bool, DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(true);
        };
        if inner.in_doubt().is_some() {
            return Ok(true); // litefs wrote the frames, or they differ from the log
        }
        self.capture_by_live_header(&mut inner)
    }

    fn capture_by_live_header(&self, inner: &mut Writable) -> Result<bool, DbError> {
        let (is_valid, index) = (Cell::new(true), RefCell::new(inner.wal.index.take()));
        let extent = |header: &WalHeader| {
            let live = self.programs.live_header_by(&mut index.borrow_mut());
            is_valid.set(!matches!(live, LiveHeader::Invalid));
            committed_extent(live, header)
        };
        while self.capture_wal_with(inner, extent)? == Step::More {}
        inner.wal.index = index.into_inner();
        Ok(is_valid.get())
    }

    /// Captures all commits in the WAL and syncs the log, before the WAL is removed or truncated.
    /// Without the WAL, recovery could not tell whether the file or the log is newer.
    ///
    /// # Errors
    /// The disk or the log fails. The WAL must then stay (INV-DB-2).
    pub fn capture_for_good(&self) -> Result<(), DbError> {
        self.capture_wal()?;
        self.history.sync()
    }

    /// Notes that the WAL was removed or replaced.
    pub fn wal_replaced(&self) {
        if let Some(mut inner) = self.lock_if_writable() {
            inner.forget_wal();
            self.status.end_bad_frame();
        }
    }

    /// Returns whether the current round of the WAL has frames after the cursor. They belong to a
    /// commit under way, or to a rolled-back transaction.
    #[must_use]
    pub fn has_unpublished_frames(&self) -> bool {
        let inner = self.state.lock().into_role();
        inner.is_some_and(|mut inner| self.has_frames_after_cursor(&mut inner))
    }

    /// Also returns `true` if the WAL cannot be read.
    fn has_frames_after_cursor(&self, inner: &mut Writable) -> bool {
        let look = |inner: &Writable, wal: &File| -> std::io::Result<bool> {
            let (Some(cursor), Some(page_size)) = (inner.cursor, inner.page_size) else {
                return Ok(wal.metadata()?.len() > 0);
            };
            let mut head = [0; FRAME_HEADER_LEN];
            let at = frame_offset(page_size, cursor.frame_no + 1);
            let salts = WalSalts(cursor.salt1, cursor.salt2);
            Ok(read_full(wal, &mut head, at)? == head.len()
                && WalFrameHeader::decode(&head)
                    .is_some_and(|h| h.salts == salts || is_unsigned(&h))
                || read_wal_header(wal)?.is_some_and(|h| h.salts != salts))
        };
        let found = self.with_wal(inner, |inner, wal| Ok(look(inner, wal).unwrap_or(true)));
        !matches!(found, Ok(None | Some(false)))
    }

    /// Captures the WAL. Returns whether all commits are captured, and the next one needs a further
    /// write. A frame after the cursor could become a commit in shared memory alone.
    pub(crate) fn is_still(&self) -> bool {
        let Some(mut inner) = self.lock_if_writable() else {
            return false;
        };
        let is_plain = |inner: &Writable| {
            inner.trouble.is_none()
                && inner.in_doubt().is_none()
                && !inner.file.is_replaced()
                && !inner.file.is_provisional()
        };
        let is_captured = is_plain(&inner)
            && self.capture_by_live_header(&mut inner).unwrap_or(false)
            && is_plain(&inner)
            && inner.pending().is_none()
            && !self.has_frames_after_cursor(&mut inner);
        // An idle database keeps no descriptor for this.
        inner.wal.index = None;
        is_captured
            && match self.files.stamp() {
                None => inner.page_count == 0 && !self.paths.main.exists(),
                Some(stamp) if inner.stamp == Some(stamp) => true,
                // Only checkpoints write the file then, and they copy frames that are captured.
                Some(stamp) => {
                    let main = Current::open(&self.paths.main);
                    (inner.page_count > 0 && stamp.size > 0)
                        && main.is_ok_and(|main| self.files.is_read_through_wal(&main))
                }
            }
    }

    /// Returns whether a quick check shows that all commits are captured. Does not wait: during a
    /// capture it returns `false`.
    #[must_use]
    pub fn has_no_news(&self) -> bool {
        let Some(mut locked) = self.state.try_lock() else {
            return false;
        };
        let role = locked.role().map(|w| (w.in_doubt(), w.wal.index_change));
        let (in_doubt, index_change) = role.unwrap_or_default();
        let inner = locked.content();
        if inner.trouble.is_some() || inner.file.is_replaced() || in_doubt.is_some() {
            return false;
        }
        let has_wal = self.files.has_wal_bytes();
        if !has_wal {
            // Each commit writes the file then, or makes a WAL.
            let stamp = self.files.stamp();
            return stamp.map_or(inner.page_count == 0, |stamp| inner.stamp == Some(stamp));
        }

        let Some((cursor, change)) = index_change.filter(|(c, _)| inner.cursor == Some(*c)) else {
            return false;
        };
        let live = (locked.role()).map(|inner| self.programs.live_header_by(&mut inner.wal.index));
        let Some(LiveHeader::Valid(index)) = live else {
            return false;
        };
        index.mx_frame == cursor.frame_no
            && index.change == change
            && (index.salts.0, index.salts.1) == (cursor.salt1, cursor.salt2)
    }

    pub(crate) fn capture_wal_locked(&self, inner: &mut Writable) -> Result<(), DbError> {
        self.capture_by_live_header(inner).map(drop)
    }

    /// Captures the commits that the frames alone show. A wal-index may be stale after a power cut.
    pub(crate) fn capture_wal_by_frames(&self, inner: &mut Writable) -> Result<(), DbError> {
        while self.capture_wal_with(inner, |_| Some(Extent::Frames))? == Step::More {}
        Ok(())
    }

    /// Does the same with a range for each commit. A power cut has taken the log's own ranges, and
    /// replicas may have stopped at any of their ends. Only a common end shows what they lack.
    pub(crate) fn capture_each_commit(&self, inner: &mut Writable) -> Result<(), DbError> {
        while self.capture_wal_with(inner, |_| Some(Extent::NextCommit))? == Step::More {}
        Ok(())
    }

    /// Captures the commits in a wal-index header that litefs read under SQLite's write lock.
    pub(crate) fn capture_wal_to(
        &self,
        inner: &mut Writable,
        index: WalIndexHeader,
    ) -> Result<(), DbError> {
        inner.wal.index_change = None;
        while self.capture_wal_with(inner, |header| {
            (index.salts == header.salts).then_some(Extent::Index(index))
        })? == Step::More
        {}
        inner.wal.index_change = None;
        Ok(())
    }

    fn capture_wal_with(
        &self,
        inner: &mut Writable,
        extent: impl Fn(&WalHeader) -> Option<Extent>,
    ) -> Result<Step, DbError> {
        if inner.wal.is_retired {
            return Ok(Step::Done);
        }
        if inner.wal.file.is_none() {
            if current_len(&self.paths.main) == 0 {
                // The WAL is left over from a removed database. SQLite reads no WAL without a
                // database, and deletes one beside an empty file.
                return Ok(Step::Done);
            }
            inner.wal.file = open_if_found(&self.paths.wal, File::open)?;
        }
        let step = self.with_wal(inner, |inner, wal| self.capture_frames(inner, wal, extent))?;
        Ok(step.unwrap_or(Step::Done))
    }

    /// Calls `read` with the WAL as programs see it. Returns `None` if no WAL is open.
    pub(super) fn with_wal<T>(
        &self,
        inner: &mut Writable,
        read: impl FnOnce(&mut Writable, &File) -> Result<T, DbError>,
    ) -> Result<Option<T>, DbError> {
        let Some(wal) = inner.wal.file.take() else {
            return Ok(None);
        };
        let wal = Current::of(wal).map_err(DbError::io("look at", &self.paths.wal))?;
        let result = read(inner, &wal);
        inner.wal.file = Some(wal.into_backing());
        result.map(Some)
    }

    fn capture_frames(
        &self,
        inner: &mut Writable,
        wal: &File,
        extent: impl Fn(&WalHeader) -> Option<Extent>,
    ) -> Result<Step, DbError> {
        let header = read_wal_header(wal).map_err(DbError::io("read", &self.paths.wal))?;
        let Some(header) = header else {
            return Ok(Step::Done);
        };
        let Some(extent) = extent(&header) else {
            return Ok(Step::Done);
        };
        if !AtSync(self).follow_synced_commit(inner, wal, &header, &extent)? {
            return Ok(Step::Done);
        }
        self.begin_round(inner, wal, &header)?;
        let mut start = start_in(&header, inner.cursor);
        let last = match extent {
            Extent::Index(index)
                if index.mx_frame < start.frame_no
                    && inner.pending().map(|pending| pending.frame_no) == Some(start.frame_no) =>
            {
                return Ok(Step::Done); // its program is about to publish it
            }
            Extent::Index(index) if index.mx_frame < start.frame_no => {
                // The wal-index lacks frames that were captured, so no reader here saw them. A full
                // scan captures the real state.
                let mx_frame = index.mx_frame;
                tracing::warn!(db = %self.name, captured = start.frame_no, mx_frame, "wal went back, comparing all pages");
                inner.cursor = None;
                inner.trouble = Some("wal went back".into());
                return Ok(Step::Done);
            }
            Extent::Index(index) => Some(index),
            Extent::Frames | Extent::NextCommit => None,
        };
        let Some(index) = last else {
            self.status.bad_frame.copy_rest(self.files, wal)?;
            self.status.end_bad_frame();
            if WalChecksum(start.checksum1, start.checksum2) == UNSIGNED {
                // The frame was captured before its program wrote its checksum.
                start = with_stored_sum(wal, &header, start)
                    .map_err(DbError::io("read", &self.paths.wal))?;
            }
            let mut scan = Scan::new(&header, start, None);
            scan.ends_at_commit = matches!(extent, Extent::NextCommit);
            return self.read_scanned(inner, wal, scan);
        };
        inner.settle_pending();
        if index.mx_frame == start.frame_no {
            self.status.end_bad_frame();
            if inner.cursor.is_none() {
                inner.cursor = Some(start);
            }
            inner.wal.index_change = Some((start, index.change));
            return Ok(Step::Done);
        }
        // The capture before this one may have ended short of the wal-index.
        if inner.wal.index_change.is_none()
            && padding::is_all_that_is_torn(wal, &header, start.frame_no, &index)
                .map_err(DbError::io("read", &self.paths.wal))?
        {
            return Ok(Step::Done);
        }
        if let Some(step) = self.read_latest(inner, wal, &header, start, &index)? {
            return Ok(step);
        }
        let step = self.read_range(inner, wal, &header, start, Some(index.mx_frame))?;
        inner.wal.index_change = inner
            .cursor
            .filter(|c| c.frame_no == index.mx_frame)
            .map(|c| (c, index.change));
        Ok(step)
    }

    /// Captures a burst of transactions, and reads only the last version of each page. The
    /// wal-index maps frames to pages. Returns `None` if this saves little, if the wal-index
    /// does not match, or if a frame is bad.
    fn read_latest(
        &self,
        inner: &mut Writable,
        wal: &File,
        header: &WalHeader,
        start: WalCursor,
        index: &WalIndexHeader,
    ) -> Result<Option<Step>, DbError> {
        let (Some(page_size), Some((known, change))) = (index.page_size, inner.wal.index_change)
        else {
            return Ok(None);
        };
        let frame_count = index.mx_frame - start.frame_no;
        let tx_count = index.change.wrapping_sub(change);
        if known != start || frame_count < FEW_FRAMES || tx_count == 0 || tx_count > frame_count {
            return Ok(None);
        }
        if self.status.tap().is_some() {
            return Ok(None); // the feed of changes reads all frames, so all must be checked
        }
        let (first, last) = (start.frame_no + 1, index.mx_frame);
        let shm = self.programs.live_index();
        let Some(pgnos) = shm.and_then(|shm| wal_index::read_pages(&shm, first, last)) else {
            return Ok(None);
        };
        let lock_pgno = page_size.lock_pgno();
        let latest: BTreeMap<Pgno, u32> = (start.frame_no + 1..)
            .zip(pgnos)
            .map(|(f, p)| (p, f))
            .collect();
        if latest.len() * 2 > frame_count as usize || latest.len() * page_size.len() > RANGE_LEN {
            return Ok(None);
        }
        let frame_len = FRAME_HEADER_LEN + page_size.len();
        let mut frames = std::mem::take(&mut inner.frames);
        frames.clear();
        frames.resize(latest.len() * frame_len, 0);
        let mut commit = None;
        for ((pgno, frame_no), frame) in latest.iter().zip(frames.chunks_exact_mut(frame_len)) {
            let head = read_intact(wal, header, *frame_no, frame)
                .map_err(DbError::io("read", &self.paths.wal))?;
            let Some(head) = head.filter(|h| h.pgno == *pgno && h.salts == index.salts) else {
                inner.frames = frames;
                return Ok(None);
            };
            if *frame_no == index.mx_frame {
                commit = Some(head);
            }
        }
        let result = match commit {
            Some(head) if head.commit == index.n_page => {
                let cursor = WalCursor {
                    frame_no: index.mx_frame,
                    checksum1: head.checksum.0,
                    checksum2: head.checksum.1,
                    ..start
                };
                let pages = latest
                    .keys()
                    .zip(frames.chunks_exact(frame_len))
                    .filter(|(pgno, _)| pgno.get() <= head.commit && **pgno != lock_pgno)
                    .map(|(pgno, frame)| (*pgno, PageData::Borrowed(&frame[FRAME_HEADER_LEN..])))
                    .collect();
                inner.wal.index_change = Some((cursor, index.change));
                let commit = Commit {
                    frame_count: frame_count as usize,
                    tx_count: u64::from(tx_count),
                    page_count: head.commit,
                    cursor,
                    is_forwarded: false,
                };
                self.commit_pages(inner, page_size, &commit, pages)
                    .map(Some)
            }
            _ => Ok(None),
        };
        inner.frames = frames;
        result
    }

    /// Reads frames after `start` to the last commit, and commits their pages as one range.
    pub(super) fn read_range(
        &self,
        inner: &mut Writable,
        wal: &File,
        header: &WalHeader,
        start: WalCursor,
        last: Option<u32>,
    ) -> Result<Step, DbError> {
        let Some(last) = last else {
            return self.read_scanned(inner, wal, Scan::new(header, start, None));
        };
        let start = with_stored_sum(wal, header, start);
        let start = start.map_err(DbError::io("read", &self.paths.wal))?;
        self.read_scanned(inner, wal, Scan::new(header, start, Some(last)))
    }

    fn read_scanned(
        &self,
        inner: &mut Writable,
        wal: &File,
        mut scan: Scan<'_>,
    ) -> Result<Step, DbError> {
        let (page_size, start, last) = (scan.header.page_size, scan.start, scan.last);
        let frame_len = FRAME_HEADER_LEN + page_size.len();
        let mut frames = std::mem::take(&mut inner.frames);
        frames.clear();
        let mut at_end = false;
        while !(at_end || scan.commit.is_some() && frames.len() >= RANGE_LEN) {
            if frames.len() >= RANGE_LEN {
                inner.frames = Vec::new();
                drop(frames);
                return self.read_oversized(inner, wal, scan);
            }
            let old = frames.len();
            let offset = frame_offset(page_size, start.frame_no + 1) + old as u64;
            let left = match last {
                Some(last) => (last - start.frame_no) as usize * frame_len - old,
                // The file may go on with frames of older rounds, so the reads begin small.
                None => {
                    let len = wal
                        .metadata()
                        .map_err(DbError::io("look at", &self.paths.wal))?;
                    let rest = usize::try_from(len.len().saturating_sub(offset));
                    rest.unwrap_or(READ_LEN).min(old.max(FIRST_READ_LEN))
                }
            };
            let wanted = READ_LEN.min(left).next_multiple_of(frame_len);
            frames.resize(old + wanted, 0);
            let n = read_full(wal, &mut frames[old..], offset)
                .map_err(DbError::io("read", &self.paths.wal))?;
            frames.truncate(old + n - n % frame_len);
            at_end = !scan.take(&frames[old..]) || n < wanted || frames.len() == old;
            if let Some(last) = last {
                at_end |= frames.len() / frame_len >= (last - start.frame_no) as usize;
            }
        }
        if scan.commit.is_none() {
            scan.check(self.status, self.files, wal)?;
        }
        let result = match scan.commit {
            None if last.is_some() => Err(DbError::Corrupt {
                what: format!(
                    "no commit among frames {}..={}",
                    start.frame_no + 1,
                    last.unwrap_or(0)
                ),
                path: self.paths.wal.clone(),
            }),
            None => Ok(Step::Done),
            Some(commit) => self.commit_frames(inner, &frames, &scan, &commit),
        };
        if frames.capacity() > KEEP_BUFFER {
            frames = Vec::new();
        }
        inner.frames = frames;
        result
    }

    pub(super) fn commit_frames(
        &self,
        inner: &mut Writable,
        frames: &[u8],
        scan: &Scan<'_>,
        commit: &Commit,
    ) -> Result<Step, DbError> {
        let page_size = scan.header.page_size;
        // Latest version of each page: sort by page, then frame, and keep the last of each.
        let pgnos = &scan.pgnos[..commit.frame_count];
        let mut order: Vec<(Pgno, usize)> = pgnos.iter().copied().zip(0..).collect();
        order.sort_unstable();
        let lock_pgno = page_size.lock_pgno();
        let mut pages = PageList::with_capacity(order.len());
        for (i, (pgno, frame)) in order.iter().enumerate() {
            let is_last = order.get(i + 1).is_none_or(|(next, _)| next != pgno);
            if is_last && pgno.get() <= commit.page_count && *pgno != lock_pgno {
                let at = frame * (FRAME_HEADER_LEN + page_size.len()) + FRAME_HEADER_LEN;
                pages.push((*pgno, PageData::Borrowed(&frames[at..at + page_size.len()])));
            }
        }
        self.commit_pages(inner, page_size, commit, pages)
    }

    pub(super) fn commit_pages(
        &self,
        inner: &mut Writable,
        page_size: PageSize,
        commit: &Commit,
        mut pages: PageList<'_>,
    ) -> Result<Step, DbError> {
        if self.has_page_sums(inner) {
            // Add the checksums as a checkpoint does, because replicas write these pages into their
            // files.
            let (mut summed, mut page) = (PageBuffer::default(), vec![0; page_size.len()]);
            for (pgno, data) in pages {
                page.copy_from_slice(&data);
                page_sum::put(&mut page);
                summed.push(pgno, &page);
            }
            pages = summed.into_pages();
        }
        let known = if inner.page_size == Some(page_size) {
            inner.page_count
        } else {
            0
        };
        let filler = self.missing_pages(known, commit.page_count, page_size, &pages)?;
        let is_filled = !filler.is_empty();
        if is_filled {
            pages.extend(filler);
            pages.sort_unstable_by_key(|(pgno, _)| *pgno);
        }
        let range = Range {
            page_size,
            page_count: commit.page_count,
            tx_count: commit.tx_count,
            pages,
            cursor: Some(commit.cursor),
            is_forwarded: commit.is_forwarded,
        };
        if known == 0 && is_filled && !self.programs.is_index_open() {
            self.mark_provisional(inner)?;
        }
        litefs_base::disk::crash_point(steps::CAPTURE_WAL);
        self.commit_range(inner, range)?;
        Ok(Step::More)
    }

    /// Returns whether pages of the database file have checksums of their own, which frames of its
    /// WAL lack.
    pub(crate) fn has_page_sums(&self, inner: &mut Writable) -> bool {
        let known = &mut inner.wal.has_page_sums;
        *known.get_or_insert_with(|| {
            Current::open(&self.paths.main)
                .is_ok_and(|main| crate::files::view::has_page_sums(&main))
        })
    }

    /// Finds pages of a grown database that no frame carries: SQLite reads them from the file, or
    /// as zeros.
    fn missing_pages(
        &self,
        known: u32,
        page_count: u32,
        page_size: PageSize,
        pages: &[(Pgno, PageData<'_>)],
    ) -> Result<PageList<'static>, DbError> {
        let grown = page_count.saturating_sub(known) as usize;
        let first = pages.partition_point(|(pgno, _)| pgno.get() <= known);
        if pages.len() - first >= grown {
            return Ok(Vec::new());
        }
        let mut have = pages[first..].iter().map(|(pgno, _)| *pgno).peekable();
        let mut missing = PageBuffer::default();
        let (path, mut main) = (&self.paths.main, None);
        for pgno in (known + 1..=page_count).filter_map(Pgno::new) {
            if have.next_if_eq(&pgno).is_some() || pgno == page_size.lock_pgno() {
                continue;
            }
            let file = match &main {
                Some(file) => file,
                None => main.insert(Current::open(path).map_err(DbError::io("open", path))?),
            };
            let mut data = vec![0; page_size.len()];
            read_full(file, &mut data, page_size.offset(pgno))
                .map_err(DbError::io("read", path))?;
            missing.push(pgno, &data);
        }
        Ok(missing.into_pages())
    }

    /// Opens the wal-index in the mount, if that is needed. A program is about to write the WAL.
    pub fn attach_index(&self) {
        let is_unreadable = self.programs.is_index_unreadable.load(Ordering::Acquire);
        if !self.programs.is_index_open() || is_unreadable || self.programs.trusts_index() {
            return;
        }
        let Some(inv) = self.node.invalidator() else {
            return;
        };
        let Some(index) = inv.file(&with_suffix(&self.paths.relative, "-shm")) else {
            // It was removed, or is about to be made.
            return self.programs.attach_at_next_write();
        };
        if let Some(mut inner) = self.lock_if_writable() {
            // The wal-index was built from the frames, so it shows all that was written before.
            inner.settle_pending();
            inner.forget_index_change();
        }
        match inv.follow_shared_memory(&index) {
            Ok(()) => {}
            // The caller only opens the WAL, while another program makes or removes the wal-index.
            Err(error) if error.kind() == NotFound => self.programs.attach_at_next_write(),
            Err(error) => {
                (self.programs.is_index_unreadable).store(true, Ordering::Release);
                tracing::warn!(
                    db = %self.name, %error,
                    "cannot open the wal-index in the mount: replicas may get the last commit of \
                     a program that is killed, although it did not take place"
                );
            }
        }
        // A capture that goes by the frames must not see the coming write.
        self.wait_for_capture();
    }

    /// Waits for a capture that is under way. It may have chosen the files that it reads before a
    /// program began to write to the kernel's cache.
    pub fn wait_for_capture(&self) {
        drop(self.lock_if_writable());
    }
}

/// Returns a place in the WAL with the running checksum that the file has there.
fn with_stored_sum(wal: &File, header: &WalHeader, at: WalCursor) -> std::io::Result<WalCursor> {
    let sum = Frames::in_file(wal).checksum_after(header, at.frame_no)?;
    let WalChecksum(checksum1, checksum2) = sum.unwrap_or(UNSIGNED);
    Ok(WalCursor {
        checksum1,
        checksum2,
        ..at
    })
}

/// Reads a committed frame into `frame`. Returns its header, if the frame is whole and intact.
pub(super) fn read_intact(
    wal: &File,
    header: &WalHeader,
    frame_no: u32,
    frame: &mut [u8],
) -> std::io::Result<Option<WalFrameHeader>> {
    let before = Frames::in_file(wal).checksum_after(header, frame_no - 1)?;
    let len = read_full(wal, frame, frame_offset(header.page_size, frame_no))?;
    let head = frame.first_chunk().and_then(WalFrameHeader::decode);
    Ok(head.filter(|head| {
        let (before, page) = (before.unwrap_or(UNSIGNED), &frame[FRAME_HEADER_LEN..]);
        len == frame.len() && is_intact(header, before, head, page)
    }))
}

/// Returns how far the WAL is committed, if it has a commit.
fn committed_extent(live: LiveHeader, header: &WalHeader) -> Option<Extent> {
    match live {
        LiveHeader::Absent => Some(Extent::Frames),
        LiveHeader::Valid(index) if index.salts == header.salts => Some(Extent::Index(index)),
        // Other salts: this round has no commit yet, or it ended and is captured (INV-DB-2).
        LiveHeader::Valid(_) | LiveHeader::Invalid => None,
    }
}

/// Returns where the uncaptured frames of a WAL begin, given the cursor of the last capture.
pub(super) fn start_in(header: &WalHeader, cursor: Option<WalCursor>) -> WalCursor {
    let (salt1, salt2) = (header.salts.0, header.salts.1);
    match cursor {
        Some(c) if (c.salt1, c.salt2) == (salt1, salt2) && c.frame_no > 0 => c,
        _ => WalCursor {
            salt1,
            salt2,
            frame_no: 0,
            checksum1: header.checksum().0,
            checksum2: header.checksum().1,
        },
    }
}

/// How far the WAL is committed.
pub(super) enum Extent {
    /// As the wal-index says.
    Index(WalIndexHeader),
    /// As far as the frames themselves are valid.
    Frames,
    /// As `Frames`, but only up to the next commit.
    NextCommit,
}
