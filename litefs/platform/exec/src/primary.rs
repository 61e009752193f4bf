//! Runs the entries with `if-primary` each time that the node becomes the primary.
//!
//! ```text
//! None ─grant─▶ Running ─revoke─▶ Ending ─no process is left─▶ None
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::background::OF_PRIMARY;
use super::{Current, LEFTOVERS, Progress, Runner, Supervisor, end_all};

/// The node's turn as the primary, as its programs see it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RolePhase {
    #[default]
    None,
    Running,
    /// The program was asked to end. Its exit code does not count.
    Ending,
}

impl Supervisor {
    /// Lets the entries with `if-primary` start.
    pub fn grant_role(&self) {
        let mut current = self.shared.current.lock();
        current.has_role = true;
        self.shared.news.notify_all();
    }

    /// Ends the entries with `if-primary`: TERM, and KILL after `grace`. Blocks until their
    /// processes are gone.
    pub fn revoke_role(&self, grace: Duration) {
        let mut current = self.shared.current.lock();
        current.has_role = false;
        current.ask_workers_to_end(OF_PRIMARY);
        if current.turn != RolePhase::None {
            current.turn = RolePhase::Ending;
        }
        self.shared.news.notify_all();
        let deadline = Instant::now() + grace;
        let is_ending = |current: &mut Current| current.turn == RolePhase::Ending;
        let signal = |current: &Current, signal| {
            let program = current.program.as_ref();
            // A keeper that is gone has no program left.
            (program.filter(|_| current.turn == RolePhase::Ending))
                .map(|it| it.signal(signal).is_ok())
        };
        signal(&current, Signal::TERM);
        (self.shared.news).wait_while_until(&mut current, is_ending, deadline);
        if signal(&current, Signal::KILL).is_some() {
            tracing::warn!(?grace, "program ignored TERM, killing it");
        }
        (self.shared).await_workers(&mut current, OF_PRIMARY, deadline);
        (self.shared.news).wait_while_for(&mut current, is_ending, LEFTOVERS);
    }
}

impl Runner {
    /// Runs the commands in each turn, until they end by themselves or the node stops.
    pub(super) fn run_in_turns(&self, indexes: &Range<usize>) -> Progress {
        let (shared, of_setup) = (&self.shared, self.shared.current.lock().all.clone());
        loop {
            let mut current = shared.current.lock();
            (shared.news).wait_while(&mut current, |c| !c.has_role && !c.is_ending());
            if current.is_ending() {
                return Progress::Ended(0);
            }
            current.turn = RolePhase::Running;
            drop(current);
            let end = self.run_each(indexes.clone());
            let mut of_turn = shared.current.lock().all.clone();
            of_turn.retain(|program| !of_setup.iter().any(|other| Arc::ptr_eq(program, other)));
            end_all(&of_turn);
            let mut current = shared.current.lock();
            // In the next turn they wait for the entries before them again.
            for (_, worker) in current.workers.range_mut(indexes.clone()) {
                worker.is_due = false;
            }
            let turn = std::mem::take(&mut current.turn);
            shared.news.notify_all();
            if turn != RolePhase::Ending {
                return end;
            }
        }
    }
}
