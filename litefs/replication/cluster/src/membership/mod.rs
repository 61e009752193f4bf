//! How nodes find each other and become members.
//!
//! A node without Raft's files asks its peers. If a peer belongs to a cluster, the node follows
//! that cluster's primary and asks to join. It becomes a voter once it has caught up (INV-ELECT-3).
//! If all peers answer and none belongs to a cluster, one node creates a cluster and the others
//! join it (`bootstrap`).
//!
//! A node that the primary no longer lists keeps following. It joins again by itself if it had only
//! left or fallen silent. If an operator has removed it, it waits for `litefs cluster add`. A node
//! never joins a cluster other than its own, even when invited.

pub(crate) mod bootstrap;
mod durability;
mod founding;
pub(crate) mod neighbours;
pub(crate) mod recovery;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_consensus::{Durability, View};
use tokio_util::sync::CancellationToken;

use self::bootstrap::skip_epochs;
use crate::dns::Resolver;
use crate::election::{Election, peer};
use crate::following::Follower;
use crate::handoff::Handoff;
use crate::handoff::leaving::ask_to_be_dropped;
use crate::identity::{Identity, invite_if_moved};
use crate::ports::Ports;
use crate::voters::joining::Joining;
use crate::voters::{Occasion, Voters};
use litefs_base::complaint::Complaint;
use litefs_config::NodeUrl;
use litefs_db::NodeContext;
use litefs_protocol::voter_selection::Standing;
use litefs_rpc::cluster::{
    Invitation, JoinRequest, NamedPeer, Overview, Peer, parse_id, show_id, two_clusters,
};

const LOOK: Duration = Duration::from_millis(200);
/// How often a node without a vote asks its primary for the voters.
const REFRESH: Duration = Duration::from_secs(2);
/// How long a node waits for its other peers once a primary has answered.
const OTHERS: Duration = Duration::from_millis(500);

/// A member without a stream asks its peers after this time, even if Raft knows a leader.
const WITHOUT_STREAM: Duration = Duration::from_secs(3);

/// How long nodes that are started together take to begin their cluster.
const TOGETHER: Duration = Duration::from_secs(3);

const EXPELLED: &str = "the cluster has gone on without this node (litefs cluster recover)";

/// An address, and the overview of the node there or why there is none.
type Answer = (String, anyhow::Result<Overview>);

/// The loop that finds peers and joins their cluster. On the primary it calls `Voters`.
pub(crate) struct Members {
    pub(crate) election: Arc<Election>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) voters: Arc<Voters>,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) file: FileSettings,
    pub(crate) peers: Vec<NodeUrl>,
    pub(crate) resolver: Resolver,
    pub(crate) times: Times,
}

/// What litefs.yml asks of a cluster.
pub(crate) struct FileSettings {
    durability: Durability,
    empty_start: bootstrap::EmptyStart,
}

impl FileSettings {
    pub(crate) fn new(config: &litefs_config::Resolved) -> FileSettings {
        FileSettings {
            durability: config.file_durability(),
            empty_start: match config.may_miss_a_volume() {
                true => bootstrap::EmptyStart::NeedsOrder,
                false => bootstrap::EmptyStart::Allowed,
            },
        }
    }
}

/// The moments that the loop remembers.
pub(crate) struct Times {
    /// When other nodes could first reach this one.
    started_at: Instant,
    /// When this node last had a stream, or was the primary.
    followed_at: Instant,
    /// When this node last asked other nodes.
    asked_at: Instant,
    /// When this node last asked to lose its vote.
    resigned_at: Option<Instant>,
    /// When this node last asked the voters for the durability of their files.
    compared_at: Option<Instant>,
}

impl Times {
    pub(crate) fn new(now: Instant) -> Times {
        Times {
            started_at: now,
            followed_at: now,
            asked_at: now,
            resigned_at: None,
            compared_at: None,
        }
    }
}

impl Members {
    /// Runs until the process ends.
    pub(crate) async fn run(mut self) {
        let (mut complaint, mut views) = (Complaint::new(), self.election.cluster.watch());
        loop {
            views.mark_unchanged();
            let farthest = self.election.cluster.round_trips().into_values().max();
            (self.election.peers).set_farthest(farthest.unwrap_or_default());
            let error = self.look().await.err().map(|error| format!("{error:#}"));
            match &error {
                Some(error) if complaint.admit(error, Instant::now()) => {
                    tracing::warn!(error, "the membership is not settled");
                }
                None if complaint.end() => tracing::info!("the membership is settled"),
                _ => {}
            }
            let looked_at = tokio::time::Instant::now();
            if error.is_none() && self.is_calm() {
                tokio::select! {
                    _ = views.changed() => {}
                    () = self.joining.arrived.notified() => {}
                    () = litefs_base::clock::next_second() => {}
                }
            }
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            tokio::time::sleep_until(looked_at + LOOK).await;
        }
    }

    /// Returns whether this node is a member that hears its primary, or a primary that hears all
    /// members and has no request.
    fn is_calm(&self) -> bool {
        let election = &self.election;
        let view = election.cluster.view();
        if view.member(view.node_id) != Some(&election.me)
            || election.is_outsider()
            || election.awaits_vote()
        {
            return false;
        }
        if !self.node.is_primary() {
            return election.cluster.is_led() && self.ports.is_connected.load(Ordering::Acquire);
        }
        let lease = election.cluster.timing().lease;
        let mut members = view.voters.keys().chain(view.learners.keys());
        !self.node.is_founding()
            && self.joining.requests().is_empty()
            && members.all(|id| self.voters.silence_of(*id) < lease)
    }

    async fn look(&mut self) -> anyhow::Result<()> {
        let election = self.election.clone();
        let invitation = self.joining.invitation.lock().clone();
        if election.cluster.is_expelled() {
            self.identity.bar(EXPELLED.to_owned()).await;
        }
        if !election.is_settled() {
            let (named, _) = self.named_urls(invitation.as_ref()).await;
            return self.identity.settle(&named).await;
        }
        let view = election.cluster.view();
        if self.node.is_primary() {
            self.times.followed_at = Instant::now();
            self.settled();
            election.note_seated();
            let reviewed = self.look_after_members().await;
            let founded = self.look_after_founding().await;
            self.follow_files().await.and(founded).and(reviewed)?;
            return self.remember_own_voters(&view).await;
        }
        if view.voters.keys().eq([&view.node_id]) && view.epoch < self.ports.newest_epoch() {
            return skip_epochs(&self.election, 0).await; // the cluster's beginning was interrupted
        }
        if invitation.is_none() && self.is_content(&view).await? {
            return Ok(());
        }
        let target = self.follower.target.subscribe();
        let mut overviews = self.ask_all(&view, invitation.as_ref()).await;
        *self.joining.named.lock() = overviews.iter().map(named).collect();
        self.ask_named_primary(&mut overviews).await;
        if target.has_changed()? {
            return Ok(()); // a new primary has announced itself since the first response
        }
        let ours = self.ports.cluster_id();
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
            invite_if_moved(&self.election, other).await;
            let id = parse_id(&other.node.id)?;
            let Some(member) = view.member(id) else {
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
        let no_strangers = check_no_strangers(&strangers, &self.ports);
        if ours.is_none() && invitation.is_none() {
            check_one_cluster(&others)?;
        }
        let newest = others
            .iter()
            .filter(|o| o.primary.is_some())
            .max_by_key(|o| o.epoch);
        match newest.and_then(|o| o.primary.as_ref()) {
            Some(primary) if primary.id != show_id(election.node_id()) => {
                let following = self.follow(primary, &others, &view, invitation.is_some());
                return following.await.and(no_strangers);
            }
            Some(primary) if primary.url != election.me.url => {
                self.identity.look_for_original(&primary.url).await;
            }
            _ => {}
        }
        no_strangers?;
        if !election.is_candidate() || election.cluster.is_initialized() {
            return Ok(());
        }
        // Nodes that start together miss each other for a moment, which is worth no warning.
        let begun = self.begin(overviews).await;
        begun.or_else(|error| {
            (self.times.started_at.elapsed() < TOGETHER)
                .then_some(())
                .ok_or(error)
        })
    }

    /// Does what is due for the members. Only the primary calls this.
    async fn look_after_members(&self) -> anyhow::Result<()> {
        let view = self.election.cluster.view();
        match view.stays(self.node.node_id) {
            true => self.voters.review(Occasion::Routine).await,
            false => self.handoff.make_way(&view).await,
        }
    }

    /// Says whether this node has the place that it wants, and a primary.
    async fn is_content(&mut self, view: &View) -> anyhow::Result<bool> {
        let election = self.election.clone();
        let is_connected = self.ports.is_connected.load(Ordering::Acquire);
        if is_connected {
            self.times.followed_at = Instant::now();
        }
        let id = election.node_id();
        let listed = view.member(id);
        if !election.wants_vote() {
            let is_out = listed.is_none() || election.is_outsider();
            return Ok(is_connected && is_out && self.is_primary_there().await?);
        }
        if listed != Some(&election.me) || election.is_outsider() || election.awaits_vote() {
            return Ok(false);
        }
        if election.is_witness() {
            self.ports.ready.send_replace(true);
        }
        // A member that Raft's heartbeats do not reach may have been dropped, or replaced by a
        // copy.
        let is_content =
            election.cluster.is_led() && self.times.followed_at.elapsed() < WITHOUT_STREAM;
        if is_content {
            self.remember_own_voters(view).await?;
        }
        Ok(is_content)
    }

    /// Keeps the voters beside Raft's files, so that the node finds them if those are lost.
    async fn remember_own_voters(&self, view: &View) -> anyhow::Result<()> {
        let urls = view.voters.values().map(|voter| voter.url.clone());
        self.election.remember_voters(urls.collect()).await
    }

    /// Says whether the node that this one follows is still the primary. Asks it now and then.
    async fn is_primary_there(&mut self) -> anyhow::Result<bool> {
        if self.times.asked_at.elapsed() < REFRESH {
            return Ok(true);
        }
        let Some(url) = self.follower.target.borrow().clone() else {
            return Ok(false);
        };
        let overview = self.election.peers.overview(&url).await;
        let Some(primary) = overview.ok().filter(|overview| overview.is_primary) else {
            return Ok(false);
        };
        self.times.asked_at = Instant::now();
        self.remember_voters(&primary).await.map(|()| true)
    }

    /// Keeps the voters of a primary, if it is that of this node's cluster.
    async fn remember_voters(&self, primary: &Overview) -> anyhow::Result<()> {
        if primary.cluster_id != self.ports.cluster_id() {
            return Ok(());
        }
        let urls = primary.voters.iter().map(|voter| voter.url.clone());
        self.election.remember_voters(urls.collect()).await
    }

    /// Follows the primary that the other nodes name, and asks it for this node's place.
    async fn follow(
        &mut self,
        primary: &Peer,
        others: &[&Overview],
        view: &View,
        is_invited: bool,
    ) -> anyhow::Result<()> {
        let election = self.election.clone();
        let own_word = others
            .iter()
            .find(|o| o.is_primary && o.node.id == primary.id);
        let me = peer(election.node_id(), &election.me);
        let listed = own_word.and_then(|o| {
            let mut members = o.voters.iter().chain(&o.learners);
            members.find(|member| member.id == me.id)
        });
        if let Some(listed) = listed.filter(|listed| listed.url != me.url) {
            self.identity.look_for_original(&listed.url).await;
        }
        if own_word.is_some() {
            let is_out = listed.is_none() && !view.voters.is_empty();
            if election.is_outsider.swap(is_out, Ordering::AcqRel) != is_out {
                self.node.hooks.role_changed.notify();
            }
        }
        // A voter in a newer epoch already follows the candidate that has fenced it.
        let is_news = others
            .iter()
            .any(|o| o.primary.is_some() && o.epoch >= view.epoch);
        if view.leader.is_none() && is_news || election.is_outsider() {
            self.follower.follow_url(&primary.url);
        }
        let Some(own_word) = own_word else {
            // A primary says that it is one only once a majority has its last commit. Beside a
            // witness, that majority may need this node: a new one, or one that has moved.
            let id = election.node_id();
            let known = view.member(id);
            let is_needed = view.voters.is_empty() || known.is_some_and(|m| *m != election.me);
            let may_ask = election.wants_vote() && !election.is_outsider();
            return match is_needed && may_ask {
                true => self.ask_to_join(&primary.url).await,
                false => Ok(()),
            };
        };
        if listed.is_some() && election.is_witness() {
            // No stream tells a witness that its primary is there.
            self.times.followed_at = Instant::now();
            self.ports.lag.set_primary(Some(primary.hostname.clone()));
        }
        if listed.is_some() || !election.wants_vote() {
            self.settled();
        }
        if listed.is_some()
            && has_final_voters(&election.cluster.view(), own_word)
            && has_seated_release(&election, own_word)
        {
            election.note_seated();
        }
        let remembered = self.remember_voters(own_word).await;
        let has_place = listed == Some(&me);
        match election.wants_vote() {
            false if listed.is_some() => self.resign(own_word).await?,
            true if !has_place && !election.is_leaving() => {
                if election.is_outsider() && !is_invited {
                    self.check_may_return(own_word).await?;
                }
                self.ask_to_join(&primary.url).await?;
            }
            _ => {}
        }
        remembered
    }

    /// Asks the primary to take the vote of this node, which is no candidate any more.
    async fn resign(&mut self, primary: &Overview) -> anyhow::Result<()> {
        if (self.times.resigned_at).is_none_or(|at| at.elapsed() >= REFRESH) {
            self.times.resigned_at = Some(Instant::now());
            tracing::debug!("this node is no candidate, and gives its vote up");
            ask_to_be_dropped(&self.election, &primary.node.url).await?;
        }
        Ok(())
    }

    /// Fails if an operator has taken this node out of its cluster.
    async fn check_may_return(&self, primary: &Overview) -> anyhow::Result<()> {
        let (election, Peer { url, hostname, .. }) = (&self.election, &primary.node);
        if election.peers.may_return(url, election.node_id()).await? {
            return Ok(());
        }
        // No member calls a node that was removed, and it may serve its users all the same.
        election.start.is_reached.store(true, Ordering::Release);
        anyhow::bail!(
            "this node was removed from cluster {}: {hostname} sends it nothing; stop it, or add it \
             again (litefs cluster add {})",
            primary.cluster_id.as_deref().unwrap_or_default(),
            election.me.url
        )
    }

    /// Forgets an invitation that has served its purpose.
    fn settled(&self) {
        *self.joining.invitation.lock() = None;
    }

    /// Returns the addresses of `lease.peers` and of an invitation, and the names that have none.
    async fn named_urls(&self, invitation: Option<&Invitation>) -> (Vec<String>, Vec<Answer>) {
        let found = self.peers.iter().map(|peer| self.resolver.nodes(peer));
        let found = futures_util::future::join_all(found).await;
        let (mut urls, mut failures) = (Vec::new(), Vec::new());
        for (peer, nodes) in self.peers.iter().zip(found) {
            match nodes {
                Ok(nodes) => urls.extend(nodes.iter().map(ToString::to_string)),
                Err(error) => failures.push((peer.to_string(), Err(error))),
            }
        }
        if let Some(invitation) = invitation
            && !urls.contains(&invitation.url)
        {
            urls.push(invitation.url.clone());
        }
        (urls, failures)
    }

    /// Adds the answer of the primary that the others name, unless it has been asked.
    async fn ask_named_primary(&self, answers: &mut Vec<Answer>) {
        let ours = self.ports.cluster_id();
        let known = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok());
        let known =
            known.filter(|o| o.primary.is_some() && (ours.is_none() || o.cluster_id == ours));
        let Some(primary) = known
            .max_by_key(|o| o.epoch)
            .and_then(|o| o.primary.clone())
        else {
            return;
        };
        let is_asked = |(url, answer): &Answer| {
            *url == primary.url || answer.as_ref().is_ok_and(|o| o.node.id == primary.id)
        };
        if primary.id != show_id(self.election.node_id())
            && !answers.iter().any(is_asked)
            && let Ok(overview) = self.election.peers.overview(&primary.url).await
        {
            answers.push((primary.url, Ok(overview)));
        }
    }

    async fn ask_all(&self, view: &View, invitation: Option<&Invitation>) -> Vec<Answer> {
        let election = &self.election;
        let (mut urls, mut answers) = self.named_urls(invitation).await;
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
                #[expect(clippy::disallowed_methods, reason = "a grace period")]
                tokio::time::sleep(OTHERS).await;
            };
            let overview = tokio::select! {
                overview = election.peers.overview(&url) => overview,
                () = enough => Err(anyhow::anyhow!("{url} answers later than the primary")),
            };
            // A new node hears all its peers, because they may belong to two clusters.
            let is_ours = |o: &Overview| o.cluster_id == self.ports.cluster_id();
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
            cluster_id: self.ports.cluster_id(),
            node: peer(election.node_id(), &election.me),
        };
        let reply = election.peers.join(url, &request).await?;
        if election.is_witness() && request.cluster_id.is_none() {
            // Other nodes learn it from their stream.
            self.ports.adopt_cluster_id(&reply.cluster_id)?;
        }
        Ok(())
    }
}

/// Returns whether the primary has ended the admission of this node, and this node has the result.
/// Before that, the new voters could not elect without the old ones.
fn has_final_voters(view: &View, primary: &Overview) -> bool {
    let voters = primary.voters.iter().filter_map(|it| parse_id(&it.id).ok());
    view.voter_sets == [voters.collect()]
        && !primary.is_changing
        && !primary.newcomers.contains(&show_id(view.node_id))
}

/// Returns whether the primary has chosen the voters since this node's release became current.
fn has_seated_release(election: &Election, primary: &Overview) -> bool {
    match election.ports.candidacy().standing {
        Standing::Untried => false,
        Standing::Current => (primary.seated_release.as_deref())
            .is_none_or(|seated| Some(seated) == election.ports.admission().release()),
        _ => true,
    }
}

fn named((url, overview): &Answer) -> NamedPeer {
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
fn check_no_strangers(strangers: &[&Overview], ports: &Ports) -> anyhow::Result<()> {
    let Some(other) = strangers.first() else {
        return Ok(());
    };
    let theirs = other.cluster_id.as_deref().unwrap_or_default();
    let own_count = ports.positions().len() as u64;
    let advice = two_clusters(theirs, other.database_count, own_count);
    anyhow::bail!("{} at {}: {advice}", other.node.hostname, other.node.url)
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
