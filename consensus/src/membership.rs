//! Changing who is a member, and who leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use litefs_mutation::mutated;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::type_config::TypeConfigExt;
use openraft::{ChangeMembers, EntryPayload, Membership, Precondition};

use crate::cluster::{Cluster, POLL, refused, stopped};
use crate::error::Error;
use crate::lease::Grant;
use crate::member::{Member, NodeId};
use crate::raft::TypeConfig;
use crate::timing::millis;
use crate::view::View;

/// How long a new voter may take to get the log before it is refused.
const CATCH_UP: Duration = Duration::from_secs(10);

type Change = ChangeMembers<NodeId, Member>;

impl Cluster {
    /// Makes a node a voter, and keeps all other members.
    ///
    /// # Errors
    /// `UrlInUse` if another member has the same URL, and any error of
    /// [`set_members`](Cluster::set_members).
    pub async fn add_voter(&self, id: NodeId, member: Member) -> Result<(), Error> {
        self.leading()?;
        let View {
            mut voters,
            mut learners,
            ..
        } = self.view();
        let mut others = voters
            .iter()
            .chain(&learners)
            .filter(|(other, _)| **other != id);
        if let Some((&id, _)) = others.find(|(_, other)| other.url == member.url) {
            let url = member.url;
            return Err(Error::UrlInUse { url, id });
        }
        learners.remove(&id);
        voters.insert(id, member);
        self.set_members(voters, learners).await
    }

    /// Makes these nodes the members, and drops all others. New voters get the log first, and the
    /// voters then change in one go.
    ///
    /// # Errors
    /// `NotLeader`; `NoQuorum` if the present voters could not agree to it; `NotCaughtUp`;
    /// `RemoveLeader` if this node is not among the voters; `Refused` if a lone voter gets more
    /// than one other, which its lease does not allow; `ChangeInProgress`; `Unknown`.
    pub async fn set_members(
        &self,
        voters: BTreeMap<NodeId, Member>,
        learners: BTreeMap<NodeId, Member>,
    ) -> Result<(), Error> {
        let distances = &self.inner.distances;
        distances.expect_voters(voters.keys().copied().collect());
        let result = self.replace_members(voters, learners).await;
        distances.expect_voters(BTreeSet::new());
        result
    }

    async fn replace_members(
        &self,
        voters: BTreeMap<NodeId, Member>,
        learners: BTreeMap<NodeId, Member>,
    ) -> Result<(), Error> {
        self.leading()?;
        let (view, id) = (self.view(), self.inner.node_id);
        if !voters.contains_key(&id) {
            return Err(Error::RemoveLeader { id });
        }
        if view.voters.len() == 1 && voters.len() > 2 {
            return Err(refused(&"a lone voter takes one other voter at a time"));
        }
        self.confirm().await?;
        for (id, member) in voters.iter().chain(&learners) {
            let node = BTreeMap::from([(*id, member.clone())]);
            match view.member(*id) {
                Some(known) if known == member => {}
                Some(_) => self.change(Change::SetNodes(node)).await?,
                None => self.change(Change::AddNodes(node)).await?,
            }
        }
        for (id, member) in voters.iter().filter(|(id, _)| !view.stays(**id)) {
            self.catch_up(*id, member).await?;
        }
        let is_kept = |id: &NodeId| voters.contains_key(id) || learners.contains_key(id);
        // Former voters stay as learners if any of them is to stay.
        let retain = learners.keys().any(|id| view.voters.contains_key(id));
        let ids: BTreeSet<NodeId> = voters.keys().copied().collect();
        if view.voter_sets != [ids.clone()] {
            self.change_as(Change::ReplaceAllVoters(ids), retain)
                .await?;
        }
        let former = view.voters.keys().filter(|_| retain);
        let dropped = view.learners.keys().chain(former).filter(|id| !is_kept(id));
        let dropped: BTreeSet<NodeId> = dropped.copied().collect();
        match dropped.is_empty() {
            true => Ok(()),
            false => self.change(Change::RemoveNodes(dropped)).await,
        }
    }

    /// Takes a member out of the cluster.
    ///
    /// # Errors
    /// `NotLeader`; `NoQuorum`; `NotMember`; `RemoveLeader` for this node; `ChangeInProgress`; `Unknown`.
    pub async fn remove(&self, id: NodeId) -> Result<(), Error> {
        self.leading()?;
        let view = self.view();
        if !view.is_member(id) {
            return Err(Error::NotMember { id, role: "member" });
        }
        if id == self.inner.node_id {
            return Err(Error::RemoveLeader { id });
        }
        self.confirm().await?;
        if view.learners.contains_key(&id) {
            return self.change(Change::RemoveNodes(BTreeSet::from([id]))).await;
        }
        let mut voters: BTreeSet<NodeId> = view.voters.into_keys().collect();
        voters.remove(&id);
        self.change(Change::ReplaceAllVoters(voters)).await
    }

    /// Ends a change of the voters whose leader did not live to end it: until then both the old ones and the new ones are needed.
    ///
    /// # Errors
    /// `NotLeader`; `RemoveLeader` if this node is not among the new ones: it would lead on without
    /// a vote (`removed_leader_step_down`); `ChangeInProgress`; `Unknown`.
    pub async fn finish_change(&self) -> Result<(), Error> {
        self.leading()?;
        let id = self.inner.node_id;
        if !self.view().stays(id) {
            return Err(Error::RemoveLeader { id });
        }
        self.change(Change::AddVoterIds(BTreeSet::new())).await
    }

    /// Changes what is known of members, such as their addresses. Who else is listed at one of these has moved too: its address is
    /// empty until it says where to.
    ///
    /// # Errors
    /// `NotLeader`; `NotMember`; `ChangeInProgress`; `Unknown`.
    pub async fn update_members(&self, members: BTreeMap<NodeId, Member>) -> Result<(), Error> {
        self.leading()?;
        let view = self.view();
        if let Some(id) = members.keys().find(|id| !view.is_member(**id)) {
            let (id, role) = (*id, "member");
            return Err(Error::NotMember { id, role });
        }
        let is_taken = |url: &str| members.values().any(|member| member.url == url);
        let moved = view.voters.iter().chain(&view.learners);
        let moved = moved.filter(|(id, was)| !members.contains_key(id) && is_taken(&was.url));
        let mut nodes: BTreeMap<NodeId, Member> =
            moved.map(|(id, was)| (*id, was.clone())).collect();
        nodes.values_mut().for_each(|member| member.url.clear());
        nodes.extend(members);
        self.change(Change::SetNodes(nodes)).await
    }

    /// Makes a change of the members. It is seen through even if the caller loses interest.
    async fn change(&self, change: Change) -> Result<(), Error> {
        self.change_as(change, false).await
    }

    /// With `retain`, a voter that loses its vote stays as a learner.
    async fn change_as(&self, change: Change, retain: bool) -> Result<(), Error> {
        self.until_writable().await?;
        let cluster = self.clone();
        let task = TypeConfig::spawn(async move {
            let result = cluster.write_change(change, retain).await;
            let result = result.map_err(|e| cluster.write_error(e));
            // The next change, and the lease, go by the metrics. If this fails, Raft has stopped.
            let _ = cluster.metrics_are_current().await;
            result
        });
        task.await.map_err(|e| refused(&e))?
    }

    /// Commits a change. New voters are committed together with the present ones first.
    ///
    /// openraft skips that joint step if all old and new majorities intersect (`next_membership` in
    /// its raft_state/membership_state). litefs counts majorities of its own by `View::voter_sets`,
    /// and every release sees the same steps there.
    async fn write_change(
        &self,
        change: Change,
        retain: bool,
    ) -> Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
        let raft = &self.inner.raft;
        let mut unchanged = None;
        if let Change::ReplaceAllVoters(goal) = &change {
            let present = raft.with_raft_state(|state| state.membership_state.effective().clone());
            let present = present.await?;
            let mut last_membership_log_id = *present.log_id();
            if let Some(joint) = joint_step(present.membership(), goal, retain) {
                let unchanged = [Precondition::LastMembershipLogId {
                    last_membership_log_id,
                }];
                let written = raft.append_membership(joint, EntryPayload::Blank, unchanged);
                last_membership_log_id = Some(written.await?.log_id);
            }
            unchanged = Some(Precondition::LastMembershipLogId {
                last_membership_log_id,
            });
        }
        raft.change_membership_if(change, retain, unchanged).await?;
        Ok(())
    }

    /// Waits until the metrics show the members as they are now.
    async fn metrics_are_current(&self) -> Result<(), Error> {
        let raft = &self.inner.raft;
        let now = raft
            .with_raft_state(|state| *state.membership_state.effective().log_id())
            .await
            .map_err(stopped)?;
        let mut metrics = self.inner.metrics.clone();
        while *metrics.borrow_watched().membership_config.log_id() < now {
            metrics.changed().await.map_err(|_| shut_down())?;
        }
        Ok(())
    }

    /// Waits until a member has all entries there are now, and grants a lease that has not ended
    /// when its response arrives. The leader's lease may rest on it next.
    async fn catch_up(&self, id: NodeId, member: &Member) -> Result<(), Error> {
        if id == self.inner.node_id {
            return Ok(());
        }
        let target = self.inner.metrics.borrow_watched().last_log_index;
        let arrived = async {
            self.has_log(id, target).await?;
            loop {
                let grant = self.inner.leases.grant_of(self.leading()?, id);
                // The next response is a heartbeat later, and must be in time too.
                let lasts = |g: Grant| TypeConfig::now() < g.sent + g.lease * 2 / 3;
                match grant.is_some_and(lasts) {
                    true => return Ok(()),
                    #[expect(clippy::disallowed_methods, reason = "polls the lease")]
                    false => TypeConfig::sleep(POLL).await,
                }
            }
        };
        in_time(id, member, CATCH_UP, arrived).await
    }

    /// Waits until a member has the log up to an index.
    async fn has_log(&self, id: NodeId, target: Option<u64>) -> Result<(), Error> {
        let mut metrics = self.inner.metrics.clone();
        loop {
            {
                let now = metrics.borrow_watched();
                let Some(replication) = &now.replication else {
                    return Err(self.not_leader());
                };
                let have = replication.get(&id).and_then(|last| last.as_ref());
                if have.map(|last| last.index()) >= target {
                    return Ok(());
                }
            }
            metrics.changed().await.map_err(|_| shut_down())?;
        }
    }

    /// Hands leadership to another voter; returns once that leads.
    ///
    /// [`lease`](Cluster::lease) is gone for good in this epoch from the moment the transfer begins, also if
    /// the other does not take over; then an election follows, which this node may win in a new epoch.
    /// Dropping the future does not stop a transfer that has begun.
    ///
    /// # Errors
    /// `NotLeader`; `NotMember`; `NotCaughtUp`, which changes nothing; `TransferFailed`.
    pub async fn transfer(&self, to: NodeId) -> Result<(), Error> {
        self.transfer_as(to, false).await
    }

    /// Like [`transfer`](Cluster::transfer), for a leader that has stopped writing, and whose
    /// writes the other voter has, or a majority. That voter learns so by [`was_handed`](Cluster::was_handed).
    ///
    /// # Errors
    /// As [`transfer`](Cluster::transfer).
    pub async fn transfer_drained(&self, to: NodeId) -> Result<(), Error> {
        self.transfer_as(to, true).await
    }

    async fn transfer_as(&self, to: NodeId, is_drained: bool) -> Result<(), Error> {
        let epoch = self.leading()?;
        let view = self.view();
        let Some(member) = view.voters.get(&to) else {
            return Err(Error::NotMember {
                id: to,
                role: "voter",
            });
        };
        if to == self.inner.node_id {
            return Ok(());
        }
        // A voter that is behind could not win.
        let waited = self.timing().promise;
        let target = self.inner.metrics.borrow_watched().last_log_index;
        in_time(to, member, waited, self.has_log(to, target)).await?;
        (self.inner.network.is_drained).store(is_drained, Ordering::Relaxed);
        let cluster = self.clone();
        let task = TypeConfig::spawn(async move { cluster.hand_over(epoch, to).await });
        task.await.map_err(|e| refused(&e))?
    }

    async fn hand_over(&self, epoch: u64, to: NodeId) -> Result<(), Error> {
        let inner = &self.inner;
        // INV-LEASE-3: before anybody hears that voters are free.
        if !mutated!(TransferKeepsLease) {
            inner.leases.surrender(epoch);
        }
        inner
            .raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(stopped)?;
        let is_over = |view: &View| view.epoch > epoch && view.leader.is_some();
        // The votes wait for disks.
        let waited = inner.distances.patience() * 2;
        let began = TypeConfig::now();
        let outcome = TypeConfig::timeout(waited, self.wait_until(is_over)).await;
        match outcome {
            Ok(Ok(view)) if view.leader.as_ref().is_some_and(|l| l.0 == to) => Ok(()),
            Ok(Err(error)) => Err(error),
            // This node sends no more heartbeats in the epoch, so an election follows.
            Ok(Ok(_)) | Err(_) => {
                self.abdicate(epoch);
                let waited = Duration::from_millis(millis(TypeConfig::now() - began));
                Err(Error::TransferFailed { to, waited })
            }
        }
    }

    /// Hands leadership to the voter that is furthest, then most wanted, then of the lowest id.
    ///
    /// # Errors
    /// `OnlyVoter`; else as [`transfer`](Cluster::transfer).
    pub async fn step_down(&self) -> Result<(), Error> {
        self.leading()?;
        let view = self.view();
        let best = {
            let metrics = self.inner.metrics.borrow_watched();
            let have = |id: &NodeId| metrics.replication.as_ref()?.get(id).cloned().flatten();
            let others = view.voters.iter().filter(|(id, _)| **id != view.node_id);
            let ranked =
                others.map(|(id, m)| (have(id), view.state.preference(m), std::cmp::Reverse(*id)));
            ranked.max().map(|(_, _, id)| id.0)
        };
        self.transfer(best.ok_or(Error::OnlyVoter)?).await
    }
}

/// Returns the members between the present ones and new voters. Returns `None` if the goal is one
/// of the present sets of voters, or has a node that is no member, which Raft then refuses.
fn joint_step(
    present: &Membership<NodeId, Member>,
    goal: &BTreeSet<NodeId>,
    retain: bool,
) -> Option<Membership<NodeId, Member>> {
    let sets = present.get_joint_config();
    let last = sets.last().filter(|_| !sets.contains(goal))?;
    let mut nodes: BTreeMap<_, _> = present.nodes().map(|(id, m)| (*id, m.clone())).collect();
    for id in present.voter_ids() {
        if !(retain || last.contains(&id) || goal.contains(&id)) {
            nodes.remove(&id);
        }
    }
    Membership::new(vec![last.clone(), goal.clone()], nodes).ok()
}

fn shut_down() -> Error {
    let why = "it was shut down".to_owned();
    Error::Stopped { why }
}

/// Waits at most `waited` for a member to catch up, and then fails with `NotCaughtUp`.
async fn in_time(
    id: NodeId,
    member: &Member,
    waited: Duration,
    caught_up: impl Future<Output = Result<(), Error>> + Send,
) -> Result<(), Error> {
    let url = member.url.clone();
    let result = TypeConfig::timeout(waited, caught_up).await;
    result.unwrap_or(Err(Error::NotCaughtUp { id, url, waited }))
}
