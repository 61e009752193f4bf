//! The placer: one thread that makes the real files follow the table, on every node.
//!
//! It follows the list of changes. Where that list does not continue from its cursor, it compares
//! all names with the local table. `one` places a single name.

mod contents;
pub(crate) mod invalidator;
mod one;
mod request;
mod shortage;
mod whole;

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use self::one::Placer;
use crate::entry::Named;
use crate::error::{Error, Result};
use crate::sql::Value;
use crate::state::{CHECK, Check, ID, JOINING, KEPT, OWN, ROOMS, SECTION, section_in};
use crate::table::{Below, Cursor};
use crate::{Files, Verified};
use litefs_base::complaint::is_news;
use litefs_db::PlacedFiles as _;

/// The keys of the cursor in the local table.
pub(crate) const CURSOR: [&str; 2] = ["cursor", "token"];
/// The pause before a name is tried again that a program was changing.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// The pause before the names are tried again that could not be placed.
const UNPLACED_PAUSE: Duration = Duration::from_secs(10);

struct Follower<'a> {
    files: &'a Files,
    placer: Placer<'a>,
    /// The id of the table that the local one belongs to.
    id: Value,
    cursor: Cursor,
    /// The same, as the local table has it.
    saved: Cursor,
    retried_at: Instant,
    /// The position at which a full volume was last searched for removed files.
    swept_at: Option<litefs_ltx::Txid>,
}

pub(crate) fn run(files: &Files) {
    let setting = |key| {
        files
            .local
            .read(|table| table.setting(key))
            .unwrap_or(Value::Null)
    };
    let cursor = (files.local.read(|table| table.cursor(CURSOR))).unwrap_or_default();
    let mut follower = Follower {
        files,
        placer: Placer::new(files, setting(SECTION)),
        id: setting(ID),
        cursor,
        saved: cursor,
        retried_at: Instant::now(),
        swept_at: None,
    };
    let mut pause = Duration::ZERO;
    loop {
        let mut state = files.state.lock();
        files
            .place
            .wait_while_for(&mut state, |it| !it.work.is_due && !it.is_stopping, pause);
        state.work.is_due = false;
        if state.is_stopping {
            return;
        }
        drop(state);
        let (failure, next) = match follower.round() {
            Ok(pause) => (None, pause),
            Err(Error::Changed | Error::Stopping) => (None, Duration::ZERO),
            Err(error) => (Some(error.to_string()), Duration::ZERO),
        };
        pause = next;
        files.state.lock().faults.failure.clone_from(&failure);
        if let Some(error) = failure {
            files.progress.notify_all();
            if is_news("place files", &error) {
                tracing::error!(
                    error,
                    "cannot place files, so later rows wait; trying again"
                );
            }
            #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
            std::thread::sleep(FAILURE_PAUSE);
        }
    }
}

impl Follower<'_> {
    /// Places what has changed. Returns how long the next round may wait.
    fn round(&mut self) -> Result<Duration> {
        let files = self.files;
        self.give_way()?;
        let generation = files.state.lock().generation;
        let Some(txid) = files.store.files_db().map(|db| db.pos().txid) else {
            return Ok(UNPLACED_PAUSE);
        };
        let is_first = files.state.lock().is_starting;
        self.placer.show_all();
        let uploads = self.read_head()?;
        if uploads.is_some() {
            let placed = (self.follow().and_then(|()| self.check()))
                .and_then(|()| self.catch_up_on_rest(is_first));
            files.state.lock().work.earlier.followed = self.cursor;
            self.placer.show_all();
            if placed.as_ref().is_err_and(Error::lacks_room)
                && self.swept_at.replace(txid) != Some(txid)
            {
                self.sweep()?;
            }
            placed?;
        }
        if is_first && files.node.is_primary() {
            files.begin_epoch();
        }
        let mut state = files.state.lock();
        let is_news = state.placed != txid || std::mem::take(&mut self.placer.has_changed);
        state.note_placed(txid, generation);
        state.work.earlier.busy.clone_from(&self.placer.busy);
        state.work.earlier.removals = state.waiting.clone();
        if uploads.is_some() && std::mem::take(&mut state.is_starting) {
            state.work.has_chores = true;
            files.maintenance.notify_one();
        }
        drop(state);
        files.progress.notify_all();
        if is_news {
            // Requests of the proxy wait for this.
            files.node.hub.publish(&litefs_base::DbName::files());
        }
        self.save_cursor()?;
        Ok(match self.stage(&uploads.unwrap_or_default()) {
            true => Duration::ZERO,
            false if self.placer.busy.is_empty() => UNPLACED_PAUSE,
            false => BUSY_PAUSE,
        })
    }

    /// Adopts the table's patterns. Returns the uploads of other nodes, or `None` without tables.
    fn read_head(&mut self) -> Result<Option<Vec<i64>>> {
        let files = self.files;
        let head = files.read(|table| {
            let text = "SELECT no, token FROM uploads UNION ALL SELECT key, value FROM settings";
            table
                .has_tables()?
                .then(|| table.rows(text, []))
                .transpose()
        })?;
        let Some(rows) = head else {
            return Ok(None);
        };
        let setting = |key: &str| {
            rows.iter()
                .find(|row| row[0] == key.into())
                .map_or(Value::Null, |row| row[1].clone())
        };
        let (id, section) = (setting(ID), setting(SECTION));
        if (&id, &section) != (&self.id, &self.placer.section) {
            self.join(id, section)?;
        }
        files.state.lock().work.rooms =
            serde_json::from_slice(setting(ROOMS).bytes()).unwrap_or_default();
        let keeper = |key: &Value| {
            str::from_utf8(key.bytes())
                .ok()?
                .strip_prefix(KEPT)?
                .parse()
                .ok()
        };
        files.state.lock().faults.kept_on = rows.iter().filter_map(|row| keeper(&row[0])).collect();
        let own = files.state.lock().own.uploads.clone();
        let others = rows
            .iter()
            .filter(|row| row[1].int().is_some_and(|token| !own.contains(&token)));
        Ok(Some(others.filter_map(|row| row[0].int()).collect()))
    }

    /// Takes new patterns, or a new table. Files that only this node has are then stored.
    fn join(&mut self, id: Value, section: Value) -> Result<()> {
        let files = self.files;
        let patterns = section_in(section.bytes()).ok_or(Error::Damaged("it has no patterns"))?;
        files.local.write(|table| {
            if id != self.id {
                table.delete_below(Path::new(""));
            }
            table.set(ID, id.clone());
            table.set(SECTION, section.clone());
            table.set(JOINING, 1.into());
        })?;
        files.demand_check(Check::Stamps)?;
        let mut state = files.state.lock();
        (state.patterns, state.is_joining) = (Some(Arc::new(patterns)), true);
        state.faults.refusal = None;
        drop(state);
        tracing::info!(section = %String::from_utf8_lossy(section.bytes()), "files are replicated");
        (self.id, self.placer.section) = (id, section);
        Ok(())
    }

    /// Places the names in the list of changes.
    fn follow(&mut self) -> Result<()> {
        loop {
            let changes = self.files.read(|table| table.changes_after(self.cursor))?;
            self.placer.anchor = self.cursor;
            let is_ahead = self.placer.newest() != self.cursor;
            let has_parted = is_ahead && !self.placer.has_same_history()?
                || self.files.state.lock().own.has_parted;
            let Some(changes) = changes.filter(|_| !has_parted) else {
                return self.compare_all();
            };
            if changes.is_empty() {
                return Ok(());
            }
            let is_all =
                i64::try_from(changes.len()).is_ok_and(|len| len + 1 < crate::table::PAGE_LEN);
            for change in changes {
                if change.is_tree
                    && let Err(error) = self.placer.place_whole(&change.path)
                {
                    tracing::debug!(%error, "a directory is placed name by name");
                }
                match change.is_tree {
                    true => self.compare(&change.path, Check::None)?,
                    false => self.placer.place(&change.path, Check::None)?,
                }
                (self.cursor, self.placer.anchor) = (change.cursor, change.cursor);
            }
            if is_all {
                return Ok(());
            }
        }
    }

    /// Places all names, because the list of changes does not lead on from this node's.
    fn compare_all(&mut self) -> Result<()> {
        let files = self.files;
        let (first_no, last) = files.read(|table| table.change_range())?;
        // Otherwise the list has only forgotten the cursor (INV-FILES-4).
        self.placer.keeps_copies = self.placer.newest().no >= first_no
            && !self.placer.has_same_history()?
            || self.cursor.no < first_no && files.node.role.was_primary.load(Ordering::Acquire);
        // A commit notes this before its change is the newest, so it is read afterwards.
        self.placer.keeps_copies |= files.state.lock().own.has_parted;
        self.placer.anchor = last;
        let own = files.state.lock().own.change;
        // After a failure the next round begins here again.
        files.state.lock().own.has_parted |= self.placer.keeps_copies;
        (self.compare(Path::new(""), Check::None))
            .inspect_err(|_| self.placer.keeps_copies = false)?;
        self.cursor = last;
        let mut state = files.state.lock();
        state.own.has_parted &= !self.placer.keeps_copies;
        self.placer.keeps_copies = false;
        if state.own.change == own {
            state.own.change = last;
        }
        Ok(())
    }

    /// Places the names at and below a path that differ between the two tables. With a check, the
    /// real files are compared too.
    fn compare(&mut self, root: &Path, check: Check) -> Result<()> {
        let files = self.files;
        if root.file_name().is_some() {
            self.placer.place(root, check)?;
        }
        let (mut wanted, mut had) = (Below::new(root), Below::new(root));
        let mut next_wanted = || wanted.next(|dir, after| files.read(|it| it.below(dir, after)));
        let mut next_had = || had.next(|dir, after| files.local.read(|it| it.below(dir, after)));
        let (mut wanted, mut had) = (next_wanted()?, next_had()?);
        // The tables sort bytes, and `Path` would sort names.
        let key = |named: &Named| named.path.as_os_str().as_bytes().to_vec();
        while let Some(first) = wanted.iter().chain(&had).map(key).min() {
            let (new, old) = (
                wanted.take_if(|it| key(it) == first),
                had.take_if(|it| key(it) == first),
            );
            let is_settled = |old: &Named| {
                new.as_ref() == Some(old) && is_intact(files, old, check).unwrap_or(false)
            };
            if !old.as_ref().is_some_and(is_settled) {
                self.placer
                    .place(Path::new(std::ffi::OsStr::from_bytes(&first)), check)?;
            }
            if new.is_some() {
                wanted = next_wanted()?;
            }
            if old.is_some() {
                had = next_had()?;
            }
        }
        Ok(())
    }

    /// Does the comparisons of real files that are owed.
    fn check(&mut self) -> Result<()> {
        let files = self.files;
        let check = files.state.lock().work.check;
        if check != Check::None {
            self.check_tree(Path::new(""), check)?;
            files.local.write(|table| table.set(CHECK, 0.into()))?;
            let mut state = files.state.lock();
            (state.work.check, state.work.has_chores) = (Check::None, true);
            files.maintenance.notify_one();
        }
        let next = || {
            let work = &mut files.state.lock().work;
            work.is_checking = !work.to_check.is_empty();
            work.to_check.pop_first()
        };
        while let Some(root) = next() {
            (self.check_tree(&root, Check::Bytes))
                .inspect_err(|_| _ = files.state.lock().work.to_check.insert(root.clone()))?;
            // The kernel believes that the program's change has failed.
            invalidator::tell(files, &root);
        }
        Ok(())
    }

    fn check_tree(&mut self, root: &Path, check: Check) -> Result<()> {
        let files = self.files;
        self.compare(root, check)?;
        let Some(patterns) = files.patterns().filter(|_| !files.state.lock().is_joining) else {
            return Ok(());
        };
        let mut strays = Vec::new();
        files.tree.walk(root, &mut |path| {
            if files.local.get(path)?.is_none() && files.watches(path) {
                strays.push(path.to_owned());
            }
            Ok(!patterns.excepts(path))
        })?;
        strays
            .iter()
            .rev()
            .try_for_each(|path| self.placer.place(path, check))
    }

    /// Places the names that were put off.
    fn catch_up_on_rest(&mut self, is_first: bool) -> Result<()> {
        let files = self.files;
        let mut due: BTreeSet<PathBuf> = self.placer.busy.clone();
        let waiting = files.state.lock().waiting.clone();
        due.extend(
            waiting
                .into_iter()
                .filter(|(_, needs)| has_rows(files, needs))
                .map(|it| it.0),
        );
        if self.retried_at.elapsed() >= UNPLACED_PAUSE {
            self.retried_at = Instant::now();
            due.extend(files.state.lock().faults.unplaced.keys().cloned());
        }
        if is_first {
            // Release 0.4 has skipped these.
            self.compare(litefs_base::GIVEN_DIR.as_ref(), Check::None)?;
        }
        // The last run may have left removals waiting.
        let mut last = is_first.then(|| Value::from(""));
        while let Some(after) = last {
            let text = "SELECT path FROM names INDEXED BY removed
                WHERE removed_ms IS NOT NULL AND path > ? ORDER BY path LIMIT 500";
            let mut rows = files.read(|table| table.rows(text, [after]))?;
            due.extend(rows.iter().flat_map(|row| crate::entry::path_in(&row[0])));
            last = rows.pop().and_then(|mut row| row.pop());
        }
        due.iter()
            .try_for_each(|path| self.placer.place(path, Check::None))
    }

    fn save_cursor(&mut self) -> Result<()> {
        // A restart must not skip the names that were put off.
        if self.cursor != self.saved && self.placer.busy.is_empty() {
            let own = self.files.state.lock().own.change;
            self.files.local.write(|table| {
                table.set_cursor(CURSOR, self.cursor);
                table.set_cursor(OWN, own);
            })?;
            self.saved = self.cursor;
        }
        Ok(())
    }

    /// Writes some pieces of unfinished files. Returns whether there may be more.
    fn stage(&mut self, uploads: &[i64]) -> bool {
        let (files, arriving) = (self.files, &mut self.placer.arriving);
        arriving.keep_only(uploads);
        let mut has_more = false;
        for no in uploads.iter().take_while(|_| files.admit_piece().is_ok()) {
            let query = |text: &str, values| files.read(|table| table.rows(text, values));
            // A failure comes again when the file has its name, and is reported then.
            has_more |= arriving
                .extend(&files.settings.tmp, *no, query)
                .unwrap_or(false);
        }
        has_more
    }
}

/// Returns whether a real file is what the local table says, as far as `check` looks.
fn is_intact(files: &Files, had: &Named, check: Check) -> Result<bool> {
    if check == Check::None || files.is_database(&had.path) {
        return Ok(true);
    }
    let Some(spot) = files.tree.spot(&had.path)? else {
        return Ok(false);
    };
    let wanted = &had.entry.attributes;
    match spot
        .look()?
        .filter(|real| real.has_stamp_of(wanted) && real.mode & 0o1777 == wanted.mode & 0o1777)
    {
        Some(real) => spot.has_contents(&real, &had.entry, check < Check::Bytes),
        None => Ok(false),
    }
}

/// Reads all files on the caller's thread, so that rows do not wait for that.
pub(crate) fn verify(files: &Files) -> Result<Verified> {
    let (mut all, mut verified) = (Below::new(Path::new("")), Verified::default());
    while let Some(Named { path, .. }) =
        all.next(|dir, after| files.local.read(|it| it.below(dir, after)))?
    {
        files.check_is_running()?;
        let differs = || -> Result<bool> {
            let is_changing =
                files.is_being_written(&path) || files.state.lock().is_unstored(&path);
            let had = files.local.read(|table| table.get(&path))?;
            (had.filter(|_| !is_changing)).map_or(Ok(false), |had| {
                is_intact(files, &had, Check::Bytes).map(|it| !it)
            })
        };
        verified.count += 1;
        // A claim would put a new version off, so only a second look has one.
        if differs().unwrap_or(true) {
            let _claim = files.claims.one(&path);
            verified.differing.extend(differs()?.then_some(path));
        }
    }
    let mut state = files.state.lock();
    state
        .work
        .to_check
        .extend(verified.differing.iter().cloned());
    state.work.is_due = true;
    files.place.notify_one();
    Ok(verified)
}

/// Returns whether programs here see the rows that came before a removal (INV-FILES-3).
pub(crate) fn has_rows(files: &Files, needs: &crate::entry::Needs) -> bool {
    needs
        .iter()
        .all(|(name, txid)| match files.store.get(name) {
            Some(db) if db.pos().txid.0 >= *txid => true,
            _ => name.parse().ok().is_none_or(|name| {
                files.store.ended(&name).is_some() || !files.settings.follows.matches(&name)
            }),
        })
}
