//! Makes the cluster's files those of a past state, by ordinary changes of the names that differ.
//!
//! Removals go first, so a restore needs no more room than the larger of the two states. The
//! table's history goes on, so no node moves a file aside. A name that a program changes meanwhile
//! stays.

use std::path::{Path, PathBuf};

use crate::entry::{Entry, Named, PIECE_LEN};
use crate::error::{Error, Result};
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
        let (past, writer) = (
            &mut Session::new(&mut past.0),
            Writer::new(self, Author::Restore),
        );
        let mut steps = self.differences(past)?;
        let is_tight = self.check_room(&steps)?;
        if !save_present()? {
            self.keep_replaced(&steps)?;
        }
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

    /// Returns the names that differ, parents first.
    fn differences(&self, past: &mut Session<'_>) -> Result<Vec<Step>> {
        let (mut steps, has_tables) = (Vec::new(), past.has_tables()?);
        let section = has_tables
            .then(|| past.setting(crate::state::SECTION))
            .transpose()?;
        let then = section.and_then(|it| crate::state::section_in(it.bytes()));
        // A file that was not replicated then may have existed all the same.
        let was_covered = |it: &Named| {
            then.as_ref()
                .is_some_and(|then| it.entry.attributes.is_dir() || then.covers(&it.path))
        };
        let mut all = Below::new(Path::new(""));
        while let Some(it) = all.next(|dir, after| self.read(|it| it.below(dir, after)))? {
            if it.removal.is_none() && was_covered(&it) && past.live(&it.path)?.is_none() {
                steps.push(Step {
                    path: it.path,
                    now: Some(it.entry),
                    then: None,
                });
            }
        }
        let mut all = Below::new(Path::new(""));
        while has_tables
            && let Some(Named {
                path,
                entry,
                removal,
            }) = all.next(|dir, after| past.below(dir, after))?
        {
            let now = self.read(|table| table.live(&path))?;
            let is_same =
                |it: &Entry| it.attributes == entry.attributes && it.has_contents_of(&entry);
            let is_wanted = removal.is_none() && (entry.attributes.is_dir() || self.covers(&path));
            if is_wanted && !now.as_ref().is_some_and(is_same) {
                steps.push(Step {
                    path,
                    now,
                    then: Some(entry),
                });
            }
        }
        steps.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(steps)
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

    fn keep_replaced(&self, steps: &[Step]) -> Result<()> {
        Writer::new(self, Author::Restore).until_placed(None)?;
        for step in steps.iter().filter(|it| !it.keeps_contents()) {
            if step.now.as_ref().is_some_and(|it| it.attributes.len > 0)
                && !self.is_database(&step.path)
            {
                let kept = self.keeper.lock().place_for(&step.path)?;
                self.tree.existing(&step.path)?.link(&kept)?;
            }
        }
        self.tree.sync()
    }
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
