//! Makes a node's release the current one, and undoes a failed migration
//! (docs/internals/deploys.md).
//!
//! | module | job |
//! |---|---|
//! | [`history`] | the cluster's releases, which Raft keeps |
//! | `plan`, `steps` | whether a node's start is an order to deploy, and the node's next step |
//! | `proof` | which commits are a migration, and may be undone |
//! | `serving`, `exposure` | what a node's release may serve, and whether the node is ready |
//! | `ledger` | what this node knows of the releases. It answers storage's port `Admission` |
//! | `driver`, `asking` | the loop that takes the steps, and its requests to the primary |
//! | `host` | the traits through which those act. [`node`] and the simulation implement them |
//! | [`release`], `settings` | the id of a release, and the digest of its settings |
//!
//! Invariants:
//! - INV-DEPLOY-1: a migration runs only on the primary, in the epoch of its open deploy. No
//!   request, worker or loan runs there meanwhile. litefs never ends it in order to start it again.
//! - INV-DEPLOY-2: a program gets no request once its node may have a later release's migration.
//! - INV-DEPLOY-3: a release becomes current only after a majority has its migration, and its
//!   program has answered. The first release of an empty cluster need not answer.
//! - INV-DEPLOY-4: an undo begins only once Raft has the failure. It takes back only commits of the
//!   migration, which the deploying node has made during the deploy.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

mod asking;
mod driver;
mod exposure;
pub mod history;
mod host;
mod ledger;
mod messages;
pub mod node;
mod plan;
mod proof;
pub mod release;
mod serving;
mod settings;
#[cfg(test)]
mod sim;
mod steps;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

pub use history::{Open, Outcome, Record, ReleaseState, Releases};
pub use ledger::{Ledger, Own};
pub use messages::{Reply, Report, Request, STEP_PATH};
pub use serving::Stage;
#[cfg(test)]
use sim::Mutant;

/// The database in which `litefs dev` probes this node. Deploys and reports leave it out.
pub static PROBE_DB: OnceLock<String> = OnceLock::new();

/// Returns whether a database belongs to `litefs dev`, and not to the user.
#[must_use]
pub fn is_probe(name: &str) -> bool {
    PROBE_DB.get().is_some_and(|probe| probe == name)
}
