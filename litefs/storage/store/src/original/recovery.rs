//! Makes a copy of one database as the original would show it at its next start.
//!
//! For the original a transaction is committed once its LTX file exists. So the last LTX file
//! decides, in these steps (source: superfly/litefs, db.go, `DB.Open` and `syncWALToLTX`):
//!
//! 1. A hot journal is rolled back.
//! 2. The WAL counts up to the end of the last LTX file, and not at all if it has other salts.
//! 3. The last LTX file is applied again. A node may have died before it had written the pages.
//! 4. The pages must have the checksum that this file names.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use litefs_ltx::{FileName, Header, PageSize, Pgno, Pos, Txid};
use litefs_sqlite_format::header::{self, DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::journal::{self, JournalError};
use litefs_sqlite_format::wal::{WAL_FRAME_HEADER_LEN, WalReader};

use super::{DATABASE, Error, JOURNAL, LTX, WAL, if_found, list, ltx_v1};
use litefs_db::DbError;
use litefs_db::files::view::read_wal_header;
use litefs_db::page_checksums::PageChecksums;

const SCAN_THREADS: usize = 2;

/// A recovered database. A removed one has no pages, and one that was never written is at zero.
#[derive(Debug)]
pub struct Recovered {
    pub(crate) pos: Pos,
    /// Time of the last transaction, in milliseconds since 1970; zero if it is unknown.
    pub(crate) timestamp_ms: i64,
    pub checksums: PageChecksums,
}

/// Writes the database of the directory `dir` into the empty file `copy`.
///
/// # Errors
/// Disk, or files that are damaged or do not belong together.
pub fn recover(dir: &Path, mut copy: &File) -> Result<Recovered, Error> {
    let last = last_ltx(dir)?.map(|(_, path)| LastLtx::open(path));
    let last = last.transpose()?;
    with_file(&dir.join(DATABASE), "copy", |mut database| {
        io::copy(&mut database, &mut copy).map(drop)
    })?;
    with_file(&dir.join(JOURNAL), "roll back", |journal| {
        roll_back(journal, copy)
    })?;
    with_file(&dir.join(WAL), "checkpoint", |wal| {
        checkpoint(wal, last.as_ref().map(|last| &last.header), copy)
    })?;
    match last {
        Some(last) => last.apply(copy),
        None => Ok(without_history(copy).map_err(DbError::io("read", &dir.join(DATABASE)))?),
    }
}

/// Finds the LTX file with the highest TXID.
pub(super) fn last_ltx(dir: &Path) -> Result<Option<(Txid, PathBuf)>, DbError> {
    let with_txid = |path: PathBuf| {
        let name: FileName = path.file_name()?.to_str()?.parse().ok()?;
        Some((name.max, path))
    };
    Ok(list(&dir.join(LTX))?
        .into_iter()
        .filter_map(with_txid)
        .max())
}

/// Runs a step with a file, if that exists.
fn with_file(
    path: &Path,
    what: &'static str,
    step: impl FnOnce(&File) -> io::Result<()>,
) -> Result<(), DbError> {
    let file = if_found(File::open(path)).map_err(DbError::io("open", path))?;
    file.map_or(Ok(()), |file| step(&file).map_err(DbError::io(what, path)))
}

/// Returns the positions from which the last LTX files lead to `end`, oldest first, and `end`.
pub(super) fn positions_until(dir: &Path, end: Pos) -> Result<Vec<Pos>, DbError> {
    const MAX_FILE_COUNT: usize = 4096;
    let mut paths = list(&dir.join(LTX))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "ltx"));
    paths.sort(); // the names begin with the first TXID, in 16 digits
    let mut positions = vec![end];
    for path in paths.iter().rev().take(MAX_FILE_COUNT) {
        let read = File::open(path).and_then(|file| ltx_v1::read(file, |_, _| Ok(())));
        let Some((header, _)) = read.ok().filter(|(_, pos)| positions.last() == Some(pos)) else {
            break;
        };
        positions.extend(header.pre_apply_checksum.map(|post_apply_checksum| Pos {
            txid: header.min_txid.prev(),
            post_apply_checksum,
        }));
    }
    positions.reverse();
    Ok(positions)
}

/// The last LTX file of a database, verified.
struct LastLtx {
    path: PathBuf,
    file: File,
    header: Header,
    pos: Pos,
}

impl LastLtx {
    fn open(path: PathBuf) -> Result<LastLtx, DbError> {
        let file = File::open(&path).map_err(DbError::io("open", &path))?;
        let (header, pos) =
            ltx_v1::read(&file, |_, _| Ok(())).map_err(DbError::io("read", &path))?;
        Ok(LastLtx {
            path,
            file,
            header,
            pos,
        })
    }

    fn apply(self, copy: &File) -> Result<Recovered, Error> {
        let (page_size, page_count) = (self.header.page_size, self.header.commit);
        let write = |pgno, page: &[u8]| copy.write_all_at(page, page_size.offset(pgno));
        let checksums = ltx_v1::read(&self.file, write)
            .and_then(|_| resize(copy, page_size, page_count))
            .and_then(|()| PageChecksums::scan(copy, page_size, page_count, SCAN_THREADS))
            .map_err(DbError::io("apply", &self.path))?;
        if checksums.total() != self.pos.post_apply_checksum {
            return Err(Error::Mismatch {
                found: checksums.total(),
                expected: self.pos,
            });
        }
        Ok(Recovered {
            pos: self.pos,
            timestamp_ms: self.header.timestamp_ms,
            checksums,
        })
    }
}

/// Describes a database that has no LTX file. Its pages count as the first transaction.
fn without_history(copy: &File) -> io::Result<Recovered> {
    let len = copy.metadata()?.len();
    let mut checksums = PageChecksums::new(PageSize::DEFAULT);
    if len > 0 {
        let mut head = [0; DB_HEADER_LEN];
        copy.read_exact_at(&mut head, 0)?;
        let invalid = |why| io::Error::new(ErrorKind::InvalidData, why);
        let head = DbHeader::parse(&head).ok_or_else(|| invalid("it is no SQLite database"))?;
        let page_count = header::page_count(&head, len);
        if len < head.page_size.len_of(page_count) {
            return Err(invalid("it is shorter than its header says"));
        }
        checksums = PageChecksums::scan(copy, head.page_size, page_count, SCAN_THREADS)?;
    }
    let pos = Pos {
        txid: Txid(u64::from(len > 0)),
        post_apply_checksum: checksums.total(),
    };
    Ok(Recovered {
        pos,
        timestamp_ms: 0,
        checksums,
    })
}

fn roll_back(journal: &File, copy: &File) -> io::Result<()> {
    let plan = match journal::playback(journal) {
        Ok(plan) => plan,
        Err(JournalError::Read(error)) => return Err(error),
        // The journal is empty or was zeroed: it protects nothing.
        Err(_) => return Ok(()),
    };
    copy_pages(journal, plan.pages, plan.page_size, copy)?;
    resize(copy, plan.page_size, plan.page_count)
}

/// Writes the WAL's transactions into the copy, up to that of the last LTX file.
fn checkpoint(wal: &File, last: Option<&Header>, copy: &File) -> io::Result<()> {
    let mut len = wal.metadata()?.len();
    let Some(header) = read_wal_header(wal)? else {
        return Ok(());
    };
    if let Some(last) = last {
        if (header.salts.0, header.salts.1) != (last.wal_salt1, last.wal_salt2) {
            return Ok(());
        }
        len = len.min(last.wal_offset.unsigned_abs() + last.wal_size.unsigned_abs());
    }
    let page_size = header.page_size;
    let mut bytes = vec![0; WAL_FRAME_HEADER_LEN + page_size.len()];
    let (mut cursor, mut uncommitted) = (header.start(), Vec::new());
    while cursor.offset(page_size) + bytes.len() as u64 <= len {
        let offset = cursor.offset(page_size);
        wal.read_exact_at(&mut bytes, offset)?;
        let mut reader = WalReader::new(header, cursor, &bytes);
        let Some(frame) = reader.next_frame() else {
            break;
        };
        uncommitted.push((frame.header.pgno, offset + WAL_FRAME_HEADER_LEN as u64));
        if frame.header.commit > 0 {
            copy_pages(wal, std::mem::take(&mut uncommitted), page_size, copy)?;
            resize(copy, page_size, frame.header.commit)?;
        }
        cursor = reader.cursor();
    }
    Ok(())
}

/// Copies pages, each from its offset in `from`, to their places in a database.
fn copy_pages(from: &File, pages: Vec<(Pgno, u64)>, size: PageSize, to: &File) -> io::Result<()> {
    let mut page = vec![0; size.len()];
    for (pgno, offset) in pages {
        from.read_exact_at(&mut page, offset)?;
        to.write_all_at(&page, size.offset(pgno))?;
    }
    Ok(())
}

fn resize(file: &File, page_size: PageSize, page_count: u32) -> io::Result<()> {
    file.set_len(page_size.len_of(page_count))
}
