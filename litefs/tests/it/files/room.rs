//! Files on small volumes. `scripts/check-files` has the long form, on real ones.

use std::fs::{self, File};
use std::io::{self, Write};

use super::faults::close;
use super::one_directory::{FORWARDING, to_append};
use super::rules::errno;
use super::{DB, assert_same_files, bytes, create_table, has_kept_any, listing, options, write};
use crate::cli_cluster::{litefs, succeeds};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::writeback::SmallDisk;

fn on(disk: &SmallDisk, more: &str) -> Options {
    Options {
        data: Some(disk.0.join("data")),
        ..options(more)
    }
}

fn upload(node: &Node, no: u64, len: usize) -> io::Result<()> {
    fs::create_dir_all(node.path("up"))?;
    let mut file = File::create(node.path(&format!("up/{no}")))?;
    file.write_all(&bytes(no, len)).and(close(file))
}

/// Uploads until a file is refused, which must leave no trace.
fn fill(node: &Node, first: u64) {
    let refused =
        (first..first + 100).find_map(|no| errno(upload(node, no, 500_000)).zip(Some(no)));
    let (errno, no) = refused.unwrap();
    assert_eq!(errno, libc::ENOSPC);
    assert!(!node.path(&format!("up/{no}")).exists());
}

#[test]
fn uploads_stop_before_the_smallest_voter_is_full_and_go_on_after_a_removal() {
    let dir = litefs_testkit::fixture!();
    let (disk, ports) = (
        SmallDisk::mount(&dir.path().join("disk"), c"size=32m"),
        free_ports(3),
    );
    let all = [
        options(FORWARDING),
        options(FORWARDING),
        on(&disk, FORWARDING),
    ]
    .into_iter()
    .enumerate();
    let mut nodes = Vec::from_iter(all.map(|(no, it)| Node::elector(dir.path(), no, &ports, it)));
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    cluster.promote(0);
    let [primary, replica, small] = [0, 1, 2].map(|no| &cluster.nodes[no]);
    wait_for("the table", || {
        cluster
            .nodes
            .iter()
            .all(|it| it.log().contains("files are replicated"))
    });
    upload(primary, 0, 10).unwrap();
    assert_eq!(errno(upload(primary, 0, 20_000_000)), Some(libc::ENOSPC));
    assert_eq!(fs::read(primary.path("up/0")).unwrap(), bytes(0, 10));
    fill(primary, 1);
    wait_for("the replica to refuse too", || {
        errno(upload(replica, rand::random(), 1000)) == Some(libc::ENOSPC) || {
            fill(primary, rand::random::<u32>().into());
            false
        }
    });
    create_table(primary);
    cluster.wait_until_level("app.db");
    assert_same_files(primary, small);
    assert!(litefs(primary, &["doctor"]).1.contains("files-fill-volume"));
    fs::remove_dir_all(primary.path("up")).unwrap();
    wait_for("room", || upload(replica, 0, 2_000_000).is_ok());
    assert_same_files(replica, small);
}

#[test]
#[ignore = "nightly"]
fn a_follower_that_is_too_small_says_so_and_recovers() {
    let dir = litefs_testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=24m");
    let primary = Node::primary_with(dir.path(), options(""));
    let follower = Node::replica_with(dir.path(), "follower", &primary, on(&disk, ""));
    (0..30).for_each(|no| upload(&primary, no, 1_000_000).unwrap());
    wait_for("its word", || {
        litefs(&follower, &["status"]).1.contains("too small")
    });
    (2..30).for_each(|no| fs::remove_file(primary.path(&format!("up/{no}"))).unwrap());
    let table = primary.data().join("files").join(DB);
    wait_for("the table to shrink", || {
        table.metadata().unwrap().len() < 5 << 20
    });
    write(&primary, "up/later", "later");
    // The pauses between its requests for a snapshot grow as long as one wait.
    let began = std::time::Instant::now();
    wait_for("the next request", || {
        follower.path("up/later").exists() || began.elapsed() > crate::harness::PATIENCE / 2
    });
    assert_same_files(&primary, &follower);
    assert!(!has_kept_any(&follower));
}

/// The sizes end the room at different lengths of the WAL.
#[test]
#[ignore = "nightly"]
fn a_follower_that_is_too_small_keeps_room_for_its_checkpoint() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    let sizes = [
        c"size=22m",
        c"size=24m",
        c"size=26m",
        c"size=28m",
        c"size=30m",
        c"size=32m",
    ];
    let followers = sizes.map(|size| {
        let name = &size.to_str().unwrap()[5..];
        let disk = SmallDisk::mount(&dir.path().join(format!("disk{name}")), size);
        (
            Node::replica_with(dir.path(), name, &primary, on(&disk, "")),
            disk,
        )
    });
    (0..20).for_each(|no| upload(&primary, no, 1_000_000).unwrap());
    for (follower, _) in &followers {
        wait_for("its word", || {
            litefs(follower, &["status"]).1.contains("too small")
        });
        assert!(!follower.log().contains("cannot checkpoint"));
    }
}

#[test]
fn a_small_follower_that_lags_refuses_a_batch_that_would_fill_its_disk() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=20m");
    let mut follower = Node::replica_with(dir.path(), "follower", &primary, on(&disk, ""));
    upload(&primary, 0, 10).unwrap();
    assert_same_files(&primary, &follower);
    follower.stop();
    // The disk has room for two copies of these, and not for three.
    (1..8).for_each(|no| upload(&primary, no, 1_000_000).unwrap());
    follower.spawn();
    wait_for("the files, or its word", || {
        follower.path("up/7").exists() || litefs(&follower, &["status"]).1.contains("too small")
    });
    let log = follower.log();
    assert!(!log.contains("cannot checkpoint"), "{log}");
}

#[test]
fn a_full_volume_takes_a_restore_of_other_files_and_its_undoing() {
    let dir = litefs_testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=32m");
    let backup = format!("backup: {{url: 'file://{}/store'}}", dir.path().display());
    let node = Node::primary_with(dir.path(), on(&disk, &backup));
    let states = [0, 100].map(|first| {
        let _ = fs::remove_dir_all(node.path("up"));
        wait_for("room", || upload(&node, first, 3_000_000).is_ok());
        fill(&node, first + 1);
        // The maintenance commits too, and the log of a full volume gives way before the backup has
        // it.
        let mut txid = String::new();
        wait_for("a backup of that very state", || {
            txid = node.pos(DB).unwrap()[..16].to_owned();
            succeeds(&node, &["backup", "now"]);
            node.pos(DB).unwrap().starts_with(&txid)
        });
        (txid, listing(&node.path("up"), None))
    });
    let one = disk.0.join("one");
    succeeds(
        &node,
        &[
            "restore",
            "--file=up/1",
            "--txid",
            &states[0].0,
            "-o",
            one.to_str().unwrap(),
        ],
    );
    assert!(fs::read(one.join("up/1")).unwrap() == bytes(1, 500_000));
    for (txid, files) in states {
        succeeds(
            &node,
            &["restore", "--db", DB, "--txid", &txid, "--into-cluster"],
        );
        assert_eq!(listing(&node.path("up"), None), files);
    }
    assert!(!has_kept_any(&node));
}

#[test]
fn a_close_fails_if_lost_files_has_no_room_for_the_other_version() {
    let _low = super::one_directory::take_low_descriptors();
    let dir = litefs_testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("disk"), c"size=32m");
    let primary = Node::primary_with(dir.path(), options(FORWARDING));
    let replica = Node::replica_with(dir.path(), "replica", &primary, on(&disk, FORWARDING));
    write(&replica, "up/first", "first");
    let mut ours = to_append(&replica, "up/1");
    upload(&primary, 1, 2_500_000).unwrap();
    assert_eq!(
        errno(ours.write_all(b"ours").and(close(ours))),
        Some(libc::ENOSPC)
    );
    assert!(replica.log().contains("`lost-files` is full"));
    assert_same_files(&primary, &replica);
    assert!(fs::read(replica.path("up/1")).unwrap() == bytes(1, 2_500_000));
}
