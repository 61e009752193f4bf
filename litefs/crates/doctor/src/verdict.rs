//! Decides from a status whether the cluster is healthy, and says what is wrong with it now.
//!
//! [`verdict`] reads only its argument. The node calls it for `GET /v1/status`, and `litefs status`
//! calls it for a node of an older release. A problem has a time only if a node has measured it.
//! Scripts search the texts, so their beginnings must stay.

use std::time::Duration;

use super::cluster::{BEHIND_MS, lag_ms, name};
use super::some_of;
use litefs_api::status::{
    LeaseType, NodeRole, NodeRow, Protection, Status, TWO_VOTERS, label, silent_voters_warning,
    ttl_too_short, without_vote,
};
use litefs_api::verdict::{Problem, State, Verdict};

const WAITING_WITNESS: &str =
    "the witness has no vote yet: if that lasts, see its log and that of the primary";
const NO_SECOND_COPY: &str = "too few voters with data respond, and a witness confirms no commit. \
    So `quorum` commits fail, and with `gated` all responses fail after the next commit. Start the \
    others, or accept losses with `litefs cluster durability async`";

/// Returns the verdict on a cluster. It ignores `status.verdict`.
pub fn verdict(status: &Status) -> Verdict {
    let mut problems = availability(status);
    problems.extend(status.nodes.iter().filter_map(diverged));
    for row in &status.nodes {
        problems.extend(illness(status, row));
        problems.extend(held_output(status, row));
        problems.extend(damaged(row));
        problems.extend(lagging(status, row));
        problems.extend(not_replicated(row));
    }
    problems.extend(backup(status));
    problems.extend(other_clusters(status));
    problems.extend(seats(status));
    problems.extend(short_lease(status));
    problems.extend(unheld(status));
    problems.extend(notes(status));
    problems.sort_by_key(|problem| {
        (
            problem.state != State::Down,
            problem.state == State::Healthy,
        )
    });
    let state = problems.first().map_or(State::Healthy, |worst| worst.state);
    Verdict { state, problems }
}

/// Says which databases do not have the durability that was set, and what to do.
pub fn unheld_warning(names: &[String]) -> String {
    format!(
        "commits of {} do not wait for other nodes yet: programs on the primary opened them \
         before the durability changed; restart all of these programs, or have them all reopen \
         the databases",
        names.join(", ")
    )
}

/// Returns a problem of these nodes that makes the cluster degraded.
fn problem(kind: &str, rows: &[&NodeRow], text: impl Into<String>) -> Problem {
    let ids = rows.iter().map(|row| row.node.id.clone());
    Problem {
        kind: kind.to_owned(),
        state: State::Degraded,
        text: text.into(),
        since_ms: None,
        nodes: ids.filter(|id| !id.is_empty()).collect(),
        databases: Vec::new(),
    }
}

fn rows(status: &Status, is_wanted: impl Fn(&NodeRow) -> bool) -> Vec<&NodeRow> {
    status.nodes.iter().filter(|row| is_wanted(row)).collect()
}

fn names(rows: &[&NodeRow]) -> String {
    Vec::from_iter(rows.iter().map(|row| name(row))).join(", ")
}

/// Turns an age into a time. Nodes report ages, so their clocks need not be in sync.
fn before(status: &Status, age_ms: Option<u64>) -> Option<i64> {
    status.time_ms?.checked_sub_unsigned(age_ms?)
}

/// Returns when the first of these nodes fell silent, if that is known of each.
fn silent_since(status: &Status, silent: &[&NodeRow]) -> Option<i64> {
    let times = silent.iter().map(|row| before(status, row.heard_ms_ago));
    // `None` is the least.
    times.min().flatten()
}

/// Finds a missing primary, and voters that do not respond.
fn availability(status: &Status) -> Vec<Problem> {
    let voter_count = rows(status, |row| row.votes).len();
    let silent = rows(status, |row| row.votes && row.role == NodeRole::Unreachable);
    let there_count = voter_count - silent.len();
    let down = |problem: Problem| Problem {
        state: State::Down,
        since_ms: before(status, status.primary_heard_ms_ago),
        ..problem
    };
    if status.primary.is_none() && voter_count > 0 && there_count <= voter_count / 2 {
        let text = format!(
            "this node reaches {there_count} of the {voter_count} members that vote, and a primary \
             needs a majority: start the others, or mend the network. If they are gone for good, \
             run `litefs cluster recover`, which loses the commits that only they have. If the \
             cluster was recovered elsewhere, start no others, and stop this node"
        );
        return vec![down(problem("no-majority", &silent, text))];
    }
    let mut found = Vec::new();
    if status.primary.is_none() {
        let remedy = match status.lease {
            LeaseType::Static => "start the primary, or mend the network",
            LeaseType::Raft => {
                "an election takes seconds; if this lasts, see the logs of the nodes"
            }
        };
        let text = format!("this node reaches no primary, so it cannot write: {remedy}");
        found.push(down(problem("no-primary", &[], text)));
    }
    if !silent.is_empty() {
        let mut margin = status.failure_tolerance.unwrap_or_default();
        let witnesses = rows(status, |row| row.votes && row.is_witness);
        let has_copies = there_count.saturating_sub(witnesses.len()) > voter_count / 2;
        if !has_copies && waiting_level(status).is_some() {
            margin = -1;
            found.push(Problem {
                state: State::Down,
                since_ms: silent_since(status, &silent),
                ..problem("no-second-copy", &silent, NO_SECOND_COPY)
            });
        }
        let text = silent_voters_warning(&names(&silent), margin);
        found.push(Problem {
            since_ms: silent_since(status, &silent),
            ..problem("silent-voters", &silent, text)
        });
    }
    found
}

/// Returns a durability in use that needs a majority.
fn waiting_level(status: &Status) -> Option<&'static str> {
    (["gated", "quorum"].into_iter()).find(|level| status.uses(level))
}

fn held_output(status: &Status, row: &NodeRow) -> Option<Problem> {
    let held = row.held_output.as_ref()?;
    let (node, remedy) = (label(&row.node), held.cause.remedy());
    let text = format!("{node} cannot respond: {held}: {remedy}");
    Some(Problem {
        state: match row.role {
            NodeRole::Primary => State::Down,
            _ => State::Degraded,
        },
        since_ms: before(status, Some(held.for_ms)),
        databases: held.databases.clone(),
        ..problem("held-output", &[row], text)
    })
}

fn diverged(row: &NodeRow) -> Option<Problem> {
    let kept = row.diverged.as_ref().filter(|kept| !kept.is_empty())?;
    let counted = kept.iter().map(|db| match db.tx_count {
        Some(count) if db.is_exact => format!("{count} of {}", db.database),
        Some(count) => format!("up to {count} of {}", db.database),
        None => format!("an unknown number of {}", db.database),
    });
    let command = match row.node.url.as_str() {
        "" => "`litefs lost list` on that node".to_owned(),
        url => format!("`litefs lost list --url {url}`"),
    };
    let text = format!(
        "{} keeps diverged transactions, which the cluster has lost: {}. Run {command}, export \
         what you need, and then discard the entries",
        name(row),
        some_of(counted),
    );
    let times = kept.iter().map(|db| db.since_ms);
    Some(Problem {
        since_ms: times.min().flatten(),
        databases: kept.iter().map(|db| db.database.clone()).collect(),
        ..problem("diverged", &[row], text)
    })
}

fn illness(status: &Status, row: &NodeRow) -> Option<Problem> {
    let illness = row.illness.as_ref()?;
    let text = format!("{} is ill: {illness}", label(&row.node));
    Some(Problem {
        state: match row.role == NodeRole::Primary && illness.cause.is_of_disk() {
            true => State::Down,
            false => State::Degraded,
        },
        since_ms: before(status, row.ill_for_ms),
        ..problem("ill-node", &[row], text)
    })
}

fn damaged(row: &NodeRow) -> impl Iterator<Item = Problem> {
    row.damaged.iter().map(move |(db, count)| {
        let text = format!(
            "{db} has {count} damaged page(s) on {}, and no good copy has come yet: start the \
             other nodes, or see docs/operate/damaged-disks.md",
            label(&row.node)
        );
        Problem {
            databases: vec![db.clone()],
            ..problem("damaged-pages", &[row], text)
        }
    })
}

/// A lag is an upper bound, so it does not tell since when the node is behind.
fn lagging(status: &Status, row: &NodeRow) -> Option<Problem> {
    // An ill disk is the cause, and has its own problem.
    let has_ill_disk = row.illness.as_ref().is_some_and(|it| it.cause.is_of_disk());
    let is_behind =
        |ms: &u64| *ms >= BEHIND_MS && row.role != NodeRole::Unreachable && !has_ill_disk;
    let text = format!(
        "{} is up to {} s behind: end long read transactions on it, and check its disk and its \
         link",
        name(row),
        lag_ms(status, row).filter(is_behind)? / 1000
    );
    Some(problem("lagging", &[row], text))
}

fn not_replicated(row: &NodeRow) -> Option<Problem> {
    let paths = row.local.iter().chain(&row.replaced);
    let paths = Vec::from_iter(paths.chain(row.unreplicated.keys()));
    (!paths.is_empty()).then(|| {
        let text = format!(
            "no other node gets these files of {}: {}. See docs/operate/databases.md",
            name(row),
            some_of(paths)
        );
        problem("not-replicated", &[row], text)
    })
}

fn backup(status: &Status) -> Option<Problem> {
    let backup = status.backup.as_ref()?;
    let why = backup.health.problem.as_ref()?;
    let text = format!("the backup has a problem: {why}");
    Some(Problem {
        since_ms: before(status, backup.problem_for_ms),
        ..problem("backup", &[], text)
    })
}

fn other_clusters(status: &Status) -> Vec<Problem> {
    let strangers = rows(status, |row| row.role == NodeRole::Stranger);
    // A stranger's row has the same advice.
    let is_new = |rival: &&String| !strangers.iter().any(|row| rival.contains(&row.node.url));
    let rivals = status.rivals.iter().filter(is_new);
    let mut found = Vec::from_iter(rivals.map(|rival| problem("other-cluster", &[], rival)));
    if !strangers.is_empty() {
        let text = format!(
            "nodes of another cluster are among the peers: {}. Correct lease.peers, or see \
             docs/operate/troubleshooting.md",
            names(&strangers)
        );
        found.push(problem("other-cluster", &strangers, text));
    }
    found
}

/// Finds what keeps the cluster from surviving the failure of a node, although its voters respond.
fn seats(status: &Status) -> Vec<Problem> {
    let voter_count = rows(status, |row| row.votes).len();
    let waiting_rows = rows(status, |row| {
        row.candidate && row.role == NodeRole::Follower && !row.stands_by
    });
    let mut waiting = Vec::from_iter(waiting_rows.iter().map(|row| row.node.hostname.clone()));
    let witnesses = rows(status, |row| row.is_witness && !row.votes);
    let mut found = Vec::new();
    if voter_count == 1 {
        // With more voters, such an address is more often one that is out of date.
        let silent = status.silent_peers.iter();
        waiting.extend(silent.map(|url| format!("{url} (no answer)")));
        if let Some(level) = waiting_level(status).filter(|_| !waiting.is_empty()) {
            let text = format!(
                "one node is the whole majority, so a `{level}` commit is only on its disk"
            );
            found.push(problem("quorum-of-one", &[], text));
        }
    }
    found.extend(match voter_count {
        1.. if !waiting.is_empty() => {
            let text = without_vote(&waiting, voter_count);
            Some(problem("without-vote", &waiting_rows, text))
        }
        2 if !witnesses.is_empty() => Some(problem("without-vote", &witnesses, WAITING_WITNESS)),
        2 => Some(problem("two-voters", &[], TWO_VOTERS)),
        _ => None,
    });
    found
}

fn short_lease(status: &Status) -> Option<Problem> {
    let leases = status.nodes.iter().filter_map(|row| row.lease_length);
    let too_short = leases.filter_map(|lease| Some((lease.needed_ms?, lease.ms)));
    let (needed, ttl) = too_short.max()?;
    let text = ttl_too_short(Duration::from_millis(ttl), Duration::from_millis(needed));
    Some(problem("short-lease", &[], text))
}

fn unheld(status: &Status) -> Option<Problem> {
    (!status.unheld.is_empty()).then(|| Problem {
        databases: status.unheld.clone(),
        ..problem("not-waiting", &[], unheld_warning(&status.unheld))
    })
}

/// Finds what the operator should know, and may have intended.
fn notes(status: &Status) -> Vec<Problem> {
    let mut found = Vec::new();
    let silent = rows(status, |row| {
        !row.votes && row.role == NodeRole::Unreachable
    });
    if !silent.is_empty() {
        let text = format!(
            "nodes without a vote do not answer: {}. Start them, unless they sleep or are gone",
            names(&silent)
        );
        found.push(Problem {
            since_ms: silent_since(status, &silent),
            ..problem("silent-followers", &silent, text)
        });
    }
    let draining = rows(status, |row| row.is_draining);
    if !draining.is_empty() {
        let text = format!(
            "nodes drain, and fail their health check: {}. Stop them, or run `litefs drain \
             --undo` there",
            names(&draining)
        );
        found.push(problem("draining", &draining, text));
    }
    // Only a node that has responded has a protection.
    let untold = rows(status, |row| {
        row.protection.is_some() && row.diverged.is_none() && !row.is_witness
    });
    if !untold.is_empty() {
        let text = format!(
            "nodes that are starting or of an older release do not report diverged transactions: \
             {}. Run `litefs lost list` there",
            names(&untold)
        );
        found.push(problem("diverged-unknown", &untold, text));
    }
    for kind in [Protection::Open, Protection::Mixed] {
        let open = rows(status, |row| row.protection == Some(kind));
        if let Some(warning) = kind.warning().filter(|_| !open.is_empty()) {
            let text = format!("open port on {}: {warning}", names(&open));
            found.push(problem("open-port", &open, text));
        }
    }
    for note in &mut found {
        note.state = State::Healthy;
    }
    found
}

#[cfg(any(test, feature = "sample"))]
pub mod sample;
#[cfg(test)]
mod tests;
