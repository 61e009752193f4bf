//! Remembers the requests that were answered with ESTALE.
//!
//! The kernel then looks all names up again, and repeats the call once (`retry_estale` in
//! include/linux/namei.h). A second ESTALE would reach the program.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The kernel may answer the repeated call by itself, so a note has to expire.
const LIFE: Duration = Duration::from_secs(60);
/// How long a file stays in place for an open that is repeated.
const PIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Retry {
    thread: u32,
    path: PathBuf,
    at: Instant,
    is_pinned: bool,
}

impl Retry {
    fn pins(&self, path: &Path) -> bool {
        self.is_pinned && self.path == path && self.at.elapsed() < PIN
    }
}

#[derive(Debug, Default)]
pub(crate) struct Retries(Vec<Retry>);

impl Retries {
    /// `is_pinned`: the file is up to date, and must not be replaced before the open is back.
    pub(crate) fn expect(&mut self, thread: u32, path: &Path, is_pinned: bool) {
        let (path, at) = (path.to_owned(), Instant::now());
        self.0.push(Retry {
            thread,
            path,
            at,
            is_pinned,
        });
    }

    /// Returns whether a request may be a repeated one, and forgets that.
    pub(crate) fn take(&mut self, thread: u32, path: &Path) -> bool {
        self.0.retain(|it| it.at.elapsed() < LIFE);
        let found = (self.0.iter()).position(|it| it.thread == thread && it.path == path);
        found.map(|at| self.0.swap_remove(at)).is_some()
    }

    pub(crate) fn is_pinned(&self, path: &Path) -> bool {
        self.0.iter().any(|it| it.pins(path))
    }

    pub(crate) fn is_pinned_for(&self, thread: u32, path: &Path) -> bool {
        self.0.iter().any(|it| it.thread == thread && it.pins(path))
    }
}
