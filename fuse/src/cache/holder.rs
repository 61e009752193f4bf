//! The thread `holder`: keeps a killed daemon from ending before its guard has saved the cache,
//! or has ended the writes of programs.
//!
//! systemd and a container's kernel kill the guard as soon as the daemon has ended. A process has
//! ended only when all its threads have, so one thread needs a wait that a kill cannot end:
//!
//! - The holder has a table of descriptors of its own, with the only reading end of a pipe. When
//!   the thread dies, it needs the pipe's lock (`pipe_release` in fs/pipe.c).
//! - A thread of the guard splices from a socket that never has data into that pipe. It holds the
//!   lock while it sleeps (`splice_file_to_pipe` in fs/splice.c), and so until the guard ends.
//!
//! A guard that is stopped or frozen leaves the call, and does not keep the daemon meanwhile.
//! No manual promises that splice keeps the lock. The daemon checks it at the start (`pipe_lock`).
//!
//! The holder must not use any other descriptor of the process, and so it handles no signals.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{OnceLock, mpsc};

use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with};

use super::pipe_lock;
use super::rescue::{close_range, spawn_bare};

/// That of a main thread under Linux's default limit.
const STACK_LEN: usize = 8 << 20;

type Task = Box<dyn FnOnce() + Send>;

/// Gives the holder's task to the main thread, if [`run_daemon`] has set that thread aside.
static MAIN_THREAD: OnceLock<mpsc::Sender<Task>> = OnceLock::new();

thread_local! {
    static IS_DAEMON_THREAD: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Runs a daemon, and ends the process with the code that it returns. Call it on the main thread,
/// before anything is opened.
///
/// The kernel ends a container as soon as the main thread of its first process has ended
/// (`find_child_reaper` in kernel/exit.c). In such a process the main thread is the holder, and
/// `/proc/self/fd` is not the daemon's table. Use `/proc/thread-self/fd`.
pub fn run_daemon(daemon: impl FnOnce() -> i32 + Send + 'static) -> ! {
    crate::last_resort::reserve_descriptors();
    if !rustix::process::getpid().is_init() {
        std::process::exit(daemon());
    }
    let (sender, tasks) = mpsc::channel();
    let _ = MAIN_THREAD.set(sender);
    let run = || {
        IS_DAEMON_THREAD.set(true);
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(daemon));
        std::process::exit(ended.unwrap_or(101)) // the code of a main thread that panics
    };
    let thread = std::thread::Builder::new().stack_size(STACK_LEN);
    if let Err(error) = thread.spawn(run) {
        eprintln!("cannot start a thread: {error}");
        std::process::exit(1);
    }
    block_signals();
    tasks.iter().for_each(|task| task());
    unreachable!("a static has the sender")
}

/// Runs a task on the main thread, if [`run_daemon`] has set that thread aside. Call it before the
/// mount, for settings that each thread has for itself.
pub fn also_on_main_thread(task: impl FnOnce() + Send + 'static) {
    if let Some(main) = MAIN_THREAD.get() {
        let _ = main.send(Box::new(task));
    }
}

/// Returns whether the calling thread lives for as long as the process.
pub(crate) fn is_lasting_thread() -> bool {
    IS_DAEMON_THREAD.get() || rustix::thread::gettid() == rustix::process::getpid()
}

static HOLDER: OnceLock<Option<Holder>> = OnceLock::new();

/// The guard's side of the holder.
#[derive(Debug)]
pub(crate) struct Holder {
    /// Has no address, so nothing can be sent to it.
    socket: UnixDatagram,
    writing_end: OwnedFd,
    /// The daemon's `/proc/PID/task`.
    threads: File,
}

impl Holder {
    /// Starts the holder of this process, unless it runs. Call it before the mount is used.
    pub(crate) fn start_once() {
        let warn = |error: &io::Error| {
            tracing::warn!(
                %error,
                "cannot start the thread `holder`: if this process is killed under systemd or in a \
                 container, the last commits may be lost; allow splice and unshare(CLONE_FILES)"
            );
        };
        let start = || Holder::start().inspect_err(warn).ok();
        HOLDER.get_or_init(|| start().inspect(|_| check_kernel()));
    }

    /// Returns the holder of this process, if it has one.
    pub(crate) fn get() -> Option<&'static Holder> {
        HOLDER.get()?.as_ref()
    }

    fn start() -> io::Result<Holder> {
        let (reading_end, writing_end) = pipe_with(PipeFlags::CLOEXEC)?;
        let holder = Holder {
            socket: UnixDatagram::unbound()?,
            writing_end,
            threads: File::open("/proc/self/task")?,
        };
        holder.splice(0)?; // the guard could not report that the call is forbidden
        let (answer, answered) = mpsc::sync_channel(1);
        let number = reading_end.as_raw_fd();
        let task = move || {
            block_signals();
            // SAFETY: this thread uses no descriptor from here on.
            let result = unsafe { take_own_table(number) };
            let has_table = result.is_ok();
            let _ = answer.send(result);
            if has_table {
                loop {
                    std::thread::park();
                }
            }
        };
        match MAIN_THREAD.get() {
            Some(main) => drop(main.send(Box::new(task))),
            None => drop((std::thread::Builder::new().name("holder".into())).spawn(task)?),
        }
        answered.recv().map_err(io::Error::other)??;
        Ok(holder)
    }

    fn splice(&self, len: usize) -> rustix::io::Result<usize> {
        splice(&self.socket, &self.writing_end, len)
    }

    /// Returns the descriptors that the guard must keep open.
    pub(crate) fn descriptors(&self) -> [RawFd; 3] {
        let (socket, pipe) = (self.socket.as_raw_fd(), self.writing_end.as_raw_fd());
        [socket, pipe, self.threads.as_raw_fd()]
    }

    /// Keeps the daemon from ending until the calling process has. This only makes system calls.
    ///
    /// # Safety
    /// All signals must be blocked, because the new thread has no thread-local storage of its own.
    pub(crate) unsafe fn hold_daemon(&'static self) {
        extern "C" fn hold_lock(holder: *mut c_void) -> c_int {
            // SAFETY: the argument is the static holder.
            c_int::from(unsafe { &*holder.cast::<Holder>() }.splice(1).is_err())
        }
        // SAFETY: the caller's promise.
        unsafe { spawn_bare(hold_lock, std::ptr::from_ref(self).cast_mut().cast()) };
    }

    /// Returns whether all other threads of a daemon that was killed have ended.
    pub(crate) fn is_last_thread(&self) -> bool {
        // A main thread counts until the whole process has ended.
        let left = if MAIN_THREAD.get().is_some() { 1 } else { 2 };
        // The directory has two links, and one for each thread (`proc_task_getattr`, fs/proc/base.c).
        rustix::fs::fstat(&self.threads).is_ok_and(|found| found.st_nlink <= 2 + left)
    }
}

pub(super) fn splice(from: &UnixDatagram, to: &OwnedFd, len: usize) -> rustix::io::Result<usize> {
    let how = SpliceFlags::empty();
    rustix::io::retry_on_intr(|| rustix::pipe::splice(from, None, to, None, len, how))
}

/// Warns if the holder cannot work on this kernel.
fn check_kernel() {
    match pipe_lock::is_held_by(|from, to| _ = splice(from, to, 1)) {
        Ok(true) => {}
        Ok(false) => tracing::warn!(
            "this kernel does not let a killed daemon wait for its guard: if this process is killed \
             under systemd or in a container, the last commits may be lost; use \
             `synchronous=FULL` or `durability: quorum`"
        ),
        Err(error) => tracing::warn!(
            %error,
            "cannot check that a killed daemon waits for its guard"
        ),
    }
}

fn block_signals() {
    // SAFETY: the set is initialised before its use, and lives through the call.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut());
    }
}

/// Gives this thread a table with only the standard streams and `kept`.
///
/// # Safety
/// The thread may use no other descriptor of the process afterwards.
unsafe fn take_own_table(kept: RawFd) -> io::Result<()> {
    // SAFETY: the caller's promise. The closes only change the new table.
    unsafe {
        if libc::unshare(libc::CLONE_FILES) != 0 {
            return Err(io::Error::last_os_error());
        }
        close_range(libc::STDERR_FILENO + 1, kept);
        close_range(kept + 1, RawFd::MAX);
    }
    Ok(())
}
