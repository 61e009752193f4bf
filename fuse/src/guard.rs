//! The guard: a small process that cleans up after a daemon that was killed.
//!
//! The daemon opens and maps files in its own mount. When it is killed, one of its threads may wait
//! for an answer from another. Its last thread also closes those files, and waits for that. The
//! kernel releases `/dev/fuse` only afterwards, so the daemon and every program in the mount would
//! hang for ever. The guard therefore
//!
//! 1. lets the kernel write back its cache, if programs have written to it (`cache::drain`);
//! 2. ends the connection, and releases the directory below the mount ([`BareDir`](crate::BareDir));
//! 3. runs the owner's last step, which ends the writes that passthrough would go on serving;
//! 4. closes the daemon's descriptors, which it shares (`CLONE_FILES` in clone(2));
//! 5. saves the cached pages that the backing files still lack (`cache::rescue`).
//!
//! The daemon does not end before the guard (`cache::holder`).
//! `last_resort` covers some of the cases in which the guard is killed too.
//!
//! The guard waits for a robust mutex that the daemon holds. The kernel releases such a mutex
//! before it unmaps and closes files (`exit_mm_release` in `do_exit`, kernel/exit.c). A
//! parent-death signal or a pidfd would come after those steps, and so never.
//!
//! The guard opens the connection's `abort` file at the start, because the kernel reuses the
//! numbers of connections. Without that file, the connection ends when the guard closes
//! `/dev/fuse`, unless a child of the daemon has a copy.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags, RawDir, openat};
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;

use crate::Invalidator;
use crate::cache::drain::drain;
use crate::cache::holder::{Holder, is_lasting_thread};
use crate::cache::rescue::{LEASES_END, List};
use crate::last_resort::Parked;

const NAME: &CStr = c"fuse-guard";
/// How long the guard waits for the last thread of the daemon, which may be writing old pages.
const THREADS_WAIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(1);

/// The process that watches the daemon. Dropping this aborts the connection and ends the process.
/// If the connection cannot be aborted, the process stays until the daemon ends.
#[derive(Debug)]
pub struct Guard {
    pid: libc::pid_t,
    abort: Option<File>,
}

/// The guard's inputs. A descriptor that does not exist is -1.
struct Watched {
    daemon: libc::pid_t,
    life: *mut libc::pthread_mutex_t,
    list: &'static List,
    abort: RawFd,
    device: RawFd,
    bare: RawFd,
    held: RawFd,
    parked: Option<Parked>,
    holder: Option<&'static Holder>,
    arguments: Option<Range<usize>>,
}

impl Guard {
    /// Watches the daemon. Call it on the thread of [`run_daemon`](crate::run_daemon).
    ///
    /// `connection` is the minor number of the mount's device, and `bare` the directory below the
    /// mount if that is protected. The guard keeps `held` open until it is done, so that the next
    /// daemon can wait for a lock on it. Both must stay open for as long as the guard lives.
    ///
    /// `last_step` runs in the guard, after the connection has ended, and while the daemon's files
    /// are still open. The guard is the child of a process with threads, so the step may only make
    /// system calls: it must not allocate, lock or log.
    ///
    /// # Errors
    /// When no process can be made.
    pub fn start(
        mount: &Invalidator,
        connection: Option<u32>,
        bare: Option<BorrowedFd<'_>>,
        held: Option<BorrowedFd<'_>>,
        last_step: Option<&dyn Fn()>,
    ) -> io::Result<Guard> {
        let daemon = rustix::process::getpid();
        if !is_lasting_thread() {
            // The guard would close the descriptors of a living process when this thread ends.
            return Err(io::Error::other("only the main thread can start a guard"));
        }
        let abort = connection.and_then(|connection| abort_file(connection).ok());
        let watched = Watched {
            daemon: daemon.as_raw_nonzero().get(),
            life: lock_until_death()?,
            list: List::get()?,
            abort: abort.as_ref().map_or(-1, AsRawFd::as_raw_fd),
            device: mount.kernel.device().unwrap_or(-1),
            bare: bare.map_or(-1, |fd| fd.as_raw_fd()),
            held: held.map_or(-1, |fd| fd.as_raw_fd()),
            parked: mount.kernel.parked(),
            holder: Holder::get(),
            arguments: place_of_arguments(),
        };
        // SAFETY: the child only locks that mutex and makes system calls until it ends.
        match unsafe { fork_with_descriptors() } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: we are the only thread of a new process.
            0 => unsafe { watch(&watched, last_step) },
            pid => Ok(Guard { pid, abort }),
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let Some(abort) = &mut self.abort else {
            return;
        };
        // The daemon may still have files open in a mount that stays, and could not end then.
        if let Err(error) = abort.write_all(b"1") {
            tracing::debug!(%error, "cannot abort the connection");
        }
        // SAFETY: the child is ours and not yet waited for.
        unsafe {
            libc::kill(self.pid, libc::SIGKILL);
            libc::waitpid(self.pid, ptr::null_mut(), 0);
        }
    }
}

/// Aborts a connection: all its requests fail, and its mount answers `ENOTCONN` from now on. It
/// must be known to be there: numbers are used again.
///
/// # Errors
/// When the kernel does not let us.
pub fn abort_connection(connection: u32) -> io::Result<()> {
    abort_file(connection)?.write_all(b"1")
}

/// Opens what ends a connection when it is written to.
fn abort_file(connection: u32) -> io::Result<File> {
    let name = format!("{connection}/abort");
    let how = OFlags::WRONLY | OFlags::CLOEXEC;
    let mounted = format!("/sys/fs/fuse/connections/{name}");
    if let Ok(file) = rustix::fs::open(mounted, how, Mode::empty()) {
        return Ok(file.into());
    }
    // The control file system is not mounted here: it is opened without a place.
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    Ok(openat(&root, name, how, Mode::empty())?.into())
}

/// Returns the addresses of this process's arguments: fields 48 and 49 in proc_pid_stat(5).
fn place_of_arguments() -> Option<Range<usize>> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The name in brackets is field 2, and may have spaces.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(48 - 3);
    let mut next = || fields.next()?.parse().ok().filter(|at| *at != 0);
    Some(next()?..next()?)
}

/// Makes a mutex that child processes share, and locks it for the life of the calling thread.
fn lock_until_death() -> io::Result<*mut libc::pthread_mutex_t> {
    let check = |code| match code {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    };
    let len = size_of::<libc::pthread_mutex_t>();
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the mapping is new and never unmapped. Each object is initialised before its use.
    unsafe {
        let mutex = mmap_anonymous(ptr::null_mut(), len, access, MapFlags::SHARED)?.cast();
        let mut kind = std::mem::zeroed();
        check(libc::pthread_mutexattr_init(&raw mut kind))?;
        check(libc::pthread_mutexattr_setpshared(
            &raw mut kind,
            libc::PTHREAD_PROCESS_SHARED,
        ))?;
        check(libc::pthread_mutexattr_setrobust(
            &raw mut kind,
            libc::PTHREAD_MUTEX_ROBUST,
        ))?;
        check(libc::pthread_mutex_init(mutex, &raw const kind))?;
        check(libc::pthread_mutex_lock(mutex))?;
        Ok(mutex)
    }
}

/// Forks a child that shares the table of descriptors. Returns what `fork` would.
///
/// # Safety
/// The child may only make system calls, and must end with `_exit`.
unsafe fn fork_with_descriptors() -> libc::pid_t {
    let flags = libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD);
    // SAFETY: without a stack of its own the child continues on a copy of this one.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) };
    pid.try_into().unwrap_or(-1)
}

/// # Safety
/// In a process of its own, with `life` from [`lock_until_death`].
#[expect(clippy::disallowed_methods, reason = "polls another process")]
unsafe fn watch(watched: &Watched, last_step: Option<&dyn Fn()>) -> ! {
    // SAFETY: system calls with arguments that live through them. The daemon's threads never return
    // from the kernel once the mutex is free, so they do not miss their descriptors.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const all, ptr::null_mut());
        // A kill of the daemon by its name, its arguments or its group must not end the guard too.
        libc::prctl(libc::PR_SET_NAME, NAME.as_ptr(), 0, 0, 0);
        if let Some(arguments) = &watched.arguments {
            let at = ptr::with_exposed_provenance_mut::<u8>(arguments.start);
            at.write_bytes(0, arguments.len());
            let name_len = NAME.count_bytes().min(arguments.len().saturating_sub(1));
            at.copy_from_nonoverlapping(NAME.as_ptr().cast(), name_len);
        }
        libc::setpgid(0, 0);
        if let Some(holder) = watched.holder {
            holder.hold_daemon();
        }
        libc::pthread_mutex_lock(watched.life);
        let died_at = Instant::now();
        let has_writes = watched.list.has_writes();
        let (abort, parked, device) = (watched.abort, watched.parked, watched.device);
        let end_connection = || {
            libc::write(abort, c"1".as_ptr().cast(), 1);
            parked.into_iter().for_each(Parked::discard);
            libc::close(device);
        };
        let wait_for_writers = || {
            close_network_sockets();
            std::thread::sleep(LEASES_END.saturating_sub(died_at.elapsed()));
            watched.list.wait_for_locks();
        };
        // The connection ends first, because a close in the mount would wait for the daemon.
        if has_writes && device >= 0 {
            let device = BorrowedFd::borrow_raw(device);
            drain(watched.list, device, wait_for_writers, &end_connection);
        } else {
            end_connection();
        }
        crate::bare_dir::release_raw(watched.bare);
        if let Some(last_step) = last_step {
            close_network_sockets();
            last_step();
        }
        let kept = watched.holder.into_iter().flat_map(Holder::descriptors);
        watched.list.close_others(kept.chain([watched.held]));
        let deadline = Instant::now() + THREADS_WAIT;
        let has_ended = || {
            libc::getppid() != watched.daemon || watched.holder.is_some_and(Holder::is_last_thread)
        };
        while !has_ended() && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        if has_writes {
            std::thread::sleep(LEASES_END.saturating_sub(died_at.elapsed()));
            watched.list.save();
        }
        libc::_exit(0)
    }
}

/// Closes the daemon's TCP and UDP sockets, so that its peers need not wait for the drain.
///
/// # Safety
/// The daemon must have died.
unsafe fn close_network_sockets() {
    // Sockets that this misses are closed with the other descriptors.
    for_each_descriptor(|fd, _| {
        if matches!(
            socket_domain(fd),
            Ok(AddressFamily::INET | AddressFamily::INET6)
        ) {
            // SAFETY: the guard itself uses no such socket.
            unsafe { libc::close(fd.as_raw_fd()) };
        }
    });
}

/// Calls `visit` with each descriptor of this process, and with the path of its link in `/proc`.
/// This only makes system calls. A descriptor that another thread closes meanwhile may be included.
pub fn for_each_descriptor(mut visit: impl FnMut(BorrowedFd<'_>, &[u8])) {
    let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let Ok(dir) = rustix::fs::open(c"/proc/thread-self/fd", how, Mode::empty()) else {
        return;
    };
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut path = [0_u8; libc::PATH_MAX as usize];
    let mut entries = RawDir::new(&dir, &mut buffer);
    while let Some(Ok(entry)) = entries.next() {
        let name = entry.file_name();
        if let Ok(fd) = name.to_str().unwrap_or_default().parse()
            && let Ok(len) = rustix::fs::readlinkat_raw(&dir, name, &mut path[..])
        {
            // SAFETY: the descriptor was open a moment ago, and `visit` cannot keep it.
            visit(unsafe { BorrowedFd::borrow_raw(fd) }, &path[..len]);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::{
        Caller, Flow, MountOptions, Op, OpenAnswer, OpenRequest, Serve, VirtualFile, Volume,
    };

    struct Plain;

    impl crate::LockHooks for Plain {}

    impl Volume for Plain {
        fn virtual_file(&self, _path: &Path) -> Option<VirtualFile> {
            None
        }
        fn is_virtual_name(&self, _path: &Path) -> bool {
            false
        }
        fn virtual_names(&self, _dir: &Path) -> Vec<std::ffi::OsString> {
            Vec::new()
        }
        fn open_may_block(&self, _request: &OpenRequest<'_>) -> bool {
            false
        }
        fn open(&self, _request: &OpenRequest<'_>) -> Result<OpenAnswer, crate::Errno> {
            Ok(OpenAnswer {
                serve: Serve::Kernel,
                mark: 0,
            })
        }
        fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
        fn before(&self, _op: &Op<'_>, _caller: Caller) -> Result<Flow, crate::Errno> {
            Ok(Flow::Proceed)
        }
        fn after(&self, _op: &Op<'_>, _caller: Caller) {}
    }

    /// Mounts a directory below another; returns its connection too.
    fn mount(dir: &Path) -> (crate::Mounted, u32) {
        let (backing, mount_point) = (dir.join("b"), dir.join("m"));
        std::fs::create_dir_all(&backing).unwrap();
        std::fs::create_dir_all(&mount_point).unwrap();
        let options = MountOptions {
            mount_point: mount_point.clone(),
            backing,
            allow_other: false,
            passthrough: false,
            threads: 2,
            user_space_locks: false,
        };
        let mounted = crate::mount(Arc::new(Plain), &options).unwrap();
        std::fs::write(mount_point.join("f"), "x").unwrap();
        let device = std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(&mount_point).unwrap());
        (mounted, libc::minor(device))
    }

    #[test]
    fn an_aborted_connection_answers_not_connected() {
        let dir = litefs_testkit::fixture!();
        let (mounted, connection) = mount(dir.path());
        abort_connection(connection).unwrap();
        let error = std::fs::read(dir.path().join("m/g")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOTCONN), "{error}");
        let _ = mounted.unmount(true);
        crate::clean_stale_mount(&dir.path().join("m")).unwrap();
    }

    /// The guard of a killed daemon may come late, after the next one has mounted.
    #[test]
    fn a_number_that_is_used_again_is_another_connection() {
        let dir = litefs_testkit::fixture!();
        let is_met = (0..100).any(|_| {
            let (old, number) = mount(dir.path());
            let mut abort = abort_file(number).unwrap();
            old.unmount(true).unwrap();
            let (new, again) = mount(dir.path());
            if again == number {
                let _ = abort.write_all(b"1");
                std::fs::write(dir.path().join("m/g"), "x").unwrap();
            }
            new.unmount(true).unwrap();
            again == number
        });
        assert!(is_met, "the kernel takes the lowest number that is free");
    }
}
