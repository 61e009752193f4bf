//! A node that stops gives away what the cluster would miss: first the role, then its vote.
//!
//! The primary decides about the vote (`protocol::voter_selection`), and takes it only if three
//! voters remain. A deploy may stop the old machines before the new ones are members. So the node
//! waits for those.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use litefs_consensus::{NodeId, View};

use super::Handoff;
use crate::election::{Election, LOOK};
use crate::voters::Occasion;
use litefs_base::timeouts::{LAST_HANDOFF, NEWCOMERS};
use litefs_base::wait::Wait;
use litefs_protocol::placement::{self, Voter};
use litefs_rpc::cluster::parse_id;

/// How long a stopping node tries to get itself removed from the voters. The caller adds time for
/// network round trips.
const VOTE: Duration = Duration::from_secs(5);

/// Returns whether the cluster has more members than it needs.
fn has_spare_member(view: &View) -> bool {
    view.voters.len() + view.learners.len() > 3
}

impl Handoff {
    /// Hands the role over, if this node has it. If that fails, the node stops Raft, so that the
    /// others need not wait for its last request before they elect. The lease guard keeps running.
    pub async fn leave(self: &Arc<Self>) {
        self.election.begin_leaving();
        if !self.election.is_settled() {
            return;
        }
        if self.node.is_primary() && self.cluster.view().voters.len() >= 2 {
            let handing = async {
                let mut to = self.staying_voter().await;
                if to.is_none() && has_spare_member(&self.cluster.view()) {
                    // All voters stop. If no standby gets a vote, one of them must do.
                    let _ = self.voters.review(Occasion::Leaving).await;
                    to = self.staying_voter().await;
                }
                self.hand_over(to).await
            };
            match tokio::time::timeout(LAST_HANDOFF, handing).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "no node accepted the handoff; the others will elect a primary"
                    );
                    return self.cluster.shutdown().await;
                }
                Err(_) => {
                    tracing::warn!("the handoff takes too long; the others will elect a primary");
                    return self.cluster.shutdown().await;
                }
            }
        }
        let newcomers = self.newcomers_of_cluster().await;
        if !newcomers.is_empty() {
            tracing::info!("new nodes are joining: this one stops once they are members");
            // Without this node they may still find a majority.
            let is_member = |id: &NodeId| self.cluster.view().is_member(*id);
            let wait = Wait::on([&self.node.hooks.role_changed]).within(NEWCOMERS);
            let _ = wait
                .until(|| self.election.is_outsider() || newcomers.iter().all(is_member))
                .await;
        }
        let patience = VOTE + self.peers.slack() * 4;
        if (tokio::time::timeout(patience, self.give_vote_up()).await).is_err() {
            tracing::info!("no primary has taken this node's vote; one will when it is silent");
        }
    }

    /// Returns the newcomers that need this node's vote. It asks all voters, because the primary
    /// that has heard the newcomers may have handed its role over a moment ago.
    async fn newcomers_of_cluster(&self) -> Vec<NodeId> {
        let mut view = self.election.view_with_addresses();
        if view.voters.remove(&self.node.node_id).is_none() {
            return Vec::new();
        }
        let asked = (view.voters.values()).map(|voter| self.peers.overview(&voter.url));
        let overviews = join_all(asked).await.into_iter().flatten();
        let ids = overviews.flat_map(|overview| overview.newcomers);
        (ids.filter_map(|id| parse_id(&id).ok()))
            .chain(self.voters.newcomers())
            .collect()
    }

    async fn give_vote_up(self: &Arc<Self>) {
        loop {
            let view = self.election.view_with_addresses();
            if !has_spare_member(&view) || self.election.is_outsider() {
                return;
            }
            if self.node.is_primary() {
                // Another node that stops has handed the role to this one. New nodes get their
                // votes first. If that fails, an old voter may still take the role.
                let _ = self.voters.review(Occasion::Leaving).await;
                let to = self.staying_voter().await;
                if to.is_none() && has_spare_member(&self.cluster.view()) {
                    return;
                }
                // The next round tries again.
                let _ = self.hand_over(to).await;
            } else if let Some((_, leader)) = view.leader.filter(|(id, _)| *id != self.node.node_id)
                && ask_to_be_dropped(&self.election, &leader.url).await.is_ok()
            {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Returns the best voter that does not stop too. With three members, any voter will do.
    async fn staying_voter(&self) -> Option<NodeId> {
        let view = self.cluster.view();
        if !has_spare_member(&view) {
            return None;
        }
        let replicas = self.replicas.list();
        let connected = replicas.iter().filter(|replica| replica.is_connected);
        let asked = connected.map(async |replica| {
            let (id, member) = (replica.node_id, view.voters.get(&replica.node_id)?);
            let overview = self.peers.overview(&member.url).await.ok()?;
            let voter = Voter {
                id,
                preference: view.state.preference(member),
                to_majority: self.cluster.round_trip_to_majority(id),
            };
            overview
                .is_willing()
                .then(|| (self.ports.admission().rank(overview.fitness), voter))
        });
        let staying = Vec::from_iter(join_all(asked).await.into_iter().flatten());
        let top = staying.iter().map(|it| it.0).max()?;
        let fittest = staying.into_iter().filter(|it| it.0 == top);
        placement::best(fittest.map(|it| it.1)).map(|voter| voter.id)
    }
}

/// Has the primary review its members, and waits for the outcome.
pub(crate) async fn ask_to_be_dropped(election: &Election, url: &str) -> anyhow::Result<()> {
    let request = election.request(election.cluster.view().epoch);
    election.peers.leave(url, &request).await
}
