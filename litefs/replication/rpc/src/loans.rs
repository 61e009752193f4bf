//! Databases on loan from the primary to another node, with LiteFS's names.
//!
//! The borrower chooses the id of a loan. A request that gets status 409 must not be retried: the
//! loan has ended, or the transaction does not begin at the database's position. After any other
//! failure, a request may be retried.

use serde::{Deserialize, Serialize};

/// Answer of `POST /halt`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Loan {
    /// As it was asked for.
    pub id: String,
    /// Where the database is, as in its `-pos` file: the borrower has to come there first.
    pub pos: String,
    /// Epoch in which it is lent.
    pub epoch: u64,
    /// How long it is good unless it is renewed.
    pub ttl_ms: u64,
    /// Whether others wait for it: who does not need it gives it back.
    #[serde(default)]
    pub is_wanted: bool,
    /// How long the request waited for its turn. `ttl_ms` counts from the end of that wait.
    #[serde(default)]
    pub waited_ms: u64,
}

/// Answer of `POST /tx`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Taken {
    /// As in [`Loan`].
    #[serde(default)]
    pub is_wanted: bool,
}
