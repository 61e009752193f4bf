//! Records what this node observes, keeps the journal on disk, and tells the other nodes.
//!
//! ```text
//! observations, watch ─▶ journal ─▶ the file `incidents`
//!                           ├─────▶ the primary and the voters (exchange)
//!                           └─────▶ the webhook
//! ```
//! The crate `incident` decides what is an incident. Nothing is sent or written while nothing
//! happens, and no step waits for the one beside it: the disk may be the very thing that hangs.

mod deploys;
mod exchange;
mod watch;
mod webhook;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litefs_incident::{Ending, Fact, Hours, Journal, Nap, Pending, What};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::backups::Backups;
use litefs_base::clock;
use litefs_base::complaint::is_news;
use litefs_base::files::read_small;
use litefs_base::observations::span_ms;
use litefs_cluster::election::Election;
use litefs_cluster::peers::Peers;
use litefs_cluster::ports::{LastRun, Ports, STATIC_EPOCH};
use litefs_config::{Consistency, Resolved};
use litefs_db::NodeContext;
use litefs_db::Trust;
use litefs_proxy::Front;
use litefs_rpc::cluster::Peer;
use litefs_store::data_dir::{DataDir, LastSession};
use litefs_stream::replicas::Replicas;
use webhook::Webhook;

/// A journal that cannot be written is tried again after this time.
const SAVE_AGAIN: Duration = Duration::from_secs(10);
/// How long a node that stops may take to pass its last facts on.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// The same for a node that falls asleep. Without its fact, its silence would be an incident.
const GOOD_NIGHT: Duration = Duration::from_secs(5);
/// An entry of diverged transactions is in the journal on disk within this time, as a rule.
const UNSAVED_MS: i64 = 5000;
/// The most characters of a reason.
const MAX_WHY_LEN: usize = 400;

pub(crate) struct Recorder {
    ledger: Arc<litefs_deploy::Ledger>,
    ports: Arc<Ports>,
    node: Arc<NodeContext>,
    election: Option<Arc<Election>>,
    peers: Peers,
    me: Peer,
    /// Whether the proxy serves no page without a primary and its program.
    needs_primary: bool,
    wake_time: Duration,
    /// The address of the node that this one follows.
    target: tokio::sync::watch::Receiver<Option<String>>,
    /// Order: after `saving`.
    state: Mutex<State>,
    /// Held while the file is written, so that an older content cannot replace a newer one.
    saving: Mutex<()>,
    changed: Notify,
    observed: Notify,
    /// Announces that this node has opened writes.
    opened: Notify,
    webhook: Option<Webhook>,
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct State {
    journal: Journal,
    /// What lasts, as of the journal's last change.
    pending: Vec<Pending>,
    /// The ids of own facts that the webhook has not been told of.
    untold: BTreeSet<String>,
    /// The node falls asleep.
    nap: Option<Nap>,
}

/// Finds out how the last run has ended, before this one writes anything.
pub(super) fn last_run(data_dir: &DataDir, session: &LastSession) -> LastRun {
    // The probe is written after each second in which litefs has synced a file.
    let probed = data_dir.probe().metadata().and_then(|file| file.modified());
    let (ending, alive_ms) = match (session.trust, probed.ok().and_then(clock::ms_of)) {
        (Trust::CleanEnd, _) | (_, None) => (Ending::Clean, clock::wall_ms()),
        _ if session.is_unknown => (Ending::Clean, clock::wall_ms()),
        (Trust::PageCache, Some(ms)) => (Ending::Killed, ms),
        (_, Some(ms)) => (Ending::PowerCut, ms),
    };
    LastRun { ending, alive_ms }
}

/// Notes the start of this node. A fixed primary has opened writes with it.
pub(super) fn observe_start(ports: &Ports) {
    let LastRun { ending, alive_ms } = ports.last_run;
    let down_ms = (ending != Ending::Clean).then(|| span_ms(clock::wall_ms() - alive_ms));
    (ports.node.hooks.observations).note(What::Started { ending, down_ms });
    if ports.node.is_primary() {
        ports.begin_opening(false, [litefs_consensus::Durability::Async]);
        ports.observe_opening(STATIC_EPOCH);
    }
}

fn load(path: &Path) -> Journal {
    let read = match read_small(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Journal::default(),
        read => read.map_err(|error| error.to_string()),
    };
    read.and_then(|bytes| Journal::from_bytes(&bytes))
        .unwrap_or_else(|error| {
            tracing::warn!(
                path = %path.display(), error,
                "cannot read the records of incidents; this node gets them from the others again"
            );
            Journal::default()
        })
}

#[expect(
    clippy::disallowed_methods,
    reason = "a crash may leave the older file, which is whole"
)]
pub(super) fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let tmp = path.with_extension("tmp");
    let written = std::fs::File::create(&tmp)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data()))
        .and_then(|()| std::fs::rename(&tmp, path));
    // The programs need the room more.
    written.inspect_err(|_| drop(std::fs::remove_file(&tmp)))
}

impl Recorder {
    pub(super) fn start(
        config: &Resolved,
        (ports, ledger): (&Arc<Ports>, &Arc<litefs_deploy::Ledger>),
        election: Option<Arc<Election>>,
        me: &Peer,
        replicas: &Arc<Replicas>,
        target: &tokio::sync::watch::Sender<Option<String>>,
        backups: &Arc<Backups>,
    ) -> Arc<Recorder> {
        let journal = load(&ports.data_dir.incidents());
        *ports.node.hooks.observations.sleepers.lock() = journal.sleepers(clock::wall_ms());
        let recorder = Arc::new(Recorder {
            ledger: ledger.clone(),
            peers: (election.as_ref())
                .map_or_else(|| Peers::new(&ports.dialer), |e| e.peers.clone()),
            ports: ports.clone(),
            node: ports.node.clone(),
            election,
            me: me.clone(),
            needs_primary: (config.proxy.iter())
                .any(|it| it.is_primary_only || it.consistency == Consistency::Strong),
            wake_time: crate::warnings::wake_time(config),
            target: target.subscribe(),
            state: Mutex::new(State {
                pending: journal.pending(),
                journal,
                ..State::default()
            }),
            saving: Mutex::default(),
            changed: Notify::new(),
            observed: Notify::new(),
            opened: Notify::new(),
            webhook: config.log.webhook.clone().map(Webhook::new),
            tasks: Mutex::default(),
        });
        if recorder.ports.last_run.ending != Ending::Clean {
            let (this, since_ms) = (recorder.clone(), recorder.last_own_ms());
            tokio::task::spawn_blocking(move || this.find_unreported_losses(since_ms));
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(watch::run(
            recorder.clone(),
            replicas.clone(),
            backups.clone(),
        ));
        tasks.spawn(recorder.clone().keep_collecting());
        tasks.spawn(recorder.clone().keep_saving());
        tasks.spawn(recorder.clone().keep_telling());
        tasks.spawn(deploys::keep_telling(recorder.clone()));
        *recorder.tasks.lock() = tasks;
        recorder
    }

    /// Notes when the program serves pages again, each time that this node has opened writes.
    pub(super) async fn watch_pages(self: Arc<Self>, front: Arc<Front>) {
        loop {
            self.opened.notified().await;
            let mut role = self.ports.primary.subscribe();
            let role_ended =
                async { while role.changed().await.is_ok() && self.node.is_primary() {} };
            tokio::select! {
                () = front.until_serving() => self.node.hooks.observations.note(What::Served),
                () = role_ended => {}
            }
        }
    }

    /// Returns the time of this node's newest fact.
    fn last_own_ms(&self) -> i64 {
        let state = self.state.lock();
        let last = state
            .journal
            .facts()
            .iter()
            .rfind(|fact| fact.node == self.me.id);
        last.map_or(0, |fact| fact.time_ms)
    }

    /// Reports the diverged transactions that the last run saved right before it died. Blocks.
    fn find_unreported_losses(&self, since_ms: i64) {
        let node = &self.node;
        let kept = litefs_store::diverged::list(&node.dirs.metas).unwrap_or_default();
        self.collect();
        for entry in kept.into_iter().map(|kept| kept.entry) {
            let state = self.state.lock();
            let mut own = state
                .journal
                .facts()
                .iter()
                .filter(|fact| fact.node == self.me.id);
            let is_reported = own.any(|fact| match &fact.what {
                What::Diverged { entries, .. } => entries.iter().any(|it| it.entry == entry.id),
                _ => false,
            });
            if entry.when_ms >= since_ms - UNSAVED_MS && !is_reported && !entry.is_undone {
                node.hooks.observations.note_lost(entry.as_lost());
            }
        }
    }

    async fn keep_collecting(self: Arc<Self>) {
        loop {
            self.node.hooks.observations.until_noted().await;
            self.collect();
        }
    }

    /// Turns the new observations into facts.
    fn collect(&self) {
        let new = self.node.hooks.observations.collect();
        if new.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for (time_ms, mut what) in new {
            match &mut what {
                What::Diverged { url, entries, .. } => {
                    entries.retain(|it| !litefs_deploy::is_probe(&it.database));
                    if entries.is_empty() {
                        continue;
                    }
                    url.clone_from(&self.me.url);
                }
                What::Trouble { why, .. } => *why = why.chars().take(MAX_WHY_LEN).collect(),
                What::Opened { .. } if self.needs_primary => self.opened.notify_one(),
                _ => {}
            }
            let (id, node, name) = (rand::random(), self.me.id.clone(), self.me.hostname.clone());
            state.untold.insert(format!("{id:08x}"));
            let sleep = state.nap.clone();
            state.journal.record(
                Fact {
                    id,
                    time_ms,
                    node,
                    name,
                    region: self.me.region.clone(),
                    needs_primary: self.needs_primary,
                    sleep,
                    what,
                },
                clock::wall_ms(),
            );
        }
        self.note_change(&mut state);
        self.observed.notify_one();
    }

    fn note_change(&self, state: &mut State) {
        state.pending = state.journal.pending();
        let observations = &self.node.hooks.observations;
        *observations.incidents_ms.lock() = state.journal.incident_times();
        *observations.silences.lock() = state.journal.silences().collect();
        *observations.sleepers.lock() = state.journal.sleepers(clock::wall_ms());
        self.changed.notify_one();
    }

    async fn keep_saving(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            while !self.save().await {
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                tokio::time::sleep(SAVE_AGAIN).await;
            }
            clock::next_second().await;
        }
    }

    /// Returns whether the journal is on disk.
    async fn save(self: &Arc<Self>) -> bool {
        let this = self.clone();
        let saving = tokio::task::spawn_blocking(move || {
            let (_one, path) = (this.saving.lock(), this.ports.data_dir.incidents());
            let bytes = this.state.lock().journal.to_bytes();
            let written = write(&path, &bytes).map_err(|error| error.to_string());
            // An ill disk has its own line in the log.
            if let Err(error) = &written
                && !this.ports.condition().has_ill_disk()
                && is_news("save incidents", error)
            {
                tracing::warn!(path = %path.display(), error, "cannot write the records of incidents, will try again");
            }
            written.is_ok()
        });
        saving.await.unwrap_or(false)
    }

    async fn keep_telling(self: Arc<Self>) {
        loop {
            self.observed.notified().await;
            self.exchange_with(self.keepers()).await;
            self.tell_webhook();
        }
    }

    /// Tells the webhook of each incident that an own fact has begun or ended.
    fn tell_webhook(&self) {
        let mut state = self.state.lock();
        let untold = std::mem::take(&mut state.untold);
        let Some(webhook) = &self.webhook else { return };
        for incident in state.journal.incidents().into_iter().rev() {
            let ids = [Some(&incident.id), incident.end_id.as_ref()];
            if ids.into_iter().flatten().any(|id| untold.contains(id)) {
                webhook.send(self.ports.cluster_id(), &incident);
            }
        }
    }

    /// Notes the stop, and passes the last facts on. A node that falls asleep tells its hours.
    pub(super) async fn stop(self: Arc<Self>, asleep: Option<Hours>) {
        self.tasks.lock().abort_all();
        watch::begin_program_trouble(&self);
        self.collect();
        let url = self.me.url.clone();
        self.state.lock().nap = asleep.map(|hours| Nap { url, hours });
        self.node.hooks.observations.note(What::Stopping);
        self.collect();
        let calling = async {
            self.tell_webhook();
            futures_util::future::OptionFuture::from(
                self.webhook.as_ref().map(Webhook::until_sent),
            )
            .await;
        };
        let all = async { tokio::join!(self.save(), self.exchange_with(self.keepers()), calling) };
        // The facts that do not get out in time are only missing from the records.
        let _ = tokio::time::timeout(asleep.map_or(LAST_WORDS, |_| GOOD_NIGHT), all).await;
    }
}
