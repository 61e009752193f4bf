//! Commits that wait for other nodes.

use super::*;

/// Everything is killed at once, again and again; what a program was told is there afterwards.
#[test]
fn a_commit_of_a_quorum_survives_the_primary() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let mut primary = cluster.primary();
        drop(create(&cluster.nodes[primary], "a.db", mode));
        let mut rows = 0;
        for _ in 0..4 {
            let db = cluster.nodes[primary].open("a.db");
            let until = Instant::now() + Duration::from_millis(300);
            while Instant::now() < until {
                db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
                rows += 1;
            }
            cluster.nodes[primary].kill();
            drop(db);
            let next = cluster.primary();
            let db = cluster.nodes[next].open("a.db");
            assert_eq!(count(&db), rows, "{mode}: rows that were acknowledged");
            drop(db);
            cluster.nodes[primary].launch();
            primary = next;
        }
        cluster.assert_same("a.db");
    }
}

/// Without a majority a commit is refused, and takes place everywhere or nowhere once there is one again.
#[test]
#[ignore = "nightly"]
fn a_commit_without_a_quorum_is_in_doubt_until_there_is_one() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete", "truncate", "persist"] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let primary = cluster.primary();
        let db = create(&cluster.nodes[primary], "a.db", mode);
        db.execute("INSERT INTO t(v) VALUES('both')", []).unwrap();
        cluster.wait_until_level("a.db");
        for other in cluster.others(primary) {
            cluster.nodes[other].kill();
        }
        let refused = db.execute("INSERT INTO t(v) VALUES('doubt')", []);
        assert!(refused.is_err(), "{mode}: a commit without a quorum");
        // At once, before the node has taken the database from its writers.
        db.busy_timeout(Duration::ZERO).unwrap();
        let until = Instant::now() + Duration::from_millis(500);
        while Instant::now() < until {
            let next = db.execute("INSERT INTO t(v) VALUES('next')", []);
            assert!(next.is_err(), "{mode}: a commit after one in doubt");
        }
        db.busy_timeout(PATIENCE).unwrap();
        wait_for("the doubt to be kept", || {
            let log = cluster.nodes[primary].log();
            log.contains("read-only until a quorum has it") || log.contains("no longer the primary")
        });
        for reader in [&db, &cluster.nodes[primary].open("a.db")] {
            assert_eq!(count(reader), 1, "{mode}: nobody sees what is in doubt");
        }
        let pos = cluster.nodes[primary].pos("a.db").unwrap();
        let txid = u64::from_str_radix(pos.split('/').next().unwrap(), 16).unwrap() + 1;
        let wait = format!("/v1/wait?db=a.db&pos={txid:016x}&timeout=200ms");
        let answer = cluster.nodes[primary].ask("GET", &wait).unwrap();
        assert!(answer.starts_with("HTTP/1.1 504"), "{mode}: {answer}");
        for other in cluster.others(primary) {
            cluster.nodes[other].launch();
        }
        cluster.wait_until_level("a.db");
        let other = cluster.nodes[cluster.primary()].open("a.db");
        other
            .execute("INSERT INTO t(v) VALUES('after')", [])
            .unwrap();
        cluster.assert_same("a.db");
        let rows = count(&other);
        assert!((2..=3).contains(&rows), "{mode}: {rows} rows");
        wait_for("the program's own connection to agree", || {
            count(&db) == rows
        });
    }
}

/// SQLite commits several databases by removing a file that all their journals name, and ignores what comes of removing those.
#[test]
fn a_commit_of_several_databases_waits_for_a_quorum_of_all() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let primary = cluster.primary();
    for name in ["a.db", "b.db"] {
        drop(create(&cluster.nodes[primary], name, "delete"));
    }
    let db = cluster.nodes[primary].open("a.db");
    let other = cluster.nodes[primary].path("b.db").display().to_string();
    db.execute("ATTACH ? AS b", [&other]).unwrap();
    let insert = |value: &str| {
        db.execute_batch(&format!(
            "BEGIN; INSERT INTO main.t(v) VALUES('{value}'); INSERT INTO b.t(v) VALUES('{value}'); COMMIT"
        ))
    };
    insert("all").unwrap();
    for name in ["a.db", "b.db"] {
        cluster.wait_until_level(name);
    }
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    assert!(insert("doubt").is_err(), "a commit without a quorum");
    let _ = db.execute_batch("ROLLBACK");
    for other in cluster.others(primary) {
        cluster.nodes[other].launch();
    }
    let rows = ["a.db", "b.db"].map(|name| {
        cluster.wait_until_level(name);
        let there = cluster.nodes[cluster.primary()].open(name);
        there
            .execute("INSERT INTO t(v) VALUES('after')", [])
            .unwrap();
        let rows = count(&there);
        drop(there);
        cluster.assert_same(name);
        rows
    });
    assert!(
        [[2, 2], [3, 3]].contains(&rows),
        "in both or none: {rows:?}"
    );
}

/// Its daemon was killed after the commit of several databases, before SQLite had removed the journals: nobody can on a replica.
#[test]
fn the_journal_of_a_commit_of_several_databases_keeps_no_reader_of_a_replica_out() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", "delete");
    db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
    cluster.wait_until_level("a.db");
    let node = &mut cluster.nodes[1 - primary];
    node.kill();
    let magic = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
    let name = node.path("a.db-mj0A1B2C9FF").display().to_string();
    let sum: u32 = name.bytes().map(u32::from).sum();
    let numbers = |all: &[u32]| -> Vec<u8> { all.iter().flat_map(|n| n.to_be_bytes()).collect() };
    let mut journal = [&magic[..], &numbers(&[0, 1, 2, 512, 4096])].concat();
    journal.resize(512, 0);
    journal.extend(numbers(&[(1 << 30) / 4096 + 1]));
    journal.extend(name.bytes());
    journal.extend(numbers(&[u32::try_from(name.len()).unwrap(), sum]));
    journal.extend(magic);
    std::fs::write(node.data().join("files/a.db-journal"), journal).unwrap();
    node.launch();
    assert_eq!(count(&node.open("a.db")), 1);
    // Of two nodes that lost each other either can be elected.
    cluster.promote(primary);
    db.execute("INSERT INTO t(v) VALUES(2)", []).unwrap();
    cluster.assert_same("a.db");
}

/// SQLite's `incrvacuum3.test` copies a WAL before its database.
#[test]
fn a_wal_that_is_copied_before_its_database_is_no_commit_that_waits() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    let node = &cluster.nodes[cluster.primary()];
    let db = create(node, "a.db", "wal");
    db.execute_batch(
        "INSERT INTO t(v) VALUES(1); PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t(v) VALUES(2)",
    )
    .unwrap();
    for suffix in ["-wal", ""] {
        let to = node.path(&format!("b.db{suffix}"));
        std::fs::copy(node.path(&format!("a.db{suffix}")), to).unwrap();
    }
    let copy = node.open("b.db");
    assert_eq!(count(&copy), 2);
    copy.execute("INSERT INTO t(v) VALUES(3)", []).unwrap();
    drop(copy);
    cluster.assert_same("b.db");
}

/// The daemon dies when a commit is logged and not yet in the WAL: what the node says it has is what it has.
#[test]
fn a_pending_commit_stays_atomic_when_its_daemon_dies() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 1, &options);
        drop(create(&cluster.nodes[0], "a.db", mode));
        let node = &mut cluster.nodes[0];
        node.stop();
        node.options.env = vec![("LITEFS_CRASH_AT".into(), "commit:logged:4".into())];
        node.launch();
        let db = node.open("a.db");
        let mut acknowledged = 0;
        while db
            .execute("INSERT INTO t(v) VALUES(randomblob(900))", [])
            .is_ok()
        {
            acknowledged += 1;
        }
        assert!(acknowledged > 0, "{mode}");
        wait_for("the daemon to die", || node.has_ended());
        drop(db);
        node.options.env.clear();
        node.launch();
        let mut db = node.open("a.db");
        let rows = count(&db);
        assert!(
            (acknowledged..=acknowledged + 1).contains(&rows),
            "{mode}: {rows} of {acknowledged}"
        );
        let pos = node.pos("a.db").unwrap();
        let sum = checksum_of_pages(&mut db).to_string();
        assert!(
            pos.trim().ends_with(&sum),
            "{mode}: at {pos}, pages have {sum}"
        );
    }
}

/// With a bound on what others lack, a primary that is alone stops, and no more is lost with it than that.
#[test]
#[ignore = "nightly"]
fn bounded_durability_loses_no_more_than_its_bound() {
    const BOUND: i64 = 5;
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: format!("durability: bounded:{BOUND}\n"),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let primary = cluster.primary();
        let db = create(&cluster.nodes[primary], "a.db", mode);
        for _ in 0..50 {
            db.execute("INSERT INTO t(v) VALUES('both')", []).unwrap();
        }
        cluster.wait_until_level("a.db");
        let others = cluster.others(primary);
        for other in &others {
            pause(&cluster.nodes[*other]);
        }
        let mut rows = 50;
        let error = loop {
            match db.execute("INSERT INTO t(v) VALUES('alone')", []) {
                Ok(_) => rows += 1,
                Err(error) => break error,
            }
        };
        assert!(
            rows <= 50 + BOUND,
            "{mode}: {rows} rows, two nodes have had none since 50"
        );
        assert_eq!(
            error.sqlite_error_code(),
            Some(ErrorCode::SystemIoFailure),
            "{mode}: {error}"
        );
        cluster.nodes[primary].kill();
        drop(db);
        for other in &others {
            cluster.nodes[*other].resume();
        }
        let db = cluster.nodes[cluster.primary()].open("a.db");
        let there = count(&db);
        assert!(
            there >= rows - BOUND,
            "{mode}: {there} of {rows} rows are left"
        );
        cluster.nodes[primary].launch();
        cluster.assert_same("a.db");
    }
}

/// Programs that opened a WAL before commits had to wait are named, for as long as they have it open.
#[test]
fn a_program_that_opened_its_database_before_quorum_was_set_is_reported() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 1, &Options::default());
    let node = &cluster.nodes[0];
    let db = create(node, "a.db", "wal");
    let set = |value: &str| {
        let path = format!("/v1/cluster/durability?value={value}");
        node.ask("POST", &path).unwrap()
    };
    let refused = set("soon");
    assert!(
        refused.starts_with("HTTP/1.1 400") && refused.contains("bounded:500ms,100"),
        "{refused}"
    );
    for value in ["bounded:20ms,10", "quorum"] {
        let answer = set(value);
        assert!(answer.contains("\"unheld\":[\"a.db\"]"), "{answer}");
    }
    db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
    drop(db);
    let unheld = || node.ask("GET", "/v1/cluster").unwrap();
    wait_for("nobody to have it open", || {
        unheld().contains("\"unheld\":[]")
    });
    let db = node.open("a.db");
    db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
    assert!(unheld().contains("\"unheld\":[]"), "{}", unheld());
}
