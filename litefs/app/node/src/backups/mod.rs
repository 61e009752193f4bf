//! Runs the backup while this node is the primary, and reports how it is doing.
//!
//! The crate `backup` does the work. `source` gives it the node and its databases. `holds` keeps
//! the logs of a replica for the time when it is the primary.

pub(crate) mod destination;
mod holds;
mod pulse;
mod source;
mod uncaptured;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_backup::writer::{Backup, Counters, Health, Settings};
use litefs_backup::{Error, Identity};
use litefs_consensus::Cluster;
use litefs_incident::{Topic, What};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};

pub(super) use source::private;

use litefs_api::Event;
use litefs_api::backup::BackupStatus;
use litefs_base::timeouts::LAST_UPLOAD;
use litefs_rpc::cluster::show_id;
use litefs_rpc::{MetricKind, MetricsText};

use self::destination::Destination;
use litefs_base::wait::{Signal, Wait};
use litefs_cluster::inheritance;
use litefs_cluster::peers::Peers;
use litefs_cluster::ports::Ports;
use litefs_cluster::role::Roles;
use source::Source;

const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const LOOK_INTERVAL: Duration = Duration::from_secs(240);
/// The writer hears of new commits at most so often.
const GATHER: Duration = Duration::from_millis(50);
/// How often the health is looked at while commits wait or a problem lasts.
const LOOK: Duration = Duration::from_secs(2);
/// How often the log repeats a problem.
const REMIND: Duration = Duration::from_secs(3600);

pub(super) struct Backups {
    ledger: Arc<litefs_deploy::Ledger>,
    ports: Arc<Ports>,
    destination: Option<Arc<Destination>>,
    counters: Arc<Counters>,
    /// The writer, or why there is none, while this node is the primary. A leaf lock.
    writer: Mutex<Option<Result<Arc<Backup>, Error>>>,
    writer_started: Signal,
    /// When this primary first saw the present problem. A leaf lock.
    problem_since: Mutex<Option<Instant>>,
}

/// What a writer needs to know about the node's role.
pub(super) struct WriterContext {
    /// The address of this node's API.
    pub(super) url: String,
    /// `None` under a static lease.
    pub(super) cluster: Option<Cluster>,
    pub(super) roles: Arc<Roles>,
    pub(super) events: broadcast::Sender<Event>,
    /// The address of the primary, if this node may become the primary itself.
    pub(super) primary: Option<watch::Receiver<Option<String>>>,
}

impl Backups {
    pub(super) fn new(
        ports: Arc<Ports>,
        ledger: Arc<litefs_deploy::Ledger>,
        destination: Option<Arc<Destination>>,
    ) -> Arc<Backups> {
        Arc::new(Backups {
            ledger,
            ports,
            destination,
            counters: Arc::default(),
            writer: Mutex::default(),
            writer_started: Signal::default(),
            problem_since: Mutex::default(),
        })
    }

    /// Returns the backup that litefs.yml names.
    pub(super) fn destination(&self) -> Result<&Arc<Destination>, Error> {
        self.destination.as_ref().ok_or_else(|| {
            Error::Refused(format!(
                "{} makes no backup: add `backup: {{url: \"s3://BUCKET/PATH\"}}` to its litefs.yml",
                self.ports.node.hostname
            ))
        })
    }

    /// Returns the writer. A node that has just become the primary may need a moment for it.
    pub(super) fn writer(&self) -> Result<Arc<Backup>, Error> {
        self.destination()?;
        let mut wait = Wait::on([&self.writer_started]).within(Duration::from_secs(1));
        loop {
            if let Some(writer) = self.writer.lock().clone() {
                return writer;
            }
            wait.block().map_err(|_| Error::Superseded)?;
        }
    }

    /// Starts and stops the writer as the role comes and goes. Ends at once without a backup.
    pub(super) async fn follow_role(self: Arc<Self>, context: WriterContext) {
        let Ok(destination) = self.destination() else {
            return;
        };
        let (mut roles, process) = (self.ports.primary.subscribe(), rand::random::<u64>());
        let (node, store, dialer) = (&self.ports.node, &self.ports.store, &self.ports.dialer);
        let hold = || async {
            match (context.primary.as_ref()).filter(|_| destination.store().is_ok()) {
                Some(url) => holds::follow(node, store, Peers::new(dialer), destination, url).await,
                None => std::future::pending().await,
            }
        };
        loop {
            let epoch = tokio::select! {
                known = roles.wait_for(|known| known.here_in.is_some()) => known.ok().and_then(|known| known.here_in),
                () = hold() => None,
            };
            let Some(epoch) = epoch else { return };
            let view = context.cluster.as_ref().map(Cluster::view);
            let expelled = view.iter().flat_map(|view| &view.state.expelled);
            let identity = Identity {
                cluster: self.ports.cluster_id().unwrap_or_default(),
                epoch,
                url: context.url.clone(),
                app: std::env::var("FLY_APP_NAME").unwrap_or_default(),
                process: format!("{process:016x}"),
                expelled: expelled.copied().map(show_id).collect(),
                node: view.map(|view| show_id(view.node_id)).unwrap_or_default(),
            };
            tokio::select! {
                () = self.write(destination, &context, identity) => {}
                _ = roles.wait_for(|known| known.here_in != Some(epoch)) => {}
            }
            self.stop();
        }
    }

    /// Tells a new writer of each commit, and reports its problems. Never ends.
    async fn write(
        &self,
        destination: &Arc<Destination>,
        context: &WriterContext,
        identity: Identity,
    ) {
        let (mut changes, news) = (self.ports.node.hub.subscribe(), Arc::new(Notify::new()));
        let source = Source::new(&self.ports, destination, context, &identity, news.clone());
        let (decided, pulse) = (source.decided.subscribe(), source.pulse.clone());
        let settings = Settings {
            identity,
            key_id: destination.key_id.clone().unwrap_or_default(),
            interval: destination.settings.interval,
            retention: destination.settings.retention,
            check_interval: CHECK_INTERVAL,
            look_interval: LOOK_INTERVAL,
            memory_len: self.ports.node.memory.bytes(),
            counters: self.counters.clone(),
        };
        let start = |store: &Arc<_>| Backup::start(Arc::clone(store), Arc::new(source), settings);
        let writer = destination.store().and_then(start).map(Arc::new);
        *self.writer.lock() = Some(writer.clone());
        self.writer_started.notify();
        tracing::info!(url = destination.url(), "this node makes the backup");
        let forward = async {
            while let Some(names) = changes.recv().await {
                for (name, writer) in names.iter().zip(writer.iter().cycle()) {
                    writer.changed(name.as_str());
                }
                news.notify_one();
                #[expect(clippy::disallowed_methods, reason = "gathers a batch")]
                tokio::time::sleep(GATHER.min(destination.settings.interval)).await;
            }
        };
        let follow = async {
            if let (Some(cluster), Ok(writer)) = (&context.cluster, &writer) {
                follow_state(cluster, writer, decided).await;
            }
        };
        tokio::join!(
            forward,
            follow,
            pulse.run(),
            self.report(&context.events, &news)
        );
    }

    /// Logs and announces the beginning and the end of each problem.
    async fn report(&self, events: &broadcast::Sender<Event>, news: &Notify) {
        let mut logged_at: Option<Instant> = None;
        loop {
            let health = self
                .status()
                .map(|status| status.health)
                .unwrap_or_default();
            let Health { problem, .. } = &health;
            if problem.is_some() != logged_at.is_some() {
                // An event may have no listeners.
                let _ = events.send(Event::Backup {
                    problem: problem.clone(),
                });
                let what = observation(problem.as_deref());
                self.ports.node.hooks.observations.note(what);
            }
            match problem {
                Some(problem) if logged_at.is_none_or(|at| at.elapsed() > REMIND) => {
                    tracing::error!("the backup has a problem: {problem}");
                    logged_at = Some(Instant::now());
                }
                None if logged_at.take().is_some() => tracing::info!("the backup works again"),
                _ => {}
            }
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            tokio::time::sleep(LOOK / 4).await;
            if health.waiting_count == 0 && problem.is_none() {
                news.notified().await;
            } else {
                let _ = tokio::time::timeout(LOOK, news.notified()).await;
            }
        }
    }

    fn stop(&self) {
        let writer = self.writer.lock().take();
        *self.problem_since.lock() = None;
        writer
            .into_iter()
            .flatten()
            .for_each(|writer| writer.stop());
    }

    /// Uploads the last commits of a primary that is about to stop.
    pub(super) async fn close(&self) {
        let Some(Ok(writer)) = self.writer.lock().clone() else {
            return;
        };
        let closing =
            tokio::task::spawn_blocking(move || writer.close(Instant::now() + LAST_UPLOAD));
        let why = match tokio::time::timeout(LAST_UPLOAD, closing).await {
            Ok(Ok(Ok(()))) => None,
            Ok(Ok(Err(error))) => Some(error.to_string()),
            _ => Some(format!("the store takes over {LAST_UPLOAD:?}")),
        };
        if let Some(why) = why {
            tracing::warn!(
                "the backup may lack the last commits until a primary runs again: {why}"
            );
        }
        self.stop();
    }

    /// Returns how the backup is doing, if this node makes it or cannot restore it. Does not block.
    pub(super) fn status(&self) -> Option<BackupStatus> {
        let destination = self.destination.as_ref()?;
        let filling = || destination.filling_failure().map(Error::Local).map(Err);
        let writer = self.writer.lock().clone().or_else(filling)?;
        let failed = |error: Error| Health {
            problem: Some(error.to_string()),
            ..Health::default()
        };
        let mut health = writer.map_or_else(failed, |writer| writer.health());
        let (releases, now_ms) = (self.ledger.releases(), litefs_base::clock::wall_ms());
        (health.problem)
            .take_if(|why| litefs_doctor::releases::delays_backup(&releases, why, now_ms));
        health.problem = health.problem.or_else(|| self.uncaptured_problem());
        let mut since = self.problem_since.lock();
        *since = (health.problem.is_some()).then(|| since.unwrap_or_else(Instant::now));
        Some(BackupStatus {
            url: destination.url(),
            is_encrypted: destination.key_id.is_some(),
            problem_for_ms: since.and_then(|at| at.elapsed().as_millis().try_into().ok()),
            health,
        })
    }

    /// Adds the series of the backup. They are zero on a node that does not make it.
    #[expect(clippy::cast_precision_loss, reason = "Prometheus knows only f64")]
    pub(super) fn metrics(&self, text: &mut MetricsText) {
        let health = self
            .status()
            .map(|status| status.health)
            .unwrap_or_default();
        let store = self.destination.as_ref().and_then(|it| it.store().ok());
        let traffic = store.map(|store| store.traffic()).unwrap_or_default();
        for (name, help, value) in [
            (
                "litefs_backup_problem",
                "Whether this node's backup is behind, fails or cannot be restored.",
                f64::from(health.problem.is_some()),
            ),
            (
                "litefs_backup_lag_seconds",
                "How long the oldest commit that the backup lacks has waited.",
                health.behind_ms as f64 / 1000.0,
            ),
            (
                "litefs_backup_verified_timestamp_seconds",
                "When a restore of the backup was last tried.",
                health.verified_ms.unwrap_or(0) as f64 / 1000.0,
            ),
        ] {
            text.single(name, MetricKind::Gauge, help, value);
        }
        for (name, help, count) in [
            (
                "litefs_backup_snapshots_total",
                "Uploads of a whole database.",
                self.counters.snapshots.load(Ordering::Relaxed),
            ),
            (
                "litefs_backup_restarts_total",
                "Uploads of a whole database because the log did not continue the backup.",
                self.counters.restarts.load(Ordering::Relaxed),
            ),
            (
                "litefs_backup_sent_bytes_total",
                "Bytes sent to the bucket.",
                traffic.sent_len,
            ),
        ] {
            text.count(name, help, count);
        }
        let name = "litefs_backup_requests_total";
        text.family(
            name,
            MetricKind::Counter,
            "Requests to the bucket, by how they are billed.",
        );
        for (class, count) in [
            ("write", traffic.write_count),
            ("read", traffic.read_count),
            ("delete", traffic.delete_count),
        ] {
            text.sample(name, &[("class", class)], count as f64);
        }
    }
}

/// Tells the writer of new settings. Makes the cluster forget its origin once the claim is decided,
/// so that a copy which was refused does not ask again when its original is out of reach.
async fn follow_state(cluster: &Cluster, writer: &Backup, mut decided: watch::Receiver<bool>) {
    let mut views = cluster.watch();
    let mut told = views.borrow().state.clone();
    loop {
        let state = views.borrow_and_update().state.clone();
        if state != told && inheritance::settings(&state) != inheritance::settings(&told) {
            writer.settings_changed();
        }
        if *decided.borrow_and_update() && !state.origin.is_empty() {
            let forget = litefs_consensus::Command::SetOrigin(String::new());
            // This fails only if the role is lost. The next primary then does it.
            let _ = cluster.propose(forget).await;
        }
        told = state;
        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = decided.changed() => {}
            else => return,
        }
    }
}

/// Returns the observation that the backup has a problem, or has none any more.
fn observation(problem: Option<&str>) -> What {
    let topic = Topic::Backup;
    match problem {
        Some(why) => What::Trouble {
            topic,
            why: why.to_owned(),
            remedy: "see `litefs backup status`, and mend what it names".to_owned(),
            stops_writes: false,
        },
        None => What::Mended { topic },
    }
}
