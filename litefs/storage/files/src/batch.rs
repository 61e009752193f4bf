//! Lets changes that wait at the same time share one transaction, and so one round trip.
//!
//! Each thread runs its own statements behind a savepoint (sqlite.org/lang_savepoint.html). The
//! last one commits for all. No reader uses the connection in between.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use litefs_ltx::{Pos, Txid};
use parking_lot::{Condvar, Mutex};

use crate::Files;
use crate::error::{Error, Result};
use crate::sql::Session;
use crate::sql_helper::SqlHelper;
use crate::table::Cursor;
use crate::writing::{Scope, disk_error};
use litefs_db::Db;

/// How long a transaction stays open for a change that is on its way.
const GATHERING: Duration = Duration::from_millis(20);
/// A transaction with so many changes or bytes takes no more.
const FULL_COUNT: usize = 64;
const FULL_LEN: usize = 1 << 20;

type Outcome = Arc<OnceLock<Result<Txid>>>;
pub(crate) type Work<'a> = &'a mut dyn FnMut(&mut Session<'_>) -> Result<()>;

/// An open transaction.
struct Batch {
    before: Pos,
    epoch: u64,
    count: usize,
    len: usize,
    /// The last change in the table, if the transaction changes names.
    own: Option<Cursor>,
    outcome: Outcome,
}

struct HelperSlot {
    sql_helper: SqlHelper,
    batch: Option<Batch>,
    /// The readers that wait for the batch. They go before the next.
    reader_count: usize,
}

/// The one connection to the hidden database.
pub(crate) struct Desk {
    /// Order: after the claims, before the locks of databases.
    slot: Mutex<HelperSlot>,
    freed: Condvar,
    coming_count: AtomicUsize,
}

/// A change that is about to join a transaction.
pub(crate) struct Coming<'a>(&'a AtomicUsize);

impl Drop for Coming<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Desk {
    pub(crate) fn new(sql_helper: SqlHelper) -> Desk {
        Desk {
            slot: Mutex::new(HelperSlot {
                sql_helper,
                batch: None,
                reader_count: 0,
            }),
            freed: Condvar::new(),
            coming_count: AtomicUsize::new(0),
        }
    }

    pub(crate) fn announce(&self) -> Coming<'_> {
        self.coming_count.fetch_add(1, Ordering::AcqRel);
        Coming(&self.coming_count)
    }

    /// Uses the SQL helper while no transaction is open.
    pub(crate) fn alone<T>(&self, work: impl FnOnce(&mut SqlHelper) -> T) -> T {
        let mut slot = self.slot.lock();
        if slot.batch.is_some() {
            slot.reader_count += 1;
            self.freed.wait_while(&mut slot, |it| it.batch.is_some());
            slot.reader_count -= 1;
            self.freed.notify_all();
        }
        work(&mut slot.sql_helper)
    }

    fn end(&self, batch: &Batch, outcome: Result<Txid>) {
        batch.outcome.get_or_init(|| outcome);
        self.freed.notify_all();
    }
}

impl Files {
    /// Runs `work` in the open transaction or in a new one, and waits until that is logged.
    pub(crate) fn join(
        &self,
        db: &Db,
        scope: Scope,
        coming: Coming<'_>,
        work: Work<'_>,
    ) -> Result<Txid> {
        let (desk, mut slot) = (&self.desk, self.desk.slot.lock());
        (desk.freed).wait_while(&mut slot, |it| it.batch.is_none() && it.reader_count > 0);
        drop(coming);
        self.check_is_running()?;
        let (outcome, mut seen_count) = (self.add(&mut slot, db, scope, work)?, 0);
        loop {
            if let Some(outcome) = outcome.get() {
                return outcome.as_ref().copied().map_err(Error::repeat);
            }
            let is_complete = |it: &mut Batch| {
                it.count == std::mem::replace(&mut seen_count, it.count)
                    || it.count >= FULL_COUNT
                    || it.len >= FULL_LEN
                    || desk.coming_count.load(Ordering::Acquire) == 0
            };
            match slot.batch.take_if(is_complete) {
                Some(batch) => desk.end(&batch, self.log_batch(&mut slot.sql_helper, db, &batch)),
                None => {
                    _ = desk
                        .freed
                        .wait_while_for(&mut slot, |_| outcome.get().is_none(), GATHERING)
                }
            }
        }
    }

    fn add(&self, slot: &mut HelperSlot, db: &Db, scope: Scope, work: Work<'_>) -> Result<Outcome> {
        if slot.batch.is_none() {
            // The loan may have ended with the last commit, and SQLite would wait for its lock.
            db.is_writable().then_some(()).ok_or(Error::Undecided)?;
            slot.sql_helper.forget_if_ended();
        }
        let mut batch = slot.batch.take().unwrap_or_else(|| Batch {
            before: db.pos(),
            epoch: self.epoch(),
            count: 0,
            len: 0,
            own: None,
            outcome: Arc::default(),
        });
        let mut table = Session::new(&mut slot.sql_helper);
        let mut run = || {
            if batch.count == 0 {
                table.queue("BEGIN IMMEDIATE", []);
                self.look_for_loss(&mut table, batch.epoch)?;
                look_for_others(self, &mut table, db)?;
            }
            work(&mut table)?;
            table.queue("SAVEPOINT next", []);
            table.last_change()
        };
        let error = match run() {
            Ok(last) => {
                (batch.count, batch.len) = (batch.count + 1, batch.len + table.len);
                batch.own = (scope == Scope::Names).then_some(last).or(batch.own);
                return Ok(slot.batch.insert(batch).outcome.clone());
            }
            Err(error) => error,
        };
        // Either fails if the error has ended the transaction.
        let undo = if batch.count == 0 {
            "ROLLBACK"
        } else {
            "ROLLBACK TO next"
        };
        match Session::new(&mut slot.sql_helper).rows(undo, []) {
            Ok(_) if batch.count > 0 => slot.batch = Some(batch),
            _ => {
                let (code, message) = (rusqlite::ffi::SQLITE_BUSY, error.to_string());
                self.desk.end(&batch, Err(Error::Sql { code, message }));
            }
        }
        Err(error)
    }

    /// The placer would not see a lost change of this node once the next has taken its place.
    fn look_for_loss(&self, table: &mut Session<'_>, epoch: u64) -> Result<()> {
        let own = self.state.lock().own.before(epoch);
        if let Some(own) = own
            && !table.has_change(own)?
            && own.no >= table.change_range()?.0
        {
            self.state.lock().own.has_parted = true;
        }
        Ok(())
    }

    fn log_batch(&self, sql_helper: &mut SqlHelper, db: &Db, batch: &Batch) -> Result<Txid> {
        Session::new(sql_helper).rows("COMMIT", [])?;
        (db.primary().capture_returned_commits()).map_err(|error| disk_error(&error))?;
        if db.commits_wait() {
            db.sync_log().map_err(|error| disk_error(&error))?;
        }
        let (before, after, mut state) = (batch.before, db.pos(), self.state.lock());
        if let Some(own) = batch.own {
            (state.own.change, state.own.epoch) = (own, batch.epoch);
        }
        // Otherwise another node has committed in between.
        let is_alone = after.txid <= before.txid.next();
        let earlier = state.own.nameless.filter(|(_, last)| *last == before);
        let first = earlier.map_or(before, |(first, _)| first);
        state.own.nameless = (batch.own.is_none() && is_alone).then_some((first, after));
        Ok(after.txid)
    }
}

/// Notes how far the placer must come to show the changes of other nodes (`earlier`).
fn look_for_others(files: &Files, table: &mut Session<'_>, db: &Db) -> Result<()> {
    if table.has_tables()? {
        let last = table.last_change()?;
        let (txid, mut state) = (db.pos().txid, files.state.lock());
        if last != state.own.change {
            state.work.earlier.foreign = txid;
        }
    }
    Ok(())
}
