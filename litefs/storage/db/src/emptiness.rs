//! Decides when a replica knows that a database has no pages on the primary either (INV-ROLE-4).
//!
//! The evidence is a heartbeat which says that this node has everything. It must be fresh, and must
//! follow a head start for the primary's program, which may be about to create its tables.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_base::{DatabaseFilter, DbName};

/// The head start after a program on this node has opened the file. With the next heartbeat and the
/// next maintenance, the wait stays below the five seconds that many drivers have as their busy
/// timeout.
const AFTER_OPEN: Duration = Duration::from_secs(2);
/// The head start after the primary has named the database: its program has the file open already.
const AFTER_NAMING: Duration = Duration::from_millis(500);
/// Heartbeats come each second.
const FRESH: Duration = Duration::from_millis(1500);

/// A node's evidence about its databases without pages. A leaf lock.
#[derive(Debug, Default)]
pub struct Emptiness(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The heartbeats say nothing about other databases than these.
    filter: DatabaseFilter,
    /// When the head start of each database ends.
    due: HashMap<DbName, Instant>,
    /// This node has everything that the primary had at this moment.
    current_at: Option<Instant>,
    /// The last heartbeat that found this node behind: the primary's clock, and its arrival.
    behind: Option<(i64, Instant)>,
}

impl Known {
    fn due(&mut self, name: &DbName, at_latest: Instant) -> Instant {
        let due = self.due.entry(name.clone()).or_insert(at_latest);
        *due = at_latest.min(*due);
        *due
    }
}

impl Emptiness {
    /// Forgets everything, because a stream begins. A new primary's programs get a head start too.
    pub fn connected(&self, filter: DatabaseFilter) {
        *self.0.lock() = Known {
            filter,
            ..Known::default()
        };
    }

    /// Notes that the primary has named a database that has no pages here.
    pub fn named(&self, name: &DbName, now: Instant) {
        self.0.lock().due(name, now + AFTER_NAMING);
    }

    /// Takes a heartbeat. One that finds this node behind comes again once it has caught up.
    pub fn heard(&self, primary_ms: i64, is_caught_up: bool, now: Instant) {
        let mut known = self.0.lock();
        if !is_caught_up {
            known.behind = Some((primary_ms, now));
            return;
        }
        known.behind.take_if(|(last_ms, _)| *last_ms < primary_ms);
        known.current_at = known.behind.map_or(Some(now), |(last_ms, at)| {
            at.checked_sub(Duration::from_millis(last_ms.abs_diff(primary_ms)))
        });
    }

    /// Forgets a database that has got pages.
    pub(crate) fn filled(&self, name: &DbName) {
        self.0.lock().due.remove(name);
    }

    /// Begins the head start of a database, unless it has begun. Returns whether it is over.
    pub(crate) fn await_pages(&self, name: &DbName, now: Instant) -> bool {
        self.0.lock().due(name, now + AFTER_OPEN) <= now
    }

    /// Begins the head start too. Returns whether this node has had everything since its end.
    pub(crate) fn is_confirmed(&self, name: &DbName, now: Instant) -> bool {
        let mut known = self.0.lock();
        let due = known.due(name, now + AFTER_OPEN);
        known.filter.matches(name)
            && (known.current_at).is_some_and(|at| due <= at && now <= at + FRESH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |ms| start + Duration::from_millis(ms)
    }

    #[test]
    fn only_a_fresh_heartbeat_after_the_head_start_confirms() {
        let (known, at) = (Emptiness::default(), clock());
        let [opened, named] = ["a", "b"].map(|name| name.parse::<DbName>().unwrap());
        assert!(!known.await_pages(&opened, at(0)));
        known.named(&named, at(0));
        known.heard(1000, true, at(1000));
        assert!(known.is_confirmed(&named, at(1000)));
        assert!(!known.is_confirmed(&opened, at(2100)));
        known.heard(2200, true, at(2200));
        assert!(known.is_confirmed(&opened, at(2300)));
        assert!(!known.is_confirmed(&opened, at(4000)));
        known.connected(DatabaseFilter::default());
        known.heard(5000, true, at(5000));
        assert!(!known.is_confirmed(&opened, at(5000)));
    }

    #[test]
    fn a_heartbeat_that_is_reached_late_counts_from_its_arrival() {
        let (known, at, name) = (Emptiness::default(), clock(), "a".parse().unwrap());
        known.heard(0, false, at(0));
        known.named(&name, at(100));
        known.heard(1000, false, at(1000));
        known.heard(0, true, at(1100));
        assert!(!known.is_confirmed(&name, at(1100)));
        known.heard(1000, true, at(1200));
        assert!(known.is_confirmed(&name, at(1200)));
    }
}
