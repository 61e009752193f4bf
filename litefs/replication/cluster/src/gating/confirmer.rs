//! The primary's own part in confirming the commits of gated databases (`db::gating`).
//!
//! It switches the gates as the cluster's settings say, and syncs the logs. All commits that are
//! logged during one sync share the next. `quorum` counts the acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use litefs_consensus::{Cluster, Durability, View};

use crate::ports::Ports;
use crate::quorum::Quorum;
use litefs_base::complaint::is_news;
use litefs_base::{Changes, DbName, chain, parallel};
use litefs_db::{CommitWait, Db, DbError, NodeContext};
use litefs_protocol::epochs;
use litefs_store::Store;
use litefs_stream::parker::Parker;

/// When a database is tried again whose disk has failed, or whose gate is on its way off.
const RETRY: Duration = Duration::from_millis(250);
/// How long the thread sleeps without news.
const IDLE: Duration = Duration::from_secs(3600);

/// The facts whose change makes the confirmer look at all databases.
#[derive(Debug, Default)]
struct Circumstances {
    primary_epoch: Option<u64>,
    is_current: bool,
    durability: Durability,
    databases: BTreeMap<String, Durability>,
    voter_sets: Vec<BTreeSet<u64>>,
}

impl Circumstances {
    fn of(view: &View, primary_epoch: Option<u64>) -> Circumstances {
        Circumstances {
            primary_epoch,
            is_current: view.is_current,
            durability: view.state.durability,
            databases: view.state.databases.clone(),
            voter_sets: view.voter_sets.clone(),
        }
    }

    /// Compares without the copies that [`of`](Self::of) makes, because each commit comes here.
    fn are_those_of(&self, view: &View, primary_epoch: Option<u64>) -> bool {
        (self.primary_epoch, self.is_current) == (primary_epoch, view.is_current)
            && self.durability == view.state.durability
            && self.databases == view.state.databases
            && self.voter_sets == view.voter_sets
    }
}

/// The parts that the confirmer's thread uses.
pub(crate) struct Confirmer {
    pub(crate) cluster: Cluster,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) store: Arc<Store>,
    pub(crate) quorum: Arc<Quorum>,
}

/// Runs until the process ends. It has a thread of its own, so that a commit wakes no other first.
pub(crate) fn run(confirmer: &Confirmer) {
    let parker = Parker::of_this_thread();
    let (ports, node, store) = (&confirmer.ports, &confirmer.node, &confirmer.store);
    let (mut views, mut roles) = (confirmer.cluster.watch(), ports.primary.subscribe());
    let (mut known, mut changes) = (Circumstances::default(), None::<Changes>);
    let (mut due, mut failed) = (Vec::<DbName>::new(), Vec::<DbName>::new());
    let mut retry_at = Instant::now();
    loop {
        let (view, primary_epoch) = (views.borrow_and_update(), ports.primary_epoch());
        let are_new = !known.are_those_of(&view, primary_epoch);
        if are_new {
            known = Circumstances::of(&view, primary_epoch);
        }
        drop(view);
        let is_needed = primary_epoch.is_some() && (node.has_gated() || node.gates().is_any_on());
        // Other clusters pay nothing for a commit. Subscribe first, and list after.
        let looks_at_all = are_new || changes.is_none();
        changes = is_needed.then(|| changes.take().unwrap_or_else(|| node.hub.subscribe()));
        let dbs = match looks_at_all {
            _ if !is_needed => Vec::new(),
            true => store.all(),
            false => (due.iter().filter_map(|name| store.get(name.as_str()))).collect(),
        };
        due.clear();
        if !dbs.is_empty() {
            let round = AssertUnwindSafe(|| confirmer.sync_gated(dbs));
            failed.extend(catch_unwind(round).unwrap_or_default());
            failed.sort_unstable();
            failed.dedup();
        }
        let news = async {
            tokio::select! {
                Some(Some(names)) = OptionFuture::from(changes.as_mut().map(Changes::recv)) => {
                    due = names;
                }
                changed = views.changed() => return changed.is_ok(),
                // The role may have gone and come back.
                _ = roles.changed() => known = Circumstances::default(),
                () = node.gates().switched.notified() => known = Circumstances::default(),
            }
            true
        };
        let until = if failed.is_empty() {
            Instant::now() + IDLE
        } else {
            retry_at
        };
        if parker.wait(until, news) == Some(false) {
            return;
        }
        if !failed.is_empty() && Instant::now() >= retry_at {
            due.append(&mut failed);
            due.sort_unstable();
            due.dedup();
            retry_at = Instant::now() + RETRY;
        }
    }
}

impl Confirmer {
    /// Switches the gates of the primary as the cluster's settings say. Blocks.
    fn switch_gates(&self, dbs: &[Arc<Db>]) {
        let is_current = self.cluster.watch().borrow().is_current;
        for db in dbs.iter().filter(|_| self.node.is_primary()) {
            if self.quorum.is_gated(db.name()) {
                db.status().switch_gate_on();
            } else if is_current
                && db.gate().is_on()
                && !self.owes_confirmation(db)
                && let Err(error) = db.gate().switch_off()
            {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot note that the durability is no longer gated");
            }
        }
    }

    /// Returns whether a database has become `quorum` while some of its commits are not confirmed,
    /// or while its programs still commit without waiting.
    fn owes_confirmation(&self, db: &Db) -> bool {
        let is_captured = || {
            db.primary()
                .capture_visible(Instant::now())
                .unwrap_or(false)
        };
        self.quorum.hides(db.name())
            && (self.ports.is_unheld(db.name()) || !is_captured() || db.gate().is_ahead())
    }

    /// Has this node count for the commits of gated databases. Returns those to look at again.
    /// Blocks.
    fn sync_gated(&self, mut dbs: Vec<Arc<Db>>) -> Vec<DbName> {
        self.switch_gates(&dbs);
        dbs.retain(|db| db.gate().is_on());
        let is_synced = parallel::map(&dbs, |db| {
            let error = self.sync_one(db).err().map(|error| chain(&error));
            if let Some(error) = &error
                && is_news(format_args!("confirm {}", db.name()), error)
            {
                tracing::error!(db = %db.name(), error, "this node does not count for commits, will try again");
            }
            self.quorum.confirm_and_offer(db);
            // A gate that is on its way off needs another look.
            error.is_none() && self.quorum.is_gated(db.name())
        });
        let failed = dbs.iter().zip(is_synced).filter(|(_, is_ok)| !is_ok);
        failed.map(|(db, _)| db.name().clone()).collect()
    }

    fn sync_one(&self, db: &Db) -> Result<(), DbError> {
        let epoch = self.node.epoch();
        let end = db.log().end_pos();
        db.gate().keep_on()?;
        self.store.sync_files_log()?;
        let counted = self.quorum.synced_txid(epoch, db.name());
        db.sync_after(db.gate().confirmed().max(counted).unwrap_or_default())?;
        // Check the role after the sync. An earlier fence has reported a position without `end`.
        if epochs::may_commit(epoch, self.ports.primary_epoch()) {
            self.quorum.synced_here(epoch, db.name(), end);
        }
        Ok(())
    }
}
