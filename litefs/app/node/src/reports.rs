//! Tells the log and the other nodes that this node is ill. The nodes also hear of a drain.
//!
//! The reports go to the primary and to every voter, because any of them may have to choose the
//! next primary. A node that is well sends nothing.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use litefs_base::illness::Illness;
use litefs_cluster::election::Election;
use litefs_cluster::peers::Peers;
use litefs_cluster::ports::Ports;
use litefs_rpc::cluster::show_id;
use litefs_rpc::illness::Report;

const LOOK: Duration = Duration::from_millis(250);
/// An unchanged report is repeated after so many looks.
const REPEAT_LOOKS: u32 = 4;

/// Runs until the process ends. `target` has the address of the node that this one follows.
pub(super) async fn run(
    ports: Arc<Ports>,
    election: Option<Arc<Election>>,
    target: watch::Receiver<Option<String>>,
) {
    let peers = (election.as_ref()).map_or_else(|| Peers::new(&ports.dialer), |e| e.peers.clone());
    let mut last = (None, false);
    for look_index in (0..REPEAT_LOOKS).cycle() {
        match last {
            (None, false) => ports.condition().until_unfit().await,
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            _ => tokio::time::sleep(LOOK).await,
        }
        let now = (ports.condition().illness(), ports.condition().is_draining());
        if now.0 != last.0 {
            log(now.0.as_ref());
        }
        if now == last && (now == (None, false) || look_index > 0) {
            continue;
        }
        last.clone_from(&now);
        let (illness, is_draining) = now;
        let mut urls: Vec<String> = election.iter().flat_map(|e| e.voter_urls()).collect();
        let followed = target.borrow().clone();
        urls.extend(followed.filter(|url| !urls.contains(url)));
        let report = Report {
            cluster_id: ports.cluster_id(),
            node: show_id(ports.node.node_id),
            illness,
            is_draining,
        };
        for url in urls {
            tokio::spawn(send(peers.clone(), ports.clone(), url, report.clone()));
        }
    }
}

fn log(illness: Option<&Illness>) {
    match illness {
        Some(illness) => tracing::error!("this node is ill: {illness}"),
        None => tracing::info!("this node is well again"),
    }
}

async fn send(peers: Peers, ports: Arc<Ports>, url: String, report: Report) {
    if let Err(error) = peers.report_illness(&url, &report).await {
        tracing::debug!(error = format!("{error:#}"), "cannot report the illness");
    }
    // The proxy needs the primary, and Raft cannot learn of a new one without the disk.
    if ports.condition().has_ill_disk()
        && let Ok(overview) = peers.overview(&url).await
        && overview.is_primary
        && overview.cluster_id == report.cluster_id
    {
        ports.condition().set_primary_url(url);
    }
}
