//! Writes the new pieces of a file into the table. Holes and unchanged pieces are not written.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use litefs_ltx::Txid;

use crate::entry::{
    Attributes, Entry, INDEX_BITS, Named, PIECE_LEN, Piece, ZEROS, checksum, is_unallocated,
    read_piece,
};
use crate::error::{Error, Result};
use crate::sql::{Session, Value};
use crate::writing::{Scope, Writer};
use crate::{Files, MAX_FILE_LEN};
use litefs_base::clock::wall_ms;

/// The pieces of one commit. Two such commits may be unconfirmed.
const BATCH_COUNT: usize = 2;
/// The same on a replica, where a commit costs a round trip, and a loan several.
const FAR_BATCH_COUNT: usize = 16;

/// A piece of a new version.
pub(crate) enum Part {
    /// The table has it.
    Known(Piece),
    New(Vec<u8>, u64),
}

/// The pieces of one version of a file, on their way into the table.
pub(crate) struct Upload<'a> {
    files: &'a Files,
    token: i64,
    /// Its number, once some pieces are committed.
    no: Option<i64>,
    sent_count: i64,
    /// The indices and the bytes of the pieces for the next commit.
    batch: Vec<(i64, Vec<u8>)>,
    far_turn: Option<parking_lot::MutexGuard<'a, ()>>,
    /// It finishes the draft of an earlier primary.
    is_inherited: bool,
}

impl<'a> Upload<'a> {
    pub(crate) fn new(files: &'a Files) -> Upload<'a> {
        let token = rand::random();
        Upload {
            files,
            token,
            no: None,
            sent_count: 0,
            batch: Vec::new(),
            far_turn: None,
            is_inherited: false,
        }
    }

    /// Begins the upload that finishes the draft of an earlier primary.
    pub(crate) fn of_draft(files: &'a Files, tail: Option<(Piece, Vec<u8>)>) -> Upload<'a> {
        let mut upload = Upload::new(files);
        upload
            .batch
            .extend(tail.map(|(piece, bytes)| (piece.id, bytes)));
        upload.is_inherited = true;
        upload
    }

    /// Takes the bytes of a file's last piece out of the upload, if they are new.
    pub(crate) fn take_tail(&mut self, entry: &Entry) -> Option<Vec<u8>> {
        let last = entry.pieces.last()?;
        Some(self.batch.pop_if(|(id, _)| *id == last.id)?.1)
    }

    /// Queues the batch, and returns the upload's number.
    fn queue_batch(&self, table: &mut Session<'_>) -> Result<i64> {
        let no = match self.no {
            None if self.batch.is_empty() => return Ok(0),
            None => (table.int("SELECT max(id) FROM pieces", [])?.unwrap_or(0) >> INDEX_BITS) + 1,
            // A failover may have lost the earlier pieces.
            Some(no) => {
                let text =
                    "UPDATE uploads SET touched_ms = ? WHERE no = ? AND token = ? RETURNING no";
                let found = table.int(text, [wall_ms(), no, self.token].map(Value::Int))?;
                found.ok_or(Error::Changed)?
            }
        };
        for (index, bytes) in &self.batch {
            let values = [
                Value::Int(no << INDEX_BITS | index),
                Value::Bytes(bytes.clone()),
            ];
            table.queue("REPLACE INTO pieces VALUES (?, ?)", values);
        }
        Ok(no)
    }

    fn send(&mut self, writer: Writer<'_>) -> Result<Txid> {
        self.files.state.lock().own.uploads.insert(self.token);
        let (no, txid) = writer.commit(Scope::Pieces, |table| {
            let no = self.queue_batch(table)?;
            let values = [no, self.token, wall_ms()].map(Value::Int);
            table.queue("INSERT OR IGNORE INTO uploads VALUES (?, ?, ?)", values);
            Ok(no)
        })?;
        self.no = Some(no);
        self.sent_count += self.batch.drain(..).map(|_| 1).sum::<i64>();
        Ok(txid)
    }

    /// Lets the primary delete the pieces at once. After a failure it does so a minute later.
    fn abandon(&self, writer: Writer<'_>) {
        if self.no.is_some() {
            let text = "UPDATE uploads SET touched_ms = 0 WHERE token = ?";
            let _ = writer.commit(Scope::Pieces, |table| table.rows(text, [self.token.into()]));
        }
    }

    /// Gives the pieces a name, in place of the row `old`. Returns the entry with their final ids.
    pub(crate) fn name(
        &self,
        table: &mut Session<'_>,
        path: &Path,
        old: Option<&Named>,
        mut entry: Entry,
    ) -> Result<Entry> {
        let mut held = old.map(|it| it.entry.pieces.clone()).unwrap_or_default();
        if self.is_inherited || self.files.state.lock().own.open.drafted.has(path) {
            held.extend(table.take_draft(path)?);
        }
        let unused = self.number(table, held, &mut entry.pieces)?;
        if old.is_some_and(|old| old.entry.attributes.is_dir()) && !entry.attributes.is_dir() {
            table.discard_below(path)?;
        }
        table.discard(unused);
        table.put(path, &entry);
        table.note_change(path, false);
        Ok(entry)
    }

    /// Queues the new pieces, and gives them their final ids. All others must be among `held`.
    /// Returns the rest of those.
    pub(crate) fn number(
        &self,
        table: &mut Session<'_>,
        held: impl IntoIterator<Item = Piece>,
        pieces: &mut [Piece],
    ) -> Result<HashSet<Piece>> {
        let mut unused = HashSet::from_iter(held);
        if !(pieces.iter()).all(|it| it.is_provisional() || it.is_hole() || unused.remove(it)) {
            return Err(Error::Changed);
        }
        if pieces.iter().any(|it| it.is_hole()) {
            table.add_hole()?;
        }
        let no = self.finish(table)?;
        for piece in pieces.iter_mut().filter(|it| it.is_provisional()) {
            piece.id |= no << INDEX_BITS;
        }
        Ok(unused)
    }

    /// Queues the last pieces, and returns the upload's number.
    fn finish(&self, table: &mut Session<'_>) -> Result<i64> {
        if let Some(no) = self.no {
            let text = "SELECT count(*) FROM pieces WHERE id >= ? AND id < ?";
            let count = table.int(text, [no, no + 1].map(|no| Value::Int(no << INDEX_BITS)))?;
            (count == Some(self.sent_count))
                .then_some(())
                .ok_or(Error::Changed)?;
        }
        let no = self.queue_batch(table)?;
        if self.no.is_some() {
            table.queue("DELETE FROM uploads WHERE no = ?", [no.into()]);
        }
        Ok(no)
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.files.state.lock().own.uploads.remove(&self.token);
    }
}

/// Returns the id that a new piece has until its upload has a number. No piece in the table has it.
fn provisional_id(index: usize) -> i64 {
    i64::try_from(index).unwrap_or(0)
}

/// Returns the bytes of a file of `len` bytes that are no holes.
pub(crate) fn allocated_len(file: &File, len: u64) -> Result<u64> {
    Ok(len.min(file.metadata()?.blocks() * 512))
}

impl<'a> Writer<'a> {
    /// Stores the pieces of a file that are not `known`, except for the last few. The first
    /// `trusted_count` of those are not read.
    pub(crate) fn store(
        self,
        (file, real): (&File, Attributes),
        known: &[Piece],
        trusted_count: usize,
    ) -> Result<(Entry, Upload<'a>)> {
        if real.len > MAX_FILE_LEN {
            return Err(Error::TooLarge);
        }
        let allocated = allocated_len(file, real.len)?;
        let known_len = known.iter().filter(|it| !it.is_hole()).count() * PIECE_LEN;
        self.upload(
            real,
            allocated.saturating_sub(known_len as u64),
            &mut |index| {
                let (known, is_last) = (known.get(index).copied(), index + 1 == real.piece_count());
                if let Some(known) = known.filter(|_| index < trusted_count && !is_last) {
                    return Ok(Part::Known(known));
                }
                if !is_last && allocated < real.len && is_unallocated(file, index) {
                    return Ok(Part::Known(Piece::hole()));
                }
                let bytes = read_piece(file, index, real.len)?;
                let sum = checksum(&bytes);
                Ok(
                    match known.filter(|it| it.checksum == sum && !it.is_hole()) {
                        Some(known) if is_last || bytes.len() == PIECE_LEN => Part::Known(known),
                        _ if !is_last && bytes == *ZEROS => Part::Known(Piece::hole()),
                        _ => Part::New(bytes, sum),
                    },
                )
            },
        )
    }

    /// Stores the new parts of a file, except for the last few. They have `left_len` bytes or more.
    pub(crate) fn upload(
        self,
        real: Attributes,
        mut left_len: u64,
        part: &mut dyn FnMut(usize) -> Result<Part>,
    ) -> Result<(Entry, Upload<'a>)> {
        let mut entry = Entry::without_contents(real);
        let (mut upload, mut unconfirmed) = (Upload::new(self.files), Txid::ZERO);
        let is_far = !self.files.node.is_primary();
        let batch_count = if is_far { FAR_BATCH_COUNT } else { BATCH_COUNT };
        for index in 0..real.piece_count() {
            let (bytes, checksum) = match part(index)? {
                Part::New(bytes, checksum) => (bytes, checksum),
                Part::Known(piece) => {
                    entry.pieces.push(piece);
                    continue;
                }
            };
            if upload.batch.len() == batch_count {
                let sent = upload.send(self)?;
                self.pace(std::mem::replace(&mut unconfirmed, sent));
            }
            if is_far && upload.batch.len() == BATCH_COUNT && upload.far_turn.is_none() {
                upload.far_turn = Some(self.files.far_turn.lock());
            }
            let (id, len) = (provisional_id(index), bytes.len());
            if upload.batch.is_empty() {
                (self.admit(left_len.max(len as u64))).inspect_err(|_| upload.abandon(self))?;
            }
            left_len = left_len.saturating_sub(len as u64);
            if len > 0 {
                upload.batch.push((id, bytes));
                entry.pieces.push(Piece { id, checksum });
            }
            // Another writer may have cut the file. Its close stores the rest.
            if len < PIECE_LEN {
                entry.attributes.len = (index * PIECE_LEN + len) as u64;
                break;
            }
        }
        Ok((entry, upload))
    }
}
