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
use litefs_rpc::behaviour::DEV_WRITES;

/// Other file systems are temporary, the kernel's own, or shared between machines.
const DISKS: &str = "bcachefs btrfs ext2 ext3 ext4 f2fs overlay xfs zfs";
/// Each recent file takes a descriptor.
const MAX_OPEN_COUNT: usize = 16;
const EVENTS_PER_TURN: usize = 16;
const MAX_PROCESS_COUNT: usize = 1024;
/// A file's renames are followed for so long, and a process id keeps its meaning.
const RECENT: Duration = Duration::from_secs(10);

type Event = libc::fanotify_event_metadata;

/// The reason why a node has missed writes.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) why: String,
    /// A file was written, and its name is lost. Other gaps are limits of the machine or of litefs.
    pub(super) is_unreadable: bool,
}

impl Gap {
    pub(super) fn limit(why: impl Into<String>) -> Gap {
        Gap {
            why: why.into(),
            is_unreadable: false,
        }
    }

    fn unreadable(error: io::Error) -> Gap {
        Gap {
            why: format!("the report of a write cannot be read: {error}"),
            is_unreadable: true,
        }
    }
}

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
        // Events carry the ids of this PID namespace, and `/proc` must know them.
        if fs::read_link("/proc/self")? != Path::new(&std::process::id().to_string()) {
            return Err(io::Error::other("/proc is that of another PID namespace"));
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
        for mount in litefs_fuse::parse_mountinfo(&table) {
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
    pub(super) fn next(&mut self, patience: Duration, paths: &mut Vec<PathBuf>) -> Result<(), Gap> {
        let is_ready = |file: &File| {
            let timeout = patience.try_into().ok();
            poll(&mut [PollFd::new(file, PollFlags::IN)], timeout.as_ref()) == Ok(1)
        };
        match self {
            Writes::Kernel(marks) if is_ready(&marks.events) => marks.read(paths),
            Writes::Keepers(fifo) if !fifo.buffer().is_empty() || is_ready(fifo.get_ref()) => {
                let mut path = Vec::new();
                fifo.read_until(0, &mut path).map_err(Gap::unreadable)?;
                path.pop();
                if path.is_empty() {
                    return Err(Gap::limit("seccomp does not show a program's calls"));
                }
                paths.push(OsStr::from_bytes(&path).into());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the renames of some files are still followed.
    pub(super) fn has_recent(&self) -> bool {
        matches!(self, Writes::Kernel(marks) if !marks.recent.is_empty())
    }

    /// Adds the new names of recent files. An error means that some were missed.
    pub(super) fn renamed(&mut self, paths: &mut Vec<PathBuf>) -> Result<(), Gap> {
        let Writes::Kernel(Marks { recent, .. }) = self else {
            return Ok(());
        };
        let mut result = Ok(());
        recent.retain_mut(|(at, file, known)| {
            let Ok((path, exists)) = path_of(file).map_err(|gap| result = Err(gap)) else {
                return false;
            };
            if exists && path != *known {
                known.clone_from(&path);
                paths.push(path);
            }
            exists && at.elapsed() < RECENT
        });
        result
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
fn path_of(file: &File) -> Result<(PathBuf, bool), Gap> {
    let link = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
    let path = fs::read_link(link).map_err(Gap::unreadable)?;
    let name = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(match name {
        Some(name) => (OsStr::from_bytes(name).into(), false),
        None => (path, true),
    })
}

/// Takes one event. A longer read would hide the error of each later event (fanotify(7), BUGS).
fn read_event(events: &File) -> io::Result<Event> {
    // SAFETY: an event is plain data. Without `FAN_REPORT_*` flags, each has this length.
    unsafe {
        let mut event: Event = std::mem::zeroed();
        let start = (&raw mut event).cast();
        match libc::read(events.as_raw_fd(), start, size_of::<Event>()) {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(event),
        }
    }
}

impl Marks {
    /// Reads some events. There must be at least one.
    fn read(&mut self, paths: &mut Vec<PathBuf>) -> Result<(), Gap> {
        for index in 0..EVENTS_PER_TURN {
            match read_event(&self.events) {
                Ok(event) => self.take(&event, paths)?,
                // The kernel drops an event whose file it cannot open.
                Err(error) => match error.raw_os_error() {
                    Some(libc::EAGAIN) if index > 0 => break,
                    Some(libc::ENXIO | libc::ENODEV) => {} // a device holds no state
                    _ => return Err(Gap::unreadable(error)),
                },
            }
        }
        Ok(())
    }

    fn take(&mut self, event: &Event, paths: &mut Vec<PathBuf>) -> Result<(), Gap> {
        if event.fd < 0 {
            return Err(Gap::limit("the kernel's queue of writes has overflowed"));
        }
        // SAFETY: the kernel has opened it for this event alone.
        let file = unsafe { File::from_raw_fd(event.fd) };
        let pid = event.pid.cast_unsigned();
        let (is_program, is_node) = (self.is_program(pid), pid == std::process::id());
        if !(is_program || is_node) || event.mask & libc::FAN_CLOSE_WRITE == 0 {
            return Ok(());
        }
        let (path, exists) = path_of(&file)?;
        let is_own = self.own_dirs.iter().any(|dir| path.starts_with(dir));
        if is_own {
            ignore(&self.events, &file);
        }
        if is_own || is_node {
            return Ok(());
        }
        let is_new = exists && !self.recent.iter().any(|(_, _, known)| *known == path);
        if is_new && file.metadata().is_ok_and(|it| it.is_file()) {
            self.recent.push_back((Instant::now(), file, path.clone()));
        }
        paths.push(path);
        if self.recent.len() > MAX_OPEN_COUNT
            && let Some((_, oldest, _)) = self.recent.pop_front()
        {
            paths.push(path_of(&oldest)?.0);
        }
        Ok(())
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
