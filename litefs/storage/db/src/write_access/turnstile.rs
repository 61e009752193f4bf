//! Takes the lock WRITE from a program that begins one transaction right after the other.
//!
//! The kernel only wakes a waiter at an unlock, and such a program has the lock again by then. But
//! each transaction begins as a reader. It takes the greatest read mark that is not past the WAL's
//! end, and retries while that mark is locked (`walTryBeginRead` in wal.c).
//!
//! So litefs locks one mark, and sets it just past the end. Readers ignore it until the next
//! commit, and then wait for it. litefs shares the other marks, so that no reader can raise one.
//! It holds CKPT, because a checkpoint would stop at its mark, within a transaction.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use litefs_sqlite_format::locks::{OfdLocks, shm};
use litefs_sqlite_format::wal_index::{Shm as _, WalIndex};

use crate::NodeContext;
use crate::files::locks::seize;
use crate::programs::live_index::read_header;
use crate::replica::shm::MappedShm;

/// Returns whether litefs has WRITE by `until`. It may have DMS and CKPT afterwards in any case.
pub(super) fn seize_fairly(
    file: &File,
    node: &Arc<NodeContext>,
    until: Instant,
) -> io::Result<bool> {
    let locks = OfdLocks::new(file.as_fd());
    if locks.try_write(shm::WRITE)? {
        return Ok(true);
    }
    let closed = close(file, node);
    let is_ours = seize(&locks, shm::WRITE, until);
    let reopened = closed.map(|closed| {
        if let Some((mut index, slot, old_mark)) = closed {
            index.set_read_mark(slot, old_mark);
        }
    });
    (shm::READ[1..].iter()).try_for_each(|range| locks.unlock(*range))?;
    reopened.and(is_ours)
}

/// Returns the mark that it has set, and its former value. Without one, a wait may still succeed.
fn close(
    file: &File,
    node: &Arc<NodeContext>,
) -> io::Result<Option<(WalIndex<MappedShm>, usize, u32)>> {
    let locks = OfdLocks::new(file.as_fd());
    // DMS keeps the file from being emptied. Without a header, a program may be rebuilding it.
    if !locks.try_read(shm::DMS)? || read_header(file).is_none() || !locks.try_write(shm::CKPT)? {
        return Ok(None);
    }
    let mut mapped = MappedShm::new(file.try_clone()?, node.clone());
    mapped.ensure_len(1)?;
    let (mut index, mut ours) = (WalIndex::new(mapped), None);
    for slot in (1..shm::READ.len()).rev() {
        if ours.is_none() && locks.try_write(shm::READ[slot])? {
            ours = Some(slot);
        } else if !locks.try_read(shm::READ[slot])? {
            return give_up(&locks);
        }
    }
    let (Some(slot), Ok(header)) = (ours, index.header()) else {
        return give_up(&locks);
    };
    // A writer that has read without the WAL needs a mark before it can commit (`walRestartLog`).
    let is_usable = |other: usize| other != slot && index.read_mark(other) <= header.mx_frame;
    if !(1..shm::READ.len()).any(is_usable) {
        return give_up(&locks);
    }
    let old_mark = index.read_mark(slot);
    index.set_read_mark(slot, header.mx_frame + 1);
    Ok(Some((index, slot, old_mark)))
}

fn give_up<T>(locks: &OfdLocks<'_>) -> io::Result<Option<T>> {
    (shm::READ[1..].iter()).try_for_each(|range| locks.unlock(*range))?;
    Ok(None)
}
