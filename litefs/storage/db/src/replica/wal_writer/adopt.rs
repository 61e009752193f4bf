//! Continues a WAL and wal-index that programs made, when their writes are revoked.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_ltx::PageSize;
use litefs_sqlite_format::wal::{
    ByteOrder, WAL_FRAME_HEADER_LEN, WalFrameHeader, WalHeader, frame_offset,
};
use litefs_sqlite_format::wal_index::{self, Shm as _, WalIndex, WalIndexHeader};

use super::{ReplicaWal, open_backing};
use crate::files::view::{self, has_page_sums, is_unsigned};
use crate::replica::seal::Seal;
use crate::replica::shm::MappedShm;
use crate::{DbError, DbFiles, DbPaths, steps};

impl ReplicaWal {
    /// Returns whether the wal-index is valid and matches the WAL.
    pub(crate) fn index_is_good(shm: &File, paths: &DbPaths) -> bool {
        let mut bytes = [0; 2 * wal_index::HEADER_LEN];
        if shm.read_exact_at(&mut bytes, 0).is_err() {
            return false;
        }
        match WalIndexHeader::decode_copies(&bytes) {
            Ok(index) if index.mx_frame == 0 => true,
            Ok(index) => read_wal_header(&paths.wal).is_some_and(|wal| {
                wal.salts == index.salts && Some(wal.page_size) == index.page_size
            }),
            Err(_) => false,
        }
    }

    /// Takes over a WAL and wal-index that programs made and still read. Call
    /// [`finish_adoption`](Self::finish_adoption) next.
    ///
    /// The caller holds SHARED (shared) on `main`, and DMS, WRITE and CKPT on `shm`.
    pub(crate) fn adopt(files: &DbFiles, main: File, shm: File) -> Result<ReplicaWal, DbError> {
        let (node, paths) = (&files.node, &*files.paths);
        let io = || DbError::io("map", &paths.shm);
        let len = shm.metadata().map_err(io())?.len();
        let mut shared = MappedShm::new(shm, node.clone());
        shared
            .ensure_len(len.next_multiple_of(wal_index::BLOCK_LEN as u64))
            .map_err(io())?;
        let index = WalIndex::new(shared);
        let header = index
            .header()
            .map_err(|e| DbError::io("read", &paths.shm)(io::Error::other(e)))?;
        let wal_header = read_wal_header(&paths.wal).unwrap_or(WalHeader {
            order: ByteOrder::NATIVE,
            page_size: header.page_size.unwrap_or(PageSize::DEFAULT),
            checkpoint_seq: 0,
            salts: header.salts,
        });
        files.open_companion("-wal")?;
        let wal = open_backing(&paths.wal)?;
        let main_backing = open_backing(&paths.main)?;
        Ok(ReplicaWal {
            node: node.clone(),
            locked: std::sync::Arc::new(main),
            seal: Seal::of(&main_backing).map_err(DbError::io("read", &paths.main))?,
            unsummed: match has_page_sums(&main_backing) {
                true => header.mx_frame,
                false => 0,
            },
            main_backing,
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

    /// Ends the adoption, after the programs' commits are captured. An empty WAL gets a new header.
    pub(crate) fn finish_adoption(
        &mut self,
        paths: &DbPaths,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<(), DbError> {
        if self.header.mx_frame > 0 {
            return self.sign_frames(paths);
        }
        self.renew_header(page_size);
        let header = self.empty_index(page_count);
        self.put_header(steps::role::ADOPT_WAL)
            .map_err(DbError::io("write", &paths.wal))?;
        self.index.set_backfill(0);
        self.index
            .publish(&header)
            .map_err(|e| DbError::io("publish", &paths.shm)(io::Error::other(e)))?;
        self.header = header;
        self.show_from(paths, 0)
            .map_err(DbError::io("read", &paths.wal))
    }

    /// Rewrites the frame checksums, starting at the first frame that has no checksum. SQLite 3.40
    /// can leave such frames (see `primary::pending`). A program that rebuilds the wal-index needs
    /// the checksums to find the end of the WAL.
    fn sign_frames(&mut self, paths: &DbPaths) -> Result<(), DbError> {
        let io = || DbError::io("sign", &paths.wal);
        let (wal, page_size) = (&self.wal, self.wal_header.page_size);
        let head_of = |frame_no| {
            let mut head = [0; WAL_FRAME_HEADER_LEN];
            wal.read_exact_at(&mut head, frame_offset(page_size, frame_no))
                .map(|()| WalFrameHeader::decode(&head))
        };
        let mut before = self.wal_header.checksum();
        let mut unsigned = None;
        for frame_no in 1..=self.header.mx_frame {
            match head_of(frame_no).map_err(io())? {
                Some(head) if !is_unsigned(&head) => before = head.checksum,
                _ => {
                    unsigned = Some(frame_no);
                    break;
                }
            }
        }
        let Some(first) = unsigned else {
            return Ok(());
        };
        let mut page = vec![0; page_size.len()];
        for frame_no in first..=self.header.mx_frame {
            let at = frame_offset(page_size, frame_no);
            let Some(head) = head_of(frame_no).map_err(io())? else {
                return Ok(());
            };
            wal.read_exact_at(&mut page, at + WAL_FRAME_HEADER_LEN as u64)
                .map_err(io())?;
            let head =
                WalFrameHeader::next(&self.wal_header, before, head.pgno, head.commit, &page);
            self.node
                .disk
                .write_all_at(steps::role::ADOPT_WAL, wal, &head.encode(), at)
                .map_err(io())?;
            before = head.checksum;
        }
        (self.show_from(paths, frame_offset(page_size, first))).map_err(io())?;
        let header = WalIndexHeader {
            frame_checksum: before,
            ..self.header
        };
        self.index
            .publish(&header)
            .map_err(|e| DbError::io("publish", &paths.shm)(io::Error::other(e)))?;
        self.header = header;
        Ok(())
    }
}

fn read_wal_header(path: &Path) -> Option<WalHeader> {
    view::read_wal_header(&File::open(path).ok()?).ok()?
}
