//! Write forwarding: a node that is not the primary borrows a database to write it.
//!
//! `lend` is the primary's side and `borrow` the replica's. `halt` turns a lock on `NAME-lock` into
//! a loan. The invariants are in `db::write_access::loan`, and the user's view is in docs/write-forwarding.md.

mod borrower;
mod halt_lock;
mod lender;
mod terms;

use std::sync::Arc;

pub(crate) use borrower::Borrower;
pub(crate) use lender::Lender;

/// Says in which epoch this node may act as the primary, to who knows the highest epoch seen.
pub(crate) type Tenure = Arc<dyn Fn(u64) -> Option<u64> + Send + Sync>;
