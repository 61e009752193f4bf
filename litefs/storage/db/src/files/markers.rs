//! Markers: small files beside the log that tell the next start what was under way.
//!
//! docs/internals/formats/data-dir.md describes them. A change of the role asks for several markers of each
//! database, and few exist. So [`SeenMarkers`] answers for those that this process has never seen.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use crate::{DbError, DbFiles, steps};
use litefs_base::disk::OpenMode;
use litefs_base::files::read_small_text;
use litefs_base::parallel;

/// A marker. Its file exists while the condition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marker {
    /// The files may lack pages of the log, and the log is right.
    Healing,
    /// The database is lent, so the log is right even on a primary (INV-LOAN-2).
    Lent,
    /// The last record of the log may be a hidden commit.
    HidesLast,
    /// Another file took the database's place, or the file may not be whole yet.
    Replaced,
    /// A snapshot is being installed. Holds its position and, of a delta, its pages
    /// (INV-INSTALL-1).
    Installing,
    /// The diverged transactions are saved. Holds the position that replaces them.
    DivergedSaved,
    /// litefs serves the journal that programs keep, so it sees each of their commits.
    Traced,
    /// The database is private, or differs from its directory. The marker file stores the
    /// permissions that the primary sent.
    Permissions,
    /// Programs may see commits that are not confirmed. Holds a confirmed position, or nothing.
    Gated,
    /// A program has committed through a journal that it keeps open and that the kernel serves. Its
    /// later commits may have left no trace, and changed no counter.
    Uncounted,
}

/// The markers with the names of their files, in the order of the enum.
const FILES: [(Marker, &str); 10] = [
    (Marker::Healing, "healing"),
    (Marker::Lent, "lent"),
    (Marker::HidesLast, "hides-last"),
    (Marker::Replaced, "replaced"),
    (Marker::Installing, "replacing"),
    (Marker::DivergedSaved, "giving-way"),
    (Marker::Traced, "traced"),
    (Marker::Permissions, "permissions"),
    (Marker::Gated, "gated"),
    (Marker::Uncounted, "uncounted"),
];

impl Marker {
    pub(super) fn file_name(self) -> &'static str {
        FILES[self as usize].1
    }

    fn bit(self) -> u16 {
        1 << self as u8
    }
}

/// The markers that may exist: they were there at the start, or this process has written them.
/// A removal leaves the bit, so that it cannot hide a marker that another thread writes meanwhile.
#[derive(Debug)]
pub(crate) struct SeenMarkers(AtomicU16);

impl SeenMarkers {
    /// Lists a database's directory. If that fails, every marker may exist.
    pub(crate) fn in_dir(meta: &Path) -> SeenMarkers {
        let list = || {
            std::fs::read_dir(meta)?.try_fold(0, |bits, entry| {
                let name = entry?.file_name();
                let found = FILES.into_iter().find(|(_, file)| name == *file);
                std::io::Result::Ok(bits | found.map_or(0, |(marker, _)| marker.bit()))
            })
        };
        SeenMarkers(AtomicU16::new(list().unwrap_or(u16::MAX)))
    }
}

impl DbFiles {
    pub(crate) fn marker_path(&self, marker: Marker) -> PathBuf {
        self.paths.meta.join(marker.file_name())
    }

    fn may_be_marked(&self, marker: Marker) -> bool {
        self.seen_markers.0.load(Ordering::Acquire) & marker.bit() != 0
    }

    /// Returns whether any of these markers may exist, without asking the disk.
    pub(crate) fn may_have_any(&self, markers: &[Marker]) -> bool {
        markers.iter().any(|marker| self.may_be_marked(*marker))
    }

    /// Returns the path of a marker that the caller is about to write.
    pub(crate) fn begin_marker(&self, marker: Marker) -> PathBuf {
        (self.seen_markers.0).fetch_or(marker.bit(), Ordering::AcqRel);
        self.marker_path(marker)
    }

    pub(crate) fn is_marked(&self, marker: Marker) -> bool {
        self.may_be_marked(marker) && self.marker_path(marker).exists()
    }

    /// Returns the text of a marker, if it exists and can be read.
    pub(crate) fn read_marker(&self, marker: Marker) -> Option<String> {
        let read = || read_small_text(self.marker_path(marker)).ok();
        self.may_be_marked(marker).then(read)?
    }

    /// Creates an empty marker durably, in the time of one sync.
    pub(crate) fn mark(&self, marker: Marker) -> Result<(), DbError> {
        let (path, disk, step) = (
            self.begin_marker(marker),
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
    pub(crate) fn unmark(&self, marker: Marker) -> Result<(), DbError> {
        self.unmark_unsynced(marker)?;
        let dir = &self.paths.meta;
        self.node
            .disk
            .sync_dir(steps::MARKER_REMOVE, dir)
            .map_err(DbError::io("sync", dir))
    }

    /// Removes a marker that does no harm if a power cut brings it back.
    pub(crate) fn unmark_unsynced(&self, marker: Marker) -> Result<(), DbError> {
        let path = self.marker_path(marker);
        self.node
            .disk
            .remove_if_present(steps::MARKER_REMOVE, &path)
            .map_err(DbError::io("remove", &path))
    }

    /// Removes a marker that covers unsynced writes, if it exists. Syncs the files first.
    pub(crate) fn sync_and_unmark(&self, marker: Marker) -> Result<(), DbError> {
        if !self.is_marked(marker) {
            return Ok(());
        }
        self.sync()?;
        self.unmark(marker)
    }

    /// Removes [`Marker::Healing`], once the removal of a folded WAL is durable.
    pub(crate) fn end_healing(&self) -> Result<(), DbError> {
        self.sync_dir()?;
        self.unmark(Marker::Healing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_sees_each_marker_that_exists_and_assumes_all_if_it_cannot_look() {
        let dir = tempfile::tempdir().unwrap();
        let seen = |path: &Path| SeenMarkers::in_dir(path).0.into_inner();
        assert_eq!(seen(&dir.path().join("missing")), u16::MAX);
        std::fs::write(dir.path().join("name"), "").unwrap();
        assert_eq!(seen(dir.path()), 0);
        for (index, (marker, _)) in FILES.into_iter().enumerate() {
            std::fs::write(dir.path().join(marker.file_name()), "").unwrap();
            assert_eq!(seen(dir.path()), u16::MAX >> (15 - index));
        }
    }
}
