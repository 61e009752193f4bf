//! Volumes that a platform has copied, restored or replaced.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cli_cluster::{succeeds, write};
use crate::election::count;
use crate::harness::{Cluster, Node, free_ports, wait_for};
use crate::voters::{quorum, wait_for_voters};

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.unwrap().success());
}

fn three(dir: &Path) -> Cluster {
    let cluster = Cluster::start(dir, 3, &quorum());
    write(&cluster.nodes[cluster.primary()], 2);
    cluster.wait_until_level("a.db");
    cluster
}

fn ports(cluster: &Cluster) -> Vec<u16> {
    cluster.nodes.iter().map(|node| node.port).collect()
}

fn id(node: &Node) -> String {
    fs::read_to_string(node.data().join("node-id")).unwrap()
}

/// Prepares node number `index` on a copy of the volume of a node that does not run.
fn copy_of(original: &Node, dir: &Path, index: usize) -> Node {
    let copy = Node::elector(dir, index, &vec![free_ports(1)[0]; index + 1], quorum());
    copy_dir(&original.data(), &copy.data());
    copy
}

/// Gives a node number `index` these peers besides itself, and more keys of `lease`.
fn configure(node: &mut Node, index: usize, peers: &[u16], keys: &str) {
    let mut ports = peers.to_vec();
    ports.resize(index + 1, node.port);
    node.options.lease_keys = keys.into();
    node.elects_at(index, &ports);
}

fn run_until_it_ends(node: &mut Node) -> String {
    node.spawn();
    wait_for("the node to stop by itself", || node.has_ended());
    node.stop();
    node.log()
}

#[test]
#[ignore = "nightly"]
fn a_copy_that_has_met_its_original_never_takes_its_place_and_joins_as_a_new_node() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path());
    let ports = ports(&cluster);
    cluster.nodes[2].stop();
    let mut copy = copy_of(&cluster.nodes[2], dir.path(), 3);
    cluster.nodes[2].launch();
    configure(&mut copy, 3, &ports, ", promote: true");
    assert!(run_until_it_ends(&mut copy).contains("is in use by node2"));
    cluster.nodes[2].stop();
    let log = run_until_it_ends(&mut copy);
    assert!(log.contains("lease.if-copied: new-node"), "{log}");
    wait_for_voters(&cluster, &[0, 1, 2]);

    configure(&mut copy, 3, &ports, ", if-copied: new-node");
    copy.launch();
    assert_ne!(id(&copy), id(&cluster.nodes[2]));
    cluster.nodes.push(copy);
    wait_for_voters(&cluster, &[0, 1, 3]);
    write(&cluster.nodes[cluster.primary()], 1);
    cluster.assert_same("a.db");
}

#[test]
#[ignore = "nightly"]
fn a_staging_copy_leaves_production_alone_while_its_original_is_away_and_becomes_a_cluster() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path());
    cluster.nodes[2].stop();
    let mut staging = copy_of(&cluster.nodes[2], dir.path(), 3);
    configure(&mut staging, 3, &[], ", promote: true");
    staging.spawn();
    wait_for("the copy to say why it waits", || {
        staging.log().contains("was last used at")
    });
    assert!(!staging.log().contains("following"), "{}", staging.log());
    wait_for_voters(&cluster, &[0, 1, 2]);
    staging.stop();

    configure(&mut staging, 3, &[], ", if-copied: new-node");
    for rows in [2, 3] {
        staging.launch();
        wait_for("staging to have a primary", || staging.is_primary());
        assert_eq!(count(&staging.open("a.db")), rows);
        write(&staging, 1);
        staging.stop();
    }
    let cluster_id = |node: &Node| fs::read(node.data().join("clusterid")).unwrap();
    assert_ne!(cluster_id(&staging), cluster_id(&cluster.nodes[0]));
    cluster.nodes[2].launch();
    cluster.assert_same("a.db");
    assert_eq!(count(&cluster.nodes[2].open("a.db")), 2);
}

#[test]
fn a_copy_with_the_address_of_its_original_stops() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &quorum());
    cluster.nodes[0].stop();
    let mut copy = copy_of(&cluster.nodes[0], dir.path(), 1);
    cluster.nodes[0].launch();
    copy.options.lease = cluster.nodes[0].options.lease.clone();
    assert!(run_until_it_ends(&mut copy).contains("this data directory is a copy"));
    write(&cluster.nodes[cluster.primary()], 1);
}

#[test]
fn a_node_that_returns_after_its_copy_has_moved_into_its_place_stops() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path());
    let ports = ports(&cluster);
    cluster.nodes[2].stop();
    let mut moved = copy_of(&cluster.nodes[2], dir.path(), 3);
    configure(&mut moved, 3, &ports, "");
    moved.launch();
    wait_for_voters(&cluster, &[0, 1, 3]);
    assert!(run_until_it_ends(&mut cluster.nodes[2]).contains("is in use by node3"));
    wait_for_voters(&cluster, &[0, 1, 3]);
}

#[test]
#[ignore = "nightly"]
fn a_restored_voter_is_noticed_and_votes_again_once_it_has_caught_up() {
    let dir = litefs_testkit::fixture!();
    // Only the primary that knew the voter notices, so a busy machine must not cause an election.
    let mut options = quorum();
    options.lease_keys = ", ttl: 3s".into();
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let primary = cluster.primary();
    write(&cluster.nodes[primary], 2);
    cluster.wait_until_level("a.db");
    let [restored, other] = cluster.others(primary)[..] else {
        panic!("three nodes")
    };
    let (data, old) = (cluster.nodes[restored].data(), dir.path().join("old"));
    cluster.nodes[restored].stop();
    copy_dir(&data, &old);
    cluster.nodes[restored].launch();
    succeeds(
        &cluster.nodes[primary],
        &["cluster", "durability", "quorum"],
    );
    write(&cluster.nodes[primary], 5);
    cluster.wait_until_level("a.db");
    cluster.nodes[restored].stop();
    fs::remove_dir_all(&data).unwrap();
    copy_dir(&old, &data);
    cluster.nodes[restored].launch();
    wait_for("the primary to notice", || {
        (cluster.nodes[primary].log()).contains("has lost what it had acknowledged")
    });
    wait_for_voters(&cluster, &[0, 1, 2]);
    cluster.nodes[other].kill();
    cluster.promote(restored);
    write(&cluster.nodes[restored], 1);
    assert_eq!(count(&cluster.nodes[restored].open("a.db")), 8);
}

#[test]
#[ignore = "nightly"]
fn nodes_that_have_lost_their_raft_files_go_on_with_the_newest_data() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path());
    let raft = |node: &Node| node.data().join("raft");
    let node = &mut cluster.nodes[0];
    node.stop();
    let before = id(node);
    let mut log = fs::read(raft(node).join("log")).unwrap();
    log[60] ^= 1;
    fs::write(raft(node).join("log"), log).unwrap();
    node.launch();
    assert!(node.log().contains("under a new id") && id(node) != before);
    let new_id = id(node);
    wait_for("the new id to vote in the place of the old one", || {
        let answer = cluster.nodes[cluster.primary()].ask("GET", "/v1/cluster");
        let answer = answer.unwrap_or_default();
        answer.contains(new_id.trim()) && !answer.contains(before.trim())
    });
    wait_for_voters(&cluster, &[0, 1, 2]);

    cluster.promote(1);
    cluster.nodes[2].stop();
    write(&cluster.nodes[cluster.primary()], 3);
    for node in &mut cluster.nodes {
        node.stop();
        fs::remove_dir_all(raft(node)).unwrap();
    }
    for node in &mut cluster.nodes {
        node.spawn();
    }
    wait_for_voters(&cluster, &[0, 1, 2]);
    write(&cluster.nodes[cluster.primary()], 1);
    cluster.assert_same("a.db");
    assert_eq!(count(&cluster.nodes[2].open("a.db")), 6);
}

#[test]
#[ignore = "nightly"]
fn a_first_node_with_a_new_disk_and_no_peers_joins_its_cluster() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path());
    let node = &mut cluster.nodes[0];
    node.stop();
    fs::remove_dir_all(node.data()).unwrap();
    configure(node, 0, &[], "");
    node.launch();
    assert!(
        !node.log().contains("beginning a cluster"),
        "{}",
        node.log()
    );
    cluster.assert_same("a.db");
    cluster.promote(0);
    wait_for_voters(&cluster, &[0, 1, 2]);
}

#[test]
fn an_empty_cluster_beside_one_with_data_advises_to_keep_the_data() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(2);
    let mut nodes = [0, 1].map(|i| Node::elector(dir.path(), i, &[ports[i]; 2], quorum()));
    for node in &mut nodes {
        node.launch();
    }
    write(&nodes[0], 1);
    let empty = &mut nodes[1];
    empty.stop();
    empty.elects_at(1, &ports);
    empty.launch();
    let advice = "give this node an empty data directory, and leave that one as it is";
    wait_for("the warning", || empty.log().contains(advice));
    assert!(succeeds(empty, &["status"]).contains(advice));
}
