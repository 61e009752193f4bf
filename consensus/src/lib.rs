//! Who may be primary, and until when: leader election by Raft, leases, membership and the settings
//! that all nodes share.
//!
//! ```text
//!  litefs ──> Cluster ──> openraft ──> storage ──> Disk      log, identity, snapshot: docs/internals/formats/raft.md
//!               │  ^          │
//!          View, Lease        └──> wire ──> Transport         one request to one peer, bytes in, bytes out
//! ```
//!
//! Nothing here knows of databases. The epoch of a primary is its Raft term: leader ids allow one leader
//! in a term, so no two nodes ever lead in the same epoch. What holds:
//!
//! | name | rule | kept in |
//! |---|---|---|
//! | INV-LEASE-1 | a lease ends before any other node can be elected, by each node's monotonic clock | `lease`, `promise`, `campaign` |
//! | INV-LEASE-2 | a voter that starts keeps the promise it may have made before, however long that was and whatever its setting is now | `promise` |
//! | INV-LEASE-3 | an epoch whose leader began a transfer has no lease any more | `lease` |
//! | INV-LEASE-4 | after a clock jumps, a lease is unconfirmed until a majority answers | `pause` |
//! | INV-LEASE-5 | a refused connection to the leader never shortens a promise | `succession` |
//! | INV-LEASE-6 | a response to a heartbeat is repeated only while the vote and the log are unchanged | `repetition` |
//! | INV-RAFT-1 | what was acknowledged is durable: vote, log and snapshot are synced before the answer | `storage` |
//! | INV-RAFT-4 | a leader's heartbeats, and the answers to them, wait for no disk | `storage::store`, `cluster` |
//! | INV-RAFT-2 | a node without a log grants no vote: an emptied disk does not outvote data | `campaign`, `cluster` |
//! | INV-RAFT-3 | a message of another cluster, or for another node, changes nothing | `wire`, `cluster` |
//! | INV-RAFT-5 | an expelled node changes nothing, and stops when it hears so | `reform` |

mod campaign;
mod cluster;
mod command;
mod disk;
mod distance;
mod error;
mod heartbeat;
#[cfg(not(test))]
mod host_clock;
mod lease;
mod member;
mod membership;
mod network;
mod pause;
mod presence;
mod promise;
mod raft;
mod reform;
mod repetition;
mod runtime;
#[cfg(test)]
mod sim;
mod state_machine;
mod storage;
mod succession;
mod timing;
mod transport;
mod view;
mod wire;

pub use cluster::{Cluster, Options};
pub use command::{ClusterState, Command, Durability, Home};
pub use distance::PROBE_INTERVAL;
pub use error::Error;
pub use lease::Lease;
pub use member::{Member, NodeId};
pub use presence::Noticed;
pub use reform::Reform;
pub use storage::{Fault, Stored, inspect};
pub use timing::Timing;
pub use transport::{BoxFuture, Transport};
pub use view::View;
#[doc(hidden)]
pub use wire::reencode;

#[cfg(test)]
use sim::mutants::Mutant;
