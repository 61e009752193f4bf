//! Collects the HTTP routes of all modules into the node's route table.

use std::sync::Arc;

use super::verify::Verifier;
use crate::api::cluster::{self, Member};
use crate::api::routes::Table;
use crate::api::{
    Server, backup, changes, diverged, drain, illness, incidents, loans, openapi, server, standby,
    status, verify,
};
use crate::proxy::{self, Front};

/// The parts of a running node that handle requests.
pub(crate) struct Handlers {
    pub(super) server: Server,
    pub(super) reports: Reports,
    pub(super) front: Arc<Front>,
    pub(super) diverged: Arc<dyn diverged::DivergedApi>,
    pub(super) verifier: Arc<Verifier>,
    pub(super) backup: Arc<dyn backup::BackupApi>,
    pub(super) loans: Arc<dyn loans::LoansApi>,
    pub(super) illness: Arc<dyn illness::IllnessApi>,
    pub(super) drain: Arc<dyn drain::DrainApi>,
    pub(super) member: Member,
    /// The state of the standby route. It is `None` on a node with a static lease.
    pub(super) standby: Option<standby::Voter>,
}

/// The handlers that tell how the cluster is doing, and what changes.
pub(super) struct Reports {
    pub(super) status: Arc<dyn status::StatusApi>,
    pub(super) incidents: Arc<dyn incidents::IncidentsApi>,
    pub(super) changes: Arc<dyn changes::ChangesApi>,
    pub(super) logs: Arc<dyn crate::api::logs::LogsApi>,
}

/// Returns all routes, in the order in which the manual lists them. If `node` is `None`, the routes
/// are listed but not served.
pub(crate) fn table(node: Option<&Handlers>) -> Table {
    let reports = node.map(|node| &node.reports);
    let table = server::routes(node.map(|node| node.server.clone()))
        .merge(status::routes(reports.map(|it| it.status.clone())))
        .merge(changes::routes(reports.map(|it| it.changes.clone())))
        .merge(incidents::routes(reports.map(|it| it.incidents.clone())))
        .merge(proxy::routes(node.map(|node| &*node.front)))
        .merge(crate::api::dashboard::routes(node.is_some()))
        .merge(crate::api::logs::routes(reports.map(|it| it.logs.clone())))
        .merge(diverged::routes(node.map(|node| node.diverged.clone())))
        .merge(verify::routes(node.map(|node| node.verifier.clone())))
        .merge(backup::routes(node.map(|node| node.backup.clone())))
        .merge(loans::routes(node.map(|node| node.loans.clone())))
        .merge(illness::routes(node.map(|node| node.illness.clone())))
        .merge(cluster::routes(node.map(|node| node.member.clone())))
        .merge(drain::routes(node.map(|node| node.drain.clone())))
        .merge(standby::routes(node.and_then(|node| node.standby.clone())));
    openapi::describe(table, node.is_none_or(|node| node.server.is_guarded()))
}
