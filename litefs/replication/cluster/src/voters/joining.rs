//! The requests of other nodes to join, and an invitation to this one.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use litefs_consensus::{Member, NodeId, View};
use parking_lot::Mutex;

use crate::election::{Election, peer};
use litefs_config::NodeUrl;
use litefs_rpc::NodeError;
use litefs_rpc::cluster::{Invitation, JoinReply, JoinRequest, NamedPeer, Peer, parse_id};

/// A request to join is forgotten unless the node repeats it within this time.
const FORGET: Duration = Duration::from_secs(10);

/// The mutexes are leaf locks.
#[derive(Debug, Default)]
pub(crate) struct Joining {
    asked: Mutex<HashMap<NodeId, (Member, Instant)>>,
    pub(crate) invitation: Mutex<Option<Invitation>>,
    /// The nodes that `lease.peers` names, with their ids if known.
    pub(crate) named: Mutex<Vec<NamedPeer>>,
    /// See `Overview::seated_release`.
    pub(crate) seated_release: Mutex<String>,
    /// Announces a request or an invitation to the loop.
    pub(crate) arrived: tokio::sync::Notify,
}

impl Joining {
    /// Begins with what the configuration says; no peer has answered yet.
    pub(crate) fn new(peers: &[NodeUrl]) -> Joining {
        let unknown = |peer: &NodeUrl| NamedPeer {
            url: peer.to_string(),
            id: None,
        };
        Joining {
            named: Mutex::new(peers.iter().map(unknown).collect()),
            ..Joining::default()
        }
    }

    /// Returns what this node knows of the nodes that its `lease.peers` names.
    pub(crate) fn named(&self) -> Vec<NamedPeer> {
        self.named.lock().clone()
    }

    /// Remembers an invitation to join a cluster.
    pub(crate) fn invited(&self, invitation: Invitation) {
        *self.invitation.lock() = Some(invitation);
        self.arrived.notify_one();
    }

    /// Returns the nodes that have asked lately.
    pub(crate) fn requests(&self) -> BTreeMap<NodeId, Member> {
        let mut asked = self.asked.lock();
        asked.retain(|_, (_, at)| at.elapsed() < FORGET);
        let requests = asked.iter().map(|(id, (member, _))| (*id, member.clone()));
        requests.collect()
    }

    /// Returns the nodes that keep asking for a vote.
    pub(crate) fn waiting(&self, view: &View) -> Vec<Peer> {
        let requests = self.requests();
        let waiting = requests.iter().filter(|(id, _)| !view.is_member(**id));
        waiting.map(|(id, member)| peer(*id, member)).collect()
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
        let ours = election.ports.cluster_id();
        let Some(cluster_id) = ours.filter(|_| election.ports.node.is_primary()) else {
            return Err(NodeError::NotPrimary {
                primary: election.ports.lag.primary_hostname(),
            });
        };
        if let Some(theirs) = request.cluster_id.as_ref().filter(|id| **id != cluster_id) {
            return Err(NodeError::Conflict {
                what: format!("this is cluster {cluster_id}, and the node belongs to {theirs}"),
                remedy: "to move it here, export the databases that you need from it, and give it \
                         an empty data directory"
                    .to_owned(),
            });
        }
        let member = Member {
            hostname: request.node.hostname.clone(),
            url: request.node.url.clone(),
            region: request.node.region.clone(),
            priority: request.node.priority,
        };
        let id = parse_id(&request.node.id)?;
        let view = election.cluster.view();
        if !view.is_member(id) && view.state.is_shut_out(id) {
            return Err(NodeError::Conflict {
                what: format!("{} was removed from cluster {cluster_id}", member.hostname),
                remedy: format!("stop it, or run `litefs cluster add {}`", member.url),
            });
        }
        self.asked.lock().insert(id, (member, Instant::now()));
        self.arrived.notify_one();
        Ok(JoinReply { cluster_id })
    }
}
