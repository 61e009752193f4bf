//! What programs may do with replicated files, and what they are refused.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Command, Stdio};

use super::{DB, assert_same_files, bytes, options, pair, write};
use crate::harness::{Node, wait_for};

pub(super) fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

fn backing_len(node: &Node) -> u64 {
    fs::metadata(node.data().join("files").join(DB))
        .unwrap()
        .len()
}

#[test]
fn a_replica_refuses_writes_but_for_the_exceptions() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/a/picture", "picture");
    assert_same_files(&primary, &replica);
    let at = |name| replica.path(name);
    for refused in [
        fs::write(at("up/new"), "new"),
        fs::write(at("up/a/picture"), "other"),
        fs::write(at("key.pem"), "key"),
        fs::create_dir(at("up/b")),
        fs::remove_file(at("up/a/picture")),
        fs::rename(at("up"), at("elsewhere")),
        fs::set_permissions(at("up/a"), fs::Permissions::from_mode(0o700)),
        fs::write(at("local"), "local").and_then(|()| fs::rename(at("local"), at("up/local"))),
    ] {
        assert_eq!(errno(refused), Some(libc::EROFS));
    }
    assert!(replica.log().contains("files.except"));
    assert_same_files(&primary, &replica);

    write(&replica, "up/a/thumbs/small", "small");
    write(&primary, "up/a/thumbs/other", "other");
    write(&primary, "key.pem", "key");
    wait_for("the key", || at("key.pem").exists());
    assert!(!at("up/a/thumbs/other").exists() && !primary.path("up/a/thumbs/small").exists());
}

#[test]
fn programs_neither_see_nor_open_the_hidden_database() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    assert_eq!(fs::read_dir(primary.path("")).unwrap().count(), 0);
    assert_eq!(errno(File::open(primary.path(DB))), Some(libc::EACCES));
    assert_eq!(errno(fs::remove_file(primary.path(DB))), Some(libc::EACCES));
    assert_eq!(
        errno(fs::rename(primary.path(".litefs-files"), primary.path("x"))),
        Some(libc::EACCES)
    );
}

#[test]
fn a_file_counts_at_its_last_close_and_not_when_a_shell_closes_a_copy_of_its_descriptor() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/report", "old");
    let script = "{ /bin/echo one; echo >up/marker; read x; /bin/echo two; } >up/report";
    let mut shell = Command::new("sh");
    let mut shell = shell
        .args(["-c", script])
        .current_dir(primary.path(""))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("the marker", || replica.path("up/marker").exists());
    assert_eq!(fs::read(replica.path("up/report")).unwrap(), b"old");
    drop(shell.stdin.take());
    shell.wait().unwrap();
    assert_same_files(&primary, &replica);
    assert_eq!(fs::read(replica.path("up/report")).unwrap(), b"one\ntwo\n");
}

#[test]
fn a_file_that_stays_open_counts_at_each_sync_and_an_append_costs_only_its_end() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/log", bytes(1, 8 << 20));
    let txid = || u64::from_str_radix(&primary.pos(DB).unwrap()[..16], 16).unwrap();
    let (mut log, before) = (
        File::options()
            .append(true)
            .open(primary.path("up/log"))
            .unwrap(),
        txid(),
    );
    log.write_all(b"a line")
        .and_then(|()| log.sync_data())
        .unwrap();
    assert_eq!(txid(), before + 1);
    assert_same_files(&primary, &replica);
}

#[test]
fn files_past_the_limits_are_refused() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    write(&primary, "up/a", "a");
    fs::hard_link(primary.path("up/a"), primary.path("up/b")).unwrap();
    assert_eq!(
        errno(fs::write(primary.path("up/b"), "b")),
        Some(libc::EMLINK)
    );
    let link = fs::hard_link(primary.path("up/a"), primary.path("local"));
    assert_eq!(errno(link), Some(libc::EXDEV));
    let large = File::create(primary.path("up/large")).unwrap();
    large.set_len((4 << 30) + 1).unwrap();
    assert_eq!(errno(large.sync_all()), Some(libc::EFBIG));
    assert!(primary.log().contains("at most 4 GiB"));
}

#[test]
fn a_replica_does_not_copy_a_renamed_file() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/part", bytes(1, 2 << 20));
    assert_same_files(&primary, &replica);
    let held = File::open(replica.data().join("files/up/part")).unwrap();
    fs::rename(primary.path("up/part"), primary.path("up/whole")).unwrap();
    assert_same_files(&primary, &replica);
    let moved = fs::metadata(replica.data().join("files/up/whole")).unwrap();
    assert_eq!(
        (moved.ino(), moved.nlink()),
        (held.metadata().unwrap().ino(), 1)
    );
}

#[test]
#[ignore = "nightly"]
fn removed_files_give_their_space_back() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    for no in 0..4 {
        write(&primary, &format!("up/{no}"), bytes(no, 8 << 20));
    }
    assert!(backing_len(&primary) > 24 << 20);
    for no in 0..3 {
        fs::remove_file(primary.path(&format!("up/{no}"))).unwrap();
    }
    wait_for("the database to shrink", || {
        backing_len(&primary) < 11 << 20
    });
    let new = Node::replica_with(dir.path(), "new", &primary, options(""));
    [&replica, &new]
        .iter()
        .for_each(|node| assert_same_files(&primary, node));
}

#[test]
fn a_file_that_is_written_again_and_again_is_never_shown_in_part() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/a", "one two");
    assert_same_files(&primary, &replica);
    for no in 0..100 {
        let mut how = File::options();
        let how = how.write(true).truncate(true).read(no % 2 == 0);
        let mut file = how.open(primary.path("up/a")).unwrap();
        for part in ["one ", "two"] {
            assert_eq!(fs::read(replica.path("up/a")).unwrap(), b"one two");
            file.write_all(part.as_bytes()).unwrap();
        }
    }
}

#[test]
fn a_file_that_is_renamed_while_it_is_open_counts_at_its_close() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/settings", "old");
    write(&primary, "up/new", "");
    let mut file = File::create(primary.path("up/new")).unwrap();
    file.write_all(b"new").unwrap();
    fs::rename(primary.path("up/new"), primary.path("up/settings")).unwrap();
    write(&primary, "up/marker", "");
    wait_for("the marker", || replica.path("up/marker").exists());
    assert_eq!(fs::read(replica.path("up/settings")).unwrap(), b"old");
    drop(file);
    assert_same_files(&primary, &replica);
}

#[test]
fn a_replica_that_removes_a_directory_while_it_is_renamed_goes_on() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options("write-forwarding: sqlite"));
    (0..50).for_each(|no| write(&primary, &format!("up/old/{no}"), "file"));
    assert_same_files(&primary, &replica);
    fs::rename(primary.path("up/old"), primary.path("up/new")).unwrap();
    // The kernel holds the directory for each attempt.
    wait_for("the directory to go", || {
        errno(fs::remove_dir(replica.path("up/old"))) == Some(libc::ENOENT)
    });
    write(&primary, "up/later", "later");
    assert_same_files(&primary, &replica);
}
