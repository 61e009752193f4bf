//! Keeps what the feed of changes needs of each range: its commits, and the pages before them.
//!
//! | module | job |
//! |---|---|
//! | this one | the queue of ranges, and its bounds |
//! | `db::tap_recorder` | fills the queue, under the database's lock |
//! | `db::tap_reader` | empties it, and reads pages as they were before the queued ranges |
//!
//! INV-FEED-3: the queue leads without a hole to the database's position. Whatever moves the
//! position without recording a range, such as a snapshot, leaves a range without [`Writes`].
//!
//! The queue never makes a writer wait. When it is full, it keeps less.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Thread;

use litefs_ltx::Pos;
use litefs_rows::{Commit, Page};
use litefs_sqlite_format::header::DbHeader;
use parking_lot::Mutex;

/// The most ranges that wait. Each read of a page searches them.
const MAX_RANGE_COUNT: usize = 4096;

/// The memory that the queues of all databases share, in bytes.
#[derive(Debug)]
pub struct TapRoom {
    len: usize,
    used_len: AtomicUsize,
}

/// Memory that returns to its [`TapRoom`] when this is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    room: Arc<TapRoom>,
    len: usize,
}

/// One move of a database's position.
#[derive(Debug)]
pub struct TappedRange {
    /// The position afterwards.
    pub pos: Pos,
    /// The number of pages afterwards.
    pub page_count: u32,
    /// The primary's clock at the commit, in milliseconds since 1970.
    pub timestamp_ms: i64,
    /// `None` if it is unknown which pages were written.
    pub writes: Option<Writes>,
}

/// The written pages of a range.
#[derive(Debug)]
pub struct Writes {
    /// Each written or cut off page as it was before, or `None` if that is unknown.
    pub old: BTreeMap<u32, Option<Page>>,
    /// The steps in which readers on this node saw the range.
    pub commits: Vec<Commit>,
    /// Readers on this node may have seen states that `commits` lacks.
    pub lacks_states: bool,
    pub(super) charge: Charge,
}

/// The queue of one database. It exists only while a feed reads it.
#[derive(Debug)]
pub(super) struct Tap {
    /// A leaf lock. Threads that add ranges hold the database's lock too.
    queue: Mutex<Queue>,
    room: Arc<TapRoom>,
    reader: Thread,
}

#[derive(Debug, Default)]
struct Queue {
    ranges: VecDeque<TappedRange>,
    /// The position after the last range that was added.
    end: Option<Pos>,
}

impl TapRoom {
    /// Makes a room of `len` bytes.
    #[must_use]
    pub fn new(len: usize) -> Arc<TapRoom> {
        let used_len = AtomicUsize::new(0);
        Arc::new(TapRoom { len, used_len })
    }
}

impl Writes {
    /// Returns how far the range moves the change counter, if that is known. Each commit in a
    /// rollback mode increments it (file format, section 1.3.6). `locking_mode=EXCLUSIVE` leaves it
    /// alone, and admits no other reader.
    #[must_use]
    pub fn counted_commits(&self) -> Option<u32> {
        let Some(old) = self.old.get(&1) else {
            return Some(0);
        };
        let counter = |page: &Option<Page>| Some(DbHeader::parse(page.as_ref()?)?.change_counter);
        let new = self.commits.iter().rev().find_map(|it| it.pages.get(&1))?;
        Some(counter(new)?.wrapping_sub(counter(old)?))
    }
}

impl Charge {
    /// Takes `len` more bytes, unless the range would have more than half of the free room.
    pub(super) fn add(&mut self, len: usize) -> bool {
        let fits = |used| (used + self.len + 2 * len <= self.room.len).then_some(used + len);
        let used_len = &self.room.used_len;
        let is_taken = (used_len.try_update(Ordering::Relaxed, Ordering::Relaxed, fits)).is_ok();
        self.len += if is_taken { len } else { 0 };
        is_taken
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.room.used_len.fetch_sub(self.len, Ordering::Relaxed);
    }
}

impl Tap {
    pub(super) fn new(room: Arc<TapRoom>, reader: Thread) -> Tap {
        let queue = Mutex::default();
        Tap {
            queue,
            room,
            reader,
        }
    }

    pub(super) fn charge(&self) -> Charge {
        let room = self.room.clone();
        Charge { room, len: 0 }
    }

    pub(super) fn wake_reader(&self) {
        self.reader.unpark();
    }

    pub(super) fn ends_at(&self, pos: Pos) -> bool {
        self.queue.lock().end == Some(pos)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().ranges.is_empty()
    }

    /// Adds a range that begins at `pre`.
    pub(super) fn push(&self, pre: Pos, mut range: TappedRange) {
        let mut queue = self.queue.lock();
        let is_next = queue.end == Some(pre);
        if !is_next || queue.ranges.len() >= MAX_RANGE_COUNT {
            range.writes = None; // INV-FEED-3
        }
        if range.writes.is_none() {
            // With `gated`, the newest range is never confirmed while writes flow. So an older
            // "everything" must stay, or listeners would hear nothing.
            let stays = |first: &TappedRange| {
                is_next && pre.txid < range.pos.txid && first.writes.is_none()
            };
            let kept_count = queue.ranges.front().is_some_and(stays).into();
            queue.ranges.truncate(kept_count);
        }
        queue.end = Some(range.pos);
        queue.ranges.push_back(range);
    }

    pub(super) fn pop_if(
        &self,
        admits: impl FnOnce(&mut TappedRange) -> bool,
    ) -> Option<TappedRange> {
        self.queue.lock().ranges.pop_front_if(admits)
    }

    /// Returns a page as it was before the queued ranges, or `None` if none of them wrote it.
    pub(super) fn old_page(&self, pgno: u32) -> Option<Option<Page>> {
        (self.queue.lock().ranges.iter()).find_map(|range| match &range.writes {
            Some(writes) => writes.old.get(&pgno).cloned(),
            None => Some(None),
        })
    }
}

#[cfg(test)]
mod tests {
    use litefs_ltx::Txid;

    use super::*;

    fn at(txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            ..Pos::ZERO
        }
    }

    fn push(tap: &Tap, pre: u64, post: u64) {
        let writes = Some(Writes {
            old: BTreeMap::new(),
            commits: Vec::new(),
            lacks_states: false,
            charge: tap.charge(),
        });
        tap.push(
            at(pre),
            TappedRange {
                pos: at(post),
                page_count: 1,
                timestamp_ms: 0,
                writes,
            },
        );
    }

    fn drain(tap: &Tap) -> Vec<(u64, bool)> {
        let ranges = std::iter::from_fn(|| tap.pop_if(|_| true));
        ranges
            .map(|range| (range.pos.txid.0, range.writes.is_some()))
            .collect()
    }

    #[test]
    fn a_hole_or_a_full_queue_leaves_a_range_without_writes() {
        let tap = Tap::new(TapRoom::new(0), std::thread::current());
        [(0, 1), (1, 2), (5, 6), (6, 7)]
            .into_iter()
            .for_each(|(pre, post)| push(&tap, pre, post));
        assert_eq!(drain(&tap), [(6, false), (7, true)]);
        let last = 8 + MAX_RANGE_COUNT as u64;
        (7..last).for_each(|pre| push(&tap, pre, pre + 1));
        assert_eq!(drain(&tap), [(last, false)]);
    }

    #[test]
    fn a_queue_that_overflows_again_keeps_the_range_that_is_confirmed_first() {
        let tap = Tap::new(TapRoom::new(0), std::thread::current());
        (0..3 * MAX_RANGE_COUNT as u64).for_each(|pre| push(&tap, pre, pre + 1));
        assert!(matches!(drain(&tap)[..], [(1, false), (_, false), ..]));
    }

    #[test]
    fn a_range_takes_half_of_the_free_room_and_gives_it_back() {
        let tap = Tap::new(TapRoom::new(100), std::thread::current());
        let (mut first, mut second) = (tap.charge(), tap.charge());
        assert!(first.add(50) && !first.add(1));
        assert!(second.add(25) && !second.add(1));
        drop((first, second));
        assert!(tap.charge().add(50));
    }
}
