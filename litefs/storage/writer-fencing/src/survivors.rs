//! Finds programs that still have database files open after the litefs daemon has exited. They keep
//! descriptors that the next daemon cannot see.
//!
//! Passthrough needs no daemon, and `last_writers` cannot stop every program. Its locks do not
//! conflict with locks in the next mount, and two such writers would destroy the file. So litefs
//! takes these steps before it mounts again:
//!
//! 1. It freezes the old files. A commit through an open descriptor fails with `SQLITE_IOERR`.
//! 2. It puts copies in their places, and captures from the copies what was committed until then.
//! 3. It ends reads of the old files (`frozen`, `mapped_index`), which would show old data for
//!    ever.
//!
//! While such a program keeps a descriptor, it may not remove a WAL or journal in the new mount.
//! SQLite would do that when it closes the database, by names that now stand for the new files.
//!
//! | name | rule |
//! |---|---|
//! | INV-SURV-1 | no inode of a database is written through two mounts |
//! | INV-SURV-2 | the new mount shows every commit that was acknowledged to such a program |
//! | INV-SURV-3 | once the next mount is there, no read transaction begins on the old files |
//!
//! Without passthrough such a program can commit for a moment only (`litefs_fuse::cache`).
//!
//! Freezing takes ext4 and CAP_LINUX_IMMUTABLE. Without them the node waits for the programs to
//! end.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};

use litefs_fuse::parse_mountinfo;
use parking_lot::Mutex;

use litefs_base::files::{is_database, with_suffix};
use litefs_base::mounts::MountRecord;

/// See statfs(2).
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// A program that has a file of a former mount open.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Survivor {
    /// Process id.
    pub pid: i32,
    /// Name of the program.
    pub program: String,
    /// The file, relative to the mount.
    pub path: PathBuf,
    /// One of the program's descriptors for the file.
    pub fd: RawFd,
}

impl std::fmt::Display for Survivor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} (pid {}): {}",
            self.program,
            self.pid,
            self.path.display()
        )
    }
}

/// Programs that outlived a former daemon, as the running node knows them.
#[derive(Debug, Default)]
pub struct Survivors {
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    mounts: Vec<MountRecord>,
    pids: BTreeSet<i32>,
    /// Databases from which programs were cut off while this node ran, relative to the mount.
    replaced: BTreeSet<PathBuf>,
    /// Journals in the new mount, and the processes that write them.
    journals: HashMap<PathBuf, i32>,
}

impl Known {
    fn is_empty(&self) -> bool {
        self.pids.is_empty() && self.replaced.is_empty()
    }
}

impl Survivors {
    /// Remembers programs and the mounts whose descriptors they have.
    pub fn remember(&self, mounts: &[MountRecord], found: &[Survivor]) {
        let mut known = self.known.lock();
        known.mounts = mounts.to_vec();
        known.pids = found.iter().map(|s| s.pid).collect();
    }

    /// Learns that programs were cut off from a database of this mount: they still have files open
    /// that had its names.
    pub fn replaced(&self, main: &Path) {
        self.known.lock().replaced.insert(main.to_owned());
    }

    /// Learns which program opened a journal for writing. That program ends its transaction in the
    /// new mount by removing the journal.
    pub fn journal_used(&self, path: &Path, thread: u32) {
        let mut known = self.known.lock();
        if !known.is_empty()
            && let Some(pid) = process_of(thread)
        {
            known.journals.insert(path.to_owned(), pid);
        }
    }

    /// Returns the program that a thread is of, if it outlived a daemon, still has a descriptor to
    /// show for it, and is about to remove a companion of a database that it does not use in the
    /// new mount.
    #[must_use]
    pub fn may_not_remove(&self, path: &Path, thread: u32) -> Option<Survivor> {
        let mut known = self.known.lock();
        if known.is_empty() {
            return None;
        }
        let pid = process_of(thread)?;
        if known.journals.remove(path) == Some(pid) {
            return None;
        }
        let main = main_of(path);
        if known.replaced.contains(&main)
            && let Some(fd) = descriptor_of_removed(pid, &main)
        {
            return Some(Survivor {
                pid,
                program: program_of(pid),
                path: main,
                fd,
            });
        }
        if !known.pids.contains(&pid) {
            return None;
        }
        let found = files_of(pid, &known.mounts, Path::new("/"), &mut HashMap::new());
        if found.is_empty() {
            known.pids.remove(&pid);
        }
        found.into_iter().next()
    }
}

fn program_of(pid: i32) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    name.trim_end().to_owned()
}

/// Finds a process's descriptor for a file that has lost its name in the mount.
fn descriptor_of_removed(pid: i32, path: &Path) -> Option<RawFd> {
    let name = format!("/{} (deleted)", path.display());
    let mut all = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let entry = all.find(|fd| {
        fs::read_link(fd.path()).is_ok_and(|target| target.to_string_lossy().ends_with(&name))
    })?;
    descriptor_number(&entry)
}

fn descriptor_number(entry: &fs::DirEntry) -> Option<RawFd> {
    entry.file_name().to_str()?.parse().ok()
}

fn process_of(thread: u32) -> Option<i32> {
    litefs_base::status_field(thread, "Tgid")
}

/// Keeps those whose file is of a database, in a mount that has no daemon.
#[must_use]
pub fn of_databases(found: Vec<Survivor>, files: &Path) -> Vec<Survivor> {
    let is_one = |s: &Survivor| {
        let main = files.join(main_of(&s.path));
        (is_database(&main) || with_suffix(&main, "-wal").exists())
            && !is_served(s)
            && !has_ended(s.pid)
    };
    found.into_iter().filter(is_one).collect()
}

/// Returns whether a process has no descriptors left. Another node of this machine that is killed
/// during the search answers for its files no longer.
fn has_ended(pid: i32) -> bool {
    match fs::read_dir(format!("/proc/{pid}/fd")) {
        Ok(mut all) => all.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Returns whether a daemon answers for the file. Then the former mount's numbers have gone to
/// another node of this machine. Linux caches no `statfs`, and gives zeros to a process that may
/// not ask (`fuse_statfs` in `fs/fuse/inode.c`).
fn is_served(program: &Survivor) -> bool {
    rustix::fs::statfs(format!("/proc/{}/fd/{}", program.pid, program.fd))
        .is_ok_and(|it| it.f_type == FUSE_SUPER_MAGIC && it.f_namelen > 0)
}

/// Finds programs with files of former mounts open.
#[must_use]
pub fn find(mounts: &[MountRecord], mount_point: &Path) -> Vec<Survivor> {
    let mut found = Vec::new();
    if mounts.is_empty() {
        return found;
    }
    let own = std::process::id();
    let mut namespaces = HashMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|s| s.parse().ok());
        if let Some(pid) = pid.filter(|pid: &i32| u32::try_from(*pid) != Ok(own)) {
            found.extend(files_of(pid, mounts, mount_point, &mut namespaces));
        }
    }
    found.sort();
    found.dedup_by(|a, b| (a.pid, &a.path) == (b.pid, &b.path));
    found
}

/// The mounts in question by their ids, for each mount namespace.
type Namespaces = HashMap<PathBuf, HashMap<u64, View>>;

/// One appearance of a former mount, or of a directory in it.
struct View {
    /// That directory, relative to the mount.
    root: PathBuf,
    /// Its mount point. A mount that was detached is its own root.
    at: Option<PathBuf>,
}

impl View {
    /// Returns the path in the mount of a descriptor's target.
    fn path_of(&self, target: &Path, mount_point: &Path) -> PathBuf {
        let mut tops = self
            .at
            .as_deref()
            .into_iter()
            .chain([mount_point, "/".as_ref()]);
        let rest = tops.find_map(|top| target.strip_prefix(top).ok());
        self.root.iter().chain(rest.unwrap_or(target)).collect()
    }
}

fn files_of(
    pid: i32,
    mounts: &[MountRecord],
    mount_point: &Path,
    namespaces: &mut Namespaces,
) -> Vec<Survivor> {
    let proc = PathBuf::from(format!("/proc/{pid}"));
    let Ok(namespace) = fs::read_link(proc.join("ns/mnt")) else {
        return Vec::new();
    };
    // A table has its paths from its process's root, and a link in `fd` from the reader's
    // (proc_pid_mountinfo(5)). A thread of the kernel may have another root.
    let ids = namespaces.entry(namespace).or_insert_with_key(|namespace| {
        let own = Path::new("/proc/self");
        let is_own = fs::read_link(own.join("ns/mnt")).is_ok_and(|it| it == *namespace);
        ids_in(if is_own { own } else { &proc }, mounts)
    });
    let mut found = Vec::new();
    for entry in fs::read_dir(proc.join("fd"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let Ok(target) = fs::read_link(entry.path()) else {
            continue;
        };
        if !target.is_absolute() {
            continue;
        }
        let info = proc.join("fdinfo").join(entry.file_name());
        let info = fs::read_to_string(info).unwrap_or_default();
        let id = info
            .lines()
            .find_map(|l| l.strip_prefix("mnt_id:"))
            .and_then(|id| id.trim().parse().ok());
        if let Some(view) = id.and_then(|id| ids.get(&id))
            && let Some(fd) = descriptor_number(&entry)
        {
            let path = view.path_of(&target, mount_point);
            found.push(Survivor {
                pid,
                program: program_of(pid),
                path,
                fd,
            });
        }
    }
    found
}

/// Returns the ids by which a process knows the mounts: a detached one keeps its id, but is in no
/// table.
fn ids_in(proc: &Path, mounts: &[MountRecord]) -> HashMap<u64, View> {
    let table = fs::read_to_string(proc.join("mountinfo")).unwrap_or_default();
    let view = |root, at| View { root, at };
    let detached = mounts
        .iter()
        .map(|m| (m.mount_id, view(m.root.clone(), None)));
    let mut ids = HashMap::from_iter(detached);
    for mount in parse_mountinfo(&table) {
        let is_one =
            mount.kind.starts_with("fuse") && mounts.iter().any(|m| m.device == mount.device);
        if is_one {
            let root = mount.root.iter().skip(1).collect();
            ids.insert(mount.id, view(root, Some(mount.at)));
        } else {
            // The number was given out again.
            ids.remove(&mount.id);
        }
    }
    ids
}

/// Returns the database that a file belongs to: itself, unless it is named like a companion.
pub(super) fn main_of(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let text = text.strip_suffix(" (deleted)").unwrap_or(&text);
    let main = ["-wal", "-shm", "-journal"]
        .into_iter()
        .find_map(|suffix| text.strip_suffix(suffix))
        .unwrap_or(text);
    main.into()
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_process_has_ended_from_its_exit_on() {
        assert!(!has_ended(std::process::id().cast_signed()));
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let (pid, unreaped) = (
            child.id().cast_signed(),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        );
        waitid(WaitId::Pid(Pid::from_child(&child)), unreaped).unwrap();
        // Only root may list the descriptors of a zombie.
        assert!(has_ended(pid) || !rustix::process::geteuid().is_root());
        child.wait().unwrap();
        assert!(has_ended(pid));
    }
}
