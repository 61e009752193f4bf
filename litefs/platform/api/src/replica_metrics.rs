//! The metrics about each replica. A replica keeps its series for a while after its stream ends,
//! so that its lag grows instead of vanishing.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use litefs_base::DbName;
use litefs_rpc::{MetricKind, MetricsText};
use litefs_stream::replicas::ReplicaStatus;

/// How long the primary reports a replica that it no longer hears. Many never return.
const KEPT: Duration = Duration::from_secs(3600);

/// Computes a metric from three TXIDs, in this order: the last on this node, the last that a
/// replica's readers can see, and the last on that replica's disk.
type OfTxids = fn(u64, u64, u64) -> u64;

const CONNECTED: &str = "litefs_replica_connected";
const LAG: &str = "litefs_replica_db_lag_transactions";
const OF_DATABASES: [(&str, &str, OfTxids); 3] = [
    (
        LAG,
        "Transactions that are not yet visible on a replica.",
        |own, visible, _| own.saturating_sub(visible),
    ),
    (
        "litefs_replica_db_txid",
        "Last transaction visible on a replica.",
        |_, visible, _| visible,
    ),
    (
        "litefs_replica_db_durable_txid",
        "Last transaction on a replica's disk.",
        |_, _, durable| durable,
    ),
];

/// Chooses the replicas that get series: one for each name, because the name is the label.
pub fn reported(all: &[ReplicaStatus], is_primary: bool, now: Instant) -> Vec<&ReplicaStatus> {
    let is_kept = |r: &&ReplicaStatus| r.is_connected || is_primary && now - r.heard_at < KEPT;
    let mut kept: Vec<&ReplicaStatus> = all.iter().filter(is_kept).collect();
    // The last of a name wins: a connected replica, or else the one that was heard last.
    kept.sort_by_key(|r| (r.is_connected, (!r.is_connected).then_some(r.heard_at)));
    let by_name: BTreeMap<&String, _> = kept.into_iter().map(|r| (&r.hostname, r)).collect();
    by_name.into_values().collect()
}

/// Adds the series of these replicas. `ours` has the last TXID of each database on this node.
pub fn add(replicas: &[&ReplicaStatus], ours: &HashMap<&DbName, u64>, text: &mut MetricsText) {
    let help = "1 if a replica follows this node, 0 if its stream has ended.";
    text.family(CONNECTED, MetricKind::Gauge, help);
    for replica in replicas {
        let labels = [("node", replica.hostname.as_str())];
        text.sample(CONNECTED, &labels, f64::from(replica.is_connected));
    }
    // The short form has room for few series with a lag. Connected replicas get it first.
    let mut replicas = replicas.to_vec();
    replicas.sort_by_key(|replica| !replica.is_connected);
    for (name, help, value) in OF_DATABASES {
        text.family(name, MetricKind::Gauge, help);
        for replica in &replicas {
            for (db, state) in &replica.dbs {
                let own = ours.get(db).copied().unwrap_or(0);
                let value = value(own, state.acked.pos.txid.0, state.acked.durable.txid.0);
                if text.admit(db, name == LAG && value > 0) {
                    let labels = [("node", replica.hostname.as_str()), ("db", db.as_str())];
                    text.sample(name, &labels, value as f64);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_primary_reports_each_name_once_and_a_silent_replica_for_an_hour() {
        let start = Instant::now();
        let replica = |node_id, name: &str, is_connected, heard_s| ReplicaStatus {
            node_id,
            hostname: name.to_owned(),
            is_connected,
            since: start,
            heard_at: start + Duration::from_secs(heard_s),
            round_trip: None,
            dbs: HashMap::new(),
        };
        let all = [
            replica(1, "replaced", true, 10),
            replica(2, "replaced", false, 20),
            replica(3, "silent", false, 20),
            replica(4, "silent", false, 10),
            replica(5, "gone", false, 0),
        ];
        let ids = |is_primary| -> Vec<u64> {
            let reported = reported(&all, is_primary, start + KEPT);
            reported.iter().map(|replica| replica.node_id).collect()
        };
        assert_eq!(ids(true), [1, 3]);
        assert_eq!(ids(false), [1]);
    }
}
