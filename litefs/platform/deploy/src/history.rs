//! The releases of a cluster. Raft keeps them, and each stream carries them before its commits.

use litefs_mutation::mutated;
use serde::{Deserialize, Serialize};

/// Of older records only the order of their releases is kept.
const MAX_RECORD_COUNT: usize = 32;
/// A release has failed after so many interruptions in a row. Its migration may use up the memory.
pub(crate) const MAX_INTERRUPTIONS: usize = 3;

/// The number and the time of a deploy.
pub(crate) type DeployId = (u64, i64);

/// How a deploy has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The release became current.
    Served,
    /// The release failed before it served. The data has nothing of its migration.
    Failed,
    /// Its node stopped, or lost the role. The data has nothing of its migration.
    Interrupted,
    /// An operator has restored the data from before it.
    Restored,
    /// The release has not served, and its changes remain. An open deploy has this outcome too.
    #[default]
    #[serde(other)]
    Unfinished,
}

/// One deploy. Times are in milliseconds since 1970, by the clock of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// The revision that added it.
    pub no: u64,
    /// The id of the release.
    pub release: String,
    /// The host name of the node that deployed it.
    pub node: String,
    /// When that node got the order, which is usually its first start with the release.
    pub arrived_ms: i64,
    /// All earlier commits are no later than this, and all commits of the release are later.
    pub began_ms: i64,
    /// When it ended. Zero while it is open.
    pub ended_ms: i64,
    /// When a restore took it back, or zero.
    pub restored_ms: i64,
    /// How it ended.
    pub outcome: Outcome,
    /// The release changed databases or files before it served or failed.
    pub has_migrated: bool,
    /// A newer release had served, so the migration of this one did not run.
    pub is_rollback: bool,
    /// Why it has not served.
    pub why: String,
    /// Names the change of settings that this deploy has tried. Zero if there was none.
    pub change: u32,
    /// It began only because no node had the current release, which returns with its next node.
    pub is_stopgap: bool,
}

impl Record {
    /// Returns whether the release became current, even if a restore has taken that back.
    #[must_use]
    pub fn has_served(&self) -> bool {
        self.outcome == Outcome::Served || self.outcome == Outcome::Restored && self.why.is_empty()
    }

    /// Returns whether the data has changes of this deploy's migration.
    #[must_use]
    pub fn has_changed_data(&self) -> bool {
        self.has_migrated && matches!(self.outcome, Outcome::Served | Outcome::Unfinished)
    }

    /// Returns whether `restore --before-deploy` may go back to before this deploy.
    fn is_target(&self) -> bool {
        match self.outcome {
            Outcome::Failed | Outcome::Interrupted => false,
            Outcome::Served | Outcome::Restored => !self.is_rollback && self.change == 0,
            Outcome::Unfinished => !self.is_rollback,
        }
    }

    fn has_come_to_data(&self) -> bool {
        self.outcome == Outcome::Served || self.has_changed_data()
    }
}

/// The size of the data at one moment. A later primary tells by it whether it has a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Baseline {
    /// The epoch of the deploying primary.
    pub epoch: u64,
    /// The commits of that epoch so far, in all databases.
    pub commit_count: u64,
    /// The databases that have pages.
    pub database_count: u64,
}

/// A deploy whose release may write, and has not served. No other write runs meanwhile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Open {
    /// An outcome other than `Unfinished` says that the deploy is being undone.
    pub record: Record,
    /// The data before it.
    pub baseline: Baseline,
}

/// How a release stands to the cluster's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseState {
    /// It is the cluster's release.
    Current,
    /// It has served, and no migration came after it. It may stand in for the current one.
    Former,
    /// It has served, and a migration came after it.
    Outdated,
    /// It has never served, or long ago.
    #[serde(other)]
    Unknown,
}

/// The deploys of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Releases {
    /// Each change adds one. Raft takes only the first change with each number.
    pub revision: u64,
    /// The deploys that have ended, oldest first.
    pub records: Vec<Record>,
    /// The deploy that is under way.
    pub open: Option<Open>,
    /// A restore or an import has replaced a database since the last deploy that has served.
    pub is_replaced: bool,
    /// A digest of each release that came to the data by a record which is gone, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<u64>,
}

/// Stored, so it must never change.
fn digest(release: &str) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, release.as_bytes())
}

impl Releases {
    /// Returns the deploy of the current release.
    #[must_use]
    pub fn current(&self) -> Option<&Record> {
        (self.records.iter()).rfind(|it| it.outcome == Outcome::Served)
    }

    /// Returns the last deploy of a release.
    #[must_use]
    pub fn last_of(&self, release: &str) -> Option<&Record> {
        self.records.iter().rfind(|it| it.release == release)
    }

    /// Returns the last deploy after which a release has served.
    #[must_use]
    pub fn served(&self, release: &str) -> Option<&Record> {
        (self.records.iter()).rfind(|record| record.release == release && record.has_served())
    }

    /// Returns the deploys since the last one that has served, newest first.
    pub fn failures(&self) -> impl Iterator<Item = &Record> {
        let all = self.records.iter().rev();
        all.take_while(|record| !record.has_served())
    }

    /// Returns the deploys after this revision that have failed, and have left their changes.
    pub(crate) fn left_since(&self, revision: u64) -> impl Iterator<Item = &Record> {
        let later = self.records.iter().filter(move |it| it.no > revision);
        later.filter(|it| it.outcome == Outcome::Unfinished && it.has_migrated)
    }

    /// Returns whether a newer release has come to the data. Such a release never migrates: a tool
    /// that syncs its schema would drop the newer columns.
    #[must_use]
    pub fn is_older(&self, release: &str) -> bool {
        let (ranked, own) = (self.ranked(&self.records), digest(release));
        match ranked.contains(&own) {
            true => ranked.last() != Some(&own),
            // 0.6.0 has forgotten its first record, and has kept a rollback to it.
            false => {
                (self.records.iter()).any(|old| old.release == release && old.has_come_to_data())
            }
        }
    }

    /// Returns `earlier`, and then the further releases that these records have brought.
    fn ranked(&self, records: &[Record]) -> Vec<u64> {
        let mut ranked = self.earlier.clone();
        for record in records.iter().filter(|record| !record.is_rollback) {
            let own = digest(&record.release);
            if record.has_come_to_data() && !ranked.contains(&own) {
                ranked.push(own);
            }
        }
        ranked
    }

    /// Returns the release whose place the current one holds as a stopgap, unless a failed deploy
    /// of another release has outdated it.
    #[must_use]
    pub fn displaced(&self) -> Option<&String> {
        let mut served = (self.records.iter()).filter(|record| record.outcome == Outcome::Served);
        let (current, ordered) = (self.current()?, served.rfind(|record| !record.is_stopgap)?);
        let fits = (self.left_since(ordered.no)).all(|it| it.release == ordered.release);
        (fits && ordered.release != current.release).then_some(&ordered.release)
    }

    /// Returns the time of the last order of a release that has served, or of the last restore.
    #[must_use]
    pub fn last_order_ms(&self) -> i64 {
        let times = self.records.iter().map(|record| match record.outcome {
            Outcome::Served if record.change == 0 && !record.is_stopgap => record.arrived_ms,
            Outcome::Restored => record.restored_ms.max(record.arrived_ms),
            _ => 0,
        });
        times.max().unwrap_or(0)
    }

    /// Returns the last revision before the open deploy.
    #[must_use]
    pub fn settled_revision(&self) -> u64 {
        let open_no = self.open.as_ref().map(|open| open.record.no);
        open_no.map_or(self.revision, |no| no.saturating_sub(1))
    }

    /// Says how a release stands. The open deploy does not count.
    #[must_use]
    pub fn release_state(&self, release: &str) -> ReleaseState {
        let is_migrated_after =
            |no| (self.records.iter()).any(|it| it.no > no && it.has_changed_data());
        match self.served(release) {
            None => ReleaseState::Unknown,
            Some(own) if is_migrated_after(own.no) => ReleaseState::Outdated,
            Some(_) if self.current().is_some_and(|it| it.release == release) => {
                ReleaseState::Current
            }
            Some(_) => ReleaseState::Former,
        }
    }

    /// Returns the deploy that `restore --before-deploy` takes back: the last one that has brought
    /// a release, or this release. A rollback or a trial of settings is none. It goes back over
    /// tries that have left changes, and over repetitions that have changed nothing.
    #[must_use]
    pub fn last_deploy(&self, release: Option<&str>) -> Option<&Record> {
        let open = self.open.iter().map(|open| &open.record);
        let mut all = open.chain(self.records.iter().rev().filter(|old| old.is_target()));
        let mut first = all.find(|record| release.is_none_or(|id| id == record.release))?;
        for earlier in all {
            let is_repeated = [earlier, first].map(|record| record.outcome) == [Outcome::Served; 2]
                && !first.has_migrated;
            if earlier.release != first.release
                || earlier.outcome != Outcome::Unfinished && !is_repeated
            {
                break;
            }
            first = earlier;
        }
        Some(first)
    }

    /// Returns the next revision, in which the open deploy has left no change and no record.
    pub(crate) fn with_closed(&self) -> Releases {
        Releases {
            revision: self.revision + 1,
            open: None,
            ..self.clone()
        }
    }

    /// Returns the next revision, in which this deploy is open.
    #[must_use]
    pub fn with_open(&self, open: Open) -> Releases {
        Releases {
            revision: self.revision + 1,
            open: Some(open),
            ..self.clone()
        }
    }

    /// Returns the next revision, in which a database has been replaced.
    #[must_use]
    pub fn with_replaced(&self) -> Releases {
        Releases {
            revision: self.revision + 1,
            is_replaced: true,
            ..self.clone()
        }
    }

    /// Returns the next revision, in which this deploy has ended and none is open.
    #[must_use]
    pub fn with_ended(&self, mut record: Record) -> Releases {
        let revision = self.revision + 1;
        record.no = self.open.as_ref().map_or(revision, |it| it.record.no);
        let (mut records, mut earlier) = (self.records.clone(), self.earlier.clone());
        if records.len() >= MAX_RECORD_COUNT {
            // Failures must not push out the records that decide who serves and who migrates.
            let current_no = self.current().map_or(0, |current| current.no);
            let older = &records[..MAX_RECORD_COUNT - MAX_INTERRUPTIONS];
            let failure =
                (older.iter()).position(|old| !old.has_served() && !old.has_changed_data());
            let oldest = older.iter().position(|old| old.no != current_no);
            let index = failure.or(oldest).unwrap_or(0);
            if records[index].has_come_to_data() && !mutated!(RanksForgotten) {
                earlier = self.ranked(&records[..=index]);
            }
            records.remove(index);
        }
        let is_replaced = self.is_replaced && record.outcome != Outcome::Served;
        records.push(record);
        Releases {
            revision,
            records,
            is_replaced,
            earlier,
            open: None,
        }
    }

    /// Returns the next revision, in which the data is as it was before deploy `no`.
    #[must_use]
    pub fn with_restored(&self, no: u64, now_ms: i64) -> Releases {
        let mut next = match &self.open {
            Some(open) => self.with_ended(open.given_up(now_ms)),
            None => Releases {
                revision: self.revision + 1,
                ..self.clone()
            },
        };
        // The data suits the release before that deploy.
        next.is_replaced = false;
        let had_served = |release: &str| {
            let mut earlier = self.records.iter().filter(|it| it.no < no);
            earlier.any(|it| it.release == release && it.outcome == Outcome::Served)
        };
        for record in next.records.iter_mut().filter(|it| it.no >= no) {
            match record.outcome {
                Outcome::Served if record.is_rollback && had_served(&record.release) => {
                    record.has_migrated = false
                }
                Outcome::Served | Outcome::Unfinished => {
                    (record.outcome, record.restored_ms) = (Outcome::Restored, now_ms);
                }
                _ => {}
            }
        }
        next
    }
}

impl Open {
    pub(crate) fn id(&self) -> DeployId {
        (self.record.no, self.record.began_ms)
    }

    /// Returns its record, for an operator who ends it without its node.
    #[must_use]
    pub fn given_up(&self, now_ms: i64) -> Record {
        Record {
            ended_ms: now_ms,
            outcome: Outcome::Unfinished,
            has_migrated: true,
            why: "its node did not return".to_owned(),
            ..self.record.clone()
        }
    }
}
