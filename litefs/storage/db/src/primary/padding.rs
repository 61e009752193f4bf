//! Recognises a WAL whose damage is only in the padding of its last commit.
//!
//! Without `POWERSAFE_OVERWRITE`, SQLite repeats a commit frame up to the end of its sector. It
//! syncs before it writes the rest of the last copy (`walFrames` and `walWriteToLog` in wal.c). A
//! VFS that buffers writes can lose that rest, as in SQLite's walcrash4.test. The commit is whole.

use std::fs::File;
use std::io;

use litefs_sqlite_format::wal::{WAL_FRAME_HEADER_LEN, WalFrameHeader, WalHeader};
use litefs_sqlite_format::wal_index::WalIndexHeader;

use super::wal::read_intact;

/// `SQLITE_MAX_PAGE_SIZE` is also the largest sector (`MAX_SECTOR_SIZE` in pager.c).
const MAX_SECTOR_LEN: usize = 1 << 16;

/// Returns whether the last frame is damaged, and the checksum in the wal-index shows that all
/// frames after the commit frame `commit_no` were copies of it.
pub(super) fn is_all_that_is_torn(
    wal: &File,
    header: &WalHeader,
    commit_no: u32,
    index: &WalIndexHeader,
) -> io::Result<bool> {
    let mut frame = vec![0; WAL_FRAME_HEADER_LEN + header.page_size.len()];
    let copies = commit_no..index.mx_frame;
    if commit_no == 0
        || copies.len() > MAX_SECTOR_LEN.div_ceil(frame.len())
        || read_intact(wal, header, index.mx_frame, &mut frame)?.is_some()
    {
        return Ok(false);
    }
    let commit = read_intact(wal, header, commit_no, &mut frame)?;
    let page = &frame[WAL_FRAME_HEADER_LEN..];
    let repeat =
        |it: WalFrameHeader, _| WalFrameHeader::next(header, it.checksum, it.pgno, it.commit, page);
    Ok(commit.is_some_and(|it| copies.fold(it, repeat).checksum == index.frame_checksum))
}
