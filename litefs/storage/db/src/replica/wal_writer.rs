//! Writes the WAL on a replica. Transactions become frames, so readers and replication never block
//! each other.
//!
//! litefs holds these locks while a program has the database open. They are open-file-description
//! locks on files opened through the mount, so they conflict with SQLite's locks.
//!
//! | file | lock | why |
//! |---|---|---|
//! | database | SHARED, shared | no program can be the last to close, which would remove the WAL |
//! | `-shm` | DMS, shared | no program truncates the index |
//! | `-shm` | WRITE, CKPT, exclusive | no program writes, checkpoints or recovers (INV-DB-4) |
//!
//! Without passthrough the kernel caches the files. litefs tells it about new bytes before the
//! index leads a reader to them.
//!
//! This works for every journal mode: SQLite reads through an existing WAL whatever the header
//! says. A database in a rollback mode gets a WAL only as a fallback (`rollback_mode`).

mod adopt;
mod checkpoint;
mod replace;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use litefs_ltx::{PageSize, Pgno};
use litefs_sqlite_format::locks::{LockRange, OfdLocks, db, shm as shm_lock};
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{
    ByteOrder, WAL_FRAME_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader, WalSalts,
    frame_offset, page_offset,
};
use litefs_sqlite_format::wal_index::{READ_MARK_UNUSED, WalIndex, WalIndexHeader};

use super::pages::Pages;
use super::seal::Seal;
use super::shm::MappedShm;
use crate::log::WalCursor;
use crate::{Busy, DbError, DbFiles, DbPaths, NodeContext, steps};
use litefs_base::disk::{Step, crash_point};
use litefs_base::files::{read_padded, with_suffix};

/// The number of frames at which a checkpoint is tried. This is SQLite's default.
const CHECKPOINT_FRAMES: u32 = 1000;
/// Frames are written in pieces of about this many bytes.
const WRITE_LEN: usize = 1 << 20;

/// The WAL and wal-index of a replica's database that some program has open.
#[derive(Debug)]
pub(crate) struct ReplicaWal {
    node: Arc<NodeContext>,
    /// Opened through the mount, for its locks alone.
    locked: Arc<File>,
    /// Backing file of the database.
    main_backing: File,
    /// The state in which litefs left that file.
    seal: Seal,
    /// Programs wrote the frames up to this one. Their pages lack the checksums that the file's
    /// pages have.
    unsummed: u32,
    /// Backing file of the WAL.
    wal: File,
    index: WalIndex<MappedShm>,
    wal_header: WalHeader,
    header: WalIndexHeader,
    /// The header is in the file. After a reset it is written with the first frame.
    header_is_written: bool,
    buffer: Vec<u8>,
    /// Frames at the last attempt to checkpoint.
    last_attempt: u32,
    /// Locks that keep readers from beginning transactions.
    held_off: Option<Vec<LockRange>>,
}

impl ReplicaWal {
    /// Makes an empty WAL and its wal-index. SQLite ignores them until [`show`](Self::show).
    pub(crate) fn prepare(
        files: &DbFiles,
        main: Arc<File>,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<ReplicaWal, DbError> {
        let (node, paths) = (&files.node, &*files.paths);
        let shm = files.open_companion("-shm")?;
        files.open_companion("-wal")?;
        lock(&main, db::SHARED, false, "SHARED", &paths.main)?;
        lock(&shm, shm_lock::DMS, false, "DMS", &paths.shm)?;
        lock(&shm, shm_lock::WRITE, true, "WRITE", &paths.shm)?;
        lock(&shm, shm_lock::CKPT, true, "CKPT", &paths.shm)?;
        node.in_mount(|| node.disk.set_len(steps::REPLICA_WAL_PREPARE, &shm, 0))
            .map_err(DbError::io("truncate", &paths.shm))?;
        ReplicaWal::build(files, main, shm, page_size, page_count)
    }

    /// Begins a WAL beside a file that has everything; `shm` is empty, and no program is in a
    /// transaction.
    ///
    /// The caller holds DMS, WRITE and CKPT on `shm`, and SHARED on `main` in either mode.
    pub(crate) fn begin_empty(
        files: &DbFiles,
        main: File,
        shm: File,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<ReplicaWal, DbError> {
        let wal = ReplicaWal::build(files, Arc::new(main), shm, page_size, page_count)?;
        wal.show(&files.paths)?;
        wal.admit_readers()
            .map_err(DbError::io("lock", &files.paths.main))?;
        Ok(wal)
    }

    fn build(
        files: &DbFiles,
        main: Arc<File>,
        shm: File,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<ReplicaWal, DbError> {
        let (node, paths) = (&files.node, &*files.paths);
        let wal = open_backing(&paths.wal)?;
        node.disk
            .set_len(steps::REPLICA_WAL_PREPARE, &wal, 0)
            .map_err(DbError::io("truncate", &paths.wal))?;
        let main_backing = open_backing(&paths.main)?;
        let wal_header = WalHeader {
            order: ByteOrder::NATIVE,
            page_size,
            checkpoint_seq: 0,
            salts: WalSalts(rand::random(), rand::random()),
        };
        let mut index = WalIndex::new(MappedShm::new(shm, node.clone()));
        crash_point(steps::REPLICA_WAL_BUILD);
        let header = index
            .build([], &WalIndexHeader::of_empty(&wal_header, page_count))
            .map_err(|e| DbError::io("build", &paths.shm)(io::Error::other(e)))?;
        Ok(ReplicaWal {
            node: node.clone(),
            locked: main,
            seal: Seal::of(&main_backing).map_err(DbError::io("read", &paths.main))?,
            main_backing,
            unsummed: 0,
            wal,
            index,
            wal_header,
            header,
            header_is_written: true,
            buffer: Vec::new(),
            last_attempt: 0,
            held_off: None,
        })
    }

    /// Writes the header of a new WAL. From then on SQLite uses it, whatever the journal mode.
    pub(super) fn show(&self, paths: &DbPaths) -> Result<(), DbError> {
        self.put_header(steps::REPLICA_WAL_PREPARE)
            .and_then(|()| self.show_from(paths, 0))
            .map_err(DbError::io("write", &paths.wal))
    }

    /// Releases the locks that kept readers out until the WAL was ready.
    fn admit_readers(&self) -> io::Result<()> {
        let main = OfdLocks::new(self.locked.as_fd());
        main.try_read(db::SHARED)?;
        main.unlock(db::PENDING)?;
        main.unlock(db::RESERVED)?;
        self.locks().unlock(shm_lock::RECOVER)?;
        for range in shm_lock::READ {
            self.locks().unlock(range)?;
        }
        Ok(())
    }

    /// Writes the header after a reset, if no frame has done so. A scan without the wal-index would
    /// otherwise accept the old frames.
    pub(crate) fn write_header(&mut self, paths: &DbPaths) -> Result<(), DbError> {
        if !self.header_is_written {
            self.begin_again(paths)?;
            self.header_is_written = true;
            (self.show_from(paths, 0)).map_err(DbError::io("read", &paths.wal))?;
        }
        Ok(())
    }

    /// Writes the header after a reset, in an order that is safe in a power cut.
    fn begin_again(&self, paths: &DbPaths) -> Result<(), DbError> {
        // The log may lack the pages of the old frames. They came in a snapshot, or their records
        // were removed.
        let (disk, step) = (&self.node.disk, steps::REPLICA_WAL_RESTART);
        disk.sync_data(step, &self.main_backing)
            .map_err(DbError::io("sync", &paths.main))?;
        // Sync the header, as SQLite does. After a power cut, the old header would validate frames
        // that are older than the file.
        self.put_header(step)
            .and_then(|()| disk.sync_data(step, &self.wal))
            .map_err(DbError::io("write", &paths.wal))
    }

    /// Writes the header into the WAL.
    fn put_header(&self, step: Step) -> io::Result<()> {
        let header = self.wal_header.encode();
        self.node.disk.write_all_at(step, &self.wal, &header, 0)
    }

    /// Writes a page into the database file.
    fn put_page(&self, step: Step, pgno: Pgno, page: &[u8]) -> io::Result<()> {
        let at = self.wal_header.page_size.offset(pgno);
        (self.node.disk).write_all_at(step, &self.main_backing, page, at)
    }

    /// Generates new salts for the in-memory WAL header. No existing frame matches the new salts.
    fn renew_header(&mut self, page_size: PageSize) {
        self.wal_header.page_size = page_size;
        self.wal_header.checkpoint_seq = self.wal_header.checkpoint_seq.wrapping_add(1);
        self.wal_header.salts = WalSalts(rand::random(), rand::random());
    }

    /// Returns a wal-index header that describes an empty WAL, with the change counter incremented.
    fn empty_index(&self, page_count: u32) -> WalIndexHeader {
        WalIndexHeader {
            change: self.header.change.wrapping_add(1),
            ..WalIndexHeader::of_empty(&self.wal_header, page_count)
        }
    }

    /// Returns the running checksum from which the next frame's checksum is computed.
    fn last_checksum(&self) -> WalChecksum {
        match self.header.mx_frame {
            0 => self.wal_header.checksum(),
            _ => self.header.frame_checksum,
        }
    }

    /// Returns the header of the wal-index.
    pub(crate) fn index_header(&self) -> WalIndexHeader {
        self.header
    }

    /// Returns the end of the WAL, where capture continues once writes are granted. The header must
    /// be written.
    pub(crate) fn cursor(&self) -> WalCursor {
        let checksum = self.last_checksum();
        WalCursor {
            salt1: self.wal_header.salts.0,
            salt2: self.wal_header.salts.1,
            frame_no: self.header.mx_frame,
            checksum1: checksum.0,
            checksum2: checksum.1,
        }
    }

    /// Appends pages as one commit and makes it visible to readers.
    ///
    /// # Errors
    /// The disk fails. Then nothing is visible and the same can be appended again.
    pub(crate) fn append(&mut self, paths: &DbPaths, pages: &dyn Pages) -> Result<(), DbError> {
        let header = self.write_frames(paths, pages)?;
        crash_point(steps::REPLICA_WAL_PUBLISH);
        self.publish(header)
            .map_err(|e| DbError::io("publish", &paths.shm)(e))
    }

    pub(crate) fn release_buffer(&mut self) {
        self.buffer = Vec::new();
    }

    /// Returns how many pages readers find.
    pub(crate) fn page_count(&self) -> u32 {
        self.header.n_page
    }

    /// Returns the frame in which readers find a page, unless they find it in the file.
    pub(crate) fn frame_of(&self, pgno: Pgno) -> Option<u32> {
        self.index.find(pgno, self.header.mx_frame).ok()?
    }

    /// Reads pages as readers see them. Bytes past the end of the file are zeros.
    pub(crate) fn read_seen(
        &self,
        paths: &DbPaths,
        wanted: &BTreeSet<Pgno>,
        mut each: impl FnMut(Pgno, &[u8]),
    ) -> Result<(), DbError> {
        let page_size = self.wal_header.page_size;
        let in_wal: BTreeMap<Pgno, u32> = (1..=self.header.mx_frame)
            .filter_map(|frame| Some((self.index.page_of(frame)?, frame)))
            .filter(|(pgno, _)| wanted.contains(pgno))
            .collect();
        let mut page = vec![0; page_size.len()];
        for pgno in wanted {
            let (file, at, path) = match in_wal.get(pgno) {
                Some(frame) => (&self.wal, page_offset(page_size, *frame), &paths.wal),
                None => (&self.main_backing, page_size.offset(*pgno), &paths.main),
            };
            read_padded(file, &mut page, at).map_err(DbError::io("read", path))?;
            if in_wal
                .get(pgno)
                .is_some_and(|frame| *frame <= self.unsummed)
            {
                page_sum::put(&mut page);
            }
            each(*pgno, &page);
        }
        Ok(())
    }

    /// Writes frames, and returns the wal-index header that makes them visible.
    fn write_frames(
        &mut self,
        paths: &DbPaths,
        pages: &dyn Pages,
    ) -> Result<WalIndexHeader, DbError> {
        let page_count = pages.page_count();
        let io = || DbError::io("write", &paths.wal);
        // A reset takes two syncs, so a short WAL goes on after a checkpoint.
        if self.header.mx_frame >= CHECKPOINT_FRAMES && self.is_in_file() {
            self.restart_if_unread().map_err(io())?;
        }
        let page_size = self.wal_header.page_size;
        let first = self.header.mx_frame + 1;
        let mut checksum = self.last_checksum();
        if !self.header_is_written {
            self.begin_again(paths)?;
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let mut at = frame_offset(page_size, first);
        let last = pages.pgnos().next_back();
        for pgno in pages.pgnos() {
            let commit = if Some(pgno) == last { page_count } else { 0 };
            let frame = buffer.len();
            buffer.resize(frame + WAL_FRAME_HEADER_LEN, 0);
            pages.read(pgno, &mut buffer).map_err(io())?;
            let (head, data) = buffer[frame..].split_at_mut(WAL_FRAME_HEADER_LEN);
            let header = WalFrameHeader::next(&self.wal_header, checksum, pgno, commit, data);
            checksum = header.checksum;
            head.copy_from_slice(&header.encode());
            if buffer.len() >= WRITE_LEN || Some(pgno) == last {
                self.node
                    .disk
                    .write_all_at(steps::REPLICA_WAL_FRAMES, &self.wal, &buffer, at)
                    .map_err(io())?;
                at += buffer.len() as u64;
                buffer.clear();
            }
        }
        self.buffer = buffer;
        self.header_is_written = true;
        let changed = if first == 1 {
            0
        } else {
            frame_offset(page_size, first)
        };
        self.show_from(paths, changed).map_err(io())?;
        crash_point(steps::REPLICA_WAL_INDEX);
        let mut frame_no = self.header.mx_frame;
        for pgno in pages.pgnos() {
            frame_no += 1;
            self.index
                .append(frame_no, pgno)
                .map_err(|e| DbError::io("grow", &paths.shm)(io::Error::other(e)))?;
        }
        Ok(WalIndexHeader {
            change: self.header.change.wrapping_add(1),
            mx_frame: frame_no,
            n_page: page_count,
            frame_checksum: checksum,
            ..self.header
        })
    }

    /// Shows programs the bytes that litefs wrote into the WAL from `offset` on.
    fn show_from(&self, paths: &DbPaths, offset: u64) -> io::Result<()> {
        let wal = with_suffix(&paths.relative, "-wal");
        self.node.show_from(&wal, offset)
    }

    /// Returns whether the database file has all frames.
    pub(crate) fn is_in_file(&self) -> bool {
        self.index.backfill() == self.header.mx_frame
    }

    /// Makes each reader rebuild the wal-index before its next transaction.
    pub(crate) fn invalidate_index(&mut self) {
        self.index.invalidate();
    }

    /// A reader that may not write the wal-index needs a read mark that is set. Any mark up to the
    /// last frame will do (`walTryBeginRead` in wal.c).
    fn offer_read_mark(&mut self) -> io::Result<()> {
        let range = shm_lock::READ[1];
        if self.index.read_mark(1) == READ_MARK_UNUSED
            && self.held_off.is_none()
            && self.locks().try_write(range)?
        {
            self.index.set_read_mark(1, self.header.mx_frame);
            self.locks().unlock(range)?;
        }
        Ok(())
    }

    fn publish(&mut self, header: WalIndexHeader) -> io::Result<()> {
        self.offer_read_mark()?;
        self.index.publish(&header).map_err(io::Error::other)?;
        self.header = header;
        Ok(())
    }

    /// Returns the database file in the mount, which holds SHARED.
    pub(crate) fn locked(&self) -> Arc<File> {
        self.locked.clone()
    }

    /// Releases the locks of writers and checkpoints. Closing the file does so too, if this fails.
    pub(crate) fn admit_writers(&self) {
        let _ = self.locks().unlock(shm_lock::ALL_BUT_DMS);
    }

    fn locks(&self) -> OfdLocks<'_> {
        OfdLocks::new(self.index.shm().file().as_fd())
    }
}

pub(super) fn open_backing(path: &Path) -> Result<File, DbError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .map_err(DbError::io("open", path))
}

/// Takes one of SQLite's locks without waiting. No program should be holding it for long.
pub(super) fn lock(
    file: &File,
    range: LockRange,
    exclusive: bool,
    what: &'static str,
    path: &Path,
) -> Result<(), DbError> {
    let locks = OfdLocks::new(file.as_fd());
    let taken = match exclusive {
        true => locks.try_write(range),
        false => locks.try_read(range),
    };
    match taken {
        Ok(true) => Ok(()),
        Ok(false) => Err(DbError::Locked {
            why: Busy::Lock(what),
            path: path.to_owned(),
        }),
        Err(e) => Err(DbError::io("lock", path)(e)),
    }
}
