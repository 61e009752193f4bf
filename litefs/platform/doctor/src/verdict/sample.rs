//! A healthy cluster, which tests of the verdict and of its text make ill.

use litefs_api::releases::NodeRelease;
use litefs_api::status::{DbCopy, DbDiverged, DbRow, NodeFacts, NodeRole, NodeRow, Status};
use litefs_deploy::{Open, Outcome, Record, Releases, Stage};
use litefs_rpc::cluster::Peer;

/// 1970-01-01T01:00:00Z.
pub const NOW_MS: i64 = 3_600_000;

pub(crate) fn row(no: u64, role: NodeRole) -> NodeRow {
    NodeRow {
        node: Peer {
            id: format!("{no:016X}"),
            hostname: format!("n{no}"),
            url: format!("http://n{no}:20202"),
            ..Peer::default()
        },
        role,
        votes: role != NodeRole::Follower,
        facts: NodeFacts {
            candidate: true,
            ..NodeFacts::default()
        },
        version: Some("1".to_owned()),
        ..NodeRow::default()
    }
}

pub fn kept(database: &str, tx_count: Option<u64>, since_ms: i64) -> DbDiverged {
    DbDiverged {
        database: database.to_owned(),
        entry_count: 1,
        tx_count,
        is_exact: false,
        since_ms: Some(since_ms),
    }
}

/// Returns the voters n1 to n3 with one database. n1 is the primary, and was asked.
pub fn healthy() -> Status {
    let copy = |no: u64| DbCopy {
        node: format!("{no:016X}"),
        hostname: format!("n{no}"),
        pos: Some("0000000000000007/8000000000000000".to_owned()),
        behind: Some(0),
        lag_ms: Some(0),
        differs: false,
    };
    let roles = [NodeRole::Primary, NodeRole::Voter, NodeRole::Voter];
    Status {
        time_ms: Some(NOW_MS),
        cluster_id: Some("LFSC1".to_owned()),
        epoch: 3,
        durability: Some("quorum".to_owned()),
        failure_tolerance: Some(1),
        asked: format!("{:016X}", 1),
        primary: Some(format!("{:016X}", 1)),
        nodes: (1..).zip(roles).map(|(no, role)| row(no, role)).collect(),
        databases: vec![DbRow {
            name: "a.db".to_owned(),
            durability: Some("async".to_owned()),
            bytes: Some(8192),
            copies: (1..=3).map(copy).collect(),
        }],
        ..Status::default()
    }
}

/// Makes a voter unreachable.
pub fn silence(status: &mut Status, index: usize, heard_ms_ago: Option<u64>) {
    let row = &mut status.nodes[index];
    if row.role == NodeRole::Primary {
        status.primary = None;
    }
    (row.role, row.heard_ms_ago) = (NodeRole::Unreachable, heard_ms_ago);
    row.error = Some("connection refused".to_owned());
    status.failure_tolerance = status.failure_tolerance.map(|margin| margin - 1);
}

/// Returns the healthy cluster, in which all nodes run the current release v1.
pub fn deployed() -> Status {
    let mut status = healthy();
    status.releases = Some(Releases::default().with_ended(record("v1", Outcome::Served, 2000)));
    (0..3).for_each(|index| run(&mut status, index, "v1", Stage::Current));
    status
}

fn record(release: &str, outcome: Outcome, ended_ms: i64) -> Record {
    Record {
        release: release.to_owned(),
        node: "n1".to_owned(),
        began_ms: ended_ms - 1000,
        ended_ms,
        outcome,
        ..Record::default()
    }
}

/// Gives a node a release.
pub fn run(status: &mut Status, index: usize, id: &str, stage: Stage) {
    status.nodes[index].release = Some(NodeRelease {
        id: id.to_owned(),
        stage,
        is_migrating: stage == Stage::Deploying,
        ..NodeRelease::default()
    });
}

/// Lets n1 migrate for v2.
pub fn open_deploy(status: &mut Status) {
    let mut open = Open {
        record: record("v2", Outcome::Unfinished, NOW_MS),
        ..Open::default()
    };
    (open.record.ended_ms, open.baseline.epoch) = (0, status.epoch);
    status.releases = status.releases.take().map(|all| all.with_open(open));
    run(status, 0, "v2", Stage::Deploying);
}

/// Adds a deploy of v2 that has just ended. Its reason has a line break.
pub fn end_deploy(status: &mut Status, outcome: Outcome, has_migrated: bool) {
    let mut ended = record("v2", outcome, NOW_MS);
    ended.has_migrated = has_migrated;
    if outcome != Outcome::Served {
        "it\ncrashed".clone_into(&mut ended.why);
    }
    status.releases = status.releases.take().map(|all| all.with_ended(ended));
}
