//! Backups of whole nodes, in a directory. `scripts/check-backup` has the soak and real buckets.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use rusqlite::Connection;

use crate::harness::{Cluster, Node, Options, wait_for};

fn options(store: &Path, more: &str) -> Options {
    Options {
        keys: format!(
            "memory: 32MiB\nbackup: {{url: \"file://{}\"{more}}}",
            store.display()
        ),
        ..Options::default()
    }
}

/// Runs a command that must succeed, and returns its output.
fn litefs(args: &[&str]) -> String {
    let done = Command::new(env!("CARGO_BIN_EXE_litefs"))
        .args(args)
        .output()
        .unwrap();
    assert!(
        done.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    String::from_utf8(done.stdout).unwrap()
}

fn ask(node: &Node, command: &str) -> String {
    let url = format!("http://127.0.0.1:{}", node.port);
    litefs(&Vec::from_iter(command.split(' ').chain(["--url", &url])))
}

fn count(db: &Connection) -> i64 {
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        .unwrap()
}

fn txid(node: &Node, name: &str) -> String {
    node.pos(name).unwrap()[..16].to_owned()
}

fn mode(node: &Node, name: &str) -> u32 {
    fs::metadata(node.path(name)).unwrap().permissions().mode() & 0o777
}

#[test]
fn a_new_cluster_begins_with_all_of_its_backup_or_not_at_all() {
    let dir = litefs_testkit::fixture!();
    let store = dir.path().join("store");
    let options = options(&store, ", restore: if-empty");
    let mut old = Node::primary_with(&dir.path().join("old"), options.clone());
    for name in ["a.db", "private.db", "removed.db"] {
        old.open(name)
            .execute_batch("CREATE TABLE t(x); INSERT INTO t VALUES (1)")
            .unwrap();
    }
    fs::set_permissions(old.path("private.db"), fs::Permissions::from_mode(0o600)).unwrap();
    old.open("private.db")
        .execute_batch("INSERT INTO t VALUES (2)")
        .unwrap();
    ask(&old, "backup now");
    fs::remove_file(old.path("removed.db")).unwrap();
    let positions = ["a.db", "private.db"].map(|name| old.pos(name));
    old.stop();

    let (snapshots, aside) = (store.join("private.db/ltx/9"), dir.path().join("aside"));
    Command::new("mv")
        .args([&snapshots, &aside])
        .status()
        .unwrap();
    let mut first = Node::elector(
        &dir.path().join("first"),
        0,
        &crate::harness::free_ports(1),
        options.clone(),
    );
    first.spawn();
    wait_for("the refusal", || {
        first.log().contains("cannot fill the new cluster")
    });
    assert!(!first.is_primary());
    first.kill();

    Command::new("mv")
        .args([&aside, &snapshots])
        .status()
        .unwrap();
    let cluster = Cluster::start(&dir.path().join("new"), 3, &options);
    for node in &cluster.nodes {
        wait_for("the databases", || {
            ["a.db", "private.db"].map(|name| node.pos(name)) == positions
        });
        wait_for("the mode", || mode(node, "private.db") == 0o600);
        assert!(!node.path("removed.db").exists());
    }
    let primary = &cluster.nodes[cluster.primary()];
    primary
        .open("a.db")
        .execute_batch("INSERT INTO t VALUES (3)")
        .unwrap();
    assert!(ask(primary, "backup verify --db a.db").contains(&primary.pos("a.db").unwrap()));
    assert_eq!(fs::read_dir(store.join("a.db/ltx/9")).unwrap().count(), 1);
}

#[test]
fn the_state_just_before_a_delete_that_is_too_large_for_the_log_is_restored() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary_with(
        dir.path(),
        options(&dir.path().join("store"), ", interval: 1h"),
    );
    let db = node.open("a.db");
    db.execute_batch(
        "PRAGMA journal_mode=wal; PRAGMA secure_delete=on; CREATE TABLE t(x);
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 4000)
         INSERT INTO t SELECT randomblob(3000) FROM n",
    )
    .unwrap();
    ask(&node, "backup now");
    db.execute_batch("INSERT INTO t VALUES ('not uploaded yet')")
        .unwrap();
    let first = txid(&node, "a.db");
    // The time is later than the last commit, and more than one commit follows it.
    let committed_ms = litefs::base::clock::wall_ms();
    wait_for("the clock", || {
        litefs::base::clock::wall_ms() > committed_ms + 1
    });
    let before = litefs_backup::show_time(committed_ms + 1);
    db.execute_batch("DELETE FROM t WHERE 1; PRAGMA user_version=1")
        .unwrap();

    let said = ask(
        &node,
        &format!("restore --db a.db --timestamp {before} --into-cluster"),
    );
    assert!(said.contains(&first), "{said}");
    assert_eq!(count(&db), 4001);
    assert!(node.log().contains("cannot be appended to the backup"));
    let (_, undo) = said.trim().split_once("to undo this: litefs ").unwrap();
    litefs(&Vec::from_iter(undo.split(' ')));
    assert_eq!(count(&db), 0);
}

#[test]
fn a_branch_of_a_private_database_is_private_and_needs_no_backup_where_the_log_reaches() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &node, "");
    let db = node.open("a.db");
    db.execute_batch("CREATE TABLE t AS SELECT randomblob(90000) AS x")
        .unwrap();
    fs::set_permissions(node.path("a.db"), fs::Permissions::from_mode(0o600)).unwrap();
    let before = txid(&node, "a.db");
    db.execute_batch("DELETE FROM t; VACUUM").unwrap();
    for (name, at, rows) in [
        ("past.db", format!(" --at {before}"), 1),
        ("now.db", String::new(), 0),
    ] {
        ask(&replica, &format!("branch a.db {name}{at}"));
        wait_for("the branch", || replica.pos(name) == node.pos(name));
        assert_eq!(
            (count(&replica.open(name)), mode(&node, name)),
            (rows, 0o600)
        );
    }
}

#[test]
fn a_removed_database_is_restored_for_its_user() {
    use std::os::unix::fs::{MetadataExt as _, chown};
    let dir = litefs_testkit::fixture!();
    let node = Node::primary_with(dir.path(), options(&dir.path().join("store"), ""));
    let path = node.path("a.db");
    node.open("a.db")
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    chown(&path, Some(1234), Some(1234)).unwrap();
    node.open("a.db")
        .execute_batch("INSERT INTO t VALUES(1)")
        .unwrap();
    ask(&node, "backup now");
    let last = txid(&node, "a.db");
    fs::remove_file(&path).unwrap();
    ask(
        &node,
        &format!("restore --db a.db --txid {last} --into-cluster"),
    );
    assert_eq!(
        (count(&node.open("a.db")), path.metadata().unwrap().uid()),
        (1, 1234)
    );
}

#[test]
fn a_node_serves_no_other_files_of_the_backups_directory() {
    let dir = litefs_testkit::fixture!();
    let store = dir.path().join("store");
    fs::create_dir_all(store.join("other")).unwrap();
    fs::write(store.join("other/secret"), "hunter2").unwrap();
    let node = Node::primary_with(dir.path(), options(&store, ""));
    for query in [
        "file?key=other/secret",
        "files?folder=other",
        "file?key=../store/other/secret",
    ] {
        let response = node.ask("GET", &format!("/v1/backup/{query}")).unwrap();
        assert!(
            response.contains("\"error\"") && !response.contains("hunter2"),
            "{response}"
        );
    }
}

/// testdata/backup-v1.tar.gz has the states of `app.db` after 1 to 40 inserts, and a removed database.
#[test]
fn a_backup_of_format_1_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup-v1.tar.gz");
    assert!(
        Command::new("tar")
            .args(["-xzf", archive, "-C"])
            .arg(dir.path())
            .status()
            .unwrap()
            .success()
    );
    let key = dir.path().join("key").display().to_string();
    for folder in ["plain", "encrypted"] {
        let url = format!("file://{}/{folder}", dir.path().display());
        let from = ["--from", &url, "--key-file", &key];
        assert!(litefs(&[&["backup", "verify"], &from[..]].concat()).contains("2 databases"));
        for txid in [2, 17, 41] {
            let (out, txid_text) = (
                dir.path().join(format!("{folder}-{txid}")),
                txid.to_string(),
            );
            let restore = [
                "restore",
                "--db",
                "app.db",
                "--txid",
                &txid_text,
                "-o",
                out.to_str().unwrap(),
            ];
            litefs(&[&restore[..], &from].concat());
            assert_eq!(count(&Connection::open(out).unwrap()), txid - 1);
        }
    }
}
