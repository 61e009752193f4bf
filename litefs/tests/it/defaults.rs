//! A litefs.yml that names no durability loses nothing, and one that names a durability counts.

use std::path::Path;
use std::time::Duration;

use crate::cli_cluster::{status, succeeds};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::old_kernels::BOTH_PATHS;

const UNSET: &str = "durability:\n";
const INSERT: &str = "INSERT INTO t VALUES(1)";

fn unset(fuse_keys: &str) -> Options {
    Options {
        fuse_keys: fuse_keys.into(),
        lease_keys: ", ttl: 2s".into(),
        keys: UNSET.into(),
        ..Options::default()
    }
}

fn create(node: &Node, name: &str, mode: &str) -> rusqlite::Connection {
    let db = node.open(name);
    let schema =
        format!("PRAGMA journal_mode={mode}; PRAGMA synchronous=normal; CREATE TABLE t(x)");
    db.execute_batch(&schema).unwrap();
    db
}

fn rows(node: &Node, name: &str) -> i64 {
    let count = "SELECT count(*) FROM t";
    (node.open(name).query_row(count, [], |row| row.get(0))).unwrap()
}

fn restart(node: &mut Node, keys: &str) {
    node.stop();
    node.options.keys = keys.into();
    node.launch();
}

fn durability(cluster: &Cluster) -> String {
    let now = status(&cluster.nodes[cluster.primary()]);
    now["durability"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn an_acknowledged_commit_survives_a_failover_in_each_journal_mode() {
    const MODES: [&str; 6] = ["wal", "delete", "truncate", "persist", "memory", "off"];
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, &unset(keys));
        let old = cluster.primary();
        let dbs = MODES.map(|mode| create(&cluster.nodes[old], mode, mode));
        for db in dbs.iter().cycle().take(3 * MODES.len()) {
            db.execute(INSERT, []).unwrap();
        }
        let others = cluster.others(old);
        others.iter().for_each(|it| cluster.nodes[*it].suspend());
        std::thread::scope(|scope| {
            for (db, mode) in dbs.into_iter().zip(MODES) {
                scope.spawn(move || {
                    db.busy_timeout(Duration::ZERO).unwrap();
                    assert!(db.execute(INSERT, []).is_err(), "{mode}{keys}");
                });
            }
        });
        cluster.nodes[old].kill();
        others.iter().for_each(|it| cluster.nodes[*it].resume());
        let new = &cluster.nodes[cluster.primary()];
        for mode in MODES {
            // The outcome of the commit that failed is unknown.
            assert!((3..=4).contains(&rows(new, mode)), "{mode}{keys}");
        }
        cluster.nodes[old].launch();
        MODES.iter().for_each(|mode| cluster.assert_same(mode));
    }
}

#[test]
fn a_commit_without_a_journal_is_on_a_majority_when_it_returns() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &unset(""));
    for (mode, locking) in [("memory", "normal"), ("off", "exclusive")] {
        let old = cluster.primary();
        let db = create(&cluster.nodes[old], mode, mode);
        db.pragma_update(None, "locking_mode", locking).unwrap();
        (0..20).for_each(|_| _ = db.execute(INSERT, []).unwrap());
        cluster.nodes[old].kill();
        drop(db);
        assert_eq!(rows(&cluster.nodes[cluster.primary()], mode), 20, "{mode}");
        cluster.nodes[old].launch();
        cluster.assert_same(mode);
    }
}

#[test]
fn no_program_reads_a_failed_commit_without_a_journal_before_the_cluster_has_decided() {
    litefs_testkit::require_mount!();
    for (keys, mode) in BOTH_PATHS.into_iter().zip(["off", "memory"]) {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, &unset(keys));
        let old = cluster.primary();
        let (writer, others) = (create(&cluster.nodes[old], mode, mode), cluster.others(old));
        let reader = cluster.nodes[old].open(mode);
        let count = || reader.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0));
        assert_eq!(count().unwrap(), 0);
        others.iter().for_each(|it| cluster.nodes[*it].kill());
        assert!(writer.execute(INSERT, []).is_err(), "{mode}");
        assert!(count().is_err(), "{mode}");
        others.iter().for_each(|it| cluster.nodes[*it].launch());
        wait_for("the decision", || count().is_ok());
        let new = &cluster.nodes[cluster.primary()];
        assert_eq!(count().unwrap(), rows(new, mode), "{mode}");
        new.open(mode).execute(INSERT, []).unwrap();
        cluster.assert_same(mode);
    }
}

#[test]
fn the_cluster_follows_its_files_once_all_voters_agree_and_holds_open_connections_too() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "durability: async\n".into(),
        ..unset("")
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    (0..2).for_each(|index| restart(&mut cluster.nodes[index], UNSET));
    cluster.promote(0);
    let _open = create(&cluster.nodes[0], "a.db", "wal");
    wait_for("the primary to name the next step", || {
        cluster.nodes[0].log().contains("node2 asks for `async`")
    });
    assert_eq!(durability(&cluster), "async");
    wait_for("the finding", || {
        (status(&cluster.nodes[2]).to_string()).contains("durability-not-in-force")
    });

    restart(&mut cluster.nodes[2], UNSET);
    wait_for("the switch", || durability(&cluster) == "quorum");
    assert_eq!(status(&cluster.nodes[0])["unheld"], serde_json::json!([]));
}

#[test]
fn voters_that_ask_for_different_safe_values_get_quorum_until_they_agree() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(
        dir.path(),
        3,
        &Options {
            keys: "durability: async\n".into(),
            ..unset("")
        },
    );
    for (node, keys) in
        cluster
            .nodes
            .iter_mut()
            .zip(["durability: gated\n", "durability: gated\n", UNSET])
    {
        restart(node, keys);
    }
    wait_for("the switch", || durability(&cluster) == "quorum");
    restart(&mut cluster.nodes[2], "durability: gated\n");
    wait_for("the files to count", || durability(&cluster) == "gated");
}

#[test]
fn only_a_new_witness_must_name_a_durability() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(3);
    let node = |index| {
        let options = Options {
            lease_keys: format!(", witness: {}", index == 2),
            ..Options::default()
        };
        Node::elector(dir.path(), index, &ports, options)
    };
    let mut cluster = Cluster {
        nodes: (0..3).map(node).collect(),
    };
    let witness = &mut cluster.nodes[2];
    witness.options.keys = UNSET.into();
    witness.spawn();
    assert!(!witness.wait_until_ready_or_ended());
    assert!(witness.log().contains("a witness must name one"));
    witness.options.keys.clear();
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.wait_until_all_vote();
    restart(&mut cluster.nodes[2], UNSET);
    assert_eq!(durability(&cluster), "async");
}

#[test]
fn a_command_holds_until_the_files_change() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &unset(""));
    succeeds(&cluster.nodes[0], &["cluster", "durability", "async"]);
    restart(&mut cluster.nodes[0], "durability: quorum\n");
    assert_eq!(durability(&cluster), "async");
    restart(&mut cluster.nodes[0], "durability: gated\n");
    wait_for("the switch", || durability(&cluster) == "gated");
}

/// Makes a node whose file has no section `lease`.
fn one_machine(dir: &Path, port: u16) -> Node {
    let mut node = Node::elector(dir, 0, &[port], Options::default());
    let home = node.dir.display();
    node.options.config = Some(format!(
        "data: {{dir: {home}/data}}\nfuse: {{dir: {home}/mnt}}\nhttp: {{addr: '127.0.0.1:{port}'}}\n"
    ));
    node
}

#[test]
fn one_machine_needs_no_lease_and_keeps_its_commits_through_a_kill() {
    let dir = litefs_testkit::fixture!();
    let mut node = one_machine(dir.path(), free_ports(1)[0]);
    node.launch();
    assert_eq!(status(&node)["durability"], "quorum");
    let db = create(&node, "a.db", "wal");
    (0..20).for_each(|_| _ = db.execute(INSERT, []).unwrap());
    node.kill();
    drop(db);
    node.launch();
    assert_eq!(rows(&node, "a.db"), 20);
}

#[test]
fn a_connection_of_the_only_voter_waits_for_a_node_that_joins_later() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &unset(""));
    let db = create(&cluster.nodes[0], "a.db", "wal");
    let ports = [cluster.nodes[0].port, free_ports(1)[0]];
    (cluster.nodes).push(Node::elector(dir.path(), 1, &ports, unset("")));
    cluster.nodes[1].launch();
    cluster.wait_until_all_vote();
    db.execute(INSERT, []).unwrap();
    cluster.nodes[1].kill();
    db.busy_timeout(Duration::ZERO).unwrap();
    assert!(db.execute(INSERT, []).is_err());
}

/// A kill of the daemon and its guard loses the kernel's cache, and leaves the backing files.
#[test]
fn a_fixed_primary_without_passthrough_leaves_no_commit_in_the_kernels_cache() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        lease_keys: String::new(),
        ..unset(", passthrough: off")
    };
    let node = Node::primary_with(dir.path(), options);
    let db = create(&node, "a.db", "wal");
    for no in 0..20 {
        let text = format!("row number {no} of the test");
        db.execute("INSERT INTO t VALUES(?)", [&text]).unwrap();
        let wal = std::fs::read(node.data().join("files/a.db-wal")).unwrap();
        assert!(wal.windows(text.len()).any(|it| it == text.as_bytes()));
    }
}
