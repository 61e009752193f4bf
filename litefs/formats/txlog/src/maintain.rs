//! Compacts the log and applies its retention.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use litefs_ltx::Txid;

use super::read::SegmentPart;
use super::segment::{Entry, Segment};
use super::{BoxError, Error, Finding, Log, Record, RecordMeta, Sealed, State, quarantine, steps};
use litefs_disk::OpenMode;

/// A merge takes the memory of a page for each of its files.
const MERGED_AT_ONCE: usize = 128;

/// Makes one LTX file of several that follow each other.
pub type Compact<'a, E> = dyn Fn(&[&[u8]]) -> Result<Vec<u8>, E> + 'a;

/// The result of one round of maintenance.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Maintained {
    /// Segments that became LTX files.
    pub sealed: u32,
    /// Files that retention removed.
    pub removed: u32,
    /// Damage that was met since the last round.
    pub findings: Vec<Finding>,
}

/// The oldest file of a log.
#[derive(Debug)]
enum Oldest {
    Sealed(Sealed),
    Segment { first: Txid, last: RecordMeta },
}

impl Oldest {
    fn max_txid(&self) -> Txid {
        match self {
            Oldest::Sealed(file) => file.max_txid,
            Oldest::Segment { last, .. } => last.max_txid,
        }
    }
}

impl Log {
    /// Lets [`maintain`](Log::maintain) leave so many full segments as they are: while a program
    /// writes as fast as it can, making LTX files of them takes the disk from it.
    pub fn leave_segments(&self, count: usize) {
        self.segments_left.store(count, Ordering::Relaxed);
    }

    /// Makes maintenance leave every file that has a record after `txid`. Maintenance drops
    /// positions, and the caller has seen them only that far.
    pub fn leave_after(&self, txid: Txid) {
        self.left_after.store(txid.0, Ordering::Relaxed);
    }

    /// Makes maintenance compact no record after `txid`, so that each position stays readable.
    pub fn compact_up_to(&self, txid: Txid) {
        self.compacted_upto.store(txid.0, Ordering::Relaxed);
    }

    fn is_left(&self, last: Txid) -> bool {
        last.0 > self.left_after.load(Ordering::Relaxed)
    }

    /// Turns full segments into LTX files and removes what retention no longer asks for.
    ///
    /// Records above `pinned` stay, and so does the newest record. Before any goes, `sync_files`
    /// makes durable what they say. Also syncs when a segment is full, so that `append` need not.
    /// Time comes from the caller, as in [`RecordMeta::timestamp_ms`].
    ///
    /// # Errors
    /// `Compact`, `Miscompacted` and `Io` leave the segment, and retention is done all the same.
    pub fn maintain<E: Into<BoxError>>(
        &self,
        now_ms: i64,
        compact: &Compact<'_, E>,
        pinned: Option<Txid>,
        sync_files: &dyn Fn() -> io::Result<()>,
    ) -> Result<Maintained, Error> {
        let _maintenance = self.maintenance.lock();
        let mut done = Maintained::default();
        let sealed = self.seal_full(compact, &mut done);
        self.abandon_unreadable()?;
        let max_len = self.options.retention_bytes;
        self.retain(Some(now_ms), max_len, pinned, sync_files, &mut done)?;
        sealed?;
        done.findings = std::mem::take(&mut self.state.lock().findings);
        Ok(done)
    }

    /// Removes the oldest files while the log is longer than `max_len`, as retention does. Returns
    /// how many it has removed.
    ///
    /// # Errors
    /// `Io`.
    pub fn shorten(
        &self,
        max_len: u64,
        pinned: Txid,
        sync_files: &dyn Fn() -> io::Result<()>,
    ) -> Result<u32, Error> {
        let (_maintenance, mut done) = (self.maintenance.lock(), Maintained::default());
        self.retain(None, max_len, Some(pinned), sync_files, &mut done)?;
        Ok(done.removed)
    }

    fn seal_full<E: Into<BoxError>>(
        &self,
        compact: &Compact<'_, E>,
        done: &mut Maintained,
    ) -> Result<(), Error> {
        if self.state.lock().wants_sync(self.options.segment_bytes) {
            self.sync()?; // INV-LOG-3, INV-LOG-4
        }
        // Those there are: a program may fill them faster than this goes, and retention has its
        // turn after it.
        let count = self.state.lock().segments.len();
        for _ in 0..count {
            let left = self.segments_left.load(Ordering::Relaxed);
            let Some(part) = self.state.lock().oldest_full(left) else {
                break;
            };
            let upto = Txid(self.compacted_upto.load(Ordering::Relaxed));
            let last = part.entries.last().map(|last| last.max_txid);
            if last.is_some_and(|last| self.is_left(last) || last > upto) {
                break;
            }
            done.sealed += u32::from(self.seal(&part, compact)?);
        }
        Ok(())
    }

    /// Replaces a segment by an LTX file of those of its records that can be read.
    fn seal<E: Into<BoxError>>(
        &self,
        part: &SegmentPart,
        compact: &Compact<'_, E>,
    ) -> Result<bool, Error> {
        let path = self.paths.segment(part.first);
        let records = self.readable(part)?;
        let is_damaged = records.len() < part.entries.len();
        let sealed = match compact_records(&records, &path, compact)? {
            Some((meta, bytes)) => Some(self.write_sealed(&meta, &bytes, &path)?),
            None => None,
        };
        let made_one = sealed.is_some();
        {
            let mut state = self.state.lock();
            state.segments.pop_front();
            state.sealed.extend(sealed);
        }
        if is_damaged {
            let kept = quarantine(&*self.disk, &self.paths, &path)?;
            let finding = Finding::Unreachable { path, kept };
            self.state.lock().findings.push(finding);
        } else {
            self.remove(steps::SEAL_REMOVE, &path)?;
        }
        Ok(made_one)
    }

    /// Reads the records after the last damage; finding more damage moves the base and goes on.
    fn readable(&self, part: &SegmentPart) -> Result<Vec<Record>, Error> {
        loop {
            let floor = self.state.lock().floor;
            let above = |e: &&Entry| e.min_txid > floor;
            let part = SegmentPart {
                file: part.file.clone(),
                first: part.first,
                entries: part.entries.iter().filter(above).copied().collect(),
            };
            match self.share_part(&part) {
                Err(Error::Corrupt { .. }) => {}
                other => return other,
            }
        }
    }

    /// Writes a sealed file: whole and durable under its name, or not at all.
    fn write_sealed(
        &self,
        meta: &RecordMeta,
        bytes: &[u8],
        segment: &Path,
    ) -> Result<Sealed, Error> {
        let encrypted = self
            .options
            .key
            .map(|key| key.encrypt_file(bytes))
            .transpose();
        let encrypted = encrypted.map_err(|e| Error::io(steps::SEAL_WRITE, segment, e))?;
        let stored = encrypted.as_deref().unwrap_or(bytes);
        let sealed = Sealed {
            min_txid: meta.min_txid,
            max_txid: meta.max_txid,
            len: stored.len() as u64,
            timestamp_ms: Some(meta.timestamp_ms),
        };
        self.check_sealed(&sealed, meta, bytes, segment)?;
        let path = self.paths.sealed(&sealed);
        let tmp = path.with_extension("ltx.tmp");
        let file = self.open_file(steps::SEAL_OPEN, &tmp, OpenMode::Truncate)?;
        let written = self
            .disk
            .write_all_at(steps::SEAL_WRITE, &file, stored, 0)
            .map_err(|e| Error::io(steps::SEAL_WRITE, &tmp, e))
            .and_then(|()| self.sync_at(steps::SEAL_SYNC, &file, &tmp))
            .and_then(|()| {
                self.disk
                    .rename(steps::SEAL_RENAME, &tmp, &path)
                    .map_err(|e| Error::io(steps::SEAL_RENAME, &tmp, e))
            });
        if let Err(error) = written {
            let _ = self.disk.remove_file(steps::SEAL_REMOVE, &tmp);
            return Err(error);
        }
        Ok(sealed)
    }

    /// Checks that an LTX file says the same as the records it was made of.
    fn check_sealed(
        &self,
        sealed: &Sealed,
        meta: &RecordMeta,
        bytes: &[u8],
        segment: &Path,
    ) -> Result<(), Error> {
        let miscompacted = |got| Error::Miscompacted {
            path: segment.to_owned(),
            expected: format!("{} to {}", meta.pre_apply_pos(), meta.pos()),
            got,
        };
        let got = sealed
            .verify(bytes, self.options.ltx_meta)
            .map_err(|fault| miscompacted(fault.to_string()))?;
        if (got.pos(), got.pre_apply_pos()) != (meta.pos(), meta.pre_apply_pos()) {
            let got = format!("{} to {}", got.pre_apply_pos(), got.pos());
            return Err(miscompacted(got));
        }
        Ok(())
    }

    /// Moves files below the base that are there because of damage into quarantine.
    fn abandon_unreadable(&self) -> Result<(), Error> {
        loop {
            let oldest = {
                let mut state = self.state.lock();
                match state.oldest() {
                    Some(oldest) if oldest.max_txid() <= state.floor => {
                        state.pop_oldest();
                        oldest
                    }
                    _ => return Ok(()),
                }
            };
            let path = self.oldest_path(&oldest);
            let kept = match quarantine(&*self.disk, &self.paths, &path) {
                Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                    continue;
                }
                kept => kept?,
            };
            let finding = Finding::Unreachable { path, kept };
            self.state.lock().findings.push(finding);
        }
    }

    /// Without `now_ms`, only the length counts.
    fn retain(
        &self,
        now_ms: Option<i64>,
        max_len: u64,
        pinned: Option<Txid>,
        sync_files: &dyn Fn() -> io::Result<()>,
        done: &mut Maintained,
    ) -> Result<(), Error> {
        loop {
            let (oldest, total) = {
                let state = self.state.lock();
                (state.oldest(), state.total_bytes())
            };
            let Some(oldest) = oldest else {
                return Ok(());
            };
            let last = oldest.max_txid();
            if pinned.is_some_and(|pinned| last > pinned) || self.is_left(last) {
                return Ok(());
            }
            if total <= max_len {
                let Some(now_ms) = now_ms else {
                    return Ok(());
                };
                match self.timestamp_ms(&oldest)? {
                    Some(ms) if self.is_expired(now_ms, ms) => {}
                    Some(_) => return Ok(()),
                    None => continue, // it was damaged, and is gone
                }
            }
            if !self.state.lock().is_durable_after(oldest.max_txid()) {
                self.sync()?; // or a power cut could leave nothing (INV-LOG-4)
            }
            let path = self.oldest_path(&oldest);
            if done.removed == 0 {
                sync_files().map_err(|e| Error::io(steps::RETAIN_REMOVE, &path, e))?;
            }
            self.state.lock().pop_oldest();
            self.remove(steps::RETAIN_REMOVE, &path)?;
            done.removed += 1;
        }
    }

    /// Returns whether a record of this time is older than the retention.
    #[must_use]
    pub fn is_expired(&self, now_ms: i64, timestamp_ms: i64) -> bool {
        let age = now_ms.saturating_sub(timestamp_ms);
        i128::from(age)
            > i128::try_from(self.options.retention_age.as_millis()).unwrap_or(i128::MAX)
    }

    /// Returns when the last transaction of a file was committed.
    fn timestamp_ms(&self, oldest: &Oldest) -> Result<Option<i64>, Error> {
        let file = match oldest {
            Oldest::Segment { last, .. } => return Ok(Some(last.timestamp_ms)),
            Oldest::Sealed(file) => file,
        };
        if file.timestamp_ms.is_some() {
            return Ok(file.timestamp_ms);
        }
        match self.read_sealed(file) {
            Ok(Some(record)) => {
                if let Some(file) = self.state.lock().sealed.front_mut() {
                    file.timestamp_ms = Some(record.meta.timestamp_ms);
                }
                Ok(Some(record.meta.timestamp_ms))
            }
            Err(Error::Corrupt { .. }) | Ok(None) => {
                self.abandon_unreadable()?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn oldest_path(&self, oldest: &Oldest) -> PathBuf {
        match oldest {
            Oldest::Sealed(file) => self.paths.sealed(file),
            Oldest::Segment { first, .. } => self.paths.segment(*first),
        }
    }

    fn remove(&self, step: litefs_disk::Step, path: &Path) -> Result<(), Error> {
        let removed = self.disk.remove_if_present(step, path);
        removed.map_err(|e| Error::io(step, path, e))
    }
}

/// Makes one LTX of many; a single one stays as it is.
fn compact_records<E: Into<BoxError>>(
    records: &[Record],
    path: &Path,
    compact: &Compact<'_, E>,
) -> Result<Option<(RecordMeta, Bytes)>, Error> {
    let (Some(first), Some(last)) = (records.first(), records.last()) else {
        return Ok(None);
    };
    let meta = RecordMeta {
        min_txid: first.meta.min_txid,
        pre_apply_checksum: first.meta.pre_apply_checksum,
        ..last.meta
    };
    let merge = |files: &[Bytes]| match files {
        [file] => Ok(file.clone()),
        _ => compact(&Vec::from_iter(files.iter().map(|file| &file[..]))).map(Bytes::from),
    };
    let mut files: Vec<Bytes> = records.iter().map(|record| record.ltx.clone()).collect();
    while files.len() > 1 {
        let merged: Result<_, E> = files.chunks(MERGED_AT_ONCE).map(merge).collect();
        files = merged.map_err(|source| Error::Compact {
            path: path.to_owned(),
            source: source.into(),
        })?;
    }
    Ok(files.pop().map(|bytes| (meta, bytes)))
}

impl State {
    fn wants_sync(&self, segment_bytes: u64) -> bool {
        let is_full = |s: &Segment| s.len >= segment_bytes;
        self.durable < self.appended
            && (self.segments.len() > 1 || self.segments.back().is_some_and(is_full))
    }

    /// Returns the oldest segment unless records still go there, or a power cut would make it the
    /// last (INV-LOG-4): a segment that was begun since the last sync may be gone then.
    fn oldest_full(&self, left: usize) -> Option<SegmentPart> {
        let segment = self.segments.front()?;
        let may_go = self.segments.len() > 1 + left && self.is_durable_after(segment.last.max_txid);
        may_go.then(|| segment.part(segment.entries.clone()))
    }

    /// Returns the oldest file unless it holds the end of the log.
    fn oldest(&self) -> Option<Oldest> {
        if let Some(file) = self.sealed.front() {
            let is_end = self.sealed.len() == 1 && self.segments.is_empty();
            return (!is_end).then(|| Oldest::Sealed(file.clone()));
        }
        let segment = self.segments.front()?;
        (self.segments.len() > 1).then_some(Oldest::Segment {
            first: segment.first,
            last: segment.last,
        })
    }

    fn is_durable_after(&self, txid: Txid) -> bool {
        self.durable_txid > txid
    }

    fn pop_oldest(&mut self) {
        if self.sealed.pop_front().is_none() {
            self.segments.pop_front();
        }
    }

    pub(super) fn total_bytes(&self) -> u64 {
        let sealed: u64 = self.sealed.iter().map(|s| s.len).sum();
        let segments: u64 = self.segments.iter().map(|s| s.len).sum();
        sealed + segments
    }
}
