//! Implements the HTTP API for elections and membership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use litefs_consensus::{Cluster, Durability, View};

use crate::election::{Arrival, Election, peer, peers_of};
use crate::fence::{fence_here, write_reply};
use crate::following::Follower;
use crate::handoff::Handoff;
use crate::identity::{Identity, are_twins, check_is_no_copy};
use crate::membership::bootstrap::{adopted, adopts_nothing, progress};
use crate::membership::recovery::recover;
use crate::peers::Peers;
use crate::ports::Ports;
use crate::primary_programs::Pace;
use crate::voters::joining::Joining;
use crate::voters::{Occasion, Voters};
use litefs_base::wait::Wait;
use litefs_config::NodeUrl;
use litefs_db::NodeContext;
use litefs_protocol::role::Request;
use litefs_protocol::timing::ELECTION_NEWS;
use litefs_rpc::NodeError;
use litefs_rpc::client::{Client, ClientError};
use litefs_rpc::cluster::{
    Added, FenceReply, FenceRequest, HELD, Invitation, JoinReply, JoinRequest, MOVED, Overview,
    Peer, parse_id, show_id,
};
use litefs_store::identity::NEW_NODE;

/// How long this node may take to apply an agreed setting.
const SETTLE: Duration = Duration::from_millis(500);
/// How long a promotion may take.
const PROMOTE: Duration = Duration::from_secs(10);
/// How long a promotion asks again while the role is moving. A whole handoff must fit after that,
/// before the client gives up.
const ASK_AGAIN: Duration = Duration::from_secs(5);
const SEE_STATUS: &str = "see `litefs status`, and try again";

/// Answers the requests of other nodes and of the operator's commands.
pub struct Endpoints {
    pub(crate) election: Arc<Election>,
    pub(crate) cluster: Cluster,
    pub(crate) peers: Peers,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) voters: Arc<Voters>,
    pub(crate) handoff: Arc<Handoff>,
    /// The durability that litefs.yml asks for.
    pub(crate) file_durability: Durability,
}

fn failed(what: &'static str) -> impl Fn(anyhow::Error) -> NodeError {
    move |error| NodeError::NotReady(format!("{what}: {error:#}"))
}

fn another_cluster(node: &str, theirs: &str, ours: &str) -> NodeError {
    NodeError::Conflict {
        what: format!("{node} belongs to cluster {theirs}, but the request is from cluster {ours}"),
        remedy: "two clusters are never merged: to move the node, export the databases that you \
                 need from it, and start it on an empty data directory, with a node of the other \
                 cluster in lease.peers"
            .to_owned(),
    }
}

/// Refuses a node that has a history of its own.
fn check_may_join(found: &Overview, ours: &str, url: &str) -> Result<(), NodeError> {
    let node = format!("{} at {url}", found.node.hostname);
    match &found.cluster_id {
        Some(theirs) if theirs != ours => Err(another_cluster(&node, theirs, ours)),
        Some(_) => Ok(()),
        None if found.database_count > 0 => Err(NodeError::Conflict {
            what: format!(
                "{node} has {} databases and belongs to no cluster",
                found.database_count
            ),
            remedy: "export the databases that you need, and start it on an empty data directory"
                .to_owned(),
        }),
        None => Ok(()),
    }
}

fn raft_error(error: litefs_consensus::Error) -> NodeError {
    match &error {
        litefs_consensus::Error::NotLeader { leader, .. } => NodeError::NotPrimary {
            primary: leader.as_ref().map(|(_, member)| member.hostname.clone()),
        },
        litefs_consensus::Error::NoQuorum | litefs_consensus::Error::ChangeInProgress => {
            NodeError::NotReady(litefs_base::chain(&error))
        }
        _ => NodeError::conflict(litefs_base::chain(&error), "see `litefs status`"),
    }
}

impl Endpoints {
    fn check_primary(&self) -> Result<(), NodeError> {
        match self.node.is_primary() {
            true => Ok(()),
            false => Err(NodeError::NotPrimary {
                primary: self.ports.lag.primary_hostname(),
            }),
        }
    }

    /// Refuses a removal after which no majority could be reached. Raft could not finish it: the
    /// members that remain have to agree to it themselves, so there is nothing that could be
    /// forced.
    async fn check_majority_without(&self, node: u64, view: &View) -> Result<(), NodeError> {
        if !view.voters.contains_key(&node) {
            return Ok(());
        }
        let rest = view.voters.iter().filter(|(id, _)| **id != node);
        let asked = rest.map(|(id, member)| async {
            let is_here = *id == self.node.node_id;
            let answers = is_here || self.peers.responds(&member.url).await;
            (format!("{} ({})", member.hostname, member.url), answers)
        });
        let rest = futures_util::future::join_all(asked).await;
        let silent: Vec<&str> = rest
            .iter()
            .filter(|(_, answers)| !answers)
            .map(|(name, _)| name.as_str())
            .collect();
        let reached = rest.len() - silent.len();
        if reached * 2 > rest.len() {
            return Ok(());
        }
        let what = match rest.len() {
            0 => "it is the only voter".to_owned(),
            all => format!(
                "only {reached} of the {all} remaining voters can be reached, which is not a \
                 majority: no answer from {}",
                silent.join(", ")
            ),
        };
        Err(NodeError::Conflict {
            what: format!("node {} cannot be removed: {what}", show_id(node)),
            remedy: match rest.len() {
                0 => "stop it; a cluster ends with its last node".to_owned(),
                _ => "start those again, or remove them first".to_owned(),
            },
        })
    }

    /// Hands the role over, and has the new primary remove this node.
    async fn leave_for_good(&self) -> Result<(), NodeError> {
        let id = show_id(self.election.node_id());
        let handed = self.handoff.hand_over(None).await;
        let to = handed.map_err(|error| NodeError::Conflict {
            what: format!("node {id} is the primary, and no other node takes over: {error:#}"),
            remedy: "it stays a member; see `litefs status` and try again".to_owned(),
        })?;
        let failed = |why: String| NodeError::Conflict {
            what: format!(
                "{} is primary now, and did not remove node {id}: {why}",
                to.hostname
            ),
            remedy: "try again".to_owned(),
        };
        let url = (to.url.parse::<NodeUrl>()).map_err(|e| failed(e.to_string()))?;
        let client = Client::with_dialer(url, &self.ports.dialer);
        let path = format!("/v1/cluster/remove?node={id}");
        // The stream of the new primary begins when it has opened writes.
        let mut wait = Wait::on([&self.node.hooks.role_changed]).within(PROMOTE);
        loop {
            match tokio::time::timeout(PROMOTE, client.relay(&path)).await {
                Ok(Ok(_)) => return Ok(()),
                // It may not have opened writes yet.
                Ok(Err(ClientError::Status { status, .. }))
                    if status == StatusCode::SERVICE_UNAVAILABLE && wait.next().await.is_ok() => {}
                Ok(Err(error)) => return Err(failed(litefs_base::chain(&error))),
                Err(_) => return Err(failed("no answer in time".to_owned())),
            }
        }
    }

    /// Tells all members whether to refuse a node.
    async fn mark(&self, node: u64, is_removed: bool) -> Result<(), NodeError> {
        let is_known = self.cluster.view().state.removed.contains(&node) == is_removed;
        if is_known {
            return Ok(());
        }
        let mark = litefs_consensus::Command::SetRemoved { node, is_removed };
        self.cluster.propose(mark).await.map_err(raft_error)
    }

    /// Refuses a node that has the id of a member which still runs elsewhere.
    async fn check_is_no_copy(&self, found: &Overview, view: &View) -> Result<(), NodeError> {
        let id = parse_id(&found.node.id)?;
        let (name, url) = (&found.node.hostname, &found.node.url);
        if view.state.expelled.contains(&id) {
            let what = format!("`litefs cluster recover` has shut {name} at {url} out");
            return Err(NodeError::conflict(what, NEW_NODE));
        }
        if are_twins(found, &self.overview()) {
            let what = format!("{name} at {url} runs on a copy of the primary's data directory");
            return Err(NodeError::conflict(what, NEW_NODE));
        }
        let Some(listed) = view.member(id) else {
            return Ok(());
        };
        let checked = check_is_no_copy(&self.peers, found, listed).await;
        checked.map_err(|error| NodeError::conflict(format!("{error:#}"), "then add it again"))
    }

    /// INV-COPY-1
    fn check_is_settled(&self) -> Result<(), NodeError> {
        match self.election.is_settled() {
            true => Ok(()),
            false => Err(NodeError::NotReady(
                "this node has another address than before, and may be a copy".to_owned(),
            )),
        }
    }

    fn check(&self, cluster_id: &str) -> Result<(), NodeError> {
        self.check_is_settled()?;
        match self.ports.cluster_id() {
            Some(ours) if ours == cluster_id => Ok(()),
            ours => Err(NodeError::Conflict {
                what: format!(
                    "this node belongs to cluster {}, the request to {cluster_id}",
                    ours.as_deref().unwrap_or("none")
                ),
                remedy: "check lease.peers of both nodes".to_owned(),
            }),
        }
    }

    /// Asks the primary for its role. If another handoff comes first, asks the next primary.
    async fn ask_for_role(&self) -> Result<(), NodeError> {
        let patience = PROMOTE + self.handoff.roles.programs.handoff_delay();
        let id = self.election.node_id();
        let mut wait = Wait::on([&self.node.hooks.role_changed]).within(ASK_AGAIN);
        while !self.node.is_primary() {
            let outcome = match self.cluster.view().leader {
                // This node is taking over already.
                Some((leader, _)) if leader == id => Ok(()),
                Some((_, leader)) => {
                    let Err(error) = self.peers.handoff(&leader.url, id, patience).await else {
                        break;
                    };
                    let why = format!("{error:#}");
                    if why.contains(HELD) {
                        let what = format!("{HELD}, on {}", leader.hostname);
                        return Err(NodeError::conflict(what, "try again when it has ended"));
                    }
                    if !why.contains(MOVED) {
                        return Err(NodeError::conflict(why, SEE_STATUS));
                    }
                    Err(NodeError::conflict(why, SEE_STATUS))
                }
                None => Err(NodeError::NotReady("no primary is known".to_owned())),
            };
            if wait.next().await.is_err() {
                return outcome;
            }
        }
        Ok(())
    }

    /// Says what this node knows.
    pub(crate) fn overview(&self) -> Overview {
        let election = &self.election;
        let (view, node) = (self.cluster.view(), &self.node);
        let me = peer(election.node_id(), &election.me);
        let is_primary = node.is_known_as_primary();
        let primary = match &view.leader {
            // The other nodes of a new cluster must find this one, to follow it and to vote.
            _ if is_primary || node.is_founding() => Some(me.clone()),
            Some((id, member)) if *id != election.node_id() => Some(peer(*id, member)),
            _ => None,
        };
        Overview {
            cluster_id: self.ports.cluster_id(),
            node: me,
            candidate: self.election.is_candidate(),
            is_witness: election.is_witness(),
            is_member: self.cluster.is_initialized(),
            epoch: view.epoch,
            accepted_epoch: self.ports.epochs.accepted(),
            primary,
            is_primary,
            voters: peers_of(&view.voters),
            learners: peers_of(&view.learners),
            is_changing: view.voter_sets.len() > 1,
            database_count: self.ports.database_count(),
            unheld: match is_primary {
                true => self.ports.unheld(),
                false => Vec::new(),
            },
            peers: (!self.cluster.is_initialized()).then(|| self.joining.named()),
            is_in_setup: is_primary && self.node.role.now().is_held(),
            illness: self.ports.condition().illness(),
            is_draining: self.ports.condition().is_draining(),
            adopted: adopted(&self.ports),
            adopts_nothing: !self.cluster.is_initialized() && adopts_nothing(&self.ports),
            txid_sum: progress(&self.ports).1,
            process: self.identity.process(),
            newcomers: self.voters.newcomers().into_iter().map(show_id).collect(),
            may_return: false,
            knows_gated: true,
            file_durability: Some(litefs_config::show_durability(self.file_durability)),
            fitness: self.ports.candidacy().fitness,
            files: self.ports.node.placed_files().map(|files| files.section()),
            lacks_files: self.ports.store.lacks_section(),
            room: self
                .ports
                .node
                .placed_files()
                .and_then(|files| files.room()),
            is_unreached: !election.is_reached(),
            is_arriving: *election.start.arrival.lock() == Arrival::Due,
            seated_release: (self.ports.admission().release())
                .map(|_| self.joining.seated_release.lock().clone()),
        }
    }

    /// Says whether a former member may join again without an operator.
    pub(crate) fn may_return(&self, node: u64) -> bool {
        self.cluster.view().state.may_return(node)
    }

    /// Takes the votes of members that stop or are no candidates, where others remain.
    pub(crate) async fn leave(&self, request: FenceRequest) -> Result<(), NodeError> {
        self.check(&request.cluster_id)?;
        self.check_primary()?;
        let voters = self.voters.clone();
        // A change of the voters goes on even if the node that asked has stopped.
        let reviewing = tokio::spawn(async move { voters.review(Occasion::Leaving).await });
        let reviewed = reviewing.await.map_err(|e| failed("leave")(e.into()))?;
        reviewed.map_err(failed("leave"))
    }

    /// Makes the nodes that answer the voters. Those with these ids must be among them.
    pub(crate) async fn recover(
        &self,
        survivors: Vec<String>,
        is_forced: bool,
    ) -> Result<(), NodeError> {
        let recovered = async {
            let (own, durability) = (self.overview(), self.file_durability);
            let agreed = (&survivors[..], is_forced);
            match recover(&self.election, own, agreed, &self.joining, durability).await? {
                Some(url) => self.peers.recover(&url, &survivors, is_forced).await,
                None => Ok(()),
            }
        };
        recovered.await.map_err(|error| NodeError::Conflict {
            what: format!("the cluster is not recovered: {error:#}"),
            remedy: "see `litefs status`".to_owned(),
        })
    }

    /// Answers a message of Raft's.
    pub(crate) async fn raft(&self, request: Bytes) -> Result<Bytes, NodeError> {
        self.check_is_settled()?;
        Ok(self.cluster.handle(request).await)
    }

    /// Ends older epochs here, and says what this node has.
    pub(crate) async fn fence(&self, request: FenceRequest) -> Result<FenceReply, NodeError> {
        self.check(&request.cluster_id)?;
        let (roles, epoch) = (self.follower.roles.clone(), request.epoch);
        // Raft must confirm the epoch. An epoch without an election would lock the cluster out.
        let mut views = self.cluster.watch();
        let is_seen = self.ports.newest_epoch() >= epoch;
        let known = views.wait_for(|view| view.epoch >= epoch);
        let patience = ELECTION_NEWS + self.peers.slack();
        if !is_seen && tokio::time::timeout(patience, known).await.is_err() {
            return Err(NodeError::NotReady(format!(
                "this node has not heard of an election in epoch {epoch}"
            )));
        }
        let report = tokio::task::spawn_blocking(move || fence_here(&roles, epoch))
            .await
            .map_err(|e| failed("fence")(e.into()))?
            .map_err(failed("fence"))?;
        let winner = parse_id(&request.node).map(|id| self.election.name_of(id));
        let winner = winner.unwrap_or_else(|_| request.node.clone());
        tracing::info!(epoch, winner, "fenced for a new epoch");
        self.follower.expect_primary(&request);
        let mut reply = write_reply(&report);
        if self.election.is_witness() {
            let note = self.ports.data_dir.witnessed();
            reply.witnessed = Some(note.map_err(failed("fence"))?);
        }
        Ok(reply)
    }

    /// Takes a node in, or learns its new address.
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<JoinReply, NodeError> {
        self.joining.ask(&self.election, &request)
    }

    /// Tells the node at an address to join.
    pub(crate) async fn add(&self, url: String) -> Result<Added, NodeError> {
        self.check_primary()?;
        let asked = self.peers.overview(&url).await;
        let found = asked.map_err(|error| NodeError::Conflict {
            what: format!("no node that elects its primary answers at {url}: {error:#}"),
            remedy: "start `litefs mount` there with lease.type: raft, and check the address"
                .to_owned(),
        })?;
        let added = Added {
            node: found.node.clone(),
            is_candidate: found.candidate || found.is_witness,
        };
        let id = parse_id(&found.node.id)?;
        let view = self.cluster.view();
        self.check_is_no_copy(&found, &view).await?;
        if (view.voters.get(&id)).is_some_and(|voter| voter.url == found.node.url) {
            return Ok(added);
        }
        let ours = self.ports.cluster_id().unwrap_or_default();
        check_may_join(&found, &ours, &url)?;
        // Its members will talk to it there.
        let advertised = &found.node.url;
        match self.peers.overview(advertised).await {
            Ok(there) if there.node.id == found.node.id => {}
            answer => {
                let instead = match answer {
                    Ok(there) => format!("node {} answers", there.node.id),
                    Err(error) => format!("nobody answers ({error:#})"),
                };
                return Err(NodeError::Conflict {
                        what: format!(
                            "the node at {url} says that it is reached at {advertised}, and from the primary {instead} there"
                        ),
                        remedy: "set lease.advertise-url in its litefs.yml to an address that all nodes reach, and restart it".to_owned(),
                    });
            }
        }
        self.mark(id, false).await?;
        let invitation = Invitation {
            cluster_id: ours,
            url: self.election.me.url.clone(),
        };
        let invited = self.peers.invite(advertised, &invitation).await;
        invited.map_err(|error| NodeError::Conflict {
            what: format!("the node at {url} does not join: {error:#}"),
            remedy: "see its log".to_owned(),
        })?;
        tracing::info!(
            node = found.node.hostname,
            url = advertised,
            "told a node to join"
        );
        Ok(added)
    }

    /// Joins the cluster that asks for it.
    pub(crate) fn invite(&self, invitation: Invitation) -> Result<(), NodeError> {
        if let Some(ours) = self.ports.cluster_id()
            && ours != invitation.cluster_id
        {
            return Err(another_cluster("this node", &ours, &invitation.cluster_id));
        }
        tracing::info!(
            cluster = invitation.cluster_id,
            by = invitation.url,
            "told to join"
        );
        self.joining.invited(invitation);
        Ok(())
    }

    /// Where the primary is, if it is known and not this node.
    pub(crate) fn primary_elsewhere(&self) -> Option<String> {
        let election = &self.election;
        if self.node.is_primary() {
            return None;
        }
        // A node without a vote knows the primary only from its stream.
        let led = self.cluster.view().leader;
        match led.filter(|_| !election.is_outsider()) {
            Some((id, leader)) => (id != election.node_id()).then_some(leader.url),
            None => self.follower.target.borrow().clone(),
        }
    }

    /// Takes a node out.
    pub(crate) async fn remove(&self, node: u64) -> Result<(), NodeError> {
        self.check_primary()?;
        let view = self.cluster.view();
        if !view.is_member(node) {
            if view.state.departed.iter().any(|(id, _)| *id == node) {
                self.joining.forget(node);
                return self.mark(node, true).await;
            }
            return Err(NodeError::conflict(
                format!("node {} is not a member of this cluster", show_id(node)),
                "see `litefs cluster list`; a node without a vote needs no removal: stop it",
            ));
        }
        self.check_majority_without(node, &view).await?;
        if node == self.election.node_id() {
            return self.leave_for_good().await;
        }
        self.mark(node, true).await?;
        self.joining.forget(node);
        let (voters, name) = (self.voters.clone(), self.election.name_of(node));
        // The removal goes on even if the client disconnects.
        let removing = tokio::spawn(async move {
            let _review = voters.review.lock().await;
            let view = voters.cluster.view();
            if !view.is_member(node) {
                return Ok(()); // a review has dropped it meanwhile
            }
            if !view.voters.contains_key(&node) {
                return Ok(voters.cluster.remove(node).await?);
            }
            let stay = view.voters.iter().filter(|(id, _)| **id != node);
            let goal = stay.map(|(id, m)| (*id, m.url.clone())).collect();
            let change = voters.cluster.remove(node);
            voters.change_voters(goal, change).await
        });
        let removed = removing.await.map_err(|e| failed("remove")(e.into()))?;
        removed.map_err(|error| match error.downcast::<litefs_consensus::Error>() {
            Ok(error) => raft_error(error),
            Err(error) => NodeError::conflict(format!("{error:#}"), SEE_STATUS),
        })?;
        tracing::info!(node = name, id = show_id(node), "a node was removed");
        Ok(())
    }

    /// Hears that a primary takes writes now.
    pub(crate) fn opened(&self, request: FenceRequest) {
        if self.check(&request.cluster_id).is_ok() {
            self.follower.expect_primary(&request);
        }
    }

    /// Hears that a node has all that an epoch began with.
    ///
    /// The caller says it until one node takes it, so only the leader of that epoch may. A caller
    /// with an old address, or of version 0.5 with an old leader, would otherwise never count.
    pub(crate) fn accepted(&self, request: FenceRequest) -> Result<(), NodeError> {
        self.check(&request.cluster_id)?;
        let view = self.cluster.view();
        let leads = view.leader.is_some_and(|(id, _)| id == view.node_id);
        if !leads || view.epoch != request.epoch {
            return Err(NodeError::conflict(
                format!("this node does not lead epoch {}", request.epoch),
                "tell the primary",
            ));
        }
        if let Ok(id) = parse_id(&request.node) {
            self.election.quorum.accepted(id, request.epoch);
        }
        Ok(())
    }

    /// Sets when commits return, of one database or of all that have no setting of their own.
    pub(crate) async fn set_durability(
        &self,
        db: Option<String>,
        value: Option<Durability>,
    ) -> Result<Vec<String>, NodeError> {
        let set = litefs_consensus::Command::SetDurability {
            db: db.clone(),
            value,
        };
        let mut views = self.cluster.watch();
        let done = self.cluster.propose(set).await;
        done.map_err(raft_error)?;
        let is_known = views.wait_for(|view| match &db {
            Some(db) => view.state.databases.get(db).copied() == value,
            None => view.state.durability == value.unwrap_or_default(),
        });
        // A later request may have changed the setting again.
        let _ = tokio::time::timeout(SETTLE, is_known).await;
        // The promise of `gated` begins before the command returns.
        if self.node.is_primary() {
            self.ports.switch_gates_on();
        }
        self.ports.hold_commits().await;
        Ok(self.ports.unheld())
    }

    /// Sets the region whose voters are to have the primary's role; empty: none.
    pub(crate) async fn set_preferred_region(&self, region: String) -> Result<(), NodeError> {
        let cluster = &self.cluster;
        let view = cluster.view();
        let regions: BTreeSet<&str> = (view.voters.values().chain(view.learners.values()))
            .map(|member| member.region.as_str())
            .filter(|known| !known.is_empty())
            .collect();
        if !region.is_empty() && !regions.contains(region.as_str()) {
            let known: Vec<&str> = regions.into_iter().collect();
            return Err(NodeError::Conflict {
                what: format!("no voter is in region `{region}`"),
                remedy: match known.is_empty() {
                    true => "set lease.region on the voters first".to_owned(),
                    false => format!("name one of {}", known.join(", ")),
                },
            });
        }
        let mut views = cluster.watch();
        let set = litefs_consensus::Command::SetPreferredRegion(region.clone());
        cluster.propose(set).await.map_err(raft_error)?;
        let is_known = views.wait_for(|view| view.state.preferred_region == region);
        // A later request may have changed the setting again.
        let _ = tokio::time::timeout(SETTLE, is_known).await;
        Ok(())
    }

    /// Gives the primary's role to a node, or to the one that suits best.
    pub(crate) async fn handoff(&self, to: Option<u64>) -> Result<Peer, NodeError> {
        self.check_primary()?;
        match self.handoff.hand_over_unless_held(Request::UnlessHeld, to, Pace::Brisk).await {
                Ok(Some(peer)) => Ok(peer),
                Ok(None) => Err(NodeError::Conflict {
                    what: format!(
                        "handoff: {HELD}: the setup commands of `exec`, or `litefs run -promote`"
                    ),
                    remedy: "try again when it has ended".to_owned(),
                }),
                Err(error) => Err(NodeError::Conflict {
                    what: format!("handoff: {error:#}"),
                    remedy: match self.election.lease() {
                        Some(_) => "this node stays the primary; see GET /v1/cluster and try again",
                        None => "see `litefs status` for the current primary, and the log of the node that should have taken over",
                    }
                    .to_owned(),
                }),
            }
    }

    /// Keeps the primary's role on this node, once it has it, until the result is dropped.
    pub(crate) async fn hold(&self) -> Result<Box<dyn Send>, NodeError> {
        Ok(Box::new(self.handoff.roles.hold_after_handoff().await))
    }

    /// Takes the primary's role.
    pub(crate) async fn promote(&self) -> Result<Peer, NodeError> {
        let election = &self.election;
        let me = peer(election.node_id(), &election.me);
        if self.node.is_primary() {
            return Ok(me);
        }
        if election.is_witness() {
            let what = "a witness has no databases, and is never the primary";
            return Err(NodeError::conflict(what, "promote a candidate"));
        }
        if self.ports.candidacy().fitness < litefs_store::admission::Fitness::Booting {
            let what = "this node stops, or does not have the current release";
            let remedy =
                "promote another node, or make this one's release current with `litefs deploy`";
            return Err(NodeError::conflict(what, remedy));
        }
        if !election.is_settled() {
            let what = "this node has a new address, and may run on a copy of a volume";
            return Err(NodeError::conflict(what, "see its log"));
        }
        // A new node is ready a moment before it has its seat.
        let is_member = || self.cluster.view().is_member(election.node_id());
        let wait = Wait::on([&self.node.hooks.role_changed]).within(PROMOTE);
        let _ = wait.until(|| is_member() || !election.awaits_vote()).await;
        if !is_member() || !election.is_candidate() {
            let remedy = match self.election.is_candidate() {
                true => "a node becomes a voter once it has caught up; see `litefs status`",
                false => "it has `lease.candidate: false`; promote a candidate",
            };
            let what = "this node does not vote in its cluster";
            return Err(NodeError::conflict(what, remedy));
        }
        if self.ports.condition().is_draining() {
            let remedy = "run `litefs drain --undo` first";
            return Err(NodeError::conflict("this node drains", remedy));
        }
        if self.ports.store.lacks_section() && self.handoff.find_successor(None).await.is_ok() {
            let what = "the cluster replicates files, and this node lacks the section `files`";
            return Err(NodeError::conflict(what, "add it, and restart the node"));
        }
        // `litefs run -promote` holds the role. It may be the very program that keeps failing.
        if !self.node.role.now().is_held() {
            self.ports.condition().pardon_programs();
        }
        if let Some(illness) = self.ports.condition().illness() {
            let what = format!("this node is ill: {}", illness.why);
            return Err(NodeError::conflict(what, illness.cause.remedy()));
        }
        self.ask_for_role().await?;
        let wait = Wait::on([&self.node.hooks.role_changed]).within(PROMOTE);
        let promoted = wait.until(|| self.node.is_known_as_primary()).await;
        promoted.map_err(|_| NodeError::NotReady("this node did not become the primary".into()))?;
        Ok(me)
    }
}
