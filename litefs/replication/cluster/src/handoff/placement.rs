//! Moves the primary's role to a better voter, unless a command holds it here.
//!
//! A move ends the entries with `if-primary`, which may cost a job, or cost visitors a boot. So a
//! cluster with such entries goes home only as a part of a deploy or a restart:
//!
//! ```text
//! the node at home starts ─▶ it could serve ─▶ the workers end ─▶ handoff ─▶ the node is ready
//! ```
//! At other times only the user's preference moves its role.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_consensus::NodeId;

use super::Handoff;
use crate::election::{Arrival, Election, LOOK};
use crate::primary_programs::Pace;
use litefs_base::wait::Wait;
use litefs_protocol::placement::{Move, Voter, choose};
use litefs_protocol::role::Request;
use litefs_protocol::timing::HANDOFF_PATIENCE;
use litefs_rpc::cluster::Overview;
use litefs_store::admission::Fitness;

/// An attempt to move the role delays forwarded writes, so the pause doubles with each that fails.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// How long a node that has started waits for the role, before it is ready without it.
const WELCOME: Duration = Duration::from_secs(5);

/// Takes this node through the stages of its [`Arrival`]. Its program may boot for `patience`.
pub(crate) async fn arrive(election: Arc<Election>, patience: Duration) {
    if *election.start.arrival.lock() == Arrival::Over {
        return;
    }
    let ports = &election.ports;
    let mut changes = ports.admission().changes();
    // The ports own the senders, so these waits cannot fail.
    let _ = ports.ready.subscribe().wait_for(|is| *is).await;
    while ports.candidacy().fitness < Fitness::Booting && changes.changed().await.is_ok() {}
    let wait = || Wait::on([&ports.node.hooks.role_changed]).recheck(LOOK);
    let has_role = || ports.node.is_primary();
    let could_serve = || {
        let own = ports.candidacy();
        own.fitness > Fitness::Booting && !own.has_fault && election.is_reached()
    };
    let booted = wait()
        .within(patience)
        .until(|| has_role() || could_serve());
    if booted.await.is_ok() {
        *election.start.arrival.lock() = Arrival::Due;
        let _ = wait().within(WELCOME).until(has_role).await;
    }
    *election.start.arrival.lock() = Arrival::Over;
}

/// Hands the role to a voter that has been the better one for a while. Runs until the process ends.
pub(crate) async fn run(handoff: Arc<Handoff>) {
    let mut planned: Option<(Move, u64, Instant)> = None;
    // Voters that are no candidates, with the turn in which they said so.
    let mut unfit: HashMap<NodeId, u64> = HashMap::new();
    // The turn of the last attempt that failed, and the pause after it.
    let mut failed: Option<(u64, Duration)> = None;
    // The turn in which the cluster got its first home, and the members of the last round.
    let (mut founded_in, mut known) = (None, Vec::new());
    loop {
        litefs_base::clock::next_second().await;
        let turn = handoff.node.role.now().turn().no;
        if tend_home(&handoff).await {
            founded_in = Some(turn);
        }
        // A voter that has connected again may have another setting.
        let connected = connected(&handoff);
        let is_member = |id: &NodeId| handoff.cluster.watch().borrow().is_member(*id);
        let members = Vec::from_iter(connected.iter().copied().filter(is_member));
        if members.iter().any(|id| !known.contains(id)) {
            // A deploy may be under way.
            planned.take_if(|(to, ..)| matches!(to, Move::Home(_)));
        }
        known = members;
        unfit.retain(|id, of| *of == turn && connected.contains(id));
        let fit = connected.into_iter().filter(|id| !unfit.contains_key(id));
        planned = match (better_voter(&handoff, fit), planned) {
            (Some(now), Some((before, of, since))) if (now, turn) == (before, of) => {
                Some((now, turn, since))
            }
            (now, _) => now.map(|now| (now, turn, Instant::now())),
        };
        if handoff.roles.programs.has_entries()
            && let Some((to, ..)) = planned
        {
            welcome(&handoff, to, founded_in == Some(turn)).await;
            let has_moved = !handoff.node.is_primary();
            planned.take_if(|(to, ..)| has_moved || !matches!(to, Move::Preferred(_)));
        }
        let pause =
            (failed.filter(|(of, _)| *of == turn)).map_or(Duration::ZERO, |(_, pause)| pause);
        let delay = |to: Move| match to {
            Move::Home(id) if founded_in == Some(turn) => Move::Preferred(id).delay(),
            _ => to.delay(),
        };
        let is_due =
            |(to, _, since): &mut (Move, u64, Instant)| since.elapsed() >= delay(*to).max(pause);
        let Some((to, ..)) = planned.take_if(is_due) else {
            continue;
        };
        match carry_out(&handoff, to).await {
            Ok(true) => {}
            Ok(false) => drop(unfit.insert(to.voter(), turn)),
            Err(error) => {
                failed = Some((turn, (delay(to).max(pause) * 2).min(MAX_PAUSE)));
                let (to, error) = (handoff.election.name_of(to.voter()), format!("{error:#}"));
                tracing::warn!(to, error, "the preferred node does not take the role");
            }
        }
    }
}

/// Gives the role to a better voter that is just starting. The workers finish their jobs first.
async fn welcome(handoff: &Arc<Handoff>, to: Move, is_first_home: bool) {
    let view = handoff.election.view_with_addresses();
    let is_wanted = match to {
        Move::Preferred(_) => true,
        // Nobody has asked for a failover, or for the start that follows it.
        Move::Home(_) => is_first_home || handoff.cluster.was_handed(view.epoch),
        Move::Nearer(_) => false,
    };
    let Some(member) = view.voters.get(&to.voter()).filter(|_| is_wanted) else {
        return;
    };
    let is_due = |node: Overview| {
        node.is_arriving && node.is_willing() && node.illness.is_none() && suits(handoff, to, &node)
    };
    if !handoff.peers.overview(&member.url).await.is_ok_and(is_due) {
        return;
    }
    let moved = match handoff.roles.programs.spare_jobs().await {
        Some(_rest) => carry_out(handoff, to).await.map(drop),
        None => Err(anyhow::anyhow!("a job is still running here")),
    };
    if let Err(error) = moved {
        let (to, error) = (&member.hostname, format!("{error:#}"));
        tracing::warn!(to, error, "the preferred node does not take the role");
    }
}

/// Returns whether the cluster has got its first home.
async fn tend_home(handoff: &Handoff) -> bool {
    let home = &handoff.voters.home;
    if !handoff.node.is_primary() {
        home.forget();
        return false;
    }
    let Ok(_one) = home.saving.try_lock() else {
        return false;
    };
    // A new entry in Raft's log would keep the successor from winning at once.
    if handoff.node.role.now().ticket().is_some() {
        return false;
    }
    // After a failure the next round sets the home again. The counts of that hour may be lost.
    let tended = tokio::time::timeout(HANDOFF_PATIENCE, home.tend()).await;
    matches!(tended, Ok(Ok(true)))
}

/// Returns the replicas that follow this node, are well, and do not drain.
fn connected(handoff: &Handoff) -> Vec<NodeId> {
    let replicas = handoff.replicas.connected().into_iter();
    replicas
        .filter(|id| !handoff.ports.condition().is_reported_unfit(*id))
        .collect()
}

fn better_voter(handoff: &Handoff, others: impl Iterator<Item = NodeId>) -> Option<Move> {
    if !handoff.node.is_primary() || handoff.node.role.now().is_held() {
        return None;
    }
    let view = handoff.cluster.view();
    let voter = |id: NodeId| {
        Some(Voter {
            id,
            preference: view.state.preference(view.voters.get(&id)?),
            to_majority: handoff.cluster.round_trip_to_majority(id),
        })
    };
    choose(&voter(handoff.node.node_id)?, others.filter_map(voter))
        .filter(|to| view.state.home.is_none() || !matches!(to, Move::Nearer(_)))
}

/// Returns whether a voter would serve as well as this node.
fn suits(handoff: &Handoff, to: Move, overview: &Overview) -> bool {
    // After a deploy that has not ended, the node at home may have old code, or another home.
    let ours = &handoff.voters.identity.deployment;
    let theirs = &overview.process.deployment;
    let is_alike = theirs.release == ours.release && theirs.home == ours.home;
    handoff.ports.admission().rank(overview.fitness) >= handoff.ports.candidacy().fitness
        && (is_alike || !matches!(to, Move::Home(_)))
}

/// Returns whether the voter may have the role. It may have been restarted with another setting.
async fn carry_out(handoff: &Arc<Handoff>, to: Move) -> anyhow::Result<bool> {
    let view = handoff.election.view_with_addresses();
    let Some(member) = view.voters.get(&to.voter()) else {
        return Ok(false);
    };
    let overview = handoff.peers.overview(&member.url).await?;
    if !overview.candidate {
        return Ok(false);
    }
    if overview.is_unreached || !suits(handoff, to, &overview) {
        return Ok(true); // the move is planned again
    }
    if let Some(illness) = overview.illness {
        anyhow::bail!("it is ill: {illness}");
    }
    anyhow::ensure!(!overview.is_draining, "it drains");
    anyhow::ensure!(!overview.lacks_files, "it lacks the section `files`");
    // Programs cannot write while a handoff waits for a voter that is far behind.
    handoff.until_close_behind(to.voter()).await?;
    let _rest = handoff.roles.programs.finish_work(Pace::Patient).await;
    let why = match to {
        Move::Preferred(_) => "its region or priority is preferred",
        Move::Home(_) => "it is in the home region",
        Move::Nearer(_) => "it reaches a majority sooner",
    };
    tracing::info!(to = member.hostname, why, "moving the primary's role");
    let moving =
        handoff.hand_over_unless_held(Request::UnlessBusy, Some(to.voter()), Pace::Patient);
    moving.await.map(|_| true)
}
