//! Makes ranges of the pages that differ from the savepoint.
//!
//! Before an undo they are the undone commits, which become an entry of `diverged`. After it they
//! are all that a replica needs. The log serves neither, because a large commit resets it.
//!
//! INV-UNDO-3: in the epoch of an undo, a replica at the savepoint gets no undone commit.

use std::io;

use litefs_ltx::{Checksum, Pgno, Pos};

use super::{changed_pages, max_range_len, meta_between, with_present};
use crate::former_pages::ReadPage;
use crate::log::{Record, RecordMeta};
use crate::range::RANGE_LEN;
use crate::savepoint::Shortcut;
use crate::{Content, Db, DbError, PageChecksums};
use litefs_base::files::free_len;

/// Returns the position of a database at the savepoint, and the checksums of its pages then.
fn base(db: &Db, inner: &Content) -> Option<(Pos, PageChecksums)> {
    let saved = db.node.hooks.savepoint.saved(&db.name)?;
    let former = saved.pages(&db.node.disk, &inner.checksums)?;
    Some((saved.pos, former.sums().clone()))
}

fn record(db: &Db, meta: RecordMeta, pgnos: &[Pgno], present: ReadPage<'_>) -> io::Result<Record> {
    let read = |pgno: &Pgno| {
        let mut page = vec![0; meta.page_size.len()];
        present(*pgno, &mut page).then_some((*pgno, page))
    };
    let pages: Option<Vec<_>> = pgnos.iter().map(read).collect();
    let pages = pages.ok_or_else(|| io::Error::other("a page does not have its checksum"))?;
    let ltx = db.history.encode(Vec::new(), &meta, pages.into_iter());
    let ltx = ltx.map_err(io::Error::other)?.into();
    Ok(Record { meta, ltx })
}

/// Saves the changes since the savepoint as an entry of diverged transactions.
///
/// Changes that are too large for one range take several, with TXIDs that no commit had.
///
/// # Errors
/// The disk fails, or the entry would take over half of its free space.
pub fn save_undone(db: &Db) -> Result<(), DbError> {
    with_present(db, |inner, present| {
        let Some(page_size) = inner.page_size else {
            return Ok(()); // it was removed
        };
        let base = base(db, inner);
        let fork = base.as_ref().map(|(pos, _)| *pos);
        let (mut at, mut sums) = (base.filter(|(_, sums)| sums.page_size() == page_size))
            .unwrap_or_else(|| (Pos::ZERO, PageChecksums::new(page_size)));
        let pgnos = changed_pages(&sums, &inner.checksums);
        let len = (pgnos.len() * page_size.len()) as u64;
        if free_len(&db.paths.meta).is_some_and(|free| len > free / 2) {
            let full = io::ErrorKind::StorageFull.into();
            return Err(DbError::io("keep the changes of", &db.paths.main)(full));
        }
        let epoch = db.log.end().map_or(0, |end| end.epoch);
        let records = pgnos.chunks(RANGE_LEN / page_size.len()).map(|some| {
            for pgno in some {
                let sum = inner.checksums.get(*pgno).unwrap_or(Checksum::EMPTY);
                sums.set(*pgno, sum);
            }
            let mut txid = at.txid.next();
            if some.last() == pgnos.last() {
                sums.truncate(inner.page_count);
                txid = txid.max(inner.pos.txid);
            }
            let end = Pos {
                txid,
                post_apply_checksum: sums.total(),
            };
            let meta = meta_between(std::mem::replace(&mut at, end), end, &sums, epoch);
            record(db, meta, some, present)
        });
        db.history.diverged().save_undone(inner, fork, records)
    })
}

/// Notes the shortcut from the savepoint to the present position, for the streams of `epoch`.
pub fn note_shortcut(db: &Db, epoch: u64) {
    with_present(db, |inner, present| {
        let Some((from, sums)) = base(db, inner).filter(|(from, _)| from.txid < inner.pos.txid)
        else {
            return;
        };
        let pgnos = changed_pages(&sums, &inner.checksums);
        let fits = inner.page_size == Some(sums.page_size())
            && pgnos.len() * sums.page_size().len() <= max_range_len(db);
        let meta = meta_between(from, inner.pos, &inner.checksums, epoch);
        let range = fits.then(|| record(db, meta, &pgnos, present).ok());
        let range = range.flatten().map(Into::into);
        (db.node.hooks.savepoint).add_shortcut(&db.name, Shortcut { from, range, epoch });
    });
}
