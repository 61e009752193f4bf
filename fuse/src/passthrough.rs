//! Finds out whether the kernel serves the files of a directory by itself.
//!
//! A connection has either passthrough or the writeback cache, and must choose at its start
//! (`process_init_reply` in fs/fuse/inode.c). From Linux 6.9 on the kernel agrees to passthrough.
//! But it then refuses each file without CAP_SYS_ADMIN, or on a file system that is stacked on
//! another (`fuse_backing_open` in fs/fuse/backing.c). So a connection without a mount point tries
//! it first.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use fuser::{Config, Filesystem, InitFlags, KernelConfig, Request, Session, SessionACL};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_string, fsopen};

struct Probe;

impl Filesystem for Probe {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        ask_for(config)
    }
}

/// Asks for passthrough in the handshake.
pub(crate) fn ask_for(config: &mut KernelConfig) -> io::Result<()> {
    let is_offered = config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
        && config.set_max_stack_depth(1).is_ok();
    match is_offered {
        true => Ok(()),
        false => Err(io::Error::other("this kernel has no FUSE passthrough")),
    }
}

/// Tries passthrough with a file of `dir`.
///
/// # Errors
/// The kernel does not give it to this process, or not for that file system.
pub fn probe(dir: &Path) -> io::Result<()> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    for (key, value) in [
        ("fd", device.as_raw_fd().to_string()),
        ("rootmode", "40000".to_owned()),
        ("user_id", rustix::process::geteuid().as_raw().to_string()),
        ("group_id", rustix::process::getegid().as_raw().to_string()),
    ] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let session = Session::from_fd(Probe, device.into(), SessionACL::Owner, Config::default())?;
    // The registration ends with the connection.
    fuser::BackingId::create_raw(&session, &scratch_file(dir)?).map(drop)
}

/// Makes a file without a name.
fn scratch_file(dir: &Path) -> io::Result<File> {
    let mode = Mode::RUSR | Mode::WUSR;
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    match rustix::fs::open(dir, flags | OFlags::TMPFILE, mode) {
        Ok(file) => Ok(file.into()),
        // Not every file system can.
        Err(_) => {
            let path = dir.join(format!(".litefs-scratch-{}", std::process::id()));
            let file = rustix::fs::open(&path, flags | OFlags::CREATE | OFlags::EXCL, mode)?;
            std::fs::remove_file(&path)?;
            Ok(file.into())
        }
    }
}
