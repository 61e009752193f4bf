//! Markers: small files beside the log that tell the next start what was under way.
//!
//! docs/formats/data-dir.md describes them.

use std::path::PathBuf;

use super::DbFiles;
use crate::base::disk::OpenMode;
use crate::base::parallel;
use crate::db::{DbError, steps};

/// A marker. Its file exists while the condition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) enum Marker {
    /// The files may lack pages of the log, and the log is right.
    Healing,
    /// The database is lent, so the log is right even on a primary (INV-LOAN-2).
    Lent,
    /// The last record of the log may be an unconfirmed commit.
    HidesLast,
    /// Another file took the database's place, or the file may not be whole yet.
    Replaced,
    /// A snapshot is being installed. Holds its position and, of a delta, its pages (INV-COPY-1).
    Installing,
    /// The diverged transactions are saved. Holds the position that replaces them.
    DivergedSaved,
    /// litefs serves the journal that programs keep, so it sees each of their commits.
    Traced,
}

impl DbFiles {
    pub(in crate::db) fn marker_path(&self, marker: Marker) -> PathBuf {
        self.paths.meta.join(match marker {
            Marker::Healing => "healing",
            Marker::Lent => "lent",
            Marker::HidesLast => "hides-last",
            Marker::Replaced => "replaced",
            Marker::Installing => "replacing",
            Marker::DivergedSaved => "giving-way",
            Marker::Traced => "traced",
        })
    }

    pub(in crate::db) fn is_marked(&self, marker: Marker) -> bool {
        self.marker_path(marker).exists()
    }

    /// Creates an empty marker durably, in the time of one sync.
    pub(in crate::db) fn mark(&self, marker: Marker) -> Result<(), DbError> {
        let (path, disk, step) = (
            self.marker_path(marker),
            &self.node.disk,
            steps::MARKER_WRITE,
        );
        let create = || {
            let dir = disk.open(step, &self.paths.meta, OpenMode::Read)?;
            let file = disk.open(step, &path, OpenMode::Truncate)?;
            parallel::try_each(&[file, dir], |file| disk.sync_all(step, file))
        };
        create().map_err(DbError::io("write", &path))
    }

    /// Removes a marker durably.
    pub(in crate::db) fn unmark(&self, marker: Marker) -> Result<(), DbError> {
        self.unmark_unsynced(marker)?;
        let dir = &self.paths.meta;
        self.node
            .disk
            .sync_dir(steps::MARKER_REMOVE, dir)
            .map_err(DbError::io("sync", dir))
    }

    /// Removes a marker that does no harm if a power cut brings it back.
    pub(in crate::db) fn unmark_unsynced(&self, marker: Marker) -> Result<(), DbError> {
        let path = self.marker_path(marker);
        self.node
            .disk
            .remove_if_present(steps::MARKER_REMOVE, &path)
            .map_err(DbError::io("remove", &path))
    }

    /// Removes a marker that covers unsynced writes, if it exists. Syncs the files first.
    pub(in crate::db) fn sync_and_unmark(&self, marker: Marker) -> Result<(), DbError> {
        if !self.is_marked(marker) {
            return Ok(());
        }
        self.sync()?;
        self.unmark(marker)
    }

    /// Removes [`Marker::Healing`], once the removal of a folded WAL is durable.
    pub(in crate::db) fn end_healing(&self) -> Result<(), DbError> {
        self.sync_dir()?;
        self.unmark(Marker::Healing)
    }
}
