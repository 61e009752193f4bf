//! Decides whether a WAL that has grown is polled, or waits for its next write.

use std::time::{Duration, Instant};

/// How often a database is checked while it is written.
pub(super) const WAL_POLL: Duration = Duration::from_millis(1);
/// Each multiple of this many captured bytes delays the next check by one [`WAL_POLL`], up to
/// [`WAL_POLL_MAX`]. Longer ranges log fewer versions of each page.
const BYTES_PER_POLL: u64 = 32 << 10;
pub(super) const WAL_POLL_MAX: Duration = Duration::from_millis(10);
/// How often a database is checked while the marks of responses capture it (`cluster::gating`).
/// Each further range costs every voter a sync.
const MARKED_POLL: Duration = Duration::from_millis(20);

/// The results of the earlier checks of one file.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The captured bytes of its database at the end of the last check.
    pub(super) captured_len: u64,
    /// Since when the watcher has waited for a commit.
    idle_since: Option<Instant>,
}

impl Pace {
    /// Notes that the watcher begins to wait for a write.
    pub(super) fn note_idle(&mut self, now: Instant) {
        self.idle_since.get_or_insert(now);
    }

    /// Notes that the log has grown by `len` bytes, and returns the time until the next poll.
    /// Returns nothing if the last pause was so long that a poll would have found no commit.
    pub(super) fn next_poll(
        &mut self,
        len: u64,
        is_marked: bool,
        now: Instant,
    ) -> Option<Duration> {
        let poll_count = u32::try_from(len / BYTES_PER_POLL + 1).unwrap_or(u32::MAX);
        let poll = match is_marked {
            true => MARKED_POLL,
            false => WAL_POLL_MAX.min(WAL_POLL.saturating_mul(poll_count)),
        };
        let idle_since = self.idle_since.take();
        idle_since.is_none_or(|at| now <= at + poll).then_some(poll)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commits_that_follow_each_other_closely_are_polled_for() {
        let (ms, began) = (Duration::from_millis, Instant::now());
        for (idle_ms, len, is_marked, poll_ms) in [
            (0, 300, false, Some(1)),
            (10, 300, false, None),
            (2, 64 << 10, false, Some(3)),
            (10, u64::MAX, false, Some(10)),
            (10, 300, true, Some(20)),
            (100, 300, true, None),
        ] {
            let (mut pace, now) = (Pace::default(), began + ms(idle_ms));
            pace.note_idle(began);
            // A check in the middle of the transaction does not shorten the pause.
            pace.note_idle(now);
            assert_eq!(pace.next_poll(len, is_marked, now), poll_ms.map(ms));
            assert!(pace.next_poll(len, is_marked, now + ms(500)).is_some());
        }
    }
}
