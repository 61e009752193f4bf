//! Keeps the numbers of expired fences taken.
//!
//! A *fence* is a writer's first upload to a line of an earlier writer (INV-BACKUP-3).
//!
//! INV-BACKUP-8: retention does not free the numbers of a database's last fences, because a deposed
//! primary may still try them. A fence may have pages, which must expire, so a stub replaces it.

use litefs_mutation::mutated;

use super::term::Term;
use crate::catalog::if_readable;
use crate::layout::{File, Folder, STUB};
use crate::{Catalog, Error};

/// A database keeps so many stubs. Each start of a primary adds at most one.
const KEPT_COUNT: usize = 16;

/// The fences among the expired uploads of a database.
pub(super) struct Fences<'a> {
    catalog: &'a Catalog<'a>,
    /// The line and the writer of the last upload that was searched.
    last: Option<(u32, Option<u32>)>,
    found: Vec<File>,
}

impl<'a> Fences<'a> {
    pub(super) fn new(catalog: &'a Catalog<'a>) -> Fences<'a> {
        Fences {
            catalog,
            last: None,
            found: Vec::new(),
        }
    }

    fn writer_of(&self, file: &File) -> Result<Option<u32>, Error> {
        Ok(if_readable(self.catalog.label(file))?.map(|label| label.writer))
    }

    /// Searches the next uploads, which must come in order. Returns all fences so far.
    pub(super) fn search(&mut self, uploads: impl Iterator<Item = File>) -> Result<&[File], Error> {
        // Line 0 is Litestream's.
        let uploads = uploads.filter(|file| file.max.line() > 0 && !mutated!(FenceExpires));
        let (stubs, uploads): (Vec<_>, Vec<_>) = uploads.partition(File::is_stub);
        self.found.extend(stubs);
        for files in uploads.chunk_by(|a, b| a.max.line() == b.max.line()) {
            let line = files[0].max.line();
            let snapshot = self
                .catalog
                .snapshots
                .iter()
                .find(|it| it.max.line() == line);
            let before = match (self.last, snapshot) {
                (Some((last_line, writer)), _) if last_line == line => writer,
                (_, Some(snapshot)) => self.writer_of(snapshot)?,
                _ => None,
            };
            let last = self.writer_of(&files[files.len() - 1])?;
            self.bisect(before, files, last)?;
            self.last = Some((line, last));
        }
        Ok(&self.found)
    }

    /// Notes each file at which the writer changes, given the writers before and of the last file.
    /// No writer returns to a line, so the files between two of one writer need not be read.
    fn bisect(
        &mut self,
        before: Option<u32>,
        files: &[File],
        last: Option<u32>,
    ) -> Result<(), Error> {
        match files {
            _ if before == last => {}
            [fence] => self.found.push(*fence),
            _ => {
                let (left, right) = files.split_at(files.len() / 2);
                let middle = self.writer_of(&left[left.len() - 1])?;
                self.bisect(before, left, middle)?;
                self.bisect(middle, right, last)?;
            }
        }
        Ok(())
    }

    /// Replaces the newest fences with stubs, and deletes the others.
    pub(super) fn expire(
        &mut self,
        term: &Term,
        writer: u32,
        folder: &Folder,
    ) -> Result<(), Error> {
        self.found.sort_by_key(|file| file.max);
        let (old, kept) = self
            .found
            .split_at(self.found.len().saturating_sub(KEPT_COUNT));
        for file in kept.iter().filter(|file| !file.is_stub()) {
            term.check(writer)?;
            term.store.put(&folder.key(file), STUB.into(), None)?;
        }
        if old.is_empty() {
            return Ok(());
        }
        term.store
            .delete(&Vec::from_iter(old.iter().map(|file| folder.key(file))))
    }
}
