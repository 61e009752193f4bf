//! Makes one real name what the table says.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::Files;
use crate::entry::{Attributes, Entry, Named};
use crate::error::{Error, Result};
use crate::locks::Locks;
use crate::sql::Value;
use crate::staging::Arriving;
use crate::state::{Check, SECTION, Stale};
use crate::table::{Below, Cursor};
use crate::tree::Spot;
use litefs_base::complaint::is_news;
use litefs_db::PlacedFiles as _;

pub(super) struct Placer<'a> {
    pub(super) files: &'a Files,
    /// The patterns in force, as the table has them.
    pub(super) section: Value,
    /// The table's history may not be the one that this node has followed.
    pub(super) keeps_copies: bool,
    /// Names that programs of this node were changing.
    pub(super) busy: BTreeSet<PathBuf>,
    /// Names that were put off while it kept copies.
    doubted: BTreeSet<PathBuf>,
    pub(super) has_changed: bool,
    pub(super) arriving: Arriving,
    /// The newest change that this node is known to have followed.
    pub(super) anchor: Cursor,
    /// It works for a program's request, for which the kernel may hold a directory.
    pub(super) is_in_request: bool,
    /// How many claims it holds.
    depth: usize,
}

/// A name, what the table wants there, and what this node has put there.
struct Job<'a> {
    path: &'a Path,
    wanted: Option<&'a Entry>,
    had: Option<&'a Entry>,
    check: Check,
}

/// Returns whether a database has this path, or may be getting its first pages there.
fn may_have_pages(files: &Files, path: &Path) -> bool {
    (files.store.at(path)).is_some_and(|db| db.has_pages_now() != Some(false))
}

/// Changes a real name, unless a database has arrived there since the look (INV-FILES-7).
pub(super) fn touch<T>(
    files: &Files,
    path: &Path,
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let _placing = files.placing.lock();
    match may_have_pages(files, path) {
        true => Err(Error::Changed),
        false => change(),
    }
}

impl<'a> Placer<'a> {
    pub(super) fn new(files: &'a Files, section: Value) -> Placer<'a> {
        Placer {
            files,
            section,
            keeps_copies: false,
            busy: BTreeSet::new(),
            doubted: BTreeSet::new(),
            has_changed: false,
            arriving: Arriving::default(),
            anchor: Cursor::default(),
            is_in_request: false,
            depth: 0,
        }
    }

    /// Places a name. A failure that concerns only this name is noted, and the others go on.
    pub(super) fn place(&mut self, path: &Path, check: Check) -> Result<()> {
        let (usual, was_doubted) = (self.keeps_copies, self.doubted.remove(path));
        self.keeps_copies |= was_doubted;
        let owed = self.files.state.lock().work.owed.get(path).copied();
        let check = check.max(owed.unwrap_or_default());
        let placed = self.place_once(path, check);
        if check != Check::None && self.busy.contains(path) {
            (self.files.state.lock().work.owed).insert(path.to_owned(), check);
        } else if owed.is_some() && placed.is_ok() {
            self.files.state.lock().work.owed.remove(path);
        }
        if self.keeps_copies && (placed.is_err() || self.busy.contains(path)) {
            self.doubted.insert(path.to_owned());
        }
        self.keeps_copies = usual;
        placed
    }

    fn place_once(&mut self, path: &Path, check: Check) -> Result<()> {
        let files = self.files;
        let Some(claim) = files.claims.unless_stored(path) else {
            self.busy.insert(path.to_owned());
            return Ok(());
        };
        let was_unplaced = files.state.lock().faults.unplaced.contains_key(path);
        self.depth += 1;
        let placed = self.place_claimed(
            path,
            check.max(if was_unplaced {
                Check::Stamps
            } else {
                Check::None
            }),
        );
        let placed = self.put_off_if_locked(path, placed);
        let stale = *placed.as_ref().unwrap_or(&Stale::Name);
        if let Some(kernel) = files.kernel().filter(|_| stale == Stale::Name) {
            kernel.listing(path);
        }
        (files.state.lock().work.unshown)
            .extend((stale != Stale::Nothing).then(|| (path.to_owned(), stale)));
        drop(claim);
        self.depth -= 1;
        // The kernel may hold a directory for a request that waits for a claim.
        if self.depth == 0 && !self.is_in_request {
            self.show_all();
        }
        let mut state = files.state.lock();
        match placed {
            Ok(_) => drop(state.faults.unplaced.remove(path)),
            // A removed file that does not fit must not hold up the rows that it waits for.
            Err(error)
                if error.is_of_one_path()
                    || matches!(error, Error::Io(_)) && state.waiting.contains_key(path) =>
            {
                state
                    .faults
                    .unplaced
                    .insert(path.to_owned(), error.to_string());
                drop(state);
                if is_news("place a file", &error.to_string()) {
                    tracing::error!(file = %path.display(), %error, "cannot place a file; the others go on");
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Has a file tried again whose new version waits for a lock (INV-FILES-12).
    fn put_off_if_locked(&mut self, path: &Path, placed: Result<Stale>) -> Result<Stale> {
        let put_off = &mut self.files.state.lock().own.locks.put_off;
        if !matches!(placed, Err(Error::Locked)) {
            put_off.remove(path);
            return placed;
        }
        // Only the placer's own thread comes back to the file.
        if !self.is_in_request {
            put_off.entry(path.to_owned()).or_insert(Instant::now());
        }
        self.busy.insert(path.to_owned());
        Ok(Stale::Nothing)
    }

    /// Tells the kernel of the changed names. Only the placer's thread does so.
    pub(super) fn show_all(&mut self) {
        let all = self.files.state.lock().work.unshown.clone();
        all.iter().for_each(|(path, stale)| self.show(path, *stale));
        self.files.state.lock().work.unshown.drain(..all.len());
    }

    fn show(&mut self, path: &Path, stale: Stale) {
        let Some(kernel) = self.files.kernel() else {
            return;
        };
        self.has_changed = true;
        match stale {
            Stale::Name => return super::invalidator::tell(self.files, path),
            // Without passthrough the kernel keeps a file's time by itself. It learns it later then.
            _ if self.files.node.dirs.files.join(path).is_file() => drop(kernel.data(path)),
            _ => {}
        }
        kernel.attributes(path);
    }

    /// Returns what the table wants at a path on this node (INV-FILES-3).
    pub(super) fn wanted(&self, path: &Path) -> Result<Option<Entry>> {
        let files = self.files;
        let Some(Named { entry, removal, .. }) = files.read(|table| table.get(path))? else {
            files.state.lock().waiting.remove(path);
            // A name also goes when the patterns leave it out. Its file then stays.
            let is_current = files.read(|table| table.setting(SECTION))? == self.section;
            return is_current.then_some(None).ok_or(Error::Changed);
        };
        // The rows may be waiting for the directory that a request holds.
        let has_rows = (removal.as_ref())
            .map(|needs| self.is_in_request || crate::place::has_rows(files, needs));
        let mut state = files.state.lock();
        state.waiting.remove(path);
        match removal {
            Some(needs) if state.revived.get(path) == Some(&needs) => {}
            Some(_) if has_rows == Some(true) => return Ok(None),
            Some(needs) => {
                state.waiting.insert(path.to_owned(), needs);
                drop(state);
                // The rows may have come since the look, and found nothing that waits for them.
                let needs = files.state.lock().waiting.get(path).cloned();
                if needs.is_some_and(|needs| crate::place::has_rows(files, &needs)) {
                    files.state.lock().work.is_due = true;
                }
            }
            None => {}
        }
        Ok(Some(entry))
    }

    fn place_claimed(&mut self, path: &Path, check: Check) -> Result<Stale> {
        let files = self.files;
        let (wanted, had) = (self.wanted(path)?, files.local.get(path)?);
        self.busy.remove(path);
        let is_written = || files.is_being_written(path);
        if wanted == had
            && (check == Check::None || files.state.lock().is_unstored(path) || is_written())
        {
            return Ok(Stale::Nothing);
        }
        let is_dir =
            |entry: &Option<Entry>| entry.as_ref().is_some_and(|it| it.attributes.is_dir());
        if !files.covers(path) && !is_dir(&wanted) && !is_dir(&had) {
            return had
                .map_or(Ok(()), |_| files.local.note(path, None))
                .map(|()| Stale::Nothing);
        }
        if wanted.is_none() && had.is_some() && !is_dir(&had) && files.store_again(path)? {
            return Ok(Stale::Nothing);
        }
        // A program's close will replace the table's version.
        let is_pinned = files.state.lock().own.retries.is_pinned(path);
        let is_own_draft = |it| files.state.lock().own.open.drafted.is_origin_of(path, it);
        if is_pinned
            || wanted.as_ref().is_some_and(is_own_draft)
            || files.is_unfinished(path, had.as_ref())?
                && (files.node.is_primary() || files.node.role.forwards_writes)
        {
            self.busy.insert(path.to_owned());
            return Ok(Stale::Nothing);
        }
        if is_dir(&had) && !is_dir(&wanted) {
            let mut below = Below::new(path);
            while let Some(child) =
                below.next(|dir, after| files.local.read(|it| it.below(dir, after)))?
            {
                self.place(&child.path, check)?;
            }
        }
        let job = Job {
            path,
            wanted: wanted.as_ref(),
            had: had.as_ref(),
            check,
        };
        let has_bytes = job.wanted.is_some_and(|it| it.attributes.len > 0);
        let stale = match files.is_database(path) {
            // Another node has written the file before it had the database, or it is restored.
            true if has_bytes && files.node.is_primary() => {
                if let Some(wanted) = job.wanted.filter(|_| wanted != had) {
                    let (staged, kept) = (
                        self.stage(path, wanted, None)?,
                        files.keeper.lock().place_for(path)?,
                    );
                    rustix::fs::rename(staged.path(), &kept)?;
                    tracing::warn!(file = %path.display(), kept = %kept.display(), "a file has the name of a database, and is put aside; see `litefs lost list`");
                }
                files.hand_over(path);
                Stale::Nothing
            }
            // The removal of the one or the other is still on its way.
            true if has_bytes && files.store.at(path).is_some_and(|db| db.pos().txid.0 > 0) => {
                self.busy.insert(path.to_owned());
                return Ok(Stale::Nothing);
            }
            true => Stale::Nothing,
            false if may_have_pages(files, path) => {
                self.busy.insert(path.to_owned());
                return Ok(Stale::Nothing);
            }
            false => self.change(&job)?,
        };
        files.local.note(path, job.wanted).map(|()| stale)
    }

    fn change(&mut self, job: &Job<'_>) -> Result<Stale> {
        let (files, path) = (self.files, job.path);
        if files.kernel().is_some_and(|kernel| kernel.is_bound(path)) {
            // A place stays, also if an undo or a restore goes back to a time without it.
            match job.wanted {
                None => return Ok(Stale::Nothing),
                Some(wanted) if wanted.attributes.is_dir() => {}
                Some(_) => return Err(rustix::io::Errno::ISDIR.into()),
            }
        }
        let mut spot = files.tree.spot(path)?;
        if let (None, Some(_), Some(parent)) = (&spot, job.wanted, path.parent()) {
            self.place(parent, Check::Stamps)?;
            spot = files.tree.spot(path)?;
        }
        let Some(spot) = spot else {
            // The table has moved on, or a program here is changing the directory.
            self.busy.extend(job.wanted.map(|_| path.to_owned()));
            return job
                .wanted
                .map_or(Ok(Stale::Nothing), |_| Err(rustix::io::Errno::NOENT.into()));
        };
        let real = spot.look()?;
        // The table keeps an empty file that SQLite has opened. Its first pages may not be captured yet.
        let is_empty = |it: &Entry| it.attributes.kind().is_file() && it.attributes.len == 0;
        if job.wanted.is_some_and(is_empty)
            && job.had.is_none_or(is_empty)
            && real.is_some_and(|it| it.kind().is_file() && it.len > 0)
            && files.store.at(path).is_some()
        {
            return Ok(Stale::Nothing);
        }
        // Only the attributes of an untouched file may have changed.
        let is_kept = |real: &Attributes, wanted: &Entry| {
            job.check < Check::Bytes
                && real.kind().is_file()
                && job.had.is_some_and(|had| {
                    (&had.pieces, real.kind()) == (&wanted.pieces, wanted.attributes.kind())
                        && real.has_stamp_of(&had.attributes)
                })
        };
        // Other nodes have a file for each name, so new rights are for this name alone.
        let is_shared = |real: &Attributes, wanted: &Entry| {
            let it = real.differing(&wanted.attributes);
            (it.mode || it.uid || it.gid) && files.tree.linked(path).is_some()
        };
        if let Some((real, wanted)) = real.zip(job.wanted)
            && !is_shared(&real, wanted)
            && (is_kept(&real, wanted) || spot.has_contents(&real, wanted, false)?)
        {
            touch(files, path, || spot.set(&wanted.attributes))?;
            return Ok(Stale::Attributes);
        }
        let is_file = |it: &Attributes| it.kind().is_file();
        if real.as_ref().is_some_and(is_file)
            && job.wanted.is_some_and(|it| is_file(&it.attributes))
        {
            Locks(files).make_way(path)?;
        }
        files.note_rewrite(path);
        let mut partial = None;
        if let (Some(real), Some(had), Some(wanted), Check::None) =
            (real, job.had, job.wanted, job.check)
            && real.has_stamp_of(&had.attributes)
            && self.patch(path, had, wanted, &mut partial)?
        {
            return Ok(Stale::Name);
        }
        let staged = match job.wanted.filter(|it| !it.attributes.is_dir()) {
            Some(wanted) => Some(self.stage(path, wanted, partial)?),
            None => None,
        };
        let is_left = match real {
            Some(real) => self.make_room(&spot, &real, job)?,
            None => false,
        };
        let Some(wanted) = job.wanted else {
            return Ok(if real.is_some() {
                Stale::Name
            } else {
                Stale::Nothing
            });
        };
        match staged {
            Some(staged) if is_left => Locks(files)
                .unless_opened(path, || self.replacing(path, || spot.take(staged.path())))?,
            Some(staged) => touch(files, path, || spot.take(staged.path()))?,
            None => touch(files, path, || spot.make_dir())?,
        }
        if !wanted.attributes.kind().is_file() {
            touch(files, path, || spot.set(&wanted.attributes))?;
        }
        Ok(Stale::Name)
    }

    /// Returns the newest change that this node has followed or made.
    pub(super) fn newest(&self) -> Cursor {
        let own = self.files.state.lock().own.change;
        if own.no > self.anchor.no {
            own
        } else {
            self.anchor
        }
    }

    pub(super) fn has_same_history(&self) -> Result<bool> {
        let newest = self.newest();
        self.files.read(|table| table.has_change(newest))
    }

    fn replacing(&self, path: &Path, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let change = || touch(self.files, path, change);
        match self.files.kernel() {
            Some(kernel) => kernel.replacing(path, change),
            None => change(),
        }
    }

    /// Frees a name (INV-FILES-4). Returns `true` if a rename is to replace its file, so that
    /// readers never miss the name.
    fn make_room(&mut self, spot: &Spot<'_>, real: &Attributes, job: &Job<'_>) -> Result<bool> {
        let (files, path) = (self.files, job.path);
        let is_replaced = job.wanted.is_some_and(|it| !it.attributes.is_dir());
        if real.is_dir() {
            match self.replacing(path, || spot.remove(true)) {
                Err(error) if error.errno() == libc::ENOTEMPTY => {}
                removed => return removed.map(|()| false),
            }
            // The table may have got the directory back while its files were placed.
            if self.wanted(path)?.as_ref() != job.wanted {
                return Err(Error::Changed);
            }
            // It has caches of this node, or databases.
            if job.wanted.is_none() {
                return Ok(false);
            }
            if files
                .store
                .below(path)
                .iter()
                .any(|db| db.has_pages_now() != Some(false))
            {
                return Err(rustix::io::Errno::ISDIR.into());
            }
        } else if job.wanted.is_none()
            && (!real.is_ordinary() || job.had.is_none() && files.is_for_store(path))
        {
            return Ok(false);
        } else {
            let is_placed = |had| spot.has_contents(real, had, job.check < Check::Bytes);
            let is_empty = real.len == 0 && !real.kind().is_symlink();
            if is_empty || !self.keeps_copies && job.had.map_or(Ok(false), is_placed)? {
                // A snapshot may have replaced the table since this round began.
                if !is_empty && !self.has_same_history()? {
                    return Err(Error::Changed);
                }
                let had = job.had.cloned().unwrap_or(Entry::without_contents(*real));
                files.outdate(spot, path, had)?;
                return match is_replaced {
                    true => Ok(true),
                    false => self.replacing(path, || spot.remove(false)).map(|()| false),
                };
            }
        }
        let was_open =
            !self.keeps_copies && files.state.lock().own.open.unclosed.left.contains(path);
        let keeper = match was_open {
            true => &files.unclosed_keeper,
            false => &files.keeper,
        };
        let kept = touch(files, path, || Ok(keeper.lock().place_for(path)?))?;
        if real.is_dir() {
            // Its files go with it, and must be placed again if the directory returns.
            files.local.write(|table| table.delete_below(path))?;
        }
        // A second name keeps the file where readers find it, until the new one is there.
        let is_linked =
            is_replaced && !real.is_dir() && touch(files, path, || spot.link(&kept)).is_ok();
        if !is_linked {
            self.replacing(path, || spot.give(&kept))?;
        }
        if was_open {
            tracing::info!(file = %path.display(), kept = %kept.display(), "a file was open when this node ended, and is moved aside with its last writes");
        } else if is_news("keep a file", "") {
            tracing::warn!(file = %path.display(), kept = %kept.display(), "a file differs from the cluster's, and is moved aside; see `litefs lost list`");
        }
        Ok(is_linked)
    }
}
