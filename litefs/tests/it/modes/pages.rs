//! Page sizes, headers, and databases that grow and shrink.

use super::*;

#[test]
#[ignore = "nightly"]
fn every_page_size_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for shift in 9..=16 {
        page_size(&pair, 1 << shift);
    }
}

#[test]
fn every_page_size_reaches_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    for size in [512, 65536] {
        page_size(&pair, size);
    }
}

#[test]
fn a_changed_page_size_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    change_page_size(&pair);
}

#[test]
fn a_changed_page_size_reaches_a_replica_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    change_page_size(&pair);
}

fn change_page_size(pair: &Pair) {
    let name = "a.db";
    let mut db = pair.primary.open(name);
    run(&db, "PRAGMA journal_mode=wal");
    run(&db, TABLE);
    run(&db, &insert(300, 300));
    pair.same(&mut db, name);
    // Who has the database open reads on.
    let old = pair.replica.open(name);
    let mut readers = Vec::new();
    for size in [512, 65536, 1024, 4096] {
        readers.push(Reader::start(&pair.replica, name));
        text(&old, "SELECT count(*) FROM t");
        run(&db, "PRAGMA journal_mode=delete");
        run(&db, &format!("PRAGMA page_size={size}"));
        run(&db, "VACUUM");
        assert_eq!(text(&db, "PRAGMA page_size"), size.to_string());
        pair.same(&mut db, name);
        run(&db, "PRAGMA journal_mode=wal");
        run(&db, &insert(50, 300));
        pair.same(&mut db, name);
        assert_eq!(text(&old, "PRAGMA integrity_check"), "ok");
        assert_eq!(
            text(&old, "SELECT count(*) FROM t"),
            text(&db, "SELECT count(*) FROM t")
        );
        let fresh = pair.replica.open(name);
        assert_eq!(text(&fresh, "PRAGMA page_size"), size.to_string());
        assert_eq!(
            text(&fresh, "SELECT count(*) FROM t"),
            text(&db, "SELECT count(*) FROM t")
        );
    }
    for reader in readers {
        reader.stop();
    }
}

#[test]
fn a_reader_across_a_page_size_change_gets_an_error_in_its_next_transaction() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let db = pair.primary.open("a.db");
    run(&db, TABLE);
    run(&db, &insert(300, 300));
    pair.same(&mut pair.primary.open("a.db"), "a.db");
    let reader = pair.replica.open("a.db");
    run(&reader, "BEGIN");
    assert_eq!(text(&reader, "SELECT count(*) FROM t"), "300");
    run(&db, "PRAGMA page_size=8192; VACUUM; DELETE FROM t");
    pair.same(&mut pair.primary.open("a.db"), "a.db");
    assert_eq!(text(&reader, "SELECT count(*) FROM t"), "300");
    assert_eq!(text(&reader, "PRAGMA integrity_check"), "ok");
    run(&reader, "COMMIT");
    let error = reader
        .query_row("SELECT count(*) FROM t", [], |_| Ok(()))
        .unwrap_err();
    let code = error.sqlite_error_code();
    assert_eq!(code, Some(rusqlite::ErrorCode::SystemIoFailure), "{error}");
    assert!(pair.replica.log().contains("has to reopen"));
    let count = text(&pair.replica.open("a.db"), "SELECT count(*) FROM t");
    assert_eq!(count, "0");
}

#[test]
fn a_file_that_ends_in_the_middle_of_a_page_is_written_and_replicated() {
    use std::os::unix::fs::FileExt;
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let plain = pair.primary.dir.join("plain.db");
    let db = rusqlite::Connection::open(&plain).unwrap();
    run(&db, TABLE);
    run(&db, &insert(100, 100));
    drop(db);
    // As by a writer that knows no page count in the header, and died while it made the file longer.
    let file = fs::OpenOptions::new().write(true).open(&plain).unwrap();
    file.write_all_at(&[0; 4], 28).unwrap();
    file.write_all_at(b"Hello, World!", file.metadata().unwrap().len() + 9 * 4096)
        .unwrap();
    for mode in ["delete", "wal"] {
        let name = format!("{mode}.db");
        fs::copy(&plain, pair.primary.path(&name)).unwrap();
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        run(&db, &insert(100, 100));
        wait_for("the replica", || {
            pair.primary.pos(&name).is_some() && pair.primary.pos(&name) == pair.replica.pos(&name)
        });
        let count = |db| text(db, "SELECT count(*) FROM t");
        assert_eq!(count(&pair.replica.open(&name)), count(&db));
        // Until then SQLite's check says that pages are never used.
        run(&db, "VACUUM");
        pair.same(&mut db, &name);
    }
}

#[test]
fn auto_vacuum_shrinks_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["wal", "delete"] {
        for vacuum in ["full", "incremental"] {
            let name = format!("{mode}-{vacuum}.db");
            let mut db = pair.primary.open(&name);
            run(&db, &format!("PRAGMA auto_vacuum={vacuum}"));
            run(&db, &format!("PRAGMA journal_mode={mode}"));
            pair.steps(
                &mut db,
                &name,
                &[
                    TABLE,
                    &insert(2000, 500),
                    "DELETE FROM t WHERE id%2=0",
                    "PRAGMA incremental_vacuum(20)",
                    "DELETE FROM t WHERE id%3=0",
                    "PRAGMA incremental_vacuum(1)",
                    "PRAGMA incremental_vacuum",
                    "BEGIN; DELETE FROM t; ROLLBACK",
                    "DELETE FROM t WHERE id>10",
                    "PRAGMA incremental_vacuum",
                    &insert(1000, 500),
                    "PRAGMA auto_vacuum=none",
                    "VACUUM",
                    "DELETE FROM t",
                ],
            );
        }
    }
}

#[test]
#[ignore = "nightly"]
fn a_large_database_shrinks_and_grows_again() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["wal", "delete"] {
        shrink_and_grow(&pair, mode);
    }
}

#[test]
#[ignore = "nightly"]
fn a_large_database_shrinks_and_grows_without_passthrough() {
    let pair = Pair::start(litefs_testkit::fixture!(), false);
    for mode in ["wal", "delete"] {
        shrink_and_grow(&pair, mode);
    }
}

/// Also a transaction of 80 MB, which is more than SQLite's cache.
fn shrink_and_grow(pair: &Pair, mode: &str) {
    let name = format!("{mode}.db");
    let mut db = pair.primary.open(&name);
    run(&db, &format!("PRAGMA journal_mode={mode}"));
    run(&db, TABLE);
    pair.steps(
        &mut db,
        &name,
        &[
            &insert(800, 100_000),
            "DELETE FROM t WHERE id>3",
            "VACUUM",
            &insert(300, 100_000),
            "UPDATE t SET v=randomblob(90000)",
        ],
    );
}

#[test]
#[ignore = "nightly"]
fn a_database_that_grows_past_the_lock_page_reaches_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    let free = rustix::fs::statvfs(pair.primary.dir.as_path()).unwrap();
    if free.f_bavail * free.f_frsize < 12 << 30 {
        litefs_testkit::skip!("a database over 1 GiB on two nodes needs 12 GiB of free disk");
    }
    let name = "a.db";
    let mut db = pair.primary.open(name);
    run(&db, "PRAGMA page_size=65536");
    run(&db, "PRAGMA journal_mode=delete");
    run(&db, TABLE);
    run(&db, "INSERT INTO t(v) VALUES(zeroblob(900000000))");
    run(&db, "INSERT INTO t(v) VALUES(zeroblob(173000000))");
    run(&db, &insert(5, 300_000));
    let len = fs::metadata(pair.primary.path(name)).unwrap().len();
    assert!(len > 1 << 30, "{len}");
    wait_for("the large database to arrive", || {
        pair.primary.pos(name).is_some() && pair.primary.pos(name) == pair.replica.pos(name)
    });
    run(&db, "PRAGMA journal_mode=wal");
    let replica = pair.replica.open(name);
    run(&db, &insert(50, 10_000));
    run(&db, "UPDATE t SET v=randomblob(200000) WHERE id>2");
    run(&db, "DELETE FROM t WHERE id=2");
    run(&db, "PRAGMA user_version=7");
    pair.same(&mut db, name);
    assert_eq!(text(&replica, "PRAGMA user_version"), "7");
    assert_eq!(text(&replica, "SELECT count(*) FROM t"), "56");
}

#[test]
fn changes_of_the_header_alone_reach_a_replica() {
    let pair = Pair::start(litefs_testkit::fixture!(), true);
    for mode in ["wal", "delete", "truncate", "persist", "memory", "off"] {
        let name = format!("{mode}.db");
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        pair.steps(
            &mut db,
            &name,
            &[
                "PRAGMA user_version=1",
                "PRAGMA application_id=77",
                "PRAGMA user_version=2",
                "BEGIN; PRAGMA user_version=3; PRAGMA application_id=5; COMMIT",
                "BEGIN; PRAGMA user_version=4; ROLLBACK",
                "BEGIN IMMEDIATE; COMMIT",
            ],
        );
        assert_eq!(text(&pair.replica.open(&name), "PRAGMA user_version"), "3");
    }
}

/// Returns whether each page of a database file has the checksum of SQLite's extension `cksumvfs`.
fn all_have_sums(path: &std::path::Path) -> bool {
    let bytes = fs::read(path).unwrap_or_default();
    !bytes.is_empty() && bytes.chunks(4096).all(page_sum::is_right)
}

/// Programs with `cksumvfs`, or ncruces/go-sqlite3, write checksums into pages of the database
/// file, and not into those of the WAL.
#[test]
fn pages_with_checksums_have_them_in_the_files_of_replicas() {
    let mut pair = Pair::start(litefs_testkit::fixture!(), true);
    let source = tempfile::tempdir().unwrap();
    let path = source.path().join("s.db");
    let made = Connection::open(&path).unwrap();
    let mut reserved: std::ffi::c_int = 8;
    // SAFETY: the connection is open, and the call reads and writes one number.
    let code = unsafe {
        rusqlite::ffi::sqlite3_file_control(
            made.handle(),
            std::ptr::null(),
            rusqlite::ffi::SQLITE_FCNTL_RESERVE_BYTES,
            (&raw mut reserved).cast(),
        )
    };
    assert_eq!(code, 0);
    run(&made, "PRAGMA journal_mode=wal");
    run(&made, TABLE);
    run(&made, &insert(100, 500));
    drop(made);
    let mut bytes = fs::read(&path).unwrap();
    assert_eq!(bytes[20], 8);
    bytes.chunks_mut(4096).for_each(page_sum::put);
    fs::write(pair.primary.path("a.db"), bytes).unwrap();
    let writer = pair.primary.open("a.db");
    let level = |pair: &Pair| {
        wait_for("the replica to have it", || {
            pair.primary.pos("a.db").is_some()
                && pair.primary.pos("a.db") == pair.replica.pos("a.db")
        });
    };
    level(&pair);
    let file = pair.replica.data().join("files/a.db");
    run(&writer, &insert(100, 500));
    level(&pair);
    assert!(all_have_sums(&file), "nobody reads there");
    let reader = pair.replica.open("a.db");
    assert_eq!(text(&reader, "SELECT count(*) FROM t"), "200");
    run(&writer, &insert(100, 500));
    run(&writer, "UPDATE t SET v=zeroblob(500) WHERE id%2=0");
    level(&pair);
    assert_eq!(text(&reader, "SELECT count(*) FROM t"), "300");
    drop(reader);
    pair.replica.stop();
    assert!(all_have_sums(&file), "a program read there");
}
