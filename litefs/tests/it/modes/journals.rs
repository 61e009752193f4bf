//! Journal modes and locking modes, and changes between them.

use super::*;

#[test]
fn journal_modes_without_a_file_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["memory", "off"] {
        let name = format!("{mode}.db");
        let mut db = pair.primary.open(&name);
        assert_eq!(text(&db, &format!("PRAGMA journal_mode={mode}")), mode);
        pair.steps(
            &mut db,
            &name,
            &[
                TABLE,
                &insert(500, 300),
                "UPDATE t SET v=randomblob(200) WHERE id%3=0",
                "BEGIN; UPDATE t SET v=randomblob(100); DELETE FROM t WHERE id<100; COMMIT",
                "PRAGMA cache_size=5",
                &insert(2000, 300),
                "CREATE INDEX i ON t(v)",
                "DELETE FROM t WHERE id>50",
                "VACUUM",
                "DROP TABLE t",
            ],
        );
        drop(db);
    }
    // A rollback of a transaction that was spilled leaves nothing.
    let mut db = pair.primary.open("memory.db");
    run(&db, "PRAGMA journal_mode=memory");
    run(&db, TABLE);
    run(&db, &insert(500, 300));
    pair.same(&mut db, "memory.db");
    run(&db, "PRAGMA cache_size=5");
    run(&db, "BEGIN; UPDATE t SET v=randomblob(300); ROLLBACK");
    pair.same(&mut db, "memory.db");
}

#[test]
fn exclusive_locking_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    exclusive(
        &pair,
        &["wal", "delete", "truncate", "persist", "memory", "off"],
    );
}

#[test]
fn exclusive_locking_reaches_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    exclusive(&pair, &["wal", "delete", "persist"]);
}

fn exclusive(pair: &Pair, modes: &[&str]) {
    for mode in modes {
        let name = format!("{mode}.db");
        let mut db = pair.primary.open(&name);
        run(&db, "PRAGMA locking_mode=exclusive");
        assert_eq!(text(&db, &format!("PRAGMA journal_mode={mode}")), *mode);
        let steps = [
            TABLE,
            &insert(500, 300),
            "BEGIN; UPDATE t SET v=randomblob(100); ROLLBACK",
            "UPDATE t SET v=randomblob(500)",
            "DELETE FROM t WHERE id>50",
            "VACUUM",
        ];
        if matches!(*mode, "memory" | "off") {
            // Nothing tells that a transaction ended: all comes once the lock is released.
            for step in steps.iter().filter(|s| !s.contains("ROLLBACK")) {
                run(&db, step);
            }
            drop(db);
            pair.same(&mut pair.primary.open(&name), &name);
            continue;
        }
        pair.steps(&mut db, &name, &steps);
        assert!(!pair.primary.path(&format!("{name}-shm")).exists());
        let mut reader = Reader::start(&pair.replica, &name);
        // Others may come in again; in WAL mode, only once this connection is gone.
        run(&db, "PRAGMA locking_mode=normal");
        if *mode == "wal" {
            db = pair.primary.open(&name);
        }
        run(&db, "SELECT count(*) FROM t");
        run(&db, "INSERT INTO t(v) VALUES(1)");
        let other = pair.primary.open(&name);
        run(&other, "INSERT INTO t(v) VALUES(2)");
        pair.same(&mut db, &name);
        reader.stop();
        drop((db, other));
        // And a program that ends in exclusive mode leaves everything.
        let db = pair.primary.open(&name);
        run(&db, "PRAGMA locking_mode=exclusive");
        run(&db, &insert(100, 300));
        drop(db);
        reader = Reader::start(&pair.replica, &name);
        pair.same(&mut pair.primary.open(&name), &name);
        reader.stop();
    }
}

#[test]
fn persist_with_a_size_limit_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let name = "a.db";
    let mut db = pair.primary.open(name);
    run(&db, "PRAGMA journal_mode=persist");
    run(&db, "PRAGMA journal_size_limit=8192");
    run(&db, TABLE);
    let reader = {
        run(&db, &insert(500, 300));
        pair.same(&mut db, name);
        Reader::start(&pair.replica, name)
    };
    for limit in ["8192", "0", "-1", "512", "100000"] {
        run(&db, &format!("PRAGMA journal_size_limit={limit}"));
        for step in [
            "UPDATE t SET v=randomblob(300) WHERE id%50=0",
            "UPDATE t SET v=randomblob(300)",
            "BEGIN; UPDATE t SET v=randomblob(200); ROLLBACK",
            "INSERT INTO t(v) VALUES(1)",
        ] {
            run(&db, step);
            pair.same(&mut db, name);
        }
    }
    reader.stop();
}

#[test]
fn a_replica_follows_repeated_changes_of_the_journal_mode() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    change_modes(&pair);
}

#[test]
fn a_replica_follows_changes_of_the_journal_mode_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    change_modes(&pair);
}

fn change_modes(pair: &Pair) {
    let name = "dir/deep/a.db";
    fs::create_dir_all(pair.primary.path("dir/deep")).unwrap();
    let mut db = pair.primary.open(name);
    run(&db, TABLE);
    pair.same(&mut db, name);
    let reader = Reader::start(&pair.replica, name);
    for round in 0..3 {
        for mode in [
            "wal", "delete", "truncate", "persist", "memory", "wal", "off",
        ] {
            assert_eq!(text(&db, &format!("PRAGMA journal_mode={mode}")), mode);
            if round > 0 {
                pair.same(&mut db, name);
            }
            run(&db, &insert(50, 300));
            if round != 1 {
                pair.same(&mut db, name);
            }
            run(&db, "UPDATE t SET v=randomblob(250) WHERE id%7=0");
            pair.same(&mut db, name);
        }
    }
    reader.stop();
}

/// What is committed without a trace just before a journal begins is in no journal.
#[test]
fn commits_without_a_journal_between_other_commits_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["delete", "truncate", "persist", "wal"] {
        let name = format!("{mode}.db");
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, TABLE);
        run(&db, &insert(200, 300));
        pair.same(&mut db, &name);
        let reader = Reader::start(&pair.replica, &name);
        for i in 0..10 {
            for untraced in ["memory", "off"] {
                run(&db, &format!("PRAGMA journal_mode={untraced}"));
                run(
                    &db,
                    &format!("UPDATE t SET v=randomblob(300) WHERE id={}", i * 20 + 1),
                );
                run(&db, &format!("PRAGMA journal_mode={mode}"));
                run(
                    &db,
                    &format!("UPDATE t SET v=randomblob(300) WHERE id={}", 200 - i),
                );
            }
            if i % 3 == 0 {
                pair.same(&mut db, &name);
            }
        }
        pair.same(&mut db, &name);
        if mode != "wal" {
            // Two programs, each in a mode of its own.
            let mut other = pair.primary.open(&name);
            run(&other, "PRAGMA journal_mode=memory");
            for i in 0..20 {
                run(
                    &other,
                    &format!("UPDATE t SET v=randomblob(300) WHERE id={}", i * 10 + 1),
                );
                run(
                    &db,
                    &format!("UPDATE t SET v=randomblob(300) WHERE id={}", 200 - i * 5),
                );
            }
            pair.same(&mut other, &name);
        }
        reader.stop();
    }
}
