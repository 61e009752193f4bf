//! Moves the primary's role to a better voter, unless a command holds it here.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use consensus::NodeId;

use super::decide::placement::{Move, Voter, choose};
use super::election::Election;
use crate::api::cluster::show_id;

const LOOK: Duration = Duration::from_millis(500);

/// Counts the commands that need the primary's role on this node: `litefs run -promote`, and the
/// setup commands of `exec`.
#[derive(Debug, Default, Clone)]
pub(crate) struct Holds(Arc<AtomicUsize>);

/// Keeps the role on this node, once it has it, until this is dropped. A failover and a stop of the
/// node still end the role.
#[derive(Debug)]
pub(crate) struct Hold(Holds);

impl Holds {
    pub(crate) fn take(&self) -> Hold {
        self.0.fetch_add(1, Ordering::AcqRel);
        Hold(self.clone())
    }

    pub(crate) fn any(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Hands the role to a voter that has been the better one for a while. Runs until the process ends.
pub(super) async fn run(election: Arc<Election>) {
    let mut planned: Option<(Move, u64, Instant)> = None;
    loop {
        tokio::time::sleep(LOOK).await;
        let turn = election.roles.turn();
        planned = match (better_voter(&election), planned) {
            (Some(now), Some((before, of, since))) if (now, turn) == (before, of) => {
                Some((now, turn, since))
            }
            (now, _) => now.map(|now| (now, turn, Instant::now())),
        };
        let is_due = |(to, _, since): &mut (Move, u64, Instant)| since.elapsed() >= to.delay();
        if let Some((to, ..)) = planned.take_if(is_due)
            && let Err(error) = carry_out(&election, to).await
        {
            let (to, error) = (show_id(to.voter()), format!("{error:#}"));
            tracing::warn!(to, error, "the preferred node does not take the role");
        }
    }
}

fn better_voter(election: &Election) -> Option<Move> {
    if !election.ports.node.is_primary() || election.holds.any() {
        return None;
    }
    let view = election.cluster.view();
    let voter = |id: NodeId| {
        Some(Voter {
            id,
            preference: view.state.preference(view.voters.get(&id)?),
            to_majority: election.cluster.round_trip_to_majority(id),
        })
    };
    let replicas = election.replicas.list();
    let connected = replicas.iter().filter(|replica| replica.is_connected);
    let others = connected.filter_map(|replica| voter(replica.node_id));
    choose(&voter(election.node_id())?, others)
}

async fn carry_out(election: &Arc<Election>, to: Move) -> anyhow::Result<()> {
    let view = election.peers.with_addresses(election.cluster.view());
    let Some(member) = view.voters.get(&to.voter()) else {
        return Ok(());
    };
    // A voter may have been started again with `lease.candidate: false`.
    if !election.peers.overview(&member.url).await?.candidate {
        return Ok(());
    }
    // Programs cannot write while a handoff waits for a voter that is far behind.
    election.until_close_behind(to.voter()).await?;
    let why = match to {
        Move::Preferred(_) => "its region or priority is preferred",
        Move::Nearer(_) => "it reaches a majority sooner",
    };
    tracing::info!(to = member.hostname, why, "moving the primary's role");
    election.hand_over_unless_held(Some(to.voter())).await?;
    Ok(())
}
