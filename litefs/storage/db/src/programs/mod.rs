//! The state of the programs that use a database. FUSE request handlers update this state without
//! taking the database's lock.
//!
//! | module | job |
//! |---|---|
//! | `live_index` | reads their wal-index, which says which frames are committed |
//! | `journal_writers` | counts those that may write the journal |
//! | `quiet_mark` | lets those with the library commit unheard |
//! | `removed_wal` | notices those that write a WAL without a name |
//! | `syncs` | remembers what their syncs have shown of their transactions |
//! | `wal_writes` | remembers where they have written in the WAL |

pub(super) mod journal_writers;
pub(super) mod live_index;
mod quiet_mark;
pub(super) mod removed_wal;
pub(super) mod syncs;
pub(super) mod wal_writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use self::journal_writers::JournalWriters;
pub use self::quiet_mark::QuietMark;
use self::removed_wal::Removed;
use self::syncs::Syncs;
use self::wal_writes::WalWrites;
use crate::{DbFiles, Marker, Status};

/// The programs that use one database.
#[derive(Debug)]
pub struct Programs {
    files: DbFiles,
    status: Arc<Status>,
    /// Whether those with the library may commit unheard.
    pub quiet: QuietMark,
    index_users: AtomicU32,
    /// Changes whenever the name of the wal-index may have got another file.
    index_no: AtomicU64,
    pub(super) wal_users: AtomicU32,
    /// The wal-index that programs use could not be opened in the mount.
    pub(super) is_index_unreadable: AtomicBool,
    /// A program may change the database file without updating SQLite's change counter (see
    /// `primary::uncounted`).
    pub(super) has_uncounted_writer: AtomicBool,
    /// A connection may be open that was so while litefs wrote the file on a replica.
    are_outrun: AtomicBool,
    /// How many requests of programs are about to replace or empty the files (INV-FILE-3).
    pub(super) replacing_count: AtomicU32,
    /// [`Marker::Traced`] exists. SQLite's write lock guards it.
    pub(super) is_traced: AtomicBool,
    /// The writes of the journal that was opened last come to litefs, and so do its commits.
    pub(super) is_journal_served: AtomicBool,
    /// Lock order: after the database's lock. The journal's header is read under it.
    pub(super) syncs: Mutex<Syncs>,
    /// Lock order: take this lock before the locks in `Status`. Never hold it together with the
    /// database's lock.
    journal_writers: Mutex<JournalWriters>,
    /// The WAL whose name was removed last.
    pub(super) removed: Mutex<Option<Removed>>,
    /// Lock order: after the database's lock. The WAL and the wal-index are read under it.
    pub(super) wal_writes: Mutex<WalWrites>,
}

impl Programs {
    pub(super) fn new(files: &DbFiles, status: Arc<Status>) -> Programs {
        Programs {
            files: files.clone(),
            status,
            quiet: QuietMark::new(files),
            index_users: AtomicU32::new(0),
            index_no: AtomicU64::new(0),
            wal_users: AtomicU32::new(0),
            is_index_unreadable: AtomicBool::new(false),
            has_uncounted_writer: AtomicBool::new(false),
            are_outrun: AtomicBool::new(false),
            replacing_count: AtomicU32::new(0),
            is_traced: files.is_marked(Marker::Traced).into(),
            is_journal_served: AtomicBool::new(false),
            syncs: Mutex::default(),
            journal_writers: Mutex::default(),
            removed: Mutex::default(),
            wal_writes: Mutex::default(),
        }
    }

    /// Returns whether a connection may be open that was so while litefs wrote the file. Without
    /// locks, its transaction may have lasted since then, with outdated pages in its cache.
    #[must_use]
    pub fn are_outrun(&self) -> bool {
        self.are_outrun.load(Ordering::Acquire)
    }

    /// Notes that litefs has written the file, or that all connections have been closed since.
    pub fn set_outrun(&self, are_outrun: bool) {
        self.are_outrun.store(are_outrun, Ordering::Release);
    }

    /// Counts a program that opens the WAL for writing, as each connection of SQLite does.
    pub fn wal_opened(&self) {
        self.wal_users.fetch_add(1, Ordering::AcqRel);
    }

    /// Counts such a program that closes the WAL.
    pub fn wal_closed(&self) {
        let _ = self
            .wal_users
            .try_update(Ordering::AcqRel, Ordering::Acquire, |n| n.checked_sub(1));
    }

    /// Notes a write to the WAL that ends at `end`, before litefs serves it (INV-HELD-4).
    pub fn note_wal_write(&self, end: u64) {
        self.wal_writes.lock().note(end);
    }

    pub(super) fn is_wal_open(&self) -> bool {
        self.wal_users.load(std::sync::atomic::Ordering::Acquire) > 0
    }

    /// Notes that a program may change the database file and leave its change counter alone.
    pub fn expect_uncounted_writes(&self) {
        self.has_uncounted_writer.store(true, Ordering::Release);
    }
}
