//! Reads the wal-index that programs on the primary use. It decides which frames are committed.
//!
//! A commit frame alone does not decide. A program can be killed after it wrote the frame and
//! before it updated the wal-index. The next writer then overwrites the frame (`walFrames` in
//! wal.c).
//!
//! | how the kernel serves `-shm` | where its bytes are | how litefs reads them |
//! |---|---|---|
//! | by passthrough | in the backing file | from that file |
//! | from its cache | in the mount's page cache | by a descriptor in the mount ([`Current`]) |
//!
//! litefs has that descriptor opened before the first write to the WAL. It is closed with the last
//! program.
//!
//! INV-DB-7: while programs use a wal-index, only commits that it shows are captured from the WAL.
//! A commit that waits for other nodes is the exception (`primary::pending`, `primary::at_sync`).

use std::fs::File;
use std::sync::atomic::Ordering;

use litefs_fuse::Current;
use litefs_sqlite_format::wal_index::{self, HEADER_LEN, WalIndexHeader};

use crate::Programs;
use litefs_base::files::{read_full, with_suffix};

/// A writer updates the two copies of the header one after the other.
const HEADER_TRY_COUNT: u32 = 100;

/// The header of the wal-index that programs use.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LiveHeader {
    /// There is no such wal-index. The next program builds one from the frames.
    Absent,
    /// A program is writing the header, or died while it did.
    Invalid,
    Valid(WalIndexHeader),
}

/// A descriptor of the wal-index that serves many captures, with its `Programs::index_no`.
#[derive(Debug)]
pub(crate) struct KeptIndex(Current, u64);

impl Programs {
    /// Notes that the name of the wal-index has another file, or none.
    pub fn index_replaced(&self) {
        self.index_no.fetch_add(1, Ordering::AcqRel);
    }

    /// Counts a program that opens the wal-index.
    pub fn index_opened(&self) {
        self.quiet.before_open();
        self.index_replaced();
        self.index_users.fetch_add(1, Ordering::AcqRel);
        self.is_index_unreadable.store(false, Ordering::Release);
        // This may be a new wal-index.
        self.attach_at_next_write();
    }

    /// Has the next write to the WAL ask first, so that it attaches the wal-index.
    pub(crate) fn attach_at_next_write(&self) {
        if !self.files.node.has_passthrough() {
            self.files.node.invalidate(|inv| {
                let wal = inv.file(&with_suffix(&self.files.paths.relative, "-wal"));
                wal.iter().for_each(|wal| inv.ask_before_write(wal));
            });
        }
    }

    /// Counts a program that closes the wal-index.
    pub fn index_closed(&self) {
        let users = &self.index_users;
        let _ = users.try_update(Ordering::AcqRel, Ordering::Acquire, |n| n.checked_sub(1));
    }

    /// Returns whether a program has the wal-index open.
    #[must_use]
    pub fn is_index_open(&self) -> bool {
        self.index_users.load(Ordering::Acquire) > 0
    }

    /// Returns whether programs use a wal-index that litefs can read.
    pub(crate) fn trusts_index(&self) -> bool {
        self.is_index_open() && (self.files.node.has_passthrough() || self.live_index().is_some())
    }

    /// Opens the wal-index that programs use, if there is one and litefs can read it.
    pub(crate) fn live_index(&self) -> Option<Current> {
        let index = self
            .is_index_open()
            .then(|| Current::open(&self.files.paths.shm));
        (index?.ok()).filter(|index| self.files.node.has_passthrough() || index.is_cached())
    }

    /// Reads the header of the wal-index that programs use.
    pub(crate) fn live_header(&self) -> LiveHeader {
        (self.live_index()).map_or(LiveHeader::Absent, |index| read_live_header(&index))
    }

    /// Does the same, and keeps the file open in `kept`. Without passthrough the file to read may
    /// change at any time, so none is kept.
    pub(crate) fn live_header_by(&self, kept: &mut Option<KeptIndex>) -> LiveHeader {
        if !self.is_index_open() || !self.files.node.has_passthrough() {
            *kept = None;
            return self.live_header();
        }
        let no = self.index_no.load(Ordering::Acquire);
        if kept.as_ref().is_none_or(|kept| kept.1 != no) {
            *kept = self.live_index().map(|index| KeptIndex(index, no));
        }
        match kept {
            Some(KeptIndex(index, _)) => read_live_header(index),
            None => LiveHeader::Absent,
        }
    }
}

/// A header that litefs has spoiled still tells what readers have seen (`primary::at_sync`).
fn read_live_header(shm: &File) -> LiveHeader {
    let decode = |bytes: &[u8]| {
        (WalIndexHeader::decode_copies(bytes).ok()).or_else(|| wal_index::decode_spoiled(bytes))
    };
    read_copies(shm, decode).map_or(LiveHeader::Invalid, LiveHeader::Valid)
}

/// Reads the header of a wal-index, if it has a valid one.
pub(crate) fn read_header(shm: &File) -> Option<WalIndexHeader> {
    read_copies(shm, |bytes| WalIndexHeader::decode_copies(bytes).ok())
}

fn read_copies(
    shm: &File,
    decode: impl Fn(&[u8]) -> Option<WalIndexHeader>,
) -> Option<WalIndexHeader> {
    let mut bytes = [0; 2 * HEADER_LEN];
    for _ in 0..HEADER_TRY_COUNT {
        if read_full(shm, &mut bytes, 0).ok()? < bytes.len() {
            return None;
        }
        if let Some(header) = decode(&bytes) {
            return Some(header);
        }
        std::hint::spin_loop();
    }
    None
}
