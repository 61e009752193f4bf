//! Adds up how long each program waits for its commits, for `litefs doctor`.

use std::collections::HashMap;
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
    last_costly: Option<(Instant, (String, Place))>,
}

impl Tally {
    pub(crate) fn add(&self, program: &str, place: Place, time: Duration) {
        self.0.lock().add(program, place, time, Instant::now());
    }

    /// Returns the program that has last lost much time.
    pub(crate) fn costly(&self) -> Option<(String, Place)> {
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
        if waits.are_costly() {
            self.last_costly = Some((now, key));
        }
    }

    fn costly(&self, now: Instant) -> Option<(String, Place)> {
        let (at, program) = self.last_costly.as_ref()?;
        (now - *at < MEMORY).then(|| program.clone())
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
        assert_eq!(spans.costly(now), None);
        (0..60).for_each(|_| spans.add("c", Place::Commit, TRIP, now));
        assert_eq!(
            spans.costly(now + MEMORY / 2),
            Some(("c".into(), Place::Commit))
        );
        assert_eq!(spans.costly(now + MEMORY), None);
    }

    #[test]
    fn the_programs_have_a_bound() {
        let (mut spans, now) = (Spans::default(), Instant::now());
        (0..1000).for_each(|no| spans.add(&no.to_string(), Place::Call, TRIP, now));
        assert_eq!(spans.open.len(), MAX_PROGRAM_COUNT);
    }
}
