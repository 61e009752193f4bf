//! Derives the incidents of failed deploys from the history of releases, which all nodes share.

use std::collections::BTreeSet;
use std::sync::Arc;

use litefs_incident::{Incident, Kind, Line, plain};

use super::Recorder;
use litefs_api::releases::{Failure, failures, newest_first, show_aftermath, show_outcome};
use litefs_base::clock;
use litefs_deploy::{Outcome, Record, Releases, Report, Stage};

/// A deploy may be the cause of an incident that begins within this time after it.
const CAUSE_MS: i64 = 600_000;

/// Adds the deploys to the timelines, and the failed ones to the list.
pub(super) fn add(incidents: &mut Vec<Incident>, all: &Releases) {
    for incident in incidents.iter_mut() {
        let (from, until) = (
            incident.began_ms - CAUSE_MS,
            incident.ended_ms.unwrap_or(i64::MAX),
        );
        let is_near =
            |it: &&Record| it.began_ms <= until && (it.ended_ms == 0 || it.ended_ms >= from);
        incident
            .timeline
            .extend(newest_first(all).filter(is_near).flat_map(lines));
        incident.timeline.sort_by_key(|line| line.time_ms);
    }
    incidents.extend(failures(all).iter().map(|failure| incident(failure, all)));
    incidents.sort_by_key(|it| std::cmp::Reverse(it.began_ms));
}

fn lines(record: &Record) -> Vec<Line> {
    let release = plain(&record.release);
    let line = |time_ms, text| Line {
        time_ms,
        node: plain(&record.node),
        text,
    };
    let mut lines = vec![line(record.began_ms, format!("deploys release {release}"))];
    if record.ended_ms > 0 {
        let text = format!(
            "ends the deploy of release {release} ({})",
            show_outcome(record)
        );
        lines.push(line(record.ended_ms, text));
    }
    lines
}

/// Says why the primary has held writes since a time. Returns nothing if its release has failed
/// meanwhile, because that is the incident.
pub(super) fn why_held(report: &Report, since_ms: i64) -> Option<String> {
    let (all, own) = (&report.releases, report.release.as_deref());
    let mut failed = all.records.iter().filter(|record| !record.has_served());
    if failed.any(|record| Some(&*record.release) == own && record.ended_ms >= since_ms) {
        return None;
    }
    Some(
        match (&all.open, own.filter(|_| report.stage == Stage::Deploying)) {
            (Some(open), _) => format!("the deploy of release {} took long", open.record.release),
            (None, Some(own)) => format!("the deploy of release {own} took long"),
            (None, None) => "no release served".to_owned(),
        },
    )
}

fn id_of(record: &Record) -> String {
    // The factor spreads the ids, because people type only their first digits.
    let id = (record.began_ms.unsigned_abs() ^ (record.no << 48))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        >> 32;
    format!("{id:08x}")
}

fn incident(failure: &Failure<'_>, all: &Releases) -> Incident {
    let Failure { first, last, tries } = failure;
    // An operator who deploys a fix interrupts the try that litefs has begun by itself.
    let cause = (tries.iter())
        .rfind(|record| record.outcome == Outcome::Failed)
        .unwrap_or(last);
    let Record {
        release, node, why, ..
    } = cause;
    let remaining = tries.iter().find(|record| record.has_changed_data());
    let ended_ms = match remaining {
        Some(_) => (all.records.iter())
            .find(|record| record.no > last.no && record.outcome == Outcome::Served)
            .map(|record| record.ended_ms),
        None => (tries
            .iter()
            .map(|record| record.ended_ms.max(record.restored_ms)))
        .max(),
    };
    let advice = match cause.outcome {
        _ if ended_ms.is_none() => {
            "Deploy a fix. To discard its changes and all later commits instead, run `litefs \
             restore --before-deploy`."
        }
        Outcome::Interrupted => {
            "Find out why the node stopped. `litefs status` shows whether the release has served since."
        }
        _ => {
            "Read the program's output on that node, and deploy a fix or the release before. A \
             restart of the node tries it again."
        }
    };
    let times = match tries.len() {
        1 => String::new(),
        count => format!(" {count} times"),
    };
    let aftermath = show_aftermath(remaining.unwrap_or(last));
    Incident {
        id: id_of(first),
        aliases: tries[1..].iter().copied().map(id_of).collect(),
        end_id: None,
        kind: Kind::Deploy,
        title: plain(&format!(
            "The deploy of release {release} on {node} failed{times}: {why}"
        )),
        began_ms: first.began_ms,
        ended_ms: ended_ms.map(|ms| ms.max(first.began_ms)),
        nodes: vec![plain(node)],
        // The history does not tell when another release took writes again.
        writes_stopped_ms: None,
        commit_gap_ms: None,
        pages_stopped_ms: None,
        impact: format!("The deploy served no visitor. {aftermath}."),
        lost: Vec::new(),
        advice: advice.to_owned(),
        timeline: tries.iter().copied().flat_map(lines).collect(),
    }
}

/// The failed tries that a node knows, each with whether its incident had ended.
type Known = BTreeSet<(u64, bool)>;

/// Returns the incidents that have begun or ended since the last call, with their last tries.
fn news<'a>(all: &'a Releases, known: &mut Known, started_ms: i64) -> Vec<(Incident, &'a Record)> {
    let (before, mut news) = (std::mem::take(known), Vec::new());
    for failure in failures(all) {
        let incident = incident(&failure, all);
        let has_ended = incident.ended_ms.is_some();
        let numbers = || failure.tries.iter().map(|record| record.no);
        let was = |has_ended| numbers().any(|no| before.contains(&(no, has_ended)));
        if !was(has_ended) && (failure.last.ended_ms >= started_ms || was(false)) {
            news.push((incident, failure.last));
        }
        known.extend(numbers().map(|no| (no, has_ended)));
    }
    news
}

/// Tells the webhook of each deploy that fails. Its node does that, or the primary if that node may
/// be gone.
pub(super) async fn keep_telling(recorder: Arc<Recorder>) {
    let Some(webhook) = &recorder.webhook else {
        return;
    };
    let ledger = &recorder.ledger;
    let (mut changes, started_ms) = (recorder.ports.admission().changes(), clock::wall_ms());
    let mut known = Known::new();
    loop {
        let all = ledger.report().releases;
        for (incident, record) in news(&all, &mut known, started_ms) {
            let is_teller = match record.outcome {
                Outcome::Failed => record.node == recorder.me.hostname,
                _ => recorder.node.is_known_as_primary(),
            };
            if is_teller {
                webhook.send(recorder.ports.cluster_id(), &incident);
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_doctor::verdict::sample::{NOW_MS, deployed, end_deploy};

    fn after(outcomes: &[Outcome], mut incidents: Vec<Incident>) -> Vec<Incident> {
        let mut status = deployed();
        outcomes
            .iter()
            .for_each(|it| end_deploy(&mut status, *it, true));
        add(&mut incidents, &status.releases.unwrap());
        incidents
    }

    #[test]
    fn an_unfinished_deploy_lasts_under_one_id_until_a_release_serves() {
        let lasting = &after(&[Outcome::Unfinished], Vec::new())[0];
        let ended = &after(&[Outcome::Unfinished, Outcome::Served], Vec::new())[0];
        assert_eq!((lasting.ended_ms, ended.ended_ms), (None, Some(NOW_MS)));
        assert_eq!(lasting.id, ended.id);
    }

    #[test]
    fn a_row_of_tries_is_one_incident_and_one_message_however_long_it_is() {
        for (outcome, expected) in [(Outcome::Failed, 2), (Outcome::Unfinished, 3)] {
            let (mut status, mut known, mut count) = (deployed(), Known::new(), 0);
            for (index, outcome) in [[outcome; 50].as_slice(), &[Outcome::Served, outcome]]
                .concat()
                .into_iter()
                .enumerate()
            {
                end_deploy(&mut status, outcome, true);
                let all = status.releases.as_ref().unwrap();
                count += news(all, &mut known, 0).len();
                assert!(index > 50 || failures(all).len() == 1, "try {index}");
            }
            assert_eq!(count, expected);
        }
        let [once, twice] = [1, 2].map(|count| after(&vec![Outcome::Failed; count], Vec::new()));
        assert_eq!((&once[0].id, twice.len()), (&twice[0].id, 1));
        assert!(twice[0].title.contains("failed 2 times: it crashed"));
    }

    #[test]
    fn an_interrupted_try_does_not_hide_the_cause_of_a_failure() {
        let all = after(&[Outcome::Failed, Outcome::Interrupted], Vec::new());
        assert!(all[0].advice.starts_with("Read the program's output"));
    }

    #[test]
    fn held_writes_are_no_second_incident_beside_the_failure_that_holds_them() {
        let mut status = deployed();
        end_deploy(&mut status, Outcome::Failed, true);
        let report = Report {
            release: Some("v2".to_owned()),
            stage: Stage::Deploying,
            releases: status.releases.unwrap(),
        };
        assert_eq!(why_held(&report, NOW_MS), None);
        let why = why_held(&report, NOW_MS + 1).unwrap();
        assert_eq!(why, "the deploy of release v2 took long");
    }

    #[test]
    fn a_good_deploy_is_no_incident_and_stands_in_the_timeline_of_one_nearby() {
        let mut other = after(&[Outcome::Failed], Vec::new());
        other[0].timeline.clear();
        let all = after(&[Outcome::Served], other);
        let texts = Vec::from_iter(
            all.iter()
                .flat_map(|it| &it.timeline)
                .map(|it| it.text.as_str()),
        );
        assert_eq!(
            texts,
            [
                "deploys release v2",
                "ends the deploy of release v2 (served, after a migration)"
            ]
        );
    }
}
