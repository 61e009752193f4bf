//! Holds threads until another thread has decided whether they may go on.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A latch that is open by default.
#[derive(Debug, Default)]
pub struct Latch {
    /// Stays set after a refusal. An open latch costs no lock.
    is_closed: AtomicBool,
    /// A leaf lock.
    is_decided: Mutex<bool>,
    decided: Condvar,
}

impl Latch {
    /// Makes a latch that holds threads until [`decide`](Latch::decide), if `is_closed`.
    #[must_use]
    pub fn new(is_closed: bool) -> Latch {
        Latch {
            is_closed: is_closed.into(),
            ..Latch::default()
        }
    }

    /// Lets all threads pass from now on, or refuses them. The first decision counts.
    pub fn decide(&self, may_pass: bool) {
        let mut is_decided = self.is_decided.lock();
        if !std::mem::replace(&mut *is_decided, true) && may_pass {
            self.is_closed.store(false, Ordering::Release);
        }
        self.decided.notify_all();
    }

    /// Returns whether threads pass without a wait.
    pub fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire)
    }

    /// Waits at most `patience` for the decision, and returns whether the thread may go on.
    pub fn pass(&self, patience: Duration) -> bool {
        if !self.is_open() {
            let mut is_decided = self.is_decided.lock();
            (self.decided).wait_while_for(&mut is_decided, |is_decided| !*is_decided, patience);
        }
        self.is_open()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_gets_the_first_decision_and_passes_no_undecided_latch() {
        assert!(Latch::default().pass(Duration::ZERO));
        for may_pass in [true, false] {
            let latch = Latch::new(true);
            assert!(!latch.pass(Duration::ZERO));
            std::thread::scope(|scope| {
                let waiting = scope.spawn(|| latch.pass(Duration::from_secs(60)));
                latch.decide(may_pass);
                latch.decide(!may_pass);
                assert_eq!(waiting.join().unwrap(), may_pass);
            });
        }
    }
}
