//! The invalidator: one thread that tells the kernel of the names that the placer has changed.
//!
//! The kernel locks the directory for that (`fuse_reverse_inval_entry` in fs/fuse/dir.c). A
//! program's `mkdir` holds it until there is a primary, and a takeover or a deploy waits for the
//! placer. So the placer must be able to go on without the invalidator.
//!
//! A row finds its file all the same: the kernel does not cache that a replicated name is missing,
//! and an open of a replaced file looks its name up again.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::Files;
use crate::state::State;

/// How long the placer waits for a directory. `stat` of an open file may be out of date afterwards.
pub(super) const PATIENCE: Duration = Duration::from_millis(500);

pub(crate) fn run(files: &Files) {
    let is_idle = |it: &mut State| it.work.untold.is_empty() && !it.is_stopping;
    loop {
        let mut state = files.state.lock();
        files.invalidator.wait_while(&mut state, is_idle);
        let Some((path, _)) = state.work.untold.front().cloned() else {
            return;
        };
        drop(state);
        if let Some(kernel) = files.kernel() {
            kernel.name(&path);
            kernel.attributes(&path);
        }
        files.state.lock().work.untold.pop_front();
        files.invalidator.notify_all();
    }
}

/// Returns once the kernel has forgotten a name, or the invalidator is held up. A call that waits
/// for the placer may hold the directory.
pub(super) fn tell(files: &Files, path: &Path) {
    let mut state = files.state.lock();
    let untold = &mut state.work.untold;
    untold.push_back((path.to_owned(), Instant::now()));
    let until = untold[0].1 + PATIENCE;
    files.invalidator.notify_all();
    let is_busy = |it: &mut State| {
        !it.work.untold.is_empty() && !it.is_stopping && it.work.earlier.call_count == 0
    };
    files
        .invalidator
        .wait_while_until(&mut state, is_busy, until);
}
