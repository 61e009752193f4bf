//! Acts on the result of each election: the node takes over, or follows.
//!
//! ```text
//! elected ─▶ fence a quorum, collect positions ─▶ fetch newer data ─▶ grant writes ─▶ announce
//! lease back in the same epoch ─▶ grant writes ─▶ announce
//! another node leads ─▶ follow it
//! ```
//! `takeover`, `fence` and `following` have the steps. `role::lease_guard` ends a turn.

use std::sync::Arc;
use std::time::Instant;

use crate::election::{LOOK, POLL};
use crate::following::Follower;
use crate::handoff::Handoff;
use crate::takeover::{EarlyFences, Winner};
use crate::witness;
use litefs_protocol::takeover::Takeover;

/// Runs until the process ends.
#[expect(clippy::disallowed_methods, reason = "polls the lease")]
pub(crate) async fn run(winner: Arc<Winner>, follower: Arc<Follower>, handoff: Arc<Handoff>) {
    let (election, ports, peers) = (&winner.election, &winner.ports, &winner.election.peers);
    let (mut takeover, clock) = (Takeover::default(), Instant::now());
    let (mut views, mut early) = (election.cluster.watch(), EarlyFences::default());
    let mut said = String::new();
    let (mut roles, mut targets) = (ports.primary.subscribe(), follower.target.subscribe());
    loop {
        roles.mark_unchanged();
        let target = targets.borrow_and_update().clone();
        let view = peers.with_addresses(views.borrow_and_update().clone());
        let lease = election.lease();
        let is_calm = match lease {
            Some(lease) => election.is_primary_in(lease.epoch) && ports.node.is_known_as_primary(),
            None => !view.is_leader && follower.follows_leader(&view, target.as_deref()),
        };
        // The view does not change when a lease comes back in the same epoch.
        let look = match lease {
            None if view.is_leader => 10 * POLL,
            _ => LOOK,
        };
        match lease {
            _ if !election.is_settled() => {}
            Some(_) if !election.is_candidate() => witness::pass_lead_on(election, &mut said).await,
            Some(lease) if !election.is_primary_in(lease.epoch) => {
                ports.announce_lead(&election.cluster.view());
                *handoff.voters.opened_at.lock() = Instant::now();
                let (epoch, early) = (lease.epoch, early.take(lease.epoch));
                if !handoff.passes_lead_on(epoch).await {
                    takeover = winner.take_over(takeover, clock, epoch, view, early).await;
                    ports.announce_lead(&election.cluster.view());
                }
            }
            Some(_) => {}
            None if view.is_candidate && election.is_candidate() => early.send(election, &view),
            None => follower.follow(&view),
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            _ = roles.changed(), if is_calm => {}
            _ = targets.changed(), if is_calm => {}
            () = litefs_base::clock::next_second(), if is_calm => {}
            () = tokio::time::sleep(look), if !is_calm => {}
        }
    }
}
