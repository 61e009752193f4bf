//! The member's end of the connection for Raft's heartbeats (`rpc::heartbeats`).

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use tokio_util::sync::CancellationToken;

use crate::endpoints::Endpoints;
use litefs_rpc::heartbeats::{PATH, PROTOCOL, serve};
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};
use litefs_rpc::{NodeError, upgrade};

/// A member, and the token that is cancelled when its port closes.
type Member = (Arc<Endpoints>, CancellationToken);

/// Declares the route.
pub fn routes(member: Option<Member>) -> Table {
    let route = Route::post(PATH, Need::Node, Kind::Stream)
        .does("opens a connection for Raft's heartbeats")
        .see("internals/formats/raft.md#heartbeats")
        .returns(Content::Upgrade(PROTOCOL))
        .to(accept);
    Table::new(member, [route])
}

async fn accept(
    State((node, closing)): State<Member>,
    request: Request,
) -> Result<Response, NodeError> {
    upgrade::accept(request, PROTOCOL, async move |upgraded| {
        // The leader notices the end, and sends its heartbeat as a request.
        closing
            .run_until_cancelled(serve(upgraded, |message| node.raft(message)))
            .await;
    })
}
