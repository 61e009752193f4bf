//! Hears which files the node's programs write (adr/0026).
//!
//! The kernel reports each close of a file that was open for writing (fanotify(7)), and no program
//! waits for that. A mark on a mount works on overlayfs too, but needs root, and reports no rename.
//! So the newest files stay open for a while, and their descriptors show their later names.
//! Under `litefs dev`, the programs' keepers send the paths instead.

use std::collections::{HashMap, VecDeque};
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use super::open_files::parent_of;
use litefs_api::conduct::DEV_WRITES;

/// Other file systems are temporary, the kernel's own, or shared between machines.
const DISKS: &str = "bcachefs btrfs ext2 ext3 ext4 f2fs overlay xfs zfs";
/// Each event and each recent file takes a descriptor.
const MAX_OPEN_COUNT: usize = 16;
const MAX_PROCESS_COUNT: usize = 1024;
/// A file's renames are followed for so long, and a process id keeps its meaning.
const RECENT: Duration = Duration::from_secs(10);

pub(super) enum Writes {
    Kernel(Marks),
    Keepers(BufReader<File>),
}

pub(super) struct Marks {
    events: File,
    own_dirs: Vec<PathBuf>,
    recent: VecDeque<(Instant, File, PathBuf)>,
    /// Whether a process descends from the node, and when that was read.
    processes: HashMap<u32, (Instant, bool)>,
    /// The machine runs only this node, so a process that has ended was one of its programs.
    is_alone: bool,
}

impl Writes {
    pub(super) fn open(work_dir: &Path, own_dirs: &[PathBuf]) -> io::Result<Writes> {
        if let Some(fifo) = std::env::var_os(DEV_WRITES) {
            // A reader that may also write neither waits for a writer nor sees an end (fifo(7)).
            let fifo = File::options().read(true).write(true).open(fifo)?;
            return Ok(Writes::Keepers(BufReader::new(fifo)));
        }
        let flags = libc::O_RDONLY | libc::O_NONBLOCK | libc::O_CLOEXEC | libc::O_LARGEFILE;
        // SAFETY: the call takes numbers, and nothing else knows the new descriptor.
        let events = unsafe {
            match libc::fanotify_init(
                libc::FAN_CLOEXEC | libc::FAN_NONBLOCK,
                flags.cast_unsigned(),
            ) {
                -1 => return Err(io::Error::last_os_error()),
                fd => File::from_raw_fd(fd),
            }
        };
        mark(&events, Path::new("/"))?;
        let table = fs::read_to_string("/proc/self/mountinfo")?;
        for mount in fuse::parse_mountinfo(&table) {
            let is_wanted = DISKS.split(' ').any(|it| it == mount.kind)
                || mount.kind == "tmpfs" && work_dir.starts_with(&mount.at);
            if is_wanted && !own_dirs.iter().any(|dir| mount.at.starts_with(dir)) {
                // It fails for a mount that no path reaches any more.
                let _ = mark(&events, &mount.at);
            }
        }
        Ok(Writes::Kernel(Marks {
            events,
            own_dirs: own_dirs.to_vec(),
            recent: VecDeque::new(),
            processes: HashMap::new(),
            is_alone: std::process::id() == 1 || std::env::var_os("FLY_MACHINE_ID").is_some(),
        }))
    }

    /// Waits a while for written paths, and adds them. An error means that some were missed.
    pub(super) fn next(&mut self, patience: Duration, paths: &mut Vec<PathBuf>) -> io::Result<()> {
        let is_ready = |file: &File| {
            let timeout = patience.try_into().ok();
            poll(&mut [PollFd::new(file, PollFlags::IN)], timeout.as_ref()) == Ok(1)
        };
        match self {
            Writes::Kernel(marks) if is_ready(&marks.events) => marks.read(paths),
            Writes::Keepers(fifo) if !fifo.buffer().is_empty() || is_ready(fifo.get_ref()) => {
                let mut path = Vec::new();
                fifo.read_until(0, &mut path)?;
                path.pop();
                if path.is_empty() {
                    return Err(io::Error::other("seccomp does not show a program's calls"));
                }
                paths.push(OsStr::from_bytes(&path).into());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Adds the new names of recent files. Returns whether some are still followed.
    pub(super) fn renamed(&mut self, paths: &mut Vec<PathBuf>) -> bool {
        let Writes::Kernel(Marks { recent, .. }) = self else {
            return false;
        };
        recent.retain_mut(|(at, file, known)| {
            let (path, exists) = path_of(file);
            if exists && path != *known {
                known.clone_from(&path);
                paths.push(path);
            }
            exists && at.elapsed() < RECENT
        });
        !recent.is_empty()
    }
}

fn mark(events: &File, mount: &Path) -> io::Result<()> {
    let path = CString::new(mount.as_os_str().as_bytes())?;
    // A command such as `cp` has ended before its close is read, but not before its start is.
    let mask = libc::FAN_CLOSE_WRITE | libc::FAN_OPEN_EXEC;
    let (fd, how) = (
        events.as_raw_fd(),
        libc::FAN_MARK_ADD | libc::FAN_MARK_MOUNT,
    );
    // SAFETY: the path lives through the call.
    match unsafe { libc::fanotify_mark(fd, how, mask, libc::AT_FDCWD, path.as_ptr()) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Asks for no further closes of a file. A program may close its database at each request.
///
/// An evictable mark pins no inode (fanotify_mark(2)). Kernels before 5.19 refuse it, and go on.
fn ignore(events: &File, file: &File) {
    let how = libc::FAN_MARK_ADD
        | libc::FAN_MARK_IGNORED_MASK
        | libc::FAN_MARK_IGNORED_SURV_MODIFY
        | libc::FAN_MARK_EVICTABLE;
    let (events, file) = (events.as_raw_fd(), file.as_raw_fd());
    // SAFETY: without a path, the call marks the file of the descriptor.
    unsafe { libc::fanotify_mark(events, how, libc::FAN_CLOSE_WRITE, file, std::ptr::null()) };
}

/// Returns the last name of a file, and whether it still has that name (proc_pid_fd(5)).
fn path_of(file: &File) -> (PathBuf, bool) {
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
    match path.as_os_str().as_bytes().strip_suffix(b" (deleted)") {
        Some(name) => (OsStr::from_bytes(name).into(), false),
        None => (path, true),
    }
}

impl Marks {
    fn read(&mut self, paths: &mut Vec<PathBuf>) -> io::Result<()> {
        type Event = libc::fanotify_event_metadata;
        // SAFETY: events are plain data. Without `FAN_REPORT_*` flags, they all have this length.
        let (events, len) = unsafe {
            let mut events: [Event; MAX_OPEN_COUNT] = std::mem::zeroed();
            let (room, start) = (size_of_val(&events), events.as_mut_ptr().cast());
            let len = libc::read(self.events.as_raw_fd(), start, room);
            (events, len)
        };
        let Ok(len) = usize::try_from(len) else {
            // Other errors are about a file that the kernel cannot open, such as a device.
            let error = io::Error::last_os_error();
            let is_short = matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE));
            return if is_short { Err(error) } else { Ok(()) };
        };
        let mut result = Ok(());
        for event in &events[..len / size_of::<Event>()] {
            if event.fd < 0 {
                result = Err(io::Error::other(
                    "the kernel's queue of writes has overflowed",
                ));
                continue;
            }
            // SAFETY: the kernel has opened it for this event alone.
            let file = unsafe { File::from_raw_fd(event.fd) };
            let pid = event.pid.cast_unsigned();
            let (is_program, is_node) = (self.is_program(pid), pid == std::process::id());
            if !(is_program || is_node) || event.mask & libc::FAN_CLOSE_WRITE == 0 {
                continue;
            }
            let (path, exists) = path_of(&file);
            let is_own = self.own_dirs.iter().any(|dir| path.starts_with(dir));
            if is_own {
                ignore(&self.events, &file);
            }
            if is_own || is_node {
                continue;
            }
            let is_new = exists && !self.recent.iter().any(|(_, _, known)| *known == path);
            if is_new && file.metadata().is_ok_and(|it| it.is_file()) {
                self.recent.push_back((Instant::now(), file, path.clone()));
            }
            paths.push(path);
            if self.recent.len() > MAX_OPEN_COUNT {
                paths.extend(self.recent.pop_front().map(|(_, file, _)| path_of(&file).0));
            }
        }
        result
    }

    fn is_program(&mut self, pid: u32) -> bool {
        let node = std::process::id();
        match self.processes.get(&pid) {
            // A process of an outer namespace has no id here.
            _ if pid == node || pid == 0 => return false,
            Some((at, is_so)) if at.elapsed() < RECENT => return *is_so,
            _ => {}
        }
        let is_so = parent_of(pid).map_or(self.is_alone, |parent| {
            std::iter::successors(Some(parent), |pid| parent_of(*pid))
                .take(64)
                .any(|it| it == node)
        });
        if self.processes.len() == MAX_PROCESS_COUNT {
            self.processes.clear();
        }
        self.processes.insert(pid, (Instant::now(), is_so));
        is_so
    }
}
