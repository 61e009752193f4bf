//! Why the command stops. A fact that the project does not reveal is no error: the plan shows it.

use std::io;
use std::path::PathBuf;

/// Why `litefs init` stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The project's directory does not exist.
    #[error("{} is not a directory: name the project's directory", .0.display())]
    NoDirectory(PathBuf),
    /// A file of the project cannot be used.
    #[error("{path}: {problem}: {remedy}")]
    File {
        /// The file, relative to the project.
        path: String,
        /// What is wrong with it.
        problem: String,
        /// What the user can do.
        remedy: &'static str,
    },
    /// A file cannot be read or written.
    #[error("{action} {}", path.display())]
    Io {
        /// `read`, `write` or `remove`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
}

impl Error {
    /// Tells whether the user has to change the command or the project, which is exit code 2.
    pub fn is_usage(&self) -> bool {
        !matches!(self, Self::Io { .. })
    }

    pub(crate) fn file(path: &str, problem: impl ToString, remedy: &'static str) -> Self {
        Self::File {
            path: path.to_owned(),
            problem: problem.to_string().trim_end().to_owned(),
            remedy,
        }
    }

    pub(crate) fn syntax(path: &str, problem: impl ToString) -> Self {
        Self::file(path, problem, "correct the file, and run the command again")
    }

    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}
