//! POSIX record locks, without I/O: the locked bytes of each file, their owners, and the waiters.
//!
//! The kernel names the owner: a process (its descriptors) for `F_SETLK`, an open file description
//! for `F_OFD_SETLK`. Invariants:
//! - The locks of one owner on a file do not overlap, even if they came through different handles.
//!   A new one replaces the locks that it covers, and merges with its neighbours of the same kind.
//! - Exclusive locks overlap no lock of another owner.
//! - A request waits only while it cannot be granted. A new request may overtake waiting ones, as
//!   in the kernel.
//! - A wait that would close a cycle of owners that wait for each other is refused. (The kernel
//!   does so for processes only.)

use std::collections::HashMap;

use crate::volume::{LockHolder, LockKind, LockRange};

/// A lock that is held or wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lock {
    pub(crate) owner: u64,
    /// The handle of the owner's last lock. Its release ends the locks that the kernel leaves.
    pub(crate) handle: u64,
    pub(crate) range: LockRange,
    pub(crate) kind: LockKind,
    pub(crate) pid: u32,
}

/// The locks of all files of a mount. The caller uses `W` to answer a waiter. Methods that change
/// the table return the waiters that were just granted a lock.
#[derive(Debug)]
pub(crate) struct LockTable<W> {
    /// By inode. A file whose locks are all gone keeps its place until a handle of it is released.
    held: HashMap<u64, Vec<Lock>>,
    /// In the order in which they came.
    waiting: Vec<Waiting<W>>,
}

#[derive(Debug)]
struct Waiting<W> {
    file: u64,
    lock: Lock,
    waiter: W,
}

impl<W> LockTable<W> {
    /// Returns the lowest lock that stands in the way of another.
    pub(crate) fn conflict(&self, file: u64, wanted: &Lock) -> Option<&Lock> {
        self.conflicts(file, wanted)
            .min_by_key(|held| held.range.start)
    }

    /// Grants a lock, or returns nothing if there is a conflict.
    pub(crate) fn try_lock(&mut self, file: u64, lock: Lock) -> Option<Vec<W>> {
        if self.conflicts(file, &lock).next().is_some() {
            return None;
        }
        put(self.held.entry(file).or_default(), lock);
        // It may have taken the place of a stronger one.
        Some(self.grant_waiting(file))
    }

    /// Queues a request that `try_lock` has just refused; gives the waiter back if the wait would
    /// never end.
    pub(crate) fn wait(&mut self, file: u64, lock: Lock, waiter: W) -> Result<(), W> {
        if self.closes_circle(file, &lock) {
            return Err(waiter);
        }
        self.waiting.push(Waiting { file, lock, waiter });
        Ok(())
    }

    /// Ends what an owner has locked within a range.
    pub(crate) fn unlock(&mut self, file: u64, owner: u64, range: LockRange) -> Vec<W> {
        let Some(held) = self.held.get_mut(&file) else {
            return Vec::new();
        };
        carve(held, owner, range);
        self.grant_waiting(file)
    }

    /// Ends the locks of the owners that locked last through a handle that is gone.
    pub(crate) fn release(&mut self, file: u64, handle: u64) -> Vec<W> {
        let Some(held) = self.held.get_mut(&file) else {
            return Vec::new();
        };
        held.retain(|lock| lock.handle != handle);
        let granted = self.grant_waiting(file);
        if self.held.get(&file).is_some_and(Vec::is_empty) {
            self.held.remove(&file);
        }
        granted
    }

    /// Removes a waiter from the queue if `ends` returns true for it. Returns the removed waiters.
    pub(crate) fn give_up(&mut self, ends: impl Fn(&W) -> bool) -> Vec<W> {
        self.waiting
            .extract_if(.., |waiting| ends(&waiting.waiter))
            .map(|waiting| waiting.waiter)
            .collect()
    }

    /// Returns the holders and waiters of all locks that overlap a range.
    pub(crate) fn holders(&self, file: u64, range: LockRange) -> Vec<LockHolder> {
        let held = self.held.get(&file).into_iter().flatten();
        let wanted = self.waiting.iter().filter(|waiting| waiting.file == file);
        held.map(|lock| (lock, false))
            .chain(wanted.map(|waiting| (&waiting.lock, true)))
            .filter(|(lock, _)| lock.range.overlaps(range))
            .map(|(lock, is_waiting)| LockHolder {
                range: lock.range,
                kind: lock.kind,
                owner: lock.owner,
                pid: lock.pid,
                is_waiting,
            })
            .collect()
    }

    fn conflicts(&self, file: u64, wanted: &Lock) -> impl Iterator<Item = &Lock> {
        let held = self.held.get(&file).into_iter().flatten();
        held.filter(move |held| {
            held.owner != wanted.owner
                && held.range.overlaps(wanted.range)
                && (held.kind == LockKind::Exclusive || wanted.kind == LockKind::Exclusive)
        })
    }

    fn grant_waiting(&mut self, file: u64) -> Vec<W> {
        let (mut granted, mut at) = (Vec::new(), 0);
        while at < self.waiting.len() {
            let Waiting { file: of, lock, .. } = self.waiting[at];
            if of != file || self.conflicts(file, &lock).next().is_some() {
                at += 1;
                continue;
            }
            granted.push(self.waiting.remove(at).waiter);
            put(self.held.entry(file).or_default(), lock);
            // The lock may have replaced a stronger one that blocked an earlier waiter.
            at = 0;
        }
        granted
    }

    /// Returns whether the owners that block a lock wait for its owner, directly or indirectly.
    fn closes_circle(&self, file: u64, wanted: &Lock) -> bool {
        let mut seen = Vec::new();
        let mut next: Vec<u64> = self
            .conflicts(file, wanted)
            .map(|held| held.owner)
            .collect();
        while let Some(owner) = next.pop() {
            if owner == wanted.owner {
                return true;
            }
            if seen.contains(&owner) {
                continue;
            }
            seen.push(owner);
            for waiting in self.waiting.iter().filter(|w| w.lock.owner == owner) {
                next.extend(
                    self.conflicts(waiting.file, &waiting.lock)
                        .map(|held| held.owner),
                );
            }
        }
        false
    }
}

impl<W> Default for LockTable<W> {
    fn default() -> Self {
        LockTable {
            held: HashMap::new(),
            waiting: Vec::new(),
        }
    }
}

/// Adds a lock that conflicts with none.
fn put(held: &mut Vec<Lock>, mut lock: Lock) {
    carve(held, lock.owner, lock.range);
    held.retain_mut(|other| {
        if other.owner != lock.owner {
            return true;
        }
        other.handle = lock.handle;
        let is_one = other.kind == lock.kind && other.range.touches(lock.range);
        if is_one {
            lock.range.start = lock.range.start.min(other.range.start);
            lock.range.end = lock.range.end.max(other.range.end);
        }
        !is_one
    });
    held.push(lock);
}

/// Cuts a range out of the locks of an owner.
fn carve(held: &mut Vec<Lock>, owner: u64, cut: LockRange) {
    let mut at = 0;
    while at < held.len() {
        let lock = held[at];
        if lock.owner != owner || !lock.range.overlaps(cut) {
            at += 1;
            continue;
        }
        let before = (lock.range.start < cut.start).then(|| LockRange {
            start: lock.range.start,
            end: cut.start - 1,
        });
        let after = (lock.range.end > cut.end).then(|| LockRange {
            start: cut.end + 1,
            end: lock.range.end,
        });
        match before.or(after) {
            Some(range) => held[at].range = range,
            None => {
                held.swap_remove(at);
                continue;
            }
        }
        if let (Some(_), Some(range)) = (before, after) {
            held.push(Lock { range, ..lock });
        }
        at += 1;
    }
}

#[cfg(test)]
mod tests;
