//! Tests many kinds of transactions, and readers that run concurrently with them.

use super::*;

/// Frames that follow an overwritten one have no checksums before the commit, and in some versions of SQLite (3.40) not after
/// it either, if a savepoint was rolled back in between: only the wal-index says that they count.
#[test]
fn a_commit_whose_frames_have_no_checksums_reaches_a_replica() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        let Some(shell) = crate::find_program("sqlite3", "SQLITE3") else {
            return;
        };
        let double = "INSERT INTO t(v) SELECT randomblob(900) FROM t;";
        let mut input = format!(
            "PRAGMA journal_mode=wal; PRAGMA cache_size=10; CREATE TABLE t(v PRIMARY KEY); INSERT INTO t(v) VALUES(randomblob(900)); \
             BEGIN; {double} SAVEPOINT s; {} ROLLBACK TO s; {double} COMMIT;",
            double.repeat(5)
        );
        // Before the checkpoint the commit is in the wal-index alone, which tells us nothing without passthrough.
        let more = [
            "SELECT 'committed'",
            "PRAGMA wal_checkpoint; SELECT 'copied'",
            &format!("{double} SELECT 'more'"),
        ]
        .map(|sql| format!("{sql};\n"));
        let mut child = Command::new(shell)
            .args(["-bail", "-cmd", ".timeout 30000"])
            .arg(pair.primary.path("db"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        for (sql, done) in more.iter().zip(["committed", "copied", "more"]) {
            input.push_str(sql);
            stdin.write_all(input.as_bytes()).unwrap();
            input.clear();
            assert!(
                lines.any(|line| line.unwrap() == done),
                "the shell ended before: {sql}"
            );
            if passthrough || done != "committed" {
                assert_same(&pair.primary, &pair.replica, "db");
            }
        }
        drop(stdin);
        assert!(child.wait().unwrap().success());
        assert_same(&pair.primary, &pair.replica, "db");
        for node in [&pair.primary, &pair.replica] {
            assert!(!node.log().contains("ERROR"), "{}", node.log());
        }
    }
}

#[test]
#[ignore = "nightly"]
fn a_program_alone_with_its_database_never_finds_it_busy() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        for mode in ["memory", "off", "persist", "truncate"] {
            let name = format!("{mode}.db");
            let mut db = pair.primary.open(&name);
            db.busy_timeout(std::time::Duration::ZERO).unwrap();
            run(&db, &format!("PRAGMA journal_mode={mode}"));
            run(&db, TABLE);
            run(&db, &insert(10, 300_000));
            for i in 0..100 {
                run(&db, &insert(1, 10));
                if i % 20 == 0 {
                    run(&db, "VACUUM");
                }
                std::thread::sleep(std::time::Duration::from_millis(i % 5));
            }
            db.busy_timeout(crate::harness::PATIENCE).unwrap();
            pair.same(&mut db, &name);
        }
    }
}

#[test]
#[ignore = "nightly"]
fn a_reader_keeps_its_snapshot_whatever_the_journal_mode() {
    for (passthrough, mode) in [(true, "delete"), (false, "truncate"), (true, "wal")] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        let mut db = pair.primary.open("a.db");
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, TABLE);
        run(&db, &insert(300, 300));
        pair.same(&mut db, "a.db");
        let reader = pair.replica.open("a.db");
        run(&reader, "PRAGMA cache_size=0");
        run(&reader, "BEGIN");
        let look = "SELECT count(*) || '-' || sum(unicode(hex(v))) FROM t";
        let before = text(&reader, look);
        for _ in 0..100 {
            run(&db, "UPDATE t SET v=randomblob(300)");
            pair.same(&mut db, "a.db");
            assert_eq!(text(&reader, look), before, "{mode}");
        }
        assert_eq!(text(&reader, "PRAGMA integrity_check"), "ok");
        run(&reader, "COMMIT");
        assert_eq!(text(&reader, look), text(&db, look));
    }
}

#[test]
#[ignore = "nightly"]
fn transactions_across_two_databases_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["delete", "wal", "truncate", "persist"] {
        let names = [format!("{mode}-a.db"), format!("{mode}-b.db")];
        for name in &names {
            let db = pair.primary.open(name);
            run(&db, &format!("PRAGMA journal_mode={mode}"));
            run(&db, TABLE);
        }
        let db = pair.primary.open(&names[0]);
        let b = pair.primary.path(&names[1]);
        run(&db, &format!("ATTACH '{}' AS b", b.display()));
        run(&db, "PRAGMA cache_size=5");
        run(&db, "PRAGMA b.cache_size=5");
        let mut readers = Vec::new();
        for (i, step) in [
            "INSERT INTO main.t(v) VALUES(1); INSERT INTO b.t(v) VALUES(1)",
            "INSERT INTO main.t(v) SELECT randomblob(2000) FROM generate; INSERT INTO b.t(v) SELECT v FROM main.t",
            "UPDATE main.t SET v=randomblob(1900); UPDATE b.t SET v=randomblob(100)",
            "DELETE FROM b.t; INSERT INTO main.t(v) VALUES(2)",
        ]
        .into_iter()
        .enumerate()
        {
            let step = step.replace(
                "generate",
                "(WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c WHERE x<200) SELECT x FROM c)",
            );
            let before = names.clone().map(|name| pair.primary.pos(&name));
            run(&db, &format!("BEGIN; {step}; ROLLBACK"));
            for (name, before) in names.iter().zip(before) {
                let after = pair.same(&mut pair.primary.open(name), name);
                if i > 0 {
                    assert_eq!(Some(after), before, "{mode}: a rolled back transaction is nothing");
                }
            }
            run(&db, &format!("BEGIN; {step}; COMMIT"));
            for name in &names {
                pair.same(&mut pair.primary.open(name), name);
                readers.push(Reader::start(&pair.replica, name));
            }
        }
        for reader in readers {
            reader.stop();
        }
    }
    let left: Vec<_> = fs::read_dir(pair.primary.path(""))
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .filter(|n| n.contains("-mj"))
        .collect();
    assert!(left.is_empty(), "super-journals stay: {left:?}");
}

#[test]
#[ignore = "nightly"]
fn a_rolled_back_transaction_is_not_replicated() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["wal", "delete", "truncate", "persist"] {
        let name = format!("{mode}.db");
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, TABLE);
        run(&db, &insert(2000, 300));
        let mut before = pair.same(&mut db, &name);
        let reader = Reader::start(&pair.replica, &name);
        run(&db, "PRAGMA cache_size=5");
        for step in [
            "UPDATE t SET v=randomblob(400)",
            "DELETE FROM t",
            "CREATE INDEX i ON t(v)",
            "INSERT INTO t(v) SELECT randomblob(2000) FROM t",
        ] {
            run(&db, &format!("BEGIN; {step}; ROLLBACK"));
            let after = pair.same(&mut db, &name);
            assert_eq!(after, before, "{mode}: {step}");
        }
        // Where there are free pages, SQLite does not put back what was in them: the file has changed then, the rows
        // have not.
        run(&db, "DELETE FROM t WHERE id BETWEEN 500 AND 1500");
        before = pair.same(&mut db, &name);
        let rows = text(&db, "SELECT group_concat(hex(v)) FROM t");
        run(&db, "BEGIN; UPDATE t SET v=randomblob(900); ROLLBACK");
        let after = pair.same(&mut db, &name);
        assert_eq!(mode == "wal", after == before, "{mode}");
        let copy = pair.replica.open(&name);
        assert!(text(&copy, "SELECT group_concat(hex(v)) FROM t") == rows);
        run(&db, "INSERT INTO t(v) VALUES(1)");
        assert_ne!(pair.same(&mut db, &name), before);
        reader.stop();
    }
}

#[test]
#[ignore = "nightly"]
fn a_replica_follows_many_savepoints() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["wal", "delete", "truncate", "persist"] {
        savepoints(&pair, mode);
    }
}

#[test]
#[ignore = "nightly"]
fn a_replica_follows_many_savepoints_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    for mode in ["wal", "delete", "persist"] {
        savepoints(&pair, mode);
    }
}

fn savepoints(pair: &Pair, mode: &str) {
    let name = format!("{mode}.db");
    let mut db = pair.primary.open(&name);
    run(&db, &format!("PRAGMA journal_mode={mode}"));
    run(&db, TABLE);
    run(&db, &insert(1000, 300));
    run(&db, "PRAGMA cache_size=5");
    pair.same(&mut db, &name);
    let reader = Reader::start(&pair.replica, &name);
    let mut dice = Dice(0x5eed);
    for _ in 0..6 {
        run(&db, "BEGIN");
        let mut depth = 0;
        for _ in 0..40 {
            match dice.below(6) {
                0 => {
                    depth += 1;
                    run(&db, &format!("SAVEPOINT s{depth}"));
                }
                1 if depth > 0 => {
                    depth = 1 + dice.below(depth);
                    run(&db, &format!("ROLLBACK TO s{depth}"));
                }
                2 if depth > 0 => {
                    let to = 1 + dice.below(depth);
                    run(&db, &format!("RELEASE s{to}"));
                    depth = to - 1;
                }
                3 => run(&db, &insert(dice.below(200) + 1, 400)),
                4 => run(
                    &db,
                    &format!("DELETE FROM t WHERE id%{}=0", dice.below(9) + 2),
                ),
                _ => run(
                    &db,
                    &format!(
                        "UPDATE t SET v=randomblob(350) WHERE id%{}=0",
                        dice.below(9) + 1
                    ),
                ),
            }
        }
        run(
            &db,
            if dice.below(4) == 0 {
                "ROLLBACK"
            } else {
                "COMMIT"
            },
        );
        pair.same(&mut db, &name);
    }
    reader.stop();
}

/// A small generator of numbers that are the same in each run (source: Marsaglia, "Xorshift RNGs").
struct Dice(u64);

impl Dice {
    fn below(&mut self, n: u32) -> u32 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        u32::try_from((self.0 >> 16) % u64::from(n)).unwrap()
    }
}

#[test]
#[ignore = "nightly"]
fn random_histories_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for seed in [1, 2, 3, 4, 5, 6] {
        random_history(&pair, seed);
    }
}

#[test]
#[ignore = "nightly"]
fn random_histories_reach_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    for seed in [7, 8, 9] {
        random_history(&pair, seed);
    }
}

fn random_history(pair: &Pair, seed: u64) {
    let name = format!("{seed}.db");
    let mut dice = Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut db = pair.primary.open(&name);
    run(&db, &format!("PRAGMA page_size={}", 512 << dice.below(8)));
    run(&db, "PRAGMA auto_vacuum=incremental");
    run(&db, TABLE);
    pair.same(&mut db, &name);
    let reader = Reader::start(&pair.replica, &name);
    for step in 0..60 {
        let modulus = dice.below(9) + 2;
        let sql = match dice.below(14) {
            0 => "PRAGMA journal_mode=wal".into(),
            1 => format!(
                "PRAGMA journal_mode={}",
                ["delete", "truncate", "persist", "memory", "off"][dice.below(5) as usize]
            ),
            2 => "PRAGMA incremental_vacuum(5)".into(),
            3 => "VACUUM".into(),
            4 => format!("DELETE FROM t WHERE id%{modulus}!=0"),
            5 => format!("PRAGMA user_version={step}"),
            6 => format!("PRAGMA cache_size={}", 5 << (2 * dice.below(5))),
            // SQLite says "locked" where the first thing after a change to WAL is a checkpoint.
            7 => "SELECT count(*) FROM t; PRAGMA wal_checkpoint(truncate)".into(),
            8 => format!(
                "BEGIN; UPDATE t SET v=randomblob(300) WHERE id%{modulus}=0; SAVEPOINT s; DELETE FROM t; ROLLBACK TO s; COMMIT"
            ),
            9 if text(&db, "PRAGMA journal_mode") != "off" => {
                format!("BEGIN; {}; DELETE FROM t; ROLLBACK", insert(200, 400))
            }
            10 => "CREATE INDEX IF NOT EXISTS i ON t(v)".into(),
            11 => "DROP INDEX IF EXISTS i".into(),
            12 => format!("UPDATE t SET v=randomblob(500) WHERE id%{modulus}=0"),
            _ => insert(dice.below(300) + 1, dice.below(900)),
        };
        // With `off`, a statement that fails or rolls back damages the database, by definition.
        if sql.contains("ROLLBACK TO") && text(&db, "PRAGMA journal_mode") == "off" {
            continue;
        }
        eprintln!("{seed}/{step}: {sql}");
        run(&db, &sql);
        if dice.below(3) == 0 {
            pair.same(&mut db, &name);
        }
    }
    pair.same(&mut db, &name);
    reader.stop();
}

#[test]
#[ignore = "nightly"]
fn a_large_wal_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    large_wal(&pair);
}

#[test]
#[ignore = "nightly"]
fn a_large_wal_reaches_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    large_wal(&pair);
}

fn large_wal(pair: &Pair) {
    let name = "a.db";
    let mut db = pair.primary.open(name);
    run(&db, "PRAGMA journal_mode=wal");
    run(&db, "PRAGMA wal_autocheckpoint=0");
    run(&db, TABLE);
    pair.same(&mut db, name);
    let reader = Reader::start(&pair.replica, name);
    for round in 0..3 {
        for _ in 0..10 {
            run(&db, &insert(1000, 1000));
            run(&db, "UPDATE t SET v=randomblob(100) WHERE id%10=0");
        }
        let len = fs::metadata(pair.primary.path("a.db-wal")).unwrap().len();
        assert!(len > 10 << 20, "{len}");
        if round == 1 {
            pair.same(&mut db, name);
        }
        let how = ["truncate", "restart", "full"][round];
        run(&db, &format!("PRAGMA wal_checkpoint({how})"));
        run(&db, "DELETE FROM t WHERE id%5!=0");
        pair.same(&mut db, name);
    }
    reader.stop();
}
