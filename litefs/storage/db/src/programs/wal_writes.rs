//! Remembers where programs have written in the WAL. It does no I/O.
//!
//! The file format says which frames are valid (`primary::completion`). It cannot say who wrote a
//! byte, because a WAL is reused: a *round* lasts from one reset to the next, and overwrites the
//! bytes of earlier rounds.
//!
//! INV-HELD-4: every write of this round that litefs has served ends at or before `round_end`. That
//! includes writes that came before the round's header, and transactions that were rolled back.

use std::ops::Range;

use litefs_sqlite_format::wal::{WAL_HEADER_LEN, WalHeader, WalSalts, frame_len};

/// The writes that litefs has served for one WAL. All ends are offsets in the file.
#[derive(Debug)]
pub(crate) struct WalWrites {
    /// The round to which the other fields belong.
    salts: Option<WalSalts>,
    round_end: u64,
    /// The end of the writes since the last pending commit, whatever their round.
    open_end: u64,
    /// No commit frame has been written after this frame.
    pub(crate) last_commit_frame: u32,
    /// The frames up to this one were valid when they were read, and were not written since.
    pub(crate) valid_to: u32,
    /// The open transaction has written its frames up to here, front to back and without a gap.
    in_order_end: u64,
    /// It has written a page again, in the frame that the page already had.
    has_overwritten: bool,
    /// Where the open transaction begins, and how many bytes it has written. That is `None` unless
    /// it fills one frame after the other, and writes each byte once.
    filled: (u64, Option<u64>),
}

/// How a write relates to the earlier writes of its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Order {
    /// The transaction has written its frames up to here, front to back and without a gap.
    pub(crate) end: u64,
    /// This write is the last of those.
    pub(crate) is_appended: bool,
    /// The transaction has written a page again, in the frame that the page already had.
    pub(crate) has_overwritten: bool,
    /// The transaction has filled one frame after the other up to here, and wrote no byte twice.
    pub(crate) filled_end: Option<u64>,
}

impl Default for WalWrites {
    fn default() -> WalWrites {
        WalWrites {
            salts: None,
            round_end: u64::MAX,
            // A program may have begun a transaction before litefs knew the database.
            open_end: u64::MAX,
            last_commit_frame: 0,
            valid_to: 0,
            in_order_end: 0,
            has_overwritten: false,
            filled: (0, None),
        }
    }
}

impl WalWrites {
    /// Notes a write that ends at `end`. Every served write comes here, before it happens.
    pub(crate) fn note(&mut self, end: u64) {
        self.round_end = self.round_end.max(end);
        self.open_end = self.open_end.max(end);
    }

    /// Follows a noted write in the round of `header`. The captured frames end at `captured_end`.
    pub(crate) fn follow(
        &mut self,
        header: &WalHeader,
        captured_end: u64,
        write: Range<u64>,
    ) -> Order {
        if self.salts != Some(header.salts) {
            *self = WalWrites {
                salts: Some(header.salts),
                round_end: self.open_end,
                open_end: self.open_end,
                // The first transaction of a WAL takes new salts whenever it begins again at frame
                // 1, also after a savepoint (`walFrames` in wal.c).
                has_overwritten: self.has_overwritten,
                ..WalWrites::default()
            };
        }
        self.in_order_end = self.in_order_end.max(captured_end);
        let begin = write.start.max(captured_end);
        let begins_frame =
            (begin - WAL_HEADER_LEN as u64).is_multiple_of(frame_len(header.page_size));
        let is_new = write.end > captured_end;
        // A rollback, also to a savepoint, goes back to the start of a frame.
        let is_appended =
            is_new && (begin == self.in_order_end || begin < self.in_order_end && begins_frame);
        if is_appended {
            self.in_order_end = write.end;
        } else if is_new && begin < self.in_order_end {
            self.has_overwritten = true;
        }
        if self.filled.0 != captured_end {
            self.filled = (captured_end, Some(0));
        }
        if is_new {
            let frame_len = frame_len(header.page_size);
            self.filled.1 = self.filled.1.and_then(|len| {
                let frame = captured_end + len - len % frame_len;
                let is_next =
                    begin == captured_end + len || begin >= frame && write.end <= frame + frame_len;
                is_next.then_some(len + write.end - begin)
            });
        }
        Order {
            filled_end: self.filled.1.map(|len| captured_end + len),
            end: self.in_order_end,
            is_appended,
            has_overwritten: self.has_overwritten,
        }
    }

    /// Notes that the open transaction has become a pending commit, or was refused.
    pub(crate) fn end_transaction(&mut self) {
        (self.open_end, self.has_overwritten, self.filled) = (0, false, (0, None));
        self.valid_to = 0;
    }

    /// Notes that the writes up to `end` have only added the checksums of the last commit. They are
    /// no early writes of the next round.
    pub(crate) fn end_signing(&mut self, end: u64) {
        if self.open_end <= end {
            self.open_end = 0;
        }
    }

    /// Returns the offset from which the file has only bytes of earlier rounds (INV-HELD-4).
    pub(crate) const fn round_end(&self) -> u64 {
        self.round_end
    }
}

#[cfg(test)]
mod tests {
    use litefs_ltx::PageSize;
    use litefs_sqlite_format::wal::ByteOrder;

    use super::*;

    const FRAME_LEN: u64 = 24 + 4096;

    fn write(writes: &mut WalWrites, salt: u32, range: Range<u64>) -> Order {
        let header = WalHeader {
            order: ByteOrder::NATIVE,
            page_size: PageSize::new(4096).unwrap(),
            checkpoint_seq: salt,
            salts: WalSalts(salt, 0),
        };
        writes.note(range.end);
        writes.follow(&header, 32, range)
    }

    fn head(frame_no: u64) -> Range<u64> {
        let at = 32 + (frame_no - 1) * FRAME_LEN;
        at..at + 24
    }

    fn page(frame_no: u64) -> Range<u64> {
        head(frame_no).end..head(frame_no + 1).start
    }

    #[test]
    fn no_byte_counts_as_left_over_in_a_round_whose_start_was_not_seen() {
        let mut writes = WalWrites::default();
        write(&mut writes, 1, head(1));
        writes.end_transaction();
        write(&mut writes, 1, head(2));
        assert_eq!(writes.round_end(), u64::MAX);
    }

    #[test]
    fn a_page_that_comes_before_the_header_of_its_round_belongs_to_that_round() {
        let mut writes = WalWrites::default();
        write(&mut writes, 1, page(9));
        writes.end_transaction();
        write(&mut writes, 1, page(2));
        write(&mut writes, 2, 0..32);
        assert_eq!(writes.round_end(), page(2).end);
    }

    #[test]
    fn only_frames_that_are_written_front_to_back_are_in_order() {
        let last = |ranges: &[Range<u64>]| {
            let mut writes = WalWrites::default();
            let all = ranges.iter().map(|r| write(&mut writes, 1, r.clone()));
            let order = all.collect::<Vec<_>>().pop().unwrap();
            (order.is_appended, order.end, order.has_overwritten)
        };
        let two = [head(1), page(1), head(2), page(2)];
        assert_eq!(last(&two), (true, page(2).end, false));
        let undone = [&two[..], &[page(2), head(1), page(1)]].concat();
        assert_eq!(last(&undone), (true, page(1).end, true));
        let page_first = [page(1), head(1), page(2), head(2)];
        assert_eq!(last(&page_first), (false, head(1).end, false));
    }
}
