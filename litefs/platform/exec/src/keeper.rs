//! The process between the node and one of its programs: it ends whatever the program has started.
//!
//! ```text
//! litefs ──▶ keeper ──▶ program ──▶ its workers
//! ```
//!
//! The kernel gives a process whose parent ended to the nearest ancestor that asks for such
//! (`PR_SET_CHILD_SUBREAPER`, prctl(2), since Linux 3.4). So everything that a program ever started
//! stays below its keeper, whatever user, session or process group it changed to.
//!
//! INV-KEEP-1: the keeper signals its own children only, and while none of them can be reaped.
//! Their process ids belong to nobody else then, so no stranger is hit. The children of a process
//! that ends become the keeper's own, and come next.
//!
//! Node and keeper talk over a socket pair. Its end tells the keeper that the node has ended, also
//! by `kill -9`.
//!
//! | from | bytes | meaning |
//! |---|---|---|
//! | node | signal number, 1 byte | send it to the program |
//! | node | 0, 1 byte | end all processes that are left |
//! | node | 255, 1 byte | kill all processes |
//! | node | end of file | the node is gone: kill them |
//! | keeper | a [`Report`], 5 bytes | what became of the program |
//! | keeper | end of file | no process is left |

use super::output::Taps;
use super::reap::children;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// How long processes that are left have to end before they are killed.
const GRACE: Duration = Duration::from_secs(5);
/// How often to look whether they have.
const LOOK: Duration = Duration::from_millis(20);
/// How long the report of a program's end waits for its last output to be passed on.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// Asks the keeper to end all processes.
pub(super) const END: u8 = 0;
/// Asks it to kill them.
pub(super) const KILL_ALL: u8 = 255;

/// What the keeper says of its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// It runs, with this process id.
    Started(i32),
    /// It could not be started: an `errno`.
    Failed(i32),
    /// It ended: a status as of wait(2).
    Ended(i32),
}

impl Report {
    pub(super) const LEN: usize = 5;

    fn encode(self) -> [u8; Report::LEN] {
        let (kind, value) = match self {
            Report::Started(pid) => (b's', pid),
            Report::Failed(errno) => (b'f', errno),
            Report::Ended(status) => (b'e', status),
        };
        let [a, b, c, d] = value.to_le_bytes();
        [kind, a, b, c, d]
    }

    pub(super) fn decode([kind, a, b, c, d]: [u8; Report::LEN]) -> Option<Report> {
        let value = i32::from_le_bytes([a, b, c, d]);
        match kind {
            b's' => Some(Report::Started(value)),
            b'f' => Some(Report::Failed(value)),
            b'e' => Some(Report::Ended(value)),
            _ => None,
        }
    }
}

/// Sends a few bytes to the other side.
///
/// # Errors
/// It is gone. There is no SIGPIPE, wherever this runs.
pub(super) fn say(to: &UnixStream, bytes: &[u8]) -> io::Result<()> {
    // SAFETY: `bytes` live through the call.
    let sent = unsafe {
        let start = bytes.as_ptr().cast();
        libc::send(to.as_raw_fd(), start, bytes.len(), libc::MSG_NOSIGNAL)
    };
    match usize::try_from(sent) {
        Ok(sent) if sent == bytes.len() => Ok(()),
        Ok(_) => Err(io::ErrorKind::WriteZero.into()),
        Err(_) => Err(io::Error::last_os_error()),
    }
}

/// The program while it may be signalled. Its lock is held to signal and to reap.
type Program = Arc<Mutex<Option<Pid>>>;

/// Runs a program and looks after what it starts, until nothing of it is left. `inherited` are the
/// descriptors that the node has left open: the socket to the node, the pipe for a copy of the
/// output, and others that are to stay open for as long. `name` stands before each line of output.
///
/// # Errors
/// The first one is no socket: only litefs starts a keeper. Or the system has no subreapers.
fn keep(inherited: &[RawFd], name: Option<&str>, command: &[OsString]) -> io::Result<()> {
    for fd in inherited {
        // The program is not to have them. SAFETY: by value.
        if *fd <= 2 || unsafe { libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC) } == -1 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
    }
    let [node, copy, ..] = *inherited else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // SAFETY: the node has left this descriptor open for us, and nothing else here knows it.
    let node = unsafe { UnixStream::from_raw_fd(node) };
    node.peer_addr()?;
    // SAFETY: the same.
    let copy = unsafe { File::from_raw_fd(copy) };
    let _ = rustix::thread::set_name(c"keeper");
    rustix::process::set_child_subreaper(Some(getpid())).map_err(|error| {
        io::Error::other(format!(
            "cannot start the program, because litefs could not end its workers: \
             prctl(PR_SET_CHILD_SUBREAPER) failed: {error}. QEMU refuses that call when it \
             emulates another processor; use the image or package for this machine's processor"
        ))
    })?;
    leave_signals_to_the_node();
    let (child, taps) = match start(command, name, &copy) {
        Ok(started) => started,
        Err(error) => {
            let errno = error.raw_os_error().unwrap_or(libc::EINVAL);
            return say(&node, &Report::Failed(errno).encode());
        }
    };
    let pid = Pid::from_child(&child);
    let program: Program = Arc::new(Mutex::new(Some(pid)));
    // A node that is gone hears nothing, and `obey` sees that.
    let _ = say(&node, &Report::Started(pid.as_raw_pid()).encode());
    let (orders, ours) = (node.try_clone()?, program.clone());
    thread::spawn(move || obey(orders, &ours));
    while let Some((is_program, status)) = reap_next(&program)? {
        if is_program {
            taps.flush(LAST_WORDS);
            let _ = say(&node, &Report::Ended(status).encode());
        }
    }
    taps.flush(GRACE);
    Ok(())
}

/// A terminal sends its signals to us too, and the node passes on what the program is to have.
fn leave_signals_to_the_node() {
    extern "C" fn nothing(_: libc::c_int) {}
    for signal in super::signals::FORWARDED {
        // SAFETY: the handler does nothing. Unlike an ignored signal, a handled one has its default
        // action again in the program.
        unsafe { libc::signal(signal.as_raw(), nothing as *const () as libc::sighandler_t) };
    }
}

fn start(
    command: &[OsString],
    name: Option<&str>,
    copy: &File,
) -> io::Result<(std::process::Child, Taps)> {
    let (program, args) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    // The node may have mounted over the working directory, and a process stays in the one below
    // (mount(2)). Without a path to it, there is no other directory to enter.
    let _ = std::env::current_dir().and_then(std::env::set_current_dir);
    let mut command = Command::new(program);
    command.args(args);
    let taps = Taps::attach(&mut command, name, copy)?;
    let parent = getpid();
    // SAFETY: between fork and exec only two system calls are made; nothing allocates or locks.
    unsafe { command.pre_exec(move || die_with(parent)) };
    Ok((command.spawn()?, taps))
}

/// Asks the kernel to kill the calling process when the thread that forked it ends: should somebody
/// kill the keeper.
pub fn die_with(parent: Pid) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent may have died before the line above.
    match getppid() == Some(parent) {
        true => Ok(()),
        false => Err(io::ErrorKind::NotConnected.into()),
    }
}

/// Waits for a child to end, and reaps it. Returns whether it was the program, and its status;
/// nothing if there is no child left.
fn reap_next(program: &Program) -> io::Result<Option<(bool, i32)>> {
    // SAFETY: all bits zero are a valid `siginfo_t`.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `info` lives through the call.
    while unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, libc::WEXITED | libc::WNOWAIT) } != 0
    {
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EINTR) => {}
            Some(libc::ECHILD) => return Ok(None),
            _ => return Err(error),
        }
    }
    let mut program = program.lock(); // INV-KEEP-1
    // SAFETY: waitid(2) has filled it in.
    let pid = unsafe { info.si_pid() };
    let mut status = 0;
    // SAFETY: `status` lives through the call; the child has ended, so this does not wait.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    let ended = program.take_if(|program| program.as_raw_pid() == pid);
    Ok(Some((ended.is_some(), status)))
}

/// Does what the node asks for, until it is gone.
fn obey(mut node: UnixStream, program: &Program) {
    let mut order = [0];
    while node.read_exact(&mut order).is_ok() {
        if let [END | KILL_ALL] = order {
            let (program, grace) = (program.clone(), GRACE * u32::from(order == [END]));
            thread::spawn(move || end_all(&program, grace));
        } else if let Some(signal) = Signal::from_named_raw(i32::from(order[0])) {
            let program = program.lock();
            if let Some(pid) = *program {
                let _ = kill_process(pid, signal);
            }
        }
    }
    end_all(program, Duration::ZERO);
}

/// Ends the children, and those that become ours by that, until the process ends: when none is
/// left.
fn end_all(program: &Program, grace: Duration) {
    let deadline = Instant::now() + grace;
    let mut asked = Vec::new();
    loop {
        let reaping = program.lock(); // INV-KEEP-1
        for child in children() {
            if Instant::now() >= deadline {
                let _ = kill_process(child, Signal::KILL);
            } else if !asked.contains(&child) {
                asked.push(child);
                let _ = kill_process(child, Signal::TERM);
            }
        }
        drop(reaping);
        #[expect(clippy::disallowed_methods, reason = "polls another process")]
        thread::sleep(LOOK);
    }
}

/// The command line of a keeper, for which `inherited` are left open.
pub(super) fn command(inherited: &[RawFd], name: Option<&str>, argv: &[OsString]) -> Command {
    // Also right where the file was replaced by another version.
    let mut keeper = Command::new("/proc/self/exe");
    if cfg!(test) {
        keeper.args([
            "keeper::tests::child_keeps_a_program",
            "--exact",
            "--nocapture",
        ]);
    } else {
        // A name of its own: `killall litefs` is not for it.
        keeper.arg0("keeper").arg("keep");
    }
    let inherited: Vec<String> = inherited.iter().map(ToString::to_string).collect();
    let name = name.map(|name| format!(":{name}")).unwrap_or_default();
    keeper.arg("--").arg(inherited.join(",") + &name).args(argv);
    keeper
}

/// What follows `--` on the command line of a keeper.
///
/// # Errors
/// As [`keep`].
pub fn run(args: &[OsString]) -> io::Result<()> {
    let (first, command) = args.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut parts = first.to_str().unwrap_or_default().splitn(2, ':');
    let inherited = parts.next().unwrap_or_default().split(',');
    let inherited: Result<Vec<RawFd>, _> = inherited.map(str::parse).collect();
    keep(&inherited.map_err(io::Error::other)?, parts.next(), command)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Not a test: the keepers of the other tests, which start this binary again.
    #[test]
    fn child_keeps_a_program() {
        let args = std::env::args_os().skip_while(|arg| arg != "--").skip(1);
        let args: Vec<OsString> = args.collect();
        if !args.is_empty() {
            run(&args).unwrap();
            std::process::exit(0);
        }
    }

    #[test]
    fn reports_are_read_as_they_were_written() {
        for report in [
            Report::Started(77),
            Report::Failed(2),
            Report::Ended(0x0700),
        ] {
            assert_eq!(Report::decode(report.encode()), Some(report));
        }
        assert_eq!(Report::decode(*b"xxxxx"), None);
    }

    #[test]
    fn a_keeper_without_a_node_is_refused() {
        for args in [&[][..], &["x", "true"], &["1", "true"], &["9999", "true"]] {
            let args: Vec<OsString> = args.iter().map(Into::into).collect();
            assert!(run(&args).is_err(), "{args:?}");
        }
    }
}
