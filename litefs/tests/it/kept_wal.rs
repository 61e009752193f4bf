//! A program opens its database for each request, and litefs keeps the empty WAL in between.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use crate::cli_cluster::succeeds;
use crate::find_program;
use crate::harness::{Cluster, NOBODY, Node, Options, wait_for};

fn create(node: &Node) {
    let db = node.open("app.db");
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
        .unwrap();
}

fn read(node: &Node) -> i64 {
    let db = node.open("app.db");
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        .unwrap()
}

fn read_until_kept(node: &Node) {
    wait_for("a kept WAL", || {
        (0..60).for_each(|_| _ = read(node));
        node.path("app.db-wal").exists()
    });
}

fn insert(node: &Node) {
    let db = node.open("app.db");
    db.execute_batch("PRAGMA synchronous=normal; INSERT INTO t VALUES (1)")
        .unwrap();
}

#[test]
fn a_few_connections_leave_no_wal() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    for _ in 0..30 {
        read(&node);
        assert!(!node.path("app.db-wal").exists());
    }
}

#[test]
fn a_program_that_keeps_its_lock_is_never_locked_out() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    for _ in 0..150 {
        let db = node.open("app.db");
        db.busy_timeout(std::time::Duration::ZERO).unwrap();
        db.execute_batch("PRAGMA locking_mode=exclusive; SELECT * FROM t")
            .unwrap();
    }
}

#[test]
fn the_close_after_a_write_still_checkpoints() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    for rows in 1..=10 {
        read_until_kept(&node);
        insert(&node);
        let copy = dir.path().join(format!("{rows}.db"));
        fs::copy(node.path("app.db"), &copy).unwrap();
        let copy = rusqlite::Connection::open(copy).unwrap();
        let found = copy.query_row("SELECT count(*) FROM t", [], |row| row.get(0));
        assert_eq!(found, Ok(rows));
    }
}

#[test]
fn a_wal_is_kept_again_although_its_locks_ended_between_a_header_and_its_sync() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    read_until_kept(&node);
    // As with passthrough, the daemon gets no request for this write.
    fs::write(node.data().join("files/app.db-wal"), [0; 32]).unwrap();
    wait_for("the end of the locks", || {
        read(&node);
        !node.path("app.db-wal").exists()
    });
    read_until_kept(&node);
}

#[test]
fn the_journal_mode_can_be_changed_once_the_reads_end() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    read_until_kept(&node);
    let db = node.open("app.db");
    wait_for("the change", || {
        let mode = db.query_row("PRAGMA journal_mode=delete", [], |row| row.get(0));
        mode == Ok("delete".to_owned())
    });
    insert(&node);
    assert_eq!(read(&node), 1);
}

#[test]
fn a_database_with_a_kept_wal_is_replaced_and_removed_as_any_other() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    let empty = fs::read(node.path("app.db")).unwrap();
    insert(&node);
    read_until_kept(&node);
    fs::write(node.path("app.db"), empty).unwrap();
    assert_eq!(read(&node), 0);
    insert(&node);
    read_until_kept(&node);
    fs::remove_file(node.path("app.db")).unwrap();
    create(&node);
    assert_eq!(read(&node), 0);
}

#[test]
fn a_database_with_a_kept_wal_is_imported_over_and_survives_a_stop() {
    let dir = testkit::fixture!();
    let mut node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    let empty = dir.path().join("empty.db");
    fs::copy(node.path("app.db"), &empty).unwrap();
    insert(&node);
    read_until_kept(&node);
    succeeds(
        &node,
        &["import", "--name", "app.db", empty.to_str().unwrap()],
    );
    assert_eq!(read(&node), 0);
    insert(&node);
    read_until_kept(&node);
    node.stop();
    node.launch();
    assert_eq!(read(&node), 1);
}

#[test]
fn a_kept_wal_goes_through_a_handoff() {
    let dir = testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let old = cluster.primary();
    create(&cluster.nodes[old]);
    insert(&cluster.nodes[old]);
    read_until_kept(&cluster.nodes[old]);
    let new = cluster.others(old)[0];
    cluster.promote(new);
    insert(&cluster.nodes[new]);
    wait_for("the row", || read(&cluster.nodes[old]) == 2);
}

#[test]
fn a_program_of_another_user_meets_no_error() {
    let dir = testkit::fixture!();
    if find_program("sqlite3", "").is_none() || !rustix::process::geteuid().is_root() {
        testkit::skip!("needs root and sqlite3");
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let options = Options {
        fuse_keys: ", allow-other: true".into(),
        ..Options::default()
    };
    let node = Node::primary_with(dir.path(), options);
    create(&node);
    for name in ["", "app.db"] {
        std::os::unix::fs::chown(node.path(name), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    fs::set_permissions(node.path("app.db"), fs::Permissions::from_mode(0o600)).unwrap();
    let read = ".open app.db\nSELECT 1 FROM t WHERE 0;\n";
    let round = read.repeat(10) + ".open app.db\nINSERT INTO t VALUES (1);\n";
    let script = dir.path().join("script");
    fs::write(&script, read.repeat(60) + &round.repeat(30)).unwrap();
    let mut sqlite = Command::new("sqlite3");
    sqlite.arg("-bail").stdin(fs::File::open(script).unwrap());
    sqlite.current_dir(node.path("")).uid(NOBODY).gid(NOBODY);
    let output = sqlite.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(self::read(&node), 30);
}
