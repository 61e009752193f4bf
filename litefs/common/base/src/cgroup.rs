//! Finds the control groups whose limits apply to this process (cgroups(7)).

use std::path::{Path, PathBuf};

/// Returns the directories of this process's groups for a controller, in both versions.
pub(crate) fn dirs(controller: &str) -> Vec<PathBuf> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    dirs_in(Path::new("/sys/fs/cgroup"), &groups, controller)
}

/// Returns how many processes of this process's group the kernel has killed for lack of memory.
/// Without a group for memory, as in a small VM, it counts those of the machine.
#[must_use]
pub fn oom_kill_count() -> Option<u64> {
    oom_kill_count_in(&dirs("memory"), Path::new("/proc/vmstat"))
}

/// Both versions have a line `oom_kill N` (Documentation/admin-guide/cgroup-v2.rst, and
/// cgroup-v1/memory.rst).
fn oom_kill_count_in(dirs: &[PathBuf], of_machine: &Path) -> Option<u64> {
    let files = |dir: &PathBuf| ["memory.events", "memory.oom_control"].map(|name| dir.join(name));
    let mut paths = dirs.iter().flat_map(files).chain([of_machine.to_owned()]);
    paths.find_map(|path| {
        let text = std::fs::read_to_string(path).ok()?;
        (text.lines()).find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    })
}

/// The limit of each ancestor counts too, and a container may have its own group mounted as the
/// root. So some of these directories may not exist.
fn dirs_in(root: &Path, groups: &str, controller: &str) -> Vec<PathBuf> {
    let of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let top = match controllers {
            "" => root.to_owned(),
            _ if controllers.split(',').any(|name| name == controller) => root.join(controller),
            _ => return None,
        };
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        Some(Vec::from_iter(ancestors.map(|dir| top.join(dir))))
    };
    groups.lines().filter_map(of_line).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_are_counted_by_the_nearest_group_in_both_versions_or_else_by_the_machine() {
        let top = tempfile::tempdir().unwrap();
        let dirs = [top.path().join("own"), top.path().to_owned()];
        std::fs::create_dir(&dirs[0]).unwrap();
        let count = || oom_kill_count_in(&dirs, &top.path().join("vmstat"));
        assert_eq!(count(), None);
        for (file, text, expected) in [
            ("vmstat", "pgfault 7\noom_kill 9\n", 9),
            ("memory.oom_control", "oom_kill_disable 1\noom_kill 4\n", 4),
            (
                "own/memory.events",
                "oom 3\noom_kill 2\noom_group_kill 0\n",
                2,
            ),
        ] {
            std::fs::write(top.path().join(file), text).unwrap();
            assert_eq!(count(), Some(expected));
        }
    }

    #[test]
    fn a_group_and_its_ancestors_count_in_both_versions() {
        for (groups, expected) in [
            ("0::/\n", &["/c"][..]),
            ("0::/a:b/c\n", &["/c/a:b/c", "/c/a:b", "/c"]),
            (
                "3:cpu,cpuacct:/x\n1:name=systemd:/y\n",
                &["/c/cpu/x", "/c/cpu"],
            ),
            ("4:cpuset:/x\n\nnonsense\n", &[]),
        ] {
            let expected = Vec::from_iter(expected.iter().map(PathBuf::from));
            assert_eq!(dirs_in(Path::new("/c"), groups, "cpu"), expected);
        }
    }
}
