//! The primary lends databases to programs of other nodes, and takes their commits.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;

use super::halt_lock::Locks;
use litefs_base::complaint::is_news;
use litefs_base::timeouts::LOAN_TTL;
use litefs_base::wait::{Signal, Wait};
use litefs_base::{DbName, chain};
use litefs_cluster::ports::Epochs;
use litefs_cluster::role::{Purpose, Roles, is_undecided};
use litefs_db::log::ltx_meta;
use litefs_db::range::{LtxRange, Wants};
use litefs_db::{Db, DbError, NodeContext, record_from_log};
use litefs_protocol::loans::lending::{Answer, Ask, Holder, Lending, OVERDUE};
use litefs_protocol::timing::LEND_PATIENCE;
use litefs_rpc::NodeError;
use litefs_rpc::loans::{Loan, Taken};
use litefs_store::Store;
use litefs_store::admission::Service;

/// How long one try to revoke writes may take while other databases wait.
pub(crate) const REVOKE_TRY: Duration = Duration::from_millis(20);
/// The pause after a try that has found a program in a transaction.
const LOCK_POLL: Duration = Duration::from_millis(2);
/// The pause before a retry.
const RETRY: Duration = Duration::from_secs(1);

/// The result of one try to lend a database.
enum Tried {
    Lent(Loan),
    /// It is not this borrower's turn.
    Queued,
    /// A program here has SQLite's locks.
    Locked,
}

/// The primary's side of all loans.
pub struct Lender {
    this: Weak<Lender>,
    roles: Arc<Roles>,
    node: Arc<NodeContext>,
    pub(super) store: Arc<Store>,
    epochs: Arc<Epochs>,
    runtime: Handle,
    /// Order: after `taking`, before `Locks::open`. The mount takes it, so it is held for no I/O.
    pub(super) state: Mutex<Lending>,
    /// Is notified when a loan begins, ends, or does not begin after all.
    pub(super) loans_changed: Signal,
    /// Is notified when a request or a borrower that was ahead of other borrowers has gone.
    pub(super) queue_moved: Signal,
    /// A thread holds the read lock until a forwarded commit is logged, so `recall` can wait for
    /// it. Lock order: after `Epochs::seen`, before `state`.
    taking: RwLock<()>,
    pub(super) locks: Arc<Locks>,
    /// When this node last began to revoke writes, as lender or as borrower. A leaf lock.
    pub(super) revoked_at: Mutex<Option<Instant>>,
    /// Set if this node has a proxy.
    pub(super) proxied: OnceLock<()>,
}

impl Lender {
    /// Lends nothing yet.
    pub fn new(roles: Arc<Roles>) -> Arc<Lender> {
        Arc::new_cyclic(|this| Lender {
            this: this.clone(),
            node: roles.ports.node.clone(),
            store: roles.ports.store.clone(),
            epochs: roles.ports.epochs.clone(),
            roles,
            runtime: Handle::current(),
            state: Mutex::default(),
            loans_changed: Signal::default(),
            queue_moved: Signal::default(),
            taking: RwLock::default(),
            locks: Arc::default(),
            revoked_at: Mutex::default(),
            proxied: OnceLock::new(),
        })
    }

    fn epoch(&self) -> Result<u64, NodeError> {
        let epoch = self.roles.writing_epoch();
        (epoch.filter(|_| self.node.takes_writes())).ok_or_else(|| self.not_primary())
    }

    fn not_primary(&self) -> NodeError {
        NodeError::NotPrimary {
            primary: self.roles.ports.lag.primary_hostname(),
        }
    }

    fn db(&self, name: &DbName) -> Result<Arc<Db>, NodeError> {
        let db = self.store.get(name.as_str());
        db.filter(|db| db.published().page_count > 0)
            .ok_or_else(|| NodeError::NotFound(name.clone()))
    }

    /// Asks all borrowers to return their databases, and waits at most `patience` for them.
    /// Returns whether all are back.
    pub(crate) fn ask_back(&self, patience: Duration) -> bool {
        let are_back = || self.state.lock().want_all(Instant::now());
        Wait::on([&self.loans_changed])
            .within(patience)
            .block_until(are_back)
            .is_ok()
    }

    /// Ends all loans, with their last commits in the log. The databases stay closed to writers.
    pub(crate) fn recall(&self) {
        let all = self.state.lock().recall();
        drop(self.taking.write());
        for (name, id) in all {
            self.locks.returned(&name);
            tracing::warn!(db = %name, loan = id, "ending a loan, because this node stops being the primary");
        }
        self.loans_changed.notify();
    }

    /// Returns whether a database is lent.
    pub fn has_loans(&self) -> bool {
        !self.state.lock().all().is_empty()
    }

    /// Ends all loans, and gives the databases back to programs here. Blocks.
    pub fn stop(&self) {
        let all = self.state.lock().all();
        for (name, id) in all {
            if let Err(error) = self.take_back(&name, &id) {
                tracing::error!(db = %name, error = chain(&error), "cannot end a loan");
            }
        }
    }

    /// Waits until a database is back that a program here wants to write, or its loan is overdue.
    /// Returns whether it had to wait.
    pub(super) fn wait_for(&self, db: &Db) -> bool {
        let (mut wait, mut has_waited) = (Wait::on([&self.loans_changed]).within(OVERDUE), false);
        // The loan ends after litefs has released SQLite's locks.
        while self.writer_waits(db.name()) == Some(true) && wait.block().is_ok() {
            has_waited = true;
        }
        has_waited
    }

    /// See [`Lending::writer_waits`].
    pub(super) fn writer_waits(&self, name: &DbName) -> Option<bool> {
        self.state.lock().writer_waits(name, Instant::now())
    }

    /// Returns whether a database is lent, or being taken back.
    pub(crate) fn is_lent(&self, name: &DbName) -> bool {
        self.state.lock().is_lent(name)
    }

    /// Returns whether a loan could fail a request. A write of a file waits by itself.
    fn is_proxied(&self, name: &DbName) -> bool {
        self.proxied.get().is_some()
            && !name.is_files()
            && !self.roles.ports.admission().ignores(name.as_str().as_ref())
    }

    /// Lends it if its programs let us, within one try.
    fn try_lend(&self, db: &Arc<Db>, id: &str) -> Result<Tried, NodeError> {
        let permit = (self.roles.permit(Purpose::Write)).ok_or_else(|| self.not_primary())?;
        let (name, epoch) = (db.name(), permit.epoch);
        let ask = Ask {
            db: name,
            id,
            epoch,
            pos: db.pos(),
            is_proxied: self.is_proxied(name),
        };
        // A database with a commit in doubt is not writable.
        // INV-DEPLOY-1: a deploy has the data to itself.
        let can_lend = self.node.role.now().lends()
            && db.is_writable()
            && self.roles.ports.admission().rights().service == Service::All;
        let is_free = || can_lend && self.locks.lend(name);
        let answer = self.state.lock().ask(ask, Instant::now(), is_free);
        Ok(match answer {
            Answer::Wait => Tried::Queued,
            Answer::Refuse => return Err(cycle(name)),
            Answer::Revoke if !self.revoke(db, id)? => Tried::Locked,
            Answer::Revoke | Answer::Lent => Tried::Lent(self.loan(db, id, epoch)),
        })
    }

    /// Takes a database from the programs here, and returns whether its loan has begun.
    fn revoke(&self, db: &Arc<Db>, id: &str) -> Result<bool, NodeError> {
        *self.revoked_at.lock() = Some(Instant::now());
        let revoked = db.write_access().lend(REVOKE_TRY);
        let (name, pos, now) = (db.name(), db.pos(), Instant::now());
        if revoked.is_ok() && self.state.lock().revoked(name, id, now) {
            tracing::info!(db = %name, loan = id, %pos, "lent to another node");
            self.loans_changed.notify(); // a request that waits asks the database back
            self.watch(name.clone(), id.to_owned());
            return Ok(true);
        }
        self.state.lock().not_revoked(name, pos, now);
        self.loans_changed.notify();
        match revoked {
            Ok(()) | Err(DbError::Locked { .. }) => Ok(false),
            Err(error) => {
                if let Err(error) = db.write_access().grant_writes() {
                    self.roles.leave_closed(db, &error);
                }
                Err(disk_error(&format!("lend {name}"), &error))
            }
        }
    }

    fn time_left(&self, name: &DbName, id: &str) -> Option<Duration> {
        self.state.lock().time_left(name, id, Instant::now())
    }

    fn loan(&self, db: &Db, id: &str, epoch: u64) -> Loan {
        Loan {
            id: id.to_owned(),
            pos: db.pos().to_string(),
            epoch,
            ttl_ms: litefs_base::clock::millis(LOAN_TTL),
            is_wanted: self.state.lock().is_wanted(db.name()),
            waited_ms: 0,
        }
    }

    /// Takes a database back once its borrower is not heard of any more.
    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    fn watch(&self, name: DbName, id: String) {
        let this = self.this.clone();
        self.runtime.spawn(async move {
            while let Some(left) = this.upgrade().and_then(|it| it.time_left(&name, &id)) {
                if !left.is_zero() {
                    tokio::time::sleep(left).await;
                    continue;
                }
                tracing::warn!(db = %name, loan = id, "the borrower is silent: taking the database back");
                let Some(this) = this.upgrade() else { return };
                let (name, id) = (name.clone(), id.clone());
                let taken = tokio::task::spawn_blocking(move || this.take_back(&name, &id));
                if let Ok(Err(error)) = taken.await {
                    let error = chain(&error);
                    if is_news("take back", &error) {
                        tracing::error!(error, "cannot take a database back, will try again");
                    }
                }
                tokio::time::sleep(RETRY).await;
            }
        });
    }

    /// Makes a database of a replicated file that SQLite opens on another node.
    ///
    /// # Errors
    /// `NotPrimary`, `NotFound` if the file is missing or no database.
    pub(crate) fn adopt(&self, name: &DbName) -> Result<(), NodeError> {
        self.epoch()?;
        // The other node may have written the file a moment ago.
        if !self.store.await_files(LEND_PATIENCE) {
            return Err(NodeError::NotReady("files are being placed".to_owned()));
        }
        let is_adopted = (self.roles.watcher).adopt_for_sqlite(&self.store, name.as_str().as_ref());
        (is_adopted.then_some(())).ok_or_else(|| NodeError::NotFound(name.clone()))
    }

    /// Lends a database.
    ///
    /// # Errors
    /// `NotPrimary`, `NotFound`, `InUse` while somebody else writes it, `Conflict` if that writer
    /// waits for this borrower.
    pub(crate) fn lend(&self, name: &DbName, id: &str) -> Result<Loan, NodeError> {
        let db = self.db(name)?;
        let begin = Instant::now();
        self.state.lock().borrower_arrives(name, id, begin);
        let signals = [
            &self.loans_changed,
            &self.queue_moved,
            &self.locks.changed,
            &self.node.hub.changed,
            &self.node.hooks.role_changed,
        ];
        let mut wait = Wait::on(signals).by(begin + LEND_PATIENCE);
        let mut poll = Wait::poll(LOCK_POLL).by(begin + LEND_PATIENCE);
        let failed = loop {
            let waited_ms = u64::try_from(begin.elapsed().as_millis()).unwrap_or(0);
            if let Some(end) = self.state.lock().local_turn_end(name, Instant::now()) {
                wait.look_at(end);
            }
            match self.try_lend(&db, id) {
                Ok(Tried::Lent(loan)) => return Ok(Loan { waited_ms, ..loan }),
                // A lock that waits also stops the readers of its process (`unixShmLock` in
                // os_unix.c), and those must end before the migration reaches their node.
                Ok(_) if self.roles.ports.admission().rights().is_reserved => {
                    break NodeError::NotReady("a deploy is under way".to_owned());
                }
                Ok(Tried::Queued) if wait.block().is_ok() => {}
                Ok(Tried::Locked) if poll.block().is_ok() => {}
                Ok(_) if db.is_writable() || self.is_lent(name) => {
                    break NodeError::InUse(name.clone());
                }
                Ok(_) => {
                    break NodeError::NotReady(format!("{name} cannot be written now"));
                }
                Err(error) => break error,
            }
        };
        let mut state = self.state.lock();
        state.borrower_leaves(name, id, Instant::now());
        // Another thread may be lending it.
        if state.is_here(name) {
            self.locks.returned(name);
        }
        drop(state);
        self.queue_moved.notify();
        Err(failed)
    }

    /// Goes on lending it.
    ///
    /// # Errors
    /// `NotPrimary`, `Conflict` if the loan is over.
    pub(crate) fn renew(&self, name: &DbName, id: &str, holder: Holder) -> Result<Loan, NodeError> {
        let db = self.db(name)?;
        // It asks for no permit: loans of other databases keep theirs while they sync.
        let epoch = self.epoch()?;
        let (mut state, now) = (self.state.lock(), Instant::now());
        if !state.renew(name, id, epoch, now) {
            return Err(over(name));
        }
        state.name_holder(name, id, holder);
        let blocking = state.blocking(now).find(|it| it.database == name.as_str());
        drop(state);
        if let Some(blocking) = blocking.filter(|_| is_news("blocking loan", id)) {
            tracing::warn!(loan = id, "{blocking}");
        }
        Ok(self.loan(&db, id, epoch))
    }

    /// Notes that the writer of a loan waits for the loan `awaited`.
    pub(crate) fn note_wait(&self, name: &DbName, id: &str, awaited: &str) {
        if let Ok(pos) = self.db(name).map(|db| db.pos()) {
            (self.state.lock()).writer_awaits(name, id, pos, awaited, Instant::now());
            self.queue_moved.notify();
        }
    }

    /// Takes it back; one that is over already is no error.
    ///
    /// # Errors
    /// Disk.
    pub(crate) fn take_back(&self, name: &DbName, id: &str) -> Result<(), NodeError> {
        let Some(epoch) = self.state.lock().reclaim(name, id) else {
            return Ok(());
        };
        // Another thread may end this loan first, and the next one may begin.
        let is_current = || self.time_left(name, id).is_some();
        let db = self.db(name)?;
        let permit = self.roles.permit_in(epoch).filter(|_| is_current());
        let reopened = permit.map(|permit| permit.reopen(&db)).transpose();
        let reopened =
            reopened.map_err(|error| disk_error(&format!("take {name} back"), &error))?;
        let node = &self.node;
        if reopened.is_none() && is_current() && node.takes_writes() && node.epoch() == epoch {
            // The lease may come back in time: `watch` tries again.
            return Err(NodeError::NotReady(format!(
                "the epoch in which {name} was lent may be over"
            )));
        }
        // If the epoch is over, the loan has ended with it.
        let (pos, mut state) = (db.pos(), self.state.lock());
        if !state.reclaimed(name, id, pos, Instant::now()) {
            return Ok(());
        }
        self.locks.returned(name);
        drop(state);
        self.loans_changed.notify();
        tracing::info!(db = %name, loan = id, %pos, "taken back from another node");
        // A handoff may have failed just now, and have skipped this database as a lent one.
        if reopened.is_none()
            && let Some(permit) = self.roles.permit_in(epoch).filter(|_| !self.is_lent(name))
            && let Err(error) = permit.reopen(&db)
        {
            self.roles.leave_closed(&db, &error);
        }
        if is_undecided(node, &db) {
            node.role.view.report_doubt(); // skipped while lent
        }
        Ok(())
    }

    /// Takes a transaction.
    ///
    /// # Errors
    /// `Conflict`: it is refused for good. Otherwise it is not known whether it takes place.
    pub(crate) fn commit(&self, name: &DbName, id: &str, ltx: Bytes) -> Result<Taken, NodeError> {
        let db = self.db(name)?;
        let meta = ltx_meta(&ltx).map_err(|e| NodeError::BadDatabase {
            db: name.clone(),
            why: e.to_string(),
        })?;
        // INV-FILES-2: the borrower may have stored a file that this commit names.
        if !name.is_files() && !self.store.await_files(LEND_PATIENCE) {
            return Err(NodeError::NotReady("files are still being placed".into()));
        }
        let pos = {
            // Keep this lock until the commit is logged. A fenced node has reported its positions,
            // and they must stay true.
            let seen = self.epochs.seen.read();
            let epoch = self
                .roles
                .writing_epoch_at(*seen)
                .ok_or_else(|| refused("this node is not the primary any more".into()))?;
            let _taking = self.taking.read();
            if !self
                .state
                .lock()
                .may_commit(name, id, epoch, Instant::now())
            {
                return Err(over(name));
            }
            let mut meta = record_from_log(&meta);
            meta.epoch = epoch;
            let wait = self.node.commit_wait_of(name);
            let wants = Wants {
                // Sync as SQLite would. With `quorum`, the wait for a majority syncs instead.
                sync: !wait.is_some_and(|wait| wait.hides(name)),
                hides_last: wait.is_some_and(|wait| wait.hides(name)),
            };
            if db.hidden_pos() == Some(meta.pre_pos()) && is_undecided(&self.node, &db) {
                let why = format!("no majority has the last transaction of {name} yet");
                return Err(NodeError::NotReady(why));
            }
            match db
                .replica()
                .apply_forwarded(&LtxRange { meta, ltx }, epoch, wants)
            {
                Ok(pos) => pos,
                Err(error @ (DbError::PosMismatch { .. } | DbError::Locked { .. })) => {
                    return Err(refused(chain(&error)));
                }
                Err(error) => {
                    return Err(disk_error(&format!("take a transaction of {name}"), &error));
                }
            }
        };
        match db.wait_for_majority(pos) {
            Some(false) => Err(NodeError::NotReady(format!(
                "no majority has the transaction of {name} yet"
            ))),
            _ => {
                if let Err(error) = db.replica().decided(pos, true, None) {
                    tracing::warn!(db = %name, error = chain(&error), "readers here do not see the last commit yet");
                }
                Ok(Taken {
                    is_wanted: self.state.lock().is_wanted(name),
                })
            }
        }
    }
}

fn refused(what: String) -> NodeError {
    NodeError::Conflict {
        what,
        remedy: "the transaction did not take place: run it again".to_owned(),
    }
}

fn cycle(name: &DbName) -> NodeError {
    NodeError::Conflict {
        what: format!("the writer of {name} waits for a database that this writer has locked"),
        remedy: "lock attached databases in the same order on all nodes".to_owned(),
    }
}

fn over(name: &DbName) -> NodeError {
    refused(format!("the loan of {name} is over"))
}

fn disk_error(what: &str, error: &DbError) -> NodeError {
    NodeError::Io {
        what: format!("{what}: {}", chain(error)),
        source: std::io::Error::from_raw_os_error(error.errno()),
    }
}
