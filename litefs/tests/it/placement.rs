//! Which node has the primary's role, and how the others find it.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::loans::{HaltLock, count, insert};
use crate::regions::{self, Regions};

fn patient() -> Options {
    Options {
        lease_keys: ", ttl: 3s".into(),
        ..Options::default()
    }
}

fn litefs(node: &Node, command: &str) -> Command {
    let mut litefs = Command::new(env!("CARGO_BIN_EXE_litefs"));
    litefs.args([command, "-url", &format!("http://127.0.0.1:{}", node.port)]);
    litefs
}

/// Runs a program with `-promote` that prints a line, and ends with code 7 when its input does.
fn migration(node: &Node) -> Child {
    let mut command = litefs(node, "run");
    command.args([
        "-v",
        "-promote",
        "--",
        "sh",
        "-c",
        "echo begun; read line; exit 7",
    ]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().unwrap()
}

fn wait_until_begun(migration: &mut Child) {
    let mut lines = BufReader::new(migration.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "begun");
}

#[test]
fn run_promote_keeps_the_role_until_its_program_ends_and_the_next_one_waits() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &patient());
    let [a, b] = cluster.others(cluster.primary())[..] else {
        unreachable!()
    };
    let mut first = migration(&cluster.nodes[a]);
    wait_until_begun(&mut first);
    let mut second = migration(&cluster.nodes[b]);
    let mut steps = BufReader::new(second.stderr.take().unwrap()).lines();
    assert!(steps.any(|line| line.unwrap().contains("making this node the primary")));

    let refused = litefs(&cluster.nodes[a], "handoff").output().unwrap();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(why.contains("litefs run -promote"), "{why}");
    assert_eq!(cluster.primary(), a);

    // `wait` closes the program's input.
    assert_eq!(first.wait().unwrap().code(), Some(7));
    wait_until_begun(&mut second);
    assert_eq!(cluster.primary(), b);
    second.kill().unwrap();
    second.wait().unwrap();
    wait_for("the hold to end with its process", || {
        let handed = litefs(&cluster.nodes[b], "handoff").output().unwrap();
        handed.status.success()
    });
}

#[test]
#[ignore = "nightly"]
fn a_node_without_a_vote_remembers_the_voters_when_its_only_peer_is_gone() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let (first, port) = (cluster.primary(), free_ports(1)[0]);
    let mut follower = Node::elector(dir.path(), 3, &[port; 4], Options::default());
    follower.options.lease = Some(format!(
        "{{type: raft, candidate: false, peers: ['http://127.0.0.1:{}']}}",
        cluster.nodes[first].port
    ));
    follower.launch();
    wait_for("the voters to be written down", || {
        let voters = std::fs::read_to_string(follower.data().join("voters"));
        voters.is_ok_and(|voters| voters.lines().count() == 3)
    });
    cluster.nodes[first].kill();
    for name in ["running.db", "restarted.db"] {
        let primary = &cluster.nodes[cluster.primary()];
        primary
            .open(name)
            .execute_batch("CREATE TABLE t(x)")
            .unwrap();
        wait_for(name, || follower.pos(name).is_some());
        follower.stop();
        follower.launch();
    }
}

#[test]
#[ignore = "nightly"]
fn the_role_leaves_a_far_voter_for_one_that_is_near_a_majority() {
    let dir = regions::fixture!();
    let world = Regions::start(dir.path(), &["gru", "lhr", "fra"], &Options::default());
    world.move_role_to("gru");
    let status = world.litefs("gru", &["status", "--json"]).stdout;
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    let mut nodes = status["nodes"].as_array().unwrap().iter();
    let london = nodes.find(|node| node["hostname"] == "lhr").unwrap();
    let trip = london["roundTripMs"].as_u64().unwrap();
    assert!((182..400).contains(&trip), "{status}");
    wait_for("the role to move", || {
        world.nodes[0]
            .log()
            .contains("it reaches a majority sooner")
            && world.primary() != "gru"
    });
}

#[test]
#[ignore = "nightly"]
fn the_role_moves_to_a_preferred_node_only_while_no_database_is_lent() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &patient());
    let primary = cluster.primary();
    let [preferred, borrower] = cluster.others(primary)[..] else {
        unreachable!()
    };
    let create = "CREATE TABLE t(v)";
    cluster.nodes[primary]
        .open("a.db")
        .execute(create, [])
        .unwrap();
    cluster.wait_until_level("a.db");
    let lock = HaltLock::take(&cluster.nodes[borrower], "a.db");
    let node = &mut cluster.nodes[preferred];
    node.stop();
    node.options.lease =
        (node.options.lease.take()).map(|keys| keys.replace('}', ", priority: 9}"));
    node.launch();
    wait_for("the move to be put off", || {
        (cluster.nodes[primary].log()).contains("a program on another node is writing")
    });
    insert(&cluster.nodes[borrower].open("a.db"), "lent").unwrap();
    drop(lock);
    wait_for("the move", || cluster.nodes[preferred].is_primary());
    assert_eq!(count(&cluster.nodes[preferred].open("a.db")), 1);
}
