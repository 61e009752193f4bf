//! The finding about a program that loses much time to the waits for its commits (adr/0029).

use std::time::Duration;

use super::{Finding, checks};

/// Waits are added up over so much time.
pub const SPAN: Duration = Duration::from_secs(60);
/// A longer wait tells of an outage or of a large transaction, and counts as this much.
const LONGEST_TRIP: Duration = Duration::from_millis(500);
/// No layout of the voters makes a wait shorter than a sync.
const SHORTEST_TRIP: Duration = Duration::from_millis(5);

/// Where a program waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// Before a connection, a send, a child or its exit.
    Call,
    /// In `COMMIT`, because the library does not reach its calls.
    Commit,
}

/// The waits of one program within a [`SPAN`].
#[derive(Debug, Default, Clone, Copy)]
pub struct Waits {
    count: u32,
    time: Duration,
}

impl Waits {
    /// Counts a wait.
    pub fn add(&mut self, time: Duration) {
        self.count = self.count.saturating_add(1);
        self.time += time.min(LONGEST_TRIP);
    }

    /// Returns whether they take a tenth of the span, and are round trips.
    #[must_use]
    pub fn are_costly(&self) -> bool {
        self.time >= SPAN / 10 && self.time >= SHORTEST_TRIP * self.count
    }
}

/// Returns the finding for a program whose waits are costly.
#[must_use]
pub fn costly(program: &str, place: Place) -> Finding {
    let program = if program.is_empty() {
        "a program"
    } else {
        program
    };
    let (when, or) = match place {
        Place::Call => (
            "before its calls",
            "More threads or processes let the waits overlap.",
        ),
        Place::Commit => (
            "in COMMIT",
            "Only Go programs, static programs and those outside exec wait there. Start the last \
             kind with `litefs run -- CMD`. For the others, WAL with synchronous=NORMAL ends the \
             waits, but a failover can then send a mail twice.",
        ),
    };
    checks::COSTLY_WAITS.found(
        format!("{program} has spent over 10 % of a minute waiting for a majority {when}"),
        format!(
            "Have three nodes in neighbouring regions, such as iad, ord and yyz. With lease.layout \
             near, which init writes, they are the voters. {or}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_round_trips_are_costly() {
        for (count, ms, are_costly) in [
            (60, 100, true),
            (59, 100, false),
            (300, 20, true),
            (2, 9000, false),
            (20_000, 1, false),
        ] {
            let mut waits = Waits::default();
            (0..count).for_each(|_| waits.add(Duration::from_millis(ms)));
            assert_eq!(waits.are_costly(), are_costly, "{count} of {ms} ms");
        }
    }
}
