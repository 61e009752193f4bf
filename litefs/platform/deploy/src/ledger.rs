//! Keeps this node's knowledge of the releases, and derives the rights of its programs.
//!
//! The primary learns the releases from Raft. A replica learns them from its stream, before any
//! commit that depends on them (INV-DEPLOY-2). The driver changes them.

mod admission;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use litefs_base::output::InFlight;
use litefs_base::wait::Signal;
use litefs_mutation::mutated;
use litefs_store::admission::{Admission, Fitness, Service, StreamEnds};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::exposure::Exposure;
use crate::history::{ReleaseState, Releases};
use crate::messages::Report;
use crate::serving::{self, Stage};
pub(crate) use admission::Guard;

/// A claim ends after so long without a renewal.
pub(crate) const CLAIM: Duration = Duration::from_secs(5);
/// A release, and the number of the last deploy. So a claim also ends with its try. It would
/// otherwise last until its node's next try, and a node that has had none might never get one.
type Claimed = (String, u64);

/// The node that has a ledger.
pub(crate) trait Owner: Send + Sync {
    fn is_primary(&self) -> bool;
    /// Returns whether it tells others that it is the primary.
    fn is_known_as_primary(&self) -> bool;
    /// Returns its epoch, if it is the primary.
    fn epoch(&self) -> u64;
    fn wall_ms(&self) -> i64;
    /// Stores the ledger durably. Blocks.
    fn save(&self, saved: &Saved) -> anyhow::Result<()>;
    /// Has the streams look for a notice, and for the commits of all databases if it says so.
    fn wake_streams(&self, has_commits: bool);
    /// Has the programs with the library tell of their next transactions.
    fn erase_quiet_marks(&self) {}
}

/// The contents of the file `releases`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Saved {
    releases: Releases,
    is_exposed: bool,
}

/// The state of this node's own release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Own {
    pub stage: Stage,
    /// Why the node is not ready, if its release is the reason.
    pub fault: Option<&'static str>,
    /// Its program has yet to answer.
    pub is_booting: bool,
    /// Its programs have the data to themselves.
    pub(crate) is_alone: bool,
    /// Its programs are on trial, and may not write yet.
    pub(crate) is_guarded: bool,
    /// Its program runs on the primary only, and has not answered since the role came.
    pub(crate) is_silent: bool,
    pub(crate) is_stopping: bool,
    /// The revision at which an operator ran `litefs deploy`.
    pub(crate) commanded: Option<u64>,
}

struct Known {
    releases: Arc<Releases>,
    /// When they came.
    heard_at: Option<Instant>,
    release_state: ReleaseState,
    own: Own,
    exposure: Exposure,
    withheld: Option<Arc<StreamEnds>>,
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

/// This node's knowledge of the releases.
pub struct Ledger {
    owner: Box<dyn Owner>,
    /// This node's release, if it takes part in deploys.
    release: Option<String>,
    /// A leaf lock.
    known: RwLock<Known>,
    changed: watch::Sender<()>,
    /// The revision and the exposure on the disk. Order: before `known`.
    saved: Mutex<(u64, bool)>,
    /// A leaf lock: clone the value to use it.
    guard: RwLock<Option<Guard>>,
    /// On the primary: the last claim, with its node and time. A leaf lock.
    claim: Mutex<Option<(Claimed, u64, Duration)>>,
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

impl Ledger {
    /// Opens it after a start. `boots` says that the node's program has yet to answer.
    pub(crate) fn open(
        owner: Box<dyn Owner>,
        saved: Saved,
        release: Option<String>,
        boots: bool,
    ) -> Ledger {
        let (releases, takes_part) = (saved.releases, release.is_some());
        let was_exposed = saved.is_exposed && !mutated!(ExposureForgotten);
        // INV-DEPLOY-4: this node may have a migration to undo.
        let is_open = takes_part && releases.open.is_some();
        Ledger {
            owner,
            changed: watch::Sender::default(),
            saved: Mutex::new((releases.revision, saved.is_exposed)),
            guard: RwLock::new(is_open.then_some(Guard::Barrier { sees_locks: false })),
            claim: Mutex::default(),
            reads: Arc::default(),
            known: RwLock::new(Known {
                heard_at: None,
                release_state: releases.release_state(release.as_deref().unwrap_or_default()),
                own: Own {
                    fault: takes_part.then_some("this node has not started its release yet"),
                    is_booting: boots,
                    ..Own::default()
                },
                exposure: Exposure::at_start(&releases, was_exposed),
                withheld: None,
                notice_no: releases.revision,
                led_epoch: 0,
                first_generation: None,
                heard_generation: None,
                site: None,
                releases: Arc::new(releases),
            }),
            release,
        }
    }

    /// Applies a change, and announces it if it returns true.
    fn change(&self, change: impl FnOnce(&mut Known) -> bool) -> bool {
        let is_news = change(&mut self.known.write());
        if is_news {
            self.changed.send_replace(());
        }
        is_news
    }

    pub fn releases(&self) -> Arc<Releases> {
        self.known.read().releases.clone()
    }

    pub fn report(&self) -> Report {
        let known = self.known.read();
        Report {
            release: self.release.clone(),
            stage: known.own.stage,
            releases: (*known.releases).clone(),
        }
    }

    pub fn own(&self) -> Own {
        self.known.read().own
    }

    pub(crate) fn change_own(&self, change: impl FnOnce(&mut Own)) {
        self.change(|known| {
            let before = known.own;
            change(&mut known.own);
            known.own != before
        });
    }

    pub(crate) fn wall_ms(&self) -> i64 {
        self.owner.wall_ms()
    }

    /// Returns whether this node is the primary, and has Raft's releases.
    pub(crate) fn leads(&self) -> bool {
        self.owner.is_known_as_primary() && self.known.read().led_epoch == self.owner.epoch()
    }

    /// Returns whether this node is a replica, or a primary that has Raft's releases.
    pub(crate) fn is_settled(&self) -> bool {
        self.owner.is_primary() == self.leads()
    }

    /// Returns whether the data may be in the middle of a migration or an undo.
    pub(crate) fn is_exposed(&self) -> bool {
        self.is_exposed_by(&self.known.read())
    }

    fn is_exposed_by(&self, known: &Known) -> bool {
        match self.owner.is_primary() {
            true => known.releases.open.is_some() || known.led_epoch != self.owner.epoch(),
            false => known.exposure.is_exposed() && !mutated!(ExposureIgnored),
        }
    }

    /// Says which requests this node's program gets.
    pub fn service(&self) -> Service {
        self.service_by(&self.known.read())
    }

    fn service_by(&self, known: &Known) -> Service {
        let is_primary = self.owner.is_primary();
        let is_wanted = (known.own.stage).is_wanted(known.release_state, is_primary);
        let is_open = known.releases.open.is_some();
        match self.release {
            None => Service::All,
            _ if is_primary && is_wanted && mutated!(OpenDeployIgnored) => Service::All,
            _ => serving::service(is_open, is_wanted, self.is_exposed_by(known)),
        }
    }

    /// Returns how long ago the releases last changed.
    pub fn age(&self) -> Duration {
        (self.known.read().heard_at).map_or(Duration::MAX, |at| at.elapsed())
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.candidacy().fitness
    }

    /// Returns how well the site is served, by the last word of a primary that keeps its role.
    pub(crate) fn site(&self) -> Option<Fitness> {
        self.known.read().site
    }

    /// Tells the replicas how well this primary serves the site.
    pub(crate) fn tell_site(&self, fitness: Fitness) {
        let is_news = self.change(|known| {
            let is_news = known.site.replace(fitness) != Some(fitness);
            known.notice_no += u64::from(is_news);
            is_news
        });
        if is_news {
            self.owner.wake_streams(false);
        }
    }

    /// Lets a node go first with a release, unless another one does. `now` is by a monotonic clock.
    pub(crate) fn grant_claim(&self, release: &str, node: u64, now: Duration) -> bool {
        let last_no = self.releases().records.last().map_or(0, |last| last.no);
        let claimed = (release.to_owned(), last_no);
        let mut claim = self.claim.lock();
        let is_taken = (claim.as_ref())
            .is_some_and(|(of, by, at)| *of == claimed && *by != node && now < *at + CLAIM);
        if !is_taken {
            *claim = Some((claimed, node, now));
        }
        !is_taken
    }

    /// Stores the releases, if they have changed. Blocks.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let mut saved = self.saved.lock();
        let known = self.known.read();
        let (releases, is_exposed) = (known.releases.clone(), known.exposure.is_exposed());
        drop(known);
        let now = (releases.revision, is_exposed);
        if *saved != now {
            let releases = (*releases).clone();
            let stored = self.owner.save(&Saved {
                releases,
                is_exposed,
            });
            match stored {
                Ok(()) => *saved = now,
                // A stored exposure that has ended does no harm.
                Err(_) if *saved == (now.0, true) => {}
                Err(error) => return Err(error.context("cannot store the releases")),
            }
        }
        Ok(())
    }

    /// Lets replicas keep this node's responses. Call it before the node serves.
    pub fn name_generations(&self) {
        self.known.write().first_generation = Some(rand::random());
        self.end_generation();
    }

    /// Has the replicas forget the responses that they keep.
    pub fn end_generation(&self) {
        if self.known.read().first_generation.is_some() {
            self.known.write().notice_no += 1;
            self.owner.wake_streams(false);
        }
    }

    /// Returns the primary's cache generation, while a stream would bring the next one.
    pub fn cache_generation(&self) -> Option<u64> {
        self.known.read().heard_generation
    }

    /// Keeps a migration from this replica until the result is dropped. Ask `service` afterwards.
    pub fn begin_read(&self) -> Option<InFlight> {
        self.release.as_ref()?;
        self.reads.count.fetch_add(1, Ordering::SeqCst);
        Some(Arc::new(Read(self.reads.clone())))
    }

    /// Keeps all further commits of an epoch from the replicas.
    pub(crate) fn withhold(&self, ends: StreamEnds) {
        self.known.write().withheld = Some(Arc::new(ends));
    }

    /// Lets the replicas have all commits again.
    pub(crate) fn share(&self) {
        let was_withheld = self.change(|known| {
            known.notice_no += u64::from(known.withheld.is_some());
            known.withheld.take().is_some()
        });
        if was_withheld {
            self.owner.wake_streams(true);
        }
    }

    pub(crate) fn set_guard(&self, guard: Option<Guard>) {
        let is_guarded = guard.is_some();
        let before = std::mem::replace(&mut *self.guard.write(), guard);
        if is_guarded && before.is_none() {
            self.owner.erase_quiet_marks();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Record;

    /// A primary with a full disk.
    struct Primary;

    impl Owner for Primary {
        fn is_primary(&self) -> bool {
            true
        }
        fn is_known_as_primary(&self) -> bool {
            true
        }
        fn epoch(&self) -> u64 {
            1
        }
        fn wall_ms(&self) -> i64 {
            0
        }
        fn save(&self, _: &Saved) -> anyhow::Result<()> {
            anyhow::bail!("no space left")
        }
        fn wake_streams(&self, _: bool) {}
    }

    #[test]
    fn a_notice_that_cannot_be_read_or_stored_is_refused_each_time() {
        let ledger = Ledger::open(Box::new(Primary), Saved::default(), None, false);
        let notice = |revision| {
            format!(r#"{{"releases":{{"revision":{revision}}},"isWithheld":false,"atMs":1}}"#)
        };
        assert_eq!(ledger.hear(&notice(0)), Ok(()));
        assert!(ledger.hear("{}").unwrap_err().contains("upgrade this node"));
        for _ in 0..2 {
            assert!(
                ledger
                    .hear(&notice(1))
                    .unwrap_err()
                    .contains("no space left")
            );
        }
    }

    #[test]
    fn another_node_may_go_first_as_soon_as_a_try_has_ended() {
        let ledger = Ledger::open(Box::new(Primary), Saved::default(), None, false);
        let is_granted = |node| ledger.grant_claim("b", node, Duration::ZERO);
        assert!(is_granted(1) && !is_granted(2));
        let ended = Releases::default().with_ended(Record::default());
        ledger.known.write().releases = Arc::new(ended);
        assert!(is_granted(2) && !is_granted(1));
    }
}
