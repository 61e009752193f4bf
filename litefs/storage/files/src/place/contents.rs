//! Makes the contents of a file with the least work: by a link, by a patch, or from all its pieces.

use std::path::Path;

use super::one::{Placer, touch};
use crate::entry::{Entry, Piece};
use crate::error::{Error, Result};
use crate::staging::{Partial, Staged};

/// A lookup of a file waits while a patch writes at most so many pieces.
const MAX_PATCHED_COUNT: usize = 512;

impl Placer<'_> {
    /// Builds a file or a link outside the mount. `partial` has some of its pieces.
    pub(super) fn stage(
        &mut self,
        path: &Path,
        wanted: &Entry,
        partial: Option<Partial>,
    ) -> Result<Staged> {
        if wanted.attributes.kind().is_symlink() {
            return Staged::symlink(&self.files.settings.tmp, wanted);
        }
        if wanted.pieces.len() > 1
            && let Ok(Some(staged)) = self.link_to_former_name(path, wanted)
        {
            return Ok(staged);
        }
        let partial = partial.map_or_else(|| self.begin(wanted), Ok)?;
        partial.finish(wanted, |piece| self.read(path, wanted, piece))
    }

    fn begin(&mut self, wanted: &Entry) -> Result<Partial> {
        (self.arriving.take_for(wanted)).map_or_else(|| Partial::new(&self.files.settings.tmp), Ok)
    }

    fn read(&self, path: &Path, wanted: &Entry, piece: Piece) -> Result<Option<Vec<u8>>> {
        self.files.admit_piece()?;
        match self.files.read(|table| table.piece(piece))? {
            None if self.wanted(path)?.as_ref() != Some(wanted) => Err(Error::Changed),
            found => Ok(found),
        }
    }

    /// Writes only the changed pieces into a file that no program has open. Returns whether it did.
    /// Otherwise `partial` may have those pieces.
    pub(super) fn patch(
        &mut self,
        path: &Path,
        had: &Entry,
        wanted: &Entry,
        partial: &mut Option<Partial>,
    ) -> Result<bool> {
        let (files, count) = (self.files, wanted.pieces.len());
        let differs = |at: &usize| had.pieces.get(*at) != wanted.pieces.get(*at);
        let changed = Vec::from_iter((0..count).filter(differs));
        let is_small = (1..=(count / 2).min(MAX_PATCHED_COUNT)).contains(&changed.len());
        if !is_small || self.keeps_copies || files.tree.linked(path).is_some() {
            return Ok(false);
        }
        let (Some(kernel), Ok(file)) = (files.kernel(), files.tree.existing(path)?.open_to_write())
        else {
            return Ok(false);
        };
        let partial = partial.insert(self.begin(wanted)?);
        partial.fill(wanted, changed.iter().copied(), |piece| {
            self.read(path, wanted, piece)
        })?;
        self.has_same_history()?
            .then_some(())
            .ok_or(Error::Changed)?;
        let patch = || kernel.patching(path, || partial.patch(&file, wanted, &changed));
        Ok(touch(files, path, || patch().transpose())?.is_some())
    }

    /// Spares the copy of a file that was renamed.
    pub(super) fn link_to_former_name(
        &self,
        path: &Path,
        wanted: &Entry,
    ) -> Result<Option<Staged>> {
        let files = self.files;
        if wanted.pieces.is_empty() || self.keeps_copies {
            return Ok(None);
        }
        let former = files.local.former_name(path, wanted)?;
        let Some(former) = former.filter(|it| {
            !files.is_being_written(&it.path) && files.tree.linked(&it.path).is_none()
        }) else {
            return Ok(None);
        };
        let spot = files.tree.existing(&former.path)?;
        let is_unchanged =
            (spot.look()?).is_some_and(|it| it.has_stamp_of(&former.entry.attributes));
        is_unchanged
            .then(|| Staged::link(&files.settings.tmp, &spot, wanted))
            .transpose()
    }
}
