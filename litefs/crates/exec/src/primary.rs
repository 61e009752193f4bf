//! Runs the entries with `if-primary` each time that the node becomes the primary.
//!
//! ```text
//! None ─grant─▶ Running ─revoke─▶ Ending ─no process is left─▶ None
//! ```

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;

use super::{Current, LEFTOVERS, Progress, Runner, Supervisor, end_all};
use litefs_config::ExecCommand;

/// The node's turn as the primary, as its programs see it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Turn {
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
        if current.turn == Turn::None {
            return;
        }
        current.turn = Turn::Ending;
        self.shared.news.notify_all();
        for (signal, patience) in [(Signal::TERM, grace), (Signal::KILL, LEFTOVERS)] {
            if let Some(program) = &current.program {
                if signal == Signal::KILL {
                    tracing::warn!(?grace, "program ignored TERM, killing it");
                }
                // A keeper that is gone has no program left.
                let _ = program.signal(signal);
            }
            let is_ending = |current: &mut Current| current.turn == Turn::Ending;
            (self.shared.news).wait_while_for(&mut current, is_ending, patience);
        }
    }
}

impl Runner {
    /// Runs the commands in each turn, until they end by themselves or the node stops.
    pub(super) fn run_in_turns(&self, commands: &[ExecCommand]) -> Progress {
        let (shared, of_setup) = (&self.shared, self.shared.current.lock().all.clone());
        loop {
            let mut current = shared.current.lock();
            (shared.news).wait_while(&mut current, |c| !c.has_role && !c.stopping);
            if current.stopping {
                return Progress::Ended(0);
            }
            current.turn = Turn::Running;
            drop(current);
            let end = self.run_each(commands, true);
            let mut of_turn = shared.current.lock().all.clone();
            of_turn.retain(|program| !of_setup.iter().any(|other| Arc::ptr_eq(program, other)));
            end_all(&of_turn);
            let turn = std::mem::take(&mut shared.current.lock().turn);
            shared.news.notify_all();
            if turn != Turn::Ending {
                return end;
            }
        }
    }
}
