//! Copies frames into the database file and resets the WAL, as far as readers allow.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;

use litefs_ltx::Pgno;
use litefs_sqlite_format::locks::shm as shm_lock;
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{WAL_HEADER_LEN, page_offset};
use litefs_sqlite_format::wal_index::{READ_MARK_COUNT, READ_MARK_UNUSED};

use super::{CHECKPOINT_FRAMES, ReplicaWal};
use crate::replica::seal::Seal;
use crate::{DbError, DbFiles, DbPaths, steps};
use litefs_base::disk::crash_point;

/// A WAL of more bytes is truncated once its database is idle.
const LONG_LEN: u64 = 16 << 20;

impl ReplicaWal {
    /// Returns whether the WAL is long enough to be worth a checkpoint now.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        let frames = self.header.mx_frame - self.index.backfill().min(self.header.mx_frame);
        // After an attempt that readers stopped, wait for as many frames again.
        frames >= CHECKPOINT_FRAMES
            && self.header.mx_frame >= self.last_attempt.saturating_add(CHECKPOINT_FRAMES)
            || self.header.mx_frame < self.last_attempt
    }

    /// Copies frames into the database file as far as no reader still needs the old pages. Returns
    /// whether all were.
    pub(crate) fn checkpoint(&mut self, paths: &DbPaths) -> Result<bool, DbError> {
        if self.held_off.is_some() {
            return Ok(false); // a checkpoint would release the read locks
        }
        if !self.is_sealed() {
            return Ok(false); // INV-FENCE-2
        }
        let mx_frame = self.header.mx_frame;
        self.last_attempt = mx_frame;
        let mut safe = mx_frame;
        let io_lock = || DbError::io("lock", &paths.shm);
        for slot in 1..READ_MARK_COUNT {
            let mark = self.index.read_mark(slot);
            if safe <= mark {
                continue;
            }
            let range = shm_lock::READ[slot];
            if self.locks().try_write(range).map_err(io_lock())? {
                self.index
                    .set_read_mark(slot, if slot == 1 { safe } else { READ_MARK_UNUSED });
                self.locks().unlock(range).map_err(io_lock())?;
            } else {
                safe = mark;
            }
        }
        let done = self.index.backfill();
        if done < safe {
            let range = shm_lock::READ[0];
            if !self.locks().try_write(range).map_err(io_lock())? {
                return Ok(false);
            }
            crash_point(steps::REPLICA_WAL_CHECKPOINT);
            self.index.set_backfill_attempted(safe);
            let copied = self.backfill(paths, done, safe);
            self.seal_own_writes();
            if copied.is_ok() {
                crash_point(steps::REPLICA_WAL_BACKFILLED);
                self.index.set_backfill(safe);
            }
            self.locks().unlock(range).map_err(io_lock())?;
            copied?;
        }
        Ok(self.index.backfill() == mx_frame)
    }

    pub(crate) fn seal(&self) -> Seal {
        self.seal
    }

    /// Returns whether the database file is as litefs left it.
    pub(crate) fn is_sealed(&self) -> bool {
        Seal::of(&self.main_backing).is_ok_and(|now| now == self.seal)
    }

    /// Accepts the database file in a state that was compared. Frames that the file had are copied
    /// again, because readers take those pages from the file.
    pub(crate) fn reseal(&mut self, paths: &DbPaths, compared: Seal) -> Result<(), DbError> {
        self.seal = compared;
        let done = self.index.backfill();
        if done > 0 && self.is_sealed() {
            self.backfill(paths, 0, done)?;
            self.seal_own_writes();
        }
        Ok(())
    }

    pub(crate) fn seal_own_writes(&mut self) {
        // After an error the old seal stays, and the file is compared.
        self.seal = Seal::of(&self.main_backing).unwrap_or(self.seal);
    }

    pub(super) fn backfill(&self, paths: &DbPaths, done: u32, safe: u32) -> Result<(), DbError> {
        let page_size = self.wal_header.page_size;
        let last: BTreeMap<Pgno, u32> = (done + 1..=safe)
            .filter_map(|frame| Some((self.index.page_of(frame)?, frame)))
            .collect();
        let mut page = vec![0; page_size.len()];
        for (pgno, frame) in last {
            if pgno.get() > self.header.n_page {
                continue;
            }
            let at = page_offset(page_size, frame);
            self.wal
                .read_exact_at(&mut page, at)
                .map_err(DbError::io("read", &paths.wal))?;
            if frame <= self.unsummed {
                page_sum::put(&mut page);
            }
            self.put_page(steps::REPLICA_WAL_BACKFILL, pgno, &page)
                .map_err(DbError::io("write", &paths.main))?;
        }
        if safe == self.header.mx_frame {
            let len = page_size.len_of(self.header.n_page);
            self.node
                .disk
                .set_len(steps::REPLICA_WAL_CUT, &self.main_backing, len)
                .map_err(DbError::io("truncate", &paths.main))?;
        }
        (self.node.show(&paths.relative)).map_err(DbError::io("read", &paths.main))
    }

    /// Truncates a WAL that a large transaction has made long, if no reader uses it.
    pub(crate) fn shrink(&mut self, files: &DbFiles) -> Result<(), DbError> {
        let io = || DbError::io("truncate", &files.paths.wal);
        let is_long = || self.wal.metadata().is_ok_and(|wal| wal.len() > LONG_LEN);
        if !self.is_in_file() || self.held_off.is_some() || !is_long() {
            return Ok(());
        }
        if self.header.mx_frame > 0 {
            self.restart_if_unread().map_err(io())?;
        }
        if self.header.mx_frame == 0 {
            self.write_header(&files.paths)?;
            // Through the mount, so that the kernel's cache has the new length too.
            let (wal, len) = (files.open_companion("-wal")?, WAL_HEADER_LEN as u64);
            let cut = || (self.node.disk).set_len(steps::REPLICA_WAL_RESTART, &wal, len);
            self.node.in_mount(cut).map_err(io())?;
        }
        Ok(())
    }

    /// Resets the WAL if no reader uses it.
    pub(super) fn restart_if_unread(&mut self) -> io::Result<()> {
        let mut held = Vec::new();
        for slot in 1..READ_MARK_COUNT {
            let range = shm_lock::READ[slot];
            if !self.locks().try_write(range)? {
                break;
            }
            held.push(range);
        }
        let unread = held.len() == READ_MARK_COUNT - 1;
        let mut result = Ok(());
        if unread {
            crash_point(steps::REPLICA_WAL_RESTART);
            result = self
                .index
                .restart(&self.header, rand::random())
                .map(|header| {
                    self.header = header;
                    self.wal_header.salts = header.salts;
                    self.wal_header.checkpoint_seq = self.wal_header.checkpoint_seq.wrapping_add(1);
                    self.header_is_written = false;
                    (self.last_attempt, self.unsummed) = (0, 0);
                });
        }
        for range in held {
            self.locks().unlock(range)?;
        }
        result.map_err(io::Error::other)
    }
}
