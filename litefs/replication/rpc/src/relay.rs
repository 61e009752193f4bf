//! Passes a request that only the primary can do on to it.

use super::client::{Client, ClientError};
use super::error::NodeError;
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use litefs_base::timeouts::HANDOFF_RESPONSE;
use litefs_config::NodeUrl;
use litefs_net::Dialer;

/// Passes a POST without a body on to the primary.
pub async fn relay(dialer: &Dialer, url: &str, path: &str) -> Result<Response, NodeError> {
    let client = client_of(dialer, url)?;
    let Ok(answer) = tokio::time::timeout(HANDOFF_RESPONSE, client.relay(path)).await else {
        return Err(no_answer(
            url,
            &format!("no answer within {HANDOFF_RESPONSE:?}"),
        ));
    };
    match answer {
        Ok(body) => Ok(as_json(StatusCode::OK, body)),
        Err(error) => refused(url, error),
    }
}

/// Passes a request with a body on to the primary, as the body comes in.
pub async fn relay_with(
    dialer: &Dialer,
    url: &str,
    path: &str,
    body: Body,
) -> Result<Response, NodeError> {
    match client_of(dialer, url)?.relay_with(path, body).await {
        Ok(answer) => Ok(answer.map(Body::new)),
        Err(error) => refused(url, error),
    }
}

fn client_of(dialer: &Dialer, url: &str) -> Result<Client, NodeError> {
    let node = url.parse::<NodeUrl>();
    node.map(|node| Client::with_dialer(node, dialer))
        .map_err(|e| no_answer(url, &e.to_string()))
}

fn no_answer(url: &str, why: &str) -> NodeError {
    NodeError::NotReady(format!("the primary at {url}: {why}"))
}

/// What the primary refused is refused in its words.
fn refused(url: &str, error: ClientError) -> Result<Response, NodeError> {
    match error {
        ClientError::Status { status, body, .. } => Ok(as_json(status, body.into())),
        error => Err(no_answer(url, &litefs_base::chain(&error))),
    }
}

fn as_json(status: StatusCode, body: Bytes) -> Response {
    let kind = HeaderValue::from_static("application/json");
    (status, [(header::CONTENT_TYPE, kind)], body).into_response()
}
