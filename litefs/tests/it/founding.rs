//! A new cluster is safe from its first commit (`cluster::membership::founding`).

use std::path::Path;

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

fn spawn(dir: &Path, count: usize, durability: &str) -> Cluster {
    let ports = free_ports(count);
    let options = Options {
        keys: format!("durability: {durability}\n"),
        ..Options::default()
    };
    let node = |i| Node::elector(dir, i, &ports, options.clone());
    let mut nodes: Vec<Node> = (0..count).map(node).collect();
    nodes.iter_mut().for_each(Node::spawn);
    Cluster { nodes }
}

/// Returns the first node that lets programs write, which it does before it calls itself primary.
fn first_writer(cluster: &Cluster) -> usize {
    let writes = |node: &Node| node.log().contains("this node is the primary");
    wait_for("a first node", || cluster.nodes.iter().any(writes));
    cluster.nodes.iter().position(writes).unwrap()
}

#[test]
fn the_first_confirmed_commit_survives_the_node_that_began_the_cluster() {
    let dir = litefs_testkit::fixture!();
    for durability in ["quorum", "gated"] {
        let mut cluster = spawn(&dir.path().join(durability), 3, durability);
        let first = first_writer(&cluster);
        let node = &mut cluster.nodes[first];
        let migration = "CREATE TABLE t AS SELECT 7 v";
        node.open("a.db").execute_batch(migration).unwrap();
        wait_for("the confirmation", || {
            let answer = node.ask("GET", "/v1/wait?confirmed=true");
            answer.is_some_and(|answer| answer.starts_with("HTTP/1.1 200"))
        });
        node.kill();

        let db = cluster.nodes[cluster.primary()].open("a.db");
        assert_eq!(db.query_row("SELECT v FROM t", [], |row| row.get(0)), Ok(7));
    }
}

#[test]
fn a_first_node_whose_peer_is_gone_says_so_and_goes_on_without_peers() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = spawn(dir.path(), 1, "quorum");
    let node = &mut cluster.nodes[0];
    node.wait_until_ready();
    node.stop();
    // This is what a crash leaves between the beginning and the second vote.
    std::fs::write(node.data().join("founding"), "2\n").unwrap();
    let lease = node.options.lease.clone().unwrap();

    node.spawn();
    wait_for("the warning", || node.log().contains("this cluster is new"));
    assert!(!node.is_primary() && !node.log().contains(": ready "));

    node.stop();
    let (without_peers, _) = lease.split_once(", peers").unwrap();
    node.options.lease = Some(format!("{without_peers}}}"));
    node.launch();
    let db = node.open("a.db");
    db.execute_batch("CREATE TABLE t(v)").unwrap();
    assert!(!node.data().join("founding").exists());
}
