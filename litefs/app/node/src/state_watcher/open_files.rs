//! Finds the files that the node's descendants have open (proc_pid_fd(5)).

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A program opens its database early, and has low descriptors for it.
const DESCRIPTORS_PER_PROCESS: usize = 256;
const MAX_PROCESS_COUNT: usize = 128;
/// A store keeps such a file open while it runs: LevelDB, RocksDB and Pebble; Lucene; Bleve.
const STORE_LOCKS: [&str; 3] = ["LOCK", "write.lock", "root.bolt"];

/// Returns the processes below this one. The keepers adopt all that a program leaves behind.
pub(super) fn processes() -> Vec<u32> {
    let mut children: HashMap<u32, Vec<u32>> = HashMap::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        if let Some(parent) = parent_of(pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let (mut found, mut parents) = (Vec::new(), vec![std::process::id()]);
    while let Some(parent) = parents.pop() {
        let below = children.remove(&parent).unwrap_or_default();
        found.extend(&below);
        parents.extend(below);
    }
    found.truncate(MAX_PROCESS_COUNT);
    found
}

pub(super) fn parent_of(pid: u32) -> Option<u32> {
    litefs_base::ProcessStat::of(pid).map(|it| it.parent)
}

/// Returns the files that these processes have open for writing. Each is a name in `/proc`.
pub(super) fn written(processes: &[impl std::fmt::Display]) -> BTreeSet<PathBuf> {
    let is_on_disk = |path: &Path| {
        let is_kernels = ["/dev", "/proc", "/sys"].map(|dir| path.starts_with(dir));
        path.is_absolute() && !is_kernels.contains(&true)
    };
    let mut paths = BTreeSet::new();
    for pid in processes {
        let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
        for link in links.flatten().flatten().take(DESCRIPTORS_PER_PROCESS) {
            // The mode of the link is that of the descriptor.
            let may_write = || link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0);
            let path = fs::read_link(link.path()).ok();
            paths.extend(path.filter(|path| is_on_disk(path) && may_write()));
        }
    }
    paths
}

/// Returns the directory of an embedded store, if one of these files is its lock.
pub(super) fn store(paths: &BTreeSet<PathBuf>) -> Option<&Path> {
    let is_lock = |path: &&PathBuf| STORE_LOCKS.iter().any(|name| path.ends_with(name));
    paths.iter().find(is_lock)?.parent()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_is_open_for_writing_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        fs::write(top.join("geo"), "").unwrap();
        let _open = [
            fs::File::open(top.join("geo")),
            fs::File::create(top.join("site")),
        ];
        let mut found = written(&["thread-self"]);
        found.retain(|path| path.starts_with(&top));
        assert_eq!(found, [top.join("site")].into());
    }

    #[test]
    fn a_store_is_found_by_its_lock_and_an_ordinary_lock_is_none() {
        let paths = |names: &[&str]| BTreeSet::from_iter(names.iter().map(PathBuf::from));
        assert_eq!(store(&paths(&["/a/app.lock", "/a/UNLOCK"])), None);
        let queue = paths(&["/a/app.db", "/a/queues/common/LOCK"]);
        assert_eq!(store(&queue), Some(Path::new("/a/queues/common")));
    }
}
