//! The maintenance: one thread for the writes to the table that no program waits for.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_ltx::Txid;

use crate::entry::{INDEX_BITS, Named, Needs};
use crate::error::{Error, Result};
use crate::inheritance::{self, Inheritance};
use crate::record::Reading;
use crate::sql::Value;
use crate::state::{Check, ID, JOINING, SECTION, SHARING, Unstored};
use crate::table::{Below, NAMES, PAGE_LEN, SETTINGS, SHARED, VERSION};
use crate::writing::{Author, Scope, Writer, disk_error};
use crate::{Agreement, Files};
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;
use litefs_db::PlacedFiles as _;

const PAUSE: Duration = Duration::from_secs(2);
/// A new primary looks so often whether writes are open.
const PROMOTION_PAUSE: Duration = Duration::from_millis(10);
const PROMOTION: Duration = Duration::from_secs(10);
/// How often the voters are asked for their volumes while no file changes.
const IDLE_SURVEY: Duration = Duration::from_secs(30);
/// A removed file's pieces stay at least so long, for replicas that lack its rows.
const REMOVED_MS: i64 = 10_000;
/// An upload without a new piece for so long has ended with its node.
const ABANDONED_MS: i64 = 60_000;
/// The pieces that one commit deletes. SQLite reads all their pages.
const DELETED_COUNT: i64 = 32;
/// The pages that one commit gives back to the volume. Each may move another page.
const VACUUMED_COUNT: i64 = 128;

struct Maintenance<'a> {
    files: &'a Files,
    writer: Writer<'a>,
    /// The position at which the table was found to have nothing to free.
    clean_at: Option<Txid>,
    /// When the voters were last asked for their volumes, and the table's position then.
    surveyed: Option<(Instant, Txid)>,
    /// One of them is near its reserve, so removed files give their room back at once.
    is_short: bool,
}

pub(crate) fn run(files: &Files, agreement: &Agreement) {
    let mut maintenance = Maintenance {
        files,
        writer: Writer::new(files, Author::Maintenance),
        clean_at: None,
        surveyed: None,
        is_short: false,
    };
    let mut pause = Duration::ZERO;
    loop {
        let mut state = files.state.lock();
        files.maintenance.wait_while_for(
            &mut state,
            |it| !it.work.has_chores && !it.is_stopping,
            pause,
        );
        state.work.has_chores = false;
        let is_new = state.epoch_began.elapsed() < PROMOTION;
        let awaits_writes = state.is_starting
            || !state.revived.is_empty()
            || state.own.open.inheritance == Inheritance::Due;
        if state.is_stopping {
            return;
        }
        drop(state);
        let takes_writes = files.node.takes_writes();
        pause = if is_new && awaits_writes && !takes_writes {
            PROMOTION_PAUSE
        } else {
            PAUSE
        };
        files.forget_outdated();
        inheritance::take(files);
        let chores = [
            if takes_writes {
                maintenance.adopt_section(agreement)
            } else {
                Ok(())
            },
            maintenance.revive(is_new),
            maintenance.store_rest(),
            maintenance.remove_handed_over(),
            maintenance.tell_of_kept(),
            maintenance.survey(),
            if takes_writes {
                maintenance.free_space()
            } else {
                Ok(())
            },
        ];
        for error in chores.into_iter().filter_map(Result::err) {
            if !matches!(error, Error::Stopping) && is_news("upkeep of files", &error.to_string()) {
                tracing::warn!(%error, "cannot maintain the table of files; trying again");
            }
        }
    }
}

impl Maintenance<'_> {
    /// Begins the table, or gives it this node's patterns, once all nodes have them.
    fn adopt_section(&self, agreement: &Agreement) -> Result<()> {
        let (files, section) = (self.files, self.files.section());
        let is_there = files.store.files_db().is_some();
        let known = files
            .state
            .lock()
            .patterns
            .as_deref()
            .map(crate::state::section_text);
        if is_there && known.as_ref() == Some(&section) {
            files.state.lock().faults.refusal = None;
            return Ok(());
        }
        let has_tables = is_there && files.read(|table| table.has_tables())?;
        if has_tables && files.read(|table| table.setting(SECTION))? == section.as_str().into() {
            return Ok(()); // the placer has yet to see it
        }
        if let Err(why) = agreement(&section) {
            files.refuse(&why);
            return Ok(());
        }
        if !has_tables {
            files.read(|table| {
                table.queue("PRAGMA page_size = 4096", []);
                table.queue("PRAGMA auto_vacuum = INCREMENTAL", []);
                table.rows("PRAGMA journal_mode = WAL", [])?;
                table.rows("PRAGMA schema_version", [])
            })?;
            let db = files
                .store
                .get(litefs_base::FILES_DB)
                .ok_or(Error::NoPrimary)?;
            db.primary()
                .capture_now()
                .map_err(|error| disk_error(&error))?;
        }
        let patterns = &files.settings.section;
        let changed = self.writer.commit(Scope::Names, |table| {
            if !table.has_tables()? {
                [NAMES, SETTINGS]
                    .into_iter()
                    .chain(SHARED)
                    .for_each(|text| table.queue(text, []));
                table.queue(format!("PRAGMA user_version = {VERSION}"), []);
                table.set(ID, Value::Int(rand::random()));
            }
            // Each node keeps its copy of the files that the patterns leave out now.
            let mut all = Below::new(Path::new(""));
            while let Some(Named { path, entry, .. }) =
                all.next(|dir, after| table.below(dir, after))?
            {
                if !entry.attributes.is_dir() && !patterns.covers(&path) {
                    table.discard(entry.pieces);
                    table.delete(&path);
                }
            }
            table.set(SECTION, section.as_str().into());
            table.set(SHARING, 1.into());
            table.note_change(Path::new(""), true);
            Ok(())
        });
        changed.map(drop)
    }

    /// Takes back the removals whose rows are lost (INV-FILES-3).
    fn revive(&self, is_new: bool) -> Result<()> {
        let files = self.files;
        let revived = files.state.lock().revived.clone();
        if revived.is_empty() || is_new && !files.node.takes_writes() {
            return Ok(());
        }
        if files.node.takes_writes() {
            self.writer.commit(Scope::Names, |table| {
                for (path, needs) in &revived {
                    if table
                        .get(path)?
                        .is_some_and(|it| it.removal.as_ref() == Some(needs))
                    {
                        for dir in path.ancestors().filter(|it| it.file_name().is_some()) {
                            let text =
                                "UPDATE names SET needs = NULL, removed_ms = NULL WHERE path = ?";
                            table.queue(text, [dir.into()]);
                            table.note_change(dir, false);
                        }
                    }
                }
                Ok(())
            })?;
            tracing::warn!(
                count = revived.len(),
                "removed files are back, because the commits before their removal are lost"
            );
        }
        let mut state = files.state.lock();
        state.revived.retain(|path, _| !revived.contains_key(path));
        if !files.node.is_primary() {
            // The takeover has failed, and another primary decides.
            state.waiting.extend(revived);
        }
        Ok(())
    }

    /// Stores the changes that only the real files have.
    fn store_rest(&self) -> Result<()> {
        let files = self.files;
        let state = files.state.lock();
        if state.is_starting || state.work.check != Check::None {
            return Ok(());
        }
        let (is_joining, is_on, unstored) = (
            state.is_joining,
            state.patterns.is_some(),
            state.faults.unstored.clone(),
        );
        drop(state);
        // A row may name any of them, so the small ones wait for no large one.
        let mut unstored = Vec::from_iter(unstored);
        unstored
            .sort_by_cached_key(|(path, _)| files.tree.look(path).ok().flatten().map(|it| it.len));
        for (path, before) in unstored {
            let is_undone = before.has_failed && !self.writer.may_write();
            // It would be skipped. The close that has failed may not have returned yet.
            if before.has_failed && files.is_being_written(&path) {
                continue;
            }
            if before.has_failed {
                files.node.invalidate_name(&path);
            }
            let stored = if is_on && !is_undone {
                self.store_tree(&path, before.since)
            } else {
                Ok(Vec::new())
            };
            let mut errors = stored.map_or_else(
                |error| vec![error],
                |failures| Vec::from_iter(failures.into_iter().map(|(_, error)| error)),
            );
            let count = errors.len();
            errors.retain(|error| !matches!(error, Error::RowsLost));
            let is_undone = is_undone || errors.is_empty() && count > 0;
            let mut state = files.state.lock();
            match (errors.first(), state.faults.unstored.get_mut(&path)) {
                (Some(error), Some(it)) => {
                    it.why = error.to_string();
                    it.lacks_primary = matches!(error, Error::NoPrimary);
                }
                // A later change has been left meanwhile.
                (None, Some(it)) if it.since != before.since => {}
                _ => drop(state.faults.unstored.remove(&path)),
            }
            if is_undone {
                state.work.to_check.insert(path);
                state.work.is_due = true;
                files.place.notify_one();
            }
        }
        if is_joining && !self.writer.may_write() {
            // It never stores its own files, so they are moved aside.
            self.end_joining()?;
            files.demand_check(Check::Stamps)?;
            files.notice(&litefs_base::DbName::files());
        } else if is_joining && (files.node.is_primary() || !self.is_sharing()?) {
            // Before the walk: new patterns may come during it.
            let patterns = files.patterns();
            let root = Path::new("");
            let failures = self.store_tree(root, Instant::now()).inspect_err(|error| {
                let unstored = Unstored::new(&error.to_string());
                (files.state.lock().faults.unstored).insert(root.into(), unstored);
            })?;
            for (path, error) in failures {
                files.leave_to_maintenance(&[&path], &error.to_string());
            }
            self.end_sharing()?;
            if files.patterns() == patterns && files.state.lock().faults.unstored.is_empty() {
                self.end_joining()?;
            }
            files.state.lock().work.has_chores = false;
        }
        Ok(())
    }

    /// Returns whether the primary has yet to store its files. Its copies win, so the others wait.
    fn is_sharing(&self) -> Result<bool> {
        Ok(self.files.read(|table| table.setting(SHARING))?.int() == Some(1))
    }

    fn end_sharing(&self) -> Result<()> {
        let section = self
            .files
            .patterns()
            .as_deref()
            .map(crate::state::section_text);
        if self.files.node.is_primary() && self.is_sharing()? {
            self.writer.commit(Scope::Pieces, |table| {
                if Some(table.setting(SECTION)?) == section.as_deref().map(Value::from) {
                    table.set(SHARING, 0.into());
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Asks the voters for their volumes, and passes the responses on.
    fn survey(&mut self) -> Result<()> {
        let files = self.files;
        // A deploy would take this commit for a program's.
        let is_due = files.node.takes_writes()
            && !files.store.admission.is_watching()
            && !files.state.lock().is_starting
            && files.patterns().is_some();
        let Some(txid) = files
            .store
            .files_db()
            .filter(|_| is_due)
            .map(|db| db.pos().txid)
        else {
            self.surveyed = None;
            return Ok(());
        };
        if !self.is_short
            && self
                .surveyed
                .is_some_and(|it| it.1 == txid && it.0.elapsed() < IDLE_SURVEY)
        {
            return Ok(());
        }
        let rooms = files.rooms(true);
        self.surveyed = Some((Instant::now(), txid));
        self.is_short = rooms.values().any(|it| it.left() < 2 * it.reserve());
        self.clean_at.take_if(|_| self.is_short);
        self.writer.publish_rooms(rooms)
    }

    /// Notes in the table whether this node keeps files, because no node can ask a follower.
    fn tell_of_kept(&self) -> Result<()> {
        let (files, node) = (self.files, &self.files.node);
        let state = files.state.lock();
        let is_told = state.faults.kept_on.contains(&node.node_id);
        let is_on = !state.is_starting && state.patterns.is_some();
        drop(state);
        let is_due = !node.is_primary() && crate::kept::has_any(&files.settings.data_dir);
        let may_write = node.takes_writes() || node.role.forwards_writes;
        // A deploy would take this commit for a program's.
        if is_due == is_told || !is_on || !may_write || files.store.admission.is_watching() {
            return Ok(());
        }
        let key = format!("{}{}", crate::state::KEPT, node.node_id);
        let text = match is_due {
            true => "REPLACE INTO settings VALUES (?, NULL)",
            false => "DELETE FROM settings WHERE key = ?",
        };
        let tell = |table: &mut crate::sql::Session<'_>| table.rows(text, [key.as_str().into()]);
        self.writer.commit(Scope::Pieces, tell).map(drop)
    }

    /// Removes the files from the table that have become databases (INV-FILES-5).
    fn remove_handed_over(&self) -> Result<()> {
        let files = self.files;
        let paths = files.state.lock().work.handed_over.clone();
        for path in paths {
            let _claim = files.claims.one(&path);
            let has_pages = (files.store.at(&path)).is_some_and(|db| db.published().page_count > 0);
            if files.node.is_primary() {
                if !files.node.takes_writes() || !has_pages && files.is_for_store(&path) {
                    continue;
                }
                if has_pages && !files.watches(&path) {
                    self.writer.record(&path, Reading::IfStamped, None)?;
                }
            }
            files.state.lock().work.handed_over.remove(&path);
        }
        Ok(())
    }

    /// After a power cut, a node that still joins would store the files that were never closed.
    fn end_joining(&self) -> Result<()> {
        let local = &self.files.local;
        local.write(|table| table.set(JOINING, 0.into()))?;
        local.sync()?;
        self.files.state.lock().is_joining = false;
        Ok(())
    }

    /// Records a tree. Returns the names that cannot be stored.
    fn store_tree(&self, root: &Path, began: Instant) -> Result<Vec<(PathBuf, Error)>> {
        let (files, mut failures) = (self.files, Vec::new());
        let writer = Writer {
            began,
            ..self.writer
        };
        writer.record_tree(root, &mut |path| {
            let _claim = files.claims.one(path);
            files.check_is_running()?;
            match (!files.is_being_written(path))
                .then(|| writer.record(path, Reading::IfStamped, None))
            {
                Some(Err(error)) if error.is_of_one_path() => {
                    failures.push((path.to_owned(), error))
                }
                other => other.transpose().map(drop)?,
            }
            Ok(())
        })?;
        // The walk may have met a database that was just arriving from the primary.
        failures.retain(|(path, _)| {
            files.store.at(path).inspect(|db| db.await_change());
            files.store.at(path).is_none() || files.watches(path)
        });
        Ok(failures)
    }

    /// Deletes what no name needs, and gives the space back.
    fn free_space(&mut self) -> Result<()> {
        let files = self.files;
        let Some(db) = files
            .store
            .files_db()
            // It would take the database from a node that stores a file.
            .filter(|db| db.is_writable() && !files.state.lock().is_starting)
        else {
            return Ok(());
        };
        if self.clean_at == Some(db.pos().txid) || !files.read(|table| table.has_tables())? {
            return Ok(());
        }
        let (pos, until) = (db.pos(), Instant::now() + PAUSE);
        let has_more = self.purge()? | self.end_uploads()?;
        let text = "SELECT id FROM garbage LIMIT ?";
        let may_go_on = || Instant::now() < until && db.is_writable();
        while may_go_on() && !files.read(|table| table.ints(text, [1.into()]))?.is_empty() {
            let (_, txid) = self.writer.commit(Scope::Pieces, |table| {
                for id in table.ints(text, [DELETED_COUNT.into()])? {
                    table.queue("DELETE FROM pieces WHERE id = ?", [id.into()]);
                    table.queue("DELETE FROM garbage WHERE id = ?", [id.into()]);
                }
                Ok(())
            })?;
            self.writer.pace(txid);
        }
        let may_go_on = || may_go_on() && !crate::room::awaits_log(files);
        while may_go_on() && self.has_much_free()? {
            let vacuum = |table: &mut crate::sql::Session<'_>| {
                table.rows(format!("PRAGMA incremental_vacuum({VACUUMED_COUNT})"), [])
            };
            self.writer
                .pace(self.writer.commit(Scope::Pieces, vacuum)?.1);
            // The file shrinks at a checkpoint. A busy one is left to the next.
            if !self.has_much_free()? {
                files.read(|table| table.rows("PRAGMA wal_checkpoint(TRUNCATE)", []))?;
            }
        }
        files.state.lock().work.has_chores |= Instant::now() >= until;
        self.clean_at = (!has_more && may_go_on() && db.pos() == pos).then_some(pos.txid);
        Ok(())
    }

    /// Returns whether an eighth of the database is free, or less while room is short.
    fn has_much_free(&self) -> Result<bool> {
        let count = |text| {
            self.files
                .read(|table| table.int(text, []))
                .map(Option::unwrap_or_default)
        };
        let kept_count = if self.is_short {
            0
        } else {
            count("PRAGMA page_count")? / 8
        };
        Ok(count("PRAGMA freelist_count")? > kept_count.max(256))
    }

    /// Returns whether no failover and no restore of the newest state can lose some rows.
    fn are_safe(&self, needs: &Needs, is_short: bool) -> bool {
        needs.iter().all(|(name, txid)| {
            self.files.store.get(name).is_none_or(|db| {
                db.confirmed().0 >= *txid
                    && (is_short || !db.history().is_awaited_by_backup(Txid(*txid)))
            })
        })
    }

    /// Forgets removed names. Returns whether any are left.
    fn purge(&self) -> Result<bool> {
        let files = self.files;
        let len = files.local.totals()?.1;
        let is_short = self.is_short
            || litefs_base::files::free_len(&files.settings.data_dir)
                .is_some_and(|free| free < (len / 4).max(64 << 20));
        loop {
            let condition = "removed_ms IS NOT NULL AND (?1 OR abs(?2 - removed_ms) >= ?3) ORDER BY removed_ms LIMIT ?4";
            let values = [is_short.into(), wall_ms(), REMOVED_MS, PAGE_LEN].map(Value::Int);
            let mut due = files.read(|table| table.select(condition, values))?;
            let revived = files.state.lock().revived.clone();
            due.retain(|it| {
                !revived.contains_key(&it.path)
                    && it
                        .removal
                        .as_ref()
                        .is_some_and(|needs| self.are_safe(needs, is_short))
            });
            if due.is_empty() {
                let any = "SELECT 1 FROM names WHERE removed_ms IS NOT NULL LIMIT 1";
                return Ok(files.read(|table| table.int(any, []))?.is_some());
            }
            self.writer.commit(Scope::Names, |table| {
                for named in &due {
                    if table.get(&named.path)?.as_ref() == Some(named) {
                        table.discard(named.entry.pieces.iter().copied());
                        table.delete(&named.path);
                        table.note_change(&named.path, false);
                    }
                }
                Ok(())
            })?;
        }
    }

    /// Gives up the uploads that have stopped. Returns whether there were any uploads.
    fn end_uploads(&self) -> Result<bool> {
        let all = self
            .files
            .read(|table| table.rows("SELECT no, token, touched_ms FROM uploads", []))?;
        let own = self.files.state.lock().own.uploads.clone();
        for row in &all {
            let [no, token, touched_ms] = [0, 1, 2].map(|index| row[index].int().unwrap_or(0));
            if own.contains(&token) || wall_ms().abs_diff(touched_ms) < ABANDONED_MS.unsigned_abs()
            {
                continue;
            }
            self.writer.commit(Scope::Pieces, |table| {
                let text = "DELETE FROM uploads WHERE no = ? AND token = ? AND touched_ms = ? RETURNING no";
                if table.int(text, [no, token, touched_ms].map(Value::Int))?.is_some() {
                    let text = "INSERT OR IGNORE INTO garbage SELECT id FROM pieces WHERE id >= ? AND id < ?";
                    table.queue(text, [no, no + 1].map(|no| Value::Int(no << INDEX_BITS)));
                }
                Ok(())
            })?;
        }
        Ok(!all.is_empty())
    }
}
