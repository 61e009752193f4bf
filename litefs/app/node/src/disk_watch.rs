//! Looks every second whether the disk of `data.dir` still takes writes.
//!
//! | the disk is | seen by |
//! |---|---|
//! | full, out of inodes | `statvfs`; writes of litefs that are refused for lack of room |
//! | read-only, shut down, frozen | opening the file `probe`, and writing zero bytes to it |
//! | a device that hangs or fails | writing and syncing one byte, after litefs has synced a file |
//!
//! So an idle node writes nothing. An empty write waits for a frozen file system, because
//! `vfs_write` (fs/read_write.c) calls `file_start_write` whatever the length. It also finds ext4
//! after `errors=remount-ro`, which newer kernels do not show in the flags of the mount
//! (`ext4_emergency_state`).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, Mode, OFlags, StatVfs};
use rustix::io::Errno;

use litefs_base::disk::Activity;
use litefs_base::illness::{Cause, Condition, Illness};

const LOOK: Duration = Duration::from_secs(1);
/// A probe that outlasts so many looks hangs. A paused process counts no looks.
const HUNG_LOOKS: u32 = 10;
/// So many looks in a row make a disk ill, and well again.
const BAD_LOOKS: u32 = 2;
const GOOD_LOOKS: u32 = 5;
/// A disk with less free space or fewer free inodes is ill. It needs twice as much to be well.
const LEAST_FREE_LEN: u64 = 1 << 20;
const LEAST_FREE_INODES: u64 = 8;

/// Errors that say something about this process or the machine, not about the disk.
const NOT_OF_DISK: [Errno; 4] = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::INTR];

/// Runs until the process ends. `path` is that of the file `probe`.
pub(super) async fn run(path: PathBuf, condition: Arc<Condition>) {
    let (mut probe, mut verdict) = (Probe::new(path), Verdict::default());
    let dir = probe.dir.clone();
    loop {
        let is_in_doubt = verdict.is_in_doubt();
        let mut probing = tokio::task::spawn_blocking(move || {
            let found = probe.look(is_in_doubt);
            (probe, found)
        });
        let mut look_count = 0_u32;
        let done = loop {
            match tokio::time::timeout(LOOK, &mut probing).await {
                Ok(done) => break done,
                Err(_) => look_count += 1,
            }
            if look_count == HUNG_LOOKS {
                let (dir, waited) = (dir.display(), LOOK * HUNG_LOOKS);
                verdict = Verdict::ill(Illness {
                    cause: Cause::DiskHung,
                    why: format!("the disk of {dir} hangs (a write takes over {waited:?})"),
                });
                condition.set_disk(verdict.illness.clone(), condition.free_len());
            }
        };
        let Ok((returned, found)) = done else {
            return; // the runtime stops
        };
        probe = returned;
        verdict.note(found);
        condition.set_disk(verdict.illness.clone(), probe.free_len);
        litefs_base::clock::next_second().await;
    }
}

/// Turns single looks into a state that does not flicker.
#[derive(Debug, Default)]
struct Verdict {
    illness: Option<Illness>,
    /// The looks in a row that contradict it.
    contrary_count: u32,
}

impl Verdict {
    fn ill(illness: Illness) -> Verdict {
        Verdict {
            illness: Some(illness),
            contrary_count: 0,
        }
    }

    fn is_in_doubt(&self) -> bool {
        self.illness.is_some() || self.contrary_count > 0
    }

    fn note(&mut self, found: Option<Illness>) {
        self.contrary_count += 1;
        let needed_count = match (&self.illness, &found) {
            (None, Some(_)) => BAD_LOOKS,
            (Some(_), None) => GOOD_LOOKS,
            _ => 0,
        };
        if self.contrary_count >= needed_count {
            (self.illness, self.contrary_count) = (found, 0);
        }
    }
}

struct Probe {
    path: PathBuf,
    dir: PathBuf,
    /// What litefs had done by the last look.
    seen: Activity,
    free_len: Option<u64>,
    /// The free blocks at which the reserve of the file system last had room.
    reserve_tried_at: Option<u64>,
}

impl Probe {
    fn new(path: PathBuf) -> Probe {
        Probe {
            dir: path.parent().unwrap_or(&path).to_owned(),
            path,
            seen: Activity::now(),
            free_len: None,
            reserve_tried_at: None,
        }
    }

    /// Blocks for as long as the disk does.
    fn look(&mut self, is_in_doubt: bool) -> Option<Illness> {
        let before = std::mem::replace(&mut self.seen, Activity::now());
        let written = self.write(is_in_doubt || self.seen.sync_count != before.sync_count);
        let errno = written.as_ref().err().and_then(Errno::from_io_error);
        let lack = self.lack(1 + u64::from(is_in_doubt));
        let is_refused = matches!(errno, Some(Errno::NOSPC | Errno::DQUOT))
            || self.seen.no_room_count != before.no_room_count;
        let cause = match errno {
            Some(Errno::ROFS) => Cause::DiskReadOnly,
            None | Some(Errno::NOSPC | Errno::DQUOT) => {
                lack.or(is_refused.then_some(Cause::DiskFull))?
            }
            Some(errno) if NOT_OF_DISK.contains(&errno) => lack?,
            Some(_) => Cause::DiskError,
        };
        let what = match (cause, written) {
            (Cause::DiskReadOnly, _) => "is read-only".to_owned(),
            (Cause::DiskError, Err(error)) => format!("fails with \"{error}\""),
            (Cause::NoInodes, _) => "has no free inodes".to_owned(),
            _ => "is full (no space left)".to_owned(),
        };
        let why = format!("the disk of {} {what}", self.dir.display());
        Some(Illness { cause, why })
    }

    /// Overwrites the file's one byte, which needs no room, or writes nothing at all.
    fn write(&self, reaches_device: bool) -> io::Result<()> {
        let mut options = File::options();
        let file = match options.write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                options.create(true).truncate(false).open(&self.path)?
            }
            opened => opened?,
        };
        if !reaches_device {
            return file.write_at(&[], 0).map(drop);
        }
        file.write_all_at(b"\n", 0)?;
        file.sync_data()
    }

    /// Returns what the file system lacks, if it has less than `factor` times the least.
    fn lack(&mut self, factor: u64) -> Option<Cause> {
        let stat = rustix::fs::statvfs(&self.dir).ok()?;
        self.free_len = Some(stat.f_bavail.saturating_mul(stat.f_frsize));
        // A file system without a limit reports a total of zero.
        if stat.f_blocks > 0 && !self.has_room(&stat, LEAST_FREE_LEN * factor) {
            return Some(Cause::DiskFull);
        }
        (stat.f_files > 0 && stat.f_favail < LEAST_FREE_INODES * factor).then_some(Cause::NoInodes)
    }

    /// `f_bavail` leaves out the blocks that are reserved for root, and `f_bfree` includes some
    /// that even root does not get. Between the two, only an allocation tells.
    fn has_room(&mut self, stat: &StatVfs, len: u64) -> bool {
        let is_enough = |blocks: u64| blocks.saturating_mul(stat.f_frsize) >= len;
        if is_enough(stat.f_bavail) || self.reserve_tried_at == Some(stat.f_bfree) {
            return true;
        }
        let allocate = || {
            let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
            let file = rustix::fs::open(&self.dir, flags, Mode::RUSR | Mode::WUSR)?;
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)
        };
        let has_room = is_enough(stat.f_bfree) && allocate().is_ok();
        self.reserve_tried_at = has_room.then_some(stat.f_bfree);
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_ill_after_two_bad_looks_and_well_after_five_good_ones() {
        let mut verdict = Verdict::default();
        let states = "x.x.xx....x.....x".chars().map(|look| {
            verdict.note((look == 'x').then(|| Illness {
                cause: Cause::DiskFull,
                why: String::new(),
            }));
            if verdict.illness.is_some() { 'I' } else { '-' }
        });
        assert_eq!(states.collect::<String>(), "-----IIIIIIIIII--");
    }
}
