//! Keeps this node's knowledge of the releases, and derives the rights of its programs.
//!
//! The primary learns the releases from Raft. A replica learns them from its stream, before any
//! commit that depends on them (INV-DEPLOY-2). `node::deploys` changes them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use litefs_consensus::View;
use litefs_ltx::Pos;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use litefs_base::DbName;
use litefs_base::output::InFlight;
use litefs_base::wait::{Signal, Wait};
use litefs_db::NodeContext;
use litefs_protocol::deploys::exposure::Exposure;
use litefs_protocol::deploys::serving::service;
use litefs_rpc::deploys::{Fitness, ReleaseState, Releases, Report, Service, Stage};
use litefs_store::Store;
use litefs_store::data_dir::DataDir;

const FILE: &str = "releases";
/// How long a migration's commits wait for the old program's reads. All writes wait meanwhile.
const RUNNING_READS: Duration = Duration::from_secs(1);

/// The contents of that file.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Saved {
    releases: Releases,
    is_exposed: bool,
}

/// The text of the stream's frame `Notice`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Notice {
    releases: Releases,
    /// The stream has no commit of the open deploy.
    is_withheld: bool,
    /// The sender's clock.
    at_ms: i64,
    /// Replicas keep responses for as long as this stays the same (`proxy::cache`).
    #[serde(rename = "edition")]
    generation: Option<u64>,
    /// See [`ReleaseLedger::site`]. Versions up to 0.5.1 do not tell.
    #[serde(default = "untold")]
    site: Option<Fitness>,
}

fn untold() -> Option<Fitness> {
    Some(Fitness::Untold)
}

/// The positions at which a primary's streams end during its deploy.
#[derive(Debug)]
pub(crate) struct Withheld {
    epoch: u64,
    ends: HashMap<DbName, Pos>,
    /// `Store::files_needed` of that moment.
    pub(crate) files: Option<(Pos, Pos)>,
}

impl Withheld {
    pub(crate) fn end_of(&self, db: &DbName) -> Pos {
        self.ends.get(db).copied().unwrap_or(Pos::ZERO)
    }
}

/// The state of this node's own release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Own {
    pub stage: Stage,
    /// Why the node is not ready, if its release is the reason.
    pub fault: Option<String>,
    /// Its programs have the data to themselves.
    pub is_alone: bool,
    /// Its program has yet to answer.
    pub is_booting: bool,
    /// Its program runs on the primary only, and has not answered since the role came.
    pub is_silent: bool,
    pub is_stopping: bool,
}

/// The contents of a [`ReleaseLedger`].
#[derive(Debug)]
pub struct Known {
    releases: Arc<Releases>,
    /// When they came.
    heard_at: Option<Instant>,
    release_state: ReleaseState,
    own: Own,
    exposure: Exposure,
    withheld: Option<Arc<Withheld>>,
    /// Counts the changes that replicas must hear of.
    notice_no: u64,
    /// The last epoch in which this node has led, and has taken the releases from Raft.
    led_epoch: u64,
    /// The random part of this process's cache generations, if it names any.
    first_generation: Option<u64>,
    /// The cache generation that the present stream has named.
    heard_generation: Option<u64>,
    site: Option<Fitness>,
}

pub struct ReleaseLedger {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    data_dir: DataDir,
    /// This node's release, if it takes part in deploys.
    release: OnceLock<String>,
    /// A leaf lock.
    known: watch::Sender<Known>,
    /// The revision and the exposure on the disk. Order: before `known`.
    saved: Mutex<(u64, bool)>,
    reads: Arc<Reads>,
}

/// The reads that this node's program is serving.
#[derive(Default)]
struct Reads {
    count: AtomicUsize,
    /// Is notified when the last one ends.
    ended: Signal,
}

/// Counts as one of them until it is dropped.
struct Read(Arc<Reads>);

impl Drop for Read {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.ended.notify();
        }
    }
}

impl ReleaseLedger {
    pub(crate) fn open(
        node: &Arc<NodeContext>,
        store: &Arc<Store>,
        data_dir: &DataDir,
    ) -> ReleaseLedger {
        let Saved {
            releases,
            is_exposed,
        } = data_dir.deploy_note(FILE).unwrap_or_default();
        ReleaseLedger {
            node: node.clone(),
            store: store.clone(),
            data_dir: data_dir.clone(),
            release: OnceLock::new(),
            saved: Mutex::new((releases.revision, is_exposed)),
            reads: Arc::default(),
            known: watch::Sender::new(Known {
                heard_at: None,
                release_state: ReleaseState::Unknown,
                own: Own::default(),
                exposure: Exposure::at_start(&releases, is_exposed),
                withheld: None,
                notice_no: releases.revision,
                led_epoch: 0,
                first_generation: None,
                heard_generation: None,
                site: None,
                releases: Arc::new(releases),
            }),
        }
    }

    /// Makes this node take part in deploys. Call it before the node serves.
    pub fn take_part(&self, release: &str) {
        self.release.get_or_init(|| release.to_owned());
        self.known
            .send_modify(|it| it.release_state = it.releases.release_state(release));
    }

    pub fn release(&self) -> Option<&str> {
        self.release.get().map(String::as_str)
    }

    pub fn releases(&self) -> Arc<Releases> {
        self.known.borrow().releases.clone()
    }

    /// Returns a channel that announces each change.
    pub fn changes(&self) -> watch::Receiver<Known> {
        self.known.subscribe()
    }

    pub fn report(&self) -> Report {
        let known = self.known.borrow();
        Report {
            release: self.release.get().cloned(),
            stage: known.own.stage,
            releases: (*known.releases).clone(),
        }
    }

    pub fn own(&self) -> Own {
        self.known.borrow().own.clone()
    }

    pub fn change_own(&self, change: impl FnOnce(&mut Own)) {
        self.known.send_if_modified(|known| {
            let before = known.own.clone();
            change(&mut known.own);
            known.own != before
        });
    }

    /// Returns whether this node is the primary, and has Raft's releases.
    pub fn leads(&self) -> bool {
        self.node.is_known_as_primary() && self.known.borrow().led_epoch == self.epoch()
    }

    fn epoch(&self) -> u64 {
        self.node.role.epoch.load(Ordering::Acquire)
    }

    /// Returns whether the data may be in the middle of a migration or an undo.
    pub fn is_exposed(&self) -> bool {
        self.is_exposed_by(&self.known.borrow())
    }

    fn is_exposed_by(&self, known: &Known) -> bool {
        match self.node.is_primary() {
            true => known.releases.open.is_some() || known.led_epoch != self.epoch(),
            false => known.exposure.is_exposed(),
        }
    }

    /// Says which requests this node's program gets.
    pub fn service(&self) -> Service {
        if self.release().is_none() {
            return Service::All;
        }
        let known = self.known.borrow();
        let is_wanted = (known.own.stage).is_wanted(known.release_state, self.node.is_primary());
        service(
            known.releases.open.is_some(),
            is_wanted,
            self.is_exposed_by(&known),
        )
    }

    /// Returns how long ago the releases last changed.
    pub fn age(&self) -> Duration {
        self.known
            .borrow()
            .heard_at
            .map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Returns whether a migration came after this node's release.
    pub fn is_outdated(&self) -> bool {
        self.known.borrow().release_state == ReleaseState::Outdated
    }

    /// Returns whether programs here may borrow. Those of a former release may finish their work.
    pub fn may_borrow(&self) -> bool {
        let known = self.known.borrow();
        self.release().is_none()
            || matches!(
                known.release_state,
                ReleaseState::Current | ReleaseState::Former
            ) && known.releases.open.is_none()
                && !known.own.stage.is_unproven()
    }

    /// Returns whether the entries with `if-primary` may run while this node is the primary.
    pub(crate) fn allows_primary_programs(&self) -> bool {
        // In this order: a release serves before it stops being alone.
        let is_alone = self.known.borrow().own.is_alone;
        is_alone || self.service() == Service::All
    }

    pub fn fitness(&self) -> Fitness {
        let known = self.known.borrow();
        match self
            .release()
            .map_or(ReleaseState::Current, |_| known.release_state)
        {
            _ if known.own.is_stopping => Fitness::Barred,
            _ if self.release().is_none()
                && !known.own.is_booting
                && known.releases.current().is_some() =>
            {
                Fitness::Untold
            }
            release_state => Fitness::of(release_state, known.own.stage, known.own.is_booting),
        }
    }

    /// Returns how well the site is served, by the last word of a primary that keeps its role.
    pub fn site(&self) -> Option<Fitness> {
        self.known.borrow().site
    }

    /// Tells the replicas how well this primary serves the site.
    pub fn tell_site(&self, fitness: Fitness) {
        let is_news = self.known.send_if_modified(|known| {
            let is_news = known.site.replace(fitness) != Some(fitness);
            known.notice_no += u64::from(is_news);
            is_news
        });
        if is_news {
            self.wake_streams();
        }
    }

    fn take(&self, known: &mut Known, releases: Releases) -> bool {
        let is_news = releases.revision >= known.releases.revision && releases != *known.releases;
        if is_news {
            known.release_state = releases.release_state(self.release().unwrap_or_default());
            (known.releases, known.heard_at) = (Arc::new(releases), Some(Instant::now()));
            known.notice_no += 1;
        }
        is_news
    }

    /// Blocks.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let known = self.known.borrow();
        let (releases, is_exposed) = ((*known.releases).clone(), known.exposure.is_exposed());
        drop(known);
        let now = (releases.revision, is_exposed);
        if *saved != now {
            match self.data_dir.set_deploy_note(
                FILE,
                &Saved {
                    releases,
                    is_exposed,
                },
            ) {
                Ok(()) => *saved = now,
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), "cannot store the releases")
                }
            }
        }
    }

    /// Stores each change. Runs until the process ends.
    pub(crate) async fn keep_saved(self: Arc<Self>) {
        let mut changes = self.changes();
        while changes.changed().await.is_ok() {
            let this = self.clone();
            // A panic is in the log.
            let _ = tokio::task::spawn_blocking(move || this.save()).await;
        }
    }

    /// Takes the releases from Raft, if this node leads.
    pub fn learn(&self, view: &View) {
        if !view.is_leader {
            return;
        }
        let value = view.state.releases.as_ref().map(|it| &it.1);
        let releases = value.and_then(|it| Releases::deserialize(it).ok());
        let may_serve = self.fitness() >= Fitness::Booting;
        let is_news = self.known.send_if_modified(|known| {
            if known.led_epoch != view.epoch && !may_serve && known.own.stage != Stage::Deploying {
                // That was the former primary's word.
                known.site = None;
            }
            let (before, exposure) = (known.releases.clone(), known.exposure);
            let is_news = releases.is_some_and(|it| self.take(known, it));
            let has_taken_over = self.node.is_primary() && self.epoch() == view.epoch;
            known
                .exposure
                .lead(&before, &known.releases, has_taken_over);
            std::mem::replace(&mut known.led_epoch, view.epoch) != view.epoch
                || is_news
                || known.exposure != exposure
        });
        if is_news && value.is_some() {
            self.wake_streams();
        }
    }

    /// Any name wakes the streams.
    fn wake_streams(&self) {
        for db in self.store.some_matching(1, |db| db.pos() != Pos::ZERO) {
            self.node.hub.publish(db.name());
        }
    }

    /// Lets replicas keep this node's responses. Call it before the node serves.
    pub fn name_generations(&self) {
        (self.known).send_modify(|it| it.first_generation = Some(rand::random()));
        self.end_generation();
    }

    /// Has the replicas forget the responses that they keep.
    pub fn end_generation(&self) {
        if self.known.borrow().first_generation.is_some() {
            self.known.send_modify(|it| it.notice_no += 1);
            self.wake_streams();
        }
    }

    /// Returns the primary's cache generation, while a stream would bring the next one.
    pub fn cache_generation(&self) -> Option<u64> {
        self.known.borrow().heard_generation
    }

    pub(crate) fn forget_generation(&self) {
        (self.known).send_if_modified(|it| it.heard_generation.take().is_some());
    }

    /// Returns the notice for a stream, unless it has the number `sent_no`.
    pub(crate) fn notice(&self, sent_no: u64) -> Option<(u64, String)> {
        let known = Some(self.known.borrow()).filter(|it| it.notice_no != sent_no)?;
        let notice = Notice {
            releases: (*known.releases).clone(),
            is_withheld: known
                .withheld
                .as_ref()
                .is_some_and(|it| it.epoch == self.epoch()),
            generation: (known.first_generation)
                .map(|it| it ^ (self.epoch() << 32) ^ known.notice_no),
            at_ms: litefs_base::clock::wall_ms(),
            site: self.release().map_or(untold(), |_| known.site),
        };
        Some((known.notice_no, serde_json::to_string(&notice).ok()?))
    }

    /// Keeps a migration from this replica until the result is dropped. Ask `service` afterwards.
    pub fn begin_read(&self) -> Option<InFlight> {
        self.release()?;
        self.reads.count.fetch_add(1, Ordering::SeqCst);
        Some(Arc::new(Read(self.reads.clone())))
    }

    /// Takes the primary's notice. Blocks, and so holds back the commits that follow it.
    pub(crate) fn hear(&self, text: &str) {
        let Ok(notice) = serde_json::from_str::<Notice>(text) else {
            return tracing::error!("cannot read the primary's releases: upgrade this node");
        };
        let (was_exposed, began) = (self.is_exposed(), Instant::now());
        self.known.send_modify(|known| {
            let before = known.releases.clone();
            self.take(known, notice.releases);
            (known.heard_generation, known.site) = (notice.generation, notice.site);
            (known.exposure).hear(&before, &known.releases, notice.is_withheld, notice.at_ms);
        });
        self.save();
        let wait = Wait::on([&self.reads.ended]).by(began + RUNNING_READS);
        let _ = wait.block_until(|| {
            was_exposed || !self.is_exposed() || self.reads.count.load(Ordering::SeqCst) == 0
        });
    }

    /// Learns that this node has all that the primary had at a time.
    pub(crate) fn caught_up(&self, primary_ms: i64) {
        self.known
            .send_if_modified(|it| it.exposure.caught_up(primary_ms));
    }

    /// Returns where the streams end, if they do. Ask after reading what is to be sent.
    pub(crate) fn withheld(&self) -> Option<Arc<Withheld>> {
        let withheld = self.known.borrow().withheld.clone();
        withheld.filter(|it| it.epoch == self.epoch())
    }

    /// Returns where the streams of a database end, if they do.
    pub fn withheld_after(&self, db: &DbName) -> Option<Pos> {
        Some(self.withheld()?.end_of(db))
    }

    /// Keeps all further commits of this epoch from the replicas.
    pub fn withhold(&self) {
        self.store.is_withheld.store(true, Ordering::Release);
        let all = self.store.all();
        let withheld = Withheld {
            epoch: self.epoch(),
            ends: all
                .iter()
                .map(|db| (db.name().clone(), db.logged_pos()))
                .collect(),
            files: self.store.files_needed(),
        };
        self.known
            .send_modify(|it| it.withheld = Some(Arc::new(withheld)));
    }

    /// Lets the replicas have all commits again.
    pub fn share(&self) {
        self.store.is_withheld.store(false, Ordering::Release);
        let end = |known: &mut Known| {
            known
                .withheld
                .take()
                .inspect(|_| known.notice_no += 1)
                .is_some()
        };
        if self.known.send_if_modified(end) {
            (self.store.all().iter()).for_each(|db| self.node.hub.publish(db.name()));
        }
    }
}
