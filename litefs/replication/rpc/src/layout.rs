//! Where the votes and the primary are, and what the cluster can do without.

use serde::{Deserialize, Serialize};

/// How a node was deployed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Deployment {
    /// When it got its id, in milliseconds since 1970.
    pub created_ms: Option<i64>,
    /// It has not run as a member before this start.
    pub is_first_run: bool,
    /// The release of its program.
    pub release: Option<String>,
    /// `lease.home`, which may be empty. Nothing without `lease.layout: near`.
    pub home: Option<String>,
}

/// The primary's home, and the requests that may move it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Home {
    /// The region to which the role returns.
    pub region: String,
    /// Where the requests that needed the primary came from, the busiest region first.
    pub sources: Vec<Source>,
    /// Their mean time on the network with the primary where it is now, in milliseconds.
    pub mean_ms: Option<u64>,
    /// A region that would serve them much sooner.
    pub better_region: Option<String>,
    /// The mean time that it would save, in milliseconds.
    pub saved_ms: Option<u64>,
}

/// The requests from one region that needed the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Source {
    /// The region of the node at which they entered.
    pub region: String,
    /// How many there were.
    pub count: u64,
    /// The writes among them.
    pub write_count: u64,
}

/// The remedy if other nodes run and refuse this one.
pub const REFUSAL_REMEDY: &str = "give this node the secret that they have. \
    A new secret takes several steps: see docs/operate/security.md";

/// Returns whether the error of a request shows that a node runs at that address, and does not
/// trust this one. A status has only the text of such an error.
pub fn is_refusal(error: &str) -> bool {
    // The first is from `net::dial`, and the second is rustls's `Error::AlertReceived`.
    let signs = [
        "(TLS: ",
        "received fatal alert",
        "answered 401",
        "answered 403",
    ];
    signs.iter().any(|sign| error.contains(sign))
}

/// Checks that a recovery may go on without a node whose request has ended with this error.
///
/// # Errors
/// The node runs, so it may elect another primary.
pub fn check_is_lost(error: &str, is_forced: bool) -> Result<(), String> {
    if is_forced || !(is_refusal(error) || error.contains(" answered ")) {
        return Ok(());
    }
    Err(format!(
        "nothing was changed: other nodes run and refuse this one, so a recovery would make a \
         second primary. To join them, {REFUSAL_REMEDY}. Add --force only if their addresses now \
         belong to another cluster, and no other cluster has taken this one's backup. \
         The error is: {error}"
    ))
}
