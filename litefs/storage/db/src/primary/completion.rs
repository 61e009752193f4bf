//! Tells which commit a write to the WAL completes. It only reads.
//!
//! The file format decides (INV-WAL-1): a commit is complete once the running checksum holds up to
//! its commit frame. So writes may come in any order and size. SQLite writes a frame's header first
//! up to 3.54, and its page first from 3.55 on (`walWriteOneFrame` in wal.c).
//!
//! Two kinds of commit are not valid by the format, although SQLite's wal-index shows them:
//! - Up to 3.50.1, frames stay without checksums after a savepoint was rolled back, if a frame
//!   behind that savepoint had been overwritten (`sqlite3WalSavepointUndo`).
//! - Older versions of `cksumvfs` change a page after its frame's checksum was computed
//!   (`cksmWrite` in ext/misc/cksumvfs.c of 3.40).
//!
//! Those versions write their frames front to back, and the commit frame last. Only a transaction
//! that is written so completes such a commit.
//!
//! A commit whose frames are invalid may still get further writes. It is known to be bad only if it
//! has filled each frame once, and its commit frame has a checksum. SQLite rewrites no such commit.

use std::io;
use std::ops::Range;

use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WAL_HEADER_LEN, WalChecksum, WalFrameHeader,
    WalHeader, WalReader, frame_len, frame_offset,
};

use super::frames::{Frames, UNSIGNED, within};
use super::scan::has_page_sum;
use crate::files::view::is_unsigned;
use crate::log::WalCursor;
use crate::programs::wal_writes::{Order, WalWrites};
use litefs_base::files::read_full;

/// Frames that are read at a time.
const FRAMES_AT_ONCE: u32 = 16;
/// Where a frame's header has its salts and its checksum.
const SIGNATURE: Range<usize> = 8..FRAME_HEADER_LEN;

/// A write to a WAL that is about to happen.
pub(super) struct WalWrite<'a> {
    pub(super) frames: &'a Frames<'a>,
    /// The header of the WAL after the write.
    pub(super) header: WalHeader,
}

/// The commits that one write completes. SQLite may repeat a commit frame as padding.
#[derive(Debug, Clone, Copy)]
pub(super) struct Completed {
    /// The place after which the frames to log begin.
    pub(super) start: WalCursor,
    /// The first and the last commit frame.
    pub(super) first: u32,
    pub(super) last: u32,
    pub(super) commit_count: u64,
    /// The commit frame has no checksum, and may get one yet.
    pub(super) is_unsigned: bool,
}

/// The effect of a write on the open transaction.
#[derive(Debug, Default)]
pub(super) struct Effect {
    pub(super) completed: Option<Completed>,
    /// A commit frame would be valid only by bytes of an earlier round, which begin here.
    pub(super) leftover: Option<u64>,
    /// The write is the last one of a commit, and this frame of it fails its checksum.
    pub(super) bad_frame: Option<u32>,
}

impl<'a> WalWrite<'a> {
    /// Returns `None` if the WAL has no valid header after the write.
    pub(super) fn of(frames: &'a Frames<'a>) -> io::Result<Option<WalWrite<'a>>> {
        let mut head = [0; WAL_HEADER_LEN];
        let len = frames.read(&mut head, 0)?;
        let header = WalHeader::decode(&head[..len]).ok();
        Ok(header.map(|header| WalWrite { frames, header }))
    }

    /// Finds the commits after `start` that the write completes. `shown_sum` returns the running
    /// checksum at `start` that the wal-index has.
    pub(super) fn effect(
        &self,
        writes: &mut WalWrites,
        mut start: WalCursor,
        shown_sum: impl FnOnce() -> Option<WalChecksum>,
    ) -> io::Result<Effect> {
        let range = self.frames.range();
        let order = writes.follow(&self.header, self.end_of(start.frame_no), range.clone());
        if self.signs(start.frame_no)? {
            writes.end_signing(range.end);
        }
        let first = self.frame_at(range.start).max(start.frame_no + 1);
        let last = self.frame_at(range.end - 1);
        writes.valid_to = writes.valid_to.clamp(start.frame_no, first - 1);
        let commit_head = self.note_commit_frames(writes, first..last + 1)?;
        if writes.last_commit_frame <= start.frame_no {
            return Ok(Effect::default()); // most writes end here
        }
        let Some(sum) = self.checksum_at(start, order, shown_sum)? else {
            return Ok(Effect::default());
        };
        (start.checksum1, start.checksum2) = (sum.0, sum.1);
        let mut effect = Effect::default();
        let complete = |effect: &mut Effect, frame_no, is_unsigned| {
            let earlier = effect.completed;
            effect.completed = Some(Completed {
                start,
                first: earlier.map_or(frame_no, |earlier| earlier.first),
                last: frame_no,
                commit_count: earlier.map_or(1, |earlier| earlier.commit_count + 1),
                is_unsigned,
            });
        };
        let (round_end, after) = (writes.round_end(), writes.valid_to);
        let sum = match after == start.frame_no {
            true => sum,
            false => self.stored_sum(after)?.unwrap_or(UNSIGNED),
        };
        writes.valid_to = self.walk(after, sum, writes.last_commit_frame, |frame_no| {
            if self.end_of(frame_no) > round_end {
                effect.leftover = Some(round_end);
            } else if frame_no >= first {
                complete(&mut effect, frame_no, false);
            }
        })?;
        let Some(head) = commit_head.filter(|_| writes.valid_to < last) else {
            return Ok(effect);
        };
        let is_in_order = order.is_appended && order.end == self.end_of(last);
        if is_unsigned(&head) {
            if is_in_order && order.has_overwritten {
                complete(&mut effect, last, true);
            }
        } else if is_in_order && has_page_sum(&self.frame(last)?[FRAME_HEADER_LEN..]) {
            complete(&mut effect, last, false);
        } else if order.filled_end == Some(self.end_of(last)) {
            // An earlier commit without checksums may be waiting for its capture.
            let stop = writes.valid_to + 1;
            let head = self.frames.head(&self.header, stop)?;
            effect.bad_frame = head.is_none_or(|head| !is_unsigned(&head)).then_some(stop);
        }
        Ok(effect)
    }

    /// Returns whether the write is a frame's header, with the salts of this round. That is the
    /// last write of a commit whose checksums come afterwards (`walRewriteChecksums` in wal.c).
    fn signs(&self, frame_no: u32) -> io::Result<bool> {
        let Some(start) = frame_no.checked_sub(1).map(|before| self.end_of(before)) else {
            return Ok(false);
        };
        if self.frames.range() != (start..start + FRAME_HEADER_LEN as u64) {
            return Ok(false);
        }
        let head = self.frames.head(&self.header, frame_no)?;
        Ok(head.is_some_and(|head| head.salts == self.header.salts))
    }

    /// Notes the commit frames among `frame_nos`. Returns the last frame's header, if it is one.
    fn note_commit_frames(
        &self,
        writes: &mut WalWrites,
        frame_nos: Range<u32>,
    ) -> io::Result<Option<WalFrameHeader>> {
        if self.frames.range().start < WAL_HEADER_LEN as u64 {
            // Frames may have come before the header that makes them valid.
            let end = writes.round_end().min(self.frames.wal.metadata()?.len());
            let last = self.frame_at(end.saturating_sub(1));
            writes.last_commit_frame = writes.last_commit_frame.max(last);
        }
        let mut last = None;
        for frame_no in frame_nos {
            last = self.frames.head(&self.header, frame_no)?.filter(|head| {
                head.commit > 0 && (head.salts == self.header.salts || is_unsigned(head))
            });
            if last.is_some() {
                writes.last_commit_frame = writes.last_commit_frame.max(frame_no);
            }
        }
        Ok(last)
    }

    /// Checks the frames after `after` up to `until`, and calls `on_commit` with each valid commit
    /// frame. Returns the last valid frame.
    fn walk(
        &self,
        after: u32,
        checksum: WalChecksum,
        until: u32,
        mut on_commit: impl FnMut(u32),
    ) -> io::Result<u32> {
        let page_size = self.header.page_size;
        let mut at = litefs_sqlite_format::wal::WalCursor {
            frame_no: after,
            checksum,
        };
        let mut bytes = Vec::new();
        while at.frame_no < until {
            let count = (until - at.frame_no).min(FRAMES_AT_ONCE);
            bytes.resize(count as usize * within(frame_len(page_size)), 0);
            let len = self.frames.read(&mut bytes, at.offset(page_size))?;
            let mut reader = WalReader::new(self.header, at, &bytes[..len]);
            while let Some(frame) = reader.next_frame() {
                if frame.header.commit > 0 {
                    on_commit(frame.frame_no);
                }
            }
            let wanted = at.frame_no + count;
            at = reader.cursor();
            if at.frame_no < wanted {
                break;
            }
        }
        Ok(at.frame_no)
    }

    /// Returns the running checksum from which the frames after `start` continue, if it is known.
    fn checksum_at(
        &self,
        start: WalCursor,
        order: Order,
        shown_sum: impl FnOnce() -> Option<WalChecksum>,
    ) -> io::Result<Option<WalChecksum>> {
        let captured = WalChecksum(start.checksum1, start.checksum2);
        if captured != UNSIGNED {
            return Ok(Some(captured));
        }
        // The commit had no checksum when it was captured.
        if let Some(sum) = self.stored_sum(start.frame_no)? {
            return Ok(Some(sum));
        }
        // It still has none. The next frame's checksum was computed from the wanted one.
        let next = start.frame_no + 1;
        let frame = self.frame(next)?;
        let Some(head) = frame.first_chunk().and_then(WalFrameHeader::decode) else {
            return Ok(None);
        };
        let sum = (head.checksum)
            .before(self.header.order, &frame[FRAME_HEADER_LEN..])
            .before(self.header.order, &frame[..SIGNATURE.start]);
        // That gives a result for any bytes, so the frame must be known to be whole.
        // `walRewriteChecksums` continues from the zeros in the file.
        let is_whole =
            order.end >= self.end_of(next) || sum == UNSIGNED || shown_sum() == Some(sum);
        Ok(is_whole.then_some(sum))
    }

    /// Returns the first frame up to `captured` whose page, page number or commit mark the write
    /// changes. SQLite may still add the checksums of a commit that is captured.
    pub(super) fn first_changed(&self, captured: u32) -> io::Result<Option<u32>> {
        let (offset, data) = self.frames.coming;
        let begin = offset.max(WAL_HEADER_LEN as u64);
        let end = self.frames.range().end.min(self.end_of(captured));
        if begin >= end {
            return Ok(None);
        }
        let mut there = vec![0; within(end - begin)];
        let len = read_full(self.frames.wal, &mut there, begin)?;
        let pairs = there[..len].iter().zip(&data[within(begin - offset)..]);
        let mut changed = (begin..).zip(pairs).filter(|(_, (old, new))| old != new);
        let frame_len = frame_len(self.header.page_size);
        let is_content = |at: u64| {
            let in_frame = (at - WAL_HEADER_LEN as u64) % frame_len;
            !SIGNATURE.contains(&within(in_frame))
        };
        let found = changed.find(|(at, _)| is_content(*at));
        Ok(found.map(|(at, _)| self.frame_at(at)))
    }

    /// Returns the commit at `captured` again, if the write changes frames from `changed` on and
    /// all checksums stay as they are. The earlier bytes were another transaction's then, which the
    /// checksum could not tell from these.
    pub(super) fn same_commit(
        &self,
        changed: u32,
        captured: WalCursor,
    ) -> io::Result<Option<Completed>> {
        let (after, last) = (changed - 1, captured.frame_no);
        let end = WalChecksum(captured.checksum1, captured.checksum2);
        let Some(sum) = self.stored_sum(after)? else {
            return Ok(None);
        };
        let mut commit_count = 0;
        let is_same = self.stored_sum(last)? == Some(end)
            && self.walk(after, sum, last, |_| commit_count += 1)? == last;
        let start = WalCursor {
            frame_no: after,
            checksum1: sum.0,
            checksum2: sum.1,
            ..captured
        };
        Ok(is_same.then_some(Completed {
            start,
            first: last,
            last,
            commit_count,
            is_unsigned: false,
        }))
    }

    fn stored_sum(&self, frame_no: u32) -> io::Result<Option<WalChecksum>> {
        self.frames.checksum_after(&self.header, frame_no)
    }

    fn frame(&self, frame_no: u32) -> io::Result<Vec<u8>> {
        let page_size = self.header.page_size;
        let mut frame = vec![0; within(frame_len(page_size))];
        (self.frames).read(&mut frame, frame_offset(page_size, frame_no))?;
        Ok(frame)
    }

    /// Returns the frame that has a byte, or 0 for the WAL's header.
    fn frame_at(&self, offset: u64) -> u32 {
        let Some(offset) = offset.checked_sub(WAL_HEADER_LEN as u64) else {
            return 0;
        };
        let frame_no = offset / frame_len(self.header.page_size) + 1;
        // The callers add 1.
        u32::try_from(frame_no).map_or(u32::MAX - 1, |no| no.min(u32::MAX - 1))
    }

    /// Returns where a frame ends. Frame 0 is the WAL's header.
    fn end_of(&self, frame_no: u32) -> u64 {
        frame_offset(self.header.page_size, frame_no + 1)
    }
}
