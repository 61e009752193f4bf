//! Notices that this process has stood still, as on a machine that was paused or suspended.

use std::time::Duration;

use litefs_base::clock;
use parking_lot::Mutex;

const BEAT: Duration = Duration::from_millis(500);
/// A longer time between two beats is a standstill.
const STANDSTILL_MS: i64 = 2000;

/// A leaf lock.
#[derive(Debug)]
pub(super) struct Pulse(Mutex<Beat>);

#[derive(Debug)]
struct Beat {
    boot_ms: i64,
    wall_ms: i64,
    woke_ms: Option<i64>,
}

impl Beat {
    /// A hypervisor may hide a pause from one of the clocks, so both count.
    fn next(&mut self, boot_ms: i64, wall_ms: i64) -> Option<i64> {
        if (boot_ms - self.boot_ms).max(wall_ms - self.wall_ms) > STANDSTILL_MS {
            self.woke_ms = Some(wall_ms);
        }
        (self.boot_ms, self.wall_ms) = (boot_ms, wall_ms);
        self.woke_ms
    }
}

impl Pulse {
    pub(super) fn new() -> Pulse {
        Pulse(Mutex::new(Beat {
            boot_ms: clock::boot_ms(),
            wall_ms: clock::wall_ms(),
            woke_ms: None,
        }))
    }

    /// Returns when the last standstill ended, also if that is now.
    pub(super) fn woke_ms(&self) -> Option<i64> {
        self.0.lock().next(clock::boot_ms(), clock::wall_ms())
    }

    /// Never ends.
    pub(super) async fn run(&self) {
        loop {
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            tokio::time::sleep(BEAT).await;
            self.woke_ms();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standstill_that_either_clock_shows_is_remembered() {
        for (boot_ms, wall_ms) in [(9000, 1000), (1000, 9000)] {
            let mut beat = Beat {
                boot_ms: 0,
                wall_ms: 0,
                woke_ms: None,
            };
            assert_eq!(beat.next(500, 500), None);
            assert_eq!(beat.next(boot_ms, wall_ms), Some(wall_ms));
            assert_eq!(beat.next(boot_ms + 500, wall_ms + 500), Some(wall_ms));
        }
    }
}
