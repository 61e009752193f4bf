//! Lets a deploy start the list of programs, halt it, and start it again.
//!
//! ```text
//! Halted ─resume─▶ Running ─halt, or a failure on trial─▶ Halting ─no process is left─▶ Halted
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use rustix::process::Signal;

use super::background::ALL;
use super::{Current, Kept, LEFTOVERS, Progress, Runner, Supervisor, end_all};
use litefs_base::ProcessStat;

/// Reused process ids could make a chain of parents endless.
const MAX_DEPTH: usize = 1024;

/// How the list is to run.
#[derive(Clone, Default)]
pub struct Order {
    /// The entries with `migrate` are left out.
    pub skips_migration: bool,
    /// The first failure halts the list, and the primary's workers wait.
    pub is_on_trial: bool,
    /// Gets the index of each entry before it starts.
    pub on_entry: Option<Arc<dyn Fn(usize) + Send + Sync>>,
}

impl std::fmt::Debug for Order {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Order")
    }
}

/// Where a process comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// An entry without `background`.
    List,
    /// An entry with `background`.
    Worker,
    /// No entry, as with a shell or a cron job.
    Outside,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Running,
    Halting,
    Halted,
}

/// The present run of the list.
#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) phase: Phase,
    pub(super) order: Order,
    /// Why it has halted on trial.
    pub(super) failure: Option<String>,
}

impl Supervisor {
    /// Starts a halted list from its first entry. A running one goes on under the new order.
    pub fn resume(&self, order: Order) {
        let mut current = self.shared.current.lock();
        let is_halting = |it: &mut Current| it.run.phase == Phase::Halting && !it.stopping;
        self.shared.news.wait_while(&mut current, is_halting);
        current.run = Run {
            order,
            ..Run::default()
        };
        self.shared.news.notify_all();
    }

    /// Kills all programs, and starts no further one. Does not block.
    pub fn kill(&self) {
        let mut current = self.shared.current.lock();
        if current.run.phase != Phase::Halted {
            current.run.phase = Phase::Halting;
            let workers = current.workers.values().flat_map(|it| &it.program);
            current
                .all
                .iter()
                .chain(workers)
                .for_each(|it| it.kill_all());
            self.shared.news.notify_all();
        }
    }

    /// Waits at most `patience` after a [`kill`](Self::kill). Returns whether no process is left.
    #[must_use]
    pub fn await_kill(&self, patience: Duration) -> bool {
        let mut current = self.shared.current.lock();
        let is_halting = |it: &mut Current| it.run.phase == Phase::Halting;
        (self.shared.news).wait_while_for(&mut current, is_halting, patience);
        !is_halting(&mut current)
    }

    /// Ends all programs: TERM, and KILL after `grace`. Blocks until their processes are gone.
    pub fn halt(&self, grace: Duration) {
        let mut current = self.shared.current.lock();
        let is_halting = |it: &mut Current| it.run.phase == Phase::Halting && !it.stopping;
        if current.run.phase == Phase::Running && !grace.is_zero() {
            current.run.phase = Phase::Halting;
            current.ask_workers_to_end(ALL);
            // A keeper that is gone has no program left.
            let _ = current.program.as_ref().map(|it| it.signal(Signal::TERM));
            self.shared.news.notify_all();
            self.shared
                .news
                .wait_while_for(&mut current, is_halting, grace);
        }
        MutexGuard::unlocked(&mut current, || self.kill());
        self.shared.news.wait_while(&mut current, is_halting);
    }

    /// Says where the process of a thread comes from. All that an entry starts stays below its
    /// keeper.
    #[must_use]
    pub fn origin(&self, thread: u32) -> Origin {
        let parent = |pid: &u32| ProcessStat::of(*pid).map(|stat| stat.parent);
        let ancestors = Vec::from_iter(std::iter::successors(Some(thread), parent).take(MAX_DEPTH));
        let keeps = |kept: &Arc<Kept>| !kept.is_gone() && ancestors.contains(&kept.keeper_pid);
        let current = self.shared.current.lock();
        let mut workers = current.workers.values().flat_map(|worker| &worker.program);
        match () {
            () if workers.any(keeps) => Origin::Worker,
            () if current.all.iter().any(keeps) => Origin::List,
            () => Origin::Outside,
        }
    }

    /// Returns why the list has halted on trial.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.shared.current.lock().run.failure.clone()
    }
}

impl Runner {
    /// Runs the list whenever it is not halted, until it ends by itself or the node stops.
    pub(super) fn run_as_ordered(&self) -> Progress {
        let (shared, mut current) = (&self.shared, self.shared.current.lock());
        loop {
            (shared.news).wait_while(&mut current, |it| {
                it.run.phase == Phase::Halted && !it.stopping
            });
            let end = MutexGuard::unlocked(&mut current, || self.run_list());
            if matches!(end, Progress::Idle) && current.run.order.skips_migration {
                // The last entry is for candidates only, and a halt must still find this thread.
                (shared.news).wait_while(&mut current, |it| !it.is_ending());
            }
            if current.run.phase != Phase::Halting || current.stopping {
                return end;
            }
            current
                .workers
                .values_mut()
                .for_each(|it| it.is_due = false);
            current.ask_workers_to_end(ALL);
            shared.await_workers(&mut current, ALL, Instant::now() + LEFTOVERS);
            let all = current.all.clone();
            MutexGuard::unlocked(&mut current, || end_all(&all));
            current.run.phase = Phase::Halted;
            shared.news.notify_all();
        }
    }

    /// Halts the list if it is on trial, and returns whether it was.
    pub(super) fn fails_trial(&self, why: String) -> bool {
        let run = &mut self.shared.current.lock().run;
        if run.order.is_on_trial {
            (run.phase, run.failure) = (Phase::Halting, Some(why));
        }
        run.order.is_on_trial
    }
}
