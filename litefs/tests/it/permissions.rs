//! Owners and modes on all nodes, and access control lists.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::cli_cluster::succeeds;
use crate::faults::{LITTLE_LOG, oldest_in_log};
use crate::find_program;
use crate::harness::{Cluster, NOBODY, Node, Options, assert_same, wait_for};

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> Option<u32> {
    Some(path.metadata().ok()?.mode() & 0o777)
}

fn create_private(node: &Node, name: &str) {
    fs::write(node.path(name), "").unwrap();
    chmod(&node.path(name), 0o600);
    node.open(name).execute_batch("CREATE TABLE t(v)").unwrap();
}

fn shell(node: &Node, user: u32, script: &str) -> Output {
    let mut sh = Command::new("sh");
    sh.args(["-ec", script]).current_dir(node.path(""));
    sh.uid(user).gid(user).output().unwrap()
}

#[test]
fn a_private_database_belongs_to_its_user_alone_on_every_node() {
    let dir = litefs_testkit::fixture!();
    if find_program("sqlite3", "").is_none() || !rustix::process::geteuid().is_root() {
        litefs_testkit::skip!("needs root and sqlite3");
    }
    chmod(dir.path(), 0o755);
    let options = Options {
        fuse_keys: ", allow-other: true".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    for rows in ["1\n", "2\n", "3\n"] {
        let primary = cluster.primary();
        for journal in ["wal", "delete"] {
            let name = format!("in/{journal}.db");
            let sqlite = format!("sqlite3 {name} '.timeout 30000'");
            let mut write = format!("mkdir -p in; umask 077; touch {name}; {sqlite}");
            if rows == "1\n" {
                write += &format!(" 'PRAGMA journal_mode={journal}; CREATE TABLE t(v)'");
            }
            let written = shell(
                &cluster.nodes[primary],
                NOBODY,
                &(write + " 'INSERT INTO t VALUES(1)'"),
            );
            assert!(written.status.success(), "{written:?}");
            cluster.wait_until_level(&name);
            for node in &cluster.nodes {
                let read = shell(node, NOBODY, &format!("{sqlite} 'SELECT count(*) FROM t'"));
                assert_eq!(read.stdout, rows.as_bytes(), "{read:?}");
                assert_eq!(mode(&node.path(&name)), Some(0o600));
                let denied = shell(node, NOBODY - 1, "cat in/*");
                assert!(denied.stdout.is_empty() && !denied.status.success());
            }
        }
        cluster.promote(cluster.others(primary)[0]);
    }
}

#[test]
fn a_chmod_reaches_replicas_and_their_open_companions() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let setup = "PRAGMA journal_mode=wal; CREATE TABLE t(v)";
    primary.open("a.db").execute_batch(setup).unwrap();
    assert_same(&primary, &replica, "a.db");
    let reader = replica.open("a.db");
    reader.execute_batch("SELECT * FROM t").unwrap();
    for wanted in [0o600, 0o640, 0o644] {
        chmod(&primary.path("a.db"), wanted);
        for name in ["a.db", "a.db-wal", "a.db-shm"] {
            wait_for(name, || mode(&replica.path(name)) == Some(wanted));
        }
    }
    drop(reader);
    replica.stop();
    chmod(&primary.path("a.db"), 0o600);
    replica.launch();
    wait_for("the missed chmod", || {
        mode(&replica.path("a.db")) == Some(0o600)
    });
}

#[test]
fn a_private_database_restricts_the_empty_file_that_awaits_it() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let replica = &cluster.nodes[cluster.others(primary)[0]];
    let _waiting = replica.open("a.db");
    create_private(&cluster.nodes[primary], "a.db");
    cluster.wait_until_level("a.db");
    assert_eq!(mode(&replica.path("a.db")), Some(0o600));
}

#[test]
fn a_private_database_stays_private_when_a_crash_interrupts_its_snapshot() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        data_keys: LITTLE_LOG.into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), options);
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    replica.stop();
    create_private(&primary, "a.db");
    wait_for(
        "the log to lose its start, so that a snapshot is needed",
        || {
            let insert = "INSERT INTO t VALUES(randomblob(30000))";
            primary.open("a.db").execute_batch(insert).unwrap();
            oldest_in_log(&primary.meta("a.db")) > 2
        },
    );
    for step in ["permissions:2", "permissions:4", "copy:logged"] {
        replica.options.env = vec![("LITEFS_CRASH_AT".into(), step.into())];
        replica.spawn();
        wait_for(step, || replica.has_ended());
        replica.kill();
    }
    primary.stop();
    let file = replica.data().join("files/a.db");
    assert!(!file.exists());
    replica.options.env.clear();
    replica.spawn();
    wait_for("the end of the snapshot", || file.exists());
    assert_eq!(mode(&file), Some(0o600));
}

#[test]
fn access_control_lists_are_refused_and_copies_keep_their_modes() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    let copy = "mkdir -m 750 ../d; echo text >../d/f; chmod 640 ../d/f
                cp -a ../d d; cp -a d e; cp -p d/f g; cp -a e ../back; mv ../d m
                stat -c %a d e m ../back d/f e/f g m/f ../back/f | uniq";
    let mut sh = Command::new("sh");
    let copied = sh
        .args(["-ec", copy])
        .current_dir(node.path(""))
        .output()
        .unwrap();
    assert_eq!(
        (&*copied.stdout, &*copied.stderr),
        (&b"750\n640\n"[..], &b""[..]),
        "{copied:?}"
    );

    // Version 2, then tag, rights and id: user::rwx user:nobody:--- group::r-x mask::r-x other::r-x
    let mut list = 2_u32.to_le_bytes().to_vec();
    for (tag, rights) in [(1, 7), (2, 0), (4, 5), (16, 5), (32, 5)] {
        list.extend([tag, 0, rights, 0]);
        list.extend(NOBODY.to_le_bytes());
    }
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        let set = |path| rustix::fs::setxattr(path, name, &list, XattrFlags::empty());
        assert_eq!(set(node.path("d")), Err(Errno::OPNOTSUPP));
        // A list in the data directory has no effect either, so the mount does not show it.
        if set(node.data().join("files/d")).is_ok() {
            let mut buf = [0; 256];
            assert_eq!(
                rustix::fs::getxattr(node.path("d"), name, &mut buf),
                Err(Errno::OPNOTSUPP)
            );
            let len = rustix::fs::listxattr(node.path("d"), &mut buf).unwrap();
            assert!(!String::from_utf8_lossy(&buf[..len]).contains(name));
        }
    }
}

#[test]
fn a_copy_that_an_operator_made_private_stays_so() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = primary.open("a.db");
    db.execute_batch("CREATE TABLE t(v)").unwrap();
    assert_same(&primary, &replica, "a.db");
    chmod(&replica.path("a.db"), 0o600);
    replica.stop();
    db.execute_batch("INSERT INTO t VALUES(1)").unwrap();
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    assert_eq!(mode(&replica.path("a.db")), Some(0o600));
}

#[test]
fn the_export_of_a_private_database_is_private() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    create_private(&node, "a.db");
    let usual = dir.path().join("usual");
    fs::write(&usual, "").unwrap();
    for (of_database, expected) in [(0o600, Some(0o600)), (0o666, mode(&usual))] {
        chmod(&node.path("a.db"), of_database);
        let copy = dir.path().join(format!("{of_database:o}.db"));
        let url = format!("http://127.0.0.1:{}", node.port);
        let mut export = Command::new(env!("CARGO_BIN_EXE_litefs"));
        export.args(["export", "-name", "a.db", "-url", &url]);
        assert!(export.arg(&copy).output().unwrap().status.success());
        assert_eq!(mode(&copy), expected);
    }
}

#[test]
fn only_its_user_changes_a_database_on_every_node_also_after_a_failover() {
    let dir = litefs_testkit::fixture!();
    if find_program("sqlite3", "").is_none() || !rustix::process::geteuid().is_root() {
        litefs_testkit::skip!("needs root and sqlite3");
    }
    chmod(dir.path(), 0o755);
    let options = Options {
        fuse_keys: ", allow-other: true".into(),
        lease_keys: ", ttl: 1s".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let first = cluster.primary();
    let (node, file) = (&cluster.nodes[first], dir.path().join("file"));
    let source = rusqlite::Connection::open(&file).unwrap();
    (source.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(x)")).unwrap();
    drop(source);
    let import = ["import", "--name", "in/imported.db", file.to_str().unwrap()];
    succeeds(node, &import);
    let setup = format!("chown -R {NOBODY}:{NOBODY} in");
    assert!(shell(node, 0, &setup).status.success());
    let setup = "umask 022; mkdir -m 700 vault; mkdir vault/open";
    assert!(shell(node, NOBODY, setup).status.success());
    for rows in ["1\n", "2\n"] {
        for name in ["own.db", "vault/open/a.db", "in/imported.db"] {
            let write = format!(
                "umask 022; sqlite3 {name} '.timeout 30000' 'CREATE TABLE IF NOT EXISTS t(x)' \
                 'INSERT INTO t VALUES(1); SELECT count(*) FROM t'"
            );
            let output = shell(&cluster.nodes[cluster.primary()], NOBODY, &write);
            assert_eq!(output.stdout, rows.as_bytes(), "{name}: {output:?}");
            cluster.wait_until_level(name);
            for node in cluster.nodes.iter().filter(|it| it.child.is_some()) {
                let found = node.path(name).metadata().unwrap();
                assert_eq!((found.uid(), found.mode() & 0o777), (NOBODY, 0o644));
                for harm in [": >>$f", "rm -f $f", "mv $f moved", ": >$f-journal"] {
                    let output = shell(node, NOBODY - 1, &format!("f={name}; {harm}"));
                    assert!(!output.status.success(), "{name}: {harm}");
                }
                let read = shell(node, NOBODY - 1, &format!("cat {name}"));
                assert_eq!(read.status.success(), !name.starts_with("vault"), "{name}");
            }
        }
        cluster.nodes[first].kill();
    }
}

#[test]
fn a_chmod_of_a_directory_reaches_replicas() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    fs::create_dir_all(primary.path("a/b")).unwrap();
    let db = primary.open("a/b/c.db");
    db.execute_batch("CREATE TABLE t(v)").unwrap();
    assert_same(&primary, &replica, "a/b/c.db");
    for (name, wanted) in [("a", 0o700), ("a/b", 0o750), ("a", 0o755)] {
        chmod(&primary.path(name), wanted);
        wait_for(name, || mode(&replica.path(name)) == Some(wanted));
    }
    // A former replica of 0.6.0 sends this mode for a private directory.
    chmod(&primary.path("a/b"), 0o777);
    chmod(&primary.path("a/b/c.db"), 0o600);
    wait_for("the file's mode", || {
        mode(&replica.path("a/b/c.db")) == Some(0o600)
    });
    assert_eq!(mode(&replica.path("a/b")), Some(0o750));
}
