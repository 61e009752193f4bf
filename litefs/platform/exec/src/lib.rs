//! The programs a node runs: `exec` of the config file, or what follows `--`.
//!
//! They run one after another, each to its successful end. The last one stays, and its exit code
//! becomes ours. Entries with `background` run beside the later ones. What holds:
//! - **No program outlives us**, nor does anything that it has started: each has a [`keeper`] that
//!   sees to it.
//! - **A signal never hits a stranger** (INV-KEEP-1).
//! - **No signal is lost at the start.** A program is started under the lock that a signal takes,
//!   so a signal comes either before it (and then it is not started) or after (and then it is
//!   delivered).
//! - **A program that fails does not take its node's vote with it.** Where other nodes may need the
//!   vote, the node goes on, and the program is started again after a pause that grows.
//!
//! As pid 1 of a container we also reap orphans that are handed to us ([`reap`]).
//!
//! This crate knows only `base` and `config`.

mod background;
mod environment;
mod evidence;
pub mod keeper;
mod kept;
mod limits;
pub mod output;
pub mod preload;
mod primary;
mod reap;
mod restart;
mod runs;
mod signals;

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::{Condvar, Mutex};
use rustix::process::Signal;
use tokio::sync::watch;

use evidence::{Evidence, OUT_OF_MEMORY};
use kept::Kept;
use litefs_base::entries::{Entries, EntryStatus, LONG_SETUP, NEVER_ENDS, Phase};
use litefs_base::illness::{ProgramEvent, STEADY};
use litefs_base::timeouts::EXEC_GRACE;
use litefs_config::ExecCommand;

pub use background::Rest;
pub use environment::prepare_environment;
pub use evidence::LAST_LINES;
pub use limits::raise_file_limit;
pub use reap::reap_if_first_process;
pub use runs::{Order, Origin};
pub use signals::FORWARDED;
pub use signals::Signals;

/// How long until a program that failed is started again: at first, and at most. Each time is twice
/// as long as the one before.
const PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long what a program leaves behind may take to end. Its keeper kills it before that.
const LEFTOVERS: Duration = Duration::from_secs(10);
/// How long the report of a failure waits for the program's last output.
const LAST_OUTPUT: Duration = Duration::from_millis(500);

/// A program that could not be run.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ExecError {
    /// The program cannot be started.
    #[error("start program `{program}`")]
    Start {
        /// The program, as it was named.
        program: String,
        /// Why not.
        #[source]
        source: Arc<io::Error>,
    },
    /// The program was started but cannot be waited for.
    #[error("wait for program `{program}`")]
    Wait {
        /// The program, as it was named.
        program: String,
        /// Why not.
        #[source]
        source: Arc<io::Error>,
    },
    /// The thread that looks after programs is gone.
    #[error("the supervisor thread ended early")]
    Supervisor,
}

impl ExecError {
    /// Makes the error of a program that cannot be started.
    pub fn start(program: &str, source: io::Error) -> ExecError {
        let (program, source) = (program.to_owned(), Arc::new(source));
        ExecError::Start { program, source }
    }

    /// Makes the error of a program whose end cannot be awaited.
    pub fn wait(program: &str, source: io::Error) -> ExecError {
        let (program, source) = (program.to_owned(), Arc::new(source));
        ExecError::Wait { program, source }
    }
}

/// What to run, and how.
pub struct Programs {
    /// The programs, in their order.
    pub commands: Vec<ExecCommand>,
    /// Whether those with `if_candidate` are among them.
    pub is_candidate: bool,
    /// Says whether the node goes on although a program failed. Blocks for a moment at most.
    pub outlives: Box<dyn Fn() -> bool + Send>,
    /// Is called when all commands but the last have ended.
    pub after_setup: Box<dyn Fn() + Send>,
    /// Is told how each program without `background` fares.
    pub report: Box<dyn Fn(ProgramEvent) + Send>,
    /// Gets all commands, and what each of them does.
    pub entries: Arc<Entries>,
    /// A file that stays open for as long as anything of the programs is left.
    pub lock: Option<File>,
}

/// Runs a node's programs and knows the one that is running.
#[derive(Debug)]
pub struct Supervisor {
    shared: Arc<Shared>,
    progress: watch::Receiver<Progress>,
}

/// What the thread has come to; moves downwards only.
#[derive(Debug, Clone)]
enum Progress {
    /// A program runs, or is about to.
    Busy,
    /// All ran to a successful end and none is left in the background.
    Idle,
    /// The last program ended, or an earlier one failed, or we were told to stop.
    Ended(i32),
    /// A program could not be run.
    Failed(ExecError),
}

/// What the thread that runs the programs shares with those that signal them.
#[derive(Debug, Default)]
struct Shared {
    /// Order: before `Kept::state`.
    current: Mutex<Current>,
    /// Ends a pause.
    news: Condvar,
}

#[derive(Debug, Default)]
struct Current {
    /// The program that is running.
    program: Option<Arc<Kept>>,
    /// The evidence of that program, or of the last one that ran.
    evidence: Option<Arc<Evidence>>,
    /// All that were started. Each may have left something behind.
    all: Vec<Arc<Kept>>,
    stopping: bool,
    /// The next pause is over at once.
    hurry: bool,
    /// The entries with `if-primary` may run.
    has_role: bool,
    turn: primary::RolePhase,
    last: restart::Last,
    run: runs::Run,
    /// How many callers keep the primary's workers from running.
    rest_count: usize,
    /// The data has a newer schema than the programs, so no worker runs.
    is_outdated: bool,
    /// When a stop kills the programs.
    stop_at: Option<Instant>,
    /// The entries with `background`, by their index in the list.
    workers: BTreeMap<usize, background::Worker>,
}

impl Current {
    /// Returns whether no further program may start.
    fn is_ending(&self) -> bool {
        self.stopping
            || self.run.phase != runs::Phase::Running
            || self.turn == primary::RolePhase::Ending
    }
}

impl Supervisor {
    /// Starts to run the programs; returns at once.
    ///
    /// # Errors
    /// If the thread cannot be started. What becomes of the programs is told by [`Self::wait`].
    pub fn start(programs: Programs) -> io::Result<Self> {
        Self::start_in(runs::Phase::Running, programs)
    }

    /// Like [`Self::start`], but no program runs before [`Self::resume`].
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn halted(programs: Programs) -> io::Result<Self> {
        Self::start_in(runs::Phase::Halted, programs)
    }

    fn start_in(phase: runs::Phase, programs: Programs) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        shared.current.lock().run.phase = phase;
        for (index, command) in programs.commands.iter().enumerate() {
            let is_skipped = command.if_candidate && !programs.is_candidate;
            programs.entries.add(EntryStatus {
                phase: if is_skipped {
                    Phase::Done
                } else {
                    Phase::Waiting
                },
                name: command.label(),
                is_background: command.background,
                if_primary: command.if_primary,
                ..EntryStatus::default()
            });
            if command.background && !is_skipped {
                shared.current.lock().worker(index).if_primary = command.if_primary;
            }
        }
        let (tell, progress) = watch::channel(Progress::Busy);
        let runner = Runner {
            programs,
            shared: shared.clone(),
        };
        thread::Builder::new().name("exec".into()).spawn(move || {
            tell.send_replace(runner.run_all());
        })?;
        Ok(Self { shared, progress })
    }

    /// Waits until the last program ended, or an earlier one failed; returns the exit code.
    ///
    /// A program killed by signal N counts as 128 + N. Waits for ever if no program is left in the
    /// background. May be called again, and by several tasks.
    /// # Errors
    /// If a program could not be started or waited for.
    pub async fn wait(&self) -> Result<i32, ExecError> {
        match self.settled().await? {
            Some(code) => Ok(code),
            None => std::future::pending().await,
        }
    }

    /// Sends `signal` to the running program; returns whether there is one.
    ///
    /// After a signal that asks to stop (INT, TERM, QUIT) no further program is started, and
    /// background programs get TERM. Other signals are not for them: a HUP would end most.
    pub fn signal(&self, signal: Signal) -> bool {
        let mut current = self.shared.current.lock();
        if asks_to_stop(signal) {
            current.stopping = true;
            current.ask_workers_to_end(background::ALL);
            self.shared.news.notify_all();
        } else if signal == Signal::KILL {
            current.kill_workers(background::ALL);
        }
        let Some(program) = &current.program else {
            return current.workers.values().any(|it| it.program.is_some());
        };
        if let Err(error) = program.signal(signal) {
            tracing::warn!(?signal, %error, "signal not delivered");
        }
        true
    }

    /// Starts a program that failed at once, if it is to be started again: what it needs may be
    /// there now.
    pub fn hurry(&self) {
        let mut current = self.shared.current.lock();
        current.hurry = true;
        current.workers.values_mut().for_each(|it| it.hurry = true);
        self.shared.news.notify_all();
    }

    /// Adds the last lines of the newest program without `background` to the description of its
    /// failure, and a lack of memory. The result is one short line. It is not for visitors.
    #[must_use]
    pub fn explain(&self, failure: &str) -> String {
        let evidence = self.shared.current.lock().evidence.clone();
        evidence.map_or_else(|| failure.to_owned(), |evidence| evidence.explain(failure))
    }

    /// Ends whatever the programs have left behind. Blocks for some seconds at most.
    pub fn end_leftovers(&self) {
        let all = std::mem::take(&mut self.shared.current.lock().all);
        end_all(&all);
    }

    /// Passes our signals on until the programs end; returns the exit code.
    ///
    /// With no program running, INT, TERM or QUIT ends the wait with code 0.
    /// # Errors
    /// As [`Self::wait`].
    pub async fn run_until_end(&self, signals: &mut Signals) -> Result<i32, ExecError> {
        loop {
            tokio::select! {
                end = self.wait() => return end,
                signal = signals.recv() => {
                    if !self.signal(signal) && asks_to_stop(signal) {
                        return self.wait_or_idle().await;
                    }
                }
            }
        }
    }

    /// Ends the running program: TERM, and KILL after `grace`; returns its exit code.
    ///
    /// For when the node itself must stop. Code 0 if no program was left to end.
    /// # Errors
    /// As [`Self::wait`].
    pub async fn shutdown(&self, grace: Duration) -> Result<i32, ExecError> {
        self.shared.current.lock().stop_at = Some(Instant::now() + grace);
        self.signal(Signal::TERM);
        if let Ok(end) = tokio::time::timeout(grace, self.wait_or_idle()).await {
            return end;
        }
        tracing::warn!(?grace, "program ignored TERM, killing it");
        self.signal(Signal::KILL);
        self.wait_or_idle().await
    }

    /// As [`Self::wait`], but with 0 once nothing is left in the background.
    async fn wait_or_idle(&self) -> Result<i32, ExecError> {
        Ok(self.settled().await?.unwrap_or(0))
    }

    /// Waits until no program is running. Returns the exit code, or `None` if all programs have
    /// succeeded and the node keeps running.
    async fn settled(&self) -> Result<Option<i32>, ExecError> {
        let mut progress = self.progress.clone();
        let settled = progress.wait_for(|progress| !matches!(progress, Progress::Busy));
        match settled.await.map_err(|_| ExecError::Supervisor)?.clone() {
            Progress::Ended(code) => Ok(Some(code)),
            Progress::Failed(error) => Err(error),
            Progress::Busy | Progress::Idle => Ok(None),
        }
    }
}

/// Ends programs and all that they have started. Blocks for some seconds at most.
fn end_all(all: &[Arc<Kept>]) {
    let deadline = Instant::now() + LEFTOVERS;
    // All at the same time.
    all.iter().for_each(|program| program.ask_to_end());
    for program in all {
        if !program.wait_gone(deadline.saturating_duration_since(Instant::now())) {
            tracing::warn!("a child process of a program was killed and has not ended");
        }
    }
}

/// Whether a signal asks the whole program to end.
#[must_use]
pub fn asks_to_stop(signal: Signal) -> bool {
    matches!(signal, Signal::INT | Signal::TERM | Signal::QUIT)
}

/// The thread that runs the programs.
struct Runner {
    programs: Programs,
    shared: Arc<Shared>,
}

impl Runner {
    /// Runs the list, and returns once its background programs have ended too.
    fn run_all(&self) -> Progress {
        let (shared, entries) = (&*self.shared, &*self.programs.entries);
        let (commands, lock) = (&self.programs.commands, self.programs.lock.as_ref());
        thread::scope(|scope| {
            let indexes = Vec::from_iter(shared.current.lock().workers.keys().copied());
            let spawned = indexes.into_iter().try_for_each(|index| {
                let command = &commands[index];
                let run = move || background::run(shared, index, command, lock, entries);
                let spawned = (thread::Builder::new().name("exec".into())).spawn_scoped(scope, run);
                (spawned.map(drop)).map_err(|source| ExecError::start(&command.label(), source))
            });
            let end = spawned.map_or_else(Progress::Failed, |()| self.run_as_ordered());
            let mut current = shared.current.lock();
            if matches!(end, Progress::Idle) && !current.workers.is_empty() {
                // The last entry is for candidates only.
                shared.news.wait_while(&mut current, |it| !it.stopping);
            }
            let is_told = std::mem::replace(&mut current.stopping, true);
            current.ask_workers_to_end(background::ALL);
            shared.news.notify_all();
            let deadline = current
                .stop_at
                .unwrap_or_else(|| Instant::now() + EXEC_GRACE);
            shared.await_workers(&mut current, background::ALL, deadline);
            match end {
                Progress::Idle if is_told => Progress::Ended(0),
                end => end,
            }
        })
    }

    fn run_list(&self) -> Progress {
        let commands = &self.programs.commands;
        let first_on_primary = commands.iter().position(|c| c.if_primary && !c.background);
        let on_primary = first_on_primary.unwrap_or(commands.len())..commands.len();
        match self.run_each(0..on_primary.start) {
            Progress::Idle if !on_primary.is_empty() => self.run_in_turns(&on_primary),
            end => end,
        }
    }

    /// Runs a part of the list in its order.
    fn run_each(&self, indexes: Range<usize>) -> Progress {
        for index in indexes {
            let (command, is_last) = self.command(index);
            if is_last {
                (self.programs.after_setup)();
            }
            let order = self.shared.current.lock().run.order.clone();
            if command.migrate && order.skips_migration {
                self.programs.entries.note(index, ProgramEvent::Succeeded);
                continue;
            }
            order.on_entry.inspect(|tell| tell(index));
            if command.if_candidate && !self.programs.is_candidate {
                tracing::info!(program = %command.label(), "not a candidate, program skipped");
                continue;
            }
            if command.background {
                self.shared.current.lock().worker(index).is_due = true;
                self.shared.news.notify_all();
                continue;
            }
            let code = match self.run(index) {
                Ok(Some(code)) => code,
                Ok(None) => return Progress::Ended(0),
                Err(error) => return Progress::Failed(error),
            };
            if is_last || code != 0 {
                return Progress::Ended(code);
            }
        }
        match self.shared.current.lock().stopping {
            true => Progress::Ended(0),
            false => Progress::Idle,
        }
    }

    /// Returns a command, and whether it is the last one.
    fn command(&self, index: usize) -> (&ExecCommand, bool) {
        let commands = &self.programs.commands;
        (&commands[index], index + 1 == commands.len())
    }

    /// Runs a program to its end, again and again if it fails and the node goes on; nothing if we
    /// were told to stop meanwhile.
    fn run(&self, index: usize) -> Result<Option<i32>, ExecError> {
        let (report, mut pause) = (&self.programs.report, PAUSE);
        let (command, is_last) = self.command(index);
        loop {
            let began = Instant::now();
            self.programs.entries.note(index, ProgramEvent::LastStarted);
            if is_last {
                report(ProgramEvent::LastStarted);
            }
            let end = self.run_once(command, is_last);
            let is_restarted = self.end_last();
            let is_ending = self.shared.current.lock().is_ending();
            let evidence = self.shared.current.lock().evidence.clone();
            let event = match is_ending || is_restarted {
                true => ProgramEvent::Stopped,
                false => event_of(&end, evidence.as_deref()),
            };
            self.programs.entries.note(index, event.clone());
            let how = match &event {
                ProgramEvent::Failed(failure) => Some(failure.as_str()),
                ProgramEvent::Succeeded if is_last => Some("it has ended"),
                _ => None,
            };
            if how.is_some_and(|how| {
                let failure = format!("`{}` failed ({how})", command.label());
                self.fails_trial(self.explain_on_trial(failure, evidence.as_deref()))
            }) {
                self.programs.entries.note(index, ProgramEvent::Stopped);
                report(ProgramEvent::Stopped);
                return Ok(None);
            }
            let ProgramEvent::Failed(failure) = event else {
                report(event);
                if is_restarted && !is_ending {
                    continue;
                }
                return end;
            };
            let why = format!("program `{}` keeps failing ({failure})", command.label());
            report(ProgramEvent::Failed(why));
            if !(self.programs.outlives)() {
                return end;
            }
            if began.elapsed() >= STEADY {
                pause = PAUSE;
            }
            tracing::warn!(
                program = %command.label(), failure, again_in = ?pause,
                "program failed; this node keeps its vote, and starts the program again"
            );
            if !self.pause(pause) {
                self.programs.entries.note(index, ProgramEvent::Stopped);
                return Ok(None);
            }
            pause = (2 * pause).min(LONGEST_PAUSE);
        }
    }

    /// Only a trial reports the last lines, so no other failure waits for them.
    fn explain_on_trial(&self, failure: String, evidence: Option<&Evidence>) -> String {
        let is_on_trial = self.shared.current.lock().run.order.is_on_trial;
        let Some(evidence) = evidence.filter(|_| is_on_trial) else {
            return failure;
        };
        evidence.await_output(LAST_OUTPUT);
        evidence.explain(&failure)
    }

    /// Waits before a program is started again; returns whether it is to be.
    fn pause(&self, pause: Duration) -> bool {
        let mut current = self.shared.current.lock();
        let waits = |current: &mut Current| !current.is_ending() && !current.hurry;
        self.shared.news.wait_while_for(&mut current, waits, pause);
        current.hurry = false;
        !current.is_ending()
    }

    /// Runs a program to its end; nothing if we were told to stop before it started.
    fn run_once(&self, command: &ExecCommand, is_last: bool) -> Result<Option<i32>, ExecError> {
        let name = command.label();
        let failed = |source| ExecError::start(&name, source);
        let mut current = self.shared.current.lock();
        if current.is_ending() {
            return Ok(None);
        }
        current.evidence = None;
        let kept = Kept::start(command, self.programs.lock.as_ref()).map_err(failed)?;
        current.evidence = Some(kept.evidence.clone());
        current.program = Some(kept.clone());
        if is_last {
            current.last = restart::Last::Running;
        }
        current.all.retain(|program| !program.is_gone());
        current.all.push(kept.clone());
        drop(current);
        let end = await_end(&kept, &name, !is_last && !command.migrate);
        self.shared.current.lock().program = None;
        let code = end?;
        if code != 0 {
            // Its workers would keep its port.
            kept.ask_to_end();
            kept.wait_gone(LEFTOVERS);
        }
        Ok(Some(code))
    }
}

/// The exit code as a shell gives it.
pub fn exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal))
        .unwrap_or(1)
}

/// Waits for a program to start and to end. Returns its exit code.
fn await_end(kept: &Kept, name: &str, has_followers: bool) -> Result<i32, ExecError> {
    let pid = (kept.wait_started()).map_err(|source| ExecError::start(name, source))?;
    tracing::info!(program = %name, pid, "program started");
    if has_followers && !kept.ends_within(LONG_SETUP) {
        tracing::warn!(
            program = %name,
            "this entry of exec still runs, and the later entries start only when it has ended. \
             {NEVER_ENDS}"
        );
    }
    let status = (kept.wait_ended()).map_err(|source| ExecError::wait(name, source))?;
    let code = exit_code(status);
    tracing::info!(program = %name, code, "program ended");
    Ok(code)
}

/// Says how a program has ended by itself.
fn event_of(end: &Result<Option<i32>, ExecError>, evidence: Option<&Evidence>) -> ProgramEvent {
    const KILLED: i32 = 128 + libc::SIGKILL;
    match end {
        Ok(Some(0) | None) => ProgramEvent::Succeeded,
        Ok(Some(KILLED)) if evidence.is_some_and(Evidence::has_lacked_memory) => {
            ProgramEvent::Failed(format!("exit code {KILLED}, {OUT_OF_MEMORY}"))
        }
        Ok(Some(code)) => ProgramEvent::Failed(format!("exit code {code}")),
        Err(error) => ProgramEvent::Failed(litefs_base::chain(error)),
    }
}

#[cfg(test)]
mod tests;
