//! The file `cache` of the data directory. It guards a start against a killed daemon's cache.
//!
//! - Its lock is held by the daemon and then by the guard, until the guard has saved the cache.
//! - It is one byte long if programs wrote databases to the kernel's cache in this session. The
//!   files may then be older than the log after a kill, as they may after a power cut.
//!
//! The length is never synced: it matters only while the machine's page cache lives.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The open and locked file.
#[derive(Debug, Clone)]
pub struct CacheNote {
    file: Arc<File>,
    is_set: Arc<AtomicBool>,
}

impl CacheNote {
    /// Opens the file, and waits until the guard of a killed daemon has ended.
    pub fn open(path: &Path) -> io::Result<CacheNote> {
        let mut how = File::options();
        let file = how.write(true).create(true).truncate(false).open(path)?;
        if file.try_lock().is_err() {
            tracing::info!(
                "waiting for the process fuse-guard, which saves the last writes of programs"
            );
            file.lock()?;
        }
        Ok(CacheNote {
            is_set: Arc::new(AtomicBool::new(file.metadata()?.len() > 0)),
            file: Arc::new(file),
        })
    }

    /// Returns whether programs have written databases to the cache.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Notes whether they have.
    pub fn set(&self, is_set: bool) -> io::Result<()> {
        if self.is_set() != is_set {
            self.file.set_len(is_set.into())?;
            self.is_set.store(is_set, Ordering::Release);
        }
        Ok(())
    }
}

impl AsFd for CacheNote {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
