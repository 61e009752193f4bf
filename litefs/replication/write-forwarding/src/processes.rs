//! Asks /proc about the threads and processes that want to write (proc_pid_stat(5)).

use litefs_base::{ListedLock, ProcessStat};

/// A longer chain of parents is not followed.
const MAX_DEPTH: usize = 32;

/// Returns a thread's processor time in clock ticks, if it is ready to run, waits for a disk, or is
/// stopped. Returns nothing if it sleeps, has ended, or is in another PID namespace.
pub(crate) fn time_if_awake(pid: u32, thread: u32) -> Option<u64> {
    let stat = ProcessStat::of(format_args!("{pid}/task/{thread}"))?;
    "RDTt".contains(stat.state).then_some(stat.tick_count)
}

/// Returns whether a process is known not to descend from this one.
pub(crate) fn is_outsider(mut pid: u32) -> bool {
    for _ in 0..MAX_DEPTH {
        match ProcessStat::of(pid).map(|it| it.parent) {
            Some(0) => return true,
            Some(parent) if parent != std::process::id() => pid = parent,
            _ => break,
        }
    }
    false
}

/// Returns the process of a thread (proc_pid_status(5)).
pub(crate) fn of_thread(thread: u32) -> Option<u32> {
    litefs_base::status_field(thread, "Tgid")
}

pub(crate) fn name(pid: u32) -> Option<String> {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.replace(|c: char| c.is_control() || c == '`', ""))
}

/// Returns the process and the inode of each POSIX write lock that begins at a byte, on one FUSE
/// connection.
pub(crate) fn lock_holders(connection: u32, byte: u64) -> Vec<(u32, u64)> {
    let dev = libc::makedev(0, connection);
    let locks = ListedLock::all().into_iter();
    let at_byte = locks.filter(|lock| lock.is_write && (lock.dev, lock.start) == (dev, byte));
    Vec::from_iter(at_byte.filter_map(|lock| Some((lock.holder()?, lock.ino))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_is_no_outsider_and_neither_is_a_process_that_cannot_be_seen() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        assert!(!is_outsider(child.id()) && !is_outsider(0));
        child.wait().unwrap();
        assert!(is_outsider(1));
    }

    #[test]
    fn a_running_thread_is_awake() {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        assert!(time_if_awake(std::process::id(), thread).is_some());
        assert_eq!(time_if_awake(0, thread), None);
    }
}
