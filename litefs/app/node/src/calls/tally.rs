//! Adds up how long each program waits for its commits, for `litefs doctor`.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use litefs_doctor::calls::{Place, SPAN, Waits};
use parking_lot::Mutex;

/// A program is named for so long after a span in which it lost much time.
const MEMORY: Duration = Duration::from_secs(3600);
/// Any client of the node's socket can name a program.
const MAX_PROGRAM_COUNT: usize = 64;

/// The waits that ended with a confirmation. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Tally(Mutex<Spans>);

#[derive(Debug, Default)]
struct Spans {
    /// The waits of each program, since the beginning of its span.
    open: HashMap<(String, Place), (Instant, Waits)>,
    /// When each program last lost much time.
    costly: BTreeMap<(String, Place), Instant>,
}

impl Tally {
    pub(crate) fn add(&self, program: &str, place: Place, time: Duration) {
        self.0.lock().add(program, place, time, Instant::now());
    }

    /// Returns the programs that have lately lost much time.
    pub(crate) fn costly(&self) -> Vec<(String, Place)> {
        self.0.lock().costly(Instant::now())
    }
}

impl Spans {
    fn add(&mut self, program: &str, place: Place, time: Duration, now: Instant) {
        self.open.retain(|_, (began, _)| now - *began < SPAN);
        let key = (program.to_owned(), place);
        if self.open.len() >= MAX_PROGRAM_COUNT && !self.open.contains_key(&key) {
            return;
        }
        let (_, waits) = (self.open.entry(key.clone())).or_insert((now, Waits::default()));
        waits.add(time);
        self.costly.retain(|_, at| now - *at < MEMORY);
        let has_room = self.costly.len() < MAX_PROGRAM_COUNT || self.costly.contains_key(&key);
        if waits.are_costly() && has_room {
            self.costly.insert(key, now);
        }
    }

    fn costly(&self, now: Instant) -> Vec<(String, Place)> {
        let lately = self.costly.iter().filter(|(_, at)| now - **at < MEMORY);
        lately.map(|(program, _)| program.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIP: Duration = Duration::from_millis(100);

    #[test]
    fn a_program_is_named_for_an_hour_once_its_own_waits_of_one_span_are_costly() {
        let (mut spans, began) = (Spans::default(), Instant::now());
        // Each of these loses a twentieth of its time, for ten minutes.
        for second in 0..600 {
            let now = began + Duration::from_secs(second);
            spans.add(
                ["a", "b"][usize::from(second % 2 == 0)],
                Place::Call,
                TRIP,
                now,
            );
        }
        let now = began + Duration::from_secs(600);
        assert_eq!(spans.costly(now), []);
        for name in ["d", "c"] {
            (0..60).for_each(|_| spans.add(name, Place::Commit, TRIP, now));
        }
        assert_eq!(
            spans.costly(now + MEMORY / 2),
            ["c", "d"].map(|name| (name.into(), Place::Commit))
        );
        assert_eq!(spans.costly(now + MEMORY), []);
    }

    #[test]
    fn the_programs_have_a_bound() {
        let (mut spans, now) = (Spans::default(), Instant::now());
        (0..1000).for_each(|no| spans.add(&no.to_string(), Place::Call, TRIP, now));
        assert_eq!(spans.open.len(), MAX_PROGRAM_COUNT);
    }
}
