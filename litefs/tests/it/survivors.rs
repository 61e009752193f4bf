//! Programs that outlive the daemon. Here the program is the test itself.

use rusqlite::Connection;

use crate::harness::{Node, Options, assert_same, wait_for};

use crate::old_kernels::BOTH_PATHS;

fn rows(db: &Connection) -> i64 {
    db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
        .unwrap()
}

fn insert(db: &Connection) -> rusqlite::Result<usize> {
    db.execute("INSERT INTO t VALUES (zeroblob(100))", [])
}

fn create(node: &Node, name: &str, journal_mode: &str) -> Connection {
    let db = node.open(name);
    db.execute_batch(&format!(
        "PRAGMA journal_mode={journal_mode}; PRAGMA synchronous=NORMAL; CREATE TABLE t(x);"
    ))
    .unwrap();
    insert(&db).unwrap();
    db
}

pub(crate) fn is_on_ext4(dir: &std::path::Path) -> bool {
    let is_so = rustix::fs::statfs(dir).is_ok_and(|s| s.f_type == 0xef53);
    if !is_so {
        litefs_testkit::note_skip(&format!("{} is not on ext4", dir.display()));
    }
    is_so
}

#[test]
fn commits_without_a_daemon_are_kept_and_the_next_daemon_cuts_the_writer_off() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let old = create(&primary, "a.db", "wal");
    let idle = create(&primary, "idle.db", "wal");
    idle.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
        .unwrap();
    assert_same(&primary, &replica, "a.db");

    primary.kill();
    // The kernel takes commits until the guard, or the end of their file's lease, stops them.
    let count = (0..5).take_while(|_| insert(&old).is_ok()).count();
    let acknowledged = 1 + i64::try_from(count).unwrap();
    primary.launch();
    assert!(primary.log().contains("restart them"), "{}", primary.log());

    let new = primary.open("a.db");
    assert_eq!(rows(&new), acknowledged, "what was acknowledged is there");
    let error = insert(&old).unwrap_err();
    assert_eq!(
        error.sqlite_error_code(),
        Some(rusqlite::ErrorCode::CannotOpen),
        "{error}"
    );
    insert(&new).unwrap();

    // Closing removes the WAL by its name, which now stands for another file.
    let new_idle = primary.open("idle.db");
    insert(&new_idle).unwrap();
    for companion in ["a.db-wal", "a.db-shm", "idle.db-wal"] {
        let error = std::fs::remove_file(primary.path(companion)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{companion}");
    }
    drop(old);
    drop(idle);
    assert!(primary.path("a.db-wal").exists());
    assert!(primary.path("idle.db-wal").exists());
    assert!(
        primary.log().contains("refused to remove"),
        "{}",
        primary.log()
    );
    insert(&new).unwrap();
    insert(&new_idle).unwrap();
    assert_eq!(rows(&primary.open("a.db")), acknowledged + 2);
    assert_eq!(rows(&primary.open("idle.db")), 3);
    assert_same(&primary, &replica, "a.db");
    assert_same(&primary, &replica, "idle.db");

    // Once it has let go of the old files, the program is like any other.
    drop(new);
    drop(new_idle);
    wait_for("the last connection to remove the wal", || {
        !primary.path("a.db-wal").exists()
    });
}

/// Waits until the guard of a daemon that has ended is done: it has the daemon's lock until then.
fn wait_for_guard(node: &Node) {
    let lock = std::fs::File::open(node.data().join("lock")).unwrap();
    wait_for("the guard", || lock.try_lock().is_ok());
}

#[test]
fn no_program_commits_after_the_end_of_the_daemon_and_the_next_one_starts() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let exclusive = "PRAGMA locking_mode=EXCLUSIVE; PRAGMA synchronous=OFF; DELETE FROM t";
    let programs = [
        ("idle", "wal", "DELETE FROM t"),
        ("open", "wal", "DELETE FROM t; BEGIN IMMEDIATE"),
        ("exclusive", "wal", exclusive),
        ("journal", "delete", exclusive),
    ];
    let mut node = Node::primary(dir.path(), "");
    if !node.has_passthrough() {
        litefs_testkit::skip!("no passthrough, so leases end the writes");
    }
    for signal in [libc::SIGKILL, libc::SIGTERM] {
        let all = programs.map(|(name, mode, sql)| {
            let name = format!("{name}-{signal}");
            let db = create(&node, &name, mode);
            db.execute_batch(sql).unwrap();
            (name, db)
        });
        node.signal(signal);
        wait_for_guard(&node);
        for (name, db) in &all {
            let committed = insert(db).and_then(|_| match db.is_autocommit() {
                true => Ok(()),
                false => db.execute_batch("COMMIT"),
            });
            let is_refused = committed.as_ref().is_err_and(is_told_to_open_again);
            assert!(is_refused, "{name}: {committed:?}");
        }
        let frozen = std::fs::read_to_string(node.data().join("fenced")).unwrap();
        assert!(!frozen.contains("idle"), "{frozen}");
        // The next start finds the flags with their programs, and also without them.
        let names = all.each_ref().map(|(name, _)| name.clone());
        let _survivors = (signal == libc::SIGKILL).then_some(all);
        node.launch();
        for name in names {
            let new = node.open(&name);
            insert(&new).unwrap();
            assert_eq!(rows(&new), 1, "{name}");
        }
    }
}

#[test]
fn a_busy_writer_is_stopped_after_a_kill_and_keeps_its_commits() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let mut node = Node::primary(dir.path(), "");
    let db = create(&node, "a.db", "wal");
    let before = node.pos("a.db");
    let writer = std::thread::spawn(move || (1..).find(|_| insert(&db).is_err()).zip(Some(db)));
    wait_for("commits", || node.pos("a.db") != before);
    node.signal(libc::SIGKILL);
    let (acknowledged, db) = writer.join().unwrap().unwrap();
    wait_for_guard(&node);
    insert(&db).unwrap_err();
    node.launch();
    assert!((acknowledged..=acknowledged + 1).contains(&rows(&node.open("a.db"))));
}

#[test]
fn a_transaction_under_way_when_the_daemon_dies_is_rolled_back() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    for mode in ["delete", "truncate", "persist"] {
        let sub = dir.path().join(mode);
        let mut primary = Node::primary(&sub, "");
        let replica = Node::replica(&sub, "replica", &primary, "");
        let old = create(&primary, "a.db", mode);
        old.execute_batch("PRAGMA cache_size=5; BEGIN").unwrap();
        for _ in 0..500 {
            insert(&old).unwrap();
        }
        primary.kill();
        primary.launch();

        let new = primary.open("a.db");
        assert_eq!(rows(&new), 1, "{mode}");
        insert(&new).unwrap();
        old.execute_batch("COMMIT")
            .expect_err("its files are not those of the database any more");
        drop(old);
        insert(&new).unwrap();
        assert_eq!(rows(&primary.open("a.db")), 3, "{mode}");
        assert_same(&primary, &replica, "a.db");
    }
}

/// A journal that is not hot is no transaction, so no start removes it. Who outlived the daemon found it, wrote it, and could
/// never remove it: no commit on that node any more. (litefs-jepsen, kill-all, seed 1.)
#[test]
fn a_leftover_journal_does_not_lock_out_a_program_that_outlived_the_daemon() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let mut primary = Node::primary(dir.path(), "");
    let old = create(&primary, "a.db", "delete");
    primary.kill();
    let left = primary.data().join("files/a.db-journal");
    std::fs::write(left, vec![0; 512]).unwrap();
    primary.launch();
    let new = primary.open("a.db");
    insert(&new).unwrap();
    insert(&new).unwrap();
    assert_eq!(rows(&new), 3);
    drop(old);
}

#[test]
fn a_reader_that_outlives_the_daemon_of_a_replica_keeps_a_whole_snapshot() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let writer = create(&primary, "a.db", "wal");
    assert_same(&primary, &replica, "a.db");
    let old = replica.open("a.db");
    old.execute_batch("BEGIN").unwrap();
    assert_eq!(rows(&old), 1);

    replica.kill();
    for _ in 0..2000 {
        insert(&writer).unwrap();
    }
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    assert_eq!(rows(&old), 1);
    let check: String = old
        .query_row("PRAGMA integrity_check", [], |r| r.get(0))
        .unwrap();
    assert_eq!(check, "ok");
    drop(old);
    insert(&writer).unwrap();
    assert_same(&primary, &replica, "a.db");
}

#[test]
fn where_files_cannot_be_fenced_the_node_waits_for_the_program() {
    litefs_testkit::require_mount!();
    let shm = std::path::Path::new("/dev/shm");
    if !rustix::fs::statfs(shm).is_ok_and(|s| s.f_type == 0x0102_1994) {
        litefs_testkit::skip!("/dev/shm is not a tmpfs");
    }
    let dir = tempfile::tempdir().unwrap();
    let data = tempfile::tempdir_in(shm).unwrap();
    let options = Options {
        data: Some(data.path().join("data")),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), options);
    let old = create(&primary, "a.db", "wal");
    if !primary.log().contains("passthrough=true") {
        litefs_testkit::skip!("no passthrough, so nothing is open without the daemon");
    }
    primary.kill();
    let more = insert(&old).unwrap_or(0);
    primary.spawn();
    wait_for("the node to wait", || {
        primary.log().contains("waiting for them to end")
    });
    assert!(primary.log().contains("a.db"), "{}", primary.log());
    drop(old);
    primary.wait_until_ready();
    let new = primary.open("a.db");
    assert_eq!(rows(&new), 1 + i64::try_from(more).unwrap());
    insert(&new).unwrap();
}

#[test]
#[ignore = "nightly"]
fn programs_never_find_the_bare_directory_while_a_daemon_is_replaced() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let path = primary.path("a.db");
    let stop = std::sync::atomic::AtomicBool::new(false);
    let insert = |n: i64| -> rusqlite::Result<()> {
        let db = rusqlite::Connection::open(&path)?;
        db.execute_batch("CREATE TABLE IF NOT EXISTS t(n)")?;
        db.execute("INSERT INTO t VALUES(?1)", [n])?;
        Ok(())
    };
    insert(0).unwrap();
    let acknowledged = std::thread::scope(|s| {
        let program = s.spawn(|| {
            let mut acknowledged = vec![0];
            for n in 1.. {
                if stop.load(std::sync::atomic::Ordering::Relaxed) {
                    break;
                }
                if insert(n).is_ok() {
                    acknowledged.push(n);
                }
            }
            acknowledged
        });
        for _ in 0..10 {
            let size = || std::fs::metadata(&path).map_or(0, |m| m.len());
            let before = size();
            wait_for("commits", || size() > before);
            primary.kill();
            primary.launch();
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        program.join().unwrap()
    });
    let db = primary.open("a.db");
    let mut rows = db.prepare("SELECT n FROM t ORDER BY n").unwrap();
    let found: std::collections::BTreeSet<i64> = rows
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let lost: Vec<i64> = acknowledged
        .into_iter()
        .filter(|n| !found.contains(n))
        .collect();
    assert_eq!(lost, [] as [i64; 0]);
    drop(rows);
    drop(db);
    primary.stop();
    let below: Vec<_> = std::fs::read_dir(dir.path().join("primary/mnt"))
        .unwrap()
        .collect();
    assert!(below.is_empty(), "{below:?}");
    // It can be removed: nothing of ours stays on it.
    std::fs::remove_dir(dir.path().join("primary/mnt")).unwrap();
    std::fs::create_dir(dir.path().join("primary/mnt")).unwrap();
}

#[test]
fn a_stopping_replica_does_not_write_past_the_wal_of_its_readers() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = create(&primary, "a.db", "wal");
    let (goes_on, ended) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        while ended.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            insert(&db).unwrap();
        }
    });
    for _ in 0..4 {
        // Who opens it in the moment in which it comes may see no more than its first state.
        wait_for("the table", || {
            replica.path("a.db").exists()
                && replica
                    .open("a.db")
                    .table_exists(None, "t")
                    .unwrap_or(false)
        });
        let reader = replica.open("a.db");
        let before = rows(&reader);
        wait_for("commits", || rows(&reader) > before + 50);
        replica.stop();
        let read: rusqlite::Result<i64> =
            reader.query_row("SELECT count(*) FROM t", [], |r| r.get(0));
        if let Err(error) = read {
            assert_ne!(
                error.sqlite_error_code(),
                Some(rusqlite::ErrorCode::DatabaseCorrupt),
                "{error}"
            );
        }
        drop(reader);
        replica.launch();
        let log = replica.log();
        assert!(!log.contains("written back"), "{log}");
    }
    drop(goes_on);
    writer.join().unwrap();
    assert_same(&primary, &replica, "a.db");
}

/// "Not a database" or "malformed" would make some programs throw the database away.
fn is_told_to_open_again(error: &rusqlite::Error) -> bool {
    matches!(
        error.sqlite_error_code(),
        Some(rusqlite::ErrorCode::CannotOpen | rusqlite::ErrorCode::SystemIoFailure)
    )
}

#[test]
fn after_a_restart_no_connection_is_told_that_a_healthy_database_is_damaged() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    for (name, fuse_keys) in [("kernel", ""), ("daemon", ", passthrough: \"off\"")] {
        let mut node = Node::primary(&dir.path().join(name), fuse_keys);
        for signal in [libc::SIGTERM, libc::SIGKILL] {
            let mut all = Vec::new();
            for mode in ["wal", "delete", "truncate", "persist"] {
                for mapped in [0, 1 << 20] {
                    let file = format!("{mode}-{mapped}-{signal}.db");
                    let used = create(&node, &file, mode);
                    let unused = node.open(&file);
                    for db in [&used, &unused] {
                        db.pragma_update(None, "mmap_size", mapped).unwrap();
                    }
                    // By this the kernel has the size of the file.
                    assert_eq!((rows(&used), rows(&used)), (1, 1));
                    all.push((file, unused, used));
                }
            }
            node.signal(signal);
            node.launch();
            let mut wrong = Vec::new();
            for (file, unused, used) in &all {
                for (which, db) in [("unused", unused), ("used", used)] {
                    // SQLite looks at nothing but its wal-index, which is in the kernel's cache of
                    // the dead mount.
                    if (name, which) == ("daemon", "used") && file.starts_with("wal") {
                        insert(db).expect_err("nobody would see it");
                        continue;
                    }
                    let read = db.query_row("SELECT count(*) FROM t", [], |r| r.get::<_, i64>(0));
                    if !read.as_ref().is_err_and(is_told_to_open_again) {
                        wrong.push(format!("{file}, {which} connection: {read:?}"));
                    }
                }
            }
            assert!(wrong.is_empty(), "{name}: {wrong:#?}");
            for (file, unused, used) in all {
                drop((unused, used));
                let new = node.open(&file);
                insert(&new).unwrap();
                assert_eq!(rows(&new), 2, "{name}, {file}");
            }
        }
    }
}

/// What a program would read on from files that are no longer those of the database is the past: it gets an error.
#[test]
#[ignore = "nightly"]
fn a_program_that_outlived_the_daemon_reads_no_older_state() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let modes = ["wal", "delete", "truncate", "persist"].into_iter();
    for (i, (mode, keys)) in modes
        .flat_map(|mode| BOTH_PATHS.map(|keys| (mode, keys)))
        .enumerate()
    {
        let sub = dir.path().join(i.to_string());
        let mut primary = Node::primary(&sub, keys);
        let mut replica = Node::replica(&sub, "replica", &primary, keys);
        let old = create(&primary, "a.db", mode);
        assert_same(&primary, &replica, "a.db");
        let old_reader = replica.open("a.db");
        let in_transaction = primary.open("a.db");
        in_transaction.execute_batch("BEGIN").unwrap();
        for db in [&old, &old_reader, &in_transaction] {
            assert_eq!(rows(db), 1, "{mode}");
        }
        for node in [&mut primary, &mut replica] {
            node.kill();
            node.launch();
        }
        let count = |db: &Connection| -> rusqlite::Result<i64> {
            db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
        };
        for db in [&old, &old_reader] {
            let error = count(db).expect_err("it reads what was");
            assert!(is_told_to_open_again(&error), "{mode}: {error}");
        }
        assert_eq!(rows(&in_transaction), 1, "{mode}: its snapshot");
        in_transaction.execute_batch("COMMIT").unwrap();
        count(&in_transaction).expect_err("it reads what was");
        drop((old, old_reader, in_transaction));
        let new = primary.open("a.db");
        insert(&new).unwrap();
        assert_eq!(rows(&new), 2, "{mode}");
        assert_same(&primary, &replica, "a.db");
    }
}

/// On a busy machine a guard may learn of its daemon's death after the next one has started.
#[test]
fn a_guard_that_comes_late_does_not_end_the_next_mount() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary(dir.path(), "");
    drop(create(&node, "a.db", "wal"));
    let pid = node.pid();
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let is_guard = |pid: &i32| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
        name.is_ok_and(|name| name == "fuse-guard\n")
    };
    let mut children = children.split_whitespace().map(|pid| pid.parse().unwrap());
    let guard: i32 = children.find(is_guard).expect("a guard");
    // SAFETY: the process is the daemon's, and stopped: it cannot end.
    unsafe { libc::kill(guard, libc::SIGSTOP) };
    node.kill();
    node.spawn();
    // The guard has the daemon's descriptors, and so its lock of the data directory.
    let (lock, next) = (node.data().join("lock"), node.pid());
    wait_for("the next daemon to wait for the lock", || {
        let mut all = std::fs::read_dir(format!("/proc/{next}/fd")).unwrap();
        all.any(|fd| std::fs::read_link(fd.unwrap().path()).is_ok_and(|file| file == lock))
    });
    // SAFETY: as above.
    unsafe { libc::kill(guard, libc::SIGCONT) };
    node.wait_until_ready();
    wait_for("the guard to end", || !is_guard(&guard));
    insert(&node.open("a.db")).unwrap();
}

/// Linux gives the numbers of a mount that has ended to the next one.
#[test]
fn the_programs_of_another_node_with_the_former_mounts_numbers_are_left_alone() {
    let (dir, other_dir) = (litefs_testkit::fixture!(), tempfile::tempdir().unwrap());
    let [mut node, other] = [dir.path(), other_dir.path()].map(|it| Node::primary(it, ""));
    drop(create(&node, "a.db", "wal"));
    let db = create(&other, "a.db", "wal");
    node.kill();
    std::fs::copy(other.data().join("mounts"), node.data().join("mounts")).unwrap();
    node.launch();
    assert!(!node.log().contains("ERROR"), "{}", node.log());
    insert(&db).unwrap();
}
