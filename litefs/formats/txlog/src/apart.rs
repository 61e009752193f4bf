//! Copies diverged records of a log into a separate file, in the format of a segment.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use litefs_ltx::Txid;

use super::record::{self, Kind, RECORD_HEADER_LEN};
use super::segment::{self, SEGMENT_HEADER_LEN};
use super::{Error, Fault, Log, ReadAfter, Record, RecordMeta, encrypted};
use crate::encryption::Key;
use litefs_disk::{Disk, OpenMode, Step};

/// How much of the log is read at once.
const CHUNK: usize = 4 << 20;

/// Describes the records that [`write_apart`] copied out of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Apart {
    /// Records.
    pub record_count: u64,
    /// Transactions in them.
    pub tx_count: u64,
    /// First transaction; zero if there is none.
    pub first: Txid,
    /// Last transaction.
    pub last: Txid,
    /// Length of the file without encryption.
    pub len: u64,
    /// All that the log has after the position is there; if not, it ends where the log cannot be
    /// read, or the file would be too long.
    pub is_all_there_is: bool,
    /// The log goes back as far as that.
    pub is_from_there: bool,
}

/// Writes what a log has after a position into a new file, oldest first, and syncs that. A record
/// that begins before the position is taken whole. The file is not made if there is nothing.
///
/// # Errors
/// The disk of the new file. Unreadable records of the log are left out: see
/// [`Apart::is_all_there_is`].
pub fn write_apart(
    log: &Log,
    after: Txid,
    path: &Path,
    max_len: u64,
    step: Step,
) -> io::Result<Apart> {
    let mut writer = ApartWriter::new(log, path, step);
    let (mut at, mut is_all_there_is) = (after.max(log.base()), true);
    while is_all_there_is {
        let records = match log.read_after(at, CHUNK) {
            Ok(ReadAfter::Records(records)) => records,
            Ok(ReadAfter::CaughtUp) => break,
            Ok(ReadAfter::NotAvailable { .. }) | Err(_) => {
                is_all_there_is = false;
                break;
            }
        };
        for record in &records {
            if writer.apart.len + (RECORD_HEADER_LEN + record.ltx.len()) as u64 > max_len {
                is_all_there_is = false;
                break;
            }
            writer.push(record)?;
            at = record.meta.max_txid;
        }
    }
    Ok(Apart {
        is_all_there_is,
        is_from_there: after >= log.base(),
        ..writer.finish()?
    })
}

/// Writes records into a file that [`read_apart`] reads. The first record creates it.
pub struct ApartWriter<'a> {
    log: &'a Log,
    path: &'a Path,
    step: Step,
    file: Option<File>,
    offset: u64,
    apart: Apart,
}

impl<'a> ApartWriter<'a> {
    /// Makes a writer with the disk and the key of a log.
    #[must_use]
    pub fn new(log: &'a Log, path: &'a Path, step: Step) -> ApartWriter<'a> {
        ApartWriter {
            log,
            path,
            step,
            file: None,
            offset: SEGMENT_HEADER_LEN as u64,
            apart: Apart {
                is_all_there_is: true,
                is_from_there: true,
                ..Apart::default()
            },
        }
    }

    /// Appends a record, which must begin where the one before it ends.
    ///
    /// # Errors
    /// The disk fails.
    pub fn push(&mut self, record: &Record) -> io::Result<()> {
        let (disk, key): (&dyn Disk, _) = (&*self.log.disk, self.log.options.key);
        let (step, apart) = (self.step, &mut self.apart);
        let file = match &self.file {
            Some(file) => file,
            None => {
                let new = disk.open(step, self.path, OpenMode::Truncate)?;
                let head = segment::encode_header(record.meta.min_txid, &record.meta, key);
                disk.write_all_at(step, &new, &head, 0)?;
                apart.len = SEGMENT_HEADER_LEN as u64;
                apart.first = record.meta.min_txid;
                self.file.insert(new)
            }
        };
        let stored = encrypted::encrypt(key, &record.meta, &record.ltx)?;
        let head = record::encode_header(&record.meta, Kind::Transactions, &stored);
        for part in [&head[..], &stored] {
            disk.write_all_at(step, file, part, self.offset)?;
            self.offset += part.len() as u64;
        }
        apart.len += (head.len() + record.ltx.len()) as u64;
        apart.record_count += 1;
        apart.tx_count += record.meta.max_txid.0 - record.meta.min_txid.0 + 1;
        apart.last = record.meta.max_txid;
        Ok(())
    }

    /// Syncs the file, and describes it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn finish(self) -> io::Result<Apart> {
        if let Some(file) = &self.file {
            self.log.disk.sync_data(self.step, file)?;
        }
        Ok(self.apart)
    }
}

/// Reads a file of [`write_apart`] record by record, oldest first; `each` says whether to go on.
///
/// # Errors
/// The disk; damage, after the records before it.
pub fn read_apart(
    path: &Path,
    key: Option<Key>,
    mut each: impl FnMut(Record) -> bool,
) -> Result<(), Error> {
    const STEP: Step = super::steps::READ;
    let io = |e| Error::io(STEP, path, e);
    let corrupt = |offset, fault| Error::Corrupt {
        path: path.to_owned(),
        offset,
        fault,
    };
    let file = File::open(path).map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    let mut head = [0; SEGMENT_HEADER_LEN];
    let read_exact = std::os::unix::fs::FileExt::read_exact_at;
    read_exact(&file, &mut head, 0).map_err(|_| corrupt(0, Fault::CutShort))?;
    segment::decode_header(&head).map_err(|fault| corrupt(0, fault))?;
    encrypted::check_key(path, segment::key_of(&head), key)?;
    let mut at = head.len() as u64;
    let mut last: Option<RecordMeta> = None;
    while at < len {
        let mut head = [0; RECORD_HEADER_LEN];
        read_exact(&file, &mut head, at).map_err(|_| corrupt(at, Fault::CutShort))?;
        let prefix = record::Prefix::parse(&head).map_err(|fault| corrupt(at, fault))?;
        let end = at + prefix.record_len();
        if end > len {
            return Err(corrupt(at, Fault::CutShort));
        }
        let whole = usize::try_from(prefix.record_len()).map_err(|e| io(io::Error::other(e)))?;
        let mut bytes = vec![0; whole];
        read_exact(&file, &mut bytes, at).map_err(io)?;
        let (record, _) =
            record::decode(&Bytes::from(bytes)).map_err(|fault| corrupt(at, fault))?;
        let record = encrypted::decrypt(key, record).map_err(|fault| corrupt(at, fault))?;
        if let Some(last) = last
            && last.pos() != record.meta.pre_apply_pos()
        {
            let (end, next) = (last.pos(), record.meta.pre_apply_pos());
            return Err(corrupt(at, Fault::Gap { end, next }));
        }
        last = Some(record.meta);
        if !each(record) {
            return Ok(());
        }
        at = end;
    }
    Ok(())
}
