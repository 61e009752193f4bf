//! Decides whether a node's start is an order to deploy its release.
//!
//! | the node starts | that is |
//! |---|---|
//! | with another release than before | an order, unless that release is current |
//! | with the current release, and other settings or replaced data | an order |
//! | after its order has failed | the same order again |
//! | from a sleep in which its release was deployed, or before which it failed | no new order |
//! | from a sleep with other settings, while the primary runs its release | no order |
//! | while no node has the current release | an order that holds until such a node returns |
//!
//! An order ends when its release has served, or when a later order has. If a later order fails and
//! leaves its changes, the earlier one rests until its node restarts. A wake does not count.

use litefs_mutation::mutated;
use litefs_store::admission::Fitness;
use serde::{Deserialize, Serialize};

use super::history::{MAX_INTERRUPTIONS, Outcome, Record, ReleaseState, Releases};

/// A node of the current release that only restarts is back within this time.
const ABSENCE_MS: i64 = 30_000;
/// While nothing serves, a failed release is tried again after this time. It doubles each time.
const RETRY_MS: i64 = 5_000;
const LONGEST_RETRY_MS: i64 = 60_000;

/// The moment of an order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moment {
    /// Deploys up to this number had ended by then.
    pub(crate) revision: u64,
    /// Its time, in milliseconds since 1970, and later than all known orders. Zero is no order.
    pub(crate) ms: i64,
}

/// How a node came by its release. Its volume keeps this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Arrival {
    /// The id of its release.
    pub(crate) release: String,
    /// Its order.
    pub(crate) since: Moment,
    /// The sum of a digest for each variable and setting. Versions up to 0.5.1 have none.
    pub(crate) digest: Option<u32>,
    /// The difference of that sum, if the order is a change of settings. All nodes get the same
    /// difference, although some of their settings differ.
    pub(crate) change: u32,
    /// Failures up to this revision do not count.
    pub(crate) try_revision: u64,
    /// The node has seen its order fail. Its next start forgives interruptions too.
    pub(crate) has_failed: bool,
    /// The volume was empty, and the cluster had left the release behind.
    pub(crate) is_stray: bool,
    /// The release was current, and came during this open deploy. That is an order if the deploy
    /// leaves its changes.
    pub(crate) against: Option<u64>,
    /// The current release that the node has left for this one, with the digest of that time.
    pub(crate) left: Option<(String, u32)>,
    /// The revision at which its migration had changed nothing, with the digest of that time. A
    /// server that takes its machine down must not move the role at each restart.
    pub(crate) unchanged: Option<(u64, Option<u32>)>,
}

/// The state of a node's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// It has none, or that has been carried out, or a later one has.
    None,
    /// It has yet to be carried out.
    Open,
    /// A later order has failed and left its changes. This one waits for the node's next start.
    Resting,
    /// Its last try has failed.
    Failed,
    /// It has none, but no node has had the current release since this one started.
    Stopgap,
}

/// A node's plan for its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    /// The release is current. The node runs it without its migration.
    Join,
    /// The node makes it current.
    Deploy,
    /// It has failed since the node's start.
    Refuse,
    /// Another release has taken its place.
    Forward,
}

impl Arrival {
    /// Returns the arrival after a start. `saved` is the one on the volume. A node without a
    /// `digest` never orders the current release.
    pub(crate) fn after(
        saved: Option<Arrival>,
        release: &str,
        digest: Option<u32>,
        all: &Releases,
        now_ms: i64,
    ) -> Arrival {
        let (revision, has_served) = (all.settled_revision(), all.served(release).is_some());
        let is_current = all.release_state(release) == ReleaseState::Current;
        let current = all.current().filter(|_| is_current);
        let plain = Arrival {
            left: saved.as_ref().and_then(|saved| saved.leave(release, all)),
            release: release.to_owned(),
            since: Moment { revision, ms: 0 },
            digest,
            try_revision: revision,
            ..Arrival::default()
        };
        let arrival = match saved.filter(|_| !has_served || !mutated!(RollbackIgnored)) {
            None if has_served => Arrival {
                is_stray: !is_current,
                ..plain
            },
            Some(saved) if saved.release == release => {
                let digests = saved.digest.zip(digest);
                match (digests.map(|(then, now)| now.wrapping_sub(then)), current) {
                    (None, _) if has_served => plain,
                    (Some(1..), Some(_)) if mutated!(SettingsIgnored) => plain,
                    (Some(change @ 1..), Some(tried)) if tried.change == change => plain,
                    (Some(change @ 1..), Some(_)) => Arrival {
                        change,
                        ..plain.ordered(all, now_ms)
                    },
                    _ if saved.has_failed => Arrival { digest, ..saved }.tried_again(all),
                    _ => Arrival {
                        digest,
                        try_revision: revision,
                        ..saved
                    },
                }
            }
            saved if current.is_some_and(|record| !record.is_stopgap) => {
                // A node that returns from a release that has not served may bring other settings.
                let left = saved
                    .filter(|saved| saved.is_ordered(all))
                    .and_then(|saved| saved.left);
                let digests = left.filter(|(id, _)| id == release).zip(digest);
                let change = digests.map_or(0, |((_, then), now)| now.wrapping_sub(then));
                let open = all.open.as_ref().map(|open| &open.record);
                let against = open.filter(|it| it.arrived_ms <= now_ms).map(|it| it.no);
                match change == 0 || current.is_some_and(|tried| tried.change == change) {
                    true => Arrival { against, ..plain },
                    false => Arrival {
                        against,
                        change,
                        ..plain.ordered(all, now_ms)
                    },
                }
            }
            _ => plain.ordered(all, now_ms),
        };
        let is_replaced = all.is_replaced && !mutated!(ReplacementIgnored);
        let must_migrate = is_current && is_replaced && !all.is_older(release);
        match must_migrate && digest.is_some() && !arrival.is_ordered(all) {
            true => arrival.ordered(all, now_ms),
            false => arrival,
        }
    }

    /// Returns the arrival after a wake, if that is no order. A platform updates a stopped machine
    /// without starting it, so its visitor may come many deploys later.
    pub(crate) fn after_sleep(
        &self,
        release: &str,
        digest: Option<u32>,
        all: &Releases,
        (slept_ms, site): (i64, Option<Fitness>),
    ) -> Option<Arrival> {
        if self.release == release && self.digest == digest {
            let rests = self.given(all) == Order::Resting;
            return (self.has_failed || rests).then(|| self.clone());
        }
        // Fly.io gives a staged secret to each machine that starts. The operator's deploy is an
        // order on the other nodes.
        let is_served = all.release_state(release) == ReleaseState::Current
            && site >= Some(Fitness::Booting)
            && !mutated!(WakeOrders);
        if self.release == release && is_served && self.given(all) == Order::None {
            return Some(Arrival {
                digest,
                ..self.clone()
            });
        }
        let (last, revision) = (all.last_of(release)?, all.settled_revision());
        // Its rollout may have been under way when this node fell asleep.
        let current_then =
            (all.records.iter()).rfind(|it| it.has_served() && it.began_ms <= slept_ms);
        let has_missed = self.release != release && current_then.is_some_and(|it| it.no == last.no);
        ((last.began_ms > slept_ms || has_missed) && !all.is_replaced).then(|| Arrival {
            release: release.to_owned(),
            since: Moment { revision, ms: 0 },
            digest,
            try_revision: revision,
            ..Arrival::default()
        })
    }

    /// Returns the field `left` of the next arrival, which has this release.
    fn leave(&self, release: &str, all: &Releases) -> Option<(String, u32)> {
        match all.release_state(&self.release) {
            ReleaseState::Current if self.release != release => {
                Some((self.release.clone(), self.digest?))
            }
            _ => self.left.clone(),
        }
    }

    fn ordered(self, all: &Releases, now_ms: i64) -> Arrival {
        let mut next = self.tried_again(all);
        next.since.ms = now_ms.max(all.last_order_ms() + 1);
        (next.change, next.is_stray) = (0, false);
        next
    }

    /// Returns it with the order of `litefs deploy`. That outlasts an open deploy.
    pub(crate) fn commanded(self, all: &Releases, now_ms: i64) -> Arrival {
        let mut next = self.ordered(all, now_ms);
        (next.since.revision, next.try_revision) = (all.revision, all.revision);
        next
    }

    /// Returns it with all failures and interruptions forgiven.
    fn tried_again(mut self, all: &Releases) -> Arrival {
        self.has_failed = false;
        self.try_revision = all.settled_revision();
        self.since.revision = self.try_revision;
        self
    }

    /// Returns the state of the order that this node was given, whatever its tries have shown.
    fn given(&self, all: &Releases) -> Order {
        let fulfils = |record: &Record| {
            record.has_served() && (self.change == 0 || self.change == record.change)
        };
        let is_last = self.since.ms > all.last_order_ms() && !self.deploys(all).any(fulfils);
        let goes_back =
            (all.failures()).any(|old| Some(old.no) == self.against && old.has_changed_data());
        match is_last {
            _ if goes_back || all.displaced() == Some(&self.release) => Order::Open,
            true if self.is_overtaken(all) => Order::Resting,
            true => Order::Open,
            false => Order::None,
        }
    }

    /// Returns whether the last order that the cluster knows of is for this node's release, and has
    /// yet to be carried out.
    pub(crate) fn is_ordered(&self, all: &Releases) -> bool {
        self.given(all) == Order::Open
    }

    /// Returns whether a later order has left its changes since this node's last try began. A tool
    /// that syncs its schema would drop them, and on one machine this release would be gone.
    fn is_overtaken(&self, all: &Releases) -> bool {
        let mut orders = (all.left_since(self.try_revision)).filter(|it| !it.is_stopgap);
        orders.any(|record| record.release != self.release && record.arrived_ms > self.since.ms)
    }

    /// Returns the time of the order that a deploy of this node carries out. The return of a
    /// displaced release is no new order, so it ends none that came meanwhile.
    pub(crate) fn order_ms(&self, all: &Releases, now_ms: i64) -> i64 {
        match self.since.ms {
            0 if all.displaced() == Some(&self.release) => all.last_order_ms(),
            0 => now_ms,
            ms => ms,
        }
    }

    /// Returns the deploys of its release since its order, newest first.
    fn deploys<'a>(&'a self, all: &'a Releases) -> impl Iterator<Item = &'a Record> {
        let since = all.records.iter().rev();
        since.filter(|record| record.release == self.release && record.no > self.since.revision)
    }

    /// Notes a failure, and begins the next try when that is due.
    pub(crate) fn follow(&mut self, all: &Releases, vacancy: &mut Vacancy) {
        let plan = self.plan(all, vacancy);
        self.has_failed = plan == Plan::Refuse || self.has_failed && self.is_overtaken(all);
        if vacancy.take_retry(plan) {
            *self = std::mem::take(self).tried_again(all);
        }
    }

    /// Returns the state of its order.
    pub(crate) fn order(&self, all: &Releases, vacancy: &Vacancy) -> Order {
        let is_interrupted = |record: &&Record| record.outcome == Outcome::Interrupted;
        let has_failed = self.deploys(all).next().is_some_and(|last| {
            last.no > self.try_revision && !last.has_served() && !is_interrupted(&last)
        }) || self.deploys(all).take_while(is_interrupted).count()
            >= MAX_INTERRUPTIONS;
        let order = match (self.given(all), all.release_state(&self.release)) {
            (Order::Open, _) => Order::Open,
            (_, ReleaseState::Former | ReleaseState::Outdated) if vacancy.is_order() => {
                Order::Stopgap
            }
            (order, _) => return order,
        };
        if has_failed { Order::Failed } else { order }
    }

    /// Says what the node does.
    pub(crate) fn plan(&self, all: &Releases, vacancy: &Vacancy) -> Plan {
        match self.order(all, vacancy) {
            Order::Open | Order::Stopgap => Plan::Deploy,
            Order::Failed => Plan::Refuse,
            _ if all.release_state(&self.release) == ReleaseState::Current => Plan::Join,
            Order::None | Order::Resting => Plan::Forward,
        }
    }
}

/// The primary's reports about its program, since this node's start.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Vacancy {
    /// The last news, and the best so far.
    site: Option<Fitness>,
    best: Option<Fitness>,
    /// Times by a monotonic clock: the present, and since when no node has the current release.
    now_ms: i64,
    since_ms: Option<i64>,
    /// The number of that release's deploy.
    current_no: Option<u64>,
    /// When a failed release gets its next try, and how many it has had on this node.
    retry_at_ms: Option<i64>,
    try_count: u32,
}

impl Vacancy {
    /// Takes the primary's last news. `now_ms` is by a monotonic clock.
    pub(crate) fn hear(&mut self, all: &Releases, mut site: Option<Fitness>, now_ms: i64) {
        // The news may be from before the last deploy.
        let state = (all.current()).map(|current| all.release_state(&current.release));
        if state == Some(ReleaseState::Outdated) {
            site = Some(Fitness::Barred);
        }
        let current_no = all.current().map(|current| current.no);
        if std::mem::replace(&mut self.current_no, current_no) != current_no {
            self.since_ms = None;
        }
        // A try that fails ends no vacancy. Two failed nodes leave no pause that is long enough.
        if all.open.is_none() {
            self.best = self.best.max(site);
            let is_vacant = site.is_some_and(|fitness| fitness < Fitness::Booting);
            self.since_ms = is_vacant.then(|| self.since_ms.unwrap_or(now_ms));
        }
        (self.site, self.now_ms) = (site, now_ms);
    }

    /// Returns whether no node has the current release. Time alone may then change a plan.
    pub(crate) fn lasts(&self) -> bool {
        self.since_ms.is_some()
    }

    /// Returns whether the primary's program serves.
    pub(crate) fn is_site_up(&self) -> bool {
        !matches!(self.site, None | Some(Fitness::Barred | Fitness::Booting))
    }

    /// Returns whether the current release has served since this node's start.
    pub(crate) fn has_site_served(&self) -> bool {
        self.best > Some(Fitness::Booting)
    }

    /// A node that ran beside the current release has not been started to replace it.
    fn is_order(&self) -> bool {
        let has_lasted = self
            .since_ms
            .is_some_and(|ms| self.now_ms - ms >= ABSENCE_MS);
        has_lasted && self.best < Some(Fitness::Booting) || mutated!(WakingRollsBack)
    }

    /// Notes that this node starts its programs on trial.
    pub(crate) fn count_try(&mut self) {
        self.try_count += 1;
    }

    /// Returns whether a failed release is to be tried again now, because nothing serves.
    pub(crate) fn take_retry(&mut self, plan: Plan) -> bool {
        // The failure may have been that of another machine alone.
        let doublings = self.try_count.checked_sub(1);
        let pause_ms =
            doublings.map_or(0, |count| (RETRY_MS << count.min(8)).min(LONGEST_RETRY_MS));
        let is_down = plan == Plan::Refuse && self.site == Some(Fitness::Barred);
        self.retry_at_ms = is_down.then(|| self.retry_at_ms.unwrap_or(self.now_ms + pause_ms));
        self.retry_at_ms.take_if(|ms| *ms <= self.now_ms).is_some()
    }
}
