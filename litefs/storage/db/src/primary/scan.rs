//! Walks the frames of a WAL, checks each one, and finds the last commit among them (INV-DB-9).

use std::fs::File;

use litefs_ltx::Pgno;
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader, frame_offset,
};

use super::frames::UNSIGNED;
use crate::files::view::is_unsigned;
use crate::log::WalCursor;
use crate::{DbError, DbFiles, Status};

/// A commit found among frames.
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    /// Frames from the start of the range, including the commit frame.
    pub(super) frame_count: usize,
    /// Commits from the start of the range, including this one.
    pub(super) tx_count: u64,
    pub(super) page_count: u32,
    pub(super) cursor: WalCursor,
    /// The database is borrowed, so the primary must accept this commit first (see
    /// `primary::forwarded`).
    pub(super) is_forwarded: bool,
}

/// Walks frames, keeping the page number of each and the last commit.
pub(super) struct Scan<'a> {
    pub(super) header: &'a WalHeader,
    pub(super) start: WalCursor,
    /// The last frame that is known to be committed. `None`: the frames' own checksums say where
    /// the WAL ends.
    pub(super) last: Option<u32>,
    /// Frames without checksums count too, after those that have them.
    pub(super) ends_unsigned: bool,
    /// The walk ends with the first commit.
    pub(super) ends_at_commit: bool,
    /// The program has written all the frames of the walk, and is about to show them.
    pub(super) is_written: bool,
    running: WalChecksum,
    pub(super) pgnos: Vec<Pgno>,
    tx_count: u64,
    pub(super) commit: Option<Commit>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(header: &'a WalHeader, start: WalCursor, last: Option<u32>) -> Scan<'a> {
        let running = WalChecksum(start.checksum1, start.checksum2);
        Scan {
            header,
            start,
            last,
            ends_unsigned: false,
            ends_at_commit: false,
            is_written: false,
            running,
            pgnos: Vec::new(),
            tx_count: 0,
            commit: None,
        }
    }

    /// Scans the next frames. Returns `false` at the first invalid one, and at the walk's end.
    pub(super) fn take(&mut self, frames: &[u8]) -> bool {
        for frame in frames.chunks_exact(FRAME_HEADER_LEN + self.header.page_size.len()) {
            let head = frame.first_chunk().and_then(WalFrameHeader::decode);
            let Some(head) = head.filter(|head| self.counts(head, &frame[FRAME_HEADER_LEN..]))
            else {
                return false;
            };
            self.running = head.checksum;
            self.pgnos.push(head.pgno);
            if head.commit > 0 {
                self.tx_count += 1;
                let frame_no =
                    self.start.frame_no + u32::try_from(self.pgnos.len()).unwrap_or(u32::MAX);
                self.commit = Some(Commit {
                    frame_count: self.pgnos.len(),
                    tx_count: self.tx_count,
                    page_count: head.commit,
                    cursor: WalCursor {
                        frame_no,
                        checksum1: head.checksum.0,
                        checksum2: head.checksum.1,
                        ..self.start
                    },
                    is_forwarded: false,
                });
                if self.ends_at_commit {
                    return false;
                }
            }
        }
        true
    }

    fn counts(&self, head: &WalFrameHeader, page: &[u8]) -> bool {
        let (wal, before) = (self.header, self.running);
        match self.last {
            Some(_) => is_intact(wal, before, head, page),
            None if is_unsigned(head) => self.ends_unsigned,
            None => {
                is_valid(wal, before, head, page)
                    || self.is_written && head.salts == wal.salts && has_page_sum(page)
            }
        }
    }

    /// Returns the frame after those that the walk has found valid.
    pub(super) fn next_frame_no(&self) -> u32 {
        let valid_count = u32::try_from(self.pgnos.len()).unwrap_or(u32::MAX);
        (self.start.frame_no.saturating_add(valid_count)).saturating_add(1)
    }

    /// Fails if the walk has ended at a committed frame, because that is bad or missing.
    pub(super) fn check(
        &self,
        status: &Status,
        files: &DbFiles,
        wal: &File,
    ) -> Result<(), DbError> {
        let Some(last) = self.last.filter(|last| self.next_frame_no() <= *last) else {
            return Ok(());
        };
        let end = frame_offset(self.header.page_size, last + 1);
        Err(status.bad_frame.note(files, wal, self.next_frame_no(), end))
    }
}

/// Returns whether a frame passes SQLite's checksum, which continues from `before`.
fn is_valid(wal: &WalHeader, before: WalChecksum, head: &WalFrameHeader, page: &[u8]) -> bool {
    *head == WalFrameHeader::next(wal, before, head.pgno, head.commit, page)
}

/// Returns whether a page ends in a checksum of its own. Older versions of `cksumvfs` add it after
/// the frame's checksum was computed (`cksmWrite` in ext/misc/cksumvfs.c of 3.40).
pub(super) fn has_page_sum(page: &[u8]) -> bool {
    // A page that was lost reads as zeros, and those pass.
    page_sum::is_right(page) && page.iter().any(|byte| *byte != 0)
}

/// Returns whether a frame that is known to be committed is as its program wrote it.
///
/// That cannot be checked for a frame without a checksum, nor for the frame after one.
pub(super) fn is_intact(
    wal: &WalHeader,
    before: WalChecksum,
    head: &WalFrameHeader,
    page: &[u8],
) -> bool {
    is_unsigned(head)
        || head.salts == wal.salts
            && (before == UNSIGNED || is_valid(wal, before, head, page) || has_page_sum(page))
}
