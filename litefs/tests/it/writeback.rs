//! The kernel's writeback cache, which serves files where there is no passthrough.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};

use rusqlite::{Connection, ErrorCode};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::harness::{Cluster, Node, Options, assert_same, dump, wait_for};
use crate::old_kernels::OFF;

fn create(node: &Node, name: &str, pragmas: &str) -> Connection {
    let db = node.open(name);
    let sql = format!("{pragmas}; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)");
    db.execute_batch(&sql).unwrap();
    db
}

fn insert(db: &Connection) -> rusqlite::Result<i64> {
    db.execute("INSERT INTO t(v) VALUES(randomblob(300))", [])?;
    Ok(db.last_insert_rowid())
}

fn rows(node: &Node, name: &str) -> i64 {
    let count = "SELECT count(*) FROM t";
    node.open(name).query_row(count, [], |r| r.get(0)).unwrap()
}

const NORMAL: &str = "PRAGMA journal_mode=wal; PRAGMA synchronous=NORMAL";

/// Returns how often this thread has gone to sleep. Each request to the daemon is one time.
fn sleep_count() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    let count = (status.lines()).find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.unwrap().trim().parse().unwrap()
}

#[test]
fn a_commit_on_an_elected_primary_does_not_wait_for_the_daemon() {
    const COMMIT_COUNT: u64 = 2000;
    let dir = testkit::fixture!();
    let options = Options {
        fuse_keys: OFF.into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 1, &options);
    let db = create(&cluster.nodes[0], "a.db", NORMAL);
    let before = sleep_count();
    for _ in 0..COMMIT_COUNT {
        insert(&db).unwrap();
    }
    // A request for each write would make at least two for each commit.
    let slept = sleep_count() - before;
    assert!(slept < COMMIT_COUNT / 2, "{slept} waits");
}

#[test]
fn a_kill_under_load_loses_no_commit_that_returned() {
    let dir = testkit::fixture!();
    let mut primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let ways = [
        ("normal.db", NORMAL),
        (
            "off.db",
            "PRAGMA journal_mode=wal; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=20",
        ),
        (
            "exclusive.db",
            "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=wal; PRAGMA synchronous=NORMAL",
        ),
        (
            "delete.db",
            "PRAGMA journal_mode=delete; PRAGMA synchronous=OFF",
        ),
    ];
    let acknowledged = ways.map(|_| AtomicI64::new(0));
    for _ in 0..3 {
        let goals = acknowledged
            .each_ref()
            .map(|n| n.load(Ordering::Acquire) + 30);
        std::thread::scope(|scope| {
            for ((name, pragmas), last) in ways.iter().zip(&acknowledged) {
                let db = create(&primary, name, pragmas);
                scope.spawn(move || {
                    while let Ok(id) = insert(&db) {
                        last.store(id, Ordering::Release);
                    }
                });
            }
            wait_for("all programs to commit", || {
                let mut all = acknowledged.iter().zip(goals);
                all.all(|(last, goal)| last.load(Ordering::Acquire) >= goal)
            });
            primary.kill();
        });
        primary.launch();
        for ((name, _), last) in ways.iter().zip(&acknowledged) {
            let (found, last) = (rows(&primary, name), last.load(Ordering::Acquire));
            // The commit that failed may have taken place.
            assert!(
                (last..=last + 1).contains(&found),
                "{name}: {found} of {last}"
            );
            assert_same(&primary, &replica, name);
        }
    }
}

/// Calls `kill` while a program commits, and checks that the next start has every commit.
fn assert_kill_loses_nothing(mut primary: Node, kill: impl FnOnce(&mut Node)) {
    let uname = rustix::system::uname();
    if uname.release().to_bytes().starts_with(b"5.") {
        testkit::skip!("the last commit can be lost on Linux 5 (docs/limits.md)");
    }
    // Without checkpoints the WAL is dirty at the kill.
    let pragmas = format!("{NORMAL}; PRAGMA wal_autocheckpoint=0");
    let db = create(&primary, "a.db", &pragmas);
    let last = &AtomicI64::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || {
            while let Ok(id) = insert(&db) {
                last.store(id, Ordering::Release);
            }
        });
        wait_for("commits", || last.load(Ordering::Acquire) > 100);
        kill(&mut primary);
        wait_for("the writer to fail", || {
            fuse::end_dead_connections();
            writer.is_finished()
        });
    });
    primary.options.wrapper.clear();
    primary.launch();
    assert_eq!(rows(&primary, "a.db"), last.load(Ordering::Acquire));
}

/// systemd kills the rest of a unit then, and the kernel the rest of a container.
#[test]
fn a_kill_of_the_guard_once_the_daemon_has_ended_loses_no_commit_that_returned() {
    let dir = testkit::fixture!();
    assert_kill_loses_nothing(Node::primary(dir.path(), OFF), |primary| {
        let guard = Pid::from_raw(guard_of(primary)).unwrap();
        let guard = pidfd_open(guard, PidfdFlags::empty()).unwrap();
        primary.kill();
        let _ = pidfd_send_signal(&guard, Signal::KILL);
    });
}

/// `docker kill` does this.
#[test]
fn a_kill_of_the_first_process_of_a_container_loses_no_commit_that_returned() {
    let dir = testkit::fixture!();
    if crate::find_program("unshare", "").is_none() {
        testkit::skip!("unshare is not installed");
    }
    let options = Options {
        fuse_keys: OFF.into(),
        wrapper: ["unshare", "--pid", "--kill-child"].map(From::from).into(),
        ..Options::default()
    };
    assert_kill_loses_nothing(Node::primary_with(dir.path(), options), |primary| {
        let daemon = child_of(primary, "litefs");
        let of_threads = |field: &str| -> BTreeSet<String> {
            let threads = fs::read_dir(format!("/proc/{daemon}/task")).unwrap();
            let status = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("status"));
            let all: String = threads.flatten().flat_map(status).collect();
            let values = all.lines().filter_map(|line| line.strip_prefix(field));
            values.map(|value| value.trim().to_owned()).collect()
        };
        assert_eq!(of_threads("CapEff:").len(), 1, "a thread kept capabilities");
        assert!(of_threads("Name:").contains("reap"));
        let daemon = Pid::from_raw(daemon).unwrap();
        rustix::process::kill_process(daemon, Signal::KILL).unwrap();
        primary.child.take().unwrap().wait().unwrap();
    });
}

#[test]
fn a_kill_loses_no_write_to_an_ordinary_file_that_is_open() {
    let dir = testkit::fixture!();
    let mut primary = Node::primary(dir.path(), OFF);
    let mut file = File::create(primary.path("notes.txt")).unwrap();
    file.write_all(b"before").unwrap();
    primary.kill();
    let mut written = b"before".to_vec();
    wait_for("writes to fail", || {
        let is_written = file.write_all(b", after").is_ok();
        written.extend(b", after".iter().filter(|_| is_written));
        !is_written
    });
    primary.launch();
    assert_eq!(fs::read(primary.path("notes.txt")).unwrap(), written);
}

fn guard_of(node: &Node) -> i32 {
    child_of(node, "fuse-guard")
}

fn child_of(node: &Node, name: &str) -> i32 {
    let is_it = |pid: &i32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let rest = stat
            .split_once(&format!(" ({name}) "))
            .map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split(' ').nth(1)) == Some(&node.pid().to_string())
    };
    let names = fs::read_dir("/proc").unwrap().flatten();
    let mut pids = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find(is_it).unwrap()
}

/// A kill of a control group ends all its processes at once.
#[test]
fn a_kill_of_the_guard_too_hangs_nothing_and_loses_no_commit_that_was_captured() {
    let dir = testkit::fixture!();
    let mut primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let off = "PRAGMA journal_mode=wal; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=20";
    let ways = [
        ("normal.db", NORMAL),
        ("off.db", off),
        ("delete.db", "PRAGMA synchronous=OFF"),
    ];
    let dbs = ways.map(|(name, pragmas)| create(&primary, name, pragmas));
    for db in &dbs {
        for _ in 0..100 {
            insert(db).unwrap();
        }
    }
    let positions = ways.map(|(name, _)| primary.pos(name).unwrap());
    // SAFETY: the process is the child of a node that this test started, and that still runs.
    unsafe { libc::kill(guard_of(&primary), libc::SIGKILL) };
    let mut killed = primary.child.take().unwrap();
    killed.kill().unwrap();
    wait_for("the daemon to end", || {
        fuse::end_dead_connections();
        killed.try_wait().unwrap().is_some()
    });
    drop(dbs);
    primary.launch();
    for ((name, _), pos) in ways.iter().zip(positions) {
        assert_eq!(
            (rows(&primary, name), primary.pos(name)),
            (100, Some(pos)),
            "{name}"
        );
        assert_same(&primary, &replica, name);
    }
}

#[test]
fn a_kill_by_name_or_group_spares_the_guard() {
    let dir = testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    wait_for("the guard to have a name and a group of its own", || {
        let guard = guard_of(&primary);
        let arguments = fs::read_to_string(format!("/proc/{guard}/cmdline")).unwrap();
        // SAFETY: only reads the state of a process.
        arguments.trim_end_matches('\0') == "fuse-guard" && unsafe { libc::getpgid(guard) } == guard
    });
}

/// A file system in memory. Dropping it unmounts it.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: &Path, options: &std::ffi::CStr) -> SmallDisk {
        fs::create_dir_all(path).unwrap();
        rustix::mount::mount("tmpfs", path, "tmpfs", MountFlags::empty(), options).unwrap();
        SmallDisk(path.to_owned())
    }

    fn resize(&self, options: &str) {
        rustix::mount::mount_remount(&self.0, MountFlags::empty(), options).unwrap();
    }

    /// Takes all free room, until the returned file is removed.
    fn fill(&self) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = File::create(&path).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, UnmountFlags::DETACH);
    }
}

fn primary_on(disk: &SmallDisk, dir: &Path) -> Node {
    let options = Options {
        fuse_keys: OFF.into(),
        data: Some(disk.0.join("data")),
        ..Options::default()
    };
    Node::primary_with(dir, options)
}

#[test]
fn a_full_disk_fails_the_commit_and_not_a_later_writeback() {
    let dir = testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=16m");
    let mut primary = primary_on(&disk, dir.path());
    let db = create(&primary, "a.db", NORMAL);
    let mut last = insert(&db).unwrap();
    let filler = disk.fill();
    let error = loop {
        match insert(&db) {
            Ok(id) => last = id,
            Err(error) => break error,
        }
        assert!(last < 100, "commits succeed on a full disk");
    };
    assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DiskFull));
    fs::remove_file(filler).unwrap();
    assert_eq!(insert(&db).unwrap(), last + 1);
    drop(db);
    primary.stop();
    assert!(!primary.log().contains("only in memory"));
    primary.launch();
    assert_eq!(rows(&primary, "a.db"), last + 1);
}

/// Another program fills the disk between a write and its writeback.
#[test]
fn pages_that_the_disk_refuses_are_kept_until_it_takes_them() {
    let dir = testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=1g");
    let primary = primary_on(&disk, dir.path());
    let bytes: Vec<u8> = (0..=250).cycle().take(256 << 10).collect();
    let mut how = File::options();
    how.read(true).write(true).create(true).truncate(true);
    // The mount writes back once a second, and may be faster than this test.
    let (file, filler) = (0..10)
        .find_map(|_| {
            disk.resize("size=1g");
            let file = how.open(primary.path("file")).unwrap();
            file.write_all_at(&bytes, 0).unwrap();
            disk.resize("size=2m");
            let filler = disk.fill();
            let is_refused = file.sync_all().is_err();
            if !is_refused {
                fs::remove_file(&filler).unwrap();
            }
            is_refused.then_some((file, filler))
        })
        .unwrap();
    let error = file.write_all_at(b"more", 0).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    assert!(file.sync_all().is_err(), "a second sync must not succeed");
    evict(&file);
    let mut read = vec![0; bytes.len()];
    file.read_exact_at(&mut read, 0).unwrap();
    assert!(read == bytes, "the bytes are gone");
    drop(file);
    fs::remove_file(filler).unwrap();
    wait_for("the backing file to have the bytes", || {
        fs::read(primary.data().join("files/file")).unwrap() == bytes
    });
}

fn evict(file: &File) {
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

/// A capture then needs a session thread, while hooks wait for that capture.
#[test]
fn checkpoints_of_many_databases_go_on_while_the_cache_is_evicted() {
    let dir = testkit::fixture!();
    let primary = Node::primary(dir.path(), &format!("{OFF}, threads: 2"));
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let names: Vec<String> = (0..6).map(|i| format!("{i}.db")).collect();
    std::thread::scope(|scope| {
        for name in &names {
            let db = create(&primary, name, NORMAL);
            // The database file stays alone: a close would drop this process's locks on it.
            let wal = File::open(primary.path(&format!("{name}-wal"))).unwrap();
            scope.spawn(move || {
                for _ in 0..30 {
                    insert(&db).unwrap();
                    drop(wal.try_clone());
                    evict(&wal);
                    db.execute_batch("PRAGMA wal_checkpoint(RESTART)").unwrap();
                }
            });
        }
    });
    for name in &names {
        assert_same(&primary, &replica, name);
        assert_eq!(rows(&replica, name), 30);
    }
    assert!(!primary.log().contains("ERROR"), "{}", primary.log());
}

/// The kernel ignores the length and the time that the daemon reports.
#[test]
fn a_replica_shows_the_length_and_time_of_files_that_it_wrote() {
    let dir = testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let db = create(&primary, "a.db", "PRAGMA auto_vacuum=FULL");
    let seen = |path: PathBuf| fs::metadata(path).map(|m| (m.len(), m.mtime(), m.mtime_nsec()));
    let mut position_times = Vec::new();
    for is_open in [false, true] {
        let reader = is_open.then(|| replica.open("a.db"));
        for sql in ["INSERT INTO t(v) VALUES(zeroblob(500000))", "DELETE FROM t"] {
            db.execute_batch(sql).unwrap();
            wait_for("the replica", || replica.pos("a.db") == primary.pos("a.db"));
            let shown = seen(replica.path("a.db")).unwrap();
            assert_eq!(shown, seen(replica.data().join("files/a.db")).unwrap());
            assert_eq!(shown.0, seen(primary.path("a.db")).unwrap().0);
            position_times.push(seen(replica.path("a.db-pos")).unwrap());
            if is_open {
                assert_eq!(dump(&replica, "a.db"), dump(&primary, "a.db"));
            }
        }
        drop(reader);
    }
    assert!(position_times.first() < position_times.last());
}

#[test]
fn a_handle_that_outlives_the_role_reads_to_the_end_and_cannot_write() {
    let dir = testkit::fixture!();
    let options = Options {
        fuse_keys: OFF.into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    let first = cluster.primary();
    let node = &cluster.nodes[first];
    insert(&create(node, "a.db", "PRAGMA synchronous=OFF")).unwrap();
    let mut how = File::options();
    let mut file = how.read(true).write(true).open(node.path("a.db")).unwrap();
    cluster.promote(cluster.others(first)[0]);
    cluster.wait_until_level("a.db");
    let error = file.write_all_at(b"garbage", 0).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    assert!(bytes.starts_with(b"SQLite format 3"));
    cluster.assert_same("a.db");
}

#[test]
fn a_write_without_sqlite_right_after_a_commit_is_captured() {
    let dir = testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let db = create(&primary, "a.db", "PRAGMA synchronous=OFF");
    for version in 1..=10_u32 {
        insert(&db).unwrap();
        let mut how = File::options();
        let file = how.read(true).write(true).open(primary.path("a.db"));
        // The header's field for `PRAGMA user_version`.
        (file.unwrap().write_all_at(&version.to_be_bytes(), 60)).unwrap();
        wait_for("the replica to have the write", || {
            let bytes = fs::read(replica.path("a.db")).unwrap_or_default();
            bytes.get(60..64) == Some(&version.to_be_bytes())
        });
    }
}

/// File times in the cache are as coarse as the kernel's tick.
#[test]
fn a_commit_without_a_journal_right_after_one_with_a_journal_is_captured() {
    let dir = testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let db = create(&primary, "a.db", "PRAGMA synchronous=OFF");
    for round in 0..10 {
        db.execute_batch(&format!(
            "PRAGMA journal_mode=delete; REPLACE INTO t VALUES(1, {round}); \
             PRAGMA journal_mode=memory; REPLACE INTO t VALUES(2, {round})"
        ))
        .unwrap();
        assert_same(&primary, &replica, "a.db");
    }
}
