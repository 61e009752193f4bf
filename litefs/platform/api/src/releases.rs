//! A node's release in the status, and the words for a deploy that all reports share.

use litefs_incident::plain;
use serde::{Deserialize, Serialize};

use litefs_deploy::{Outcome, Record, Releases, Stage};

/// The release of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeRelease {
    /// Its id.
    pub id: String,
    /// The stage of that release.
    pub stage: Stage,
    /// An entry with `migrate: true` runs.
    pub is_migrating: bool,
    /// The node's program should serve, and has not answered `deploy.check` below 500.
    pub is_booting: bool,
    /// The status with which its program answers `deploy.check`. It stays once it was a success.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_status: Option<u16>,
    /// For how long the releases have let no write run, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_held_ms: Option<u64>,
}

impl NodeRelease {
    /// Returns the stage for people.
    #[must_use]
    pub fn show_stage(&self) -> &'static str {
        match self.stage {
            _ if self.is_migrating => "migrating",
            _ if self.is_booting => "booting",
            Stage::Current => "current",
            Stage::Deploying => "deploying",
            Stage::Failed => "failed",
            Stage::Forwarding => "forwarding",
            Stage::StandingIn => "standing in",
            Stage::Waiting => "waiting",
        }
    }
}

/// Returns whether the program of a node in this stage is meant to serve.
#[must_use]
pub fn is_serving(stage: Stage) -> bool {
    matches!(stage, Stage::Current | Stage::StandingIn)
}

/// Returns whether a node's program serves no visitor on purpose.
#[must_use]
pub fn stands_aside(release: Option<&NodeRelease>) -> bool {
    release.is_some_and(|it| !is_serving(it.stage))
}

/// Returns all deploys, the open one too, newest first.
pub fn newest_first(all: &Releases) -> impl Iterator<Item = &Record> {
    (all.open.iter().map(|it| &it.record)).chain(all.records.iter().rev())
}

/// The tries of a release that have ended without serving. They are one incident.
#[derive(Debug, Clone)]
pub struct Failure<'a> {
    /// The first of them.
    pub first: &'a Record,
    /// The last of them.
    pub last: &'a Record,
    /// All of them, oldest first.
    pub tries: Vec<&'a Record>,
}

/// Returns the failures, oldest first. A release that serves ends each row of tries.
#[must_use]
pub fn failures(all: &Releases) -> Vec<Failure<'_>> {
    let (mut found, mut ended_count) = (Vec::<Failure<'_>>::new(), 0);
    for record in &all.records {
        let is_same = |failure: &&mut Failure<'_>| {
            failure.first.release == record.release && failure.first.arrived_ms == record.arrived_ms
        };
        if record.has_served() {
            ended_count = found.len();
        } else if let Some(failure) = found[ended_count..].iter_mut().find(is_same) {
            failure.last = record;
            failure.tries.push(record);
        } else {
            found.push(Failure {
                first: record,
                last: record,
                tries: vec![record],
            });
        }
    }
    found
}

/// Returns the last try of a release that has not served. Other nodes may serve the same release.
#[must_use]
pub fn last_failure<'a>(all: &'a Releases, release: &str) -> Option<&'a Record> {
    (all.records.iter()).rfind(|record| record.release == release && !record.has_served())
}

/// Returns the failed deploy whose changes remain, unless a release has served since.
#[must_use]
pub fn unfinished(all: &Releases) -> Option<&Record> {
    let mut latest = (all.records.iter().rev()).take_while(|it| it.outcome != Outcome::Served);
    latest.find(|it| it.has_changed_data())
}

/// Says how a deploy has ended, and why. dashboard/releases.js has the same words.
#[must_use]
pub fn show_outcome(record: &Record) -> String {
    let words = match (record.outcome, record.has_migrated) {
        (Outcome::Unfinished, _) if record.ended_ms == 0 => "under way",
        _ if record.ended_ms == 0 => "being undone",
        (Outcome::Served, _) if record.is_rollback => "served, as a rollback",
        (Outcome::Served, true) => "served, after a migration",
        (Outcome::Served, false) => "served",
        (Outcome::Failed, true) => "failed and undone",
        (Outcome::Failed, false) => "failed",
        (Outcome::Interrupted, true) => "interrupted and undone",
        (Outcome::Interrupted, false) => "interrupted",
        (Outcome::Restored, _) => "taken back by a restore",
        (Outcome::Unfinished, _) => "unfinished",
    };
    match record.why.as_str() {
        "" => words.to_owned(),
        why => format!("{words}: {}", plain(why)),
    }
}

/// Says what a deploy that has not served has left of the data. The last full stop is missing.
#[must_use]
pub fn show_aftermath(record: &Record) -> String {
    match record.outcome {
        _ if record.has_changed_data() => "Its changes remain in the data".to_owned(),
        Outcome::Restored => "A restore has taken its changes back".to_owned(),
        _ if !record.has_migrated => "Nothing was migrated".to_owned(),
        _ => format!(
            "Its changes are undone. {} keeps them until you discard them, and `litefs lost list` \
             shows them there",
            plain(&record.node)
        ),
    }
}
