use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd;

use proptest::prelude::*;

use super::*;

const FILE: u64 = 1;
const BYTES: u64 = 12;
const OWNERS: u64 = 4;

#[derive(Debug, Clone, Copy)]
enum Step {
    Lock(Lock),
    Unlock(u64, LockRange),
    Release(u64),
}

/// The model: the owners of each byte, with the kinds of their locks.
#[derive(Default)]
struct Model {
    bytes: BTreeMap<(u64, u64), LockKind>,
    /// The waiters in order, each with a number.
    waiting: Vec<(usize, Lock)>,
}

impl Model {
    fn is_free_for(&self, lock: &Lock) -> bool {
        !self.bytes.iter().any(|((byte, owner), kind)| {
            (lock.range.start..=lock.range.end).contains(byte)
                && *owner != lock.owner
                && (*kind == LockKind::Exclusive || lock.kind == LockKind::Exclusive)
        })
    }

    fn put(&mut self, lock: &Lock) {
        for byte in lock.range.start..=lock.range.end {
            self.bytes.insert((byte, lock.owner), lock.kind);
        }
    }

    fn remove(&mut self, of: u64, range: LockRange) {
        self.bytes
            .retain(|(byte, owner), _| *owner != of || *byte < range.start || *byte > range.end);
    }

    fn grant(&mut self) -> Vec<usize> {
        let mut granted = Vec::new();
        while let Some(at) = (self.waiting.iter()).position(|(_, lock)| self.is_free_for(lock)) {
            let (number, lock) = self.waiting.remove(at);
            self.put(&lock);
            granted.push(number);
        }
        granted
    }
}

fn bytes_of(table: &LockTable<usize>) -> BTreeMap<(u64, u64), LockKind> {
    let mut bytes = BTreeMap::new();
    for lock in table.held.get(&FILE).into_iter().flatten() {
        for byte in lock.range.start..=lock.range.end {
            let twice = bytes.insert((byte, lock.owner), lock.kind);
            assert_eq!(twice, None, "byte {byte} is locked twice by {}", lock.owner);
        }
    }
    bytes
}

fn any_range() -> impl Strategy<Value = LockRange> {
    (0..BYTES, 0..BYTES).prop_map(|(a, b)| LockRange {
        start: a.min(b),
        end: a.max(b),
    })
}

fn any_lock() -> impl Strategy<Value = Lock> {
    (0..OWNERS, any_range(), any::<bool>()).prop_map(|(owner, range, is_exclusive)| Lock {
        owner,
        handle: owner,
        range,
        kind: if is_exclusive {
            LockKind::Exclusive
        } else {
            LockKind::Shared
        },
        pid: 0,
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => any_lock().prop_map(Step::Lock),
        3 => (0..OWNERS, any_range()).prop_map(|(owner, range)| Step::Unlock(owner, range)),
        1 => (0..OWNERS).prop_map(Step::Release),
    ]
}

proptest! {
    #[test]
    fn locks_are_as_if_kept_for_each_byte(steps in prop::collection::vec(any_step(), 1..60)) {
        let (mut table, mut model) = (LockTable::default(), Model::default());
        for (number, step) in steps.into_iter().enumerate() {
            let granted = match step {
                Step::Lock(lock) => {
                    let is_free = model.is_free_for(&lock);
                    prop_assert_eq!(table.conflict(FILE, &lock).is_none(), is_free);
                    let granted = table.try_lock(FILE, lock);
                    prop_assert_eq!(granted.is_some(), is_free);
                    if is_free {
                        model.put(&lock);
                    } else if table.wait(FILE, lock, number).is_ok() {
                        model.waiting.push((number, lock));
                    }
                    granted.unwrap_or_default()
                }
                Step::Unlock(owner, range) => {
                    model.remove(owner, range);
                    table.unlock(FILE, owner, range)
                }
                Step::Release(owner) => {
                    model.remove(owner, LockRange::ALL);
                    table.release(FILE, owner)
                }
            };
            prop_assert_eq!(granted, model.grant());
            prop_assert_eq!(bytes_of(&table), model.bytes.clone());
        }
    }

    /// Each owner is an open file description of a plain file, which the kernel keeps the locks of.
    #[test]
    fn locks_are_as_in_the_kernel(steps in prop::collection::vec(any_step(), 1..60)) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || File::options().read(true).write(true).open(file.path()).unwrap();
        let mut handles: Vec<File> = (0..OWNERS).map(|_| open()).collect();
        let mut table: LockTable<usize> = LockTable::default();
        for step in steps {
            match step {
                Step::Lock(lock) => {
                    let handle = &handles[usize::try_from(lock.owner).unwrap()];
                    let conflict = table.conflict(FILE, &lock).map(|held| (held.range.start, held.kind));
                    let in_kernel = fcntl(handle, libc::F_OFD_GETLK, Some(lock.kind), lock.range).unwrap();
                    prop_assert_eq!(conflict.is_some(), in_kernel.is_some());
                    let is_locked = fcntl(handle, libc::F_OFD_SETLK, Some(lock.kind), lock.range).is_ok();
                    prop_assert_eq!(table.try_lock(FILE, lock).is_some(), is_locked);
                }
                Step::Unlock(owner, range) => {
                    fcntl(&handles[usize::try_from(owner).unwrap()], libc::F_OFD_SETLK, None, range).unwrap();
                    table.unlock(FILE, owner, range);
                }
                Step::Release(owner) => {
                    handles[usize::try_from(owner).unwrap()] = open();
                    table.release(FILE, owner);
                }
            }
        }
        let other = open();
        let bytes = bytes_of(&table);
        for byte in 0..BYTES {
            let range = LockRange { start: byte, end: byte };
            let kind = (0..OWNERS).find_map(|owner| bytes.get(&(byte, owner)).copied());
            let in_kernel = fcntl(&other, libc::F_OFD_GETLK, Some(LockKind::Exclusive), range).unwrap();
            prop_assert_eq!(kind, in_kernel);
        }
    }
}

/// Sets, ends or tests a lock; returns the kind of a lock that is in the way of a test.
fn fcntl(
    file: &File,
    command: i32,
    kind: Option<LockKind>,
    range: LockRange,
) -> std::io::Result<Option<LockKind>> {
    let number = |kind: i32| i16::try_from(kind).unwrap();
    // SAFETY: zeroes are a valid `flock`.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = number(match kind {
        None => libc::F_UNLCK,
        Some(LockKind::Shared) => libc::F_RDLCK,
        Some(LockKind::Exclusive) => libc::F_WRLCK,
    });
    lock.l_start = range.start.cast_signed();
    lock.l_len = (range.end - range.start + 1).cast_signed();
    // SAFETY: the descriptor is open, `lock` lives through the call.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } < 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(match i32::from(lock.l_type) {
        libc::F_RDLCK => Some(LockKind::Shared),
        libc::F_WRLCK => Some(LockKind::Exclusive),
        _ => None,
    })
}

fn lock(owner: u64, byte: u64, kind: LockKind) -> Lock {
    Lock {
        owner,
        handle: owner,
        range: LockRange {
            start: byte,
            end: byte,
        },
        kind,
        pid: 0,
    }
}

#[test]
fn a_circle_of_owners_is_refused_across_files() {
    let mut table = LockTable::default();
    let exclusive = LockKind::Exclusive;
    for owner in 0..3 {
        let file = owner;
        assert!(table.try_lock(file, lock(owner, 0, exclusive)).is_some());
    }
    assert_eq!(table.wait(1, lock(0, 0, exclusive), "first"), Ok(()));
    assert_eq!(table.wait(2, lock(1, 0, exclusive), "second"), Ok(()));
    assert_eq!(table.wait(0, lock(2, 0, exclusive), "last"), Err("last"));
    // An owner outside the cycle may wait for them.
    assert_eq!(table.wait(0, lock(3, 0, exclusive), "other"), Ok(()));
    let granted = table.unlock(2, 2, LockRange::ALL);
    assert_eq!(granted, ["second"]);
}

#[test]
fn two_readers_who_both_want_to_write_are_a_circle() {
    let mut table = LockTable::default();
    for owner in 0..2 {
        let shared = lock(owner, 0, LockKind::Shared);
        assert!(table.try_lock(FILE, shared).is_some());
    }
    let wanted = |owner| lock(owner, 0, LockKind::Exclusive);
    assert_eq!(table.wait(FILE, wanted(0), 0), Ok(()));
    assert_eq!(table.wait(FILE, wanted(1), 1), Err(1));
    assert_eq!(table.unlock(FILE, 1, LockRange::ALL), [0]);
}

#[test]
fn a_handle_takes_only_what_was_locked_through_it() {
    let mut table: LockTable<()> = LockTable::default();
    let through = |handle, byte| Lock {
        handle,
        ..lock(7, byte, LockKind::Exclusive)
    };
    table.try_lock(FILE, through(1, 0)).unwrap();
    // The process closes the first handle, which ends its locks, and locks through another; only
    // then the first is released.
    table.unlock(FILE, 7, LockRange::ALL);
    table.try_lock(FILE, through(2, 0)).unwrap();
    table.release(FILE, 1);
    assert_eq!(table.holders(FILE, LockRange::ALL).len(), 1);
    table.release(FILE, 2);
    assert!(table.holders(FILE, LockRange::ALL).is_empty());
    assert!(table.held.is_empty());
}

#[test]
fn a_waiter_that_gave_up_is_not_granted_the_lock() {
    let mut table = LockTable::default();
    let wanted = lock(1, 0, LockKind::Exclusive);
    table.try_lock(FILE, lock(0, 0, LockKind::Shared)).unwrap();
    table.wait(FILE, wanted, "waiter").unwrap();
    assert!(table.holders(FILE, wanted.range)[1].is_waiting);
    assert_eq!(table.give_up(|waiter| *waiter == "waiter"), ["waiter"]);
    assert!(table.unlock(FILE, 0, LockRange::ALL).is_empty());
}
