//! Nodes that come back elsewhere.

use serde_json::Value;

use crate::cli_cluster::write;
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

/// Returns the address at which the voters have a node.
fn listed(at: &Node, of: usize) -> String {
    let answer = at.ask("GET", "/v1/cluster").unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let overview: Value = serde_json::from_str(body).unwrap();
    let voters = overview["voters"].as_array().unwrap();
    let name = format!("node{of}");
    let node = voters.iter().find(|node| node["hostname"] == name.as_str());
    node.map_or(String::new(), |n| n["url"].as_str().unwrap().to_owned())
}

/// Containers that are made anew get other names or addresses, maybe each other's.
#[test]
#[ignore = "nightly"]
fn all_nodes_can_move_at_once() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    write(&cluster.nodes[cluster.primary()], 3);
    cluster.wait_until_level("a.db");
    let old: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    for node in &mut cluster.nodes {
        node.stop();
    }
    let ports = [old[1], free_ports(1)[0], old[0]];
    for (i, node) in cluster.nodes.iter_mut().enumerate() {
        node.elects_at(i, &ports);
        node.spawn();
    }
    for node in &mut cluster.nodes {
        node.wait_until_ready();
    }
    let primary = cluster.primary();
    write(&cluster.nodes[primary], 3);
    cluster.assert_same("a.db");
    for (i, port) in ports.iter().enumerate() {
        wait_for("the new addresses to be known", || {
            listed(&cluster.nodes[primary], i) == format!("http://127.0.0.1:{port}")
        });
    }
    cluster.promote(cluster.others(primary)[0]);
    write(&cluster.nodes[cluster.primary()], 1);
    cluster.assert_same("a.db");
}

#[test]
fn a_primary_that_has_moved_is_followed_where_it_is() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &Options::default());
    write(&cluster.nodes[0], 3);
    cluster.nodes[0].stop();
    let ports = free_ports(3);
    cluster.nodes[0].elects_at(0, &ports[..1]);
    cluster.nodes[0].launch();
    for i in 1..3 {
        let mut node = Node::elector(dir.path(), i, &ports, Options::default());
        node.launch();
        cluster.nodes.push(node);
    }
    cluster.wait_until_all_vote();
    wait_for("the new address to be known", || {
        listed(&cluster.nodes[1], 0) == format!("http://127.0.0.1:{}", ports[0])
    });
    write(&cluster.nodes[cluster.primary()], 3);
    cluster.assert_same("a.db");
}

/// One that asks to be a member, and that the primary cannot reach, keeps no other from it.
#[test]
#[ignore = "nightly"]
fn a_node_with_a_wrong_address_keeps_no_other_from_voting() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &Options::default());
    let ports = free_ports(5);
    let first = cluster.nodes[0].port;
    let start = |i: usize, advertised: u16| {
        let mut peers = vec![first; i];
        peers.push(advertised);
        let mut node = Node::elector(dir.path(), i, &peers, Options::default());
        node.port = ports[i];
        node.spawn();
        node
    };
    let nobodys = 1;
    let _wrong: Vec<Node> = (1..4).map(|i| start(i, nobodys)).collect();
    wait_for("one to have asked", || {
        let log = cluster.nodes[0].log();
        log.contains("http://127.0.0.1:1/")
    });
    cluster.nodes.push(start(4, ports[4]));
    cluster.nodes[1].wait_until_ready();
    cluster.wait_until_all_vote();
}

#[test]
fn a_node_without_peers_that_has_moved_is_found_by_the_peers_of_another() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let ports = [free_ports(1)[0], cluster.nodes[1].port];
    for node in &mut cluster.nodes {
        node.stop();
    }
    cluster.nodes[0].elects_at(0, &ports[..1]);
    cluster.nodes[1].elects_at(1, &ports);
    for node in &mut cluster.nodes {
        node.spawn();
    }
    write(&cluster.nodes[cluster.primary()], 1);
    cluster.assert_same("a.db");
}
