//! The releases of a cluster. Raft keeps them, and each stream carries them before its commits.

use serde::{Deserialize, Serialize};

/// Older records are forgotten.
const MAX_RECORD_COUNT: usize = 32;

/// How a deploy has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The release became current.
    Served,
    /// The release failed before it served. The data is as before.
    Failed,
    /// Its node stopped, or lost the role. The data is as before.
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
    /// When that node first started with the release.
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
    /// The release had served before, so its migration did not run.
    pub is_rollback: bool,
    /// All entries of `exec` before the last one have succeeded, and the data has what they wrote.
    pub is_set_up: bool,
    /// Why it has not served.
    pub why: String,
}

impl Record {
    /// Returns whether the data has changes of this deploy's migration.
    #[must_use]
    pub fn has_changed_data(&self) -> bool {
        self.has_migrated && matches!(self.outcome, Outcome::Served | Outcome::Unfinished)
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
        let has_served = |it: &Record| {
            it.outcome == Outcome::Served || it.outcome == Outcome::Restored && it.why.is_empty()
        };
        (self.records.iter()).rfind(|it| it.release == release && has_served(it))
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

    /// Returns the deploy that `restore --before-deploy` takes back: the last one whose release may
    /// have written. A rollback does not count.
    #[must_use]
    pub fn last_deploy(&self) -> Option<&Record> {
        let counts = |it: &&Record| {
            !it.is_rollback && !matches!(it.outcome, Outcome::Failed | Outcome::Interrupted)
        };
        (self.open.as_ref().map(|it| &it.record)).or_else(|| self.records.iter().rfind(counts))
    }

    /// Returns the next revision, in which this deploy is open.
    #[must_use]
    pub fn with_open(&self, open: Open) -> Releases {
        Releases {
            revision: self.revision + 1,
            records: self.records.clone(),
            open: Some(open),
        }
    }

    /// Returns the next revision, in which this deploy has ended and none is open.
    #[must_use]
    pub fn with_ended(&self, mut record: Record) -> Releases {
        let revision = self.revision + 1;
        record.no = self.open.as_ref().map_or(revision, |it| it.record.no);
        let mut records = self.records.clone();
        if records.len() >= MAX_RECORD_COUNT {
            // Failures must not push out the records that decide who serves.
            let current = self.current().map_or(0, |it| it.no);
            let is_spare =
                |it: &Record| it.no < current || it.no > current && !it.has_changed_data();
            records.remove(records.iter().position(is_spare).unwrap_or(1));
        }
        records.push(record);
        Releases {
            revision,
            records,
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
