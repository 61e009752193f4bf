//! The types by which the cluster makes the proxy wait for marks, and count requests.

use futures_util::future::BoxFuture;

/// Ends with `true` once all commits of a mark are confirmed, or with `false` if one is lost.
pub type Confirming = BoxFuture<'static, bool>;

/// Ends once a mark is taken, which may need a capture. That goes on without being polled.
pub type Marking = BoxFuture<'static, Confirming>;

/// Counts a request as being in the program, until it is dropped.
pub type InFlight = std::sync::Arc<dyn Send + Sync>;
