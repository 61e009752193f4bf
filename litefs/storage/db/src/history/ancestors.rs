//! Remembers the positions that a database has passed, for longer than its log has them.
//!
//! A replica that returns after the retention finds its own position among them. That shows that it
//! is merely behind, and it needs to keep no copy (INV-LOST-3).
//!
//! INV-LOST-4: the file `ancestors` counts only while it leads to the current history. It is
//! emptied after each reset of the log, unless `continue_log` made that reset. At a start,
//! the log must have its last position. So the file needs neither a sync nor a checksum.
//!
//! Format: docs/internals/formats/lost.md.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_ltx::{Checksum, Pos, Txid};
use parking_lot::MutexGuard;

use crate::log::{Milestone, Older, RecordMeta};
use crate::range::MAX_MILESTONES;
use crate::{DbError, History};
use litefs_base::disk::{Disk, OpenMode, RealDisk};

/// The disk step of this module.
pub mod steps {
    litefs_base::disk::steps! {
        ANCESTORS = "ancestors:write",
    }
}

const FILE: &str = "ancestors";
const ENTRY_LEN: u64 = 16;
/// A file with more positions loses its older half.
const MAX_COUNT: u64 = 1 << 19;
/// The most positions that are taken from the log at a time.
const MAX_NEW_COUNT: usize = 1 << 16;

/// What is known of the file.
#[derive(Debug, Default)]
pub(crate) struct Ancestors {
    /// The log's count of resets at which the file led to its history.
    valid_at: Option<u64>,
    /// The file has the log's positions up to this one.
    upto: Txid,
}

/// The positions in the file, oldest first.
struct Entries {
    file: File,
    count: u64,
}

impl Entries {
    fn get(&self, index: u64) -> io::Result<Pos> {
        let mut entry = [[0; 8]; 2];
        (self.file).read_exact_at(entry.as_flattened_mut(), index * ENTRY_LEN)?;
        let [txid, checksum] = entry.map(u64::from_be_bytes);
        Ok(Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(checksum),
        })
    }

    fn last(&self) -> io::Result<Option<Pos>> {
        self.count.checked_sub(1).map(|i| self.get(i)).transpose()
    }

    /// Returns how many positions are not after `txid`.
    fn count_upto(&self, txid: Txid) -> io::Result<u64> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle)?.txid <= txid {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Ok(low)
    }
}

fn encode(positions: impl Iterator<Item = Pos>) -> Vec<u8> {
    let numbers = positions.flat_map(|pos| [pos.txid.0, pos.post_apply_checksum.get()]);
    numbers.flat_map(u64::to_be_bytes).collect()
}

impl History {
    /// Adds the log's new positions to the ancestors, before compaction or retention drops them.
    pub(crate) fn note_ancestors(&self) {
        let upto = self.status.pos().txid;
        drop(self.ancestors_upto(upto));
        self.log.leave_after(upto);
    }

    /// Resets the log to `meta`, whose history contains the current one up to `last`.
    pub(crate) fn continue_log(
        &self,
        last: Txid,
        meta: &RecordMeta,
        older: Older,
    ) -> Result<(), DbError> {
        let mut known = self.ancestors_upto(last);
        let is_valid = known.valid_at == Some(self.log.reset_count());
        self.restart_log(meta, older)?;
        // A commit that is taken back leaves the file ahead of `last`.
        if is_valid && known.upto <= last.min(meta.max_txid) {
            known.valid_at = Some(self.log.reset_count());
            self.extend_ancestors(&mut known, meta.max_txid);
        }
        Ok(())
    }

    /// Returns positions of this history up to the TXID of `theirs`, newest first.
    pub(crate) fn history_for(&self, theirs: Pos) -> Vec<Milestone> {
        let mut history = self.log.milestones(theirs.txid, MAX_MILESTONES);
        if theirs.txid > Txid::ZERO && history.iter().all(|known| known.pos != theirs) {
            let older = self.ancestors_before(theirs.txid, MAX_MILESTONES);
            history.extend(older.into_iter().map(|pos| Milestone { pos, epoch: 0 }));
            // The sort is stable, so a position of the log stays, and its epoch with it.
            history.sort_by_key(|known| std::cmp::Reverse(known.pos.txid));
            history.dedup_by_key(|known| known.pos.txid);
            history.truncate(MAX_MILESTONES);
        }
        history
    }

    /// Returns whether the ancestors reach back to the TXID of `pos`, and lack that position.
    #[must_use]
    pub fn has_passed_by(&self, pos: Pos) -> bool {
        let nearest = self.ancestors_before(pos.txid, 1);
        nearest.first().is_some_and(|nearest| *nearest != pos)
    }

    /// Returns whether a range of this history has ended at `pos`, or `None` if that is not known.
    ///
    /// A snapshot or a compacted range leads a replica past positions that it never sees. The
    /// primary of `own_epoch` has seen the ends of all ranges of that epoch.
    #[must_use]
    pub fn has_been_at(&self, pos: Pos, own_epoch: u64) -> Option<bool> {
        let nearest = *self.ancestors_before(pos.txid, 1).first()?;
        let is_known = nearest.txid == pos.txid || self.epoch_at(pos.txid) == Some(own_epoch);
        is_known.then_some(nearest == pos)
    }

    /// Returns the last ancestors up to a TXID, newest first. Returns none if the file fails.
    fn ancestors_before(&self, txid: Txid, max_count: usize) -> Vec<Pos> {
        let known = self.ancestors_upto(self.status.pos().txid);
        if known.valid_at != Some(self.log.reset_count()) {
            return Vec::new();
        }
        let read = || -> io::Result<Vec<Pos>> {
            let entries = self.open_ancestors()?;
            let indexes = (0..entries.count_upto(txid)?).rev().take(max_count);
            indexes.map(|index| entries.get(index)).collect()
        };
        read().unwrap_or_default()
    }

    fn ancestors_upto(&self, upto: Txid) -> MutexGuard<'_, Ancestors> {
        let mut known = self.ancestors.lock();
        let is_valid = known.valid_at == Some(self.log.reset_count());
        if upto > Txid::ZERO && (!is_valid || known.upto < upto) {
            self.extend_ancestors(&mut known, upto);
        }
        known
    }

    /// After a failure the file lacks positions, which costs a replica a needless copy at most.
    fn extend_ancestors(&self, known: &mut Ancestors, upto: Txid) {
        if let Err(error) = self.try_extend_ancestors(known, upto) {
            tracing::debug!(db = %self.files.name, %error, "cannot write the file `{FILE}`");
        }
    }

    fn try_extend_ancestors(&self, known: &mut Ancestors, upto: Txid) -> io::Result<()> {
        let (disk, step) = (&self.files.node.disk, steps::ANCESTORS);
        let reset_count = self.log.reset_count();
        let mut entries = self.open_ancestors()?;
        let mut last = entries.last()?;
        let since = |last: Option<Pos>| last.map_or(Txid::ZERO, |last| last.txid);
        let read =
            |last| (self.log).milestones_since(since(last), upto.max(since(last)), MAX_NEW_COUNT);
        let mut new = read(last);
        let is_valid = known.valid_at == Some(reset_count)
            || last.is_none_or(|last| new.iter().any(|known| known.pos == last));
        if !is_valid {
            disk.set_len(step, &entries.file, 0)?;
            (entries.count, last) = (0, None);
            new = read(last);
        }
        if self.log.reset_count() != reset_count {
            return Ok(()); // the positions may belong to either history
        }
        known.valid_at = Some(reset_count);
        let new = new.iter().rev().map(|known| known.pos);
        let bytes = encode(new.filter(|pos| pos.txid > since(last)));
        known.upto = upto.max(since(last));
        disk.write_all_at(step, &entries.file, &bytes, entries.count * ENTRY_LEN)?;
        if entries.count > MAX_COUNT {
            self.halve_ancestors(entries)?;
        }
        Ok(())
    }

    fn halve_ancestors(&self, mut entries: Entries) -> io::Result<()> {
        use io::Seek;
        let (disk, step) = (&self.files.node.disk, steps::ANCESTORS);
        let path = self.files.paths.meta.join(FILE);
        let tmp = path.with_extension("tmp");
        let mut half = disk.open(step, &tmp, OpenMode::Truncate)?;
        (entries.file).seek(io::SeekFrom::Start(entries.count / 2 * ENTRY_LEN))?;
        io::copy(&mut entries.file, &mut half)?;
        disk.rename(step, &tmp, &path)
    }

    fn open_ancestors(&self) -> io::Result<Entries> {
        let path = self.files.paths.meta.join(FILE);
        let file = (self.files.node.disk).open(steps::ANCESTORS, &path, OpenMode::Create)?;
        let count = file.metadata()?.len() / ENTRY_LEN;
        Ok(Entries { file, count })
    }
}

/// Writes the ancestors of a history that began in another program, oldest first.
///
/// # Errors
/// The disk fails.
pub fn begin_ancestors(meta: &Path, positions: &[Pos]) -> Result<(), DbError> {
    let (path, bytes) = (meta.join(FILE), encode(positions.iter().copied()));
    let written = RealDisk.write_synced(steps::ANCESTORS, &path, &bytes);
    written.map_err(DbError::io("write", &path))
}
