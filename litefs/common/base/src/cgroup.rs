//! Finds the control groups whose limits apply to this process (cgroups(7)).

use std::path::{Path, PathBuf};

/// Returns the directories of this process's groups for a controller, in both versions.
pub(crate) fn dirs(controller: &str) -> Vec<PathBuf> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    dirs_in(Path::new("/sys/fs/cgroup"), &groups, controller)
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
