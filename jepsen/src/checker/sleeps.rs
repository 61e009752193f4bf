//! Guarantees of a site that sleeps. `durable`, `same` and `backup` judge its acknowledged rows.
//!
//! | guarantee | |
//! |---|---|
//! | served | no request fails without a kill shortly before |
//! | fresh | a woken machine shows each row that was acknowledged before its start |
//! | shown | every node ends with each row that a visitor saw |
//! | once | no write sends its mail twice |
//! | one cluster | all volumes have the same cluster id, at all times |
//! | deploys | each release migrates once, and meets only its own schema |
//! | quiet | no incident opens without a kill shortly before, or the stop of one of two machines |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::excuses::{Excuse, Excuses, Kind, OF_KILL, OF_STOP};
use super::{Anomaly, Evidence, Incident, PROOF, RESUME, anomaly, durable};
use crate::history::{Event, Level, Micros, Op, Outcome};

/// A fault excuses a request or an incident that begins so long after it.
const NEAR: Micros = 5_000_000;
/// A request that has waited so long hangs, and a kill from then on does not excuse it.
const HUNG: Micros = 10_000_000;
/// litefs dates an incident from a node's last sign of life. That is at most the longest lease of a
/// busy machine before the node's end.
const BACKDATED: Micros = 3_000_000;
/// The impact of an outage that began while the other voters were falling asleep.
const UNSEEN: &str = "Writes stopped for at most";

/// The only request of one visitor.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// Its method and its target.
    pub line: String,
    /// The machine that it came to.
    pub node: usize,
    /// When it came to the balancer.
    pub begin: Micros,
    /// When it had its response or its error.
    pub end: Micros,
    /// The row that it adds.
    pub writes: Option<i64>,
    /// The row that it asks for.
    pub seeks: Option<i64>,
    /// The row that its response showed.
    pub shows: Option<i64>,
    /// A replica's program made the response.
    pub is_from_replica: bool,
    /// Why it failed.
    pub error: Option<String>,
}

/// The record of a run with sleeps.
#[derive(Debug, Default)]
pub struct Sleeps {
    /// How often all machines had stopped at the end of a round.
    pub sleep_count: usize,
    /// All requests.
    pub requests: Vec<Request>,
    /// How many of them were aimed at a moment of falling asleep.
    pub aimed_count: u64,
    /// The host and the time of each start of a machine.
    pub starts: Vec<(usize, Micros)>,
    /// The host and the time of each kill.
    pub kills: Vec<(usize, Micros)>,
    /// The same for each stop of one of two machines by a deploy. The other has no majority then.
    pub outages: Vec<(usize, Micros)>,
    /// The ids that the volumes have had.
    pub cluster_ids: BTreeSet<String>,
    /// How often the migration of each release has taken effect.
    pub migrations: BTreeMap<u32, usize>,
    /// The programs that met another schema than their own.
    pub mismatches: Vec<String>,
    /// How many mails each request has sent.
    pub mails: BTreeMap<String, usize>,
}

impl Request {
    /// Returns the begin and the end of a write, for the history.
    #[must_use]
    pub fn events(&self, db: &str) -> Vec<Event> {
        let outcome = self.error.as_ref().map_or(Outcome::Ok, |_| Outcome::Info);
        let event = |(time, outcome)| {
            Some(Event {
                time,
                process: self.line.clone(),
                node: self.node,
                db: db.to_owned(),
                op: Op::Write(self.writes?),
                steps: Vec::new(),
                level: Some(Level::Session),
                outcome,
                seen: None,
                error: None,
            })
        };
        let ends = [(self.begin, None), (self.end, Some(outcome))];
        ends.into_iter().filter_map(event).collect()
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (line, node, begin) = (&self.line, self.node, self.begin);
        let (ms, result) = (
            (self.end - begin) / 1000,
            self.error.as_deref().unwrap_or("200"),
        );
        write!(
            f,
            "{line} at n{node} at {begin} got after {ms} ms: {result}"
        )
    }
}

impl Sleeps {
    /// Returns the reads of rows that were acknowledged before the start of the reader's machine.
    fn reads_after_wakes(&self) -> impl Iterator<Item = &Request> {
        let succeeded = || self.requests.iter().filter(|it| it.error.is_none());
        succeeded().filter(move |read| {
            let write = succeeded().find(|it| it.writes.is_some() && it.writes == read.seeks);
            write.is_some_and(|write| {
                let mut starts = self.starts.iter();
                starts.any(|(host, at)| *host == read.node && (write.end..read.end).contains(at))
            })
        })
    }

    fn excuses_request(&self, request: &Request, excuses: &mut Excuses) -> bool {
        // A cluster serves again within `RESUME`, so a later failure has another cause.
        let kills = recent(Kind::RequestAfterKill, &self.kills, request.begin);
        let kills = kills.filter(|kill| request.end <= kill.began + RESUME);
        excuses.charge(kills, request.end.min(request.begin + HUNG))
    }

    fn excuses_incident(&self, incident: &Incident, excuses: &mut Excuses) -> bool {
        let Some(began) = incident.began else {
            return false;
        };
        let is_of = |kinds: &[&str]| kinds.contains(&incident.kind.as_str());
        let kills = recent(Kind::IncidentAfterKill, &self.kills, began).filter(|_| is_of(OF_KILL));
        let stops =
            recent(Kind::IncidentAfterStop, &self.outages, began).filter(|_| is_of(OF_STOP));
        let at = (began + BACKDATED).min(incident.ended.unwrap_or(Micros::MAX));
        if excuses.charge(kills.clone().chain(stops), at) {
            return true;
        }
        // Such a record has only an earlier bound of its beginning. It names the lost primary.
        let is_unseen = incident.impact.starts_with(UNSEEN);
        let is_named = |kill: &Excuse| incident.nodes.first() == Some(&format!("n{}", kill.node));
        let ended = incident.ended.filter(|_| is_unseen);
        ended.is_some_and(|ended| excuses.charge(kills.filter(is_named), ended))
    }
}

/// Returns the faults whose effects may last until the moment `at`.
fn recent(
    kind: Kind,
    faults: &[(usize, Micros)],
    at: Micros,
) -> impl Iterator<Item = Excuse> + Clone {
    let all = (faults.iter()).map(move |&(node, began)| Excuse { kind, began, node });
    all.filter(move |fault| at <= fault.began + NEAR)
}

/// Returns the failed requests and the incidents for which no fault accounts.
pub(super) fn unexcused(evidence: &Evidence, run: &Sleeps, excuses: &mut Excuses) -> Vec<Anomaly> {
    let mut all = Vec::new();
    for request in &run.requests {
        if request.error.is_some() && !run.excuses_request(request, excuses) {
            all.push(anomaly("served", "", request.to_string()));
        }
    }
    for incident in evidence.incidents.iter().flat_map(|record| &record.all) {
        if !run.excuses_incident(incident, excuses) {
            let (kind, title, at) = (&incident.kind, &incident.title, incident.began);
            all.push(anomaly("quiet", "", format!("{kind} at {at:?}: {title}")));
        }
    }
    all
}

impl fmt::Display for Sleeps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |is: fn(&&Request) -> bool| self.requests.iter().filter(is).count();
        let longest = self.requests.iter().map(|it| it.end - it.begin).max();
        write!(
            f,
            "{} of all machines, {} starts, {} kills, {} releases; {} requests, {} aimed, \
             {} reads after a wake, {} from a replica, {} failed, the longest took {} ms",
            self.sleep_count,
            self.starts.len(),
            self.kills.len(),
            self.migrations.len(),
            self.requests.len(),
            self.aimed_count,
            self.reads_after_wakes().count(),
            count(|it| it.is_from_replica),
            count(|it| it.error.is_some()),
            longest.unwrap_or(0) / 1000,
        )
    }
}

/// Checks a run with sleeps.
#[must_use]
pub fn sleeps(evidence: &Evidence, run: &Sleeps) -> Vec<Anomaly> {
    let mut all = unexcused(evidence, run, &mut Excuses::default());
    let mut say = |guarantee, text: String| all.push(anomaly(guarantee, "", text));
    let finals = evidence.finals.keys();
    let held = Vec::from_iter(finals.flat_map(|db| durable::held(evidence, db)));
    for request in &run.requests {
        if let Some(id) = (request.shows).filter(|id| held.iter().any(|ids| !ids.contains(id))) {
            say("shown", format!("row {id} is lost, and was in {request}"));
        }
    }
    for read in run.reads_after_wakes().filter(|it| it.shows != it.seeks) {
        say("fresh", format!("{read}, without its row"));
    }
    for (cause, count) in run.mails.iter().filter(|(_, count)| **count > 1) {
        say("once", format!("{cause} sent {count} mails"));
    }
    if run.cluster_ids.len() != 1 {
        say("one cluster", format!("the ids are {:?}", run.cluster_ids));
    }
    for (no, count) in run.migrations.iter().filter(|(_, count)| **count != 1) {
        say("deploys", format!("release {no} migrated {count} times"));
    }
    for mismatch in &run.mismatches {
        say("deploys", mismatch.clone());
    }
    if evidence.incidents.is_none() {
        say("quiet", "a node does not list its incidents".to_owned());
    }
    if run.reads_after_wakes().next().is_none() {
        say(PROOF, "no woken machine has got a read".to_owned());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Incidents;
    use crate::checker::tests::{evidence, holding};

    /// Row 7 is written, node 0 starts, and the row is read.
    fn violated(change: fn(&mut Sleeps, &mut Incidents)) -> Vec<&'static str> {
        let request = |begin, writes, seeks| Request {
            begin,
            end: begin + 1,
            writes,
            seeks,
            shows: seeks,
            ..Request::default()
        };
        let mut run = Sleeps {
            requests: vec![
                request(NEAR, Some(7), None),
                request(3 * NEAR, None, Some(7)),
            ],
            starts: vec![(0, 2 * NEAR)],
            cluster_ids: ["a".to_owned()].into(),
            migrations: [(2, 1)].into(),
            kills: vec![(1, NEAR)],
            ..Sleeps::default()
        };
        let mut evidence = evidence(Vec::new(), vec![holding(&[7])]);
        change(&mut run, evidence.incidents.insert(Incidents::default()));
        Vec::from_iter(sleeps(&evidence, &run).iter().map(|it| it.guarantee))
    }

    fn incident(at: Micros) -> Incident {
        Incident {
            kind: "failover".to_owned(),
            began: Some(at),
            ..Incident::default()
        }
    }

    #[test]
    fn each_guarantee_rejects_its_violation() {
        assert!(violated(|_, _| {}).is_empty());
        let failed = violated(|run, _| run.requests[1].error = Some("502".into()));
        assert_eq!(failed, ["served", PROOF]);
        assert_eq!(violated(|run, _| run.requests[1].shows = None), ["fresh"]);
        assert_eq!(
            violated(|run, _| run.requests[0].shows = Some(8)),
            ["shown"]
        );
        assert_eq!(
            violated(|run, _| run.mails.extend([("a".into(), 2)])),
            ["once"]
        );
        let second = violated(|run, _| run.cluster_ids.extend(["b".into()]));
        assert_eq!(second, ["one cluster"]);
        let migrated = violated(|run, _| run.migrations.extend([(3, 0), (4, 2)]));
        assert_eq!(migrated, ["deploys"; 2]);
        assert_eq!(violated(|_, it| it.all.push(incident(3 * NEAR))), ["quiet"]);
    }

    const SECOND: Micros = 1_000_000;

    /// Returns how many anomalies remain beside a kill at the second 100 and a stop at 200.
    fn unexcused_count(requests: Vec<Request>, all: Vec<Incident>) -> usize {
        let run = Sleeps {
            requests,
            kills: vec![(1, 100 * SECOND)],
            outages: vec![(0, 200 * SECOND)],
            ..Sleeps::default()
        };
        let mut evidence = evidence(Vec::new(), Vec::new());
        evidence.incidents.insert(Incidents::default()).all = all;
        unexcused(&evidence, &run, &mut Excuses::default()).len()
    }

    fn failed(begin: Micros, end: Micros) -> Request {
        Request {
            begin: begin * SECOND,
            end: end * SECOND,
            error: Some("502".to_owned()),
            ..Request::default()
        }
    }

    #[test]
    fn a_kill_excuses_no_request_that_had_failed_or_hung_before_it() {
        for (begin, end, is_excused) in [
            (99, 101, true),
            (105, 115, true),
            (98, 99, false),
            (89, 101, false),
            (99, 131, false),
            (106, 107, false),
            (200, 201, false),
        ] {
            let count = unexcused_count(vec![failed(begin, end)], Vec::new());
            assert_eq!(count == 0, is_excused, "{begin} {end}");
        }
    }

    #[test]
    fn a_later_kill_or_stop_excuses_no_incident_and_neither_excuses_each_kind() {
        for (kind, began, ended, is_excused) in [
            ("failover", 99, Some(102), true),
            ("deploy", 105, None, true),
            ("failover", 96, Some(150), false),
            ("failover", 96, None, false),
            ("failover", 98, Some(99), false),
            ("failover", 106, None, false),
            ("ill-node", 101, None, false),
            ("lost-majority", 201, Some(209), true),
            ("lost-majority", 196, Some(209), false),
            ("lost-majority", 198, Some(199), false),
            ("divergence", 201, None, false),
        ] {
            let incident = Incident {
                kind: kind.to_owned(),
                ended: ended.map(|second: Micros| second * SECOND),
                ..incident(began * SECOND)
            };
            let count = unexcused_count(Vec::new(), vec![incident]);
            assert_eq!(count == 0, is_excused, "{kind} {began} {ended:?}");
        }
    }

    #[test]
    fn an_outage_whose_beginning_no_node_saw_needs_the_kill_of_its_primary_before_its_end() {
        for (primary, ended, count) in [("n1", 104, 0), ("n0", 104, 1), ("n1", 99, 1)] {
            let incident = Incident {
                impact: format!("{UNSEEN} 9 s"),
                nodes: vec![primary.to_owned()],
                ended: Some(ended * SECOND),
                ..incident(94 * SECOND)
            };
            assert_eq!(unexcused_count(Vec::new(), vec![incident]), count);
        }
    }

    #[test]
    fn one_kill_excuses_no_flood_of_failures() {
        assert_eq!(unexcused_count(vec![failed(99, 101); 13], Vec::new()), 1);
        let incidents = vec![incident(100 * SECOND); OF_KILL.len() + 1];
        assert_eq!(unexcused_count(Vec::new(), incidents), 1);
    }
}
