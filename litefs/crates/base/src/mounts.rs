//! Mounts, as the kernel lists them in `/proc`.

use std::fs;
use std::path::Path;

use fuse::parse_mountinfo;
use serde::{Deserialize, Serialize};

/// A mount as the kernel names it in `/proc`, while the machine runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountRecord {
    /// Boot of the machine.
    pub boot_id: String,
    /// Number in `mountinfo` and `fdinfo`.
    pub mount_id: u64,
    /// `major:minor`, the same for clones of the mount in other namespaces.
    pub device: String,
    /// Process that served it.
    #[serde(default)]
    pub daemon: i32,
    /// Programs with files of it open are cut off from the databases: copies took the places of
    /// what they hold.
    #[serde(default)]
    pub is_cut_off: bool,
}

/// The state of the process that served a mount.
struct DaemonStat {
    is_litefs: bool,
    is_exiting: bool,
    /// Some thread has not ended yet.
    has_threads: bool,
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
        self.daemon != 0 && self.daemon_stat().is_none_or(|stat| stat.is_exiting)
    }

    fn daemon_stat(&self) -> Option<DaemonStat> {
        /// Set from the start of `do_exit` (include/linux/sched.h).
        const PF_EXITING: u64 = 4;
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.daemon)).ok()?;
        // From field 3 of proc_pid_stat(5) on.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let number = |no: usize| fields.get(no - 3)?.parse::<u64>().ok();
        Some(DaemonStat {
            is_litefs: stat.contains(" (litefs) "),
            is_exiting: number(9)? & PF_EXITING != 0,
            has_threads: fields.first() != Some(&"Z") || number(20)? > 1,
        })
    }

    /// Aborts the connection of a daemon that was killed and cannot end, since a thread of it waits
    /// for itself.
    pub fn abort_if_dead(&self) {
        // Once all its threads are gone, so is the connection, and its number may be a stranger's.
        let is_stuck = |stat: DaemonStat| stat.is_litefs && stat.is_exiting && stat.has_threads;
        if let Some(connection) = self.connection()
            && self.daemon_stat().is_some_and(is_stuck)
        {
            tracing::warn!(
                daemon = self.daemon,
                connection,
                "aborting the connection of a daemon that was killed"
            );
            if let Err(error) = fuse::abort_connection(connection) {
                tracing::error!(%error, "cannot abort the connection of a daemon that was killed");
            }
        }
    }
}
