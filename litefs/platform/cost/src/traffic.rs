//! The model of the bytes between regions.
//!
//! The constants were fitted to the IP packets of clusters with a secret, over IPv4 without loss.
//! `scripts/bench cost` tests them on other layouts and rates. Run it after a change of a protocol.

use litefs_types::Region;

use crate::MONTH_SECONDS;
use crate::cluster::{Cluster, Durability, Node, Role};

/// Bytes from the primary, and bytes back to it.
type Exchange = [f64; 2];

/// Each second with a member of Raft, beside the heartbeats of the lease.
const MEMBER: Exchange = [360.0, 300.0];
/// Each second with a follower, which also asks for the list of the members.
const FOLLOWER: Exchange = [690.0, 355.0];
const LISTED_MEMBER: Exchange = [47.0, 0.0];
/// One heartbeat of the lease.
const HEARTBEAT: Exchange = [128.0, 76.0];
/// The further bytes of the two heartbeats that end a rest and begin the next. They are no
/// repetitions.
const WAKING: Exchange = [700.0, 130.0];
/// Each second from each voter to each other one.
const PROBES: f64 = 305.0;
/// One commit, beside its new bytes.
const COMMIT: Exchange = [250.0, 124.0];
/// Each new byte of a commit, with its share of the packets' headers.
const NEW_BYTE: Exchange = [1.07, 0.017];
/// Each second that has a commit.
const BUSY_SECOND: Exchange = [100.0, 70.0];
/// The confirmation of a commit with `gated` or `quorum`.
const CONFIRMATION: Exchange = [150.0, 125.0];
/// The same with `gated` from this rate on. The response then leaves with the next commit's.
const QUICK_CONFIRMATION: Exchange = [112.0, 52.0];
const QUICK_RATE: f64 = 5.0;
/// The primary rests three seconds after a commit, and its heartbeats slow down a moment later.
const BUSY_SECONDS: f64 = 3.3;
/// The round trip to a region whose place is not known, in seconds.
const USUAL_ROUND_TRIP: f64 = 0.1;

/// Returns the bytes of a month that each node sends to other regions.
pub(crate) fn sent(cluster: &Cluster<'_>) -> Vec<f64> {
    let (nodes, voters) = (&cluster.nodes, voters(cluster));
    let (mut rates, heartbeat_rate) = (vec![0.0; nodes.len()], heartbeat_rate(cluster));
    for (index, node) in nodes.iter().enumerate().skip(1) {
        if cluster.are_apart(&nodes[0], node) {
            for ([down, up], rate) in exchanges(cluster, node, heartbeat_rate) {
                rates[0] += down * rate;
                rates[index] += up * rate;
            }
        }
    }
    for a in &voters {
        let is_far = |b: &&usize| *b != a && cluster.are_apart(&nodes[*a], &nodes[**b]);
        rates[*a] += nodes[*a].awake * PROBES * voters.iter().filter(is_far).count() as f64;
    }
    rates.iter().map(|rate| rate * MONTH_SECONDS).collect()
}

/// Returns the exchanges between the primary and a node, each with its number in a second.
fn exchanges(cluster: &Cluster<'_>, node: &Node<'_>, heartbeat_rate: f64) -> [(Exchange, f64); 7] {
    // A follower that wakes fetches the commits that it has missed, so sleep saves none of them.
    let commit_rate = cluster.work.commit_rate * f64::from(node.role != Role::Witness);
    let waits = matches!(cluster.durability, Durability::Gated | Durability::Quorum);
    let member_count = (cluster.nodes.len() - cluster.count(Role::Follower)) as f64;
    let is_quick = matches!(cluster.durability, Durability::Gated) && commit_rate > QUICK_RATE;
    let confirmation = match is_quick {
        true => QUICK_CONFIRMATION,
        false => CONFIRMATION,
    };
    let is_member = node.role != Role::Follower;
    let [first, second] = match node.role {
        Role::Follower => [
            (FOLLOWER, node.awake),
            (LISTED_MEMBER, node.awake * member_count),
        ],
        Role::Candidate | Role::Witness => [
            (MEMBER, node.awake),
            (HEARTBEAT, node.awake * heartbeat_rate),
        ],
    };
    [
        first,
        second,
        (COMMIT, commit_rate),
        (NEW_BYTE, commit_rate * cluster.work.commit_len),
        (BUSY_SECOND, commit_rate.min(1.0)),
        (confirmation, commit_rate * f64::from(waits)),
        (WAKING, wake_rate(cluster) * f64::from(is_member)),
    ]
}

/// Returns the new bytes of a commit with which the model gives this month's bytes, if they matter.
pub(crate) fn commit_len_for(cluster: &Cluster<'_>, month_len: f64) -> Option<f64> {
    let [without, with_one] = [0.0, 1.0].map(|len| {
        let mut cluster = cluster.clone();
        cluster.work.commit_len = len;
        sent(&cluster).iter().sum::<f64>()
    });
    (with_one > without).then(|| ((month_len - without) / (with_one - without)).max(0.0))
}

/// Returns the indexes of the voters. Of an even number above two, the last stands by.
fn voters(cluster: &Cluster<'_>) -> Vec<usize> {
    let indexes = 0..cluster.nodes.len();
    let mut members =
        Vec::from_iter(indexes.filter(|it| cluster.nodes[*it].role != Role::Follower));
    if members.len() > 2 && members.len().is_multiple_of(2) {
        members.pop();
    }
    members
}

/// Returns the round trips from the primary to the other members in seconds, shortest first.
fn round_trips(cluster: &Cluster<'_>) -> Vec<f64> {
    let primary = &cluster.nodes[0];
    let members = (cluster.nodes.iter().skip(1)).filter(|node| node.role != Role::Follower);
    let mut trips = Vec::from_iter(members.map(|node| {
        match (primary.region.parse::<Region>(), node.region.parse()) {
            _ if !cluster.are_apart(primary, node) => 0.001,
            (Ok(a), Ok(b)) => a.round_trip(b).as_secs_f64(),
            _ => USUAL_ROUND_TRIP,
        }
    }));
    trips.sort_by(f64::total_cmp);
    trips
}

/// Returns the seconds for which a commit waits with `quorum`, if there are other voters.
pub(crate) fn majority_round_trip(cluster: &Cluster<'_>) -> Option<f64> {
    let index = (voters(cluster).len() / 2).checked_sub(1)?;
    round_trips(cluster).get(index).copied()
}

/// Returns the heartbeats of a second, by the rules of `consensus::timing` for the default lease.
fn heartbeat_rate(cluster: &Cluster<'_>) -> f64 {
    let trips = round_trips(cluster);
    let needed = trips.iter().take(trips.len().div_ceil(2) + 1);
    let lease = match needed.copied().fold(0.0, f64::max) {
        ..0.01 => 0.54,
        far => ((0.701 + 2.0 * far) / 0.05).ceil() * 0.05,
    };
    let interval = lease * 100.0 / 540.0;
    let busy_share = (BUSY_SECONDS * cluster.work.commit_rate).min(1.0);
    // A commit that ends a rest causes a heartbeat at once.
    busy_share / interval + (1.0 - busy_share) / (interval + 0.26) + wake_rate(cluster)
}

/// Returns how many commits of a second end a rest of the primary.
fn wake_rate(cluster: &Cluster<'_>) -> f64 {
    let commit_rate = cluster.work.commit_rate;
    commit_rate * f64::from(BUSY_SECONDS * commit_rate < 1.0)
}
