//! Carries out the steps of `litefs_sleep::ending` on a real node.

use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use litefs_sleep::decide::Situation;
use litefs_sleep::ending::{Host, Way, Word};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Sleeper;
use litefs_base::clock::{self, millis};
use litefs_base::complaint::is_news;
use litefs_base::timeouts::{EXEC_GRACE, LAST_UPLOAD};
use litefs_base::wait::Wait;
use litefs_cluster::peers::ASK;
use litefs_cluster::primary_programs::PausedWorkers;
use litefs_cluster::tasks::Elected;
use litefs_config::Sleep;
use litefs_rpc::NodeError;

pub(crate) const PATH: &str = "/v1/sleep";
/// How long the upload before a sleep may take. The node serves meanwhile.
const UPLOAD: Duration = Duration::from_secs(600);
/// How often a voter that waits for its end looks whether its primary is gone.
const LOOK: Duration = Duration::from_millis(100);

/// A request of the primary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    cluster: Option<String>,
    epoch: u64,
    word: Word,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reply {
    /// How much longer the voter has to stay at least.
    delay_ms: u64,
}

/// A node that has the section `sleep`.
pub(super) struct Node<'a> {
    pub(super) sleeper: &'a Sleeper,
    pub(super) settings: &'a Sleep,
    pub(super) elected: &'a Elected,
}

impl Host for Node<'_> {
    type Rest = Option<PausedWorkers>;

    fn situation(&self) -> Situation {
        self.sleeper.situation(self.settings, self.elected)
    }

    async fn has_problem(&self) -> bool {
        let problem = OptionFuture::from(self.sleeper.own_problem.get().map(|find| find()))
            .await
            .flatten();
        if let Some(problem) = (problem.as_ref()).filter(|text| is_news("stay awake", text)) {
            tracing::warn!(
                problem,
                "this node stays awake, so that `litefs status` can tell"
            );
        }
        problem.is_some()
    }

    fn primary_epoch(&self) -> Option<u64> {
        self.sleeper.site.roles.ports.primary_epoch()
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "polls the clients and other nodes"
    )]
    async fn pause(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn finish_work(&self, way: Way) -> Option<Self::Rest> {
        let Sleeper {
            config,
            waker,
            site,
            ..
        } = self.sleeper;
        if let Some(waker) = waker.as_ref().filter(|_| way != Way::Alone) {
            waker
                .is_proven(&config.lease.hostname)
                .await
                .then_some(())?;
        }
        self.upload().await?;
        if config.exec.is_empty() {
            return Some(None);
        }
        let workers = site.roles.programs.spare_jobs().await?;
        self.upload().await.map(|()| Some(workers))
    }

    async fn tell(&self, epoch: u64, word: Word) -> Duration {
        let (election, cluster) = (
            &self.elected.election,
            self.sleeper.site.roles.ports.cluster_id(),
        );
        let order = &Order {
            cluster,
            epoch,
            word,
        };
        let patience = match word {
            Word::Close => ASK + self.stop_timeout() * 2,
            Word::Ask | Word::End => ASK,
        };
        let told = election.voter_urls().into_iter().map(|url| async move {
            match election.peers.post(&url, PATH, order, patience).await {
                Ok(Reply { delay_ms }) => Duration::from_millis(delay_ms),
                Err(error) => {
                    let error = format!("{error:#}");
                    if matches!(word, Word::Ask) && is_news("ask for a sleep", &url) {
                        tracing::warn!(error, "the voters stay awake, because one cannot sleep");
                    }
                    Duration::MAX
                }
            }
        });
        join_all(told).await.into_iter().max().unwrap_or_default()
    }

    async fn close(&self, way: Way) {
        let site = &self.sleeper.site;
        match way {
            Way::Alone => tracing::info!("this node has few clients or none, and falls asleep"),
            _ => tracing::info!("no node has clients, and the voters fall asleep"),
        }
        match way {
            Way::Alone => self.elected.election.begin_leaving(),
            Way::Leading(_) => site.replicas.closed.cancel(),
            Way::Led(_) => {}
        }
        self.sleeper.closing.cancel();
        crate::announcer::stopping();
        site.front.close(self.stop_timeout()).await;
    }

    async fn finish_requests(&self, rest: Option<Self::Rest>) {
        let site = &self.sleeper.site;
        self.sleeper.state.lock().workers = rest.flatten();
        // A node that wakes just now keeps its requests for the next primary.
        site.roles.programs.refuse_requests();
        site.front.until_idle(self.stop_timeout()).await;
    }

    async fn settle(&self, way: Way) {
        (self
            .sleeper
            .change_note(|note| note.turn(true, clock::wall_ms())))
        .await;
        match way {
            Way::Alone => self.elected.handoff.leave().await,
            // Any of them may wake without this node's volume.
            Way::Leading(_) => _ = timeout(ASK, self.until_copied()).await,
            Way::Led(_) => {}
        }
    }

    async fn until_deserted(&self, epoch: u64) {
        let cluster = &self.elected.election.cluster;
        let is_gone = || !self.sleeper.has_primary(self.elected) || cluster.view().epoch != epoch;
        let limit = self.stop_timeout() * 3 + LAST_UPLOAD;
        let _ = Wait::poll(LOOK).within(limit).until(is_gone).await;
    }
}

impl Sleeper {
    /// Answers the primary.
    ///
    /// # Errors
    /// This node cannot be woken, or the sender is not its primary.
    pub(crate) async fn obey(&self, order: Order) -> Result<Reply, NodeError> {
        let ports = &self.site.roles.ports;
        let Some(node) = self.node().filter(|node| node.settings.wake.is_some()) else {
            let remedy = "set it on all voters";
            return Err(NodeError::conflict("this node lacks sleep.wake", remedy));
        };
        if order.cluster != ports.cluster_id()
            || order.epoch != node.elected.election.cluster.view().epoch
            || ports.node.is_primary()
        {
            let remedy = "see `litefs status`";
            return Err(NodeError::conflict("this node has another primary", remedy));
        }
        let delay = self.ending.obey(&node, order.epoch, order.word).await;
        let delay_ms = millis(delay).max((!delay.is_zero()).into());
        Ok(Reply { delay_ms })
    }

    /// Notes the sleep on the volume. A voter then waits until all others may end too.
    pub(crate) async fn end(&self, way: Way) {
        if let Some(node) = self.node() {
            self.ending.end(&node, way).await;
        }
    }
}

impl Node<'_> {
    fn stop_timeout(&self) -> Duration {
        let deploy = self.sleeper.config.lease.election.deploy.as_ref();
        deploy.map_or(EXEC_GRACE, |it| it.stop_timeout)
    }

    /// Returns nothing if the backup may lack commits.
    async fn upload(&self) -> Option<()> {
        let Sleeper { backups, site, .. } = self.sleeper;
        if backups.destination().is_err() || !site.roles.ports.node.is_primary() {
            return Some(());
        }
        let (backups, until) = (backups.clone(), std::time::Instant::now() + UPLOAD);
        let uploaded = spawn_blocking(move || backups.writer()?.upload(None, until))
            .await
            .ok()?;
        if let Err(error) = &uploaded
            && is_news("upload before a sleep", "")
        {
            tracing::warn!(%error, "the voters stay awake until the backup has all commits");
        }
        uploaded.ok().map(drop)
    }

    async fn until_copied(&self) {
        let site = &self.sleeper.site;
        let (replicas, store) = (&site.replicas, site.roles.ports.store.clone());
        let capturing = spawn_blocking(move || {
            let written = store.matching(|db| db.is_writable() && !db.primary().has_no_news());
            // The stop of the mount tries again, and reports an error.
            written
                .iter()
                .for_each(|db| drop(db.primary().capture_now()));
            store.all()
        });
        for db in capturing.await.unwrap_or_default() {
            let is_copied = || {
                let mut all = replicas.acked(db.name()).into_iter();
                all.all(|(_, at, is_connected, _)| !is_connected || at.pos.txid >= db.pos().txid)
            };
            // This wait has no deadline.
            let _ = Wait::on([&replicas.changed]).until(is_copied).await;
        }
    }
}
