//! Tells by its size, time, inode and change counter whether a file was written.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use litefs_fuse::{Current, CurrentMetadata};

use crate::DbFiles;
use litefs_base::files::{open_regular, read_full};

/// Longer than a tick of any kernel.
pub const COARSE_TICK: Duration = Duration::from_millis(20);
/// Where the header of a database has its change counter.
const COUNTER_OFFSET: u64 = 24;

/// The metadata that changes when a file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) size: u64,
    pub(crate) mtime: (i64, i64),
    pub(crate) ino: u64,
    /// Commits in a rollback mode change this, also within one tick of the clock.
    pub(crate) counter: [u8; 4],
}

impl Stamp {
    /// Returns the stamp of a file as programs see it.
    pub(crate) fn of(file: &Current) -> io::Result<Stamp> {
        Stamp::new(file.stat()?, file)
    }

    /// Returns the stamp of the file at a path, if there is one.
    pub(crate) fn at(path: &Path) -> Option<Stamp> {
        let file = open_regular(path).and_then(Current::of);
        file.and_then(|file| Stamp::of(&file)).ok()
    }

    /// Returns the stamp of this very descriptor, whatever the kernel's cache has beyond it.
    pub(crate) fn of_descriptor(file: &File) -> io::Result<Stamp> {
        Stamp::new(CurrentMetadata::from(&file.metadata()?), file)
    }

    fn new(metadata: CurrentMetadata, file: &File) -> io::Result<Stamp> {
        let mut counter = [0; 4];
        read_full(file, &mut counter, COUNTER_OFFSET)?;
        Ok(Stamp {
            size: metadata.len,
            mtime: metadata.mtime,
            ino: metadata.ino,
            counter,
        })
    }

    /// Returns whether any later write changes the stamp. File times are as coarse as the kernel's
    /// tick before Linux 6.13, and always in FUSE's cache (no `FS_MGTIME` in fs/fuse/inode.c).
    pub(crate) fn is_settled(&self, has_passthrough: bool) -> bool {
        if has_passthrough && has_fine_times() {
            return true;
        }
        let now = i128::from(litefs_base::clock::wall_ms());
        let mtime = i128::from(self.mtime.0) * 1000 + i128::from(self.mtime.1) / 1_000_000;
        (now - mtime).unsigned_abs() > COARSE_TICK.as_millis()
    }

    /// Returns whether a write that begins now would give `file` another time than this stamp has.
    ///
    /// A file's time is that of the coarse clock, or a later one (`current_time` in fs/inode.c).
    pub(crate) fn is_past(&self, file: &Current, has_passthrough: bool) -> bool {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
        match self.mtime {
            // The file system may store whole seconds.
            (seconds, 0) => now.tv_sec > seconds,
            mtime => {
                (now.tv_sec, now.tv_nsec) > mtime
                    || has_passthrough && has_fine_times() && is_multigrain(file)
            }
        }
    }
}

impl DbFiles {
    /// Returns the stamp of the database file, unless it has a WAL, a wal-index or a journal.
    pub(crate) fn stamp_if_alone(&self) -> Option<Stamp> {
        let companions = [&self.paths.wal, &self.paths.shm, &self.paths.journal];
        let is_alone = !companions.iter().any(|path| path.exists());
        is_alone.then(|| self.stamp())?
    }

    /// Waits until a write to the database file would change its stamp, for one tick at most.
    ///
    /// A program other than SQLite is opening the file. Its writes leave the change counter alone.
    pub fn wait_for_next_tick(&self) {
        let is_settled = |stamp: Stamp| stamp.is_settled(self.node.has_passthrough());
        let began = std::time::Instant::now();
        while !self.stamp().is_none_or(is_settled) && began.elapsed() < COARSE_TICK {
            #[expect(clippy::disallowed_methods, reason = "outwaits a clock")]
            std::thread::sleep(COARSE_TICK / 4);
        }
    }
}

/// Returns whether a file is on ext4, XFS, Btrfs or tmpfs. They have `FS_MGTIME`, so the first
/// write after a `stat` gets a finer time (Documentation/filesystems/multigrain-ts.rst).
fn is_multigrain(file: &File) -> bool {
    const MAGICS: [i64; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994];
    rustix::fs::fstatfs(file).is_ok_and(|found| MAGICS.contains(&found.f_type))
}

fn has_fine_times() -> bool {
    static FINE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *FINE.get_or_init(|| {
        let uname = rustix::system::uname();
        let release = uname.release().to_string_lossy();
        let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>());
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= (6, 13),
            _ => false,
        }
    })
}
