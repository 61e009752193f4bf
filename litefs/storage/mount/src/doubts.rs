//! Keeps programs from reading a commit that has failed, and that is still in the database file.
//!
//! `journal_mode=OFF` cannot take a commit back, and a failover may undo it later. So each
//! transaction fails until the cluster has decided. SQLite asks for the file's size as a transaction
//! begins (`sqlite3PagerSharedLock` in pager.c), and before a rollback writes a page
//! (`pager_playback`). So the commit stays whole with a journal in memory too.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use litefs_fuse::{Caller, Doubt};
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

/// Says whether the cluster has yet to decide on the failed commit. The daemon's own threads may
/// hold the database's lock, and need the file.
pub(super) fn state(volume: &LiteVolume, path: &Path, caller: Option<Caller>) -> Doubt {
    let Some(since_ms) = volume.doubts.0.lock().get(path).copied() else {
        return Doubt::Over;
    };
    if caller.is_none_or(|caller| volume.is_own(caller)) {
        return Doubt::Noted;
    }
    let lasts = (volume.owner(path)).is_some_and(|db| match volume.node.is_primary() {
        true => db.confirmed() < db.pos().txid,
        false => !volume.lag.has_caught_up_since(since_ms),
    });
    if lasts {
        return Doubt::Lasting;
    }
    (volume.doubts.0.lock()).retain(|it, at_ms| (it.as_path(), *at_ms) != (path, since_ms));
    Doubt::Over
}
