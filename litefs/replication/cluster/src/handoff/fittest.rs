//! Gives the role to a node whose program serves. That counts before preference and distance.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use litefs_consensus::NodeId;
use tokio::time::{Instant, timeout_at};

use super::Handoff;
use crate::election::LOOK;
use crate::primary_programs::Pace;
use litefs_base::timeouts::LAST_HANDOFF;
use litefs_base::wait::Wait;
use litefs_protocol::placement::{Voter, best};
use litefs_protocol::role::{Refusal, Request};
use litefs_rpc::cluster::show_id;
use litefs_store::admission::Fitness;

/// Once a member has answered, the others get this long, and a round trip.
const STRAGGLERS: Duration = Duration::from_millis(250);

/// Asks the members, and returns the best one that is willing and well.
pub async fn find(handoff: &Handoff) -> Option<(NodeId, Fitness)> {
    let view = handoff.election.view_with_addresses();
    let others = (view.voters.iter().chain(&view.learners)).filter(|it| *it.0 != view.node_id);
    let asked = others.map(|(id, member)| async {
        let it = handoff.peers.overview(&member.url).await.ok()?;
        let voter = Voter {
            id: *id,
            preference: view.state.preference(member),
            to_majority: handoff.cluster.round_trip_to_majority(*id),
        };
        let rank = (
            handoff.ports.admission().rank(it.fitness),
            handoff.replicas.connected().contains(id),
            view.voters.contains_key(id),
        );
        let is_able = it.node.id == show_id(*id) && it.is_willing() && it.illness.is_none();
        is_able.then_some((rank, voter))
    });
    let (mut asked, mut able) = (FuturesUnordered::from_iter(asked), Vec::new());
    let mut deadline = Instant::now() + LAST_HANDOFF;
    while let Ok(Some(answer)) = timeout_at(deadline, asked.next()).await {
        able.extend(answer);
        if !able.is_empty() {
            deadline = deadline.min(Instant::now() + STRAGGLERS + handoff.peers.slack() / 4);
        }
    }
    let top = able.iter().map(|it| it.0).max()?;
    let voter = best(able.into_iter().filter(|it| it.0 == top).map(|it| it.1))?;
    Some((voter.id, top.0))
}

/// Lets the workers finish their jobs while the site goes on, and then hands the role over.
///
/// # Errors
/// The handoff failed, or a command holds the role.
pub async fn after_jobs(handoff: &Arc<Handoff>, to: NodeId) -> anyhow::Result<()> {
    after_work(handoff, to, Pace::Patient).await
}

/// Like [`after_jobs`], but the running writes finish too: they would fail after a migration.
///
/// # Errors
/// The handoff failed, or a command holds the role.
pub async fn before_migration(handoff: &Arc<Handoff>, to: NodeId) -> anyhow::Result<()> {
    after_work(handoff, to, Pace::BeforeMigration).await
}

async fn after_work(handoff: &Arc<Handoff>, to: NodeId, pace: Pace) -> anyhow::Result<()> {
    anyhow::ensure!(!handoff.node.role.now().is_held(), Refusal::Held);
    let condition = handoff.ports.condition();
    // Visitors do not wait for a job, and no job ends for a handoff that will be refused.
    let has_time = condition.illness().is_none()
        && !handoff.ports.candidacy().is_booting
        && !condition.is_reported_unfit(to);
    let mut _rest = None;
    if has_time {
        anyhow::ensure!(
            handoff.replicas.connected().contains(&to),
            "the node does not follow this one"
        );
        handoff.check_reached(to).await?;
        _rest = handoff.roles.programs.finish_work(pace).await;
    }
    let pace = if has_time { pace } else { Pace::Brisk };
    let handed = handoff.request(Request::UnlessHeld, Some(to), pace);
    handed.await.map(drop)
}

/// Hands the role over while this node's program still serves. Returns whether that has worked.
pub async fn before_stop(handoff: &Arc<Handoff>) -> bool {
    let handing = async {
        let mut wait = Wait::poll(LOOK).within(LAST_HANDOFF / 2);
        let serves = || !handoff.ports.candidacy().is_booting;
        loop {
            match find(handoff).await {
                Some((_, Fitness::Booting)) if serves() && wait.next().await.is_ok() => {}
                None | Some((_, Fitness::Barred)) => return false,
                // `leave` tries again, and logs the error.
                Some((to, _)) => return handoff.hand_over(Some(to)).await.is_ok(),
            }
        }
    };
    tokio::time::timeout(LAST_HANDOFF, handing).await == Ok(true)
}
