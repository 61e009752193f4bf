//! The thread `holder`: keeps a killed daemon from ending before its guard has saved the cache.
//!
//! systemd and a container's kernel kill the guard as soon as the daemon has ended. This thread has
//! a table of descriptors of its own, with a copy of each file that programs write. When it dies,
//! the close of a dirty file waits until the guard ends the connection (`fuse_flush` in
//! fs/fuse/file.c). A process has ended only when all its threads have.
//!
//! The thread does not wait if all files are clean at the kill. On Linux 5.10 the last commit is
//! often lost in spite of it.
//!
//! The thread must not use any other descriptor of the process, and so it handles no signals.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{OnceLock, mpsc};

use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};

use super::rescue::close_range;
use crate::last_resort::send_files;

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

/// The way to the thread. A message is the number of a descriptor in the daemon's table. With a
/// file it means "hold this". Without one it means "close that", and the thread answers.
#[derive(Debug)]
pub(super) struct Holder {
    socket: UnixDatagram,
    /// One question at a time. A leaf lock, held while the thread closes a file in the mount.
    asking: Mutex<()>,
}

impl Holder {
    /// Returns the holder of this process. The first call must come before the mount exists.
    pub(super) fn get() -> Option<&'static Holder> {
        static HOLDER: OnceLock<Option<Holder>> = OnceLock::new();
        let warn = |error: &io::Error| {
            tracing::warn!(
                %error,
                "a thread cannot get its own table of descriptors: if this process is killed under \
                 systemd or in a container, the last commits may be lost; allow unshare(CLONE_FILES)"
            );
        };
        (HOLDER.get_or_init(|| Holder::start().inspect_err(warn).ok())).as_ref()
    }

    fn start() -> io::Result<Holder> {
        let (socket, other_end) = UnixDatagram::pair()?;
        let (answer, answered) = mpsc::sync_channel(1);
        let number = other_end.as_raw_fd();
        let task = move || {
            block_signals();
            // SAFETY: this thread uses no descriptor but `number` from here on.
            let result = unsafe { take_own_table(number) };
            let has_table = result.is_ok();
            let _ = answer.send(result);
            if has_table {
                // SAFETY: only this thread can close the copy in its table.
                serve(unsafe { BorrowedFd::borrow_raw(number) });
            }
        };
        match MAIN_THREAD.get() {
            Some(main) => drop(main.send(Box::new(task))),
            None => drop((std::thread::Builder::new().name("holder".into())).spawn(task)?),
        }
        answered.recv().map_err(io::Error::other)??;
        let asking = Mutex::default();
        Ok(Holder { socket, asking })
    }

    /// Gives the thread a copy of a file, and returns whether it could. Does not wait.
    pub(super) fn hold(&self, file: BorrowedFd<'_>) -> bool {
        let number = file.as_raw_fd().to_ne_bytes();
        send_files(self.socket.as_fd(), &number, &[file]).is_ok()
    }

    /// Makes the thread close its copy of a file, and waits for that.
    pub(super) fn release(&self, file: BorrowedFd<'_>) {
        let _asking = self.asking.lock();
        let number = file.as_raw_fd().to_ne_bytes();
        let (socket, how) = (&self.socket, rustix::net::SendFlags::NOSIGNAL);
        if rustix::io::retry_on_intr(|| rustix::net::send(socket, &number, how)).is_ok() {
            let _ = rustix::io::retry_on_intr(|| rustix::io::read(socket, &mut [0]));
        }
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

fn serve(socket: BorrowedFd<'_>) {
    let mut files: HashMap<[u8; 4], OwnedFd> = HashMap::new();
    loop {
        let mut number = [0; 4];
        let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut room);
        let buffers = &mut [IoSliceMut::new(&mut number)];
        let Ok(message) = rustix::net::recvmsg(socket, buffers, &mut control, RecvFlags::empty())
        else {
            continue; // a stop of the process interrupts the call
        };
        match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(file)) => files.extend(file.map(|f| (number, f))),
            // The table had no room for the file.
            _ if message.flags.contains(rustix::net::ReturnFlags::CTRUNC) => {}
            _ => {
                files.remove(&number);
                let _ = rustix::io::write(socket, &[0]);
            }
        }
    }
}
