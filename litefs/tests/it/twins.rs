//! Two histories with the same position and other contents (`db::replica::twin`).

use std::path::Path;

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

const DB: &str = "a.db";

fn count(node: &Node, table: &str) -> Option<i64> {
    let sql = format!("SELECT count(*) FROM {table}");
    node.open(DB).query_row(&sql, [], |row| row.get(0)).ok()
}

/// Returns the cluster, the former primary, which is down with a commit that no other node has, and
/// the next one. The last value is the position of that commit, if it has returned.
fn lose_a_commit(
    dir: &Path,
    durability: &str,
    mode: &str,
) -> (Cluster, usize, usize, Option<String>) {
    let ports = free_ports(3);
    let node = |i| {
        let options = Options {
            keys: format!("durability: {durability}\n"),
            lease_keys: ", ttl: 4s".into(),
            ..Options::default()
        };
        Node::elector(dir, i, &ports, options)
    };
    let mut nodes: Vec<Node> = (0..3).map(node).collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let mut cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    let old = cluster.primary();
    let others = cluster.others(old);
    let schema = format!(
        "PRAGMA journal_mode = {mode}; CREATE TABLE lost(v); CREATE TABLE kept(v); CREATE TABLE t(v)"
    );
    cluster.nodes[old].open(DB).execute_batch(&schema).unwrap();
    cluster.wait_until_level(DB);

    let db = cluster.nodes[old].open(DB);
    others.iter().for_each(|i| cluster.nodes[*i].kill());
    let committed = db.execute_batch("INSERT INTO lost VALUES (1)");
    assert_eq!(committed.is_ok(), durability != "quorum");
    drop(db);
    let lost_at = cluster.nodes[old].pos(DB);
    cluster.nodes[old].kill();

    others.iter().for_each(|i| cluster.nodes[*i].spawn());
    let primary = || others.iter().find(|i| cluster.nodes[**i].is_primary());
    wait_for("a primary", || primary().is_some());
    let next = *primary().unwrap();
    (cluster, old, next, committed.ok().and(lost_at))
}

/// The first rows of two empty tables change the same bytes of two pages, and so give one checksum.
fn make_twins(dir: &Path, durability: &str, mode: &str) -> (Cluster, usize, usize) {
    let (cluster, old, next, lost_at) = lose_a_commit(dir, durability, mode);
    let db = cluster.nodes[next].open(DB);
    db.execute_batch("INSERT INTO kept VALUES (1)").unwrap();
    if lost_at.is_some() {
        wait_for("the same position", || {
            cluster.nodes[next].pos(DB) == lost_at
        });
    }
    (cluster, old, next)
}

/// The third node wins the election, and passes the lead on because it drains.
fn let_the_former_primary_take_over(cluster: &mut Cluster, old: usize, next: usize) {
    let third = &cluster.nodes[3 - old - next];
    wait_for("the drain to begin", || {
        let drained = third.ask("POST", "/v1/drain?idle=1ms&timeout=1s");
        drained.is_some() && third.log().contains("drains before a stop")
    });
    cluster.nodes[next].kill();
    cluster.nodes[old].spawn();
    wait_for("the former primary to take over", || {
        cluster.nodes[old].is_primary()
    });
}

/// `afterwards` runs on the next primary before the former one returns.
fn fail_over_to_a_twin(durability: &str, mode: &str, afterwards: &str) {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, old, next) = make_twins(dir.path(), durability, mode);
    let db = cluster.nodes[next].open(DB);
    db.execute_batch(afterwards).unwrap();

    cluster.nodes[old].spawn();
    cluster.nodes[old].wait_until_ready();
    let old = &cluster.nodes[old];
    wait_for("the next primary's row", || count(old, "kept") == Some(1));
    assert_eq!(count(old, "lost"), Some(0));
    assert!(old.meta(DB).join("lost").exists());
    db.execute_batch("INSERT INTO t VALUES (2)").unwrap();
    cluster.assert_same(DB);
}

#[test]
#[ignore = "nightly"]
fn a_former_primary_at_the_position_of_the_next_one_takes_its_contents() {
    fail_over_to_a_twin("gated", "wal", "");
    fail_over_to_a_twin("async", "delete", "");
}

#[test]
fn so_does_one_whose_position_the_next_primary_has_passed() {
    fail_over_to_a_twin("async", "wal", "INSERT INTO t VALUES (1)");
}

#[test]
#[ignore = "nightly"]
fn so_does_one_whose_commit_had_no_majority() {
    fail_over_to_a_twin("quorum", "wal", "");
    fail_over_to_a_twin("quorum", "delete", "INSERT INTO t VALUES (1)");
}

#[test]
#[ignore = "nightly"]
fn so_does_one_that_takes_over_before_it_has_followed() {
    for (durability, mode, later_rows) in [
        ("gated", "wal", 0),
        ("gated", "wal", 1),
        ("quorum", "delete", 0),
    ] {
        let dir = litefs_testkit::fixture!();
        let (mut cluster, old, next) = make_twins(dir.path(), durability, mode);
        let before = count(&cluster.nodes[next], "t").unwrap();
        for _ in 0..later_rows {
            let db = cluster.nodes[next].open(DB);
            db.execute_batch("INSERT INTO t VALUES (1)").unwrap();
        }
        let third = &cluster.nodes[3 - old - next];
        wait_for("the later rows", || {
            count(third, "t") == Some(before + later_rows)
        });
        wait_for("the row on a replica", || count(third, "kept") == Some(1));
        let_the_former_primary_take_over(&mut cluster, old, next);

        let old = &cluster.nodes[old];
        wait_for("the next primary's row", || count(old, "kept") == Some(1));
        assert_eq!(count(old, "lost"), Some(0));
        assert!(old.meta(DB).join("lost").exists());
        let log = old.log();
        assert!(log.contains("fetching newer transactions"), "{log}");
        old.open(DB)
            .execute_batch("INSERT INTO t VALUES (2)")
            .unwrap();
    }
}

#[test]
#[ignore = "nightly"]
fn a_winner_gives_up_its_hidden_commit_if_the_last_epoch_began_without_it() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, old, next, _) = lose_a_commit(dir.path(), "quorum", "wal");
    // A commit with a majority shows that the third node has accepted the epoch.
    let other = cluster.nodes[next].open("b.db");
    other.execute_batch("CREATE TABLE t(v)").unwrap();
    let_the_former_primary_take_over(&mut cluster, old, next);

    let old = &cluster.nodes[old];
    old.open(DB)
        .execute_batch("INSERT INTO t VALUES (2)")
        .unwrap();
    assert_eq!(count(old, "lost"), Some(0));
}
