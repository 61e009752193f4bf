//! Limits the rate at which a sender reads snapshots.

use std::time::{Duration, Instant};

/// Keeps snapshots to a rate.
#[derive(Debug)]
pub(super) struct Pace {
    /// Bytes a second.
    rate: u64,
    /// The earliest time at which the rate allows all bytes read so far.
    due: Instant,
}

impl Pace {
    /// Pauses shorter than this are put off: timers are no more exact.
    const MIN_PAUSE: Duration = Duration::from_millis(2);
    /// How much time of a snapshot that was slower than the rate can be made up for.
    const MAX_CREDIT: Duration = Duration::from_millis(20);

    pub(super) fn new(rate: u64) -> Pace {
        Pace {
            rate: rate.max(1),
            due: Instant::now(),
        }
    }

    /// Notes what was read at `now`.
    pub(super) fn add(&mut self, bytes: usize, now: Instant) {
        let earliest = now.checked_sub(Self::MAX_CREDIT).unwrap_or(now);
        let nanos = (bytes as u64).saturating_mul(1_000_000_000) / self.rate;
        self.due = self.due.max(earliest) + Duration::from_nanos(nanos);
    }

    /// Returns how long to pause at `now`.
    pub(super) fn pause(&self, now: Instant) -> Option<Duration> {
        let ahead = self.due.saturating_duration_since(now);
        (ahead >= Self::MIN_PAUSE).then_some(ahead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_keep_to_their_rate_and_make_up_for_little() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pace = Pace {
            rate: 1_000_000,
            due: start,
        };
        pace.add(1_000, at(0));
        assert_eq!(pace.pause(at(0)), None, "too short to be exact");
        pace.add(9_000, at(0));
        assert_eq!(pace.pause(at(0)), Some(Duration::from_millis(10)));
        assert_eq!(pace.pause(at(9)), None);
        // Slow for a second: 20 ms of it count.
        pace.add(1_000, at(1010));
        assert_eq!(pace.pause(at(1010)), None);
        pace.add(30_000, at(1010));
        assert_eq!(pace.pause(at(1010)), Some(Duration::from_millis(11)));
    }
}
