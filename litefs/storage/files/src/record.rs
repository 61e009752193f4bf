//! Writes the real state of a path into the table. The caller has claimed the path.
//!
//! A file's new pieces go in first, and its name last. Pieces that have not changed stay.

use std::fs::File;
use std::path::Path;

use crate::MAX_FILE_COUNT;
use crate::entry::{Attributes, Entry, Named, Needs, Piece};
use crate::error::{Error, Result};
use crate::local::Note;
use crate::locks::Locks;
use crate::overlap::{Verdict, judge};
use crate::sql::Session;
use crate::state::OWN;
use crate::table::Below;
use crate::upload::Upload;
use crate::writing::{Author, Scope, Writer};
use litefs_base::clock::wall_ms;
use litefs_db::PlacedFiles as _;

/// How often a file is begun again, after failovers.
const RESTART_COUNT: u32 = 4;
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

impl Writer<'_> {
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
        let is_drafted = files.state.lock().own.open.drafted.has(path);
        let is_same = |had: &&Entry| match reading {
            // A mapping may have been written without a new time.
            _ if is_drafted => false,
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
        let sent = match is_drafted {
            true => self.drafted_pieces(path)?,
            false => None,
        };
        let known = (sent.as_deref().or(had.as_ref().map(|it| &*it.pieces))).unwrap_or_default();
        let is_appended = files.state.lock().own.open.appended.contains(path);
        let trusted_count = usize::from(is_appended) * known.len().saturating_sub(1);
        let store = |known| {
            let (entry, upload) = self.store((file, real), known, trusted_count)?;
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

    /// Returns the pieces of this node's last draft, which a new primary may have made the file.
    fn drafted_pieces(self, path: &Path) -> Result<Option<Vec<Piece>>> {
        let (live, draft) = (self.files).read(|it| Ok((it.live(path)?, it.draft(path)?)))?;
        let drafted = &self.files.state.lock().own.open.drafted;
        let is_own = |entry: &Entry| drafted.is_origin_of(path, entry);
        Ok(match draft.filter(|it| is_own(&it.entry)) {
            Some(draft) => Some(draft.pieces().to_vec()),
            None => live.filter(is_own).map(|it| it.pieces),
        })
    }

    fn put(
        self,
        path: &Path,
        had: Option<&Entry>,
        entry: &Entry,
        upload: &Upload<'_>,
    ) -> Result<()> {
        if had == Some(entry) && !self.files.state.lock().own.open.drafted.has(path) {
            return Ok(());
        }
        let (notes, txid) = self.commit(Scope::Names, |table| {
            self.put_in(table, path, had, entry, upload)
        })?;
        if had.is_none() && !entry.attributes.is_dir() && !notes.is_empty() {
            self.files.note_stored(path, txid);
        }
        self.note(&notes);
        Ok(())
    }

    /// Writes a version that began from `had`. Another node may have changed the row since.
    pub(crate) fn put_in(
        self,
        table: &mut Session<'_>,
        path: &Path,
        had: Option<&Entry>,
        entry: &Entry,
        upload: &Upload<'_>,
    ) -> Result<Vec<Note>> {
        let old = table.get(path)?;
        let live = old.clone().and_then(Named::live);
        let is_own = |live: &&Entry| {
            self.files
                .state
                .lock()
                .own
                .open
                .drafted
                .is_origin_of(path, live)
        };
        let own = live.as_ref().filter(is_own).cloned();
        let had = own.as_ref().or(had);
        let is_update = || self.author == Author::Close && Locks(self.files).is_update(path);
        let (attributes, loser) = match judge(had, entry, live.as_ref(), is_update) {
            _ if self.author == Author::Maintenance && live.as_ref() != had => {
                return Ok(Vec::new());
            }
            Verdict::GiveWay => return Ok(Vec::new()),
            Verdict::Lose => return Err(Error::Displaced),
            Verdict::Amend(attributes) => {
                live.inspect(|it| table.put(path, &it.with_attributes(attributes)));
                table.note_change(path, false);
                let own =
                    had.map(|it| Note::Put(path.to_owned(), it.with_attributes(entry.attributes)));
                return Ok(Vec::from_iter(own));
            }
            // A removed file does not come back. One that a failover has lost does.
            Verdict::Replace { .. }
                if self.author == Author::Close
                    && had.is_some()
                    && live.is_none()
                    && table.has_changed(path)? =>
            {
                return Err(Error::Displaced);
            }
            Verdict::Replace { attributes, keeps } => (attributes, live.filter(|_| keeps)),
        };
        let mut notes = self.put_parents(table, path)?;
        let stored = upload.name(table, path, old.as_ref(), entry.with_attributes(attributes))?;
        if let Some(loser) = loser {
            self.files.keep_loser(table, path, &loser)?;
        }
        notes.push(Note::Put(
            path.to_owned(),
            stored.with_attributes(entry.attributes),
        ));
        Ok(notes)
    }

    /// Adds the directories above a path that the table lacks.
    pub(crate) fn put_parents(self, table: &mut Session<'_>, path: &Path) -> Result<Vec<Note>> {
        let mut added = Vec::new();
        for dir in path
            .ancestors()
            .skip(1)
            .filter(|dir| dir.file_name().is_some())
        {
            let old = table.get(dir)?;
            match old.clone().and_then(Named::live) {
                Some(live) if live.attributes.is_dir() => break,
                live @ Some(_) if live != self.files.local.get(dir)? => {
                    return Err(Error::Displaced);
                }
                _ => table.discard(old.into_iter().flat_map(|old| old.entry.pieces)),
            }
            let real = self.files.tree.look(dir)?.filter(Attributes::is_dir);
            added.push((
                dir,
                Entry::without_contents(real.ok_or(rustix::io::Errno::NOENT)?),
            ));
        }
        let put = |(dir, entry): (&Path, Entry)| {
            table.put(dir, &entry);
            table.note_change(dir, false);
            Note::Put(dir.to_owned(), entry)
        };
        Ok(added.into_iter().rev().map(put).collect())
    }

    /// Writes the local table. After a failure, the placer finds that the file is the table's.
    pub(crate) fn note(self, notes: &[Note]) {
        let own = self.files.state.lock().own.change;
        let written = self.files.local.write(|table| {
            notes.iter().for_each(|note| note.queue(table));
            table.set_cursor(OWN, own);
        });
        if let Err(error) = written {
            tracing::debug!(%error, "cannot note a stored file");
        }
    }

    /// Removes a name that this node has lost, unless another node has changed it since.
    fn remove(self, path: &Path, had: &Entry, is_gone: bool) -> Result<()> {
        let rows = self.needs(path);
        let (notes, _) = self.commit(Scope::Names, |table| match table.live(path)? {
            Some(live) if live != *had => Ok(Vec::new()),
            _ => self.remove_in(table, path, &rows, is_gone),
        })?;
        self.note(&notes);
        Ok(())
    }

    /// Marks a name as removed. Its pieces stay until the rows before it are safe (INV-FILES-3).
    /// `is_gone`: nothing has taken the place of its file.
    pub(crate) fn remove_in(
        self,
        table: &mut Session<'_>,
        path: &Path,
        rows: &Needs,
        is_gone: bool,
    ) -> Result<Vec<Note>> {
        table.release(path);
        if self.files.state.lock().own.open.drafted.has(path) {
            table.discard_draft(path)?;
        }
        if let Some(live) = table.live(path)? {
            if is_gone {
                self.files.check_rows_survive(rows, &live, self.began)?;
            }
            // Another node may have put a file into the directory.
            let stays = live.attributes.is_dir() && table.first_live_below(path)?.is_some();
            if !stays {
                let needs = serde_json::json!(rows).to_string();
                let text = "UPDATE names SET needs = ?, removed_ms = ? WHERE path = ?";
                table.queue(text, [needs.as_str().into(), wall_ms().into(), path.into()]);
            }
            table.note_change(path, stays);
        }
        Ok(vec![Note::Delete(path.to_owned())])
    }

    /// Logs what programs have committed, and returns where the latest databases are. One that
    /// has taken the place of the file comes first.
    pub(crate) fn needs(self, path: &Path) -> Needs {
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

    /// Renames a row and all below it. Does nothing if the row is not as this node has it.
    pub(crate) fn rename_in(
        self,
        table: &mut Session<'_>,
        from: &Path,
        to: &Path,
    ) -> Result<Vec<Note>> {
        let had = self.files.local.get(from)?;
        let Some(moved) = table.live(from)?.filter(|it| Some(it) == had.as_ref()) else {
            return Ok(Vec::new());
        };
        let mut notes = self.put_parents(table, to)?;
        if let Some(old) = table.get(to)? {
            table.discard(old.entry.pieces);
            table.delete(to);
        }
        table.discard_below(to)?;
        table.rename(from, to);
        self.rename_drafts(table, from, to)?;
        // In this order, other nodes still have the file that they can link to.
        table.note_change(to, moved.attributes.is_dir());
        table.note_change(from, moved.attributes.is_dir());
        notes.push(Note::Rename(from.to_owned(), to.to_owned()));
        Ok(notes)
    }

    pub(crate) fn rename_drafts(
        self,
        table: &mut Session<'_>,
        from: &Path,
        to: &Path,
    ) -> Result<()> {
        let has_any = [from, to].map(|it| self.files.state.lock().own.open.drafted.has_below(it));
        match has_any {
            [false, false] => Ok(()),
            _ => table.rename_drafts(from, to),
        }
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
