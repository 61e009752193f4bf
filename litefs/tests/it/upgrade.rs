//! Nodes start on data directories of a real LiteFS 0.5.14. The archive's README says what is in
//! them: a primary that was killed during transactions, and its replica.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cli_cluster::succeeds;
use crate::harness::{Cluster, Node, Options, assert_same, free_ports, wait_for};

/// What a node of LiteFS left behind.
#[derive(Clone, Copy, PartialEq)]
enum Old {
    Primary,
    Replica,
    /// It lacks the last 40 rows of cart.db, all of shop.db, and the removal of dropped.db.
    Behind,
    /// A replica that was killed after it had stored LTX files, and before it had written pages.
    Torn,
    Nothing,
}

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Fills a node's data directory, and returns what is in it.
fn lay(node: &Node, old: Old) -> Files {
    let script = match old {
        Old::Primary => "mv primary data",
        Old::Replica => "mv replica data",
        Old::Behind => {
            "mv primary data; cd data/dbs
             rm -r shop.db dropped.db/ltx/*2.ltx $(ls cart.db/ltx/* | tail -n 40)"
        }
        Old::Torn => {
            "mv replica data; cd data/dbs; truncate -s 6000 cart.db/database hot.db/database"
        }
        Old::Nothing => "mkdir data",
    };
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/litefs-0.5.tar.gz");
    let script = format!("tar -xzf \"$0\"; {script}");
    let mut sh = Command::new("sh");
    sh.args(["-ec", &script, archive]).current_dir(&node.dir);
    assert!(sh.status().unwrap().success());
    files_of_litefs(&node.data())
}

fn files_of_litefs(dir: &Path) -> Files {
    let mut files = Files::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.ends_with("upgraded") {
            continue;
        }
        if path.is_dir() {
            files.extend(files_of_litefs(&path));
        }
        files.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    files
}

fn assert_committed_rows(node: &Node) {
    for (name, rows, count) in [
        ("cart.db", "items", 100),
        ("hot.db", "t WHERE v = 'before'", 3000),
        ("hot.db", "t WHERE v != 'before'", 0),
        ("large64k.db", "t", 1),
        ("shop.db", "orders", 3),
        ("small1k.db", "t", 100),
    ] {
        let query = format!("SELECT count(*) FROM {rows}");
        let found = node.open(name).query_row(&query, [], |row| row.get(0));
        assert_eq!(found, Ok(count), "{name} in {}", node.dir.display());
    }
    assert!(!node.path("dropped.db").exists());
    assert!(!node.log().contains("ERROR"), "{}", node.log());
}

/// Checks the rows, writes on the primary, stops all nodes, and compares the files of LiteFS.
fn check(nodes: &mut [Node], primary: usize, before: &[Files]) {
    for node in &*nodes {
        assert_committed_rows(node);
        assert!(
            node.pos("cart.db")
                .unwrap()
                .starts_with("0000000000000066/")
        );
        let diverged = succeeds(node, &["lost", "list"]);
        assert!(!diverged.contains(".db"), "{diverged}");
    }
    for name in [
        "cart.db",
        "hot.db",
        "large64k.db",
        "small1k.db",
        "dropped.db",
    ] {
        let write = "CREATE TABLE later(x); INSERT INTO later VALUES(1)";
        nodes[primary].open(name).execute_batch(write).unwrap();
        for node in &*nodes {
            assert_same(&nodes[primary], node, name);
        }
    }
    nodes.rotate_left(primary);
    nodes.iter_mut().for_each(Node::stop);
    nodes.rotate_right(primary);
    for (node, before) in nodes.iter().zip(before) {
        assert!(before.is_empty() || files_of_litefs(&node.data()) == *before);
    }
}

/// Starts nodes with the litefs.yml of the archive. The first is the primary.
fn start_static(dir: &Path, olds: &[Old]) -> (Vec<Node>, Vec<Files>) {
    let mut primary_port = None;
    let start = |(index, old): (usize, &Old)| {
        let mut node = Node::replica_of_port(dir, &format!("n{index}"), 0, Options::default());
        let before = lay(&node, *old);
        let config = fs::read_to_string(node.dir.join("litefs.yml")).unwrap();
        let port: u16 = primary_port.unwrap_or(1);
        node.options.config = Some(config.replace("20202", &port.to_string()));
        node.options.env = vec![
            ("NODE_DIR".into(), node.dir.display().to_string()),
            ("HTTP_PORT".into(), "0".into()),
            ("IS_PRIMARY".into(), (index == 0).to_string()),
        ];
        node.launch();
        primary_port.get_or_insert(node.port);
        (node, before)
    };
    olds.iter().enumerate().map(start).unzip()
}

fn check_elected(dir: &Path, olds: &[Old]) {
    let ports = free_ports(olds.len());
    let options = Options {
        lease_keys: ", ttl: 2s".into(),
        ..Options::default()
    };
    let node = |index| Node::elector(dir, index, &ports, options.clone());
    let mut nodes: Vec<Node> = (0..olds.len()).map(node).collect();
    let before: Vec<Files> = nodes
        .iter()
        .zip(olds)
        .map(|(n, old)| lay(n, *old))
        .collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let mut cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    cluster.promote(0);
    check(&mut cluster.nodes, 0, &before);
}

#[test]
fn one_static_node_takes_over_the_data_of_litefs_once() {
    let dir = litefs_testkit::fixture!();
    let (mut nodes, before) = start_static(dir.path(), &[Old::Primary]);
    nodes[0].kill();
    nodes[0].launch();
    check(&mut nodes, 0, &before);
    nodes[0].launch();
    assert_eq!(
        nodes[0].open("cart.db").execute("DELETE FROM later", []),
        Ok(1)
    );
}

#[test]
fn a_replica_of_litefs_that_had_caught_up_needs_no_snapshot() {
    let dir = litefs_testkit::fixture!();
    let (mut nodes, before) = start_static(dir.path(), &[Old::Primary, Old::Replica]);
    assert!(
        !nodes[1].log().contains("difference="),
        "{}",
        nodes[1].log()
    );
    check(&mut nodes, 0, &before);
}

#[test]
fn static_replicas_of_litefs_get_the_copies_of_their_primary() {
    let dir = litefs_testkit::fixture!();
    let (mut nodes, before) = start_static(dir.path(), &[Old::Primary, Old::Behind, Old::Torn]);
    assert!(nodes[1].log().contains("difference="), "{}", nodes[1].log());
    check(&mut nodes, 0, &before);
}

#[test]
fn a_replica_of_litefs_keeps_the_commits_that_its_new_primary_lacks() {
    let dir = litefs_testkit::fixture!();
    let (nodes, _) = start_static(dir.path(), &[Old::Behind, Old::Replica]);
    assert_same(&nodes[0], &nodes[1], "cart.db");
    assert!(succeeds(&nodes[1], &["lost", "list"]).contains("cart.db"));
}

#[test]
fn one_elected_node_takes_over_the_data_of_litefs() {
    let dir = litefs_testkit::fixture!();
    check_elected(dir.path(), &[Old::Torn]);
}

#[test]
#[ignore = "nightly"]
fn two_elected_nodes_take_over_the_data_of_litefs() {
    let dir = litefs_testkit::fixture!();
    check_elected(dir.path(), &[Old::Replica, Old::Primary]);
}

#[test]
#[ignore = "nightly"]
fn the_former_primary_of_litefs_wins_over_a_stale_and_an_empty_node() {
    let dir = litefs_testkit::fixture!();
    check_elected(dir.path(), &[Old::Behind, Old::Nothing, Old::Primary]);
}

#[test]
fn an_empty_candidate_begins_no_cluster_beside_a_node_with_data_of_litefs() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(2);
    let mut empty = Node::elector(dir.path(), 0, &ports, Options::default());
    let options = Options {
        lease_keys: ", candidate: false".into(),
        ..Options::default()
    };
    let mut full = Node::elector(dir.path(), 1, &ports, options);
    lay(&full, Old::Replica);
    empty.spawn();
    full.spawn();
    wait_for("the reason", || {
        empty.log().contains("has a newer copy of cart.db")
    });
    assert!(!empty.is_primary());
}
