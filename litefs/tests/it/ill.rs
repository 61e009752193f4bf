//! Nodes that cannot do their job: they say why, and an ill primary gives its role away.

use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::power::Image;

/// Starts three nodes. The first has `first` for its options, and is the primary.
fn three(dir: &Path, first: Options) -> Cluster {
    let (ports, mut first) = (free_ports(3), Some(first));
    let node = |i| {
        let mut options = first.take().unwrap_or_default();
        options.keys += "durability: quorum\n";
        options.lease_keys += ", ttl: 2s";
        Node::elector(dir, i, &ports, options)
    };
    let mut nodes: Vec<Node> = (0..3).map(node).collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    cluster.promote(0);
    let db = cluster.nodes[0].open("app.db");
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES(1)";
    db.execute_batch(sql).unwrap();
    drop(db);
    cluster.wait_until_level("app.db");
    cluster
}

fn on(image: &Image) -> Options {
    Options {
        data: Some(image.at.join("data")),
        ..Options::default()
    }
}

/// Requires that another node than the first gets the role, has the first row, and takes a write.
fn assert_role_leaves_first(cluster: &Cluster) -> usize {
    let mut found = None;
    wait_for("another node to take writes", || {
        found = (1..3).find(|i| cluster.nodes[*i].is_primary());
        found.is_some()
    });
    let db = cluster.nodes[found.unwrap()].open("app.db");
    assert_eq!(db.execute("UPDATE t SET v = 2", []).unwrap(), 1);
    found.unwrap()
}

fn assert_ill(node: &Node, cause: &str) {
    let metric = format!("litefs_ill{{cause=\"{cause}\"}} 1");
    wait_for(&metric, || {
        node.ask("GET", "/metrics").unwrap().contains(&metric)
    });
    wait_for("the log", || node.log().contains("this node is ill"));
}

fn status(node: &Node) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    command.args([
        "status",
        "--url",
        &format!("http://127.0.0.1:{}", node.port),
    ]);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "nightly"]
fn a_primary_with_a_full_disk_gives_its_role_away_and_gets_it_only_once_it_has_room() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 32) else {
        return;
    };
    let cluster = three(dir.path(), on(&image));
    image.fill(0);
    let primary = &cluster.nodes[assert_role_leaves_first(&cluster)];
    let ill = &cluster.nodes[0];
    assert_ill(ill, "disk_full");
    let overview = ill.ask("GET", "/v1/cluster").unwrap();
    assert!(overview.contains(r#""cause":"disk_full""#), "{overview}");
    wait_for("the status", || status(primary).contains("is full"));
    assert!(
        status(primary).contains("may fail    no node"),
        "{}",
        status(primary)
    );
    wait_for("the metric", || {
        (primary.ask("GET", "/metrics").unwrap()).contains("litefs_failure_tolerance 0")
    });
    let refusal = ill.ask("POST", "/promote").unwrap();
    assert!(refusal.contains("this node is ill"), "{refusal}");
    image.free();
    wait_for("the node to be well", || ill.log().contains("well again"));
    cluster.promote(0);
    cluster.assert_same("app.db");
}

#[test]
fn a_handoff_needs_no_free_space() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 32) else {
        return;
    };
    let cluster = three(dir.path(), on(&image));
    image.fill(0);
    let answer = cluster.nodes[0].ask("POST", "/handoff").unwrap();
    assert!(!answer.contains("No space"), "{answer}");
    assert_role_leaves_first(&cluster);
    image.free();
}

#[test]
fn a_primary_whose_disk_fails_gives_its_role_away() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 32) else {
        return;
    };
    let mut cluster = three(dir.path(), on(&image));
    image.cut();
    assert_role_leaves_first(&cluster);
    assert_ill(&cluster.nodes[0], "disk_error");
    cluster.nodes[0].kill();
}

/// A file system that takes no writes until this is dropped, or this process ends.
struct Frozen(std::process::Child);

impl Frozen {
    fn new(at: &Path) -> Frozen {
        let mut shell = Command::new("setsid");
        let script = "fsfreeze -f \"$0\"; read line; fsfreeze -u \"$0\"";
        shell.args(["sh", "-c", script]).arg(at);
        Frozen(shell.stdin(std::process::Stdio::piped()).spawn().unwrap())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes the shell's input first.
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "nightly"]
fn a_primary_whose_disk_hangs_gives_its_role_away_and_follows_afterwards() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 32) else {
        return;
    };
    let cluster = three(dir.path(), on(&image));
    let frozen = Frozen::new(&image.at);
    assert_role_leaves_first(&cluster);
    wait_for("the log", || cluster.nodes[0].log().contains("hangs"));
    drop(frozen);
    cluster.assert_same("app.db");
}

#[test]
fn a_fixed_primary_says_that_it_or_its_replica_is_out_of_inodes() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 8) else {
        return;
    };
    let primary = Node::primary_with(dir.path(), on(&image));
    let options = Options {
        data: Some(image.at.join("replica")),
        ..Options::default()
    };
    let _replica = Node::replica_with(dir.path(), "replica", &primary, options);
    let filler = image.at.join("filler");
    std::fs::create_dir(&filler).unwrap();
    let is_made = |i: &u32| std::fs::write(filler.join(i.to_string()), "").is_ok();
    assert!((0..100_000).take_while(is_made).count() < 100_000);
    assert_ill(&primary, "no_inodes");
    wait_for("the status of both", || {
        status(&primary).matches("has no free inodes").count() == 2
    });
    std::fs::remove_dir_all(filler).unwrap();
}

#[test]
#[ignore = "nightly"]
fn a_node_whose_migration_keeps_failing_gives_back_the_role_that_it_took() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = three(dir.path(), Options::default());
    let node = &mut cluster.nodes[0];
    node.stop();
    node.options.keys += "exec: [{cmd: 'false', if-candidate: true}, {cmd: sleep 1000}]\n";
    let lease = node.options.lease.as_mut().unwrap();
    lease.insert_str(1, "promote: true, priority: 1, ");
    node.launch();
    assert_ill(node, "program");
    let primary = assert_role_leaves_first(&cluster);
    let status = status(&cluster.nodes[primary]);
    assert!(status.contains("program `false` keeps failing"), "{status}");
    // The ill node is the first to stand for election, because of its priority.
    cluster.nodes[primary].kill();
    wait_for("the last well node to be the primary", || {
        cluster.nodes[3 - primary].is_primary()
    });
}

#[test]
#[ignore = "nightly"]
fn the_role_comes_to_rest_when_no_node_is_well() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "exec: [{cmd: 'false', if-primary: true}]\n".into(),
        lease_keys: ", ttl: 4s".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 3, &options);
    for node in &cluster.nodes {
        assert_ill(node, "program");
    }
    wait_for("the last node to keep the role", || {
        let log = cluster.nodes[cluster.primary()].log();
        log.rfind("no other voter is well") > log.rfind("this node is the primary")
    });
}

#[test]
fn a_primary_that_lost_its_majority_counts_its_lag_from_then() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    wait_for("a lag of some seconds", || {
        let lag = std::fs::read_to_string(cluster.nodes[primary].path(".lag")).unwrap();
        (1500..60_000).contains(&lag.trim().parse::<i64>().unwrap())
    });
}
