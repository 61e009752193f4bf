//! A node for tests: positions that are set by hand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use litefs_ltx::{Checksum, Pos, Txid};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::port::{
    ClusterPort, DatabasePort, GatePort, HealthPort, Identity, InFlight, LoanPause, Primary,
    RequestPort, Waiting, WriteAttempts,
};
use super::token::DbProgress;
use litefs_base::illness::Condition;
use litefs_base::{ChangeHub, Changes, DbName};
use litefs_net::memory_budget::MemoryBudget;

/// The memory of the clients.
pub(super) const ALLOWED_LEN: usize = 4 << 20;

pub(super) struct FakeNode {
    dbs: Mutex<BTreeMap<DbName, DbProgress>>,
    hub: ChangeHub,
    condition: Condition,
    budget: Arc<MemoryBudget>,
    primary: watch::Sender<Primary>,
    hides_last: AtomicBool,
    /// How often the proxy has looked at a database.
    pub(super) look_count: AtomicUsize,
    /// The next `is_seen` ends this node's role, and with it the last commit.
    pub(super) is_being_demoted: AtomicBool,
    /// Marks wait while this is `false`.
    pub(super) is_confirming: watch::Sender<bool>,
}

impl FakeNode {
    pub(super) fn new() -> Arc<FakeNode> {
        litefs_testkit::survive_broken_pipes();
        Arc::new(FakeNode {
            is_confirming: watch::Sender::new(true),
            dbs: Mutex::default(),
            hub: ChangeHub::new(),
            condition: Condition::default(),
            budget: Arc::new(MemoryBudget::new(ALLOWED_LEN, ALLOWED_LEN)),
            primary: watch::Sender::new(Primary::Unknown),
            hides_last: AtomicBool::new(false),
            look_count: AtomicUsize::new(0),
            is_being_demoted: AtomicBool::new(false),
        })
    }

    pub(super) fn progress_at(txid: u64, epoch: u64) -> DbProgress {
        DbProgress {
            pos: Pos {
                txid: Txid(txid),
                post_apply_checksum: Checksum::new(txid),
            },
            epoch,
            timestamp_ms: litefs_base::clock::wall_ms(),
        }
    }

    pub(super) fn put(&self, db: &str, txid: u64, epoch: u64) {
        let db: DbName = db.parse().unwrap();
        self.dbs
            .lock()
            .insert(db.clone(), FakeNode::progress_at(txid, epoch));
        self.hub.publish(&db);
    }

    pub(super) fn remove(&self, db: &str) {
        let db: DbName = db.parse().unwrap();
        self.dbs.lock().remove(&db);
        self.hub.publish(&db);
    }

    pub(super) fn age(&self, db: &str) {
        let db: DbName = db.parse().unwrap();
        self.dbs.lock().get_mut(&db).unwrap().timestamp_ms = 0;
        self.hub.publish(&db);
    }

    /// Programs do not see the last commit of any database.
    pub(super) fn hide_last(&self, hides: bool) {
        self.hides_last.store(hides, Ordering::Release);
    }

    pub(super) fn set_primary(&self, primary: Primary) {
        self.primary.send_replace(primary);
    }
}

impl ClusterPort for FakeNode {
    fn identity(&self) -> Identity {
        Identity {
            hostname: "fake".to_owned(),
            region: "sin".to_owned(),
            ..Identity::default()
        }
    }

    fn cluster_id(&self) -> Option<String> {
        Some("LFSC0".to_owned())
    }

    fn url_of(&self, _: u64) -> Option<String> {
        None
    }

    fn voter_urls(&self) -> Vec<String> {
        Vec::new()
    }

    fn primary(&self) -> Primary {
        self.primary.borrow().clone()
    }

    fn primary_hostname(&self) -> Option<String> {
        None
    }

    fn is_taking_over(&self) -> bool {
        false
    }

    fn primary_changed(&self) -> Waiting {
        let mut primary = self.primary.subscribe();
        Box::pin(async move {
            let _ = primary.changed().await;
        })
    }

    fn leased_epoch(&self) -> Option<u64> {
        (self.primary() == Primary::Here).then_some(1)
    }

    fn confirm_lease(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn confirm_epoch(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { None })
    }
}

impl RequestPort for FakeNode {
    fn budget(&self) -> Arc<MemoryBudget> {
        self.budget.clone()
    }

    fn begin_request(&self, _is_write: bool, _: &hyper::Method) -> Option<InFlight> {
        None
    }

    fn take_turn(&self, _method: &hyper::Method, _target: &str) -> BoxFuture<'_, LoanPause> {
        Box::pin(async { Box::new(()) as LoanPause })
    }

    fn count_entry(&self, _: &str, _: bool) -> Option<Arc<()>> {
        None
    }

    fn commit_count(&self) -> u64 {
        0
    }

    fn write_attempts(&self) -> WriteAttempts {
        WriteAttempts::default()
    }

    fn is_borrowing(&self) -> bool {
        false
    }
}

impl HealthPort for FakeNode {
    fn service(&self) -> crate::Service {
        crate::Service::All
    }

    fn deploy_age(&self) -> std::time::Duration {
        std::time::Duration::MAX
    }

    fn readiness(&self) -> crate::Readiness {
        crate::Readiness::Own
    }

    fn lag_ms(&self) -> Option<i64> {
        Some(0)
    }

    fn has_caught_up(&self) -> bool {
        true
    }

    fn awaits_vote(&self) -> bool {
        false
    }

    fn condition(&self) -> &Condition {
        &self.condition
    }
}

impl DatabasePort for FakeNode {
    fn databases(&self) -> Vec<DbName> {
        let dbs = self.dbs.lock();
        self.look_count.fetch_add(dbs.len(), Ordering::Relaxed);
        dbs.keys().cloned().collect()
    }

    fn in_use(&self) -> Vec<DbName> {
        match self.hides_last.load(Ordering::Acquire) {
            true => self.databases(),
            false => Vec::new(),
        }
    }

    fn progress(&self, db: &DbName) -> Option<DbProgress> {
        self.look_count.fetch_add(1, Ordering::Relaxed);
        self.dbs.lock().get(db).copied()
    }

    fn newest_visible(&self, db: &DbName) -> Option<DbProgress> {
        self.progress(db)
    }

    fn has_files(&self) -> bool {
        false
    }

    fn shows_files(&self, _txid: litefs_ltx::Txid) -> bool {
        true
    }

    fn may_come(&self, _: &DbName) -> bool {
        true
    }

    fn is_captured(&self, _: &DbName) -> bool {
        true
    }

    fn capture(&self, _: &DbName) {}

    fn is_seen(&self, db: &DbName) -> bool {
        if self.is_being_demoted.swap(false, Ordering::AcqRel) {
            let at = self.progress(db).unwrap();
            self.put(db.as_str(), at.pos.txid.0 - 1, at.epoch);
            self.set_primary(Primary::Unknown);
        }
        !self.hides_last.load(Ordering::Acquire)
    }

    fn changes(&self) -> Changes {
        self.hub.subscribe()
    }

    fn arrivals(&self) -> Changes {
        ChangeHub::new().subscribe()
    }
}

impl GatePort for FakeNode {
    fn is_gating(&self) -> bool {
        false
    }

    fn is_gated(&self, _db: &DbName) -> bool {
        false
    }

    fn mark(&self) -> Option<super::Marking> {
        let is_held = !*self.is_confirming.borrow();
        let mut is_confirming = is_held.then(|| self.is_confirming.subscribe())?;
        let confirming: super::Confirming =
            Box::pin(async move { is_confirming.wait_for(|it| *it).await.is_ok() });
        Some(Box::pin(std::future::ready(confirming)))
    }

    fn history(&self) -> u64 {
        0
    }

    fn uncaptured_at(&self) -> Option<std::time::Instant> {
        None
    }

    fn uncaptured(&self) -> Option<DbName> {
        None
    }

    fn is_program_outdated(&self) -> bool {
        false
    }

    fn snapshot_time(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }
}
