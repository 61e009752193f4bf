//! Runs a program for which a shared directory, such as /data, shows one of its region's mount.
//!
//! The program gets mounts of its own, so the user's directory stays as it is. Without root, that
//! needs a user namespace (user_namespaces(7)), which some distributions forbid.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use rustix::mount::{MountPropagationFlags as Spread, mount_bind, mount_change};
use rustix::process::{getegid, geteuid};

/// For `litefs dev`: run a program, and cover each first directory with the second.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    pairs: Vec<PathBuf>,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(super) fn is_possible() -> bool {
    let tried = Command::new("/proc/self/exe")
        .args(["covered", "--", "true"])
        .output();
    tried.is_ok_and(|it| it.status.success())
}

pub(crate) fn run(args: &Args) -> anyhow::Result<i32> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let more = if user == 0 { 0 } else { libc::CLONE_NEWUSER };
    // SAFETY: the call takes a number, and leaves the descriptors as they are.
    if unsafe { libc::unshare(libc::CLONE_NEWNS | more) } != 0 {
        return Err(std::io::Error::last_os_error()).context("make a namespace");
    }
    if user != 0 {
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    mount_change("/", Spread::DOWNSTREAM | Spread::REC)?;
    for [place, cover] in args.pairs.as_chunks().0 {
        mount_bind(cover, place).with_context(|| format!("cover {}", place.display()))?;
    }
    let error = Command::new(&args.command[0])
        .args(&args.command[1..])
        .exec();
    Err(error).with_context(|| format!("start {}", args.command[0].display()))
}
