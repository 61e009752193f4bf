//! Performs the steps of a handoff after its preparation, in the order that `protocol::role` gives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use litefs_consensus::NodeId;
use litefs_ltx::{Checksum, Pos};
use tokio::task::{JoinHandle, spawn_blocking};

use super::Handoff;
use crate::role::{EndsOnPanic, Roles};
use litefs_base::timeouts::DRAIN;
use litefs_base::wait::{Wait, WaitError};
use litefs_db::range::Applied;
use litefs_protocol::role::{Action, Event, Outcome, Step, Ticket};
use litefs_protocol::timing::HANDOFF_PATIENCE;
use litefs_rpc::cluster::Overview;

/// How long the stream may take to send `Decided` for the last commit.
const DECIDED: Duration = Duration::from_millis(20);
/// How often an ill node asks its successor whether it has taken over.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// One move of the role to a voter.
pub(super) struct Run {
    pub(super) handoff: Arc<Handoff>,
    pub(super) to: NodeId,
    /// Whether that voter was close behind when writes stopped.
    pub(super) is_close: bool,
}

impl Run {
    /// Sends an event, and performs the steps that follow, until the lead has moved or stays.
    /// Returns which of the two, and the thread that then closes or opens the databases. That one
    /// waits for the disk.
    pub(super) async fn after(&self, mut event: Event) -> (anyhow::Result<()>, JoinHandle<()>) {
        let _ends = EndsOnPanic;
        let (roles, mut result) = (self.handoff.roles.clone(), Ok(()));
        let last = loop {
            event = match roles.send(event) {
                Ok(Some(Action::Step(ticket))) if ticket.step != Step::Reopening => {
                    result = self.step(ticket).await;
                    Event::Stepped(ticket, self.outcome_of(&result))
                }
                Ok(Some(Action::Transfer { epoch, is_drained })) => {
                    result = self.transfer(epoch, is_drained).await;
                    let is_done = result.is_ok();
                    Event::Transferred { epoch, is_done }
                }
                Ok(last) if matches!(event, Event::Transferred { .. }) => break last,
                cut_short => {
                    result = result.and(Err(anyhow::anyhow!(
                        "the epoch ended, or this node is passing the lead on already"
                    )));
                    break cut_short.ok().flatten();
                }
            };
        };
        (result, spawn_blocking(move || end(&roles, last)))
    }

    async fn step(&self, ticket: Ticket) -> anyhow::Result<()> {
        let roles = self.handoff.roles.clone();
        match ticket.step {
            Step::Closing => {
                let patience = HANDOFF_PATIENCE + self.handoff.peers.slack();
                spawn_blocking(move || roles.close_all(ticket, patience)).await?
            }
            Step::Draining => self.drain(ticket.epoch).await,
            Step::Salvaging => {
                let closing = spawn_blocking(move || roles.close_most(ticket));
                let _ = tokio::time::timeout(HANDOFF_PATIENCE, closing).await;
                // A successor that stays behind fetches the rest from the other nodes.
                let _ = self.handoff.until_close_behind(self.to).await;
                Ok(())
            }
            step => unreachable!("{step:?} has its own performer"),
        }
    }

    fn outcome_of(&self, result: &anyhow::Result<()>) -> Outcome {
        let Err(error) = result else {
            return Outcome::Done;
        };
        let mut causes = error.chain().filter_map(|cause| {
            let cause = cause.downcast_ref::<std::io::Error>()?;
            cause.raw_os_error()
        });
        let is_of_disk = self.handoff.ports.condition().has_ill_disk()
            || causes.any(|errno| matches!(errno, libc::ENOSPC | libc::EDQUOT | libc::EROFS));
        match is_of_disk {
            true => Outcome::DiskFailed,
            false => Outcome::Failed,
        }
    }

    /// Ends the lease, and has the voter stand for election at once.
    async fn transfer(&self, epoch: u64, is_drained: bool) -> anyhow::Result<()> {
        let Handoff { cluster, peers, .. } = &*self.handoff;
        if is_drained {
            return (cluster.transfer_drained(self.to).await).context("transfer the lead");
        }
        let view = self.handoff.election.view_with_addresses();
        let member = (view.voters.get(&self.to)).context("the node is not a voter")?;
        tracing::warn!(
            epoch,
            to = member.hostname,
            "this node cannot do a primary's job, and ends its lease"
        );
        // Raft on this node learns of the next epoch only once it can write.
        let has_taken_over = async {
            let has_role = |overview: Overview| overview.is_primary && overview.epoch > epoch;
            while !peers.overview(&member.url).await.is_ok_and(has_role) {
                #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
                tokio::time::sleep(ASK_AGAIN).await;
            }
        };
        tokio::select! {
            transferred = cluster.transfer(self.to) => transferred.context("transfer the lead"),
            () = has_taken_over => Ok(()),
        }
    }

    /// Waits for the voter to have each commit. If it was close behind, a majority will do for a
    /// `quorum` commit.
    async fn drain(&self, epoch: u64) -> anyhow::Result<()> {
        let (handoff, to) = (&self.handoff, self.to);
        let began = Instant::now();
        let signals = [
            &handoff.replicas.changed,
            &handoff.node.gates().news.changed,
        ];
        let mut wait = Wait::on(signals)
            .within(DRAIN)
            .in_role(handoff.ports.role_in(epoch));
        wait.look_at(began + DECIDED);
        for db in handoff.store.all() {
            let (pos, end) = (db.pos(), db.logged_pos());
            if end.txid.0 == 0 {
                continue;
            }
            // The other node never hears of a database that was removed before it joined.
            let is_removed = pos == end && pos.post_apply_checksum == Checksum::EMPTY;
            let has_all = |applied: &Applied| {
                applied.pos == pos && (pos == end || applied.durable == end)
                    || is_removed && applied.pos == Pos::ZERO
            };
            loop {
                let acked = handoff.replicas.acked(db.name());
                let applied = acked.iter().find(|it| it.0 == to).map(|it| it.1);
                // Responses that wait here would fail if this node stopped after the handoff.
                let is_confirmed = !db.gate().is_ahead();
                if is_confirmed
                    && applied.is_some_and(|applied| {
                        // The node shows the last commit once `Decided` arrives. This does not wait
                        // a round trip to hear so: without `Decided`, the node asks a majority
                        // itself. A gated commit has no `Decided`.
                        let is_decided = db.gate().is_on() || began.elapsed() >= DECIDED;
                        has_all(&applied) || applied.durable == end && is_decided
                    })
                {
                    break;
                }
                // The node's fence finds a commit that a majority has. Its own acknowledgement may
                // take far longer than the commit takes to get there.
                if self.is_close
                    && began.elapsed() >= DECIDED
                    && handoff.election.quorum.is_on_majority(&db, end)
                {
                    break;
                }
                match wait.next().await {
                    Ok(()) => {}
                    Err(WaitError::RoleLost) => anyhow::bail!("the epoch ended"),
                    Err(WaitError::TimedOut) => anyhow::bail!(
                        "{} did not reach {pos} on node {} within {DRAIN:?}",
                        db.name(),
                        handoff.election.name_of(to)
                    ),
                }
            }
        }
        Ok(())
    }
}

/// Performs the last actions: programs get the databases back, or lose them. Blocks.
fn end(roles: &Roles, action: Option<Action>) {
    let _ends = EndsOnPanic;
    match action {
        Some(Action::Step(ticket)) => {
            let outcome = match roles.reopen_all(ticket) {
                true => Outcome::Done,
                false => Outcome::Failed,
            };
            let next = roles.send(Event::Stepped(ticket, outcome));
            end(roles, next.ok().flatten());
        }
        Some(Action::Revoke(turn, patience)) => drop(roles.revoke(turn, patience)),
        _ => {}
    }
}
