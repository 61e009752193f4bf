//! Restarts the programs that stay, whose memory may hold a commit that a failover has lost.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::background::ALL;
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
    /// Restarts the last program and the background programs, if they run: TERM, and KILL after
    /// `grace`. Blocks until their old processes are gone.
    pub fn restart(&self, grace: Duration) {
        let (mut current, deadline) = (self.shared.current.lock(), Instant::now() + grace);
        current.ask_workers_to_end(ALL);
        if current.last == Last::Running {
            current.last = Last::Restarting;
            // A keeper that is gone has no program left.
            let _ = current.program.as_ref().map(|it| it.signal(Signal::TERM));
        }
        let is_restarting = |current: &mut Current| current.last == Last::Restarting;
        (self.shared.news).wait_while_until(&mut current, is_restarting, deadline);
        if is_restarting(&mut current) {
            let _ = current.program.as_ref().map(|it| it.signal(Signal::KILL));
        }
        self.shared.await_workers(&mut current, ALL, deadline);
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
