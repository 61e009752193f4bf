//! Answers a heartbeat that repeats the last one, without waking Raft.
//!
//! Such a heartbeat would change only times in openraft, whose timers are off (`raft_config`). So
//! the member renews its promise, and sends the same response.
//!
//! INV-LEASE-6: a response is repeated only while the vote and the log are unchanged. Each step
//! that may change them takes [`Order`], which forgets the heartbeat. A transfer does not take it,
//! because it has ended the lease (INV-LEASE-3). A lone voter and a leader that abdicates do not
//! take it either, because they follow no other node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use litefs_mutation::mutated;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use tokio::sync::{Mutex, MutexGuard};

use crate::cluster::Cluster;
use crate::raft::{RaftInstant, TypeConfig, Vote};
use crate::wire::{Answer, AppendResponse, Reply, Request, Rpc};

/// Raft gets a heartbeat again after this time. Its metrics do not show that its task hangs or has
/// panicked, and the leader must not count on such a member.
const REPEATED_FOR: Duration = Duration::from_secs(2);

/// A heartbeat that may come again.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    bytes: Bytes,
    until: RaftInstant,
    leader: Vote,
    lease: Duration,
    place: Option<u32>,
    pub(crate) response: OnceLock<Bytes>,
}

impl Heartbeat {
    /// Returns nothing for other requests.
    pub(crate) fn of(request: &Request, bytes: &[u8]) -> Option<Arc<Heartbeat>> {
        match &request.rpc {
            Rpc::Append(rpc) if rpc.entries.is_empty() => Some(Arc::new(Heartbeat {
                bytes: Bytes::copy_from_slice(bytes),
                until: TypeConfig::now() + REPEATED_FOR,
                leader: rpc.vote,
                lease: Duration::from_millis(request.asked_ms?),
                place: request.place,
                response: OnceLock::new(),
            })),
            _ => None,
        }
    }

    /// Says whether a reply accepts the leader and its log, and grants the whole lease.
    pub(crate) fn is_accepted_by(&self, (answer, granted): &Reply) -> bool {
        matches!(answer, Answer::Append(AppendResponse::Success)) && *granted == Some(self.lease)
    }
}

/// The lock that orders promises and votes. It keeps the heartbeat of its last holder.
#[derive(Debug, Default)]
pub(crate) struct Order(Mutex<Option<Arc<Heartbeat>>>);

impl Order {
    /// Takes the lock, and forgets the heartbeat.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, Option<Arc<Heartbeat>>> {
        let mut last = self.0.lock().await;
        last.take_if(|_| !mutated!(RepeatsAfterVote));
        last
    }
}

impl Cluster {
    /// Returns the response to a heartbeat that equals the last one, and renews the promise.
    pub(crate) fn answer_again(&self, request: &[u8]) -> Option<Bytes> {
        let inner = &self.inner;
        let order = inner.promise.order.0.try_lock().ok()?;
        let last = order.as_ref().filter(|last| last.bytes == request)?;
        let response = last
            .response
            .get()
            .filter(|_| TypeConfig::now() < last.until)?;
        // The metrics lag behind Raft. They only show that it has stopped, or has had a transfer.
        let follows = {
            let metrics = inner.metrics.borrow_watched();
            metrics.running_state.is_ok() && metrics.vote == last.leader
        };
        if !follows || self.has_expelled(last.leader.leader_id.voted_for) {
            return None;
        }
        let granted = inner.promise.make(&last.leader, last.lease, last.place);
        (granted == last.lease).then(|| response.clone())
    }
}
