//! Keeps this node's observations of other nodes, which come from Raft's messages.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig};

/// Observations that no decision of Raft's rests on. Both are leaf locks.
#[derive(Debug, Default)]
pub(crate) struct Noticed {
    /// The members that have lost entries which they had acknowledged to this leader.
    pub(crate) reverted: Mutex<BTreeSet<NodeId>>,
    /// When a message last arrived for another node with this one's host name.
    pub(crate) misdirected_at: Mutex<Option<RaftInstant>>,
}

impl Cluster {
    /// Returns the age of the last request that a member has answered in this leader's epoch.
    #[must_use]
    pub fn silence_of(&self, id: NodeId) -> Option<Duration> {
        let epoch = self.inner.view.borrow().epoch;
        let grant = self.inner.leases.grant_of(epoch, id)?;
        Some(TypeConfig::now() - grant.sent)
    }

    /// Says whether another node sends its heartbeats to this one.
    #[must_use]
    pub fn is_led(&self) -> bool {
        let made = self.inner.promise.latest();
        made.to.is_some_and(|(_, id)| id != self.inner.node_id) && TypeConfig::now() < made.until
    }

    /// Returns the members whose logs have gone back since the last call. They get the log again.
    #[must_use]
    pub fn take_reverted(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.inner.noticed.reverted.lock())
    }

    /// Returns how long ago a cluster looked for a member with this node's address and host name.
    #[must_use]
    pub fn since_misdirected(&self) -> Option<Duration> {
        let at = *self.inner.noticed.misdirected_at.lock();
        at.map(|at| TypeConfig::now() - at)
    }
}
