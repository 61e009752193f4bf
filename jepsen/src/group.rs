//! Control groups that make a node a small machine: a cap on memory, and a quota of CPU.
//!
//! Version 1 has one hierarchy for each controller, and version 2 has one for all. A group lies
//! below the suite's own where the kernel allows that, so the suite's limits hold for it too. The
//! names of the files are from Documentation/admin-guide/cgroup-v1/memory.rst, cgroup-v2.rst and
//! Documentation/scheduler/sched-bwc.rst.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};

use crate::checker::Usage;

/// For the daemon, its programs and their page cache together.
pub(crate) const MEMORY_BYTES: u64 = 128 << 20;
const QUOTA_MICROS: u64 = 5_000;
const PERIOD_MICROS: u64 = 80_000;

/// Removes the directories once its input has ended, and so also after a kill of the suite.
const REMOVER: &str = "trap '' INT TERM HUP PIPE; read -r _; for dir; do \
    for _ in $(seq 100); do [ ! -d \"$dir\" ] || rmdir \"$dir\" || { sleep 0.1; continue; }; break; done; done";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    One,
    Two,
}

/// A directory in the hierarchy of a controller.
#[derive(Debug, PartialEq, Eq)]
struct CgroupDir {
    version: Version,
    dir: PathBuf,
}

/// The control group of one machine. Dropping it removes the group, once its processes have ended.
#[derive(Debug)]
pub(crate) struct Group {
    memory: CgroupDir,
    cpu: CgroupDir,
    /// `cgroup.procs` of each directory.
    members: Arc<Vec<File>>,
    most_anonymous_bytes: u64,
    remover: Child,
}

/// Says why no group can be made here, if so.
pub(crate) fn cannot_run() -> Option<String> {
    let error = Group::new().and_then(|group| group.usage()).err()?;
    Some(format!(
        "a small machine needs control groups with `memory` and `cpu`: {error:#}"
    ))
}

impl Group {
    pub(crate) fn new() -> Result<Group> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let no = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("litefs-jepsen-{}-{no}", std::process::id());
        let (mut memory, mut cpu) = (parent("memory")?, parent("cpu")?);
        memory.dir.push(&name);
        cpu.dir.push(&name);
        let mut dirs = vec![memory.dir.clone(), cpu.dir.clone()];
        dirs.dedup();
        let mut remover = Command::new("sh");
        remover.args(["-c", REMOVER, "sh"]).args(&dirs);
        remover.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut group = Group {
            memory,
            cpu,
            members: Arc::default(),
            most_anonymous_bytes: 0,
            remover: remover.stderr(Stdio::null()).spawn().context("sh")?,
        };
        let make = |dir: &PathBuf| {
            let members = || File::options().write(true).open(dir.join("cgroup.procs"));
            let made = fs::create_dir(dir).and_then(|()| members());
            made.with_context(|| format!("make {}", dir.display()))
        };
        group.members = Arc::new(dirs.iter().map(make).collect::<Result<_>>()?);
        group.cap_memory()?;
        group.cap_cpu()?;
        Ok(group)
    }

    fn cap_memory(&self) -> Result<()> {
        let (cap, swap, swap_bytes) = match self.memory.version {
            // This limit counts memory and swap together.
            Version::One => ("limit_in_bytes", "memsw.limit_in_bytes", MEMORY_BYTES),
            Version::Two => ("max", "swap.max", 0),
        };
        self.memory.set(&format!("memory.{cap}"), MEMORY_BYTES)?;
        let swap = format!("memory.{swap}");
        // The file is missing where the kernel does not count swap.
        if self.memory.dir.join(&swap).exists() {
            self.memory.set(&swap, swap_bytes)?;
        }
        Ok(())
    }

    /// The weight is the highest, so that a machine gets its quota whatever else the host runs.
    fn cap_cpu(&self) -> Result<()> {
        let cpu = &self.cpu;
        match cpu.version {
            Version::One => {
                cpu.set("cpu.cfs_period_us", PERIOD_MICROS)?;
                cpu.set("cpu.cfs_quota_us", QUOTA_MICROS)?;
                cpu.set("cpu.shares", 262_144)
            }
            Version::Two => {
                cpu.set("cpu.max", format!("{QUOTA_MICROS} {PERIOD_MICROS}"))?;
                cpu.set("cpu.weight", 10_000)
            }
        }
    }

    /// Makes a program start in the group.
    pub(crate) fn admit(&self, command: &mut Command) {
        let members = self.members.clone();
        // The number 0 names the process that writes it.
        let join = move || members.iter().try_for_each(|mut file| file.write_all(b"0"));
        // SAFETY: between fork and exec only system calls are made.
        unsafe { command.pre_exec(join) };
    }

    /// Notes the anonymous memory of this moment. The kernel's own peak includes the page cache.
    pub(crate) fn sample(&mut self) {
        let key = match self.memory.version {
            Version::One => "rss",
            Version::Two => "anon",
        };
        let bytes = self.memory.count("memory.stat", key).unwrap_or(0);
        self.most_anonymous_bytes = self.most_anonymous_bytes.max(bytes);
    }

    /// Returns what the group has used so far.
    pub(crate) fn usage(&self) -> Result<Usage> {
        let events = match self.memory.version {
            Version::One => "memory.oom_control",
            Version::Two => "memory.events",
        };
        Ok(Usage {
            kill_count: self.memory.count(events, "oom_kill")?,
            most_anonymous_bytes: self.most_anonymous_bytes,
            period_count: self.cpu.count("cpu.stat", "nr_periods")?,
            throttled_count: self.cpu.count("cpu.stat", "nr_throttled")?,
        })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.remover.wait();
    }
}

impl CgroupDir {
    fn set(&self, name: &str, value: impl ToString) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, value.to_string()).with_context(|| format!("write {}", path.display()))
    }

    /// Reads a number from a file whose lines are a key and a value.
    fn count(&self, name: &str, key: &str) -> Result<u64> {
        let path = self.dir.join(name);
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let mut pairs = text.lines().filter_map(|line| line.split_once(' '));
        let value = pairs.find_map(|(k, value)| value.parse().ok().filter(|_| k == key));
        value.with_context(|| format!("{} has no {key}", path.display()))
    }
}

/// Returns the group in which the suite makes its groups for a controller.
fn parent(controller: &str) -> Result<CgroupDir> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let groups = fs::read_to_string("/proc/self/cgroup").context("read /proc/self/cgroup")?;
    let (root, mut own) = own_place(controller, &mounts, &groups)
        .with_context(|| format!("no hierarchy with `{controller}` is mounted"))?;
    if own.version == Version::Two {
        own.dir = nearest_parent(&root, &own.dir, controller)
            .with_context(|| format!("enable `{controller}` in {}", root.display()))?;
    }
    Ok(own)
}

/// In version 2, a group with processes cannot have children with limits, unless it is the root.
/// Returns the nearest group that gives both controllers to its children, or else the root.
fn nearest_parent(root: &Path, own: &Path, controller: &str) -> io::Result<PathBuf> {
    const CONTROL: &str = "cgroup.subtree_control";
    let gives_both = |dir: &&Path| {
        let given = fs::read_to_string(dir.join(CONTROL)).unwrap_or_default();
        let is_given = |name| given.split_whitespace().any(|word| word == name);
        is_given("memory") && is_given("cpu")
    };
    let mut above = own.ancestors().take_while(|dir| dir.starts_with(root));
    if let Some(dir) = above.find(gives_both) {
        return Ok(dir.to_owned());
    }
    fs::write(root.join(CONTROL), format!("+{controller}"))?;
    Ok(root.to_owned())
}

/// Finds a controller's mount and this process's group in it, by proc_pid_mountinfo(5) and
/// cgroups(7). A controller that version 1 has is not in version 2.
fn own_place(controller: &str, mounts: &str, groups: &str) -> Option<(PathBuf, CgroupDir)> {
    let find = |version| {
        let has = |list: &str| list.split(',').any(|name| name == controller);
        let own = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_it = match version {
                Version::One => has(controllers),
                Version::Two => controllers.is_empty(),
            };
            is_it.then_some(Path::new(path))
        })?;
        mounts.lines().find_map(|line| {
            let (mount, system) = line.split_once(" - ")?;
            let mut mount = mount.split(' ').skip(3);
            let (top, root) = (mount.next()?, PathBuf::from(mount.next()?));
            let is_it = match version {
                Version::One => system.starts_with("cgroup ") && has(system.rsplit(' ').next()?),
                Version::Two => system.starts_with("cgroup2 "),
            };
            let dir = root.join(own.strip_prefix(top).ok()?);
            is_it.then_some((root, CgroupDir { version, dir }))
        })
    };
    find(Version::One).or_else(|| find(Version::Two))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
        30 25 0:26 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
        31 25 0:27 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
        32 25 0:28 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
        33 25 0:29 /docker/a /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";

    fn place(controller: &str, mounts: &str, groups: &str) -> Option<(Version, PathBuf)> {
        own_place(controller, mounts, groups).map(|(_, place)| (place.version, place.dir))
    }

    #[test]
    fn a_controller_is_found_in_the_version_that_has_it() {
        let groups = "4:memory:/docker/a/b\n3:cpuset:/c\n2:cpu,cpuacct:/d\n0::/e\n";
        assert_eq!(
            place("cpu", HYBRID, groups),
            Some((Version::One, "/sys/fs/cgroup/cpu,cpuacct/d".into()))
        );
        assert_eq!(
            place("memory", HYBRID, groups),
            Some((Version::One, "/sys/fs/cgroup/memory/b".into()))
        );
        assert_eq!(
            place("memory", HYBRID, "0::/e\n"),
            Some((Version::Two, "/sys/fs/cgroup/unified/e".into()))
        );
        assert_eq!(place("memory", "", groups), None);
    }

    #[test]
    fn version_two_takes_the_nearest_group_that_gives_both_controllers() {
        let root = tempfile::tempdir().unwrap();
        let (root, control) = (root.path(), "cgroup.subtree_control");
        let own = root.join("a/b/c");
        fs::create_dir_all(&own).unwrap();
        fs::write(root.join("a/b").join(control), "cpuset memory\n").unwrap();
        assert_eq!(nearest_parent(root, &own, "cpu").unwrap(), root);
        assert_eq!(fs::read_to_string(root.join(control)).unwrap(), "+cpu");
        fs::write(root.join("a").join(control), "cpu memory pids\n").unwrap();
        assert_eq!(nearest_parent(root, &own, "cpu").unwrap(), root.join("a"));
    }
}
