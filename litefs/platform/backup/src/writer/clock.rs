//! Tells the true time from the boot clock, which never jumps. It does no I/O.
//!
//! The store's clock counts as right, but its readings are coarse. So the wall clock is believed
//! while it agrees with the store.

/// A wall clock that is nearer to the store's is believed, unless it has jumped away from that.
const SLACK_MS: i64 = 60_000;
/// A store may give its time in whole seconds.
pub(super) const PRECISION_MS: i64 = 2000;
/// A smaller difference between two of this machine's readings is no jump.
pub(super) const JUMP_MS: i64 = 1000;

/// This machine's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) wall_ms: i64,
    pub(super) boot_ms: i64,
}

impl Reading {
    /// Returns the time of the boot by the wall clock. It changes only when that clock jumps.
    pub(super) fn origin_ms(self) -> i64 {
        self.wall_ms - self.boot_ms
    }
}

/// The result of the last write of the claim. Both fields are times of the boot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) wall_origin_ms: i64,
    true_origin_ms: i64,
}

impl Clock {
    pub(super) fn new(now: Reading, store_ms: i64, before: Option<Clock>) -> Clock {
        let distance = |ms: &i64| (ms - store_ms).abs();
        // The store's time only chooses between clocks that are exact.
        let carried_ms = before.map(|clock| clock.true_ms(now.boot_ms));
        let nearest_ms = carried_ms.filter(|ms| distance(ms) < distance(&now.wall_ms));
        let true_ms = match nearest_ms.unwrap_or(now.wall_ms) {
            _ if distance(&now.wall_ms) <= PRECISION_MS => now.wall_ms,
            nearest_ms if distance(&nearest_ms) <= SLACK_MS => nearest_ms,
            // S3 drops the milliseconds. A time that is too early would put a later commit into a
            // restore, so the estimate errs late.
            _ if store_ms % 1000 == 0 => store_ms + 1000,
            _ => store_ms,
        };
        Clock {
            wall_origin_ms: now.origin_ms(),
            true_origin_ms: true_ms - now.boot_ms,
        }
    }

    pub(super) fn true_ms(self, boot_ms: i64) -> i64 {
        self.true_origin_ms + boot_ms
    }

    /// Returns whether the wall clock was set since the store was asked.
    pub(super) fn has_jumped(self, now: Reading) -> bool {
        (now.origin_ms() - self.wall_origin_ms).abs() >= JUMP_MS
    }

    /// Returns the true time of a time from a wall clock that had this origin.
    pub(super) fn correct(self, wall_ms: i64, origin_ms: i64) -> i64 {
        match self.true_origin_ms.saturating_sub(origin_ms) {
            error_ms if error_ms.unsigned_abs() < JUMP_MS.unsigned_abs() => wall_ms,
            error_ms => wall_ms.saturating_add(error_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_123;
    const HOUR: i64 = 3_600_000;

    fn reading(error_ms: i64) -> Reading {
        Reading {
            wall_ms: NOW + error_ms,
            boot_ms: 0,
        }
    }

    #[test]
    fn the_true_time_stays_exact_through_a_jump() {
        let jumps = [(0, HOUR), (0, -30_000), (HOUR, 0), (HOUR, -HOUR)];
        for (before, after) in jumps {
            let old = Clock::new(reading(before), NOW, None);
            assert!(old.has_jumped(reading(after)) && !old.has_jumped(reading(before + 5)));
            let new = Clock::new(reading(after), NOW - 900, Some(old));
            assert_eq!(new.true_ms(0), NOW);
        }
    }

    #[test]
    fn a_store_that_gives_whole_seconds_makes_no_commit_earlier_than_it_was() {
        let clock = Clock::new(reading(HOUR), NOW / 1000 * 1000, None);
        assert!((NOW..=NOW + 1000).contains(&clock.true_ms(0)));
    }

    #[test]
    fn a_clock_that_is_nearly_right_is_believed() {
        let clock = Clock::new(reading(0), NOW - 5000, None);
        assert_eq!(clock.correct(NOW - HOUR, NOW + 1), NOW - HOUR);
    }
}
