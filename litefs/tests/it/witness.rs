//! Two nodes with data, and a witness.

use std::fs;
use std::path::Path;

use crate::cli_cluster::{fails, succeeds};
use crate::harness::{Cluster, Node, Options, assert_same, free_ports, wait_for};

const WITNESS: usize = 2;
const INSERT: &str = "INSERT INTO t VALUES(1)";

fn options(is_witness: bool, durability: &str) -> Options {
    Options {
        lease_keys: format!(", ttl: 1s, witness: {is_witness}"),
        keys: format!("durability: {durability}\n"),
        ..Options::default()
    }
}

/// Starts a cluster in which node 0 is the primary, and node 1 has its empty table.
fn start(dir: &Path, durability: &str) -> Cluster {
    let ports = free_ports(3);
    let node = |index| Node::elector(dir, index, &ports, options(index == WITNESS, durability));
    let mut nodes: Vec<Node> = (0..3).map(node).collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    cluster.promote(0);
    write(
        &cluster.nodes[0],
        "PRAGMA journal_mode=wal; CREATE TABLE t(x)",
    );
    assert_same(&cluster.nodes[0], &cluster.nodes[1], "a.db");
    cluster
}

fn write(node: &Node, sql: &str) {
    node.open("a.db").execute_batch(sql).unwrap();
}

fn rows(node: &Node) -> i64 {
    let count = "SELECT count(*) FROM t";
    node.open("a.db")
        .query_row(count, [], |row| row.get(0))
        .unwrap()
}

/// Brings node 1 back after the primary has written without it, and has died.
fn with_only_a_stale_node(dir: &Path) -> Cluster {
    let mut cluster = start(dir, "async");
    let nodes = &mut cluster.nodes;
    nodes[1].stop();
    write(&nodes[0], INSERT);
    let pos = nodes[0].pos("a.db").unwrap();
    wait_for("the witness to note the commit", || {
        let note = fs::read_to_string(nodes[WITNESS].data().join("witnessed"));
        note.is_ok_and(|note| note.contains(pos.trim()))
    });
    nodes[0].kill();
    nodes[WITNESS].kill();
    nodes[WITNESS].spawn();
    nodes[1].spawn();
    wait_for("the refusal", || {
        nodes[1].log().contains("the witness saw a.db")
    });
    assert!(!nodes[1].is_primary());
    cluster
}

#[test]
#[ignore = "nightly"]
fn with_a_witness_writes_go_on_without_any_one_node() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), "async");
    for dead in [0, 1, WITNESS] {
        cluster.nodes[dead].kill();
        write(&cluster.nodes[cluster.primary()], INSERT);
        cluster.nodes[dead].launch();
        assert_same(&cluster.nodes[0], &cluster.nodes[1], "a.db");
    }
    assert_eq!(rows(&cluster.nodes[0]), 3);
    let witness = &cluster.nodes[WITNESS];
    for empty in ["files", "dbs"] {
        assert_eq!(fs::read_dir(witness.data().join(empty)).unwrap().count(), 0);
    }
    assert!(!witness.path(".lag").exists(), "it has a mount");
    let status = succeeds(witness, &["status"]);
    assert!(
        status.contains(" witness ") && !status.contains("two voters"),
        "{status}"
    );
    assert!(fails(witness, &["promote"]).contains("never the primary"));
}

#[test]
fn an_elected_witness_passes_the_lead_on() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), "async");
    // Node 1 misses an entry of Raft's log, so only the witness can win.
    cluster.nodes[1].stop();
    wait_for("node 0 to lead", || cluster.nodes[0].is_primary());
    succeeds(&cluster.nodes[0], &["cluster", "durability", "async"]);
    cluster.nodes[0].kill();
    cluster.nodes[1].launch();
    write(&cluster.nodes[1], INSERT);
    assert!(cluster.nodes[WITNESS].log().contains(" the lead on"));
}

#[test]
#[ignore = "nightly"]
fn a_witness_makes_a_stale_node_wait_for_the_former_primary() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = with_only_a_stale_node(dir.path());
    cluster.nodes[0].launch();
    assert_eq!(rows(&cluster.nodes[cluster.primary()]), 1);
}

#[test]
#[ignore = "nightly"]
fn a_stale_node_takes_over_once_the_note_of_the_witness_is_removed() {
    let dir = litefs_testkit::fixture!();
    let cluster = with_only_a_stale_node(dir.path());
    fs::remove_file(cluster.nodes[WITNESS].data().join("witnessed")).unwrap();
    assert_eq!(rows(&cluster.nodes[cluster.primary()]), 0);
}

#[test]
#[ignore = "nightly"]
fn a_witness_is_no_copy_for_a_quorum_commit() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), "quorum");
    write(&cluster.nodes[0], INSERT);
    // The primary loses its disk. The acknowledged row is on the other node.
    cluster.nodes[0].kill();
    fs::remove_dir_all(cluster.nodes[0].data()).unwrap();
    cluster.nodes[0].launch();
    wait_for("the row on both nodes", || {
        cluster.nodes[..2].iter().all(|node| rows(node) == 1)
    });
    cluster.promote(0);
    write(&cluster.nodes[0], INSERT);
    cluster.nodes[1].kill();
    assert!(cluster.nodes[0].open("a.db").execute_batch(INSERT).is_err());
}

#[test]
#[ignore = "nightly"]
fn beside_a_witness_a_dead_node_is_replaced_at_another_address() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), "async");
    let ports = cluster.nodes.iter().map(|node| node.port);
    let ports: Vec<u16> = ports.chain(free_ports(1)).collect();
    cluster.nodes[1].kill();
    cluster.nodes.push(Node::elector(
        dir.path(),
        3,
        &ports,
        options(false, "async"),
    ));
    cluster.nodes[3].launch();
    crate::voters::wait_for_voters(&cluster, &[0, WITNESS, 3]);
    succeeds(&cluster.nodes[0], &["cluster", "remove", "node1"]);
    cluster.nodes[0].kill();
    write(&cluster.nodes[3], INSERT);
}

#[test]
#[ignore = "nightly"]
fn a_third_full_node_takes_the_vote_of_the_witness() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), "quorum");
    let ports = cluster.nodes.iter().map(|node| node.port);
    let ports: Vec<u16> = ports.chain(free_ports(1)).collect();
    let mut third = Node::elector(dir.path(), 3, &ports, options(false, "quorum"));
    third.launch();
    wait_for("the witness to stand by", || {
        let status = succeeds(&cluster.nodes[0], &["status"]);
        status.contains("waiting witness") && !status.contains("being changed")
    });
    cluster.nodes[1].kill();
    write(&cluster.nodes[0], INSERT);
    assert_same(&cluster.nodes[0], &third, "a.db");
}

#[test]
#[ignore = "nightly"]
fn two_voters_are_warned_of_and_neither_can_become_a_witness() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let node = &mut cluster.nodes[0];
    wait_for("the warning", || node.log().contains("has two voters"));
    assert!(succeeds(node, &["status"]).contains("has two voters"));
    node.stop();
    node.options.lease_keys = ", witness: true".into();
    node.elects_at(0, &ports);
    node.spawn();
    wait_for("the refusal", || node.has_ended());
    assert!(node.log().contains("give the witness an empty one"));
}
