//! Nodes that are started for the first time, with lists of peers that differ: one cluster comes of
//! it, or a reason.

use std::process::Command;

use crate::harness::{Node, Options, free_ports, wait_for};

/// A node that names those at some ports of this machine.
fn node(dir: &std::path::Path, name: &str, port: u16, peers: &[u16]) -> Node {
    let url = |port: &u16| format!("\"http://127.0.0.1:{port}\"");
    let named: Vec<String> = peers.iter().map(url).collect();
    let mut node = Node::elector(&dir.join(name), 0, &[port], Options::default());
    node.options.lease = Some(format!(
        "{{type: raft, hostname: {name}, advertise-url: {}, peers: [{}]}}",
        url(&port),
        named.join(", ")
    ));
    node
}

fn begins(nodes: &[&Node]) -> usize {
    let begins = |node: &&Node| node.log().contains("beginning a cluster");
    nodes.iter().copied().filter(begins).count()
}

#[test]
#[ignore = "nightly"]
fn a_node_that_is_not_named_by_its_peer_joins_that_one_whichever_starts_first() {
    litefs_testkit::require_mount!();
    // Which of them would begin was a matter of their random ids.
    for round in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let mut alone = node(dir.path(), "alone", ports[0], &[]);
        let mut joins = node(dir.path(), "joins", ports[1], &ports[..1]);
        joins.spawn();
        wait_for("the node to look at its peer", || {
            joins.log().contains("before a cluster is begun")
        });
        alone.spawn();
        alone.wait_until_ready();
        joins.wait_until_ready();
        assert_eq!(begins(&[&alone, &joins]), 1, "round {round}");
        alone
            .open("a.db")
            .execute_batch("CREATE TABLE t(x)")
            .unwrap();
        wait_for("the database", || joins.pos("a.db") == alone.pos("a.db"));
    }
}

#[test]
fn nodes_that_name_each_other_in_a_ring_are_one_cluster() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(3);
    let mut nodes: Vec<Node> = (0..3)
        .map(|i| {
            node(
                dir.path(),
                &format!("n{i}"),
                ports[i],
                &[ports[(i + 1) % 3]],
            )
        })
        .collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    assert_eq!(begins(&nodes.iter().collect::<Vec<_>>()), 1);
}

#[test]
fn a_node_whose_peers_are_of_two_clusters_says_so_and_joins_neither() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(3);
    let mut clusters = [0, 1].map(|i| node(dir.path(), &format!("n{i}"), ports[i], &[]));
    clusters.iter_mut().for_each(Node::spawn);
    clusters.iter_mut().for_each(Node::wait_until_ready);
    let mut between = node(dir.path(), "between", ports[2], &ports[..2]);
    between.spawn();
    wait_for("the warning", || {
        between.log().contains("members of two clusters")
    });
    assert!(!between.log().contains(": ready "));
}

#[test]
fn a_start_that_fails_after_the_mount_unmounts_and_ends_its_session() {
    let dir = litefs_testkit::fixture!();
    let mut node = node(dir.path(), "alone", free_ports(1)[0], &[]);
    node.launch();
    node.open("a.db")
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    node.stop();
    let (raft, aside) = (node.data().join("raft"), node.data().join("raft.aside"));
    let moves = |from, to| {
        assert!(
            Command::new("mv")
                .arg(from)
                .arg(to)
                .status()
                .unwrap()
                .success()
        )
    };
    moves(&raft, &aside);
    std::fs::write(&raft, "not a directory").unwrap();

    node.spawn();
    wait_for("the start to fail", || node.has_ended());
    assert!(node.log().contains("open the files of the election"));
    assert!(!node.path("a.db").exists());
    let session = std::fs::read_to_string(node.data().join("session")).unwrap();
    assert!(session.contains(r#""is_clean":true"#), "{session}");

    std::fs::remove_file(&raft).unwrap();
    moves(&aside, &raft);
    node.launch();
    node.open("a.db")
        .execute_batch("INSERT INTO t VALUES(1)")
        .unwrap();
}
