//! Grants and revokes the right to write a database while programs have it open.

pub mod cut_off;
pub(super) mod empty_file;
mod grant;
pub(super) mod loan;
pub(super) mod lockless;
pub(super) mod revoke;
pub(super) mod unopened;
