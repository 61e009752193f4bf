//! Takes the place of the crate `base2histogram`, by `[patch.crates-io]` in the workspace.
//!
//! openraft keeps statistics in that crate's histograms, and has no switch for them. The first
//! histogram builds the tables of all 16 widths, which take 26 MB (`LOG_SCALES` in log_scale.rs, up
//! to 0.2.4). litefs never reads those statistics. So these types have the methods that openraft
//! calls, and record nothing.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that stays empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Makes one.
    #[must_use]
    pub fn new() -> Self {
        Histogram(PhantomData)
    }

    /// Drops a value.
    pub fn record(&mut self, _value: u64) {}

    /// Drops a value that occurred several times.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns the percentiles of no samples.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// A count of samples, and their percentiles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart of empty histograms.
#[derive(Debug, Clone, Copy, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Makes one.
    #[must_use]
    pub fn new() -> Self {
        AsciiChart
    }

    /// Adds nothing to it.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    /// Returns its text.
    #[must_use]
    pub fn detailed(&self) -> &'static str {
        ""
    }
}
