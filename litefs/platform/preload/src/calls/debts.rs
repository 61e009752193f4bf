//! Counts the commits that a process may have made or read. It does no I/O.
//!
//! | lock | is a *debt* |
//! |---|---|
//! | the write lock of a wal-index; EXCLUSIVE on a database | until it is paid after the release. Another thread can read the commit before that, and `locking_mode=EXCLUSIVE` never releases its lock |
//! | a worker's read lock in a wal-index | the same. A process's connections share it, so a newer snapshot may need no call |
//! | a worker's SHARED on a database | once. Without a WAL, nobody commits beside it |

use core::ffi::c_int;
use core::sync::atomic::{AtomicU64, Ordering::SeqCst};

use crate::atomic::update;
use crate::descriptors::Descriptors;
use crate::locks::{F_RDLCK, F_UNLCK, F_WRLCK, Flock, PENDING, SHARED, WRITE};

/// The read locks of a wal-index (wal.c).
const FIRST_READ: i64 = WRITE + 3;
const LAST_READ: i64 = WRITE + 7;

pub(super) struct Debts {
    count: AtomicU64,
    paid_count: AtomicU64,
    /// The locks that are held in wal-indexes.
    held_count: AtomicU64,
    /// The descriptors that hold EXCLUSIVE. A count would not do: SQLite releases RESERVED alike.
    exclusive: Descriptors,
}

/// The debts of one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owed(u64);

impl Debts {
    pub(super) const fn new() -> Debts {
        Debts {
            count: AtomicU64::new(0),
            paid_count: AtomicU64::new(0),
            held_count: AtomicU64::new(0),
            exclusive: Descriptors::new(),
        }
    }

    /// SQLite releases a lock of the wal-index just as it has taken it (`unixShmLock` in os_unix.c).
    pub(super) fn note(&self, fd: c_int, lock: Flock, counts_reads: bool) {
        let is_in_index =
            lock.start == WRITE || counts_reads && (FIRST_READ..=LAST_READ).contains(&lock.start);
        let owe = || _ = update(&self.count, |count| count + 1);
        match (lock.kind, lock.start, lock.len) {
            (F_UNLCK, ..) if is_in_index => {
                owe();
                update(&self.held_count, |count| count.saturating_sub(1));
            }
            _ if is_in_index => _ = update(&self.held_count, |count| count + 1),
            (F_WRLCK, SHARED, _) => self.exclusive.set(fd, true),
            (F_UNLCK, PENDING, 2) => {
                owe();
                self.exclusive.set(fd, false);
            }
            (F_RDLCK, SHARED, _) if counts_reads => owe(),
            _ => {}
        }
    }

    /// Returns the debts, if there are any.
    pub(super) fn owed(&self) -> Option<Owed> {
        // A release counts first, so this order misses none.
        let is_held = self.held_count.load(SeqCst) != 0 || self.exclusive.is_any();
        let count = self.count.load(SeqCst);
        (is_held || count > self.paid_count.load(SeqCst)).then_some(Owed(count))
    }

    /// Notes that a majority has all commits from before `owed` was read.
    pub(super) fn pay(&self, owed: Owed) {
        update(&self.paid_count, |count| count.max(owed.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAL: [Flock; 2] = [Flock::new(F_WRLCK, WRITE, 1), Flock::new(F_UNLCK, WRITE, 1)];
    const JOURNAL: [Flock; 2] = [
        Flock::new(F_WRLCK, SHARED, 510),
        Flock::new(F_UNLCK, PENDING, 2),
    ];
    const READ: [Flock; 2] = [Flock::new(F_RDLCK, 124, 1), Flock::new(F_UNLCK, 124, 1)];

    #[test]
    fn only_a_worker_owes_for_a_read_and_it_can_pay_that_off() {
        for locks in [&READ[..], &[Flock::new(F_RDLCK, SHARED, 510)]] {
            for counts_reads in [false, true] {
                let debts = Debts::new();
                locks.iter().for_each(|it| debts.note(3, *it, counts_reads));
                assert_eq!(debts.owed().is_some(), counts_reads);
                debts.owed().into_iter().for_each(|owed| debts.pay(owed));
                assert_eq!(debts.owed(), None);
            }
        }
    }

    #[test]
    fn a_held_lock_cannot_be_paid_off_and_its_release_can() {
        for [take, release] in [WAL, JOURNAL, READ] {
            let debts = Debts::new();
            debts.note(3, take, true);
            // Another connection commits, and a third gives RESERVED up.
            [take, release]
                .iter()
                .for_each(|it| debts.note(67, *it, true));
            debts.note(4, JOURNAL[1], true);
            debts.pay(debts.owed().unwrap());
            assert!(debts.owed().is_some());
            debts.note(3, release, true);
            debts.pay(debts.owed().unwrap());
            assert_eq!(debts.owed(), None);
        }
    }

    #[test]
    fn a_commit_during_the_wait_stays_owed_and_a_late_payment_takes_nothing_back() {
        let debts = Debts::new();
        let commit = || WAL.into_iter().for_each(|lock| debts.note(3, lock, false));
        commit();
        let first = debts.owed().unwrap();
        commit();
        debts.pay(first);
        debts.pay(debts.owed().unwrap());
        debts.pay(first);
        assert_eq!(debts.owed(), None);
    }
}
