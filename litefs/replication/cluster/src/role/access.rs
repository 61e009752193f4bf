//! Grants and revokes the right to write: for a turn, for a handoff, and by permit.
//!
//! The role may end at any moment, also while a thread here grants writes. The revocation then
//! waits for that thread, and takes back what it has granted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use litefs_ltx::Pos;
use parking_lot::{Mutex, MutexGuard};

use super::Roles;
use litefs_base::complaint::is_news;
use litefs_base::timeouts::REVOKE_ALL;
use litefs_base::wait::Wait;
use litefs_base::{chain, parallel};
use litefs_db::{Db, DbError, NodeContext};
use litefs_protocol::role::{Action, Event, Purpose, Refusal, Role, Standing, Ticket, Turn};
use litefs_protocol::timing::GUARD_GRACE;

/// How long one try to revoke writes may take while other databases wait.
const REVOKE_TRY: Duration = Duration::from_millis(20);
/// How long, at first, databases are kept from their writers while one of them is still written; a
/// quarter longer each time.
const HOLD: Duration = Duration::from_millis(300);
/// When a database is tried again that could not be opened for writing.
const OPEN_AGAIN: Duration = Duration::from_secs(1);
/// How long one try may take that no other waits for.
const REVOKE_LONE_TRY: Duration = Duration::from_millis(250);
/// How often the log repeats that the role cannot be left.
const COMPLAIN_AGAIN: Duration = Duration::from_secs(30);

/// The databases that do not follow the role, and the lock under which they change.
#[derive(Default)]
pub(super) struct Access {
    /// Databases with a commit in doubt, and the position after it. Order: before `moving`.
    pub(super) doubtful: Mutex<Vec<(Arc<Db>, Pos)>>,
    /// Held while the right to write a database moves. Order: before `Epochs::seen`.
    moving: Mutex<()>,
    /// Databases of this turn that could not be opened for writing, and when that is tried again.
    closed: Mutex<Option<(Instant, Vec<Arc<Db>>)>>,
    /// When a failure to leave the role was last logged. The lease guard tries ten times a second.
    complained_at: Mutex<Option<Instant>>,
}

/// The leave to move the right to write a database. No grant or revocation of the role, and no
/// other permit, comes before this is dropped.
pub struct Permit<'a> {
    roles: &'a Roles,
    /// The epoch of the present turn, or of the last one on a replica.
    pub epoch: u64,
    _moving: MutexGuard<'a, ()>,
}

impl Permit<'_> {
    /// Gives a database back to the primary's programs.
    ///
    /// # Errors
    /// The disk fails.
    pub fn reopen(&self, db: &Arc<Db>) -> Result<(), DbError> {
        self.roles.grant(db)
    }
}

/// An epoch that this node has recorded as its own. The node is a replica again if this is dropped
/// before writes are open.
pub(crate) struct Promotion<'a> {
    roles: &'a Roles,
    epoch: u64,
    _moving: MutexGuard<'a, ()>,
}

impl Drop for Promotion<'_> {
    fn drop(&mut self) {
        self.roles.tell(Event::Abandon);
    }
}

// A turn begins and ends.
impl Roles {
    /// Syncs all databases, and records that this node begins an epoch as its primary. Blocks.
    ///
    /// # Errors
    /// The disk fails, or a program of a deploy does not end.
    pub(crate) fn begin_promotion(&self, epoch: u64) -> anyhow::Result<Promotion<'_>> {
        self.clear_way()?;
        let mut wait = Wait::on([&self.node.hooks.role_changed]);
        let promotion = loop {
            let _moving = self.access.moving.lock();
            match self.send(Event::Accept) {
                Ok(_) => {
                    break Promotion {
                        roles: self,
                        epoch,
                        _moving,
                    };
                }
                Err(Refusal::Busy) => drop(_moving),
                Err(refusal) => return Err(refusal.into()),
            }
            wait.block()?;
        };
        let data_dir = &self.ports.data_dir;
        // These three wait for the disk independently. All must finish before `begin_session`.
        std::thread::scope(|scope| {
            let noting = scope.spawn(|| data_dir.set_was_primary(true));
            let accepting = scope.spawn(|| self.ports.epochs.accept(epoch));
            let prepared = for_grant(self.store.all(), |db| {
                db.write_access().prepare_for_writers()
            });
            prepared.into_iter().collect::<Result<(), _>>()?;
            let panicked = |_| anyhow::anyhow!("a thread panicked");
            noting.join().map_err(panicked)??;
            let joined = accepting.join().map_err(panicked)?;
            joined.context("record the start of this epoch")
        })?;
        self.node.role.was_primary.store(true, Ordering::Release);
        data_dir.begin_session(true, !self.store.has_broken())?;
        Ok(promotion)
    }

    /// Grants writes if this node still has the lease, and returns whether it did. A database that
    /// cannot be opened stays read-only, which is only logged. Blocks.
    pub(crate) fn open_writes(&self, promotion: Promotion<'_>) -> bool {
        let (node, epoch) = (&self.node, promotion.epoch);
        let has_hidden =
            |db: &Arc<Db>| db.hidden_pos().is_some() && node.commit_wait_of(db.name()).is_some();
        // No fence comes between the look at the lease and the last grant.
        let seen = self.ports.epochs.seen.read();
        let standing = match self.ports.data_dir.founding() {
            Some(_) => Standing::Founding,
            None if self.store.all().iter().any(has_hidden) => Standing::Settling,
            None => Standing::Known,
        };
        let open = Event::Open {
            epoch,
            lease: self.lease(),
            seen: *seen,
            standing,
        };
        let Ok(Some(Action::Grant(turn))) = self.send(open) else {
            return false;
        };
        self.ports.lag.led(0);
        self.ports.switch_gates_on();
        if let Some(loans) = self.loans.get() {
            loans.recall(); // also in a new turn of the same epoch
        }
        *self.access.closed.lock() = None;
        for_grant(self.store.all(), |db| {
            db.write_access().loan_ended();
            db.history().disown_loans_before(epoch);
            if has_hidden(db) {
                // INV-ROLE-6: should this node die now, another may go on without it.
                return self.tell(Event::Doubt);
            }
            match db.write_access().grant_writes() {
                Ok(()) => self.watcher.granted(db),
                Err(error) => self.leave_closed(db, &error),
            }
        });
        drop(seen);
        self.watcher.take_in(&self.store);
        if standing == Standing::Known {
            self.make_known(epoch);
        }
        self.tell(Event::Granted(turn));
        if standing != Standing::Founding {
            self.ports.ready.send_replace(true);
        }
        tracing::info!(epoch, "this node is the primary");
        true
    }

    /// Takes the right to write from all programs after a turn. Those in a write transaction have
    /// `patience` to end it. Returns the databases that are still written, which the lease guard
    /// tries again. Blocks.
    pub(crate) fn revoke(&self, turn: Turn, patience: Duration) -> Vec<Arc<Db>> {
        let _moving = self.access.moving.lock();
        let state = self.node.role.now();
        if state.turn() != turn || !state.owes_revocation() {
            return Vec::new(); // INV-ROLE-8
        }
        let (left, failed) = revoke_within(self.store.all(), patience);
        let was_primary = state.role() == Role::Demoting { was_primary: true };
        let complained_at = &self.access.complained_at;
        let is_quiet =
            !was_primary && (complained_at.lock()).is_some_and(|at| at.elapsed() < COMPLAIN_AGAIN);
        for (db, error) in failed.iter().filter(|_| !is_quiet) {
            *complained_at.lock() = Some(Instant::now());
            tracing::error!(db = %db.name(), error = chain(error), "cannot revoke writes to a database, will try again");
        }
        if was_primary {
            self.node.invalidate_name(".primary".as_ref());
            tracing::info!(epoch = turn.epoch, "this node is no longer the primary");
        }
        if let Err(error) = self.say_replica(is_quiet)
            && !is_quiet
        {
            *complained_at.lock() = Some(Instant::now());
            let error = format!("{error:#}");
            tracing::error!(error, "cannot note that this node is a replica");
        }
        // New loans come and go, so they only keep the count above 0.
        let own_count = left.iter().filter(|db| !db.is_borrowed()).count();
        let count = own_count + usize::from(!left.is_empty());
        let revoked = Event::Revoked {
            turn,
            old_writer_count: u32::try_from(count).unwrap_or(u32::MAX),
        };
        if self.send(revoked) == Ok(Some(Action::Reconnect)) {
            self.target.send_modify(|_| {});
        }
        left
    }

    /// From now on a transaction is in the log before it is in the files: should this node die, the
    /// log is right.
    fn say_replica(&self, is_quiet: bool) -> anyhow::Result<()> {
        for db in self.store.all() {
            if let Err(error) = db.sync_log()
                && !is_quiet
            {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot sync the log");
            }
        }
        let are_compared = !self.store.has_broken();
        self.ports.data_dir.begin_session(false, are_compared)
    }
}

// Single databases change within a turn.
impl Roles {
    /// Returns a permit, unless the role forbids it now. Blocks while another thread has one.
    pub fn permit(&self, purpose: Purpose) -> Option<Permit<'_>> {
        let _moving = self.access.moving.lock();
        let writing_epoch = (purpose == Purpose::Write).then(|| self.writing_epoch());
        let state = self.node.role.now();
        state
            .permits(purpose, writing_epoch.flatten())
            .then_some(Permit {
                roles: self,
                epoch: state.turn().epoch,
                _moving,
            })
    }

    /// Returns the primary's permit, if an epoch still takes writes.
    pub fn permit_in(&self, epoch: u64) -> Option<Permit<'_>> {
        (self.permit(Purpose::Write)).filter(|permit| permit.epoch == epoch)
    }

    fn grant(&self, db: &Arc<Db>) -> Result<(), DbError> {
        if is_undecided(&self.node, db) {
            // INV-ROLE-6: `settle_doubts` opens it once a majority has its last commit.
            self.tell(Event::Doubt);
            return Ok(());
        }
        db.write_access().grant_writes()?;
        self.watcher.granted(db);
        Ok(())
    }

    /// Returns whether programs of another node write a database.
    pub(super) fn is_lent(&self, db: &Db) -> bool {
        (self.loans.get()).is_some_and(|loans| loans.is_lent(db.name()))
    }

    /// Waits at most `patience` until no database is lent, and returns whether that is so. The
    /// caller has made sure that no new loan begins. Blocks.
    pub fn await_loans(&self, patience: Duration) -> bool {
        self.loans.get().is_none_or(|loans| {
            // Wait for a loan that is beginning, to ask it back too.
            drop(self.access.moving.lock());
            loans.ask_back(patience)
        })
    }

    /// Learns that a database could not be opened for writing, on a full disk maybe: it is tried
    /// again.
    pub fn leave_closed(&self, db: &Arc<Db>, error: &DbError) {
        let error = chain(error);
        if is_news(format_args!("open {}", db.name()), &error) {
            tracing::error!(db = %db.name(), error, "database stays read-only, will try again");
        }
        let mut closed = self.access.closed.lock();
        let (_, all) = closed.get_or_insert_with(|| (Instant::now() + OPEN_AGAIN, Vec::new()));
        all.push(db.clone());
    }

    /// Returns whether [`Roles::open_left`] has work.
    pub(super) fn has_left_to_open(&self) -> bool {
        let closed = self.access.closed.lock();
        (closed.as_ref()).is_some_and(|(at, all)| !all.is_empty() && *at <= Instant::now())
    }

    /// Tries again to open the databases that stayed read-only, if that is due. Blocks.
    pub(super) fn open_left(&self) {
        let all = match &mut *self.access.closed.lock() {
            Some((at, all)) if *at <= Instant::now() => {
                *at = Instant::now() + OPEN_AGAIN;
                all.clone()
            }
            _ => return,
        };
        for db in all {
            match self.permit(Purpose::Write).map(|permit| permit.reopen(&db)) {
                Some(Ok(())) => tracing::info!(db = %db.name(), "database can be written now"),
                // The next turn opens it, or the end of a handoff that has failed.
                None => {}
                Some(Err(error)) => {
                    tracing::debug!(db = %db.name(), error = chain(&error), "database stays read-only");
                    continue;
                }
            }
            if let Some((_, left)) = &mut *self.access.closed.lock() {
                left.retain(|other| !Arc::ptr_eq(other, &db));
            }
        }
    }
}

// The steps of a handoff. Each stops once the machine has left it.
impl Roles {
    fn lock_in(&self, ticket: Ticket) -> anyhow::Result<MutexGuard<'_, ()>> {
        let moving = self.access.moving.lock();
        let goes_on = self.node.role.now().ticket() == Some(ticket);
        anyhow::ensure!(goes_on, "the epoch ended");
        Ok(moving)
    }

    /// Performs `Step::Closing`. Borrowers have `patience` to return their databases. Blocks for
    /// that time and `REVOKE_ALL`, or a little more.
    ///
    /// INV-ROLE-5: a program may write one database and wait for another (ATTACH) that this node
    /// holds. So if one database stays locked, the node gives all others back, and waits for that
    /// one alone. It then tries all again, even if the wait failed. A third program may write the
    /// other database without a pause, and the waiting one gets its chance when the node releases
    /// it.
    ///
    /// # Errors
    /// A program is in a write transaction all the time, the epoch ended, disk, or log.
    pub(crate) fn close_all(&self, ticket: Ticket, patience: Duration) -> anyhow::Result<()> {
        self.await_loans(patience);
        if let Some(loans) = self.loans.get() {
            let _moving = self.lock_in(ticket)?;
            loans.recall();
        }
        let deadline = Instant::now() + REVOKE_ALL;
        let mut hold = HOLD;
        let mut missing: Option<Arc<Db>> = None;
        loop {
            self.watcher.take_in(&self.store);
            let mut open = self.store.all();
            // The others are read-only until it is known whether a quorum has their last commit.
            open.retain(|db| db.is_writable());
            if let Some(db) = &missing {
                self.close_each(ticket, std::slice::from_ref(db), hold)?;
            }
            let Some((db, error)) = self.close_each(ticket, &open, hold)? else {
                return Ok(());
            };
            let moving = self.lock_in(ticket)?;
            anyhow::ensure!(self.writing_epoch().is_some(), "the epoch ended");
            open.iter().try_for_each(|db| self.grant(db))?;
            drop(moving);
            if !matches!(error, DbError::Locked { .. }) {
                return Err(error.into());
            }
            if Instant::now() >= deadline {
                return Err(error).context("a program does not end its write transaction");
            }
            if db.programs().removed_wal().is_some() {
                self.holders.look(std::slice::from_ref(&db));
            }
            missing = Some(db);
            hold += hold / 4;
        }
    }

    /// Revokes writes to each database as soon as it is free. Returns a database that fails, or
    /// stays locked for `patience`.
    fn close_each(
        &self,
        ticket: Ticket,
        dbs: &[Arc<Db>],
        patience: Duration,
    ) -> anyhow::Result<Option<(Arc<Db>, DbError)>> {
        let deadline = Instant::now() + patience;
        let mut left: Vec<&Arc<Db>> = dbs.iter().collect();
        loop {
            let mut missing = None;
            let patience = match left[..] {
                [_] => REVOKE_LONE_TRY.min(deadline.saturating_duration_since(Instant::now())),
                _ => REVOKE_TRY,
            };
            for db in std::mem::take(&mut left) {
                let moving = self.lock_in(ticket)?;
                let revoked = db.write_access().revoke_writes(patience);
                MutexGuard::unlock_fair(moving);
                match revoked {
                    Ok(()) => {}
                    Err(error @ DbError::Locked { .. }) => {
                        left.push(db);
                        missing = Some((db.clone(), error));
                    }
                    Err(error) => return Ok(Some((db.clone(), error))),
                }
            }
            if missing.is_none() || Instant::now() >= deadline {
                return Ok(missing);
            }
        }
    }

    /// Begins `Step::Salvaging`: closes each database that the disk allows. Blocks.
    pub(crate) fn close_most(&self, ticket: Ticket) {
        for db in self.store.all() {
            let Ok(_moving) = self.lock_in(ticket) else {
                return;
            };
            // The lease guard tries again, and logs the error.
            let _ = db.write_access().revoke_writes(GUARD_GRACE);
        }
    }

    /// Performs `Step::Reopening`. Returns whether the epoch goes on. Blocks.
    pub(crate) fn reopen_all(&self, ticket: Ticket) -> bool {
        let mut all = self.store.all();
        let doubtful = self.access.doubtful.lock();
        // Databases in doubt stay read-only until a quorum has their last commit.
        all.retain(|db| !doubtful.iter().any(|(other, _)| Arc::ptr_eq(db, other)));
        drop(doubtful);
        for db in all {
            let Some(permit) = self.permit_in(ticket.epoch) else {
                return false;
            };
            if !self.is_lent(&db)
                && let Err(error) = permit.reopen(&db)
                && !db.is_writable()
            {
                self.leave_closed(&db, &error);
            }
        }
        self.watcher.take_in(&self.store);
        true
    }
}

/// Runs a step of a grant for all databases. Those that may wait do so at the same time. The idle
/// ones only compute, and share one thread: many would take the processor from Raft's heartbeats.
fn for_grant<R: Send>(all: Vec<Arc<Db>>, step: impl Fn(&Arc<Db>) -> R + Sync) -> Vec<R> {
    let (idle, others): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|db| db.write_access().is_quick_to_grant());
    let mut groups: Vec<&[Arc<Db>]> = others.chunks(1).collect();
    groups.extend((!idle.is_empty()).then_some(&idle[..]));
    let done = parallel::map(&groups, |dbs| dbs.iter().map(&step).collect::<Vec<R>>());
    done.into_iter().flatten().collect()
}

/// Returns whether a database has a hidden commit that no majority is known to have.
pub fn is_undecided(node: &NodeContext, db: &Db) -> bool {
    let wait = node.commit_wait_of(db.name());
    db.hidden_pos()
        .zip(wait)
        .is_some_and(|(hidden, wait)| !wait.has(db.history(), hidden))
}

type Failures = Vec<(Arc<Db>, DbError)>;

/// Revokes writes to databases. Returns those that are left after `patience`, and the errors of the
/// last try.
fn revoke_within(mut left: Vec<Arc<Db>>, patience: Duration) -> (Vec<Arc<Db>>, Failures) {
    let deadline = Instant::now() + patience;
    let mut failed = Failures::new();
    loop {
        failed.clear();
        left.retain(|db| match db.write_access().revoke_writes(REVOKE_TRY) {
            Ok(()) => false,
            Err(DbError::Locked { .. }) => true,
            Err(error) => {
                failed.push((db.clone(), error));
                true
            }
        });
        if left.is_empty() || Instant::now() >= deadline {
            break;
        }
        if !failed.is_empty() {
            #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
            std::thread::sleep(REVOKE_TRY);
        }
    }
    left.retain(|db| match db.write_access().set_stand_in_aside() {
        Ok(is_aside) => !is_aside,
        Err(error) => {
            failed.push((db.clone(), error));
            true
        }
    });
    (left, failed)
}
