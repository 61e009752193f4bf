//! Starts the export of traces, with the HTTPS client of the backup.

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::{Request, StatusCode};
use litefs_backup::store::Web;

use crate::phases::Joined;
use litefs_config::Resolved;
use litefs_traces::{Exporter, Transport};

struct Client(Web);

impl Transport for Client {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<StatusCode, String>> {
        Box::pin(self.0.send(request))
    }
}

/// Switches traces on, if a collector is configured.
pub(super) fn start(config: &Resolved, joined: &Joined) -> anyhow::Result<Option<Exporter>> {
    let Some(otlp) = &config.log.otlp else {
        return Ok(None);
    };
    let node = &joined.roles.ports.node;
    let id = litefs_rpc::cluster::show_id(node.node_id);
    let resource = [
        ("service.instance.id", &*id),
        ("host.name", &node.hostname),
        ("cloud.region", &config.lease.election.region),
    ];
    let client = Box::new(Client(Web::new().context("start traces")?));
    Ok(Some(litefs_traces::start(otlp, &resource, client)))
}
