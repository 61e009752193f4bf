//! Whether a signal waits for a thread that waits for us.
//!
//! The kernel tells a daemon by `FUSE_INTERRUPT`, which fuser answers for all file systems: not
//! implemented. From then on a thread that waits for an answer handles no signal before it has it,
//! not even `SIGKILL`. So we look for ourselves.

/// Returns whether a signal is pending that a thread would handle if its system call ended now.
pub(crate) fn is_interrupted(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/status"))
        .is_ok_and(|status| has_signal(&status))
}

/// An answer of `EINTR` to a thread without a signal would reach the program as an errno that does
/// not exist. So a signal to the whole process counts for its first thread only, which is the one
/// that the kernel wakes for it.
fn has_signal(status: &str) -> bool {
    let field = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(value.trim())
    };
    let signals = |name| {
        let mask = field(name).and_then(|value| u64::from_str_radix(value, 16).ok());
        mask.unwrap_or(0)
    };
    let mut pending = signals("SigPnd:");
    if field("Tgid:") == field("Pid:") {
        pending |= signals("ShdPnd:");
    }
    pending & !signals("SigBlk:") != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(pid: u32, own: u64, shared: u64, blocked: u64) -> String {
        format!(
            "Name:\tx\nTgid:\t7\nPid:\t{pid}\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n"
        )
    }

    #[test]
    fn signals_count_for_the_thread_that_will_handle_them() {
        assert!(!has_signal(&status(7, 0, 0, 0)));
        assert!(has_signal(&status(7, 0x100, 0, 0)));
        assert!(has_signal(&status(8, 0x100, 0, 0)));
        assert!(has_signal(&status(7, 0, 0x2000, 0)));
        assert!(!has_signal(&status(8, 0, 0x2000, 0)));
        assert!(!has_signal(&status(7, 0x2000, 0x2000, 0x2000)));
        assert!(!has_signal(""));
    }

    #[test]
    fn a_running_thread_is_not_interrupted() {
        assert!(!is_interrupted(std::process::id()));
        assert!(!is_interrupted(u32::MAX));
    }
}
