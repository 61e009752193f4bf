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

#[test]
fn a_copy_of_a_quiet_database_file_on_a_replica_has_all_commits() {
    for (keys, mode) in PATHS.into_iter().zip(["delete", "wal"]) {
        let dir = litefs_testkit::fixture!();
        let primary = Node::primary(dir.path(), keys);
        let replica = Node::replica(dir.path(), "replica", &primary, keys);
        let writer = create(&primary, "a.db", mode);
        assert_same(&primary, &replica, "a.db");
        let reader = replica.open("a.db");
        for _ in 0..2 {
            let rows = count(&reader) + 1;
            insert(&writer, "new").unwrap();
            wait_for("the file to have the row", || {
                // By another process: closing the file here would release the reader's locks.
                let (from, to) = (replica.path("a.db"), dir.path().join("copy.db"));
                assert!(
                    Command::new("cp")
                        .args([&from, &to])
                        .status()
                        .unwrap()
                        .success()
                );
                count(&Connection::open(to).unwrap()) == rows
            });
        }
    }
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
