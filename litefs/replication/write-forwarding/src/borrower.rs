//! Borrows databases from the primary for programs on a replica.
//!
//! ```text
//! ask the primary ─▶ catch up by its stream ─▶ grant writes ─▶ send each commit to the primary
//!                                                └─▶ unused or over: revoke, send the rest, return
//! ```

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use hyper::{Method, Request, StatusCode};
use litefs_ltx::Pos;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Lender;
use super::halt_lock::Locks;
use crate::lender::REVOKE_TRY;
use crate::{Refusals, processes};
use litefs_base::complaint::is_news;
use litefs_base::files::with_suffix;
use litefs_base::wait::{Signal, Wait};
use litefs_base::{DbName, chain};
use litefs_cluster::ports::Epochs;
use litefs_cluster::role::{self, Forwarding, Roles};
use litefs_db::NodeContext;
use litefs_db::{Db, DbError};
use litefs_net::{NODE_IDLE, Pool};
use litefs_protocol::loans::borrowing::{Action, Borrowing, Grant, Purpose, Writers};
use litefs_protocol::loans::lending::BlockingLoan;
use litefs_protocol::timing::{FORWARD_PATIENCE, RETRY};
use litefs_rpc::client::path_with_queries;
use litefs_rpc::loans::{Loan, Taken};
use litefs_store::Loans;
use litefs_store::admission::Intent;
use litefs_traces as traces;

/// How long the primary may take for a request: it may wait for its programs first.
const ANSWER: Duration = Duration::from_secs(4);
/// The slowest expected way of a commit to the primary and on to a majority, in bytes a second. A
/// request gets that time too, for as long as the primary renews the loan.
const SLOWEST: u64 = 50_000;
/// The pause between two tries to take SQLite's locks from programs.
const LOCK_POLL: Duration = Duration::from_micros(300);
/// A request for a loan that takes so long may wait for a loan of its own process.
const SLOW_LOAN: Duration = Duration::from_millis(10);
/// While the mount has this file, only a program with the halt lock commits on a replica.
const NO_FORWARDING: &str = ".no-write-forwarding";

/// A database that this node has on loan.
struct Borrowed {
    db: Arc<Db>,
    /// The primary that lent it.
    url: String,
    id: String,
    epoch: u64,
    /// A leaf lock.
    state: Mutex<Borrowing>,
    /// The primary's position. A thread holds this lock while it sends. Order: before the locks of
    /// the database.
    sent: Mutex<Pos>,
    /// Interrupts a large commit once the loan is lost.
    lost: CancellationToken,
    /// litefs has a clone while it is about to write.
    announced: Arc<()>,
    /// Is notified when the loan opens, commits or is lost.
    changed: Signal,
}

impl Borrowed {
    fn lose(&self) {
        self.state.lock().lose();
        self.lost.cancel();
        self.changed.notify();
    }

    fn is_lost(&self) -> bool {
        self.state.lock().is_lost()
    }
}

fn grant(loan: &Loan, asked_at: Instant) -> Grant {
    Grant {
        asked_at,
        waited: Duration::from_millis(loan.waited_ms),
        ttl: Duration::from_millis(loan.ttl_ms),
        is_wanted: loan.is_wanted,
    }
}

/// The primary answers, but another program writes the database or has its halt lock.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct InUse(String);

/// The request will not take place. After any other error, it is in doubt.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

/// The replica's side of all loans.
pub struct Borrower {
    pub(super) this: Weak<Borrower>,
    roles: Arc<Roles>,
    pub(super) node: Arc<NodeContext>,
    epochs: Arc<Epochs>,
    pool: Pool,
    runtime: Handle,
    /// Ends all requests. Session threads outlive the runtime, whose timers panic once it stops.
    pub stopped: CancellationToken,
    /// The address of the node that this one follows.
    target: watch::Sender<Option<String>>,
    borrowed: Mutex<HashMap<DbName, Arc<Borrowed>>>,
    /// Databases that are being borrowed.
    asking: Mutex<HashSet<DbName>>,
    /// Is notified when `borrowed` or `asking` loses an entry, and when a loan is closed to
    /// programs.
    returned: Signal,
    /// The ids of requests that found the database in use. The primary keeps their places.
    queued: Mutex<HashMap<DbName, String>>,
    /// Takes the borrower's place while this node is the primary.
    pub(super) lender: Arc<Lender>,
    pub(super) locks: Arc<Locks>,
    /// The daemon serves the mount's locks, and the kernel does not.
    pub(super) serves_locks: bool,
    pub(super) refusals: OnceLock<Arc<Refusals>>,
}

impl Borrower {
    /// Borrows nothing yet.
    pub fn new(
        roles: Arc<Roles>,
        lender: Arc<Lender>,
        target: watch::Sender<Option<String>>,
        serves_locks: bool,
    ) -> Arc<Borrower> {
        // A script that was killed may have left it.
        let node = &roles.ports.node;
        if std::fs::remove_file(node.dirs.files.join(NO_FORWARDING)).is_ok() {
            node.invalidate_name(NO_FORWARDING.as_ref());
        }
        Arc::new_cyclic(|this| Borrower {
            this: this.clone(),
            pool: Pool::new(&roles.ports.dialer),
            node: roles.ports.node.clone(),
            epochs: roles.ports.epochs.clone(),
            roles,
            runtime: Handle::current(),
            stopped: CancellationToken::new(),
            target,
            borrowed: Mutex::default(),
            asking: Mutex::default(),
            returned: Signal::default(),
            queued: Mutex::default(),
            locks: lender.locks.clone(),
            lender,
            serves_locks,
            refusals: OnceLock::new(),
        })
    }

    /// Keeps a connection to the primary open, so that a program's first transaction after a quiet
    /// time does not wait for a new one.
    pub fn keep_connected(&self) {
        let (pool, mut target) = (self.pool.clone(), self.target.subscribe());
        let asking = async move {
            loop {
                let url = target.borrow_and_update().clone();
                if let Some(url) = url {
                    let head = Request::get(format!("{}/info", url.trim_end_matches('/')));
                    // The stream reports a primary that cannot be reached.
                    let _ = pool.ask(head, Bytes::new(), ANSWER).await;
                }
                let changed = tokio::time::timeout(NODE_IDLE * 2 / 3, target.changed());
                if let Ok(Err(_)) = changed.await {
                    return;
                }
            }
        };
        (self.runtime).spawn(self.stopped.clone().run_until_cancelled_owned(asking));
    }

    /// Gives everything back. Blocks.
    pub fn stop(&self) {
        self.locks.stop();
        let all: Vec<Arc<Borrowed>> = self.borrowed.lock().values().cloned().collect();
        for borrowed in all {
            self.give_back(&borrowed.db);
        }
    }

    /// Returns the names of the databases that this node has on loan.
    pub fn names(&self) -> Vec<String> {
        self.borrowed.lock().keys().map(DbName::to_string).collect()
    }

    fn of(&self, db: &Db) -> Option<Arc<Borrowed>> {
        self.borrowed.lock().get(db.name()).cloned()
    }

    /// Returns whether this node is a replica that hears its primary. Around a change of the
    /// primary, any program's write may fail.
    pub(super) fn follows_a_primary(&self) -> bool {
        !self.node.is_primary()
            && self.roles.ports.lag.primary_hostname().is_some()
            && self.roles.has_long_been_replica()
            && !self.are_writes_to_fail()
            && self.roles.ports.admission().rights().may_borrow
    }

    /// A start script makes this file while it tries whether a migration has anything to write.
    fn are_writes_to_fail(&self) -> bool {
        self.node.dirs.files.join(NO_FORWARDING).exists()
    }

    fn is_doomed(&self, db: &Db) -> bool {
        self.are_writes_to_fail() && !self.keeps(db)
    }

    /// Borrows a database, or waits until a lent one is back. Gives up after a few seconds. Returns
    /// whether the process `pid` had to wait.
    pub(super) fn obtain(&self, db: &Arc<Db>, pid: u32) -> bool {
        if self.node.is_primary() {
            return self.lender.wait_for(db);
        }
        let begin = Instant::now();
        // litefs may have the write lock already. If that takes long, a program has it.
        let is_returning = || self.of(db).is_some_and(|it| it.state.lock().is_returning());
        let wait = Wait::on([&self.returned]).by(begin + RETRY);
        let _ = wait.block_until(|| !(db.is_writable() && is_returning()));
        let waits = !db.is_writable() && self.node.role.forwards_writes;
        while waits && self.borrow_or_queue(db, pid) && begin.elapsed() < FORWARD_PATIENCE {}
        waits
    }

    /// Asks once for a loan. Returns whether other writers come first.
    fn borrow_or_queue(&self, db: &Arc<Db>, pid: u32) -> bool {
        self.borrow_for(db, Purpose::Write, Some(pid)).is_err_and(|error| {
            // A busy handler asks many times a second.
            if litefs_base::complaint::is_news("borrow", &error.to_string()) {
                tracing::info!(db = %db.name(), error = format!("{error:#}"), "a program wants to write; the primary does not lend the database");
            }
            error.is::<InUse>()
        })
    }

    /// Borrows a database for a program that waits in its busy handler.
    pub(super) fn borrow_soon(self: &Arc<Self>, db: &Arc<Db>, pid: u32) {
        if !self.asking.lock().contains(db.name()) && !self.stopped.is_cancelled() {
            let (this, db) = (self.clone(), db.clone());
            self.runtime
                .spawn_blocking(move || this.borrow_or_queue(&db, pid));
        }
    }

    /// Returns whether a database is borrowed for a program with the halt lock.
    pub(super) fn keeps(&self, db: &Db) -> bool {
        self.of(db)
            .is_some_and(|b| b.state.lock().purpose() == Purpose::HaltLock)
    }

    /// Returns whether others wait for a database that is on loan.
    pub(super) fn is_wanted(&self, db: &Db) -> bool {
        self.of(db).is_some_and(|b| b.state.lock().is_wanted())
    }

    async fn ask(
        &self,
        method: Method,
        url: &str,
        path: &str,
        query: &[(&str, &str)],
        body: Bytes,
    ) -> anyhow::Result<Bytes> {
        let url = format!("{}{path}", url.trim_end_matches('/'));
        let mut head = Request::builder()
            .method(method)
            .uri(path_with_queries(&url, query));
        head.headers_mut().into_iter().for_each(traces::add_current);
        let patience = ANSWER + Duration::from_millis(body.len() as u64 * 1000 / SLOWEST);
        let sent = tokio::select! {
            biased;
            () = self.stopped.cancelled() => bail!("this node is stopping"),
            sent = self.pool.ask(head, body, patience) => sent,
        };
        let response = sent.with_context(|| format!("ask {url}"))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let text = String::from_utf8_lossy(response.body());
        let error = format!("{url} answered {status}: {}", text.trim());
        Err(match status {
            StatusCode::CONFLICT | StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST => {
                Refused(error).into()
            }
            StatusCode::LOCKED => InUse(error).into(),
            _ => anyhow::anyhow!(error),
        })
    }

    async fn ask_for(&self, url: &str, query: &[(&str, &str)]) -> anyhow::Result<Loan> {
        let response = self.ask(Method::POST, url, "/halt", query, Bytes::new());
        Ok(serde_json::from_slice(&response.await?)?)
    }

    /// Borrows a database: when this returns, programs here may write it. Blocks.
    ///
    /// # Errors
    /// No primary can be reached, or it does not lend the database now.
    pub(super) fn borrow(&self, db: &Arc<Db>, purpose: Purpose) -> anyhow::Result<()> {
        self.borrow_for(db, purpose, None)
    }

    /// `pid` is the process that waits for the write lock, if one does.
    fn borrow_for(&self, db: &Arc<Db>, purpose: Purpose, pid: Option<u32>) -> anyhow::Result<()> {
        let wait = Wait::on([&self.returned]).within(ANSWER);
        let entered = wait.block_until(|| self.asking.lock().insert(db.name().clone()));
        ensure!(entered.is_ok(), "it is being borrowed already");
        let done = self.borrow_alone(db, purpose, pid);
        self.asking.lock().remove(db.name());
        self.returned.notify();
        done
    }

    /// Old code must not write to a newer schema, nor new code to an older one (INV-DEPLOY-2).
    fn check_release(&self, db: &Db) -> anyhow::Result<()> {
        let admission = self.roles.ports.admission();
        if admission.rights().may_borrow || admission.ignores(db.name().as_str().as_ref()) {
            return Ok(());
        }
        // While the kernel has the locks, the mount does not see the attempt.
        if !db.name().is_files() {
            admission.admit(Intent::Write, None);
        }
        bail!("a deploy is under way, or this node's release is not the current one")
    }

    fn borrow_alone(&self, db: &Arc<Db>, purpose: Purpose, pid: Option<u32>) -> anyhow::Result<()> {
        self.check_release(db)?;
        let deadline = Instant::now() + ANSWER;
        let mut wait = Wait::on([&self.returned, &self.node.hooks.role_changed]).by(deadline);
        while let Some(borrowed) = self.of(db) {
            if db.is_writable() && borrowed.state.lock().share(purpose) {
                return Ok(());
            }
            ensure!(wait.block().is_ok(), "the last loan is not given back yet");
        }
        // Without a stream this node cannot catch up, and its loan would stop all other writers.
        let is_connected = &self.roles.ports.is_connected;
        while !is_connected.load(Ordering::Acquire) && self.target.borrow().is_some() {
            ensure!(wait.block().is_ok(), "this node follows no primary");
        }
        self.await_files(db, self.epochs.followed.load(Ordering::Acquire), deadline)?;
        let mut span = traces::WaitSpan::begin("borrow", traces::Kind::Client);
        span.text("db.namespace", db.name());
        (self.begin_loan(db, purpose, pid)).inspect_err(|error| span.fail(error))
    }

    /// Waits until the primary of an epoch has the files that rows may name (INV-FILES-6).
    fn await_files(&self, db: &Db, epoch: u64, until: Instant) -> anyhow::Result<()> {
        let files = self.node.placed_files().filter(|_| !db.name().is_files());
        let mut wait = Wait::on([&self.node.hub.changed]).by(until);
        while files.as_ref().is_some_and(|it| it.are_owed_to(epoch)) {
            ensure!(
                wait.block().is_ok(),
                "the primary lacks files that were written on this node"
            );
        }
        Ok(())
    }

    /// Tells the primary which loans a process has locked while it waits for the loan `id`. It
    /// does nothing if the result is dropped soon, because a look at the kernel's locks is slow.
    fn tell_of_wait(&self, id: &str, pid: u32) -> Option<DropGuard> {
        let dbs = Vec::from_iter(self.borrowed.lock().values().map(|loan| loan.db.clone()));
        let this = self.this.upgrade().filter(|_| !dbs.is_empty())?;
        let (refusals, id) = (self.refusals.get()?.clone(), id.to_owned());
        let answered = CancellationToken::new();
        let guard = answered.clone().drop_guard();
        self.runtime.spawn(async move {
            tokio::time::timeout(SLOW_LOAN, answered.cancelled())
                .await
                .err()?;
            let borrower = this.clone();
            let locked =
                tokio::task::spawn_blocking(move || refusals.locked_by(&borrower, pid, &dbs));
            for db in locked.await.ok()? {
                if let Some(loan) = this.of(&db).filter(|loan| !loan.is_lost()) {
                    this.renew(&loan, Some(&id)).await;
                }
            }
            Some(())
        });
        Some(guard)
    }

    fn begin_loan(&self, db: &Arc<Db>, purpose: Purpose, pid: Option<u32>) -> anyhow::Result<()> {
        let url = self.target.borrow().clone();
        let url = url.context("no primary is known")?;
        let queued = self.queued.lock().remove(db.name());
        let id = queued.unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
        let sent = Instant::now();
        let query = [("name", db.name().as_str()), ("id", &id)];
        let asked = self.ask_for(&url, &query);
        let telling = pid.and_then(|pid| self.tell_of_wait(&id, pid));
        let loan = self.runtime.block_on(asked);
        drop(telling);
        let loan = loan.inspect_err(|error| {
            if error.is::<InUse>() {
                self.queued.lock().insert(db.name().clone(), id.clone());
            }
        })?;
        let pos: Pos = loan.pos.parse().context("where the database is")?;
        let state = Borrowing::new(loan.epoch, purpose, grant(&loan, sent), Instant::now());
        let borrowed = Arc::new(Borrowed {
            db: db.clone(),
            url,
            id,
            epoch: loan.epoch,
            state: Mutex::new(state),
            sent: Mutex::new(pos),
            lost: CancellationToken::new(),
            announced: Arc::default(),
            changed: Signal::default(),
        });
        self.borrowed
            .lock()
            .insert(db.name().clone(), borrowed.clone());
        self.tend(borrowed.clone());
        (self.open(&borrowed, pos)).inspect_err(|_| self.give_back(db))?;
        borrowed.changed.notify();
        tracing::info!(db = %db.name(), loan = borrowed.id, %pos, "programs here may write, the primary lends the database");
        Ok(())
    }

    fn open(&self, borrowed: &Borrowed, pos: Pos) -> anyhow::Result<()> {
        let mut wait =
            Wait::on([&self.node.hub.changed, &borrowed.changed]).within(FORWARD_PATIENCE);
        let db = &borrowed.db;
        // An equal position counts only if the histories agree (INV-LOST-5). Compare them here: the
        // last loan may have left a lost commit since the stream has done that.
        let is_compared =
            || pos == Pos::ZERO || db.history().upstream_epoch() == Some(borrowed.epoch);
        while !is_compared() || db.logged_pos() != pos || db.replica().check_descent() {
            ensure!(
                !borrowed.is_lost() && wait.block().is_ok(),
                "this node has not reached the primary's position {pos}"
            );
        }
        self.await_files(db, borrowed.epoch, Instant::now())?;
        self.check_release(db)?; // the stream has brought the releases by now
        let ports = &self.roles.ports;
        let wal = with_suffix(&borrowed.db.paths().relative, "-wal");
        if ports.node.is_served_by_kernel(&wal) {
            // Programs that already have the WAL open commit first, and the node sends afterwards.
            // If the primary refuses such a commit, it must be kept as diverged.
            ports.data_dir.set_was_primary(true)?;
            ports.node.role.was_primary.store(true, Ordering::Release);
        }
        let permit = self.roles.permit(role::Purpose::Borrow);
        let seen = ports.epochs.seen.read();
        ensure!(
            borrowed.state.lock().may_open(*seen, Instant::now()) && permit.is_some(),
            "the loan or its epoch is over"
        );
        borrowed.db.write_access().borrow_in(borrowed.epoch)?;
        borrowed.state.lock().opened(Instant::now());
        self.roles.watcher.written_at(&borrowed.db.paths().relative);
        Ok(())
    }

    /// Performs the actions of a loan until it is over.
    fn tend(&self, borrowed: Arc<Borrowed>) {
        let this = self.this.clone();
        let (role, node) = (self.roles.ports.primary.subscribe(), self.node.clone());
        self.runtime.spawn(async move {
            let signals = [
                &borrowed.changed,
                &node.hooks.role_changed,
                &node.hub.changed,
            ];
            let mut wait = Wait::on(signals).recheck(Duration::MAX);
            while let Some(this) = this.upgrade().filter(|it| it.is_current(&borrowed)) {
                let seen = role.borrow().newest_epoch;
                let writers = this.writers(&borrowed);
                let action = borrowed.state.lock().next(seen, writers, Instant::now());
                let loan = borrowed.clone();
                match action {
                    Action::Stop => return loan.lost.cancel(),
                    // Its commit would fail, so no other writer is to wait for that.
                    Action::Renew(_) if this.is_wanted(&loan.db) && this.is_doomed(&loan.db) => {
                        loan.lose()
                    }
                    Action::Renew(until) => {
                        // The next action notices a timeout.
                        let _ =
                            tokio::time::timeout_at(until.into(), this.renew(&loan, None)).await;
                    }
                    Action::Return => drop(tokio::task::spawn_blocking(move || this.close(&loan))),
                    Action::Wait(until) => {
                        // These commits are from programs whose writes the kernel serves.
                        let sent = loan.sent.try_lock().map(|sent| *sent);
                        let is_open = loan.state.lock().is_open();
                        if is_open && sent.is_some_and(|sent| sent != loan.db.log().end_pos()) {
                            tokio::task::spawn_blocking(move || this.send_logged(&loan));
                        }
                        wait.look_at(until);
                        let _ = wait.next().await;
                    }
                }
            }
        });
    }

    fn writers(&self, borrowed: &Borrowed) -> Writers {
        if borrowed.sent.is_locked() {
            Writers::Sending
        } else if Arc::strong_count(&borrowed.announced) > 1 {
            Writers::Announced
        } else if (self.refusals.get()).is_some_and(|it| it.expects(borrowed.db.name())) {
            Writers::Expected
        } else {
            Writers::Idle
        }
    }

    /// Asks for more time, and names the process for which others wait. `awaited` is a loan for
    /// which that process waits itself.
    async fn renew(self: &Arc<Self>, borrowed: &Borrowed, awaited: Option<&str>) {
        let (this, db) = (self.clone(), borrowed.db.clone());
        let process = match self.is_wanted(&db) {
            true => tokio::task::spawn_blocking(move || this.holder(&db))
                .await
                .ok()
                .flatten(),
            false => None,
        };
        let query = [
            ("name", borrowed.db.name().as_str()),
            ("id", &borrowed.id),
            ("renew", "true"),
            ("node", &self.node.hostname),
            ("process", process.as_deref().unwrap_or_default()),
            ("awaits", awaited.unwrap_or_default()),
        ];
        let asked_at = Instant::now();
        match self.ask_for(&borrowed.url, &query).await {
            Ok(loan) => borrowed
                .state
                .lock()
                .renewed(grant(&loan, asked_at), Instant::now()),
            Err(error) if error.is::<Refused>() => borrowed.lose(),
            Err(_) => {}
        }
        if borrowed.db.primary().is_in_doubt() {
            borrowed.lose();
        }
    }

    /// Describes the process with the open transaction, or else with the halt lock.
    fn holder(&self, db: &Db) -> Option<String> {
        let writer = self.refusals.get()?.writer_of(self, db);
        let pid = writer.or_else(|| self.locks.opener(db.name()))?;
        Some(format!("{} (pid {pid})", processes::name(pid)?))
    }

    fn is_current(&self, borrowed: &Arc<Borrowed>) -> bool {
        let all = self.borrowed.lock();
        all.get(borrowed.db.name())
            .is_some_and(|b| Arc::ptr_eq(b, borrowed))
    }

    /// Takes the right to write from programs here, if they let us. Returns whether they have it no
    /// more.
    fn try_close(&self, borrowed: &Arc<Borrowed>) -> bool {
        let db = &borrowed.db;
        // Should this node become the primary, they keep it.
        let permit = self.roles.permit(role::Purpose::Borrow);
        let is_closed = !self.is_current(borrowed) || !db.status().is_borrowed_in(borrowed.epoch);
        if is_closed || permit.is_none() {
            return is_closed;
        }
        *self.lender.revoked_at.lock() = Some(Instant::now());
        match db.write_access().revoke_writes(REVOKE_TRY) {
            Ok(()) => {
                db.write_access().loan_ended();
                self.node.hub.changed.notify();
                self.returned.notify();
                true
            }
            Err(DbError::Locked { .. }) => false,
            Err(error) => {
                let error = chain(&error);
                if is_news(format_args!("revoke {}", db.name()), &error) {
                    tracing::error!(db = %db.name(), error, "cannot revoke writes to a database, will try again");
                }
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                std::thread::sleep(RETRY);
                false
            }
        }
    }

    fn close(&self, borrowed: &Arc<Borrowed>) {
        borrowed.state.lock().give_back();
        if borrowed.is_lost() {
            tracing::warn!(db = %borrowed.db.name(), loan = borrowed.id, "the loan is over: programs here cannot write any more");
        }
        if let Some(refusals) = self.refusals.get() {
            // A refusal from before this loan must not be read after it, as if it were new.
            refusals.latest();
        }
        let _ = Wait::poll(LOCK_POLL).block_until(|| self.try_close(borrowed));
        if !borrowed.is_lost()
            && let Err(error) = self.send(borrowed)
        {
            tracing::error!(db = %borrowed.db.name(), error = format!("{error:#}"), "the primary lacks some commits of this node");
        }
        (borrowed.db.history()).disown_loans_before(borrowed.epoch + 1);
        if *borrowed.sent.lock() != borrowed.db.log().end_pos() {
            // A new stream begins with where each side is. In this one, its next commits could pass
            // for some that are here.
            self.target.send_modify(|_| {});
        }
        let name = borrowed.db.name();
        let query = [("name", name.as_str()), ("id", &borrowed.id)];
        let given = self.ask(Method::DELETE, &borrowed.url, "/halt", &query, Bytes::new());
        if let Err(error) = self.runtime.block_on(given) {
            tracing::warn!(db = %name, error = format!("{error:#}"), "cannot return a borrowed database: the primary takes it back when the loan expires");
        }
        let mut all = self.borrowed.lock();
        if all.get(name).is_some_and(|b| Arc::ptr_eq(b, borrowed)) {
            all.remove(name);
            self.returned.notify();
        }
    }

    /// Gives a database back, if it is on loan. Blocks until programs here have ended their write
    /// transactions.
    pub(super) fn give_back(&self, db: &Db) {
        if let Some(borrowed) = self.of(db) {
            self.close(&borrowed);
        }
    }

    /// Sends commits that no program waits for, and ends the loan if the primary refuses them.
    fn send_logged(&self, borrowed: &Borrowed) {
        match self.send(borrowed) {
            Ok(()) => borrowed.changed.notify(),
            Err(error) if error.is::<Refused>() => {
                let error = format!("{error:#}");
                tracing::error!(error, "the primary refuses the commits of this node");
                borrowed.lose();
            }
            Err(_) => {}
        }
    }

    /// Sends the logged commits that the primary lacks, and then the pending one.
    fn send(&self, borrowed: &Borrowed) -> anyhow::Result<()> {
        let (db, mut sent) = (&borrowed.db, borrowed.sent.lock());
        let query = [("name", db.name().as_str()), ("lockID", &borrowed.id)];
        loop {
            let mut next = match db.history().to_forward_after(*sent) {
                Err(error @ (DbError::Corrupt { .. } | DbError::NotForwardable { .. })) => {
                    bail!(Refused(chain(&error)))
                }
                logged => logged?,
            };
            if next.is_empty() {
                match db.primary().forwarded_commit() {
                    Some(pending) if pending.0 != *sent => next.push(pending),
                    _ => return Ok(()),
                }
            }
            for (pos, ltx) in next {
                let is_large = ltx.len() as u64 > SLOWEST;
                let asked = self.ask(Method::POST, &borrowed.url, "/tx", &query, ltx);
                let response = self.runtime.block_on(async {
                    tokio::select! {
                        biased;
                        response = asked => response,
                        () = borrowed.lost.cancelled(), if is_large => bail!("the loan is over"),
                    }
                })?;
                *sent = pos;
                db.primary().lender_has(borrowed.epoch, pos);
                let taken = serde_json::from_slice::<Taken>(&response);
                let is_wanted = taken.is_ok_and(|taken| taken.is_wanted);
                borrowed.state.lock().committed(is_wanted, Instant::now());
            }
        }
    }

    /// Sends until the primary decides. `may_have_it` is set once it may have taken the commit.
    fn commit_until(&self, borrowed: &Borrowed, may_have_it: &mut bool) -> anyhow::Result<()> {
        let mut retry = Wait::poll(RETRY).within(FORWARD_PATIENCE);
        loop {
            ensure!(!borrowed.is_lost(), "the loan is over");
            let sent = self.send(borrowed);
            let is_refused = sent.as_ref().is_err_and(anyhow::Error::is::<Refused>);
            *may_have_it |= !is_refused;
            if sent.is_ok() || is_refused || retry.block().is_err() {
                return sent;
            }
        }
    }

    fn commit_pending(&self, db: &Db, pos: Pos) -> anyhow::Result<()> {
        let borrowed = self.of(db).context("the loan is over")?;
        let mut may_have_it = false;
        // The loan itself is harmless, and some programs take the write lock at each start.
        let done = match self.is_doomed(db) {
            true => Err(anyhow::anyhow!("the mount has the file {NO_FORWARDING}")),
            false => self.commit_until(&borrowed, &mut may_have_it),
        };
        done.and_then(|()| {
            // Keep this lock until the commit is logged. A fenced node has reported its positions,
            // and they must stay true.
            let seen = self.epochs.seen.read();
            ensure!(*seen == borrowed.epoch, "another node is the primary now");
            ensure!(
                db.primary().accept_forwarded(pos)?,
                "the database is elsewhere"
            );
            borrowed.changed.notify();
            Ok(())
        })
        .inspect_err(|_| {
            // It counts like a commit, so that the proxy does not repeat its read (INV-PROXY-7).
            (self.node.role.commit_count).fetch_add(may_have_it.into(), Ordering::AcqRel);
            borrowed.lose();
        })
    }
}

impl Loans for Borrower {
    fn lock_opened(&self, db: &Arc<Db>, thread: u32) {
        self.open_lock(db, thread);
    }

    fn lock_closed(&self, db: &Db) {
        self.locks.closed(db);
    }

    fn follows_writers(&self, db: &Db) -> bool {
        db.is_borrowed()
            || self.refusals.get().is_some_and(|it| it.has_waiters())
            || !self.lender.state.lock().is_here(db.name())
    }

    fn wanted(&self, db: &Arc<Db>, process: u32, thread: u32) {
        if let (Some(refusals), Some(this)) = (self.refusals.get(), self.this.upgrade()) {
            refusals.serve(&this, db, (process, thread));
        }
    }

    fn index_opened(&self, thread: u32) {
        if let Some(refusals) = self.refusals.get() {
            refusals.note_opener(thread, self.node.is_primary());
        }
    }

    fn blocking(&self) -> Vec<BlockingLoan> {
        self.lender.state.lock().blocking(Instant::now()).collect()
    }

    fn obtain_for_node(&self, db: &Arc<Db>) -> Option<Arc<()>> {
        if self.node.is_primary() {
            self.lender.wait_for(db);
        } else if let Err(error) = self.borrow(db, Purpose::Write) {
            let error = format!("{error:#}");
            tracing::debug!(db = %db.name(), error, "the primary does not lend the database");
        }
        Some(self.of(db)?.announced.clone())
    }

    fn is_barred(&self) -> bool {
        !self.node.is_primary() && self.roles.ports.admission().rights().is_outdated
    }

    fn adopt(&self, name: &DbName) -> Result<bool, String> {
        let url = self.target.borrow().clone().ok_or("no primary is known")?;
        let query = [("name", name.as_str())];
        let asked = self.ask(Method::POST, &url, "/adopt", &query, Bytes::new());
        match self.runtime.block_on(asked) {
            Ok(_) => Ok(true),
            Err(error) if error.is::<Refused>() => Ok(false),
            Err(error) => Err(format!("{error:#}")),
        }
    }

    fn lasts(&self, db: &Db) -> bool {
        self.of(db).is_some_and(|borrowed| !borrowed.is_lost())
    }

    fn commit(&self, db: &Arc<Db>, before: Pos) -> bool {
        let pos = db
            .primary()
            .forwarded_commit()
            .map_or(db.pos(), |(pos, _)| pos);
        let mut span = traces::WaitSpan::begin("forward commit", traces::Kind::Client);
        span.text("db.namespace", db.name());
        span.text("litefs.txid", pos.txid);
        let done = self.commit_pending(db, pos);
        if let Err(why) = &done {
            span.fail(why);
            // Whether it took place is for the primary's stream to say.
            db.primary().refuse_forwarded(before);
            tracing::error!(
                db = %db.name(), %pos, why = format!("{why:#}"),
                "the primary did not confirm this commit: the program gets an I/O error"
            );
        }
        done.is_ok()
    }
}

impl Forwarding for Borrower {
    fn is_lent(&self, name: &DbName) -> bool {
        self.lender.is_lent(name)
    }

    fn ask_back(&self, patience: Duration) -> bool {
        self.lender.ask_back(patience)
    }

    fn recall(&self) {
        self.lender.recall();
    }

    fn end_borrowing(&self, patience: Duration) {
        let all: Vec<Arc<Borrowed>> = self.borrowed.lock().values().cloned().collect();
        let deadline = Instant::now() + patience;
        for borrowed in all {
            borrowed.lose();
            let wait = Wait::poll(LOCK_POLL).by(deadline);
            let _ = wait.block_until(|| self.try_close(&borrowed));
        }
    }
}
