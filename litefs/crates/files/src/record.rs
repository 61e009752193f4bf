//! Writes the real state of a path into the table. The caller has claimed the path.
//!
//! A file's new pieces go in first, and its name last. Pieces that have not changed stay.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use ltx::Txid;

use crate::entry::{Attributes, Entry, INDEX_BITS, Named, Needs, Piece, checksum, read_piece};
use crate::error::{Error, Result};
use crate::halves::ROW_GAP;
use crate::sql::{Session, Value};
use crate::state::OWN;
use crate::table::Below;
use crate::writing::{Author, Scope, Writer};
use crate::{Files, MAX_FILE_COUNT, MAX_FILE_LEN};
use litefs_base::clock::wall_ms;
use litefs_db::PlacedFiles as _;

/// The pieces of one commit. Two such commits may be unconfirmed.
const BATCH_COUNT: usize = 2;
/// The same on a replica, where a commit costs a round trip, and a loan several.
const FAR_BATCH_COUNT: usize = 16;
/// How often a file is begun again, after failovers.
const RESTART_COUNT: u32 = 4;
/// The most room that a new file needs beside its pieces: for the WAL and the log.
const RESERVE_LEN: u64 = 64 << 20;
/// A removal waits for the rows of so many databases: those that were written last.
const NEEDED_COUNT: usize = 8;

/// When the contents of a file are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    Always,
    /// If its length or its time differs. No program waits, and one may be writing the file again.
    IfStamped,
    /// If its length differs: a program has only set its attributes.
    IfResized,
}

/// The pieces of one version of a file, on their way into the table.
struct Upload<'a> {
    files: &'a Files,
    token: i64,
    /// Its number, once some pieces are committed.
    no: Option<i64>,
    sent_count: i64,
    /// The indices and the bytes of the pieces for the next commit.
    batch: Vec<(i64, Vec<u8>)>,
    far_turn: Option<parking_lot::MutexGuard<'a, ()>>,
}

impl<'a> Upload<'a> {
    fn new(files: &'a Files) -> Upload<'a> {
        let token = rand::random();
        Upload {
            files,
            token,
            no: None,
            sent_count: 0,
            batch: Vec::new(),
            far_turn: None,
        }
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

fn is_provisional(piece: &Piece) -> bool {
    piece.id >> INDEX_BITS == 0
}

impl<'a> Writer<'a> {
    /// Records a path. `open` is its file, if a program has it open: a mode may forbid another.
    pub(crate) fn record(self, path: &Path, reading: Reading, open: Option<&File>) -> Result<()> {
        let files = self.files;
        files.end_overwrite(path)?;
        let (had, spot) = (files.local.get(path)?, files.tree.spot(path)?);
        let real = spot.as_ref().map_or(Ok(None), |spot| spot.look())?;
        let is_ours = |real: &Attributes| {
            real.is_ordinary() && (files.watches(path) || real.is_dir() && had.is_some())
        };
        let Some((spot, real)) = spot.zip(real.filter(is_ours)) else {
            // An empty file that has become a database keeps its name. Other nodes may wait at it.
            let has_grown = real.is_some_and(|it| it.kind().is_file()) && files.is_database(path);
            let had = had.filter(|had| !has_grown || had.attributes.len > 0);
            if has_grown
                && files
                    .store
                    .at(path)
                    .is_some_and(|db| db.published().page_count == 0)
            {
                files.hand_over(path); // the removal must name its first transaction
                return Ok(());
            }
            return had.map_or(Ok(()), |had| self.remove(path, &had, real.is_none()));
        };
        if had.is_none() && files.local.totals()?.0 >= MAX_FILE_COUNT {
            return Err(Error::TooMany);
        }
        let mut entry = Entry::without_contents(real);
        if real.kind().is_symlink() {
            entry.target = spot.target()?;
        }
        if !real.kind().is_file() {
            return self.put(path, had.as_ref(), &entry, &Upload::new(files));
        }
        let opened = open.is_none().then(|| spot.open());
        let is_same = |had: &&Entry| match reading {
            Reading::Always => false,
            Reading::IfStamped => had.attributes.has_stamp_of(&real),
            Reading::IfResized => {
                (had.attributes.kind(), had.attributes.len) == (real.kind(), real.len)
            }
        };
        if let Some(same) = had.as_ref().filter(is_same) {
            let entry = Entry {
                attributes: real,
                ..same.clone()
            };
            match self.put(path, had.as_ref(), &entry, &Upload::new(files)) {
                Err(Error::Changed) => {}
                done => return done,
            }
        }
        let opened = opened.transpose()?;
        let Some(file) = open.or(opened.as_ref()) else {
            return Ok(());
        };
        if files.is_for_store(path) {
            files.hand_over(path);
            return (files.node.is_primary().then_some(())).ok_or(Error::DatabaseOnReplica);
        }
        let known = had.as_ref().map_or(&[][..], |had| &had.pieces);
        let store = |known| {
            let (entry, upload) = self.store(had.as_ref(), (file, real), known)?;
            match reading == Reading::IfStamped && files.is_being_written(path) {
                true => Ok(()),
                false => self.put(path, had.as_ref(), &entry, &upload),
            }
        };
        let mut stored = store(known);
        for _ in 0..RESTART_COUNT {
            // The table has lost some pieces that were to stay, or to be continued.
            if matches!(stored, Err(Error::Changed)) {
                stored = store(&[]);
            }
        }
        stored
    }

    /// Stores the pieces of a file that are not `known`, except for the last few.
    fn store(
        self,
        had: Option<&Entry>,
        (file, real): (&File, Attributes),
        known: &[Piece],
    ) -> Result<(Entry, Upload<'a>)> {
        if real.len > MAX_FILE_LEN {
            return Err(Error::TooLarge);
        }
        // Pieces that fill the disk would stop all databases.
        let added = real
            .len
            .saturating_sub(had.map_or(0, |it| it.attributes.len));
        let free = || litefs_base::files::free_len(&self.files.settings.data_dir);
        if real.piece_count() > 1
            && free().is_some_and(|it| it < added + (2 * added).min(RESERVE_LEN))
        {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        let mut entry = Entry::without_contents(Attributes { len: 0, ..real });
        let (mut upload, mut unconfirmed) = (Upload::new(self.files), Txid::ZERO);
        let is_far = !self.files.node.is_primary() && real.piece_count() > BATCH_COUNT;
        upload.far_turn = is_far.then(|| self.files.far_turn.lock());
        let batch_count = if is_far { FAR_BATCH_COUNT } else { BATCH_COUNT };
        for index in 0..real.piece_count() {
            let bytes = read_piece(file, index, real.len)?;
            let (id, checksum) = (provisional_id(index), checksum(&bytes));
            let is_last = bytes.len() < crate::entry::PIECE_LEN;
            entry.attributes.len += bytes.len() as u64;
            match known.get(index).filter(|known| known.checksum == checksum) {
                _ if bytes.is_empty() => {}
                Some(known) => entry.pieces.push(*known),
                None => {
                    if upload.batch.len() == batch_count {
                        let sent = upload.send(self)?;
                        self.pace(std::mem::replace(&mut unconfirmed, sent));
                    }
                    upload.batch.push((id, bytes));
                    entry.pieces.push(Piece { id, checksum });
                }
            }
            // Another writer may have cut the file. Its close stores the rest.
            if is_last {
                break;
            }
        }
        Ok((entry, upload))
    }

    fn put(
        self,
        path: &Path,
        had: Option<&Entry>,
        entry: &Entry,
        upload: &Upload<'_>,
    ) -> Result<()> {
        if had == Some(entry) {
            return Ok(());
        }
        // Not by the table: a commit in doubt may have put this very file there.
        let is_new = had.is_none() && !entry.attributes.is_dir();
        let (noted, txid) = self.commit(Scope::Names, |table| {
            let old = table.get(path)?;
            if !self.may_replace(old.as_ref(), had) {
                return Ok(Vec::new());
            }
            let old_pieces = old.iter().flat_map(|old| &old.entry.pieces);
            let mut unused: HashSet<Piece> = old_pieces.copied().collect();
            if !entry
                .pieces
                .iter()
                .all(|piece| is_provisional(piece) || unused.remove(piece))
            {
                return Err(Error::Changed);
            }
            let mut noted = self.put_parents(table, path)?;
            let (no, mut entry) = (upload.finish(table)?, entry.clone());
            for piece in entry
                .pieces
                .iter_mut()
                .filter(|piece| is_provisional(piece))
            {
                piece.id |= no << INDEX_BITS;
            }
            if old.is_some_and(|old| old.entry.attributes.is_dir()) && !entry.attributes.is_dir() {
                table.discard_below(path)?;
            }
            table.discard(unused);
            table.put(path, &entry);
            table.note_change(path, false);
            noted.push((path, entry));
            Ok(noted)
        })?;
        if is_new && !noted.is_empty() {
            self.files.note_stored(path, txid);
        }
        self.note(|table| {
            noted
                .iter()
                .for_each(|(path, entry)| table.put(path, entry))
        });
        Ok(())
    }

    /// Returns whether a change may take the place of what the table has.
    fn may_replace(self, old: Option<&Named>, had: Option<&Entry>) -> bool {
        self.author != Author::Upkeep || old.cloned().and_then(Named::live).as_ref() == had
    }

    /// Adds the directories above a path that the table lacks, and returns them.
    fn put_parents<'p>(
        self,
        table: &mut Session<'_>,
        path: &'p Path,
    ) -> Result<Vec<(&'p Path, Entry)>> {
        let mut added = Vec::new();
        for dir in path
            .ancestors()
            .skip(1)
            .filter(|dir| dir.file_name().is_some())
        {
            let old = table.get(dir)?;
            if (old.as_ref())
                .is_some_and(|old| old.removal.is_none() && old.entry.attributes.is_dir())
            {
                break;
            }
            table.discard(old.into_iter().flat_map(|old| old.entry.pieces));
            let real = self.files.tree.look(dir)?.ok_or(Error::Changed)?;
            added.push((dir, Entry::without_contents(real)));
        }
        for (dir, entry) in added.iter().rev() {
            table.put(dir, entry);
            table.note_change(dir, false);
        }
        Ok(added)
    }

    /// Writes the local table. After a failure, the placer finds that the file is the table's.
    fn note(self, write: impl FnOnce(&mut Session<'_>)) {
        let own = self.files.state.lock().own.change;
        let written = self.files.local.write(|table| {
            write(table);
            table.set_cursor(OWN, own);
        });
        if let Err(error) = written {
            tracing::debug!(%error, "cannot note a stored file");
        }
    }

    /// Marks a name as removed. Its pieces stay until the rows before it are safe (INV-FILES-3).
    /// `is_gone`: nothing has taken the place of its file.
    fn remove(self, path: &Path, had: &Entry, is_gone: bool) -> Result<()> {
        let rows = self.needs(path);
        let needs = serde_json::json!(rows).to_string();
        let (is_done, _) = self.commit(Scope::Names, |table| {
            let old = table.get(path)?;
            let is_live = old.as_ref().is_some_and(|it| it.removal.is_none());
            if is_gone && is_live {
                self.files.check_rows_survive(&rows, had, self.began)?;
            }
            if !self.may_replace(old.as_ref(), Some(had)) {
                return Ok(false);
            }
            // Another node may have put a file into the directory, or replaced a file by one.
            let mut below = Below::new(path);
            while old
                .as_ref()
                .is_some_and(|old| old.entry.attributes.is_dir())
                && let Some(named) = below.next(|dir, after| table.below(dir, after))?
            {
                if named.removal.is_none() {
                    table.note_change(path, true);
                    return Ok(true);
                }
            }
            let text =
                "UPDATE names SET needs = ?, removed_ms = ? WHERE path = ? AND needs IS NULL";
            table.queue(text, [needs.as_str().into(), wall_ms().into(), path.into()]);
            table.note_change(path, false);
            Ok(true)
        })?;
        if is_done {
            self.note(|table| table.delete(path));
        }
        Ok(())
    }

    /// Logs what programs have committed, and returns where the latest databases are. One that
    /// has taken the place of the file comes first.
    fn needs(self, path: &Path) -> Needs {
        let mut all = self.files.store.matching(|db| !db.name().is_files());
        for db in all
            .iter()
            .filter(|db| db.is_writable() && !db.status().is_untouched())
        {
            // The watcher reports a failure.
            let _ = db.primary().capture_returned_commits();
        }
        all.retain(|db| db.published().page_count > 0);
        all.sort_by_cached_key(|db| {
            std::cmp::Reverse((db.paths().relative == path, db.published().timestamp_ms))
        });
        let latest = all.iter().take(NEEDED_COUNT);
        latest
            .map(|db| (db.name().to_string(), db.pos().txid.0))
            .collect()
    }

    /// Records a rename without reading a file. Returns `false` if the table is not as this node
    /// had it.
    pub(crate) fn rename(self, from: &Path, to: &Path) -> Result<bool> {
        let Some(had) = self.files.local.get(from)? else {
            return Ok(false);
        };
        // Programs write a new file under a temporary name.
        let age_ms = wall_ms().abs_diff(had.attributes.mtime_ns / 1_000_000);
        let is_new = had.attributes.kind().is_file()
            && Duration::from_millis(age_ms) <= ROW_GAP
            && self.files.local.get(to)?.is_none();
        let (parents, txid) = self.commit(Scope::Names, |table| {
            if table.get(from)?.and_then(Named::live).as_ref() != Some(&had) {
                return Ok(None);
            }
            let parents = self.put_parents(table, to)?;
            if let Some(old) = table.get(to)? {
                table.discard(old.entry.pieces);
                table.discard_below(to)?;
                table.delete(to);
            }
            table.rename(from, to);
            // In this order, other nodes still have the file that they can link to.
            table.note_change(to, had.attributes.is_dir());
            table.note_change(from, had.attributes.is_dir());
            Ok(Some(parents))
        })?;
        if let Some(parents) = &parents {
            if is_new {
                self.files.note_stored(to, txid);
            }
            self.note(|table| {
                parents
                    .iter()
                    .for_each(|(dir, entry)| table.put(dir, entry));
                table.delete_below(to);
                table.delete(to);
                table.rename(from, to);
            });
        }
        Ok(parents.is_some())
    }

    /// Records a path and all below it. `each` records one of them.
    pub(crate) fn record_tree(
        self,
        root: &Path,
        each: &mut dyn FnMut(&Path) -> Result<()>,
    ) -> Result<()> {
        let (files, Some(patterns)) = (self.files, self.files.patterns()) else {
            return Ok(());
        };
        let (mut below, mut gone) = (Below::new(root), Vec::new());
        while let Some(had) =
            below.next(|dir, after| files.local.read(|it| it.below(dir, after)))?
        {
            if files.tree.look(&had.path)?.is_none() {
                gone.push(had.path);
            }
        }
        // A directory goes after its files.
        gone.iter().rev().try_for_each(|path| each(path))?;
        if root.file_name().is_some() {
            each(root)?;
        }
        files.tree.walk(root, &mut |path| {
            each(path)?;
            Ok(!patterns.excepts(path))
        })
    }
}
