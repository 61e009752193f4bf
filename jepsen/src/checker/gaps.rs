//! The records of incidents state the gaps in writes that the clients saw.
//!
//! A *pause* is the time between two acknowledged writes that the cluster has kept. With `async`, a
//! primary that is cut off acknowledges further writes. A record may leave their time out.

use std::collections::BTreeSet;
use std::time::Duration;

use super::durable::missing;
use super::recorded::OUTAGE;
use super::{Anomaly, Evidence, Incident, Incidents, anomaly};
use crate::durability::Durability;
use crate::history::{Micros, Op, Operation, Outcome};

/// A longer pause needs a record.
const NOTABLE: Duration = Duration::from_secs(5);
/// In a busy run, a record may be off by this much at each end: idle primaries send one heartbeat a
/// second, and a client may be slow to note its commit.
const BUSY_TOLERANCE: Micros = 1_500_000;

/// A pause, and what the records say of it.
struct Pair {
    from: Micros,
    pause: Duration,
    /// Its longest part without any acknowledged write, kept or lost.
    silence: Duration,
    recorded: Duration,
}

impl Pair {
    fn error(&self) -> Duration {
        let excess = self.recorded.saturating_sub(self.pause);
        let lack = self.silence.saturating_sub(self.recorded);
        lack.max(excess)
    }
}

impl std::fmt::Display for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [recorded, pause, error] =
            [self.recorded, self.pause, self.error()].map(|it| it.as_secs_f64());
        write!(
            f,
            "off by {error:.2} s: clients saw {pause:.2} s from {}, and the records say {recorded:.2} s",
            self.from
        )
    }
}

fn micros(time: Duration) -> Micros {
    Micros::try_from(time.as_micros()).unwrap_or(Micros::MAX)
}

fn is_write(operation: &&Operation) -> bool {
    operation.outcome == Outcome::Ok && operation.op != Op::Read
}

/// Returns the times between moments that follow each other.
fn between(moments: &BTreeSet<Micros>) -> impl Iterator<Item = (Micros, Micros)> {
    moments.iter().copied().zip(moments.iter().copied().skip(1))
}

/// Returns from when to when a record says that writes had stopped.
fn span(incident: &Incident) -> Option<(Micros, Micros)> {
    Some((incident.began?, incident.began? + micros(incident.stopped?)))
}

/// Returns the gap that the records of one pause state together.
fn stated(records: &[&Incident]) -> Option<Duration> {
    let spans = records.iter().filter_map(|it| span(it));
    let (began, ended) = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;
    let gaps = records.iter().filter_map(|it| it.commit_gap);
    gaps.chain([Duration::from_micros(ended - began)]).max()
}

/// Returns whether an acknowledged write lies in a recorded gap, and does not contradict it.
fn is_excused(write: &Operation, incident: &Incident, incidents: &Incidents) -> bool {
    let (Some((began, ended)), Some(end)) = (span(incident), write.end) else {
        return false;
    };
    // A full disk takes some writes, and one record covers faults that follow each other closely.
    let faults = || (incidents.faults.iter()).filter(|(_, from, to)| *from < ended && *to > began);
    let is_on_full_disk = || {
        incident.kind == "ill-node"
            && faults().any(|(name, from, _)| name.starts_with("disk-full") && *from < end)
            && faults().any(|(.., to)| end < *to)
    };
    // Of a write that began earlier, only the response may have been late.
    (began..ended).contains(&end) && (write.begin < began || is_on_full_disk())
}

/// Pairs each record of stopped writes with the pause that it overlaps most, and adds the notable
/// pauses that have no record.
fn pairs(evidence: &Evidence, incidents: &Incidents) -> Vec<Pair> {
    let counts = |write: &&Operation| {
        !incidents
            .all
            .iter()
            .any(|it| is_excused(write, it, incidents))
    };
    let writes = evidence.operations.iter().filter(is_write).filter(counts);
    let all = BTreeSet::from_iter(writes.filter_map(|write| write.end));
    let lost = evidence.finals.keys().flat_map(|db| missing(evidence, db));
    let kept = &all - &lost.filter_map(|(write, _)| write.end).collect();
    let mut pauses = Vec::from_iter(between(&kept).map(|pause| (pause, Vec::new())));
    for incident in &incidents.all {
        let overlap = |(from, to): (Micros, Micros)| {
            let (began, ended) = span(incident)?;
            to.min(ended).checked_sub(from.max(began))
        };
        let best = pauses.iter_mut().max_by_key(|(pause, _)| overlap(*pause));
        if let Some((_, records)) = best.filter(|(pause, _)| overlap(*pause).is_some()) {
            records.push(incident);
        }
    }
    let pair = |((from, to), records): ((Micros, Micros), Vec<&Incident>)| {
        let inside = all.range(from..=to).copied().collect();
        let pair = Pair {
            from,
            pause: Duration::from_micros(to - from),
            silence: Duration::from_micros(between(&inside).map(|(a, b)| b - a).max()?),
            recorded: stated(&records).unwrap_or_default(),
        };
        let is_planned = (incidents.faults.iter()).any(|it| it.0 == "sleep-all");
        (!records.is_empty() || pair.silence > NOTABLE && !is_planned).then_some(pair)
    };
    pauses.into_iter().filter_map(pair).collect()
}

/// Checks the recorded gaps against the history.
#[must_use]
pub fn gaps(evidence: &Evidence) -> Vec<Anomaly> {
    let Some(incidents) = &evidence.incidents else {
        return Vec::new();
    };
    let mut texts = Vec::new();
    if let Some(tolerance) = incidents.tolerance {
        let wrong = pairs(evidence, incidents)
            .into_iter()
            .filter(|it| it.error() > tolerance);
        texts.extend(wrong.map(|pair| format!("a gap is {pair}")));
    }
    let has_true_times = incidents.faults.iter().all(|it| it.0 != "clock-jump");
    if evidence.durability == Durability::Quorum && has_true_times {
        let outages = (incidents.all.iter()).filter(|it| OUTAGE.contains(&it.kind.as_str()));
        let exact = outages.filter(|it| !it.impact.contains("at most"));
        texts.extend(exact.filter_map(|it| contradiction(evidence, it)));
    }
    Vec::from_iter(texts.into_iter().map(|text| anomaly("recorded", "", text)))
}

/// Describes the gap that differs most from the clients' pause.
#[must_use]
pub fn gaps_compared(evidence: &Evidence) -> Option<String> {
    let pairs = pairs(evidence, evidence.incidents.as_ref()?);
    let worst = pairs.iter().max_by_key(|pair| pair.error())?;
    Some(format!(
        "gaps: {} compared; the worst is {worst}",
        pairs.len()
    ))
}

/// Finds that each database in use took a write while the record says that writes had stopped.
/// A record lasts until the last commit in doubt is settled, and other databases open sooner.
fn contradiction(evidence: &Evidence, incident: &Incident) -> Option<String> {
    let (began, stopped) = (incident.began?, incident.stopped?);
    let until = (began + micros(stopped)).saturating_sub(BUSY_TOLERANCE);
    let writes = || evidence.operations.iter().filter(is_write);
    let is_inside = |it: &&Operation| {
        it.begin > began + BUSY_TOLERANCE && it.end.is_some_and(|end| end < until)
    };
    let first_of = |db: &String| {
        let inside = writes().filter(is_inside).filter(|it| it.db == *db);
        inside.map(|it| it.begin).min()
    };
    let tries = (evidence.operations.iter())
        .filter(|it| it.op != Op::Read && it.begin < until && it.end.is_none_or(|end| end > began));
    let dbs = BTreeSet::from_iter(tries.map(|it| &it.db));
    let firsts: Option<Vec<Micros>> = dbs.into_iter().map(first_of).collect();
    let after = Duration::from_micros(firsts?.into_iter().max()? - began);
    Some(format!(
        "\"{}\" stopped writes for {stopped:?}, but each database took one within {after:?}",
        incident.title
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding, write};

    /// Clients write at these seconds. The write of second 14 is lost.
    fn anomaly_count(seconds: &[u8], recorded: Option<u64>) -> usize {
        let at = |second: &u8| {
            write(
                (*second).into(),
                0,
                Micros::from(*second) * 1_000_000,
                Outcome::Ok,
            )
        };
        let mut run = evidence(
            seconds.iter().map(at).collect(),
            vec![holding(&[9, 10, 13, 20])],
        );
        let record = |seconds| Incident {
            began: Some(10_000_000),
            stopped: Some(Duration::from_secs(seconds)),
            ..Incident::default()
        };
        run.incidents = Some(Incidents {
            all: recorded.into_iter().map(record).collect(),
            tolerance: Some(Duration::from_secs(1)),
            ..Incidents::default()
        });
        gaps(&run).len()
    }

    #[test]
    fn a_gap_that_is_too_short_too_long_or_missing_is_an_anomaly() {
        for (recorded, want) in [(Some(10), 0), (Some(8), 1), (Some(12), 1), (None, 1)] {
            assert_eq!(anomaly_count(&[9, 10, 20], recorded), want, "{recorded:?}");
        }
        assert_eq!(anomaly_count(&[9, 10, 13], None), 0);
    }

    #[test]
    fn a_record_is_contradicted_only_if_each_database_took_a_write() {
        let record = Incident {
            began: Some(10_000_000),
            stopped: Some(Duration::from_secs(10)),
            ..Incident::default()
        };
        for (second, outcome, is_wrong) in [
            (15, Outcome::Ok, true),
            (15, Outcome::Fail, false),
            (25, Outcome::Fail, true),
        ] {
            let mut other = write(2, 0, second * 1_000_000, outcome);
            other.db = "other".to_owned();
            let run = evidence(
                vec![write(1, 0, 13_000_000, Outcome::Ok), other],
                Vec::new(),
            );
            assert_eq!(contradiction(&run, &record).is_some(), is_wrong);
        }
    }

    #[test]
    fn the_time_of_lost_writes_may_count_or_not() {
        for (recorded, want) in [(10, 0), (6, 0), (4, 1)] {
            assert_eq!(
                anomaly_count(&[10, 14, 20], Some(recorded)),
                want,
                "{recorded}"
            );
        }
    }
}
