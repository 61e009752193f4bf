//! Runs a program as a child that stands for this process: signals go on to it, and its exit code
//! is ours.
//!
//! `litefs run` becomes its program where it can. It stays to keep a halt lock or the primary's
//! role. Were the program to keep them, so would all processes that inherit its descriptors.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::FromRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::{io, mem, ptr};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags};

use litefs_exec::{ExecError, FORWARDED};

/// Prepares a program, and corrects its `PWD` if `litefs run` has changed the directory.
pub(super) fn prepare(program: &OsString, args: &[OsString]) -> Command {
    let mut starting = Command::new(program);
    litefs_exec::prepare_environment(starting.args(args));
    let named = std::env::var_os("PWD").and_then(|it| std::fs::canonicalize(it).ok());
    if let Some((_, own)) = named
        .zip(std::env::current_dir().ok())
        .filter(|(named, own)| named != own)
    {
        starting.env("PWD", own);
    }
    starting
}

/// Runs a program to its end and returns its exit code, 128 + N if signal N ended it.
///
/// Call it while this process has no other thread, which signals could reach. The program is killed
/// if this process is.
///
/// # Errors
/// The program cannot be started, or waited for.
pub(super) fn run(command: &[OsString]) -> Result<i32, ExecError> {
    let (program, args) = command.split_first().expect("clap requires a command");
    let name = program.to_string_lossy();
    let failed = |source| ExecError::start(&name, source);
    // From before the program starts, so that no signal is lost.
    let (signals, before) = take_signals().map_err(failed)?;
    let parent = rustix::process::getpid();
    let mut starting = prepare(program, args);
    // SAFETY: between fork and exec only system calls are made; nothing allocates or locks.
    unsafe {
        starting.pre_exec(move || {
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, ptr::null_mut());
            litefs_exec::keeper::die_with(parent)
        });
    }
    let mut child = starting.spawn().map_err(failed)?;
    let status = wait(&mut child, &signals).map_err(|source| ExecError::wait(&name, source))?;
    Ok(litefs_exec::exit_code(status))
}

/// Passes signals on until the program ends.
fn wait(child: &mut Child, signals: &File) -> io::Result<ExitStatus> {
    let program = Pid::from_child(child);
    let end = rustix::process::pidfd_open(program, PidfdFlags::empty())?;
    loop {
        let mut ready = [
            PollFd::new(&end, PollFlags::IN),
            PollFd::new(signals, PollFlags::IN),
        ];
        rustix::io::retry_on_intr(|| poll(&mut ready, None))?;
        if !ready[0].revents().is_empty() {
            return child.wait();
        }
        // SAFETY: any bytes are a valid `signalfd_siginfo`, and a read gives whole ones.
        let info: libc::signalfd_siginfo = unsafe {
            let mut bytes = [0; size_of::<libc::signalfd_siginfo>()];
            (&mut &*signals).read_exact(&mut bytes)?;
            mem::transmute(bytes)
        };
        // What the terminal sends (Ctrl-C) it sends to the program too: all of its process group
        // gets it, from the kernel.
        let is_of_terminal = info.ssi_code == libc::SI_KERNEL;
        let signal = FORWARDED
            .into_iter()
            .find(|s| u32::try_from(s.as_raw()) == Ok(info.ssi_signo));
        if let Some(signal) = signal.filter(|_| !is_of_terminal) {
            // It is not reaped yet, so its process id is still its own.
            let _ = rustix::process::kill_process(program, signal);
        }
    }
}

/// Has signals kept for a descriptor, from which they can be read; returns that, and which signals
/// were kept before.
fn take_signals() -> io::Result<(File, libc::sigset_t)> {
    // SAFETY: `sigemptyset` makes a valid set of the zeroes, the numbers are those of signals, and
    // all sets live through the calls. The descriptor is ours alone.
    unsafe {
        let mut taken: libc::sigset_t = mem::zeroed();
        libc::sigemptyset(&raw mut taken);
        for signal in FORWARDED {
            libc::sigaddset(&raw mut taken, signal.as_raw());
        }
        let mut before: libc::sigset_t = mem::zeroed();
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const taken, &raw mut before);
        match libc::signalfd(-1, &raw const taken, libc::SFD_CLOEXEC) {
            -1 => Err(io::Error::last_os_error()),
            fd => Ok((File::from_raw_fd(fd), before)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str) -> Result<i32, ExecError> {
        run(&["sh".into(), "-c".into(), script.into()])
    }

    #[test]
    fn the_exit_code_is_that_of_the_program() {
        // First: what this process keeps back from then on, its next programs would too.
        assert_eq!(sh("kill -TERM $$").unwrap(), 128 + 15);
        assert_eq!(sh("exit 7").unwrap(), 7);
        let error = run(&["/no/such/program".into()]).unwrap_err();
        assert_eq!(error.to_string(), "start program `/no/such/program`");
    }
}
