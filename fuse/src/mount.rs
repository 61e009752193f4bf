//! Mounts and unmounts, and cleans up after a daemon that was killed.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use rustix::mount::UnmountFlags;

use crate::last_resort::{self, Parked};
use crate::mirror::{KEPT_THREADS, MirrorFs};
use crate::notify::{Connection, Invalidator};
use crate::volume::Volume;

/// How to mount.
#[derive(Debug, Clone)]
pub struct MountOptions {
    /// Where the mount appears.
    pub mount_point: PathBuf,
    /// The directory that it shows.
    pub backing: PathBuf,
    /// Whether users other than the daemon's may use it.
    pub allow_other: bool,
    /// Whether to use passthrough where the kernel allows it. Otherwise its writeback cache serves.
    pub passthrough: bool,
    /// Session threads, 2 or more.
    pub threads: usize,
    /// Whether this process serves file locks, so that the volume is asked before one is granted.
    /// Each lock, each unlock and each close is a request then: SQLite has about 0.6 of the rate of
    /// SELECTs that it has with the kernel's locks, and 0.3 to 0.5 of the inserts (WAL, one
    /// connection, two busy cores).
    pub user_space_locks: bool,
}

/// A live mount; dropping it unmounts.
#[derive(Debug)]
pub struct Mounted {
    session: Option<BackgroundSession>,
    mount_point: PathBuf,
    /// Where directories of the mount appear too.
    binds: Vec<PathBuf>,
    invalidator: Invalidator,
    passthrough: bool,
}

/// Mounts `options.backing` at `options.mount_point` on behalf of a volume.
///
/// # Errors
/// The error of the kernel or of the mount helper, with the mount point.
pub fn mount<V: Volume>(volume: Arc<V>, options: &MountOptions) -> io::Result<Mounted> {
    let passthrough = options.passthrough
        && crate::passthrough::probe(&options.backing)
            .inspect_err(|error| tracing::debug!(%error, "no passthrough"))
            .is_ok();
    crate::cache::holder::Holder::start_once();
    let thread_count = options.threads.max(2) + if passthrough { 0 } else { KEPT_THREADS };
    let fs = MirrorFs::new(volume.clone(), options, passthrough, thread_count)?;
    let invalidator = fs.invalidator();
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName("litefs".into()),
        MountOption::Subtype("litefs".into()),
    ];
    if options.allow_other {
        // Where only the daemon's own user gets in, the backing files say what it may: the kernel
        // would only ask for the attributes of directories again after each change.
        config.mount_options.push(MountOption::DefaultPermissions);
    }
    config.acl = if options.allow_other {
        SessionACL::All
    } else {
        SessionACL::Owner
    };
    config.n_threads = Some(thread_count);
    let has_low_numbers = last_resort::free_reserved();
    let session = Session::new(fs, &options.mount_point, &config)
        .map_err(|error| explain(&options.mount_point, &error))?;
    let park = || {
        Parked::new(session.as_fd())
            .inspect_err(|error| tracing::debug!(%error, "cannot park the device"))
            .ok()
    };
    invalidator.kernel.connect(Connection {
        notifier: session.notifier(),
        device: session.as_fd().as_raw_fd(),
        parked: has_low_numbers.then(park).flatten(),
    });
    volume.mounted(invalidator.clone(), passthrough);
    Ok(Mounted {
        session: Some(crate::scheduling::with_short_slice(|| session.spawn())?),
        mount_point: options.mount_point.clone(),
        binds: Vec::new(),
        invalidator,
        passthrough,
    })
}

/// Adds the mount point to the error of a mount, and the cause if that is the device.
fn explain(mount_point: &Path, error: &io::Error) -> io::Error {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let cause = match device {
        Ok(_) => error.to_string(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "there is no /dev/fuse; run \
            `modprobe fuse`, or give the device to the container (--device /dev/fuse)"
            .to_owned(),
        Err(error) => format!(
            "cannot open /dev/fuse: {error}; let this user read and write it (mode 666 is usual), \
             or give it to the container (--device /dev/fuse)"
        ),
    };
    let text = format!("mount {}: {cause}", mount_point.display());
    io::Error::new(error.kind(), text)
}

impl Mounted {
    /// Returns the handle for invalidations.
    #[must_use]
    pub fn invalidator(&self) -> Invalidator {
        self.invalidator.clone()
    }

    /// Returns whether the kernel agreed to passthrough.
    #[must_use]
    pub fn passthrough(&self) -> bool {
        self.passthrough
    }

    /// Shows a directory of the mount at another path too, until the mount ends. Programs can then
    /// neither remove nor rename it, if the volume watches files.
    ///
    /// # Errors
    /// That of mount(2), which needs `CAP_SYS_ADMIN`.
    pub fn bind(&mut self, dir: &Path, at: &Path) -> io::Result<()> {
        self.invalidator.inodes.bound.lock().push(dir.to_owned());
        rustix::mount::mount_bind(self.mount_point.join(dir), at)?;
        self.binds.push(at.to_owned());
        Ok(())
    }

    /// Unmounts; a mount that is still in use is detached, so that it goes with its last user.
    /// Returns whether it was unused.
    ///
    /// Without `may_detach` it stays if it is in use, and is dead once this process ends. Programs
    /// then find no bare directory in its place.
    ///
    /// # Errors
    /// When the kernel refuses even to detach it.
    pub fn unmount(mut self, may_detach: bool) -> io::Result<bool> {
        self.unmount_in_place(may_detach)
    }

    fn unmount_in_place(&mut self, may_detach: bool) -> io::Result<bool> {
        let Some(session) = self.session.take() else {
            return Ok(true);
        };
        // Its drop would detach the mount, and wait for its last user and the session's threads.
        std::mem::forget(session);
        if let Some(cache) = &self.invalidator.cache {
            cache.close();
        }
        self.invalidator.kernel.disconnect();
        let leave = || {
            tracing::warn!(
                mount = %self.mount_point.display(),
                "programs have databases open: the mount stays, and answers with errors, until the next start replaces it; \
                 `umount -l` removes it for good"
            );
            Ok(false)
        };
        let mut is_unused = true;
        for bind in &self.binds {
            match umount(bind, UnmountFlags::empty()).map_err(|e| (e.raw_os_error(), e)) {
                Err((Some(libc::EBUSY), _)) if !may_detach => return leave(),
                Err((Some(libc::EBUSY), _)) => {
                    umount(bind, UnmountFlags::DETACH)?;
                    is_unused = false;
                }
                Ok(()) | Err((Some(libc::EINVAL | libc::ENOENT), _)) => {}
                Err((_, e)) => return Err(e),
            }
        }
        match umount(&self.mount_point, UnmountFlags::empty()) {
            Ok(()) => {}
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) && !may_detach => {
                return leave();
            }
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) => {
                tracing::warn!(mount = %self.mount_point.display(), "mount is in use, detaching it");
                umount(&self.mount_point, UnmountFlags::DETACH)?;
                // Its users keep the session alive; the process ends it.
                return Ok(false);
            }
            Err(e) if e.raw_os_error() == Some(libc::EPERM) => {
                if let Err(error) = fusermount("-u", &self.mount_point) {
                    if !may_detach {
                        return leave();
                    }
                    tracing::warn!(mount = %self.mount_point.display(), %error, "mount is in use, detaching it");
                    // Its users keep the session alive; the process ends it.
                    return fusermount("-uz", &self.mount_point).map(|()| false);
                }
            }
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => {} // another process unmounted it
            Err(e) => return Err(e),
        }
        Ok(is_unused)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = self.unmount_in_place(true) {
            tracing::error!(mount = %self.mount_point.display(), %error, "cannot unmount");
        }
    }
}

/// Returns whether a live or dead FUSE mount stands at a path.
///
/// # Errors
/// When the mount table cannot be read.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    let path = std::path::absolute(path)?;
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    Ok(parse_mountinfo(&table).any(|mount| mount.kind.starts_with("fuse") && mount.at == path))
}

/// Returns whether the mount of a killed daemon stands at a path. Every request fails there.
///
/// # Errors
/// When a live file system is mounted there, or the mount table cannot be read.
pub fn is_stale_mount(path: &Path) -> io::Result<bool> {
    if !is_mounted(path)? {
        return Ok(false);
    }
    // Attributes may be answered from the kernel's cache; this is always asked of the daemon.
    match rustix::fs::statfs(path).map_err(io::Error::from) {
        Err(e)
            if matches!(
                e.raw_os_error(),
                Some(libc::ENOTCONN | libc::ECONNABORTED | libc::EIO)
            ) =>
        {
            Ok(true)
        }
        _ => Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            format!(
                "{} is already a live mount; stop the process that serves it",
                path.display()
            ),
        )),
    }
}

/// Removes the mount that a killed daemon left at a path. Returns whether there was one.
///
/// # Errors
/// As [`is_stale_mount`], or the kernel refuses.
pub fn clean_stale_mount(path: &Path) -> io::Result<bool> {
    let mut found = false;
    while is_stale_mount(path)? {
        match umount(path, UnmountFlags::DETACH) {
            Err(e) if e.raw_os_error() == Some(libc::EPERM) => fusermount("-uz", path)?,
            other => other?,
        }
        found = true;
    }
    Ok(found)
}

fn umount(path: &Path, flags: UnmountFlags) -> io::Result<()> {
    Ok(rustix::mount::unmount(path, flags)?)
}

/// Unmounts as a user who may not do so directly.
fn fusermount(how: &str, path: &Path) -> io::Result<()> {
    let out = std::process::Command::new("fusermount3")
        .arg(how)
        .arg(path)
        .output()
        .map_err(|e| io::Error::new(e.kind(), format!("run fusermount3: {e}")))?;
    if out.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&out.stderr);
    Err(io::Error::other(said.trim().to_owned()))
}

/// A line of `mountinfo`.
#[derive(Debug)]
pub struct MountInfo<'a> {
    /// The id that the kernel gave the mount.
    pub id: u64,
    /// The device, as `major:minor`.
    pub device: &'a str,
    /// The file or directory of the file system that the mount shows.
    pub root: PathBuf,
    /// The mount point.
    pub at: PathBuf,
    /// The type of the file system.
    pub kind: &'a str,
}

/// Parses `mountinfo`; see proc(5).
pub fn parse_mountinfo(table: &str) -> impl Iterator<Item = MountInfo<'_>> {
    table.lines().filter_map(|line| {
        let (head, tail) = line.split_once(" - ")?;
        let mut head = head.split(' ');
        let id = head.next()?.parse().ok()?;
        let device = head.nth(1)?;
        let mut paths = head.map(|path| {
            let path = path.replace("\\040", " ").replace("\\011", "\t");
            PathBuf::from(path.replace("\\012", "\n").replace("\\134", "\\"))
        });
        Some(MountInfo {
            id,
            device,
            root: paths.next()?,
            at: paths.next()?,
            kind: tail.split(' ').next()?,
        })
    })
}
