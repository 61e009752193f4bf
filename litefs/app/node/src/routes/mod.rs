//! The table of all HTTP routes, and the handlers of those for operators.
//!
//! Each file declares its routes in a function `routes`, which [`table`] calls. Access rules,
//! limits, `GET /v1/openapi.json` and the manual's tables are derived from those declarations
//! (`rpc::routes`). The crate `api` has the requests and the responses.

mod backup;
mod changes;
mod databases;
mod deploys;
mod diverged;
mod drain;
mod incidents;
mod logs;
mod monitoring;
mod sleep;
mod status;
#[cfg(test)]
mod tests;
mod verify;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use self::monitoring::Monitor;
use crate::api::Api;
use crate::diverged::Diverged;
use crate::drain::Drain;
use crate::feed::Feeds;
use crate::incidents::Recorder;
use crate::logs::LogReader;
use crate::restores::Restores;
use crate::sleep::Sleeper;
use crate::status::Desk;
use crate::verify::Verifier;
use litefs_api::{dashboard, openapi};
use litefs_cluster::routes::{self as cluster, Member, heartbeats, illness};
use litefs_deploy::node::Site;
use litefs_proxy::Front;
use litefs_rpc::routes::Table;
use litefs_rpc::{NodeError, Server, standby, stream};
use litefs_write_forwarding::Lender;

/// The parts of a running node that handle requests.
pub(crate) struct Handlers<'a> {
    pub(crate) server: &'a Server,
    pub(crate) api: Arc<Api>,
    pub(crate) front: Arc<Front>,
    pub(crate) reports: Reports,
    pub(crate) diverged: Arc<Diverged>,
    pub(crate) verifier: Arc<Verifier>,
    pub(crate) backup: Arc<Restores>,
    pub(crate) loans: Arc<Lender>,
    pub(crate) life: Life,
    pub(crate) member: Member,
    /// The state of the standby route. It is `None` on a node with a static lease.
    pub(crate) standby: Option<standby::Voter>,
}

/// The handlers that start and end the node's programs.
pub(crate) struct Life {
    drain: Arc<Drain>,
    deploys: Arc<Site>,
    sleeper: Arc<Sleeper>,
}

impl Life {
    pub(crate) fn new(deploys: &Arc<Site>, sleeper: &Arc<Sleeper>, drain: Arc<Drain>) -> Life {
        Life {
            drain,
            deploys: deploys.clone(),
            sleeper: sleeper.clone(),
        }
    }
}

/// The handlers that tell how the cluster is doing, and what changes.
pub(crate) struct Reports {
    pub(crate) status: Arc<Desk>,
    pub(crate) incidents: Arc<Recorder>,
    pub(crate) changes: Arc<Feeds>,
    pub(crate) logs: Arc<LogReader>,
}

/// Returns all routes, in the order in which the manual lists them. If `node` is `None`, the routes
/// are listed but not served.
pub(crate) fn table(node: Option<&Handlers<'_>>) -> Table {
    let reports = node.map(|node| &node.reports);
    let elected = node.and_then(|node| match &node.member {
        Member::Elected(member, _) => Some((member.clone(), node.server.closing.clone())),
        Member::Static(_) => None,
    });
    let table = routes_of_litefs_0_5(node)
        .merge(status::routes(reports.map(|all| all.status.clone())))
        .merge(of_clients(
            node,
            changes::routes(reports.map(|all| all.changes.clone())),
        ))
        .merge(incidents::routes(reports.map(|all| all.incidents.clone())))
        .merge(litefs_proxy::routes(node.map(|node| &*node.front)))
        .merge(dashboard::routes(node.is_some()))
        .merge(logs::routes(reports.map(|all| all.logs.clone())))
        .merge(of_clients(
            node,
            diverged::routes(node.map(|node| node.diverged.clone())),
        ))
        .merge(of_clients(
            node,
            verify::routes(node.map(|node| node.verifier.clone())),
        ))
        .merge(of_clients(
            node,
            backup::routes(node.map(|node| node.backup.clone())),
        ))
        .merge(litefs_write_forwarding::routes(
            node.map(|node| node.loans.clone()),
        ))
        .merge(illness::routes(node.map(|node| node.api.ports.clone())))
        .merge(cluster::routes(node.map(|node| node.member.clone())))
        .merge(drain::routes(node.map(|node| node.life.drain.clone())))
        .merge(deploys::routes(node.map(|node| node.life.deploys.clone())))
        .merge(sleep::routes(node.map(|node| node.life.sleeper.clone())))
        .merge(standby::routes(node.and_then(|node| node.standby.clone())))
        .merge(heartbeats::routes(elected));
    let table = openapi::describe(table);
    let Some(api) = node.map(|node| node.api.clone()) else {
        return table;
    };
    table.fallback(async move |method: Method, uri: Uri| {
        let error = NodeError::NoEndpoint(format!("{method} {}", uri.path()));
        with_identity(&api, error.into_response())
    })
}

/// Makes the requests of these routes keep the node awake.
fn of_clients(node: Option<&Handlers<'_>>, routes: Table) -> Table {
    routes.behind(sleep::as_client, node.map(|node| node.life.sleeper.clone()))
}

/// Their responses name the node and its cluster in headers.
fn routes_of_litefs_0_5(node: Option<&Handlers<'_>>) -> Table {
    let api = node.map(|node| node.api.clone());
    let monitor = node.map(|node| Monitor {
        node: node.api.clone(),
        closing: node.server.closing.clone(),
    });
    monitoring::routes(monitor)
        .merge(of_clients(node, databases::routes(api.clone())))
        .merge(stream::routes(node.map(|node| node.server.streams.clone())))
        .behind(identify, api)
}

async fn identify(State(node): State<Arc<Api>>, request: Request, next: Next) -> Response {
    with_identity(&node, next.run(request).await)
}

fn with_identity(node: &Api, mut response: Response) -> Response {
    let headers = response.headers_mut();
    let id = format!("{:016X}", node.node_id());
    if let Ok(id) = HeaderValue::try_from(id) {
        headers.insert("litefs-id", id);
    }
    let cluster_id = node.info().cluster_id;
    if let Some(Ok(id)) = cluster_id.map(HeaderValue::try_from) {
        headers.insert("litefs-cluster-id", id);
    }
    response
}
