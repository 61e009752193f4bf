//! Takes back the changes that a failed migration has made, and that the table lacks.

use std::path::Path;
use std::time::Instant;

use crate::Files;
use crate::writing::{PATIENCE, POLL};

/// Puts the table's files in the place of the changes since `began` that it lacks. Their
/// programs have ended, and no row follows. The changed files are kept in `lost-files`. Blocks.
pub fn take_back_unstored(files: &Files, began: Instant) {
    let mut state = files.state.lock();
    state.own.halves.forget_since(began);
    // A node that joins also has files from before to store.
    let left = (state.faults.unstored.iter())
        .filter(|(_, it)| it.since >= began && (it.has_failed || !state.is_joining));
    let paths = Vec::from_iter(left.map(|(path, _)| path.clone()));
    drop(state);
    // The kernel releases a file after its program has ended, and that may store it too.
    let backing = |path: &Path| files.kernel()?.file(path)?.backing();
    let is_released = wait_for(|| paths.iter().all(|it| backing(it).is_none()));
    for path in &paths {
        files.state.lock().faults.unstored.remove(path);
        files.follow_table_at(path);
    }
    let is_placed = wait_for(|| {
        let work = &files.state.lock().work;
        paths.is_empty() || !work.is_checking && work.to_check.is_empty() && work.owed.is_empty()
    });
    if !(is_released && is_placed) {
        tracing::error!(
            ?paths,
            "these files may still be as a failed migration left them: run `litefs verify` here"
        );
    }
}

/// Returns whether the condition came true in time.
fn wait_for(is_so: impl Fn() -> bool) -> bool {
    let until = Instant::now() + PATIENCE;
    while !is_so() && Instant::now() < until {
        #[expect(clippy::disallowed_methods, reason = "this state has no signal")]
        std::thread::sleep(POLL);
    }
    is_so()
}
