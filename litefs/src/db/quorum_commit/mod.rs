//! Commits that wait for other nodes.

pub(super) mod oversized;
pub(super) mod pending;
#[cfg(test)]
mod sqlite_model;
#[cfg(test)]
mod tests;
pub(super) mod unconfirmed;
