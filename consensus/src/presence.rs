//! Keeps this node's observations of other nodes, which come from Raft's messages.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig};
use crate::view::View;

/// Observations that no decision of Raft's rests on. All are leaf locks.
#[derive(Debug, Default)]
pub struct Noticed {
    /// The members that have lost entries which they had acknowledged to this leader.
    pub(crate) reverted: Mutex<BTreeSet<NodeId>>,
    /// When a message last arrived for another node with this one's host name.
    pub(crate) misdirected_at: Mutex<Option<RaftInstant>>,
    /// The members whose requests have arrived since this node's start.
    callers: Mutex<BTreeSet<NodeId>>,
    /// A leader's request has arrived since this node's start.
    pub(crate) has_heard_leader: AtomicBool,
}

impl Noticed {
    /// Notes that the sender of a request has reached this node.
    pub(crate) fn note_caller(&self, from: NodeId) {
        self.callers.lock().insert(from);
    }

    /// Says whether a majority has reached this node at its address since its start. A voter counts
    /// for itself. A node without a vote needs only one member, because voters do not probe it.
    #[must_use]
    pub fn was_reached(&self, view: &View) -> bool {
        let mut callers = self.callers.lock().clone();
        if !view.voters.contains_key(&view.node_id) {
            return !callers.is_empty();
        }
        callers.insert(view.node_id);
        view.is_quorum(&callers)
    }

    /// Says whether a leader has reached this node at its address since its start.
    #[must_use]
    pub fn was_led(&self) -> bool {
        self.has_heard_leader.load(Ordering::Acquire)
    }

    /// Returns the members whose logs have gone back since the last call. They get the log again.
    #[must_use]
    pub fn take_reverted(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.reverted.lock())
    }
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

    /// Returns what this node has noticed of the other members.
    #[must_use]
    pub fn noticed(&self) -> &Noticed {
        &self.inner.noticed
    }

    /// Returns how long ago a cluster looked for a member with this node's address and host name.
    #[must_use]
    pub fn since_misdirected(&self) -> Option<Duration> {
        let at = *self.inner.noticed.misdirected_at.lock();
        at.map(|at| TypeConfig::now() - at)
    }
}
