//! The rule for logging a failure that repeats, as in a loop that tries again.
//!
//! Each reason is logged when it first appears, and again after `REMINDER` if it lasts. The caller
//! ends the complaint when the work succeeds, so that the next failure is news again.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a reason that was logged is not logged again.
const REMINDER: Duration = Duration::from_secs(600);
/// How many reasons are remembered. The oldest is forgotten first.
const REASON_COUNT: usize = 64;

/// The reasons that were logged for one kind of failure, since the last success.
#[derive(Debug, Default)]
pub struct Complaint {
    logged: Vec<(String, Instant)>,
}

impl Complaint {
    /// Makes a complaint that has not been logged yet.
    pub const fn new() -> Complaint {
        Complaint { logged: Vec::new() }
    }

    /// Notes a failure, and returns whether the caller logs it.
    pub fn admit(&mut self, reason: &str, now: Instant) -> bool {
        self.logged.retain(|(_, at)| now - *at < REMINDER);
        if self.logged.iter().any(|(logged, _)| logged == reason) {
            return false;
        }
        if self.logged.len() == REASON_COUNT {
            self.logged.remove(0);
        }
        self.logged.push((reason.to_owned(), now));
        true
    }

    /// Notes a success, and returns whether it ends a failure that was logged.
    pub fn end(&mut self) -> bool {
        !std::mem::take(&mut self.logged).is_empty()
    }
}

/// Returns whether to log a failure, for a caller that keeps no state and so never ends a
/// complaint. `what` names the work, and `error` is the reason.
pub fn is_news(what: impl std::fmt::Display, error: &str) -> bool {
    /// A leaf lock.
    static SHARED: Mutex<Complaint> = Mutex::new(Complaint::new());
    let reason = format!("{what}: {error}");
    SHARED.lock().admit(&reason, Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_logged_at_its_start_and_then_rarely() {
        let (mut complaint, start) = (Complaint::new(), Instant::now());
        let reasons = ["reset", "refused", "refused", "reset"];
        let admitted = reasons.map(|reason| complaint.admit(reason, start));
        assert_eq!(admitted, [true, true, false, false]);
        assert!(!complaint.admit("refused", start + REMINDER / 2));
        assert!(complaint.admit("refused", start + REMINDER));
        assert!(!complaint.admit("refused", start + REMINDER));
    }

    #[test]
    fn a_failure_ends_once_and_is_news_afterwards() {
        let (mut complaint, now) = (Complaint::new(), Instant::now());
        assert!(!complaint.end());
        assert!(complaint.admit("refused", now));
        assert!(complaint.end());
        assert!(!complaint.end());
        assert!(complaint.admit("refused", now));
    }

    #[test]
    fn ever_new_reasons_are_logged_and_take_bounded_memory() {
        let (mut complaint, now) = (Complaint::new(), Instant::now());
        assert!((0..100).all(|no| complaint.admit(&no.to_string(), now)));
        assert_eq!(complaint.logged.len(), REASON_COUNT);
    }
}
