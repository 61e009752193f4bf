//! Files through kills, changes of the primary, and changes of the section.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::IntoRawFd;

use super::{DB, assert_same_files, bytes, has_kept_any, kept, kept_in, options, pair, write};
use crate::cli_cluster::succeeds;
use crate::harness::{Cluster, Node, Options, wait_for};
use crate::old_kernels::OFF;
use crate::writeback::SmallDisk;

pub(super) fn close(file: File) -> std::io::Result<()> {
    // SAFETY: the descriptor is ours, and is not used again.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[test]
fn files_survive_a_kill_of_the_primary_and_no_node_shows_an_unfinished_one() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &options("durability: quorum"));
    let old = cluster.primary();
    write(&cluster.nodes[old], "up/whole", bytes(1, 1_500_000));
    write(&cluster.nodes[old], "up/changed", "before");
    let open = ["up/part", "up/changed"].map(|name| {
        let mut file = File::create(cluster.nodes[old].path(name)).unwrap();
        file.write_all(b"half").unwrap();
        file
    });
    cluster.nodes[old].kill();
    drop(open);
    let new = cluster.primary();
    assert!(fs::read(cluster.nodes[new].path("up/whole")).unwrap() == bytes(1, 1_500_000));
    write(&cluster.nodes[new], "up/later", "later");

    cluster.nodes[old].launch();
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    assert_same_files(new, old);
    assert_eq!(fs::read(old.path("up/changed")).unwrap(), b"before");
    assert!(!old.path("up/part").exists());
    assert_eq!(kept_in(old, "unclosed-files", "up/part"), [b"half"]);
    assert!(succeeds(old, &["lost", "list"]).contains("up/part"));
}

/// Returns its process id.
fn signal_sql_helper(node: &Node, signal: i32) -> String {
    let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let children = tasks.flat_map(|task| fs::read_to_string(task.unwrap().path().join("children")));
    let children = children.collect::<String>();
    let is_sql_helper = |pid: &&str| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.starts_with(b"scribe\0"))
    };
    let pid = children.split_whitespace().find(is_sql_helper).unwrap();
    // SAFETY: the process is a child of the node that this test has started.
    unsafe { libc::kill(pid.parse().unwrap(), signal) };
    pid.to_owned()
}

#[test]
fn a_rename_that_waits_for_a_primary_does_not_hold_the_placer_up() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), &options("write-forwarding: sqlite"));
    write(&primary, "up/a", "old");
    assert_same_files(&primary, &replica);
    // The placer reads the table through the SQL helper.
    signal_sql_helper(&replica, libc::SIGSTOP);
    write(&primary, "up/a", "new");
    write(&primary, "key.pem", "key");
    wait_for("the commits", || replica.pos(DB) == primary.pos(DB));
    primary.kill();
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let call = scope.spawn(|| {
            tell.send(fs::canonicalize("/proc/thread-self/syscall").unwrap())
                .unwrap();
            fs::rename(replica.path("up/a"), replica.path("up/b"))
        });
        let (syscall, mut count) = (told.recv().unwrap(), 0);
        wait_for("the rename to wait", || {
            count += u32::from(fs::read_to_string(&syscall).unwrap() != "running\n");
            count > 10
        });
        signal_sql_helper(&replica, libc::SIGCONT);
        wait_for("the later file", || replica.path("key.pem").exists());
        primary.launch();
        call.join().unwrap().unwrap();
    });
    assert_eq!(fs::read(replica.path("up/b")).unwrap(), b"new");
    assert_same_files(&primary, &replica);
}

#[test]
fn a_primary_reports_after_a_power_cut_that_rows_may_lack_files() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, mut replica) = pair(dir.path(), &options(""));
    write(&primary, "up/a", "a");
    assert_same_files(&primary, &replica);
    let warns = |node: &mut Node, is_power_cut: bool| {
        node.kill();
        if is_power_cut {
            // The node takes that for another boot.
            fs::remove_file(node.data().join("session")).unwrap();
        }
        node.launch();
        node.log().contains("its last rows may name files")
    };
    assert!(!warns(&mut replica, true));
    assert!(!warns(&mut primary, false));
    assert!(warns(&mut primary, true));
}

fn hand_over_during_a_write(
    more: &str,
) -> Option<(tempfile::TempDir, Cluster, usize, std::io::Result<()>)> {
    let dir = (!crate::harness::cannot_mount()).then(|| tempfile::tempdir().unwrap())?;
    let cluster = Cluster::start(dir.path(), 3, &options(more));
    let old = cluster.primary();
    write(&cluster.nodes[old], "up/first", "first");
    let mut file = File::create(cluster.nodes[old].path("up/second")).unwrap();
    file.write_all(b"second").unwrap();
    cluster.promote((old + 1) % 3);
    Some((dir, cluster, old, close(file)))
}

#[test]
fn a_close_after_a_handoff_reaches_the_new_primary() {
    for more in ["", "write-forwarding: sqlite"] {
        let Some((_dir, mut cluster, old, closed)) = hand_over_during_a_write(more) else {
            return;
        };
        closed.unwrap();
        cluster.nodes[old].kill();
        for node in cluster.others(old).into_iter().map(|it| &cluster.nodes[it]) {
            wait_for("the file", || node.path("up/second").exists());
            assert_eq!(fs::read(node.path("up/second")).unwrap(), b"second");
        }
    }
}

#[test]
fn a_former_primary_keeps_the_files_that_the_new_one_lacks() {
    let dir = litefs_testkit::fixture!();
    let (mut old, mut new) = pair(dir.path(), &options(""));
    write(&old, "up/a", "shared");
    assert_same_files(&old, &new);
    new.stop();
    write(&old, "up/a", "only here");
    write(&old, "up/b", "only here too");
    old.stop();
    new.become_primary();
    new.launch();
    write(&new, "up/c", "new");
    old.become_replica(&new);
    old.launch();
    assert_same_files(&new, &old);
    assert_eq!(kept(&old, "up/a"), [b"only here"]);
    assert_eq!(kept(&old, "up/b"), [b"only here too"]);
}

#[test]
#[ignore = "nightly"]
fn the_section_begins_once_all_nodes_have_it_and_unites_their_files() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    for (index, node) in cluster.nodes.iter().enumerate() {
        write(node, &format!("up/{index}/own"), format!("own {index}"));
        write(node, "up/differs", format!("differs {index}"));
        write(node, "up/same", "same");
    }
    for index in 0..3 {
        if index == 2 {
            cluster.promote(0);
            let first = &cluster.nodes[0];
            wait_for("the refusal", || {
                succeeds(first, &["status"]).contains("node2 lacks the section")
            });
            assert_eq!(first.pos(DB), None);
        }
        let node = &mut cluster.nodes[index];
        node.stop();
        node.options.keys = options("").keys;
        node.launch();
        cluster.wait_until_all_vote();
    }
    let first = &cluster.nodes[0];
    wait_for("all files", || {
        (0..3).all(|index| first.path(&format!("up/{index}/own")).exists())
    });
    cluster
        .nodes
        .iter()
        .for_each(|node| assert_same_files(first, node));
    let winner = fs::read(first.path("up/differs")).unwrap();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let own = format!("differs {index}").into_bytes();
        assert!(own == winner || kept(node, "up/differs") == [own]);
        assert!(kept(node, "up/same").is_empty());
    }
}

#[test]
fn each_node_keeps_its_copy_of_the_files_that_new_patterns_leave_out() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/a", "a");
    write(&primary, "media/b", "b");
    assert_same_files(&primary, &replica);
    primary.stop();
    primary.options.keys = "files: {paths: [media]}".into();
    primary.launch();
    wait_for("the new file", || replica.path("media/b").exists());
    fs::remove_file(primary.path("up/a")).unwrap();
    write(&primary, "media/c", "c");
    wait_for("the next file", || replica.path("media/c").exists());
    assert_eq!(fs::read(replica.path("up/a")).unwrap(), b"a");
    assert!(!has_kept_any(&replica));
}

#[test]
fn verify_finds_a_damaged_file_and_places_it_again() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    write(&primary, "up/a", "right");
    let backing = File::options()
        .write(true)
        .open(primary.data().join("files/up/a"))
        .unwrap();
    let time = backing.metadata().unwrap().modified().unwrap();
    (&backing)
        .write_all(b"wrong")
        .and_then(|()| backing.set_modified(time))
        .unwrap();
    assert!(succeeds(&primary, &["verify"]).contains("up/a"));
    wait_for("the good copy", || {
        fs::read(primary.path("up/a")).is_ok_and(|it| it == b"right")
    });
    assert_eq!(kept(&primary, "up/a"), [b"wrong"]);
}

#[test]
fn a_node_goes_on_after_its_sql_helper_was_killed() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    for node in [&primary, &replica] {
        let pid = signal_sql_helper(node, libc::SIGKILL);
        wait_for("its end", || fs::metadata(format!("/proc/{pid}")).is_err());
    }
    write(&primary, "up/a", "a");
    assert_same_files(&primary, &replica);
}

#[test]
fn a_primary_that_is_killed_right_after_a_close_keeps_that_file() {
    let dir = litefs_testkit::fixture!();
    let (mut old, mut new) = pair(dir.path(), &options(""));
    write(&old, "up/common", "common");
    assert_same_files(&old, &new);
    new.stop();
    write(&old, "up/only", "only here");
    old.kill();
    new.become_primary();
    new.launch();
    write(&new, "up/later", "later");
    write(&new, "up/last", "last");
    old.become_replica(&new);
    old.launch();
    assert_same_files(&new, &old);
    assert_eq!(kept(&old, "up/only"), [b"only here"]);
}

#[test]
#[ignore = "nightly"]
fn a_file_whose_close_has_failed_is_stored_once_there_is_a_primary() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), &options("write-forwarding: sqlite"));
    write(&primary, "up/first", "first");
    assert_same_files(&primary, &replica);
    primary.stop();
    let mut file = File::create(replica.path("up/late")).unwrap();
    file.write_all(b"late").unwrap();
    let mut log = File::create(replica.path("up/log")).unwrap();
    log.write_all(b"line").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(log.sync_all().is_err()));
        assert!(close(file).is_err());
    });
    assert!(File::create(replica.path("up/refused")).is_err());
    primary.launch();
    wait_for("the file", || primary.path("up/late").exists());
    // A file that stays open after its failure must not keep others from being written.
    wait_for("an open", || File::create(replica.path("up/next")).is_ok());
    close(log).unwrap();
    assert_same_files(&primary, &replica);
}

fn pair_on(disk: &SmallDisk, dir: &std::path::Path, fuse_keys: &str) -> (Node, Node) {
    let usual = Options {
        fuse_keys: fuse_keys.into(),
        ..options("")
    };
    let small = Options {
        data: Some(disk.0.join("data")),
        ..usual.clone()
    };
    let primary = Node::primary_with(dir, small);
    let replica = Node::replica_with(dir, "replica", &primary, usual);
    (primary, replica)
}

#[test]
fn a_close_on_a_full_disk_waits_for_room() {
    for fuse_keys in ["", OFF] {
        let dir = litefs_testkit::fixture!();
        let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=64m");
        let (primary, replica) = pair_on(&disk, dir.path(), fuse_keys);
        write(&primary, "up/first", "first");
        let mut file = File::create(primary.path("up/late")).unwrap();
        file.write_all(&bytes(1, 1_000_000)).unwrap();
        let filler = disk.fill();
        std::thread::scope(|scope| {
            scope.spawn(|| close(file).unwrap());
            wait_for("the wait", || primary.log().contains("its close waits"));
            fs::remove_file(filler).unwrap();
        });
        assert_same_files(&primary, &replica);
        assert!(fs::read(replica.path("up/late")).unwrap() == bytes(1, 1_000_000));
    }
}

#[test]
#[ignore = "nightly"]
fn a_file_that_the_disk_has_refused_is_stored_once_there_is_room() {
    let dir = litefs_testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=1g");
    let (primary, replica) = pair_on(&disk, dir.path(), OFF);
    write(&primary, "up/first", "first");
    let mut file = File::create(primary.path("up/late")).unwrap();
    file.write_all(&bytes(1, 1_000_000)).unwrap();
    disk.resize("size=16m");
    let filler = disk.fill();
    assert_eq!(close(file).unwrap_err().raw_os_error(), Some(libc::ENOSPC));
    assert!(!replica.path("up/late").exists());
    // Its result depends on whether the kernel had written the file back.
    let _ = fs::rename(primary.path("up/late"), primary.path("up/moved"));
    fs::remove_file(filler).unwrap();
    assert_same_files(&primary, &replica);
    assert!(fs::read(replica.path("up/moved")).unwrap() == bytes(1, 1_000_000));
}
