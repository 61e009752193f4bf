//! Ends the commits that the kernel would go on serving by passthrough after the daemon's end.
//!
//! No other node gets such commits, so a failover would lose them.
//!
//! | the program | what stops it |
//! |---|---|
//! | syncs, makes a journal, or asks for the size of the file | the dead mount |
//! | begins a transaction in WAL mode | its wal-index gets a version that SQLite refuses |
//! | keeps a write lock: an open transaction, `locking_mode=EXCLUSIVE` | its WAL or journal is frozen |
//!
//! A commit writes a new header into the wal-index. So the version holds only if it is still there
//! after a moment in which no program had the write lock. A later writer compares the header with
//! the one that it has read, and gives up (`sqlite3WalBeginWriteTransaction` in wal.c).
//!
//! Freezing comes last because it needs ext4, and because the flag outlasts the program. The files
//! are listed as `replace` lists them, so the next start of any release clears their flags. The
//! database file is never frozen: that would tear a commit that has no journal.
//!
//! INV-SURV-4: once this has run, no program commits through a WAL or a journal of the dead mount.
//!
//! The guard runs this after a kill, so it only makes system calls (`litefs_fuse::Guard::start`).

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use litefs_fuse::for_each_descriptor;
use litefs_sqlite_format::locks::{LockRange, OfdLocks};
use litefs_sqlite_format::wal_index::{REFUSED_BYTES, refuse};
use rustix::fs::{Mode, OFlags};

use super::frozen::IndexHeaders;
use super::replace::{is_on_ext4, set_immutable};
use litefs_db::NodeContext;

/// How long programs have to end their write transactions, before their files are frozen.
const GRACE: Duration = Duration::from_millis(50);
const POLL: Duration = Duration::from_micros(200);
/// Programs with write locks on more files than this are not all stopped.
const MAX_LOCKED_COUNT: usize = 4096;
const MAX_PATH_LEN: usize = libc::PATH_MAX as usize;

/// The programs that may still write when a mount with passthrough ends.
#[derive(Debug)]
pub struct LastWriters {
    /// The backing directory as `/proc` names it, with a slash at the end.
    files: Vec<u8>,
    /// The list of frozen files, for `replace::resume`.
    marker: CString,
    /// The mount's device as `/proc/locks` prints it, before an inode number.
    device: String,
}

/// The inode numbers of the files in the mount on which programs hold write locks.
struct Locked {
    inos: [u64; MAX_LOCKED_COUNT],
    count: usize,
}

impl LastWriters {
    /// Prepares what needs memory. `connection` is the minor number of the mount's device. Returns
    /// `None` if no program can write without the daemon.
    pub fn of(node: &NodeContext, marker: &Path, connection: Option<u32>) -> Option<LastWriters> {
        let connection = connection.filter(|_| node.has_passthrough() && node.keeps_writers())?;
        let bytes = |path: std::path::PathBuf| path.into_os_string().into_vec();
        Some(LastWriters {
            files: bytes(node.dirs.files.canonicalize().ok()?.join("")),
            marker: CString::new(bytes(std::path::absolute(marker).ok()?)).ok()?,
            device: format!("00:{connection:02x}:"),
        })
    }

    /// Ends their commits. The connection has ended, and the daemon's files are still open.
    ///
    /// Errors are ignored: nothing else could stop the programs, and the guard has no log.
    #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
    pub fn end(&self) {
        let mut has_companions = false;
        self.for_each_open(|_, path| {
            has_companions |= path.ends_with(b"-wal") || path.ends_with(b"-journal");
        });
        if !has_companions {
            return;
        }
        let until = Instant::now() + GRACE;
        let locked = loop {
            while self.refuse_indexes() && Instant::now() < until {
                std::thread::sleep(POLL);
            }
            self.release_own_locks();
            let locked = self.read_locks();
            let has_committed = self.refuse_indexes();
            if locked.count == 0 && !has_committed {
                return;
            }
            if Instant::now() >= until && locked.count > 0 || Instant::now() >= until + GRACE {
                break locked;
            }
            std::thread::sleep(POLL);
        };
        self.freeze(&locked.inos[..locked.count]);
        self.refuse_indexes();
    }

    /// Visits the backing files of the files that programs have open. The mount has opened them for
    /// writing, and a capture opens them only for reading.
    fn for_each_open(&self, mut visit: impl FnMut(BorrowedFd<'_>, &[u8])) {
        for_each_descriptor(|fd, path| {
            let is_writable =
                || rustix::fs::fcntl_getfl(fd).is_ok_and(|f| f.contains(OFlags::RDWR));
            if path.starts_with(&self.files) && is_writable() {
                visit(fd, path);
            }
        });
    }

    /// Gives each wal-index the refused version. Returns whether any lacked it.
    fn refuse_indexes(&self) -> bool {
        let mut has_changed = false;
        self.for_each_open(|fd, path| {
            has_changed |= path.ends_with(b"-shm") && refuse_index(fd) == Ok(true);
        });
        has_changed
    }

    /// Releases the locks by which a replica keeps programs from writing. They would look like
    /// those of a program, and they end with this process in any case.
    fn release_own_locks(&self) {
        for_each_descriptor(|fd, path| {
            if path.starts_with(b"/") && !path.starts_with(&self.files) {
                let len = i64::MAX.cast_unsigned();
                let _ = OfdLocks::new(fd).unlock(LockRange { start: 0, len });
            }
        });
    }

    /// Reads `/proc/locks`. It leaves out the POSIX locks of processes in a PID namespace that this
    /// one cannot see (`locks_show` in fs/locks.c).
    fn read_locks(&self) -> Locked {
        let mut locked = Locked {
            inos: [0; MAX_LOCKED_COUNT],
            count: 0,
        };
        let Ok(mut file) = open(c"/proc/locks", OFlags::RDONLY) else {
            return locked;
        };
        let (mut text, mut rest_len) = ([0; 1 << 16], 0);
        while let Ok(len @ 1..) = file.read(&mut text[rest_len..]) {
            let end = rest_len + len;
            let whole = (text[..end].iter().rposition(|b| *b == b'\n')).map_or(0, |at| at + 1);
            let lines = str::from_utf8(&text[..whole]).unwrap_or_default().lines();
            let inos = lines.filter_map(|line| write_locked_ino(line, &self.device));
            for (slot, ino) in locked.inos[locked.count..].iter_mut().zip(inos) {
                *slot = ino;
                locked.count += 1;
            }
            text.copy_within(whole..end, 0);
            rest_len = end - whole;
        }
        locked
    }

    /// Freezes the WALs and journals of the databases with these locks, once the marker lists them.
    fn freeze(&self, locked: &[u64]) {
        let mut marker = None;
        let mut is_listed = true;
        self.for_each_companion(locked, |_, path| {
            let how = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
            let marker = marker.get_or_insert_with(|| open(&self.marker, how));
            // The marker may have the list of an interrupted cut-off, whose last line has no end.
            is_listed &= (marker.as_mut())
                .is_ok_and(|file| file.write_all(b"\n").and(file.write_all(path)).is_ok());
        });
        // On ext4 the sync of a new file makes its name durable too (`ext4_sync_file`).
        if is_listed && matches!(marker, Some(Ok(file)) if file.sync_all().is_ok()) {
            self.for_each_companion(locked, |file, _| drop(set_immutable(file, true)));
        }
    }

    /// Visits the WALs and journals that can be frozen, of the databases with these locks. A file
    /// in the mount has the inode number of its backing file (`litefs_fuse::inode`).
    fn for_each_companion(&self, locked: &[u64], mut visit: impl FnMut(&File, &[u8])) {
        self.for_each_open(|fd, path| {
            if !rustix::fs::fstat(fd).is_ok_and(|stat| locked.contains(&stat.st_ino)) {
                return;
            }
            let main = path.strip_suffix(b"-shm").unwrap_or(path);
            for suffix in [&b"-wal"[..], b"-journal"] {
                let mut name = [0; MAX_PATH_LEN + 16];
                name[..main.len()].copy_from_slice(main);
                name[main.len()..][..suffix.len()].copy_from_slice(suffix);
                if let Ok(name) = CStr::from_bytes_until_nul(&name)
                    && let Ok(file) = open(name, OFlags::RDONLY | OFlags::NONBLOCK)
                    && is_on_ext4(&file)
                {
                    visit(&file, name.to_bytes());
                }
            }
        });
    }
}

fn open(path: &CStr, how: OFlags) -> rustix::io::Result<File> {
    let how = how | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::open(path, how, Mode::RUSR | Mode::WUSR).map(File::from)
}

/// Gives a wal-index the refused version. Returns whether it lacked that.
///
/// A writer may commit meanwhile, and relies on the other fields. So they are not written back. At
/// worst a checksum is wrong until the next call, and SQLite rebuilds the wal-index.
fn refuse_index(shm: BorrowedFd<'_>) -> rustix::io::Result<bool> {
    let mut found: IndexHeaders = [0; _];
    if rustix::io::pread(shm, &mut found, 0)? < found.len() {
        return Ok(false);
    }
    let mut refused = found;
    refuse(&mut refused);
    for range in REFUSED_BYTES.into_iter().filter(|_| refused != found) {
        rustix::io::pwrite(shm, &refused[range.clone()], range.start as u64)?;
    }
    Ok(refused != found)
}

/// Returns the inode number in a line of `/proc/locks`, if it is a write lock that is held on this
/// device. A waiter's line has `->` as its second field (proc_locks(5)).
fn write_locked_ino(line: &str, device: &str) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace().skip(3);
    fields.next().filter(|kind| *kind == "WRITE")?;
    fields.nth(1)?.strip_prefix(device)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_write_locks_that_are_held_in_the_mount_count() {
        for (line, ino) in [
            (
                "1: POSIX  ADVISORY  WRITE 71 00:2d:1234 120 120",
                Some(1234),
            ),
            ("2: OFDLCK ADVISORY  WRITE -1 00:2d:99 0 EOF", Some(99)),
            ("2: -> POSIX  ADVISORY  WRITE 72 00:2d:99 0 EOF", None),
            ("3: POSIX  ADVISORY  READ 71 00:2d:1234 128 128", None),
            ("4: POSIX  ADVISORY  WRITE 71 fe:00:1234 120 120", None),
        ] {
            assert_eq!(write_locked_ino(line, "00:2d:"), ino, "{line}");
        }
    }
}
