//! The faults that account for a failed request or an incident.
//!
//! An excuse names one fault and its node. That fault began before the anomaly, and it accounts
//! for a limited number of them. A checker reports each anomaly for which it gets no excuse.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::Micros;

/// The kinds of incidents that a killed machine can cause. It may be killed in a deploy.
pub(super) const OF_KILL: &[&str] = &[
    "failover",
    "lost-majority",
    "silent-node",
    "held-writes",
    "deploy",
    "divergence",
];
/// The same for the orderly stop of one of two machines.
pub(super) const OF_STOP: &[&str] = &["failover", "lost-majority", "silent-node", "held-writes"];

/// A kind of fault, and the kind of anomaly that it causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A killed machine fails a request.
    RequestAfterKill,
    /// A killed machine opens an incident.
    IncidentAfterKill,
    /// A deploy stops one of two machines, and the other one opens an incident.
    IncidentAfterStop,
    /// Another visitor's commit fails a transaction that has read on a replica.
    WriteAfterCommit,
    /// A deploy refuses a loan to a replica of the old release.
    WriteInDeploy,
    /// A deploy restarts a server, which ends its sockets and its sessions in memory.
    SessionInDeploy,
    /// A migration that could not be undone stops the site until the operator acts.
    RequestAfterKeptMigration,
}

impl Kind {
    /// Returns how many anomalies one fault accounts for.
    fn limit(self) -> usize {
        match self {
            // Visitors come in waves of up to six. A kill meets one, and its failover the next.
            Kind::RequestAfterKill => 12,
            Kind::IncidentAfterKill => OF_KILL.len(),
            Kind::IncidentAfterStop => OF_STOP.len(),
            // The two visitors of a node share its stale snapshot.
            Kind::WriteAfterCommit => 2,
            // Two for each of six visitors.
            Kind::WriteInDeploy | Kind::SessionInDeploy => 12,
            // Most requests wait for the repair, which takes up to 25 s.
            Kind::RequestAfterKeptMigration => 100,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Kind::RequestAfterKill => "failed requests after a kill",
            Kind::IncidentAfterKill => "incidents after a kill",
            Kind::IncidentAfterStop => "incidents after the stop of one of two machines",
            Kind::WriteAfterCommit => "seldom writes after another commit",
            Kind::WriteInDeploy => "seldom writes in a deploy",
            Kind::SessionInDeploy => "sessions and sockets in a deploy",
            Kind::RequestAfterKeptMigration => "failed visits after a migration without an undo",
        }
    }
}

/// One fault, as the cause of one kind of anomaly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Excuse {
    /// The fault and the anomaly.
    pub kind: Kind,
    /// When the fault began.
    pub began: Micros,
    /// The node of the fault.
    pub node: usize,
}

/// The excuses of a run, each with the number of its anomalies.
#[derive(Debug, Default)]
pub struct Excuses(BTreeMap<Excuse, usize>);

impl Excuses {
    /// Charges an anomaly to the oldest of `faults` that began by the moment `at`, and is below its
    /// limit. Returns whether there is one.
    pub(super) fn charge(&mut self, faults: impl Iterator<Item = Excuse>, at: Micros) -> bool {
        let has_room = |fault: &Excuse| self.0.get(fault).is_none_or(|n| *n < fault.kind.limit());
        let Some(excuse) = (faults.filter(|fault| fault.began <= at && has_room(fault))).min()
        else {
            return false;
        };
        *self.0.entry(excuse).or_default() += 1;
        true
    }

    /// Returns each excuse, and how many anomalies it accounts for.
    pub fn iter(&self) -> impl Iterator<Item = (Excuse, usize)> {
        self.0.iter().map(|(excuse, count)| (*excuse, *count))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (at most {} each)", self.text(), self.limit())
    }
}

impl fmt::Display for Excuses {
    /// Counts the anomalies of each kind.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sums = BTreeMap::<Kind, usize>::new();
        for (excuse, count) in self.iter() {
            *sums.entry(excuse.kind).or_default() += count;
        }
        let texts = Vec::from_iter(sums.iter().map(|(kind, sum)| format!("{sum} {kind}")));
        match texts.is_empty() {
            true => f.write_str("nothing"),
            false => f.write_str(&texts.join("; ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_excuses_only_later_anomalies_and_only_up_to_its_limit() {
        let commit = |began| Excuse {
            kind: Kind::WriteAfterCommit,
            began,
            node: 1,
        };
        let mut excuses = Excuses::default();
        assert_eq!(excuses.to_string(), "nothing");
        let charge = |at| excuses.charge([commit(20), commit(10)].into_iter(), at);
        assert_eq!(
            [9, 10, 25, 19, 20, 30, 30].map(charge),
            [false, true, true, false, true, true, false]
        );
        assert_eq!(
            excuses.to_string(),
            "4 seldom writes after another commit (at most 2 each)"
        );
    }
}
