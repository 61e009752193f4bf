//! How nodes find each other and become members.
//!
//! A node without Raft's files asks its peers. If a peer belongs to a cluster, the node follows
//! that cluster's primary and asks to join. It becomes a voter once it has caught up (INV-ELECT-3).
//! If all peers answer and none belongs to a cluster, one node creates a cluster and the others
//! join it (`bootstrap`).
//!
//! A node learns that it was removed when the primary no longer lists it. It keeps following, and
//! asks to join again only after `litefs cluster add`. A node never joins a cluster other than its
//! own, even when invited.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use consensus::{Durability, Member, NodeId, View};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::decide::witness;
use super::dns::Resolver;
use super::election::{Election, peer};
use crate::api::NodeError;
use crate::api::cluster::{
    Invitation, JoinReply, JoinRequest, NamedPeer, Overview, Peer, parse_id, show_id,
};
use crate::api::status::Protection;
use crate::config::NodeUrl;
use crate::replication::Sink;

const LOOK: Duration = Duration::from_millis(200);
/// A request to join is forgotten unless the node repeats it within this time.
const FORGET: Duration = Duration::from_secs(10);
/// How often a node without a vote asks its primary for the voters.
const REFRESH: Duration = Duration::from_secs(2);
/// How long a node waits for its other peers once a primary has answered.
const OTHERS: Duration = Duration::from_millis(500);

/// A member without a stream asks its peers after this time, even if Raft knows a leader.
const WITHOUT_STREAM: Duration = Duration::from_secs(3);

/// Requests of other nodes to join, and an invitation to this one.
#[derive(Debug)]
pub(crate) struct Joining {
    asked: Mutex<HashMap<NodeId, (Member, Instant)>>,
    invitation: Mutex<Option<Invitation>>,
    /// The nodes that `lease.peers` names, with their ids if known.
    named: Mutex<Vec<NamedPeer>>,
}

/// The loop that finds peers, joins their cluster, and admits new voters.
pub(crate) struct Members {
    pub(crate) election: Arc<Election>,
    pub(crate) peers: Vec<NodeUrl>,
    pub(crate) resolver: Resolver,
    pub(crate) is_candidate: bool,
    pub(crate) joining: Arc<Joining>,
    /// The durability of a cluster that this node creates.
    pub(crate) durability: Durability,
    /// When this node last had a stream, or was the primary.
    pub(crate) followed_at: Instant,
    /// When this node last asked other nodes.
    pub(crate) asked_at: Instant,
}

impl Members {
    /// Runs until the process ends.
    pub(crate) async fn run(mut self) {
        let mut said = String::new();
        loop {
            let farthest = self.election.cluster.round_trips().into_values().max();
            self.election
                .peers
                .set_farthest(farthest.unwrap_or_default());
            match self.look().await {
                Ok(()) => said.clear(),
                Err(error) => {
                    let error = format!("{error:#}");
                    if error != said {
                        tracing::warn!(error, "cluster");
                        said = error;
                    }
                }
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn look(&mut self) -> anyhow::Result<()> {
        let election = self.election.clone();
        let view = election.cluster.view();
        let is_primary = election.ports.node.is_primary();
        let is_connected = election.ports.is_connected.load(Ordering::Acquire);
        if is_primary || is_connected {
            self.followed_at = Instant::now();
        }
        if is_primary {
            self.settled();
            return self.take_in(&view).await;
        }
        let is_member = view.voters.get(&election.node_id()) == Some(&election.me);
        if election.is_witness && is_member {
            election.ports.ready.send_replace(true);
        }
        let is_led = view.leader.is_some() && self.followed_at.elapsed() < WITHOUT_STREAM;
        let invitation = self.joining.invitation.lock().clone();
        let is_content = is_connected || is_led && !election.is_outsider();
        if is_member && is_content && invitation.is_none() {
            return Ok(());
        }
        let wants_vote = self.is_candidate || election.is_witness;
        if is_connected && !wants_vote && invitation.is_none() && self.is_primary_there().await? {
            return Ok(());
        }
        let target = election.target.subscribe();
        let overviews = self.ask_all(&view, invitation.as_ref()).await;
        if target.has_changed()? {
            return Ok(()); // a new primary has announced itself since the first response
        }
        *self.joining.named.lock() = overviews.iter().map(named).collect();
        let ours = Sink::cluster_id(&*election.ports);
        let wanted = ours
            .clone()
            .or(invitation.as_ref().map(|i| i.cluster_id.clone()));
        let is_of_another = |o: &&Overview| ours.is_none() && o.cluster_id != wanted;
        let (strangers, others): (Vec<&Overview>, Vec<&Overview>) = overviews
            .iter()
            .filter_map(|(_, o)| o.as_ref().ok())
            .filter(|o| invitation.is_none() || !is_of_another(o))
            .partition(|o| o.cluster_id.is_some() && ours.is_some() && o.cluster_id != ours);
        for other in &others {
            let id = parse_id(&other.node.id)?;
            let Some(member) = view.voters.get(&id).or(view.learners.get(&id)) else {
                continue;
            };
            let is_there_still = overviews.iter().any(|(url, found)| {
                *url == member.url && found.as_ref().is_ok_and(|o| o.node.id == other.node.id)
            });
            let url = match is_there_still {
                true => &member.url,
                false => &other.node.url,
            };
            election.peers.met(id, member, url);
        }
        // An address that this node remembers may have gone to another cluster. The node follows
        // its own all the same.
        let no_strangers = check_no_strangers(&strangers, ours.as_deref());
        if ours.is_none() && invitation.is_none() {
            check_one_cluster(&others)?;
        }
        let newest = others
            .iter()
            .filter(|o| o.primary.is_some())
            .max_by_key(|o| o.epoch);
        if let Some(primary) = newest.and_then(|o| o.primary.as_ref())
            && primary.id != show_id(election.node_id())
        {
            let following = self.follow(primary, &others, &view, ours, invitation.is_some());
            return following.await.and(no_strangers);
        }
        no_strangers?;
        if !self.is_candidate || election.cluster.is_initialized() {
            return Ok(());
        }
        self.begin(overviews).await
    }

    /// Says whether the node that this one follows is still the primary. Asks it now and then.
    async fn is_primary_there(&mut self) -> anyhow::Result<bool> {
        if self.asked_at.elapsed() < REFRESH {
            return Ok(true);
        }
        let Some(url) = self.election.target.borrow().clone() else {
            return Ok(false);
        };
        let overview = self.election.peers.overview(&url).await;
        let Some(primary) = overview.ok().filter(|overview| overview.is_primary) else {
            return Ok(false);
        };
        self.asked_at = Instant::now();
        self.remember_voters(&primary).await.map(|()| true)
    }

    /// Keeps the voters of a primary, if it is that of this node's cluster.
    async fn remember_voters(&self, primary: &Overview) -> anyhow::Result<()> {
        if primary.cluster_id != Sink::cluster_id(&*self.election.ports) {
            return Ok(());
        }
        let urls = primary.voters.iter().map(|voter| voter.url.clone());
        let urls = urls.filter(|url| !url.is_empty()).collect();
        self.election.remember_voters(urls).await
    }

    /// Follows the primary that the other nodes name, and asks it for a vote. `ours` is the cluster
    /// id.
    async fn follow(
        &mut self,
        primary: &Peer,
        others: &[&Overview],
        view: &View,
        ours: Option<String>,
        is_invited: bool,
    ) -> anyhow::Result<()> {
        let election = &self.election;
        let own_word = others
            .iter()
            .find(|o| o.is_primary && o.node.id == primary.id);
        let is_listed = own_word.is_some_and(|o| lists(o, &show_id(election.node_id())));
        let is_removed = own_word.is_some() && !is_listed && has_had_a_vote(view);
        election.outsider.store(is_removed, Ordering::Release);
        // A voter in a newer epoch already follows the candidate that has fenced it.
        let is_news = others
            .iter()
            .any(|o| o.primary.is_some() && o.epoch >= view.epoch);
        if view.leader.is_none() && is_news || is_removed {
            election.follow_url(&primary.url);
        }
        let is_voter = own_word.is_some_and(|o| {
            let me = show_id(election.node_id());
            o.voters.iter().any(|p| p.id == me)
        });
        if is_voter && election.is_witness {
            // No stream tells a witness that its primary is there.
            self.followed_at = Instant::now();
            election
                .ports
                .lag
                .set_primary(Some(primary.hostname.clone()));
        }
        let wants_vote = self.is_candidate || election.is_witness;
        if is_voter || !wants_vote {
            self.settled();
        }
        if wants_vote && is_removed && !is_invited {
            let fate = match Protection::of(&election.ports.dialer) {
                Protection::Tls => format!("{} sends it nothing", primary.hostname),
                _ => format!("it follows {} without a vote", primary.hostname),
            };
            anyhow::bail!(
                "this node was removed from cluster {}: {fate}; stop it, or add it again \
                     (litefs cluster add {})",
                ours.unwrap_or_default(),
                election.me.url
            );
        }
        if wants_vote {
            self.ask_to_join(&primary.url).await?;
        }
        match own_word.filter(|_| !is_voter) {
            Some(primary) => self.remember_voters(primary).await,
            None => Ok(()),
        }
    }

    /// Forgets an invitation that has served its purpose.
    fn settled(&self) {
        *self.joining.invitation.lock() = None;
    }

    async fn ask_all(
        &self,
        view: &View,
        invitation: Option<&Invitation>,
    ) -> Vec<(String, anyhow::Result<Overview>)> {
        let election = &self.election;
        let found = self.peers.iter().map(|peer| self.resolver.nodes(peer));
        let found = futures_util::future::join_all(found).await;
        let (mut urls, mut answers) = (Vec::new(), Vec::new());
        for (peer, nodes) in self.peers.iter().zip(found) {
            match nodes {
                Ok(nodes) => urls.extend(nodes.iter().map(ToString::to_string)),
                Err(error) => answers.push((peer.to_string(), Err(error))),
            }
        }
        if let Some(invitation) = invitation
            && !urls.contains(&invitation.url)
        {
            urls.push(invitation.url.clone());
        }
        for (id, member) in view.voters.iter().chain(&view.learners) {
            if *id != election.node_id() && !member.url.is_empty() && !urls.contains(&member.url) {
                urls.push(member.url.clone());
            }
        }
        for url in election.voter_urls() {
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        let has_primary = CancellationToken::new();
        let asked = urls.into_iter().map(|url| async {
            let enough = async {
                has_primary.cancelled().await;
                tokio::time::sleep(OTHERS).await;
            };
            let overview = tokio::select! {
                overview = election.peers.overview(&url) => overview,
                () = enough => Err(anyhow::anyhow!("{url} answers later than the primary")),
            };
            // A new node hears all its peers, because they may belong to two clusters.
            let is_ours = |o: &Overview| o.cluster_id == Sink::cluster_id(&*election.ports);
            if overview.as_ref().is_ok_and(|o| o.is_primary && is_ours(o)) {
                has_primary.cancel();
            }
            (url, overview)
        });
        let me = show_id(election.node_id());
        answers.extend(futures_util::future::join_all(asked).await);
        answers.retain(|(url, overview)| match overview {
            Ok(overview) => overview.node.id != me,
            Err(_) => *url != election.me.url,
        });
        answers
    }

    async fn ask_to_join(&self, url: &str) -> anyhow::Result<()> {
        let election = &self.election;
        let request = JoinRequest {
            cluster_id: Sink::cluster_id(&*election.ports),
            node: peer(election.node_id(), &election.me),
        };
        let reply = election.peers.join(url, &request).await?;
        if election.is_witness && request.cluster_id.is_none() {
            // Other nodes learn it from their stream.
            election.ports.adopt_cluster_id(&reply.cluster_id)?;
        }
        Ok(())
    }

    /// Makes voters of nodes that asked to join and have caught up.
    async fn take_in(&self, view: &View) -> anyhow::Result<()> {
        let election = &self.election;
        let mut asked: Vec<(NodeId, Member)> = {
            let mut asked = self.joining.asked.lock();
            asked.retain(|_, (_, at)| at.elapsed() < FORGET);
            asked
                .iter()
                .map(|(id, (member, _))| (*id, member.clone()))
                .collect()
        };
        if !view.stays(election.node_id()) {
            return self.make_way(view).await;
        }
        if let [_, .., last] = &view.voter_sets[..] {
            // The former leader began a change of the voters, and did not finish it.
            let now = election.peers.with_addresses(view.clone());
            let goal = now.voters.iter().filter(|(id, _)| last.contains(id));
            let goal = goal.map(|(id, m)| (*id, m.url.clone())).collect();
            let change = self.election.cluster.finish_change();
            self.election.change_voters(goal, change).await?;
        }
        if view.voters.contains_key(&election.node_id()) {
            asked.push((election.node_id(), election.me.clone()));
        }
        let (mut changed, mut new) = (BTreeMap::new(), Vec::new());
        let mut failures = Vec::new();
        for (id, member) in asked {
            let known = view.voters.get(&id);
            if known == Some(&member) {
                self.joining.asked.lock().remove(&id);
                continue;
            }
            match election.peers.overview(&member.url).await {
                Ok(overview) if overview.node.id != show_id(id) => {}
                Ok(_) if known.is_some() => drop(changed.insert(id, member)),
                Ok(overview) => new.push((id, member, overview)),
                // It may not reach itself where the others do.
                Err(_) if id == election.node_id() && !is_listed(view, &member.url) => {
                    changed.insert(id, member);
                }
                Err(error) => failures.push(format!("{error:#}")), // the others still join
            }
        }
        if !changed.is_empty() {
            // All at once: they may have each other's addresses.
            election.cluster.update_members(changed).await?;
        }
        let epoch = election.ports.node.role.epoch.load(Ordering::Acquire);
        for (id, member, overview) in new {
            let voters = election.cluster.view().voters;
            let others = voters.values().filter(|m| m.url != member.url);
            let is_ready = match overview.is_witness {
                true => witness::is_useful_beside(others.count()),
                false => overview.accepted_epoch == epoch, // it has caught up
            };
            if is_ready && let Err(error) = self.make_voter(id, member).await {
                failures.push(format!("{error:#}"));
            }
        }
        anyhow::ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }

    /// Gives the role to a voter that stays: this node was elected while it was being removed, and
    /// must not lead without a vote.
    async fn make_way(&self, view: &View) -> anyhow::Result<()> {
        let election = &self.election;
        let connected = election.replicas.list();
        let follows = |id| connected.iter().any(|r| r.is_connected && r.node_id == id);
        let stay = view
            .voters
            .iter()
            .filter(|(id, _)| view.stays(**id) && follows(**id));
        let best = stay.max_by_key(|(id, member)| (view.state.preference(member), **id));
        let (to, _) = best.context(
            "this node is being removed, and stays the primary until a remaining voter follows it",
        )?;
        election.hand_over(Some(*to)).await.map(drop)
    }

    /// Makes a voter of a node that has caught up. It replaces any member at its address.
    async fn make_voter(&self, id: NodeId, member: Member) -> anyhow::Result<()> {
        let view = self.election.cluster.view();
        let mut others = view.voters.iter().chain(&view.learners);
        let replaces = others
            .find(|(other, m)| {
                m.url == member.url && **other != self.election.node_id() && **other != id
            })
            .map(|(other, _)| *other);
        let connected = self.election.replicas.list();
        let mut connected = connected.iter().filter(|replica| replica.is_connected);
        anyhow::ensure!(
            !connected.any(|replica| Some(replica.node_id) == replaces),
            "a node that is there is listed at {}: waiting for its new address",
            member.url
        );
        tracing::info!(
            node = show_id(id),
            url = member.url,
            replaces = replaces.map(show_id),
            "taking a node in"
        );
        let stay = view.voters.iter().filter(|(id, _)| Some(**id) != replaces);
        let mut goal: BTreeMap<NodeId, String> = stay.map(|(id, m)| (*id, m.url.clone())).collect();
        goal.insert(id, member.url.clone());
        let change = self.election.cluster.add_voter(id, member, replaces);
        self.election.change_voters(goal, change).await
    }
}

fn named((url, overview): &(String, anyhow::Result<Overview>)) -> NamedPeer {
    match overview {
        Ok(overview) => NamedPeer {
            url: overview.node.url.clone(),
            id: Some(overview.node.id.clone()),
        },
        Err(_) => NamedPeer {
            url: url.clone(),
            id: None,
        },
    }
}

/// Names a peer that belongs to another cluster than this node.
fn check_no_strangers(strangers: &[&Overview], ours: Option<&str>) -> anyhow::Result<()> {
    let Some(other) = strangers.first() else {
        return Ok(());
    };
    anyhow::bail!(
        "{} at {} belongs to cluster {}, this node to {}: remove it from lease.peers, or start one of the two on an empty data directory",
        other.node.hostname,
        other.node.url,
        other.cluster_id.as_deref().unwrap_or_default(),
        ours.unwrap_or_default()
    )
}

/// Refuses to choose for a new node whose peers are members of different clusters.
fn check_one_cluster(others: &[&Overview]) -> anyhow::Result<()> {
    let mut members = others
        .iter()
        .filter(|o| o.is_member && o.cluster_id.is_some());
    let Some(one) = members.next() else {
        return Ok(());
    };
    match members.find(|other| other.cluster_id != one.cluster_id) {
        None => Ok(()),
        Some(other) => anyhow::bail!(
            "lease.peers names members of two clusters, and this node joins neither: {} at {} \
             belongs to {}, {} at {} to {}. List the nodes of one cluster only. Both clusters \
             accept writes, so keep one and move the other's databases into it (litefs export, \
             litefs import)",
            one.node.hostname,
            one.node.url,
            one.cluster_id.as_deref().unwrap_or_default(),
            other.node.hostname,
            other.node.url,
            other.cluster_id.as_deref().unwrap_or_default(),
        ),
    }
}

fn is_listed(view: &View, url: &str) -> bool {
    let mut members = view.voters.values().chain(view.learners.values());
    members.any(|member| member.url == url)
}

fn lists(overview: &Overview, id: &str) -> bool {
    let mut members = overview.voters.iter().chain(&overview.learners);
    members.any(|member| member.id == id)
}

/// Whether this node's own log has made it a voter, or has members and does not have this node
/// among them.
fn has_had_a_vote(view: &View) -> bool {
    let is =
        |members: &std::collections::BTreeMap<NodeId, Member>| members.contains_key(&view.node_id);
    is(&view.voters) || !view.voters.is_empty() && !is(&view.learners)
}

impl Joining {
    /// Begins with what the configuration says; no peer has answered yet.
    pub(crate) fn new(peers: &[NodeUrl]) -> Joining {
        let unknown = |peer: &NodeUrl| NamedPeer {
            url: peer.to_string(),
            id: None,
        };
        Joining {
            asked: Mutex::default(),
            invitation: Mutex::default(),
            named: Mutex::new(peers.iter().map(unknown).collect()),
        }
    }

    /// Returns what this node knows of the nodes that its `lease.peers` names.
    pub(crate) fn named(&self) -> Vec<NamedPeer> {
        self.named.lock().clone()
    }

    /// Remembers an invitation to join a cluster.
    pub(crate) fn invited(&self, invitation: Invitation) {
        *self.invitation.lock() = Some(invitation);
    }

    /// Returns the names of the nodes that keep asking for a vote.
    pub(super) fn waiting(&self, view: &View) -> Vec<String> {
        let asked = self.asked.lock();
        let waiting = asked
            .iter()
            .filter(|(id, (_, at))| at.elapsed() < FORGET && !view.voters.contains_key(id));
        waiting
            .map(|(_, (member, _))| member.hostname.clone())
            .collect()
    }

    /// Forgets that a node asked.
    pub(crate) fn forget(&self, node: NodeId) {
        self.asked.lock().remove(&node);
    }

    /// Queues a request to join for the loop.
    pub(crate) fn ask(
        &self,
        election: &Election,
        request: &JoinRequest,
    ) -> Result<JoinReply, NodeError> {
        let ours = Sink::cluster_id(&*election.ports);
        let Some(cluster_id) = ours.filter(|_| election.ports.node.is_primary()) else {
            return Err(NodeError::NotPrimary {
                primary: election.ports.lag.primary_hostname(),
            });
        };
        if let Some(theirs) = request.cluster_id.as_ref().filter(|id| **id != cluster_id) {
            return Err(NodeError::Conflict {
                what: format!("this is cluster {cluster_id}, and the node belongs to {theirs}"),
                remedy: "start it on an empty data directory to move it here".to_owned(),
            });
        }
        let member = Member {
            hostname: request.node.hostname.clone(),
            url: request.node.url.clone(),
            region: request.node.region.clone(),
            priority: request.node.priority,
        };
        let id = parse_id(&request.node.id)?;
        self.asked.lock().insert(id, (member, Instant::now()));
        Ok(JoinReply { cluster_id })
    }
}
