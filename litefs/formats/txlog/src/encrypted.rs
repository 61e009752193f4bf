//! Encrypts and decrypts the LTX bytes of records. Without a key they pass unchanged.
//!
//! The header of a record stays readable, and its CRC covers the encrypted bytes. So recovery tells
//! a torn tail from damage without the key.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::record::{self, Kind, MAX_LTX_LEN, RECORD_HEADER_LEN};
use super::segment::{self, SEGMENT_HEADER_LEN, Scan};
use super::{Error, Fault, Record, RecordMeta};
use crate::encryption::{Key, KeyId, RECORD_OVERHEAD};
use litefs_disk::Disk;

/// Returns the bytes that a segment stores for an LTX file.
pub(super) fn encrypt<'a>(
    key: Option<Key>,
    meta: &RecordMeta,
    ltx: &'a [u8],
) -> io::Result<Cow<'a, [u8]>> {
    match key {
        None => Ok(ltx.into()),
        Some(_) if ltx.len() > MAX_LTX_LEN - RECORD_OVERHEAD => Err(ErrorKind::FileTooLarge.into()),
        Some(key) => key.encrypt(&context(meta), ltx).map(Cow::from),
    }
}

/// Turns a record as it is stored into the record that was appended.
pub(super) fn decrypt(key: Option<Key>, mut record: Record) -> Result<Record, Fault> {
    if let Some(key) = key {
        let ltx = key.decrypt(&context(&record.meta), &record.ltx);
        record.ltx = ltx.ok_or(Fault::Authentication)?.into();
    }
    Ok(record)
}

/// Returns the LTX file in a sealed file.
pub(super) fn decrypt_sealed(key: Option<Key>, stored: Vec<u8>) -> Result<Vec<u8>, Fault> {
    match key {
        None => Ok(stored),
        Some(key) => key.decrypt_file(&stored).map_err(|_| Fault::Authentication),
    }
}

fn context(meta: &RecordMeta) -> [u8; RECORD_HEADER_LEN] {
    record::encode_header(meta, Kind::Transactions, b"")
}

/// Refuses a file whose intact header names another key than the log's.
pub(super) fn check_key(path: &Path, found: Option<KeyId>, key: Option<Key>) -> Result<(), Error> {
    match found == key.as_ref().map(Key::id) {
        true => Ok(()),
        false => Err(Error::OtherKey {
            path: path.to_owned(),
        }),
    }
}

/// Returns the key of the segment that begins with these bytes; `None` if it is not encrypted.
///
/// # Errors
/// The header is torn or damaged.
pub fn segment_key(head: &[u8]) -> Result<Option<KeyId>, Fault> {
    let header = head.first_chunk().ok_or(Fault::CutShort)?;
    segment::decode_header(header)?;
    Ok(segment::key_of(header))
}

/// Copies a segment from one key to another. A torn tail is left out if `may_be_torn`. Otherwise
/// the bytes from a bad record on are copied as they are, and their number is returned.
///
/// # Errors
/// The disk; `InvalidData` for a bad header, or a record that has a good CRC and is not authentic.
pub fn rekey_segment(
    disk: &dyn Disk,
    mut file: &File,
    from: Option<Key>,
    to: Option<Key>,
    may_be_torn: bool,
    out: &mut dyn Write,
) -> io::Result<u64> {
    let invalid = |fault: Fault| io::Error::new(ErrorKind::InvalidData, fault);
    let mut header = [0; SEGMENT_HEADER_LEN];
    file.read_exact_at(&mut header, 0)?;
    let scan = Scan::read(
        disk,
        file,
        segment::decode_header(&header).map_err(invalid)?,
    )?;
    out.write_all(&segment::with_key(header, to))?;
    if let Some((meta, older)) = scan.base {
        out.write_all(&record::encode_header(&meta, Kind::Base(older), b""))?;
    }
    for entry in &scan.entries {
        let mut bytes = vec![0; usize::try_from(entry.len).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, entry.offset)?;
        let (stored, _) = record::decode(&bytes.into()).map_err(invalid)?;
        let Record { meta, ltx } = decrypt(from, stored).map_err(invalid)?;
        let stored = encrypt(to, &meta, &ltx)?;
        out.write_all(&record::encode_header(&meta, Kind::Transactions, &stored))?;
        out.write_all(&stored)?;
    }
    if scan.fault.is_none() || (may_be_torn && scan.fault_is_torn_write(disk, file)?) {
        return Ok(0);
    }
    file.seek(SeekFrom::Start(scan.good_len))?;
    io::copy(&mut file.take(scan.file_len - scan.good_len), out)
}
