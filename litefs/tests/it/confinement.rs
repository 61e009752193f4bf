//! A node keeps few capabilities, hides its own files, and writes only in its data directory.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::process::Command;

use crate::harness::{Node, Options, assert_same, wait_for};

/// The capabilities of docs/operate/security.md, by their numbers in linux/capability.h.
const KEPT: [u32; 9] = [0, 1, 3, 4, 9, 10, 19, 21, 27];

fn set(status: &str, name: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    u64::from_str_radix(line.unwrap().trim(), 16).unwrap()
}

fn create(node: &Node, name: &str) {
    fs::create_dir_all(node.path(name).parent().unwrap()).unwrap();
    node.open(name).execute_batch("CREATE TABLE t(v)").unwrap();
}

#[test]
fn a_node_drops_the_capabilities_that_it_does_not_need_and_its_programs_keep_them() {
    let dir = litefs_testkit::fixture!();
    let ours = set(&fs::read_to_string("/proc/self/status").unwrap(), "CapEff:");
    let kept: u64 = KEPT.iter().map(|no| 1 << no).sum();
    if ours & kept != kept {
        litefs_testkit::skip!("needs the capabilities of root");
    }
    let plain = Node::primary(dir.path(), "");
    let options = Options {
        keys: "exec: sh -c 'grep CapEff /proc/self/status; exec sleep 600'".into(),
        ..Options::default()
    };
    let with_program = Node::replica_with(dir.path(), "replica", &plain, options);
    for (node, name) in [
        (&plain, "CapEff:"),
        (&plain, "CapPrm:"),
        (&plain, "CapBnd:"),
        (&with_program, "CapEff:"),
    ] {
        let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
        for status in threads.flat_map(|at| fs::read_to_string(at?.path().join("status"))) {
            assert_eq!(set(&status, name), kept, "{name}");
        }
    }
    wait_for("the program", || with_program.log().contains("CapEff:"));
    assert_eq!(set(&with_program.log(), "CapEff:"), ours);
}

#[test]
fn other_users_cannot_enter_a_new_data_directory() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    for name in ["", "dbs", "tmp"] {
        assert_eq!(
            node.data().join(name).metadata().unwrap().mode() & 0o777,
            0o700,
            "{name}"
        );
    }
}

#[test]
fn a_replica_follows_no_link_out_of_its_data_directory() {
    let dir = litefs_testkit::fixture!();
    let outside = dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("a.db"), "not ours").unwrap();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    create(&primary, "known/a.db");
    assert_same(&primary, &replica, "known/a.db");
    fs::remove_file(primary.path("known/a.db")).unwrap();
    wait_for("the removal", || !replica.path("known").exists());
    for link in ["new", "known"] {
        symlink(&outside, replica.path(link)).unwrap();
        let name = format!("{link}/a.db");
        create(&primary, &name);
        wait_for("the refusal", || {
            replica.log().contains(&format!("files/{link} is a link"))
        });
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
        assert_eq!(fs::read(outside.join("a.db")).unwrap(), b"not ours");
        fs::remove_file(replica.path(link)).unwrap();
        assert_same(&primary, &replica, &name);
    }
}

#[test]
fn no_link_or_pipe_can_take_the_name_of_a_wal_or_journal() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    create(&primary, "a.db");
    wait_for("the database", || replica.path("a.db").exists());
    for node in [&primary, &replica] {
        let link = node.path("link");
        symlink(dir.path().join("outside"), &link).unwrap();
        for path in ["a.db-wal", "a.db-shm", "a.db-journal"].map(|name| node.path(name)) {
            assert!(symlink(dir.path().join("outside"), &path).is_err());
            assert!(rustix::fs::rename(&link, &path).is_err());
            assert!(fs::hard_link(&link, &path).is_err());
            assert!(
                !Command::new("mkfifo")
                    .arg(&path)
                    .output()
                    .unwrap()
                    .status
                    .success()
            );
        }
    }
    assert_same(&primary, &replica, "a.db");
}

#[test]
fn an_import_follows_no_link_out_of_the_mount() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    symlink(dir.path(), node.path("out")).unwrap();
    symlink(dir.path().join("a.db"), node.path("link.db")).unwrap();
    for (name, why) in [
        ("out/a.db", "a link"),
        ("link.db", "a link"),
        ("../a.db", "cannot name"),
    ] {
        let answer = node.ask("POST", &format!("/import?name={name}")).unwrap();
        assert!(
            answer.starts_with("HTTP/1.1 400") && answer.contains(why),
            "{answer}"
        );
    }
}

#[test]
fn programs_cannot_read_an_old_copy_behind_a_link_and_the_replica_keeps_its_log() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    create(&primary, "big/a.db");
    assert_same(&primary, &replica, "big/a.db");
    replica.stop();
    let (link, disk) = (replica.data().join("files/big"), dir.path().join("disk"));
    rustix::fs::rename(&link, &disk).unwrap();
    symlink(&disk, &link).unwrap();
    replica.spawn();
    wait_for("the third try", || {
        replica.log().contains("db=big/a.db failures=3")
    });
    let error = fs::read(replica.path("big/a.db")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    assert!(!replica.meta("big/a.db").join("quarantine").exists());
    fs::remove_file(replica.path("big")).unwrap();
    assert_same(&primary, &replica, "big/a.db");
}

#[test]
fn a_web_page_can_neither_replace_nor_read_a_database() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    create(&node, "a.db");
    for (route, headers, status) in [
        ("POST /import", "Host: localhost\r\nOrigin: null", "401"),
        ("GET /export", "Host: localhost", "401"),
        ("GET /info", "Host: localhost\r\nOrigin: null", "403"),
        ("GET /info", "Host: other.example", "403"),
        ("GET /info", "Host: localhost", "200"),
    ] {
        let mut tcp = std::net::TcpStream::connect(("127.0.0.1", node.port)).unwrap();
        let head = format!("{route}?name=a.db HTTP/1.1\r\nAccept: */*\r\n{headers}\r\n\r\n");
        tcp.write_all(head.as_bytes()).unwrap();
        let mut line = [0; 12];
        tcp.read_exact(&mut line).unwrap();
        assert!(line.ends_with(status.as_bytes()), "{route} {headers}");
    }
}
