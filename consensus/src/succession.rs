//! When a follower campaigns after its leader has gone quiet.
//!
//! A silent leader may only be busy, so openraft waits a random time after the promise. A leader
//! whose process has ended is not silent: its machine refuses connections, or its next process
//! refuses to vote. Followers find that out by one question, and then skip the random wait:
//!
//! ```text
//! heard                  ask the leader         promise ends
//!   ├───────────────────────┼───── 2 heartbeats ────┼─────────┬─────────┬─────────────▶
//!   │                       ├─ refused ─────────▶ first     second    third voter campaigns
//!   │                       └─ answered, or silent ─────────────▶ openraft's random timeout
//! ```
//!
//! INV-LEASE-5: a refusal is a hint, and never shortens a promise. Firewalls and proxies refuse
//! connections to live leaders too. So the campaign begins after this node's promise, and begins
//! with a pre-vote, which fails while a majority hears the leader.

use std::cmp::Reverse;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft::network::RaftNetworkFactory;
use openraft::type_config::TypeConfigExt;

use crate::cluster::Cluster;
use crate::member::{Member, NodeId};
use crate::mutation::mutated;
use crate::raft::{RaftInstant, TypeConfig};
use crate::view::View;

/// openraft keeps a promise up to and including its last instant.
const JUST_AFTER: Duration = Duration::from_millis(1);

/// The last message of another node that leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Heard {
    leader: NodeId,
    /// When this node should ask the leader whether it is there.
    ask_at: RaftInstant,
    /// When this node may vote for another.
    free_at: RaftInstant,
}

/// Returns how many voters campaign before this node once `leader` is gone, or `None` if this node
/// does not vote. The preferred voters go first, then the higher ids, as in `campaign::Turns`.
fn place(view: &View, leader: NodeId) -> Option<usize> {
    let rank = |(id, member): (&NodeId, &Member)| Reverse((view.state.preference(member), *id));
    let own = rank(view.voters.get_key_value(&view.node_id)?);
    let others = view.voters.iter().filter(|(id, _)| **id != leader);
    Some(others.filter(|voter| rank(*voter) < own).count())
}

impl Cluster {
    /// Campaigns whenever the leader seems to be gone. Runs until Raft stops.
    pub(crate) async fn watch_leader(&self) -> Result<(), Fatal<TypeConfig>> {
        let mut asked = None;
        loop {
            match self.last_heard().await?.filter(|now| asked != Some(*now)) {
                None => TypeConfig::sleep(self.inner.timing.suspicion()).await,
                Some(heard) if TypeConfig::now() < heard.ask_at => {
                    TypeConfig::sleep_until(heard.ask_at).await;
                }
                Some(heard) => {
                    asked = Some(heard);
                    self.succeed_if_gone(heard).await?;
                }
            }
        }
    }

    async fn succeed_if_gone(&self, heard: Heard) -> Result<(), Fatal<TypeConfig>> {
        let (inner, view) = (&self.inner, self.view());
        let (Some(place), Some(member)) =
            (place(&view, heard.leader), view.voters.get(&heard.leader))
        else {
            return Ok(());
        };
        let leader = inner.network.clone().new_client(heard.leader, member).await;
        if !leader.refuses(heard.free_at - heard.ask_at).await {
            return Ok(());
        }
        if mutated!(HintEndsPromise) {
            return inner.raft.trigger().elect(false).await;
        }
        TypeConfig::sleep_until(heard.free_at + inner.timing.successor_delay(place)).await;
        // INV-LEASE-5. `elect` keeps the promise too, also one that is made after this check.
        if self.last_heard().await? == Some(heard) {
            tracing::info!(
                url = member.url,
                "the primary is not heard, and its address refuses requests: asking for votes"
            );
            if let Err(error) = self.elect().await {
                tracing::debug!(%error, "not elected at once");
            }
        }
        Ok(())
    }

    /// Waits for the end of this node's promise, if the leader is overdue. Promises end at slightly
    /// different times, and a candidate that is refused asks again only after a random timeout.
    pub(crate) async fn outwait_ending_promise(&self) -> Result<(), Fatal<TypeConfig>> {
        if let Some(heard) = self.last_heard().await?
            && (heard.ask_at..heard.free_at).contains(&TypeConfig::now())
        {
            TypeConfig::sleep_until(heard.free_at).await;
        }
        Ok(())
    }

    async fn last_heard(&self) -> Result<Option<Heard>, Fatal<TypeConfig>> {
        let (me, timing) = (self.inner.node_id, self.inner.timing);
        let asking = self.inner.raft.with_raft_state(move |state| {
            let (vote, at) = (state.vote_ref(), state.vote_last_modified()?);
            let leader = vote.leader_id.voted_for;
            (vote.committed && leader != me).then(|| Heard {
                leader,
                ask_at: at + timing.suspicion(),
                free_at: at + timing.election_max + JUST_AFTER,
            })
        });
        asking.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_campaign_by_priority_then_by_id_and_others_never() {
        let voter = |(id, priority)| {
            let member = Member {
                priority,
                ..Member::default()
            };
            (id, member)
        };
        let place_of = |node_id| {
            let view = View {
                node_id,
                voters: [(1, 5), (2, 0), (3, 0), (4, 9)].map(voter).into(),
                ..View::default()
            };
            place(&view, 4)
        };
        assert_eq!(
            [1, 3, 2, 7].map(place_of),
            [Some(0), Some(1), Some(2), None]
        );
    }
}
