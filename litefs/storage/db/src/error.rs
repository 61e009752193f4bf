//! The errors of a database, and the errno that a program sees for each.

use litefs_ranges::packed::format::UnpackError;
use litefs_ranges::range::BadPageSize;
use std::io;
use std::path::{Path, PathBuf};

use litefs_ltx::{LtxError, Pos};

use super::log;
use litefs_base::DbName;

/// Why something could not be done to a database.
#[derive(Debug, thiserror::Error)]
pub enum DbError {
    /// The operating system refused.
    #[error("{what} {}", path.display())]
    Io {
        /// What was being done.
        what: &'static str,
        /// To which file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The log refused or failed.
    #[error("log of {db}")]
    Log {
        /// Name of the database.
        db: String,
        /// Why.
        #[source]
        source: log::Error,
    },
    /// Bytes that should be LTX are not.
    #[error("ltx of {db}")]
    Ltx {
        /// Name of the database.
        db: String,
        /// Why.
        #[source]
        source: LtxError,
    },
    /// The database is elsewhere than the range expects.
    #[error("pos mismatch: database at {have}, range expects {want}")]
    PosMismatch {
        /// Where the database is.
        have: Pos,
        /// What the range expects.
        want: Pos,
    },
    /// A file of SQLite has invalid contents.
    #[error("{what} in {}", path.display())]
    Corrupt {
        /// What is wrong.
        what: String,
        /// In which file.
        path: PathBuf,
    },
    /// A committed frame of the WAL fails SQLite's checksum (INV-DB-9).
    #[error("frame {frame_no} of {}: {}", path.display(), BAD_FRAME_ADVICE)]
    BadFrame {
        /// The first such frame.
        frame_no: u32,
        /// The WAL.
        path: PathBuf,
    },
    /// A program has written a whole commit, and it fails SQLite's checksum.
    #[error(
        "a commit fails SQLite's checksum at frame {frame_no} of {}; if that happens again, check \
         the disk, and any VFS of the program that changes or reorders its writes",
        path.display()
    )]
    BadCommit {
        /// The first bad frame.
        frame_no: u32,
        /// The WAL.
        path: PathBuf,
    },
    /// A write would change a frame that readers see.
    #[error(
        "a program tried to change frame {frame_no} of {}, which is committed; SQLite never does \
         that, so check which program writes this file",
        path.display()
    )]
    ChangesCommit {
        /// The first such frame.
        frame_no: u32,
        /// The WAL.
        path: PathBuf,
    },
    /// The name of a database leads to a link, a pipe or a device.
    #[error("{} is a link or not a regular file, and a database needs its name: move it away; for a second disk, use a bind mount in place of a link", path.display())]
    SpecialFile {
        /// The file that is in the way.
        path: PathBuf,
    },
    /// Programs cannot be cut off from the files.
    #[error(transparent)]
    CutOff(log::BoxError),
    /// A borrower cannot send a transaction to the primary.
    #[error(
        "{}: a transaction that {why} cannot be sent to the primary: run it there",
        path.display()
    )]
    NotForwardable {
        /// Completes "a transaction that".
        why: &'static str,
        /// The database file.
        path: PathBuf,
    },
    /// The database cannot be used like this now. A later try may succeed.
    #[error("{} is locked: {why}", path.display())]
    Locked {
        /// The reason.
        why: Busy,
        /// The database file.
        path: PathBuf,
    },
    /// A program's request came after writes were revoked.
    #[error("this node is no longer the primary, and may not write the database")]
    WritesRevoked,
    /// A write of pages failed, for example on a full disk.
    #[error("{} lacks pages of its log: {why}", path.display())]
    BehindLog {
        /// Why the pages are not in the file.
        why: String,
        /// The database file.
        path: PathBuf,
    },
    /// A program without POSIX locks wrote a read-only database (INV-FENCE-2).
    #[error("{} has pages that a program wrote on this replica", path.display())]
    WrittenByProgram {
        /// The database file.
        path: PathBuf,
    },
    /// A later snapshot of the database has begun, and has taken the file of this one.
    #[error("a later snapshot has replaced this one")]
    SnapshotReplaced,
    /// Another node sent a range or a page that cannot be valid.
    #[error("another node sent {0}")]
    InvalidPages(String),
    /// An oversized transaction has no checksums, so it cannot wait for other nodes.
    #[error(
        "{}: a transaction of more than {limit_mib} MiB in which a savepoint was rolled back cannot \
         wait for other nodes with this version of SQLite, which leaves it without checksums: \
         commit it in parts",
        path.display()
    )]
    TooLarge {
        /// The limit.
        limit_mib: usize,
        /// The database file.
        path: PathBuf,
    },
    /// The file has no SQLite header, and the log cannot restore it.
    #[error(
        "{}: it is no longer a SQLite database: it is damaged, or its header is encrypted, which cannot \
         be replicated (SQLCipher: PRAGMA cipher_plaintext_header_size=32); put a database in its \
         place, and start the node again",
        path.display()
    )]
    NotADatabase {
        /// The file.
        path: PathBuf,
    },
    /// A transaction would leave the file without a SQLite header.
    #[error("{}: {NO_HEADER_ADVICE}", path.display())]
    NoHeader {
        /// The file.
        path: PathBuf,
    },
    /// The first page is damaged, and no good copy has arrived.
    #[error(
        "{}: its header is damaged on this disk, and no other node has sent it: start the other \
         nodes, or put a backup in its place",
        path.display()
    )]
    DamagedHeader {
        /// The file.
        path: PathBuf,
    },
    /// The file has fewer pages than its header says.
    #[error("{}: {what}", path.display())]
    Incomplete {
        /// What is missing, and what to do.
        what: String,
        /// The file.
        path: PathBuf,
    },
    /// A snapshot was asked for, and the database is dropped or not created yet.
    #[error("{} has no pages to copy", path.display())]
    NoPages {
        /// The database file.
        path: PathBuf,
    },
    /// A snapshot cannot find the captured version of a page.
    #[error(
        "page {pgno} of {} does not have the checksum it had when it was captured: a long \
         transaction is under way, or the page is damaged",
        path.display()
    )]
    PageChanged {
        /// The page.
        pgno: u32,
        /// The database file.
        path: PathBuf,
    },
    /// The database could not be opened when the node started.
    #[error("{db} could not be opened at the start: {why}")]
    NotOpened {
        /// Name of the database.
        db: String,
        /// The error of that time.
        why: String,
    },
}

/// The cause and the remedy, for every place that names a [`BadFrame`](DbError::BadFrame).
pub(crate) const BAD_FRAME_ADVICE: &str = "a commit in its WAL fails SQLite's checksum, so that \
    commit and all later ones stay on this node; restart the node to go on without them, run \
    `litefs verify`, and check the disk; `litefs lost list` names a copy of the WAL";

/// The cause and the remedy, for every refusal of a commit to a file without a header.
pub const NO_HEADER_ADVICE: &str = "the file has no SQLite header, so other nodes cannot get its \
    commits; with SQLCipher, set `PRAGMA cipher_plaintext_header_size=32`";

/// Why a database is [`Locked`](DbError::Locked).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum Busy {
    #[error("a program holds SQLite's {0} lock")]
    Lock(&'static str),
    #[error("a program's transaction has a journal")]
    Journal,
    #[error("the directory NAME.lock exists beside it; remove that if its program has ended")]
    Dotfile,
    #[error("a program's write transaction has not ended")]
    Writing,
    #[error("a program writes to a removed WAL")]
    RemovedWal,
    #[error("a program is about to write past the WAL that other programs read")]
    BehindWal,
    #[error("the file that replaces the database is not complete yet")]
    BeingReplaced,
    #[error("its files are not ready for a change of the role")]
    NotReady,
    #[error("its programs are being cut off")]
    CuttingOff,
    #[error("a commit is in doubt, because no quorum answered")]
    InDoubt,
    #[error("a loan that is over has not been given back")]
    StillBorrowed,
    #[error("this node is stopping")]
    Stopping,
}

impl DbError {
    /// Returns a function that names the failed action and its path in an I/O error.
    pub fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DbError {
        move |source| {
            let path = path.to_owned();
            DbError::Io { what, path, source }
        }
    }

    /// Returns a closure that wraps a log error in a [`DbError`] with the database's name.
    pub(super) fn of_log(db: &DbName) -> impl Fn(log::Error) -> DbError + Copy {
        move |source| {
            let db = db.to_string();
            DbError::Log { db, source }
        }
    }

    /// Returns whether the pages or the request are at fault, and not the disk or a lock. Trying
    /// the same again is of no use then.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        use DbError::{CutOff, Io, Locked, Log, PosMismatch, SpecialFile, WritesRevoked};
        !matches!(
            self,
            Io { .. }
                | Log { .. }
                | PosMismatch { .. }
                | SpecialFile { .. }
                | CutOff(_)
                | Locked { .. }
                | WritesRevoked
        )
    }

    /// Returns the errno that a program in the mount should see.
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            DbError::Io { source, .. } => source.raw_os_error().unwrap_or(libc::EIO),
            DbError::Log { source, .. } if source.is_disk_full() => libc::ENOSPC,
            _ => libc::EIO,
        }
    }
}

/// Opens a file, or returns `None` if it is missing.
pub(super) fn open_if_found<'a, T>(
    path: &'a Path,
    open: impl FnOnce(&'a Path) -> io::Result<T>,
) -> Result<Option<T>, DbError> {
    litefs_base::files::if_found(open(path)).map_err(DbError::io("open", path))
}

impl From<UnpackError> for DbError {
    fn from(error: UnpackError) -> DbError {
        DbError::InvalidPages(error.to_string())
    }
}

impl From<BadPageSize> for DbError {
    fn from(error: BadPageSize) -> DbError {
        DbError::InvalidPages(error.to_string())
    }
}
