//! Tests nodes that connect to each other although their data has unrelated histories.

use super::*;

#[test]
fn another_cluster_is_refused_and_says_so() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    add(&create(&primary, "a.db"), 5, 100);
    assert_same(&primary, &replica, "a.db");
    let was = replica.pos("a.db");
    // The primary's disk is lost: what comes up under its address knows nothing, and belongs to nobody.
    primary.stop();
    fs::remove_dir_all(primary.data()).unwrap();
    // A replica that calls during the start would prevent it.
    replica.suspend();
    primary.launch();
    replica.resume();
    add(&create(&primary, "a.db"), 50, 100);
    wait_for("a refusal", || {
        replica
            .log()
            .contains("start it on an empty data directory")
    });
    let kept = |replica: &Node| {
        assert_eq!(replica.pos("a.db"), was);
        assert_eq!(count(&replica.open("a.db")), 5, "the copy is kept");
    };
    kept(&replica);
    // The same for a replica that starts now: it serves what it has to programs that do not wait for a primary.
    replica.stop();
    replica.options.keys = "skip-sync: true\n".into();
    replica.launch();
    wait_for("a refusal", || {
        replica
            .log()
            .contains("start it on an empty data directory")
    });
    kept(&replica);
    no_panic(&[&primary, &replica]);
}

#[test]
fn a_primary_that_lost_its_databases_does_not_take_them_from_replicas() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    for name in ["a.db", "b.db"] {
        add(&create(&primary, name), 5, 100);
        assert_same(&primary, &replica, name);
    }
    primary.stop();
    // All but the identity of the cluster.
    for lost in ["files", "dbs"] {
        fs::remove_dir_all(primary.data().join(lost)).unwrap();
    }
    primary.launch();
    wait_for("the replica to say what it keeps", || {
        let log = replica.log();
        log.matches("the primary has never heard of this database")
            .count()
            >= 2
    });
    assert_eq!(count(&replica.open("a.db")), 5);
    // A new one of the same name: the primary wins, and what the replica had is kept aside, whole.
    add(&create(&primary, "a.db"), 7, 100);
    assert_same(&primary, &replica, "a.db");
    assert_eq!(count(&replica.open("a.db")), 7);
    assert_eq!(count(&replica.open("b.db")), 5);
    let log = replica.log();
    assert!(log.contains("a copy is kept"), "{log}");
    let kept = databases(&replica.meta("a.db").join("lost"));
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert_eq!(count(&Connection::open(&kept[0]).unwrap()), 5);
    replica.stop();
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    assert_eq!(count(&replica.open("b.db")), 5);
}

#[test]
fn a_former_primary_keeps_its_diverged_transactions() {
    let dir = litefs_testkit::fixture!();
    // Its log does not tell any more that the other wrote something else.
    let options = Options {
        data_keys: LITTLE_LOG.into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), options);
    let mut other = Node::replica(dir.path(), "other", &primary, "");
    add(&create(&primary, "a.db"), 5, 100);
    assert_same(&primary, &other, "a.db");
    // By hand: the replica becomes primary and writes, then goes back to what it was. Meanwhile the old primary wrote too,
    // more, so that its numbers are higher.
    other.stop();
    let data = other.data();
    let mut promoted = Node::primary_with(
        &dir.path().join("promoted"),
        Options {
            data: Some(data),
            ..Options::default()
        },
    );
    add(&promoted.open("a.db"), 2, 100);
    assert_eq!(count(&promoted.open("a.db")), 7);
    promoted.stop();
    let db = primary.open("a.db");
    let meta = primary.meta("a.db");
    wait_for("the log to forget where they parted", || {
        add(&db, 20, 3000);
        oldest_in_log(&meta) > 20
    });
    drop(db);
    other.launch();
    assert_same(&primary, &other, "a.db");
    let log = other.log();
    assert!(log.contains("a copy is kept"), "{log}");
    let kept = databases(&other.meta("a.db").join("lost"));
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert_eq!(count(&Connection::open(&kept[0]).unwrap()), 7);
    // Once: what comes later is the primary's history, and nothing of ours is in it.
    primary.stop();
    other.stop();
    primary.launch();
    other.launch();
    assert_same(&primary, &other, "a.db");
    assert_eq!(databases(&other.meta("a.db").join("lost")), kept);
}

#[test]
fn a_replica_whose_primary_is_down_serves_what_it_has() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = create(&primary, "a.db");
    add(&db, 5, 100);
    assert_same(&primary, &replica, "a.db");
    drop(db);
    replica.stop();
    primary.stop();
    replica.spawn();
    wait_for("the mount", || replica.log().contains(": mounted "));
    assert_eq!(count(&replica.open("a.db")), 5);
    wait_for("a warning", || {
        let log = replica.log();
        log.contains("connecting again") && log.contains(&primary.port.to_string())
    });
    assert!(!replica.log().contains(": ready "), "{}", replica.log());
    primary.launch();
    replica.wait_until_ready();
    add(&primary.open("a.db"), 5, 100);
    assert_same(&primary, &replica, "a.db");
}
