//! Keeps the node's counters of the last ten minutes, with which the dashboard's charts begin.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::Desk;
use litefs_api::summary::Reading;
use litefs_base::clock::{self, millis};

/// The seconds between two readings. dashboard/charts.js has the same number.
const STEP_SECONDS: usize = 5;
const MAX_COUNT: usize = 120;

/// The readings with their times, oldest first. A leaf lock.
#[derive(Default)]
pub(super) struct Readings(Mutex<VecDeque<(Instant, Reading)>>);

impl Readings {
    fn push(&self, reading: Reading) {
        let mut all = self.0.lock();
        if all.len() == MAX_COUNT {
            all.pop_front();
        }
        all.push_back((Instant::now(), reading));
    }

    pub(super) fn list(&self) -> Vec<Reading> {
        let aged = |(at, reading): &(Instant, Reading)| Reading {
            ms_ago: millis(at.elapsed()),
            ..*reading
        };
        self.0.lock().iter().map(aged).collect()
    }
}

impl Desk {
    /// Runs until the node stops. It wakes together with the node's other periodic jobs.
    pub(crate) async fn keep_reading(self: Arc<Self>) {
        loop {
            let is_primary = self.ports.node.is_primary();
            let has_lag = !is_primary && !self.election.iter().any(|it| it.is_witness());
            let lag_ms = self.ports.lag.known_ms(false).filter(|_| has_lag);
            let trips = self.election.iter().flat_map(|it| it.cluster.round_trips());
            self.readings.push(Reading {
                ms_ago: 0,
                lag_ms: lag_ms.map(i64::unsigned_abs),
                trip_ms: trips
                    .map(|(_, trip)| millis(trip))
                    .max()
                    .filter(|_| is_primary),
                counters: self.counters(),
            });
            for _ in 0..STEP_SECONDS {
                clock::next_second().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_readings_are_kept() {
        let readings = Readings::default();
        for no in 0..1000 {
            readings.push(Reading {
                lag_ms: Some(no),
                ..Reading::default()
            });
        }
        let kept = readings.list();
        assert_eq!((kept.len(), kept[0].lag_ms), (MAX_COUNT, Some(880)));
    }
}
