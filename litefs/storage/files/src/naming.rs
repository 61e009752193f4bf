//! Lets the table decide a change of names or attributes (INV-FILES-8).
//!
//! ```text
//! BEGIN ─▶ are the names here as in the table? ─yes─▶ write the rows, run the real call ─▶ COMMIT
//!                     └─no─▶ place them, and let the kernel repeat the call
//! ```
//! So the real directory gives the errno, and a call that gets no transaction has no effect.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_fuse::{Change, Fields};
use rustix::io::Errno;

use crate::MAX_FILE_COUNT;
use crate::entry::{Attributes, Entry, Needs};
use crate::error::{Error, Result};
use crate::halves::ROW_GAP;
use crate::local::Note;
use crate::locks::Locks;
use crate::newest::Need;
use crate::opening::Act;
use crate::record::Reading;
use crate::sql::Session;
use crate::state::Stale;
use crate::upload::Upload;
use crate::writing::{CLOSE_PATIENCE, PATIENCE, Scope, Writer};
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;

/// How the table gets a change.
enum Plan<'a> {
    Make,
    /// The second name gets a file whose pieces the table lacks.
    Put(Entry, Upload<'a>),
    /// The first name goes. An unfinished file with these attributes gets the second.
    Remove(Needs, Option<Attributes>),
    Rename,
    /// The fields, and all names of the file.
    Set(Fields, Vec<PathBuf>),
    /// It takes many commits, or concerns a database. It is recorded after the real call.
    Afterwards,
}

/// The result of a transaction.
enum Step {
    Done(Vec<Note>),
    /// These names must be placed first.
    Behind(Vec<PathBuf>),
    /// The kernel has decided by names that have changed since.
    Repeat,
}

/// One call of a program.
pub(crate) struct Call<'a> {
    writer: Writer<'a>,
    change: &'a Change<'a>,
    /// The same path twice, if the call has one.
    first: &'a Path,
    second: &'a Path,
    thread: u32,
    act: Act<'a>,
    has_acted: bool,
    may_repeat: bool,
    /// The kernel may know the names as they were before they were placed.
    is_kernel_behind: bool,
}

/// Returns the first and the last path of a change.
pub(crate) fn paths_of<'a>(change: &Change<'a>) -> [&'a Path; 2] {
    match *change {
        Change::Rename(from, to) | Change::Exchange(from, to) | Change::Link(from, to) => {
            [from, to]
        }
        Change::Make(path)
        | Change::Remove(path)
        | Change::Attributes(path, _)
        | Change::Resize(path) => [path; 2],
        Change::Open(request, _) => [request.path; 2],
    }
}

impl<'a> Call<'a> {
    pub(crate) fn run(
        writer: Writer<'a>,
        change: &'a Change<'a>,
        thread: u32,
        act: Act<'a>,
    ) -> Result<()> {
        let (files, [first, second]) = (writer.files, paths_of(change));
        // The kernel does not repeat an `fchmod`, and attributes need no newer contents.
        let may_repeat = !matches!(change, Change::Attributes(..))
            && !files.state.lock().own.retries.take(thread, second);
        let mut call = Call {
            writer,
            change,
            first,
            second,
            thread,
            act,
            has_acted: false,
            may_repeat,
            is_kernel_behind: false,
        };
        let mut until = None;
        loop {
            match call.attempt() {
                Ok(Step::Done(_)) => return call.end(),
                Ok(Step::Behind(paths)) => {
                    files.catch_up(&paths)?;
                    call.is_kernel_behind = true;
                }
                Ok(Step::Repeat) => {
                    files.state.lock().own.retries.expect(thread, second, false);
                    return Err(Errno::STALE.into());
                }
                Err(Error::InTheWay) if writer.began.elapsed() < CLOSE_PATIENCE => {
                    writer.await_table()?;
                    until = None;
                    continue;
                }
                Err(error) => return Err(error),
            }
            if *until.get_or_insert(Instant::now() + PATIENCE) < Instant::now() {
                return Err(Error::Changed);
            }
        }
    }

    /// Waits for the earlier changes (INV-FILES-11). Only a new name can be taken back.
    fn end(&self) -> Result<()> {
        let is_new = match self.change {
            Change::Attributes(..) | Change::Resize(_) => return Ok(()),
            change => matches!(change, Change::Make(_) | Change::Link(..)),
        };
        // A removal may be what frees the room for a placer that fails.
        let on_failure = if is_new { PATIENCE } else { Duration::ZERO };
        match self.writer.await_earlier(on_failure) {
            Err(error) if is_new && self.writer.unmake(self.second).is_ok() => return Err(error),
            Err(error) if is_news("show earlier changes", &error.to_string()) => {
                tracing::warn!(file = %self.second.display(), "a program may read old files after this change: {error}");
            }
            _ => {}
        }
        Ok(())
    }

    fn attempt(&mut self) -> Result<Step> {
        let (writer, files, paths) = (self.writer, self.writer.files, [self.first, self.second]);
        let claim = match self.change {
            Change::Remove(path) | Change::Attributes(path, _) | Change::Resize(path) => {
                files.claims.one(path)
            }
            _ => files.claims.trees(paths),
        };
        let state = files.state.lock();
        let unshown = state.work.unshown.iter().filter(|it| it.1 == Stale::Name);
        let mut names = (unshown.map(|it| &it.0)).chain(state.work.untold.iter().map(|it| &it.0));
        self.is_kernel_behind |= names.any(|name| paths.iter().any(|it| it.starts_with(name)));
        drop(state);
        if self.is_kernel_behind && self.may_repeat {
            return Ok(Step::Repeat);
        }
        if matches!(self.change, Change::Rename(..)) {
            Locks(files).keep_unread(self.second, self.thread)?;
        }
        let (plan, is_new) = (self.plan()?, self.brings_new_file()?);
        // The placer may wait for this claim, and the next primary's takeover for the placer.
        let has_acted = std::cell::Cell::new(self.has_acted);
        let is_in_the_way = || !has_acted.get() && claim.is_awaited();
        let decide = |table: &mut Session<'_>| {
            let step = self.decide(table, &plan);
            has_acted.set(self.has_acted);
            step
        };
        let notes = match writer.commit_unless(&is_in_the_way, Scope::Names, decide) {
            Ok((Step::Done(notes), txid)) => {
                if is_new && matches!(notes.last(), Some(Note::Put(..) | Note::Rename(..))) {
                    files.note_stored(self.second, txid);
                }
                notes
            }
            Err(error) if error.lacks_room() && self.goes_on_without_room() => {
                self.act_once()?;
                files.state.lock().follow_rename(self.first, self.second);
                files.leave_to_maintenance(&paths, &error.to_string());
                return Ok(Step::Done(Vec::new()));
            }
            other if self.has_acted => {
                paths.iter().for_each(|path| files.follow_table_at(path));
                return Err(Error::InDoubt(other.err().unwrap_or(Error::Changed).into()));
            }
            other => return other.map(|(step, _)| step),
        };
        writer.note(&notes);
        self.act_once()?;
        if self.is_kernel_behind {
            paths
                .iter()
                .for_each(|path| files.show_later(path, Stale::Name));
        }
        let is_recorded = !notes.is_empty() || matches!(plan, Plan::Set(..));
        drop(plan);
        (self.record_rest(is_recorded)).map_err(|error| files.failed(writer, &paths, error))?;
        Ok(Step::Done(notes))
    }

    /// A removal frees the room in which the maintenance logs it. A file that waits for room may do
    /// so under another name.
    fn goes_on_without_room(&self) -> bool {
        match self.change {
            Change::Rename(from, _) => self.writer.files.state.lock().is_unstored(from),
            change => matches!(change, Change::Remove(_)),
        }
    }

    fn act_once(&mut self) -> Result<()> {
        if !self.has_acted {
            (self.act)()?;
            self.has_acted = true;
        }
        Ok(())
    }

    /// Returns whether a row may soon name the second path for the first time (`halves`).
    fn brings_new_file(&self) -> Result<bool> {
        let files = self.writer.files;
        // Programs write a new file under a temporary name.
        let is_recent = |it: Entry| {
            Duration::from_millis(wall_ms().abs_diff(it.attributes.mtime_ns / 1_000_000)) <= ROW_GAP
        };
        Ok(files.local.get(self.second)?.is_none()
            && match self.change {
                Change::Rename(from, _) => files.local.get(from)?.is_none_or(is_recent),
                change => matches!(change, Change::Link(..) | Change::Make(_)),
            })
    }

    fn plan(&self) -> Result<Plan<'a>> {
        let (writer, files, first, second) =
            (self.writer, self.writer.files, self.first, self.second);
        let (had, real) = (files.local.get(first)?, files.tree.look(first)?);
        let file = real.filter(|it| it.kind().is_file());
        let has_database = match self.change {
            Change::Rename(..) => [first, second]
                .iter()
                .any(|it| !files.store.below(it).is_empty()),
            _ => files.store.at(second).is_some(),
        };
        let is_unstored = files.state.lock().is_unstored(first);
        // A rotated log must keep the row whose pieces its draft shares.
        let has_base_of_draft = had.as_ref().is_some_and(|it| !it.pieces.is_empty())
            && files.state.lock().own.open.drafted.has(first);
        let put = |real| -> Result<Plan<'a>> {
            let (entry, upload) =
                writer.store((&files.tree.existing(first)?.open()?, real), &[], 0)?;
            Ok(Plan::Put(entry, upload))
        };
        Ok(match (*self.change, file) {
            (Change::Make(_) | Change::Link(..), _)
                if files.local.totals()?.0 >= MAX_FILE_COUNT =>
            {
                return Err(Error::TooMany);
            }
            _ if has_database => Plan::Afterwards,
            (Change::Make(_), _) => Plan::Make,
            (Change::Remove(_), _) => Plan::Remove(writer.needs(first), None),
            _ if is_unstored => Plan::Afterwards,
            (Change::Attributes(_, fields), _) if had.is_some() => {
                self.plan_to_set(fields, file)?
            }
            (Change::Rename(..), Some(_)) if !files.watches(second) => {
                Plan::Remove(writer.needs(first), None)
            }
            // The close stores it.
            (Change::Rename(..), Some(_))
                if files.is_being_written(first)
                    && !files.is_stored(first, first)?
                    && !has_base_of_draft =>
            {
                Plan::Remove(writer.needs(first), file)
            }
            (Change::Rename(..), _) if had.is_some() && files.watches(second) => Plan::Rename,
            (Change::Rename(..) | Change::Link(..), Some(real)) if !files.is_for_store(first) => {
                put(real)?
            }
            _ => Plan::Afterwards,
        })
    }

    fn plan_to_set(&self, mut fields: Fields, file: Option<Attributes>) -> Result<Plan<'a>> {
        let (files, mut names) = (self.writer.files, vec![self.first.to_owned()]);
        // The close stores the time, which tells until then that the file has changed.
        fields.mtime &= !files.is_being_written(self.first);
        if (fields.mode || fields.uid || fields.gid)
            && let Some((ino, file)) = files.tree.linked(self.first).zip(file)
        {
            let values = [file.len.cast_signed().into(), self.first.into()];
            let alike = files
                .local
                .read(|it| it.select("len = ? AND path != ?", values))?;
            names.extend(
                alike
                    .into_iter()
                    .map(|it| it.path)
                    .filter(|it| files.tree.linked(it) == Some(ino)),
            );
        }
        Ok(Plan::Set(fields, names))
    }

    /// Runs in the transaction, and again if that is lost.
    fn decide(&mut self, table: &mut Session<'_>, plan: &Plan<'_>) -> Result<Step> {
        let (writer, files, first, second) =
            (self.writer, self.writer.files, self.first, self.second);
        let behind = match (self.change, plan) {
            (_, Plan::Set(..)) => files.behind(table, first, Need::Kind)?,
            (Change::Make(_), _) => files.contend(table, first)?,
            (Change::Remove(_), _) => files.behind(table, first, Need::Emptiness)?,
            (Change::Rename(..) | Change::Link(..), _) => [
                files.behind(table, first, Need::Contents)?,
                files.contend(table, second)?,
            ]
            .concat(),
            _ => [
                files.behind(table, first, Need::Contents)?,
                files.behind(table, second, Need::Contents)?,
            ]
            .concat(),
        };
        if !behind.is_empty() {
            return Ok(Step::Behind(behind));
        }
        let put = |table: &mut Session<'_>, entry: &Entry, upload: &Upload<'_>| {
            // The call replaces the name on purpose, whichever version it has.
            let live = table.live(second)?;
            writer.put_in(table, second, live.as_ref(), entry, upload)
        };
        let notes = match plan {
            Plan::Afterwards => return Ok(Step::Done(Vec::new())),
            Plan::Make => {
                self.act_once()?;
                let spot = files.tree.existing(first)?;
                let mut entry = Entry::without_contents(Attributes::of(&spot.stat()?));
                if entry.attributes.kind().is_symlink() {
                    entry.target = spot.target()?;
                }
                put(table, &entry, &Upload::new(files))?
            }
            Plan::Put(entry, upload) => put(table, entry, upload)?,
            Plan::Remove(rows, unfinished) => {
                if let Some(attributes) = unfinished {
                    table.reserve(second, *attributes, files.node.node_id)?;
                    writer.rename_drafts(table, first, second)?;
                }
                writer.remove_in(table, first, rows, true)?
            }
            Plan::Rename => writer.rename_in(table, first, second)?,
            Plan::Set(fields, names) => self.set(table, *fields, names)?,
        };
        self.act_once().map(|()| Step::Done(notes))
    }

    /// Gives the newest rows the fields that the call sets, and no others.
    fn set(
        &mut self,
        table: &mut Session<'_>,
        fields: Fields,
        names: &[PathBuf],
    ) -> Result<Vec<Note>> {
        let (files, mut notes) = (self.writer.files, Vec::new());
        self.act_once()?;
        let real = files.tree.look(self.first)?.ok_or(Errno::NOENT)?;
        let amend = |it: &Entry| {
            let mut new = it.attributes.with(fields, &real);
            if fields.uid || fields.gid {
                new.mode &= real.mode | !(libc::S_ISUID | libc::S_ISGID); // see chown(2)
            }
            it.with_attributes(new)
        };
        for path in names {
            let Some((live, had)) = table.live(path)?.zip(files.local.get(path)?) else {
                continue;
            };
            let is_meant = path == self.first || live.has_contents_of(&had);
            if is_meant && live.attributes.kind() == real.kind() && amend(&live) != live {
                table.put(path, &amend(&live));
                table.note_change(path, false);
            }
            notes.push(Note::Put(path.clone(), amend(&had)));
        }
        Ok(notes)
    }

    /// Stores what the transaction has not, such as the files that a rename brings under `paths`.
    fn record_rest(&self, mut is_recorded: bool) -> Result<()> {
        let (writer, files, from, to) = (self.writer, self.writer.files, self.first, self.second);
        let tree = |root, reading| {
            writer.record_tree(root, &mut |path| match files.is_being_written(path) {
                true => Ok(()),
                false => writer.record(path, reading, None),
            })
        };
        match self.change {
            Change::Rename(..) | Change::Exchange(..) => files.note_rename(from, to),
            _ if is_recorded => return Ok(()),
            Change::Attributes(..) if files.is_being_written(to) => return Ok(()),
            Change::Attributes(..) => return writer.record(to, Reading::IfResized, None),
            _ => return writer.record(to, Reading::Always, None),
        }
        if matches!(self.change, Change::Rename(..)) && !is_recorded {
            files.end_overwrite(to)?;
            if files.watches(to) && (!files.is_being_written(to) || files.is_stored(from, to)?) {
                let (notes, _) =
                    writer.commit(Scope::Names, |table| writer.rename_in(table, from, to))?;
                writer.note(&notes);
                is_recorded = !notes.is_empty();
            }
        }
        match is_recorded {
            true => tree(to, Reading::IfStamped),
            false => tree(to, Reading::Always).and_then(|()| tree(from, Reading::Always)),
        }
    }
}
