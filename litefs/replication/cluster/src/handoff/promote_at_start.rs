//! `lease.promote`: a node takes the primary's role at its start, before it runs its programs.
//!
//! Nodes often start together, and each wants the role for its migrations. So a node keeps the
//! role while it runs the setup commands (all of `exec` but the last), and the others wait.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use crate::election::Election;
use crate::primary_programs::PrimaryPrograms;
use litefs_base::timeouts::PROMOTE_AT_START;
use litefs_base::wait::Wait;

/// How long one handoff may take.
const HANDOFF: Duration = Duration::from_secs(10);
/// Pause after a refused handoff: each try holds up the primary's writers.
const RETRY: Duration = Duration::from_secs(1);

/// Returns once this node is the primary, or has given up.
pub(crate) async fn take_role(election: Arc<Election>, programs: Arc<PrimaryPrograms>) {
    // The election owns the sender, so the wait cannot fail.
    let _ = election.ports.ready.subscribe().wait_for(|is| *is).await;
    // Each recheck asks the primary again.
    let mut wait = Wait::on([&election.ports.node.hooks.role_changed]).within(PROMOTE_AT_START);
    let mut why = "the role did not arrive".to_owned();
    let (mut has_waited, mut is_over) = (false, false);
    while !election.ports.node.is_known_as_primary() {
        let illness = election.ports.condition().illness();
        if let Some(illness) = &illness {
            why = format!("this node is ill: {illness}");
        }
        if illness.is_some() || is_over {
            tracing::warn!(error = why, "lease.promote: the primary keeps its role");
            return;
        }
        match ask(&election, &programs).await {
            Ok(Answer::Coming) => {}
            Ok(Answer::InSetup) => {
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::info!("lease.promote: waiting for the primary's setup commands");
                }
                wait = wait.within(PROMOTE_AT_START);
            }
            Err(error) => why = format!("{error:#}"),
        }
        is_over = wait.next().await.is_err();
    }
}

enum Answer {
    /// This node leads, and is about to open writes.
    Coming,
    /// The primary runs its own setup commands.
    InSetup,
}

async fn ask(election: &Election, programs: &PrimaryPrograms) -> anyhow::Result<Answer> {
    let (me, peers) = (election.node_id(), &election.peers);
    let view = election.view_with_addresses();
    anyhow::ensure!(view.is_member(me), "this node has no vote");
    anyhow::ensure!(election.is_reached(), "no majority has reached this node");
    let (id, leader) = view.leader.context("no primary is known")?;
    if id == me {
        return Ok(Answer::Coming);
    }
    let overview = peers.overview(&leader.url).await?;
    // A leader that is still taking over would refuse, and that costs the long pause.
    anyhow::ensure!(overview.is_primary, "the next primary takes no writes yet");
    if overview.is_in_setup {
        return Ok(Answer::InSetup);
    }
    let patience = HANDOFF + programs.handoff_delay();
    let handed = peers.handoff(&leader.url, me, patience).await;
    if handed.is_err() {
        #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
        tokio::time::sleep(RETRY).await;
    }
    handed.map(|_| Answer::Coming)
}
