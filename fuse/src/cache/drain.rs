//! Lets the kernel write its cache back to the guard, before the guard ends the connection.
//!
//! The kernel marks a page as clean even if its writeback fails, and may then evict it
//! (`fuse_writepage_end` in fs/fuse/file.c). Before Linux 6.16 the page is clean as soon as a
//! request has a copy of it (`fuse_writepages_fill`). So after a kill of the daemon, a thread of the
//! guard serves the connection until no page is dirty:
//!
//! | request | response |
//! |---|---|
//! | a writeback of a listed file | success, once the backing file has the bytes |
//! | any other | `ENOTCONN`, as from a connection that has ended. So no lease is renewed |
//!
//! The kernel itself chooses the pages, so this also saves a large folio that is only partly up to
//! date. `mincore` denies such a folio (`mincore_page` in mm/mincore.c).
//!
//! The daemon may have taken requests with it. From Linux 6.9 on the kernel sends those again
//! (`fuse_resend` in fs/fuse/dev.c). Only [`List::save`] can save their pages on older kernels. The
//! same holds on all kernels for a request that the kill meets while it is copied into untouched
//! memory: the page fault fails, and `fuse_dev_do_read` ends the request with `EIO`.
//!
//! All of this runs in the guard, and so it only makes system calls.

use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

use super::rescue::{List, spawn_bare};

/// The connection ends after this time, even if the guard still waits for the kernel.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 2_000_000,
};
const END_POLL: Duration = Duration::from_micros(200);
/// A program that writes through a mapping needs no lease, and could go on for ever.
const MAX_ROUND_COUNT: usize = 1024;
/// The kernel wants room for the largest write that fuser allows, 16 MiB, and for its headers
/// (`fuse_dev_do_read` in fs/fuse/dev.c). Untouched pages take no memory.
const BUFFER_LEN: usize = 17 << 20;

// From include/uapi/linux/fuse.h.
const FUSE_WRITE: u32 = 16;
const FUSE_STATFS: u32 = 17;
const FUSE_WRITE_CACHE: u32 = 1;
const FUSE_NOTIFY_RESEND: i32 = 7;

/// The state that the guard's two threads share.
struct Drain<'a> {
    list: &'a List,
    device: BorrowedFd<'a>,
    end_connection: &'a (dyn Fn() + Sync),
    /// Counts writebacks, each after its response.
    writeback_count: AtomicU64,
    is_drained: AtomicBool,
    has_ended: AtomicBool,
}

/// Serves writebacks during `wait_for_writers`, and then until the listed files are clean. Calls
/// `end_connection` once before it returns, and sooner if the connection cannot be served.
///
/// # Safety
/// As for [`spawn_bare`]. No other thread may read `device` any more.
pub(crate) unsafe fn drain(
    list: &List,
    device: BorrowedFd<'_>,
    wait_for_writers: impl FnOnce(),
    end_connection: &(dyn Fn() + Sync),
) {
    extern "C" fn run(drain: *mut c_void) -> c_int {
        // SAFETY: the argument lives until `has_ended` is set.
        let drain = unsafe { &*drain.cast::<Drain<'_>>() };
        // After an error the guard still has `List::save`.
        let _ = drain.serve();
        (drain.end_connection)();
        drain.has_ended.store(true, Ordering::SeqCst);
        0
    }
    let drain = Drain {
        list,
        device,
        end_connection,
        writeback_count: AtomicU64::new(0),
        is_drained: AtomicBool::new(false),
        has_ended: AtomicBool::new(false),
    };
    // SAFETY: the caller's promise. This function waits for the thread's last use of `drain`.
    if !unsafe { spawn_bare(run, std::ptr::from_ref(&drain).cast_mut().cast()) } {
        end_connection();
        return wait_for_writers();
    }
    wait_for_writers();
    drain.write_back_all();
    drain.is_drained.store(true, Ordering::SeqCst);
    while !drain.has_ended.load(Ordering::SeqCst) {
        #[expect(clippy::disallowed_methods, reason = "the guard takes no locks")]
        std::thread::sleep(END_POLL);
    }
}

/// Makes the kernel send a file's dirty pages, and does not wait for the responses.
///
/// The kernel skips pages that it is sending already, and all pages while many requests wait
/// (`WB_SYNC_NONE` in `sync_file_range`, fs/sync.c, and in `fuse_writepages`).
pub(super) fn start_write_back(file: BorrowedFd<'_>) {
    // SAFETY: the descriptor is open, and all arguments are values.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

impl Drain<'_> {
    /// Asks for writebacks until two rounds in a row have brought none. The second round is for the
    /// requests that the kernel sends again after the first.
    fn write_back_all(&self) {
        let mut quiet_count = 0;
        for _ in 0..MAX_ROUND_COUNT {
            let before = self.writeback_count.load(Ordering::SeqCst);
            self.list.cached_files().for_each(start_write_back);
            // Requests are served in order, so this one returns after the writebacks before it.
            if let Some(file) = self.list.cached_files().next() {
                let _ = rustix::fs::fstatfs(file);
            }
            let is_quiet = self.writeback_count.load(Ordering::SeqCst) == before;
            quiet_count = if is_quiet { quiet_count + 1 } else { 0 };
            if quiet_count == 2 {
                return;
            }
        }
    }

    fn serve(&self) -> rustix::io::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        let (access, how) = (
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::PRIVATE | MapFlags::NORESERVE,
        );
        // SAFETY: the mapping is new, zeroed and never unmapped.
        let buffer = unsafe {
            let at = mmap_anonymous(std::ptr::null_mut(), BUFFER_LEN, access, how)?;
            std::slice::from_raw_parts_mut(at.cast::<u8>(), BUFFER_LEN)
        };
        rustix::fs::fcntl_setfl(self.device, OFlags::NONBLOCK)?;
        while !self.is_drained.load(Ordering::SeqCst) && Instant::now() < deadline {
            match rustix::io::read(self.device, &mut *buffer) {
                Ok(len) => self.respond(&Request::parse(&buffer[..len]).ok_or(Errno::PROTO)?),
                Err(Errno::AGAIN) => {
                    let mut device = [PollFd::from_borrowed_fd(self.device, PollFlags::IN)];
                    if poll(&mut device, Some(&POLL)) == Ok(0) {
                        self.ask_to_resend();
                    }
                }
                Err(Errno::INTR | Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn respond(&self, request: &Request<'_>) {
        let refuse = |error: Errno| self.send(request.unique, -error.raw_os_error(), &[]);
        let Some((offset, data)) = request.writeback else {
            // The kernel drops the response to a request that takes none.
            refuse(Errno::NOTCONN);
            if request.opcode == FUSE_STATFS {
                self.ask_to_resend();
            }
            return;
        };
        match self.list.write(request.ino, offset, data) {
            // `fuse_write_out` is the length, and four bytes of padding.
            Ok(()) => {
                let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
                self.send(request.unique, 0, &len.to_ne_bytes());
            }
            Err(error) => refuse(error),
        }
        self.writeback_count.fetch_add(1, Ordering::SeqCst);
    }

    /// A dying thread of the daemon can still take a request, so once is not enough.
    fn ask_to_resend(&self) {
        self.send(0, FUSE_NOTIFY_RESEND, &[]);
    }

    /// Sends `fuse_out_header`, and a body that is padded to eight bytes.
    fn send(&self, unique: u64, error: i32, body: &[u8]) {
        let len: u8 = if body.is_empty() { 16 } else { 24 };
        let mut message = [0; 24];
        message[..4].copy_from_slice(&u32::from(len).to_ne_bytes());
        message[4..8].copy_from_slice(&error.to_ne_bytes());
        message[8..16].copy_from_slice(&unique.to_ne_bytes());
        message[16..16 + body.len()].copy_from_slice(body);
        // It fails if the request is gone, or if the kernel cannot resend.
        let _ = rustix::io::write(self.device, &message[..len.into()]);
    }
}

/// The fields that the guard needs of `fuse_in_header`, and of `fuse_write_in` after it.
///
/// | offset | length | field |
/// |---|---|---|
/// | 4 | 4 | opcode |
/// | 8 | 8 | number of the request |
/// | 16 | 8 | inode number |
/// | 48 | 8 | offset in the file, in bytes |
/// | 56 | 4 | length of the data, in bytes |
/// | 60 | 4 | flags of the write |
/// | 80 | | data |
#[derive(Debug)]
struct Request<'a> {
    opcode: u32,
    unique: u64,
    ino: u64,
    /// The offset and the bytes, if they come from the cache.
    writeback: Option<(u64, &'a [u8])>,
}

impl<'a> Request<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Request<'a>> {
        let u32_at = |at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let u64_at = |at: usize| Some(u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let opcode = u32_at(4)?;
        let writeback = match opcode == FUSE_WRITE && u32_at(60)? & FUSE_WRITE_CACHE != 0 {
            true => Some((u64_at(48)?, bytes.get(80..)?.get(..u32_at(56)? as usize)?)),
            false => None,
        };
        Some(Request {
            opcode,
            unique: u64_at(8)?,
            ino: u64_at(16)?,
            writeback,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_request(flags: u32) -> Vec<u8> {
        let mut bytes = [0; 80];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(4, &FUSE_WRITE.to_ne_bytes());
        put(48, &4096_u64.to_ne_bytes());
        put(56, &3_u32.to_ne_bytes());
        put(60, &flags.to_ne_bytes());
        [&bytes[..], b"abc"].concat()
    }

    #[test]
    fn only_a_whole_write_from_the_cache_is_a_writeback() {
        let (cached, direct) = (write_request(FUSE_WRITE_CACHE), write_request(0));
        let writeback = |bytes| Request::parse(bytes).unwrap().writeback;
        assert_eq!(writeback(&cached), Some((4096, &b"abc"[..])));
        assert_eq!(writeback(&direct), None);
        assert!((0..cached.len()).all(|len| Request::parse(&cached[..len]).is_none()));
    }
}
