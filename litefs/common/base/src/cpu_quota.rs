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
pub fn expected_stall() -> Duration {
    let dirs = super::cgroup::dirs("cpu").into_iter();
    (dirs.filter_map(|dir| stall_in(&dir)).max()).unwrap_or_default()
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
    fn the_stall_follows_the_quota_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a/cpu.max", "25000 100000\n"),
            ("a/b/cpu.max", "max 100000\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/x/cpu.cfs_quota_us", "5000\n"),
            ("cpu/x/cpu.cfs_period_us", "80000\n"),
        ] {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let stall_ms = |dir: &str| Some(stall_in(&root.path().join(dir))?.as_millis());
        let found = ["a", "a/b", "cpu", "cpu/x", "missing"].map(stall_ms);
        assert_eq!(found, [Some(800), None, None, Some(3200), None]);
    }
}
