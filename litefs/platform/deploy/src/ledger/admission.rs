//! Answers storage's port from the ledger. The trait has the meaning of each method.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_base::wait::Wait;
use litefs_protocol::voter_selection::Standing;
use litefs_store::admission::{Admission, Candidacy, Fitness, Intent, Rights, Service, StreamEnds};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Known, Ledger};
use crate::history::{ReleaseState, Releases};
use crate::serving::{self, Stage};

/// How long a migration's commits wait for the old program's reads. All writes wait meanwhile.
const RUNNING_READS: Duration = Duration::from_secs(1);

/// Decides about the writes of programs.
#[derive(Clone)]
pub(crate) enum Guard {
    /// Refuses all writes on a primary whose programs must not serve: an old program's until it is
    /// halted, and anyone's while a migration may be undone. A mount that sees the locks can refuse
    /// a commit after an open.
    Barrier { sees_locks: bool },
    /// The programs of a release that has not served answer for themselves.
    Trial(Arc<dyn Admission>),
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
    /// See [`Ledger::site`].
    site: Option<Fitness>,
}

impl Ledger {
    fn guard(&self) -> Option<Guard> {
        self.guard.read().clone()
    }

    fn trial(&self) -> Option<Arc<dyn Admission>> {
        match self.guard()? {
            Guard::Trial(trial) => Some(trial),
            Guard::Barrier { .. } => None,
        }
    }

    fn is_minded_by(&self, guard: &Guard, intent: Intent) -> bool {
        match (guard, intent) {
            (Guard::Trial(trial), _) => trial.minds(intent),
            (_, Intent::Name) | (Guard::Barrier { sees_locks: true }, Intent::Open) => false,
            _ => self.owner.is_primary() && self.service() != Service::All,
        }
    }

    fn candidacy_by(&self, known: &Known) -> Candidacy {
        let (own, state) = (known.own, self.release().map(|_| known.release_state));
        Candidacy {
            fitness: match state {
                _ if own.is_stopping => Fitness::Barred,
                None if !own.is_booting && known.releases.current().is_some() => Fitness::Untold,
                _ => (own.stage).fitness(state.unwrap_or(ReleaseState::Current), own.is_booting),
            },
            standing: state.map_or(Standing::Untold, serving::standing),
            is_booting: own.is_booting,
            has_fault: own.fault.is_some(),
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
}

impl Admission for Ledger {
    fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn rights(&self) -> Rights {
        let known = self.known.read();
        let (service, is_reserved) = (self.service_by(&known), known.releases.open.is_some());
        // The programs of a former release may finish their work.
        let suits = matches!(
            known.release_state,
            ReleaseState::Current | ReleaseState::Former
        );
        Rights {
            service,
            may_borrow: self.release.is_none()
                || suits && !is_reserved && !known.own.stage.is_unproven(),
            may_run_as_primary: known.own.is_alone || service == Service::All,
            is_outdated: known.release_state == ReleaseState::Outdated,
            is_reserved,
        }
    }

    fn ignores(&self, database: &Path) -> bool {
        database.to_str().is_some_and(crate::is_probe)
    }

    fn is_watching(&self) -> bool {
        self.guard.read().is_some()
    }

    fn minds(&self, intent: Intent) -> bool {
        (self.guard()).is_some_and(|guard| self.is_minded_by(&guard, intent))
    }

    fn admit(&self, intent: Intent, thread: Option<u32>) -> bool {
        match (self.guard()).filter(|guard| self.is_minded_by(guard, intent)) {
            Some(Guard::Trial(trial)) => trial.admit(intent, thread),
            barrier => barrier.is_none(),
        }
    }

    fn runs_migration(&self) -> bool {
        self.trial().is_some_and(|trial| trial.runs_migration())
    }

    fn is_interrupted(&self) -> bool {
        self.trial().is_some_and(|trial| trial.is_interrupted())
    }

    fn candidacy(&self) -> Candidacy {
        self.candidacy_by(&self.known.read())
    }

    fn release(&self) -> Option<&str> {
        self.release.as_deref()
    }

    fn current_release(&self) -> Option<String> {
        Some(self.releases().current()?.release.clone())
    }

    /// A node without a release has older code, if this one and the cluster have one.
    fn rank(&self, told: Fitness) -> Fitness {
        let releases = self.releases();
        let has_migrated = releases.records.iter().any(|old| old.has_changed_data());
        match told {
            Fitness::Untold if self.release().and(releases.current()).is_none() => Fitness::Serving,
            Fitness::Untold if has_migrated => Fitness::Barred,
            Fitness::Untold => Fitness::Former,
            told => told,
        }
    }

    fn standing(&self, release: Option<&str>, told: Fitness) -> Standing {
        let releases = self.releases();
        let Some(release) = release.filter(|_| told != Fitness::Untold) else {
            return Standing::Untold;
        };
        // The nodes of a new cluster need their votes before any release has served.
        let is_any_serving = releases.current().is_some() || self.release.is_none();
        match serving::standing(releases.release_state(release)) {
            Standing::Untried if told != Fitness::Barred || !is_any_serving => Standing::Untold,
            standing => standing,
        }
    }

    fn prepare_for_role(&self) -> bool {
        self.trial().is_none_or(|trial| trial.prepare_for_role())
    }

    fn lead(&self, epoch: u64, kept: Option<&serde_json::Value>) {
        let releases = kept.and_then(|value| Releases::deserialize(value).ok());
        let is_news = self.change(|known| {
            let (before, exposure) = (known.releases.clone(), known.exposure);
            let is_news = releases.is_some_and(|releases| self.take(known, releases));
            // In this order: a node may only now hear that its release has been replaced.
            let may_serve = self.candidacy_by(known).fitness >= Fitness::Booting;
            if known.led_epoch != epoch && !may_serve && known.own.stage != Stage::Deploying {
                // That was the former primary's word.
                known.site = None;
            }
            let has_taken_over = self.owner.is_primary() && self.owner.epoch() == epoch;
            (known.exposure).lead(&before, &known.releases, has_taken_over);
            std::mem::replace(&mut known.led_epoch, epoch) != epoch
                || is_news
                || known.exposure != exposure
        });
        if is_news && kept.is_some() {
            self.owner.wake_streams(false);
        }
    }

    fn stream_ends(&self) -> Option<Arc<StreamEnds>> {
        let withheld = self.known.read().withheld.clone();
        withheld.filter(|ends| ends.epoch == self.owner.epoch())
    }

    fn notice(&self, sent_no: u64) -> Option<(u64, String)> {
        let known = Some(self.known.read()).filter(|known| known.notice_no != sent_no)?;
        let epoch = self.owner.epoch();
        let notice = Notice {
            releases: (*known.releases).clone(),
            is_withheld: (known.withheld.as_ref()).is_some_and(|ends| ends.epoch == epoch),
            generation: (known.first_generation).map(|no| no ^ (epoch << 32) ^ known.notice_no),
            at_ms: self.wall_ms(),
            site: self.release().map_or(Some(Fitness::Untold), |_| known.site),
        };
        Some((known.notice_no, serde_json::to_string(&notice).ok()?))
    }

    fn hear(&self, notice: &str) -> Result<(), String> {
        let notice = serde_json::from_str::<Notice>(notice)
            .map_err(|error| format!("cannot read the releases ({error}): upgrade this node"))?;
        let (was_exposed, began) = (self.is_exposed(), Instant::now());
        self.change(|known| {
            let before = known.releases.clone();
            self.take(known, notice.releases);
            (known.heard_generation, known.site) = (notice.generation, notice.site);
            (known.exposure).hear(&before, &known.releases, notice.is_withheld, notice.at_ms);
            true
        });
        self.save().map_err(|error| format!("{error:#}"))?;
        let wait = Wait::on([&self.reads.ended]).by(began + RUNNING_READS);
        let _ = wait.block_until(|| {
            was_exposed || !self.is_exposed() || self.reads.count.load(Ordering::SeqCst) == 0
        });
        Ok(())
    }

    fn caught_up(&self, primary_ms: i64) {
        self.change(|known| known.exposure.caught_up(primary_ms));
    }

    fn stream_changed(&self) {
        self.change(|known| known.heard_generation.take().is_some());
    }
}
