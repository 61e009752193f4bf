//! What is left of databases that were removed, on all nodes, and what becomes of their names.

use std::fs;

use rusqlite::Connection;

use crate::harness::{Cluster, Node, Options, assert_same, wait_for};

/// History is kept for a moment.
fn brief() -> Options {
    Options {
        data_keys: ", retention: 50ms, retention-monitor-interval: 20ms".into(),
        ..Options::default()
    }
}

fn make(node: &Node, name: &str) {
    let db: Connection = node.open(name);
    db.execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(1)")
        .unwrap();
}

/// Number of the last transaction of a database.
fn txid(node: &Node, name: &str) -> u64 {
    let pos = node.pos(name).unwrap();
    u64::from_str_radix(pos.split('/').next().unwrap(), 16).unwrap()
}

fn directories(node: &Node) -> usize {
    fs::read_dir(node.data().join("dbs")).unwrap().count()
}

fn open_files(node: &Node) -> usize {
    fs::read_dir(format!("/proc/{}/fd", node.pid()))
        .unwrap()
        .count()
}

fn wait_until_forgotten(node: &Node) {
    wait_for("removed databases to be forgotten", || {
        directories(node) == 1
    });
}

#[test]
fn a_recreated_database_continues_after_the_position_of_the_removed_one() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary_with(dir.path(), brief());
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, brief());
    make(&primary, "stays.db");
    assert_same(&primary, &replica, "stays.db");
    let before = [open_files(&primary), open_files(&replica)];
    for i in 0..30 {
        make(&primary, &format!("{i}.db"));
        if i == 7 {
            assert_same(&primary, &replica, "7.db");
        }
        fs::remove_file(primary.path(&format!("{i}.db"))).unwrap();
    }
    for (node, before) in [&primary, &replica].into_iter().zip(before) {
        wait_until_forgotten(node);
        wait_for("files to be closed", || open_files(node) <= before);
        let status = node.ask("GET", "/v1/status").unwrap();
        assert!(status.contains("stays.db") && !status.contains("7.db"));
    }
    for restarted in [false, true] {
        if restarted {
            primary.stop();
            replica.kill();
            primary.launch();
            replica.launch();
        }
        let name = ["7.db", "8.db"][usize::from(restarted)];
        make(&primary, name);
        // Two transactions, and the removal, came before.
        assert!(txid(&primary, name) > 3, "{}", txid(&primary, name));
        assert_same(&primary, &replica, name);
    }
}

#[test]
fn a_replica_that_was_away_for_longer_than_history_is_kept_loses_what_was_removed() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary_with(dir.path(), brief());
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, brief());
    for name in ["stays.db", "gone.db", "again.db"] {
        make(&primary, name);
        assert_same(&primary, &replica, name);
    }
    replica.stop();
    fs::remove_file(primary.path("gone.db")).unwrap();
    fs::remove_file(primary.path("again.db")).unwrap();
    wait_until_forgotten(&primary);
    primary.stop();
    primary.launch();
    let db = primary.open("again.db");
    db.execute_batch("CREATE TABLE other(v); INSERT INTO other VALUES(2)")
        .unwrap();
    replica.launch();
    wait_for("the removal to arrive", || {
        !replica.path("gone.db").exists()
    });
    assert_same(&primary, &replica, "again.db");
    assert_same(&primary, &replica, "stays.db");
}

/// A node that never heard of the databases becomes the primary, and a name is used again there.
#[test]
#[ignore = "nightly"]
fn a_new_node_leads_after_databases_were_removed() {
    litefs_testkit::require_mount!();
    for options in [Options::default(), brief()] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let primary = cluster.primary();
        for name in ["stays.db", "gone.db"] {
            make(&cluster.nodes[primary], name);
            cluster.wait_until_level(name);
        }
        let last = txid(&cluster.nodes[primary], "gone.db");
        fs::remove_file(cluster.nodes[primary].path("gone.db")).unwrap();
        if !options.data_keys.is_empty() {
            wait_until_forgotten(&cluster.nodes[primary]);
        }
        let new = cluster.others(primary)[0];
        cluster.nodes[new].stop();
        fs::remove_dir_all(cluster.nodes[new].data()).unwrap();
        cluster.nodes[new].launch();
        cluster.wait_until_all_vote();
        cluster.promote(new);
        make(&cluster.nodes[new], "gone.db");
        let next = txid(&cluster.nodes[new], "gone.db");
        assert!(next > last + 1, "{next} after {last} and the removal");
        cluster.assert_same("gone.db");
        cluster.assert_same("stays.db");
    }
}

#[test]
fn a_node_killed_while_it_forgets_a_database_knows_where_it_ended() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary_with(dir.path(), brief());
    let steps = litefs::steps().into_iter();
    let steps = steps.filter(|step| step.starts_with("store.removed:") && !step.ends_with(":load"));
    let mut last = 0;
    // The first line makes the file, later ones are added to it.
    let steps: Vec<&str> = steps.collect();
    for step in steps.iter().chain(&steps) {
        make(&node, "a.db");
        let now = txid(&node, "a.db");
        assert!(now > last, "{step}: {now} after {last}");
        last = now;
        node.stop();
        node.options.env = vec![("LITEFS_CRASH_AT".into(), format!("{step}:1"))];
        node.launch();
        fs::remove_file(node.path("a.db")).unwrap();
        let is_over = |node: &mut Node| node.has_ended() || directories(node) == 0;
        wait_for("the node to die, or to forget", || is_over(&mut node));
        node.kill();
        node.options.env = Vec::new();
        node.launch();
    }
}

#[test]
fn a_connection_on_a_replica_never_reads_the_database_from_before_a_restore() {
    for keys in crate::old_kernels::BOTH_PATHS {
        for more in ["", "write-forwarding: sqlite\n"] {
            let dir = litefs_testkit::fixture!();
            let options = Options {
                fuse_keys: keys.into(),
                keys: more.into(),
                ..Options::default()
            };
            let primary = Node::primary_with(dir.path(), options.clone());
            let replica = Node::replica_with(dir.path(), "replica", &primary, options);
            for name in ["wal", "delete"] {
                let make = |value: &str| {
                    let table = format!("CREATE TABLE t AS SELECT '{value}' AS v");
                    let sql = format!("PRAGMA journal_mode={name}; {table}");
                    primary.open(name).execute_batch(&sql).unwrap();
                    assert_same(&primary, &replica, name);
                };
                let read = |db: &Connection| {
                    db.query_row("SELECT v FROM t", [], |row| row.get::<_, String>(0))
                };
                make("old");
                let old = replica.open(name);
                assert_eq!(read(&old).unwrap(), "old");
                fs::remove_file(primary.path(name)).unwrap();
                wait_for("the removal", || !replica.path(name).exists());
                make("new");
                let error = read(&old).unwrap_err().sqlite_error_code();
                assert_eq!(error, Some(rusqlite::ErrorCode::SystemIoFailure));
                drop(old);
                assert_eq!(read(&replica.open(name)).unwrap(), "new");
            }
        }
    }
}
