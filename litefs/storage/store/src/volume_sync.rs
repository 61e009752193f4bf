//! Replaces the syncs of many databases at a start by one sync of their file system.
//!
//! A killed daemon may have left any log and any file unsynced. Three syncs for each database would
//! take most of the start. A node with few databases syncs each of them, because a sync of the file
//! system also waits for the files of other programs.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;

use super::{Store, steps};
use litefs_base::chain;

/// The most databases that are synced one by one.
const FEW: usize = 100;
/// The file systems on which `syncfs` does all that `fsync` does: ext4, XFS, Btrfs and tmpfs
/// (linux/magic.h). FUSE, for one, does not pass it on.
const WITH_SYNCFS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994];

impl Store {
    /// Decides whether this start syncs the volume.
    pub(super) fn plan_syncs(&self, db_count: usize) {
        let dirs = &self.node.dirs;
        let [files, metas] = [&dirs.files, &dirs.metas].map(|dir| Some(dir.metadata().ok()?.dev()));
        let is_known = rustix::fs::statfs(&dirs.metas).is_ok_and(|found| {
            u32::try_from(found.f_type).is_ok_and(|kind| WITH_SYNCFS.contains(&kind))
        });
        let syncs_volume = db_count > FEW && is_known && files == metas;
        (self.node.role.syncs_volume).store(syncs_volume, Ordering::Release);
    }

    /// Makes the syncs that the databases have left out while they were opened. Call it before the
    /// session is recorded, and before anything else writes.
    pub fn finish_syncs(&self) {
        if !self.node.role.syncs_volume.swap(false, Ordering::AcqRel) {
            return;
        }
        let mut sync =
            || -> io::Result<()> { Ok(rustix::fs::syncfs(File::open(&self.node.dirs.metas)?)?) };
        let Err(error) = self.node.disk.change(steps::SYNC_VOLUME, &mut sync) else {
            return self
                .all()
                .iter()
                .for_each(|db| db.maintenance().volume_synced());
        };
        tracing::warn!(%error, "cannot sync the file system of data.dir, so each database is synced");
        for db in self.all() {
            if let Err(error) = db.maintenance().sync_alone() {
                let why = chain(&error);
                tracing::error!(db = %db.name(), error = why, "cannot sync this database; the other databases continue without it");
                self.leave_out(&db, why);
            }
        }
    }
}
