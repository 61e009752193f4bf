//! A program with `locking_mode=EXCLUSIVE` and a journal commits without a trace or a counter.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use crate::election::count;
use crate::harness::{Cluster, Node, Options, wait_for};

/// Commits twenty rows after a captured one, and dies with a hot journal before the next scan.
fn commit_and_die(cluster: &Cluster, primary: usize, name: &str) {
    let mut command = Command::new("sqlite3");
    command.arg("-bail").arg(cluster.nodes[primary].path(name));
    let mut program = (command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
    let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
    let mut run = |sql: &str| {
        writeln!(program.stdin.as_ref().unwrap(), "{sql}; SELECT 'done';").unwrap();
        assert!(lines.any(|line| line.unwrap() == "done"), "{sql}");
    };
    run("CREATE TABLE t(v); CREATE TABLE large(v)");
    cluster.wait_until_level(name);
    run(
        "PRAGMA locking_mode=EXCLUSIVE; PRAGMA synchronous=OFF; PRAGMA cache_size=2; INSERT INTO t VALUES(0)",
    );
    let replica = &cluster.nodes[cluster.others(primary)[0]];
    wait_for("the first row", || count(&replica.open(name)) == 1);
    run(&("INSERT INTO t VALUES(1);".repeat(20)
        + "BEGIN; INSERT INTO large VALUES(zeroblob(100000))"));
    program.kill().unwrap();
    program.wait().unwrap();
}

#[test]
fn the_commits_of_an_exclusive_program_outlast_the_rollback_of_its_last_transaction() {
    let dir = testkit::fixture!();
    let options = Options {
        lease_keys: ", ttl: 4s".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    for name in ["read.db", "handoff.db", "stop.db", "crash.db"] {
        let primary = cluster.primary();
        let others = cluster.others(primary);
        commit_and_die(&cluster, primary, name);
        match name {
            "read.db" => assert_eq!(count(&cluster.nodes[primary].open(name)), 21),
            "handoff.db" => cluster.promote(others[0]),
            "stop.db" => {
                cluster.nodes[primary].stop();
                cluster.nodes[primary].launch();
                cluster.wait_until_all_vote();
            }
            _ => {
                // The next majority must include the former primary.
                cluster.nodes.iter_mut().for_each(Node::kill);
                cluster.nodes[primary].spawn();
                cluster.nodes[others[0]].launch();
            }
        }
        wait_for(name, || count(&cluster.nodes[others[0]].open(name)) == 21);
        assert!(
            !cluster.nodes[primary].meta(name).join("uncounted").exists(),
            "{name}"
        );
        let log = cluster.nodes[primary].log();
        assert!(!log.contains("pages are damaged"), "{name}: {log}");
    }
}
