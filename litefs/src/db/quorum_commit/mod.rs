//! Commits that wait for other nodes.
//!
//! | module | job |
//! |---|---|
//! | `pending` | the primary delays a COMMIT until a majority has it |
//! | `oversized` | the same for a transaction that is too large for memory |
//! | `unconfirmed` | a logged commit that readers do not see yet |
//! | `sqlite_model`, `tests` | a model of SQLite's writes, and the tests that use it |

pub(super) mod oversized;
pub(super) mod pending;
#[cfg(test)]
mod sqlite_model;
#[cfg(test)]
mod tests;
pub(super) mod unconfirmed;
