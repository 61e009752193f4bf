//! Settles a file that programs on two nodes have had open at once. The later close wins, and its
//! node keeps the other version in `lost-files` (INV-FILES-9).

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use litefs_fuse::KnownFile;

use crate::Files;
use crate::entry::{Attributes, Entry};
use crate::error::{Error, Result};
use crate::sql::Session;
use crate::staging::{Partial, Staged};
use crate::tree::{Spot, set_attributes};

/// What a version of this node does to the table's row.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing: it has no bytes of its own, and counts as the earlier change.
    GiveWay,
    /// The row keeps its contents, and gets these attributes.
    Amend(Attributes),
    /// `keeps`: the row has contents that this node has not seen.
    Replace { attributes: Attributes, keeps: bool },
    /// A file and a directory have met, and the table's stays.
    Lose,
}

/// Judges the version `ours`, which began from `had`, against the table's. Two updates that
/// give the same bytes are still two, as with a counter: `is_update` says whether ours may be one.
pub(crate) fn judge(
    had: Option<&Entry>,
    ours: &Entry,
    theirs: Option<&Entry>,
    is_update: impl FnOnce() -> bool,
) -> Verdict {
    let (own, is_unwritten) = (
        ours.attributes,
        had.is_some_and(|it| it.has_contents_of(ours)),
    );
    let is_empty = |it: &Entry| it.pieces.is_empty() && it.target.is_empty();
    let theirs = match theirs {
        None if is_unwritten => return Verdict::GiveWay,
        Some(theirs) if Some(theirs) != had => theirs,
        _ => {
            return Verdict::Replace {
                attributes: own,
                keeps: false,
            };
        }
    };
    let (other, is_alike) = (theirs.attributes, theirs.attributes.kind() == own.kind());
    let merged = match had.filter(|_| is_alike) {
        Some(had) => other.with(had.attributes.differing(&own), &own),
        None if is_alike && !is_empty(theirs) => Attributes {
            mode: own.mode & other.mode,
            ..own
        },
        None => own,
    };
    match () {
        () if is_unwritten && is_alike => Verdict::Amend(merged),
        () if is_unwritten || had.is_none() && is_empty(ours) => Verdict::GiveWay,
        () if other.is_dir() != own.is_dir() => Verdict::Lose,
        () => Verdict::Replace {
            attributes: Attributes {
                len: own.len,
                mtime_ns: own.mtime_ns,
                ..merged
            },
            keeps: !is_empty(theirs)
                && !had.is_some_and(|it| it.has_contents_of(theirs))
                && (!ours.has_contents_of(theirs) || is_update()),
        },
    }
}

/// An unchanged file that has lost its name while a program could still write it.
#[derive(Debug)]
pub(crate) struct Outdated {
    file: KnownFile,
    path: PathBuf,
    had: Entry,
    /// Its only name now.
    aside: Staged,
}

impl Files {
    /// Returns the place in `lost-files` for a version of `len` bytes, and names it in the log.
    pub(crate) fn place_for_loser(&self, path: &Path, len: u64) -> Result<PathBuf> {
        if !crate::kept::has_room(&self.settings.data_dir, len) {
            return Err(Error::CannotKeep);
        }
        let kept = self.keeper.lock().place_for(path)?;
        self.state.lock().work.has_chores = true;
        self.maintenance.notify_one();
        tracing::warn!(file = %path.display(), kept = %kept.display(), "two nodes have changed a file at once, and one version is put aside; see `litefs lost list`");
        Ok(kept)
    }

    /// Copies the table's version, before a commit replaces it.
    pub(crate) fn keep_loser(
        &self,
        table: &mut Session<'_>,
        path: &Path,
        loser: &Entry,
    ) -> Result<()> {
        self.copy_out(
            table,
            loser,
            &self.place_for_loser(path, loser.stored_len())?,
        )
    }

    /// Writes a version of the table to a path outside the mount.
    pub(crate) fn copy_out(
        &self,
        table: &mut Session<'_>,
        version: &Entry,
        kept: &Path,
    ) -> Result<()> {
        let tmp = &self.settings.tmp;
        let staged = match version.attributes.kind().is_symlink() {
            true => Staged::symlink(tmp, version)?,
            false => Partial::new(tmp)?.finish(version, |piece| table.piece(piece))?,
        };
        rustix::fs::rename(staged.path(), kept)?;
        self.tree.sync()
    }

    /// Keeps a file within reach that is about to lose its name, if a program can write it.
    pub(crate) fn outdate(&self, spot: &Spot<'_>, path: &Path, had: Entry) -> Result<()> {
        if let Some(file) =
            (self.kernel().and_then(|it| it.file(path))).filter(|it| it.writer_count() > 0)
        {
            let (path, aside) = (path.to_owned(), Staged::new(&self.settings.tmp));
            spot.link(aside.path())?;
            (self.state.lock().own.outdated).push(Outdated {
                file,
                path,
                had,
                aside,
            });
        }
        Ok(())
    }

    /// Deletes those of them that no program has open.
    pub(crate) fn forget_outdated(&self) {
        let all = Vec::from_iter(
            self.state
                .lock()
                .own
                .outdated
                .iter()
                .map(|it| it.file.clone()),
        );
        for file in all.iter().filter(|it| it.backing().is_none()) {
            if let Some(_aside) = self.take_outdated(file)
                && file.path().is_none()
            {
                file.replaced(); // before another file can get its inode number
            }
        }
    }

    fn take_outdated(&self, file: &KnownFile) -> Option<Outdated> {
        let all = &mut self.state.lock().own.outdated;
        all.iter()
            .position(|it| it.file.is(file))
            .map(|at| all.swap_remove(at))
    }

    /// Returns the name under which a finished file is to be stored. An outdated one gets its name
    /// back if its program has written it after all.
    pub(crate) fn name_of(&self, file: &KnownFile) -> Result<Option<PathBuf>> {
        if file.path().is_none()
            && let Some(it) = self.take_outdated(file)
        {
            let has_left = self.bring_back(&it);
            match has_left {
                // A sync holds the inode, for which a rename may wait with the directory.
                Ok(true) => self.show_later(&it.path, crate::state::Stale::Name),
                _ => self.state.lock().own.outdated.push(it),
            }
            has_left?;
        }
        Ok(file.path())
    }

    /// Returns whether the file was written, and so has moved into the mount or into `lost-files`.
    fn bring_back(&self, it: &Outdated) -> Result<bool> {
        let Some((open, kernel)) = it.file.backing().zip(self.kernel()) else {
            return Ok(false);
        };
        let (path, now) = (&it.path, open.metadata()?);
        if now.len() == it.had.attributes.len && it.had.is_in(&open)? {
            return Ok(false);
        }
        let _claim = self.claims.one(path);
        let is_free = self.watches(path) && !self.is_being_written(path);
        let Some(theirs) = (self.tree.look(path)?).filter(|it| is_free && it.kind().is_file())
        else {
            rustix::fs::rename(
                it.aside.path(),
                self.place_for_loser(path, now.blocks() * 512)?,
            )?;
            it.file.replaced();
            return Ok(true);
        };
        let (spot, own) = (
            self.tree.existing(path)?,
            Attributes::of(&rustix::fs::fstat(&*open)?),
        );
        spot.link(&self.place_for_loser(path, theirs.len)?)?;
        set_attributes(
            &*open,
            &theirs.with(it.had.attributes.differing(&own), &own),
        )?;
        kernel.replacing(path, || spot.take(it.aside.path()))?;
        it.file.named(path);
        self.note_rewrite(path);
        self.tree.sync().map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Piece;

    fn file(checksum: u64, mode: u32, mtime_ns: i64) -> Entry {
        let attributes = Attributes {
            mode: libc::S_IFREG | mode,
            uid: 0,
            gid: 0,
            mtime_ns,
            len: 1,
        };
        Entry {
            attributes,
            pieces: vec![Piece { id: 0, checksum }],
            target: Vec::new(),
        }
    }

    #[test]
    fn a_close_changes_only_what_its_program_has_changed() {
        let (had, touched, written) = (file(1, 0o644, 1), file(1, 0o644, 3), file(3, 0o644, 3));
        let (private, newer) = (file(1, 0o600, 1), file(2, 0o600, 2));
        let attributes = file(0, 0o600, 3).attributes;
        let replace = |keeps| Verdict::Replace { attributes, keeps };
        let dir = Entry::without_contents(Attributes {
            mode: libc::S_IFDIR,
            len: 0,
            ..attributes
        });
        let same = file(3, 0o600, 2);
        assert_eq!(
            judge(Some(&had), &written, Some(&same), || true),
            replace(true)
        );
        let judge = |had, ours, theirs| judge(had, ours, theirs, || false);
        assert_eq!(judge(Some(&had), &written, Some(&same)), replace(false));
        assert_eq!(
            judge(Some(&had), &touched, Some(&newer)),
            Verdict::Amend(attributes)
        );
        assert_eq!(judge(Some(&had), &touched, None), Verdict::GiveWay);
        assert_eq!(judge(Some(&had), &written, Some(&private)), replace(false));
        assert_eq!(judge(Some(&had), &written, Some(&newer)), replace(true));
        assert_eq!(judge(None, &written, Some(&newer)), replace(true));
        assert_eq!(judge(None, &touched, Some(&private)), replace(false));
        assert_eq!(judge(None, &written, Some(&dir)), Verdict::Lose);
    }
}
