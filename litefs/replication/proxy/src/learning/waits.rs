//! Tells a page from a stream by how its body waits for the program. It does no I/O.
//!
//! A stream may carry messages from the program's memory, which no replica's program has.

use std::time::{Duration, Instant};

/// A body that has waited so long in all is a stream, even if it ends.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The waits of a body without a length.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    since: Option<Instant>,
    /// Nothing before the first wait.
    total: Option<Duration>,
    has_ended: bool,
}

impl Waits {
    pub(crate) fn note_poll(&mut self, is_pending: bool, has_ended: bool, now: Instant) {
        self.has_ended |= has_ended;
        let waited = self.since.take().map(|since| now - since);
        if is_pending || waited.is_some() {
            self.total = Some(self.total.unwrap_or_default() + waited.unwrap_or_default());
        }
        self.since = is_pending.then_some(now);
    }

    /// Returns whether the body has waited long, or has waited and never ended.
    pub(super) fn is_stream(&self) -> bool {
        (self.total).is_some_and(|total| total > LONGEST_WAIT || !self.has_ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_a_stream_if_it_waits_long_or_its_client_leaves_before_its_end() {
        for (polls, is_stream) in [
            (&[][..], false),
            (&[(0, "frame"), (5000, "end")], false),
            (&[(0, "pending"), (300, "frame"), (5000, "end")], false),
            (&[(0, "pending"), (900, "pending"), (1100, "end")], true),
            (&[(0, "frame"), (1, "pending")], true),
            (&[(0, "pending"), (1, "frame")], true),
        ] {
            let (mut waits, zero) = (Waits::default(), Instant::now());
            for (ms, poll) in polls {
                let now = zero + Duration::from_millis(*ms);
                waits.note_poll(*poll == "pending", *poll == "end", now);
            }
            assert_eq!(waits.is_stream(), is_stream, "{polls:?}");
        }
    }
}
