//! Programs that SQLite's locks do not keep from writing, on a node that lost the role.

use rusqlite::Connection;

use crate::harness::{Cluster, Node, Options, wait_for};
use crate::survivors::is_on_ext4;

/// Stops a daemon without its programs, until another node is the primary.
fn lose_the_role(cluster: &Cluster, primary: usize) -> usize {
    cluster.nodes[primary].suspend();
    let others = cluster.others(primary);
    let mut next = None;
    wait_for("another primary", || {
        let mut others = others.iter().copied();
        next = others.find(|i| cluster.nodes[*i].is_primary());
        next.is_some()
    });
    cluster.nodes[primary].resume();
    next.unwrap()
}

pub(crate) fn insert(db: &Connection, v: &str) -> rusqlite::Result<usize> {
    db.execute("INSERT INTO t VALUES(?1)", [v])
}

pub(crate) fn rows(db: &Connection) -> Vec<String> {
    let mut all = db.prepare("SELECT v FROM t ORDER BY rowid").unwrap();
    let all = all.query_map([], |r| r.get(0)).unwrap();
    all.map(Result::unwrap).collect()
}

/// Returns the rows of all databases that a node keeps because their history lost.
fn kept_rows(node: &Node, name: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(node.meta(name).join("lost")) else {
        return Vec::new();
    };
    let databases = entries.map(|entry| entry.unwrap().path().join("database.db"));
    databases
        .filter(|path| path.exists())
        .flat_map(|path| rows(&Connection::open(path).unwrap()))
        .collect()
}

#[test]
#[ignore = "nightly"]
fn a_program_in_exclusive_mode_cannot_commit_for_long_where_the_role_is_lost() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    for (name, first, then) in [
        (
            "shared-index.db",
            "journal_mode=wal",
            "locking_mode=exclusive",
        ),
        ("own-index.db", "locking_mode=exclusive", "journal_mode=wal"),
        ("delete.db", "journal_mode=delete", "locking_mode=exclusive"),
    ] {
        let old = cluster.primary();
        let db = cluster.nodes[old].open(name);
        db.execute_batch(&format!(
            "PRAGMA {first}; PRAGMA {then}; CREATE TABLE t(v); INSERT INTO t VALUES('before')"
        ))
        .unwrap();
        cluster.wait_until_level(name);
        let next = lose_the_role(&cluster, old);
        let mut acknowledged = Vec::new();
        wait_for("a commit to fail", || {
            let row = format!("late {}", acknowledged.len());
            let is_done = insert(&db, &row);
            match is_done {
                Ok(_) => acknowledged.push(row),
                Err(ref error) => assert_eq!(
                    error.sqlite_error_code(),
                    Some(rusqlite::ErrorCode::SystemIoFailure),
                    "{name}: {error}"
                ),
            }
            is_done.is_err()
        });
        insert(&db, "never").expect_err("once it failed, it goes on failing");
        let other = cluster.nodes[next].open(name);
        insert(&other, "after").unwrap();
        // The program still has the old files open.
        wait_for("the node to follow", || {
            let again = Connection::open(cluster.nodes[old].path(name)).and_then(|db| {
                db.busy_timeout(std::time::Duration::ZERO)?;
                db.execute_batch("PRAGMA locking_mode=exclusive")?;
                insert(&db, "reopened")
            });
            again.expect_err("a program that reopens at once gets no lock");
            cluster.nodes[old].pos(name) == cluster.nodes[next].pos(name)
        });
        let reopened = cluster.nodes[old].open(name);
        assert_eq!(rows(&reopened), ["before", "after"], "{name}");
        let kept = kept_rows(&cluster.nodes[old], name);
        for row in acknowledged {
            assert!(
                kept.contains(&row),
                "{name}: {row} was acknowledged, and is not kept: {kept:?}"
            );
        }
        cluster.promote(old);
        // It closes what it had as if that were the database.
        drop(db);
        insert(&reopened, "again the primary").unwrap();
        drop((reopened, other));
        cluster.assert_same(name);
    }
}

/// One commit without a majority must not be the end of the program's commits.
#[test]
#[ignore = "nightly"]
fn a_program_in_exclusive_mode_can_write_again_after_a_commit_without_a_quorum() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let primary = cluster.primary();
    let open = |cluster: &Cluster| {
        let db = Connection::open(cluster.nodes[primary].path("a.db"))?;
        db.execute_batch("PRAGMA locking_mode=exclusive")?;
        Ok::<_, rusqlite::Error>(db)
    };
    let mut db = open(&cluster).unwrap();
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('before')")
        .unwrap();
    cluster.wait_until_level("a.db");
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    insert(&db, "doubt").expect_err("there is no majority");
    for other in cluster.others(primary) {
        cluster.nodes[other].launch();
    }
    wait_for("the program to write again", || {
        if cluster.primary() != primary {
            cluster.promote(primary);
        }
        let done = insert(&db, "after");
        if done.is_err()
            && let Ok(again) = open(&cluster)
        {
            db = again;
        }
        done.is_ok()
    });
    drop(db);
    cluster.assert_same("a.db");
}

/// Its journal would undo what the next primary commits.
#[test]
#[ignore = "nightly"]
fn a_handoff_waits_for_a_transaction_without_posix_locks() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let old = cluster.primary();
    let next = cluster.others(old)[0];
    for mode in ["delete", "truncate", "persist"] {
        let name = format!("{mode}.db");
        let path = cluster.nodes[old].path(&name);
        let flags = rusqlite::OpenFlags::default();
        let db = Connection::open_with_flags_and_vfs(&path, flags, c"unix-dotfile").unwrap();
        db.execute_batch(&format!(
            "PRAGMA journal_mode={mode}; CREATE TABLE t(v); INSERT INTO t VALUES('before')"
        ))
        .unwrap();
        cluster.wait_until_level(&name);
        db.execute_batch("BEGIN; INSERT INTO t VALUES('under way')")
            .unwrap();
        let answer = cluster.nodes[next].ask("POST", "/promote").unwrap();
        assert!(!answer.starts_with("HTTP/1.1 200"), "{mode}: {answer}");
        db.execute_batch("COMMIT").unwrap();
        drop(db);
        cluster.promote(next);
        insert(&cluster.nodes[next].open(&name), "after").unwrap();
        cluster.promote(old);
        let found = rows(&cluster.nodes[old].open(&name));
        assert_eq!(found, ["before", "under way", "after"], "{mode}");
        cluster.assert_same(&name);
    }
}

#[test]
#[ignore = "nightly"]
fn commits_into_a_removed_wal_reach_the_next_primary() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let old = cluster.primary();
    let next = cluster.others(old)[0];
    let db = cluster.nodes[old].open("a.db");
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('before')")
        .unwrap();
    cluster.wait_until_level("a.db");
    for companion in ["a.db-wal", "a.db-shm"] {
        std::fs::remove_file(cluster.nodes[old].path(companion)).unwrap();
    }
    insert(&db, "unseen").expect("SQLite does not look at the name");
    wait_for("a warning", || {
        cluster.nodes[old]
            .log()
            .contains("was removed while a program")
    });
    cluster.promote(next);
    insert(&db, "never").expect_err("its files are not those of the database any more");
    insert(&cluster.nodes[next].open("a.db"), "after").unwrap();
    drop(db);
    cluster.assert_same("a.db");
    let found = rows(&cluster.nodes[old].open("a.db"));
    assert_eq!(found, ["before", "unseen", "after"]);
}

/// A container that began before the mount, with a mount namespace of its own, finds the bare
/// directory.
#[test]
fn a_program_that_does_not_see_the_mount_cannot_write_below_it() {
    use rustix::fs::{Mode, OFlags};
    use rustix::mount::OpenTreeFlags;
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let mut node = Node::primary(dir.path(), "");
    let below = rustix::mount::open_tree(
        rustix::fs::CWD,
        &node.dir,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )
    .unwrap();
    let write = || {
        let how = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
        rustix::fs::openat(&below, "mnt/a.db", how, Mode::from_raw_mode(0o644)).map(drop)
    };
    assert_eq!(write(), Err(rustix::io::Errno::PERM));
    let mount_point = node.dir.join("mnt");
    for signal in [libc::SIGTERM, libc::SIGKILL] {
        node.signal(signal);
        litefs_fuse::clean_stale_mount(&mount_point).unwrap();
        wait_for("the directory to be given back", || {
            std::fs::remove_dir(&mount_point).is_ok()
        });
        std::fs::create_dir(&mount_point).unwrap();
        node.launch();
    }
}
