//! What a far replica costs, and what a narrow link to it may not break.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use litefs_wan::{Link, Narrow};
use rusqlite::Connection;

use crate::election::{StopOnDrop, count, create};
use crate::harness::{Node, Options, assert_same, wait_for};
use crate::regions::{self, Regions};

/// Starts nodes with a fixed primary in the first region. They send little but their streams.
fn with_fixed_primary(dir: &Path, names: &[&str], keys: &str) -> Regions {
    let mut world = Regions::prepare(dir, names, &Options::default());
    for (index, node) in world.nodes.iter_mut().enumerate() {
        node.options.config = Some(format!(
            "data: {{dir: {}}}\nfuse: {{dir: {}}}\nsecurity: {{secret-file: {}}}\n\
             lease: {{type: static, candidate: {}, advertise-url: 'http://{}:20202'}}\n{keys}",
            node.data().display(),
            node.dir.join("mnt").display(),
            dir.join("secret").display(),
            index == 0,
            litefs_wan::address(0),
        ));
        node.spawn();
    }
    world.nodes.iter_mut().for_each(Node::wait_until_ready);
    world
}

fn narrow(world: &Regions, to: usize, mbit_per_second: f64) {
    let narrow = Some(Narrow {
        mbit_per_second,
        buffer: Duration::from_millis(100),
    });
    let link = world.network.link(0, to);
    world.network.set_link(0, to, Link { narrow, ..link });
}

fn wait_for_pos(world: &Regions, name: &str) {
    wait_for("the replica to catch up", || {
        world.nodes[1].pos(name) == world.nodes[0].pos(name)
    });
}

/// Returns the median of the bytes on the wire for a call of `commit`. Each commit travels alone.
///
/// On a busy machine, a checkpoint may overwrite a page before litefs has read it. That commit has
/// no delta, and would spoil a mean.
fn len_per_commit(world: &Regions, name: &str, commit: impl Fn(u64)) -> u64 {
    let measure = |n| {
        let (before, pos) = (world.network.sent_len(0, 1), world.nodes[1].pos(name));
        commit(n);
        wait_for("the commit", || world.nodes[1].pos(name) != pos);
        world.network.sent_len(0, 1) - before
    };
    let mut lens: Vec<u64> = (0..12).map(measure).collect();
    lens.sort_unstable();
    lens[lens.len() / 2]
}

const FILL: &str = "
    CREATE TABLE t(id INTEGER PRIMARY KEY, user, body, likes DEFAULT 2);
    CREATE INDEX by_user ON t(user);
    CREATE INDEX by_body ON t(body);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
    INSERT INTO t(user, body) SELECT random() % 5000, randomblob(40) FROM n";

#[test]
#[ignore = "nightly"]
fn a_small_commit_costs_a_far_replica_few_bytes_however_the_program_writes() {
    let dir = regions::fixture!();
    let world = with_fixed_primary(dir.path(), &["lhr", "fra"], "");
    let (primary, replica) = (&world.nodes[0], &world.nodes[1]);
    for (name, setup, reopens) in [
        ("wal.db", "PRAGMA journal_mode=wal", false),
        ("reopened.db", "PRAGMA journal_mode=wal", true),
        ("delete.db", "PRAGMA journal_mode=delete", false),
        (
            "exclusive.db",
            "PRAGMA locking_mode=exclusive; PRAGMA journal_mode=wal",
            false,
        ),
    ] {
        let db = primary.open(name);
        db.execute_batch(&format!("{setup}; {FILL}; PRAGMA user_version=7"))
            .unwrap();
        let db = (!reopens).then_some(db);
        let mut reader = None;
        wait_for("the rows", || {
            let version = |db: &Connection| db.query_row("PRAGMA user_version", [], |r| r.get(0));
            reader = replica.pos(name).map(|_| replica.open(name));
            reader.as_ref().map(version) == Some(Ok(7))
        });
        let run = |sql: &str| match &db {
            Some(db) => db.execute_batch(sql).unwrap(),
            None => primary.open(name).execute_batch(sql).unwrap(),
        };
        // Each update is the first change of its page since the rows came.
        let update = len_per_commit(&world, name, |n| {
            run(&format!("UPDATE t SET likes = 3 WHERE id = {n} * 150 + 1"));
        });
        let insert = len_per_commit(&world, name, |_| {
            run("INSERT INTO t(user, body) VALUES (random() % 5000, randomblob(40))");
        });
        println!("{name}: {update} bytes for an update, {insert} for an insert");
        assert!(update <= 500 && insert <= 1500, "{name}");
        drop(db);
        wait_for_pos(&world, name);
        assert_same(primary, replica, name);
    }
    assert!(!replica.log().contains("cannot apply"), "{}", replica.log());
}

#[test]
fn a_far_replica_gets_large_commits_and_snapshots_compressed() {
    let dir = regions::fixture!();
    let mut world = with_fixed_primary(dir.path(), &["lhr", "fra"], "");
    let db = create(&world.nodes[0], "a.db", "delete");
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 6000)
        INSERT INTO t(v) SELECT printf('%1000d', i) FROM n";
    db.execute_batch(insert).unwrap();
    wait_for_pos(&world, "a.db");
    assert_same(&world.nodes[0], &world.nodes[1], "a.db");
    // A new page size resets the log, so the replica needs a snapshot.
    db.execute_batch("PRAGMA page_size=8192; VACUUM").unwrap();
    wait_for_pos(&world, "a.db");
    assert_same(&world.nodes[0], &world.nodes[1], "a.db");
    assert!(world.node("fra").log().contains("snapshot is in place"));
    let sent_len = world.network.sent_len(0, 1);
    assert!(sent_len < 1_200_000, "{sent_len} bytes for twice 6 MB");
}

#[test]
#[ignore = "nightly"]
fn a_quorum_commit_waits_while_its_bytes_arrive() {
    let dir = regions::fixture!();
    let options = Options {
        lease_keys: ", ttl: 4s".into(),
        ..Options::default()
    };
    let world = Regions::start(dir.path(), &["iad", "ord", "yyz"], &options);
    world.move_role_to("iad");
    let db = create(&world.nodes[0], "a.db", "wal");
    (1..3).for_each(|to| narrow(&world, to, 2.0));
    // The link needs more than six seconds for it.
    db.execute_batch("INSERT INTO t(v) VALUES (randomblob(1600000))")
        .unwrap();
}

#[test]
#[ignore = "nightly"]
fn a_borrowers_commit_may_take_longer_than_a_request_usually_does() {
    let dir = regions::fixture!();
    let world = with_fixed_primary(dir.path(), &["lhr", "fra"], "write-forwarding: sqlite");
    let on_primary = create(&world.nodes[0], "a.db", "wal");
    wait_for("the table", || {
        let pos = world.nodes[1].pos("a.db");
        pos.is_some() && pos == world.nodes[0].pos("a.db")
    });
    narrow(&world, 1, 2.0);
    let insert = "BEGIN IMMEDIATE; INSERT INTO t(v) VALUES (randomblob(1300000)); COMMIT";
    world.nodes[1].open("a.db").execute_batch(insert).unwrap();
    assert_eq!(count(&on_primary), 1);
}

#[test]
fn busy_borrowers_and_the_primarys_programs_take_turns() {
    let dir = regions::fixture!();
    let names = ["iad", "ord", "yyz"];
    let world = with_fixed_primary(dir.path(), &names, "write-forwarding: sqlite");
    let db = create(&world.nodes[0], "a.db", "wal");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (node, name) in world.nodes.iter().zip(names) {
            wait_for("the database", || node.pos("a.db").is_some());
            let (writer, stop) = (node.open("a.db"), &stop);
            scope.spawn(move || {
                let insert = format!("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES ('{name}'); COMMIT");
                while !stop.load(Ordering::Relaxed) {
                    if writer.execute_batch(&insert).is_err() {
                        let _ = writer.execute_batch("ROLLBACK");
                    }
                    std::thread::sleep(Duration::from_millis(5));
                }
            });
        }
        // A turn begins at a row whose node differs from that of the row before.
        let turns = "SELECT count(*) FROM t JOIN t AS before ON before.id = t.id - 1
            WHERE t.v = ?1 AND before.v != t.v";
        wait_for("five turns of each node", || {
            let turn_count = |name| db.query_row(turns, [name], |r| r.get::<_, i64>(0));
            names
                .iter()
                .all(|name| turn_count(name).is_ok_and(|n| n >= 5))
        });
    });
}
