//! Finds the traps of a cluster as a whole, and adds those that each node has found by itself.

use std::collections::BTreeMap;

use super::settings::THIRD_VOTER;
use super::{Finding, checks, some_of};
use litefs_api::status::{NodeRole, NodeRow, NodeStatus, Status};

/// From this round trip on, nodes are in different regions.
const FAR_MS: u64 = 20;
/// A replica that lacks commits, and has not been caught up for so long, is behind.
pub(super) const BEHIND_MS: u64 = 5000;
/// A replica hears its primary once a second, so a lag below that may be none.
const EXPOSED_MS: u64 = 2000;

/// Returns all findings. `heard` has the nodes that have responded, the asked one first.
pub fn check(status: &Status, heard: &[&NodeStatus]) -> Vec<Finding> {
    let primary = heard
        .iter()
        .find(|node| Some(&node.node.id) == status.primary.as_ref());
    let mut found: Vec<Finding> = voters(status).into_iter().flatten().collect();
    let of_nodes = status.nodes.iter().flat_map(|row| {
        let found = node(status, row).into_iter();
        found.map(|finding| finding.on(name(row)))
    });
    found.extend(of_nodes);
    found.extend(
        primary
            .into_iter()
            .flat_map(|node| distance(status, node))
            .flatten(),
    );
    found.extend(
        [mixed_versions(status), not_waiting(status)]
            .into_iter()
            .flatten(),
    );
    let checkups = heard
        .iter()
        .filter_map(|node| Some((node, node.checkup.as_ref()?)));
    // A node that is silent or of an older release may be the one that makes the backup.
    let without_backup = checkups
        .clone()
        .filter(|(_, checkup)| checkup.has_backup == Some(false));
    let is_voter_silent = (status.nodes.iter()).any(|r| r.votes && r.role == NodeRole::Unreachable);
    let has_none = status.backup.is_none() && without_backup.count() == heard.len();
    if !status.databases.is_empty() && has_none && !is_voter_silent {
        found.push(checks::NO_BACKUP.found(
            "the primary has no backup.url, and no node has seen Litestream or a recent export",
            "Add `backup: {url: \"s3://BUCKET/PATH\"}` to litefs.yml on all nodes, and the \
             credentials to their environment (docs/operate/backups.md).",
        ));
    }
    if let Some(problem) = status
        .backup
        .as_ref()
        .and_then(|it| it.health.problem.as_ref())
    {
        let fix = "Remove the cause, and check with `litefs backup verify`.";
        found.push(checks::BACKUP_FAILS.found(problem, fix));
    }
    let is_default = primary.is_some_and(|primary| has_default_durability(primary));
    let has_witness = status.nodes.iter().any(|row| row.is_witness && row.votes);
    for (node, checkup) in checkups {
        let unused = checkup.durability.as_deref().filter(|_| is_default);
        found.extend(unused_durability(unused).map(|it| it.on(&node.node.hostname)));
        // A node guesses the voters and the durability from its file. The cluster knows them.
        let own = checkup
            .findings
            .iter()
            .filter(|one| !checks::TWO_VOTERS.is_of(one))
            .filter(|one| !needs_cluster(one) || is_default && !has_witness);
        found.extend(own.map(|finding| finding.clone().on(&node.node.hostname)));
    }
    let asked = heard.first().and_then(|node| node.checkup.as_ref());
    super::arrange(found, asked.map_or(&[], |checkup| &checkup.ignored))
}

/// Returns whether only the cluster can tell if this finding of a node's file is true.
pub fn needs_cluster(finding: &Finding) -> bool {
    checks::DEFAULT_ASYNC.is_of(finding)
}

/// Returns whether the cluster has `async`, and no command has ever chosen a durability.
pub fn has_default_durability(primary: &NodeStatus) -> bool {
    primary.durability.as_deref() == Some("async")
        && !primary.is_async_chosen
        && primary.database_durability.is_empty()
}

fn unused_durability(of_file: Option<&str>) -> Option<Finding> {
    let level = of_file.filter(|level| *level != "async")?;
    Some(checks::UNUSED_DURABILITY.found(
        format!("litefs.yml says `durability: {level}`, and the cluster has `async`"),
        format!("Run `litefs cluster durability {level}`."),
    ))
}

/// Makes a sentence of advice that begins in lowercase.
fn sentence(advice: &str) -> String {
    let (first, rest) = advice.split_at_checked(1).unwrap_or(("", advice));
    format!("{}{rest}.", first.to_ascii_uppercase())
}

pub(super) fn name(row: &NodeRow) -> &str {
    match row.node.hostname.is_empty() {
        true => &row.node.url,
        false => &row.node.hostname,
    }
}

fn voters(status: &Status) -> [Option<Finding>; 4] {
    let voter_count = status.nodes.iter().filter(|row| row.votes).count();
    let no_primary = status.primary.is_none().then(|| {
        checks::NO_PRIMARY.found(
            "this node reaches no primary",
            "Start the other nodes, or mend the network. If most voters are gone for good, run \
             `litefs cluster recover`.",
        )
    });
    let two = (voter_count == 2).then(|| checks::TWO_VOTERS.found("two nodes vote", THIRD_VOTER));
    let absent = (voter_count == 1 && !status.silent_peers.is_empty()).then(|| {
        checks::SILENT_NODE.found(
            format!(
                "one node votes, and {} does not respond",
                some_of(&status.silent_peers)
            ),
            "Start the other nodes, or correct lease.peers.",
        )
    });
    let rival = status.rivals.first().map(|rival| {
        checks::OTHER_CLUSTER.found(
            rival,
            "Correct lease.peers, or stop one of the two clusters.",
        )
    });
    [no_primary, two, absent, rival]
}

fn node(status: &Status, row: &NodeRow) -> Vec<Finding> {
    let mut found = Vec::new();
    // Followers may sleep.
    if row.role == NodeRole::Unreachable && row.votes {
        let fix = match status.primary {
            Some(_) => "Start it again. Or start a new node, which takes the vote of a silent one.",
            None => "Start it again, unless the cluster was recovered elsewhere.",
        };
        found.push(checks::SILENT_NODE.found("a voter does not respond", fix));
    }
    if let Some(illness) = &row.illness {
        let fix = match illness.cause.is_of_disk() {
            true => "Remove that cause. The node then recovers by itself.",
            false => "Its output shows the cause. The dashboard has the last lines.",
        };
        found.push(checks::ILL_NODE.found(illness.to_string(), fix));
    }
    if let Some(held) = &row.held_output {
        found.push(checks::HELD_OUTPUT.found(held.to_string(), sentence(held.cause.remedy())));
    }
    if let Some((ms, needed)) = row.lease_length.and_then(|l| Some((l.ms, l.needed_ms?))) {
        let problem = format!("lease.ttl is {ms}ms, and the voters need {needed}ms");
        let fix = "Remove lease.ttl. The lease then follows the round trips and stalls.";
        found.push(checks::SHORT_LEASE.found(problem, fix));
    }
    if !row.damaged.is_empty() {
        let problem = format!("the disk has damaged {}", some_of(row.damaged.keys()));
        let fix = "Start the other nodes, and run `litefs verify` on this one.";
        found.push(checks::DAMAGED_PAGES.found(problem, fix));
    }
    found.extend(not_replicated(row));
    let lag_ms = lag_ms(status, row);
    if let Some(ms) = lag_ms.filter(|ms| *ms >= BEHIND_MS && row.role != NodeRole::Unreachable) {
        let fix = "End long read transactions on it, and check its disk and its link. Its log \
                   says what it waits for.";
        found.push(checks::LAGGING.found(format!("it is {} s behind", ms / 1000), fix));
    }
    found
}

/// Returns how old the oldest commit is that a node lacks, at most.
pub fn lag_ms(status: &Status, row: &NodeRow) -> Option<u64> {
    let copies = status.databases.iter().flat_map(|db| &db.copies);
    let behind = copies.filter(|copy| copy.node == row.node.id && copy.behind > Some(0));
    behind.filter_map(|copy| copy.lag_ms).max()
}

fn not_replicated(row: &NodeRow) -> Vec<Finding> {
    let mut by_advice: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    let import = "the file was copied into the mount; use `litefs import --name NAME FILE`";
    let copied = row
        .local
        .iter()
        .chain(&row.replaced)
        .map(|path| (path, import));
    let others = row
        .unreplicated
        .iter()
        .map(|(path, advice)| (path, advice.as_str()));
    for (path, advice) in copied.chain(others) {
        by_advice.entry(advice).or_default().push(path);
    }
    let finding = |(advice, paths): (&str, Vec<&String>)| {
        let fix = sentence(advice);
        checks::NOT_REPLICATED.found(format!("not replicated: {}", some_of(paths)), fix)
    };
    by_advice.into_iter().map(finding).collect()
}

/// Finds what the distance between the voters costs, with either durability.
fn distance(status: &Status, primary: &NodeStatus) -> [Option<Finding>; 2] {
    let holders = status
        .nodes
        .iter()
        .filter(|row| row.votes && !row.is_witness);
    let trip = |row: &NodeRow| {
        let mut replicas = primary.replicas.iter().filter(|seen| seen.is_connected);
        replicas.find(|seen| seen.id == row.node.id)?.round_trip_ms
    };
    let mut trips: Vec<u64> = holders.clone().filter_map(trip).collect();
    trips.sort_unstable();
    let near =
        "Keep three candidates near each other, and give far nodes `lease.candidate: false`.";
    // The primary is one of its majority.
    let to_majority = (holders.count() / 2)
        .checked_sub(1)
        .and_then(|i| trips.get(i));
    let quorum = to_majority
        .filter(|ms| **ms >= FAR_MS && status.uses("quorum"))
        .map(|ms| {
            let rate = 1000 / ms;
            let problem = format!(
                "a majority is {ms} ms away, so a database does {rate} commits a second at most"
            );
            checks::FAR_QUORUM.found(
                problem,
                format!(
                    "If your clients come through the proxy, run `litefs cluster durability \
                     gated`: commits then share a round trip. {near} Or ignore this check."
                ),
            )
        });
    let lease_ms = primary.lease_length.map_or(0, |lease| lease.ms);
    // The voter with the most commits takes over.
    let others = (status.nodes.iter()).filter(|row| row.role == NodeRole::Voter && !row.is_witness);
    let lag_ms = others
        .map(|row| lag_ms(status, row).unwrap_or(0))
        .min()
        .unwrap_or(0);
    let is_exposed =
        |trip: &&u64| (**trip >= FAR_MS || lag_ms >= EXPOSED_MS) && status.uses("async");
    let loss = trips.first().filter(is_exposed).map(|trip| {
        let ms = lag_ms.max(trip / 2);
        let problem = format!(
            "a crash of the primary loses the commits of the last {ms} ms, and a network cut those \
             of {} ms",
            ms.max(lease_ms)
        );
        let fix = "Run `litefs cluster durability gated` if your clients come through the proxy: a \
             response then waits a round trip. Otherwise choose `quorum`: each commit waits.";
        checks::ASYNC_LOSS.found(problem, format!("{fix} {near} Or ignore this check."))
    });
    [quorum, loss]
}

fn mixed_versions(status: &Status) -> Option<Finding> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for row in status
        .nodes
        .iter()
        .filter(|row| row.role != NodeRole::Stranger)
    {
        if let Some(version) = &row.version {
            nodes.entry(version).or_default().push(name(row));
        }
    }
    let each = nodes
        .iter()
        .map(|(version, names)| format!("{version} on {}", some_of(names)));
    (nodes.len() > 1).then(|| {
        let problem = format!("the nodes run {}", Vec::from_iter(each).join("; "));
        checks::MIXED_VERSIONS.found(problem, "Upgrade the older nodes, one after the other.")
    })
}

fn not_waiting(status: &Status) -> Option<Finding> {
    (!status.unheld.is_empty()).then(|| {
        checks::NOT_WAITING.found(
            format!(
                "programs opened {} before the durability changed",
                some_of(&status.unheld)
            ),
            "Restart all programs on the primary.",
        )
    })
}
