//! The kernel's writeback cache, which serves files where there is no passthrough.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode};
use rustix::mount::{MountFlags, UnmountFlags};

use crate::harness::{Cluster, Node, Options, assert_same, dump, wait_for};
use crate::old_kernels::OFF;

pub(crate) fn create(node: &Node, name: &str, pragmas: &str) -> Connection {
    let db = node.open(name);
    let sql = format!("{pragmas}; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)");
    db.execute_batch(&sql).unwrap();
    db
}

pub(crate) fn insert(db: &Connection) -> rusqlite::Result<i64> {
    db.execute("INSERT INTO t(v) VALUES(randomblob(300))", [])?;
    Ok(db.last_insert_rowid())
}

pub(crate) fn rows(node: &Node, name: &str) -> i64 {
    let count = "SELECT count(*) FROM t";
    node.open(name).query_row(count, [], |r| r.get(0)).unwrap()
}

pub(crate) const NORMAL: &str = "PRAGMA journal_mode=wal; PRAGMA synchronous=NORMAL";

/// Returns how often this thread has gone to sleep. Each request to the daemon is one time.
fn sleep_count() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    let count = (status.lines()).find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.unwrap().trim().parse().unwrap()
}

#[test]
fn a_commit_on_an_elected_primary_does_not_wait_for_the_daemon() {
    const COMMIT_COUNT: u64 = 2000;
    let dir = litefs_testkit::fixture!();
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

/// A file system in memory. Dropping it unmounts it.
pub(crate) struct SmallDisk(pub(crate) PathBuf);

impl SmallDisk {
    pub(crate) fn mount(path: &Path, options: &std::ffi::CStr) -> SmallDisk {
        fs::create_dir_all(path).unwrap();
        rustix::mount::mount("tmpfs", path, "tmpfs", MountFlags::empty(), options).unwrap();
        SmallDisk(path.to_owned())
    }

    pub(crate) fn resize(&self, options: &str) {
        rustix::mount::mount_remount(&self.0, MountFlags::empty(), options).unwrap();
    }

    /// Takes all free room, until the returned file is removed.
    pub(crate) fn fill(&self) -> PathBuf {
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
    let dir = litefs_testkit::fixture!();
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
    let dir = litefs_testkit::fixture!();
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
    let dir = litefs_testkit::fixture!();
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
    let dir = litefs_testkit::fixture!();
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
    let dir = litefs_testkit::fixture!();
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
    let dir = litefs_testkit::fixture!();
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

#[test]
fn the_daemon_follows_the_wal_index_although_connections_come_and_go() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    drop(create(&primary, "a.db", "PRAGMA journal_mode=wal"));
    let visit = |no: u32| {
        let db = Connection::open(primary.path("a.db")).unwrap();
        // The last connection removes the wal-index, while the next opens the WAL or makes one.
        let _ = db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
        no.is_multiple_of(8).then(|| insert(&db))
    };
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| (0..200).for_each(|no| drop(visit(no))));
        }
    });
    assert!(!primary.log().contains("cannot open the wal-index"));
    let db = primary.open("a.db");
    insert(&db).unwrap();
    let open = fs::read_dir(format!("/proc/{}/fd", primary.pid())).unwrap();
    let mut open = open.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    assert!(open.any(|path| path == primary.path("a.db-shm")));
}

/// File times in the cache are as coarse as the kernel's tick.
#[test]
fn a_commit_without_a_journal_right_after_one_with_a_journal_is_captured() {
    let dir = litefs_testkit::fixture!();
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
