//! Ends reads by programs whose files are no longer those of the database: they would see its past
//! for ever, and no error.
//!
//! By the kernel's passthrough they read without a daemon. A read transaction under way sees its
//! snapshot to the end. The next one has to end in an I/O error, or in "unable to open": programs
//! that repair themselves throw a database away that is "not a database" or "malformed".
//!
//! - A program asks for the size of the database (`pagerPagecount` in pager.c). After
//!   [`litefs_fuse::KEEP_FILE_ATTRIBUTES`] the kernel has to ask the dead mount:
//!   `SQLITE_IOERR_FSTAT`.
//! - It looks at a wal-index that it has mapped, and finds an invalid version: `SQLITE_CANTOPEN`.
//! - It reads the first page of the old file, because an older litefs let the kernel keep the size
//!   for an hour: see below.
//!
//! The header of the old file names another page size and another change counter. The counter makes
//! SQLite drop what it has cached and mapped (`sqlite3PagerSharedLock` in pager.c), so that it has
//! to read the page. By that the kernel forgets the attributes (`fuse_passthrough_read_iter` in
//! fs/fuse/passthrough.c). The page size makes it begin again (`lockBtree` in btree.c), and now the
//! size has to be asked for. The file no longer says that it is in WAL mode: the WAL that has its
//! name belongs to the next mount.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use litefs_sqlite_format::wal_index::{HEADER_LEN, WalIndexHeader, refuse};

/// The part of a database's header that changes: page size, versions, and the change counter.
const CHANGED: Range<usize> = 16..28;
/// Where the header has the change counter a second time ("version-valid-for").
const COUNTER_AGAIN: u64 = 92;
/// How much of a database has to be there for it to be one.
pub(super) const DATABASE_HEADER_LEN: usize = 100;

/// Makes a wal-index useless for transactions that begin from now on. A file without a header is
/// left alone.
pub(super) fn end_by_index(shm: &File) -> io::Result<()> {
    let mut copies = [0; 2 * HEADER_LEN];
    match shm.read_exact_at(&mut copies, 0) {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        read => read?,
    }
    // One write, so that no reader sees half of it.
    refused_headers(&copies).map_or(Ok(()), |refused| shm.write_all_at(&refused, 0))
}

/// Both copies of the header of a wal-index.
pub(super) type IndexHeaders = [u8; 2 * HEADER_LEN];

/// Returns headers that SQLite refuses, in place of valid ones. Invalid headers need no change:
/// SQLite tries to rebuild the wal-index then, and fails on the dead mount.
pub(super) fn refused_headers(copies: &IndexHeaders) -> Option<IndexHeaders> {
    WalIndexHeader::decode_copies(copies).ok()?;
    let mut refused = *copies;
    refuse(&mut refused);
    Some(refused)
}

/// Changes the header of a file whose copy is in its place, so that no transaction can begin on it.
/// The file can be written now.
pub(super) fn end_by_header(old: &File) -> io::Result<()> {
    let mut header = [0; DATABASE_HEADER_LEN];
    old.read_exact_at(&mut header, 0)?;
    // One write, so that no program sees half of the change.
    old.write_all_at(&changed(&header)[CHANGED], CHANGED.start as u64)
}

fn changed(header: &[u8; DATABASE_HEADER_LEN]) -> [u8; DATABASE_HEADER_LEN] {
    let mut changed = *header;
    let page_size: u16 = match header[16..18] {
        [0x10, 0x00] => 8192,
        _ => 4096,
    };
    changed[16..18].copy_from_slice(&page_size.to_be_bytes());
    changed[18..20].fill(1);
    changed[24] ^= 0x80;
    changed
}

/// Repairs a copy that was made of a file after [`end_by_header`], with what the header was before.
pub(super) fn repair_header(copy: &File, before: &[u8; DATABASE_HEADER_LEN]) -> io::Result<()> {
    let mut header = before[CHANGED].to_vec();
    let at = header.len() - 4;
    copy.read_exact_at(&mut header[at..], COUNTER_AGAIN)?;
    copy.write_all_at(&header, CHANGED.start as u64)?;
    copy.sync_all()
}

/// Returns whether a file differs from its copy, except in the bytes that [`end_by_header`]
/// changes.
pub(super) fn differ(old: &File, copy: &File) -> io::Result<bool> {
    let len = old.metadata()?.len();
    if copy.metadata()?.len() != len {
        return Ok(true);
    }
    let (mut a, mut b) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    let mut at = CHANGED.end as u64;
    while at < len {
        let n = usize::try_from(len - at).map_or(a.len(), |rest| rest.min(a.len()));
        old.read_exact_at(&mut a[..n], at)?;
        copy.read_exact_at(&mut b[..n], at)?;
        if a[..n] != b[..n] {
            return Ok(true);
        }
        at += n as u64;
    }
    Ok(false)
}
