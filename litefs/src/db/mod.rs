//! One database of a node. A primary captures its commits, and a replica applies them.
//!
//! ```text
//! primary:  app ─▶ WAL ─(hook or inotify)─▶ capture_wal ─┐
//!           app ─▶ journal ─(commit point)─▶ capture_journal ─┼─▶ commit_range ─▶ log ─▶ pos published
//!           anything else written ─▶ capture_scan ────────┘
//! replica:  stream ─▶ apply ─▶ log ─▶ WAL frames and wal-index (if open), or the file itself
//! ```
//!
//! Invariants:
//!
//! | name | rule |
//! |---|---|
//! | INV-DB-1 | `pos`, page checksums and log end agree whenever the lock of `Inner` is free |
//! | INV-DB-2 | a frame of the WAL is in the log before the WAL can be reset, truncated or removed |
//! | INV-DB-3 | after a power cut, files that are newer than the log win over it, and files that are older are healed from it |
//! | INV-DB-4 | on a replica only litefs writes the WAL and the wal-index: it holds WRITE, and keeps the index valid |
//! | INV-DB-5 | on a replica a range is in the log before any page of it is in the database |
//! | INV-DB-6 | an older state of the file is never captured as a newer one (`capture_round`) |
//!
//! This code is synchronous. Each database has one lock (`Inner`). No thread holds it across a call
//! into the mount, except where `replica_wal` says so.

mod activity;
pub(crate) mod capture;
mod context;
pub mod diverged;
mod drop;
mod error;
pub mod files;
mod history;
pub mod log;
pub mod page_checksums;
mod quorum_commit;
pub mod range;
mod recovery;
mod replica;
mod snapshot;
pub mod write_access;

/// Names of what a database does to files by itself, and of moments between two such acts.
pub mod steps {
    crate::base::disk::steps! {
        COMMIT_ENCODED = "commit:encoded",
        COMMIT_LOGGED = "commit:logged",
        DROP_RECORD = "drop:record",
        CAPTURE_WAL = "capture.wal:commit",
        CAPTURE_JOURNAL = "capture.journal:commit",
        CAPTURE_JOURNAL_DONE = "capture.journal:done",
        CAPTURE_SCAN = "capture.scan:commit",
        APPLY_LOGGED = "apply:logged",
        APPLY_WRITTEN = "apply:written",
        APPLY_FILE = "apply.file:write",
        APPLY_FILE_CUT = "apply.file:cut",
        APPLY_REMOVE = "apply.remove:file",
        APPLY_CREATE = "apply.create:rename",
        APPLY_KEEP_ASIDE = "apply.keep_aside:rename",
        COPY_LOGGED = "copy:logged",
        COPY_WRITTEN = "copy:written",
        REPLICA_WAL_PREPARE = "replica_wal.prepare:cut",
        REPLICA_WAL_BUILD = "replica_wal.prepare:build",
        REPLICA_WAL_FRAMES = "replica_wal.append:frames",
        REPLICA_WAL_INDEX = "replica_wal.append:index",
        REPLICA_WAL_PUBLISH = "replica_wal.append:publish",
        REPLICA_WAL_CHECKPOINT = "replica_wal.checkpoint:attempt",
        REPLICA_WAL_BACKFILL = "replica_wal.checkpoint:page",
        REPLICA_WAL_CUT = "replica_wal.checkpoint:cut",
        REPLICA_WAL_BACKFILLED = "replica_wal.checkpoint:done",
        REPLICA_WAL_RESTART = "replica_wal.restart",
        REPLACE_INDEX = "replica_wal.replace:index",
        REPLACE_BEGUN = "replica_wal.replace:begun",
        REPLACE_WRITTEN = "replica_wal.replace:written",
        REPLACE_AGAIN = "recover.replace:rename",
        RELEASE_REMOVE = "readers.release:remove",
        ROLL_BACK_CUT = "recover.journal:cut",
        ROLL_BACK_PAGE = "recover.journal:page",
        ROLL_BACK_REMOVE = "recover.journal:remove",
        HEAL_PAGE = "recover.heal:page",
        HEAL_CUT = "recover.heal:cut",
        FOLD_PAGE = "recover.fold:page",
        FOLD_CUT = "recover.fold:cut",
        FOLD_REMOVE = "recover.fold:remove",
    }
}

/// Names of moments that there are only where the primary is elected: a database changes hands, or a large commit waits.
pub mod role_steps {
    crate::base::disk::steps! {
        FENCE_LOCKED = "role.fence:locked",
        FENCE_CAPTURED = "role.fence:captured",
        PROMOTE = "role.promote",
        LARGE_LOGGED = "large:logged",
        LARGE_WRITTEN = "large:written",
        LARGE_TAKEN_BACK = "large:taken_back",
    }
}

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

pub use activity::{Activity, OnPosition};
pub use capture::full_scan::Scanned;
pub use context::{CommitGate, Hooks, MountState, NodeContext, NodeDirs, NodeRole, OnDiverged};
pub use drop::Ended;
pub use error::DbError;
pub use files::paths::DbPaths;
pub(crate) use quorum_commit::pending::is_same_file;
pub(crate) use replica::apply::from_log as record_from_log;
pub use snapshot::{IncomingSnapshot, OutgoingSnapshot};
pub use write_access::loan::Loans;

use crate::base::DbName;
use log::{Log, WalCursor};
use ltx::{PageSize, Pos};
use page_checksums::PageChecksums;
use replica::wal_writer::ReplicaWal;

/// More bytes of LTX than these between two looks after the log are a burst.
const BURST_BYTES: u64 = 8 << 20;
/// Full segments that may wait for the end of a burst.
const BURST_SEGMENTS: usize = 8;

/// One database.
pub struct Db {
    name: DbName,
    paths: DbPaths,
    node: Arc<NodeContext>,
    log: Log,
    /// Programs write here and we capture; otherwise we write, and they read.
    is_primary: AtomicBool,
    /// The tenure of another node's in which programs write here all the same; 0 if they do not (`loan`).
    borrowed_in: AtomicU64,
    /// This node is the primary, and programs write on another node: what is on the disk says so too (`loan`).
    is_lent: AtomicBool,
    /// Copies are taking the places of its files (`holder`).
    is_cutting_off: AtomicBool,
    /// Shared while writes are being revoked, exclusive while that flag is set. Before `inner`.
    revoking: parking_lot::RwLock<()>,
    /// When programs were last cut off, until writes are revoked.
    cut_off_at: Mutex<Option<std::time::Instant>>,
    /// The WAL whose name was removed last.
    removed: Mutex<Option<write_access::cut_off::Removed>>,
    /// When this was opened, in milliseconds since 1970.
    opened_ms: i64,
    /// Set once and for all, under `inner`, when the mount is about to go.
    is_closed: AtomicBool,
    inner: Mutex<Inner>,
    published: Mutex<Published>,
    activity: Activity,
    gate: Mutex<Gate>,
    /// Programs that have the wal-index open, through this mount.
    index_users: AtomicU32,
    /// Locked after `inner`, and never while the mount is used.
    mounted_index: Mutex<capture::live_index::MountedIndex>,
    /// Never locked together with `inner`.
    journal_writers: Mutex<write_access::lockless::JournalWriters>,
    /// Bytes of LTX made since this was opened.
    captured_bytes: AtomicU64,
    /// What they were when the log was last looked after.
    captured_at_upkeep: AtomicU64,
    /// Where the database was before a commit that is logged and whose program is about to write it (INV-HELD-2).
    unwritten: Mutex<Option<Pos>>,
    /// What of the log is known to survive power loss.
    durable: Mutex<Pos>,
    /// A mark says that the log may have a commit that readers are not to see.
    is_hiding_noted: AtomicBool,
    /// What was hidden when this was opened, and when that was.
    hidden_at_start: std::sync::OnceLock<(std::time::Instant, Pos)>,
    pins: Mutex<Vec<(u64, ltx::Txid)>>,
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Db")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// How far a start believes what the last session left behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// Power may have been lost: files, WAL and log may each be older than the others.
    Nothing,
    /// The daemon alone died: what was written last, by whomever, is in the files.
    PageCache,
    /// All was synced at the end, and nobody had a database open: files that changed since were changed by hand.
    CleanEnd,
    /// The node runs, and a program may be writing the database that was just found: who found it captures it, at a moment
    /// when nobody writes.
    Running,
}

/// What others see of a database without its lock.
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
    /// Where the database is with a commit that readers do not see yet.
    pub hidden: Option<Pos>,
    /// The position whose pages a replica is writing. Readers may see them already.
    pub arriving: Option<Pos>,
}

/// Who has a replica's database open, and whether it is served through a WAL of ours.
#[derive(Debug, Default)]
struct Gate {
    /// Handles on the database file that programs hold.
    handle_count: u32,
    /// A WAL of ours serves the readers.
    is_prepared: bool,
    /// The empty file, opened through the mount, while programs may not fill it: RESERVED is held.
    reserved: Option<File>,
    /// Such files that the database did not come into: whoever has one open must not write it.
    left_behind: Vec<File>,
}

/// A commit that is captured, and that its program may not have shown by the wal-index yet.
#[derive(Debug, Clone, Copy)]
struct Unseen {
    /// Its last frame, in the WAL whose salts these are.
    frame_no: u32,
    salts: (u32, u32),
    /// Where the database was before it.
    before: Pos,
}

/// What the lock of a database guards.
#[derive(Debug)]
struct Inner {
    page_size: Option<PageSize>,
    page_count: u32,
    checksums: PageChecksums,
    pos: Pos,
    /// How far the WAL is captured; `None` while there is no WAL.
    cursor: Option<WalCursor>,
    /// Where a round of the WAL ended, if it is known that nothing follows (`capture_round`).
    round_end: Option<WalCursor>,
    /// The beginning of the last round that was seen.
    round_begin: Option<WalCursor>,
    /// What the wal-index counted as changes when it stood at a cursor.
    index_change: Option<(WalCursor, u32)>,
    wal: Option<File>,
    /// Whether pages of the database file have checksums of their own, once that was looked up for
    /// this WAL.
    has_page_sums: Option<bool>,
    /// The database file as it was when it, without any WAL, was what is captured.
    stamp: Option<Stamp>,
    replica_wal: Option<ReplicaWal>,
    /// Where the database was when all that this node wrote to its files as a replica was on disk.
    synced: Option<Pos>,
    encoded: Vec<u8>,
    frames: Vec<u8>,
    /// What could not be captured, in words, until it can.
    trouble: Option<String>,
    /// Another file took its place, and has not been compared: the mark of it is on the disk.
    is_replaced: bool,
    /// It was captured while no SQLite had it open that uses its WAL: whoever copied it here may not be done. The same mark
    /// is on the disk.
    is_provisional: bool,
    /// What has the database's name instead of a whole one, and since when.
    stand_in: Option<capture::stand_in::Since>,
    unseen: Option<Unseen>,
    /// The last commit, if it is in the WAL before others have it.
    ahead: Option<quorum_commit::oversized::Ahead>,
    /// Where the database was before a commit that is logged and not in the files (INV-HELD-1).
    in_doubt: Option<Pos>,
    /// A commit that readers of a replica are not to see yet (INV-HIDE-1).
    hidden: Option<quorum_commit::unconfirmed::Hidden>,
    /// A commit that waits for the word of the primary, which is another node.
    held: Option<write_access::loan::Held>,
}

/// Tells whether a file was written since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    size: u64,
    mtime: (i64, i64),
    ino: u64,
}

impl Stamp {
    fn of(file: &File) -> std::io::Result<Stamp> {
        Ok(Stamp::from(&file.metadata()?))
    }

    /// Tells whether a write from now on gives another stamp. Before Linux 6.13 times were as coarse as the kernel's tick.
    fn is_settled(&self) -> bool {
        if has_fine_times() {
            return true;
        }
        let now = i128::from(crate::base::clock::wall_ms());
        let mtime = i128::from(self.mtime.0) * 1000 + i128::from(self.mtime.1) / 1_000_000;
        (now - mtime).unsigned_abs() > COARSE_TICK_MS
    }
}

/// Longer than a tick of any kernel.
const COARSE_TICK_MS: u128 = 20;

fn has_fine_times() -> bool {
    static FINE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *FINE.get_or_init(|| {
        let uname = rustix::system::uname();
        let release = uname.release().to_string_lossy();
        let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>());
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= (6, 13),
            _ => false,
        }
    })
}

impl From<&std::fs::Metadata> for Stamp {
    fn from(m: &std::fs::Metadata) -> Stamp {
        use std::os::unix::fs::MetadataExt;
        Stamp {
            size: m.len(),
            mtime: (m.mtime(), m.mtime_nsec()),
            ino: m.ino(),
        }
    }
}

impl Db {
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

    /// Returns what others may see.
    #[must_use]
    pub fn published(&self) -> Published {
        *self.published.lock()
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

    /// Returns whether something about the WAL was odd, so that all pages must be compared.
    #[must_use]
    pub fn is_in_trouble(&self) -> bool {
        self.lock().trouble.is_some()
    }

    /// Returns whether the database file is as it was when it was captured last.
    #[must_use]
    pub fn is_captured(&self) -> bool {
        let inner = self.lock();
        inner.trouble.is_none()
            && !inner.is_replaced
            && inner.stamp.is_some()
            && File::open(&self.paths.main)
                .ok()
                .and_then(|f| Stamp::of(&f).ok())
                == inner.stamp
    }

    /// Returns how many bytes of LTX were captured since this was opened.
    #[must_use]
    pub fn captured_bytes(&self) -> u64 {
        self.captured_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether there is a WAL, which tells of all that is written.
    #[must_use]
    pub fn has_wal(&self) -> bool {
        self.paths.wal.exists()
    }

    /// Returns whether programs write this database here.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.is_primary.load(Ordering::Acquire)
    }

    /// Returns how many handles programs have on this replica's database.
    #[must_use]
    pub fn reader_count(&self) -> u32 {
        // Those that were opened while this node was primary are known to the mount alone.
        let counted = self.gate.lock().handle_count;
        counted.max(self.handles_in_mount())
    }

    /// Makes the log durable, if it grew since it was.
    ///
    /// # Errors
    /// Disk; the log then takes no more until [`repair_log`](Db::repair_log).
    pub fn sync_log(&self) -> Result<(), DbError> {
        self.log.sync().map(drop).map_err(self.log_error())
    }

    /// Makes a log usable again that could not be synced, once the disk allows. Returns whether it had to.
    ///
    /// If records are lost, the log begins anew where the database is: what it then lacks is in the database itself.
    ///
    /// # Errors
    /// Disk; try again later.
    pub fn repair_log(&self) -> Result<bool, DbError> {
        if !self.log.is_broken() {
            return Ok(false);
        }
        let mut inner = self.lock();
        for finding in self.log.reopen().map_err(self.log_error())? {
            tracing::warn!(db = %self.name, ?finding, "log was opened again");
        }
        let end = self.log.end_pos();
        if inner.hidden.as_ref().is_some_and(|h| h.end != end) {
            inner.hidden = None; // the primary sends it again
            self.note_hidden(&inner);
        }
        // A replica logs first; it comes again to what it has not applied.
        let is_ahead = !self.is_writable() && end.txid > inner.pos.txid;
        if end != inner.pos && !is_ahead {
            // What the log gives up must be durable in the files.
            for path in [&self.paths.main, &self.paths.wal] {
                if let Ok(file) = File::open(path) {
                    file.sync_data().map_err(DbError::io("sync", path))?;
                }
            }
            self.log
                .restart(&self.meta_here(&inner), log::Older::Quarantine)
                .map_err(self.log_error())?;
            tracing::warn!(db = %self.name, pos = %inner.pos, "log lost records and is reset; replicas that are behind get a snapshot");
        }
        Ok(true)
    }

    /// Compacts the log, and with `retain` removes what its limits allow.
    ///
    /// # Errors
    /// Disk.
    pub fn maintain_log(&self, retain: bool) -> Result<(), DbError> {
        let pinned = if retain {
            self.pinned()
        } else {
            Some(ltx::Txid::ZERO)
        };
        let compact = |files: &[&[u8]]| ltx::compact(files);
        let captured = self.captured_bytes();
        let before = self.captured_at_upkeep.swap(captured, Ordering::Relaxed);
        let is_burst = captured - before > BURST_BYTES;
        self.log
            .leave_segments(if is_burst { BURST_SEGMENTS } else { 0 });
        // What goes from the log is in them alone.
        let sync_files = || self.sync_files().map_err(std::io::Error::other);
        let done = self
            .log
            .maintain(crate::base::clock::wall_ms(), &compact, pinned, &sync_files)
            .map_err(self.log_error())?;
        let reaped = &self.activity.reaped_count;
        reaped.fetch_add(done.removed.into(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether there are pages; `None` if the first ones do not come to their end in time.
    /// They have the name of the database before they are published: a reader let in as one of an
    /// ordinary file would see a part of them, and never the next.
    #[must_use]
    pub fn has_pages(&self) -> Option<bool> {
        const BIRTH: std::time::Duration = std::time::Duration::from_secs(5);
        match self.has_pages_now() {
            None => (self.inner.try_lock_for(BIRTH)).map(|inner| inner.page_count > 0),
            known => known,
        }
    }

    /// Returns whether there are pages, without waiting; `None` while somebody is at work on the
    /// database, who may bring the first ones.
    #[must_use]
    pub fn has_pages_now(&self) -> Option<bool> {
        match self.published().page_count {
            0 => self.inner.try_lock().map(|inner| inner.page_count > 0),
            _ => Some(true),
        }
    }

    /// Returns where the database is, unless its files are damaged: they are not what the log says of the same transaction.
    #[must_use]
    pub fn sound_pos(&self) -> Option<Pos> {
        let inner = self.lock();
        if inner.is_damaged() {
            return None;
        }
        let end = self.log.end_pos();
        let is_hidden = inner.hidden.as_ref().is_some_and(|h| h.end == end);
        if is_hidden {
            return Some(end); // INV-HIDE-3
        }
        (inner.pos.txid != end.txid || inner.pos == end).then_some(inner.pos)
    }

    /// Gives back the memory that captures use, of a database that was not written for a while.
    pub fn release_buffers(&self) {
        if let Some(mut inner) = self.inner.try_lock() {
            inner.frames = Vec::new();
            inner.encoded = Vec::new();
        }
    }

    /// Ends the serving of readers: the mount is about to go, and our descriptors in it would keep it. Nothing is applied from now on
    /// (INV-CLOSE-1).
    ///
    /// Of a database that programs have open the locks stay until this process ends (INV-ROLE-1): they would write, and be
    /// told that it is committed, what nobody captures.
    ///
    /// # Errors
    /// Disk; what was not copied into the file is in the log.
    pub fn close_for_unmount(&self) -> Result<(), DbError> {
        let is_in_use = self.handles_in_mount() > 0;
        if !is_in_use {
            self.detach_index_for_unmount();
        }
        let checked = self.check_for_foreign_writes();
        let mut inner = self.lock();
        // Who has it open reads on by the WAL's index: what came from now on would get past it, straight into the file.
        self.is_closed.store(true, Ordering::Release);
        let (reserved, left) = {
            let mut gate = self.gate.lock();
            (gate.reserved.take(), std::mem::take(&mut gate.left_behind))
        };
        if is_in_use {
            std::mem::forget((reserved, left));
        }
        if let Some(mut wal) = inner.replica_wal.take() {
            let copied = wal.checkpoint(&self.paths);
            if is_in_use {
                std::mem::forget(wal);
            } else {
                self.gate.lock().is_prepared = false;
            }
            copied?;
        }
        checked
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Makes a new position known; the only place that does.
    fn publish(&self, inner: &Inner, timestamp_ms: i64) {
        let now = Published {
            pos: inner.pos,
            timestamp_ms,
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
            hidden: inner.hidden.as_ref().map(|hidden| hidden.end),
            arriving: None,
        };
        let before = std::mem::replace(&mut *self.published.lock(), now);
        self.node.hub.publish(&self.name);
        self.report(&before, &now);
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
