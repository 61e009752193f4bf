//! One database of a node. A primary captures its commits, and a replica applies them.
//!
//! ```text
//! primary:  WAL ─(hook or inotify)─▶ capture::wal ─────┐
//!           journal ─(commit point)─▶ capture::journal ┼─▶ capture::commit ─▶ log ─▶ published
//!           any other write ─▶ capture::full_scan ─────┘
//! replica:  stream ─▶ replica::apply ─▶ log ─▶ a WAL for readers, or the file itself
//! ```
//!
//! | module | job |
//! |---|---|
//! | `capture` | turns commits into ranges of the log; start here for what happens at COMMIT |
//! | `quorum_commit` | commits that wait for a majority |
//! | `log`, `page_checksums` | the history of ranges (the crate `txlog`), and the checksum of each page |
//! | `replica` | applies ranges, and serves readers |
//! | `packed` | ranges in few bytes, for far replicas |
//! | `snapshot` | copies pages to a node that the log cannot bring up to date |
//! | `state`, `write_access` | writable or read-only, the changes between them, and loans |
//! | `recovery` | makes files and log agree at a start |
//! | `damage` | finds and heals pages that the disk has changed |
//! | `diverged` | saves transactions that the new primary lacks |
//! | `files` | paths, markers, and reads of the files |
//! | `drop`, `history`, `upkeep` | dropping a database; resetting, syncing and compacting its log |
//! | `retention` | the readers of the log, and the records that it keeps for them |
//! | `context`, `activity` | the state that a node's databases share; counters and events |
//! | `range`, `error`, `steps` | shared types, errors, and labels of disk writes |
//!
//! Invariants:
//!
//! - INV-DB-1: `pos`, page checksums and log end agree whenever the lock of `Inner` is free.
//! - INV-DB-2: a frame of the WAL is in the log before the WAL can be reset, truncated or removed.
//! - INV-DB-3: after a power cut, files that are newer than the log win over it, and files that are
//!   older are healed from it.
//! - INV-DB-4: on a replica only litefs writes the WAL and the wal-index: while it serves a WAL, it
//!   holds WRITE and keeps the index valid.
//! - INV-DB-5: on a replica a range is in the log before any page of it is in the database.
//! - INV-DB-6: an older state of the file is never captured as a newer one (`capture::wal_round`).
//!
//! This code is synchronous. One lock, `Db::inner`, guards the state of a database. INV-ROLE-2
//! (`write_access::revoke`) says when a thread may use the mount under it.
//! docs/internals/concurrency.md lists all locks.

mod activity;
pub(crate) mod capture;
mod context;
pub mod damage;
pub mod diverged;
mod drop;
mod error;
pub mod files;
mod history;
pub mod packed;
pub mod page_checksums;
mod quorum_commit;
pub mod range;
mod recovery;
mod replica;
mod retention;
mod snapshot;
pub mod write_access;

mod state;
pub mod steps;
mod upkeep;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock};

use files::DbFiles;
use files::markers::Marker;
use files::stamp::Stamp;
use replica::readers::Handles;
use state::{Access, Inner, Writable};
use write_access::cut_off::{CutOff, Removed};
use write_access::lockless::JournalWriters;

pub use activity::{Activity, OnPosition};
pub use capture::full_scan::Scanned;
pub use context::{
    CommitGate, Hooks, MountState, NodeContext, NodeDirs, NodeRole, OnDiverged, Repairs,
};
pub use drop::Ended;
pub use error::{Busy, DbError};
pub use files::paths::DbPaths;
pub(crate) use files::stamp::COARSE_TICK;
pub(crate) use quorum_commit::pending::is_same_file;
pub(crate) use replica::apply::from_log as record_from_log;
pub use snapshot::{IncomingSnapshot, OutgoingSnapshot};
pub use txlog as log;
pub use upkeep::{Attention, LogLimit};
pub use write_access::loan::Loans;

use crate::base::DbName;
use log::Log;
use ltx::{PageSize, Pos};
use page_checksums::PageChecksums;

/// One database. docs/internals/concurrency.md has the order of its locks.
pub struct Db {
    name: DbName,
    paths: Arc<DbPaths>,
    node: Arc<NodeContext>,
    files: DbFiles,
    log: Log,
    /// Shared while writes are being revoked, exclusive while a cut-off begins. Before `inner`.
    revoking: RwLock<()>,
    /// The state. Before all locks below, and before those of the log.
    inner: Mutex<Inner>,

    // Copies for threads that must not wait for `inner`. They change under `inner`.
    /// The state is [`Access::Writable`].
    is_writable: AtomicBool,
    /// The node is about to unmount. This applies to either state, and is never cleared.
    is_closed: AtomicBool,
    /// [`Marker::HidesLast`] exists.
    is_hiding_noted: AtomicBool,
    /// [`Marker::Traced`] exists. SQLite's write lock guards it.
    is_traced: AtomicBool,
    /// An [`Attention`].
    attention: AtomicU8,
    published: Mutex<Published>,
    /// The newest position that is known to survive a power cut.
    durable: Mutex<Pos>,

    // What programs have open. Requests of the mount change it without `inner`.
    handles: Mutex<Handles>,
    index_users: AtomicU32,
    wal_users: AtomicU32,
    /// Changes under `inner`, and outlasts a change of the state.
    old_file: Mutex<Option<replica::old_file::OldFile>>,
    /// A program without POSIX locks has written the database while it was read-only.
    has_lockless_writer: AtomicBool,
    /// A program may change the file without its change counter (`damage::uncounted`).
    has_uncounted_writer: AtomicBool,
    /// The wal-index that programs use could not be opened in the mount.
    is_index_unreadable: AtomicBool,
    /// Before `published`. Never held together with `inner`.
    journal_writers: Mutex<JournalWriters>,
    /// The WAL whose name was removed last.
    removed: Mutex<Option<Removed>>,
    cut_off: Mutex<CutOff>,
    /// The position before a logged commit that its program is about to write (INV-HELD-2).
    unwritten: Mutex<Option<Pos>>,

    /// The epoch of the lender, or 0. A loan begins before writes are granted, and ends after they
    /// are revoked.
    borrowed_in: AtomicU64,
    log_readers: retention::Readers,
    /// A leaf lock.
    damage: Mutex<damage::Damage>,
    /// After `inner`, and before the locks of the log.
    ancestors: Mutex<diverged::ancestors::Ancestors>,
    activity: Activity,
    /// Bytes of LTX that were captured since the start, now and at the last upkeep.
    captured_bytes: AtomicU64,
    captured_at_upkeep: AtomicU64,
    /// When the database was opened, in milliseconds since 1970.
    opened_ms: i64,
    /// The commit that was unconfirmed then.
    unconfirmed_at_start: OnceLock<(Instant, Pos)>,
    /// The position of files that a start could not restore. No reader may see them.
    unrestored_at_start: OnceLock<(Instant, Pos)>,
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Db")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// How far recovery trusts the files that the last run left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// Power may have been lost: files, WAL and log may each be older than the others.
    Nothing,
    /// Only the daemon died, but the files may lack writes that were in the kernel's cache of the
    /// mount. The log and the journals have every write.
    LogAndJournals,
    /// Only the daemon died. The files have every write.
    PageCache,
    /// The last run synced everything, and no database was open. Any later change was made by hand.
    CleanEnd,
    /// The node is running, and a program may be writing the new database. The caller captures it
    /// between two transactions.
    Running,
}

impl Trust {
    /// Returns whether the database file and its WAL have every write of the last run.
    fn covers_files(self) -> bool {
        !matches!(self, Trust::Nothing | Trust::LogAndJournals)
    }
}

/// The state that threads can read without the database's lock.
#[derive(Debug, Clone, Copy, Default)]
pub struct Published {
    /// Newest position.
    pub pos: Pos,
    /// Time of the newest transaction, milliseconds since 1970.
    pub timestamp_ms: i64,
    /// Pages the database has.
    pub page_count: u32,
    /// Bytes per page; 0 while there are none.
    pub page_size: u32,
    /// The position after the unconfirmed commit, if there is one.
    pub unconfirmed: Option<Pos>,
    /// The position whose pages a replica is writing. Readers may see them already.
    pub arriving: Option<Pos>,
}

impl Db {
    /// Makes a database without pages. [`Db::open`] recovers its state.
    fn new(files: DbFiles, log: Log) -> Db {
        let is_writable = files.node.takes_writes();
        let access = if is_writable {
            let mut writable = Box::<Writable>::default();
            writable.wal.round_begin = capture::wal_round::round_in(&files.paths.wal);
            Access::Writable(writable)
        } else {
            Access::ReadOnly(Box::default())
        };
        Db {
            name: files.name.clone(),
            paths: files.paths.clone(),
            node: files.node.clone(),
            is_hiding_noted: AtomicBool::new(files.is_marked(Marker::HidesLast)),
            is_traced: AtomicBool::new(files.is_marked(Marker::Traced)),
            files,
            log,
            revoking: RwLock::default(),
            inner: Mutex::new(Inner::new(access)),
            is_writable: AtomicBool::new(is_writable),
            is_closed: AtomicBool::new(false),
            attention: AtomicU8::new(Attention::Awake as u8),
            published: Mutex::default(),
            durable: Mutex::new(Pos::ZERO),
            handles: Mutex::default(),
            index_users: AtomicU32::new(0),
            wal_users: AtomicU32::new(0),
            old_file: Mutex::default(),
            has_lockless_writer: AtomicBool::new(false),
            has_uncounted_writer: AtomicBool::new(false),
            is_index_unreadable: AtomicBool::new(false),
            journal_writers: Mutex::default(),
            removed: Mutex::default(),
            cut_off: Mutex::default(),
            unwritten: Mutex::default(),
            borrowed_in: AtomicU64::new(0),
            log_readers: retention::Readers::default(),
            damage: Mutex::default(),
            ancestors: Mutex::default(),
            activity: Activity::default(),
            captured_bytes: AtomicU64::new(0),
            captured_at_upkeep: AtomicU64::new(0),
            opened_ms: crate::base::clock::wall_ms(),
            unconfirmed_at_start: OnceLock::new(),
            unrestored_at_start: OnceLock::new(),
        }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &DbName {
        &self.name
    }

    /// Returns the paths.
    #[must_use]
    pub fn paths(&self) -> &DbPaths {
        &self.paths
    }

    /// Returns the newest position.
    #[must_use]
    pub fn pos(&self) -> Pos {
        self.published.lock().pos
    }

    /// Returns the published state.
    #[must_use]
    pub fn published(&self) -> Published {
        *self.published.lock()
    }

    /// Returns how long ago this node opened or registered the database.
    #[must_use]
    pub fn age_ms(&self) -> i64 {
        crate::base::clock::wall_ms() - self.opened_ms
    }

    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the page checksums and the position that they belong to.
    #[must_use]
    pub fn checksums(&self) -> (Pos, PageChecksums) {
        let mut inner = self.inner.lock();
        self.look_at_half_written(&mut inner);
        (inner.pos, inner.checksums.clone())
    }

    /// Returns whether a capture or a write did not finish, so that all pages must be compared.
    #[must_use]
    pub fn is_in_trouble(&self) -> bool {
        self.lock().trouble.is_some()
    }

    /// Returns whether the database file is as it was when it was captured last.
    #[must_use]
    pub fn is_captured(&self) -> bool {
        let inner = self.lock();
        inner.trouble.is_none()
            && !inner.file.is_replaced()
            && inner.stamp.is_some()
            && self.files.stamp() == inner.stamp
    }

    /// Returns how many bytes of LTX were captured since this was opened.
    #[must_use]
    pub fn captured_bytes(&self) -> u64 {
        self.captured_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the database has a WAL. Every write then goes through it.
    #[must_use]
    pub fn has_wal(&self) -> bool {
        self.paths.wal.exists()
    }

    /// Returns whether programs write this database here.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.is_writable.load(Ordering::Acquire)
    }

    /// Returns whether the database has pages, or `None` if the wait for its first pages times out.
    ///
    /// A new file gets its name before its position is published. A reader that opened it as an
    /// ordinary file would see some of its pages, and no later ones.
    #[must_use]
    pub fn has_pages(&self) -> Option<bool> {
        const BIRTH: std::time::Duration = std::time::Duration::from_secs(5);
        match self.has_pages_now() {
            None => (self.inner.try_lock_for(BIRTH)).map(|inner| inner.page_count > 0),
            known => known,
        }
    }

    /// Returns whether the database has pages, without waiting. `None` means that another thread
    /// holds the lock, and may be writing the first pages.
    #[must_use]
    pub fn has_pages_now(&self) -> Option<bool> {
        match self.published().page_count {
            0 => self.inner.try_lock().map(|inner| inner.page_count > 0),
            _ => Some(true),
        }
    }

    /// Returns the position, unless the files differ from the log at the same transaction.
    #[must_use]
    pub fn sound_pos(&self) -> Option<Pos> {
        let inner = self.lock();
        if inner.is_damaged() {
            return None;
        }
        let end = self.log.end_pos();
        let is_unconfirmed = inner.unconfirmed_pos() == Some(end);
        if is_unconfirmed {
            return Some(end); // INV-HIDE-3
        }
        (inner.pos.txid != end.txid || inner.pos == end).then_some(inner.pos)
    }

    /// Takes the lock, unless the database is or becomes read-only. A request of the mount may hold
    /// a directory that the thread with the lock of a read-only database waits for (INV-ROLE-2).
    fn lock_if_writable(&self) -> Option<MutexGuard<'_, Inner>> {
        while self.is_writable() {
            if let Some(inner) = self
                .inner
                .try_lock_for(std::time::Duration::from_millis(50))
            {
                self.stir();
                return self.is_writable().then_some(inner);
            }
        }
        None
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        let inner = self.inner.lock();
        self.stir();
        inner
    }

    /// Publishes a new position. No other function does.
    fn publish(&self, inner: &Inner, timestamp_ms: i64) {
        let now = Published {
            pos: inner.pos,
            timestamp_ms,
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
            unconfirmed: inner.unconfirmed_pos(),
            arriving: None,
        };
        let before = std::mem::replace(&mut *self.published.lock(), now);
        self.wake();
        self.node.hub.publish(&self.name);
        self.report(&before, &now);
    }

    fn busy(&self, why: Busy) -> DbError {
        let path = self.paths.main.clone();
        DbError::Locked { why, path }
    }

    fn log_error(&self) -> impl Fn(log::Error) -> DbError {
        let db = self.name.to_string();
        move |source| DbError::Log {
            db: db.clone(),
            source,
        }
    }

    fn ltx_error(&self) -> impl Fn(ltx::LtxError) -> DbError {
        let db = self.name.to_string();
        move |source| DbError::Ltx {
            db: db.clone(),
            source,
        }
    }
}
