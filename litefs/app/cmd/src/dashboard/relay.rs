//! Passes the dashboard's requests from a browser on loopback to a node, with the user's
//! credentials.
//!
//! Every user of the machine reaches loopback, so each path begins with a random key. A cookie
//! would not do: browsers send cookies to all ports of a host (RFC 6265, section 8.5).

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use bytes::Bytes;
use http_body_util::Empty;
use subtle::ConstantTimeEq as _;

use litefs_api::dashboard;
use litefs_api::status::NodeStatus;
use litefs_net::Origin;
use litefs_rpc::client::{Client, ClientError};
use litefs_rpc::{NodeError, OwnNames, browsers};

/// How long a node may take to say whether it is the primary.
const GLANCE: Duration = Duration::from_millis(500);

/// Listens for a browser.
pub(crate) struct Relay {
    listener: TcpListener,
    local: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    key: String,
    nodes: Vec<Client>,
    /// The node that was the primary last. From there on, the first node that accepts a connection
    /// gets the request.
    first_index: AtomicUsize,
}

impl Relay {
    pub(crate) fn bind(port: u16, nodes: Vec<Client>) -> anyhow::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("listen on 127.0.0.1:{port} for the dashboard"))?;
        listener.set_nonblocking(true)?;
        // The generator of `rand::random` is cryptographically secure.
        let key = format!("{:032x}", rand::random::<u128>());
        Ok(Relay {
            local: listener.local_addr()?,
            listener,
            shared: Arc::new(Shared {
                key,
                nodes,
                first_index: AtomicUsize::new(0),
            }),
        })
    }

    /// Returns the address for the browser.
    pub(crate) fn address(&self) -> String {
        format!("http://{}/{}/", self.local, self.shared.key)
    }

    /// Serves until the process ends.
    pub(crate) async fn serve(self) -> anyhow::Result<()> {
        let listener = tokio::net::TcpListener::from_std(self.listener)?;
        let router = axum::Router::new().fallback(respond);
        Ok(axum::serve(listener, router.with_state(self.shared)).await?)
    }
}

async fn respond(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (head, _) = request.into_parts();
    let passed = shared.pass(axum::http::Request::from_parts(head, ())).await;
    let mut response = passed.unwrap_or_else(NodeError::into_response);
    dashboard::guard(response.headers_mut());
    response
}

impl Shared {
    async fn pass(&self, mut request: axum::http::Request<()>) -> Result<Response, NodeError> {
        let whole = request.uri().path_and_query().map_or("", |it| it.as_str());
        let whole = whole.strip_prefix('/').unwrap_or_default().to_owned();
        let (key, target) = whole.split_at(whole.find('/').unwrap_or(whole.len()));
        if !bool::from(key.as_bytes().ct_eq(self.key.as_bytes())) {
            return Err(forbidden("this address lacks the dashboard's key"));
        }
        let Ok(uri) = target.parse() else {
            return Ok(Redirect::temporary(&format!("/{key}/")).into_response());
        };
        *request.uri_mut() = uri;
        browsers::check(&OwnNames::default(), &Origin::Machine, &request)?;
        // One option of "back up now" takes a path from its writer.
        let has_options = request.uri().query().is_some_and(|query| !query.is_empty());
        let takes_over = has_options && request.uri().path() == "/v1/backup/now";
        if takes_over || !is_of_dashboard(request.method(), request.uri().path()) {
            return Err(forbidden("the dashboard does not use this route"));
        }
        if self.nodes.len() > 1 && request.uri().path() == "/v1/status" {
            self.follow_primary().await;
        }
        self.ask(request.method(), target).await
    }

    /// A node that is cut off knows only its own side, so the page shows the primary's.
    async fn follow_primary(&self) {
        for (index, node) in self.in_order() {
            let asking = node.get_json::<NodeStatus>("/v1/status?only=node&detail=nodes");
            if let Ok(Ok(NodeStatus {
                is_primary: true, ..
            })) = tokio::time::timeout(GLANCE, asking).await
            {
                return self.first_index.store(index, Ordering::Relaxed);
            }
        }
    }

    fn in_order(&self) -> impl Iterator<Item = (usize, &Client)> {
        let ring = self.nodes.iter().enumerate().cycle();
        ring.skip(self.first_index.load(Ordering::Relaxed))
            .take(self.nodes.len())
    }

    async fn ask(&self, method: &Method, target: &str) -> Result<Response, NodeError> {
        let mut why = String::new();
        for (_, node) in self.in_order() {
            let sent = match *method {
                Method::POST => node.post(target, Empty::<Bytes>::new()).await,
                _ => node.get(target).await,
            };
            match sent {
                Ok(response) => return Ok(response.map(Body::new)),
                Err(ClientError::Status { status, body, .. }) => return Ok(refusal(status, body)),
                Err(error @ ClientError::Connect { .. }) => why = litefs_base::chain(&error),
                // The node may have done it, so no other node is asked.
                Err(error) => return Ok(unreached(&litefs_base::chain(&error))),
            }
        }
        Ok(unreached(&why))
    }
}

/// The key allows only what the page does: no export, no import, no change of members.
fn is_of_dashboard(method: &Method, path: &str) -> bool {
    let parts = Vec::from_iter(path.split('/').skip(1));
    match *method {
        Method::GET => matches!(
            parts[..],
            [""] | ["dashboard", _]
                | ["v1", "status" | "role" | "logs" | "incidents"]
                | ["v1", "incidents", _]
        ),
        Method::POST => matches!(
            parts[..],
            ["handoff"] | ["v1", "backup", "now"] | ["v1", "incidents", _, "dismiss"]
        ),
        _ => false,
    }
}

fn forbidden(what: &str) -> NodeError {
    NodeError::Forbidden {
        what: what.to_owned(),
        remedy: "open the whole address that the command printed".to_owned(),
    }
}

fn refusal(status: StatusCode, body: String) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn unreached(why: &str) -> Response {
    let action = "start the node, or run `litefs dashboard` with the --url of another";
    let body = serde_json::json!({ "error": why, "action": action });
    refusal(StatusCode::BAD_GATEWAY, body.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_opens_only_the_routes_of_the_page() {
        for (method, path, expected) in [
            (Method::GET, "/", true),
            (Method::GET, "/dashboard/main.js", true),
            (Method::GET, "/v1/incidents/failover-7", true),
            (Method::POST, "/v1/backup/now", true),
            (Method::GET, "/export", false),
            (Method::GET, "/dashboard/../export", false),
            (Method::GET, "/handoff", false),
            (Method::POST, "/v1/restore", false),
            (Method::DELETE, "/v1/incidents/failover-7", false),
        ] {
            assert_eq!(is_of_dashboard(&method, path), expected, "{method} {path}");
        }
    }
}
