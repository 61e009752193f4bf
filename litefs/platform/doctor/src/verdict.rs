//! Decides from the list of problems whether a cluster is healthy.
//!
//! The node does that for `GET /v1/status` and for its log.

use crate::problems::{Found, problems};
use litefs_api::status::Status;
use litefs_api::verdict::{State, Verdict};

/// Returns the verdict on a cluster. It ignores `status.verdict`.
pub fn verdict(status: &Status) -> Verdict {
    let mut found = problems(status);
    if found.iter().any(|it| it.kind == "no-majority") {
        // That problem names the silent voters.
        found.retain(|it| !["silent-voters", "no-second-copy"].contains(&it.kind));
    }
    let mut problems = Vec::from_iter(found.into_iter().map(Found::into_problem));
    problems.sort_by_key(|it| (it.state != State::Down, it.state == State::Healthy));
    let state = problems.first().map_or(State::Healthy, |worst| worst.state);
    Verdict { state, problems }
}

#[cfg(any(test, feature = "sample"))]
pub mod sample;
#[cfg(test)]
mod tests;
