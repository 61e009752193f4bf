//! Commits that wait for other nodes.
//!
//! The wait itself is in `cluster::quorum`. `mount::commits` calls it through `CommitGate`.
//!
//! | module | job |
//! |---|---|
//! | `pending` | finds the write that completes a COMMIT, and logs its transaction |
//! | `inspected` | spares the watcher its checks of such a WAL |
//! | `oversized` | the same for a transaction that is too large for memory |
//! | `unconfirmed` | a logged commit that readers do not see yet |
//! | `sqlite_model`, `tests` | a model of SQLite's writes, and the tests that use it |

pub(super) mod inspected;
pub(super) mod oversized;
pub(super) mod pending;
#[cfg(test)]
mod sqlite_model;
#[cfg(test)]
mod tests;
pub(super) mod unconfirmed;
