//! Reads the pages of a snapshot, while programs keep writing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use litefs_ltx::{Checksum, PageSize, Pgno, Pos, page_checksum};
use litefs_sqlite_format::journal;

use crate::history::merged::each_page;
use crate::history::retention::ReadPosition;
use crate::log::Milestone;
use crate::{Db, DbError, PageChecksums, View};
use litefs_base::files::read_padded;

/// How long to wait for a page to return to its captured version. Heartbeats wait meanwhile.
const CORRECTION_WAIT: Duration = Duration::from_secs(1);
const CORRECTION_PAUSE: Duration = Duration::from_millis(5);

/// The sender's side of a snapshot.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    db: Arc<Db>,
    start: Pos,
    page_size: PageSize,
    sums: PageChecksums,
    /// Checksums of the receiver's own copy, by page index; zero is none.
    have: Vec<u64>,
    next: u32,
    /// Pages that were read in another version than that of `start`.
    other: BTreeSet<Pgno>,
    wal: Option<SeenWal>,
    /// Positions of the local history, newest first.
    history: Vec<Milestone>,
    _position: ReadPosition,
}

/// A cached view of the WAL.
#[derive(Debug)]
struct SeenWal {
    /// `None` if the database has another page size now, or is gone.
    view: Option<View>,
    at: Instant,
    took: Duration,
}

impl SeenWal {
    /// Returns whether reading through the WAL again would be a small part of the work done since.
    fn is_old(&self) -> bool {
        self.at.elapsed() > self.took.saturating_mul(20).max(Duration::from_millis(50))
    }
}

impl OutgoingSnapshot {
    /// Pins the newest position, or `resume_at` if the log still continues from it, and opens the
    /// pages.
    ///
    /// # Errors
    /// The disk fails, or the database has no pages.
    pub fn open(
        db: Arc<Db>,
        have: Vec<u64>,
        resume_at: Option<Pos>,
        receiver_at: Pos,
    ) -> Result<OutgoingSnapshot, DbError> {
        db.primary().capture_wal()?;
        let inner = db.state.lock();
        let page_size = inner.page_size.ok_or_else(|| DbError::NoPages {
            path: db.paths.main.clone(),
        })?;
        let start = match resume_at {
            Some(pos) if db.history.check_position(pos).is_ok() => pos,
            _ => inner.pos,
        };
        let is_missing = |(pgno, sum): &(Pgno, Checksum)| {
            inner.checksums.get(*pgno) == Some(*sum) && have.get(pgno.index()) != Some(&sum.get())
        };
        if let Some((pgno, _)) = db
            .damage
            .damaged_pages(usize::MAX)
            .into_iter()
            .find(is_missing)
        {
            // INV-ROT-1. The snapshot would fail only after all other pages were sent.
            let (pgno, path) = (pgno.get(), db.paths.main.clone());
            return Err(DbError::PageChanged { pgno, path });
        }
        let sums = inner.checksums.clone();
        let _position = db.history.add_reader(start.txid);
        drop(inner);
        let history = db.history.history_for(receiver_at);
        Ok(OutgoingSnapshot {
            start,
            page_size,
            sums,
            have,
            next: 1,
            other: BTreeSet::new(),
            wal: None,
            history,
            _position,
            db,
        })
    }

    /// Returns the position pinned.
    #[must_use]
    pub fn start(&self) -> Pos {
        self.start
    }

    /// Returns positions of the local history up to the receiver's TXID, newest first.
    #[must_use]
    pub fn history(&self) -> &[Milestone] {
        &self.history
    }

    /// Returns bytes per page.
    #[must_use]
    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Returns how many pages the snapshot has.
    #[must_use]
    pub fn page_count(&self) -> u32 {
        self.sums.page_count()
    }

    /// Returns whether each page so far was read in its version at the pinned position.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.other.is_empty()
    }

    /// Skips pages that the receiver has from an earlier try.
    pub fn seek(&mut self, next: Pgno) {
        self.next = next.get();
    }

    /// Reads some pages, ascending in the first pass; none when all have been read.
    ///
    /// # Errors
    /// The disk fails.
    pub fn next_pages(&mut self, max_bytes: usize) -> Result<Vec<(Pgno, Bytes)>, DbError> {
        let count = (max_bytes / self.page_size.len()).max(1);
        let lock_pgno = self.page_size.lock_pgno();
        let mut wanted = Vec::with_capacity(count);
        while wanted.len() < count && self.next <= self.sums.page_count() {
            if let Some(pgno) = Pgno::new(self.next)
                && pgno != lock_pgno
                && self.sums.get(pgno).map(Checksum::get)
                    != self.have.get(pgno.index()).copied().filter(|s| *s != 0)
            {
                wanted.push(pgno);
            }
            self.next += 1;
        }
        self.read(&wanted)
    }

    fn read(&mut self, wanted: &[Pgno]) -> Result<Vec<(Pgno, Bytes)>, DbError> {
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let io = || DbError::io("read", &self.db.paths.main);
        let main = litefs_fuse::Current::open(&self.db.paths.main).map_err(io())?;
        let mut is_fresh = false;
        let mut elsewhere: Option<[BTreeMap<Pgno, Vec<u8>>; 2]> = None;
        let len = self.page_size.len();
        // Neighbours are read at once: the first pass is one long run.
        let mut block = vec![0; wanted.len() * len];
        let mut at = 0;
        for run in wanted.chunk_by(|a, b| a.get() + 1 == b.get()) {
            let bytes = &mut block[at..at + run.len() * len];
            read_padded(&main, bytes, self.page_size.offset(run[0])).map_err(io())?;
            at += bytes.len();
        }
        for (pgno, page) in wanted.iter().zip(block.chunks_exact_mut(len)) {
            let Some(want) = self.sums.get(*pgno) else {
                continue;
            };
            if page_checksum(*pgno, page) == want {
                continue;
            }
            // The page is newer, or not checkpointed yet, so look in the WAL. Scanning a long WAL
            // is slow, so its view is cached for a while. Pages that the view lacks are read again
            // at the end.
            if !is_fresh && self.wal.as_ref().is_none_or(|seen| seen.is_old()) {
                let began = Instant::now();
                let view = View::open(&self.db.paths, true)?;
                self.wal = Some(SeenWal {
                    view: view.filter(|v| v.page_size == self.page_size),
                    at: Instant::now(),
                    took: began.elapsed(),
                });
                is_fresh = true;
            }
            if let Some(view) = self.wal.as_ref().and_then(|seen| seen.view.as_ref()) {
                view.page(*pgno, page).map_err(io())?;
            }
            if page_checksum(*pgno, page) == want {
                continue;
            }
            // During a transaction in a rollback mode, the journal has the old page. Only the log
            // has the pages of a pending commit, which may be waiting for this snapshot.
            let elsewhere =
                elsewhere.get_or_insert_with(|| [self.pages_in_journal(), self.pending_pages()]);
            let mut versions = elsewhere.iter().filter_map(|pages| pages.get(pgno));
            match versions.find(|p| page_checksum(*pgno, p) == want) {
                Some(old) => page.copy_from_slice(old),
                None => {
                    self.other.insert(*pgno);
                }
            }
        }
        let block = Bytes::from(block);
        let pages = block.chunks_exact(len).map(|page| block.slice_ref(page));
        Ok(wanted.iter().copied().zip(pages).collect())
    }

    /// Reads the old pages that the journal saved, if there is a journal.
    fn pages_in_journal(&self) -> BTreeMap<Pgno, Vec<u8>> {
        let mut pages = BTreeMap::new();
        let Ok(file) = File::open(&self.db.paths.journal) else {
            return pages;
        };
        let plan = match journal::playback(&file) {
            Ok(plan) if plan.page_size == self.page_size => plan,
            _ => return pages,
        };
        let mut page = vec![0; self.page_size.len()];
        for (pgno, offset) in plan.pages {
            if file.read_exact_at(&mut page, offset).is_ok() {
                pages.entry(pgno).or_insert_with(|| page.clone());
            }
        }
        pages
    }

    /// Reads the pages of the last transaction from the log, if programs do not see it yet.
    fn pending_pages(&self) -> BTreeMap<Pgno, Vec<u8>> {
        let mut pages = BTreeMap::new();
        if self.db.is_last_seen() {
            return pages;
        }
        let Some(Ok(record)) = self.db.log.newest_first().next() else {
            return pages;
        };
        let _ = each_page(&record.ltx, self.page_size, |pgno, page| {
            pages.insert(pgno, page.to_vec());
        });
        pages
    }

    /// Rereads the pages that were sent in a wrong version and that the log will not correct.
    /// Returns none when all are right.
    ///
    /// # Errors
    /// The disk fails, or a page stays wrong.
    pub fn corrections(&mut self) -> Result<Vec<(Pgno, Bytes)>, DbError> {
        let deadline = Instant::now() + CORRECTION_WAIT;
        loop {
            self.db.primary().capture_wal()?;
            let inner = self.db.state.lock();
            let wrong: Vec<Pgno> = self
                .other
                .iter()
                .copied()
                .filter(|p| inner.checksums.get(*p) == self.sums.get(*p))
                .collect();
            drop(inner);
            self.other.clear();
            if wrong.is_empty() {
                return Ok(Vec::new());
            }
            self.wal = None;
            let mut pages = self.read(&wrong)?;
            pages.retain(|(p, _)| !self.other.contains(p));
            if !pages.is_empty() {
                return Ok(pages);
            }
            if Instant::now() > deadline {
                break;
            }
            // Wait for a transaction in a rollback mode to end.
            #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
            std::thread::sleep(CORRECTION_PAUSE);
        }
        self.db
            .repair()
            .check_pages(&Vec::from_iter(self.other.iter().copied()))?;
        let pgno = self.other.first().map_or(0, |p| p.get());
        Err(DbError::PageChanged {
            pgno,
            path: self.db.paths.main.clone(),
        })
    }

    /// Returns the current position. No page that was read is newer.
    ///
    /// # Errors
    /// The disk fails.
    pub fn end(&self) -> Result<Pos, DbError> {
        self.db.primary().capture_wal()?;
        Ok(self.db.pos())
    }
}
