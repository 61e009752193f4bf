//! The steps that a deploying node asks for, and a node's report of its release.

use serde::{Deserialize, Serialize};

use crate::history::{Record, Releases};
use crate::serving::Stage;

/// The path of [`Request`].
pub const STEP_PATH: &str = "/v1/releases/step";

/// Response of `GET /v1/releases`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// This node's release. Nothing if it takes no part in deploys.
    pub release: Option<String>,
    /// The stage of that release.
    pub stage: Stage,
    /// The cluster's releases, as far as it knows them.
    pub releases: Releases,
}

/// A request of a deploying node to the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The id of the caller's cluster.
    pub cluster: Option<String>,
    /// The caller's id, 16 hex digits.
    pub node: String,
    /// The caller's wish.
    pub wish: DeployStep,
}

/// The step that a deploying node asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeployStep {
    /// To go first among the nodes of this release, for some seconds.
    Claim(String),
    /// The primary's role. Says whether a migration follows.
    Role(bool),
    /// To note a failure. Only a node of 0.6.0 asks that.
    Note(Record),
    /// To note that the data is as it was before the deploy with this number.
    Restored(u64),
}

/// The primary's reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reply {
    /// The revision of its releases.
    pub revision: u64,
}
