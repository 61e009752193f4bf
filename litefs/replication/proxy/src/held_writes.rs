//! Lets the writes that a deploy has held reach the program a few at a time.
//!
//! A hundred at once would fight for SQLite's lock until their busy timeouts. Under a CPU quota
//! their threads would also keep the daemon from renewing its lease.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// So many writes run at once on a whole core. Each has its place this long at most.
const PLACE_COUNT: usize = 4;
const PLACE: Duration = Duration::from_millis(250);

pub(super) struct HeldWrites {
    places: Arc<Semaphore>,
    patience: Duration,
}

impl HeldWrites {
    /// `stall` is `cpu_quota::expected_stall`. On a part of a core a write takes that much longer,
    /// and a second one beside it gains nothing.
    pub(super) fn new(stall: Duration) -> HeldWrites {
        let count = if stall > PLACE { 1 } else { PLACE_COUNT };
        HeldWrites {
            places: Arc::new(Semaphore::new(count)),
            patience: PLACE.max(stall),
        }
    }

    /// Waits for a place, which ends when the result is dropped.
    pub(super) async fn place(&self) -> oneshot::Sender<()> {
        let (place, patience) = (self.places.clone().acquire_owned().await, self.patience);
        let (end, ended) = oneshot::channel();
        tokio::spawn(async move { drop((tokio::time::timeout(patience, ended).await, place)) });
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_writes_begin_four_at_a_time_and_one_by_one_on_a_part_of_a_core() {
        for (stall_ms, expected) in [
            (0, [0, 0, 0, 0, 250]),
            (200, [0, 0, 0, 0, 250]),
            (3200, [0, 3200, 6400, 9600, 12800]),
        ] {
            let writes = HeldWrites::new(Duration::from_millis(stall_ms));
            let (start, mut running) = (tokio::time::Instant::now(), Vec::new());
            for began_ms in expected {
                running.push(writes.place().await);
                assert_eq!(start.elapsed().as_millis(), began_ms, "{stall_ms}");
            }
        }
    }
}
