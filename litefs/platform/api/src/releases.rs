//! A node's release in the status, and the words for a deploy that all reports share.

use litefs_incident::plain;
use serde::{Deserialize, Serialize};

use litefs_rpc::deploys::{Outcome, Record, Releases, Stage};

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

/// Returns the deploys that have ended without serving. Each is an incident.
pub fn failures(all: &Releases) -> impl Iterator<Item = &Record> {
    all.records.iter().filter(|it| !it.why.is_empty())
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
        _ if !record.has_migrated => "The data is as before".to_owned(),
        _ => format!(
            "Its changes are undone. {} keeps the databases of its last failed migration in \
             deploy/undone of its data.dir, until a new release serves",
            plain(&record.node)
        ),
    }
}
