//! What programs put in the place of a replicated database: copies under way, parts, empty files,
//! and files that SQLite cannot read.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags};

use crate::harness::{Cluster, Node, Options, assert_same, wait_for};

const TABLE: &str = "CREATE TABLE t(x)";

/// Makes a database of about 2 MiB in which every row is `value`, and returns its bytes.
fn made(dir: &Path, value: &str) -> Vec<u8> {
    let path = dir.join("made.db");
    let _ = fs::remove_file(&path);
    let db = Connection::open(&path).unwrap();
    db.execute_batch(&format!(
        "{TABLE}; WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM c WHERE i<2000)
         INSERT INTO t SELECT '{value}' || zeroblob(1000) FROM c"
    ))
    .unwrap();
    drop(db);
    fs::read(&path).unwrap()
}

/// Returns the first letters of all rows as they are read on a node, through a connection that
/// makes nothing.
fn values(node: &Node, name: &str) -> rusqlite::Result<Vec<String>> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
    let db = Connection::open_with_flags(node.path(name), flags)?;
    let mut all = db.prepare("SELECT DISTINCT substr(x, 1, 3) FROM t")?;
    let all = all.query_map([], |row| row.get(0))?;
    all.collect()
}

/// Commits to another database, and waits until the replica has it: it has heard of all that came
/// before.
fn settle(primary: &Node, replica: &Node) {
    let db = primary.open("settle.db");
    db.execute_batch("CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES(1)")
        .unwrap();
    drop(db);
    assert_same(primary, replica, "settle.db");
}

/// Returns the files that a node keeps aside of a database.
fn kept(node: &Node, name: &str) -> Vec<PathBuf> {
    let dir = fs::read_dir(node.meta(name).join("quarantine"));
    let all = dir.into_iter().flatten();
    all.map(|entry| entry.unwrap().path()).collect()
}

fn is_kept(node: &Node, name: &str, bytes: &[u8]) -> bool {
    let is_there = |path: &PathBuf| fs::read(path).is_ok_and(|kept| kept == bytes);
    kept(node, name).iter().any(is_there)
}

#[expect(clippy::disallowed_methods, reason = "what a user does in the mount")]
fn rename(node: &Node, from: &str, to: &str) {
    fs::rename(node.path(from), node.path(to)).unwrap();
}

#[test]
#[ignore = "nightly"]
fn a_database_that_is_copied_in_pieces_reaches_replicas_when_it_is_whole() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let (old, new) = (made(dir.path(), "old"), made(dir.path(), "new"));
    assert_eq!(old.len(), new.len());
    fs::write(primary.path("old.db"), &old).unwrap();
    assert_same(&primary, &replica, "old.db");
    // As `cp` makes a file, as `cp` replaces one, and as `rsync --inplace` does.
    for (name, is_cut, before) in [
        ("new.db", true, None),
        ("old.db", true, Some("old")),
        ("old.db", false, Some("new")),
    ] {
        let bytes = if before == Some("new") { &old } else { &new };
        let mut how = File::options();
        how.write(true).create(true).truncate(is_cut);
        let mut file = how.open(primary.path(name)).unwrap();
        for piece in bytes.chunks(bytes.len() / 3) {
            file.write_all(piece).unwrap();
            settle(&primary, &replica);
            let seen = values(&replica, name);
            match before {
                Some(before) => assert_eq!(seen.unwrap(), [before], "{name}"),
                None => assert!(!replica.path(name).exists(), "{seen:?}"),
            }
        }
        drop(file);
        assert_same(&primary, &replica, name);
        assert_eq!(values(&replica, name), values(&primary, name));
    }
}

#[test]
#[ignore = "nightly"]
fn a_copy_that_is_broken_off_is_not_replicated_and_the_file_is_named() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let (old, new) = (made(dir.path(), "old"), made(dir.path(), "new"));
    fs::write(primary.path("a.db"), &old).unwrap();
    assert_same(&primary, &replica, "a.db");
    fs::write(primary.path("a.db"), &new[..new.len() / 2]).unwrap();
    wait_for("the log to name the part", || {
        primary.log().contains("fewer pages than its header says")
    });
    let status = primary.ask("GET", "/v1/status").unwrap();
    assert!(status.contains("\"replaced\":[\"a.db\"]"), "{status}");
    settle(&primary, &replica);
    assert_eq!(values(&replica, "a.db").unwrap(), ["old"]);
    // A start has the old database in its log, and keeps the part.
    primary.stop();
    primary.launch();
    assert_same(&primary, &replica, "a.db");
    assert_eq!(values(&primary, "a.db").unwrap(), ["old"]);
    assert!(is_kept(&primary, "a.db", &new[..new.len() / 2]));
    fs::write(primary.path("a.db"), &new).unwrap();
    wait_for("the whole copy to arrive", || {
        values(&replica, "a.db").is_ok_and(|all| all == ["new"])
    });
}

#[test]
#[ignore = "nightly"]
fn a_file_that_sqlite_cannot_read_takes_the_place_of_a_database_and_stays() {
    litefs_testkit::require_mount!();
    let foreign: Vec<u8> = (0..100_000)
        .map(|i: u32| i.to_le_bytes()[1] ^ 0x5a)
        .collect();
    for in_place in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut primary = Node::primary(dir.path(), "");
        let replica = Node::replica(dir.path(), "replica", &primary, "");
        fs::write(primary.path("a.db"), made(dir.path(), "old")).unwrap();
        assert_same(&primary, &replica, "a.db");
        if in_place {
            fs::write(primary.path("a.db"), &foreign).unwrap();
        } else {
            fs::write(primary.path("tmp"), &foreign).unwrap();
            rename(&primary, "tmp", "a.db");
        }
        wait_for("the replica to drop the database", || {
            !replica.path("a.db").exists()
        });
        assert!(primary.log().contains("that SQLite cannot read"));
        let status = primary.ask("GET", "/v1/status").unwrap();
        assert!(status.contains("\"replaced\":[\"a.db\"]"), "{status}");
        assert_eq!(fs::read(primary.path("a.db")).unwrap(), foreign);
        // Programs that can read it go on with it, also after a restart.
        primary.stop();
        primary.launch();
        let mut how = File::options();
        let file = how.read(true).write(true).open(primary.path("a.db"));
        let file = file.unwrap();
        file.write_all_at(b"written later", 50_000).unwrap();
        drop(file);
        settle(&primary, &replica);
        assert!(!replica.path("a.db").exists());
        // A database may follow.
        fs::write(primary.path("a.db"), made(dir.path(), "new")).unwrap();
        assert_same(&primary, &replica, "a.db");
    }
}

#[test]
fn a_restart_at_once_leaves_the_file_that_took_the_place_of_a_database() {
    litefs_testkit::require_mount!();
    let foreign = vec![7; 50_000];
    for is_killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut primary = Node::primary(dir.path(), "");
        fs::write(primary.path("a.db"), made(dir.path(), "old")).unwrap();
        wait_for("it to be captured", || primary.pos("a.db").is_some());
        fs::write(primary.path("tmp"), &foreign).unwrap();
        rename(&primary, "tmp", "a.db");
        match is_killed {
            true => primary.kill(),
            false => primary.stop(),
        }
        primary.launch();
        assert_eq!(fs::read(primary.path("a.db")).unwrap(), foreign);
    }
}

/// In a cluster the file stays where it is, or is kept, whichever way the role goes.
#[test]
#[ignore = "nightly"]
fn a_change_of_the_primary_writes_over_no_file_that_took_the_place_of_a_database() {
    litefs_testkit::require_mount!();
    let foreign = vec![7; 50_000];
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    for (name, how) in [("a.db", "handoff"), ("b.db", "stop"), ("c.db", "kill")] {
        let old = cluster.primary();
        fs::write(cluster.nodes[old].path(name), made(dir.path(), "old")).unwrap();
        cluster.assert_same(name);
        fs::write(cluster.nodes[old].path("tmp"), &foreign).unwrap();
        rename(&cluster.nodes[old], "tmp", name);
        match how {
            "handoff" => cluster.promote((old + 1) % 3),
            "stop" => cluster.nodes[old].stop(),
            _ => cluster.nodes[old].kill(),
        }
        let new = cluster.primary();
        assert_ne!(new, old, "{how}");
        let db = cluster.nodes[new].open(name);
        db.execute_batch("CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES('later')")
            .unwrap();
        drop(db);
        if cluster.nodes[old].child.is_none() {
            cluster.nodes[old].launch();
        }
        cluster.assert_same(name);
        assert!(is_kept(&cluster.nodes[old], name, &foreign), "{how}");
        cluster.wait_until_all_vote();
    }
}

#[test]
#[ignore = "nightly"]
fn a_handoff_waits_for_a_copy_under_way_and_a_failover_leaves_no_part_of_it() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let old = cluster.primary();
    let (first, second) = (made(dir.path(), "old"), made(dir.path(), "new"));
    fs::write(cluster.nodes[old].path("a.db"), &first).unwrap();
    cluster.assert_same("a.db");
    let mut file = File::create(cluster.nodes[old].path("a.db")).unwrap();
    file.write_all(&second[..second.len() / 2]).unwrap();
    let to = (old + 1) % 3;
    let answer = cluster.nodes[to].ask("POST", "/promote").unwrap();
    assert!(!answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(cluster.nodes[old].is_primary());
    // Nobody asks it whether it is ready.
    cluster.nodes[old].kill();
    let _ = file.write_all(&second[second.len() / 2..]);
    drop(file);
    let new = cluster.primary();
    assert_eq!(values(&cluster.nodes[new], "a.db").unwrap(), ["old"]);
    cluster.nodes[old].launch();
    cluster.assert_same("a.db");
    assert_eq!(values(&cluster.nodes[old], "a.db").unwrap(), ["old"]);
}

#[test]
fn connections_on_replicas_read_what_an_emptied_database_is_filled_with() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    fs::write(primary.path("a.db"), made(dir.path(), "old")).unwrap();
    assert_same(&primary, &replica, "a.db");
    let reader = replica.open("a.db");
    let seen = |sql: &str| reader.query_row(sql, [], |row| row.get::<_, String>(0));
    let first = "SELECT substr(x, 1, 3) FROM t";
    assert_eq!(seen(first).unwrap(), "old");
    // As a shell does for `ssh host cat app.db >app.db`.
    let mut file = File::create(primary.path("a.db")).unwrap();
    settle(&primary, &replica);
    assert_eq!(seen(first).unwrap(), "old");
    file.write_all(&made(dir.path(), "new")).unwrap();
    drop(file);
    wait_for("the connection to read the new content", || {
        seen(first).is_ok_and(|value| value == "new")
    });
    let writer = primary.open("a.db");
    writer.execute_batch("UPDATE t SET x='later'").unwrap();
    wait_for("the connection to read a later commit", || {
        seen("SELECT x FROM t").is_ok_and(|value| value == "later")
    });
    drop(writer);
    // Left empty, it is a removal.
    File::create(primary.path("a.db")).unwrap();
    wait_for("the database to be dropped", || {
        !replica.path("a.db").exists()
    });
}

/// A writer is killed, and the next start removes its WAL, as many start scripts do.
#[test]
fn transactions_that_go_with_a_removed_wal_are_kept() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let killed = "import sqlite3, os, sys; db = sqlite3.connect(sys.argv[1], isolation_level=None); \
                  db.execute('PRAGMA journal_mode=wal'); db.execute('CREATE TABLE t(x)'); db.execute(\"INSERT INTO t VALUES('old')\"); \
                  db.execute('PRAGMA wal_checkpoint'); db.execute(\"INSERT INTO t VALUES('lost')\"); os._exit(0)";
    let ended = std::process::Command::new("python3")
        .args(["-c", killed])
        .arg(primary.path("a.db"))
        .status();
    assert!(ended.unwrap().success());
    wait_for("the replica to have both rows", || {
        values(&replica, "a.db").is_ok_and(|all| all == ["old", "los"])
    });
    for suffix in ["-wal", "-shm"] {
        fs::remove_file(primary.path(&format!("a.db{suffix}"))).unwrap();
    }
    assert!(primary.log().contains("removing or emptying a WAL"));
    let entries = fs::read_dir(primary.meta("a.db").join("lost")).unwrap();
    let entries: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    let [entry] = &entries[..] else {
        panic!("{entries:?}");
    };
    let copy = Connection::open(entry.join("database.db")).unwrap();
    let count = copy.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0));
    assert_eq!(count, Ok(2));
    let described = fs::read_to_string(entry.join("lost.json")).unwrap();
    assert!(described.contains("\"lostCount\": 1"), "{described}");
    assert_same(&primary, &replica, "a.db");
    assert_eq!(values(&replica, "a.db").unwrap(), ["old"]);
}

#[test]
#[ignore = "nightly"]
fn a_primary_that_stops_right_after_a_database_was_encrypted_hands_its_role_over() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        lease_keys: ", ttl: 2s".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let old = cluster.primary();
    fs::write(cluster.nodes[old].path("a.db"), made(dir.path(), "old")).unwrap();
    cluster.assert_same("a.db");
    let old = &mut cluster.nodes[old];
    fs::write(old.path("a.db"), [7; 50_000]).unwrap();
    old.stop();
    assert!(old.log().contains("handed the primary's role over"));
    assert_eq!(
        fs::read(old.data().join("files/a.db")).unwrap(),
        [7; 50_000]
    );
}
