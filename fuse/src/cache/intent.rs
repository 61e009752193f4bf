//! Finds out what a program is about to do, before its request is refused.
//!
//! The kernel sends the same request before a write, before a read that passes the end of the file,
//! and before a seek to the end. `/proc/TID/syscall` tells them apart (proc_pid_syscall(5)).

use std::time::Duration;

/// The thread may not have gone to sleep yet, and the file says `running` then.
const TRY_COUNT: u32 = 100;
const TRY_PAUSE: Duration = Duration::from_micros(200);

/// The system call in which a thread waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// It changes nothing.
    Read,
    /// It writes `len` bytes, at `offset` if that is known.
    Write { offset: Option<u64>, len: u64 },
    /// The daemon may not trace the program, or the call is of another kind. It may write.
    Unknown,
}

impl Intent {
    pub(crate) fn of(thread: u32) -> Intent {
        for _ in 0..TRY_COUNT {
            match std::fs::read_to_string(format!("/proc/{thread}/syscall")) {
                #[expect(clippy::disallowed_methods, reason = "polls another process")]
                Ok(line) if line.starts_with("running") => std::thread::sleep(TRY_PAUSE),
                Ok(line) => return parse(&line).unwrap_or(Intent::Unknown),
                Err(_) => break,
            }
        }
        Intent::Unknown
    }
}

/// Parses the number of a system call, followed by its arguments in hexadecimal.
fn parse(line: &str) -> Option<Intent> {
    let argument = |no: usize| {
        let text = line.split(' ').nth(no)?.strip_prefix("0x")?;
        u64::from_str_radix(text, 16).ok()
    };
    Some(match line.split(' ').next()?.parse().ok()? {
        libc::SYS_read
        | libc::SYS_readv
        | libc::SYS_pread64
        | libc::SYS_preadv
        | libc::SYS_preadv2
        | libc::SYS_lseek => Intent::Read,
        libc::SYS_write => Intent::Write {
            offset: None,
            len: argument(3)?,
        },
        libc::SYS_pwrite64 => Intent::Write {
            offset: Some(argument(4)?),
            len: argument(3)?,
        },
        _ => Intent::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_write_is_parsed_with_its_range(offset: u64, len: u64) {
            let line = format!("{} 0x3 0x7f00 {len:#x} {offset:#x} 0x0 0x0 0x1 0x2\n", libc::SYS_pwrite64);
            prop_assert_eq!(parse(&line), Some(Intent::Write { offset: Some(offset), len }));
        }

        #[test]
        fn a_line_without_a_number_is_never_taken_for_a_read(line in "[^0-9+]\\PC*") {
            prop_assert_ne!(parse(&line), Some(Intent::Read));
        }
    }
}
