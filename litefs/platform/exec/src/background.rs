//! Runs the entries with `background`, each on a thread of its own.
//!
//! Such an entry restarts however it ends. Its failures are its own: they neither end the node nor
//! make it ill, so the site stays up and the role stays where it is.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use rustix::process::Signal;

use super::kept::Kept;
use super::{
    Current, ExecError, LEFTOVERS, LONGEST_PAUSE, PAUSE, Shared, Supervisor, await_end, end_all,
    event_of,
};
use litefs_base::entries::Entries;
use litefs_base::illness::{ProgramEvent, STEADY};
use litefs_config::ExecCommand;

/// The state of one entry with `background`.
#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) if_primary: bool,
    /// The list has come to this entry.
    pub(super) is_due: bool,
    /// The next pause is over at once.
    pub(super) hurry: bool,
    /// Its program, until no process of that is left.
    pub(super) program: Option<Arc<Kept>>,
    /// The program was asked to end. Its exit code does not count.
    is_ending: bool,
}

/// Chooses the workers that a call is about.
pub(super) type Which = fn(&Worker) -> bool;
pub(super) const ALL: Which = |_| true;
pub(super) const OF_PRIMARY: Which = |worker| worker.if_primary;

impl Current {
    /// Sends TERM, but only once: a second one makes many programs quit without saving.
    pub(super) fn ask_workers_to_end(&mut self, which: Which) {
        for worker in self.workers.values_mut().filter(|worker| which(worker)) {
            if let Some(program) = &worker.program
                && !std::mem::replace(&mut worker.is_ending, true)
            {
                // A keeper that is gone has no program left.
                let _ = program.signal(Signal::TERM);
            }
        }
    }

    pub(super) fn kill_workers(&self, which: Which) {
        let ending = self.workers.values().filter(|it| it.is_ending && which(it));
        for program in ending.filter_map(|worker| worker.program.as_ref()) {
            tracing::warn!("a background program ignored TERM, killing it");
            program.kill_all();
        }
    }

    fn may_run(&self, index: usize) -> bool {
        let worker = &self.workers[&index];
        let may_work = self.has_role && self.rest_count == 0 && !self.run.order.is_on_trial;
        let goes_on = !self.stopping && self.run.phase == super::runs::Phase::Running;
        goes_on && !self.is_outdated && worker.is_due && (may_work || !worker.if_primary)
    }

    pub(super) fn worker(&mut self, index: usize) -> &mut Worker {
        self.workers.entry(index).or_default()
    }
}

impl Shared {
    /// Waits for the workers that were asked to end, and kills those that run at `deadline`.
    pub(super) fn await_workers(
        &self,
        current: &mut MutexGuard<'_, Current>,
        which: Which,
        deadline: Instant,
    ) {
        let is_left = |now: &mut Current| now.workers.values().any(|it| it.is_ending && which(it));
        self.news.wait_while_until(current, is_left, deadline);
        current.kill_workers(which);
        self.news.wait_while_for(current, is_left, LEFTOVERS);
    }
}

/// Keeps the primary's workers from starting, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Rest(Arc<Shared>);

impl Drop for Rest {
    fn drop(&mut self) {
        self.0.current.lock().rest_count -= 1;
        self.0.news.notify_all();
    }
}

impl Supervisor {
    /// Asks all background entries to end, or lets them run again. Does not block.
    pub fn set_outdated(&self, is_outdated: bool) {
        let mut current = self.shared.current.lock();
        current.is_outdated = is_outdated;
        if is_outdated {
            current.ask_workers_to_end(ALL);
        }
        self.shared.news.notify_all();
    }

    /// Ends the background entries with `if-primary`: TERM, and KILL after `grace`. Blocks until
    /// their processes are gone.
    pub fn rest_workers(&self, grace: Duration) -> Rest {
        let mut current = self.shared.current.lock();
        current.rest_count += 1;
        current.ask_workers_to_end(OF_PRIMARY);
        (self.shared).await_workers(&mut current, OF_PRIMARY, Instant::now() + grace);
        Rest(self.shared.clone())
    }

    /// Asks those entries to end, and kills none. Does not block.
    pub fn spare_workers(&self) -> Rest {
        let mut current = self.shared.current.lock();
        current.rest_count += 1;
        current.ask_workers_to_end(OF_PRIMARY);
        Rest(self.shared.clone())
    }

    /// Returns whether one of them was asked to end, and still runs.
    #[must_use]
    pub fn has_ending_workers(&self) -> bool {
        let current = self.shared.current.lock();
        (current.workers.values()).any(|worker| worker.is_ending && worker.if_primary)
    }
}

/// Runs an entry whenever it may run, until the node stops.
pub(super) fn run(
    shared: &Shared,
    index: usize,
    command: &ExecCommand,
    lock: Option<&File>,
    entries: &Entries,
) {
    let (name, mut pause) = (command.label(), PAUSE);
    let mut current = shared.current.lock();
    loop {
        if !current.may_run(index) {
            entries.note(index, ProgramEvent::Stopped);
            (shared.news).wait_while(&mut current, |it| !it.may_run(index) && !it.stopping);
        }
        if current.stopping {
            return;
        }
        let began = Instant::now();
        entries.note(index, ProgramEvent::LastStarted);
        let kept = Kept::start(command, lock).map_err(|source| ExecError::start(&name, source));
        current.worker(index).program = kept.as_ref().ok().cloned();
        let evidence = kept.as_ref().ok().map(|kept| kept.evidence.clone());
        let end = MutexGuard::unlocked(&mut current, || {
            let kept = kept?;
            let end = await_end(&kept, &name, false);
            end_all(&[kept]);
            end
        });
        let worker = current.worker(index);
        (worker.program, worker.hurry) = (None, false);
        shared.news.notify_all();
        if std::mem::take(&mut worker.is_ending) {
            entries.note(index, ProgramEvent::Stopped);
            continue;
        }
        if began.elapsed() >= STEADY {
            pause = PAUSE;
        }
        let event = event_of(&end.map(Some), evidence.as_deref());
        if let ProgramEvent::Failed(failure) = &event {
            tracing::warn!(
                program = %name, failure, again_in = ?pause,
                "background program failed; the other programs go on, and this one restarts"
            );
        }
        entries.note(index, event);
        let waits = |it: &mut Current| it.may_run(index) && !it.worker(index).hurry;
        shared.news.wait_while_for(&mut current, waits, pause);
        pause = (2 * pause).min(LONGEST_PAUSE);
    }
}
