//! Files that stay open: logs, mapped indexes and slow uploads.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::time::Duration;

use super::faults::close;
use super::one_directory::to_append;
use super::{DB, assert_same_files, bytes, has_kept_any, options, pair, write};
use crate::cli_cluster::{status, succeeds};
use crate::harness::{Cluster, Node, Options, wait_for};
use crate::old_kernels::OFF;

/// Lets the time pass after which no write may be lost. That time is what the tests check.
fn outlast_the_promise() {
    std::thread::sleep(Duration::from_secs(5));
}

/// A shared mapping whose descriptor is closed.
struct Mapping(*mut u8, usize);

impl Mapping {
    fn of(node: &Node, name: &str) -> Mapping {
        let mut how = File::options();
        let file = how.read(true).write(true).open(node.path(name)).unwrap();
        let len = usize::try_from(file.metadata().unwrap().len()).unwrap();
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: the kernel chooses the address.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, fd, 0) };
        assert_ne!(at, libc::MAP_FAILED);
        Mapping(at.cast(), len)
    }

    fn set(&self, offset: usize, byte: u8) {
        assert!(offset < self.1);
        // SAFETY: the offset is within the mapping.
        unsafe { self.0.add(offset).write_volatile(byte) };
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and is not used again.
        unsafe { libc::munmap(self.0.cast(), self.1) };
    }
}

fn read(node: &Node, name: &str) -> Vec<u8> {
    fs::read(node.path(name)).unwrap()
}

/// Kills a fixed primary, and starts its replica in its place.
fn fail_over(old: &mut Node, new: &mut Node) {
    old.kill();
    new.stop();
    new.become_primary();
    new.launch();
}

/// Returns the bytes that the primary has written for the table.
fn wal_len(node: &Node) -> u64 {
    let wal = node.data().join("files").join(format!("{DB}-wal"));
    wal.metadata().unwrap().len()
}

fn survive_a_kill(fuse_keys: &str) {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        fuse_keys: fuse_keys.into(),
        ..options("durability: quorum")
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let old = cluster.primary();
    let node = &cluster.nodes[old];
    let (mut journal, mut index) = (bytes(1, 700_000), bytes(2, 600_000));
    write(node, "up/index", &index);
    let (mut log, mapping) = (to_append(node, "up/log"), Mapping::of(node, "up/index"));
    log.write_all(&journal).unwrap();
    mapping.set(7, 1);
    outlast_the_promise();
    for replica in cluster.others(old).into_iter().map(|it| &cluster.nodes[it]) {
        assert!(!replica.path("up/log").exists());
    }
    // The page of the first write is dirty already.
    for (offset, byte) in [(7, 2), (599_999, 3)] {
        mapping.set(offset, byte);
        index[offset] = byte;
    }
    log.write_all(b"a line").unwrap();
    journal.extend(b"a line");
    outlast_the_promise();
    log.write_all(b", and its lost end").unwrap();
    cluster.nodes[old].kill();
    drop((log, mapping));

    let new = cluster.primary();
    drop(to_append(&cluster.nodes[new], "up/log"));
    assert!(read(&cluster.nodes[new], "up/log").starts_with(&journal));
    wait_for("the index", || {
        read(&cluster.nodes[new], "up/index") == index
    });
    cluster.nodes[old].launch();
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    assert_same_files(new, old);
    assert!(succeeds(old, &["lost", "list"]).contains("up/log") && !has_kept_any(old));
    wait_for("a healthy cluster", || {
        status(new)["verdict"]["state"] == "healthy"
    });
}

#[test]
fn an_unsynced_log_and_a_mapped_index_survive_a_kill_and_degrade_nothing() {
    survive_a_kill("");
}

#[test]
fn an_unsynced_log_and_a_mapped_index_survive_a_kill_without_passthrough() {
    survive_a_kill(OFF);
}

#[test]
fn a_program_on_the_new_primary_starts_with_the_open_files_of_the_last() {
    let dir = litefs_testkit::fixture!();
    let seen = dir.path().join("seen");
    let script = format!(
        "cd $LITEFS_MOUNT; cat up/log >{0}.new; mv {0}.new {0}; exec sleep 600",
        seen.display()
    );
    let ports = crate::harness::free_ports(3);
    let start = |index| {
        let mount = dir.path().join(format!("node{index}/mnt"));
        let script = script.replace("$LITEFS_MOUNT", mount.to_str().unwrap());
        let exec = format!("exec: [{{cmd: \"sh -c '{script}'\", if-primary: true}}]");
        let mut node = Node::elector(dir.path(), index, &ports, options(&exec));
        node.spawn();
        node
    };
    let nodes = Vec::from_iter((0..3).map(start));
    let mut cluster = Cluster { nodes };
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    cluster.wait_until_all_vote();
    let old = cluster.primary();
    write(&cluster.nodes[old], "up/log", "stored");
    let mut log = to_append(&cluster.nodes[old], "up/log");
    log.write_all(&bytes(1, 3 << 20)).unwrap();
    outlast_the_promise();
    fs::remove_file(&seen).unwrap();
    cluster.nodes[old].kill();
    wait_for("the program", || seen.exists());
    assert_eq!(fs::metadata(seen).unwrap().len(), 6 + (3 << 20));
}

#[test]
fn a_growing_log_costs_its_new_bytes_and_its_close_sends_none_again() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/marker", "");
    let mut log = to_append(&primary, "up/log");
    log.write_all(&bytes(1, (2 << 20) + 150_000)).unwrap();
    outlast_the_promise();
    // Without passthrough the backing file follows a moment later.
    let growth = |before| {
        wait_for("the WAL to grow", || wal_len(&primary) > before);
        wal_len(&primary) - before
    };
    for no in 0..2 {
        let (pos, len) = (primary.pos(DB), wal_len(&primary));
        log.write_all(&bytes(no, 100)).unwrap();
        wait_for("the draft", || primary.pos(DB) != pos);
        assert!(growth(len) < 20_000);
    }
    let len = wal_len(&primary);
    close(log).unwrap();
    assert!(growth(len) < 300_000);
    assert_same_files(&primary, &replica);
}

#[test]
fn an_open_file_follows_its_renames_and_stays_removed() {
    let dir = litefs_testkit::fixture!();
    let (mut old, mut new) = pair(dir.path(), &options(""));
    write(&old, "up/log", bytes(1, 600_000));
    write(&old, "up/log.1", "rotated before");
    write(&old, "up/settings", "old");
    fs::create_dir(old.path("up/logs")).unwrap();
    let open = ["up/log", "up/new", "up/logs/a", "up/removed"].map(|name| {
        let mut file = to_append(&old, name);
        file.write_all(name.as_bytes()).unwrap();
        file
    });
    outlast_the_promise();
    for (from, to) in [("log", "log.1"), ("new", "settings"), ("logs", "older")] {
        fs::rename(old.path("up").join(from), old.path("up").join(to)).unwrap();
    }
    fs::remove_file(old.path("up/removed")).unwrap();
    wait_for("the commits", || new.pos(DB) == old.pos(DB));
    fail_over(&mut old, &mut new);
    drop(open);
    assert!(read(&new, "up/log.1") == [bytes(1, 600_000), b"up/log".into()].concat());
    assert_eq!(read(&new, "up/settings"), b"up/new");
    assert_eq!(read(&new, "up/older/a"), b"up/logs/a");
    assert_eq!(fs::read_dir(new.path("up")).unwrap().count(), 3);
}

#[test]
fn the_whole_version_of_a_file_that_was_being_written_anew_is_kept() {
    let dir = litefs_testkit::fixture!();
    let (mut old, mut new) = pair(dir.path(), &options(""));
    write(&old, "up/export", bytes(1, 600_000));
    let mut file = File::create(old.path("up/export")).unwrap();
    file.write_all(b"begun").unwrap();
    outlast_the_promise();
    fail_over(&mut old, &mut new);
    wait_for("the draft", || read(&new, "up/export") == b"begun");
    let mut kept = fs::read_dir(new.data().join("unclosed-files")).unwrap();
    let copy = kept.next().unwrap().unwrap().path().join("up/export");
    assert!(fs::read(copy).unwrap() == bytes(1, 600_000));
}

#[test]
fn an_open_file_that_was_never_sent_raises_the_alarm_after_a_kill() {
    let dir = litefs_testkit::fixture!();
    let (primary, mut replica) = pair(dir.path(), &options("write-forwarding: sqlite"));
    write(&primary, "up/log", "stored");
    assert_same_files(&primary, &replica);
    let mut log = to_append(&replica, "up/log");
    log.write_all(b", and hours of lines").unwrap();
    outlast_the_promise();
    replica.kill();
    drop(log);
    replica.launch();
    wait_for("the kept file", || has_kept_any(&replica));
}

#[test]
fn an_open_file_does_not_replace_what_another_node_has_stored_since() {
    let dir = litefs_testkit::fixture!();
    let (mut old, mut new) = pair(dir.path(), &options("write-forwarding: sqlite"));
    write(&old, "up/a", bytes(1, 600_000));
    let file = File::options().write(true).open(old.path("up/a")).unwrap();
    file.write_all_at(b"unclosed", 0).unwrap();
    outlast_the_promise();
    // This process has a descriptor with that name, so its own close would not count.
    let mut shell = std::process::Command::new("sh");
    let shell = shell
        .args(["-c", "printf closed >up/a"])
        .current_dir(new.path(""));
    assert!(shell.status().unwrap().success());
    fail_over(&mut old, &mut new);
    assert!(read(&new, "up/a") == b"closed");
}

#[test]
fn what_a_mapping_writes_after_the_close_arrives_once_it_is_gone() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/index", "old");
    let mapping = Mapping::of(&primary, "up/index");
    assert_same_files(&primary, &replica);
    mapping.set(0, b'O');
    drop(mapping);
    wait_for("the write", || read(&replica, "up/index") == b"Old");
}

#[test]
fn a_slow_upload_that_outlasts_a_handoff_arrives_whole_and_is_no_conflict() {
    for more in ["", "write-forwarding: sqlite"] {
        let dir = litefs_testkit::fixture!();
        let cluster = Cluster::start(dir.path(), 3, &options(more));
        let old = cluster.primary();
        let (node, new) = (&cluster.nodes[old], (old + 1) % 3);
        write(node, "up/first", "first");
        let mut file = File::create(node.path("up/slow")).unwrap();
        file.write_all(&bytes(1, 600_000)).unwrap();
        outlast_the_promise();
        file.write_all(b"more").unwrap();
        cluster.promote(new);
        wait_for("the draft", || cluster.nodes[new].path("up/slow").exists());
        cluster.wait_until_level(DB);
        file.write_all(b" and the end").unwrap();
        close(file).unwrap();
        assert_same_files(node, &cluster.nodes[new]);
        assert!(read(node, "up/slow")[600_000..] == *b"more and the end");
        assert!(!cluster.nodes.iter().any(has_kept_any));
    }
}

#[test]
fn a_killed_nodes_socket_and_pipe_do_not_block_the_next_program() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary_with(dir.path(), options(""));
    fs::create_dir_all(node.path("up/thumbs")).unwrap();
    let make_pipe = |node: &Node, name| {
        let (kind, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU);
        rustix::fs::mknodat(rustix::fs::CWD, node.path(name), kind, mode, 0)
    };
    drop(UnixListener::bind(node.path("up/socket")).unwrap());
    (make_pipe(&node, "up/pipe").and(make_pipe(&node, "up/thumbs/pipe"))).unwrap();
    node.kill();
    node.launch();
    UnixListener::bind(node.path("up/socket")).unwrap();
    make_pipe(&node, "up/pipe").unwrap();
    assert!(node.path("up/thumbs/pipe").exists());
}
