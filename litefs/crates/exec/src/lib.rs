//! The programs a node runs: `exec` of the config file, or what follows `--`.
//!
//! All but the last run one after another, each to its successful end; the last runs in the
//! background, and its exit code becomes ours. What holds:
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

pub mod keeper;
mod kept;
mod limits;
pub mod output;
mod primary;
mod reap;
mod restart;
mod signals;

use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::{Condvar, Mutex};
use rustix::process::Signal;
use tokio::sync::watch;

use kept::Kept;
use litefs_base::illness::{ProgramEvent, STEADY};
use litefs_config::ExecCommand;

pub use limits::raise_file_limit;
pub use reap::reap_if_first_process;
pub use signals::FORWARDED;
pub use signals::Signals;

/// How long until a program that failed is started again: at first, and at most. Each time is twice
/// as long as the one before.
const PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long what a program leaves behind may take to end. Its keeper kills it before that.
const LEFTOVERS: Duration = Duration::from_secs(10);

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
    /// Is told how each program fares.
    pub report: Box<dyn Fn(ProgramEvent) + Send>,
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
    /// All that were started. Each may have left something behind.
    all: Vec<Arc<Kept>>,
    stopping: bool,
    /// The next pause is over at once.
    hurry: bool,
    /// The entries with `if-primary` may run.
    has_role: bool,
    turn: primary::Turn,
    last: restart::Last,
}

impl Current {
    /// Returns whether no further program may start.
    fn is_ending(&self) -> bool {
        self.stopping || self.turn == primary::Turn::Ending
    }
}

impl Supervisor {
    /// Starts to run the programs; returns at once.
    ///
    /// # Errors
    /// If the thread cannot be started. What becomes of the programs is told by [`Self::wait`].
    pub fn start(programs: Programs) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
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
    /// After a signal that asks to stop (INT, TERM, QUIT) no further program is started.
    pub fn signal(&self, signal: Signal) -> bool {
        let mut current = self.shared.current.lock();
        if asks_to_stop(signal) {
            current.stopping = true;
            self.shared.news.notify_all();
        }
        let Some(program) = &current.program else {
            return false;
        };
        if let Err(error) = program.signal(signal) {
            tracing::warn!(?signal, %error, "signal not delivered");
        }
        true
    }

    /// Starts a program that failed at once, if it is to be started again: what it needs may be
    /// there now.
    pub fn hurry(&self) {
        self.shared.current.lock().hurry = true;
        self.shared.news.notify_all();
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
    fn run_all(&self) -> Progress {
        let commands = &self.programs.commands;
        let (everywhere, on_primary) =
            commands.split_at(commands.partition_point(|c| !c.if_primary));
        match self.run_each(everywhere, on_primary.is_empty()) {
            Progress::Idle if !on_primary.is_empty() => self.run_in_turns(on_primary),
            end => end,
        }
    }

    /// Runs commands in their order. `has_last` says that they end with the last entry of `exec`.
    fn run_each(&self, commands: &[ExecCommand], has_last: bool) -> Progress {
        for (index, command) in commands.iter().enumerate() {
            let is_last = has_last && index + 1 == commands.len();
            if is_last {
                (self.programs.after_setup)();
            }
            if command.if_candidate && !self.programs.is_candidate {
                tracing::info!(program = %program(command), "not a candidate, program skipped");
                continue;
            }
            let code = match self.run(command, is_last) {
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

    /// Runs a program to its end, again and again if it fails and the node goes on; nothing if we
    /// were told to stop meanwhile.
    fn run(&self, command: &ExecCommand, is_last: bool) -> Result<Option<i32>, ExecError> {
        let (report, mut pause) = (&self.programs.report, PAUSE);
        loop {
            let began = Instant::now();
            if is_last {
                report(ProgramEvent::LastStarted);
            }
            let end = self.run_once(command, is_last);
            let is_restarted = self.end_last();
            if self.shared.current.lock().is_ending() {
                report(ProgramEvent::Stopped);
                return end;
            }
            if is_restarted {
                report(ProgramEvent::Stopped);
                continue;
            }
            let failure = match &end {
                Ok(Some(0) | None) => {
                    report(ProgramEvent::Succeeded);
                    return end;
                }
                Ok(Some(code)) => format!("exit code {code}"),
                Err(error) => litefs_base::chain(error),
            };
            let why = format!("program `{}` keeps failing ({failure})", program(command));
            report(ProgramEvent::Failed(why));
            if !(self.programs.outlives)() {
                return end;
            }
            if began.elapsed() >= STEADY {
                pause = PAUSE;
            }
            tracing::warn!(
                program = %program(command), failure, again_in = ?pause,
                "program failed; this node keeps its vote, and starts the program again"
            );
            if !self.pause(pause) {
                return Ok(None);
            }
            pause = (2 * pause).min(LONGEST_PAUSE);
        }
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
        let name = program(command);
        let failed = |source| ExecError::start(&name, source);
        let mut current = self.shared.current.lock();
        if current.is_ending() {
            return Ok(None);
        }
        let kept = Kept::start(command, self.programs.lock.as_ref()).map_err(failed)?;
        current.program = Some(kept.clone());
        if is_last {
            current.last = restart::Last::Running;
        }
        current.all.retain(|program| !program.is_gone());
        current.all.push(kept.clone());
        drop(current);
        let started = kept.wait_started();
        if let Ok(pid) = started {
            tracing::info!(program = %name, pid, "program started");
        }
        let ended = started.map(|_| kept.wait_ended());
        self.shared.current.lock().program = None;
        let ended = ended.map_err(failed)?;
        let status = ended.map_err(|source| ExecError::wait(&name, source))?;
        let code = exit_code(status);
        tracing::info!(program = %name, code, "program ended");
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

fn program(command: &ExecCommand) -> String {
    command
        .argv
        .first()
        .map(|program| program.to_string_lossy().into_owned())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
