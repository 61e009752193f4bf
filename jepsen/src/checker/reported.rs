//! Guarantee: a change that was reported as done is never lost. That is a tenant whose sign-up got
//! the status 200, or the result of a command that ended with 0.
//!
//! A change gives a value to a subject: rows to a database, or a level to its durability. At the
//! end all nodes have one value. It is that of a change which no later reported one has replaced. A
//! change that failed may take place at any later time, or never.

use std::collections::BTreeMap;

use serde::Serialize;

use super::numbers::Number;
use super::{Anomaly, Evidence, PROOF, anomaly};
use crate::durability::Durability;
use crate::history::Micros;

const GUARANTEE: &str = "reported";

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Act {
    /// A program behind the proxy copies a template.
    SignUp,
    /// `litefs import`.
    Import,
    /// `litefs branch`.
    Branch,
    /// `litefs restore --into-cluster`.
    Restore,
    /// `litefs cluster durability`.
    Switch,
}

impl Act {
    fn name(self) -> &'static str {
        match self {
            Act::SignUp => "sign-up",
            Act::Import => "import",
            Act::Branch => "branch",
            Act::Restore => "restore",
            Act::Switch => "switch",
        }
    }

    /// A copy is no commit, so only the gate waits for it.
    fn is_kept_by(self, durability: Durability) -> bool {
        durability == Durability::Gated || durability == Durability::Quorum && self != Act::SignUp
    }
}

/// One request or command that gives a value to a subject.
#[derive(Debug, Clone, Serialize)]
pub struct Change {
    /// Its kind.
    pub act: Act,
    /// The database, or the setting.
    pub subject: String,
    /// The value that the subject has afterwards.
    pub value: String,
    /// The node that was asked.
    pub node: usize,
    /// When it began.
    pub begin: Micros,
    /// When it ended.
    pub end: Micros,
    /// Why it was not reported as done.
    pub error: Option<String>,
}

/// The history of the shop's workloads.
#[derive(Debug, Default, Serialize)]
pub struct Receipts {
    /// The databases that give out numbers.
    pub sources: Vec<String>,
    /// The numbers that clients got.
    pub numbers: Vec<Number>,
    /// All changes, also those that failed.
    pub changes: Vec<Change>,
    /// For each node, the value of each subject at the end.
    pub finals: Vec<BTreeMap<String, String>>,
    /// The pictures.
    pub uploads: super::Uploads,
    /// The visits of the workload `site`.
    pub site: Option<super::Site>,
}

impl Receipts {
    fn done(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| it.error.is_none())
    }

    /// Returns the last reported change of each subject that a node has lost, and what the nodes
    /// have.
    fn lost(&self) -> Vec<(&Change, Vec<&str>)> {
        let mut done = Vec::from_iter(self.done());
        done.sort_by_key(|it| it.begin);
        let last = BTreeMap::from_iter(done.into_iter().map(|it| (&it.subject, it)));
        let lost = last.into_iter().filter_map(|(subject, last)| {
            let values = self.finals.iter().map(|values| values.get(subject));
            let values = Vec::from_iter(values.map(|it| it.map_or("nothing", String::as_str)));
            let explains = |it: &Change| {
                let may_be_last = it.error.is_some() || it.end >= last.begin;
                it.subject == *subject && may_be_last && values.iter().all(|v| *v == it.value)
            };
            (!self.changes.iter().any(explains)).then_some((last, values))
        });
        lost.collect()
    }

    /// Says in one line how much the clients were told, unless the run has no such clients.
    #[must_use]
    pub fn summary(&self) -> Option<String> {
        let large_count = self.numbers.iter().filter(|it| it.is_large).count();
        let numbers = (!self.sources.is_empty()).then(|| {
            let count = self.numbers.len();
            format!("{count} numbers, {large_count} in large transactions")
        });
        let mut counts = BTreeMap::<Act, (usize, usize)>::new();
        for change in &self.changes {
            let (done_count, count) = counts.entry(change.act).or_default();
            *done_count += usize::from(change.error.is_none());
            *count += 1;
        }
        let changes =
            (counts.iter()).map(|(act, (done, all))| format!("{} {done} of {all}", act.name()));
        let lost = (!counts.is_empty()).then(|| format!("{} lost", self.lost().len()));
        let parts = Vec::from_iter(
            numbers
                .into_iter()
                .chain(self.uploads.summary())
                .chain(changes)
                .chain(lost),
        );
        (!parts.is_empty()).then(|| format!("reported as done: {}", parts.join("; ")))
    }
}

/// Checks the changes that the run's durability keeps, and that each kind of client has succeeded.
#[must_use]
pub fn reported(evidence: &Evidence) -> Vec<Anomaly> {
    let receipts = &evidence.watched.receipts;
    let mut all = Vec::new();
    for (change, values) in receipts.lost() {
        if change.act.is_kept_by(evidence.durability) {
            let (act, node, end) = (change.act.name(), change.node, change.end);
            let text = format!(
                "the {act} on n{node} reported {} at {end}, and the nodes have: {}",
                change.value,
                values.join("; ")
            );
            all.push(anomaly(GUARANTEE, &change.subject, text));
        }
    }
    // Each client begins with one of these, so even a short run has them.
    for act in [Act::SignUp, Act::Import] {
        if receipts.changes.iter().any(|it| it.act == act)
            && !receipts.done().any(|it| it.act == act)
        {
            all.push(anomaly(PROOF, "", format!("no {} succeeded", act.name())));
        }
    }
    let is_idle = |db: &&String| !receipts.numbers.iter().any(|it| it.db == **db);
    let idle = receipts.sources.iter().filter(is_idle);
    all.extend(idle.map(|db| anomaly(PROOF, db, "no client got a number")));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(act: Act, value: &str, begin: Micros) -> Change {
        Change {
            act,
            subject: "a.db".into(),
            value: value.into(),
            node: 0,
            begin,
            end: begin + 10,
            error: None,
        }
    }

    fn failed(act: Act, value: &str, begin: Micros) -> Change {
        Change {
            error: Some("no response".into()),
            ..done(act, value, begin)
        }
    }

    /// Returns the guarantees of the anomalies. An empty value stands for a missing database.
    fn found(durability: Durability, changes: &[Change], finals: &[&str]) -> Vec<&'static str> {
        let mut run = Evidence {
            durability,
            ..Evidence::default()
        };
        let of_node = |value: &&str| (!value.is_empty()).then(|| ("a.db".into(), (*value).into()));
        run.watched.receipts.changes = changes.to_vec();
        run.watched.receipts.finals =
            Vec::from_iter(finals.iter().map(of_node).map(BTreeMap::from_iter));
        Vec::from_iter(crate::checker::check(&run).iter().map(|it| it.guarantee))
    }

    #[test]
    fn an_acknowledged_tenant_must_be_whole_on_every_node() {
        let tenant = [done(Act::SignUp, "1", 0)];
        assert_eq!(found(Durability::Gated, &tenant, &["1", "1"]), [""; 0]);
        for finals in [["", ""], ["1", ""], ["1", "malformed"]] {
            assert_eq!(found(Durability::Gated, &tenant, &finals), [GUARANTEE]);
            assert_eq!(found(Durability::Quorum, &tenant, &finals), [""; 0]);
        }
    }

    #[test]
    fn a_command_that_a_failover_has_undone_is_found() {
        for act in [Act::Import, Act::Branch, Act::Restore, Act::Switch] {
            let changes = [done(Act::Import, "1", 0), done(act, "2", 20)];
            for durability in [Durability::Gated, Durability::Quorum] {
                assert_eq!(found(durability, &changes, &["2"]), [""; 0]);
                assert_eq!(found(durability, &changes, &["1"]), [GUARANTEE]);
            }
            assert_eq!(found(Durability::Async, &changes, &["1"]), [""; 0]);
        }
    }

    #[test]
    fn a_failed_or_overlapping_command_may_be_the_last_but_on_all_nodes_alike() {
        for other in [failed(Act::Switch, "2", 0), done(Act::Switch, "2", 15)] {
            let changes = [other, done(Act::Switch, "1", 20)];
            let found = |finals| found(Durability::Gated, &changes, finals).len();
            assert_eq!([found(&["1", "1"]), found(&["2", "2"])], [0, 0]);
            assert_eq!([found(&["1", "2"]), found(&["", ""])], [1, 1]);
        }
    }

    #[test]
    fn a_run_in_which_a_kind_of_client_never_succeeded_is_no_proof() {
        let changes = [failed(Act::SignUp, "1", 0)];
        assert_eq!(found(Durability::Gated, &changes, &[""]), [PROOF]);
        let mut run = Evidence::default();
        run.watched.receipts.sources.push("counter.db".into());
        assert_eq!(reported(&run)[0].guarantee, PROOF);
    }
}
