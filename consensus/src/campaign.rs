//! An election, from both sides.
//!
//! ```text
//! candidate                            voter
//!   │ would you elect me? ──────────▶    │ its promise is about to end, and its log is not ahead
//!   │ ◀────────────────────────── yes    │ writes nothing
//!   │ its own promise ends               │
//!   │ elect me ─────────────────────▶    │ its promise has ended
//!   │ writes its vote down               │ writes its vote down, and promises
//!   │ ◀──────────── yes, with a lease    │
//! ```
//! The first round is a pre-vote. It binds no node and leaves no trace, so a voter that was cut off
//! does not depose a leader that a majority hears. The votes carry the winner's first lease.
//!
//! openraft's own timers are fixed at its start, so this module decides who may get a vote and
//! when. openraft decides by terms and logs.
//!
//! INV-RAFT-2: a node without a log grants no vote (`cluster`). It was emptied, and what it
//! acknowledged before may be nowhere else.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use litefs_mutation::mutated;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::VoteResponse;
use openraft::type_config::{AsyncRuntime as _, TypeConfigExt};
use openraft::{RaftTypeConfig, ServerState};
use parking_lot::Mutex;
use rand::RngExt as _;

use crate::cluster::Cluster;
use crate::member::{NOBODY, NodeId};
use crate::promise::Made;
use crate::raft::{LogId, RaftInstant, TypeConfig, Vote};
use crate::wire::{Answer, Rpc, VoteRequest};

/// Keeps two voters from standing at the same time. This is about order, not about safety.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// Until when this node expects responses to its pre-vote.
    asks_until: Mutex<Option<RaftInstant>>,
    /// Until when this node lets another candidate go first.
    yields_until: Mutex<Option<RaftInstant>>,
}

/// What Raft knows now.
struct RaftState {
    vote: Vote,
    last_log_id: Option<LogId>,
    is_leader: bool,
    voter_sets: Vec<BTreeSet<NodeId>>,
}

impl RaftState {
    fn would_grant(&self, rpc: &VoteRequest) -> bool {
        rpc.vote >= self.vote && rpc.last_log_id >= self.last_log_id
    }

    fn response(&self, is_granted: bool) -> VoteResponse<TypeConfig> {
        VoteResponse::new(self.vote, self.last_log_id, is_granted)
    }

    fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let is_majority = |set: &BTreeSet<NodeId>| set.intersection(nodes).count() > set.len() / 2;
        self.voter_sets.iter().all(is_majority)
    }
}

pub(crate) fn random_below(end: Duration) -> Duration {
    let mut rng = <TypeConfig as RaftTypeConfig>::AsyncRuntime::thread_rng();
    end.mul_f64(rng.random_range(0.0..1.0))
}

impl Cluster {
    async fn standing(&self) -> Result<RaftState, Fatal<TypeConfig>> {
        let asking = self.inner.raft.with_raft_state(|state| RaftState {
            vote: *state.vote_ref(),
            last_log_id: state.log_ids.last().copied(),
            is_leader: state.server_state == ServerState::Leader,
            voter_sets: (state.membership_state.effective().membership())
                .get_joint_config()
                .clone(),
        });
        asking.await
    }

    /// Asks the voters until a majority would elect this node, and stands at `due` or later.
    /// Returns also once this node has made a newer promise than `made`.
    #[expect(clippy::disallowed_methods, reason = "a timer of the election")]
    pub(crate) async fn campaign(
        &self,
        made: Made,
        due: RaftInstant,
    ) -> Result<(), Fatal<TypeConfig>> {
        let (inner, timing) = (&self.inner, made.timing);
        let (me, turns) = (inner.node_id, &inner.turns);
        // A response that is late counts in the next round.
        let mut asking = FuturesUnordered::new();
        loop {
            let yields_until = *turns.yields_until.lock();
            TypeConfig::sleep_until(yields_until.unwrap_or_else(TypeConfig::now)).await;
            let own = self.standing().await?;
            if own.is_leader || inner.promise.latest() != made {
                return Ok(());
            }
            let (began, far) = (TypeConfig::now(), inner.distances.far());
            *turns.asks_until.lock() = Some(began + far + timing.heartbeat / 2);
            let rpc = VoteRequest::new(Vote::new(own.vote.leader_id.term + 1, me), own.last_log_id);
            let voters: BTreeSet<NodeId> = own.voter_sets.iter().flatten().copied().collect();
            let others = voters.into_iter().filter(|id| *id != me);
            // A node that cannot write its vote would only bind the others.
            if inner.view.borrow().trouble.is_none() {
                asking.extend(others.map(|id| self.ask_voter(id, rpc.clone())));
            }
            let end = began + far * 2 + timing.heartbeat + random_below(timing.lease);
            let mut willing = BTreeSet::from([me]);
            while let Ok(Some((id, response))) = TypeConfig::timeout_at(end, asking.next()).await {
                match response {
                    Some(response) if response.vote_granted => drop(willing.insert(id)),
                    Some(response) => self.learn_term(response.vote, made).await?,
                    None => {}
                }
                if own.is_quorum(&willing) {
                    TypeConfig::sleep_until(due).await;
                    if *turns.yields_until.lock() == yields_until {
                        return self.stand(made).await;
                    }
                    break;
                }
            }
            TypeConfig::sleep_until(end).await;
        }
    }

    async fn ask_voter(
        &self,
        id: NodeId,
        rpc: VoteRequest,
    ) -> (NodeId, Option<VoteResponse<TypeConfig>>) {
        let (peer, patience) = (self.inner.network.peer(id), self.inner.distances.patience());
        match peer.call(Rpc::PreVote(rpc), patience).await {
            Ok(Answer::Vote(response)) => (id, Some(response)),
            _ => (id, None),
        }
    }

    /// Takes on a voter's higher term, as openraft's `handle_pre_vote_resp` does. The voter with
    /// the longest log could otherwise ask for too low a term for ever.
    async fn learn_term(&self, theirs: Vote, made: Made) -> Result<(), Fatal<TypeConfig>> {
        let inner = &self.inner;
        let _order = inner.promise.order.lock().await;
        let (own, leader) = (self.standing().await?, theirs.leader_id);
        let is_free = !own.is_leader && inner.promise.latest() == made;
        if is_free && leader.term > own.vote.leader_id.term {
            let vote = Vote::new(leader.term, leader.voted_for);
            self.give(VoteRequest::new(vote, own.last_log_id), &own)
                .await?;
        }
        Ok(())
    }

    /// Makes a follower of a leader whose transfer has failed. openraft would stay the leader and
    /// never campaign, although this node may have the only log that can win.
    pub(crate) fn abdicate(&self, epoch: u64) {
        let cluster = self.clone();
        // The vote waits for the disk, which may be the reason for the transfer.
        TypeConfig::spawn(async move {
            let own = cluster.standing().await?;
            if own.is_leader && own.vote.leader_id.term == epoch {
                let vote = Vote::new(epoch + 1, NOBODY);
                cluster
                    .give(VoteRequest::new(vote, own.last_log_id), &own)
                    .await?;
            }
            Ok::<(), Fatal<TypeConfig>>(())
        });
    }

    /// Votes for this node in the next term, unless a promise forbids it.
    pub(crate) async fn stand(&self, made: Made) -> Result<(), Fatal<TypeConfig>> {
        let inner = &self.inner;
        let _order = inner.promise.order.lock().await;
        let is_free = inner.promise.latest() == made && made.until <= TypeConfig::now();
        if is_free || mutated!(StandsWhileBound) {
            inner.raft.trigger().elect(false).await?;
            let own = self.standing().await?;
            inner.network.promise_own_vote(&own.vote);
        }
        Ok(())
    }

    /// Says whether this node would elect a candidate.
    pub(crate) async fn would_elect(
        &self,
        rpc: VoteRequest,
    ) -> Result<VoteResponse<TypeConfig>, Fatal<TypeConfig>> {
        let (inner, candidate) = (&self.inner, rpc.vote.leader_id.voted_for);
        // The request for the vote itself comes a round trip later.
        let ahead = inner.distances.to(candidate);
        self.outwait_ending_promise(ahead).await;
        self.win_back(candidate).await;
        let _order = inner.promise.order.lock().await;
        let (own, now) = (self.standing().await?, TypeConfig::now());
        // Of two candidates, the one with the longer log goes first, and then the higher id.
        let goes_first = *inner.turns.asks_until.lock() < Some(now)
            || (rpc.last_log_id, candidate) > (own.last_log_id, inner.node_id);
        let is_granted = own.would_grant(&rpc) && self.is_free(ahead) && goes_first;
        if is_granted {
            let turn = inner.distances.far() * 2 + inner.promise.latest().timing.heartbeat;
            *inner.turns.yields_until.lock() = Some(now + turn);
        }
        Ok(own.response(is_granted))
    }

    /// Answers a request for this node's vote. Returns the lease that it grants with the vote.
    pub(crate) async fn vote(
        &self,
        rpc: VoteRequest,
        asked: Option<Duration>,
    ) -> Result<(VoteResponse<TypeConfig>, Option<Duration>), Fatal<TypeConfig>> {
        let (inner, vote) = (&self.inner, rpc.vote);
        let to = Some((vote.leader_id.term, vote.leader_id.voted_for));
        let is_exempt = || rpc.leadership_transfer || inner.promise.latest().to == to;
        if !is_exempt() {
            self.outwait_ending_promise(Duration::ZERO).await;
        }
        let _order = inner.promise.order.lock().await;
        let own = self.standing().await?;
        if !own.would_grant(&rpc) || !(is_exempt() || self.is_free(Duration::ZERO)) {
            return Ok((own.response(false), None));
        }
        // A response that is on its way must not bring this node's own lease back.
        (inner.leases).surrender(vote.leader_id.term.saturating_sub(1));
        let response = self.give(rpc, &own).await?;
        let granted = asked.filter(|_| response.vote_granted).map(|asked| {
            match mutated!(VoteWithoutPromise) {
                true => asked,
                false => inner.promise.make(&vote, asked, None),
            }
        });
        Ok((response, granted))
    }

    /// Passes a request for a vote to Raft, past openraft's own check of the leader's lease.
    ///
    /// That lease never ends here (`raft_config`). openraft skips the check for a transfer from the
    /// vote that this node has (`handle_vote_req` in its engine/engine_impl.rs). So it may refuse
    /// if that vote has changed since `own`.
    async fn give(
        &self,
        rpc: VoteRequest,
        own: &RaftState,
    ) -> Result<VoteResponse<TypeConfig>, Fatal<TypeConfig>> {
        let rpc = openraft::raft::VoteRequest {
            vote: rpc.vote,
            last_log_id: rpc.last_log_id,
            leadership_transfer_from: Some(own.vote),
        };
        let given = self.inner.raft.vote(rpc).await;
        given.map_err(|error| match error {
            RaftError::Fatal(fatal) => fatal,
            RaftError::APIError(never) => match never {},
        })
    }

    /// Says whether this node has no lease, and its promises end within `ahead` (INV-LEASE-1).
    fn is_free(&self, ahead: Duration) -> bool {
        let (inner, now) = (&self.inner, TypeConfig::now());
        let made = inner.promise.latest();
        made.until <= now + ahead
            && self.overdue_at(&made) <= now
            && !inner.leases.is_backed(&inner.metrics.borrow_watched())
    }

    /// Waits until `ahead` before the end of this node's promise, if the leader is overdue.
    /// Promises end at different times, and a candidate that is refused asks again much later.
    async fn outwait_ending_promise(&self, ahead: Duration) {
        let made = self.inner.promise.latest();
        if self.overdue_at(&made) <= TypeConfig::now() {
            #[expect(clippy::disallowed_methods, reason = "a timer of the election")]
            TypeConfig::sleep_until(made.until - ahead).await;
        }
    }
}
