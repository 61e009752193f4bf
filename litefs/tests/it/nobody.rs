//! Programs and daemons that are not root's. For these daemons `/dev/fuse` is open to them as on any Debian, here in a mount namespace of each node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::find_program;
use crate::harness::{Cluster, NOBODY, Node, Options, wait_for};

const TOOLS: [&str; 5] = ["unshare", "nsenter", "setpriv", "fusermount3", "sqlite3"];

/// Opens `/dev/fuse` to all, in this namespace, and runs the rest as nobody.
const AS_NOBODY: &str = "set -e; mkdir -p $0; mount -t tmpfs -o dev tmpfs $0; mknod -m 666 $0/fuse c 10 229; \
    mount --bind $0/fuse /dev/fuse; exec setpriv --reuid=65534 --regid=65534 --clear-groups \"$@\"";

fn options(dir: &Path) -> Options {
    let device = dir.join("dev").display().to_string();
    Options {
        as_nobody_by: [
            "unshare",
            "-m",
            "--propagation",
            "private",
            "sh",
            "-c",
            AS_NOBODY,
            &device,
        ]
        .map(str::to_owned)
        .to_vec(),
        ..Options::default()
    }
}

/// Other tests leave the file of `sqlite-preload` where all users can read it.
fn hide_roots_library(options: &mut Options) {
    let hide = "for dir in /run/litefs-preload /var/cache/litefs-preload; do \
                [ ! -d $dir ] || mount -t tmpfs -o mode=755 tmpfs $dir; done";
    let script = options.as_nobody_by.iter_mut().find(|it| *it == AS_NOBODY);
    *script.unwrap() = format!("{hide}; {AS_NOBODY}");
}

/// Runs a shell as nobody where the node's mount is to be seen, in the mount; returns what it printed.
fn sh(node: &Node, script: &str) -> String {
    let done = Command::new("nsenter")
        .args(["-m", "-t", &node.pid().to_string(), "--"])
        .args([
            "setpriv",
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
            "sh",
            "-ec",
        ])
        .arg(format!("cd {}/mnt; {script}", node.dir.display()))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stdout).into_owned();
    let errors = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{script}: {said}{errors}");
    said
}

#[test]
fn a_node_without_a_place_for_the_library_forwards_writes_in_the_slow_way_and_says_so() {
    let dir = litefs_testkit::fixture!();
    if let Some(missing) = TOOLS.iter().find(|t| find_program(t, "").is_none()) {
        litefs_testkit::skip!("{missing} is not installed");
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(env!("CARGO_BIN_EXE_litefs"), dir.path().join("litefs")).unwrap();
    let mut options = options(dir.path());
    options.keys += "write-forwarding: sqlite-preload\n";
    // Other users could move data.dir, and root's file is out of sight.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    hide_roots_library(&mut options);
    let primary = Node::primary_with(dir.path(), options.clone());
    let replica = Node::replica_with(dir.path(), "replica", &primary, options);
    sh(&primary, "sqlite3 a.db 'CREATE TABLE t(v)'");
    wait_for("the database", || {
        !sh(&replica, "find . -name a.db -size +0").is_empty()
    });
    sh(&replica, "sqlite3 a.db 'INSERT INTO t VALUES(7)'");
    assert_eq!(sh(&primary, "sqlite3 a.db 'SELECT v FROM t'"), "7\n");
    let said = crate::refused_locks::doctor(&replica);
    assert!(said.contains("slow-write-forwarding"), "{said}");
}

#[test]
fn the_library_needs_neither_root_nor_the_tracepoint() {
    let dir = litefs_testkit::fixture!();
    if let Some(missing) = TOOLS.iter().find(|t| find_program(t, "").is_none()) {
        litefs_testkit::skip!("{missing} is not installed");
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let litefs = dir.path().join("litefs");
    fs::copy(env!("CARGO_BIN_EXE_litefs"), &litefs).unwrap();
    let mut options = options(dir.path());
    options.keys += "write-forwarding: sqlite-preload\n";
    hide_roots_library(&mut options);
    let primary = Node::primary_with(dir.path(), options.clone());
    let replica = Node::replica_with(dir.path(), "replica", &primary, options);
    sh(&primary, "sqlite3 a.db 'CREATE TABLE t(v)'");
    wait_for("the database", || {
        !sh(&replica, "find . -name a.db -size +0").is_empty()
    });
    let write = "sqlite3 a.db 'INSERT INTO t VALUES(7)'";
    assert!(sh(&replica, &format!("! {write} 2>&1")).contains("database is locked"));
    let run = format!(
        "{} run --url=http://127.0.0.1:{}",
        litefs.display(),
        replica.port
    );
    sh(&replica, &format!("{run} -- {write}"));
    let read = "sqlite3 -cmd '.timeout 10000' a.db 'SELECT v FROM t'";
    assert_eq!(sh(&primary, read), "7\n");
    let said = crate::refused_locks::doctor(&replica);
    assert!(said.contains("is `sqlite-preload`"), "{said}");
}

#[test]
fn nodes_without_root_replicate_and_survive_their_daemon() {
    litefs_testkit::require_mount!();
    if let Some(missing) = TOOLS.iter().find(|t| find_program(t, "").is_none()) {
        litefs_testkit::skip!("{missing} is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(env!("CARGO_BIN_EXE_litefs"), dir.path().join("litefs")).unwrap();
    let mut primary = Node::primary_with(dir.path(), options(dir.path()));
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, options(dir.path()));
    let modes = ["wal", "delete", "truncate", "persist", "memory", "off"];
    let count = |node: &Node, mode: &str| {
        sh(
            node,
            &format!(
                "[ ! -e {mode}.db ] || sqlite3 -readonly {mode}.db 'PRAGMA busy_timeout=9000; SELECT count(*) FROM t; PRAGMA integrity_check'"
            ),
        )
    };
    let mut want = String::new();
    for round in 1..=3 {
        for mode in modes {
            sh(
                &primary,
                &format!(
                    "sqlite3 {mode}.db 'PRAGMA journal_mode={mode}; CREATE TABLE IF NOT EXISTS t(x); \
                     INSERT INTO t VALUES(randomblob(5000)),(2)'"
                ),
            );
        }
        want = format!("9000\n{}\nok\n", 2 * round);
        for mode in modes {
            assert_eq!(count(&primary, mode), want, "{mode}");
            wait_for(mode, || count(&replica, mode) == want);
        }
        // The mount goes with its namespace, and that with its last process.
        primary.kill();
        primary.launch();
        if round == 2 {
            replica.kill();
            replica.launch();
        }
    }
    for mode in modes {
        assert_eq!(count(&primary, mode), want, "{mode}");
    }
    let script = "mkdir -p a/b; echo text >a/b/f; chmod 600 a/b/f; ln a/b/f g; ln -s a/b/f s; mv a c; cat c/b/f g; \
         ! cat s 2>/dev/null; truncate -s 3 g; stat -c '%s %h %a' c/b/f; rm g s; rm -r c; ls";
    let said = sh(&primary, script);
    assert!(said.starts_with("text\ntext\n3 2 600\n"), "{said}");
    assert!(
        primary.log().contains("passthrough=false"),
        "the kernel needs root for passthrough"
    );
}

/// What came by replication is theirs too once their node is the primary.
#[test]
fn a_start_that_cannot_use_the_device_names_the_device() {
    let dir = litefs_testkit::fixture!();
    if let Some(missing) = TOOLS.iter().find(|t| find_program(t, "").is_none()) {
        litefs_testkit::skip!("{missing} is not installed");
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(env!("CARGO_BIN_EXE_litefs"), dir.path().join("litefs")).unwrap();
    let mut node = Node::primary_with(dir.path(), options(dir.path()));
    node.stop();
    let cases = [
        ("-m 666", "-m 600", "cannot open /dev/fuse"),
        (
            "--bind $0/fuse /dev/fuse",
            "-t tmpfs tmpfs /dev",
            "no /dev/fuse",
        ),
    ];
    for (usual, broken, message) in cases {
        let command = options(dir.path()).as_nobody_by.into_iter();
        node.options.as_nobody_by = command.map(|word| word.replace(usual, broken)).collect();
        node.spawn();
        assert!(!node.wait_until_ready_or_ended());
        assert!(node.log().contains(message), "{}", node.log());
    }
}

#[test]
fn programs_of_another_user_than_the_daemon_write_on_every_node() {
    litefs_testkit::require_mount!();
    if let Some(missing) = TOOLS.iter().find(|t| find_program(t, "").is_none()) {
        litefs_testkit::skip!("{missing} is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let options = Options {
        fuse_keys: ", allow-other: true".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    for node in &cluster.nodes {
        std::os::unix::fs::chown(node.path(""), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    let dbs = ["wal", "delete"];
    for turn in 1..=3 {
        let primary = cluster.primary();
        for mode in dbs {
            sh(
                &cluster.nodes[primary],
                &format!(
                    "umask 077; mkdir -p in; sqlite3 in/{mode}.db 'PRAGMA busy_timeout=9000; PRAGMA journal_mode={mode}; \
                     CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES(1)'"
                ),
            );
            cluster.wait_until_level(&format!("in/{mode}.db"));
        }
        for node in &cluster.nodes {
            for mode in dbs {
                let seen = sh(
                    node,
                    &format!("sqlite3 in/{mode}.db 'SELECT count(*) FROM t'"),
                );
                assert_eq!(seen, format!("{turn}\n"), "{mode}");
            }
        }
        cluster.promote(cluster.others(primary)[0]);
    }
}
