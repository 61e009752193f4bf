//! The memory that a node allows itself, and the shares of those who need much of it.
//!
//! | share | for | when it is used up |
//! |---|---|---|
//! | a quarter | one transaction | it travels as a snapshot, from disk to disk |
//! | a quarter | ranges that `gated` hides on a replica | the replica shows them, and responses wait |
//! | half | clients: their connections, requests and held responses | `net::memory_budget` |
//! | a quarter | the bytes on their way to a replica | the primary waits for the replica |
//! | a quarter | the feeds of changes | events name tables, or everything, in place of rows |
//! | an eighth | records that a log's reset keeps for the backup | the backup lacks those states |
//! | half | everything that stays between two transactions | the caches of all databases are freed |

use std::ops::RangeInclusive;

/// The least budget that a user may set.
pub const LEAST_LEN: u64 = 32 << 20;
/// Without a setting, the budget is a quarter of the machine's memory within these bounds.
const DEFAULT_LENS: RangeInclusive<u64> = LEAST_LEN..=128 << 20;
/// The limits of a control group: two of version 2, and one of version 1.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The memory that a node allows itself, apart from the page checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    bytes: u64,
    /// The share of clients. Without a setting it grows with the machine, beyond the budget.
    client_len: u64,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::for_limit(u64::MAX)
    }
}

impl Budget {
    /// Returns the budget that is set, or else the one for this machine and control group.
    pub fn of_setting(bytes: Option<u64>) -> Budget {
        let set = |bytes| Budget {
            bytes,
            client_len: bytes / 2,
        };
        bytes.map_or_else(|| Budget::for_limit(limit()), set)
    }

    fn for_limit(limit: u64) -> Budget {
        let bytes = (limit / 4).clamp(*DEFAULT_LENS.start(), *DEFAULT_LENS.end());
        let client_len = (limit / 8).max(bytes / 2);
        Budget { bytes, client_len }
    }

    /// Returns the whole budget.
    pub fn bytes(self) -> u64 {
        self.bytes
    }

    /// Returns the most bytes of one transaction that are held in memory.
    pub fn for_transaction(self) -> usize {
        usize::try_from(self.bytes / 4).unwrap_or(usize::MAX)
    }

    /// Returns the most bytes that clients make the node hold.
    pub fn for_clients(self) -> usize {
        usize::try_from(self.client_len).unwrap_or(usize::MAX / 2)
    }

    /// Returns how many of those may be output of programs that waits for a confirmation.
    pub fn for_output(self) -> usize {
        2 * self.for_gate()
    }

    /// Returns the most bytes of ranges that wait for a confirmation on a replica.
    pub fn for_gate(self) -> usize {
        self.for_transaction().min(64 << 20)
    }

    /// Returns the most bytes that the feeds of changes hold, apart from their maps of pages.
    pub fn for_feeds(self) -> usize {
        usize::try_from(self.bytes / 4).unwrap_or(usize::MAX)
    }

    /// Returns the most bytes that may be on their way to one replica.
    pub fn for_stream(self) -> u64 {
        self.bytes / 4
    }

    /// Returns whether the process has so much memory that its caches must go.
    pub fn is_short(self) -> bool {
        anonymous_len().is_some_and(|len| len > self.bytes / 2)
    }
}

/// Returns the resident memory of this process that no file backs (proc_pid_status(5)).
fn anonymous_len() -> Option<u64> {
    Some(crate::status_field::<u64>("self", "RssAnon")? << 10)
}

/// Returns the memory of the machine, or less if a control group of this process has a limit.
pub fn limit() -> u64 {
    let machine = rustix::system::sysinfo();
    let total = u128::from(machine.totalram) * u128::from(machine.mem_unit);
    let dirs = crate::cgroup::dirs("memory").into_iter();
    let files = dirs.flat_map(|dir| LIMIT_FILES.map(|name| dir.join(name)));
    // A file without a limit says `max` in version 2, and a huge number in version 1.
    let read = |file| std::fs::read_to_string(file).ok()?.trim().parse().ok();
    (files.filter_map(read)).fold(u64::try_from(total).unwrap_or(u64::MAX), Ord::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_quarter_of_the_limit_within_its_bounds() {
        for (limit_mib, mib) in [(64, 32), (128, 32), (256, 64), (512, 128), (24_000, 128)] {
            assert_eq!(Budget::for_limit(limit_mib << 20).bytes(), mib << 20);
        }
    }

    #[test]
    fn clients_get_half_of_a_budget_and_more_only_on_a_large_machine_without_a_setting() {
        for (limit_mib, mib) in [(64, 16), (256, 32), (512, 64), (8192, 1024)] {
            assert_eq!(Budget::for_limit(limit_mib << 20).for_clients(), mib << 20);
        }
        assert_eq!(Budget::of_setting(Some(64 << 20)).for_clients(), 32 << 20);
    }

    #[test]
    fn a_process_is_short_of_memory_beyond_half_of_its_budget() {
        let used = std::hint::black_box(vec![1_u8; 4 << 20]);
        assert!(Budget::of_setting(Some(used.len() as u64)).is_short());
        assert!(!Budget::of_setting(Some(1 << 50)).is_short());
    }
}
