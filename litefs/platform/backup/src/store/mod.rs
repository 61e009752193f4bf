//! The places that hold a backup. A key is a path below the backup's URL.

mod cloud;
mod directory;
mod encrypted;
mod http;
mod web;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use directory::has_backup;
pub use encrypted::with_keys;
pub use web::Web;

use crate::Error;
use litefs_types::location::{Location, StoreAddress};

/// The most entries that one listing returns. S3 returns as many for one request.
pub const PAGE_COUNT: usize = 1000;

/// Opens a store, without a request. Credentials come from the environment.
///
/// A directory that `was_used` for a backup is not created again.
///
/// # Errors
/// The environment lacks a setting, or has a wrong one.
pub fn open(location: &Location, was_used: bool) -> Result<Arc<dyn Store>, Error> {
    Ok(match location.place() {
        StoreAddress::Directory(root) => Arc::new(directory::Directory::new(root, was_used)),
        StoreAddress::Bucket(bucket) => Arc::new(cloud::Cloud::open(bucket)?),
    })
}

/// A file in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Its name within the folder.
    pub name: String,
    /// Its stored length in bytes. An encrypted file gives fewer bytes than that.
    pub len: u64,
    /// When it was written, by the store's clock, in milliseconds since 1970.
    pub modified_ms: i64,
}

/// The requests that a store has sent, in the classes by which they are billed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Uploads, parts of uploads, and listings.
    pub write_count: u64,
    /// Downloads.
    pub read_count: u64,
    /// Deletions.
    pub delete_count: u64,
    /// Bytes that were sent.
    pub sent_len: u64,
    /// Bytes that downloads announced.
    pub received_len: u64,
}

/// The part of a store that a restore needs.
pub trait Files: Send + Sync {
    /// Returns whether levels are named as Litestream names them on S3.
    fn has_s3_layout(&self) -> bool;

    /// Lists the first [`PAGE_COUNT`] files of a folder whose names sort after `after`, in order. A
    /// folder that does not exist has none.
    ///
    /// # Errors
    /// `Store`, also if the bucket does not exist.
    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error>;

    /// Reads a range that begins within a file. The result is shorter where the file ends.
    ///
    /// # Errors
    /// `Missing`, `Store`.
    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error>;
}

/// A store that can be written. A file appears whole or not at all.
///
/// `time_ms` is the time by which Litestream selects the file.
pub trait Store: Files {
    /// Writes a file unless its key is taken.
    ///
    /// # Errors
    /// `Exists`, also if a first try of this call has written it; `Store`.
    fn create(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error>;

    /// Writes a file, or replaces it.
    ///
    /// # Errors
    /// `Store`.
    fn put(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error>;

    /// Begins a file of about `len` bytes at most. It replaces any other of that key.
    ///
    /// # Errors
    /// `Store`.
    fn begin(&self, key: &str, len: u64, time_ms: Option<i64>) -> Result<Box<dyn Upload>, Error>;

    /// Deletes those of the files that exist.
    ///
    /// # Errors
    /// `Store`.
    fn delete(&self, keys: &[String]) -> Result<(), Error>;

    /// Returns the folders at the top that may be those of databases.
    ///
    /// # Errors
    /// `Store`.
    fn folders(&self) -> Result<Vec<String>, Error>;

    /// Returns the requests so far.
    fn traffic(&self) -> Traffic;
}

/// A file that is being written. Its I/O errors wrap an [`Error`]. It leaves nothing if it is
/// dropped.
pub trait Upload: io::Write + Send {
    /// Makes the file appear.
    ///
    /// # Errors
    /// `Store`.
    fn finish(self: Box<Self>) -> Result<(), Error>;
}

/// Lists all files of a folder.
pub(crate) fn list_all(files: &dyn Files, folder: &str) -> Result<Vec<Entry>, Error> {
    let mut all: Vec<Entry> = Vec::new();
    loop {
        let page = files.list(folder, all.last().map_or("", |last| &last.name))?;
        let is_last = page.len() < PAGE_COUNT;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}
