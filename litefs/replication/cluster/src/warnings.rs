//! Logs the problems that keep a cluster from taking writes or from surviving a failure, and their
//! end. They come from the list that `litefs status` shows, for what this node knows by itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_consensus::{NodeId, View};

use super::election::{Election, peer};
use super::voters::{Voters, names};
use litefs_api::status::{LeaseLength, NodeFacts, NodeRole, NodeRow, Status};
use litefs_api::verdict::Problem;
use litefs_base::clock::millis;
use litefs_base::complaint::Complaint;
use litefs_doctor::verdict::verdict;

/// A new cluster of three has two voters for a moment. Each round trip adds to that.
const PASSING: Duration = Duration::from_secs(5);
/// A candidate copies the databases before it gets its vote.
const JOINING: Duration = Duration::from_secs(30);
/// Voters that are restarted together miss each other for a moment.
const RESTARTING: Duration = Duration::from_secs(2);

/// The voters that this node does not reach, each with its error.
type Missing = BTreeMap<NodeId, String>;

/// Logs one kind of problem after a delay. `Complaint` limits the repeats.
#[derive(Default)]
struct Warning {
    since: Option<Instant>,
    complaint: Complaint,
}

impl Warning {
    /// Returns whether a problem that was logged has ended. One of other nodes is logged at once.
    fn look(&mut self, problems: &[Problem], kind: &str, delay: Duration) -> bool {
        let Some(problem) = problems.iter().find(|problem| problem.kind == kind) else {
            self.since = None;
            return self.complaint.end();
        };
        let now = Instant::now();
        let has_lasted = now - *self.since.get_or_insert(now) >= delay;
        if has_lasted && self.complaint.admit(&problem.nodes.concat(), now) {
            tracing::warn!("{}", problem.text);
        }
        false
    }
}

/// Runs until the process ends.
pub(super) async fn run(election: Arc<Election>, voters: Arc<Voters>) {
    let [mut two, mut waiting, mut short, mut silent, mut minority] =
        [(); 5].map(|()| Warning::default());
    let mut is_observed = false;
    loop {
        litefs_base::clock::next_second().await;
        let view = election.view_with_addresses();
        let missing = missing_majority(&election, &view).await;
        let found = verdict(&status(&election, &voters, &view, missing.as_ref())).problems;
        two.look(&found, "two-voters", PASSING + election.peers.slack() * 4);
        waiting.look(&found, "without-vote", JOINING);
        short.look(&found, "short-lease", RESTARTING);
        let is_primary = election.ports.node.is_primary();
        if silent.look(&found, "silent-voters", Duration::ZERO) && is_primary {
            tracing::info!(voters = names(view.voters.values()), "all voters answer");
        }
        if minority.look(&found, "no-majority", RESTARTING) {
            tracing::info!("this node reaches a primary or a majority again");
        }
        let lasts = (minority.since).is_some_and(|since| since.elapsed() >= RESTARTING);
        if lasts && !is_observed {
            let quiet_ms = election.ports.quiet_ms();
            let missing = missing.map(|ids| names(ids.keys().filter_map(|id| view.member(*id))));
            (election.ports.node.hooks.observations)
                .note(litefs_incident::What::Cut { quiet_ms, missing });
        }
        is_observed = lasts;
    }
}

/// Describes the voters and the candidates without asking them. Only a primary hears any.
fn status(election: &Election, voters: &Voters, view: &View, missing: Option<&Missing>) -> Status {
    let is_primary = election.ports.node.is_primary();
    let is_silent = |id| {
        missing.map_or(is_primary && voters.is_absent(id), |it| {
            it.contains_key(&id)
        })
    };
    let lease = LeaseLength {
        ms: millis(election.cluster.timing().lease),
        needed_ms: election.cluster.needed_ttl().map(millis),
    };
    let voting = view.voters.iter().map(|(id, member)| NodeRow {
        node: peer(*id, member),
        role: match is_silent(*id) {
            true => NodeRole::Unreachable,
            false => NodeRole::Voter,
        },
        votes: true,
        error: missing.and_then(|it| it.get(id).cloned()),
        facts: NodeFacts {
            lease_length: Some(lease),
            ..NodeFacts::default()
        },
        ..NodeRow::default()
    });
    let asking = voters
        .joining
        .waiting(view)
        .into_iter()
        .map(|node| NodeRow {
            node,
            role: NodeRole::Follower,
            facts: NodeFacts {
                candidate: true,
                ..NodeFacts::default()
            },
            ..NodeRow::default()
        });
    Status {
        // The rules ask only whether there is a primary, so it needs no id.
        primary: missing.is_none().then(String::new),
        is_changing: view.voter_sets.len() > 1,
        failure_tolerance: missing.map_or_else(|| voters.margin(view), |_| Some(-1)),
        nodes: voting.chain(asking).collect(),
        ..Status::default()
    }
}

/// Returns the voters that do not respond, if this member has no primary and too few remain
/// to elect one. `node::first_sync` reports that for a node that is not ready yet.
async fn missing_majority(election: &Election, view: &View) -> Option<Missing> {
    let ports = &election.ports;
    let has_primary = || ports.node.is_primary() || ports.is_connected.load(Ordering::Acquire);
    if has_primary() || !*ports.ready.borrow() || election.is_outsider() {
        return None;
    }
    let me = election.node_id();
    view.member(me)?;
    let missing = election.unreached_voters(view).await;
    let up = view.voters.keys().filter(|id| !missing.contains_key(*id));
    (!view.is_quorum(&up.copied().collect()) && !has_primary()).then_some(missing)
}
