//! Finds the traps of a cluster as a whole. Adds its problems, and the traps that each node has
//! found by itself.

use std::collections::BTreeMap;

use super::problems::{Found, lag_ms, name, problems, rows};
use super::{Finding, checks, some_of};
use litefs_api::status::{NodeRole, NodeRow, NodeStatus, Status};

/// From this round trip on, nodes are in different regions.
const FAR_MS: u64 = 20;
/// A replica hears its primary once a second, so a lag below that may be none.
const EXPOSED_MS: u64 = 2000;

/// Returns all findings. `heard` has the nodes that have responded, the asked one first.
pub fn check(status: &Status, heard: &[&NodeStatus]) -> Vec<Finding> {
    let primary = heard
        .iter()
        .find(|node| Some(&node.node.id) == status.primary.as_ref());
    let problems = problems(status).into_iter();
    let mut found = Vec::from_iter(problems.filter_map(Found::into_finding));
    let far = primary.into_iter().flat_map(|node| distance(status, node));
    found.extend(far.flatten().chain(mixed_versions(status)));
    found.extend(super::program::compare(heard));
    found.extend(vital_region(status));
    let pages = heard.iter().flat_map(|node| node.pages.iter().cloned());
    let has_regions = (heard.windows(2)).any(|pair| pair[0].node.region != pair[1].node.region);
    let pages = litefs_rpc::pages::busiest(pages);
    found.extend(super::far_views::check(&pages, has_regions));
    found.extend(status.nodes.iter().filter_map(crate::files::filling));
    let checkups = heard
        .iter()
        .filter_map(|node| Some((node, node.checkup.as_ref()?)));
    // A silent node may be the one that makes the backup.
    let without_backup = checkups
        .clone()
        .filter(|(_, checkup)| checkup.has_backup == Some(false));
    let is_voter_silent = (status.nodes.iter()).any(|r| r.votes && r.role == NodeRole::Unreachable);
    let has_none = status.backup.is_none() && without_backup.count() == heard.len();
    if !status.databases.is_empty() && has_none && !is_voter_silent {
        found.push(checks::NO_BACKUP.found(
            "the primary has no backup.url, and no node has seen Litestream hold a database of the \
             mount, or a recent export",
            "Run `litefs init --backup s3://BUCKET/PATH` in the project, or add `backup: {url: \
             \"s3://BUCKET/PATH\"}` to litefs.yml on all nodes. Put the credentials into their \
             environment. On Tigris, choose a Single-region or Multi-region bucket: the default of \
             Fly.io can lose recent uploads (docs/operate/backups.md).",
        ));
    }
    for (node, checkup) in checkups {
        let file = primary.zip(checkup.durability.as_deref());
        let unused = file.and_then(|(primary, file)| unused_durability(primary, file));
        found.extend(unused.map(|it| it.on(&node.node.hostname)));
        // A node guesses the voters from its file. The cluster knows them.
        let own = checkup
            .findings
            .iter()
            .filter(|one| !checks::TWO_VOTERS.is_of(one))
            // A node's own finding counts only until its status lists the diverged transactions.
            .filter(|one| !checks::DIVERGED.is_of(one) || node.diverged.is_none());
        found.extend(own.map(|finding| finding.clone().on(&node.node.hostname)));
    }
    let asked = heard.first().and_then(|node| node.checkup.as_ref());
    super::arrange(found, asked.map_or(&[], |checkup| &checkup.ignored))
}

/// Finds a region without which the nodes in other regions take no writes.
fn vital_region(status: &Status) -> Option<Finding> {
    let has_others = |region: &&str| status.nodes.iter().any(|row| row.node.region != *region);
    let regions = Vec::from_iter(status.vital_regions().into_iter().filter(has_others));
    let problem = format!("writes stop if the region {} fails", regions.join(" or "));
    let fix = "Run candidates in three regions. The votes then spread by themselves.";
    (!regions.is_empty()).then(|| checks::VITAL_REGION.found(problem, fix))
}

/// Finds a file whose durability waits for the other voters (`ClusterState::durability_with_file`).
fn unused_durability(primary: &NodeStatus, file: &str) -> Option<Finding> {
    let now = primary.durability.as_deref().filter(|now| *now != file)?;
    let is_pending = match &primary.file_durability {
        Some(noted) => noted != file,
        None => now == "async" && !primary.is_async_chosen,
    };
    is_pending.then(|| {
        checks::UNUSED_DURABILITY.found(
            format!("litefs.yml asks for the durability `{file}`, and the cluster has `{now}`"),
            "Restart the other voters with this version of litefs and the same `durability`. The \
             cluster then switches by itself.",
        )
    })
}

/// Finds what the distance between the voters costs, with either durability.
fn distance(status: &Status, primary: &NodeStatus) -> [Option<Finding>; 2] {
    let holders = rows(status, |row| row.votes && !row.is_witness);
    let trip = |row: &NodeRow| {
        let mut replicas = primary.replicas.iter().filter(|seen| seen.is_connected);
        replicas.find(|seen| seen.id == row.node.id)?.round_trip_ms
    };
    let mut trips: Vec<u64> = holders.iter().copied().filter_map(trip).collect();
    trips.sort_unstable();
    let near = "Run three candidates near each other, with `lease.layout: near`.";
    // The primary is one of its majority.
    let to_majority = (holders.len() / 2)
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
    for row in rows(status, |row| row.role != NodeRole::Stranger) {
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
