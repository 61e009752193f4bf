//! Implements the node's side of the HTTP proxy.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use litefs_base::illness::Condition;
use litefs_base::{Changes, DbName, chain};
use litefs_cluster::election::Election;
use litefs_cluster::gating::early;
use litefs_cluster::ports::Ports;
use litefs_cluster::role::Roles;
use litefs_db::{Db, Published};
use litefs_deploy::PROBE_DB;
use litefs_deploy::Stage;
use litefs_doctor::calls::Place;
use litefs_net::memory_budget::MemoryBudget;
use litefs_proxy::token::DbProgress;
use litefs_proxy::{
    ClusterPort, DatabasePort, GatePort, HealthPort, Identity, InFlight, LoanPause, Primary,
    Readiness, RequestPort, Service, Waiting, WriteAttempts,
};
use litefs_write_forwarding::{Borrower, Refusals};

/// How often a request looks whether a majority has confirmed the lease.
const POLL: Duration = Duration::from_millis(2);

pub(super) struct Proxied {
    pub(super) ports: Arc<Ports>,
    pub(super) ledger: Arc<litefs_deploy::Ledger>,
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) region: String,
    pub(super) home: Option<Arc<litefs_cluster::home::Keeper>>,
    pub(super) files: Option<Arc<litefs_files::Files>>,
    pub(super) output: Output,
    pub(super) roles: Arc<Roles>,
    pub(super) borrower: Arc<Borrower>,
    pub(super) refusals: Arc<Refusals>,
    pub(super) election: Option<Arc<Election>>,
    /// The address of the node that this one follows.
    pub(super) target: watch::Receiver<Option<String>>,
}

/// The parts that hold the output of programs.
pub(super) struct Output {
    pub(super) marks: Arc<litefs_cluster::gating::marks::Marks>,
    pub(super) calls: Arc<crate::calls::Calls>,
}

impl Proxied {
    fn progress_of(&self, db: &Db, at: &Published) -> Option<DbProgress> {
        // A client may know of a primary's hidden commit. Its request waits until `is_seen`.
        let hidden = at.hidden.filter(|_| self.ports.node.is_primary());
        let pos = hidden.unwrap_or(at.pos);
        (pos.txid.0 > 0).then(|| DbProgress {
            pos,
            epoch: at.epoch_at(pos, db.log()),
            timestamp_ms: at.timestamp_ms,
        })
    }
}

impl ClusterPort for Proxied {
    fn identity(&self) -> Identity {
        Identity {
            id: self.ports.node.node_id,
            hostname: self.ports.node.hostname.clone(),
            region: self.region.clone(),
            forwards_writes: self.ports.node.role.forwards_writes,
            pages_file: self.ports.data_dir.pages(),
            hosts_file: self.ports.data_dir.hosts(),
        }
    }

    fn cluster_id(&self) -> Option<String> {
        self.ports.cluster_id()
    }

    fn url_of(&self, id: u64) -> Option<String> {
        let view = self.election.as_ref()?.cluster.view();
        Some(view.member(id)?.url.clone())
    }

    fn voter_urls(&self) -> Vec<String> {
        self.election.iter().flat_map(|e| e.voter_urls()).collect()
    }

    fn primary(&self) -> Primary {
        // The role first: the service depends on it.
        let state = self.ports.node.role.now();
        let takes_writes = state.takes_writes() && !self.roles.programs.holds_requests();
        // A transaction that has read gets SQLITE_BUSY until its database is open, whatever its
        // busy timeout.
        let is_opening = matches!(state.role(), litefs_protocol::role::Role::Opening(_));
        match self.service() {
            Service::All if is_opening => return Primary::Unknown,
            Service::All if takes_writes => return Primary::Here,
            Service::Reads | Service::Waits => return Primary::Unknown,
            _ => {}
        }
        if !self.ports.node.is_primary()
            && let Some(url) = self.ports.condition().primary_url()
        {
            return Primary::At(url);
        }
        // During a handoff, the last known address of a primary may be this node's own.
        // A node that takes over still follows the former primary, which would refuse the request.
        let target = self.target.borrow().clone();
        match target {
            Some(url) if !self.ports.node.is_primary() && !self.is_taking_over() => {
                Primary::At(url)
            }
            _ => Primary::Unknown,
        }
    }

    fn primary_hostname(&self) -> Option<String> {
        self.ports.lag.primary_hostname()
    }

    fn is_taking_over(&self) -> bool {
        let is_elected = |election: &Arc<Election>| {
            // Fenced nodes send their requests to a candidate already.
            let views = election.cluster.watch();
            let view = views.borrow();
            let leader = view.leader.as_ref();
            view.is_candidate || leader.is_some_and(|(id, _)| *id == view.node_id)
        };
        match self.ports.node.is_primary() {
            // Its release is about to be current.
            true => {
                self.service() == Service::Forwards && self.ledger.own().stage == Stage::Deploying
            }
            false => self.election.as_ref().is_some_and(is_elected),
        }
    }

    fn primary_changed(&self) -> Waiting {
        let (mut role, mut target) = (self.ports.primary.subscribe(), self.target.clone());
        target.mark_unchanged();
        let (mut releases, mut programs) = (
            self.ports.admission().changes(),
            self.roles.programs.news.subscribe(),
        );
        Box::pin(async move {
            let target_changed = async {
                if target.changed().await.is_err() {
                    // A node that stops changes no more.
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                _ = role.changed() => {}
                Ok(()) = releases.changed() => {}
                Ok(()) = programs.changed() => {}
                () = target_changed => {}
            }
        })
    }

    fn leased_epoch(&self) -> Option<u64> {
        // A replica takes no lock for this.
        self.ports.primary_epoch()?;
        self.roles.writing_epoch()
    }

    fn confirm_lease(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(election) = &self.election else {
                return true;
            };
            while let Some(lease) = election.cluster.checked_lease() {
                if lease.is_confirmed {
                    return true;
                }
                #[expect(clippy::disallowed_methods, reason = "polls the lease")]
                tokio::time::sleep(POLL).await;
            }
            false
        })
    }

    fn confirm_epoch(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { self.election.as_ref()?.cluster.confirm().await.ok() })
    }
}

impl RequestPort for Proxied {
    fn budget(&self) -> Arc<MemoryBudget> {
        self.budget.clone()
    }

    fn begin_request(&self, is_write: bool, method: &hyper::Method) -> Option<InFlight> {
        let write = self
            .roles
            .programs
            .begin_request(is_write, !method.is_safe());
        write.or_else(|| match self.ledger.begin_read() {
            read if self.ports.node.is_primary() => Some(self.roles.programs.begin_page(read)),
            read => read,
        })
    }

    fn take_turn(&self, method: &hyper::Method, target: &str) -> BoxFuture<'_, LoanPause> {
        let prepared = self.borrower.prepare(method, target);
        Box::pin(async move { Box::new(prepared.await) as LoanPause })
    }

    fn count_entry(&self, region: &str, is_write: bool) -> Option<Arc<()>> {
        self.home.as_ref()?.count(region, is_write)
    }

    fn commit_count(&self) -> u64 {
        // `litefs dev` writes its probe all the time.
        let probe = PROBE_DB.get().and_then(|name| self.ports.store.get(name));
        let of_probe = probe.map_or(0, |db| db.activity().commit_count.load(Ordering::Acquire));
        // A page that locks a replicated file needs the primary as much as one that writes.
        let lock_count = self.ports.node.mount.lock_count.load(Ordering::Acquire);
        lock_count
            + (self.ports.node.role.commit_count.load(Ordering::Acquire)).saturating_sub(of_probe)
    }

    fn write_attempts(&self) -> WriteAttempts {
        self.refusals.latest()
    }

    fn is_borrowing(&self) -> bool {
        let is_programs = |name: &String| {
            !litefs_deploy::is_probe(name) && name.parse().is_ok_and(|db: DbName| !db.is_files())
        };
        self.borrower.names().iter().any(is_programs)
    }
}

impl HealthPort for Proxied {
    fn service(&self) -> Service {
        self.ledger.service()
    }

    fn cache_generation(&self) -> Option<u64> {
        self.ledger.cache_generation()
    }

    fn deploy_age(&self) -> Duration {
        self.ledger.age()
    }

    fn readiness(&self) -> Readiness {
        let own = self.ledger.own();
        match (own.fault, own.stage) {
            _ if self.ports.admission().release().is_none() => Readiness::Own,
            (Some(why), _) => Readiness::Not(why.to_owned()),
            (None, Stage::Current | Stage::StandingIn) => Readiness::Own,
            (None, _) => Readiness::Excused,
        }
    }

    fn lag_ms(&self) -> Option<i64> {
        self.ports.lag.known_ms(self.ports.node.is_primary())
    }

    fn has_caught_up(&self) -> bool {
        self.ports.node.is_primary() && !self.ports.node.is_founding() || *self.ports.ready.borrow()
    }

    fn awaits_vote(&self) -> bool {
        self.election.as_ref().is_some_and(|e| e.awaits_vote())
    }

    fn unfinished_start(&self) -> Option<&'static str> {
        self.election.as_ref()?.unfinished_start()
    }

    fn condition(&self) -> &Condition {
        self.ports.condition()
    }
}

impl DatabasePort for Proxied {
    fn databases(&self) -> Vec<DbName> {
        let all = self.ports.store.all();
        all.iter().map(|db| db.name().clone()).collect()
    }

    fn in_use(&self) -> Vec<DbName> {
        let dbs = self.roles.watcher.in_use(&self.ports.store);
        dbs.iter().map(|db| db.name().clone()).collect()
    }

    fn progress(&self, name: &DbName) -> Option<DbProgress> {
        let Some(db) = self.ports.store.get(name.as_str()) else {
            // A client may have seen it.
            let ended = self.ports.store.ended(name)?;
            return Some(DbProgress {
                pos: ended.pos,
                epoch: ended.epoch,
                timestamp_ms: ended.when_ms,
            });
        };
        self.progress_of(&db, &db.published())
    }

    fn newest_visible(&self, name: &DbName) -> Option<DbProgress> {
        let Some(db) = self.ports.store.get(name.as_str()) else {
            return self.progress(name);
        };
        let at = db.published();
        // The standing of a primary includes its last commit in any case.
        match at.arriving.filter(|_| !self.ports.node.is_primary()) {
            Some(pos) => Some(DbProgress {
                pos,
                epoch: at.epoch_at(pos, db.log()),
                timestamp_ms: litefs_base::clock::wall_ms(),
            }),
            None => self.progress_of(&db, &at),
        }
    }

    fn has_files(&self) -> bool {
        self.ports.node.hooks.files.get().is_some()
    }

    fn shows_files(&self, txid: litefs_ltx::Txid) -> bool {
        self.files.as_ref().is_none_or(|files| files.shows(txid))
    }

    fn may_come(&self, db: &DbName) -> bool {
        let is_companion = ["-wal", "-shm", "-journal", "-pos"]
            .iter()
            .any(|suffix| db.as_str().ends_with(suffix));
        !is_companion && (self.ports.node.is_primary() || self.ports.follows(db))
    }

    fn is_captured(&self, name: &DbName) -> bool {
        let db = self.ports.store.get(name.as_str());
        db.is_none_or(|db| !db.is_writable() || db.primary().has_no_news())
    }

    fn capture(&self, name: &DbName) {
        let Some(db) = self.ports.store.get(name.as_str()) else {
            return;
        };
        if let Err(error) = db
            .primary()
            .capture_returned_commits()
            .and_then(|()| db.primary().capture_now())
        {
            // The watcher tries again.
            tracing::warn!(db = %name, error = chain(&error), "cannot capture");
        }
    }

    fn is_seen(&self, name: &DbName) -> bool {
        let Some(db) = self.ports.store.get(name.as_str()) else {
            return true;
        };
        db.is_last_seen()
    }

    fn changes(&self) -> Changes {
        self.ports.node.hub.subscribe()
    }

    fn arrivals(&self) -> Changes {
        self.ports.node.hooks.in_use.arrivals.subscribe()
    }
}

impl GatePort for Proxied {
    fn is_gating(&self) -> bool {
        self.ports.node.gates().is_any_on()
    }

    fn is_gated(&self, name: &DbName) -> bool {
        self.is_gating()
            && (self.ports.store.get(name.as_str())).is_some_and(|db| db.gate().is_on())
    }

    fn mark(&self) -> Option<litefs_proxy::Marking> {
        self.output.marks.take()
    }

    fn mark_for_voter(&self) -> Option<litefs_rpc::early::Taking> {
        early::take_mark(&self.ports, &self.output.marks)
    }

    fn holder(&self) -> Option<litefs_rpc::early::Holder> {
        early::holder(&self.ports)
    }

    fn late_closes(&self, since: std::time::Instant) -> Option<Waiting> {
        Some(litefs_files::late_closes(self.files.as_ref()?, since)?.boxed())
    }

    fn history(&self) -> u64 {
        self.ports.node.gates().history()
    }

    fn uncaptured_at(&self) -> Option<std::time::Instant> {
        *self.ports.node.role.uncaptured_at.lock()
    }

    fn uncaptured(&self) -> Option<DbName> {
        self.uncaptured_at()?;
        let mut all = self.ports.store.uncaptured().into_iter();
        Some(all.find(|db| db.gate().is_on())?.name().clone())
    }

    fn is_bound_to_lose(&self) -> bool {
        let is_damaged = |db: &Db| db.status().has_bad_frame() && db.gate().is_on();
        !self.ports.store.matching(is_damaged).is_empty()
    }

    fn is_withholding(&self) -> bool {
        self.ports.admission().stream_ends().is_some()
    }

    fn note_call(&self, program: &str, waited: Duration) {
        self.output.calls.tally.add(program, Place::Call, waited);
    }

    fn is_program_outdated(&self) -> bool {
        self.ports.node.gates().are_programs_outdated()
    }

    fn snapshot_time(&self) -> Duration {
        // Without a lease there is no majority to wait for.
        (self.leased_epoch()).map_or(Duration::ZERO, |_| self.output.marks.snapshot_time())
    }
}
