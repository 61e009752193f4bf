//! Hands the role of the primary to another voter while both run.
//!
//! ```text
//! the other node is close ─▶ revoke writes ─▶ it catches up ─▶ it leads ─▶ this node is a replica
//!                                              └─ not in time ─▶ programs write here again
//! ```
//! `protocol::role` orders the steps. This file prepares a handoff, and `steps` performs the rest.

pub mod fittest;
pub(crate) mod give_away;
pub(crate) mod leaving;
pub(crate) mod placement;
pub(crate) mod promote_at_start;
mod steps;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use litefs_consensus::{Cluster, NodeId, View};
use litefs_ltx::{Checksum, Pos};

use self::steps::Run;
use crate::election::{Election, POLL, peer};
use crate::peers::Peers;
use crate::ports::Ports;
use crate::primary_programs::Pace;
use crate::role::Roles;
use crate::voters::{Occasion, Review, Voters};
use litefs_base::wait::Wait;
use litefs_db::NodeContext;
use litefs_db::range::Applied;
use litefs_protocol::placement::{Voter, best};
use litefs_protocol::role::{Action, Event, Outcome, Refusal, Request, Ticket};
use litefs_protocol::timing::{FENCE_PATIENCE, HANDOFF_PATIENCE};
use litefs_rpc::cluster::{Peer, show_id};
use litefs_store::Store;
use litefs_stream::replicas::Replicas;

/// Gives the role of the primary away.
pub struct Handoff {
    pub(crate) election: Arc<Election>,
    pub(crate) cluster: Cluster,
    pub(crate) peers: Peers,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) store: Arc<Store>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) voters: Arc<Voters>,
}

/// Ends a preparation that has failed, also by a panic.
struct Preparing<'a>(&'a Roles, Ticket);

impl Drop for Preparing<'_> {
    fn drop(&mut self) {
        self.0.tell(Event::Stepped(self.1, Outcome::Failed));
    }
}

impl Handoff {
    /// Gives the role to another voter: no commit is lost, and programs wait for a moment.
    ///
    /// # Errors
    /// The handoff failed, and the error says why.
    pub(crate) async fn hand_over(self: &Arc<Self>, to: Option<NodeId>) -> anyhow::Result<Peer> {
        self.request(Request::Forced, to, Pace::Brisk).await
    }

    /// Like [`hand_over`](Handoff::hand_over), but returns `None` while a command holds the role.
    pub(crate) async fn hand_over_unless_held(
        self: &Arc<Self>,
        request: Request,
        to: Option<NodeId>,
        pace: Pace,
    ) -> anyhow::Result<Option<Peer>> {
        match self.request(request, to, pace).await {
            Err(error) if error.downcast_ref() == Some(&Refusal::Held) => Ok(None),
            handed => handed.map(Some),
        }
    }

    async fn request(
        self: &Arc<Self>,
        request: Request,
        to: Option<NodeId>,
        pace: Pace,
    ) -> anyhow::Result<Peer> {
        // The handoff goes on even if the client disconnects, because writers wait until it ends.
        let this = self.clone();
        tokio::spawn(async move { this.hand_over_now(request, to, pace).await }).await?
    }

    async fn hand_over_now(
        self: &Arc<Self>,
        request: Request,
        to: Option<NodeId>,
        pace: Pace,
    ) -> anyhow::Result<Peer> {
        let Some(Action::Step(ticket)) = self.roles.ask(Event::HandOver(request)).await? else {
            unreachable!("a handoff begins with a step");
        };
        let (_preparing, epoch) = (Preparing(&self.roles, ticket), ticket.epoch);
        if request == Request::UnlessBusy {
            // A handoff ends loans, and a commit on its way fails then.
            let (roles, patience) = (self.roles.clone(), HANDOFF_PATIENCE + self.peers.slack());
            let are_back = tokio::task::spawn_blocking(move || roles.await_loans(patience)).await?;
            anyhow::ensure!(are_back, "a program on another node is writing");
        }
        if !self.ports.condition().has_ill_disk() {
            let saving = async {
                let _one = self.voters.home.saving.lock().await;
                self.voters.home.save().await
            };
            // Lost counts only delay a move of the home.
            let _ = tokio::time::timeout(HANDOFF_PATIENCE, saving).await;
        }
        let to = match to {
            None => fittest::find(self).await.map(|(id, _)| id),
            to => to,
        };
        let _review = self.give_vote(to).await?;
        let view = self.cluster.view();
        // The other node may still be connecting, after a recent change of the primary.
        let mut wait = self.wait_for_replicas(epoch, FENCE_PATIENCE);
        let to = loop {
            let reached = async {
                let to = self.choose(&view, to)?;
                self.check_reached(to).await.map(|()| to)
            };
            match reached.await {
                Ok(to) => break to,
                Err(error) => wait.next().await.map_err(|_| error)?,
            }
        };
        let member = view.voters.get(&to).context("the node is not a voter")?;
        // Programs go on writing while a new stream gets going. A node that stays behind may need
        // the pause to catch up, so the handoff is tried all the same.
        let is_close = self.until_close_behind(to).await.is_ok();
        let _stopped = self
            .roles
            .programs
            .stop_for_handoff(pace, &self.ports)
            .await;
        let began = Instant::now();
        let run = Run {
            handoff: self.clone(),
            to,
            is_close,
        };
        let (handed, ending) = run.after(Event::Stepped(ticket, Outcome::Done)).await;
        ending.await?;
        handed?;
        tracing::info!(
            to = member.hostname,
            elapsed_ms = began.elapsed().as_millis(),
            "handed the primary's role over"
        );
        Ok(peer(to, member))
    }

    /// Fails unless this node and a majority reach a member at its address. The member's stream is
    /// no proof, because the member has opened it.
    pub(super) async fn check_reached(&self, id: NodeId) -> anyhow::Result<()> {
        let view = self.election.view_with_addresses();
        let member = view.member(id).context("the node is no member yet")?;
        let (name, url) = (&member.hostname, &member.url);
        let overview = self.peers.overview(url).await;
        let overview = overview.with_context(|| format!("{name} cannot be reached"))?;
        anyhow::ensure!(
            overview.node.id == show_id(id),
            "another node answers at {url}, the address of {name}"
        );
        anyhow::ensure!(
            !overview.is_unreached,
            "no majority has reached {name} at {url}"
        );
        Ok(())
    }

    /// Gives the role to a voter that stays: this node was elected while it was being removed, and
    /// must not lead without a vote.
    pub(crate) async fn make_way(self: &Arc<Self>, view: &View) -> anyhow::Result<()> {
        let connected = self.replicas.list();
        let follows = |id| connected.iter().any(|r| r.is_connected && r.node_id == id);
        let stay = (view.voters.iter()).filter(|(id, _)| view.stays(**id) && follows(**id));
        let best = stay.max_by_key(|(id, member)| (view.state.preference(member), **id));
        let (to, _) = best.context(
            "this node is being removed, and stays the primary until a remaining voter follows it",
        )?;
        self.hand_over(Some(*to)).await.map(drop)
    }

    /// Begins a wait for news of the replicas. The distance adds to `patience`.
    fn wait_for_replicas(&self, epoch: u64, patience: Duration) -> Wait<'_, 1> {
        Wait::on([&self.replicas.changed])
            .within(patience + self.peers.slack())
            .in_role(self.ports.role_in(epoch))
    }

    /// Gives a vote to the next primary, if it stands by. No vote moves while the guard lives.
    async fn give_vote(
        &self,
        to: Option<NodeId>,
    ) -> anyhow::Result<Option<tokio::sync::MutexGuard<'_, Review>>> {
        // A review may wait for this node's disk, which may be the reason for the handoff.
        // But a standby cannot get the role without one.
        let is_standby = to.is_some_and(|to| self.cluster.view().learners.contains_key(&to));
        let patience = (FENCE_PATIENCE + self.peers.slack() * 2) * if is_standby { 4 } else { 1 };
        let Ok(mut review) = tokio::time::timeout(patience, self.voters.review.lock()).await else {
            return Ok(None);
        };
        let Some(to) = to.filter(|to| self.cluster.view().learners.contains_key(to)) else {
            return Ok(Some(review));
        };
        // After a recent change of the primary, the standby may not have caught up yet.
        // Each review asks it.
        let mut wait = Wait::poll(20 * POLL).within(FENCE_PATIENCE + self.peers.slack());
        while !self.cluster.view().voters.contains_key(&to) {
            let reviewing = (self.voters).review_members(&mut review, Occasion::Handoff(to));
            reviewing.await.context("give the standby a vote")?;
            if wait.next().await.is_err() {
                break;
            }
        }
        // Programs go on writing while the new voter and the others connect to each other.
        #[expect(clippy::disallowed_methods, reason = "a grace period")]
        tokio::time::sleep(self.peers.slack()).await;
        Ok(Some(review))
    }

    pub(super) fn choose(&self, view: &View, to: Option<NodeId>) -> anyhow::Result<NodeId> {
        let connected = self.replicas.connected();
        if let Some(to) = to {
            anyhow::ensure!(to != self.node.node_id, "this node is the primary already");
            anyhow::ensure!(
                view.voters.contains_key(&to),
                "node {} does not vote in this cluster",
                self.election.name_of(to)
            );
            anyhow::ensure!(
                connected.contains(&to),
                "node {} does not follow this one",
                self.election.name_of(to)
            );
            if let Some(illness) = self.ports.condition().illness_of(to) {
                anyhow::bail!("node {} is ill: {illness}", self.election.name_of(to));
            }
            anyhow::ensure!(
                !self.ports.condition().is_reported_draining(to),
                "node {} drains: run `litefs drain --undo` there",
                self.election.name_of(to)
            );
            return Ok(to);
        }
        let is_well = |id: &NodeId| !self.ports.condition().is_reported_unfit(*id);
        let others = view.voters.iter().filter(|(id, _)| connected.contains(id));
        let is_any_well = others.clone().any(|(id, _)| is_well(id));
        let others = others.filter(|(id, _)| is_well(id) || !is_any_well);
        let best = best(others.map(|(id, member)| Voter {
            id: *id,
            preference: view.state.preference(member),
            to_majority: self.cluster.round_trip_to_majority(*id),
        }));
        (best.map(|voter| voter.id)).context("no other voter follows this node")
    }

    /// Waits until a node has what this one has now, while programs go on writing.
    ///
    /// # Errors
    /// That takes longer than a few round trips and a second.
    pub(super) async fn until_close_behind(&self, to: NodeId) -> anyhow::Result<()> {
        let epoch = self.node.epoch();
        let mut wait = self.wait_for_replicas(epoch, HANDOFF_PATIENCE);
        let all = self.store.all();
        let positions: Vec<Pos> = all.iter().map(|db| db.pos()).collect();
        for (db, pos) in all.iter().zip(positions) {
            let has_it = |applied: Applied| applied.pos.txid >= pos.txid;
            while pos.txid.0 > 0
                && pos.post_apply_checksum != Checksum::EMPTY
                && !(self.replicas.acked(db.name()).iter()).any(|a| a.0 == to && has_it(a.1))
            {
                anyhow::ensure!(wait.next().await.is_ok(), "it is behind in {}", db.name());
            }
        }
        Ok(())
    }
}
