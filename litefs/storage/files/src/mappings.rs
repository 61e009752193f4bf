//! Finds the files that programs have mapped and closed.
//!
//! With passthrough, a mapping holds only the backing file (`backing_file_mmap` in
//! fs/backing-file.c). So the kernel releases the handle at the close, and the mount hears of
//! neither `msync` nor `munmap`. The opener's list of mappings has to tell (proc_pid_maps(5)).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::time::Instant;

use litefs_fuse::{KnownFile, WrittenFile};

use crate::Files;

/// A file that a process has opened in a way that allows a shared mapping.
struct Candidate {
    file: KnownFile,
    process: u32,
    since: Instant,
    was_mapped: bool,
}

/// The candidates, by inode number and process.
#[derive(Default)]
pub(crate) struct Mappings(BTreeMap<(u64, u32), Candidate>);

/// The replicated files that programs can write at one moment.
pub(crate) struct Writable {
    pub(crate) files: BTreeMap<PathBuf, WrittenFile>,
    /// Those that a mapping may have written since their close, and no longer can. Each has whether
    /// a mapping was seen.
    pub(crate) unmapped: Vec<(PathBuf, bool)>,
}

/// Returns the replicated files that programs have handles for.
pub(crate) fn with_handles(files: &Files) -> BTreeMap<PathBuf, WrittenFile> {
    let all = (files.kernel().into_iter()).flat_map(|kernel| kernel.written_files());
    all.filter_map(|it| Some((it.file.path().filter(|path| files.watches(path))?, it)))
        .collect()
}

impl Mappings {
    pub(crate) fn look(&mut self, files: &Files) -> Writable {
        // Before the list of handles, or a later open would seem to be over.
        for (file, process) in (files.kernel().into_iter()).flat_map(|it| it.take_mappable()) {
            self.0.entry((file.ino(), process)).or_insert(Candidate {
                file,
                process,
                since: Instant::now(),
                was_mapped: false,
            });
        }
        let (mut found, mut unmapped) = (with_handles(files), Vec::new());
        let (open, mut maps) = (BTreeSet::from_iter(found.keys().cloned()), BTreeMap::new());
        self.0.retain(|(ino, _), it| {
            let Some(path) = it.file.path().filter(|path| files.watches(path)) else {
                // A rename may bring an open file among the replicated ones.
                return !it.file.openers().is_empty();
            };
            if let Some(other) = found.get_mut(&path).filter(|_| open.contains(&path)) {
                other.may_be_mapped = true;
                return true;
            }
            let shared = maps
                .entry(it.process)
                .or_insert_with(|| shared_inodes(it.process));
            if !shared.contains(ino)
                && !it.file.backing_ino().is_some_and(|it| shared.contains(&it))
            {
                unmapped.push((path, it.was_mapped));
                return false;
            }
            it.was_mapped = true;
            let mapped = WrittenFile {
                file: it.file.clone(),
                since: it.since,
                may_be_mapped: true,
            };
            found.insert(path, mapped);
            true
        });
        unmapped.retain(|(path, _)| !found.contains_key(path));
        Writable {
            files: found,
            unmapped,
        }
    }
}

/// Returns the inode numbers of a process's shared mappings. A kernel shows that of the mount or
/// that of the backing file (`file_user_inode` in fs/proc/task_mmu.c).
fn shared_inodes(process: u32) -> BTreeSet<u64> {
    let Ok(maps) = std::fs::File::open(format!("/proc/{process}/maps")) else {
        return BTreeSet::new();
    };
    let lines = BufReader::new(maps).split(b'\n').map_while(Result::ok);
    let inode = |line: Vec<u8>| {
        let line = String::from_utf8_lossy(&line);
        let mut fields = line.split_ascii_whitespace();
        fields.nth(1).filter(|rights| rights.ends_with('s'))?;
        fields.nth(2)?.parse().ok()
    };
    lines.filter_map(inode).collect()
}
