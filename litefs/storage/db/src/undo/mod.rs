//! Takes a database back to the savepoint, by one new commit of its former pages.
//!
//! ```text
//! writes are revoked ─▶ plan ─▶ save the undone pages ─▶ prepare ─▶ commit ─▶ shortcut
//! ```
//!
//! The commit takes the way of a borrower's: the log gets it before the files (INV-LOAN-2). One
//! that is too large for a range is installed as a delta snapshot. A database that did not exist at
//! the savepoint is dropped.
//!
//! INV-UNDO-2: after an undo each page has the checksum that it had at the savepoint. The
//! exceptions are the leaves of the free list, and the counters in the first page. Those go on,
//! because SQLite takes a counter that it has seen as proof that its cache is current.
//!
//! | module | job |
//! |---|---|
//! | this one | the plan, and its commit |
//! | `changes` | the pages that differ from the savepoint, as ranges |

mod changes;

use std::sync::Arc;

use bytes::Bytes;
use litefs_ltx::{PageSize, Pgno, Pos, page_checksum};
use litefs_sqlite_format::page_sum;

use crate::former_pages::{FormerPages, ReadPage, steps};
use crate::history::merged::each_page;
use crate::log::{Milestone, RecordMeta};
use crate::old_pages::{OldPages, WalFrames};
use crate::primary::full_scan::MAX_RANGE_LEN;
use crate::range::{LtxRange, SnapshotStart, Upstream, Wants, from_log};
use crate::repair::is_plain;
use crate::savepoint::Saved;
use crate::{Content, Db, DbError, IncomingSnapshot, PageChecksums};
use litefs_base::disk::crash_point;

pub use changes::{note_shortcut, save_undone};

/// The offsets of the change counter, the schema cookie and the version-valid-for number
/// (sqlite.org/fileformat.html, "The Database Header").
const COUNTER_OFFSETS: [usize; 3] = [24, 40, 92];
/// The pages of a snapshot that are in memory at a time.
const PAGES_AT_ONCE: usize = 64;

/// Why a database cannot go back to the savepoint.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UndoError {
    /// The checksums of the savepoint are gone.
    #[error("its state before the migration is not known any more")]
    NoChecksums,
    /// The disk did not take the former pages.
    #[error("data.dir could not keep its former pages ({0})")]
    NotKept(String),
    /// No file has the former version of a page.
    #[error(
        "its page {0} was overwritten before litefs could keep it, as can happen with \
         journal_mode OFF or MEMORY, with synchronous=OFF, or after a power cut"
    )]
    PageLost(Pgno),
    /// The counters in its first page cannot be changed.
    #[error("its program encrypts it")]
    Encrypted,
    /// The disk or the log fails.
    #[error(transparent)]
    Db(#[from] DbError),
}

/// Calls `work` with the state of a database, and with a reader of the pages of its position.
fn with_present<T>(db: &Db, work: impl FnOnce(&Content, ReadPage<'_>) -> T) -> T {
    let inner = db.state.lock();
    let frame_of = |pgno| inner.as_read_only()?.frame_of(pgno);
    let frames = match inner.as_writable() {
        Some(_) => WalFrames::Captured(&db.programs),
        None => WalFrames::Written(&frame_of),
    };
    let mut present = OldPages::new(&db.files, &inner, frames);
    work(&inner, &mut |pgno, page| present.read(pgno, page))
}

/// Returns the pages of `to` that `from` lacks, or has in another version.
fn changed_pages(from: &PageChecksums, to: &PageChecksums) -> Vec<Pgno> {
    let changed = to
        .pages()
        .filter(|(pgno, sum)| from.get(*pgno) != Some(*sum));
    changed.map(|(pgno, _)| pgno).collect()
}

/// Returns the most bytes of pages in one range.
fn max_range_len(db: &Db) -> usize {
    MAX_RANGE_LEN.min(db.node.memory.for_transaction())
}

fn counters(first_page: &[u8]) -> [u32; 3] {
    let at = |offset: usize| first_page[offset..].first_chunk().copied();
    COUNTER_OFFSETS.map(|offset| at(offset).map_or(0, u32::from_be_bytes))
}

fn with_counters(first_page: &[u8], counters: [u32; 3]) -> Vec<u8> {
    let mut page = first_page.to_vec();
    for (offset, counter) in COUNTER_OFFSETS.into_iter().zip(counters) {
        page[offset..offset + size_of::<u32>()].copy_from_slice(&counter.to_be_bytes());
    }
    if page_sum::are_kept(first_page) {
        page_sum::put(&mut page);
    }
    page
}

/// Returns the former first page with counters that neither it nor the present one has had.
fn counted_on(former: &[u8], present: Option<&[u8]>) -> Vec<u8> {
    let (then, now) = (counters(former), counters(present.unwrap_or(former)));
    let [change, cookie] = [0, 1].map(|index| then[index].max(now[index]).wrapping_add(1));
    // The page count in the header is valid only while these two are equal.
    let valid_for = change.wrapping_add(then[2].wrapping_sub(then[0]));
    with_counters(former, [change, cookie, valid_for])
}

/// Keeps those of the pages whose former versions the log still has.
fn keep_from_log(db: &Db, former: &mut FormerPages, pgnos: &[Pgno]) {
    let mut records = db.log.newest_first().map_while(Result::ok);
    while pgnos.iter().any(|pgno| former.lacks(*pgno))
        && let Some(record) = records.next()
    {
        // A damaged record has no page with the right checksum.
        let _ = each_page(&record.ltx, former.sums().page_size(), |pgno, logged| {
            if pgnos.binary_search(&pgno).is_ok() {
                former.keep(&[pgno], &mut |_, page| {
                    page.copy_from_slice(logged);
                    true
                });
            }
        });
    }
}

/// A database as it was at the savepoint, for reading.
pub struct FormerState {
    db: Arc<Db>,
    saved: Arc<Saved>,
    page_size: PageSize,
    page_count: u32,
}

impl FormerState {
    /// Returns the length of the file in bytes.
    #[must_use]
    pub fn file_len(&self) -> u64 {
        self.page_size.len_of(self.page_count)
    }

    fn page(&self, pgno: Pgno) -> Result<Vec<u8>, UndoError> {
        let mut page = vec![0; self.page_size.len()];
        let is_read = with_present(&self.db, |inner, present| {
            let former = self.saved.pages(&self.db.node.disk, &inner.checksums);
            former.is_some_and(|former| former.read(pgno, &mut page, present))
        });
        is_read.then_some(page).ok_or(UndoError::PageLost(pgno))
    }

    /// Reads bytes that lie within one page. Programs may write the database meanwhile.
    ///
    /// # Errors
    /// The page is lost.
    pub fn read_at(&self, to: &mut [u8], offset: u64) -> std::io::Result<()> {
        let page_len = u64::from(self.page_size.get());
        let pgno = u32::try_from(offset / page_len + 1)
            .ok()
            .and_then(Pgno::new);
        let page = self.page(pgno.ok_or(std::io::ErrorKind::InvalidInput)?);
        let page = page.map_err(std::io::Error::other)?;
        let start = usize::try_from(offset % page_len).unwrap_or(0);
        let bytes = page.get(start..start + to.len());
        to.copy_from_slice(bytes.ok_or(std::io::ErrorKind::InvalidInput)?);
        Ok(())
    }
}

/// The plan of one database's way back.
pub struct Undo {
    db: Arc<Db>,
    from: Pos,
    /// `None` drops the database.
    former: Option<FormerState>,
    first_page: Vec<u8>,
    /// The pages to write, in order, and those of them that are free and become zeros.
    pgnos: Vec<Pgno>,
    blank: Vec<Pgno>,
    /// The checksums afterwards.
    sums: PageChecksums,
}

impl Undo {
    /// Finds the former version of each changed page. Returns `None` if the database is as it was.
    ///
    /// # Errors
    /// A page that the database needs is lost.
    pub fn plan(db: &Arc<Db>) -> Result<Option<Undo>, UndoError> {
        let saved = db.node.hooks.savepoint.saved(&db.name);
        with_present(db, |inner, present| match saved {
            Some(saved) => Undo::plan_pages(db, &saved, inner, present),
            None => Ok((inner.page_count > 0).then(|| Undo {
                db: db.clone(),
                from: inner.pos,
                former: None,
                first_page: Vec::new(),
                pgnos: Vec::new(),
                blank: Vec::new(),
                sums: PageChecksums::new(inner.checksums.page_size()),
            })),
        })
    }

    fn plan_pages(
        db: &Arc<Db>,
        saved: &Arc<Saved>,
        inner: &Content,
        present: ReadPage<'_>,
    ) -> Result<Option<Undo>, UndoError> {
        let former = saved.pages(&db.node.disk, &inner.checksums);
        let mut former = former.ok_or(UndoError::NoChecksums)?;
        let mut sums = former.sums().clone();
        let (page_size, page_count) = (sums.page_size(), sums.page_count());
        let mut pgnos = changed_pages(&inner.checksums, &sums);
        let mut wanted = Vec::from_iter(pgnos.iter().copied().filter(|pgno| former.lacks(*pgno)));
        if !wanted.is_empty() && former.fault().is_none() {
            // The log seldom has a free page, and the search for one would read all of it.
            let free = former.free_leaves(present);
            wanted.retain(|pgno| !free.contains(pgno));
            keep_from_log(db, &mut former, &wanted);
        }
        let lost = |former: &FormerPages, pgno| {
            let fault = former.fault().map(str::to_owned);
            fault.map_or(UndoError::PageLost(pgno), UndoError::NotKept)
        };
        let blank = Vec::from_iter(pgnos.iter().copied().filter(|pgno| former.lacks(*pgno)));
        let mut page = vec![0; page_size.len()];
        for pgno in &blank {
            if !former.free_leaves(present).contains(pgno) {
                return Err(lost(&former, *pgno));
            }
            sums.set(*pgno, page_checksum(*pgno, &page));
        }
        if !former.read(Pgno::ONE, &mut page, present) {
            return Err(lost(&former, Pgno::ONE));
        }
        let mut now = vec![0; inner.checksums.page_size().len()];
        let now = present(Pgno::ONE, &mut now).then_some(now);
        pgnos.retain(|pgno| *pgno != Pgno::ONE && sums.get(*pgno) != inner.checksums.get(*pgno));
        let has_first_page = |now: &Vec<u8>| with_counters(&page, counters(now)) == *now;
        if pgnos.is_empty() && page_count == inner.page_count && now.iter().any(has_first_page) {
            return Ok(None);
        }
        if !is_plain(&page) {
            return Err(UndoError::Encrypted);
        }
        let first_page = counted_on(&page, now.as_deref());
        sums.set(Pgno::ONE, page_checksum(Pgno::ONE, &first_page));
        pgnos.insert(0, Pgno::ONE);
        Ok(Some(Undo {
            db: db.clone(),
            from: inner.pos,
            former: Some(FormerState {
                db: db.clone(),
                saved: saved.clone(),
                page_size,
                page_count,
            }),
            first_page,
            pgnos,
            blank,
            sums,
        }))
    }

    /// Returns the state at the savepoint, if the database existed then.
    #[must_use]
    pub fn former(&self) -> Option<&FormerState> {
        self.former.as_ref()
    }

    fn pages(&self, pgnos: &[Pgno]) -> Result<Vec<(Pgno, Bytes)>, UndoError> {
        let page = |pgno: Pgno| match &self.former {
            _ if pgno == Pgno::ONE => Ok(self.first_page.clone()),
            Some(former) if self.blank.binary_search(&pgno).is_err() => former.page(pgno),
            _ => Ok(vec![0; self.sums.page_size().len()]),
        };
        (pgnos.iter().map(|pgno| Ok((*pgno, page(*pgno)?.into())))).collect()
    }

    /// Makes the commit, as one of `epoch`. The database does not change yet.
    ///
    /// # Errors
    /// The disk fails.
    pub fn prepare(&self, epoch: u64) -> Result<PreparedUndo, UndoError> {
        let (db, page_size, page_count) = (&self.db, self.sums.page_size(), self.sums.page_count());
        let end = Pos {
            txid: self.from.txid.next(),
            post_apply_checksum: self.sums.total(),
        };
        let prepared = |commit| PreparedUndo {
            db: db.clone(),
            epoch,
            end,
            commit,
        };
        // A log has one page size, even after its database was dropped.
        let is_same_size = db.log.end().is_none_or(|last| last.page_size == page_size);
        let fits = is_same_size && self.pgnos.len() * page_size.len() <= max_range_len(db);
        if fits || page_count == 0 {
            let meta = meta_between(self.from, end, &self.sums, epoch);
            let pages = self.pages(&self.pgnos)?.into_iter();
            let ltx = db.history.encode(Vec::new(), &meta, pages)?.into();
            let meta = from_log(&meta);
            return Ok(prepared(Commit::Range(LtxRange { meta, ltx })));
        }
        let start = SnapshotStart {
            sender_epoch: epoch,
            start: end,
            page_size: page_size.get(),
            page_count,
            next: Pgno::ONE,
            is_delta: is_same_size && db.published().page_count > 0,
        };
        let history = [end, self.from].map(|pos| Milestone { pos, epoch });
        let mut snapshot = IncomingSnapshot::begin(db.clone(), &start, page_size, history.into())?;
        for pgnos in self.pgnos.chunks(PAGES_AT_ONCE) {
            snapshot.pages(&self.pages(pgnos)?)?;
        }
        Ok(prepared(Commit::Snapshot(Box::new(snapshot))))
    }
}

/// Describes a range that leads from one position to another, whose pages have `sums`.
fn meta_between(from: Pos, to: Pos, sums: &PageChecksums, epoch: u64) -> RecordMeta {
    RecordMeta {
        epoch,
        min_txid: from.txid.next(),
        pre_apply_checksum: from.post_apply_checksum,
        timestamp_ms: litefs_base::clock::wall_ms(),
        ..RecordMeta::at(to, sums.page_size(), sums.page_count())
    }
}

enum Commit {
    Range(LtxRange),
    Snapshot(Box<IncomingSnapshot>),
}

/// The commit of an undo, before it is logged.
pub struct PreparedUndo {
    db: Arc<Db>,
    epoch: u64,
    end: Pos,
    commit: Commit,
}

impl PreparedUndo {
    /// Logs the commit durably, and applies it. Writes must be revoked as for a loan. With
    /// `hides_last`, a range waits for `Replica::decided`.
    ///
    /// # Errors
    /// The disk or the log fails, or the database has moved since the plan.
    pub fn commit(self, hides_last: bool) -> Result<Pos, DbError> {
        let (db, epoch, sync) = (&self.db, self.epoch, true);
        crash_point(steps::UNDO);
        match self.commit {
            Commit::Range(range) => {
                (db.replica()).apply_forwarded(&range, epoch, Wants { sync, hides_last })?
            }
            Commit::Snapshot(snapshot) => {
                let before = self.end.txid.prev();
                db.history.set_upstream(Arc::new(Upstream {
                    epoch,
                    table: Some(db.history.epoch_table(before, Some(epoch))),
                    origin: None,
                }));
                snapshot.finish(self.end)?
            }
        };
        crash_point(steps::UNDONE);
        Ok(self.end)
    }
}
