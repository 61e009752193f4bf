//! The feed's side of a database's tap: takes its ranges, and reads the pages before them.

use std::sync::Arc;
use std::thread::Thread;

use litefs_fuse::Current;
use litefs_ltx::{Pgno, Txid, page_checksum};
use litefs_rows::{Page, Pages};
use parking_lot::MutexGuard;

use super::old_pages::{OldPages, WalFrames};
use super::tap::{Tap, TapRoom, TappedRange};
use super::{Db, Inner};
use litefs_base::files::read_padded;

/// The longest journal that is searched for a page. A commit waits for that search.
const MAX_JOURNAL_LEN: u64 = 256 << 10;

/// Makes a database record its ranges, until this is dropped. A database has one at a time.
#[derive(Debug)]
pub struct TapReader {
    db: Arc<Db>,
    tap: Arc<Tap>,
}

/// The pages of a database after the last range that was taken. It keeps the file open.
pub struct TappedPages<'a> {
    reader: &'a TapReader,
    main: Option<Option<Current>>,
}

impl TapReader {
    /// Taps a database, and has `reader` unparked at each new position. The first range has no
    /// writes, and ends at the present position.
    #[must_use]
    pub fn open(db: Arc<Db>, room: Arc<TapRoom>, reader: Thread) -> TapReader {
        let tap = Arc::new(Tap::new(room, reader));
        db.status.set_tap(&tap);
        TapReader { db, tap }
    }

    /// Returns the database.
    #[must_use]
    pub fn db(&self) -> &Arc<Db> {
        &self.db
    }

    /// Returns whether a range is waiting.
    #[must_use]
    pub fn has_ranges(&self) -> bool {
        !self.tap.is_empty() || !self.tap.ends_at(self.db.pos())
    }

    /// Takes the oldest range, if it ends at or before `txid`.
    #[must_use]
    pub fn take_up_to(&self, txid: Txid) -> Option<TappedRange> {
        // The database's lock is needed only if the position has moved without a range.
        let _inner = (!self.tap.ends_at(self.db.pos())).then(|| self.lock());
        self.tap.pop_if(|range| range.pos.txid <= txid)
    }

    /// Returns the pages after the last range that was taken.
    #[must_use]
    pub fn pages(&self) -> TappedPages<'_> {
        TappedPages {
            reader: self,
            main: None,
        }
    }

    /// Takes the database's lock, and makes the queue end at its position (INV-FEED-3).
    fn lock(&self) -> MutexGuard<'_, Inner> {
        let inner = self.db.state.lock_quietly();
        if !self.tap.ends_at(inner.pos) {
            let range = TappedRange {
                pos: inner.pos,
                page_count: inner.page_count,
                timestamp_ms: self.db.published().timestamp_ms,
                writes: None,
            };
            self.tap.push(inner.pos, range);
        }
        inner
    }
}

impl Pages for TappedPages<'_> {
    fn page(&mut self, number: u32) -> Option<Page> {
        let (TapReader { db, tap }, pgno) = (self.reader, Pgno::new(number)?);
        let (size, want) = {
            let inner = self.reader.lock();
            if let Some(page) = tap.old_page(number) {
                return page;
            }
            (inner.page_size?, inner.checksums.get(pgno)?)
        };
        // Most pages are in the file. It is read without the lock, because the disk may be slow.
        let mut page = vec![0; size.len()];
        let main = (self.main).get_or_insert_with(|| Current::open(&db.paths.main).ok());
        let is_read = read_padded(main.as_ref()?, &mut page, size.offset(pgno)).is_ok();
        if is_read && page_checksum(pgno, &page) == want {
            return Some(page.into());
        }
        let inner = self.reader.lock();
        if let Some(page) = tap.old_page(number) {
            return page;
        }
        let frame_of = |pgno| inner.as_read_only()?.frame_of(pgno);
        let frames = match inner.as_writable() {
            Some(_) => WalFrames::Captured(&db.programs),
            None => WalFrames::Written(&frame_of),
        };
        let mut old = OldPages::new(&db.files, &inner, frames).with_journal_up_to(MAX_JOURNAL_LEN);
        old.read(pgno, &mut page).then(|| page.into())
    }
}
