//! Mounts, as the kernel lists them in `/proc`.

use std::fs;
use std::path::{Path, PathBuf};

use litefs_fuse::parse_mountinfo;
use serde::{Deserialize, Serialize};

use crate::ProcessStat;

/// Set from the start of `do_exit` (include/linux/sched.h).
const PF_EXITING: u64 = 4;

/// A directory of the programs, which shows a directory of the mount: an entry of `places`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Where programs find it. The path is absolute, and has no links.
    pub path: PathBuf,
    /// Its path in the mount.
    pub name: PathBuf,
}

impl Place {
    /// Returns the path in the mount that a program's path means, if it leads into one of these.
    #[must_use]
    pub fn name_of(places: &[Place], path: &Path) -> Option<PathBuf> {
        places.iter().find_map(|place| {
            let rest = path.strip_prefix(&place.path).ok()?;
            Some(place.name.iter().chain(rest).collect())
        })
    }
}

/// A mount as the kernel names it in `/proc`, while the machine runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountRecord {
    /// Boot of the machine.
    pub boot_id: String,
    /// Number in `mountinfo` and `fdinfo`.
    pub mount_id: u64,
    /// `major:minor`, the same for clones of the mount in other namespaces.
    pub device: String,
    /// The directory of the mount that a bind mount shows. It is empty for the whole mount.
    #[serde(default)]
    pub root: PathBuf,
    /// Process that served it.
    #[serde(default)]
    pub daemon: i32,
    /// Programs with files of it open are cut off from the databases: copies took the places of
    /// what they hold.
    #[serde(default)]
    pub is_cut_off: bool,
}

impl MountRecord {
    /// Describes the FUSE mount at a path, served by a process (0: not known); nothing if there is
    /// none.
    #[must_use]
    pub fn of(mount_point: &Path, boot_id: String, daemon: i32) -> Option<MountRecord> {
        let mount_point = std::path::absolute(mount_point).ok()?;
        let table = fs::read_to_string("/proc/self/mountinfo").ok()?;
        // The last of several is on top.
        let mount = parse_mountinfo(&table)
            .filter(|m| m.kind.starts_with("fuse") && m.at == mount_point)
            .last()?;
        Some(MountRecord {
            boot_id,
            mount_id: mount.id,
            device: mount.device.to_owned(),
            root: mount.root.iter().skip(1).collect(),
            daemon,
            is_cut_off: false,
        })
    }

    /// Returns the number of its connection, as the kernel counts them.
    #[must_use]
    pub fn connection(&self) -> Option<u32> {
        self.device.strip_prefix("0:")?.parse().ok()
    }

    /// Returns whether its daemon is known, and has ended or is ending.
    #[must_use]
    pub fn is_daemon_dead(&self) -> bool {
        self.daemon != 0 && ProcessStat::of(self.daemon).is_none_or(|it| it.flags & PF_EXITING != 0)
    }

    /// Aborts the connection of a daemon that was killed and cannot end, since a thread of it waits
    /// for itself.
    pub fn abort_if_dead(&self) {
        // Once all its threads are gone, so is the connection, and its number may be a stranger's.
        let is_stuck = |it: ProcessStat| {
            it.is_litefs && it.flags & PF_EXITING != 0 && (it.state != 'Z' || it.thread_count > 1)
        };
        if let Some(connection) = self.connection()
            && ProcessStat::of(self.daemon).is_some_and(is_stuck)
        {
            tracing::warn!(
                daemon = self.daemon,
                connection,
                "aborting the connection of a daemon that was killed"
            );
            if let Err(error) = litefs_fuse::abort_connection(connection) {
                tracing::error!(%error, "cannot abort the connection of a daemon that was killed");
            }
        }
    }
}
