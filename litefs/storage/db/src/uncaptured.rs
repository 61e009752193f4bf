//! Tracks writes to a database file that no scan could capture yet, and names them as a problem.
//!
//! ```text
//! captured ──a scan fails──▶ waiting ──▶ overdue ──a program still has the lock──▶ named
//!     ▲                                                                              │
//!     └──────────────────────────── any capture ─────────────────────────────────────┘
//! ```
//!
//! With `synchronous=OFF` and no journal, a commit makes the same system calls as a spill of an
//! open transaction. Only the release of the lock tells them apart, and `locking_mode=EXCLUSIVE`
//! never releases it. A named database counts as not replicated: the log, the status and the
//! backup say so.
//!
//! INV-SYNC-2: a write that cannot be captured is never reported as backed up or confirmed, and no
//! response leaves the gate whose request may have made it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Stamp;

/// The cause and the remedy, for every place that names such a database.
pub const UNCAPTURED_ADVICE: &str = "a program keeps the database locked, and litefs cannot tell \
    its commits from an open transaction; set `synchronous=NORMAL` or `journal_mode=WAL` in it, or \
    have it close the database";

/// How long writes wait for a pause, before a sync scans the file while its program waits.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);
/// A larger file waits longer, by one second for each so many bytes. Its scan takes longer too.
const BYTES_PER_SECOND: u64 = 100_000_000;
/// How long overdue writes wait for such a sync, before the database is named.
const NAMED_AFTER: Duration = Duration::from_millis(1500);

/// The writes of one database that wait for a capture. A leaf lock.
#[derive(Debug, Default)]
pub(super) struct Uncaptured(Mutex<Option<Writes>>);

#[derive(Debug)]
struct Writes {
    overdue_at: Instant,
    stamp: Stamp,
    /// Whether a further write would have changed that stamp, when a scan last saw it.
    is_settled: bool,
    /// A time after the last write.
    written_at: Instant,
    is_compared: bool,
    is_named: bool,
}

impl Uncaptured {
    /// Notes a scan that has failed. `is_locked` says that a program has a write lock.
    ///
    /// If the database is named, this calls `publish` with a time after its last write, before any
    /// other thread learns of the name.
    pub(super) fn note(
        &self,
        (stamp, is_settled): (Stamp, bool),
        is_locked: bool,
        now: Instant,
        publish: impl FnOnce(Instant),
    ) {
        let mut writes = self.0.lock();
        let scan_time = Duration::from_millis(stamp.size / (BYTES_PER_SECOND / 1000));
        let writes = writes.get_or_insert(Writes {
            overdue_at: now + OVERDUE_AFTER + scan_time,
            stamp,
            is_settled,
            written_at: now,
            is_compared: false,
            is_named: false,
        });
        // Two writes in one tick of the kernel's clock can leave the same stamp.
        if writes.stamp != stamp || !writes.is_settled {
            writes.written_at = now;
        }
        writes.is_compared &= writes.stamp == stamp;
        (writes.stamp, writes.is_settled) = (stamp, is_settled);
        writes.is_named |= is_locked && now >= writes.overdue_at + NAMED_AFTER;
        if writes.is_named {
            publish(writes.written_at);
        }
    }

    /// Notes that no write waits any more.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns `true` once for a stamp that an earlier scan has seen too.
    pub(super) fn take_comparison(&self, stamp: Stamp) -> bool {
        let mut writes = self.0.lock();
        let still = writes.as_mut().filter(|writes| writes.stamp == stamp);
        still.is_some_and(|writes| !std::mem::replace(&mut writes.is_compared, true))
    }

    pub(super) fn is_overdue(&self) -> bool {
        (self.0.lock().as_ref()).is_some_and(|writes| Instant::now() >= writes.overdue_at)
    }

    pub(super) fn is_named(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|writes| writes.is_named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_counts_as_new_until_a_write_would_have_changed_it() {
        let file = tempfile::tempfile().unwrap();
        let stamp = Stamp::of_descriptor(&file).unwrap();
        let (uncaptured, began) = (Uncaptured::default(), Instant::now());
        let note = |second, is_settled| {
            let (now, mut published) = (began + Duration::from_secs(second), None);
            uncaptured.note((stamp, is_settled), true, now, |at| published = Some(at));
            published.map(|at| (at - began).as_secs())
        };
        let seen = [note(0, false), note(3, false), note(4, true), note(5, true)];
        assert_eq!(seen, [None, Some(3), Some(4), Some(4)]);
    }
}
