//! The mount of a replica, as tools and other users see it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rusqlite::Connection;

use crate::election::create;
use crate::harness::{Cluster, NOBODY, Node, Options, assert_same, wait_for};
use crate::loans::{count, insert};

const PATHS: [&str; 2] = ["", ", passthrough: \"off\""];

/// Copies `a.db` by another process: closing the file here would release this one's locks. Returns
/// the rows of the copy, unless the tool fails.
fn copied_rows(node: &Node, flag: &str) -> Option<i64> {
    let copy = node.dir.join("copy.db");
    let mut cp = Command::new("cp");
    let status = cp.arg(flag).arg(node.path("a.db")).arg(&copy).status();
    (status.unwrap().success()).then(|| count(&Connection::open(copy).unwrap()))
}

#[test]
fn a_copy_of_a_database_file_on_a_replica_has_all_commits() {
    for (keys, mode) in PATHS
        .into_iter()
        .flat_map(|it| [(it, "delete"), (it, "wal")])
    {
        let dir = litefs_testkit::fixture!();
        let primary = Node::primary(dir.path(), keys);
        let keys = format!("{keys}, replica-wal: always");
        let replica = Node::replica(dir.path(), "replica", &primary, &keys);
        let writer = create(&primary, "a.db", mode);
        assert_same(&primary, &replica, "a.db");
        let reader = replica.open("a.db");
        for (rows, flag) in (1..).zip(["-f", "-a", "-f"]) {
            insert(&writer, "new").unwrap();
            wait_for("the row", || replica.pos("a.db") == primary.pos("a.db"));
            assert_eq!(count(&reader), rows);
            assert_eq!(copied_rows(&replica, flag), Some(rows), "{mode}{keys}");
        }
    }
}

#[test]
fn a_copy_succeeds_beside_a_wal_that_has_outlasted_its_mode() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    insert(&create(&node, "a.db", "wal"), "new").unwrap();
    let mut shell = Command::new("sqlite3");
    shell
        .arg(node.path("a.db"))
        .arg("INSERT INTO t(v) VALUES(2)");
    shell.args([".filectrl persist_wal 1", "PRAGMA journal_mode=delete"]);
    assert!(shell.output().unwrap().status.success());
    assert!(fs::metadata(node.path("a.db-wal")).unwrap().len() > 32);
    assert_eq!(copied_rows(&node, "-f"), Some(2));
}

#[test]
fn a_copy_fails_while_commits_are_only_in_an_added_wal_and_sqlite_reads_on() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        fuse_keys: ", replica-wal: always".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    let next = cluster.others(cluster.primary())[0];
    let (primary, replica) = (&cluster.nodes[cluster.primary()], &cluster.nodes[next]);
    let writer = create(primary, "a.db", "delete");
    cluster.wait_until_level("a.db");
    let reader = replica.open("a.db");
    reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
    insert(&writer, "new").unwrap();
    cluster.wait_until_level("a.db");
    assert_eq!(copied_rows(replica, "-a"), None);
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY;
    let only_reads = Connection::open_with_flags(replica.path("a.db"), flags);
    assert_eq!(count(&only_reads.unwrap()), 1);
    reader.execute_batch("COMMIT").unwrap();
    assert_eq!(copied_rows(replica, "-a"), Some(1));

    cluster.promote(next);
    insert(&reader, "on the new primary").unwrap();
    assert_eq!(copied_rows(replica, "-f"), None);
    (reader.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")).unwrap();
    assert_eq!(copied_rows(replica, "-f"), Some(2));
}

#[test]
fn a_listing_on_a_replica_follows_the_databases() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let listed = || fs::read_dir(replica.path("")).unwrap().count();
    for before in 0..3 {
        assert_eq!(listed(), before);
        drop(create(&primary, &format!("{before}.db"), "delete"));
        wait_for("the new database to be listed", || listed() == before + 1);
    }
    fs::remove_file(primary.path("1.db")).unwrap();
    wait_for("the removed one to go", || listed() == 2);
}

#[test]
fn a_user_who_may_only_read_sees_each_commit_on_a_replica() {
    let Some(sqlite3) = crate::find_program("sqlite3", "SQLITE3") else {
        return;
    };
    if !rustix::process::geteuid().is_root() {
        litefs_testkit::skip!("needs root");
    }
    for keys in PATHS {
        let dir = litefs_testkit::fixture!();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let primary = Node::primary(dir.path(), "");
        let keys = format!("{keys}, allow-other: true");
        let replica = Node::replica(dir.path(), "replica", &primary, &keys);
        fs::set_permissions(replica.path(""), fs::Permissions::from_mode(0o755)).unwrap();
        let writer = create(&primary, "a.db", "delete");
        for _ in 0..5 {
            insert(&writer, "new").unwrap();
            wait_for("the commit", || replica.pos("a.db") == primary.pos("a.db"));
            let mut read = Command::new(&sqlite3);
            read.arg("-readonly").arg(replica.path("a.db"));
            let read = read
                .arg("SELECT count(*) FROM t")
                .uid(NOBODY)
                .gid(NOBODY)
                .output()
                .unwrap();
            assert_eq!(
                read.stdout,
                format!("{}\n", count(&writer)).as_bytes(),
                "{read:?}"
            );
        }
    }
}

#[test]
#[ignore = "nightly"]
fn removing_the_wal_on_a_replica_succeeds_and_changes_nothing() {
    for keys in PATHS {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: keys.into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let writer = create(&cluster.nodes[cluster.primary()], "a.db", "wal");
        let replica = &cluster.nodes[cluster.others(cluster.primary())[0]];
        cluster.assert_same("a.db");
        let mut readers = Vec::new();
        for rows in 1..=2 {
            fs::remove_file(replica.path("a.db-wal")).unwrap();
            fs::remove_file(replica.path("a.db-shm")).unwrap();
            readers.push(replica.open("a.db"));
            insert(&writer, "new").unwrap();
            for reader in &readers {
                wait_for("the row", || count(reader) == rows);
                reader.busy_timeout(std::time::Duration::ZERO).unwrap();
                let refused = insert(reader, "on a replica").unwrap_err();
                assert_eq!(
                    refused.sqlite_error_code(),
                    Some(rusqlite::ErrorCode::DatabaseBusy)
                );
            }
        }
    }
}
