//! Measures how long commits wait for other nodes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use litefs_rpc::MetricsText;

/// Upper bounds of the buckets, in milliseconds.
const BOUNDS_MS: [f64; 13] = [
    0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 2000.0, 5000.0,
];

/// Counts how long commits wait for other nodes.
#[derive(Default)]
pub struct WaitMetrics {
    waits: Histogram,
    /// Commits that did not get their answer in time, or whose epoch ended.
    unanswered: AtomicU64,
}

impl WaitMetrics {
    /// Records the duration of one wait, and whether the commit reached a majority.
    pub(crate) fn add(&self, time: Duration, has_majority: bool) {
        self.waits.add(time);
        if !has_majority {
            self.unanswered.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of waits, and their sum in microseconds.
    pub fn totals(&self) -> (u64, u64) {
        let counts = self.waits.counts.iter();
        let count = counts.map(|count| count.load(Ordering::Relaxed)).sum();
        (count, self.waits.sum_us.load(Ordering::Relaxed))
    }

    pub(crate) fn metrics(&self, text: &mut MetricsText) {
        let (buckets, sum) = self.waits.read();
        text.histogram(
            "litefs_quorum_wait_seconds",
            "Time that commits waited for other nodes.",
            &buckets,
            sum,
        );
        text.count(
            "litefs_quorum_unanswered_total",
            "Commits that did not reach a majority in time. The program got an error, and the \
             outcome was decided later.",
            self.unanswered.load(Ordering::Relaxed),
        );
    }
}

/// Counts of times, by their size; the last bucket has no bound.
#[derive(Debug, Default)]
struct Histogram {
    counts: [AtomicU64; BOUNDS_MS.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    fn add(&self, time: Duration) {
        let ms = time.as_secs_f64() * 1000.0;
        let bucket = BOUNDS_MS.iter().position(|bound| ms <= *bound);
        self.counts[bucket.unwrap_or(BOUNDS_MS.len())].fetch_add(1, Ordering::Relaxed);
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Upper bounds in seconds with the counts up to them, the last one for all, and the sum in
    /// seconds.
    fn read(&self) -> (Vec<(f64, u64)>, f64) {
        let bounds = BOUNDS_MS
            .iter()
            .map(|ms| ms / 1000.0)
            .chain([f64::INFINITY]);
        let mut total = 0;
        let buckets = bounds.zip(&self.counts).map(|(bound, count)| {
            total += count.load(Ordering::Relaxed);
            (bound, total)
        });
        let sum = Duration::from_micros(self.sum_us.load(Ordering::Relaxed));
        (buckets.collect(), sum.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_add_up() {
        let histogram = Histogram::default();
        for ms in [0, 1, 3, 6000] {
            histogram.add(Duration::from_millis(ms));
        }
        let (buckets, sum) = histogram.read();
        assert_eq!(buckets[0], (0.0005, 1));
        assert_eq!(buckets[1], (0.001, 2));
        assert_eq!(buckets[3], (0.005, 3));
        assert_eq!(buckets[12], (5.0, 3));
        assert_eq!(buckets[13], (f64::INFINITY, 4));
        assert!((sum - 6.004).abs() < 1e-9);
    }
}
