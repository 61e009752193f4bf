//! Finds the databases and other stores that the node's descendants have open (proc_pid_fd(5)).

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use litefs_base::files::is_database;

/// A program opens its database early, and has low descriptors for it.
const DESCRIPTORS_PER_PROCESS: usize = 256;
const MAX_PROCESS_COUNT: usize = 128;
/// A store keeps such a file open while it runs: LevelDB, RocksDB and Pebble; Lucene; Bleve.
const STORE_LOCKS: [&str; 3] = ["LOCK", "write.lock", "root.bolt"];
/// `f_type` of statfs(2).
const FUSE_MAGIC: i128 = 0x6573_5546;

/// Returns the processes below this one. The keepers adopt all that a program leaves behind.
pub(super) fn processes_now() -> (Instant, Vec<u32>) {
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
    (Instant::now(), found)
}

/// The parent is the second field after the name, which may contain any byte (proc_pid_stat(5)).
fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let fields = std::str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    fields.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the files that these processes have open for writing.
pub(super) fn written(processes: &[u32]) -> BTreeSet<PathBuf> {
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

/// Returns the databases among these files, except those in `own_dirs`.
pub(super) fn databases(mut paths: BTreeSet<PathBuf>, own_dirs: &[PathBuf]) -> BTreeSet<PathBuf> {
    paths.retain(|path| !own_dirs.iter().any(|dir| path.starts_with(dir)));
    // A bind mount shows the node's mount at another path.
    let is_local = |path: &Path| {
        rustix::fs::statfs(path).is_ok_and(|stat| i128::from(stat.f_type) != FUSE_MAGIC)
    };
    paths.retain(|path| path.is_file() && is_local(path) && is_database(path));
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_database_that_is_open_for_writing_outside_the_nodes_directories_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        fs::create_dir(top.join("mount")).unwrap();
        let open = |name: &str| {
            let db = rusqlite::Connection::open(top.join(name)).unwrap();
            db.execute_batch("CREATE TABLE t(x)").map(|()| db).unwrap()
        };
        let _open = (open("site"), open("mount/app.db"));
        drop(open("geo.db"));
        let _read = fs::File::open(top.join("geo.db")).unwrap();
        let _plain = fs::File::create(top.join("notes.db")).unwrap();
        let mut found = databases(written(&[std::process::id()]), &[top.join("mount")]);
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
