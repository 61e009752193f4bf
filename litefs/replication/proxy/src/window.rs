//! Decides how far a held response is read ahead of its client.
//!
//! A response moves one window in each round trip to a majority. A slow client needs only a small
//! window, and must not keep the room that all responses share.

use std::time::Duration;

use tokio::time::Instant;

/// The window is what the client takes in this time, which is longer than any round trip. So a
/// window that limits its client grows.
const PERIOD: Duration = Duration::from_secs(1);
const LEAST_LEN: usize = 1 << 20;

/// The window of one response. It has no bound in its first period.
pub(super) struct Window {
    len: usize,
    /// The start of this period, and the bytes that have left since.
    period: Option<(Instant, usize)>,
}

impl Window {
    pub(super) fn new() -> Window {
        Window {
            len: usize::MAX,
            period: None,
        }
    }

    /// Returns whether a response that holds so many bytes may read more.
    pub(super) fn is_open(&self, held_len: usize) -> bool {
        held_len < self.len
    }

    /// Counts bytes that the client has taken.
    pub(super) fn count_sent(&mut self, len: usize, now: Instant) {
        let (began, sent_len) = self.period.get_or_insert((now, 0));
        *sent_len = sent_len.saturating_add(len);
        let elapsed = now - *began;
        if elapsed >= PERIOD {
            let len = *sent_len as u128 * PERIOD.as_millis() / elapsed.as_millis();
            self.len = usize::try_from(len).unwrap_or(usize::MAX).max(LEAST_LEN);
            self.period = Some((now, 0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_shrinks_for_a_slow_client_and_grows_when_it_is_the_limit() {
        let (mut window, mut now) = (Window::new(), Instant::now());
        let round_trip = Duration::from_millis(340);
        assert!(window.is_open(1 << 30));
        for _ in 0..4 {
            now += round_trip;
            window.count_sent(64 << 10, now);
        }
        assert!(window.is_open(LEAST_LEN - 1) && !window.is_open(LEAST_LEN));
        for _ in 0..9 {
            now += round_trip;
            window.count_sent(window.len, now);
        }
        assert!(window.is_open(24 << 20), "{}", window.len);
    }
}
