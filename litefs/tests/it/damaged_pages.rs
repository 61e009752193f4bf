//! Pages that a disk changes, while their node runs or is down.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::Connection;
use serde_json::Value;

use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::modes::text;
use crate::recovery::{TABLE, insert, rows};

const DB: &str = "a.db";
const PAGE_LEN: usize = 4096;
const BALANCE: &str = "balance 1000";

#[derive(Debug, Clone, Copy)]
enum Rot {
    /// The database stays well-formed.
    Flip,
    Zero,
    Header,
}

#[derive(Debug, Clone, Copy)]
enum End {
    Stop,
    Kill,
    PowerCut,
}

/// Makes a database whose balance is in no log, because a new page size resets the log.
fn make(primary: &Node, mode: &str) {
    let db = primary.open(DB);
    db.execute_batch(&format!(
        "PRAGMA page_size=1024; {TABLE}; CREATE TABLE account(v);
         INSERT INTO account VALUES('{BALANCE}'); PRAGMA page_size={PAGE_LEN}; VACUUM"
    ))
    .unwrap();
    text(&db, &format!("PRAGMA journal_mode={mode}"));
    insert(&db).unwrap();
    wait_for_checksums(primary);
}

/// Waits until a node has saved page checksums from which its log continues.
fn wait_for_checksums(node: &Node) {
    use litefs::db::page_checksums::PageChecksums;
    wait_for("the page checksums to be saved", || {
        let saved = PageChecksums::load(&litefs::base::disk::RealDisk, &node.meta(DB));
        saved.is_ok_and(|saved| saved.checksums.page_size().len() == PAGE_LEN)
    });
}

fn file(node: &Node) -> PathBuf {
    node.data().join("files").join(DB)
}

fn write(node: &Node, rot: Rot) -> File {
    let bytes = fs::read(file(node)).unwrap();
    let is_balance = |window: &[u8]| window == BALANCE.as_bytes();
    let at = bytes.windows(BALANCE.len()).position(is_balance).unwrap();
    let (bytes, at): (&[u8], _) = match rot {
        Rot::Flip => (b"9", at + "balance ".len()),
        Rot::Zero => (&[0; PAGE_LEN], at - at % PAGE_LEN),
        Rot::Header => (&[7; 100], 0),
    };
    let file = File::options().write(true).open(file(node)).unwrap();
    file.write_all_at(bytes, at as u64).unwrap();
    file
}

/// Changes the file as a disk does, which leaves its time alone.
fn damage(node: &Node, rot: Rot) {
    // A node that looks between the two steps sees the time go back to that of the last commit. It
    // then expects a program that keeps its lock, and takes later damage for a commit.
    let running = node.child.as_ref().map(|_| node);
    running.inspect(|node| node.suspend());
    let time = fs::metadata(file(node)).unwrap().modified().unwrap();
    write(node, rot).set_modified(time).unwrap();
    running.inspect(|node| node.resume());
}

fn end(node: &mut Node, how: End) {
    match how {
        End::Stop => node.stop(),
        End::Kill => node.kill(),
        End::PowerCut => {
            node.kill();
            fs::remove_file(node.data().join("session")).unwrap();
        }
    }
}

fn balance(node: &Node) -> String {
    text(&node.open(DB), "SELECT v FROM account")
}

/// Runs `litefs verify`. Returns its exit code, and its result for the database.
fn verify(node: &Node) -> (i32, Value) {
    let url = format!("http://127.0.0.1:{}", node.port);
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    let done = command.args(["verify", "--json", "--url", &url]);
    let done = done.output().unwrap();
    let mut result: Value = serde_json::from_slice(&done.stdout).unwrap();
    (done.status.code().unwrap(), result["databases"][0].take())
}

fn assert_healed(node: &Node) {
    let (code, result) = verify(node);
    assert_eq!(code, 0, "{result}\n{}", node.log());
    let read = (node.open(DB)).query_row("SELECT v FROM account", [], |row| row.get(0));
    assert_eq!(read, Ok(BALANCE.to_owned()), "{result}\n{}", node.log());
}

fn kept_copies(node: &Node) -> Vec<PathBuf> {
    let entries = fs::read_dir(node.meta(DB).join("lost"))
        .into_iter()
        .flatten();
    entries
        .map(|e| e.unwrap().path().join("database.db"))
        .collect()
}

fn metric(node: &Node, name: &str) -> String {
    let all = node.ask("GET", "/metrics").unwrap();
    let line = all.lines().find(|line| line.starts_with(name)).unwrap();
    line.rsplit(' ').next().unwrap().to_owned()
}

fn pair(dir: &Path, mode: &str) -> (Node, Node) {
    let primary = Node::primary(dir, "");
    let replica = Node::replica(dir, "replica", &primary, "");
    make(&primary, mode);
    assert_same(&primary, &replica, DB);
    (primary, replica)
}

fn damage_at_a_start_is_healed(mode: &str) {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), mode);
    for (how, rot) in [
        (End::PowerCut, Rot::Flip),
        (End::Kill, Rot::Flip),
        (End::Stop, Rot::Flip),
        (End::PowerCut, Rot::Zero),
        (End::Kill, Rot::Header),
    ] {
        insert(&primary.open(DB)).unwrap();
        assert_same(&primary, &replica, DB);
        let pos = primary.pos(DB);
        end(&mut primary, how);
        damage(&primary, rot);
        primary.launch();
        assert_healed(&primary);
        assert_eq!(primary.pos(DB), pos, "{how:?} {rot:?}\n{}", primary.log());
        assert_same(&primary, &replica, DB);
        assert!(kept_copies(&replica).is_empty(), "{how:?} {rot:?}");
    }
    let kept = fs::read_dir(primary.meta(DB).join("quarantine")).unwrap();
    let mut kept = kept.map(|entry| fs::read(entry.unwrap().path()).unwrap());
    assert!(kept.any(|bytes| bytes.windows(12).any(|w| w == b"balance 9000")));
}

#[test]
#[ignore = "nightly"]
fn a_primary_in_wal_mode_that_starts_with_a_damaged_page_gets_it_from_its_replica() {
    damage_at_a_start_is_healed("wal");
}

#[test]
#[ignore = "nightly"]
fn a_primary_in_a_rollback_mode_that_starts_with_a_damaged_page_gets_it_from_its_replica() {
    damage_at_a_start_is_healed("delete");
}

#[test]
fn a_running_primary_makes_no_commit_of_a_flipped_bit_in_the_schema() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), "delete");
    let (pos, whole) = (primary.pos(DB), fs::read(file(&primary)).unwrap());
    let at = PAGE_LEN - 1;
    let raw = File::options().write(true).open(file(&primary)).unwrap();
    raw.write_all_at(&[whole[at] ^ 4], at as u64).unwrap();
    drop(raw);
    wait_for("the page to be healed", || {
        fs::read(file(&primary)).unwrap() == whole
    });
    assert_eq!(primary.pos(DB), pos);
    assert_same(&primary, &replica, DB);
}

#[test]
fn a_commit_beside_a_kept_lock_does_not_spread_damage_that_a_scan_has_glimpsed() {
    let dir = litefs_testkit::fixture!();
    let options = crate::harness::Options {
        keys: "durability: quorum\n".into(),
        ..<_>::default()
    };
    let cluster = Cluster::start(dir.path(), 2, &options);
    let primary = &cluster.nodes[cluster.primary()];
    make(primary, "delete");
    let db = primary.open(DB);
    text(&db, "PRAGMA locking_mode=EXCLUSIVE");
    (0..2).for_each(|_| _ = insert(&db).unwrap());
    // The watcher begins a scan at each new time, and gives it up at the next.
    let raw = File::options().write(true).open(file(primary)).unwrap();
    let end = std::time::Instant::now() + std::time::Duration::from_millis(300);
    while std::time::Instant::now() < end {
        raw.set_modified(std::time::SystemTime::now()).unwrap();
    }
    // With this marker, the next commit would compare all pages.
    assert!(!primary.meta(DB).join("uncounted").exists());
    insert(&db).unwrap();
    damage(primary, Rot::Flip);
    insert(&db).unwrap();
    let replica = &cluster.nodes[cluster.others(cluster.primary())[0]];
    wait_for("the commit", || replica.pos(DB) == primary.pos(DB));
    assert_eq!(balance(replica), BALANCE);
}

#[test]
#[ignore = "nightly"]
fn a_journal_that_programs_keep_does_not_make_a_commit_of_damage_after_a_power_cut() {
    for mode in ["truncate", "persist"] {
        let dir = litefs_testkit::fixture!();
        let (mut primary, replica) = pair(dir.path(), "delete");
        let db = primary.open(DB);
        text(&db, &format!("PRAGMA journal_mode={mode}"));
        for _ in 0..3 {
            insert(&db).unwrap();
            assert_same(&primary, &replica, DB);
        }
        drop(db);
        end(&mut primary, End::PowerCut);
        write(&primary, Rot::Flip);
        primary.launch();
        assert_healed(&primary);
        assert_same(&primary, &replica, DB);
        assert_eq!(kept_copies(&replica), [""; 0].map(PathBuf::from), "{mode}");
    }
}

#[test]
fn a_commit_without_the_counter_outlasts_a_log_that_has_lost_it() {
    for mode in ["truncate", "persist"] {
        let dir = litefs_testkit::fixture!();
        let mut primary = Node::primary(dir.path(), "");
        make(&primary, mode);
        let db = primary.open(DB);
        text(&db, &format!("PRAGMA journal_mode={mode}"));
        insert(&db).unwrap();
        text(&db, "PRAGMA locking_mode=EXCLUSIVE");
        for value in ["balance 1001", "balance 1002", "balance 1003"] {
            db.execute("UPDATE account SET v = ?1", [value]).unwrap();
        }
        let journal = primary.data().join("files").join(format!("{DB}-journal"));
        let left = fs::read(&journal).unwrap();
        end(&mut primary, End::PowerCut);
        drop(db);
        fs::write(&journal, left).unwrap();
        let is_lost = |window: &[u8]| window == b"balance 1002";
        let mut flipped_count = 0;
        for entry in fs::read_dir(primary.meta(DB).join("log")).unwrap() {
            let path = entry.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            if let Some(at) = bytes.windows(BALANCE.len()).position(is_lost) {
                bytes[at] ^= 1;
                fs::write(path, bytes).unwrap();
                flipped_count += 1;
            }
        }
        assert_eq!(flipped_count, 1, "{mode}");
        primary.launch();
        assert_eq!(
            balance(&primary),
            "balance 1003",
            "{mode}\n{}",
            primary.log()
        );
    }
}

#[test]
#[ignore = "nightly"]
fn nodes_that_all_lose_power_heal_each_other() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let first = cluster.primary();
    make(&cluster.nodes[first], "wal");
    // This connection keeps the WAL.
    let db = cluster.nodes[first].open(DB);
    insert(&db).unwrap();
    cluster.assert_same(DB);
    cluster.nodes.iter().for_each(wait_for_checksums);
    let pos = cluster.nodes[first].pos(DB);
    for index in cluster.others(first).into_iter().chain([first]) {
        end(&mut cluster.nodes[index], End::PowerCut);
    }
    drop(db);
    damage(&cluster.nodes[first], Rot::Flip);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    for node in &cluster.nodes {
        assert_eq!(balance(node), BALANCE, "{}", node.log());
        assert_eq!(node.pos(DB), pos);
    }
    cluster.assert_same(DB);
}

/// A time that has changed looks like the work of a program, and SQLite could have made the flip.
#[test]
fn replicas_keep_their_copy_where_nobody_can_tell_damage_from_a_commit() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), "wal");
    primary.stop();
    write(&primary, Rot::Zero);
    primary.launch();
    assert_healed(&primary);
    assert!(kept_copies(&replica).is_empty());

    primary.stop();
    write(&primary, Rot::Flip);
    primary.launch();
    assert_same(&primary, &replica, DB);
    assert_eq!(balance(&replica), "balance 9000");
    let kept = Connection::open(&kept_copies(&replica)[0]).unwrap();
    assert_eq!(text(&kept, "SELECT v FROM account"), BALANCE);
}

#[test]
#[ignore = "nightly"]
fn commits_that_the_log_lacks_stay_beside_a_damaged_page() {
    for mode in ["wal", "delete"] {
        let dir = litefs_testkit::fixture!();
        let (mut primary, replica) = pair(dir.path(), mode);
        end(&mut primary, End::PowerCut);
        insert(&Connection::open(file(&primary)).unwrap()).unwrap();
        damage(&primary, Rot::Zero);
        primary.launch();
        assert_healed(&primary);
        assert_same(&primary, &replica, DB);
        assert_eq!(rows(&replica.open(DB)), 2, "{mode}");
    }
}

#[test]
fn a_single_node_heals_a_page_from_its_log_beside_a_commit_that_the_log_lacks() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    make(&primary, "delete");
    let rewrite = format!("UPDATE account SET v = 0; UPDATE account SET v = '{BALANCE}'");
    primary.open(DB).execute_batch(&rewrite).unwrap();
    end(&mut primary, End::PowerCut);
    insert(&Connection::open(file(&primary)).unwrap()).unwrap();
    damage(&primary, Rot::Zero);
    primary.launch();
    assert_healed(&primary);
    assert_eq!(rows(&primary.open(DB)), 2);
}

#[test]
fn a_single_node_goes_on_with_a_damaged_page_and_gives_it_to_no_new_replica() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    make(&primary, "delete");
    let backup = dir.path().join("backup.db");
    fs::copy(file(&primary), &backup).unwrap();
    end(&mut primary, End::PowerCut);
    damage(&primary, Rot::Flip);
    primary.launch();
    assert!(primary.log().contains("pages are damaged on this disk"));
    assert_eq!(metric(&primary, "litefs_db_damaged_pages"), "1");
    // This commit leaves no trace, so all pages are compared.
    let db = primary.open(DB);
    text(&db, "PRAGMA journal_mode=memory");
    insert(&db).unwrap();
    assert_eq!(rows(&db), 2);
    drop(db);
    let mut replica = Node::replica_of_port(dir.path(), "r", primary.port, Options::default());
    replica.spawn();
    wait_for("the snapshot to be refused", || {
        primary.log().contains("or the page is damaged")
    });
    assert!(!replica.path(DB).exists());
    fs::copy(&backup, primary.path(DB)).unwrap();
    replica.wait_until_ready();
    assert_same(&primary, &replica, DB);
    assert_healed(&primary);
}

fn verify_heals_running_nodes(mode: &str) {
    let dir = litefs_testkit::fixture!();
    let (primary, mut replica) = pair(dir.path(), mode);
    // A snapshot finds the damage, and waits for the repair.
    damage(&primary, Rot::Flip);
    let new = Node::replica(dir.path(), "new", &primary, "");
    assert_eq!(balance(&new), BALANCE);
    assert_healed(&primary);
    // Otherwise the mount's cache still has the good page.
    if primary.has_passthrough() {
        assert_eq!(metric(&primary, "litefs_db_healed_pages_total"), "1");
        // Another process has written past the mount.
        write(&primary, Rot::Zero);
    }
    insert(&primary.open(DB)).unwrap();
    assert_healed(&primary);
    assert_same(&primary, &new, DB);
    drop(new);

    replica.stop();
    damage(&replica, Rot::Flip);
    replica.launch();
    assert_healed(&replica);
    assert_same(&primary, &replica, DB);
}

#[test]
#[ignore = "nightly"]
fn verify_heals_a_running_primary_and_replica_in_wal_mode() {
    verify_heals_running_nodes("wal");
}

#[test]
fn verify_heals_a_running_primary_and_replica_in_a_rollback_mode() {
    verify_heals_running_nodes("delete");
}

#[test]
fn the_background_check_heals_a_page_without_a_command() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), "wal");
    // After a clean stop no page is read, and the WAL keeps the watcher from reading them.
    let db = primary.open(DB);
    let keep_wal = rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
    db.set_db_config(keep_wal, true).unwrap();
    insert(&db).unwrap();
    drop(db);
    primary.stop();
    damage(&primary, Rot::Flip);
    primary.launch();
    wait_for("the page to be healed", || {
        metric(&primary, "litefs_db_healed_pages_total") == "1"
    });
    assert_eq!(balance(&primary), BALANCE);
    assert_same(&primary, &replica, DB);
}

#[test]
fn a_check_takes_no_commit_for_damage() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let modes = ["wal", "delete", "persist", "memory"];
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for mode in modes {
            let (db, is_done) = (primary.open(mode), &is_done);
            text(&db, &format!("PRAGMA journal_mode={mode}"));
            let pragmas =
                "PRAGMA synchronous=off; PRAGMA cache_size=2; PRAGMA wal_autocheckpoint=20";
            db.execute_batch(&format!("{pragmas}; {TABLE}")).unwrap();
            scope.spawn(move || {
                let change = "DELETE FROM t WHERE id%3=0 OR id<(SELECT max(id) FROM t)-20;
                              INSERT INTO t(v) VALUES(randomblob(30000)), (randomblob(9000))";
                while !is_done.load(Ordering::Relaxed) {
                    for end in ["COMMIT", "ROLLBACK"] {
                        db.execute_batch(&format!("BEGIN IMMEDIATE; {change}; {end}"))
                            .unwrap();
                    }
                    std::thread::sleep(std::time::Duration::from_millis(25));
                }
            });
        }
        let began = std::time::Instant::now();
        while began.elapsed().as_secs() < 3 {
            primary.ask("POST", "/v1/verify");
            replica.ask("POST", "/v1/verify");
        }
        is_done.store(true, Ordering::Relaxed);
    });
    for mode in modes {
        assert_same(&primary, &replica, mode);
    }
    for log in [primary.log(), replica.log()] {
        assert!(!log.contains("pages are damaged"), "{log}");
    }
}
