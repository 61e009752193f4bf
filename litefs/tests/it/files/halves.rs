//! A failover loses one step of a program, which takes the next on the new primary.

use std::fs;
use std::path::Path;

use super::{DB, assert_same_files, create_table, kept, options, write};
use crate::election::pause;
use crate::harness::{Cluster, Node, wait_for};
use crate::loans::patient;

/// Has the primary lose what `step` writes, and its role. The new one runs `meanwhile` before
/// the old one wakes. Returns both.
fn lose(dir: &Path, step: impl FnOnce(&Node), meanwhile: fn(&Node)) -> (Cluster, usize, usize) {
    lose_with(dir, "", step, |cluster, old, new| {
        meanwhile(&cluster.nodes[new]);
        cluster.nodes[old].resume();
        wait_for("the end of the role", || {
            cluster.nodes[old].log().contains("no longer the primary")
        });
    })
}

/// Does the same with `more` keys. `wake` gets the paused old primary, and the new one.
fn lose_with(
    dir: &Path,
    more: &str,
    step: impl FnOnce(&Node),
    wake: impl FnOnce(&mut Cluster, usize, usize),
) -> (Cluster, usize, usize) {
    // With served locks, a child of this process would hang in closing the paused node's files.
    // Its commits would wait for the paused nodes, because it runs outside `exec`.
    let keys =
        format!("durability: gated\ncalls-wait: false\nwrite-forwarding: sqlite-preload{more}");
    let keys = patient(options(&keys));
    let mut cluster = Cluster::start(dir, 3, &keys);
    let old = cluster.primary();
    create_table(&cluster.nodes[old]);
    write(&cluster.nodes[old], "up/1", "picture");
    let db = cluster.nodes[old].open("app.db");
    db.execute_batch("INSERT INTO pictures VALUES (1, 7)")
        .unwrap();
    cluster.wait_until_level("app.db");
    cluster.wait_until_level(DB);
    let others = cluster.others(old);
    others.iter().for_each(|it| pause(&cluster.nodes[*it]));
    step(&cluster.nodes[old]);
    pause(&cluster.nodes[old]);
    others.iter().for_each(|it| cluster.nodes[*it].kill());
    others.iter().for_each(|it| cluster.nodes[*it].spawn());
    let mut new = None;
    wait_for("a new primary", || {
        new = (others.iter().copied()).find(|it| cluster.nodes[*it].is_primary());
        new.is_some()
    });
    wake(&mut cluster, old, new.unwrap());
    (cluster, old, new.unwrap())
}

#[test]
#[ignore = "nightly"]
fn a_file_stays_if_its_removal_follows_a_lost_delete() {
    let dir = litefs_testkit::fixture!();
    let (cluster, old, new) = lose(
        dir.path(),
        |node| {
            let db = node.open("app.db");
            db.execute_batch("DELETE FROM pictures").unwrap();
        },
        |_| {},
    );
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    assert!(fs::remove_file(old.path("up/1")).is_err());
    // This commit has the TXID of the lost one.
    new.open("app.db")
        .execute_batch("INSERT INTO pictures VALUES (2, 0)")
        .unwrap();
    write(new, "up/2", "");
    assert_same_files(new, old);
    assert_eq!(fs::read(old.path("up/1")).unwrap(), b"picture");
    assert!(old.log().contains("the file stays"));
}

#[test]
#[ignore = "nightly"]
fn a_program_that_starts_after_a_loss_of_commits_may_remove_files() {
    let dir = litefs_testkit::fixture!();
    let (cluster, old, new) = lose_with(
        dir.path(),
        "\nexec: sleep 600",
        |node| {
            let db = node.open("app.db");
            db.execute_batch("INSERT INTO pictures VALUES (2, 0)")
                .unwrap();
        },
        |cluster, old, _| {
            cluster.nodes[old].kill();
            cluster.nodes[old].spawn();
        },
    );
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    wait_for("the program to start after the loss", || {
        (old.log().split_once("litefs lost show"))
            .is_some_and(|it| it.1.contains("program started"))
    });
    fs::remove_file(old.path("up/1")).unwrap();
    wait_for("the removal", || !new.path("up/1").exists());
}

#[test]
#[ignore = "nightly"]
fn a_lost_file_is_stored_again_before_its_row_is_forwarded() {
    let dir = litefs_testkit::fixture!();
    let (cluster, old, new) = lose(
        dir.path(),
        |node| {
            write(node, "up/1", "changed");
            write(node, "up/new/2.part", "second");
            fs::rename(node.path("up/new/2.part"), node.path("up/new/2")).unwrap();
        },
        |_| {},
    );
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    let db = old.open("app.db");
    wait_for("the row", || {
        (db.execute_batch("INSERT OR IGNORE INTO pictures VALUES (2, 6)")).is_ok()
    });
    assert_eq!(fs::read(new.path("up/new/2")).unwrap(), b"second");
    assert_same_files(new, old);
    assert_eq!(fs::read(new.path("up/1")).unwrap(), b"picture");
    assert_eq!(kept(old, "up/1"), [b"changed"]);
    assert!(kept(old, "up/new/2").is_empty());
}

#[test]
#[ignore = "nightly"]
fn a_lost_change_does_not_bring_a_removed_file_back() {
    let dir = litefs_testkit::fixture!();
    let change = |node: &Node| write(node, "up/1", "changed");
    let remove =
        |node: &Node| wait_for("the removal", || fs::remove_file(node.path("up/1")).is_ok());
    let (cluster, old, new) = lose(dir.path(), change, remove);
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    wait_for("the copy", || kept(old, "up/1") == [b"changed"]);
    assert_same_files(new, old);
    assert!(!new.path("up/1").exists());
}

#[test]
#[ignore = "nightly"]
fn a_lost_file_does_not_come_back_after_the_removal_of_its_second_upload() {
    let dir = litefs_testkit::fixture!();
    let upload_and_remove = |node: &Node| {
        wait_for("the file", || fs::write(node.path("up/2"), "again").is_ok());
        wait_for("the removal", || fs::remove_file(node.path("up/2")).is_ok());
    };
    let upload = |node: &Node| write(node, "up/2", "first");
    let (cluster, old, new) = lose(dir.path(), upload, upload_and_remove);
    let (old, new) = (&cluster.nodes[old], &cluster.nodes[new]);
    wait_for("the copy", || kept(old, "up/2") == [b"first"]);
    assert_same_files(new, old);
    assert!(!new.path("up/2").exists());
}

#[test]
fn a_removed_wal_does_not_keep_files_from_being_removed() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options(""));
    write(&primary, "up/1", "picture");
    let db = primary.open("app.db");
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
        .unwrap();
    fs::remove_file(primary.path("app.db-wal")).unwrap();
    fs::remove_file(primary.path("up/1")).unwrap();
}
