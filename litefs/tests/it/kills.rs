//! Kills of a daemon whose programs write to the kernel's writeback cache.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::{AtomicI64, Ordering};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::harness::{Node, Options, assert_same, wait_for};
use crate::old_kernels::OFF;
use crate::writeback::{NORMAL, create, insert, rows};

#[test]
fn a_kill_under_load_loses_no_commit_that_returned() {
    let dir = litefs_testkit::fixture!();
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
    let db = create(&primary, "a.db", NORMAL);
    let last = &AtomicI64::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || {
            while let Ok(id) = insert(&db) {
                last.store(id, Ordering::Release);
            }
        });
        wait_for("commits", || last.load(Ordering::Acquire) > 100);
        kill(&mut primary);
        wait_for("the writer to fail", || writer.is_finished());
    });
    primary.options.wrapper.clear();
    primary.launch();
    assert_eq!(rows(&primary, "a.db"), last.load(Ordering::Acquire));
    assert!(primary.log().contains("the last daemon died"));
}

/// The kernel does the same when memory is short.
fn evict(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Returns whether the kernel can send the requests again that a killed daemon had taken.
fn kernel_resends() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let numbers = release.split(['.', '-']).map_while(|n| n.parse().ok());
    numbers.collect::<Vec<u32>>() >= vec![6, 9]
}

/// The daemon is stopped first. A kill in the middle of a writeback is an exception of the manual.
#[test]
fn a_kill_while_the_cache_is_evicted_loses_no_commit_that_returned() {
    let dir = litefs_testkit::fixture!();
    assert_kill_loses_nothing(Node::primary(dir.path(), OFF), |primary| {
        let wal = File::open(primary.path("a.db-wal")).unwrap();
        if kernel_resends() {
            evict(&wal); // the daemon may stop with these requests
        }
        primary.suspend();
        std::thread::scope(|scope| {
            let killer = scope.spawn(|| primary.kill());
            while !killer.is_finished() {
                evict(&wal);
            }
        });
    });
}

#[test]
fn a_write_through_a_mapping_reaches_the_data_directory_without_a_sync() {
    use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    let wait_for_bytes = |name: &str, bytes: &[u8]| {
        let backing = primary.data().join("files").join(name);
        wait_for(name, || fs::read(&backing).unwrap() == bytes);
    };
    let path = primary.path("index");
    fs::write(&path, "a").unwrap();
    let file = File::options().read(true).write(true).open(&path).unwrap();
    // The open gives a lease. Another file counts the daemon's rounds until that is forgotten.
    let mut clock = File::create(primary.path("clock")).unwrap();
    for round_count in 1..=3 {
        clock.write_all(b"x").unwrap();
        wait_for_bytes("clock", &b"xxx"[..round_count]);
    }
    let (anywhere, access) = (std::ptr::null_mut(), ProtFlags::READ | ProtFlags::WRITE);
    // SAFETY: the mapping is new, and the file has the byte that is written.
    unsafe {
        let map = mmap(anywhere, 1, access, MapFlags::SHARED, &file, 0).unwrap();
        map.cast::<u8>().write_volatile(b'b');
        let written_at = std::time::Instant::now();
        wait_for_bytes("index", b"b");
        // The kernel's own writeback comes after 30 s.
        assert!(written_at.elapsed().as_secs() < 25);
        munmap(map, 1).unwrap();
    }
}

/// Kills the daemon, and its guard as soon as the daemon has ended. systemd does that.
fn kill_as_a_unit(node: &mut Node) {
    let guard = Pid::from_raw(guard_of(node)).unwrap();
    let guard = pidfd_open(guard, PidfdFlags::empty()).unwrap();
    node.kill();
    let _ = pidfd_send_signal(&guard, Signal::KILL);
}

#[test]
fn a_kill_of_the_guard_once_the_daemon_has_ended_loses_no_commit_that_returned() {
    let dir = litefs_testkit::fixture!();
    assert_kill_loses_nothing(Node::primary(dir.path(), OFF), kill_as_a_unit);
}

/// The daemon waits for its guard even if it has nothing to write back, and however large a file is.
#[test]
fn a_daemon_that_is_killed_with_clean_files_ends_after_the_last_write_is_saved() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), OFF);
    let (path, backing) = (primary.path("large"), primary.data().join("files/large"));
    File::create(&path).unwrap().set_len(1 << 30).unwrap();
    // The lease may end before the first write that follows the kill.
    let was_written_late = (0..20).any(|_| {
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"x").unwrap();
        file.sync_all().unwrap();
        let synced_len = file.metadata().unwrap().len();
        let threads = format!("/proc/{}/task", primary.pid());
        let write_after_kill = move || {
            // Only the main thread and the holder stay. Each `stat` may renew the lease.
            while fs::read_dir(&threads).is_ok_and(|all| all.count() > 2) {
                let _ = file.metadata();
            }
            std::iter::from_fn(|| file.write_all(b"x").ok()).count() as u64
        };
        let writer = std::thread::spawn(write_after_kill);
        kill_as_a_unit(&mut primary);
        let late_len = writer.join().unwrap();
        assert_eq!(fs::metadata(&backing).unwrap().len(), synced_len + late_len);
        primary.launch();
        late_len > 0
    });
    assert!(was_written_late);
}

/// `docker kill` does this.
#[test]
fn a_kill_of_the_first_process_of_a_container_loses_no_commit_that_returned() {
    let dir = litefs_testkit::fixture!();
    if crate::find_program("unshare", "").is_none() {
        litefs_testkit::skip!("unshare is not installed");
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
    let dir = litefs_testkit::fixture!();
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

pub(crate) fn guard_of(node: &Node) -> i32 {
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
    let dir = litefs_testkit::fixture!();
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
        litefs_fuse::end_dead_connections();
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
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), OFF);
    wait_for("the guard to have a name and a group of its own", || {
        let guard = guard_of(&primary);
        let arguments = fs::read_to_string(format!("/proc/{guard}/cmdline")).unwrap();
        // SAFETY: only reads the state of a process.
        arguments.trim_end_matches('\0') == "fuse-guard" && unsafe { libc::getpgid(guard) } == guard
    });
}
