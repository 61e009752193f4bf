//! The captured stream of one database: an append-only local log of transactions.
//!
//! ```text
//! append ──> log/<first txid>.seg ... log/<first txid>.seg      the last one grows
//!                      │ maintain: compact
//!                      v
//!            ltx/<min>-<max>.ltx ...                             standard LTX, or encrypted
//!                      │ maintain: retention
//!                      v
//!                   removed          damaged or unreachable files ──> quarantine/, where they stay
//! ```
//!
//! Invariants, from the oldest file to the newest (sealed files come before segments):
//!
//! | name | rule |
//! |---|---|
//! | INV-LOG-1 | each record continues the one before: `min_txid = max_txid + 1`, `pre = post` |
//! | INV-LOG-2 | `base() <= end().max_txid`, and every transaction in between can be read |
//! | INV-LOG-3 | a segment is durable before the next one gets its first record |
//! | INV-LOG-4 | before a file is sealed or deleted, a later record is durable in a segment |
//!
//! So only the last segment can have a torn tail, and a fault elsewhere is damage. Epoch and WAL
//! cursor of the end are never lost to sealing.
//!
//! One thread appends, others read and [`maintain`](Log::maintain). Locks, in the order in which
//! they are taken: `maintenance` (maintain, restart), `writer` (append), `syncer` (fdatasync),
//! `state` (memory only, held for moments). Recent records stay in memory, bounded by
//! `tail_cache_bytes`: the oldest go first, and readers of those go to the disk.
//!
//! An LTX file is opaque here: [`LogOptions::ltx_meta`] looks into it.

mod apart;
mod append;
mod encrypted;
pub mod encryption;
mod error;
mod maintain;
mod open;
mod paths;
mod read;
mod record;
mod restart;
mod segment;
mod shared_bytes;
mod state;
mod sync;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use apart::{Apart, ApartWriter, read_apart, write_apart};
pub use encrypted::{rekey_segment, segment_key};
pub use error::{BoxError, Error};
pub use maintain::{Compact, Maintained};
pub use open::{Finding, Opened};
pub use read::{Milestone, NewestFirst, ReadAfter};
pub use record::{Fault, Record, RecordMeta, WalCursor};
pub use restart::Older;
pub use shared_bytes::SharedBytes;

use crate::encryption::Key;
use append::Writer;
use litefs_disk::{Disk, OpenMode, Step};
use litefs_ltx::{Pos, Txid};
use paths::{Paths, quarantine, quarantine_path};
use state::{Sealed, State};
use sync::Syncer;

/// A segment of fewer bytes stays however old it is: its removal would cost more than it frees.
pub const SMALL_LEN: u64 = 64 << 10;

/// Names of the disk operations of the log.
pub mod steps {
    litefs_disk::steps! {
        OPEN_MKDIR = "log.open:mkdir",
        OPEN_LIST = "log.open:list",
        OPEN_FILE = "log.open:file",
        OPEN_SCAN = "log.open:scan",
        OPEN_CUT = "log.open:cut",
        OPEN_KEEP = "log.open:keep",
        OPEN_SYNC = "log.open:sync",
        OPEN_REMOVE = "log.open:remove",
        QUARANTINE = "log.quarantine:rename",
        OPEN_AGAIN = "log.append:open",
        APPEND = "log.append",
        APPEND_CUT = "log.append:cut",
        PREPARE = "log.prepare",
        ROTATE_OPEN = "log.rotate:open",
        ROTATE_WRITE = "log.rotate:write",
        ROTATE_REMOVE = "log.rotate:remove",
        REOPEN_OPEN = "log.reopen:open",
        REOPEN_WRITE = "log.reopen:write",
        REOPEN_SYNC = "log.reopen:sync",
        REOPEN_RENAME = "log.reopen:rename",
        SYNC = "log.sync",
        SYNC_DIR = "log.sync:dir",
        READ = "log.read",
        RESTART_OPEN = "log.restart:open",
        RESTART_WRITE = "log.restart:write",
        RESTART_SYNC = "log.restart:sync",
        RESTART_SYNC_DIR = "log.restart:sync_dir",
        RESTART_REMOVE = "log.restart:remove",
        RESTART_RENAME = "log.restart:rename",
        SEAL_OPEN = "log.seal:open",
        SEAL_WRITE = "log.seal:write",
        SEAL_SYNC = "log.seal:sync",
        SEAL_RENAME = "log.seal:rename",
        SEAL_REMOVE = "log.seal:remove",
        RETAIN_REMOVE = "log.retain:remove",
    }
}

/// Reads what a log must know of an LTX file, and verifies the file's own checksum.
///
/// `epoch` and `wal` are not in an LTX file: zero and `None` will do.
pub type LtxMeta = fn(&[u8]) -> Result<RecordMeta, BoxError>;

/// Looks into an LTX file for a log; see [`LtxMeta`].
///
/// # Errors
/// Bytes that are not one, or were damaged.
pub fn ltx_meta(bytes: &[u8]) -> Result<RecordMeta, BoxError> {
    let summary = litefs_ltx::verify(bytes)?;
    let header = summary.header;
    let post = summary.trailer.post_apply_checksum.ok_or("no checksum")?;
    Ok(RecordMeta {
        epoch: 0,
        min_txid: header.min_txid,
        max_txid: header.max_txid,
        pre_apply_checksum: header
            .pre_apply_checksum
            .unwrap_or(litefs_ltx::Checksum::EMPTY),
        post_apply_checksum: post,
        timestamp_ms: header.timestamp_ms,
        commit: header.commit,
        page_size: header.page_size,
        wal: None,
    })
}

/// Settings of a log.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// Length from which a segment is full. It may grow past it, to twice that plus one record.
    pub segment_bytes: u64,
    /// How long a record is kept at least for peers that are behind.
    pub retention_age: Duration,
    /// How many bytes the log may have on disk before records go in spite of their age.
    pub retention_bytes: u64,
    /// How many bytes of recent records are kept in memory.
    pub tail_cache_bytes: usize,
    /// Looks into a sealed file.
    pub ltx_meta: LtxMeta,
    /// The key of all files of the log, if they are encrypted.
    pub key: Option<Key>,
}

impl LogOptions {
    /// Makes settings with the defaults: 4 MiB segments, 10 minutes, 1 GiB, 1 MiB in memory.
    #[must_use]
    pub fn new(ltx_meta: LtxMeta) -> LogOptions {
        LogOptions {
            segment_bytes: 4 << 20,
            retention_age: Duration::from_secs(600),
            retention_bytes: 1 << 30,
            tail_cache_bytes: 1 << 20,
            ltx_meta,
            key: None,
        }
    }
}

/// The log of one database; see the module.
#[derive(Debug)]
pub struct Log {
    disk: Arc<dyn Disk>,
    paths: Paths,
    options: LogOptions,
    maintenance: Mutex<()>,
    writer: Mutex<Writer>,
    /// Held during a sync. Threads that arrive meanwhile share the next sync.
    syncer: Mutex<Syncer>,
    /// The large records that readers hold. Held while one is read. Before `state`.
    large: Mutex<SharedBytes<read::LargeRecord>>,
    /// Each record or two is synced.
    is_synced_often: std::sync::atomic::AtomicBool,
    /// Full segments that maintenance leaves as they are.
    segments_left: std::sync::atomic::AtomicUsize,
    /// Maintenance leaves the records after this TXID.
    left_after: std::sync::atomic::AtomicU64,
    /// Maintenance compacts no record after this TXID.
    compacted_upto: std::sync::atomic::AtomicU64,
    /// How often the log was reset since it was opened.
    reset_count: std::sync::atomic::AtomicU64,
    state: Mutex<State>,
}

impl Log {
    /// Opens the log in a directory, made if missing.
    ///
    /// A torn tail is cut. Files that are damaged or no longer connected to the end are moved to
    /// `quarantine/` and listed in [`Opened::findings`].
    ///
    /// # Errors
    /// [`Error::Io`] if the disk does not do what recovery needs; [`Error::OtherKey`].
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Log, Opened), Error> {
        let paths = Paths::new(dir);
        let (state, findings) = open::recover(&*disk, &paths, &options)?;
        let opened = Opened {
            end: state.end,
            base: state.base(),
            findings,
        };
        let log = Log {
            disk,
            paths,
            options,
            maintenance: Mutex::new(()),
            writer: Mutex::new(Writer::default()),
            syncer: Mutex::default(),
            large: Mutex::default(),
            is_synced_often: std::sync::atomic::AtomicBool::new(false),
            segments_left: std::sync::atomic::AtomicUsize::new(0),
            left_after: u64::MAX.into(),
            compacted_upto: u64::MAX.into(),
            reset_count: std::sync::atomic::AtomicU64::new(0),
            state: Mutex::new(state),
        };
        Ok((log, opened))
    }

    /// Returns the last record's meta, or that of the restart if nothing came after it.
    ///
    /// `None` is a log that has never had a record; it goes on from [`Pos::ZERO`].
    #[must_use]
    pub fn end(&self) -> Option<RecordMeta> {
        self.state.lock().end
    }

    /// Returns the position after the last record.
    #[must_use]
    pub fn end_pos(&self) -> Pos {
        self.state.lock().end_pos()
    }

    /// Returns the lowest transaction after which everything can be read.
    #[must_use]
    pub fn base(&self) -> Txid {
        self.state.lock().base()
    }

    /// Returns how many files the log has.
    #[must_use]
    pub fn file_count(&self) -> usize {
        let state = self.state.lock();
        state.sealed.len() + state.segments.len()
    }

    /// Returns how long the files of the log are together.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.state.lock().total_bytes()
    }

    /// Returns whether compaction has joined any of the records after a transaction.
    #[must_use]
    pub fn is_compacted_after(&self, txid: Txid) -> bool {
        (self.state.lock().sealed.back()).is_some_and(|file| file.max_txid > txid)
    }

    /// Returns how many bytes the records after a transaction have.
    #[must_use]
    pub fn len_after(&self, txid: Txid) -> u64 {
        let state = self.state.lock();
        let sealed = state.sealed.iter().filter(|file| file.max_txid > txid);
        let of_segment = |segment: &segment::Segment| {
            let index = segment.entries.partition_point(|e| e.max_txid <= txid);
            (segment.entries.get(index)).map_or(0, |first| segment.len - first.offset)
        };
        (sealed.map(|file| file.len))
            .chain(state.segments.iter().map(of_segment))
            .sum()
    }

    /// Frees the newest records in memory. Readers then find them in the files.
    pub fn free_cache(&self) {
        let mut state = self.state.lock();
        (state.tail, state.tail_bytes) = Default::default();
    }

    /// Closes the files of a log that has been idle for a while, and frees its cache. The files are
    /// opened again when there is something to write or to read.
    pub fn close_files(&self) {
        // An append is using the last segment.
        let Some(_writer) = self.writer.try_lock() else {
            return;
        };
        let mut state = self.state.lock();
        (state.tail, state.tail_bytes) = Default::default();
        // The kernel reports a failed writeback reliably only while the file stays open.
        if state.durable == state.appended {
            for segment in &mut state.segments {
                segment.file = None;
            }
        }
    }

    fn open_segment(&self, first: Txid) -> Result<File, Error> {
        self.open_file(
            steps::OPEN_AGAIN,
            &self.paths.segment(first),
            OpenMode::Write,
        )
    }

    /// Refuses everything that writes from now on.
    fn break_at(&self, error: &Error) {
        if let Error::Io { step, .. } = error {
            self.state.lock().broken.get_or_insert(*step);
        }
    }

    fn open_file(&self, step: Step, path: &Path, mode: OpenMode) -> Result<File, Error> {
        self.disk
            .open(step, path, mode)
            .map_err(|e| Error::io(step, path, e))
    }

    fn sync_at(&self, step: Step, file: &File, path: &Path) -> Result<(), Error> {
        self.disk
            .sync_data(step, file)
            .map_err(|e| Error::io(step, path, e))
    }

    fn sync_dir_at(&self, step: Step, path: &Path) -> Result<(), Error> {
        self.disk
            .sync_dir(step, path)
            .map_err(|e| Error::io(step, path, e))
    }
}

#[cfg(test)]
litefs_mutation::mutants! {
    /// A sync of the log does nothing (INV-QUORUM-1, INV-QUORUM-2).
    SyncSkipped,
}
