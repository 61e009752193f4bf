//! Decides whether a node's start is a deploy, a rollback, or neither.
//!
//! Ids have no order. So a node remembers when its own id changed, and which id it had before.

use serde::{Deserialize, Serialize};

use super::history::{Outcome, Record, ReleaseState, Releases};

/// A release has failed after so many interruptions in a row. Its migration may use up the memory.
const MAX_INTERRUPTIONS: usize = 3;

/// A start of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// The first revision of the releases that the node then heard from a primary.
    pub revision: u64,
    /// Its time, in milliseconds since 1970.
    pub ms: i64,
}

impl Moment {
    fn is_after(self, deploy: &Record) -> bool {
        deploy.no <= self.revision && deploy.ended_ms.max(deploy.restored_ms) < self.ms
    }
}

/// How a node came by its release. Its volume keeps this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arrival {
    /// The id of its release.
    pub release: String,
    /// The id that it had before, unless it is new.
    pub before: Option<String>,
    /// Its first start with this release.
    pub since: Moment,
    /// A digest of its variables and settings.
    pub settings: u32,
    /// Its first start with these.
    pub settings_since: Moment,
}

/// A node's plan for its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// The release is current. The node runs it without its migration.
    Join,
    /// The node makes it current.
    Deploy,
    /// The same without its migration, because the release has served before.
    RollBack,
    /// Its server has failed, and the release changes no data. It may still come up.
    Retry,
    /// It has failed. The node runs nothing.
    Refuse,
    /// Another release has taken its place.
    Forward,
}

impl Arrival {
    /// Returns the arrival after a start. `saved` is the one on the volume.
    #[must_use]
    pub fn after(saved: Option<Arrival>, release: &str, settings: u32, now: Moment) -> Arrival {
        match saved {
            Some(saved) if saved.release == release && saved.settings == settings => saved,
            Some(saved) if saved.release == release => Arrival {
                settings,
                settings_since: now,
                ..saved
            },
            _ => Arrival {
                release: release.to_owned(),
                before: saved.map(|it| it.release),
                since: now,
                settings,
                settings_since: now,
            },
        }
    }

    /// Says what the node does. `ordered` is the revision at which an operator ran `litefs deploy`.
    #[must_use]
    pub fn plan(&self, all: &Releases, ordered: Option<u64>) -> Plan {
        let (release_state, last) = (all.release_state(&self.release), all.last_of(&self.release));
        let has_served =
            (all.served(&self.release)).is_some_and(|it| it.outcome == Outcome::Served);
        let deploy = match has_served && release_state != ReleaseState::Current {
            true => Plan::RollBack,
            false => Plan::Deploy,
        };
        // Of two rollouts that overlap, the later one wins. A rollback gives way to any.
        let is_overtaken = all.records.iter().any(|it| {
            it.no > self.since.revision
                && match it.outcome {
                    Outcome::Failed | Outcome::Interrupted => false,
                    Outcome::Unfinished => has_served,
                    Outcome::Served | Outcome::Restored => {
                        has_served || it.arrived_ms > self.since.ms
                    }
                }
        });
        match last {
            _ if ordered.is_some_and(|at| last.is_none_or(|it| it.no <= at)) => deploy,
            _ if release_state == ReleaseState::Current => Plan::Join,
            _ if is_overtaken => Plan::Forward,
            None => deploy,
            Some(last) if !self.is_meant(last, all) => Plan::Forward,
            Some(last) if last.outcome == Outcome::Restored && !self.since.is_after(last) => {
                Plan::Forward
            }
            Some(last) if last.why.is_empty() || self.may_try_again(last, all) => deploy,
            Some(last) if last.is_set_up && !last.has_migrated => Plan::Retry,
            Some(_) => Plan::Refuse,
        }
    }

    /// Returns whether this node is no leftover of a release that the cluster has left behind.
    fn is_meant(&self, last: &Record, all: &Releases) -> bool {
        let current = all.current().map_or(0, |it| it.no);
        let before = self.before.as_ref().map(|id| all.last_of(id));
        // A machine that slept through two deploys may wake with the first of them.
        let came_from_later = before.flatten().is_some_and(|it| it.no > last.no);
        // An earlier rollout may get ahead while this one is interrupted.
        let is_earlier = |it: &Record| !it.is_rollback && it.arrived_ms < last.arrived_ms;
        let was_passed =
            last.outcome == Outcome::Interrupted && all.current().is_some_and(is_earlier);
        last.no > current || came_from_later || was_passed
    }

    /// A failed release gets another try when a person has changed something since.
    fn may_try_again(&self, last: &Record, all: &Releases) -> bool {
        let own = all
            .records
            .iter()
            .rev()
            .filter(|it| it.release == self.release);
        let interruptions = own
            .take_while(|it| it.outcome == Outcome::Interrupted)
            .count();

        (1..MAX_INTERRUPTIONS).contains(&interruptions) || self.settings_since.is_after(last)
    }
}
