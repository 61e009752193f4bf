//! Makes a file of the present state of a database, or of a recent one, while programs write.
//!
//! The file begins as a clone of the database, which shares its blocks where the file system can.
//! Then only the pages that differ are written. The log has only new versions of pages, so it
//! reaches a past state if it has an earlier version of each page that has changed since.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use litefs_ltx::{Decoder, PageSize, Pgno, Pos};

use super::OutgoingSnapshot;
use crate::log::RecordMeta;
use crate::{Db, DbError, PageChecksums};

const READ_LEN: usize = 1 << 20;

/// The record of a state, and the record after it if there is one.
type Found = (RecordMeta, Option<RecordMeta>);

/// Fills `out`, which is empty or has an earlier copy, with the last state that `admits`. Returns
/// `None` if the log does not reach that state.
///
/// # Errors
/// The disk fails.
pub fn copy_state(
    db: &Arc<Db>,
    out: &File,
    admits: &dyn Fn(&RecordMeta) -> bool,
) -> Result<Option<Found>, DbError> {
    let failed = || DbError::io("copy", &db.paths.main);
    let published = db.published();
    let Some(size) = PageSize::new(published.page_size).filter(|_| published.page_count > 0) else {
        return Ok(None);
    };
    // This fails on file systems such as ext4 (ioctl_ficlone(2)). All pages are written then.
    let main = File::open(&db.paths.main).map_err(failed())?;
    let _ = rustix::fs::ioctl_ficlone(out, main);
    let count = out.metadata().map_err(failed())?.len() / u64::from(size.get());
    let have = PageChecksums::scan(out, size, count.try_into().unwrap_or(0), 1).map_err(failed())?;
    let mut snapshot = OutgoingSnapshot::open(db.clone(), have.to_raw(), None, Pos::ZERO)?;
    let size = snapshot.page_size();
    let write = |pgno, page: &[u8]| out.write_all_at(page, size.offset(pgno)).map_err(failed());
    loop {
        let mut pages = snapshot.next_pages(READ_LEN)?;
        if pages.is_empty() {
            pages = snapshot.corrections()?;
        }
        if pages.is_empty() {
            break;
        }
        (pages.iter()).try_for_each(|(pgno, page)| write(*pgno, page))?;
    }
    let Some((found, next)) = apply_log(db, &snapshot, admits, &write)? else {
        return Ok(None);
    };
    out.set_len(size.len_of(found.commit)).map_err(failed())?;
    let sums = PageChecksums::scan(out, size, found.commit, 1).map_err(failed())?;
    Ok((found.commit > 0 && sums.total() == found.post_apply_checksum).then_some((found, next)))
}

/// Finds the state in the log, and writes its version of each page that the copy may have in
/// another.
fn apply_log(
    db: &Db,
    snapshot: &OutgoingSnapshot,
    admits: &dyn Fn(&RecordMeta) -> bool,
    write: &impl Fn(Pgno, &[u8]) -> Result<(), DbError>,
) -> Result<Option<Found>, DbError> {
    let (start, end, size) = (snapshot.start(), snapshot.end()?, snapshot.page_size());
    // A log may have nothing but its base.
    let mut found =
        (db.log.end()).filter(|last| last.pos() == start && start == end && admits(last));
    let (mut next, mut least_count) = (None, snapshot.page_count());
    let (mut wanted, mut written) = (BTreeSet::new(), BTreeSet::new());
    let mut page = vec![0; size.len()];
    for record in db.log.newest_first().map_while(Result::ok) {
        let (meta, is_after_start) = (record.meta, record.meta.max_txid > start.txid);
        if meta.max_txid > end.txid {
            continue;
        }
        if found.is_none() && admits(&meta) {
            found = Some(meta);
            wanted.extend((least_count..meta.commit).filter_map(|index| Pgno::new(index + 1)));
            wanted.retain(|pgno: &Pgno| pgno.get() <= meta.commit && *pgno != size.lock_pgno());
        }
        if found.is_some() && !is_after_start && wanted.is_empty() || meta.page_size != size {
            break;
        }
        let decoder = Decoder::new(&record.ltx).map_err(db.files.ltx_error())?;
        let index = decoder.index().map_err(db.files.ltx_error())?;
        if found.is_none() {
            wanted.extend(index.entries().iter().map(|entry| entry.pgno));
            (next, least_count) = (Some(meta), least_count.min(meta.commit));
            continue;
        }
        for entry in index.entries() {
            if (wanted.remove(&entry.pgno) || is_after_start) && written.insert(entry.pgno) {
                (decoder.page_at(*entry, &mut page)).map_err(db.files.ltx_error())?;
                write(entry.pgno, &page)?;
            }
        }
    }
    Ok(found
        .filter(|_| wanted.is_empty())
        .map(|found| (found, next)))
}
