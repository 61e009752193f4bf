//! Decides what stands against the stop of a draining node. It does no I/O.

use litefs_api::status::{LeaseType, NodeRole, NodeRow, Status};
use litefs_protocol::voter_selection::margin;

/// A voter that lags further has not caught up.
const MAX_LAG_MS: u64 = 5000;

/// What the draining node still does.
#[derive(Debug, Default)]
pub(super) struct Work {
    /// A client's request has arrived lately.
    pub(super) has_clients: bool,
    /// Requests that wait for the end of their response.
    pub(super) request_count: usize,
    pub(super) borrowed: Vec<String>,
    /// Commits of some database wait for other voters.
    pub(super) confirms_commits: bool,
}

/// A reason not to stop a node, with what to do.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it is the fixed primary (lease.type: static), so writes stop until it is back")]
    FixedPrimary,
    #[error(
        "the cluster has only {0} voter(s), so writes stop until it is back: add a candidate or a \
         witness"
    )]
    FewVoters(usize),
    #[error(
        "the cluster would lose its majority, because it cannot count on {0}: wait until they \
         are back and have caught up, or end their drain"
    )]
    Majority(String),
    #[error(
        "a witness confirms no commit, so commits that wait for other nodes stop until it is back: \
         add a candidate, or use the durability `async`"
    )]
    Witness,
    #[error("the voters are being changed: wait for that")]
    Changing,
    #[error("it is still the primary: its log says why")]
    Primary,
    #[error("the cluster has no primary: see `litefs status`")]
    NoPrimary,
    #[error("clients still send requests: have the balancer check /litefs/health, or wait for it")]
    Clients,
    #[error("{0} request(s) are still running: wait for them")]
    Requests(usize),
    #[error("programs on it still write {0}, which it has borrowed: end those programs")]
    Loans(String),
    #[error("the backup may lack commits: {0}")]
    Backup(String),
}

impl Obstacle {
    /// Returns whether no waiting removes it.
    pub(super) fn is_lasting(&self) -> bool {
        matches!(
            self,
            Obstacle::FixedPrimary | Obstacle::FewVoters(_) | Obstacle::Witness
        )
    }
}

/// Returns the obstacles, except that of the backup, to stopping the node that was asked.
pub(super) fn find(status: &Status, work: Work) -> Vec<Obstacle> {
    let mut found = of_cluster(status, work.confirms_commits);
    found.extend(work.has_clients.then_some(Obstacle::Clients));
    found.extend((work.request_count > 0).then_some(Obstacle::Requests(work.request_count)));
    found.extend((!work.borrowed.is_empty()).then(|| Obstacle::Loans(work.borrowed.join(", "))));
    found
}

fn of_cluster(status: &Status, confirms_commits: bool) -> Vec<Obstacle> {
    let is_primary = status.primary.as_ref() == Some(&status.asked);
    if status.lease == LeaseType::Static {
        return Vec::from_iter(is_primary.then_some(Obstacle::FixedPrimary));
    }
    let voters = status.nodes.iter().filter(|row| row.votes);
    let (own, others): (Vec<_>, Vec<_>) = voters.partition(|row| row.node.id == status.asked);
    if own.is_empty() && !is_primary {
        return Vec::new();
    }
    if others.is_empty() {
        return vec![Obstacle::FewVoters(1)];
    }
    let mut found = Vec::new();
    let voter_count = own.len() + others.len();
    let unfit = Vec::from_iter(others.iter().filter_map(|row| why_unfit(row)));
    let useful = Vec::from_iter(
        others
            .iter()
            .filter(|row| !(confirms_commits && row.is_witness)),
    );
    let fit_count = useful.iter().filter(|row| why_unfit(row).is_none()).count();
    if margin(voter_count, others.len()) < 0 {
        found.push(Obstacle::FewVoters(voter_count));
    } else if margin(voter_count, useful.len()) < 0 {
        found.push(Obstacle::Witness);
    } else if margin(voter_count, fit_count) < 0 {
        found.push(Obstacle::Majority(unfit.join(", ")));
    }
    found.extend(status.is_changing.then_some(Obstacle::Changing));
    found.extend(is_primary.then_some(Obstacle::Primary));
    found.extend(status.primary.is_none().then_some(Obstacle::NoPrimary));
    found
}

/// Names a voter that the cluster cannot count on, with the reason.
fn why_unfit(row: &NodeRow) -> Option<String> {
    let why = match () {
        () if row.role == NodeRole::Unreachable => "does not respond",
        // Its own drain may have been called safe.
        () if row.is_draining => "drains or stops too",
        () if row.illness.as_ref().is_some_and(|it| it.cause.is_of_disk()) => "has an ill disk",
        () if row.lag_ms.is_none_or(|ms| ms > MAX_LAG_MS) && !row.is_witness => "has not caught up",
        () => return None,
    };
    Some(format!("{} ({why})", row.node.hostname))
}

#[cfg(test)]
mod tests {
    use super::Obstacle::*;
    use super::*;
    use litefs_base::illness::{Cause, Illness};
    use litefs_doctor::verdict::sample::{healthy, silence};

    /// Returns the obstacles of n2 or n1, the primary, in a changed cluster of three.
    fn after(index: usize, change: impl FnOnce(&mut Status)) -> Vec<Obstacle> {
        let mut status = healthy();
        status.nodes.iter_mut().for_each(|row| row.lag_ms = Some(0));
        status.asked = status.nodes[index].node.id.clone();
        status.nodes[index].is_draining = true;
        change(&mut status);
        find(&status, Work::default())
    }

    #[test]
    fn a_voter_may_stop_only_if_a_majority_of_fit_voters_remains() {
        let lost = |why: &str| [Majority(format!("n3 ({why})"))];
        let ill = |cause| {
            let why = String::new();
            move |status: &mut Status| status.nodes[2].illness = Some(Illness { cause, why })
        };
        assert_eq!(after(1, |_| {}), []);
        assert_eq!(after(1, ill(Cause::Program)), []);
        assert_eq!(after(1, ill(Cause::DiskFull)), lost("has an ill disk"));
        assert_eq!(after(1, |s| silence(s, 2, None)), lost("does not respond"));
        assert_eq!(
            after(1, |s| s.nodes[2].is_draining = true),
            lost("drains or stops too")
        );
        assert_eq!(
            after(1, |s| s.nodes[2].lag_ms = None),
            lost("has not caught up")
        );
        assert_eq!(
            after(1, |s| s.nodes[2].lag_ms = Some(60_000)),
            lost("has not caught up")
        );
        assert_eq!(after(1, |s| s.nodes.truncate(2)), [FewVoters(2)]);
        assert_eq!(after(1, |s| s.is_changing = true), [Changing]);
        assert_eq!(after(1, |s| s.primary = None), [NoPrimary]);
    }

    #[test]
    fn a_witness_stands_in_for_a_voter_only_while_no_commit_waits() {
        let mut status = healthy();
        status.nodes.iter_mut().for_each(|row| row.lag_ms = Some(0));
        status.asked = status.nodes[1].node.id.clone();
        status.nodes[2].is_witness = true;
        assert_eq!(of_cluster(&status, false), []);
        assert_eq!(of_cluster(&status, true), [Witness]);
    }

    #[test]
    fn a_primary_may_not_stop_and_a_node_without_a_vote_always_may() {
        assert_eq!(after(0, |_| {}), [Primary]);
        assert_eq!(after(0, |s| s.nodes.truncate(1)), [FewVoters(1)]);
        assert_eq!(after(0, |s| s.lease = LeaseType::Static), [FixedPrimary]);
        assert_eq!(after(1, |s| s.lease = LeaseType::Static), []);
        let without_vote = |status: &mut Status| {
            status.nodes[1].votes = false;
            silence(status, 0, None);
        };
        assert_eq!(after(1, without_vote), []);
    }
}
