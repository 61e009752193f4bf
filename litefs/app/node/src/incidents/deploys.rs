//! Derives the incidents of failed deploys from the history of releases, which all nodes share.

use std::collections::BTreeSet;
use std::sync::Arc;

use litefs_incident::{Incident, Kind, Line, plain};

use super::Recorder;
use litefs_api::releases::{failures, newest_first, show_aftermath, show_outcome};
use litefs_base::clock;
use litefs_rpc::deploys::{Outcome, Record, Releases};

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
    incidents.extend(failures(all).map(|it| incident(it, all)));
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

fn incident(record: &Record, all: &Releases) -> Incident {
    let Record {
        release, node, why, ..
    } = record;
    let ended_ms = match record.has_changed_data() {
        true => (all.records.iter())
            .find(|it| it.no > record.no && it.outcome == Outcome::Served)
            .map(|it| it.ended_ms),
        false => Some(record.ended_ms.max(record.restored_ms)),
    };
    let advice = match record.outcome {
        _ if ended_ms.is_none() => {
            "Run `litefs restore --before-deploy`. To go on with the data as it is, run `litefs \
                                    deploy` on a node whose release fits it."
        }
        Outcome::Interrupted => {
            "Find out why the node stopped. `litefs status` shows whether the release has served since."
        }
        _ => "Read the program's output on that node, and deploy a fix or the release before.",
    };
    // The factor spreads the ids, because people type only their first digits.
    let id = (record.began_ms.unsigned_abs() ^ (record.no << 48))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        >> 32;
    Incident {
        id: format!("{id:08x}"),
        aliases: Vec::new(),
        end_id: None,
        kind: Kind::Deploy,
        title: plain(&format!(
            "The deploy of release {release} on {node} failed: {why}"
        )),
        began_ms: record.began_ms,
        ended_ms: ended_ms.map(|ms| ms.max(record.began_ms)),
        nodes: vec![plain(node)],
        // The history does not tell when another release took writes again.
        writes_stopped_ms: None,
        commit_gap_ms: None,
        pages_stopped_ms: None,
        impact: format!("The deploy served no visitor. {}.", show_aftermath(record)),
        lost: Vec::new(),
        advice: advice.to_owned(),
        timeline: lines(record),
    }
}

/// Tells the webhook of each deploy that fails. Its node does that, or the primary if that node may
/// be gone.
pub(super) async fn keep_telling(recorder: Arc<Recorder>) {
    let Some(webhook) = &recorder.webhook else {
        return;
    };
    let ledger = &recorder.ports.ledger;
    let (mut changes, started_ms) = (ledger.changes(), clock::wall_ms());
    let mut known = BTreeSet::new();
    loop {
        let (all, before) = (ledger.report().releases, std::mem::take(&mut known));
        for record in failures(&all) {
            let incident = incident(record, &all);
            let state = (record.no, incident.ended_ms.is_some());
            let is_new = record.ended_ms >= started_ms || before.contains(&(record.no, false));
            let is_teller = match record.outcome {
                Outcome::Failed => record.node == recorder.me.hostname,
                _ => recorder.node.is_known_as_primary(),
            };
            if is_new && is_teller && !before.contains(&state) {
                webhook.send(recorder.ports.cluster_id(), &incident);
            }
            known.insert(state);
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
