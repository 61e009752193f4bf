//! A network namespace without a name. It lives as long as a descriptor or a process in it.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

/// The network of one host.
#[derive(Debug, Clone)]
pub struct Namespace(Arc<File>);

impl Namespace {
    /// Makes a namespace whose only device is a loopback that is down.
    pub fn new() -> io::Result<Namespace> {
        let made = thread::spawn(|| {
            // SAFETY: no memory is touched; only this thread moves, and it ends.
            match unsafe { libc::unshare(libc::CLONE_NEWNET) } {
                0 => File::open("/proc/thread-self/ns/net"),
                _ => Err(io::Error::last_os_error()),
            }
        });
        let file = made.join().expect("the thread only makes system calls")?;
        Ok(Namespace(Arc::new(file)))
    }

    /// Returns the path for `ip` and `nsenter`.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Moves this thread here, with the sockets, threads and programs that it makes from now on.
    pub fn enter(&self) -> io::Result<()> {
        // SAFETY: no memory is touched.
        match unsafe { libc::setns(self.0.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Starts a thread here.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> thread::JoinHandle<T> {
        let here = self.clone();
        thread::spawn(move || {
            here.enter().expect("enter a namespace of this process");
            work()
        })
    }

    /// Does some work here, and returns its result. A socket stays where it was made.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let worker = scope.spawn(|| {
                self.enter().expect("enter a namespace of this process");
                work()
            });
            let ended = worker.join();
            ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Returns a program that will run here.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let here = self.clone();
        let mut command = Command::new(program);
        // SAFETY: between fork and exec only a system call is made.
        unsafe { command.pre_exec(move || here.enter()) };
        command
    }

    /// Runs a line of words here, which must succeed.
    pub fn run(&self, line: &str) -> io::Result<()> {
        let failed = |why: &str| io::Error::other(format!("{line}: {}", why.trim()));
        let mut words = line.split_whitespace();
        let mut command = self.command(words.next().unwrap_or_default());
        let output = command.args(words).stdin(Stdio::null()).output();
        let output = output.map_err(|error| failed(&error.to_string()))?;
        match output.status.success() {
            true => Ok(()),
            false => Err(failed(&String::from_utf8_lossy(&output.stderr))),
        }
    }
}
