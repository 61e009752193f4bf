//! Copies a tree with its owners, modes and times. SQLite recovers the copy of each database, and
//! never opens an original: that would change it.

use std::fs::{self, File, FileTimes, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown, symlink};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::survey::{COMPANIONS, Survey, needs_recovery, walk};
use litefs_base::files::{if_found, with_suffix};
use litefs_base::room::Room;

const REPORT_PAUSE: Duration = Duration::from_secs(5);
const CHUNK_LEN: usize = 256 << 10;

/// Tells now and then how far the work is.
pub(crate) struct Progress<'a> {
    tell: &'a dyn Fn(u64),
    done_len: u64,
    all_len: u64,
    told_at: Instant,
}

impl<'a> Progress<'a> {
    /// `tell` gets a percentage of `all_len` bytes.
    pub(crate) fn new(all_len: u64, tell: &'a dyn Fn(u64)) -> Progress<'a> {
        Progress {
            tell,
            done_len: 0,
            all_len,
            told_at: Instant::now(),
        }
    }

    pub(crate) fn add(&mut self, len: u64) {
        self.done_len += len;
        if self.told_at.elapsed() >= REPORT_PAUSE {
            self.told_at = Instant::now();
            (self.tell)((100 * self.done_len / self.all_len.max(1)).min(99));
        }
    }
}

/// Fails unless the volume of a directory has `len` bytes beside the reserve that `spare` names.
pub(crate) fn check_room(dir: &Path, len: u64, spare: fn(&Room) -> u64) -> anyhow::Result<()> {
    let Some(room) = Room::of(dir) else {
        return Ok(());
    };
    let (needed, free) = (len + spare(&room), room.free_bytes);
    ensure!(
        needed <= free,
        "that needs {} MiB in {}, which has {} MiB free: enlarge the volume",
        needed.div_ceil(1 << 20),
        dir.display(),
        free >> 20
    );
    Ok(())
}

/// Copies the names below `from` into the directory `to`, and compares them. `progress` gets each
/// byte twice.
pub(crate) fn copy_tree(
    (from, found): (&Path, &Survey),
    to: &Path,
    progress: &mut Progress<'_>,
) -> anyhow::Result<()> {
    walk(from, &mut |name, about| {
        copy_one(&from.join(name), about, &to.join(name), progress).context("copy it")
    })?;
    give_rights(&from.metadata()?, to)?;
    crate::sync(to)?;
    walk(from, &mut |name, about| {
        let is_same =
            !about.is_file() || has_same_bytes(&from.join(name), &to.join(name), progress)?;
        ensure!(
            is_same,
            "its copy differs: stop the program that writes it, or check the disk"
        );
        Ok(())
    })?;
    found.databases.iter().try_for_each(|name| {
        recover(&to.join(name))
            .with_context(|| format!("recover a copy of {}", from.join(name).display()))
    })
}

fn copy_one(
    from: &Path,
    about: &Metadata,
    to: &Path,
    progress: &mut Progress<'_>,
) -> io::Result<()> {
    if about.is_symlink() {
        symlink(from.read_link()?, to)?;
    } else if about.is_dir() {
        fs::create_dir(to)?;
    } else {
        let mut copy = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(to)?;
        let original = File::open(from)?;
        while let len @ 1.. = io::copy(&mut (&original).take(16 << 20), &mut copy)? {
            progress.add(len);
        }
        copy.set_times(FileTimes::new().set_modified(about.modified()?))?;
    }
    give_rights(about, to)
}

/// The owner comes first, because a new one clears the set-user-ID bit (chown(2)).
pub(crate) fn give_rights(about: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(about.uid()), Some(about.gid()))?;
    match about.is_symlink() {
        true => Ok(()),
        false => fs::set_permissions(to, about.permissions()),
    }
}

fn has_same_bytes(one: &Path, other: &Path, progress: &mut Progress<'_>) -> io::Result<bool> {
    let files = [File::open(one)?, File::open(other)?];
    // The copy is synced, so this makes the kernel read it from the disk (posix_fadvise(2)).
    rustix::fs::fadvise(&files[1], 0, None, rustix::fs::Advice::DontNeed)?;
    let mut chunks = [Vec::new(), Vec::new()];
    loop {
        for (file, chunk) in files.iter().zip(&mut chunks) {
            chunk.clear();
            chunk.reserve(CHUNK_LEN);
            file.take(CHUNK_LEN as u64).read_to_end(chunk)?;
        }
        if chunks[0].is_empty() || chunks[0] != chunks[1] {
            return Ok(chunks[0] == chunks[1]);
        }
        progress.add(chunks[0].len() as u64);
    }
}

/// Leaves a database as one file. Its first read rolls a hot journal back, and its last close
/// checkpoints and removes the WAL (sqlite.org/lockingv3.html, sqlite.org/wal.html).
fn recover(database: &Path) -> anyhow::Result<()> {
    if needs_recovery(database) {
        let connection = rusqlite::Connection::open(database)?;
        connection.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
        connection.close().map_err(|(_, error)| error)?;
        // That checkpoint reports no error.
        let wal = if_found(with_suffix(database, "-wal").metadata())?;
        ensure!(
            wal.is_none_or(|it| it.len() == 0),
            "SQLite cannot checkpoint it: check the disk"
        );
    }
    for end in COMPANIONS.into_iter().chain(["-shm"]) {
        if_found(fs::remove_file(with_suffix(database, end)))?;
    }
    Ok(())
}
