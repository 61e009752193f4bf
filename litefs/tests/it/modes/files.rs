//! Tests databases that are copied, renamed, replaced or recreated.

use super::*;

#[test]
fn a_wal_that_was_copied_and_then_damaged_is_taken_back() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        let plain = tempfile::tempdir().unwrap();
        let [main, wal] = ["db", "db-wal"].map(|name| plain.path().join(name));
        let db = Connection::open(&main).unwrap();
        run(
            &db,
            &format!("{TABLE}; {}; PRAGMA journal_mode=wal", insert(2, 300)),
        );
        run(&db, &insert(1, 300));

        fs::copy(&main, pair.primary.path("db")).unwrap();
        wait_for("the copy to be captured", || {
            pair.primary.pos("db").is_some()
        });
        let before = pair.primary.pos("db");
        fs::copy(&wal, pair.primary.path("db-wal")).unwrap();
        wait_for("its WAL to be captured", || {
            pair.primary.pos("db") != before
        });
        // One byte, of the first frame's page.
        let byte = [!fs::read(&wal).unwrap()[100]];
        let copied = fs::OpenOptions::new()
            .write(true)
            .open(pair.primary.path("db-wal"));
        copied.unwrap().write_all_at(&byte, 100).unwrap();
        let copy = pair.primary.open("db");
        assert_eq!(text(&copy, "SELECT count(*) FROM t"), "2");
        drop(copy);
        assert_same(&pair.primary, &pair.replica, "db");
    }
}

/// A WAL is there before its database is whole: what was captured then is compared once a program opens it.
#[test]
fn a_database_that_is_copied_slowly_after_its_wal_is_whole_on_the_replica() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        let plain = tempfile::tempdir().unwrap();
        let [main, wal] = ["db", "db-wal"].map(|name| plain.path().join(name));
        let db = Connection::open(&main).unwrap();
        run(
            &db,
            &format!("{TABLE}; {}; PRAGMA journal_mode=wal", insert(400, 900)),
        );
        run(&db, &insert(1, 300));

        for (name, stays_open) in [("a", true), ("b", false)] {
            fs::copy(&wal, pair.primary.path(&format!("{name}-wal"))).unwrap();
            let whole = fs::read(&main).unwrap();
            let (begin, rest) = whole.split_at(whole.len() / 8 * 3 / 4096 * 4096);
            let mut copy = fs::File::create(pair.primary.path(name)).unwrap();
            copy.write_all(begin).unwrap();
            wait_for("what is there to be captured", || {
                pair.primary.pos(name).is_some()
            });
            copy.write_all(rest).unwrap();
            drop(copy);
            let copy = pair.primary.open(name);
            assert_eq!(text(&copy, "PRAGMA integrity_check"), "ok");
            assert_eq!(text(&copy, "SELECT count(*) FROM t"), "401");
            let is_same = || {
                let file = pair.replica.open(name);
                file.query_row("PRAGMA integrity_check", [], |r| r.get::<_, String>(0))
                    .is_ok_and(|found| found == "ok")
            };
            if stays_open {
                wait_for(
                    "all of it on the replica, while a program has it open",
                    is_same,
                );
            }
            drop(copy);
            assert_same(&pair.primary, &pair.replica, name);
        }
    }
}

#[test]
fn files_of_a_wal_database_are_put_in_place_one_after_the_other() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        // A database of which a part is in its WAL alone, and the same after more of it.
        let source = tempfile::tempdir().unwrap();
        let from = Connection::open(source.path().join("s.db")).unwrap();
        run(
            &from,
            "PRAGMA journal_mode=wal; PRAGMA wal_autocheckpoint=0",
        );
        run(&from, TABLE);
        run(&from, "PRAGMA wal_checkpoint");
        run(&from, &insert(50, 500));
        let put = |suffix: &str| {
            let to = pair.primary.path(&format!("a.db{suffix}"));
            fs::copy(source.path().join(format!("s.db{suffix}")), to).unwrap();
        };
        let same = |count: &str| {
            let mut db = pair.primary.open("a.db");
            assert_eq!(text(&db, "SELECT count(*) FROM t"), count);
            pair.same(&mut db, "a.db");
        };
        put("");
        put("-wal");
        same("50"); // and its end checkpoints it
        put("");
        put("-wal");
        let replica = || {
            // An emptied file is a dropped database until the copy is in it.
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
            let db = Connection::open_with_flags(pair.replica.path("a.db"), flags)?;
            db.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0))
        };
        wait_for("the replica to have what the WAL says", || {
            replica().is_ok_and(|count| count == 50)
        });
        // What was in the WAL alone is gone with it.
        fs::write(pair.primary.path("a.db-wal"), b"").unwrap();
        wait_for("the replica to have what the file says", || {
            replica().is_ok_and(|count| count == 0)
        });
        same("0");
        run(&from, &insert(10, 500));
        put("");
        put("-wal");
        same("60");
        put("-wal");
        fs::remove_file(pair.primary.path("a.db-wal")).unwrap();
        same("60");
    }
}

#[test]
fn local_files_with_the_names_of_companions_are_moved_away() {
    for passthrough in [true, false] {
        let pair = Pair::start(litefs_testkit::fixture!(), passthrough);
        for suffix in ["-journal", "-wal", "-shm"] {
            let path = pair.replica.path(&format!("a.db{suffix}"));
            fs::write(path, "a note of this node").unwrap();
        }
        let mut db = pair.primary.open("a.db");
        run(&db, TABLE);
        run(&db, &insert(10, 10));
        pair.same(&mut db, "a.db");
        let log = pair.replica.log();
        assert_eq!(log.matches("was moved away").count(), 3, "{log}");
        let kept = pair.replica.meta("a.db").join("quarantine");
        let kept: Vec<_> = fs::read_dir(kept).unwrap().map(Result::unwrap).collect();
        assert_eq!(kept.len(), 3);
        for file in kept {
            assert_eq!(
                fs::read_to_string(file.path()).unwrap(),
                "a note of this node"
            );
        }
    }
}

#[test]
fn a_replica_can_be_opened_at_any_moment_while_its_files_are_replaced() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let name = "a.db";
    let mut db = pair.primary.open(name);
    run(&db, TABLE);
    run(&db, &insert(10, 100));
    pair.same(&mut db, name);
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|s| {
        for _ in 0..2 {
            s.spawn(|| {
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    let path = pair.replica.path(name);
                    assert!(fs::metadata(&path).unwrap().len() > 0);
                    assert_eq!(
                        text(&pair.replica.open(name), "SELECT count(*) FROM t"),
                        "10"
                    );
                }
            });
        }
        for i in 0..60 {
            run(&db, &format!("PRAGMA page_size={}", 1024 << (i % 2)));
            run(&db, "VACUUM");
            pair.same(&mut db, name);
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

#[test]
fn a_database_recreated_with_another_page_size_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let name = "a.db";
    for (round, mode) in ["wal", "delete", "wal", "persist"].into_iter().enumerate() {
        let size = 1024 << round;
        let mut db = pair.primary.open(name);
        run(&db, &format!("PRAGMA page_size={size}"));
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, TABLE);
        run(&db, &insert(300, 300));
        pair.same(&mut db, name);
        let old = pair.replica.open(name);
        assert_eq!(text(&old, "SELECT count(*) FROM t"), "300");
        if round % 2 == 0 {
            // Dropped with a program still having it open.
            for suffix in ["", "-wal", "-shm"] {
                let _ = fs::remove_file(pair.primary.path(&format!("{name}{suffix}")));
            }
            drop(db);
        } else {
            drop(db);
            for suffix in ["", "-journal"] {
                let _ = fs::remove_file(pair.primary.path(&format!("{name}{suffix}")));
            }
        }
        if round < 3 {
            wait_for("the drop to arrive", || !pair.replica.path(name).exists());
            let error = old.execute_batch("SELECT * FROM t").unwrap_err();
            let code = error.sqlite_error_code();
            assert_eq!(code, Some(rusqlite::ErrorCode::SystemIoFailure), "{mode}");
        }
    }
    // Made again at once: the replica may never have seen it gone.
    for size in [512, 8192] {
        for suffix in ["", "-wal", "-shm", "-journal"] {
            let _ = fs::remove_file(pair.primary.path(&format!("{name}{suffix}")));
        }
        let mut db = pair.primary.open(name);
        run(&db, &format!("PRAGMA page_size={size}"));
        run(&db, "CREATE TABLE u(x)");
        run(&db, &format!("INSERT INTO u VALUES({size})"));
        pair.same(&mut db, name);
        assert_eq!(
            text(&pair.replica.open(name), "SELECT x FROM u"),
            size.to_string()
        );
    }
}

#[test]
fn a_replica_follows_renamed_databases_and_directories() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    fs::create_dir_all(pair.primary.path("x/y")).unwrap();
    for mode in ["wal", "delete"] {
        let name = format!("x/y/{mode}.db");
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, TABLE);
        run(&db, &insert(100, 300));
        pair.same(&mut db, &name);
    }
    #[expect(clippy::disallowed_methods, reason = "what a user does in the mount")]
    let rename = |from: &str, to: &str| {
        fs::rename(pair.primary.path(from), pair.primary.path(to)).unwrap();
    };
    for mode in ["wal", "delete"] {
        rename(&format!("x/y/{mode}.db"), &format!("x/{mode}2.db"));
        let name = format!("x/{mode}2.db");
        let mut db = pair.primary.open(&name);
        pair.same(&mut db, &name);
        run(&db, &insert(10, 300));
        pair.same(&mut db, &name);
        assert_eq!(text(&db, "SELECT count(*) FROM t"), "110");
        wait_for("the old name to go", || {
            !pair.replica.path(&format!("x/y/{mode}.db")).exists()
        });
    }
    rename("x", "z");
    for mode in ["wal", "delete"] {
        let name = format!("z/{mode}2.db");
        let mut db = pair.primary.open(&name);
        pair.same(&mut db, &name);
        run(&db, "DELETE FROM t WHERE id>50");
        pair.same(&mut db, &name);
        wait_for("the old directory's database to go", || {
            !pair.replica.path(&format!("x/{mode}2.db")).exists()
        });
    }
    // One over the other.
    rename("z/wal2.db", "z/delete2.db");
    let mut db = pair.primary.open("z/delete2.db");
    pair.same(&mut db, "z/delete2.db");
    assert_eq!(text(&db, "PRAGMA journal_mode"), "wal");
    run(&db, "INSERT INTO t(v) VALUES(1)");
    pair.same(&mut db, "z/delete2.db");
}

#[test]
fn vacuum_into_and_backup_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    copies(&pair);
}

#[test]
fn vacuum_into_and_backup_reach_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    copies(&pair);
}

fn copies(pair: &Pair) {
    let db = pair.primary.open("a.db");
    run(&db, "PRAGMA journal_mode=wal");
    run(&db, TABLE);
    run(&db, &insert(3000, 1000));
    let into = pair.primary.path("into.db");
    run(&db, &format!("VACUUM INTO '{}'", into.display()));
    pair.same(&mut pair.primary.open("into.db"), "into.db");
    // Over nothing, over a database in use, and back, all in steps, with writes between.
    for (name, mode) in [
        ("new.db", None),
        ("used.db", Some("wal")),
        ("other.db", Some("delete")),
    ] {
        let mut to = pair.primary.open(name);
        let reader = mode.map(|mode| {
            run(&to, &format!("PRAGMA journal_mode={mode}"));
            run(
                &to,
                "CREATE TABLE other(x); INSERT INTO other VALUES(randomblob(100000))",
            );
            pair.same(&mut to, name);
            Reader::start(&pair.replica, name)
        });
        let backup = rusqlite::backup::Backup::new(&db, &mut to).unwrap();
        loop {
            match backup.step(200).unwrap() {
                rusqlite::backup::StepResult::Done => break,
                _ => run(&db, "UPDATE t SET v=randomblob(900) WHERE id=7"),
            }
        }
        drop(backup);
        let count = text(&db, "SELECT count(*) FROM t");
        assert_eq!(text(&to, "SELECT count(*) FROM t"), count);
        pair.same(&mut to, name);
        run(&to, "INSERT INTO t(v) VALUES(1)");
        pair.same(&mut to, name);
        if let Some(reader) = reader {
            reader.stop();
        }
    }
}
