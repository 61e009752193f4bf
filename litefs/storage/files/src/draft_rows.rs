//! The queries on the table `drafts`, which the first draft creates.
//!
//! A draft shares its unchanged pieces with the row that it builds on, and owns the others. Release
//! 0.6.0 changes that row without a look at the draft. So a draft counts only while the row has the
//! contents that the draft has noted.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use crate::entry::{Entry, Named, PIECE_LEN, Piece, checksum, path_in, pieces_in};
use crate::error::{Error, Result};
use crate::sql::{Session, Value};
use crate::table::bounds;

const DRAFTS: &str = "CREATE TABLE IF NOT EXISTS drafts (
    path BLOB UNIQUE, mode INT, uid INT, gid INT, mtime_ns INT, len INT, contents BLOB,
    base BLOB, tail BLOB)";
/// The least room for a tail.
const PAGE_LEN: usize = 4096;

/// The latest version of a file that is still open.
#[derive(Debug)]
pub(crate) struct Draft {
    /// Its last piece may be provisional. The bytes of that piece are the tail.
    pub(crate) entry: Entry,
    /// The contents of the row that it builds on, or null without such a row.
    base: Value,
}

fn base_of(live: Option<&Entry>) -> Value {
    live.map_or(Value::Null, Entry::contents)
}

impl Draft {
    pub(crate) fn builds_on(&self, live: Option<&Entry>) -> bool {
        self.base == base_of(live)
    }

    /// Returns its pieces before the tail.
    pub(crate) fn pieces(&self) -> &[Piece] {
        match self.entry.pieces.split_last() {
            Some((last, others)) if last.is_provisional() => others,
            _ => &self.entry.pieces,
        }
    }

    /// Returns the pieces that no name has.
    pub(crate) fn own_pieces(&self) -> Vec<Piece> {
        let shared = HashSet::<Piece>::from_iter(pieces_in(self.base.bytes()));
        let own = self.pieces().iter().filter(|it| !shared.contains(it));
        own.copied().collect()
    }
}

impl Session<'_> {
    fn has_drafts(&mut self) -> Result<bool> {
        let text = "SELECT 1 FROM sqlite_schema WHERE name = 'drafts'";
        Ok(self.int(text, [])?.is_some())
    }

    /// Returns the paths of the drafts at and below a path.
    pub(crate) fn draft_paths(&mut self, root: &Path) -> Result<Vec<PathBuf>> {
        if !self.has_drafts()? {
            return Ok(Vec::new());
        }
        let [first, last] = bounds(root);
        let text = "SELECT path FROM drafts WHERE path = ? OR path > ? AND path < ?";
        let rows = self.rows(text, [root.into(), first, last])?;
        rows.iter().map(|row| path_in(&row[0])).collect()
    }

    pub(crate) fn draft(&mut self, path: &Path) -> Result<Option<Draft>> {
        if !self.has_drafts()? {
            return Ok(None);
        }
        let text = "SELECT path, mode, uid, gid, mtime_ns, len, contents, NULL, base
            FROM drafts WHERE path = ?";
        let Some(mut row) = self.rows(text, [path.into()])?.pop() else {
            return Ok(None);
        };
        let base = row.pop().unwrap_or(Value::Null);
        let entry = Named::from_row(&row)?.entry;
        Ok(Some(Draft { entry, base }))
    }

    /// Returns the last piece of a draft with its bytes, unless the table `pieces` has it.
    pub(crate) fn tail(&mut self, path: &Path, draft: &Draft) -> Result<Option<(Piece, Vec<u8>)>> {
        let before_count = draft.pieces().len();
        let Some(piece) = draft.entry.pieces.get(before_count).copied() else {
            return Ok(None);
        };
        let len = draft.entry.attributes.len - (before_count * PIECE_LEN) as u64;
        let text = "SELECT substr(tail, 1, ?) FROM drafts WHERE path = ?";
        let rows = self.rows(text, [len.cast_signed().into(), path.into()])?;
        match rows.into_iter().flatten().next() {
            Some(Value::Bytes(bytes)) if checksum(&bytes) == piece.checksum => {
                Ok(Some((piece, bytes)))
            }
            _ => Err(Error::Damaged("the end of an open file is missing")),
        }
    }

    /// Writes a draft that builds on the row `live`.
    ///
    /// Zeros pad the tail, so the row seldom changes its size. SQLite then writes only the pages
    /// that differ (`btreeOverwriteCell` in btree.c, since 3.24).
    pub(crate) fn put_draft(
        &mut self,
        path: &Path,
        entry: &Entry,
        live: Option<&Entry>,
        tail: &[u8],
    ) {
        let mut padded = tail.to_vec();
        padded.resize(tail.len().next_power_of_two().max(PAGE_LEN), 0);
        let mut row = entry.to_row(path);
        row.extend([base_of(live), Value::Bytes(padded)]);
        self.queue(DRAFTS, []);
        self.queue(
            "INSERT INTO drafts VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) ON CONFLICT DO UPDATE
             SET (mode, uid, gid, mtime_ns, len, contents, base, tail) = (?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
            row,
        );
    }

    /// Deletes a draft. Returns its own pieces, which the caller must use or discard.
    pub(crate) fn take_draft(&mut self, path: &Path) -> Result<Vec<Piece>> {
        let Some(draft) = self.draft(path)? else {
            return Ok(Vec::new());
        };
        self.queue("DELETE FROM drafts WHERE path = ?", [path.into()]);
        Ok(draft.own_pieces())
    }

    pub(crate) fn discard_draft(&mut self, path: &Path) -> Result<()> {
        let pieces = self.take_draft(path)?;
        self.discard(pieces);
        Ok(())
    }

    /// Has the drafts follow a rename, once the table `names` has it.
    pub(crate) fn rename_drafts(&mut self, from: &Path, to: &Path) -> Result<()> {
        for replaced in self.draft_paths(to)? {
            self.discard_draft(&replaced)?;
        }
        for old in self.draft_paths(from)? {
            let new = PathBuf::from_iter(to.iter().chain(old.iter().skip(from.iter().count())));
            // A draft that shares no piece can build on any row.
            let text =
                "UPDATE drafts SET path = ?, base = iif(length(base), base, ?) WHERE path = ?";
            let base = base_of(self.live(&new)?.filter(|it| it.target.is_empty()).as_ref());
            self.queue(text, [new.as_path().into(), base, old.as_path().into()]);
        }
        Ok(())
    }
}
