//! Guarantee: a state that `litefs backup now` has reported restores exactly, also after two
//! recoveries. It has every commit that a client was told of before the call.
//!
//! | disaster | what must hold |
//! |---|---|
//! | the cluster is lost | the new cluster has each database as it was last reported. It may have a later row |
//! | old machines return | they report no success, and the newest states of the backup stay |
//! | the bucket is emptied | after `backup now` has succeeded, or with "up to date", each database restores |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::reported::{Act, Change};
use super::{Anomaly, Evidence, PROOF, anomaly, shown};
use crate::history::{Micros, Op, Outcome};
use crate::workload::Content;

const GUARANTEE: &str = "drill";

/// The position of each database, by name.
pub type Positions = BTreeMap<String, String>;
/// What SQLite reads in each database, by name.
pub type Contents = BTreeMap<String, Result<Content, String>>;

/// The results of the drill.
#[derive(Debug, Default)]
pub struct Drill {
    /// The calls of `litefs backup now` in the cluster that owned the backup.
    pub uploads: Vec<Upload>,
    /// How many outages the store had.
    pub outage_count: usize,
    /// The restore of each reported state, by database and position.
    pub states: BTreeMap<(String, String), Result<State, String>>,
    /// The disasters, in their order.
    pub disasters: Vec<Disaster>,
    /// Why the disasters ended early.
    pub failure: Option<String>,
    /// How long the disasters and the restores took.
    pub took: Duration,
}

/// One call of `litefs backup now`.
#[derive(Debug, Clone, serde::Serialize)]
pub struct Upload {
    /// The machine that was asked.
    pub host: usize,
    /// When the call began.
    pub begin: Micros,
    /// When it ended.
    pub end: Micros,
    /// The states that it reported.
    pub result: Result<Positions, String>,
}

/// A file that `litefs restore` wrote.
#[derive(Debug, Clone)]
pub struct State {
    /// The position that the command printed.
    pub pos: String,
    /// What SQLite reads in it.
    pub content: Content,
}

/// A disaster, and what came of it.
#[derive(Debug)]
pub enum Disaster {
    /// The cluster was lost, and another one began on empty volumes.
    Recovered {
        /// The states of the last `litefs backup now`.
        backed_up: Positions,
        /// The databases at that time.
        before: Contents,
        /// A row that was written between that call and the loss.
        late_row: i64,
        /// The databases of the new cluster.
        after: Contents,
    },
    /// Machines of the first cluster ran on their old volumes.
    OldReturned {
        /// One machine ran alone, set up as a staging copy.
        is_copy: bool,
        /// `backup now` succeeded there, or `backup status` said "up to date".
        is_told_well: bool,
        /// The newest states of the backup before the machines started.
        before: Positions,
        /// The same after they were switched off.
        after: Result<Positions, String>,
    },
    /// The bucket was emptied, and `litefs backup now` ran.
    Emptied {
        /// The databases that the backup had.
        databases: Vec<String>,
        /// The result of the call.
        upload: Result<Positions, String>,
        /// Whether `litefs backup status` then said "up to date".
        is_up_to_date: bool,
        /// The newest states that could then be restored.
        newest: Result<Positions, String>,
    },
}

impl fmt::Display for Drill {
    /// Says how much was checked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let disasters = Vec::from_iter(self.disasters.iter().map(|it| match it {
            Disaster::Recovered { .. } => "recovered",
            Disaster::OldReturned { is_copy: true, .. } => "old copy",
            Disaster::OldReturned { .. } => "old cluster",
            Disaster::Emptied { .. } => "emptied",
        }));
        write!(
            f,
            "{} of {} uploads succeeded; {} outages; {} of {} reported states restored; {}; {:.1} s",
            self.uploads.iter().filter(|it| it.result.is_ok()).count(),
            self.uploads.len(),
            self.outage_count,
            self.states.values().flatten().count(),
            self.states.len(),
            disasters.join(", "),
            self.took.as_secs_f64(),
        )
    }
}

/// Checks the drill, if the run has one.
#[must_use]
pub fn drill(evidence: &Evidence) -> Vec<Anomaly> {
    let Some(drill) = &evidence.watched.drill else {
        return Vec::new();
    };
    let mut all = Vec::from_iter(drill.failure.iter().map(|it| anomaly(GUARANTEE, "", it)));
    all.extend(drill.disasters.iter().flat_map(of_disaster));
    for ((db, pos), state) in &drill.states {
        let flaw = flaw(evidence, db, pos, state);
        let text = flaw.map(|flaw| format!("the reported state {pos} {flaw}"));
        all.extend(text.map(|text| anomaly(GUARANTEE, db, text)));
    }
    for upload in &drill.uploads {
        all.extend(uncovered(evidence, drill, upload));
    }
    let is_proof = |it: &Upload| it.result.is_ok() && it.begin < evidence.healed;
    if !drill.uploads.iter().any(is_proof) {
        let text = "no `litefs backup now` succeeded during the faults";
        all.push(anomaly(PROOF, "", text));
    }
    all
}

/// Says why a restore is not the reported state, or no state of the final history.
fn flaw(evidence: &Evidence, db: &str, pos: &str, state: &Result<State, String>) -> Option<String> {
    let content = match state {
        Err(error) => return Some(format!("cannot be restored: {error}")),
        Ok(state) if state.pos != pos => return Some(format!("is restored as {}", state.pos)),
        Ok(state) => &state.content,
    };
    if content.integrity != "ok" || !content.altered.is_empty() {
        let (integrity, altered) = (&content.integrity, &content.altered);
        return Some(format!("is damaged: {integrity}; altered rows {altered:?}"));
    }
    let last = evidence.finals.get(db)?.first()?.content.as_ref().ok()?;
    let last = BTreeSet::from_iter(&last.ids);
    // The negative rows are those of the drill itself.
    let id = (content.ids.iter()).find(|id| **id > 0 && !last.contains(id))?;
    Some(format!("has row {id}, which the final history lacks"))
}

/// Finds what clients were told of before a successful call, and its states lack.
fn uncovered(evidence: &Evidence, drill: &Drill, upload: &Upload) -> Vec<Anomaly> {
    let Ok(positions) = &upload.result else {
        return Vec::new();
    };
    let changes = &evidence.watched.receipts.changes;
    let is_told =
        |it: &&Change| it.act != Act::Switch && it.error.is_none() && it.end < upload.begin;
    let told = Vec::from_iter(changes.iter().filter(is_told));
    let names = evidence
        .finals
        .keys()
        .chain(told.iter().map(|it| &it.subject));
    let lacks = |db: &String| {
        let Some(pos) = positions.get(db) else {
            return Some("no state".to_owned());
        };
        // `flaw` reports a state that cannot be restored.
        let state = drill.states.get(&(db.clone(), pos.clone()))?;
        let ids = &state.as_ref().ok()?.content.ids;
        let last = told.iter().filter(|it| it.subject == *db);
        if let Some(last) = last.max_by_key(|it| it.begin) {
            let value = format!("rows {ids:?}");
            let may_be_last = |it: &&Change| it.error.is_some() || it.end >= last.begin;
            let mut possible = changes.iter().filter(may_be_last);
            let is_explained = possible.any(|it| it.subject == *db && it.value == value);
            return (!is_explained).then(|| format!("{pos} with {value}, not {}", last.value));
        }
        let ids = BTreeSet::from_iter(ids);
        let id = rows_told(evidence, db, upload.begin).find(|id| !ids.contains(id))?;
        Some(format!("{pos}, which lacks row {id}"))
    };
    let (host, begin) = (upload.host, upload.begin);
    let found = BTreeSet::from_iter(names).into_iter().filter_map(|db| {
        let text = format!("`backup now` on n{host} at {begin} reported {}", lacks(db)?);
        Some(anomaly(GUARANTEE, db, text))
    });
    found.collect()
}

/// Returns the rows that clients were told of before a time. With `gated`, any output tells.
fn rows_told(evidence: &Evidence, db: &str, time: Micros) -> impl Iterator<Item = i64> {
    let ended = (evidence.operations.iter())
        .filter(move |it| it.db == db && it.outcome == Outcome::Ok && it.end < Some(time));
    let is_gated = evidence.durability == crate::Durability::Gated;
    let by_responses = ended.filter_map(move |it| match it.op {
        Op::Write(id) => Some(id),
        _ => shown::shown_by(it).filter(|_| is_gated).map(|it| it.id),
    });
    let is_watched = is_gated && evidence.finals.keys().next().is_some_and(|it| it == db);
    let watched = evidence.watched.rows.iter().flatten();
    let by_watchers = watched.filter(move |it| is_watched && it.time < time);
    // Zero stands for a database without rows.
    (by_responses.chain(by_watchers.map(|it| it.id))).filter(|id| *id != 0)
}

fn of_disaster(disaster: &Disaster) -> Vec<Anomaly> {
    let say = |text: String| anomaly(GUARANTEE, "", text);
    match disaster {
        Disaster::Recovered {
            backed_up,
            before,
            late_row,
            after,
        } => {
            let lost = before.iter().filter(|(db, _)| backed_up.contains_key(*db));
            let found = lost.filter_map(|(db, before)| {
                let text = difference(before.as_ref().ok()?, after.get(db), *late_row)?;
                Some(anomaly(GUARANTEE, db, format!("after a recovery {text}")))
            });
            found.collect()
        }
        Disaster::OldReturned {
            is_told_well,
            before,
            after,
            ..
        } => {
            let told =
                is_told_well.then(|| "an old machine says that it has the backup".to_owned());
            let moved = mismatch(before.iter().map(|(db, pos)| (db, Some(pos))), after);
            let moved = moved.map(|text| format!("after old machines ran, {text}"));
            told.into_iter().chain(moved).map(say).collect()
        }
        Disaster::Emptied {
            databases,
            upload,
            is_up_to_date,
            newest,
        } => {
            let reported = |db| upload.as_ref().ok()?.get(db);
            let wrong = mismatch(databases.iter().map(|db| (db, reported(db))), newest);
            let wrong = wrong.filter(|_| upload.is_ok() || *is_up_to_date);
            let text = wrong.map(|text| format!("an emptied backup is called good, and {text}"));
            text.into_iter().map(say).collect()
        }
    }
}

/// Says how a recovered database differs from the lost one.
fn difference(
    before: &Content,
    after: Option<&Result<Content, String>>,
    late_row: i64,
) -> Option<String> {
    let mut after = match after {
        None => return Some("it is missing".into()),
        Some(Err(error)) => return Some(format!("it cannot be read: {error}")),
        Some(Ok(after)) => after.clone(),
    };
    if after.ids.contains(&late_row) {
        after.ids.retain(|id| *id != late_row);
        after.crc = before.crc;
    }
    match before.ids.iter().find(|id| !after.ids.contains(id)) {
        Some(id) => Some(format!("it lacks row {id}")),
        None => (after != *before).then(|| "it has other content".into()),
    }
}

/// Names the first database whose newest state is missing, or is not at its expected position.
fn mismatch<'a>(
    mut expected: impl Iterator<Item = (&'a String, Option<&'a String>)>,
    newest: &Result<Positions, String>,
) -> Option<String> {
    let newest = match newest {
        Ok(newest) => newest,
        Err(error) => return Some(format!("the backup cannot be restored: {error}")),
    };
    expected.find_map(|(db, expected)| match (newest.get(db), expected) {
        (None, _) => Some(format!("the backup lacks {db}")),
        (Some(pos), Some(it)) if pos != it => Some(format!("{db} ends at {pos}, not at {it}")),
        _ => None,
    })
}

#[cfg(test)]
mod tests;
