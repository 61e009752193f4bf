//! Follows some system calls of a region's program, from its keeper (adr/0026).
//!
//! A seccomp filter hands them to a thread (seccomp_unotify(2)). That needs no privilege.
//!
//! - A call that writes or names a file runs as it is, and the node hears the path.
//! - All regions share one network, so only one of them could have the port of production. The
//!   thread binds the program's socket to the region's port instead (pidfd_getfd(2)). A program
//!   that then calls that port, as JupyterHub does, is connected to its region's too.

#![expect(
    clippy::cast_possible_truncation,
    reason = "the types of the kernel's interface"
)]

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use litefs_rpc::behaviour::DEV_WRITES;

/// This variable has the port of production, or 0, and that of the region.
pub(super) const PORTS: &str = "LITEFS_DEV_PORTS";
/// The variable with [`Region::views`], as JSON.
pub(super) const VIEWS: &str = "LITEFS_DEV_VIEWS";
/// This file beside the FIFO lists the ports that the program has asked for.
const ASKED_PORTS: &str = "asked-ports";
/// This one has the paths below the mount that programs have written, with a NUL after each.
const WRITTEN: &str = "written";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) port: u16,
    /// The address is that of all interfaces.
    pub(super) is_public: bool,
}

/// Empties the lists in a node's directory.
pub(super) fn reset(home: &Path) -> io::Result<()> {
    fs::write(home.join(ASKED_PORTS), "").and_then(|()| fs::write(home.join(WRITTEN), ""))
}

/// Returns each port once, in the order of the calls.
pub(super) fn asked_ports(home: &Path) -> Vec<Asked> {
    let (text, mut all) = (fs::read_to_string(home.join(ASKED_PORTS)), Vec::new());
    for line in text.unwrap_or_default().lines() {
        let is_public = line.starts_with('*');
        if let Ok(port) = line.trim_start_matches('*').parse()
            && all.iter().all(|it: &Asked| it.port != port)
        {
            all.push(Asked { port, is_public });
        }
    }
    all
}

pub(super) fn written(home: &Path) -> Vec<String> {
    let bytes = fs::read(home.join(WRITTEN)).unwrap_or_default();
    Vec::from_iter(String::from_utf8_lossy(&bytes).split('\0').map(Into::into))
}

/// A list that cannot be written only lacks evidence.
fn append(list: &Path, entry: &[u8]) {
    let _ = (File::options().append(true).open(list)).and_then(|mut it| it.write_all(entry));
}

/// A call, the index of its path, and whether a directory comes before that and flags after it.
const FILE_CALLS: &[(libc::c_long, usize, bool, bool)] = &[
    (libc::SYS_openat, 1, true, true),
    (libc::SYS_renameat2, 3, true, false),
    (libc::SYS_linkat, 3, true, false),
    // This is `renameat` (include/uapi/asm-generic/unistd.h).
    #[cfg(target_arch = "aarch64")]
    (38, 3, true, false),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_renameat, 3, true, false),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, 0, false, true),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_creat, 0, false, false),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, 1, false, false),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_link, 1, false, false),
];

struct Region {
    writes: File,
    /// The node's directory.
    home: PathBuf,
    /// Each directory at which programs see a part of the mount, and the name of that part.
    views: Vec<(PathBuf, PathBuf)>,
    from: u16,
    to: u16,
}

/// Follows all that this thread starts from now on, if `litefs dev` runs the node.
pub(crate) fn follow() -> anyhow::Result<()> {
    let (Some(fifo), Ok(ports)) = (std::env::var_os(DEV_WRITES), std::env::var(PORTS)) else {
        return Ok(());
    };
    let (from, to) = ports.split_once(' ').unwrap_or_default();
    let mut writes = File::options().read(true).write(true).open(&fifo)?;
    let region = Region {
        writes: writes.try_clone()?,
        home: PathBuf::from(fifo).with_file_name(""),
        views: serde_json::from_str(&std::env::var(VIEWS)?)?,
        from: from.parse()?,
        to: to.parse()?,
    };
    let has_port = region.from != 0;
    // The thread starts first: a filter holds for the calling thread and for all that it starts.
    let (sender, receiver) = std::sync::mpsc::channel();
    let before = mask_signals(None);
    std::thread::spawn(move || receiver.recv().map(|listener| serve(&listener, &region)));
    mask_signals(Some(before));
    // From Linux 5.19 on, a signal need not interrupt a call that the thread has taken.
    match install_filter(libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, has_port)
        .or_else(|_| install_filter(0, has_port))
    {
        Ok(listener) => sender.send(listener)?,
        Err(error) => {
            eprintln!("litefs: the program must read $PORT, as seccomp fails: {error}");
            writes.write_all(&[0])?;
        }
    }
    Ok(())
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

fn install_filter(flags: libc::c_ulong, has_port: bool) -> io::Result<OwnedFd> {
    let step = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let load = |offset| step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, offset);
    let [notify, allow] = [libc::SECCOMP_RET_USER_NOTIF, libc::SECCOMP_RET_ALLOW]
        .map(|it| step(libc::BPF_RET, 0, it));
    let writing = (libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT).cast_unsigned();
    // `seccomp_data` begins with the call's number, and has its arguments from byte 16 on.
    let mut steps = vec![load(0)];
    for (no, path_index, _, has_flags) in FILE_CALLS.iter().chain(
        &[
            (libc::SYS_bind, 0, false, false),
            (libc::SYS_connect, 0, false, false),
        ][..=usize::from(has_port)],
    ) {
        let if_writing = step(libc::BPF_JMP | libc::BPF_JSET, 1, writing);
        let body = match has_flags {
            true => vec![load(24 + 8 * *path_index as u32), if_writing, notify, allow],
            false => vec![notify],
        };
        steps.push(step(
            libc::BPF_JMP | libc::BPF_JEQ,
            body.len() as u8,
            no.cast_unsigned() as u32,
        ));
        steps.extend(body);
    }
    steps.push(allow);
    let filter = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    rustix::thread::set_no_new_privs(true)?;
    // Without SPEC_ALLOW, kernels before 5.16 slow a filtered program down (seccomp(2)).
    let flags =
        flags | libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the filter lives through the call, and the new descriptor is ours alone.
    unsafe {
        let mode = libc::SECCOMP_SET_MODE_FILTER;
        match libc::syscall(libc::SYS_seccomp, mode, flags, &raw const filter) {
            -1 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd as i32)),
        }
    }
}

fn serve(listener: &OwnedFd, region: &Region) {
    let (fd, mut listed) = (listener.as_raw_fd(), HashSet::new());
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
        let errno = with_regions_port(&call, region);
        if let Some(path) = written_path(&call).filter(|it| it.len() < libc::PIPE_BUF) {
            // Such a write is atomic (pipe(7)). It cannot fail, because this process is a reader.
            let _ = (&region.writes).write_all(&[&path[..], &[0]].concat());
            // SQLite follows links before it opens a file (`unixFullPathname` in os_unix.c).
            let path = PathBuf::from(std::ffi::OsString::from_vec(path));
            let name_of =
                |(dir, name): &(_, PathBuf)| Some(name.join(path.strip_prefix(dir).ok()?));
            if let Some(name) = region.views.iter().find_map(name_of)
                && listed.insert(name.clone())
            {
                let name = name.into_os_string().into_vec();
                append(&region.home.join(WRITTEN), &[&name[..], &[0]].concat());
            }
        }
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

/// Returns the absolute path in a call. It is empty if the program hides its memory.
fn written_path(call: &libc::seccomp_notif) -> Option<Vec<u8>> {
    let (_, index, has_dir, _) = *FILE_CALLS
        .iter()
        .find(|it| it.0 == libc::c_long::from(call.data.nr))?;
    let memory = match File::open(format!("/proc/{}/mem", call.pid)) {
        Ok(memory) => memory,
        Err(error) => return (error.kind() == io::ErrorKind::PermissionDenied).then(Vec::new),
    };
    let mut bytes = [0; libc::PIPE_BUF];
    memory.read_at(&mut bytes, call.data.args[index]).ok()?;
    let path = std::ffi::CStr::from_bytes_until_nul(&bytes)
        .ok()?
        .to_bytes();
    let dir = match has_dir.then(|| call.data.args[index - 1] as i32) {
        _ if path.starts_with(b"/") => return Some(path.to_vec()),
        None | Some(libc::AT_FDCWD) => "cwd".to_owned(),
        Some(fd) => format!("fd/{fd}"),
    };
    let dir = fs::read_link(format!("/proc/{}/{dir}", call.pid)).ok()?;
    Some([&dir.into_os_string().into_vec()[..], b"/", path].concat())
}

/// Makes a `bind` or a `connect` with the region's port, and returns its `errno`, or 0. Returns
/// nothing if the kernel is to run the call as it is.
fn with_regions_port(call: &libc::seccomp_notif, region: &Region) -> Option<i32> {
    let is_bind = match libc::c_long::from(call.data.nr) {
        libc::SYS_bind => true,
        libc::SYS_connect => false,
        _ => return None,
    };
    let [fd, pointer, len, ..] = call.data.args;
    // `sockaddr_in` and `sockaddr_in6` both begin with the family and the port.
    let mut address = [0; size_of::<libc::sockaddr_storage>()];
    let len = len as libc::socklen_t;
    let memory = File::open(format!("/proc/{}/mem", call.pid)).ok()?;
    (memory.read_exact_at(address.get_mut(..len as usize)?, pointer)).ok()?;
    let family = i32::from(u16::from_ne_bytes([address[0], address[1]]));
    let port = u16::from_be_bytes([address[2], address[3]]);
    if ![libc::AF_INET, libc::AF_INET6].contains(&family) || port == 0 {
        return None;
    }
    let host = match family {
        libc::AF_INET => IpAddr::from(*address[4..].first_chunk::<4>()?),
        _ => IpAddr::from(*address[8..].first_chunk::<16>()?),
    };
    if is_bind {
        let mark = if host.is_unspecified() { "*" } else { "" };
        append(
            &region.home.join(ASKED_PORTS),
            format!("{mark}{port}\n").as_bytes(),
        );
    }
    // A guessed port may be that of another server. Only an address of this machine can be bound.
    let is_own = || {
        asked_ports(&region.home).iter().any(|it| it.port == port)
            && UdpSocket::bind((host.to_canonical(), 0)).is_ok()
    };
    if port != region.from || !is_bind && !is_own() {
        return None;
    }
    address[2..4].copy_from_slice(&region.to.to_be_bytes());
    // The call names a thread, and a pidfd needs its process.
    let process = Pid::from_raw(litefs_base::status_field(call.pid, "Tgid")?)?;
    let process = pidfd_open(process, PidfdFlags::empty()).ok()?;
    let socket = pidfd_getfd(process, fd as i32, PidfdGetfdFlags::empty()).ok()?;
    let make = if is_bind { libc::bind } else { libc::connect };
    // SAFETY: the address lives through the call, and has at least `len` bytes.
    match unsafe { make(socket.as_raw_fd(), address.as_ptr().cast(), len) } {
        0 => Some(0),
        _ => io::Error::last_os_error().raw_os_error(),
    }
}
