//! The state of a database while litefs writes it.

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use litefs_ltx::{Pgno, Pos};
use parking_lot::Mutex;

use super::hidden::Hidden;
use super::old_file::OldFile;
use super::readers::{Handles, Readers, Serving};
use super::wal_writer::ReplicaWal;
use crate::Content;

/// The state that exists only while litefs writes.
#[derive(Debug, Default)]
pub(crate) struct ReadOnly {
    pub(crate) content: Content,
    /// How litefs serves readers. Change this field through `Replica::set_readers`.
    pub(crate) readers: Readers,
    /// A commit that is logged, and that readers do not see yet (INV-HIDE-1).
    pub(crate) hidden: Option<Hidden>,
    /// The ranges of a gated database that are logged, and that readers do not see yet.
    pub(crate) queue: super::queue::Queue,
    /// The position at which the files were last synced.
    pub(crate) synced: Option<Pos>,
}

impl Deref for ReadOnly {
    type Target = Content;

    fn deref(&self) -> &Content {
        &self.content
    }
}

impl DerefMut for ReadOnly {
    fn deref_mut(&mut self) -> &mut Content {
        &mut self.content
    }
}

impl ReadOnly {
    /// Returns the position after the hidden commit, if there is one.
    pub(crate) fn hidden_pos(&self) -> Option<Pos> {
        Some(self.hidden.as_ref()?.end)
    }

    /// Returns the WAL that litefs writes for readers, if there is one.
    pub(crate) fn replica_wal(&mut self) -> Option<&mut ReplicaWal> {
        match &mut self.readers {
            Readers::Wal(wal) => Some(wal),
            _ => None,
        }
    }

    /// Returns the number of the frame that holds page `pgno` in the WAL that litefs writes for
    /// readers.
    pub(crate) fn frame_of(&self, pgno: Pgno) -> Option<u32> {
        match &self.readers {
            Readers::Wal(wal) => wal.frame_of(pgno),
            _ => None,
        }
    }

    /// Returns whether litefs serves the pages of this database to readers.
    pub(crate) fn has_readers(&self) -> bool {
        self.readers.serving() == Serving::Pages
    }

    /// Returns whether litefs has written pages since it last synced the files.
    pub(crate) fn is_unsynced(&self) -> bool {
        self.page_count > 0 && self.synced != Some(self.pos)
    }
}

/// State about readers that is accessible without the database's lock. This state is kept when the
/// database switches between writable and read-only.
#[derive(Debug, Default)]
pub(crate) struct ReaderState {
    pub(crate) handles: Mutex<Handles>,
    pub(crate) old_file: Mutex<Option<OldFile>>,
    /// Whether the marker file `Marker::HidesLast` exists on disk.
    pub(crate) is_hiding_noted: AtomicBool,
    /// A program without POSIX locks has written the database while it was read-only.
    pub(crate) has_lockless_writer: AtomicBool,
    /// The commit that was hidden when the database was opened.
    pub(crate) hidden_at_start: OnceLock<(Instant, Pos)>,
    /// The position of files that a start could not restore. No reader may see them.
    pub(crate) unrestored_at_start: OnceLock<(Instant, Pos)>,
}

impl ReaderState {
    pub(crate) fn has_lockless_writer(&self) -> bool {
        self.has_lockless_writer.load(Ordering::Acquire)
    }
}
