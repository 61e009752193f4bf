//! Gets a node out of a full volume. It has to receive and to place a removal before that frees
//! room.

use std::path::Path;
use std::time::{Duration, Instant};

use super::Follower;
use crate::entry::Named;
use crate::error::Result;
use crate::state::{Check, Stale};
use crate::table::Below;
use litefs_base::room::Room;

/// How long files stay away for a snapshot that takes no more of their room.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(45);
const LOOK: Duration = Duration::from_millis(250);

impl Follower<'_> {
    /// Does the removals first, because the file before them in the list needs their room.
    pub(super) fn sweep(&mut self) -> Result<()> {
        let (files, mut all) = (self.files, Below::new(Path::new("")));
        self.placer.arriving.keep_only(&[]);
        while let Some(had) = all.next(|dir, after| files.local.read(|it| it.below(dir, after)))? {
            if !files.state.lock().own.has_parted
                && files.read(|table| table.live(&had.path))?.is_none()
            {
                self.placer.place(&had.path, Check::None)?;
            }
        }
        Ok(())
    }

    /// Lends the room of real files to the snapshot that ends a shortage, and waits for that. The
    /// table has their bytes, so the next round places those again that are still wanted.
    pub(super) fn give_way(&mut self) -> Result<()> {
        let files = self.files;
        let pos = || files.store.files_db().map(|db| db.pos());
        let wanted = files.state.lock().work.reserved.of_snapshot.take();
        // A small snapshot may be in place already.
        let Some((len, before)) = wanted.filter(|(_, before)| *before == pos()) else {
            return Ok(());
        };
        let room = || Room::of(&files.settings.data_dir);
        let is_short = || room().is_some_and(|it| it.free_bytes < len + it.floor());
        // The snapshot may be of another history than a former primary's files (INV-FILES-4).
        if !is_short()
            || files
                .node
                .role
                .was_primary
                .load(std::sync::atomic::Ordering::Acquire)
        {
            return Ok(());
        }
        tracing::warn!(
            "the volume needs room to catch up, so some files are missing here until it has"
        );
        let mut all = Below::new(Path::new(""));
        files.state.lock().placed = litefs_ltx::Txid::ZERO;
        files.demand_check(Check::Stamps)?;
        files.state.lock().faults.failure = Some("its volume needs their room to catch up".into());
        self.placer.arriving.keep_only(&[]);
        while is_short()
            && pos() == before
            && let Some(had) = all.next(|dir, after| files.local.read(|it| it.below(dir, after)))?
        {
            self.shed(&had)?;
        }
        self.placer.show_all();
        let (mut free, mut since) = (u64::MAX, Instant::now());
        while pos() == before && since.elapsed() < SNAPSHOT_PATIENCE {
            files.check_is_running()?;
            #[expect(clippy::disallowed_methods, reason = "polls the free space")]
            std::thread::sleep(LOOK);
            if let Some(less) = room().map(|it| it.free_bytes >> 20).filter(|it| *it < free) {
                (free, since) = (less, Instant::now());
            }
        }
        Ok(())
    }

    fn shed(&self, had: &Named) -> Result<()> {
        let (files, path) = (self.files, &had.path);
        let (Some(_claim), Some(kernel)) = (files.claims.unless_stored(path), files.kernel())
        else {
            return Ok(());
        };
        let is_placed = (files.tree.look(path)?)
            .is_some_and(|it| it.len > 0 && it.has_stamp_of(&had.entry.attributes));
        if is_placed && !files.is_being_written(path) && !files.is_database(path) {
            let spot = files.tree.existing(path)?;
            kernel.replacing(path, || {
                super::one::touch(files, path, || spot.remove(false))
            })?;
            files.show_later(path, Stale::Name);
            files.local.note(path, None)?;
        }
        Ok(())
    }
}
