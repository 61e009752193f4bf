//! Judges a run on the primary by the commits that were made while it ran. It does no I/O.
//!
//! A commit does not say which request made it, and on a busy primary each run meets one. But a
//! kind of write request makes at least as many commits as the fewest that it has ever run beside.
//! If the write requests within a run account for all of its commits so, the run is *explained*.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::table::Outcome;

/// A program may write after its response. So a run is watched for a quarter of the quiet time
/// before it, within these bounds. A busy primary has no longer pauses.
const SHORTEST_TAIL: Duration = Duration::from_millis(15);
pub(super) const LONGEST_TAIL: Duration = Duration::from_millis(100);
/// A commit is taken for the run's own after a quiet time of so many times the run's length.
const QUIET_FACTOR: u32 = 10;
/// How many write requests are remembered, and how many kinds of them.
const MAX_WRITE_COUNT: usize = 256;

/// The count of the node's commits at a moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Commits {
    /// The last sample, and for how long nothing had been committed then.
    last: Option<(Sample, Duration)>,
    fewest: HashMap<String, u64>,
    /// The start, the response and the fewest commits of the last write requests.
    writes: VecDeque<(Sample, Sample, u64)>,
}

/// Returns for how long a run is watched after its end.
pub(super) fn tail(quiet: Duration) -> Duration {
    (quiet / 4).clamp(SHORTEST_TAIL, LONGEST_TAIL)
}

impl Commits {
    /// Returns for how long nothing was committed. Commits between samples count as evenly spread.
    pub(super) fn quiet(&mut self, now: Sample) -> Duration {
        let (last, quiet) = self.last.unwrap_or((now, LONGEST_TAIL * QUIET_FACTOR));
        let quiet = match u16::try_from(now.count.abs_diff(last.count)) {
            Ok(0) => quiet + (now.at - last.at),
            count => (now.at - last.at) / (1 + u32::from(count.unwrap_or(u16::MAX))),
        };
        self.last = Some((now, quiet));
        quiet
    }

    /// Notes a write request that has succeeded.
    pub(super) fn note_write(&mut self, name: &str, start: Sample, head: Sample) {
        self.quiet(head);
        let count = head.count.saturating_sub(start.count);
        if self.fewest.len() > MAX_WRITE_COUNT {
            self.fewest.clear();
        }
        let fewest = self.fewest.entry(name.to_owned()).or_insert(count);
        *fewest = count.min(*fewest);
        self.writes.truncate(MAX_WRITE_COUNT);
        self.writes.push_front((start, head, *fewest));
    }

    /// Judges a run by the samples at its start, at the head of its response, and after its tail.
    pub(super) fn judge(&mut self, quiet: Duration, [start, head, end]: [Sample; 3]) -> Outcome {
        self.quiet(end);
        let beside = (self.writes.iter()).filter(|(_, to, _)| to.count > start.count);
        let within = beside.clone().filter(|(from, to, _)| {
            // A long poll ends because of a write request.
            let may_have_ended_it = from.count < head.count && to.at + SHORTEST_TAIL / 3 > head.at;
            from.count >= start.count && to.count <= end.count && !may_have_ended_it
        });
        let was_quiet = quiet > (head.at - start.at).max(SHORTEST_TAIL) * QUIET_FACTOR;
        match end.count.abs_diff(start.count) {
            0 => Outcome::Clean,
            count if count == within.map(|it| it.2).sum::<u64>() => Outcome::Explained,
            _ if was_quiet && head.count != start.count && beside.count() == 0 => Outcome::Bound,
            _ => Outcome::Unclear,
        }
    }
}
