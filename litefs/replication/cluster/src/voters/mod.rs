//! The primary looks after the members: it admits nodes, learns their new addresses, and moves
//! votes away from nodes that are gone. `protocol::voter_selection` has the rules.
//!
//! Raft's heartbeats show who is silent. The primary asks the members for more only when something
//! has changed.
//!
//! INV-ELECT-3 holds here: a node gets a vote only after it has caught up.

mod change;
pub(crate) mod joining;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::join_all;
use litefs_consensus::{Cluster, Command, Member, NodeId, View};
use parking_lot::Mutex;

use self::joining::Joining;
use crate::election::Election;
use crate::home::Keeper;
use crate::identity::{Identity, check_is_no_copy};
use crate::peers::Peers;
use crate::ports::Ports;
use litefs_base::timeouts::VOTER_SILENCE;
use litefs_db::NodeContext;
use litefs_protocol::voter_selection::{
    self, Fitness, Layout, Machine, MemberKind, Node, Selection, Standing,
};
use litefs_rpc::cluster::{Overview, Process, show_id};
use litefs_stream::replicas::Replicas;

/// How soon the members are asked again while one of them is doubtful, or a change has failed.
const AGAIN: Duration = Duration::from_secs(1);

/// A node that does not answer counts as old, and not as one that runs another release.
const UNKNOWN: Machine = Machine {
    age: Duration::MAX,
    uptime: Duration::ZERO,
    release: None,
    standing: Standing::Untold,
};

/// What the primary remembers between two reviews.
#[derive(Debug, Default)]
pub(super) struct Review {
    /// What the last survey was about.
    situation: Option<Situation>,
    /// Its time and its result, while the votes depend on distances and ages.
    surveyed: Option<(Instant, Vec<Node>)>,
    /// When to repeat that survey, if its result may change.
    again_at: Option<Instant>,
    /// The members that went back in time, until they have caught up.
    reverted: BTreeSet<NodeId>,
}

/// What the seats depend on, as far as that is known without asking.
#[derive(Debug, PartialEq, Eq)]
struct Situation {
    epoch: u64,
    voters: BTreeMap<NodeId, Member>,
    standbys: BTreeMap<NodeId, Member>,
    preferred_region: String,
    home: String,
    release: String,
    /// A member that has restarted quickly may have another release.
    connected: BTreeSet<NodeId>,
    absent: BTreeSet<NodeId>,
    ill: BTreeSet<NodeId>,
    asking: BTreeSet<NodeId>,
    reverted: BTreeSet<NodeId>,
}

/// Why the primary reviews the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Routine,
    /// A member has said that it stops, or that it is no candidate.
    Leaving,
    /// This standby is to become the primary.
    Handoff(NodeId),
}

/// The nodes that ask to join and have caught up.
type Newcomers = BTreeMap<NodeId, (Member, Overview)>;

/// Watches the members, and changes them on the primary.
pub(crate) struct Voters {
    pub(crate) election: Arc<Election>,
    pub(crate) cluster: Cluster,
    pub(crate) peers: Peers,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) home: Arc<Keeper>,
    /// Allows one review of the members at a time. Order: first.
    pub(crate) review: tokio::sync::Mutex<Review>,
    /// Allows one change of the voters at a time. Order: after `review`.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// When this node last began to take over. A leaf lock.
    pub(crate) opened_at: Mutex<Instant>,
}

impl Voters {
    /// Waits for the review that is under way, and makes another.
    pub(super) async fn review(&self, occasion: Occasion) -> anyhow::Result<()> {
        let mut review = self.review.lock().await;
        self.review_members(&mut review, occasion).await
    }

    /// Returns the nodes that follow this node, and have lately asked it to become members. A
    /// former primary has no streams, so it counts the nodes that followed it before. A request
    /// lasts until the review after the one that has served it.
    pub(super) fn newcomers(&self) -> Vec<NodeId> {
        let follows = |id| {
            let replica = self.replicas.list().into_iter().find(|r| r.node_id == id);
            replica.is_some_and(|replica| replica.is_connected || !self.node.is_primary())
        };
        let asked = self.joining.requests().into_keys();
        asked.filter(|id| follows(*id)).collect()
    }

    /// Returns how long a member has not answered this primary.
    pub(super) fn silence_of(&self, id: NodeId) -> Duration {
        let since_takeover = self.opened_at.lock().elapsed();
        match self.cluster.silence_of(id) {
            _ if id == self.node.node_id => Duration::ZERO,
            Some(silence) => silence.min(since_takeover),
            None => since_takeover,
        }
    }

    pub(super) fn is_absent(&self, id: NodeId) -> bool {
        self.silence_of(id) > VOTER_SILENCE.max(self.cluster.timing().lease * 3)
    }

    /// Returns how many more voters may fail, as this primary sees it. A voter with an ill disk has
    /// failed, because it takes no commit.
    pub(super) fn margin(&self, view: &View) -> Option<i64> {
        let condition = self.ports.condition();
        let has_ill_disk = |id| match id == self.node.node_id {
            true => condition.has_ill_disk(),
            false => condition
                .illness_of(id)
                .is_some_and(|ill| ill.cause.is_of_disk()),
        };
        let of = |set: &BTreeSet<NodeId>| {
            let answering = set
                .iter()
                .filter(|id| !self.is_absent(**id) && !has_ill_disk(**id));
            voter_selection::margin(set.len(), answering.count())
        };
        view.voter_sets.iter().map(of).min()
    }

    /// Changes the members where `protocol::voter_selection` says so.
    pub(super) async fn review_members(
        &self,
        review: &mut Review,
        occasion: Occasion,
    ) -> anyhow::Result<()> {
        if !self.node.is_primary() {
            // A handoff has had the lock.
            anyhow::ensure!(
                occasion == Occasion::Routine,
                "this node is not the primary"
            );
            return Ok(());
        }
        self.finish_change().await?;
        let (newcomers, failures) = self.hear_requests().await?;
        let view = self.cluster.view();
        self.note_reverted(review, &view);
        let members = || view.voters.keys().chain(view.learners.keys()).copied();
        let is_ill = |id| self.ports.condition().is_reported_unfit(id);
        let layout = match self.identity.deployment.home {
            Some(_) => Layout::Near,
            None => Layout::All,
        };
        let release = self.ports.admission().current_release().unwrap_or_default();
        let situation = Situation {
            release: release.clone(),
            epoch: view.epoch,
            voters: view.voters.clone(),
            standbys: view.learners.clone(),
            preferred_region: view.state.preferred_region.clone(),
            home: view.state.home.region.clone(),
            connected: (self.replicas.connected().into_iter())
                .filter(|_| layout == Layout::Near)
                .collect(),
            absent: members().filter(|id| self.is_absent(*id)).collect(),
            ill: members().filter(|id| is_ill(*id)).collect(),
            asking: newcomers.keys().copied().collect(),
            reverted: review.reverted.clone(),
        };
        let has_choice = view.voters.len() > 3
            // The second voter may be a new machine whose release has failed.
            || view.voters.len() == 2 && !release.is_empty()
            || !(view.learners.is_empty() && newcomers.is_empty() && review.reverted.is_empty());
        let is_due = review.situation.as_ref() != Some(&situation)
            || review.again_at.is_some_and(|at| at <= Instant::now())
            || has_choice && self.has_better_voters(review, &view);
        if occasion != Occasion::Routine || has_choice && is_due {
            review.situation = Some(situation);
            let nodes = self.survey(review, &view, &newcomers, occasion).await;
            review.surveyed = None;
            let selection = voter_selection::plan(&nodes, layout);
            let reseated = self.reseat(&view, &newcomers, &selection).await;
            review.again_at = Some(Instant::now() + AGAIN);
            reseated?;
            if selection.voters.iter().ne(view.voters.keys())
                || selection.standbys.iter().ne(view.learners.keys())
            {
                // The same situation may come back, and then needs this change again.
                review.situation = None;
            }
            let is_known =
                |node: &Node| !matches!(node.fitness, Fitness::Doubtful | Fitness::Reverted);
            // A node that is absent only by its word may be back before it falls silent.
            let is_said = |node: &Node| node.fitness == Fitness::Absent && !self.is_absent(node.id);
            if nodes.iter().all(|node| is_known(node) && !is_said(node)) {
                review.again_at = None;
                review.surveyed = (layout == Layout::Near).then(|| (Instant::now(), nodes));
            }
        }
        if !has_choice || review.again_at.is_none() {
            *self.joining.seated_release.lock() = release;
        }
        let is_ours = occasion == Occasion::Routine;
        anyhow::ensure!(failures.is_empty() || !is_ours, "{}", failures.join("; "));
        Ok(())
    }

    /// Returns whether the last survey gives other voters with the distances and ages of now.
    fn has_better_voters(&self, review: &Review, view: &View) -> bool {
        let Some((at, mut nodes)) = review.surveyed.clone() else {
            return false;
        };
        let (trips, elapsed) = (self.cluster.round_trips(), at.elapsed());
        for node in &mut nodes {
            node.round_trip = trips.get(&node.id).copied();
            let Machine { age, uptime, .. } = &mut node.machine;
            (*age, *uptime) = (age.saturating_add(elapsed), uptime.saturating_add(elapsed));
        }
        *self.home.core.lock() = voter_selection::core_regions(&nodes);
        voter_selection::plan(&nodes, Layout::Near)
            .voters
            .iter()
            .ne(view.voters.keys())
    }

    /// Ends a change of the voters that a former leader began.
    async fn finish_change(&self) -> anyhow::Result<()> {
        let view = self.election.view_with_addresses();
        let [_, .., last] = &view.voter_sets[..] else {
            return Ok(());
        };
        // The former voters are dropped, also one that was to stand by. It must be able to return.
        for (id, member) in view.voters.iter().filter(|(id, _)| !last.contains(id)) {
            if !view.state.may_return(*id) && !view.state.is_shut_out(*id) {
                let departed = Command::SetDeparted(*id, member.clone());
                self.cluster.propose(departed).await?;
            }
        }
        let goal = view.voters.iter().filter(|(id, _)| last.contains(id));
        let goal = goal.map(|(id, m)| (*id, m.url.clone())).collect();
        self.change_voters(goal, self.cluster.finish_change()).await
    }

    /// Records the new addresses of members. Returns the newcomers, and why others must wait.
    async fn hear_requests(&self) -> anyhow::Result<(Newcomers, Vec<String>)> {
        let (view, me) = (self.cluster.view(), self.node.node_id);
        let mut asked = self.joining.requests();
        asked.insert(me, self.election.me.clone());
        asked.retain(|id, member| {
            let is_served = view.member(*id) == Some(member);
            if is_served {
                self.joining.forget(*id);
            }
            !is_served
        });
        let answers = join_all(asked.values().map(|m| self.peers.overview(&m.url))).await;
        let (mut changed, mut newcomers) = (BTreeMap::new(), Newcomers::new());
        let mut failures = Vec::new();
        for ((id, member), answer) in asked.into_iter().zip(answers) {
            match (answer, view.member(id)) {
                (Ok(overview), _) if overview.node.id != show_id(id) => {}
                (Ok(overview), Some(known)) => {
                    match check_is_no_copy(&self.peers, &overview, known).await {
                        Ok(()) => drop(changed.insert(id, member)),
                        Err(error) => failures.push(format!("{error:#}")),
                    }
                }
                (Ok(overview), None) if self.has_caught_up(&overview) => {
                    newcomers.insert(id, (member, overview));
                }
                (Ok(_), None) => {}
                // This node may not reach itself where the others do.
                (Err(_), _) if id == me && !is_taken(&view, &member.url) => {
                    changed.insert(id, member);
                }
                (Err(error), _) => failures.push(format!("{error:#}")),
            }
        }
        if !changed.is_empty() {
            // All at once: they may have each other's addresses.
            self.cluster.update_members(changed).await?;
        }
        Ok((newcomers, failures))
    }

    fn has_caught_up(&self, node: &Overview) -> bool {
        node.is_witness || node.accepted_epoch == self.node.epoch() && node.process.is_ready
    }

    fn note_reverted(&self, review: &mut Review, view: &View) {
        let noticed = self.cluster.noticed().take_reverted().into_iter();
        for id in noticed.chain(self.replicas.take_reverted()) {
            if let Some(member) = view.member(id)
                && review.reverted.insert(id)
            {
                tracing::warn!(
                    node = member.hostname,
                    url = member.url,
                    "a member has lost what it had acknowledged, as after a restore of an older \
                     disk: it has no vote until it has caught up"
                );
            }
        }
        review.reverted.retain(|id| view.is_member(*id));
    }

    /// Asks all members that are not absent.
    async fn survey(
        &self,
        review: &mut Review,
        view: &View,
        newcomers: &Newcomers,
        occasion: Occasion,
    ) -> Vec<Node> {
        let me = self.node.node_id;
        let members = view.voters.iter().chain(&view.learners);
        let others = members.clone();
        let asked = others.filter(|(id, _)| **id != me && !self.is_absent(**id));
        let asked = asked.map(|(id, m)| async { (*id, self.peers.overview(&m.url).await.ok()) });
        let mut answers: HashMap<NodeId, Option<Overview>> =
            join_all(asked).await.into_iter().collect();
        answers.extend((newcomers.iter()).map(|(id, (_, overview))| (*id, Some(overview.clone()))));
        let all = members.chain(newcomers.iter().map(|(id, (member, _))| (id, member)));
        let (trips, now_ms) = (self.cluster.round_trips(), litefs_base::clock::wall_ms());
        let node = |(&id, member): (&NodeId, &Member)| {
            let answer = answers.get(&id);
            let overview = answer.and_then(Option::as_ref);
            let process = overview.map(|overview| &overview.process);
            if overview.is_some_and(|overview| self.has_caught_up(overview)) {
                review.reverted.remove(&id);
            }
            let fitness = match overview {
                _ if id == me => Fitness::Fit,
                Some(other) if other.node.id != show_id(id) => Fitness::Absent,
                Some(node) if !node.candidate && !node.is_witness => Fitness::Unwilling,
                _ if answer.is_none() || process.is_some_and(|p| p.is_leaving) => Fitness::Absent,
                _ if review.reverted.contains(&id) => Fitness::Reverted,
                Some(node)
                    if node
                        .illness
                        .as_ref()
                        .is_some_and(|ill| ill.cause.is_of_disk()) =>
                {
                    Fitness::Doubtful
                }
                Some(node) if self.has_caught_up(node) => Fitness::Fit,
                // A far voter accepts a new epoch later than a near standby.
                _ if view.stays(id) && process.is_some_and(|p| p.is_ready) => Fitness::Fit,
                _ => Fitness::Doubtful,
            };
            let own = (id == me).then(|| self.identity.process());
            let told = overview.map_or_else(|| self.ports.candidacy().fitness, |node| node.fitness);
            let describe = |process: &Process| {
                let release = process.deployment.release.as_deref();
                machine(
                    process,
                    self.ports.admission().standing(release, told),
                    now_ms,
                )
            };
            Node {
                id,
                kind: match () {
                    () if view.voters.contains_key(&id) => MemberKind::Voter,
                    () if view.learners.contains_key(&id) => MemberKind::Standby,
                    () => MemberKind::Asking,
                },
                fitness,
                is_witness: overview.is_some_and(|overview| overview.is_witness),
                is_needed: id == me || occasion == Occasion::Handoff(id),
                preference: view.state.preference(member),
                region: member.region.clone(),
                round_trip: trips.get(&id).copied(),
                machine: (own.as_ref().or(process)).map_or(UNKNOWN, describe),
                is_well: overview.is_none_or(|it| it.illness.is_none() && !it.is_draining),
                silence: self.silence_of(id),
            }
        };
        all.map(node).collect()
    }

    /// Makes the members those of a plan.
    async fn reseat(
        &self,
        view: &View,
        newcomers: &Newcomers,
        to: &Selection,
    ) -> anyhow::Result<()> {
        let members = view.voters.iter().chain(&view.learners);
        let all = || (members.clone()).chain(newcomers.iter().map(|(id, (m, _))| (id, m)));
        let among = |ids: &BTreeSet<NodeId>| -> BTreeMap<NodeId, Member> {
            let chosen = all().filter(|(id, _)| ids.contains(id));
            chosen.map(|(id, member)| (*id, member.clone())).collect()
        };
        let (voters, standbys) = (among(&to.voters), among(&to.standbys));
        if voters == view.voters && standbys == view.learners {
            return Ok(());
        }
        let stays = |id: &NodeId| voters.contains_key(id) || standbys.contains_key(id);
        let dropped: Vec<(&NodeId, &Member)> = members.clone().filter(|m| !stays(m.0)).collect();
        tracing::info!(
            voters = names(voters.values()),
            standbys = names(standbys.values()),
            dropped = names(dropped.iter().map(|(_, member)| *member)),
            "changing the members"
        );
        for (id, member) in dropped {
            let departed = Command::SetDeparted(*id, member.clone());
            self.cluster.propose(departed).await?;
        }
        let goal = voters.iter().map(|(id, m)| (*id, m.url.clone())).collect();
        let is_same = voters == view.voters;
        let change = self.cluster.set_members(voters, standbys);
        match is_same {
            true => change.await.context("change the standbys"),
            false => self.change_voters(goal, change).await,
        }
    }
}

/// A node of version 0.4.0 does not tell its age, and counts as old.
fn machine(process: &Process, standing: Standing, now_ms: i64) -> Machine {
    let deployment = &process.deployment;
    let age_ms = now_ms.saturating_sub(deployment.created_ms.unwrap_or(0));
    let age = Duration::from_millis(age_ms.try_into().unwrap_or(0));
    Machine {
        age,
        uptime: match deployment.is_first_run {
            true => age,
            false => Duration::from_millis(process.uptime_ms),
        },
        release: deployment.release.clone(),
        standing,
    }
}

fn is_taken(view: &View, url: &str) -> bool {
    let mut members = view.voters.values().chain(view.learners.values());
    members.any(|member| member.url == url)
}

/// Lists host names for the log.
pub(super) fn names<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    let mut names: Vec<&str> = members.map(|member| member.hostname.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}
