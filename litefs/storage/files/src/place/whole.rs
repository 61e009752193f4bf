//! Builds a renamed directory outside the mount, so that it gets its name with all its files.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{RenameFlags, Stat};

use super::one::{Placer, touch};
use crate::entry::{Attributes, Entry};
use crate::error::{Error, Result};
use crate::staging::Staged;
use crate::state::Stale;
use crate::table::Below;
use crate::tree::Tree;
use litefs_db::PlacedFiles as _;

impl Placer<'_> {
    /// Places a directory in one step, unless the present one has anything that must stay.
    pub(super) fn place_whole(&mut self, root: &Path) -> Result<()> {
        let files = self.files;
        let is_bound = files.kernel().is_some_and(|kernel| kernel.is_bound(root));
        let Some(spot) = files.tree.spot(root)?.filter(|_| !is_bound) else {
            return Ok(());
        };
        // A close below it may wait for a primary, whose takeover waits for the placer.
        let Some(_claim) = files.claims.try_tree(root, super::invalidator::PATIENCE) else {
            return Ok(());
        };
        let Some(top) = files
            .read(|table| table.live(root))?
            .filter(|it| it.attributes.is_dir())
        else {
            return Ok(());
        };
        let (mut all, mut below) = (vec![(root.to_owned(), top)], Below::new(root));
        while let Some(it) = below.next(|dir, after| files.read(|it| it.below(dir, after)))? {
            let is_dir = it.entry.attributes.is_dir();
            if !is_dir && files.local.get(&it.path)?.as_ref() == Some(&it.entry) {
                return Ok(()); // the directory is here already
            }
            if it.removal.is_none() && (is_dir || files.covers(&it.path)) {
                all.push((it.path, it.entry));
            }
        }
        if all.iter().all(|(_, it)| it.attributes.is_dir()) || self.replaceable(root)?.is_none() {
            return Ok(());
        }
        let staged = self.build(&all)?;
        // A rename of the directory may have come between two pages of its rows.
        let is_current =
            self.has_same_history()? && files.read(|table| table.live(root))?.is_some();
        let old = self
            .replaceable(root)?
            .filter(|_| is_current)
            .ok_or(Error::Changed)?;
        let how = if old.is_empty() {
            RenameFlags::NOREPLACE
        } else {
            RenameFlags::EXCHANGE
        };
        touch(files, root, || match files.store.below(root).is_empty() {
            true => spot.take_with(&staged.path().join(root), how),
            false => Err(Error::Changed),
        })?;
        if let Some(kernel) = files.kernel() {
            old.iter().for_each(|(path, st)| kernel.took_name(st, path));
            kernel.listing(root);
        }
        files.show_later(root, Stale::Name);
        files.local.write(|table| {
            table.delete_below(root);
            all.iter().for_each(|(path, entry)| table.put(path, entry));
        })
    }

    /// Returns the real names at and below a path, if all are as they were placed (INV-FILES-4).
    fn replaceable(&self, root: &Path) -> Result<Option<Vec<(PathBuf, Stat)>>> {
        let (files, mut all, mut is_placed) = (self.files, Vec::new(), true);
        let mut visit = |path: &Path| {
            let st = files.tree.existing(path)?.stat()?;
            is_placed &= !files.is_being_written(path)
                && (files.local.get(path)?)
                    .is_some_and(|it| it.attributes.has_stamp_of(&Attributes::of(&st)));
            all.push((path.to_owned(), st));
            Ok(is_placed)
        };
        if files.tree.look(root)?.is_some() && visit(root)? {
            files.tree.walk(root, &mut visit)?;
        }
        Ok(is_placed.then_some(all))
    }

    /// Makes the names below a new directory, each with its path in the mount. Parents come first.
    fn build(&mut self, all: &[(PathBuf, Entry)]) -> Result<Staged> {
        let top = Staged::new(&self.files.settings.tmp);
        let dirs = all.iter().filter(|(_, it)| it.attributes.is_dir());
        for (path, _) in dirs.clone() {
            (std::fs::DirBuilder::new().recursive(true).mode(0o700))
                .create(top.path().join(path))?;
        }
        let tree = Tree::open(top.path())?;
        for (path, entry) in all.iter().filter(|(_, it)| !it.attributes.is_dir()) {
            let staged = match self.link_to_former_name(path, entry) {
                Ok(Some(staged)) => staged,
                _ => self.stage(path, entry, None)?,
            };
            tree.existing(path)?.take(staged.path())?;
        }
        for (path, entry) in all
            .iter()
            .rev()
            .filter(|(_, it)| !it.attributes.kind().is_file())
        {
            tree.existing(path)?.set(&entry.attributes)?;
        }
        Ok(top)
    }
}
