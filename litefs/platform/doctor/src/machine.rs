//! Finds the traps of a machine: its kernel, its disk and its limits.

use std::time::Duration;

use indicatif::HumanBytes;

use super::{Finding, checks};
use litefs_config::{Resolved, Role};

/// Solid-state disks and network volumes sync within a few milliseconds.
pub(super) const SLOW_SYNC: Duration = Duration::from_millis(20);
const LEAST_FREE_LEN: u64 = 100 << 20;
/// The least budget of litefs is a quarter of this.
const LEAST_MEMORY_LEN: u64 = 128 << 20;
/// The descriptors of a node without databases and with a few hundred clients.
const BASE_FILE_COUNT: u64 = 1024;
const FILES_PER_DATABASE: u64 = 8;

/// What `host` has measured.
#[derive(Debug, Clone)]
pub struct Machine {
    /// What keeps this user from mounting, and the remedy.
    pub(super) mount_obstacle: Option<(String, &'static str)>,
    pub(super) no_passthrough: Option<NoPassthrough>,
    /// The file system of `data.dir`.
    pub(super) file_system: FileSystem,
    pub sync_time: Option<Duration>,
    pub(super) free_len: Option<u64>,
    pub(super) memory_len: u64,
    pub(super) file_limit: Option<u64>,
    pub(super) secret_mode: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoPassthrough {
    SwitchedOff,
    Unprivileged,
    Stacked,
    /// With the kernel's release.
    Kernel(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileSystem {
    Local,
    Memory,
    Overlay,
    Remote(&'static str),
}

/// The databases that a machine has to carry.
#[derive(Debug, Clone, Copy, Default)]
pub struct Load {
    pub database_count: u64,
    pub largest_len: u64,
}

pub fn check(config: &Resolved, machine: &Machine, load: Load) -> Vec<Finding> {
    let found = [
        mount(machine).filter(|_| config.lease.role != Role::Witness),
        file_system(config, machine),
        slow_syncs(machine),
        low_disk(config, machine, load),
        low_memory(config, machine),
        few_files(machine, load),
        readable_secret(config, machine),
    ];
    found.into_iter().flatten().collect()
}

fn mount(machine: &Machine) -> Option<Finding> {
    if let Some((problem, fix)) = &machine.mount_obstacle {
        return Some(checks::NO_FUSE.found(problem, *fix));
    }
    let (why, fix) = match machine.no_passthrough.as_ref()? {
        NoPassthrough::SwitchedOff => ("fuse.passthrough is off".to_owned(), "Remove that line."),
        NoPassthrough::Unprivileged => (
            "litefs lacks the host's CAP_SYS_ADMIN".to_owned(),
            "Run litefs as root, and not in a rootless container.",
        ),
        NoPassthrough::Stacked => (
            "data.dir is on overlayfs".to_owned(),
            "Put data.dir on a volume.",
        ),
        NoPassthrough::Kernel(release) => (
            format!("Linux {release} does not offer it here"),
            "Use Linux 6.9 or later with CONFIG_FUSE_PASSTHROUGH.",
        ),
    };
    Some(checks::NO_PASSTHROUGH.found(format!("no FUSE passthrough: {why}"), fix))
}

fn file_system(config: &Resolved, machine: &Machine) -> Option<Finding> {
    let (check, place) = match machine.file_system {
        FileSystem::Local => return None,
        FileSystem::Memory => (checks::VOLATILE_DATA, "in memory (tmpfs)".to_owned()),
        FileSystem::Overlay => (
            checks::VOLATILE_DATA,
            "on the container's own disk".to_owned(),
        ),
        FileSystem::Remote(name) => (checks::NETWORK_DATA, format!("on {name}")),
    };
    let dir = config.data.dir.display();
    let fix = format!("Mount a volume with ext4 or XFS at {dir}, or name one in data.dir.");
    Some(check.found(format!("{dir} is {place}"), fix))
}

fn slow_syncs(machine: &Machine) -> Option<Finding> {
    let time = machine.sync_time.filter(|time| *time >= SLOW_SYNC)?;
    let (ms, rate) = (time.as_millis(), 1.0 / time.as_secs_f64());
    Some(checks::SLOW_SYNCS.found(
        format!("a sync takes {ms} ms, which allows {rate:.0} synced commits a second"),
        "Put data.dir on a solid-state disk, or on a volume with more operations a second.",
    ))
}

fn low_disk(config: &Resolved, machine: &Machine, load: Load) -> Option<Finding> {
    let needed = LEAST_FREE_LEN.max(load.largest_len);
    let free = machine.free_len.filter(|free| *free < needed)?;
    let (dir, lacking) = (config.data.dir.display(), HumanBytes(needed - free));
    let (free, needed) = (HumanBytes(free), HumanBytes(needed));
    Some(checks::LOW_DISK.found(
        format!("{dir} has {free} free, and needs {needed}"),
        format!("Grow the volume by {lacking} or more."),
    ))
}

fn low_memory(config: &Resolved, machine: &Machine) -> Option<Finding> {
    let limit = HumanBytes(machine.memory_len);
    if machine.memory_len < LEAST_MEMORY_LEN {
        let problem = format!("litefs and its program have {limit} of memory");
        return Some(checks::LOW_MEMORY.found(problem, "Give the machine 256 MB or more."));
    }
    let budget = config.data.memory_bytes?;
    (budget > machine.memory_len / 2).then(|| {
        checks::LOW_MEMORY.found(
            format!(
                "the key memory gives litefs {} of {limit}",
                HumanBytes(budget)
            ),
            "Remove that key. litefs then takes a quarter at most.",
        )
    })
}

fn few_files(machine: &Machine, load: Load) -> Option<Finding> {
    let needed = BASE_FILE_COUNT + load.database_count * FILES_PER_DATABASE;
    let limit = machine.file_limit.filter(|limit| *limit < needed)?;
    Some(checks::FEW_FILES.found(
        format!("litefs may open {limit} files, and needs up to {needed}"),
        "Raise the hard limit: `LimitNOFILE=1048576` in a unit, `--ulimit nofile=1048576` for a \
         container.",
    ))
}

fn readable_secret(config: &Resolved, machine: &Machine) -> Option<Finding> {
    let path = config.security.secret.file()?;
    (machine.secret_mode? & libc::S_IROTH != 0).then(|| {
        let problem = format!("everybody can read {}", path.display());
        let path = litefs_base::shell::word(path);
        checks::READABLE_SECRET.found(problem, format!("Run `chmod 600 {path}`."))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids;
    use litefs_config::{Env, Overrides, parse};

    #[test]
    fn the_smallest_usual_machine_has_findings_only_when_it_is_outgrown() {
        let env = Env::new([], "a".to_owned());
        let config = parse("lease: {type: raft}", &Overrides::default(), &env).unwrap();
        let machine = Machine {
            mount_obstacle: None,
            no_passthrough: None,
            file_system: FileSystem::Local,
            sync_time: Some(Duration::from_millis(5)),
            free_len: Some(400 << 20),
            memory_len: 212 << 20,
            file_limit: Some(10_240),
            secret_mode: None,
        };
        let load = |database_count, largest_mib: u64| Load {
            database_count,
            largest_len: largest_mib << 20,
        };
        assert_eq!(check(&config, &machine, load(1000, 300)), []);
        let outgrown = check(&config, &machine, load(2000, 500));
        assert_eq!(ids(&outgrown), ["low-disk", "few-open-files"]);
        assert_eq!(outgrown[0].fix, "Grow the volume by 100.00 MiB or more.");

        let slow = Machine {
            sync_time: Some(Duration::from_millis(40)),
            file_system: FileSystem::Remote("NFS"),
            ..machine
        };
        let found = check(&config, &slow, Load::default());
        assert_eq!(ids(&found), ["network-data-dir", "slow-syncs"]);
        assert!(found[1].problem.contains("25 synced commits"), "{found:?}");
    }
}
