//! The CPU quota of this process's control groups, and the stalls that it can cause.
//!
//! A group that has used up its quota stands still until the next period
//! (Documentation/scheduler/sched-bwc.rst). Busy threads of a program then keep the daemon waiting
//! for many periods, without any sign before. A quota that a hypervisor sets is not visible here.

use std::path::Path;
use std::time::Duration;

/// The CPU time that a group may use before the daemon has renewed its lease. Each thread that can
/// run gets a time slice of some milliseconds, and a renewal takes several turns. With half of
/// this, the role lapses in the chaos suite's small machines.
const CPU_PER_RENEWAL: Duration = Duration::from_millis(200);

/// Returns how long a renewal of the lease may wait for the CPU. It is zero without a quota.
pub(crate) fn expected_stall() -> Duration {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    longest_stall(Path::new("/sys/fs/cgroup"), &groups)
}

/// Takes the text of a process's `cgroup` file (cgroups(7)). The quota of each ancestor counts too,
/// and a container may have its own group mounted as the root.
fn longest_stall(root: &Path, groups: &str) -> Duration {
    let of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let top = match controllers {
            "" => root.to_owned(),
            _ if controllers.split(',').any(|name| name == "cpu") => root.join("cpu"),
            _ => return None,
        };
        let dirs = Path::new(group.trim_start_matches('/')).ancestors();
        dirs.filter_map(|dir| stall_in(&top.join(dir))).max()
    };
    groups.lines().filter_map(of_line).max().unwrap_or_default()
}

/// A group without a quota says `max` in version 2, and -1 in version 1.
fn stall_in(dir: &Path) -> Option<Duration> {
    let read = |name| std::fs::read_to_string(dir.join(name)).ok();
    let version_one = || Some(read("cpu.cfs_quota_us")? + " " + read("cpu.cfs_period_us")?.trim());
    let text = read("cpu.max").or_else(version_one)?;
    let mut numbers = text.split_whitespace().map(str::parse::<u32>);
    let (quota, period) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    (CPU_PER_RENEWAL * period).checked_div(quota)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_quota_of_a_group_and_its_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a/cpu.max", "25000 100000\n"),
            ("a/b/cpu.max", "max 100000\n"),
            ("a/b/c/cpu.max", "200000 100000\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/x/cpu.cfs_quota_us", "5000\n"),
            ("cpu/x/cpu.cfs_period_us", "80000\n"),
        ] {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let stall_ms = |groups| longest_stall(root.path(), groups).as_millis();
        assert_eq!(stall_ms("0::/a/b/c\n"), 800);
        assert_eq!(stall_ms("3:cpu,cpuacct:/x\n0::/\n"), 3200);
        assert_eq!(stall_ms("4:cpuset:/x\n3:cpu:/\n\n"), 0);
    }
}
