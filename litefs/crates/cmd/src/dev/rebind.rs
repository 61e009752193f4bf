//! Runs a program whose port is fixed, and binds its socket to another port instead.
//!
//! All regions share one network, so only one of them could have the port of production. A seccomp
//! filter hands each bind(2) of the program to this process, which binds the program's socket in
//! its place (seccomp_unotify(2), pidfd_getfd(2)). That needs Linux 5.6, and no privilege.

#![expect(
    clippy::cast_possible_truncation,
    reason = "the types of the kernel's interface"
)]

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// For `litefs dev`: run a program, and give it the port TO when it asks for FROM.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    from: u16,
    to: u16,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<i32> {
    let (from, to) = (args.from, args.to);
    // The thread starts first: a filter holds for the calling thread and for all that it starts.
    let (sender, receiver) = std::sync::mpsc::channel();
    let before = mask_signals(None);
    std::thread::spawn(move || receiver.recv().map(|listener| serve(&listener, from, to)));
    mask_signals(Some(before));
    match install_filter() {
        Ok(listener) => sender.send(listener)?,
        Err(error) => eprintln!("litefs: the program must read $PORT, as seccomp fails: {error}"),
    }
    Ok(crate::child::run(&args.command)?)
}

/// Sets this thread's mask, or blocks all signals. Returns the former mask.
fn mask_signals(mask: Option<libc::sigset_t>) -> libc::sigset_t {
    // SAFETY: the sets are plain data, and live through the calls.
    unsafe {
        let (mut all, mut before) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&raw mut all);
        let mask = mask.unwrap_or(all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const mask, &raw mut before);
        before
    }
}

fn install_filter() -> io::Result<OwnedFd> {
    let step = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    // The number of the call is the first word of `seccomp_data`.
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_bind as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filter = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    rustix::thread::set_no_new_privs(true)?;
    // Without SPEC_ALLOW, kernels before 5.16 slow a filtered program down (seccomp(2)).
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the filter lives through the call, and the new descriptor is ours alone.
    unsafe {
        let mode = libc::SECCOMP_SET_MODE_FILTER;
        match libc::syscall(libc::SYS_seccomp, mode, flags, &raw const filter) {
            -1 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd as i32)),
        }
    }
}

fn serve(listener: &OwnedFd, from: u16, to: u16) {
    let fd = listener.as_raw_fd();
    loop {
        // SAFETY: it is plain data, which the kernel wants zeroed.
        let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: `call` lives through the call.
        if unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } != 0 {
            match io::Error::last_os_error().raw_os_error() {
                // A signal has interrupted the program's call.
                Some(libc::ENOENT | libc::EINTR) => continue,
                _ => return,
            }
        }
        let errno = bind_instead(&call, from, to);
        let mut response = libc::seccomp_notif_resp {
            id: call.id,
            val: 0,
            error: -errno.unwrap_or(0),
            flags: errno.map_or(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32, |_| 0),
        };
        // SAFETY: the same. It fails only if the program no longer waits.
        unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    }
}

/// Returns the `errno` of the bind, or 0. Returns nothing if the kernel is to run the call as it is.
fn bind_instead(call: &libc::seccomp_notif, from: u16, to: u16) -> Option<i32> {
    let [fd, pointer, len, ..] = call.data.args;
    // `sockaddr_in` and `sockaddr_in6` both begin with the family and the port.
    let mut address = [0; size_of::<libc::sockaddr_storage>()];
    let len = len as libc::socklen_t;
    let memory = File::open(format!("/proc/{}/mem", call.pid)).ok()?;
    (memory.read_exact_at(address.get_mut(..len as usize)?, pointer)).ok()?;
    let family = i32::from(u16::from_ne_bytes([address[0], address[1]]));
    if ![libc::AF_INET, libc::AF_INET6].contains(&family) || address[2..4] != from.to_be_bytes() {
        return None;
    }
    address[2..4].copy_from_slice(&to.to_be_bytes());
    // The call names a thread, and a pidfd needs its process.
    let status = fs::read_to_string(format!("/proc/{}/status", call.pid)).ok()?;
    let process = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?;
    let process = Pid::from_raw(process.trim().parse().ok()?)?;
    let process = pidfd_open(process, PidfdFlags::empty()).ok()?;
    let socket = pidfd_getfd(process, fd as i32, PidfdGetfdFlags::empty()).ok()?;
    // SAFETY: the address lives through the call, and has at least `len` bytes.
    match unsafe { libc::bind(socket.as_raw_fd(), address.as_ptr().cast(), len) } {
        0 => Some(0),
        _ => io::Error::last_os_error().raw_os_error(),
    }
}
