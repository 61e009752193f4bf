//! The records of incidents are true: faults leave them, their gaps in writes are those that the
//! clients saw, and they name every diverged transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Anomaly, Evidence, anomaly};
use crate::durability::Durability;
use crate::history::{Micros, Op, Outcome};

/// A record may be off by this much at each end: idle primaries send one heartbeat a second, and a
/// client may be slow to note its commit.
const TOLERANCE: Micros = 1_500_000;
const OUTAGE: &[&str] = &["failover", "lost-majority"];
/// Faults that always leave an incident, and its possible kinds.
const EXPECTED: &[(&str, &[&str])] = &[
    ("kill-primary", OUTAGE),
    ("kill-all", OUTAGE),
    ("power-primary", OUTAGE),
    ("power-all", OUTAGE),
    ("power-disk-primary", OUTAGE),
    ("kill-one", &["failover", "lost-majority", "silent-node"]),
    ("power-one", &["failover", "lost-majority", "silent-node"]),
    // A start after a crash restores pages from the log, and cannot tell rot from a broken write.
    ("rot", &["ill-node", "failover", "silent-node"]),
    ("disk-hangs", &["ill-node", "failover", "silent-node"]),
    ("disk-read-only", &["ill-node", "failover", "silent-node"]),
];

/// The incidents of a run.
#[derive(Debug, Clone, Default)]
pub struct Incidents {
    /// The records.
    pub all: Vec<Incident>,
    /// The id and the count of each entry of diverged transactions on the nodes' disks.
    pub entries: Vec<(String, Option<u64>)>,
}

/// One record.
#[derive(Debug, Clone, Default)]
pub struct Incident {
    /// Its kind.
    pub kind: String,
    /// What happened.
    pub title: String,
    /// When it began, by the suite's clock.
    pub began: Option<Micros>,
    /// For how long writes stopped.
    pub stopped: Option<Duration>,
    /// How far apart the commits before and after it were.
    pub commit_gap: Option<Duration>,
    /// The id and the count of each entry that it names, and whether the count is exact.
    pub lost: Vec<(String, Option<u64>, bool)>,
}

impl std::fmt::Display for Incidents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut counts = BTreeMap::<&str, usize>::new();
        for incident in &self.all {
            *counts.entry(&incident.kind).or_default() += 1;
        }
        let kinds = Vec::from_iter(counts.iter().map(|(kind, count)| format!("{count} {kind}")));
        f.write_str(&if kinds.is_empty() {
            "none".to_owned()
        } else {
            kinds.join(", ")
        })?;
        if let Some(longest) = self.all.iter().filter_map(|it| it.stopped).max() {
            write!(
                f,
                "; writes stopped for up to {:.1} s",
                longest.as_secs_f64()
            )?;
        }
        let divergences = self.all.iter().filter(|it| it.kind == "divergence");
        match Vec::from_iter(divergences.flat_map(|it| &it.lost)) {
            lost if lost.is_empty() => Ok(()),
            lost => {
                let exact_count = lost.iter().filter(|(_, _, is_exact)| *is_exact).count();
                write!(
                    f,
                    "; {} entries, {exact_count} with an exact count",
                    lost.len()
                )
            }
        }
    }
}

/// Checks the records against the faults, the history and the disks.
#[must_use]
pub fn recorded(evidence: &Evidence) -> Vec<Anomaly> {
    let (Some(incidents), faults) = (&evidence.incidents, &evidence.faults) else {
        return Vec::new();
    };
    let has_fault = |name: &str| faults.windows.iter().any(|window| window.fault == name);
    let mut texts = Vec::new();
    for (fault, kinds) in EXPECTED.iter().filter(|(fault, _)| has_fault(fault)) {
        if !incidents
            .all
            .iter()
            .any(|it| kinds.contains(&it.kind.as_str()))
        {
            texts.push(format!("{fault} left no incident of the kinds {kinds:?}"));
        }
    }
    for (id, count) in &incidents.entries {
        let mut named = incidents.all.iter().flat_map(|it| &it.lost);
        if !named.any(|lost| (&lost.0, &lost.1) == (id, count)) {
            texts.push(format!(
                "no incident names the entry {id} with {count:?} transactions"
            ));
        }
    }
    // With `async`, a primary that is cut off acknowledges writes which the cluster never gets.
    if evidence.durability == Durability::Quorum && !has_fault("clock-jump") {
        let outages = incidents
            .all
            .iter()
            .filter(|it| OUTAGE.contains(&it.kind.as_str()));
        texts.extend(outages.filter_map(|it| contradiction(evidence, it)));
    }
    Vec::from_iter(texts.into_iter().map(|text| anomaly("recorded", "", text)))
}

/// Compares each outage's gap between commits with the longest pause of the acknowledged writes at
/// that time, and describes the pair that differs most.
#[must_use]
pub fn gaps_compared(evidence: &Evidence) -> Option<String> {
    let writes = (evidence.operations.iter())
        .filter(|it| it.outcome == Outcome::Ok && matches!(it.op, Op::Write(_)));
    let mut ends = Vec::from_iter(writes.filter_map(|it| it.end));
    ends.sort_unstable();
    let pair = |it: &Incident| {
        let from = it.began?;
        let until = from + Micros::try_from(it.stopped?.as_micros()).ok()?;
        let pauses = ends
            .windows(2)
            .filter(|ends| ends[0] < until && ends[1] > from);
        let longest = pauses.map(|ends| ends[1] - ends[0]).max()?;
        Some((it.commit_gap?, Duration::from_micros(longest)))
    };
    let pairs = Vec::from_iter(evidence.incidents.as_ref()?.all.iter().filter_map(pair));
    let (recorded, seen) = pairs.iter().max_by_key(|(a, b)| a.abs_diff(*b))?;
    Some(format!(
        "gaps: {} compared; the worst is recorded as {:.2} s, and clients saw {:.2} s",
        pairs.len(),
        recorded.as_secs_f64(),
        seen.as_secs_f64()
    ))
}

/// Finds a write that began and succeeded while the record says that writes had stopped.
fn contradiction(evidence: &Evidence, incident: &Incident) -> Option<String> {
    let (began, stopped) = (incident.began?, incident.stopped?);
    let until = (began + Micros::try_from(stopped.as_micros()).ok()?).saturating_sub(TOLERANCE);
    let write = evidence.operations.iter().find(|it| {
        let is_inside = it.begin > began + TOLERANCE && it.end.is_some_and(|end| end < until);
        is_inside && it.outcome == Outcome::Ok && matches!(it.op, Op::Write(_))
    })?;
    let after = Duration::from_micros(write.begin - began);
    Some(format!(
        "\"{}\" stopped writes for {stopped:?}, but one succeeded after {after:?}",
        incident.title
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Window;

    #[test]
    fn a_killed_primary_without_a_record_and_an_entry_that_none_names_are_anomalies() {
        let mut evidence = Evidence::default();
        evidence.faults.windows.push(Window {
            fault: "kill-primary".to_owned(),
            begin: 0,
            end: 1,
            slowest_sync: Duration::ZERO,
            travel: Duration::ZERO,
        });
        let entries = vec![("3fa9".to_owned(), Some(2))];
        evidence.incidents = Some(Incidents {
            all: Vec::new(),
            entries: entries.clone(),
        });
        assert_eq!(recorded(&evidence).len(), 2);
        for (count, anomaly_count) in [(3, 1), (2, 0)] {
            let all = vec![Incident {
                kind: "failover".to_owned(),
                lost: vec![("3fa9".to_owned(), Some(count), true)],
                ..Incident::default()
            }];
            evidence.incidents = Some(Incidents {
                all,
                entries: entries.clone(),
            });
            assert_eq!(recorded(&evidence).len(), anomaly_count);
        }
    }
}
