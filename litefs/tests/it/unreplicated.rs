//! Data in the mount that other nodes do not get: it is refused, or the log and the status name it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use crate::cli_cluster::succeeds;
use crate::find_program;
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::old_kernels::BOTH_PATHS;

fn create(path: &Path) -> rusqlite::Result<()> {
    rusqlite::Connection::open(path)?.execute_batch("CREATE TABLE t(v)")
}

/// Waits until `litefs status` names exactly these paths.
fn wait_until_named(node: &Node, paths: &[&str]) {
    wait_for(&format!("the status to name {paths:?}"), || {
        let status = succeeds(node, &["status"]);
        let lines = status
            .lines()
            .filter_map(|line| line.strip_prefix("not replicated: "));
        lines
            .filter_map(|line| line.split(' ').next())
            .eq(paths.iter().copied())
    });
}

#[test]
fn the_log_and_the_status_name_unreplicated_data_until_it_is_mended() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let latin = primary.path("").join(OsStr::from_bytes(b"caf\xe9.db"));
    create(&latin).unwrap_err();
    assert!(primary.log().contains("give it another name"));
    create(&dir.path().join("source.db")).unwrap();
    fs::copy(dir.path().join("source.db"), &latin).unwrap();
    for name in ["outside", "shared"] {
        fs::create_dir(dir.path().join(name)).unwrap();
        symlink(dir.path().join(name), primary.path(name)).unwrap();
    }
    symlink("../out.db", primary.path("link.db")).unwrap();
    symlink("tenants/0.db", primary.path("inside.db")).unwrap();
    create(&primary.path("link.db")).unwrap();
    create(&primary.path("outside/a.db")).unwrap();
    fs::create_dir(primary.path("tenants")).unwrap();
    for n in 0..10 {
        create(&primary.path(&format!("tenants/{n}.db"))).unwrap();
        fs::create_dir_all(primary.path(&format!("uploads/{n}"))).unwrap();
        fs::write(primary.path(&format!("uploads/{n}/a.png")), "picture").unwrap();
        fs::write(primary.path(&format!("shared/{n}.png")), "picture").unwrap();
    }
    wait_until_named(&replica, &["caf\\xe9.db", "link.db", "outside", "uploads"]);

    #[expect(clippy::disallowed_methods, reason = "what a user does in the mount")]
    fs::rename(&latin, primary.path("café.db")).unwrap();
    fs::remove_file(primary.path("link.db")).unwrap();
    fs::remove_file(primary.path("outside/a.db")).unwrap();
    fs::remove_dir_all(primary.path("uploads")).unwrap();
    wait_until_named(&replica, &[]);
    assert_same(&primary, &replica, "café.db");
    let log = primary.log();
    for (remedy, count) in [
        ("rename it", 1),
        ("move the database", 2),
        ("name it in files.paths", 1),
    ] {
        assert_eq!(log.matches(remedy).count(), count, "{remedy}: {log}");
    }
}

#[test]
fn the_log_of_turso_is_named_while_it_has_bytes() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    for name in ["a.db", "b.sqlite"] {
        create(&node.path(name)).unwrap();
    }
    let logs = ["a.db-log", "b.db-log", "b.sqlite-log"];
    for name in logs.iter().chain(&["access-log"]) {
        fs::write(node.path(name), "2LML").unwrap();
    }
    wait_until_named(&node, &logs);
    for name in logs {
        fs::write(node.path(name), "").unwrap();
    }
    wait_until_named(&node, &[]);
}

#[test]
fn the_status_does_not_list_a_removed_database() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    for name in ["kept.db", "gone.db"] {
        create(&primary.path(name)).unwrap();
        assert_same(&primary, &replica, name);
    }
    fs::remove_file(primary.path("gone.db")).unwrap();
    for node in [&primary, &replica] {
        let status = succeeds(node, &["status"]);
        assert!(
            status.contains("kept.db") && !status.contains("gone.db"),
            "{status}"
        );
    }
}

#[test]
fn a_file_with_two_names_becomes_a_database_only_when_one_is_left() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 1, &Options::default());
    let source = dir.path().join("source.db");
    create(&source).unwrap();
    for node in [
        &cluster.nodes[cluster.primary()],
        &Node::primary(dir.path(), ""),
    ] {
        let (a, b) = (node.path("a.db"), node.path("b.db"));
        fs::write(&a, "").unwrap();
        fs::hard_link(&a, &b).unwrap();
        assert!(create(&a).is_err() && create(&b).is_err());
        assert!(node.log().contains("remove the other names"));

        // A copy has no journal that could be refused.
        fs::copy(&source, &a).unwrap();
        wait_until_named(node, &["a.db", "b.db"]);
        assert_eq!((node.pos("a.db"), node.pos("b.db")), (None, None));
        fs::remove_file(&b).unwrap();
        wait_for("the database", || node.pos("a.db").is_some());
        node.open("a.db")
            .execute("INSERT INTO t VALUES(1)", [])
            .unwrap();

        fs::write(&a, "").unwrap();
        assert!(fs::hard_link(&a, &b).is_err());
    }
}

#[test]
fn a_database_without_a_header_takes_no_commit_and_stays_readable() {
    let Some(sqlcipher) = find_program("sqlcipher", "SQLCIPHER") else {
        return;
    };
    let run = |path: &Path, sql: &str| {
        let mut tool = Command::new(&sqlcipher);
        let output = (tool
            .arg("-bail")
            .arg(path)
            .arg(format!("PRAGMA key='a key'; {sql}")))
        .output()
        .unwrap();
        (output.status.success()).then(|| String::from_utf8(output.stdout).unwrap())
    };
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let node = Node::primary(dir.path(), keys);
        for mode in ["delete", "truncate", "wal", "memory"] {
            let (outside, path) = (dir.path().join(mode), node.path(mode));
            let setup = format!(
                "PRAGMA journal_mode={mode}; CREATE TABLE t(v); INSERT INTO t VALUES('old')"
            );
            assert_eq!(run(&path, &setup), None, "{mode}{keys}");
            assert_eq!(run(&path, "SELECT * FROM t"), None, "{mode}{keys}");
            run(&outside, &setup).unwrap();
            let path = path.with_extension("copy");
            fs::copy(&outside, &path).unwrap();
            assert_eq!(
                run(
                    &path,
                    &format!("PRAGMA journal_mode={mode}; UPDATE t SET v='new'")
                ),
                None,
                "{mode}{keys}"
            );
            assert!(run(&path, "SELECT * FROM t").unwrap().ends_with("old\n"));
        }
        assert!(node.log().contains("cipher_plaintext_header_size"));
    }
}

#[test]
fn other_programs_use_the_suffixes_of_sqlite_freely() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    for name in ["queue", "queue-wal", "queue-journal"] {
        fs::write(node.path(name), [7; 4096]).unwrap();
        assert_eq!(fs::read(node.path(name)).unwrap(), [7; 4096]);
    }
}

#[test]
fn a_replica_refuses_the_copy_of_a_database_and_takes_other_files() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let primary = Node::primary(dir.path(), keys);
        let replica = Node::replica(dir.path(), "replica", &primary, keys);
        let source = dir.path().join("source.db");
        create(&source).unwrap();
        // The second attempt finds the empty file of the first.
        for _ in 0..2 {
            let error = fs::copy(&source, replica.path("a.db")).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
        }
        assert!(replica.log().contains("litefs import"));
        fs::write(replica.path("notes"), "text").unwrap();
        assert_eq!(fs::read(replica.path("notes")).unwrap(), b"text");
        fs::copy(&source, primary.path("a.db")).unwrap();
        assert_same(&primary, &replica, "a.db");
    }
}

#[test]
fn a_transaction_over_two_databases_is_refused_once_programs_read_on_a_replica() {
    for (keys, mode) in BOTH_PATHS.into_iter().zip(["delete", "persist"]) {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: keys.into(),
            keys: "write-forwarding: sqlite\n".into(),
            ..Options::default()
        };
        let primary = Node::primary_with(dir.path(), options.clone());
        let db = primary.open("a.db");
        for (name, path) in [
            ("b", primary.path("b.db")),
            ("outside", dir.path().join("c.db")),
        ] {
            db.execute("ATTACH ? AS ?", [path.to_str().unwrap(), name])
                .unwrap();
        }
        let tables = "CREATE TABLE t(v); CREATE TABLE b.t(v); CREATE TABLE outside.t(v)";
        (db.execute_batch(&format!("PRAGMA journal_mode={mode}; {tables}"))).unwrap();
        let write = |other: &str| {
            db.execute_batch(&format!(
                "BEGIN; INSERT INTO main.t VALUES(1); INSERT INTO {other}.t VALUES(1); COMMIT"
            ))
        };
        write("b").unwrap();
        let replica = Node::replica_with(dir.path(), "replica", &primary, options);
        assert_same(&primary, &replica, "a.db");
        write("b").unwrap_err();
        assert!(primary.log().contains("would see half"));
        write("outside").unwrap();
        for (name, row_count) in [("a.db", 2), ("b.db", 1)] {
            assert_same(&primary, &replica, name);
            assert_eq!(crate::loans::count(&replica.open(name)), row_count);
        }
    }
}
