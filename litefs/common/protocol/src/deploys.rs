//! Decides each step of a deploy, without I/O (docs/internals/deploys.md).
//!
//! | module | job |
//! |---|---|
//! | [`history`] | the cluster's releases, which Raft keeps |
//! | [`plan`] | whether a node's start is an order to deploy |
//! | [`steps`] | the next step of a node |
//! | [`proof`] | which commits are a migration, and may be undone |
//! | [`serving`] | what a node's release may serve, and whether the node is ready |
//! | [`exposure`] | whether its data may be in the middle of a change |
//!
//! Invariants:
//! - INV-DEPLOY-1: a migration writes only on the primary, in the epoch of its open deploy. No
//!   request, worker or loan runs there meanwhile.
//! - INV-DEPLOY-2: a program gets no request once its node may have a later release's migration.
//! - INV-DEPLOY-3: a release becomes current only after its program has answered, and after a
//!   majority has its migration.
//! - INV-DEPLOY-4: an undo begins only once Raft has the failure. It takes back only commits of the
//!   migration, which the deploying node has made during the deploy.

pub mod exposure;
pub mod history;
pub mod plan;
pub mod proof;
pub mod serving;
#[cfg(test)]
mod sim;
pub mod steps;
#[cfg(test)]
mod tests;
