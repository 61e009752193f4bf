//! The state of a database's pages and files that litefs tracks in memory, whether the database is
//! writable or read-only.

use std::time::Instant;

use litefs_ltx::{Checksum, PageSize, Pgno, Pos};

use crate::log::WalCursor;
use crate::{Busy, DbError, DbFiles, PageChecksums, Stamp};

/// The state that a database keeps when it switches between writable and read-only.
#[derive(Debug, Default)]
pub(crate) struct Content {
    pub(crate) pos: Pos,
    /// `None` while there are no pages.
    pub(crate) page_size: Option<PageSize>,
    pub(crate) page_count: u32,
    pub(crate) checksums: PageChecksums,
    /// Where `pos` is in the WAL of the programs; `None` while there is no such WAL.
    pub(crate) cursor: Option<WalCursor>,
    /// The database file at the time when it alone, without a WAL, was at `pos`.
    pub(crate) stamp: Option<Stamp>,
    pub(crate) file: FileState,
    /// The file that has the database's name and is not a whole database, if there is one.
    pub(crate) stand_in: Option<Since>,
    /// Why the files may differ from `checksums`: a capture or a write of pages did not finish.
    pub(crate) trouble: Option<String>,
    pub(crate) lifecycle: Lifecycle,
    /// A buffer for encoding a range as LTX. It is reused to avoid an allocation for each range.
    pub(crate) encoded: Vec<u8>,
}

/// Whether litefs may still write pages. Granting or revoking writes does not change this state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Lifecycle {
    #[default]
    Open,
    /// The node is about to unmount (INV-CLOSE-1). This state is final.
    Closed,
}

impl Content {
    /// Moves to the position after a range, whose pages have the checksums `sums`.
    pub(crate) fn advance(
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
    pub(crate) fn is_damaged(&self) -> bool {
        self.page_count > 0 && self.checksums.total() != self.pos.post_apply_checksum
    }

    /// Notes that this node has no pages of the database. The primary will send them.
    pub(crate) fn forget_pages(&mut self) {
        (self.stand_in, self.page_count, self.page_size) = (None, 0, None);
        self.checksums = PageChecksums::new(PageSize::DEFAULT);
        self.pos.post_apply_checksum = self.checksums.total();
    }

    /// Notes when a stand-in was first seen.
    pub(crate) fn note_stand_in(&mut self, what: StandIn) -> Since {
        let known = self.stand_in.filter(|since| since.what == what);
        *self.stand_in.insert(known.unwrap_or(Since {
            what,
            at: Instant::now(),
            is_told: false,
        }))
    }
}

/// Whether the database file is the one that was captured. Otherwise `Marker::Replaced` exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum FileState {
    #[default]
    Captured,
    /// It was captured before any SQLite used its WAL, so a program may still be copying it.
    Provisional,
    /// Another file took its place, and has not been compared.
    Replaced,
    /// The same, and it is provisional after the comparison.
    ReplacedProvisional,
}

impl FileState {
    pub(crate) fn is_replaced(self) -> bool {
        matches!(self, Self::Replaced | Self::ReplacedProvisional)
    }

    pub(crate) fn is_provisional(self) -> bool {
        matches!(self, Self::Provisional | Self::ReplacedProvisional)
    }

    pub(crate) fn replaced(self) -> Self {
        match self.is_provisional() {
            true => Self::ReplacedProvisional,
            false => Self::Replaced,
        }
    }

    pub(crate) fn provisional(self) -> Self {
        match self.is_replaced() {
            true => Self::ReplacedProvisional,
            false => Self::Provisional,
        }
    }

    pub(crate) fn compared(self) -> Self {
        match self.is_provisional() {
            true => Self::Provisional,
            false => Self::Captured,
        }
    }
}

/// A file that has the name of a database and is not a whole database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandIn {
    /// A program has it open with `O_WRONLY`.
    Copying,
    Empty,
    /// Fewer pages than its header says.
    Part,
    /// SQLite cannot read it: it is encrypted, compressed, or a placeholder.
    Foreign,
}

/// A stand-in, and the time when it was first seen.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Since {
    pub(crate) what: StandIn,
    pub(crate) at: Instant,
    pub(crate) is_told: bool,
}

impl DbFiles {
    /// Returns an error if the database has been closed.
    pub(crate) fn check_is_open(&self, inner: &Content) -> Result<(), DbError> {
        match inner.lifecycle {
            Lifecycle::Open => Ok(()),
            Lifecycle::Closed => Err(self.busy(Busy::Stopping)),
        }
    }

    /// Fails if a write of pages was interrupted, so that the file has half of a transaction.
    pub(crate) fn check_is_finished(&self, inner: &Content) -> Result<(), DbError> {
        match &inner.trouble {
            Some(why) => Err(DbError::BehindLog {
                why: why.clone(),
                path: self.paths.main.clone(),
            }),
            None => Ok(()),
        }
    }
}
