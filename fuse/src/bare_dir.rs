//! The directory that a mount covers.
//!
//! Some programs find it in place of the mount: those that come while nothing is mounted, and those
//! in a mount namespace that began before the mount (a container without mount propagation). A
//! database that they made there would be a second one, which no node sees. So the directory is
//! immutable from before the mount until after it, where the file system and our rights allow.
//!
//! An attribute beside the flag says that the flag is ours: it is taken back also if the daemon was
//! killed, by its [`Guard`](crate::Guard) or by the next daemon.

use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{IFlags, Mode, OFlags, XattrFlags, ioctl_getflags, ioctl_setflags};
use rustix::mount::OpenTreeFlags;

/// Says that the flag is ours.
const OURS: &CStr = c"user.litefs.mount-point";

/// The directory below a mount. Its protection ends with [`BareDir::release`], or when this is
/// dropped.
#[derive(Debug)]
pub struct BareDir {
    dir: Option<File>,
    is_held: AtomicBool,
}

impl BareDir {
    /// Makes the directory immutable, even below a mount. Where that cannot be done (not root, or a
    /// file system without such a flag), or where another process did it, nothing is changed.
    #[must_use]
    pub fn hold(path: &Path) -> BareDir {
        let dir = open(path).inspect_err(|error| {
            tracing::debug!(path = %path.display(), %error, "cannot open the directory below the mount");
        });
        let bare = BareDir {
            dir: dir.ok(),
            is_held: AtomicBool::new(false),
        };
        match bare.dir.as_ref().map(protect) {
            Some(Ok(is_held)) => bare.is_held.store(is_held, Ordering::Release),
            Some(Err(error)) => {
                tracing::debug!(path = %path.display(), %error, "cannot keep programs out of the bare mount point");
            }
            None => {}
        }
        bare
    }

    /// Protects the directory again, should the guard of a former daemon have come late.
    pub fn renew(&self) {
        if self.is_held.load(Ordering::Acquire)
            && let Some(dir) = &self.dir
            && let Err(error) = protect(dir)
        {
            tracing::debug!(%error, "cannot keep programs out of the bare mount point");
        }
    }

    /// Returns the names in the directory.
    ///
    /// # Errors
    /// Disk.
    pub fn names(&self) -> io::Result<Vec<OsString>> {
        let Some(dir) = &self.dir else {
            return Ok(Vec::new());
        };
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(dir)? {
            let name = entry?.file_name().to_bytes().to_vec();
            if name != b"." && name != b".." {
                names.push(OsString::from_vec(name));
            }
        }
        Ok(names)
    }

    /// Returns a path to something in the directory, which leads there in spite of the mount.
    #[must_use]
    pub fn path_of(&self, name: &std::ffi::OsStr) -> Option<PathBuf> {
        let fd = self.dir.as_ref()?.as_raw_fd();
        Some(
            Path::new("/proc/thread-self/fd")
                .join(fd.to_string())
                .join(name),
        )
    }

    /// Returns the descriptor by which the guard gives the directory back, if there is something to
    /// give back.
    #[must_use]
    pub fn held(&self) -> Option<BorrowedFd<'_>> {
        let is_held = self.is_held.load(Ordering::Acquire);
        self.dir.as_ref().filter(|_| is_held).map(AsFd::as_fd)
    }

    /// Gives the directory back: it can be written and removed.
    pub fn release(&self) {
        if let Some(dir) = &self.dir
            && self.is_held.swap(false, Ordering::AcqRel)
            && let Err(error) = unprotect(dir)
        {
            tracing::warn!(%error, "the directory below the mount stays immutable; chattr -i it before you remove it");
        }
    }
}

impl Drop for BareDir {
    fn drop(&mut self) {
        self.release();
    }
}

/// Opens the directory itself, and not what is mounted on it.
fn open(path: &Path) -> io::Result<File> {
    let path = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // A copy of the parent's mount without those in it.
    let tree = rustix::mount::open_tree(
        rustix::fs::CWD,
        parent,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(&tree, name, how, Mode::empty())?.into())
}

/// Makes a directory immutable; `false` if another process did.
fn protect(dir: &File) -> io::Result<bool> {
    let flags = ioctl_getflags(dir)?;
    if flags.contains(IFlags::IMMUTABLE) {
        return Ok(rustix::fs::fgetxattr(dir, OURS, &mut [0_u8; 8][..]).is_ok());
    }
    // Without it a directory whose daemon and guard were killed is left to its owner.
    let _ = rustix::fs::fsetxattr(dir, OURS, b"1", XattrFlags::empty());
    ioctl_setflags(dir, flags | IFlags::IMMUTABLE)?;
    Ok(true)
}

fn unprotect(dir: &File) -> io::Result<()> {
    let flags = ioctl_getflags(dir)?;
    ioctl_setflags(dir, flags - IFlags::IMMUTABLE)?;
    let _ = rustix::fs::fremovexattr(dir, OURS);
    Ok(())
}

/// Does what [`BareDir::release`] does by system calls alone.
///
/// # Safety
/// None but that `dir` is what it says, or no descriptor at all.
pub(crate) unsafe fn release_raw(dir: RawFd) {
    let mut flags: libc::c_long = 0;
    // SAFETY: system calls with arguments that live through them.
    unsafe {
        if libc::ioctl(dir, libc::FS_IOC_GETFLAGS, &raw mut flags) == 0 {
            flags &= !libc::c_long::from(IFlags::IMMUTABLE.bits());
            libc::ioctl(dir, libc::FS_IOC_SETFLAGS, &raw const flags);
            libc::fremovexattr(dir, OURS.as_ptr());
        }
    }
}
