//! The states of a database, and the two functions that change between them.
//!
//! ```text
//!            ──── become_read_only (write_access::revoke) ───▶
//! Writable                                                      ReadOnly
//!            ◀─── become_writable (write_access::grant) ──────
//! ```
//!
//! These combinations with the role of the node occur:
//!
//! | the database | on the primary | on a replica |
//! |---|---|---|
//! | `Writable` | the usual case | borrowed, or a program has not ended its transaction yet |
//! | `ReadOnly` | lent, being handed over, or its last commit is unconfirmed | the usual case |
//!
//! A transition replaces the whole value, so nothing of the old state is left. A commit that is
//! [`LastCommit::InDoubt`] becomes the unconfirmed commit of `ReadOnly`.

use std::fs::File;
use std::sync::atomic::Ordering;

use ltx::{Checksum, PageSize, Pgno, Pos};

use super::capture::stand_in::Since;
use super::log::WalCursor;
use super::page_checksums::PageChecksums;
use super::quorum_commit::inspected::Inspected;
use super::quorum_commit::oversized::OversizedUndo;
use super::quorum_commit::pending::PendingCommit;
use super::quorum_commit::unconfirmed::Unconfirmed;
use super::replica::readers::Readers;
use super::replica::wal_writer::ReplicaWal;
use super::write_access::cut_off::CutOff;
use super::write_access::loan::ForwardedCommit;
use super::{Db, DbError, Stamp};
use crate::db::replica::readers::Serving;

/// What the lock of a database guards.
#[derive(Debug)]
pub(super) struct Inner {
    pub(super) access: Access,
    pub(super) pos: Pos,
    /// `None` while there are no pages.
    pub(super) page_size: Option<PageSize>,
    pub(super) page_count: u32,
    pub(super) checksums: PageChecksums,
    /// Where `pos` is in the WAL of the programs; `None` while there is no such WAL.
    pub(super) cursor: Option<WalCursor>,
    /// The database file at the time when it alone, without a WAL, was at `pos`.
    pub(super) stamp: Option<Stamp>,
    pub(super) file: FileState,
    /// The file that has the database's name and is not a whole database, if there is one.
    pub(super) stand_in: Option<Since>,
    /// Why the files may differ from `checksums`: a capture or a write of pages did not finish.
    pub(super) trouble: Option<String>,
    /// Buffers that are kept between two ranges.
    pub(super) encoded: Vec<u8>,
    pub(super) frames: Vec<u8>,
}

/// Says which side writes the files.
#[derive(Debug)]
pub(super) enum Access {
    /// Programs write, and litefs captures their commits.
    Writable(Box<Writable>),
    /// litefs writes, and programs read.
    ReadOnly(Box<ReadOnly>),
}

/// The state that exists only while programs write.
#[derive(Debug, Default)]
pub(super) struct Writable {
    pub(super) wal: WalCapture,
    pub(super) last_commit: LastCommit,
    pub(super) inspected: Inspected,
    /// Undoes the last commit, if that is oversized and was written before other nodes had it.
    pub(super) oversized: Option<OversizedUndo>,
    /// A borrower's commit that waits for the primary's answer.
    pub(super) forwarded: Option<ForwardedCommit>,
}

/// The state that exists only while litefs writes.
#[derive(Debug, Default)]
pub(super) struct ReadOnly {
    /// Change it with [`Db::set_readers`].
    pub(super) readers: Readers,
    /// A commit that is logged, and that readers do not see yet (INV-HIDE-1).
    pub(super) unconfirmed: Option<Unconfirmed>,
    /// The position at which the files were last synced.
    pub(super) synced: Option<Pos>,
}

/// What the capture knows about the WAL of the programs.
#[derive(Debug, Default)]
pub(super) struct WalCapture {
    pub(super) file: Option<File>,
    /// The beginning of the last round that was seen (`capture::wal_round`).
    pub(super) round_begin: Option<WalCursor>,
    /// Where a round ended, if it is known that nothing follows.
    pub(super) round_end: Option<WalCursor>,
    /// The change counter of the wal-index at a cursor.
    pub(super) index_change: Option<(WalCursor, u32)>,
    /// Whether the pages of the database file carry checksums, once that was looked up.
    pub(super) has_page_sums: Option<bool>,
}

/// How far the last commit of the log has come in the files.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum LastCommit {
    /// Readers see it.
    #[default]
    Visible,
    /// It was logged first, and its program has yet to show it in the wal-index (INV-HELD-2).
    Pending(PendingCommit),
    /// Its program rolled it back to `before`, but other nodes may have it (INV-HELD-1).
    InDoubt { before: Pos },
}

/// Whether the database file is the one that was captured. Otherwise `Marker::Replaced` exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileState {
    Captured,
    /// It was captured before any SQLite used its WAL, so a program may still be copying it.
    Provisional,
    /// Another file took its place, and has not been compared.
    Replaced,
    /// The same, and it is provisional after the comparison.
    ReplacedProvisional,
}

impl FileState {
    pub(super) fn is_replaced(self) -> bool {
        matches!(self, Self::Replaced | Self::ReplacedProvisional)
    }

    pub(super) fn is_provisional(self) -> bool {
        matches!(self, Self::Provisional | Self::ReplacedProvisional)
    }

    pub(super) fn replaced(self) -> Self {
        match self.is_provisional() {
            true => Self::ReplacedProvisional,
            false => Self::Replaced,
        }
    }

    pub(super) fn provisional(self) -> Self {
        match self.is_replaced() {
            true => Self::ReplacedProvisional,
            false => Self::Provisional,
        }
    }

    pub(super) fn compared(self) -> Self {
        match self.is_provisional() {
            true => Self::Provisional,
            false => Self::Captured,
        }
    }
}

impl Db {
    /// Makes litefs the writer. Programs cannot write, and their commits are captured (INV-ROLE-1).
    pub(super) fn become_read_only(
        &self,
        inner: &mut Inner,
        readers: Readers,
        unconfirmed: Option<Unconfirmed>,
    ) {
        // Only a program without locks can have written since its writes were revoked.
        if let Err(error) = self.files.write_back() {
            inner.trouble = Some(crate::base::chain(&error));
        }
        let serving = readers.serving();
        inner.access = Access::ReadOnly(Box::new(ReadOnly {
            readers,
            unconfirmed,
            synced: None,
        }));
        (inner.cursor, inner.stamp) = (None, None);
        *self.cut_off.lock() = CutOff::None;
        if inner.unconfirmed_pos().is_some() {
            self.publish(inner, self.published().timestamp_ms);
        }
        let mut handles = self.handles.lock();
        handles.serving = serving;
        self.is_writable.store(false, Ordering::Release);
        drop(handles);
        self.files.take_over();
    }

    /// Makes the programs the writers. The files have all of the log.
    ///
    /// Returns the old state, which holds SQLite's locks. Drop it after the guard of `inner`: it
    /// closes files in the mount.
    #[must_use]
    pub(super) fn become_writable(&self, inner: &mut Inner) -> Access {
        debug_assert!(inner.unconfirmed_pos().is_none(), "INV-ROLE-6");
        inner.cursor = inner.replica_wal().map(|wal| wal.cursor());
        // A file without captured pages may be a copy that is still to be captured.
        let is_all_in_file = inner.cursor.is_none() && inner.page_count > 0;
        inner.stamp = self.files.stamp().filter(|_| is_all_in_file);
        let mut writable = Box::<Writable>::default();
        (writable.wal.round_begin, writable.wal.round_end) = (inner.cursor, inner.cursor);
        let mut handles = self.handles.lock();
        handles.serving = Readers::None.serving();
        self.is_writable.store(true, Ordering::Release);
        std::mem::replace(&mut inner.access, Access::Writable(writable))
    }
}

impl Inner {
    /// Makes the state of a database without pages.
    pub(super) fn new(access: Access) -> Inner {
        Inner {
            access,
            pos: Pos::ZERO,
            page_size: None,
            page_count: 0,
            checksums: PageChecksums::new(PageSize::DEFAULT),
            cursor: None,
            stamp: None,
            file: FileState::Captured,
            stand_in: None,
            trouble: None,
            encoded: Vec::new(),
            frames: Vec::new(),
        }
    }

    /// Moves to the position after a range, whose pages have the checksums `sums`.
    pub(super) fn advance(
        &mut self,
        pos: Pos,
        page_size: PageSize,
        page_count: u32,
        sums: &[(Pgno, Checksum)],
    ) {
        if self.page_size != Some(page_size) {
            self.checksums = PageChecksums::new(page_size);
        }
        self.checksums.truncate(page_count);
        for (pgno, sum) in sums {
            self.checksums.set(*pgno, *sum);
        }
        self.page_size = (page_count > 0).then_some(page_size);
        self.page_count = page_count;
        self.pos = pos;
    }

    /// Returns whether the pages are not those of the position.
    pub(super) fn is_damaged(&self) -> bool {
        self.page_count > 0 && self.checksums.total() != self.pos.post_apply_checksum
    }

    /// Fails if writes were revoked. A request of a program can arrive just after that.
    pub(super) fn writable(&mut self) -> Result<&mut Writable, DbError> {
        match &mut self.access {
            Access::Writable(writable) => Ok(writable),
            Access::ReadOnly(_) => Err(DbError::WritesRevoked),
        }
    }

    pub(super) fn as_writable(&self) -> Option<&Writable> {
        match &self.access {
            Access::Writable(writable) => Some(writable),
            Access::ReadOnly(_) => None,
        }
    }

    /// # Panics
    /// If programs write. The caller has checked that under the same guard.
    pub(super) fn read_only(&mut self) -> &mut ReadOnly {
        match &mut self.access {
            Access::ReadOnly(read_only) => read_only,
            Access::Writable(_) => panic!(
                "INV-ROLE-1: litefs writes at {} while programs do",
                self.pos
            ),
        }
    }

    pub(super) fn as_read_only(&self) -> Option<&ReadOnly> {
        match &self.access {
            Access::ReadOnly(read_only) => Some(read_only),
            Access::Writable(_) => None,
        }
    }

    /// Returns the position before the commit in doubt, if there is one.
    pub(super) fn in_doubt(&self) -> Option<Pos> {
        match self.as_writable()?.last_commit {
            LastCommit::InDoubt { before } => Some(before),
            _ => None,
        }
    }

    pub(super) fn pending(&self) -> Option<PendingCommit> {
        match self.as_writable()?.last_commit {
            LastCommit::Pending(pending) => Some(pending),
            _ => None,
        }
    }

    /// Notes how far the last commit has come. A commit in doubt stays so.
    pub(super) fn set_last_commit(&mut self, last_commit: LastCommit) {
        if self.in_doubt().is_none()
            && let Ok(writable) = self.writable()
        {
            writable.last_commit = last_commit;
        }
    }

    /// Notes that readers see the pending commit, so that it cannot be undone any more.
    pub(super) fn settle_pending(&mut self) {
        self.set_last_commit(LastCommit::Visible);
        if let Ok(writable) = self.writable() {
            writable.oversized = None;
        }
    }

    pub(super) fn forwarded(&self) -> Option<&ForwardedCommit> {
        self.as_writable()?.forwarded.as_ref()
    }

    /// Closes the WAL of the programs: another file may have its name now.
    pub(super) fn forget_wal(&mut self) {
        if let Ok(Writable { wal, .. }) = self.writable() {
            (wal.file, wal.has_page_sums) = (None, None);
        }
    }

    /// Forgets the change counter of the wal-index, which no longer counts from the cursor.
    pub(super) fn forget_index_change(&mut self) {
        if let Ok(writable) = self.writable() {
            writable.wal.index_change = None;
        }
    }

    /// Returns the position after the unconfirmed commit, if there is one.
    pub(super) fn unconfirmed_pos(&self) -> Option<Pos> {
        Some(self.as_read_only()?.unconfirmed.as_ref()?.end)
    }

    pub(super) fn take_unconfirmed(&mut self) -> Option<Unconfirmed> {
        self.as_read_only()?;
        self.read_only().unconfirmed.take()
    }

    /// Returns the WAL that litefs writes for readers, if there is one.
    pub(super) fn replica_wal(&mut self) -> Option<&mut ReplicaWal> {
        self.as_read_only()?;
        match &mut self.read_only().readers {
            Readers::Wal(wal) => Some(wal),
            _ => None,
        }
    }

    /// Returns whether litefs serves the pages of this database to readers.
    pub(super) fn has_readers(&self) -> bool {
        self.as_read_only()
            .is_some_and(|read_only| read_only.readers.serving() == Serving::Pages)
    }
}
