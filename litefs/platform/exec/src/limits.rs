//! How many files this process and its programs may open.
//!
//! A database takes a few descriptors, and a thousand databases take more than the usual soft
//! limit. So litefs raises its own. Its programs get the one that litefs was started with: some
//! take memory for each file that they may open, or close each possible descriptor.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::sync::OnceLock;

/// The soft limit that this process was started with, once it has another.
static INHERITED: OnceLock<Option<u64>> = OnceLock::new();

/// Raises the soft limit of this process to its hard limit.
pub fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => drop(INHERITED.set(limit.current)),
        Err(error) => tracing::debug!(%error, "cannot raise the limit of open files"),
    }
}

/// Gives the calling process the soft limit that litefs was started with. Makes only system calls:
/// it runs between fork and exec.
pub(super) fn restore_file_limit() -> io::Result<()> {
    let Some(&current) = INHERITED.get() else {
        return Ok(());
    };
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}
