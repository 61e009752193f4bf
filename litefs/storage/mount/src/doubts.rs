//! Keeps programs from reading a commit that has failed, and that is still in the database file.
//!
//! `journal_mode=OFF` cannot take a commit back, and a failover may undo it later. So each
//! transaction fails until the cluster has decided. SQLite asks for the file's size as a transaction
//! begins (`sqlite3PagerSharedLock` in pager.c), and before a rollback writes a page
//! (`pager_playback`). So the commit stays whole with a journal in memory too.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::LiteVolume;
use litefs_base::clock;

/// When the commit of each such database has failed, by [`clock::boot_ms`]. A leaf lock.
#[derive(Debug, Default)]
pub(super) struct Doubts(Mutex<HashMap<PathBuf, i64>>);

/// Makes transactions fail. Call it while the program of the commit still has its lock.
pub(super) fn begin(volume: &LiteVolume, path: &Path) {
    (volume.doubts.0.lock()).insert(path.to_owned(), clock::boot_ms());
    volume.node.invalidate(|inv| inv.doubt(path));
}

/// Returns whether a commit has failed, and nobody has found it decided yet.
pub(super) fn is_noted(volume: &LiteVolume, path: &Path) -> bool {
    volume.doubts.0.lock().contains_key(path)
}

/// Returns whether the cluster has yet to decide on the failed commit.
pub(super) fn lasts(volume: &LiteVolume, path: &Path) -> bool {
    let Some(since_ms) = volume.doubts.0.lock().get(path).copied() else {
        return false;
    };
    let lasts = (volume.owner(path)).is_some_and(|db| match volume.node.is_primary() {
        true => db.confirmed() < db.pos().txid,
        false => !volume.lag.has_caught_up_since(since_ms),
    });
    if !lasts {
        (volume.doubts.0.lock()).retain(|it, at_ms| (it.as_path(), *at_ms) != (path, since_ms));
    }
    lasts
}
