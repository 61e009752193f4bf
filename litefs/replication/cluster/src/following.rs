//! Chooses the node that this one follows, and tells that primary which epoch it has accepted.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use litefs_consensus::View;
use tokio::sync::watch;

use crate::election::Election;
use crate::role::Roles;
use litefs_protocol::timing::RETRY;
use litefs_rpc::cluster::{FenceRequest, show_id};

/// Points the receiver at the primary. `target` has the address that the receiver follows.
pub struct Follower {
    pub(crate) election: Arc<Election>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) target: watch::Sender<Option<String>>,
}

impl Follower {
    /// Returns whether this node has a stream from Raft's leader.
    pub(crate) fn follows_leader(&self, view: &View, target: Option<&str>) -> bool {
        let leader = view.leader.as_ref();
        self.election.ports.is_connected.load(Ordering::Acquire)
            && leader.is_some_and(|(_, leader)| Some(leader.url.as_str()) == target)
    }

    pub(crate) fn follow(&self, view: &View) {
        if self.election.is_outsider() {
            return; // `membership` finds the primary
        }
        let Some((id, leader)) = &view.leader else {
            return; // the old primary may have lost its quorum, and still reach this node
        };
        if *id != self.election.node_id() && !self.election.ports.node.is_primary() {
            self.follow_url(&leader.url);
        }
    }

    pub(crate) fn follow_url(&self, url: &str) {
        if self.roles.ports.node.role.now().is_changing() || !self.election.is_settled() {
            return;
        }
        self.target.send_if_modified(|target| {
            let is_other = target.as_deref() != Some(url);
            if is_other {
                *target = Some(url.to_owned());
            }
            is_other
        });
    }

    /// Follows a voter that says that it has become the primary, unless Raft tells this node that.
    pub(super) fn heard_of_primary(&self, url: &str) {
        if self.election.is_without_raft(&self.election.cluster.view()) {
            self.follow_url(url);
        }
    }

    /// Follows the node that takes an epoch over, so that the stream waits there when writes open.
    /// If that node loses the election, Raft names another.
    pub(crate) fn expect_primary(&self, request: &FenceRequest) {
        let election = &self.election;
        let view = election.view_with_addresses();
        let sender = (view.voters.iter()).find(|(id, _)| show_id(**id) == request.node);
        if let Some((id, member)) = sender
            && request.epoch >= view.epoch.max(election.ports.newest_epoch())
            && view.leader.as_ref().is_none_or(|(leader, _)| leader == id)
            && *id != election.node_id()
            && !election.ports.node.is_primary()
        {
            self.follow_url(&member.url);
        }
    }
}

/// Tells the primary of each epoch that this node has accepted it. Runs until the process ends.
pub(crate) async fn tell_accepted(election: Arc<Election>) {
    let mut accepted = election.ports.epochs.watch_accepted();
    let (peers, mut views) = (&election.peers, election.cluster.watch());
    while accepted.changed().await.is_ok() {
        loop {
            let epoch = *accepted.borrow_and_update();
            let view = peers.with_addresses(views.borrow_and_update().clone());
            if view.epoch > epoch || epoch == 0 {
                break;
            }
            let request = election.request(epoch);
            // A node that was away still has an earlier leader. One of version 0.5 would take the
            // news, and the primary would never count this node (INV-QUORUM-1).
            if let Some((_, leader)) = view.leader.filter(|_| view.epoch == epoch)
                && peers.accepted(&leader.url, &request).await.is_ok()
            {
                break;
            }
            // The stream may be here before Raft knows the leader.
            if let Ok(Err(_)) = tokio::time::timeout(RETRY, views.changed()).await {
                return;
            }
        }
    }
}
