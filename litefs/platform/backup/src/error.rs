//! The errors of backups and restores.

use std::io;

/// Why a backup or a restore cannot go on. Each text is complete, so an error can be kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store failed or refused. Another try may succeed.
    #[error("{0}")]
    Store(String),
    /// The backup lacks the file with this key.
    #[error("the backup lacks its file {0}")]
    Missing(String),
    /// The backup has a file with this key already.
    #[error("the backup has a file {0} already")]
    Exists(String),
    /// A file is not as it was written.
    #[error("the backup's file {key} is damaged: {why}")]
    Damaged {
        /// Its key.
        key: String,
        /// The fault.
        why: String,
    },
    /// Another try will not help. The text says what to do.
    #[error("{0}")]
    Refused(String),
    /// The backup does not have the state that was asked for. The text names the nearest ones.
    #[error("{0}")]
    NotKept(String),
    /// Another primary has claimed the backup, or this node has lost its role.
    #[error("this node is no longer the writer of the backup")]
    Superseded,
    /// The database or the local disk failed.
    #[error("{0}")]
    Local(String),
}

impl Error {
    pub(crate) fn damaged(key: &str, why: impl std::fmt::Display) -> Error {
        let (key, why) = (key.to_owned(), why.to_string());
        Error::Damaged { key, why }
    }

    /// Returns the error that a reader or writer of a store has wrapped. Any other error means that
    /// the file is damaged.
    pub(crate) fn in_file(key: &str, error: io::Error) -> Error {
        match error.downcast::<Error>() {
            Ok(error) => error,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Error::damaged(key, "it is cut short")
            }
            Err(error) => Error::damaged(key, error),
        }
    }

    /// Returns whether the backup itself is broken, and not the way to it.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged { .. })
    }

    /// Returns whether a file is broken, or has a key that is not known here.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.is_damage() || matches!(self, Error::Refused(_))
    }
}

/// Joins the texts of an error and its causes. A cause that the text has already is left out.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
