//! Collects the HTTP routes of all modules into the node's route table.

use std::sync::Arc;

use crate::cluster::{self, Member};
use crate::routes::Table;
use crate::{
    Server, backup, changes, diverged, drain, heartbeats, illness, incidents, loans, openapi,
    server, standby, status, verify,
};

/// The parts of a running node that handle requests.
pub struct Handlers<V> {
    pub server: Server,
    pub reports: Reports,
    pub diverged: Arc<dyn diverged::DivergedApi>,
    pub verifier: Arc<V>,
    pub backup: Arc<dyn backup::BackupApi>,
    pub loans: Arc<dyn loans::LoansApi>,
    pub illness: Arc<dyn illness::IllnessApi>,
    pub drain: Arc<dyn drain::DrainApi>,
    pub deploys: Arc<dyn crate::deploys::DeploysApi>,
    pub member: Member,
    /// The state of the standby route. It is `None` on a node with a static lease.
    pub standby: Option<standby::Voter>,
}

/// The handlers that tell how the cluster is doing, and what changes.
pub struct Reports {
    pub status: Arc<dyn status::StatusApi>,
    pub incidents: Arc<dyn incidents::IncidentsApi>,
    pub changes: Arc<dyn changes::ChangesApi>,
    pub logs: Arc<dyn crate::logs::LogsApi>,
}

/// Returns all routes, in the order in which the manual lists them. If `node` is `None`, the routes
/// are listed but not served. The proxy declares its own.
pub fn table<V: verify::VerifyApi>(node: Option<&Handlers<V>>, of_proxy: Table) -> Table {
    let reports = node.map(|node| &node.reports);
    let table = server::routes(node.map(|node| node.server.clone()))
        .merge(status::routes(reports.map(|it| it.status.clone())))
        .merge(changes::routes(reports.map(|it| it.changes.clone())))
        .merge(incidents::routes(reports.map(|it| it.incidents.clone())))
        .merge(of_proxy)
        .merge(crate::dashboard::routes(node.is_some()))
        .merge(crate::logs::routes(reports.map(|it| it.logs.clone())))
        .merge(diverged::routes(node.map(|node| node.diverged.clone())))
        .merge(verify::routes(node.map(|node| node.verifier.clone())))
        .merge(backup::routes(node.map(|node| node.backup.clone())))
        .merge(loans::routes(node.map(|node| node.loans.clone())))
        .merge(illness::routes(node.map(|node| node.illness.clone())))
        .merge(cluster::routes(node.map(|node| node.member.clone())))
        .merge(drain::routes(node.map(|node| node.drain.clone())))
        .merge(crate::deploys::routes(
            node.map(|node| node.deploys.clone()),
        ))
        .merge(standby::routes(node.and_then(|node| node.standby.clone())))
        .merge(heartbeats::routes(node.and_then(
            |node| match &node.member {
                Member::Elected(member, _) => Some((member.clone(), node.server.closing.clone())),
                Member::Static(_) => None,
            },
        )));
    openapi::describe(table, node.is_none_or(|node| node.server.is_guarded()))
}
