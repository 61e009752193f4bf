//! Finds the tracepoint's id and fields in tracefs, and reads its samples.
//!
//! The fields have moved between kernels, so their offsets come from the file `format`
//! (Documentation/trace/events.rst).

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

const FORMAT: &str = "events/filelock/posix_lock_inode/format";
/// A sample begins with the pid, the thread's id and the length of the tracepoint's record.
const RECORD_OFFSET: usize = 12;

/// A request for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TracedLock {
    /// The file's number in its mount.
    pub ino: u64,
    /// The first byte of the lock.
    pub start: u64,
    /// Another owner has a part of the range.
    pub is_refused: bool,
    /// The process, or 0 if it is in a PID namespace that this process does not see.
    pub pid: u32,
    /// The thread. If `pid` is 0, this is its id in the first PID namespace.
    pub thread: u32,
}

/// Where a record has its fields.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Format {
    pub(super) id: u64,
    thread: Range<usize>,
    ino: Range<usize>,
    start: Range<usize>,
    result: Range<usize>,
}

impl Format {
    pub(super) fn of_this_kernel() -> io::Result<Format> {
        let mut file = File::open(format!("/sys/kernel/tracing/{FORMAT}")).or_else(|_| {
            let root = mount_tracefs().map_err(|error| match error {
                rustix::io::Errno::NODEV => io::Error::other("the kernel has no tracefs"),
                error => io::Error::other(format!("cannot mount tracefs: {error}")),
            })?;
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            let file = openat(root, FORMAT, flags, Mode::empty());
            file.map(File::from)
                .map_err(|error| io::Error::other(format!("cannot open {FORMAT}: {error}")))
        })?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        Format::from_text(&text)
            .ok_or_else(|| io::Error::other(format!("{FORMAT} lacks a field that litefs needs")))
    }

    /// Reads lines such as `field:int ret; offset:72; size:4; signed:1;`.
    fn from_text(text: &str) -> Option<Format> {
        let field = |name: &str| {
            let end = format!(" {name};");
            let (_, rest) = text.lines().find_map(|line| line.split_once(&end))?;
            let number = |key| rest.split_once(key)?.1.split(';').next()?.parse().ok();
            let (offset, len): (usize, usize) = (number("offset:")?, number("size:")?);
            let offset = offset.checked_add(RECORD_OFFSET)?;
            [4, 8]
                .contains(&len)
                .then_some(offset..offset.checked_add(len)?)
        };
        let id = text.lines().find_map(|line| line.strip_prefix("ID: "));
        Some(Format {
            id: id?.parse().ok()?,
            thread: field("common_pid")?,
            ino: field("i_ino")?,
            start: field("fl_start")?,
            result: field("ret")?,
        })
    }

    /// Reads a sample of `PERF_SAMPLE_TID | PERF_SAMPLE_RAW`, without its header.
    pub(super) fn parse(&self, sample: &[u8]) -> Option<TracedLock> {
        let short = |at: &Range<usize>| sample.get(at.clone())?.try_into().ok();
        let long = |at: &Range<usize>| match short(at) {
            Some(bytes) => Some(u32::from_ne_bytes(bytes).into()),
            None => Some(u64::from_ne_bytes(sample.get(at.clone())?.try_into().ok()?)),
        };
        let thread = short(&(4..8)).filter(|id| *id != [0; 4]);
        Some(TracedLock {
            ino: long(&self.ino)?,
            start: long(&self.start)?,
            is_refused: i32::from_ne_bytes(short(&self.result)?) == -libc::EAGAIN,
            pid: u32::from_ne_bytes(short(&(0..4))?),
            thread: u32::from_ne_bytes(thread.or(short(&self.thread))?),
        })
    }
}

/// Mounts tracefs without a mount point, so that no other process sees it (fsmount(2)).
fn mount_tracefs() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(offsets: &[usize], ino_len: usize) -> String {
        let fields = [
            ("int common_pid", 4),
            ("unsigned long i_ino", ino_len),
            ("loff_t fl_start", 8),
            ("int ret", 4),
        ];
        let lines = fields.iter().zip(offsets).map(|((name, len), offset)| {
            format!("\tfield:{name};\toffset:{offset};\tsize:{len};\tsigned:0;\n")
        });
        format!("name: x\nID: 7\nformat:\n{}", String::from_iter(lines))
    }

    proptest! {
        #[test]
        fn a_sample_is_read_wherever_the_kernel_has_its_fields(
            offsets in Just(vec![0, 8, 16, 24]).prop_shuffle(),
            is_narrow: bool, ino: u32, start: u64, is_refused: bool, pid: u32, thread: u32,
        ) {
            let format = Format::from_text(&text(&offsets, if is_narrow { 4 } else { 8 })).unwrap();
            let mut sample = [0; RECORD_OFFSET + 32];
            sample[..4].copy_from_slice(&pid.to_ne_bytes());
            sample[format.thread.clone()].copy_from_slice(&thread.to_ne_bytes());
            match is_narrow {
                true => sample[format.ino.clone()].copy_from_slice(&ino.to_ne_bytes()),
                false => sample[format.ino.clone()].copy_from_slice(&u64::from(ino).to_ne_bytes()),
            }
            sample[format.start.clone()].copy_from_slice(&start.to_ne_bytes());
            let result = if is_refused { -libc::EAGAIN } else { 0 };
            sample[format.result.clone()].copy_from_slice(&result.to_ne_bytes());
            let lock = TracedLock { ino: ino.into(), start, is_refused, pid, thread };
            prop_assert_eq!(format.parse(&sample), Some(lock));
            prop_assert_eq!(format.parse(&sample[..RECORD_OFFSET + 24]), None);
            sample[4..8].copy_from_slice(&7_u32.to_ne_bytes());
            prop_assert_eq!(format.parse(&sample), Some(TracedLock { thread: 7, ..lock }));
        }

        #[test]
        fn a_format_that_is_cut_off_is_refused_or_read_as_the_whole_one(len in 0_usize..230) {
            let whole = text(&[4, 16, 24, 32], 8);
            let cut = Format::from_text(&whole[..len.min(whole.len())]);
            prop_assert!(cut.is_none() || cut == Format::from_text(&whole));
        }
    }
}
