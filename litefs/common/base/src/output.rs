//! The types by which the cluster makes the proxy wait for marks, and count requests.

use futures_util::future::BoxFuture;

/// Ends with `true` once all commits of a mark are confirmed, or with `false` if one is lost.
pub type Confirming = BoxFuture<'static, bool>;

/// Ends once a mark is taken, which may need a capture. That goes on without being polled.
pub type Marking = BoxFuture<'static, Confirming>;

/// Counts a request as being in the program, until it is dropped.
pub type InFlight = std::sync::Arc<dyn Send + Sync>;

/// The latest attempts of the proxy's program to write its databases on a replica.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteAttempts {
    /// When a thread last began to ask for a write lock.
    pub began_at: Option<std::time::Instant>,
    /// Another program was the last to ask for a lock, so the commits on this node are its own.
    pub is_outsiders_turn: bool,
}
