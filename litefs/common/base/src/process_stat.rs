//! Reads the state of a process or a thread from /proc (proc_pid_stat(5)).

/// Reads the number of a field, such as `Tgid`, from `/proc/ID/status` (proc_pid_status(5)). Sizes
/// are in KiB.
pub fn status_field<T: std::str::FromStr>(id: impl std::fmt::Display, name: &str) -> Option<T> {
    // The name of the process may contain any byte.
    let bytes = std::fs::read(format!("/proc/{id}/status")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let value = (text.lines()).find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}

/// The fields that litefs uses.
#[derive(Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// Whether the process is named `litefs`.
    pub is_litefs: bool,
    /// A letter, such as `R` for running and `Z` for a zombie.
    pub state: char,
    /// The parent's id, or 0 if this PID namespace has none.
    pub parent: u32,
    /// The kernel's `PF_` flags.
    pub flags: u64,
    /// The processor time in clock ticks.
    pub tick_count: u64,
    /// The threads of the process.
    pub thread_count: u64,
}

impl ProcessStat {
    /// Reads `/proc/ID/stat`. A thread's `id` is `PID/task/TID`.
    pub fn of(id: impl std::fmt::Display) -> Option<ProcessStat> {
        ProcessStat::parse(&std::fs::read(format!("/proc/{id}/stat")).ok()?)
    }

    fn parse(bytes: &[u8]) -> Option<ProcessStat> {
        // The name may contain any byte, so field 3 begins after its last parenthesis.
        let text = String::from_utf8_lossy(bytes);
        let (head, rest) = text.rsplit_once(") ")?;
        let number = |no: usize| rest.split(' ').nth(no - 3)?.parse::<u64>().ok();
        Some(ProcessStat {
            is_litefs: head.ends_with(" (litefs"),
            state: rest.chars().next()?,
            parent: number(4)?.try_into().ok()?,
            flags: number(9)?,
            tick_count: number(14)? + number(15)?,
            thread_count: number(20)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_found_after_any_name() {
        let rest = b") S 4 5 6 7 -1 9 10 11 12 13 14 15 16 17 18 19 20 21\n";
        for (head, is_litefs) in [(&b"1 (litefs"[..], true), (&b"1 (a) Z \xc3"[..], false)] {
            let expected = ProcessStat {
                is_litefs,
                state: 'S',
                parent: 4,
                flags: 9,
                tick_count: 29,
                thread_count: 20,
            };
            assert_eq!(
                ProcessStat::parse(&[head, &rest[..]].concat()),
                Some(expected)
            );
            assert_eq!(ProcessStat::parse(&[head, &rest[..9]].concat()), None);
        }
    }
}
