//! A program and its keeper, as the node sees them.

use super::evidence::Evidence;
use super::keeper::{self, END, KILL_ALL, Report, say};
use super::limits::restore_file_limit;
use litefs_config::ExecCommand;
use parking_lot::{Condvar, Mutex};
use rustix::process::Signal;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// A program that was started, and all that it has started itself. Should this process end, all of
/// them are killed.
#[derive(Debug)]
pub(super) struct Kept {
    node: UnixStream,
    /// The process id of the keeper.
    pub(super) keeper_pid: u32,
    pub(super) evidence: Arc<Evidence>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    started: Option<io::Result<i32>>,
    ended: Option<ExitStatus>,
    /// The keeper has ended, because no process was left for it.
    is_gone: bool,
}

impl Kept {
    /// Starts a keeper, which starts the program. The keeper holds `lock` open, and the program
    /// does not.
    ///
    /// # Errors
    /// The keeper cannot be started.
    pub(super) fn start(command: &ExecCommand, lock: Option<&File>) -> io::Result<Arc<Kept>> {
        let (ours, theirs) = UnixStream::pair()?;
        let evidence = Arc::new(Evidence::begin(command.name.as_deref()));
        let copy = super::output::collect(evidence.clone())?;
        let inherited = [
            Some(theirs.as_raw_fd()),
            Some(copy.as_raw_fd()),
            lock.map(|lock| lock.as_raw_fd()),
        ];
        let open: Vec<RawFd> = inherited.into_iter().flatten().collect();
        let mut keeper = keeper::command(&open, command.name.as_deref(), &command.argv);
        // These belong to the node, which reports to systemd itself (sd_notify(3)).
        for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
            keeper.env_remove(name);
        }
        if std::env::var_os("HOSTNAME").is_none() {
            keeper.env("HOSTNAME", litefs_config::os_hostname());
        }
        super::prepare_environment(&mut keeper);
        let prepare = move || {
            for fd in inherited.into_iter().flatten() {
                // SAFETY: by value; the descriptor is open until `exec`.
                if unsafe { libc::fcntl(fd, libc::F_SETFD, 0) } == -1 {
                    return Err(io::Error::last_os_error());
                }
            }
            restore_file_limit()
        };
        // SAFETY: between fork and exec only system calls are made; nothing allocates or locks.
        unsafe { keeper.pre_exec(prepare) };
        let keeper = keeper.spawn()?;
        drop((theirs, copy));
        let kept = Arc::new(Kept {
            node: ours,
            keeper_pid: keeper.id(),
            evidence,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let listening = kept.clone();
        thread::Builder::new()
            .name("keeper".into())
            .spawn(move || listening.listen(keeper))?;
        Ok(kept)
    }

    /// Hears what becomes of the program, until nothing is left of it.
    fn listen(&self, mut keeper: Child) {
        let mut report = [0; Report::LEN];
        while (&self.node).read_exact(&mut report).is_ok() {
            let mut state = self.state.lock();
            match Report::decode(report) {
                Some(Report::Started(pid)) => state.started = Some(Ok(pid)),
                Some(Report::Failed(errno)) => {
                    state.started = Some(Err(io::Error::from_raw_os_error(errno)));
                }
                Some(Report::Ended(status)) => state.ended = Some(ExitStatus::from_raw(status)),
                None => tracing::error!(?report, "a keeper process sent an unknown message"),
            }
            self.changed.notify_all();
        }
        // As pid 1 we may have reaped it with the orphans.
        let _ = keeper.wait();
        self.state.lock().is_gone = true;
        self.changed.notify_all();
    }

    /// Waits for the program to run; returns its process id.
    ///
    /// # Errors
    /// It cannot be started.
    pub(super) fn wait_started(&self) -> io::Result<i32> {
        let mut state = self.state.lock();
        (self.changed).wait_while(&mut state, |s| s.started.is_none() && !s.is_gone);
        state.started.take().unwrap_or_else(|| Err(lost()))
    }

    /// Waits for the program to end. What it has started may go on.
    ///
    /// # Errors
    /// The keeper was killed.
    pub(super) fn wait_ended(&self) -> io::Result<ExitStatus> {
        let mut state = self.state.lock();
        (self.changed).wait_while(&mut state, |s| s.ended.is_none() && !s.is_gone);
        state.ended.ok_or_else(lost)
    }

    /// Waits for the program to end, and returns whether it did so in time.
    pub(super) fn ends_within(&self, patience: Duration) -> bool {
        let runs = |state: &mut State| state.ended.is_none() && !state.is_gone;
        let waited = (self.changed).wait_while_for(&mut self.state.lock(), runs, patience);
        !waited.timed_out()
    }

    /// Has a signal sent to the program, if it has not ended.
    ///
    /// # Errors
    /// The keeper has ended.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        let number = u8::try_from(signal.as_raw()).map_err(io::Error::other)?;
        say(&self.node, &[number])
    }

    /// Has the program, and all that it has started, end: at once if it can, else killed after some
    /// seconds.
    pub(super) fn ask_to_end(&self) {
        // A keeper that is gone has nothing left to end.
        let _ = say(&self.node, &[END]);
    }

    /// Has the program killed, and all that it has started.
    pub(super) fn kill_all(&self) {
        let _ = say(&self.node, &[KILL_ALL]);
    }

    /// Returns whether nothing is left of the program.
    pub(super) fn is_gone(&self) -> bool {
        self.state.lock().is_gone
    }

    /// Waits until nothing is left of the program; returns whether that came to be in time.
    pub(super) fn wait_gone(&self, patience: Duration) -> bool {
        let mut state = self.state.lock();
        let is_left = |state: &mut State| !state.is_gone;
        self.changed.wait_while_for(&mut state, is_left, patience);
        state.is_gone
    }
}

fn lost() -> io::Error {
    io::Error::other("its keeper was killed, and the program with it")
}
