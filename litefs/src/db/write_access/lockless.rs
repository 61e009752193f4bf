//! Keeps a replica's database safe from programs that take no POSIX locks.
//!
//! litefs revokes writes by taking SQLite's locks (`revoke`). Programs with `nolock=1` or
//! `unix-dotfile` do not see those locks. Four other measures apply to them:
//!
//! | the program | litefs |
//! |---|---|
//! | has a journal open | waits for the transaction, and lets no new journal be opened meanwhile |
//! | writes through the daemon | refuses the write |
//! | writes by passthrough, and syncs | refuses the sync, so that the commit fails |
//! | writes by passthrough, and does not sync | keeps a copy, and fetches the pages again |
//!
//! INV-FENCE-2: a database file that a program wrote on a replica is compared before litefs
//! overwrites it or opens it for writes.

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ltx::{Pgno, page_checksum};
use sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use crate::base::files::read_full;
use crate::db::files::markers::Marker;
use crate::db::replica::readers::Readers;
use crate::db::replica::rollback_mode::Cause;
use crate::db::replica::wal_writer::ReplicaWal;
use crate::db::{Db, DbError, Inner, Stamp};

/// The mount counts a handle at most this long after litefs allowed the open.
const OPEN_TAKES: Duration = Duration::from_secs(2);
/// SQLite closes a journal, and then commits by removing it (`pager_end_transaction` in pager.c).
/// A journal that is still there after this long counts as abandoned.
const REMOVAL_TAKES: Duration = Duration::from_millis(500);
/// A session thread waits this long for a database whose lock holder may need the mount.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);

/// The programs that may write the journal of a database.
#[derive(Debug, Default)]
pub(in crate::db) enum JournalWriters {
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
pub(in crate::db) struct JournalBar<'a>(&'a Db);

impl Drop for JournalBar<'_> {
    fn drop(&mut self) {
        *self.0.journal_writers.lock() = JournalWriters::None;
    }
}

/// Identifies the state in which litefs left a replica's database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) struct Seal {
    stamp: Stamp,
    /// Each commit in a rollback mode changes a counter in here, also within one tick of the clock.
    header: [u8; DB_HEADER_LEN],
}

impl Seal {
    pub(in crate::db) fn header(&self) -> Option<DbHeader> {
        DbHeader::parse(&self.header)
    }

    pub(in crate::db) fn of(main: &File) -> io::Result<Seal> {
        let mut header = [0; DB_HEADER_LEN];
        read_full(main, &mut header, 0)?;
        let stamp = Stamp::of_descriptor(main)?;
        Ok(Seal { stamp, header })
    }
}

impl Db {
    /// Counts a program that opens the journal for writing, or removes it. Returns whether it may.
    #[must_use]
    pub fn admit_journal_writer(&self) -> bool {
        let mut writers = self.journal_writers.lock();
        let count = match *writers {
            JournalWriters::Barred => return false,
            _ if !self.is_writable() && self.published().page_count > 0 => return false,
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
    pub(in crate::db) fn bar_journal(&self) -> Option<JournalBar<'_>> {
        let may_commit = !self.is_in_doubt();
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

    /// Returns whether a program has written this replica's database file.
    #[must_use]
    pub fn was_written_by_program(&self) -> bool {
        self.inner.try_lock_for(LOCK_PATIENCE).is_none_or(|inner| {
            inner.is_damaged()
                || inner
                    .as_read_only()
                    .is_some_and(|state| !state.readers.is_sealed())
        })
    }

    /// Compares all pages if a program has written this replica's database file. If pages differ,
    /// the node keeps a copy of the file and asks its primary for them.
    ///
    /// # Errors
    /// The disk fails.
    pub fn check_for_foreign_writes(&self) -> Result<(), DbError> {
        let mut inner = self.lock();
        if inner
            .as_read_only()
            .is_none_or(|state| state.readers.is_sealed())
        {
            return Ok(());
        }
        self.switch_to_wal(&mut inner, Cause::ForeignWrite)?;
        let mut readers = std::mem::take(&mut inner.read_only().readers);
        let compared = match &mut readers {
            Readers::Wal(wal) => self.compare_unsealed(&mut inner, wal),
            _ => Ok(()),
        };
        inner.read_only().readers = readers;
        compared
    }

    fn compare_unsealed(&self, inner: &mut Inner, wal: &mut ReplicaWal) -> Result<(), DbError> {
        let found = File::open(&self.paths.main).and_then(|main| Seal::of(&main));
        let found = found.map_err(DbError::io("read", &self.paths.main))?;
        let lock_pgno = inner.page_size.map(|size| size.lock_pgno());
        let all = (1..=inner.page_count).filter_map(Pgno::new);
        let all = all.filter(|pgno| Some(*pgno) != lock_pgno).collect();
        let mut actual = inner.checksums.clone();
        wal.read_seen(&self.paths, &all, |pgno, page| {
            actual.set(pgno, page_checksum(pgno, page));
        })?;
        let differs = actual.total() != inner.checksums.total();
        if differs || found.header != wal.seal().header {
            tracing::error!(
                db = %self.name,
                "a program without POSIX locks wrote this database on a replica: its changes are \
                 kept in a copy and undone here; run such a program on the primary only"
            );
            self.has_lockless_writer.store(true, Ordering::Release);
            self.files.keep_copy_of_files()?;
        }
        if differs {
            self.files.mark(Marker::Healing)?; // the next start compares all pages
            inner.checksums = actual;
            self.node.role.has_new_damage.store(true, Ordering::Release);
        }
        wal.reseal(&self.paths, found)
    }
}
