//! Acts on the result of each election: the node takes over, steps down, or follows.
//!
//! ```text
//! elected ─▶ fence a quorum, collect positions ─▶ fetch newer data ─▶ grant writes ─▶ announce
//! lease over, or a higher epoch seen ─▶ revoke writes from all programs
//! another node leads ─▶ follow it
//! ```
//!
//! Invariants:
//! - INV-ELECT-1: a primary grants writes only after a quorum of voters refuses all older epochs,
//!   and after it has the most advanced copies among them (`takeover`).
//! - INV-ELECT-2: a dedicated thread ends the primary's role when its lease ends. That thread waits
//!   only for the clock and the locks.
//! - INV-ELECT-3: a node votes only after it has caught up with the primary on disk (`members`).

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use consensus::{Cluster, Lease, Member, NodeId, View};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ltx::{Checksum, Pos};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::decide::takeover::{Arrival, Report, Round, Standing, Wanted, arrived};
use super::decide::witness::{Floor, TooFarBehind, may_change_voters};
use super::decide::{doubts, epochs, members};
use super::fetch::Borrowing;
use super::peers::Peers;
use super::ports::Ports;
use super::quorum::Quorum;
use super::quorum_metrics::Measured;
use super::roles::Roles;
use super::witness;
use crate::api::cluster::{
    FenceReply, FenceRequest, Peer, Standing as StandingText, parse_id, show_id,
};
use crate::api::{HttpDial, MetricKind, MetricsText};
use crate::base::DbName;
use crate::base::mutants::{self, Mutant};
use crate::db::{CommitGate, Db, DbError, Ended};
use crate::replication::Sink;
use crate::replication::receive::{ReceiveConfig, Receiver};
use crate::replication::replicas::Replicas;

/// How long a node may take to answer the winner: it may have to take the right to write from its programs first.
pub(super) const FENCE_PATIENCE: Duration = Duration::from_secs(2);
/// How long, after a quorum, the winner waits for the other voters: they may have what nobody else has.
const STRAGGLERS: Duration = Duration::from_millis(150);
/// How long a winner tries to open writes before it lets another try.
const TAKEOVER_PATIENCE: Duration = Duration::from_secs(5);
/// How long until what failed is tried again.
const RETRY: Duration = Duration::from_millis(50);
/// How often the loop looks whether there is something to do that nobody told it.
const LOOK: Duration = Duration::from_millis(100);
/// How long voters to be may take to have what is committed.
const LEVEL: Duration = Duration::from_secs(2);
pub(super) const POLL: Duration = Duration::from_millis(1);

/// This node's part in elections.
pub(crate) struct Election {
    pub(crate) cluster: Cluster,
    pub(crate) me: Member,
    /// This node votes, and stores no databases.
    pub(crate) is_witness: bool,
    pub(crate) roles: Arc<Roles>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) peers: Peers,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) waits: Arc<Measured>,
    /// Whom the receiver follows.
    pub(crate) target: watch::Sender<Option<String>>,
    /// Epoch of which this node has given the role away, or is about to.
    pub(crate) given_up: AtomicU64,
    /// Databases whose programs have not ended their transactions.
    pub(crate) unfenced: AtomicBool,
    /// Raft says nothing to this node any more: it was removed, and follows without a vote.
    pub(crate) outsider: AtomicBool,
    /// The setup commands of `exec` need the role, and have not ended yet (`promotion`).
    pub(crate) is_in_setup: AtomicBool,
    pub(crate) handing_over: tokio::sync::Mutex<()>,
    pub(crate) changing_voters: tokio::sync::Mutex<()>,
    pub(crate) last_failure: Mutex<Option<String>>,
    /// Since when it tries to open writes, and in which tenure.
    pub(crate) trying: Mutex<Option<(u64, Instant)>>,
    /// Databases with a commit in doubt, and where that leaves them.
    pub(crate) doubtful: Mutex<Vec<(Arc<Db>, Pos)>>,
}

impl Election {
    pub(crate) fn node_id(&self) -> NodeId {
        self.ports.node.node_id
    }

    pub(super) fn is_primary_in(&self, epoch: u64) -> bool {
        let node = &self.ports.node;
        node.is_primary() && node.role.epoch.load(Ordering::Acquire) == epoch
    }

    /// Returns the lease under which this node may take writes.
    pub(crate) fn lease(&self) -> Option<Lease> {
        let lease = self.cluster.lease()?;
        let seen = *self.ports.seen_epoch.read();
        let given_up = self.given_up.load(Ordering::Acquire);
        epochs::tenure(Some(lease.epoch), given_up, seen).map(|_| lease)
    }

    /// Returns the epoch in which this node may take writes, for who knows the highest epoch seen: a thread that holds that
    /// lock would wait for itself, behind one that waits to raise it.
    fn tenure(&self, seen: u64) -> Option<u64> {
        let lease = self.cluster.lease().map(|lease| lease.epoch);
        epochs::tenure(lease, self.given_up.load(Ordering::Acquire), seen)
    }

    /// The same, once writes are open.
    pub(crate) fn open_tenure(&self, seen: u64) -> Option<u64> {
        self.tenure(seen).filter(|epoch| self.is_primary_in(*epoch))
    }

    /// Adds what is to be watched of elections and commits that wait. Blocks for a moment.
    pub(crate) fn metrics(&self, text: &mut MetricsText) {
        let left = self.lease().map_or(0.0, |lease| {
            let left = lease.until.saturating_duration_since(Instant::now());
            left.as_secs_f64()
        });
        text.single(
            "litefs_lease_remaining_seconds",
            MetricKind::Gauge,
            "Time left of this node's lease as the primary; 0 without a lease.",
            left,
        );
        let doubtful = self.ports.store.all();
        let doubtful = doubtful.iter().filter(|db| db.is_in_doubt()).count();
        let kept = self.doubtful.lock().len();
        text.single(
            "litefs_commits_in_doubt",
            MetricKind::Gauge,
            "Databases that are read-only until it is known whether a quorum has their last commit.",
            f64::from(u32::try_from(doubtful.max(kept)).unwrap_or(u32::MAX)),
        );
        self.waits.metrics(text);
    }

    /// Runs until the process ends.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut views = self.cluster.watch();
        loop {
            let view = self.peers.with_addresses(views.borrow_and_update().clone());
            match self.lease() {
                Some(_) if self.is_witness => witness::pass_lead_on(&self).await,
                Some(lease) if !self.is_primary_in(lease.epoch) => {
                    self.target.send_replace(None);
                    self.take_over(lease.epoch, &view).await;
                }
                Some(_) => {}
                None => self.follow(&view),
            }
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    /// Tells the primary of each tenure that this node has accepted it. Runs until the process ends.
    pub(crate) async fn tell_accepted(self: Arc<Self>) {
        let mut accepted = self.ports.acceptance.subscribe();
        while accepted.changed().await.is_ok() {
            loop {
                let epoch = *accepted.borrow_and_update();
                let view = self.peers.with_addresses(self.cluster.view());
                if view.epoch > epoch || epoch == 0 {
                    break;
                }
                if let Some((_, leader)) = view.leader
                    && self
                        .peers
                        .accepted(&leader.url, &self.request(epoch))
                        .await
                        .is_ok()
                {
                    break;
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Sees to commits that did not get their quorum in time. Blocks.
    fn settle_doubts(&self) {
        let node = &self.ports.node;
        // Before the look: what comes after it is looked at next.
        node.role.has_doubts.store(false, Ordering::Release);
        let mut locked = Vec::new();
        for db in self.ports.store.all() {
            if !db.is_writable() || !db.is_in_doubt() {
                continue;
            }
            match db.revoke_writes(Duration::from_millis(100)) {
                Ok(()) => {}
                Err(DbError::Locked { .. }) => {
                    node.role.has_doubts.store(true, Ordering::Release);
                    locked.push(db);
                    continue;
                }
                Err(error) => {
                    tracing::error!(db = %db.name(), error = crate::base::chain(&error), "cannot record a commit in doubt, will try again");
                    node.role.has_doubts.store(true, Ordering::Release);
                    continue;
                }
            }
            // With what was captured while it was taken from its writers.
            let pos = db.logged_pos();
            tracing::warn!(db = %db.name(), %pos, "a commit is in doubt; the database is read-only until a quorum has it");
            doubts::note(&mut self.doubtful.lock(), db, pos, Arc::ptr_eq);
        }
        self.roles.holders.look(&locked, &self.roles.data_dir);
        for db in self.ports.store.all() {
            // INV-ROLE-6: this tenure began with it.
            let hidden = db.unconfirmed_pos().filter(|_| !db.is_writable());
            if let Some(pos) = hidden.filter(|_| !self.roles.is_lent(&db)) {
                doubts::note(&mut self.doubtful.lock(), db, pos, Arc::ptr_eq);
            }
        }
        let epoch = self.ports.node.role.epoch.load(Ordering::Acquire);
        let mut doubtful = self.doubtful.lock();
        // Another epoch has decided about the others.
        doubtful.retain(|(db, pos)| self.is_primary_in(epoch) && db.logged_pos() == *pos);
        let confirmed: Vec<_> = doubtful
            .extract_if(.., |(db, pos)| {
                self.lease().is_some() && self.quorum.has(db, *pos)
            })
            .collect();
        let dbs: Vec<_> = confirmed.iter().map(|(db, _)| db.clone()).collect();
        let tenure = || self.lease().map(|lease| lease.epoch);
        let reopened = self.roles.reopen_each_unless_draining(epoch, tenure, &dbs);
        for ((db, pos), reopened) in confirmed.into_iter().zip(reopened) {
            match reopened {
                Ok(false) => doubtful.push((db, pos)),
                Ok(true) => {
                    tracing::warn!(db = %db.name(), %pos, "the commit that was in doubt took place");
                }
                Err(error) => self.roles.leave_closed(&db, &error),
            }
        }
        let is_settled = doubtful.is_empty();
        drop(doubtful);
        match is_settled {
            true => self.roles.settled(epoch),
            false => node.role.has_doubts.store(true, Ordering::Release),
        }
    }

    /// Whether what Raft last said here is of no use any more.
    pub(crate) fn is_outsider(&self) -> bool {
        self.outsider.load(Ordering::Acquire)
    }

    fn follow(&self, view: &View) {
        if self.is_outsider() {
            return; // `members` knows whom to follow
        }
        let Some((id, leader)) = &view.leader else {
            return; // whom we follow may be cut off from a quorum, and still be heard here
        };
        if *id != self.node_id() && !self.ports.node.is_primary() {
            self.follow_url(&leader.url);
        }
    }

    pub(crate) fn follow_url(&self, url: &str) {
        if self.roles.is_changing() {
            return;
        }
        self.target.send_if_modified(|target| {
            let is_other = target.as_deref() != Some(url);
            if is_other {
                *target = Some(url.to_owned());
            }
            is_other
        });
    }

    /// Follows a node from the beginning, even if it is followed already: it has just become able to serve.
    pub(crate) fn follow_now(&self, url: &str) {
        if !self.ports.node.is_primary()
            && !self.roles.is_changing()
            && !self.ports.is_connected.load(Ordering::Acquire)
        {
            self.target.send_replace(Some(url.to_owned()));
        }
    }

    async fn take_over(self: &Arc<Self>, epoch: u64, view: &View) {
        let began = Instant::now();
        match self.try_take_over(epoch, view).await {
            Ok(true) => {
                *self.last_failure.lock() = None;
                tracing::info!(
                    epoch,
                    elapsed_ms = began.elapsed().as_millis(),
                    "writes are open"
                );
                self.ports.warn_of_unheld();
                self.announce(epoch, view);
            }
            Ok(false) => {}
            // No other node that answers could do better, so this one keeps the lead.
            Err(error) if error.is::<TooFarBehind>() => {
                self.say_once(epoch, error.to_string());
                tokio::time::sleep(10 * RETRY).await;
            }
            Err(error) => {
                self.say_once(epoch, format!("{error:#}"));
                let since = {
                    let mut trying = self.trying.lock();
                    match *trying {
                        Some((of, since)) if of == epoch => since,
                        _ => trying.insert((epoch, began)).1,
                    }
                };
                if since.elapsed() > TAKEOVER_PATIENCE && view.voters.len() > 1 {
                    tracing::error!(epoch, "stepping down, so that another node can take over");
                    if let Err(error) = self.give_up(epoch, self.cluster.step_down()).await {
                        tracing::warn!(
                            error = crate::base::chain(&error),
                            "cannot give the role up"
                        );
                    }
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Gives the lead away, and the role with it unless that does not even begin.
    pub(super) async fn give_up(
        &self,
        epoch: u64,
        transfer: impl Future<Output = Result<(), consensus::Error>>,
    ) -> Result<(), consensus::Error> {
        let before = self.given_up.fetch_max(epoch, Ordering::AcqRel);
        let result = transfer.await;
        let is_begun = matches!(
            result,
            Ok(()) | Err(consensus::Error::TransferFailed { .. })
        );
        if !is_begun {
            // Raft leads on, and nobody else would act.
            self.given_up.store(before, Ordering::Release);
        }
        result
    }

    fn say_once(&self, epoch: u64, error: String) {
        let mut last = self.last_failure.lock();
        if last.as_ref() != Some(&error) {
            tracing::warn!(epoch, error, "elected, but writes cannot be opened yet");
            *last = Some(error);
        }
    }

    async fn try_take_over(self: &Arc<Self>, epoch: u64, view: &View) -> anyhow::Result<bool> {
        let this = self.clone();
        let own = tokio::task::spawn_blocking(move || this.fence_here(epoch));
        let wanted = self.fence_quorum(epoch, view, own).await?.plan();
        let this = self.clone();
        let wanted =
            tokio::task::spawn_blocking(move || this.note_removed(epoch, wanted)).await??;
        for w in &wanted {
            let db = self.ports.store.get(w.db.as_str());
            anyhow::ensure!(
                db.is_none_or(|db| !db.is_writable()),
                "{}: another node is ahead, and a program here is still in a write transaction of \
                 an earlier epoch",
                w.db
            );
        }
        if !wanted.is_empty() {
            self.fetch(epoch, view, wanted).await?;
        }
        if self.lease().is_none_or(|lease| lease.epoch != epoch) {
            return Ok(false);
        }
        let this = self.clone();
        tokio::task::spawn_blocking(move || this.roles.promote(epoch, |seen| this.tenure(seen)))
            .await?
    }

    /// Takes note of databases that were removed before this node could hear of them: there is
    /// nothing to fetch. Their names go on after the positions that they had.
    fn note_removed(&self, epoch: u64, wanted: Vec<Wanted>) -> anyhow::Result<Vec<Wanted>> {
        let is_removed = |w: &Wanted| {
            let is_new_here = self.ports.logged_pos(&w.db) == Pos::ZERO;
            is_new_here && w.pos.post_apply_checksum == Checksum::EMPTY
        };
        let (removed, wanted): (Vec<Wanted>, Vec<Wanted>) =
            wanted.into_iter().partition(is_removed);
        let when_ms = crate::base::clock::wall_ms();
        let removed: Vec<(DbName, Ended)> = removed
            .into_iter()
            .map(|w| {
                (
                    w.db,
                    Ended {
                        pos: w.pos,
                        epoch,
                        when_ms,
                    },
                )
            })
            .collect();
        self.ports.store.note_ended(&removed)?;
        Ok(wanted)
    }

    /// Ends older tenures here, and says what this node has. Blocks.
    ///
    /// Asked again in the same tenure, it says what is on disk: who changes the voters goes by that.
    pub(crate) fn fence_here(&self, epoch: u64) -> anyhow::Result<Report> {
        let seen = self.ports.newest_epoch();
        for db in self.ports.store.all() {
            if let Err(error) = db.finish_logged(seen) {
                tracing::warn!(db = %db.name(), error = crate::base::chain(&error), "the files are behind the log");
            }
        }
        if *self.ports.seen_epoch.read() == epoch {
            let report = self.report();
            crate::base::parallel::try_each(&self.ports.store.all(), |db| db.sync_log())?;
            if !self.ports.node.is_primary() || self.is_primary_in(epoch) {
                return Ok(report);
            }
        }
        self.ports.observe_epoch(epoch)?;
        let node = &self.ports.node;
        let turn = self.roles.turn();
        if node.is_primary() && node.role.epoch.load(Ordering::Acquire) < epoch {
            let left = self.roles.demote(turn, FENCE_PATIENCE / 2);
            self.unfenced.store(!left.is_empty(), Ordering::Release);
        }
        if let Some(loans) = self.roles.loans.get() {
            loans.end_borrowing(FENCE_PATIENCE / 2);
        }
        Ok(self.report())
    }

    fn report(&self) -> Report {
        let mut is_damaged = self.ports.store.has_broken();
        let accepted = self.ports.accepted_epoch.load(Ordering::Acquire);
        let databases = self.ports.store.all().into_iter().filter_map(|db| {
            let pos = db.sound_pos();
            is_damaged |= pos.is_none();
            let epoch = db
                .log()
                .end()
                .map_or(0, |end| match pos == Some(end.pos()) {
                    true => end.epoch,
                    // The log is of a copy that the files do not have.
                    false => end.epoch.min(accepted),
                });
            let standing = Standing { pos: pos?, epoch };
            (standing.pos.txid.0 > 0).then(|| (db.name().clone(), standing))
        });
        let mut databases: BTreeMap<DbName, Standing> = databases.collect();
        for (name, ended) in self.ports.store.all_ended() {
            let (pos, epoch) = (ended.pos, ended.epoch);
            databases.entry(name).or_insert(Standing { pos, epoch });
        }
        Report {
            node: self.node_id(),
            accepted_epoch: accepted,
            databases,
            is_damaged,
        }
    }

    /// Changes who votes, to `goal` (ids and addresses): once a majority of those has what was committed so far, while later
    /// commits wait for them too (INV-QUORUM-4).
    ///
    /// # Errors
    /// Says who is not level; or those of the change.
    pub(crate) async fn change_voters(
        &self,
        goal: BTreeMap<NodeId, String>,
        change: impl Future<Output = Result<(), consensus::Error>>,
    ) -> anyhow::Result<()> {
        let _one = self.changing_voters.lock().await;
        let ids: BTreeSet<NodeId> = goal.keys().copied().collect();
        let epoch = self.ports.node.role.epoch.load(Ordering::Acquire);
        self.quorum.expect_voters(Some(ids.clone()));
        let changed = async {
            self.until_level(epoch, &goal).await?;
            change.await.context("change the voters")
        };
        let changed = changed.await;
        // What commits go by may hear of it a little later.
        let mut views = self.cluster.watch();
        let known = views.wait_for(|view| view.voter_sets == [ids.clone()]);
        let _ = tokio::time::timeout(LEVEL, known).await;
        self.quorum.expect_voters(None);
        changed
    }

    /// Waits until a majority of these nodes has on disk what this node has now.
    async fn until_level(&self, epoch: u64, goal: &BTreeMap<NodeId, String>) -> anyhow::Result<()> {
        let floor: BTreeMap<DbName, Pos> = self.ports.positions().into_iter().collect();
        let request = self.request(epoch);
        let deadline = Instant::now() + LEVEL;
        loop {
            anyhow::ensure!(self.is_primary_in(epoch), "the epoch ended");
            // This node counts: what was committed is on its disk.
            let others = goal.iter().filter(|(id, _)| **id != self.node_id());
            let asked = others.map(|(id, url)| async {
                let reply = self.peers.fence(url, &request, FENCE_PATIENCE).await?;
                let report = read_reply(*id, &reply)?;
                let is_witness = reply.witnessed.is_some();
                anyhow::Ok((members::is_level(&report, epoch, &floor), is_witness))
            });
            let answers = futures_util::future::join_all(asked).await;
            let level = answers
                .iter()
                .filter(|a| matches!(a, Ok((true, false))))
                .count();
            let witnesses = answers.iter().filter(|a| matches!(a, Ok((_, true))));
            let here = usize::from(goal.contains_key(&self.node_id()));
            if may_change_voters(level + here, witnesses.count(), goal.len()) {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "the voters stay unchanged: only {level} of the other future voters have all \
                 commits on disk"
            );
            tokio::time::sleep(LOOK).await;
        }
    }

    fn request(&self, epoch: u64) -> FenceRequest {
        FenceRequest {
            cluster_id: Sink::cluster_id(&*self.ports).unwrap_or_default(),
            epoch,
            node: show_id(self.node_id()),
        }
    }

    /// Has a quorum of voters take nothing older any more, and hears what they have.
    async fn fence_quorum(
        &self,
        epoch: u64,
        view: &View,
        mut own: JoinHandle<anyhow::Result<Report>>,
    ) -> anyhow::Result<Round> {
        let request = self.request(epoch);
        if mutants::is_on(Mutant::FenceSkipped) {
            return Ok(Round::new(own.await??));
        }
        let others = view.voters.iter().filter(|(id, _)| **id != self.node_id());
        let mut asked: FuturesUnordered<_> = others
            .map(|(id, member)| {
                let (request, peers) = (&request, &self.peers);
                async move {
                    let reply = peers.fence(&member.url, request, FENCE_PATIENCE).await;
                    reply.and_then(|r| Ok((read_reply(*id, &r)?, witness::floor_in(&r)?)))
                }
            })
            .collect();
        // Each node writes the epoch down before it answers, this one at the same time.
        let mut early = VecDeque::new();
        let own = loop {
            tokio::select! {
                own = &mut own => break own??,
                Some(reply) = asked.next() => early.push_back(reply),
            }
        };
        let mut round = Round::new(own);
        let mut failures = Vec::new();
        let mut floors = Vec::new();
        let check = |round: &Round, floors: &[Floor]| {
            floors.iter().try_for_each(|f| f.check(&round.reports()))
        };
        let mut stragglers_until = None;
        loop {
            if stragglers_until.is_none() && view.is_quorum(round.granted()) {
                let patience = match round.is_damaged() || check(&round, &floors).is_err() {
                    true => FENCE_PATIENCE,
                    false => STRAGGLERS,
                };
                stragglers_until = Some(tokio::time::Instant::now() + patience);
            }
            let wait = async {
                match stragglers_until {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let next_reply = async {
                match early.pop_front() {
                    Some(reply) => Some(reply),
                    None => asked.next().await,
                }
            };
            let reply = tokio::select! {
                biased;
                next = next_reply => match next {
                    Some(next) => next,
                    None => break,
                },
                () = wait => break,
            };
            match reply {
                Ok((report, floor)) => {
                    round.heard(report);
                    floors.extend(floor);
                }
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        anyhow::ensure!(
            view.is_quorum(round.granted()),
            "{} of {} voters answered; {}",
            round.granted().len(),
            view.voters.len(),
            failures.join("; ")
        );
        if round.granted().len() < view.voters.len() {
            check(&round, &floors)?; // INV-WITNESS-1
        }
        Ok(round)
    }

    /// Brings databases to where other nodes have them.
    async fn fetch(&self, epoch: u64, view: &View, wanted: Vec<Wanted>) -> anyhow::Result<()> {
        let mut by_node: BTreeMap<NodeId, HashMap<DbName, Pos>> = BTreeMap::new();
        for w in wanted {
            tracing::info!(db = %w.db, from = show_id(w.from), pos = %w.pos, epoch, "fetching newer transactions from another node");
            by_node.entry(w.from).or_default().insert(w.db, w.pos);
        }
        let fetches = by_node.into_iter().map(|(from, wanted)| async move {
            let member = view.voters.get(&from).context("the node is not a voter")?;
            self.fetch_from(epoch, &member.url, wanted).await
        });
        for fetched in futures_util::future::join_all(fetches).await {
            fetched?;
        }
        Ok(())
    }

    async fn fetch_from(
        &self,
        epoch: u64,
        url: &str,
        wanted: HashMap<DbName, Pos>,
    ) -> anyhow::Result<()> {
        let mut changes = self.ports.node.hub.subscribe();
        let sink = Arc::new(Borrowing {
            ports: self.ports.clone(),
            wanted: wanted.clone(),
            is_all: watch::Sender::new(false),
        });
        let mut is_all = sink.is_all.subscribe();
        let config = ReceiveConfig {
            hostname: self.me.hostname.clone(),
            ..ReceiveConfig::default()
        };
        let dial = HttpDial {
            dialer: self.ports.dialer.clone(),
            is_takeover: true,
            ..HttpDial::default()
        };
        let receiver = Receiver::new(sink, Arc::new(dial), config);
        let pos_of = |name: &DbName| self.ports.logged_pos(name);
        let all_are = |arrival: Arrival, is_all: bool| {
            let mut all = wanted.iter();
            all.all(|(name, pos)| arrived(pos_of(name), *pos, is_all) == arrival)
        };
        let is_level = || all_are(Arrival::There, false);
        let level = async {
            while !is_level() {
                let lease = self.lease().filter(|lease| lease.epoch == epoch);
                anyhow::ensure!(
                    lease.is_some(),
                    "the lease ended while databases were fetched"
                );
                let is_over = *is_all.borrow_and_update();
                anyhow::ensure!(
                    !is_over || all_are(Arrival::There, true),
                    "{url} no longer has the position that it reported"
                );
                tokio::select! {
                    _ = is_all.changed() => {}
                    _ = changes.recv() => {}
                    () = tokio::time::sleep(LOOK) => {}
                }
            }
            Ok(())
        };
        tokio::select! {
            level = level => level,
            ended = receiver.follow(url) => {
                anyhow::ensure!(is_level(), "fetch from {url}: {}", match ended {
                    Ok(()) => "the stream ended".to_owned(),
                    Err(error) => crate::base::chain(&error),
                });
                Ok(())
            }
        }
    }

    /// Tells everybody, so that nobody has to ask.
    fn announce(&self, epoch: u64, view: &View) {
        let request = self.request(epoch);
        let all = view.voters.iter().chain(&view.learners);
        for (id, member) in all.filter(|(id, _)| **id != self.node_id()) {
            let (peers, request, url, id) =
                (self.peers.clone(), request.clone(), member.url.clone(), *id);
            tokio::spawn(async move {
                if let Err(error) = peers.opened(&url, &request).await {
                    tracing::debug!(
                        node = show_id(id),
                        error = format!("{error:#}"),
                        "cannot announce the new primary"
                    );
                }
            });
        }
    }

    /// Ends the tenure when the lease ends, whatever else this process is doing. Runs until `stop` is dropped.
    pub(crate) fn guard(&self, stop: &std::sync::mpsc::Receiver<()>) {
        use std::sync::mpsc::RecvTimeoutError;
        let node = &self.ports.node;
        let mut reported_turn = None;
        loop {
            let turn = self.roles.turn();
            let epoch = node.role.epoch.load(Ordering::Acquire);
            let is_over = || {
                let lease = self.cluster.lease().map(|lease| lease.epoch);
                node.is_primary() && epochs::is_over(epoch, lease, self.ports.newest_epoch())
            };
            if is_over() || self.unfenced.load(Ordering::Acquire) && !node.is_primary() {
                let left = self.roles.demote(turn, Duration::from_millis(100));
                self.roles.holders.look(&left, &self.roles.data_dir);
                let had_left = self.unfenced.swap(!left.is_empty(), Ordering::AcqRel);
                if !left.is_empty() && reported_turn.replace(turn) != Some(turn) {
                    let names: Vec<&str> = left.iter().map(|db| db.name().as_str()).collect();
                    tracing::error!(
                        databases = names.join(", "),
                        "programs are still in write transactions of an earlier epoch; their \
                         commits will be kept as diverged transactions"
                    );
                }
                if had_left && left.is_empty() {
                    // They may have committed since the primary heard where this node is: a new stream begins with that.
                    self.target.send_modify(|_| {});
                }
            }
            if node.is_primary() && node.role.has_doubts.load(Ordering::Acquire) {
                self.settle_doubts();
            }
            self.roles
                .open_left(epoch, || self.lease().map(|lease| lease.epoch));
            let lease = self.cluster.checked_lease();
            let wait = match lease.map(|lease| lease.until) {
                // The next answer may say that another node is the primary.
                Some(_) if lease.is_some_and(|lease| !lease.is_confirmed) => POLL,
                Some(_) if node.is_primary() && node.role.has_doubts.load(Ordering::Acquire) => {
                    10 * POLL
                }
                Some(until) if node.is_primary() => until
                    .saturating_duration_since(Instant::now())
                    .clamp(POLL, LOOK),
                // It may become primary at any moment.
                Some(_) => 10 * POLL,
                None => LOOK,
            };
            if stop.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }
}

fn read_reply(id: NodeId, reply: &FenceReply) -> anyhow::Result<Report> {
    let node = parse_id(&reply.node)?;
    anyhow::ensure!(
        node == id,
        "node {} answered for node {}",
        reply.node,
        show_id(id)
    );
    let databases = reply.databases.iter().map(|db| {
        let standing = Standing {
            pos: db.pos.parse()?,
            epoch: db.epoch,
        };
        Ok((db.name.parse()?, standing))
    });
    Ok(Report {
        node,
        accepted_epoch: reply.accepted_epoch,
        databases: databases.collect::<anyhow::Result<_>>()?,
        is_damaged: reply.is_damaged,
    })
}

pub(crate) fn write_reply(report: &Report) -> FenceReply {
    FenceReply {
        node: show_id(report.node),
        accepted_epoch: report.accepted_epoch,
        databases: report
            .databases
            .iter()
            .map(|(name, standing)| StandingText {
                name: name.to_string(),
                pos: standing.pos.to_string(),
                epoch: standing.epoch,
            })
            .collect(),
        is_damaged: report.is_damaged,
        witnessed: None,
    }
}

pub(crate) fn peer(id: NodeId, member: &Member) -> Peer {
    Peer {
        id: show_id(id),
        hostname: member.hostname.clone(),
        url: member.url.clone(),
        region: member.region.clone(),
        priority: member.priority,
    }
}
