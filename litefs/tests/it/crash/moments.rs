//! Tests specific moments at which a node or a program is killed or is not running.

use super::*;

#[test]
#[ignore = "nightly"]
fn a_replica_killed_while_a_page_size_changes_has_the_old_state_or_the_new() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = primary.open("a.db");
    db.execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(zeroblob(100000))")
        .unwrap();
    let steps: Vec<&str> = litefs::steps()
        .into_iter()
        .filter(|step| step.starts_with("replica_wal.replace:") || *step == "copy:logged")
        .collect();
    assert_eq!(steps.len(), 4);
    let with_wal = steps.into_iter().map(|step| (step, 1, "always"));
    let in_file = [
        ("apply.file:write", 3, "auto"),
        ("apply.file:cut", 1, "auto"),
    ];
    for (i, (step, nth, wal)) in with_wal.chain(in_file).enumerate() {
        replica.options.fuse_keys = format!(", replica-wal: {wal}");
        assert_same(&primary, &replica, "a.db");
        replica.stop();
        replica.options.env = vec![("LITEFS_CRASH_AT".into(), format!("{step}:{nth}"))];
        replica.launch();
        let reader = replica.open("a.db");
        let read = || reader.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
        assert_eq!(read().unwrap(), "ok");
        let page_size = if i % 2 == 0 { 1024 } else { 8192 };
        db.execute_batch(&format!("PRAGMA page_size={page_size}; VACUUM"))
            .unwrap();
        wait_for("the replica to die", || replica.has_ended());
        // Who outlives it reads something whole, or is told that he cannot.
        match read() {
            Ok(found) => assert_eq!(found, "ok", "{step}"),
            Err(error) => eprintln!("{step}: a reader who outlives it gets {error}"),
        }
        drop(reader);
        replica.kill();
        replica.options.env = Vec::new();
        replica.launch();
        let log = replica.log();
        assert!(log.contains("finished installing an interrupted"), "{log}");
        assert!(!log.contains("the primary sends a snapshot"), "{log}");
        assert_same(&primary, &replica, "a.db");
        let found: u32 = replica
            .open("a.db")
            .query_row("PRAGMA page_size", [], |row| row.get(0))
            .unwrap();
        assert_eq!(found, page_size);
    }
}

/// Half of a difference over the old state is no state at all, and the primary may be gone.
#[test]
#[ignore = "nightly"]
fn a_replica_killed_while_it_installs_a_delta_snapshot_has_the_new_state() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = primary.open("a.db");
    db.execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(randomblob(9000000))")
        .unwrap();
    for is_read in [false, true] {
        assert_same(&primary, &replica, "a.db");
        replica.stop();
        replica.options.env = vec![("LITEFS_CRASH_AT".into(), "copy:logged:1".into())];
        replica.launch();
        let reader = is_read.then(|| replica.open("a.db"));
        let read = |db: &Connection| db.query_row("SELECT count(*) FROM t", [], |r| r.get(0));
        if let Some(reader) = &reader {
            assert_eq!(read(reader), Ok(1));
        }
        // More than the log holds.
        db.execute_batch("BEGIN; INSERT INTO t VALUES(randomblob(70000000)); DELETE FROM t WHERE length(v) = 9000000;
            INSERT INTO t VALUES(randomblob(9000000)); COMMIT")
            .unwrap();
        wait_for("the replica to die", || replica.has_ended());
        drop(reader);
        replica.kill();
        replica.options.env = Vec::new();
        replica.launch();
        let log = replica.log();
        assert!(
            log.contains("finished installing an interrupted delta snapshot"),
            "{log}"
        );
        assert!(!log.contains("the primary will send"), "{log}");
        assert_same(&primary, &replica, "a.db");
        db.execute_batch("DELETE FROM t WHERE length(v) > 9000000")
            .unwrap();
    }
}

/// Retention removed what the written-down checksums stood at; then the WAL went on without the daemon.
#[test]
fn commits_made_without_the_daemon_reach_a_replica_as_they_are_though_no_checksums_are_known() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary_with(dir.path(), small_logs());
    let db = primary.open("a.db");
    db.execute_batch(
        "PRAGMA journal_mode=wal; PRAGMA synchronous=normal; PRAGMA wal_autocheckpoint=0",
    )
    .unwrap();
    make(&db).unwrap();
    drop(db);
    primary.stop();
    primary.launch();
    let replica = Node::replica_with(dir.path(), "replica", &primary, small_logs());
    let db = primary.open("a.db");
    db.execute_batch("PRAGMA synchronous=normal; PRAGMA wal_autocheckpoint=0")
        .unwrap();
    let mut n = 0;
    wait_for("retention to pass the first transactions", || {
        for _ in 0..20 {
            n += 1;
            advance(&db, n).unwrap();
        }
        let meta = fs::read_dir(primary.data().join("dbs"))
            .unwrap()
            .next()
            .unwrap();
        let oldest = ["ltx", "log"]
            .iter()
            .flat_map(|part| fs::read_dir(meta.as_ref().unwrap().path().join(part)).unwrap())
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .min()
            .unwrap();
        oldest.as_str() > "0000000000000010"
    });
    assert_same(&primary, &replica, "a.db");
    if primary.has_passthrough() {
        // The guard would stop the program.
        // SAFETY: the process is a child of the daemon, which has not waited for it.
        unsafe { libc::kill(crate::kills::guard_of(&primary), libc::SIGKILL) };
    }
    primary.kill();
    // Without passthrough no program can write once the daemon has ended.
    for _ in 0..3 {
        let is_committed = advance(&db, n + 1).is_ok();
        assert_eq!(is_committed, primary.has_passthrough());
        if is_committed {
            n += 1;
        }
    }
    drop(db);
    primary.launch();
    assert_eq!(state(&primary.open("a.db"), "a.db").unwrap(), Some(n));
    assert_same(&primary, &replica, "a.db");
    let log = replica.log();
    assert!(!log.contains("asking for a difference"), "{log}");
}

/// Records that the primary has compacted do not say of which epoch they are.
#[test]
fn a_replica_that_was_away_catches_up_from_compacted_records() {
    let dir = litefs_testkit::fixture!();
    let keys = || Options {
        data_keys: ", segment-size: 64KiB, retention-monitor-interval: 20ms".into(),
        ..Options::default()
    };
    let primary = Node::primary_with(dir.path(), keys());
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, keys());
    let db = primary.open("a.db");
    db.execute_batch("PRAGMA journal_mode=wal; PRAGMA synchronous=normal")
        .unwrap();
    make(&db).unwrap();
    assert_same(&primary, &replica, "a.db");
    replica.stop();
    let sealed = || {
        let meta = fs::read_dir(primary.data().join("dbs"))
            .unwrap()
            .next()
            .unwrap();
        fs::read_dir(meta.unwrap().path().join("ltx"))
            .unwrap()
            .count()
    };
    let mut n = 0;
    wait_for("sealed files", || {
        n += 1;
        advance(&db, n).unwrap();
        sealed() >= 3
    });
    // What is in memory would be sent as it was made.
    drop(db);
    let mut primary = primary;
    primary.stop();
    primary.launch();
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    let log = replica.log();
    assert!(!log.contains("cannot apply"), "{log}");
    assert!(!log.contains("snapshot"), "{log}");
}

/// A program of its own, so that it can be killed: writes acknowledged states, then half of the next, and waits.
#[test]
fn child_stops_in_a_transaction() {
    let (Ok(path), Ok(mode)) = (std::env::var(PROGRAM_DB), std::env::var(PROGRAM_MODE)) else {
        return;
    };
    let db = Connection::open(path).unwrap();
    db.busy_timeout(PATIENCE).unwrap();
    db.execute_batch(&format!("PRAGMA journal_mode={mode}; PRAGMA cache_size=5"))
        .unwrap();
    make(&db).unwrap();
    let n = state(&db, "program").unwrap().unwrap();
    advance(&db, n + 1).unwrap();
    // More than the cache holds, so that pages of it reach the file or the WAL.
    db.execute_batch(
        "BEGIN IMMEDIATE; UPDATE a SET n=-1; \
         WITH RECURSIVE c(x) AS (SELECT 1000000 UNION ALL SELECT x+1 FROM c WHERE x<1000300) \
         INSERT INTO r SELECT x, randomblob(2000) FROM c; DELETE FROM r WHERE n<1000000",
    )
    .unwrap();
    println!("half done");
    let _ = std::io::stdin().read_line(&mut String::new());
    unreachable!("killed before");
}

const PROGRAM_DB: &str = "LITEFS_TEST_PROGRAM_DB";

const PROGRAM_MODE: &str = "LITEFS_TEST_PROGRAM_MODE";

/// Runs the program above until it is in the middle, and kills it.
fn die_in_the_middle(node: &Node, name: &str, mode: &str) {
    let mut program = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "--nocapture",
            "crash::moments::child_stops_in_a_transaction",
        ])
        .env(PROGRAM_DB, node.path(name))
        .env(PROGRAM_MODE, mode)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let out = BufReader::new(program.stdout.take().unwrap());
    let is_there = out.lines().any(|line| line.unwrap().contains("half done"));
    program.kill().unwrap();
    let status = program.wait().unwrap();
    assert!(is_there, "the program ended: {status}");
}

#[test]
#[ignore = "nightly"]
fn a_program_killed_in_a_transaction_leaves_none_of_it() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    for mode in ["wal", "delete", "truncate", "persist"] {
        let name = format!("{mode}.db");
        let mut expected = 0;
        for round in [
            "another program",
            "daemon killed",
            "daemon stopped",
            "same again",
        ] {
            let context = format!("{mode}, {round}");
            die_in_the_middle(&primary, &name, mode);
            expected += 1;
            if mode != "wal" {
                let journal = fs::metadata(primary.path(&format!("{name}-journal"))).unwrap();
                assert!(journal.len() > 0, "{context}: no hot journal");
            }
            match round {
                "daemon killed" => {
                    primary.kill();
                    primary.launch();
                }
                "daemon stopped" => {
                    primary.stop();
                    primary.launch();
                }
                _ => {}
            }
            if round != "same again" {
                let db = primary.open(&name);
                let found = state(&db, &name).unwrap();
                assert_eq!(found, Some(expected), "{context}");
                db.query_row(&format!("PRAGMA journal_mode={mode}"), [], |_| Ok(()))
                    .unwrap();
                assert_same(&primary, &replica, &name);
                advance(&db, expected + 1).unwrap();
                expected += 1;
            }
            // Its own open is what rolls back in the last round.
            assert_same(&primary, &replica, &name);
            let seen = state(&replica.open(&name), &name).unwrap();
            assert_eq!(seen, Some(expected), "{context}: replica");
        }
    }
}
