//! A model of SQLite for tests. It makes the writes of `wal.c` (3.54.1), in that or another order,
//! and calls the hooks of the mount.
//!
//! The model decides nothing about litefs. It knows which pages the database has, and counts how
//! often a commit became pending.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use litefs_ltx::{Checksum, PageSize, Pgno, page_checksum};
use litefs_sqlite_format::wal::{
    ByteOrder, WAL_FRAME_HEADER_LEN, WAL_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader,
    WalSalts, frame_offset,
};
use litefs_sqlite_format::wal_index::{WalIndex, WalIndexHeader};

use crate::page_checksums::PageChecksums;
use crate::{Db, DbError, NodeContext, Trust};

pub(crate) const PAGE_LEN: usize = 512;
/// The constant size of the database.
pub(crate) const PAGE_COUNT: u32 = 6;

/// How the writes of one call of `walFrames` reach the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Habit {
    /// Up to SQLite 3.54.
    HeaderFirst,
    /// From SQLite 3.55 on.
    PageFirst,
    /// Adjacent writes become one.
    Joined,
    /// Each write is cut in two, and the pieces come in any order.
    Shuffled,
    /// As `cksumvfs` of 3.40: the header comes first, and the page gets a checksum of its own.
    SumsPagesLate,
}

/// How a writer and its surroundings differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Kind {
    /// The daemon sees the wal-index, as with passthrough. Otherwise its backing file stays as it
    /// was at the start.
    pub(crate) shares_index: bool,
    /// Commits wait for other nodes.
    pub(crate) is_held: bool,
    /// Up to SQLite 3.50.1: a savepoint that is rolled back leaves frames without checksums.
    pub(crate) forgets_checksums: bool,
    /// The daemon looks at the WAL after each write, as its watcher may.
    pub(crate) is_watched: bool,
    pub(crate) habit: Habit,
}

/// A database in WAL mode, as all its programs see it.
pub(crate) struct Writer {
    pub(crate) db: Db,
    kind: Kind,
    main: File,
    wal: File,
    wal_header: Option<WalHeader>,
    /// What the wal-index shows.
    shown: WalIndexHeader,
    index: WalIndex<Vec<u8>>,
    is_backfilled: bool,
    /// `nCkpt`.
    restart_count: u32,
    random: u32,
    /// What readers see.
    pub(crate) pages: BTreeMap<u32, Vec<u8>>,
    /// How often a write became a pending commit.
    pub(crate) held_count: usize,
    /// The checksum of each state that readers saw, and which of them is captured.
    states: Vec<Checksum>,
    captured: usize,
    /// The bytes that programs have written in this round of the WAL, by offset.
    written: Vec<Option<u8>>,
    /// How often a page replaced one that the checksum cannot tell from it.
    pub(crate) twin_count: usize,
}

/// A write transaction.
pub(crate) struct Transaction {
    header: WalIndexHeader,
    /// The page of each frame since the transaction began.
    frames: Vec<u32>,
    /// The first frame whose checksum must be rewritten, or 0.
    resum_from: u32,
    pages: BTreeMap<u32, Vec<u8>>,
    savepoint: Option<(WalIndexHeader, usize, BTreeMap<u32, Vec<u8>>)>,
}

/// A page with one of four contents. The WAL's checksum cannot tell 0 from 1, nor 2 from 3: two top
/// bits differ whose weights cancel each other out.
pub(crate) fn page(pgno: u32, value: u8) -> Vec<u8> {
    let mut page = vec![value & 2; PAGE_LEN];
    page[300] = u8::try_from(pgno).unwrap();
    if value & 1 == 1 {
        page[203] ^= 0x80;
        page[215] ^= 0x80;
    }
    if pgno == 1 {
        page[..100].fill(0);
        page[..16].copy_from_slice(litefs_sqlite_format::header::DB_MAGIC);
        page[16..18].copy_from_slice(&u16::try_from(PAGE_LEN).unwrap().to_be_bytes());
        page[18..20].fill(2);
        page[28..32].copy_from_slice(&PAGE_COUNT.to_be_bytes());
    }
    page
}

fn sums_of(pages: &BTreeMap<u32, Vec<u8>>) -> PageChecksums {
    let mut sums = PageChecksums::new(PageSize::new(u32::try_from(PAGE_LEN).unwrap()).unwrap());
    for (pgno, page) in pages {
        let pgno = Pgno::new(*pgno).unwrap();
        sums.set(pgno, page_checksum(pgno, page));
    }
    sums
}

impl Writer {
    pub(crate) fn new(dir: &Path, kind: Kind) -> Writer {
        let node = NodeContext::new(dir.join("files"), dir.join("metas"), dir.join("mnt"));
        Writer::on(node, kind)
    }

    pub(crate) fn on(node: NodeContext, kind: Kind) -> Writer {
        node.role.view.publish(crate::RoleState::primary(0));
        node.mount
            .passthrough
            .store(kind.shares_index, Ordering::Release);
        for dir in [&node.dirs.files, &node.dirs.metas] {
            std::fs::create_dir_all(dir).unwrap();
        }
        let open = |suffix: &str| {
            let mut how = OpenOptions::new();
            how.read(true).write(true).create(true).truncate(false);
            how.open(node.dirs.files.join(format!("a.db{suffix}")))
                .unwrap()
        };
        let (main, wal, shm) = (open(""), open("-wal"), open("-shm"));
        let pages: BTreeMap<u32, Vec<u8>> = (1..=PAGE_COUNT).map(|p| (p, page(p, 0))).collect();
        main.write_all_at(&pages.values().flatten().copied().collect::<Vec<u8>>(), 0)
            .unwrap();
        let shown = WalIndexHeader {
            change: 0,
            is_init: true,
            big_end_cksum: ByteOrder::NATIVE == ByteOrder::Big,
            page_size: PageSize::new(u32::try_from(PAGE_LEN).unwrap()),
            mx_frame: 0,
            n_page: PAGE_COUNT,
            frame_checksum: WalChecksum::default(),
            salts: WalSalts(7, 7),
        };
        let mut index = WalIndex::new(Vec::new());
        index.publish(&shown).unwrap();
        shm.write_all_at(index.shm(), 0).unwrap();
        let meta = node.dirs.metas.join("a");
        let name = "a.db".parse().unwrap();
        let db = Db::open(Arc::new(node), name, meta, Trust::CleanEnd).unwrap();
        db.programs().index_opened();
        Writer {
            db,
            kind,
            main,
            wal,
            wal_header: None,
            shown,
            index,
            is_backfilled: false,
            restart_count: 0,
            random: 0,
            held_count: 0,
            states: vec![sums_of(&pages).total()],
            captured: 0,
            written: Vec::new(),
            twin_count: 0,
            pages,
        }
    }

    fn random(&mut self) -> u32 {
        self.random = (self.random.wrapping_add(1)).wrapping_mul(0x9e37_79b1);
        self.random ^ self.random >> 16
    }

    fn publish(&mut self, header: WalIndexHeader) {
        self.shown = header;
        self.index.publish(&header).unwrap();
        if self.kind.shares_index {
            std::fs::write(&self.db.paths().shm, self.index.shm()).unwrap();
        }
    }

    /// Makes writes that do not overlap, in the way of the habit.
    fn write_all(&mut self, mut writes: Vec<(u64, Vec<u8>)>) -> Result<(), DbError> {
        type Write = (u64, Vec<u8>);
        let are_adjacent = |a: &Write, b: &Write| a.0 + a.1.len() as u64 == b.0;
        match self.kind.habit {
            Habit::HeaderFirst => {}
            Habit::SumsPagesLate => (writes.iter_mut())
                .filter(|write| write.1.len() == PAGE_LEN)
                .for_each(|write| litefs_sqlite_format::page_sum::put(&mut write.1)),
            Habit::PageFirst => writes
                .chunk_by_mut(|a, b| a.1.len() == WAL_FRAME_HEADER_LEN && are_adjacent(a, b))
                .for_each(<[_]>::reverse),
            Habit::Joined => {
                let bytes = |run: &[Write]| run.iter().flat_map(|write| write.1.clone()).collect();
                let runs = writes.chunk_by(are_adjacent);
                writes = runs.map(|run| (run[0].0, bytes(run))).collect();
            }
            Habit::Shuffled => {
                for (offset, mut first) in std::mem::take(&mut writes) {
                    let second = first.split_off(1 + self.random() as usize % (first.len() - 1));
                    writes.extend([(offset + first.len() as u64, second), (offset, first)]);
                }
                writes.sort_by_cached_key(|_| self.random());
            }
        }
        (writes.iter()).try_for_each(|(offset, data)| self.write(*offset, data))
    }

    /// Writes to the WAL, through the mount.
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DbError> {
        let mut there = vec![0; data.len()];
        if data.len() == PAGE_LEN && self.wal.read_exact_at(&mut there, offset).is_ok() {
            let sum = |page| WalChecksum::default().update(ByteOrder::NATIVE, page);
            self.twin_count += usize::from(there != data && sum(&there) == sum(data));
        }
        let held = match self.kind.is_held {
            true => self
                .db
                .primary()
                .log_pending_commit(&self.wal, offset, data)?,
            false => None,
        };
        if let Some(before) = held {
            self.held_count += 1;
            self.db.primary().hold_until_written(before);
        }
        self.wal.write_all_at(data, offset).unwrap();
        self.assert_as_written(usize::try_from(offset).unwrap(), data);
        if self.kind.is_held {
            self.db.primary().was_written();
        }
        if self.kind.is_watched {
            self.db.primary().capture_wal()?;
        }
        Ok(())
    }

    /// Notes a write, and requires that litefs has changed no byte of this round (INV-HELD-4).
    fn assert_as_written(&mut self, offset: usize, data: &[u8]) {
        let len = self.written.len().max(offset + data.len());
        self.written.resize(len, None);
        for (written, byte) in self.written[offset..].iter_mut().zip(data) {
            *written = Some(*byte);
        }
        let mut file = vec![0; len];
        self.wal.read_exact_at(&mut file, 0).unwrap();
        let mut pairs = self.written.iter().zip(file);
        let changed = pairs.position(|(written, byte)| written.is_some_and(|ours| ours != byte));
        assert_eq!(changed, None, "litefs has changed a program's byte");
    }

    /// `sqlite3WalBeginWriteTransaction`.
    pub(crate) fn begin(&self) -> Transaction {
        Transaction {
            header: self.shown,
            frames: Vec::new(),
            resum_from: 0,
            pages: self.pages.clone(),
            savepoint: None,
        }
    }

    /// `walFrames`: writes pages. In a commit, the last one is the commit frame.
    pub(crate) fn frames(
        &mut self,
        txn: &mut Transaction,
        pages: &[(u32, Vec<u8>)],
        is_commit: bool,
    ) -> Result<(), DbError> {
        // Frames of the transaction may be overwritten, if there are any.
        let first = (txn.header != self.shown).then_some(self.shown.mx_frame + 1);
        if self.is_backfilled && self.shown.mx_frame > 0 {
            let random = self.random();
            let restarted = self.index.restart(&self.shown, random).unwrap();
            self.restart_count += 1;
            self.publish(restarted);
            self.is_backfilled = false;
            txn.header = restarted;
        }
        let mut writes = Vec::new();
        let wal = match self.wal_header {
            Some(wal) if txn.header.mx_frame > 0 => wal,
            _ => {
                if self.restart_count == 0 {
                    txn.header.salts = WalSalts(self.random(), self.random());
                }
                let header = WalHeader {
                    order: ByteOrder::NATIVE,
                    page_size: PageSize::new(u32::try_from(PAGE_LEN).unwrap()).unwrap(),
                    checkpoint_seq: self.restart_count,
                    salts: txn.header.salts,
                };
                if self.wal_header != Some(header) {
                    self.written.clear();
                }
                writes.push((0, header.encode().to_vec()));
                txn.header.frame_checksum = header.checksum();
                self.wal_header = Some(header);
                header
            }
        };
        let mut mx_frame = txn.header.mx_frame;
        for (i, (pgno, page)) in pages.iter().enumerate() {
            txn.pages.insert(*pgno, page.clone());
            let is_last = i + 1 == pages.len();
            let begin = self.shown.mx_frame + 1;
            let known = (txn.frames.iter().rposition(|p| p == pgno))
                .map(|nth| begin + u32::try_from(nth).unwrap())
                .filter(|frame| *frame <= txn.header.mx_frame);
            if let (Some(_), Some(frame)) = (first, known)
                && !(is_last && is_commit)
            {
                txn.resum_from = match txn.resum_from {
                    0 => frame,
                    from => from.min(frame),
                };
                let at = frame_offset(wal.page_size, frame) + WAL_FRAME_HEADER_LEN as u64;
                writes.push((at, page.clone()));
                continue;
            }
            mx_frame += 1;
            let commit = if is_last && is_commit { PAGE_COUNT } else { 0 };
            let head = self.frame_header(txn, &wal, *pgno, commit, page);
            let at = frame_offset(wal.page_size, mx_frame);
            writes.push((at, head.to_vec()));
            writes.push((at + WAL_FRAME_HEADER_LEN as u64, page.clone()));
            txn.frames.push(*pgno);
        }
        self.write_all(writes)?;
        if is_commit && txn.resum_from > 0 {
            self.rewrite_checksums(txn, &wal, mx_frame)?;
        }
        txn.header.mx_frame = mx_frame;
        if is_commit {
            txn.header.change += 1;
            let first = self.shown.mx_frame + 1;
            for (frame, pgno) in (first..).zip(&txn.frames) {
                self.index.append(frame, Pgno::new(*pgno).unwrap()).unwrap();
            }
            self.publish(txn.header);
            self.is_backfilled = false;
            self.pages = txn.pages.clone();
            self.states.push(sums_of(&self.pages).total());
        }
        Ok(())
    }

    /// `walEncodeFrame`.
    fn frame_header(
        &self,
        txn: &mut Transaction,
        wal: &WalHeader,
        pgno: u32,
        commit: u32,
        page: &[u8],
    ) -> [u8; WAL_FRAME_HEADER_LEN] {
        let pgno = Pgno::new(pgno).unwrap();
        let mut head = WalFrameHeader::next(wal, txn.header.frame_checksum, pgno, commit, page);
        if txn.resum_from == 0 {
            txn.header.frame_checksum = head.checksum;
        } else {
            (head.salts, head.checksum) = (WalSalts(0, 0), WalChecksum(0, 0));
        }
        head.encode()
    }

    /// `walRewriteChecksums`.
    fn rewrite_checksums(
        &mut self,
        txn: &mut Transaction,
        wal: &WalHeader,
        last: u32,
    ) -> Result<(), DbError> {
        let from = std::mem::take(&mut txn.resum_from);
        let mut before = [0; 8];
        let at = match from {
            1 => 24,
            _ => frame_offset(wal.page_size, from - 1) + 16,
        };
        self.wal.read_exact_at(&mut before, at).unwrap();
        txn.header.frame_checksum = WalChecksum::decode(before);
        for frame_no in from..=last {
            let at = frame_offset(wal.page_size, frame_no);
            let mut frame = vec![0; WAL_FRAME_HEADER_LEN + PAGE_LEN];
            self.wal.read_exact_at(&mut frame, at).unwrap();
            let word = |at: usize| u32::from_be_bytes(frame[at..at + 4].try_into().unwrap());
            let page = &frame[WAL_FRAME_HEADER_LEN..];
            let head = self.frame_header(txn, wal, word(0), word(4), page);
            self.write_all(vec![(at, head.to_vec())])?;
        }
        Ok(())
    }

    pub(crate) fn savepoint(&self, txn: &mut Transaction) {
        txn.savepoint = Some((txn.header, txn.frames.len(), txn.pages.clone()));
    }

    /// `sqlite3WalSavepointUndo`. Returns pages that were overwritten in place since, which the
    /// pager writes again.
    pub(crate) fn undo(&self, txn: &mut Transaction) -> Vec<(u32, Vec<u8>)> {
        let Some((header, frame_count, pages)) = txn.savepoint.clone() else {
            return Vec::new();
        };
        let is_restarted = header.salts != txn.header.salts;
        let changed = pages
            .iter()
            .filter(|(pgno, page)| txn.pages.get(*pgno) != Some(*page));
        let again = changed.map(|(pgno, page)| (*pgno, page.clone())).collect();
        let mx_frame = if is_restarted { 0 } else { header.mx_frame };
        if mx_frame < txn.header.mx_frame {
            txn.header.mx_frame = mx_frame;
            txn.header.frame_checksum = header.frame_checksum;
            txn.frames.truncate(frame_count);
            if txn.resum_from > mx_frame && !self.kind.forgets_checksums {
                txn.resum_from = 0;
            }
        }
        txn.pages = pages;
        again
    }

    /// `walCheckpoint`, for the whole WAL. With `PRAGMA mmap_size` it sets the length of the file
    /// before it copies pages, too.
    pub(crate) fn checkpoint(&mut self, is_mapped: bool) -> Result<(), DbError> {
        if self.is_backfilled || self.shown.mx_frame == 0 {
            return Ok(());
        }
        if is_mapped {
            self.db.primary().capture_at_checkpoint()?;
            self.assert_not_older();
        }
        for (pgno, page) in self.pages.clone() {
            let at = u64::from(pgno - 1) * PAGE_LEN as u64;
            self.main.write_all_at(&page, at).unwrap();
            if self.kind.is_watched {
                self.db.primary().capture_wal()?;
                self.assert_not_older();
            }
        }
        self.db.primary().capture_at_checkpoint()?;
        self.main
            .set_len(u64::from(PAGE_COUNT) * PAGE_LEN as u64)
            .unwrap();
        self.is_backfilled = true;
        Ok(())
    }

    /// Checkpoints and resets the WAL as Turso's engine does. It truncates only the WAL, after it
    /// has written the next round's header.
    pub(crate) fn reset_without_a_sign(&mut self) -> Result<(), DbError> {
        let Some(old) = self.wal_header else {
            return Ok(());
        };
        for (pgno, page) in &self.pages {
            let at = u64::from(pgno - 1) * PAGE_LEN as u64;
            self.main.write_all_at(page, at).unwrap();
        }
        self.restart_count += 1;
        let header = WalHeader {
            checkpoint_seq: self.restart_count,
            salts: old.salts.restarted(self.random()),
            ..old
        };
        self.wal.write_all_at(&header.encode(), 0).unwrap();
        self.db.primary().capture_for_good()?;
        self.wal.set_len(WAL_HEADER_LEN as u64).unwrap();
        self.written.clear();
        self.db.primary().wal_replaced();
        self.wal_header = Some(header);
        self.shown = WalIndexHeader {
            mx_frame: 0,
            salts: header.salts,
            frame_checksum: header.checksum(),
            ..self.shown
        };
        Ok(())
    }

    /// Goes on from the database file, as if the WAL had no commit.
    pub(crate) fn overlook_wal(&mut self) {
        for (pgno, page) in &mut self.pages {
            let at = u64::from(pgno - 1) * PAGE_LEN as u64;
            self.main.read_exact_at(page, at).unwrap();
        }
        self.publish(WalIndexHeader {
            mx_frame: 0,
            ..self.shown
        });
    }

    /// Writes a commit, as a program that is killed before it shows it.
    pub(crate) fn commit_unshown(&mut self, pages: &[(u32, Vec<u8>)]) {
        let before = (self.shown, self.pages.clone());
        self.frames(&mut self.begin(), pages, true).unwrap();
        self.publish(before.0);
        self.pages = before.1;
    }

    /// Lets commits return at once from now on.
    pub(crate) fn stop_holding(&mut self) {
        self.kind.is_held = false;
    }

    /// Changes a byte of a frame behind the back of litefs.
    pub(crate) fn damage(&mut self, frame_no: u32, in_frame: usize) {
        let page_size = self.wal_header.unwrap().page_size;
        let at = usize::try_from(frame_offset(page_size, frame_no)).unwrap() + in_frame;
        let byte = !self.written[at].take().unwrap();
        self.wal.write_all_at(&[byte], at as u64).unwrap();
    }

    /// Cuts the last byte off the WAL behind the back of litefs.
    pub(crate) fn tear(&self) {
        let len = self.wal.metadata().unwrap().len();
        self.wal.set_len(len - 1).unwrap();
    }

    /// Requires that litefs has captured a state that readers saw, and none older than before.
    pub(crate) fn assert_not_older(&mut self) {
        let (pos, captured) = self.db.checksums();
        let later = self.states[self.captured..].iter();
        let found = later.clone().position(|state| *state == captured.total());
        assert!(
            found.is_some(),
            "at {pos} an older state is captured, or none"
        );
        self.captured += found.unwrap_or(0);
    }

    /// Requires that litefs has captured what readers see.
    pub(crate) fn assert_captured(&self) {
        let sums = sums_of(&self.pages);
        let (pos, captured) = self.db.checksums();
        let wrong: Vec<Pgno> = captured.differing_pages(&sums).collect();
        assert!(
            wrong.is_empty(),
            "at {pos} pages {wrong:?} are not captured as they are"
        );
    }
}
