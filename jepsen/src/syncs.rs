//! Slow disks: each sync of a daemon takes as long as it is told.
//!
//! No device mapper is needed, and no library in the daemon: a seccomp filter has the kernel ask
//! the suite before each system call that syncs (seccomp_unotify(2)). The suite lets the call go on
//! when its time has come. What the daemon starts inherits the filter. Writes are as fast as ever.
//! So are syncs that the kernel does by itself, like those of a file system's journal.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long syncs of one machine take, in milliseconds, beside what they take anyway.
#[derive(Debug, Clone, Default)]
pub(crate) struct Syncs(Arc<AtomicU64>);

/// What makes a program sync, in one of its threads.
const CALLS: [libc::c_long; 6] = [
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_sync_file_range,
    libc::SYS_syncfs,
    libc::SYS_sync,
    libc::SYS_msync,
];

impl Syncs {
    pub(crate) fn take(&self, how_long: Duration) {
        let millis = u64::try_from(how_long.as_millis()).unwrap_or(u64::MAX);
        self.0.store(millis, Ordering::Release);
    }

    pub(crate) fn how_long(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Acquire))
    }

    /// Has the program ask before it syncs. Once it is started, [`Listener::answer`] is to be
    /// called.
    pub(crate) fn ask_before(&self, command: &mut Command) -> io::Result<Listener> {
        let [ours, theirs] = pair()?;
        // SAFETY: between fork and exec only system calls are made, on what the closure owns.
        unsafe {
            command.pre_exec(move || {
                let listener = install()?;
                // The next program does not have it: it is closed at exec.
                send(theirs.as_raw_fd(), listener.as_raw_fd())
            });
        }
        Ok(Listener {
            socket: ours,
            syncs: self.clone(),
        })
    }
}

/// Where the questions of one program come from.
pub(crate) struct Listener {
    socket: OwnedFd,
    syncs: Syncs,
}

impl Listener {
    /// Answers until the program, and all that it started, have ended. Syncs below `spared` are
    /// never delayed.
    pub(crate) fn answer(self, spared: PathBuf) -> io::Result<()> {
        let questions = Arc::new(receive(self.socket.as_raw_fd())?);
        std::thread::spawn(move || {
            while let Ok(question) = next(questions.as_raw_fd()) {
                let (id, how_long) = (question.id, self.syncs.how_long());
                if how_long.is_zero() || is_below(&question, &spared) {
                    go_on(questions.as_raw_fd(), id);
                    continue;
                }
                let questions = questions.clone();
                std::thread::spawn(move || {
                    std::thread::sleep(how_long);
                    go_on(questions.as_raw_fd(), id);
                });
            }
        });
        Ok(())
    }
}

/// Returns whether the first argument of a call is the descriptor of a file below a directory.
fn is_below(call: &libc::seccomp_notif, dir: &Path) -> bool {
    let link = format!("/proc/{}/fd/{}", call.pid, call.data.args[0]);
    std::fs::read_link(link).is_ok_and(|path| path.starts_with(dir))
}

fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        other => Ok(other),
    }
}

fn pair() -> io::Result<[OwnedFd; 2]> {
    let mut fds = [0; 2];
    let kind = libc::SOCK_DGRAM | libc::SOCK_CLOEXEC;
    // SAFETY: the array has room for two descriptors, which nobody else knows.
    unsafe {
        checked(libc::socketpair(libc::AF_UNIX, kind, 0, fds.as_mut_ptr()).into())?;
        Ok(fds.map(|fd| OwnedFd::from_raw_fd(fd)))
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "numbers of the kernel's interface, which are small"
)]
/// Installs the filter for this process. Returns where the kernel asks.
fn install() -> io::Result<OwnedFd> {
    let statement = |code: u32, k: u32, jt: u8| libc::sock_filter {
        code: code as u16,
        jt,
        jf: 0,
        k,
    };
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    const LEN: usize = CALLS.len() + 3;
    // The number of the call is the first field of `seccomp_data`.
    let mut filter = [statement(LOAD, 0, 0); LEN];
    for (index, call) in CALLS.iter().enumerate() {
        // To the last statement, past what allows the call.
        let skip = CALLS.len() - index;
        filter[index + 1] = statement(EQUAL, *call as u32, skip as u8);
    }
    filter[LEN - 2] = statement(RETURN, libc::SECCOMP_RET_ALLOW, 0);
    filter[LEN - 1] = statement(RETURN, libc::SECCOMP_RET_USER_NOTIF, 0);
    let program = libc::sock_fprog {
        len: LEN as u16,
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: the program lives as long as the call, which copies it; the new descriptor is nobody
    // else's.
    unsafe {
        let fd = libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
            &raw const program,
        );
        checked(fd).map(|fd| OwnedFd::from_raw_fd(fd as RawFd))
    }
}

/// Room for one descriptor in a message, aligned as its header.
#[repr(C, align(8))]
struct Control([u8; 24]);

fn with_message<T>(act: impl FnOnce(&mut libc::msghdr) -> T) -> T {
    let (mut byte, mut control) = ([0_u8], Control([0; 24]));
    let mut part = libc::iovec {
        iov_base: byte.as_mut_ptr().cast(),
        iov_len: 1,
    };
    // SAFETY: all zeros is a valid header.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = control.0.len();
    act(&mut message)
}

fn send(socket: RawFd, fd: RawFd) -> io::Result<()> {
    with_message(|message| {
        // SAFETY: the message has room for a header and one descriptor.
        unsafe {
            let header = libc::CMSG_FIRSTHDR(message);
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_RIGHTS;
            (*header).cmsg_len = libc::CMSG_LEN(4) as usize;
            libc::CMSG_DATA(header).cast::<RawFd>().write_unaligned(fd);
            checked(libc::sendmsg(socket, message, 0) as libc::c_long).map(|_| ())
        }
    })
}

fn receive(socket: RawFd) -> io::Result<OwnedFd> {
    with_message(|message| {
        // SAFETY: the message has room for a header and one descriptor; what comes is ours.
        unsafe {
            let flags = libc::MSG_CMSG_CLOEXEC | libc::MSG_DONTWAIT;
            checked(libc::recvmsg(socket, message, flags) as libc::c_long)?;
            let header = libc::CMSG_FIRSTHDR(message);
            if header.is_null() || (*header).cmsg_type != libc::SCM_RIGHTS {
                return Err(io::Error::other("the program sent no listener"));
            }
            let fd = libc::CMSG_DATA(header).cast::<RawFd>().read_unaligned();
            Ok(OwnedFd::from_raw_fd(fd))
        }
    })
}

/// Waits for the next question. An error means that nobody is left to ask.
fn next(questions: RawFd) -> io::Result<libc::seccomp_notif> {
    loop {
        // SAFETY: all zeros is what the kernel asks for, and it writes no more than the structure.
        let (result, question) = unsafe {
            let mut question: libc::seccomp_notif = std::mem::zeroed();
            let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
            (libc::ioctl(questions, request, &raw mut question), question)
        };
        match checked(result.into()) {
            Ok(_) => return Ok(question),
            // A program that was killed while it asked is one question less.
            Err(error) if is_over(questions) => return Err(error),
            Err(_) => {}
        }
    }
}

fn is_over(questions: RawFd) -> bool {
    let mut poll = libc::pollfd {
        fd: questions,
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: the pointer is to one structure of ours.
    let ready = unsafe { libc::poll(&raw mut poll, 1, 0) };
    ready > 0 && poll.revents & (libc::POLLHUP | libc::POLLERR | libc::POLLNVAL) != 0
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the constant is a flag of a field of 32 bits"
)]
/// Lets a call take place. One whose program was killed meanwhile needs no answer.
fn go_on(questions: RawFd, id: u64) {
    let mut answer = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    // SAFETY: the pointer is to a structure of ours.
    unsafe { libc::ioctl(questions, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut answer) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    /// Runs `sync FILE`, and says how long that took.
    fn sync(syncs: &Syncs, spared: &Path) -> Option<Duration> {
        let mut command = Command::new("sync");
        command.arg(std::env::current_exe().unwrap());
        let listener = syncs.ask_before(&mut command).unwrap();
        let begin = Instant::now();
        let child = command.spawn();
        if let Err(error) = &child
            && error.raw_os_error() == Some(libc::EACCES)
        {
            litefs_testkit::note_skip("a seccomp filter needs CAP_SYS_ADMIN");
            return None;
        }
        let mut child = child.unwrap();
        listener.answer(spared.into()).unwrap();
        assert!(child.wait().unwrap().success());
        Some(begin.elapsed())
    }

    #[test]
    fn a_sync_takes_as_long_as_it_is_told() {
        let syncs = Syncs::default();
        let spared = Path::new("/nowhere");
        assert!(sync(&syncs, spared).is_none_or(|took| took < Duration::from_millis(400)));
        syncs.take(Duration::from_millis(500));
        assert!(sync(&syncs, spared).is_none_or(|took| took >= Duration::from_millis(500)));
    }

    #[test]
    fn a_sync_below_the_spared_directory_is_not_delayed() {
        let (syncs, delay) = (Syncs::default(), Duration::from_secs(20));
        syncs.take(delay);
        let file = std::env::current_exe().unwrap();
        assert!(sync(&syncs, file.parent().unwrap()).is_none_or(|took| took < delay));
    }
}
