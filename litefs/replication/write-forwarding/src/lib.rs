//! Write forwarding: a node that is not the primary borrows a database to write it.
//!
//! `lender` is the primary's side and `borrower` the replica's. `halt_lock` turns a lock on
//! `NAME-lock` into a loan, and `refusals` does so with a refused lock of SQLite.
//! `protocol::loans` makes the decisions. The invariants are there and in `db::primary::forwarded`.
//! The user documentation is in docs/develop/write-forwarding.md.
//!
//! This crate knows `cluster` and the parts below that.

mod attempts;
mod borrower;
mod halt_lock;
mod lender;
mod library;
mod processes;
mod refusals;
mod requests;
mod routes;

pub use borrower::Borrower;
pub use lender::Lender;
pub use refusals::{FailedWrite, Refusals, Served, Source};
pub use requests::Prepared;
pub use routes::routes;
