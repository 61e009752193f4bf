//! Restarts the last program of `exec`, whose memory may hold a commit that a failover has lost.

use std::time::Duration;

use rustix::process::Signal;

use super::{Current, Runner, Supervisor, end_all};

/// The state of the last entry of `exec`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Last {
    #[default]
    NotRunning,
    Running,
    /// The program was asked to end, and starts again. Its exit code does not count.
    Restarting,
}

impl Supervisor {
    /// Restarts the last program if it runs: TERM, and KILL after `grace`. Blocks until its old
    /// processes are gone.
    pub fn restart(&self, grace: Duration) {
        let mut current = self.shared.current.lock();
        if current.last != Last::Running {
            return;
        }
        current.last = Last::Restarting;
        let is_restarting = |current: &mut Current| current.last == Last::Restarting;
        // A keeper that is gone has no program left.
        let _ = current.program.as_ref().map(|it| it.signal(Signal::TERM));
        (self.shared.news).wait_while_for(&mut current, is_restarting, grace);
        if is_restarting(&mut current) {
            let _ = current.program.as_ref().map(|it| it.signal(Signal::KILL));
        }
        self.shared.news.wait_while(&mut current, is_restarting);
    }
}

impl Runner {
    /// Notes that a program has ended. Returns whether it is to restart, once its workers are gone.
    pub(super) fn end_last(&self) -> bool {
        let mut current = self.shared.current.lock();
        let is_restarted = current.last == Last::Restarting;
        if is_restarted {
            let last = Vec::from_iter(current.all.last().cloned());
            parking_lot::MutexGuard::unlocked(&mut current, || end_all(&last));
        }
        current.last = Last::NotRunning;
        self.shared.news.notify_all();
        is_restarted
    }
}
