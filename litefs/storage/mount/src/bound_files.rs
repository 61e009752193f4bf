//! Finds programs that have a database as a mount of its own (`docker run -v /litefs/a.db:/a.db`).
//!
//! SQLite looks for a journal or a WAL beside the path that it opened (`hasHotJournal` in pager.c).
//! Such a program looks outside the mount, so only SQLite's locks can hold it up. An open does not
//! name the path that led to it, so the program's table of mounts has to tell.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use litefs_fuse::parse_mountinfo;
use parking_lot::Mutex;

use litefs_base::mounts::MountRecord;

/// How long a table of mounts counts. Reading one costs as much as an open.
const FRESH: Duration = Duration::from_secs(1);
const MAX_THREADS: usize = 256;

/// The parts of the mount that programs have mounted elsewhere.
#[derive(Debug, Default)]
pub(super) struct BoundFiles {
    /// `major:minor` of the mount.
    device: OnceLock<String>,
    /// By the id of a thread that has opened a database. A leaf lock.
    seen: Mutex<HashMap<u32, (Instant, Vec<PathBuf>)>>,
}

impl BoundFiles {
    pub(super) fn mounted(&self, mount: &MountRecord) {
        let _ = self.device.set(mount.device.clone());
    }

    /// Returns whether a thread can reach the file by a mount of its own. The kernel names no
    /// thread of a PID namespace that this process cannot see.
    pub(super) fn has(&self, thread: u32, file: &Path) -> bool {
        let has = |roots: &[PathBuf]| roots.iter().any(|root| root == file);
        if let Some((at, roots)) = self.seen.lock().get(&thread)
            && at.elapsed() < FRESH
        {
            return has(roots);
        }
        let table = std::fs::read(format!("/proc/{thread}/mountinfo")).unwrap_or_default();
        let roots: Vec<PathBuf> = parse_mountinfo(&String::from_utf8_lossy(&table))
            .filter(|mount| self.device.get().is_some_and(|own| own == mount.device))
            .filter_map(|mount| Some(mount.root.strip_prefix("/").ok()?.to_owned()))
            .collect();
        let is_bound = has(&roots);
        let mut seen = self.seen.lock();
        if seen.len() >= MAX_THREADS {
            seen.clear();
        }
        seen.insert(thread, (Instant::now(), roots));
        is_bound
    }
}
