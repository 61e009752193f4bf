//! Why a file could not be stored or placed.

use std::io;

use crate::{MAX_FILE_COUNT, MAX_FILE_LEN};

/// A failure about replicated files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file system fails.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// SQLite fails, with this primary result code.
    #[error("the table of files: {message}")]
    Sql {
        /// See sqlite.org/rescode.html.
        code: i32,
        /// SQLite's words.
        message: String,
    },
    /// This node is a replica, and forwards no writes.
    #[error(
        "only the primary writes replicated files: set `write-forwarding: sqlite`, or name the \
         path in files.except"
    )]
    ReadOnly,
    /// A migration came after this node's release.
    #[error("this node's release is older than the data: deploy the current one here")]
    Outdated,
    /// A migration has made the change, and its node has lost the primary's role since.
    #[error("the deploy was interrupted, so its changes are taken back")]
    Interrupted,
    /// No primary has taken the change in time.
    #[error("no primary has taken the change; see `litefs status`")]
    NoPrimary,
    /// A change was sent, and no primary has confirmed it.
    #[error("the outcome is unknown, and this node will follow the cluster's: {0}")]
    InDoubt(Box<Error>),
    /// The bytes would take the room that a node needs for rows.
    #[error(
        "the volume of {0} is too small for more files: remove some, or enlarge it; see `litefs doctor`"
    )]
    NoRoom(String),
    /// Two nodes have written a file at once, and the other version cannot be kept.
    #[error(
        "another node has written the file too, and `lost-files` is full: see `litefs lost list`"
    )]
    CannotKeep,
    /// Another node has removed the open file, or has given a part of its path another type.
    #[error("another node has removed or taken the name meanwhile; see `litefs lost list`")]
    Displaced,
    /// A change of the primary has lost commits just before a removal.
    #[error(
        "the file stays, because a change of the primary has lost the commits before its removal; \
         see `litefs lost list`"
    )]
    RowsLost,
    /// The new primary has not said yet whether it has this node's last commits.
    #[error("this node has not caught up with the new primary")]
    Undecided,
    /// The file is over the limit.
    #[error("a replicated file has at most {} GiB: name it in files.except", MAX_FILE_LEN >> 30)]
    TooLarge,
    /// The files are at the limit.
    #[error("at most {MAX_FILE_COUNT} files and directories are replicated: remove some")]
    TooMany,
    /// A write would change a second name too, and other nodes have a copy under each.
    #[error("a replicated file with several names (hard links) cannot be written: replace it")]
    Linked,
    /// The store still has a database of that name.
    #[error(
        "the file has taken the place of a database, and is stored once that counts as removed"
    )]
    InPlaceOfDatabase,
    /// The store takes this file for a database, and a replica cannot bring one in.
    #[error(
        "this database has a WAL, or the name of a removed one: copy it on the primary, or use \
         `litefs import`"
    )]
    DatabaseOnReplica,
    /// The table has moved on during the work, or a database has arrived. The work must begin again.
    #[error("the table of files has changed meanwhile")]
    Changed,
    /// The placer has not reached the changes that came before a call.
    #[error("this node has not placed the earlier changes of other nodes; see `litefs status`")]
    Behind,
    /// A new version of a file has to wait (INV-FILES-12).
    #[error(
        "another node has written a file that a program here has locked: the new version waits \
         until that program closes the file"
    )]
    Locked,
    /// A change has not begun, and the placer waits for its claim. The caller releases that.
    #[error("the change has made way for another")]
    InTheWay,
    /// The table has something that litefs has not written.
    #[error("the table of files is damaged: {0}")]
    Damaged(&'static str),
    /// A later release has made the table.
    #[error("the table of files has version {0}, which this litefs does not know: upgrade it")]
    Version(i64),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns the errno for a program.
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            Error::Io(error) => error.raw_os_error().unwrap_or(libc::EIO),
            Error::Sql { code, .. } if *code == rusqlite::ffi::SQLITE_FULL => libc::ENOSPC,
            Error::ReadOnly | Error::Outdated | Error::DatabaseOnReplica => libc::EROFS,
            Error::NoRoom(_) | Error::CannotKeep => libc::ENOSPC,
            Error::TooLarge => libc::EFBIG,
            Error::TooMany => libc::EDQUOT,
            Error::Linked => libc::EMLINK,
            _ => libc::EIO,
        }
    }

    /// Returns whether the database was not this node's to write at that moment.
    pub(crate) fn is_busy(&self) -> bool {
        use rusqlite::ffi::{SQLITE_BUSY, SQLITE_READONLY};
        matches!(
            self,
            Error::Undecided
                | Error::Sql {
                    code: SQLITE_BUSY | SQLITE_READONLY,
                    ..
                }
        )
    }

    /// Returns whether a version of a file will never be stored.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Error::NoRoom(_) | Error::CannotKeep)
    }

    /// Returns the failure of a commit once more, for another change in it.
    pub(crate) fn repeat(&self) -> Error {
        match self {
            Error::Sql { code, message } => Error::Sql {
                code: *code,
                message: message.clone(),
            },
            other => io::Error::from_raw_os_error(other.errno()).into(),
        }
    }

    pub(crate) fn lacks_room(&self) -> bool {
        self.errno() == libc::ENOSPC
    }

    /// Returns whether SQLite has got an I/O error, as it does for a commit in doubt.
    pub(crate) fn is_io(&self) -> bool {
        matches!(self, Error::Sql { code, .. } if *code == rusqlite::ffi::SQLITE_IOERR)
    }

    /// Returns whether the failure is about one path, so that the others can go on.
    pub(crate) fn is_of_one_path(&self) -> bool {
        use libc::{
            EACCES, EEXIST, EISDIR, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, ENOTEMPTY, EPERM,
        };
        let codes = [
            EACCES,
            EEXIST,
            EISDIR,
            ELOOP,
            ENAMETOOLONG,
            ENOENT,
            ENOTDIR,
            ENOTEMPTY,
            EPERM,
        ];
        match self {
            Error::Io(_) => codes.contains(&self.errno()),
            Error::NoRoom(_) | Error::CannotKeep | Error::Displaced => true,
            Error::Damaged(_) | Error::TooLarge | Error::TooMany => true,
            Error::InPlaceOfDatabase | Error::DatabaseOnReplica | Error::RowsLost => true,
            _ => false,
        }
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Error {
        Error::Io(errno.into())
    }
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Error {
        Error::Sql {
            code: error
                .sqlite_error()
                .map_or(0, |it| it.extended_code.get() & 0xff),
            message: error.to_string(),
        }
    }
}
