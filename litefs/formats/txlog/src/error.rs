//! The errors of the log.

use std::io;
use std::path::{Path, PathBuf};

use litefs_ltx::{Pos, Txid};

use super::{Fault, RecordMeta};
use litefs_disk::Step;

/// An error of another module that is passed on.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why the log did not do what it was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The disk refused; unless [`Error::Broken`] follows, the log is as it was and goes on.
    #[error("{step} {}", path.display())]
    Io {
        /// The step that failed.
        step: Step,
        /// To which file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A record does not begin where the log ends.
    #[error("log ends at {end}, record begins at {begin}")]
    NotContiguous {
        /// Last position of the log.
        end: Pos,
        /// Position that the record applies to.
        begin: Pos,
    },
    /// A record of an earlier epoch than the last one.
    #[error("log is at epoch {have}, record has epoch {got}")]
    StaleEpoch {
        /// Epoch of the last record.
        have: u64,
        /// Epoch of the refused one.
        got: u64,
    },
    /// A record that no log can hold.
    #[error("transactions {min_txid}-{max_txid} with {ltx_len} bytes cannot be a record")]
    InvalidRecord {
        /// Its first transaction.
        min_txid: Txid,
        /// Its last transaction.
        max_txid: Txid,
        /// Its length; zero and more than 4 GiB are refused.
        ltx_len: usize,
    },
    /// Bytes on disk are not those that were written. They are kept; the base moves past them.
    #[error("{} at byte {offset}: {fault}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where the bad record starts, in bytes.
        offset: u64,
        /// The kind of damage.
        fault: Fault,
    },
    /// An intact file has another key than the log. It stays as it is.
    #[error("{} was written with another data.encryption-key-file", path.display())]
    OtherKey {
        /// The file.
        path: PathBuf,
    },
    /// The compaction function failed; the segment stays as it is.
    #[error("compact {}", path.display())]
    Compact {
        /// The segment.
        path: PathBuf,
        /// The cause.
        #[source]
        source: BoxError,
    },
    /// The compaction function made something else than its input.
    #[error("compact {}: made {got}, expected {expected}", path.display())]
    Miscompacted {
        /// The segment.
        path: PathBuf,
        /// The contents of the segment.
        expected: String,
        /// The contents of the compacted file.
        got: String,
    },
    /// An earlier failure of this step left the disk in doubt: reopen the log.
    #[error("log is unusable since {step} failed")]
    Broken {
        /// The step that failed.
        step: Step,
    },
}

impl Error {
    /// Says whether the disk or the quota is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::Io { source, .. } if matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        ))
    }
}

impl Error {
    pub(super) fn io(step: Step, path: &Path, source: io::Error) -> Error {
        Error::Io {
            step,
            path: path.to_owned(),
            source,
        }
    }

    pub(super) fn invalid(meta: &RecordMeta, ltx_len: usize) -> Error {
        Error::InvalidRecord {
            min_txid: meta.min_txid,
            max_txid: meta.max_txid,
            ltx_len,
        }
    }
}
