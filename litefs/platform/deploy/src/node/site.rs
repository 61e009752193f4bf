//! The parts of a node that a deploy uses, its requests to the primary, and the primary's replies.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::data;
use crate::asking::{self, REPLY, ask};
use crate::history::Releases;
use crate::host::Cluster;
use crate::ledger::{CLAIM, Ledger};
use crate::messages::{DeployStep, Reply, Report, Request, STEP_PATH};
use litefs_base::timeouts::{EXEC_GRACE, HANDOFF_RESPONSE};
use litefs_cluster::handoff::fittest;
use litefs_cluster::ports::Ports;
use litefs_cluster::role::{Hold, Roles};
use litefs_cluster::tasks::Elected;
use litefs_consensus::Command;
use litefs_rpc::NodeError;
use litefs_rpc::cluster::{parse_id, show_id};
use litefs_store::admission::{Admission, Fitness, Service};
use litefs_stream::replicas::Replicas;
use litefs_write_forwarding::Refusals;

/// The pause after a program has answered with an error.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// The parts of a node that a deploy uses.
pub struct Site {
    pub ledger: Arc<Ledger>,
    pub roles: Arc<Roles>,
    /// `None` under a static lease.
    pub elected: Option<Arc<Elected>>,
    pub replicas: Arc<Replicas>,
    /// The address of the node that this one follows.
    pub target: watch::Receiver<Option<String>>,
    pub files: Option<Arc<litefs_files::Files>>,
    pub front: Arc<litefs_proxy::Front>,
    /// Tells of refused writes, if the kernel has the locks.
    pub traced: Option<Arc<Refusals>>,
    pub is_candidate: bool,
    /// When this node started, in milliseconds since 1970.
    pub started_ms: i64,
    /// When it fell asleep, if this start is a wake.
    pub slept_ms: Option<i64>,
}

/// Returns the pause between two looks at a program that has booted for so long.
pub(super) fn boot_pause(age: Duration) -> Duration {
    (age / 50).clamp(Duration::from_millis(25), Duration::from_secs(2))
}

fn refusal(error: anyhow::Error) -> NodeError {
    NodeError::conflict(format!("{error:#}"), "see `litefs status`, and try again")
}

impl Site {
    pub(super) fn ports(&self) -> &Arc<Ports> {
        &self.roles.ports
    }

    pub(super) fn elected(&self) -> anyhow::Result<&Elected> {
        (self.elected.as_deref()).context("this cluster has a fixed primary")
    }

    /// A boot, a migration and the writes that have waited all stall a small machine. A lapse of
    /// the lease would fail those writes, or undo the migration.
    fn lengthen_lease(&self) {
        if let Some(elected) = &self.elected
            && self.ledger.releases().current().is_some()
        {
            elected.election.cluster.expect_load();
        }
    }

    /// Notes when the program has answered after each start.
    pub(super) async fn watch_boots(self: &Arc<Self>) -> Infallible {
        let (ledger, mut changes) = (&self.ledger, self.ledger.changes());
        loop {
            let began = Instant::now();
            while self.elected.is_some()
                && (ledger.own().is_booting || ledger.own().is_silent)
                && ledger.service() == Service::All
            {
                match timeout(EXEC_GRACE, self.front.probe()).await {
                    Ok(Some(..500)) => {
                        ledger.change_own(|own| (own.is_booting, own.is_silent) = (false, false));
                    }
                    Ok(Some(_)) => self.sleep(PAUSE).await,
                    _ => self.sleep(boot_pause(began.elapsed())).await,
                }
            }
            // The ledger owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Begins no further deploy, and waits until an open one of this primary is undone.
    pub async fn before_stop(self: &Arc<Self>) {
        self.lengthen_lease();
        self.begin_no_more().await;
    }

    /// Does the same for a sleep. That leaves the lease short, because the wake waits for its end.
    pub async fn begin_no_more(self: &Arc<Self>) {
        crate::driver::before_stop(self).await;
    }

    /// Notes that a database has been replaced, so that the next start migrates it. Blocks.
    pub fn note_replacement(self: &Arc<Self>) {
        let noting = asking::note_replacement(self);
        if self.elected.is_some()
            && let Err(error) = tokio::runtime::Handle::current().block_on(noting)
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "the next start may not migrate the new database; `litefs deploy` does"
            );
        }
    }

    /// Begins to make this node's release the current one.
    ///
    /// # Errors
    /// This node cannot deploy.
    pub fn order(&self) -> Result<Report, NodeError> {
        let report = self.ledger.report();
        if report.release.is_none() || !self.is_candidate {
            return Err(NodeError::conflict(
                "this node has no release, or is no candidate",
                "run this on a candidate whose litefs.yml has the section `deploy`",
            ));
        }
        (self.ledger).change_own(|own| own.commanded = Some(report.releases.revision));
        Ok(report)
    }

    /// Notes that the data is as it was before a deploy. Any node takes this.
    ///
    /// # Errors
    /// The primary refuses, or does not answer.
    pub async fn restored(self: &Arc<Self>, no: u64) -> Result<Report, NodeError> {
        ask(self, DeployStep::Restored(no)).await.map_err(refusal)?;
        Ok(self.ledger.report())
    }

    /// Answers a deploying node.
    ///
    /// # Errors
    /// This node is not its primary, or refuses.
    pub async fn grant(self: &Arc<Self>, request: Request) -> Result<Reply, NodeError> {
        if request.cluster != self.ports().cluster_id() {
            let error = anyhow::anyhow!("this node belongs to another cluster");
            return Err(refusal(error));
        }
        (self.reply(parse_id(&request.node)?, request.wish).await).map_err(refusal)
    }

    async fn reply(self: &Arc<Self>, node: u64, wish: DeployStep) -> anyhow::Result<Reply> {
        let reply = asking::grant(self, node, &wish).await?;
        if let DeployStep::Role(will_migrate) = wish {
            let handoff = self.elected()?.handoff.clone();
            // A job may take longer than the caller waits.
            let handing = tokio::spawn(async move {
                match will_migrate {
                    true => fittest::before_migration(&handoff, node).await,
                    false => fittest::after_jobs(&handoff, node).await,
                }
            });
            handing.await??;
        }
        Ok(reply)
    }
}

impl Cluster for Arc<Site> {
    type Hold = Hold;

    fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    fn uptime(&self) -> Duration {
        static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
        FIRST.elapsed()
    }

    #[expect(clippy::disallowed_methods, reason = "the driver's clock")]
    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn news(&self) -> impl Future<Output = ()> {
        let (mut releases, mut role) = (self.ledger.changes(), self.ports().primary.subscribe());
        let mut ready = self.ports().ready.subscribe();
        async move {
            tokio::select! {
                _ = releases.changed() => {}
                _ = role.changed() => {}
                _ = ready.changed() => {}
            }
        }
    }

    fn has_caught_up(&self) -> bool {
        *self.ports().ready.borrow()
    }

    fn turn(&self) -> u64 {
        self.ports().node.role.now().turn().no
    }

    fn writing_epoch(&self) -> anyhow::Result<u64> {
        let epoch = self.roles.writing_epoch();
        epoch.context("this node is not the primary")
    }

    fn hold_role(&self) -> Option<Self::Hold> {
        self.elected.as_ref().map(|_| self.roles.hold())
    }

    async fn expect_load(&self) -> Infallible {
        loop {
            self.lengthen_lease();
            self.sleep(CLAIM).await;
        }
    }

    async fn clear_way(&self) -> anyhow::Result<()> {
        let roles = self.roles.clone();
        spawn_blocking(move || roles.clear_way()).await?
    }

    async fn fittest(&self) -> Option<(u64, Fitness)> {
        fittest::find(&self.elected.as_ref()?.handoff).await
    }

    async fn pass_role(&self, to: u64) -> anyhow::Result<()> {
        fittest::after_jobs(&self.elected()?.handoff, to).await
    }

    async fn send(&self, wish: DeployStep) -> anyhow::Result<Reply> {
        let (ports, election) = (self.ports(), &self.elected()?.election);
        let (me, peers) = (ports.node.node_id, &election.peers);
        if ports.node.is_primary() {
            return self.reply(me, wish).await;
        }
        ensure!(
            !matches!(wish, DeployStep::Claim(_) | DeployStep::Role(_)) || election.is_reached(),
            "no majority of the voters has reached this node at lease.advertise-url"
        );
        let url = (self.target.borrow().clone()).context("no primary is known")?;
        let patience = match wish {
            DeployStep::Role(_) => HANDOFF_RESPONSE,
            _ => REPLY,
        };
        let request = Request {
            cluster: ports.cluster_id(),
            node: show_id(me),
            wish,
        };
        peers.post(&url, STEP_PATH, &request, patience).await
    }

    fn tell(&self, wish: DeployStep) {
        let site = self.clone();
        tokio::spawn(async move { site.send(wish).await });
    }

    async fn submit(&self, next: &Releases) -> anyhow::Result<()> {
        let command = Command::SetReleases(next.revision, serde_json::to_value(next)?);
        self.elected()?.election.cluster.propose(command).await?;
        Ok(())
    }

    async fn is_accepted(&self, epoch: u64) -> bool {
        let Some(Elected { election, .. }) = self.elected.as_deref() else {
            return false;
        };
        let nodes = data::voters(election, |other| {
            other.accepted_epoch >= epoch || other.is_witness
        });
        let nodes = nodes.await;
        election.cluster.view().is_quorum(&nodes)
    }
}
