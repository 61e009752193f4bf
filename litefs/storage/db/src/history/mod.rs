//! The history of a database: its log, the log's readers, and positions from before the log's first
//! record.
//!
//! | module | job |
//! |---|---|
//! | this one | encodes ranges, and answers questions about the log |
//! | `retention` | keeps records for the readers of the log, and for the backup |
//! | `ancestors` | the positions that the database has passed |
//! | `epochs` | the epoch of each commit |
//! | `merged` | the last version of each page in a series of records |

pub mod ancestors;
pub mod epochs;
pub(super) mod merged;
pub(super) mod retention;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use litefs_ltx::{Decoder, Encoder, PageSize, Pgno, Pos, Txid};
use litefs_sqlite_format::header::DbHeader;
use parking_lot::Mutex;

use self::ancestors::Ancestors;
use self::epochs::Epochs;
use self::retention::{LogReaders, Spared};
use crate::context::LoggedDb;
use crate::diverged::Diverged;
use crate::log::{Log, Older, ReadAfter, RecordMeta};
use crate::range::ltx_header;
use crate::{Content, DbError, DbFiles, Marker, Status};
use litefs_base::DbName;

/// Ranges of more pages are stored uncompressed. Compaction may compress them.
const COMPRESS_PAGES: usize = 16;
/// Bytes of records that are read at a time to be sent.
const SEND_LEN: usize = 8 << 20;

/// The log of one database, with its readers and earlier positions. `History` never takes the
/// database's lock.
#[derive(Debug)]
pub struct History {
    files: DbFiles,
    log: Arc<Log>,
    status: Arc<Status>,
    /// Lock order: take this lock after the database's lock, and before the log's locks.
    ancestors: Mutex<Ancestors>,
    /// Lock order: after the database's lock. No other lock is taken under it.
    epochs: Mutex<Epochs>,
    pub(super) log_readers: LogReaders,
    /// The TXID at which the backup ends, or `u64::MAX`.
    backup_at: AtomicU64,
    /// The TXID under which this start has captured an unknown number of commits, or 0.
    uncounted: AtomicU64,
    /// Records that the backup lacks, and that a reset has removed from the log. A leaf lock.
    spared: Mutex<Spared>,
    /// Bytes of LTX that were captured since the start, now and at the last maintenance.
    pub(super) captured_bytes: AtomicU64,
    pub(super) captured_at_maintenance: AtomicU64,
}

impl LoggedDb for History {
    fn name(&self) -> &DbName {
        &self.files.name
    }

    fn base_and_len(&self) -> (Txid, u64) {
        let published = self.status.published();
        let len = u64::from(published.page_count) * u64::from(published.page_size);
        (self.log.base(), len)
    }

    fn sync_log(&self) -> Result<(), DbError> {
        self.sync()
    }
}

impl History {
    pub(super) fn new(files: &DbFiles, log: Arc<Log>, status: Arc<Status>) -> History {
        History {
            files: files.clone(),
            epochs: Mutex::new(Epochs::read(files, &log)),
            log,
            status,
            ancestors: Mutex::default(),
            log_readers: LogReaders::default(),
            uncounted: AtomicU64::new(0),
            backup_at: AtomicU64::new(u64::MAX),
            spared: Mutex::default(),
            captured_bytes: AtomicU64::new(0),
            captured_at_maintenance: AtomicU64::new(0),
        }
    }

    /// Syncs the log, if it has grown since the last sync.
    pub(super) fn sync(&self) -> Result<(), DbError> {
        self.log.sync().map(drop).map_err(self.files.log_error())
    }

    /// Resets the log, so that it starts again at the position that `meta` describes.
    pub(super) fn restart_log(&self, meta: &RecordMeta, older: Older) -> Result<(), DbError> {
        (self.log.restart(meta, older)).map_err(self.files.log_error())
    }

    /// Appends a range to the log.
    pub(super) fn append(&self, meta: &RecordMeta, ltx: &[u8]) -> Result<(), DbError> {
        self.log.append(meta, ltx).map_err(self.files.log_error())
    }

    /// Returns the handle for saving diverged transactions.
    pub(super) fn diverged(&self) -> Diverged<'_> {
        let (files, log) = (&self.files, &*self.log);
        let uncounted = Txid(self.uncounted.load(Ordering::Relaxed));
        Diverged {
            files,
            log,
            uncounted,
        }
    }

    /// Notes that one transaction stands for all commits that the log has lost.
    pub(super) fn note_uncounted(&self, txid: Txid) {
        self.uncounted.store(txid.0, Ordering::Relaxed);
    }

    pub(super) fn encode(
        &self,
        mut buf: Vec<u8>,
        meta: &RecordMeta,
        pages: impl ExactSizeIterator<Item = (Pgno, impl Deref<Target = [u8]>)>,
    ) -> Result<Vec<u8>, DbError> {
        let header = ltx_header(meta, self.files.node.node_id);
        // A buffer that grows leaves its smaller selves behind in the allocator.
        buf.clear();
        buf.reserve(pages.len() * (meta.page_size.len() / 32 * 35));
        let mut encoder = Encoder::new(header, buf).map_err(self.files.ltx_error())?;
        let travels_far = self.status.is_borrowed() && self.files.node.in_memory.packed.is_wanted();
        if !travels_far && (meta.wal.is_none() || pages.len() > COMPRESS_PAGES) {
            // Skip compression, because a program is waiting. It waits at each commit in a rollback
            // mode, and at each checkpoint when it writes at full speed.
            encoder = encoder.stored();
        }
        for (pgno, data) in pages {
            encoder.page(pgno, &data).map_err(self.files.ltx_error())?;
        }
        encoder
            .finish(Some(meta.post_apply_checksum))
            .map_err(self.files.ltx_error())
    }

    /// Describes a log that begins at the present position.
    pub(super) fn meta_here(&self, inner: &Content) -> RecordMeta {
        let page_size = inner.page_size.unwrap_or(PageSize::DEFAULT);
        RecordMeta {
            epoch: self.files.node.epoch(),
            pre_apply_checksum: inner.pos.post_apply_checksum,
            timestamp_ms: self.status.published.lock().timestamp_ms,
            wal: inner.cursor,
            ..RecordMeta::at(inner.pos, page_size, inner.page_count)
        }
    }

    /// Returns how many bytes of LTX were captured since this was opened.
    #[must_use]
    pub fn captured_bytes(&self) -> u64 {
        self.captured_bytes.load(Ordering::Relaxed)
    }

    /// Checks that the log continues from a position.
    ///
    /// # Errors
    /// The log does not continue from there. The text says why.
    pub fn check_position(&self, pos: Pos) -> Result<(), String> {
        let end = self.log.end_pos();
        if pos == end {
            return Ok(());
        }
        if pos.txid >= end.txid {
            return Err(format!(
                "replica is at {pos}, which is not in the history that ends at {end}"
            ));
        }
        if pos.txid < self.log.base() {
            return Err(format!(
                "replica is at {pos}, the log begins at {}",
                self.log.base()
            ));
        }
        match self.log.read_after(pos.txid, 1) {
            Ok(ReadAfter::Records(records)) => match records.first() {
                Some(r) if r.meta.pre_apply_pos() == pos || r.meta.min_txid <= pos.txid => Ok(()),
                _ => Err(format!("replica is at {pos}, which is not in this history")),
            },
            Ok(ReadAfter::CaughtUp) => Ok(()),
            Ok(ReadAfter::NotAvailable { base }) => {
                Err(format!("replica is at {pos}, the log begins at {base}"))
            }
            Err(e) => Err(format!("log cannot be read: {e}")),
        }
    }

    /// Returns the newest version of a page that the log has, if it can be read.
    fn newest_in_log(&self, inner: &Content, wanted: Pgno) -> Result<Option<Vec<u8>>, DbError> {
        for record in self.log.newest_first() {
            let Ok(record) = record else { return Ok(None) };
            let mut decoder = match Decoder::new(&record.ltx) {
                Ok(d) if Some(d.header().page_size) == inner.page_size => d,
                _ => return Ok(None),
            };
            let mut page = vec![0; decoder.header().page_size.len()];
            while let Some(pgno) = decoder
                .next_page(&mut page)
                .map_err(self.files.ltx_error())?
            {
                if pgno == wanted {
                    return Ok(Some(page));
                }
            }
        }
        Ok(None)
    }

    /// Returns by how much the file's change counter is ahead of that of the log's newest page 1.
    pub(super) fn commits_ahead(
        &self,
        inner: &Content,
        header: &DbHeader,
    ) -> Result<Option<i32>, DbError> {
        let page = self.newest_in_log(inner, Pgno::ONE)?;
        let in_log = page.and_then(|page| DbHeader::parse(&page));
        Ok(in_log.map(|in_log| {
            let distance = header.change_counter.wrapping_sub(in_log.change_counter);
            distance.cast_signed()
        }))
    }

    /// Returns whether the start need not sync this database, because it syncs the whole volume.
    /// Recovery removes a WAL or the marker of a repair earlier, so these need their own syncs.
    pub(super) fn leaves_sync_to_volume(&self) -> bool {
        self.files.node.role.syncs_volume.load(Ordering::Acquire)
            && self.log.end().is_some_and(|end| end.commit > 0)
            && !self.files.is_marked(Marker::Healing)
            && !self.files.paths.wal.exists()
    }

    /// Returns the LTX files logged after `pos`, oldest first, each with its end position.
    ///
    /// # Errors
    /// The log fails. `NotForwardable` means that it does not reach back to `pos`, so a retry is of
    /// no use.
    pub fn to_forward_after(&self, pos: Pos) -> Result<Vec<(Pos, Bytes)>, DbError> {
        if self.log.end_pos() == pos {
            return Ok(Vec::new());
        }
        let read = self.log.read_after(pos.txid, SEND_LEN);
        match read.map_err(self.files.log_error())? {
            ReadAfter::Records(records) => {
                let records = records.into_iter();
                Ok(records.map(|r| (r.meta.pos(), r.ltx)).collect())
            }
            ReadAfter::CaughtUp => Ok(Vec::new()),
            ReadAfter::NotAvailable { .. } => Err(self.files.not_forwardable("is too large")),
        }
    }
}
