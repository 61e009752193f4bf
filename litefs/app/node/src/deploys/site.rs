//! The parts of a node that a deploy uses, its requests to the primary, and the primary's replies.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::data;
use crate::api::Api;
use crate::proposals::{REPLY, propose, until_revision};
use litefs_base::timeouts::{EXEC_GRACE, HANDOFF_RESPONSE};
use litefs_cluster::handoff::fittest;
use litefs_cluster::ledger::ReleaseLedger;
use litefs_cluster::roles::Roles;
use litefs_cluster::tasks::Elected;
use litefs_rpc::NodeError;
use litefs_rpc::cluster::{parse_id, show_id};
use litefs_rpc::deploys::{DeployStep, Releases, Reply, Report, Request, Service, Stage};
use litefs_write_forwarding::Refusals;

/// How long a migration that has only read keeps writes waiting.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// A claim ends after so long without a renewal.
pub(super) const CLAIM: Duration = Duration::from_secs(5);

pub(crate) struct Site {
    pub(crate) api: Arc<Api>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) front: Arc<litefs_proxy::Front>,
    /// Tells of refused writes, if the kernel has the locks.
    pub(crate) traced: Option<Arc<Refusals>>,
    /// See `Flags::watchful`.
    pub(crate) is_watchful: bool,
    /// When this node started, in milliseconds since 1970.
    pub(crate) started_ms: i64,
    /// On the primary: the last claim's release, node and time. A leaf lock.
    pub(crate) claim: Mutex<Option<(String, u64, Instant)>>,
    /// The revision at which an operator ran `litefs deploy`.
    pub(crate) ordered: watch::Sender<Option<u64>>,
}

/// Returns the pause between two looks at a program that has booted for so long.
pub(super) fn boot_pause(age: Duration) -> Duration {
    (age / 50).clamp(Duration::from_millis(25), Duration::from_secs(2))
}

impl Site {
    pub(super) fn ledger(&self) -> &Arc<ReleaseLedger> {
        &self.api.ports.ledger
    }

    pub(super) fn elected(&self) -> anyhow::Result<&Elected> {
        self.api
            .elected
            .as_deref()
            .context("this cluster has a fixed primary")
    }

    /// A boot, a migration and the writes that have waited all stall a small machine. A lapse of
    /// the lease would fail those writes, or undo the migration.
    fn expect_load(&self) {
        if let Ok(elected) = self.elected()
            && self.ledger().releases().current().is_some()
        {
            elected.election.cluster.expect_load();
        }
    }

    pub(super) async fn keep_expecting_load(&self) -> Infallible {
        loop {
            self.expect_load();
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            sleep(CLAIM).await;
        }
    }

    /// Notes when the program has answered after each start.
    #[expect(clippy::disallowed_methods, reason = "polls the program")]
    pub(super) async fn watch_boots(&self) -> Infallible {
        let (ledger, mut changes) = (self.ledger(), self.ledger().changes());
        loop {
            let began = Instant::now();
            while self.api.elected.is_some()
                && (ledger.own().is_booting || ledger.own().is_silent)
                && ledger.service() == Service::All
            {
                match timeout(EXEC_GRACE, self.front.probe()).await {
                    Ok(Some(..500)) => {
                        ledger.change_own(|own| (own.is_booting, own.is_silent) = (false, false));
                    }
                    Ok(Some(_)) => sleep(PAUSE).await,
                    _ => sleep(boot_pause(began.elapsed())).await,
                }
            }
            // The ledger owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Begins no further deploy, and waits until an open one of this primary is undone.
    pub(crate) async fn before_stop(&self) {
        let (ledger, mut changes) = (self.ledger(), self.ledger().changes());
        ledger.change_own(|own| own.is_stopping = true);
        self.expect_load();
        let is_open = || {
            ledger.leads()
                && ledger.releases().open.is_some()
                && ledger.own().stage == Stage::Deploying
        };
        // Otherwise its next start does that.
        let _ = timeout(EXEC_GRACE, async {
            while is_open() && changes.changed().await.is_ok() {}
        })
        .await;
    }

    pub(super) async fn propose(&self, next: Releases) -> anyhow::Result<()> {
        propose(self.elected()?, self.ledger(), next).await
    }

    /// Asks the primary, which may be this node. Returns once this node has its releases.
    pub(super) async fn ask(&self, wish: DeployStep) -> anyhow::Result<Reply> {
        let (ports, peers) = (&self.api.ports, &self.elected()?.election.peers);
        let me = ports.node.node_id;
        if ports.node.is_primary() {
            return self.reply(me, wish).await;
        }
        ensure!(
            !matches!(wish, DeployStep::Claim(_) | DeployStep::Role(_))
                || self.elected()?.election.is_reached(),
            "no majority of the voters has reached this node at lease.advertise-url"
        );
        let url = self
            .api
            .target
            .borrow()
            .clone()
            .context("no primary is known")?;
        let patience = match wish {
            DeployStep::Role(_) => HANDOFF_RESPONSE,
            _ => REPLY,
        };
        let (cluster, node) = (ports.cluster_id(), show_id(me));
        let request = Request {
            cluster,
            node,
            wish,
        };
        let reply = match peers.deploy_step(&url, &request, patience).await {
            // Version 0.4.0 knows no deploys. This node needs its role even to note a failure.
            Err(error) if error.to_string().contains(" answered 404") => match request.wish {
                DeployStep::Claim(_) => Reply::default(),
                DeployStep::Role(_) | DeployStep::Note(_) => peers
                    .handoff(&url, me, HANDOFF_RESPONSE)
                    .await
                    .map(|_| Reply::default())?,
                _ => return Err(error),
            },
            reply => reply?,
        };
        until_revision(self.ledger(), reply.revision).await?;
        Ok(reply)
    }

    async fn reply(&self, node: u64, wish: DeployStep) -> anyhow::Result<Reply> {
        let (programs, releases) = (&self.roles.programs, self.ledger().releases());
        ensure!(self.ledger().leads(), "this node is not the primary");
        let mut digest = 0;
        match wish {
            DeployStep::Claim(release) => {
                let mut claim = self.claim.lock();
                let is_taken = claim.as_ref().is_some_and(|(of, by, at)| {
                    *of == release && *by != node && at.elapsed() < CLAIM
                });
                ensure!(!is_taken, "another node deploys this release");
                *claim = Some((release, node, Instant::now()));
            }
            DeployStep::Pause => {
                programs.pause(PAUSE);
                // If a request commits later, the migration starts again.
                let _ = timeout(PAUSE / 4, programs.until_idle()).await;
                let store = self.api.ports.store.clone();
                tokio::task::spawn_blocking(move || data::capture(&store)).await??;
                digest = data::digest(&data::positions(&self.api.ports.store));
            }
            DeployStep::Resume => programs.pause(Duration::ZERO),
            DeployStep::Role(will_migrate) => self.hand_over(node, will_migrate).await?,
            DeployStep::Note(record) => {
                ensure!(releases.open.is_none(), "another deploy is under way");
                self.propose(releases.with_ended(record)).await?;
            }
            DeployStep::Restored(no) => {
                ensure!(
                    self.ledger().own().stage != Stage::Deploying,
                    "the primary is deploying a release"
                );
                let next = releases.with_restored(no, litefs_base::clock::wall_ms());
                self.propose(next).await?;
            }
        }
        let revision = self.ledger().releases().revision;
        Ok(Reply { revision, digest })
    }

    async fn hand_over(&self, to: u64, will_migrate: bool) -> anyhow::Result<()> {
        let (programs, elected) = (self.roles.programs.clone(), self.elected()?);
        let handoff = elected.handoff.clone();
        // A job may take longer than the caller waits.
        let handing = tokio::spawn(async move {
            if will_migrate && programs.is_paused() {
                programs.pause(2 * PAUSE);
            }
            let handed = match will_migrate {
                true => fittest::before_migration(&handoff, to).await,
                false => fittest::after_jobs(&handoff, to).await,
            };
            programs.pause(Duration::ZERO);
            handed
        });
        handing.await?
    }
}

fn refusal(error: anyhow::Error) -> NodeError {
    NodeError::conflict(format!("{error:#}"), "see `litefs status`, and try again")
}

impl Site {
    /// Describes the releases.
    pub(crate) fn report(&self) -> Report {
        self.ledger().report()
    }

    /// Begins to make this node's release the current one.
    ///
    /// # Errors
    /// This node cannot deploy.
    pub(crate) fn order(&self) -> Result<Report, NodeError> {
        let report = self.report();
        if report.release.is_none() || !self.api.is_candidate {
            return Err(NodeError::conflict(
                "this node has no release, or is no candidate",
                "run this on a candidate whose litefs.yml has the section `deploy`",
            ));
        }
        self.ordered.send_replace(Some(report.releases.revision));
        Ok(report)
    }

    /// Notes that the data is as it was before a deploy. Any node takes this.
    pub(crate) async fn restored(&self, no: u64) -> Result<Report, NodeError> {
        self.ask(DeployStep::Restored(no)).await.map_err(refusal)?;
        Ok(self.report())
    }

    /// Answers a deploying node.
    pub(crate) async fn grant(&self, request: Request) -> Result<Reply, NodeError> {
        if request.cluster != self.api.ports.cluster_id() {
            return Err(refusal(anyhow::anyhow!(
                "this node belongs to another cluster"
            )));
        }
        self.reply(parse_id(&request.node)?, request.wish)
            .await
            .map_err(refusal)
    }
}
