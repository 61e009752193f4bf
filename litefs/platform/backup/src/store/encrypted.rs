//! Encrypts the files of a store, in the format of `litefs_txlog::encryption`.
//!
//! Each file says whether it is encrypted, and with which key. So a backup stays readable when the
//! key changes, as long as the old key is known. The claim is never encrypted.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use litefs_txlog::encryption::{
    CHUNK_LEN, HEADER_LEN, Key, Reader, Writer, chunk_offset, file_key,
};
use parking_lot::Mutex;

use super::{Entry, Files, Store, Traffic, Upload};
use crate::Error;

const CHUNK: u64 = CHUNK_LEN as u64;

/// Returns a store that reads files with any of `keys`, and encrypts new ones with `current`.
#[must_use]
pub fn with_keys(inner: Arc<dyn Store>, current: Option<Key>, keys: Vec<Key>) -> Arc<dyn Store> {
    Arc::new(Encrypted {
        inner,
        current,
        keys,
        last_head: Mutex::default(),
    })
}

struct Encrypted {
    inner: Arc<dyn Store>,
    current: Option<Key>,
    keys: Vec<Key>,
    /// The key and the first bytes of the file that was last read in parts.
    last_head: Mutex<(String, Bytes)>,
}

impl Encrypted {
    fn key_for(&self, key: &str) -> Option<&Key> {
        self.current
            .as_ref()
            .filter(|_| !key.starts_with(".litefs/"))
    }

    fn encrypt(&self, key: &str, bytes: Bytes) -> Result<Bytes, Error> {
        let Some(secret) = self.key_for(key) else {
            return Ok(bytes);
        };
        let encrypted = secret.encrypt_file(&bytes).map(Bytes::from);
        encrypted.map_err(|error| Error::Local(format!("encrypt {key}: {error}")))
    }

    /// Returns the key of the file that begins with `head`, if it is encrypted.
    fn key_of(&self, key: &str, head: &[u8]) -> Result<Option<&Key>, Error> {
        let Some(id) = file_key(head).map_err(|error| Error::damaged(key, error))? else {
            return Ok(None);
        };
        let found = self.keys.iter().find(|secret| secret.id() == id);
        found.map(Some).ok_or_else(|| {
            Error::Refused(format!(
                "the backup's file {key} is encrypted with key {id}, which is not known here: add \
                 that key to the file that data.encryption-key-file or --key-file names"
            ))
        })
    }

    fn head(&self, key: &str) -> Result<Bytes, Error> {
        let (last_key, head) = self.last_head.lock().clone();
        if last_key == key {
            return Ok(head);
        }
        let head = self.inner.read(key, 0..HEADER_LEN as u64)?;
        *self.last_head.lock() = (key.to_owned(), head.clone());
        Ok(head)
    }
}

impl Files for Encrypted {
    fn has_s3_layout(&self) -> bool {
        self.inner.has_s3_layout()
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        self.inner.list(folder, after)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        if self.keys.is_empty() {
            let bytes = self.inner.read(key, range.clone())?;
            if range.start == 0 {
                self.key_of(key, &bytes)?;
            }
            return Ok(bytes);
        }
        let (first, end) = (range.start / CHUNK, chunk_offset(range.end.div_ceil(CHUNK)));
        let whole = (first == 0).then(|| self.inner.read(key, 0..end));
        let whole = whole.transpose()?;
        let head = whole.clone().map_or_else(|| self.head(key), Ok)?;
        let within = |len: usize, at: u64| usize::try_from(at).map_or(len, |at| at.min(len));
        let cut = |bytes: Bytes, skipped: u64| {
            let [start, end] = [range.start, range.end].map(|at| within(bytes.len(), at - skipped));
            bytes.slice(start..end)
        };
        let Some(secret) = self.key_of(key, &head)? else {
            return whole.map_or_else(
                || self.inner.read(key, range.clone()),
                |all| Ok(cut(all, 0)),
            );
        };
        let chunks = match whole {
            Some(whole) => whole.slice(HEADER_LEN..),
            None => self.inner.read(key, chunk_offset(first)..end)?,
        };
        if chunks.is_empty() {
            return Ok(chunks);
        }
        let mut plain = Vec::with_capacity(chunks.len());
        let decrypted =
            Reader::new(secret, head[..HEADER_LEN].chain(&chunks[..])).and_then(|reader| {
                let mut wanted = reader.at_chunk(first).take(range.end - first * CHUNK);
                wanted.read_to_end(&mut plain)
            });
        decrypted.map_err(|error| Error::damaged(key, error))?;
        Ok(cut(plain.into(), first * CHUNK))
    }
}

impl Store for Encrypted {
    fn create(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.inner.create(key, self.encrypt(key, bytes)?, time_ms)
    }

    fn put(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.inner.put(key, self.encrypt(key, bytes)?, time_ms)
    }

    fn begin(&self, key: &str, len: u64, time_ms: Option<i64>) -> Result<Box<dyn Upload>, Error> {
        let upload = self.inner.begin(key, len, time_ms)?;
        let Some(secret) = self.key_for(key) else {
            return Ok(upload);
        };
        let writer = Writer::new(secret, upload).map_err(|error| Error::in_file(key, error))?;
        let key = key.to_owned();
        Ok(Box::new(EncryptedUpload { key, writer }))
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        self.inner.delete(keys)
    }

    fn folders(&self) -> Result<Vec<String>, Error> {
        self.inner.folders()
    }

    fn traffic(&self) -> Traffic {
        self.inner.traffic()
    }
}

struct EncryptedUpload {
    key: String,
    writer: Writer<Box<dyn Upload>>,
}

impl Write for EncryptedUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for EncryptedUpload {
    fn finish(self: Box<Self>) -> Result<(), Error> {
        let upload = self.writer.finish();
        upload
            .map_err(|error| Error::in_file(&self.key, error))?
            .finish()
    }
}
