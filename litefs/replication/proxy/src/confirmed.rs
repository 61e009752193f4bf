//! `GET /v1/wait?confirmed=true`: the gate for output that does not pass the proxy, such as mail.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use serde::{Deserialize, Serialize};

use super::port::GatePort;
use litefs_rpc::NodeError;
use litefs_rpc::client::path_with_queries;

/// The response, once all that programs could see is confirmed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Confirmed {
    /// The history number, for the next call.
    pub history: u64,
    /// Whether any database is gated. Otherwise there was nothing to wait for.
    pub is_gated: bool,
}

/// Returns the path of the request.
#[must_use]
pub fn confirmed_path(history: Option<u64>, timeout: Duration) -> String {
    let timeout = format!("{}ms", timeout.as_millis());
    let history = history.map(|number| number.to_string());
    let mut query = vec![("confirmed", "true"), ("timeout", &timeout)];
    query.extend(history.as_deref().map(|number| ("history", number)));
    path_with_queries("/v1/wait", &query)
}

/// The program for whose call the preloaded library waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    /// An entry of `exec` with `background`.
    Worker,
    /// A migration, the server, or a command.
    Other,
}

impl Program {
    /// Returns the path of the library's request. The name of the process must need no escape.
    #[must_use]
    pub fn wait_path(self, name: &str, history: u64) -> String {
        let kind = match self {
            Program::Worker => "worker",
            Program::Other => "other",
        };
        format!("/v1/wait?confirmed=true&history={history}&program={kind}&name={name}")
    }
}

/// Takes a mark and waits for it (INV-GATE-3). Without `history`, only a loss during the call
/// counts.
///
/// A `program` gets 202 where it would wait for itself. A deploy releases its commits only once its
/// programs have ended or answered, and an operator may have to look at it meanwhile. A lock without
/// a journal keeps commits from being captured.
///
/// After a damaged commit it gets 409. The history changes only once the program has closed that
/// database (INV-DB-9), so it would wait for itself too.
pub(super) async fn wait(
    node: &dyn GatePort,
    history: Option<u64>,
    program: Option<Program>,
    timeout: Duration,
) -> Result<Response, NodeError> {
    let history = history.unwrap_or_else(|| node.history());
    let excused = || Ok(StatusCode::ACCEPTED.into_response());
    if program == Some(Program::Other) && node.is_withholding() && node.history() == history {
        return excused();
    }
    if program.is_some() && litefs_mutation::mutated!(CallsGoAtOnce) {
        return excused();
    }
    let uncaptured = node.uncaptured();
    let confirmed = match node.mark().filter(|_| node.history() == history) {
        Some(marking) => tokio::time::timeout(timeout, marking.flatten()).await,
        None => Ok(true),
    };
    let is_hopeless = confirmed.is_err() && program.is_some() && node.is_bound_to_lose();
    if confirmed == Ok(false) || node.history() != history || is_hopeless {
        return Err(NodeError::Conflict {
            what: "this node has restarted or has lost commits since the work began".to_owned(),
            remedy: "do not act on what was read or written: read it again".to_owned(),
        });
    }
    if let Some(db) = uncaptured.or_else(|| node.uncaptured()) {
        if program.is_some() && confirmed.is_ok() {
            return excused();
        }
        let error = format!("{db} may have commits that no other node gets");
        return Ok(unconfirmed(&error, "see `litefs status`"));
    }
    if confirmed.is_err() {
        return Ok(unconfirmed(
            &format!("after {timeout:?}, no majority has confirmed what programs here can see"),
            "wait again before you act on it; see `litefs status`",
        ));
    }
    let is_gated = node.is_gating();
    Ok(Json(Confirmed { history, is_gated }).into_response())
}

fn unconfirmed(error: &str, action: &str) -> Response {
    let body = serde_json::json!({"error": error, "action": action});
    (StatusCode::GATEWAY_TIMEOUT, Json(body)).into_response()
}
