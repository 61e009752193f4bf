//! A program with `locking_mode=EXCLUSIVE` commits without a trace or a counter.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};

use rusqlite::Connection;

use crate::cli_cluster::succeeds;
use crate::election::count;
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::old_kernels::BOTH_PATHS;

/// Commits twenty rows after a captured one, and dies with a hot journal before the next scan.
fn commit_and_die(cluster: &Cluster, primary: usize, name: &str) {
    let mut command = Command::new("sqlite3");
    command.arg("-bail").arg(cluster.nodes[primary].path(name));
    let mut program = (command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
    let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
    let mut run = |sql: &str| {
        writeln!(program.stdin.as_ref().unwrap(), "{sql}; SELECT 'done';").unwrap();
        assert!(lines.any(|line| line.unwrap() == "done"), "{sql}");
    };
    run("CREATE TABLE t(v); CREATE TABLE large(v)");
    cluster.wait_until_level(name);
    run(
        "PRAGMA locking_mode=EXCLUSIVE; PRAGMA synchronous=OFF; PRAGMA cache_size=2; INSERT INTO t VALUES(0)",
    );
    let replica = &cluster.nodes[cluster.others(primary)[0]];
    wait_for("the first row", || count(&replica.open(name)) == 1);
    run(&("INSERT INTO t VALUES(1);".repeat(20)
        + "BEGIN; INSERT INTO large VALUES(zeroblob(100000))"));
    program.kill().unwrap();
    program.wait().unwrap();
}

#[test]
fn the_commits_of_an_exclusive_program_outlast_the_rollback_of_its_last_transaction() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        lease_keys: ", ttl: 4s".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    for name in ["read.db", "handoff.db", "stop.db", "crash.db"] {
        let primary = cluster.primary();
        let others = cluster.others(primary);
        commit_and_die(&cluster, primary, name);
        match name {
            "read.db" => assert_eq!(count(&cluster.nodes[primary].open(name)), 21),
            "handoff.db" => cluster.promote(others[0]),
            "stop.db" => {
                cluster.nodes[primary].stop();
                cluster.nodes[primary].launch();
                cluster.wait_until_all_vote();
            }
            _ => {
                // The next majority must include the former primary.
                cluster.nodes.iter_mut().for_each(Node::kill);
                cluster.nodes[primary].spawn();
                cluster.nodes[others[0]].launch();
            }
        }
        wait_for(name, || count(&cluster.nodes[others[0]].open(name)) == 21);
        assert!(
            !cluster.nodes[primary].meta(name).join("uncounted").exists(),
            "{name}"
        );
        let log = cluster.nodes[primary].log();
        assert!(!log.contains("pages are damaged"), "{name}: {log}");
    }
}

/// Spills most pages of a transaction into the file, and leaves it open.
const SPILL: &str = "BEGIN; UPDATE t SET v = v || 'x'; UPDATE large SET v = randomblob(3000)";

/// Makes a database without rows in `t`, and opens it exclusively with these settings.
fn open_exclusively(node: &Node, name: &str, journal_mode: &str, synchronous: &str) -> Connection {
    let db = node.open(name);
    db.execute_batch(&format!(
        "PRAGMA auto_vacuum=FULL; CREATE TABLE t(v); CREATE TABLE other AS SELECT 'good-good' AS v;
         CREATE TABLE large AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 50)
         SELECT zeroblob(3000) AS v FROM n;
         PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode={journal_mode};
         PRAGMA synchronous={synchronous}; PRAGMA cache_size=2"
    ))
    .unwrap();
    db
}

fn wait_for_rows(replica: &Node, name: &str, want: &str) {
    let sql = "SELECT group_concat(v) || ' of ' || (SELECT count(*) FROM large) FROM t";
    wait_for(&format!("{want} in {name}"), || {
        replica.path(name).exists()
            && (replica.open(name).query_row(sql, [], |row| row.get(0))) == Ok(want.to_owned())
    });
}

fn wait_until_named(node: &Node, name: &str, is_named: bool) {
    wait_for("the status", || {
        succeeds(node, &["status"]).contains(&format!("not replicated: {name}")) == is_named
    });
}

#[test]
fn the_commits_of_an_idle_exclusive_program_are_captured_and_its_open_transaction_is_not() {
    let dir = litefs_testkit::fixture!();
    for (i, keys) in BOTH_PATHS.into_iter().enumerate() {
        let sub = dir.path().join(i.to_string());
        let primary = Node::primary(&sub, keys);
        let replica = Node::replica(&sub, "replica", &primary, keys);
        let all = ["memory", "off"].map(|mode| {
            let db = open_exclusively(&primary, mode, mode, "NORMAL");
            db.execute_batch("INSERT INTO t VALUES('a'); INSERT INTO t VALUES('b')")
                .unwrap();
            wait_for_rows(&replica, mode, "a,b of 50");
            db.execute_batch("DELETE FROM large WHERE rowid > 40")
                .unwrap();
            wait_for_rows(&replica, mode, "a,b of 40");
            let pos = primary.pos(mode);
            db.execute_batch(SPILL).unwrap();
            // A sync by another program ends no transaction.
            let synced = Command::new("sync").arg(primary.path(mode)).status();
            assert!(synced.unwrap().success());
            (mode, db, pos)
        });
        for (mode, db, pos) in all {
            wait_until_named(&primary, mode, true);
            assert_eq!(primary.pos(mode), pos, "{mode}");
            db.execute_batch("COMMIT").unwrap();
            wait_for_rows(&replica, mode, "ax,bx of 40");
            wait_until_named(&primary, mode, false);
        }
    }
}

#[test]
fn an_exclusive_program_that_never_pauses_or_begins_at_once_again_is_replicated() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    for mode in ["memory", "delete"] {
        let db = open_exclusively(&primary, mode, mode, "FULL");
        db.execute_batch("INSERT INTO t VALUES('a'); BEGIN; UPDATE t SET v = 'b'")
            .unwrap();
        wait_for_rows(&replica, mode, "a of 50");
        let before = replica.pos(mode);
        wait_for("a later commit", || {
            db.execute_batch(&format!("COMMIT; {SPILL}")).unwrap();
            replica.pos(mode) != before
        });
    }
}

#[test]
fn commits_that_cannot_be_captured_are_named_and_never_count_as_backed_up() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: format!("backup: {{url: \"file://{}/store\"}}", dir.path().display()),
        ..Options::default()
    };
    let primary = Node::primary_with(dir.path(), options);
    let back_up = || primary.ask("POST", "/v1/backup/now").unwrap();
    for (mode, rest) in [("memory", ""), ("delete", SPILL)] {
        let db = open_exclusively(&primary, mode, mode, "OFF");
        db.execute_batch(&format!("INSERT INTO t VALUES('a'); {rest}"))
            .unwrap();
        let refusal = back_up();
        // With a journal, a scan may come between the two transactions.
        if mode == "memory" || !refusal.starts_with("HTTP/1.1 200") {
            let lacks = format!("the last commits of {mode} may be missing");
            assert!(refusal.contains(&lacks), "{refusal}");
            let status = succeeds(&primary, &["status"]);
            assert!(status.starts_with("verdict     degraded"), "{status}");
            assert!(status.contains(&lacks), "{status}");
            assert!(primary.log().contains("not replicated: a program keeps"));
        }
        drop(db);
        wait_until_named(&primary, mode, false);
        assert!(back_up().starts_with("HTTP/1.1 200"));
    }
}

#[test]
fn the_next_start_takes_no_uncaptured_commit_of_an_exclusive_program_for_damage() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    for (name, signal) in [("killed", libc::SIGKILL), ("stopped", libc::SIGTERM)] {
        let db = open_exclusively(&primary, name, "memory", "NORMAL");
        db.execute_batch("INSERT INTO t VALUES('a')").unwrap();
        wait_for_rows(&replica, name, "a of 50");
        db.execute_batch("PRAGMA synchronous=OFF; INSERT INTO t VALUES('b')")
            .unwrap();
        primary.signal(signal);
        drop(db);
        primary.launch();
        wait_for_rows(&replica, name, "a,b of 50");
        let log = primary.log();
        assert!(!log.contains("pages are damaged"), "{log}");
    }
}

#[test]
fn damage_beside_an_exclusive_program_with_a_journal_is_no_commit() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let kernel = rustix::system::uname();
    let version = kernel.release().to_string_lossy();
    let version = Vec::from_iter(
        version
            .split(['.', '-'])
            .map_while(|n| n.parse::<u32>().ok()),
    );
    if primary.has_passthrough() && version[..] < [6, 13][..] {
        litefs_testkit::skip!("the times of files are too coarse to follow each transaction");
    }
    for mode in ["delete", "persist", "truncate"] {
        let db = open_exclusively(&primary, mode, mode, "FULL");
        db.execute_batch("INSERT INTO t VALUES(1); INSERT INTO t VALUES(2)")
            .unwrap();
        wait_for_rows(&replica, mode, "1,2 of 50");
        let path = primary.data().join("files").join(mode);
        let bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(9).rposition(|it| it == b"good-good").unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        let written_at = file.metadata().unwrap().modified().unwrap();
        // A scan must not come between the two calls: a disk changes no time.
        primary.suspend();
        file.write_all_at(b"EVIL", at as u64).unwrap();
        file.set_modified(written_at).unwrap();
        primary.resume();
        db.execute_batch("INSERT INTO t VALUES(3); INSERT INTO t VALUES(4)")
            .unwrap();
        wait_for_rows(&replica, mode, "1,2,3,4 of 50");
        let other = (replica.open(mode)).query_row("SELECT v FROM other", [], |row| row.get(0));
        assert_eq!(other, Ok("good-good".to_owned()), "{mode}");
        drop(db);
        succeeds(&primary, &["verify"]);
        assert_same(&primary, &replica, mode);
    }
}
