//! Counts the programs that may write the journal. litefs waits for these programs before it
//! revokes writes, because they might not use POSIX locks (see `replica::foreign_writes`).

use std::time::{Duration, Instant};

use crate::Programs;

/// The mount counts a handle at most this long after litefs allowed the open.
const OPEN_TAKES: Duration = Duration::from_secs(2);
/// SQLite closes a journal, and then commits by removing it (`pager_end_transaction` in pager.c).
/// A journal that is still there after this long counts as abandoned.
const REMOVAL_TAKES: Duration = Duration::from_millis(500);

/// The programs that may write the journal of a database.
#[derive(Debug, Default)]
pub(crate) enum JournalWriters {
    #[default]
    None,
    Some {
        count: u32,
        last_opened: Instant,
    },
    /// The last one closed it at this time.
    Left(Instant),
    /// litefs is revoking writes.
    Barred,
}

/// Programs cannot open the journal for writing until this is dropped.
pub(crate) struct JournalBar<'a>(&'a Programs);

impl Drop for JournalBar<'_> {
    fn drop(&mut self) {
        *self.0.journal_writers.lock() = JournalWriters::None;
    }
}

impl Programs {
    /// Counts a program that opens the journal for writing, or removes it. Returns whether it may.
    #[must_use]
    pub fn admit_journal_writer(&self) -> bool {
        let mut writers = self.journal_writers.lock();
        let count = match *writers {
            JournalWriters::Barred => return false,
            _ if !self.status.is_writable() && self.status.published().page_count > 0 => {
                return false;
            }
            JournalWriters::None | JournalWriters::Left(_) => 1,
            JournalWriters::Some { count, .. } => count + 1,
        };
        let last_opened = Instant::now();
        *writers = JournalWriters::Some { count, last_opened };
        true
    }

    /// Counts a program that closes the journal.
    pub fn journal_writer_left(&self) {
        let mut writers = self.journal_writers.lock();
        match &mut *writers {
            JournalWriters::Some { count: 1, .. } => {
                *writers = JournalWriters::Left(Instant::now())
            }
            JournalWriters::Some { count, .. } => *count -= 1,
            JournalWriters::None | JournalWriters::Left(_) | JournalWriters::Barred => {}
        }
    }

    /// Keeps programs from opening the journal. Returns `None` if one has it open.
    pub(crate) fn bar_journal(&self, may_commit: bool) -> Option<JournalBar<'_>> {
        let mut writers = self.journal_writers.lock();
        let is_in_use = match *writers {
            JournalWriters::Left(at) => {
                may_commit && at.elapsed() < REMOVAL_TAKES && self.files.has_begun_journal()
            }
            JournalWriters::None => false,
            // A journal that was renamed or cut off stays in the count, and does not matter.
            JournalWriters::Some { last_opened, .. } => {
                last_opened.elapsed() < OPEN_TAKES || self.files.is_journal_open()
            }
            JournalWriters::Barred => true,
        };
        (!is_in_use).then(|| {
            *writers = JournalWriters::Barred;
            JournalBar(self)
        })
    }
}
