//! An ill primary gives its role to a voter that is well.
//!
//! ```text
//! ill, and a voter is well ─▶ handoff ─▶ done
//!                               └─ the disk prevents it ─▶ end the lease, and name the successor
//! ```
//! The second way writes nothing on this node. The successor takes over as after a failover, so
//! `async` commits that never left this node diverge.
//!
//! The role only ever moves from an ill node to a well one. So it stays where it is if no node is
//! well. An ill node that wins an election passes the lead on in the same way.
//!
//! A node that drains counts as not well here. It has no `Cause`, and takes only the first way.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use litefs_consensus::{NodeId, PROBE_INTERVAL};

use super::steps::Run;
use super::{Handoff, fittest};
use litefs_base::illness::Cause;
use litefs_base::timeouts::DRAIN;
use litefs_base::wait::Wait;
use litefs_protocol::role::Event;
use litefs_protocol::successor::Search;
use litefs_rpc::cluster::{Overview, show_id};
use litefs_store::admission::Fitness;

const LOOK: Duration = Duration::from_millis(250);
/// The pause after a try that left the role here.
const RETRY: Duration = Duration::from_secs(1);
/// A drain doubles that pause up to this, because each try may keep programs from writing.
const LONGEST_RETRY: Duration = Duration::from_secs(60);

/// Runs until the process ends.
#[expect(clippy::disallowed_methods, reason = "limits the rate")]
pub(crate) async fn run(handoff: Arc<Handoff>) {
    let (mut said, mut pause) = (String::new(), RETRY);
    loop {
        let condition = handoff.ports.condition();
        if !condition.is_unfit() {
            (said, pause) = (String::new(), RETRY);
            condition.until_unfit().await;
        }
        tokio::time::sleep(LOOK).await;
        // A program that runs again may only have lacked the role.
        let cause = condition.acute_illness().map(|illness| illness.cause);
        let must_go = cause.is_some() || condition.is_draining();
        let Some(lease) = handoff.election.lease().filter(|_| must_go) else {
            said.clear();
            continue;
        };
        if let Err(error) = handoff.give_away(lease.epoch, cause).await {
            let error = format!("{error:#}");
            if error != said && handoff.election.lease().is_some() {
                let state = if cause.is_some() { "is ill" } else { "drains" };
                tracing::warn!(
                    error,
                    "this node {state}, and keeps the primary's role for now"
                );
                said = error;
            }
            // An illness, or the end of the drain, ends a longer pause.
            let wait = Wait::on([&condition.changed]).within(pause).recheck(LOOK);
            tokio::time::sleep(RETRY).await;
            let _ = wait
                .until(|| !condition.is_draining() || condition.illness().is_some())
                .await;
            pause = (pause * 2).min(LONGEST_RETRY);
        }
    }
}

impl Handoff {
    async fn give_away(self: &Arc<Self>, epoch: u64, cause: Option<Cause>) -> anyhow::Result<()> {
        // A migration that has filled the disk is about to fail, and only this node can undo it.
        let is_migrating =
            self.ports.admission().rights().is_reserved && self.node.role.now().is_held();
        anyhow::ensure!(
            !is_migrating || cause != Some(Cause::DiskFull),
            "it deploys a release"
        );
        let to = self.find_successor(cause).await?;
        let is_open = self.election.is_primary_in(epoch);
        if !cause.is_some_and(Cause::is_of_disk) {
            // The election loop sees to an epoch that is not open yet.
            if is_open {
                let to = match cause {
                    Some(_) if self.ports.admission().release().is_none() => to,
                    _ => self.ready_successor(to).await?,
                };
                fittest::after_jobs(self, to).await?;
            }
            return Ok(());
        }
        if is_open && cause != Some(Cause::DiskHung) {
            let patience = DRAIN + self.roles.programs.handoff_delay() + self.peers.slack();
            let handed = tokio::time::timeout(patience, self.hand_over(Some(to))).await;
            if matches!(handed, Ok(Ok(_))) {
                return Ok(());
            }
        }
        match self.election.epoch_of_lease() == Some(epoch) {
            true => self.pass_on(epoch, to).await,
            false => Ok(()),
        }
    }

    /// Moves the lead without a drain. It waits for nothing that needs this node's disk.
    async fn pass_on(self: &Arc<Self>, epoch: u64, to: NodeId) -> anyhow::Result<()> {
        let run = Run {
            handoff: self.clone(),
            to,
            is_close: false,
        };
        run.after(Event::PassOn { epoch }).await.0
    }

    /// Returns the best voter if it can take over at once, or else `willing`. A drain has the time
    /// to choose, and no reason to stop writes for a node that is behind.
    async fn ready_successor(&self, willing: NodeId) -> anyhow::Result<NodeId> {
        if let Some((best, _)) = fittest::find(self).await
            && self.until_close_behind(best).await.is_ok()
        {
            return Ok(best);
        }
        let is_close = self.until_close_behind(willing).await;
        is_close.with_context(|| format!("wait for {}", self.election.name_of(willing)))?;
        Ok(willing)
    }

    /// Passes the lead on instead of taking over, if this node is not well, or cannot be reached.
    /// Returns whether it did.
    pub(crate) async fn passes_lead_on(self: &Arc<Self>, epoch: u64) -> bool {
        // The voters may not have probed a node that has just started.
        let is_hidden =
            !self.election.is_reached() && self.voters.identity.uptime() > PROBE_INTERVAL;
        if !self.ports.condition().is_unfit() && !self.ports.store.lacks_section() && !is_hidden {
            return false;
        }
        let cause = self.ports.condition().illness().map(|it| it.cause);
        let Ok(to) = self.find_successor(cause).await else {
            return false;
        };
        let _ = self.pass_on(epoch, to).await;
        self.election.lease().is_none()
    }

    pub(crate) async fn find_successor(&self, cause: Option<Cause>) -> anyhow::Result<NodeId> {
        let view = self.election.view_with_addresses();
        let others = view
            .voters
            .iter()
            .filter(|(id, _)| **id != self.node.node_id);
        let asked = others.map(|(id, member)| async {
            let is_it = |overview: &Overview| overview.node.id == show_id(*id);
            let overview = self.peers.overview(&member.url).await;
            Some((*id, overview.ok().filter(is_it)?))
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut search = Search::new(&view.voter_sets);
        search.hear(self.node.node_id, cause, false);
        while let Some(answer) = asked.next().await {
            let Some((id, overview)) = answer else {
                continue;
            };
            // A program that fails here may recover. One of an outdated release never serves.
            let is_barred = cause == Some(Cause::Program) && overview.fitness == Fitness::Barred;
            let is_willing = overview.is_willing() && !is_barred;
            search.hear(id, overview.illness.map(|i| i.cause), is_willing);
            if let Some(to) = search.successor() {
                return Ok(to);
            }
        }
        match search.is_any_well() {
            false => anyhow::bail!("no other voter is well"),
            true => anyhow::bail!("too few voters are up to elect another primary"),
        }
    }
}
