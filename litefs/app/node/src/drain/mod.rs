//! Drains the node before a stop, and waits until nothing stands against the stop.
//!
//! A drain only sets a flag in `Condition`. The node then acts as an ill node does: it fails its
//! health check, `reports` tells the voters, and `cluster::handoff::give_away` moves the role.
//! It keeps its vote and serves each request that still arrives, so a drain can be undone at any
//! moment.

mod obstacles;

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Bytes;

use super::status::Desk;
use litefs_api::drain::Drained;
use litefs_api::status::{Detail, NodeRole, Status};
use litefs_base::illness::Condition;
use litefs_cluster::ports::Ports;
use litefs_net::Dialer;
use litefs_proxy::Front;
use litefs_rpc::client::Client;
use litefs_write_forwarding::Borrower;
use obstacles::{Obstacle, Work};

const LOOK: Duration = Duration::from_millis(250);
/// An upload gets this long, also if it begins at the end of the timeout.
const LEAST_UPLOAD: Duration = Duration::from_secs(2);

pub(super) struct Drain {
    condition: Arc<Condition>,
    hostname: String,
    dialer: Dialer,
    status: Arc<Desk>,
    front: Arc<Front>,
    borrower: Arc<Borrower>,
}

impl Drain {
    pub(super) fn new(
        ports: &Ports,
        status: &Arc<Desk>,
        front: &Arc<Front>,
        borrower: &Arc<Borrower>,
    ) -> Arc<Drain> {
        Arc::new(Drain {
            condition: ports.condition().clone(),
            hostname: ports.node.hostname.clone(),
            dialer: ports.dialer.clone(),
            status: status.clone(),
            front: front.clone(),
            borrower: borrower.clone(),
        })
    }

    fn set(&self, is_draining: bool) {
        match (self.condition.set_draining(is_draining), is_draining) {
            (false, true) => tracing::info!("this node drains before a stop"),
            (true, false) => tracing::info!("this node no longer drains"),
            _ => {}
        }
    }

    fn result(&self, obstacles: &[Obstacle]) -> Drained {
        let is_draining = self.condition.is_draining();
        Drained {
            node: self.hostname.clone(),
            is_draining,
            is_safe_to_stop: is_draining && obstacles.is_empty(),
            obstacles: obstacles.iter().map(Obstacle::to_string).collect(),
        }
    }

    /// Has the primary upload all commits, which include those of this node.
    async fn upload(&self, status: &Status, patience: Duration) -> anyhow::Result<()> {
        let primary = (status.nodes.iter()).find(|row| row.role == NodeRole::Primary);
        let Some(primary) = primary.filter(|_| status.backup.is_some()) else {
            return Ok(());
        };
        let client = Client::with_dialer(primary.node.url.parse()?, &self.dialer);
        let uploading = client.post("/v1/backup/now", http_body_util::Empty::<Bytes>::new());
        match tokio::time::timeout(patience, uploading).await {
            Ok(uploaded) => Ok(uploaded.map(drop)?),
            Err(_) => anyhow::bail!("the upload has not ended yet"),
        }
    }

    /// Begins to drain, and waits up to `timeout` until the node is safe to stop. No client may
    /// have sent a request for `idle`.
    pub(crate) async fn drain(&self, idle: Duration, timeout: Duration) -> Drained {
        self.set(true);
        let deadline = Instant::now() + timeout;
        let (mut seen, mut seen_at) = (self.front.requests(), Instant::now());
        let mut has_uploaded = false;
        while self.condition.is_draining() {
            #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
            tokio::time::sleep(LOOK).await;
            let status = self.status.gather(Detail::Nodes, None).await;
            let requests = self.front.requests();
            if requests.map(|it| it.begun_count) != seen.map(|it| it.begun_count) {
                (seen, seen_at) = (requests, Instant::now());
            }
            let own = self.status.checked_status(Detail::Nodes, None).await;
            let mut levels = own.database_durability.values().chain(&own.durability);
            let work = Work {
                confirms_commits: levels.any(|level| level != "async"),
                has_clients: requests.is_some() && seen_at.elapsed() < idle,
                request_count: requests.map_or(0, |it| it.running_count),
                borrowed: self.borrower.names(),
            };
            let mut found = obstacles::find(&status, work);
            if found.is_empty() && !has_uploaded {
                let left = deadline.saturating_duration_since(Instant::now());
                match self.upload(&status, left.max(LEAST_UPLOAD)).await {
                    Ok(()) => has_uploaded = true,
                    Err(error) => found.push(Obstacle::Backup(format!("{error:#}"))),
                }
                if has_uploaded && status.backup.is_some() {
                    continue; // the cluster may have changed during the upload
                }
            }
            if found.iter().all(Obstacle::is_lasting) || Instant::now() >= deadline {
                return self.result(&found);
            }
        }
        self.result(&[])
    }

    /// Ends the drain.
    pub(crate) fn undo(&self) -> Drained {
        self.set(false);
        self.result(&[])
    }
}
