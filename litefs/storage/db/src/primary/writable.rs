//! The state of a database while programs write it.

use std::fs::File;
use std::ops::{Deref, DerefMut};

use litefs_ltx::{Checksum, Pos};

use super::forwarded::ForwardedCommit;
use super::inspected::Inspected;
use super::oversized::OversizedUndo;
use super::pending::PendingCommit;
use crate::log::WalCursor;
use crate::{Content, DbPaths};

/// The state that exists only while programs write.
#[derive(Debug, Default)]
pub(crate) struct Writable {
    content: Content,
    pub(crate) wal: WalCapture,
    pub(super) last_commit: LastCommit,
    pub(super) inspected: Inspected,
    /// Undoes the last commit, if that is oversized and was written before other nodes had it.
    pub(crate) oversized: Option<OversizedUndo>,
    /// A borrower's commit that waits for the primary's answer.
    pub(crate) forwarded: Option<ForwardedCommit>,
    /// A buffer for WAL frames. It is reused to avoid an allocation for each range.
    pub(crate) frames: Vec<u8>,
}

impl Deref for Writable {
    type Target = Content;

    fn deref(&self) -> &Content {
        &self.content
    }
}

impl DerefMut for Writable {
    fn deref_mut(&mut self) -> &mut Content {
        &mut self.content
    }
}

impl Writable {
    /// Creates the initial state, which has no pages yet. A WAL may already exist on disk.
    pub(crate) fn at_start(paths: &DbPaths) -> Writable {
        let mut state = Writable::default();
        state.wal.round_begin = super::wal_round::round_in(&paths.wal);
        state
    }

    /// Creates the state for a read-only database that becomes writable. If litefs wrote a WAL for
    /// readers, capture continues at the end of that WAL, `content.cursor`.
    pub(crate) fn after(content: Content) -> Writable {
        let mut state = Writable {
            content,
            ..Writable::default()
        };
        (state.wal.round_begin, state.wal.round_end) = (state.cursor, state.cursor);
        state
    }

    /// Notes that the WAL has no commit after the cursor.
    pub(crate) fn end_round_at_cursor(&mut self) {
        self.wal.round_end = self.cursor;
    }

    /// Returns the position before the commit in doubt, if there is one.
    pub(crate) fn in_doubt(&self) -> Option<Pos> {
        match self.last_commit {
            LastCommit::InDoubt { before } => Some(before),
            _ => None,
        }
    }

    pub(crate) fn pending(&self) -> Option<PendingCommit> {
        match self.last_commit {
            LastCommit::Pending(pending) => Some(pending),
            _ => None,
        }
    }

    /// Notes how far the last commit has come. A commit in doubt stays so.
    pub(super) fn set_last_commit(&mut self, last_commit: LastCommit) {
        if self.in_doubt().is_none() {
            self.last_commit = last_commit;
        }
    }

    /// Notes that readers see the pending commit, so that it cannot be undone any more.
    pub(super) fn settle_pending(&mut self) {
        self.set_last_commit(LastCommit::Visible);
        self.oversized = None;
    }

    /// Closes the WAL of the programs: another file may have its name now.
    pub(crate) fn forget_wal(&mut self) {
        (self.wal.file, self.wal.has_page_sums) = (None, None);
        (self.wal.index, self.wal.last_shown) = (None, None);
    }

    /// Forgets the change counter of the wal-index, which no longer counts from the cursor.
    pub(crate) fn forget_index_change(&mut self) {
        self.wal.index_change = None;
    }
}

/// The state of the WAL that programs write, as litefs saw it during the last capture.
#[derive(Debug, Default)]
pub(crate) struct WalCapture {
    pub(super) file: Option<File>,
    pub(super) index: Option<crate::programs::live_index::KeptIndex>,
    /// Where the most recently seen round of the WAL begins. A round lasts from one WAL reset to
    /// the next (see `primary::wal_round`).
    pub(super) round_begin: Option<WalCursor>,
    /// Where a round ended, if it is known that nothing follows.
    pub(super) round_end: Option<WalCursor>,
    /// The change counter of the wal-index at a cursor.
    pub(super) index_change: Option<(WalCursor, u32)>,
    /// Whether the pages of the database file carry checksums, once that was looked up.
    pub(super) has_page_sums: Option<bool>,
    /// The last state that a removed wal-index has shown, until the WAL's removal.
    pub(super) last_shown: Option<Checksum>,
    /// The thread whose sync last found a commit that the wal-index did not show.
    pub(super) last_syncer: u32,
    /// Whether a revocation has captured all frames, and is replacing the WAL and its wal-index.
    pub(crate) is_retired: bool,
}

/// How far the last commit of the log has come in the files.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum LastCommit {
    /// Readers see it.
    #[default]
    Visible,
    /// It was logged first, and its program has yet to show it in the wal-index (INV-HELD-2).
    Pending(PendingCommit),
    /// Its program rolled it back to `before`, but other nodes may have it (INV-HELD-1).
    InDoubt { before: Pos },
}
