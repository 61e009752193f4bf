//! Makes the cluster's files those of a past state, by ordinary changes of the names that differ.
//!
//! Removals go first, so a restore needs no more room than the larger of the two states. The
//! table's history goes on, so no node moves a file aside. A name that a program changes meanwhile
//! stays.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::entry::{Entry, Named, PIECE_LEN};
use crate::error::{Error, Result};
use crate::kept::Keeper;
use crate::sql::Session;
use crate::table::Below;
use crate::upload::{Part, Upload};
use crate::writing::{Author, Scope, Writer};
use crate::{Files, Past};
use litefs_db::PlacedFiles as _;

/// The names that one commit removes or brings back.
const NAME_COUNT: usize = 200;
/// Files share a commit up to so many bytes. None of them needs a commit for its pieces then.
const SHARED_LEN: u64 = 2 * PIECE_LEN as u64;

/// A name that differs.
struct Step {
    path: PathBuf,
    now: Option<Entry>,
    then: Option<Entry>,
}

impl Step {
    fn keeps_contents(&self) -> bool {
        (self.now.as_ref().zip(self.then.as_ref())).is_some_and(|(a, b)| a.has_contents_of(b))
    }
}

impl Files {
    /// Returns whether the table is in use, and sound enough to take a restore.
    #[must_use]
    pub fn can_restore(&self) -> bool {
        let is_sound = self
            .store
            .files_db()
            .is_some_and(|db| db.damaged_count() == 0);
        is_sound && !self.state.lock().is_starting && self.read(|table| table.last_change()).is_ok()
    }

    /// Restores a state on the primary. `save_present` runs before the first change, and returns
    /// whether the backup has the present state. If not, replaced files go to `lost-files` here.
    ///
    /// # Errors
    /// The state does not fit a voter, which changes nothing; or a step fails, and the next call
    /// continues.
    pub fn restore(
        &self,
        past: &mut Past,
        save_present: &mut dyn FnMut() -> std::io::Result<bool>,
    ) -> Result<()> {
        let past = &mut Session::new(&mut past.0);
        let steps = differences(self, past, &everything())?;
        let is_tight = self.check_room(&steps)?;
        if !save_present()? {
            self.keep_replaced(&steps, &self.keeper)?;
        }
        self.take_steps(past, steps, is_tight)
    }

    fn take_steps(
        &self,
        past: &mut Session<'_>,
        mut steps: Vec<Step>,
        is_tight: bool,
    ) -> Result<()> {
        let writer = Writer::new(self, Author::Restore);
        let goes_first = |it: &&mut Step| {
            let [now, then] =
                [&it.now, &it.then].map(|it| it.as_ref().map(|it| it.attributes.kind()));
            now.is_some() && (now != then || is_tight && !it.keeps_contents())
        };
        let mut removed = Vec::from_iter(steps.iter_mut().rev().filter(goes_first));
        for some in removed.chunks_mut(NAME_COUNT) {
            writer.commit(Scope::Names, |table| {
                some.iter().try_for_each(|it| remove(table, it))
            })?;
            some.iter_mut().for_each(|it| it.now = None);
        }
        self.state.lock().work.has_chores = true;
        self.maintenance.notify_one();
        // In the order of the backup's pages.
        steps.sort_by_key(|it| it.then.as_ref().map(Entry::age));
        let mut left = steps
            .iter()
            .filter_map(|it| Some((it, it.then.as_ref()?)))
            .peekable();
        while let Some(first) = left.next() {
            writer.may_write().then_some(()).ok_or(Error::NoPrimary)?;
            let (mut some, mut len) = (vec![first], first.1.stored_len());
            while some.len() < NAME_COUNT
                && let Some(next) = left.next_if(|it| len + it.1.stored_len() <= SHARED_LEN)
            {
                len += next.1.stored_len();
                some.push(next);
            }
            writer.bring_back(past, &some)?;
        }
        Ok(())
    }

    /// Refuses a state that does not fit. Returns whether it fits only once the old versions are
    /// gone.
    fn check_room(&self, steps: &[Step]) -> Result<bool> {
        let changed = || steps.iter().filter(|it| !it.keeps_contents());
        let added: u64 = changed()
            .flat_map(|it| &it.then)
            .map(Entry::stored_len)
            .sum();
        let freed: u64 = changed()
            .flat_map(|it| &it.now)
            .map(Entry::stored_len)
            .sum();
        // The maintenance has yet to give back the room of files that were removed a moment ago.
        let text = format!(
            "SELECT (SELECT coalesce(sum(len), 0) FROM names WHERE removed_ms IS NOT NULL)
             + (SELECT count(*) * {} FROM garbage)",
            PIECE_LEN
        );
        let count = |text: &str| {
            self.read(|table| table.int(text, []))
                .map(|it| it.unwrap_or(0).cast_unsigned())
        };
        let unused = count(&text)? + count("PRAGMA freelist_count")? * count("PRAGMA page_size")?;
        let mut is_tight = false;
        let rooms = self.rooms(true).into_iter();
        for (name, room) in rooms.filter(|it| added > 0 && !self.is_withheld_from(&it.0)) {
            if room.left() + unused + 2 * freed < 2 * added + room.floor() * 3 / 4 {
                return Err(Error::NoRoom(name));
            }
            is_tight |= room.left() < 2 * added + room.floor();
        }
        Ok(is_tight)
    }

    fn keep_replaced(&self, steps: &[Step], keeper: &Mutex<Keeper>) -> Result<()> {
        Writer::new(self, Author::Restore).until_placed(None)?;
        for step in steps.iter().filter(|it| !it.keeps_contents()) {
            if step.now.as_ref().is_some_and(|it| it.attributes.len > 0)
                && !self.is_database(&step.path)
            {
                let kept = keeper.lock().place_for(&step.path)?;
                self.tree.existing(&step.path)?.link(&kept)?;
            }
        }
        self.tree.sync()
    }
}

/// Takes the files back to an earlier state of this table. It compares only the names that have
/// changed since. With `keeps`, it keeps the versions that it replaces.
///
/// # Errors
/// As [`Files::restore`].
pub fn undo_files(files: &Files, past: &mut Past, keeps: bool) -> Result<()> {
    let past = &mut Session::new(&mut past.0);
    let names = changed_since(files, past)?.unwrap_or_else(everything);
    let steps = differences(files, past, &names)?;
    let is_tight = files.check_room(&steps)?;
    let keeper = Mutex::new(Keeper::of_undone(&files.settings.data_dir));
    files.keep_replaced(if keeps { &steps } else { &[] }, &keeper)?;
    files.take_steps(past, steps, is_tight)
}

/// Names to compare, each with whether all names below it count too.
type Names = BTreeMap<PathBuf, bool>;

fn everything() -> Names {
    Names::from([(PathBuf::new(), true)])
}

/// Returns the names that have changed since a state, if the list of changes reaches back to it.
fn changed_since(files: &Files, past: &mut Session<'_>) -> Result<Option<Names>> {
    if !past.has_tables()? {
        return Ok(None);
    }
    let (mut cursor, mut names) = (past.last_change()?, Names::new());
    while let Some(changes) = files.read(|table| table.changes_after(cursor))? {
        let Some(last) = changes.last() else {
            return Ok(Some(names));
        };
        cursor = last.cursor;
        for change in changes {
            *names.entry(change.path).or_default() |= change.is_tree;
        }
    }
    Ok(None)
}

/// Returns the names that differ, parents first.
fn differences(files: &Files, past: &mut Session<'_>, names: &Names) -> Result<Vec<Step>> {
    let (mut steps, has_tables) = (BTreeMap::new(), past.has_tables()?);
    let section = has_tables
        .then(|| past.setting(crate::state::SECTION))
        .transpose()?;
    let patterns = section.and_then(|section| crate::state::section_in(section.bytes()));
    // A file that was not replicated then may have existed all the same.
    let was_covered = |path: &Path, entry: &Entry| {
        (patterns.as_ref()).is_some_and(|then| entry.attributes.is_dir() || then.covers(path))
    };
    let mut compare = |path: PathBuf, now: Option<Entry>, then: Option<Entry>| {
        let differs = match (&now, &then) {
            (Some(now), None) => was_covered(&path, now),
            (now, Some(then)) => {
                let is_same =
                    |now: &Entry| now.attributes == then.attributes && now.has_contents_of(then);
                (then.attributes.is_dir() || files.covers(&path)) && !now.iter().any(is_same)
            }
            (None, None) => false,
        };
        if differs {
            steps.insert(path.clone(), Step { path, now, then });
        }
    };
    let present = |path: &Path| files.read(|table| table.live(path));
    for (name, is_tree) in names.iter().filter(|_| has_tables) {
        let (now, then) = (present(name)?, past.live(name)?);
        let is_dir = |entry: &Option<Entry>| entry.iter().any(|entry| entry.attributes.is_dir());
        let is_tree = *is_tree || is_dir(&now) != is_dir(&then);
        if name.file_name().is_some() {
            compare(name.clone(), now, then);
        }
        if !is_tree {
            continue;
        }
        let mut all = Below::new(name);
        while let Some(now) = all.next(|dir, after| files.read(|table| table.below(dir, after)))? {
            if now.removal.is_none() && past.live(&now.path)?.is_none() {
                compare(now.path, Some(now.entry), None);
            }
        }
        let mut all = Below::new(name);
        while let Some(then) = all.next(|dir, after| past.below(dir, after))? {
            if then.removal.is_none() {
                let now = present(&then.path)?;
                compare(then.path, now, Some(then.entry));
            }
        }
    }
    Ok(steps.into_values().collect())
}

fn remove(table: &mut Session<'_>, step: &Step) -> Result<()> {
    if table.live(&step.path)? == step.now && table.first_live_below(&step.path)?.is_none() {
        table.discard(step.now.iter().flat_map(|it| &it.pieces).copied());
        table.delete(&step.path);
        table.note_change(&step.path, false);
    }
    Ok(())
}

impl<'a> Writer<'a> {
    fn upload_past(
        self,
        past: &mut Session<'_>,
        step: &Step,
        then: &Entry,
    ) -> Result<(Entry, Upload<'a>)> {
        let (mut entry, upload) = self.upload(then.attributes, 0, &mut |index| {
            let (piece, known) = (
                then.pieces[index],
                step.now.as_ref().and_then(|it| it.pieces.get(index)),
            );
            Ok(
                match known.filter(|it| it.checksum == piece.checksum && !it.is_hole()) {
                    _ if piece.is_hole() => Part::Known(piece),
                    Some(known) => Part::Known(*known),
                    None => Part::New(
                        past.piece(piece)?
                            .ok_or(Error::Damaged("a piece is missing"))?,
                        piece.checksum,
                    ),
                },
            )
        })?;
        entry.target.clone_from(&then.target);
        Ok((entry, upload))
    }

    fn bring_back(self, past: &mut Session<'_>, steps: &[(&Step, &Entry)]) -> Result<()> {
        let uploads = steps
            .iter()
            .map(|(step, then)| self.upload_past(past, step, then));
        let uploads = uploads.collect::<Result<Vec<_>>>()?;
        let (_, txid) = self.commit(Scope::Names, |table| {
            for ((step, _), (entry, upload)) in steps.iter().zip(&uploads) {
                let (old, parent) = (
                    table.get(&step.path)?,
                    step.path.parent().unwrap_or(&step.path),
                );
                let has_parent = parent.file_name().is_none()
                    || table.live(parent)?.is_some_and(|it| it.attributes.is_dir());
                if has_parent && old.clone().and_then(Named::live) == step.now {
                    upload.name(table, &step.path, old.as_ref(), entry.clone())?;
                }
            }
            Ok(())
        })?;
        // The next files need to know the free space.
        self.until_placed(Some(txid))
    }

    fn until_placed(self, txid: Option<litefs_ltx::Txid>) -> Result<()> {
        match self.files.store.await_own_files(txid) {
            true => Ok(()),
            false if self.may_write() => Err(Error::Changed),
            false => Err(Error::NoPrimary),
        }
    }
}
