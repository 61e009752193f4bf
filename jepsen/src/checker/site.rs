//! Guarantee: the site behaves as on one plain machine.
//!
//! | | without a fault | with faults |
//! |---|---|---|
//! | a request | succeeds | may fail until all is healed |
//! | a successful response | equals the plain machine's | the same |
//! | a side effect | happens as often as there | that of a request happens no more often |
//! | a row that a response has shown | is on all nodes at the end | the same |
//!
//! After a fault the next worker may repeat a job. A seldom write may fail even without a fault:
//! see [`overtaken`].

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::durable::BEHIND;
use super::excuses::{Excuse, Excuses, Kind};
use super::{Anomaly, Deploys, Evidence, PROOF, alive, anomaly};
use crate::history::Micros;

const GUARANTEE: &str = "one machine";

/// A few requests of one browser.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Visit {
    /// The name of its kind.
    pub kind: &'static str,
    /// Its number, which is also that of its row.
    pub id: i64,
    /// The node of its first request.
    pub node: usize,
    /// When it began.
    pub begin: Micros,
    /// When it ended.
    pub end: Micros,
    /// Its successful responses and its messages.
    pub responses: Vec<String>,
    /// The failure that ended it.
    pub error: Option<String>,
    /// The rows that it was shown, each with its database.
    pub rows: BTreeSet<(String, i64)>,
    /// How many requests succeeded.
    pub request_count: usize,
    /// How many of those a replica's program or cache served.
    pub replica_count: usize,
}

impl Visit {
    /// Returns whether a seldom write failed on a replica after its transaction had read.
    fn has_failed_after_reading(&self) -> bool {
        (self.kind, self.request_count) == ("return", 0)
            && (self.error.as_deref())
                .is_some_and(|error| error.contains(": 500 read first on a replica: DatabaseBusy"))
    }

    fn may_have_committed(&self) -> bool {
        !matches!(self.kind, "browse" | "assets") && !self.has_failed_after_reading()
    }
}

/// Returns the ids of the seldom writes that another visitor's commit has failed. Their replica did
/// not have that commit when they read, and the proxy repeats no run that asked to write
/// (INV-PROXY-7).
pub(super) fn overtaken(visits: &[Visit], excuses: &mut Excuses) -> BTreeSet<i64> {
    let mut is_excused = |visit: &Visit| {
        let rivals = (visits.iter())
            .filter(|rival| rival.may_have_committed() && visit.begin <= rival.end + BEHIND);
        let commits = rivals.map(|rival| Excuse {
            kind: Kind::WriteAfterCommit,
            began: rival.begin,
            node: rival.node,
        });
        excuses.charge(commits, visit.end)
    };
    let failed = visits
        .iter()
        .filter(|visit| visit.has_failed_after_reading());
    failed
        .filter(|visit| is_excused(visit))
        .map(|visit| visit.id)
        .collect()
}

/// The visits to one deployment.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Visits {
    /// All of them.
    pub all: Vec<Visit>,
    /// How often each request or job had its side effect.
    pub effects: BTreeMap<String, usize>,
}

/// The history of the workload `site`.
#[derive(Debug, Serialize)]
pub struct Site {
    /// The visits of the run.
    pub cluster: Visits,
    /// The same visits on one plain machine.
    pub plain: Visits,
    /// The calls of the run to a server outside.
    pub payments: Vec<super::Payment>,
    /// The server ran on the primary only.
    pub is_primary_only: bool,
    /// How many writes began on a replica.
    pub replica_write_count: usize,
    /// The releases that were deployed meanwhile.
    pub deploys: Deploys,
}

impl std::fmt::Display for Site {
    /// Says how much was compared.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sum = |of: fn(&Visit) -> usize| self.cluster.all.iter().map(of).sum::<usize>();
        write!(
            f,
            "{} visits, {} failed, {} of them as seldom writes; {} mails, {} on one machine; \
             {} payments; \
             replicas served {} of {} requests, and began {} writes",
            self.cluster.all.len(),
            sum(|it| it.error.iter().len()),
            sum(|visit| visit.has_failed_after_reading().into()),
            self.cluster.effects.values().sum::<usize>(),
            self.plain.effects.values().sum::<usize>(),
            self.payments.len(),
            sum(|it| it.replica_count),
            sum(|it| it.request_count),
            self.replica_write_count,
        )
    }
}

/// Returns the kinds of visits that have not succeeded since `healed`, each with the node.
#[must_use]
pub fn not_resumed(visits: &[Visit], healed: Micros) -> BTreeSet<(&'static str, usize)> {
    let nodes = BTreeSet::from_iter(visits.iter().map(|it| it.node));
    let all = visits
        .iter()
        .flat_map(|it| nodes.iter().map(|node| (it.kind, *node)));
    let resumed = (visits.iter()).filter(|it| it.error.is_none() && it.begin >= healed);
    &BTreeSet::from_iter(all) - &BTreeSet::from_iter(resumed.map(|it| (it.kind, it.node)))
}

/// Checks the visits, if the run has any.
#[must_use]
pub fn site(evidence: &Evidence) -> Vec<Anomaly> {
    let Some(site) = &evidence.watched.receipts.site else {
        return Vec::new();
    };
    let (visits, is_healthy) = (&site.cluster.all, evidence.faults.is_healthy);
    let overtaken = overtaken(visits, &mut Excuses::default());
    let plain = BTreeMap::from_iter(site.plain.all.iter().map(|it| (it.id, it)));
    let mut all = wrong_effects([&site.cluster.effects, &site.plain.effects], is_healthy);
    for visit in visits {
        let may_fail = !is_healthy || overtaken.contains(&visit.id);
        all.extend(compare(visit, plain.get(&visit.id).copied(), may_fail));
        all.extend(lost_rows(visit, evidence));
    }
    for (kind, node) in not_resumed(visits, evidence.healed) {
        let text = format!("no visit `{kind}` succeeded on n{node} after healing");
        all.push(anomaly(alive::GUARANTEE, "", text));
    }
    if visits.iter().all(|it| it.replica_count == 0) {
        all.push(anomaly(PROOF, "", "no replica served a request"));
    }
    if is_healthy && !site.is_primary_only && site.replica_write_count == 0 {
        all.push(anomaly(PROOF, "", "no write began on a replica"));
    }
    all
}

fn compare(visit: &Visit, plain: Option<&Visit>, may_fail: bool) -> Option<Anomaly> {
    let name = format!("{} {} at {}", visit.kind, visit.id, visit.begin);
    let Some(plain @ Visit { error: None, .. }) = plain else {
        let why = plain
            .and_then(|it| it.error.as_deref())
            .unwrap_or("no result");
        return Some(anomaly(
            PROOF,
            "",
            format!("{name} fails on one machine: {why}"),
        ));
    };
    let mut pairs = visit.responses.iter().zip(&plain.responses);
    let text = match (pairs.find(|(ours, theirs)| ours != theirs), &visit.error) {
        (Some((ours, theirs)), _) => format!("{name} got {ours:?}, and on one machine {theirs:?}"),
        (None, Some(error)) if !may_fail => {
            format!("{name} failed without a fault: {error}")
        }
        (None, _) => return None,
    };
    Some(anomaly(GUARANTEE, "", text))
}

fn wrong_effects(both: [&BTreeMap<String, usize>; 2], is_healthy: bool) -> Vec<Anomaly> {
    let causes = BTreeSet::from_iter(both.into_iter().flat_map(BTreeMap::keys));
    let judge = |cause: &String| {
        let [count, plain] = both.map(|it| it.get(cause).copied().unwrap_or(0));
        let is_wrong = is_healthy && count != plain || !cause.starts_with("job ") && count > plain;
        let text = format!("{cause} sent {count} mails, and on one machine {plain}");
        is_wrong.then(|| anomaly(GUARANTEE, "", text))
    };
    causes.into_iter().filter_map(judge).collect()
}

fn lost_rows(visit: &Visit, evidence: &Evidence) -> Vec<Anomaly> {
    let judge = |(db, id): &(String, i64)| {
        let finals = evidence.finals.get(db).or(evidence.copies.get(db));
        // `same` reports a final state that cannot be read.
        let is_kept = finals.is_some_and(|all| {
            (all.iter().flat_map(|it| &it.content)).all(|it| it.ids.contains(id))
        });
        let text = format!(
            "{} {} was shown row {id}, and it is lost",
            visit.kind, visit.id
        );
        (!is_kept).then(|| anomaly("shown", db, text))
    };
    visit.rows.iter().filter_map(judge).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding};

    /// Changes a good run with one visit before healing and one after it. Returns the violated
    /// guarantees without faults, and with them.
    fn verdicts(change: impl Fn(&mut Site)) -> [String; 2] {
        let visit = |id: i64| Visit {
            kind: "note",
            id,
            begin: id.unsigned_abs(),
            responses: vec!["saved".into(), "found".into()],
            rows: [("a.db".into(), 1)].into(),
            replica_count: 1,
            ..Visit::default()
        };
        let visits = Visits {
            all: vec![visit(1), visit(2)],
            effects: [("POST /a".into(), 1), ("GET /b".into(), 1)].into(),
        };
        [true, false].map(|is_healthy| {
            let mut run = evidence(Vec::new(), vec![holding(&[1, 2]), holding(&[1])]);
            (run.healed, run.faults.is_healthy) = (2, is_healthy);
            change(run.watched.receipts.site.insert(Site {
                cluster: visits.clone(),
                plain: visits.clone(),
                payments: Vec::new(),
                is_primary_only: false,
                replica_write_count: 1,
                deploys: Deploys::default(),
            }));
            Vec::from_iter(site(&run).iter().map(|it| it.guarantee)).join(", ")
        })
    }

    fn fail(visit: &mut Visit) {
        visit.error = visit.responses.pop();
    }

    #[test]
    fn a_site_that_behaves_as_one_machine_is_accepted() {
        assert_eq!(verdicts(|_| {}), ["", ""]);
    }

    #[test]
    fn only_a_fault_excuses_a_failed_request() {
        assert_eq!(verdicts(|it| fail(&mut it.cluster.all[0])), [GUARANTEE, ""]);
    }

    #[test]
    fn without_a_fault_only_a_seldom_write_that_read_first_on_a_replica_may_fail() {
        for (kind, error, is_excused) in [
            (
                "return",
                "500 read first on a replica: DatabaseBusy 5",
                true,
            ),
            (
                "return",
                "500 write first on a replica: DatabaseBusy 5",
                false,
            ),
            (
                "return",
                "500 read first on a primary: DatabaseBusy 5",
                false,
            ),
            ("return", "500 read first on a replica: ReadOnly 8", false),
            ("return", "502 the outcome is unknown", false),
            ("note", "500 read first on a replica: DatabaseBusy 5", false),
        ] {
            let found = verdicts(|site| {
                let visit = &mut site.cluster.all[1];
                (visit.kind, visit.end) = (kind, visit.begin);
                visit.error = Some(format!("GET /feed at n1: {error}"));
            });
            assert_eq!(!found[0].contains(GUARANTEE), is_excused, "{kind} {error}");
        }
    }

    #[test]
    fn a_seldom_write_may_fail_only_after_a_recent_commit_and_two_at_most_after_each() {
        let at = 2 * BEHIND;
        for (kind, begin, end, excused_count) in [
            ("note", at - 9, at + 9, 2),
            ("note", 0, at - BEHIND, 2),
            ("note", 0, at - BEHIND - 1, 0),
            ("note", at + 1, at + 9, 0),
            ("browse", at - 9, at + 9, 0),
        ] {
            let mut visits = Vec::from_iter((1..=3).map(|id| Visit {
                kind: "return",
                id,
                begin: at,
                end: at,
                error: Some(": 500 read first on a replica: DatabaseBusy".to_owned()),
                ..Visit::default()
            }));
            visits.push(Visit {
                kind,
                begin,
                end,
                ..Visit::default()
            });
            let excused = overtaken(&visits, &mut Excuses::default());
            assert_eq!(excused.len(), excused_count, "{kind} {begin} {end}");
        }
    }

    #[test]
    fn no_fault_excuses_a_wrong_response() {
        let found = verdicts(|it| it.cluster.all[0].responses[1] = "missing".into());
        assert_eq!(found, [GUARANTEE; 2]);
    }

    #[test]
    fn a_fault_excuses_the_second_mail_of_a_job_but_not_of_a_request() {
        for (cause, count, with_faults) in [
            ("POST /a", 2, GUARANTEE),
            ("POST /unasked", 1, GUARANTEE),
            ("POST /a", 0, ""),
            ("GET /b", 2, GUARANTEE),
            ("job 1", 2, ""),
        ] {
            let found = verdicts(|it| it.cluster.effects.extend([(cause.into(), count)]));
            assert_eq!(found, [GUARANTEE, with_faults], "{cause} {count}");
        }
    }

    #[test]
    fn a_shown_row_must_be_on_every_node() {
        for (db, id) in [("a.db", 2), ("gone.db", 1)] {
            let found = verdicts(|it| it.cluster.all[0].rows.extend([(db.into(), id)]));
            assert_eq!(found, ["shown"; 2]);
        }
    }

    #[test]
    fn each_kind_of_visit_must_succeed_on_each_node_after_healing() {
        assert_eq!(verdicts(|it| fail(&mut it.cluster.all[1]))[1], "alive");
        assert_eq!(verdicts(|it| it.cluster.all[0].node = 1)[1], "alive");
        assert_eq!(verdicts(|it| it.cluster.all[0].kind = "chat")[1], "alive");
    }

    #[test]
    fn a_failing_oracle_or_idle_replicas_prove_nothing() {
        assert_eq!(verdicts(|it| fail(&mut it.plain.all[0])), [PROOF; 2]);
        assert_eq!(verdicts(|it| it.plain.all.truncate(1)), [PROOF; 2]);
        assert_eq!(verdicts(|it| it.replica_write_count = 0), [PROOF, ""]);
        let idle = |it: &mut Site| {
            it.cluster
                .all
                .iter_mut()
                .for_each(|it| it.replica_count = 0)
        };
        assert_eq!(verdicts(idle), [PROOF; 2]);
    }
}
