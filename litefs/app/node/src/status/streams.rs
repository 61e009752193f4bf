//! Adds to the rows of the replicas what the primary sees of their streams.

use litefs_api::status::{DbRow, NodeRole, NodeRow, NodeStatus, ReplicaSeen, StreamState};

pub(super) fn describe(rows: &mut [NodeRow], primary: &NodeStatus, databases: &[DbRow]) {
    let is_replica = |row: &&mut NodeRow| {
        matches!(row.role, NodeRole::Voter | NodeRole::Follower) && !row.is_witness
    };
    for row in rows.iter_mut().filter(is_replica) {
        if row.has_responded() {
            let seen = primary.replicas.iter().find(|it| it.id == row.node.id);
            row.stream = Some(state(seen, row.lag_ms));
        } else if has_all(row, databases) {
            row.lag_ms = Some(0);
        }
    }
}

/// A lag is the time since the replica last had everything. It has none before that.
fn state(seen: Option<&ReplicaSeen>, lag_ms: Option<u64>) -> StreamState {
    let Some(seen) = seen.filter(|it| it.is_connected) else {
        return StreamState::Disconnected;
    };
    match (lag_ms, seen.connected_for_ms) {
        (None, _) => StreamState::CatchingUp,
        (Some(lag_ms), Some(for_ms)) if lag_ms > for_ms => StreamState::CatchingUp,
        (Some(_), Some(_)) => StreamState::Following,
        (Some(_), None) => StreamState::Unknown,
    }
}

/// Returns whether a replica has acknowledged the primary's position of each database. A status
/// without databases does not show that.
fn has_all(row: &NodeRow, databases: &[DbRow]) -> bool {
    let has = |db: &DbRow| {
        (db.copies.iter()).any(|it| it.node == row.node.id && it.behind == Some(0) && !it.differs)
    };
    !databases.is_empty() && databases.iter().all(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_catches_up_until_it_has_had_everything_on_its_stream() {
        for (is_connected, connected_for_ms, lag_ms, expected) in [
            (false, None, Some(9000), StreamState::Disconnected),
            (true, Some(600_000), None, StreamState::CatchingUp),
            (true, Some(2000), Some(9000), StreamState::CatchingUp),
            (true, Some(60_000), Some(9000), StreamState::Following),
            (true, None, Some(9000), StreamState::Unknown),
        ] {
            let seen = ReplicaSeen {
                is_connected,
                connected_for_ms,
                ..ReplicaSeen::default()
            };
            assert_eq!(state(Some(&seen), lag_ms), expected, "{seen:?} {lag_ms:?}");
        }
    }
}
