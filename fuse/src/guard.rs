//! Aborts the FUSE connection of a daemon that was killed.
//!
//! The daemon opens and maps files in its own mount. When it is killed, one of its threads may wait
//! for an answer from another. Its last thread also closes those files, and waits for that. The
//! kernel releases `/dev/fuse` only afterwards, so the daemon and every program in the mount would
//! hang for ever. A small process, the guard, therefore watches the daemon and aborts the
//! connection.
//!
//! The guard waits for a robust mutex that the daemon holds. The kernel releases such a mutex
//! before it unmaps and closes files (`exit_mm_release` in `do_exit`, kernel/exit.c). A
//! parent-death signal or a pidfd would come after those steps, and so never.
//!
//! The guard opens the connection's `abort` file at the start, because the kernel reuses the
//! numbers of connections. It also releases the directory below the mount
//! ([`BareDir`](crate::BareDir)).

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr;

use rustix::fs::{Mode, OFlags, openat};
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// The process that watches the daemon. Dropping this aborts the connection and ends the process.
#[derive(Debug)]
pub struct Guard {
    pid: libc::pid_t,
    abort: File,
}

impl Guard {
    /// Watches the calling thread, which must live as long as the daemon: its main thread.
    ///
    /// `connection` is the minor number of the mount's device, `bare` the directory below it if
    /// that is protected.
    ///
    /// # Errors
    /// When no process can be made, or the kernel does not let us end the connection.
    pub fn start(connection: u32, bare: Option<BorrowedFd<'_>>) -> io::Result<Guard> {
        let abort = abort_file(connection)?;
        let bare = bare.map_or(-1, |fd| fd.as_raw_fd());
        let life = lock_until_death()?;
        // SAFETY: the child only locks that mutex and makes system calls until it ends.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                // SAFETY: we are the only thread of a new process, and `abort` is never closed in
                // it.
                unsafe { watch(life, abort.as_raw_fd(), bare) }
            }
            pid => Ok(Guard { pid, abort }),
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // The daemon may still have files open in a mount that stays, and could not end then.
        if let Err(error) = self.abort.write_all(b"1") {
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

/// # Safety
/// In a process of its own, with `abort` open and `life` from [`lock_until_death`].
unsafe fn watch(life: *mut libc::pthread_mutex_t, abort: RawFd, bare: RawFd) -> ! {
    // SAFETY: system calls with arguments that live through them.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const all, ptr::null_mut());
        libc::prctl(libc::PR_SET_NAME, c"litefs-guard".as_ptr(), 0, 0, 0);
        // The daemon's descriptors would keep the connection.
        let abort = libc::fcntl(abort, libc::F_DUPFD, 3);
        let bare = libc::fcntl(bare, libc::F_DUPFD, 3);
        libc::dup2(abort, 0);
        match bare {
            -1 => libc::close(1),
            _ => libc::dup2(bare, 1),
        };
        libc::syscall(libc::SYS_close_range, 2, libc::c_uint::MAX, 0);
        libc::pthread_mutex_lock(life);
        libc::write(0, c"1".as_ptr().cast(), 1);
        crate::bare_dir::release_raw(1);
        libc::_exit(0)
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
                serve: Serve::Cached,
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
        let dir = testkit::fixture!();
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
        let dir = testkit::fixture!();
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
