//! The work of a node follows the databases in use. These tests count steps, and time nothing.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::election::count;
use crate::harness::{Cluster, Node, Options, wait_for};

/// A node treats more than a hundred databases as many.
const MANY: usize = 104;
const FILES_SYNC: &str = "files:sync";
const LOG_SYNC: &str = "log.sync";

/// Returns options with which a stall does not move the role.
fn steady() -> Options {
    Options {
        lease_keys: ", ttl: 5s".into(),
        ..Options::default()
    }
}

/// Creates the databases `0.db`, `1.db` and so on.
fn fill(node: &Node, count: usize) {
    for index in 0..count {
        let db = node.open(&format!("{index}.db"));
        db.execute_batch("PRAGMA synchronous=off; CREATE TABLE t(v)")
            .unwrap();
    }
    wait_until_all_are_on(node, count);
}

fn wait_until_all_are_on(node: &Node, count: usize) {
    for name in (0..count).map(|index| format!("{index}.db")) {
        wait_for(&name, || node.pos(&name).is_some());
    }
}

fn insert(node: &Node, name: &str) {
    let db = node.open(name);
    db.execute("INSERT INTO t VALUES(1)", []).unwrap();
}

/// Makes the next launch write its steps to a file.
fn trace(node: &mut Node) -> PathBuf {
    let path = node.dir.join("steps");
    node.options.env = vec![("LITEFS_STEPS_TO".into(), path.display().to_string())];
    path
}

fn count_of(trace: &Path, steps: &[&str]) -> usize {
    let text = fs::read_to_string(trace).unwrap();
    text.lines().filter(|line| steps.contains(line)).count()
}

/// Returns whether a directory is on a file system that a start syncs as a whole.
fn is_synced_at_once(dir: &Path) -> bool {
    let kind = rustix::fs::statfs(dir).unwrap().f_type;
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994].contains(&kind)
}

#[test]
fn a_start_after_a_kill_syncs_the_volume_and_no_idle_database() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &steady());
    let node = &mut cluster.nodes[0];
    fill(node, MANY);
    // Its last commit is only in the WAL.
    let busy = node.open("0.db");
    busy.execute_batch("PRAGMA journal_mode=wal; INSERT INTO t VALUES(1)")
        .unwrap();
    busy.set_db_config(
        rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
        true,
    )
    .unwrap();
    drop(busy);
    node.kill();
    let is_at_once = is_synced_at_once(&node.data());
    if is_at_once {
        node.options.env = vec![("LITEFS_CRASH_AT".into(), "store.sync_volume".into())];
        node.spawn();
        wait_for("the crash", || node.has_ended());
    }
    let steps = trace(node);
    node.launch();
    wait_for("the role", || node.is_primary());
    if is_at_once {
        assert_eq!(count_of(&steps, &["store.sync_volume"]), 1);
        let sync_count = count_of(&steps, &[FILES_SYNC, LOG_SYNC]);
        assert!(sync_count < MANY / 4, "{sync_count} syncs");
    }
    for (name, row_count) in [("0.db", 2), ("1.db", 1)] {
        insert(node, name);
        let count = |row: &rusqlite::Row<'_>| row.get::<_, i64>(0);
        let found = node
            .open(name)
            .query_row("SELECT count(*) FROM t", [], count);
        assert_eq!(found.unwrap(), row_count);
    }
}

#[test]
#[ignore = "nightly"]
fn a_former_primary_syncs_no_idle_database_when_the_role_returns() {
    const COUNT: usize = 40;
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &steady());
    cluster.nodes[0].stop();
    let steps = trace(&mut cluster.nodes[0]);
    cluster.nodes[0].launch();
    cluster.promote(0);
    fill(&cluster.nodes[0], COUNT);
    (cluster.nodes.iter()).for_each(|node| wait_until_all_are_on(node, COUNT));
    let before = count_of(&steps, &[FILES_SYNC]);
    cluster.promote(1);
    cluster.promote(0);
    insert(&cluster.nodes[0], "0.db");
    cluster.assert_same("0.db");
    let sync_count = count_of(&steps, &[FILES_SYNC]) - before;
    assert!(sync_count < COUNT, "{sync_count} syncs");
}

/// Hands off from node 0 to node 1 and back, and repeats this until one such round trip opens fewer
/// than three database files.
fn hand_over_untouched(cluster: &Cluster) {
    let mut inotify = inotify::Inotify::init().unwrap();
    for node in &cluster.nodes {
        let mask = inotify::WatchMask::OPEN;
        inotify
            .watches()
            .add(node.data().join("files"), mask)
            .unwrap();
    }
    wait_for("handoffs that leave idle databases alone", || {
        cluster.promote(1);
        cluster.promote(0);
        let (mut buffer, mut opened) = ([0; 4096], BTreeSet::new());
        while let Ok(events) = inotify.read_events(&mut buffer) {
            opened.extend(events.filter_map(|event| Some(event.name?.to_owned())));
        }
        opened.len() < 3
    });
}

fn untouched_databases_follow(options: &Options) {
    const COUNT: usize = 12;
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, options);
    cluster.promote(0);
    fill(&cluster.nodes[0], COUNT);
    let modes = ["delete", "wal", "memory", "off", "persist"];
    let write = |node: &Node, index: usize| {
        let sql = format!("PRAGMA journal_mode={}", modes[index]);
        let db = node.open(&format!("{index}.db"));
        db.execute_batch(&(sql + "; INSERT INTO t VALUES(1)"))
            .unwrap();
    };
    (cluster.nodes.iter()).for_each(|node| wait_until_all_are_on(node, COUNT));
    // Node 0 created the database files, and node 1 received them by replication. Each handoff
    // starts right after the commits, so the primary may first notice them when it revokes writes.
    for (from, to) in [(0, 2), (1, 2)] {
        hand_over_untouched(&cluster);
        cluster.promote(from);
        (0..modes.len()).for_each(|index| write(&cluster.nodes[from], index));
        cluster.promote(to);
    }
    for name in (0..modes.len()).map(|index| format!("{index}.db")) {
        cluster.assert_same(&name);
        assert_eq!(count(&cluster.nodes[2].open(&name)), 2, "{name}");
    }
    // A write directly to the backing file, bypassing the mount, is noticed too. Reading the
    // primary's `-pos` file would itself trigger the capture, so read the position on a replica.
    let before = cluster.nodes[0].pos("9.db");
    let file = rusqlite::Connection::open(cluster.nodes[2].data().join("files/9.db")).unwrap();
    file.execute("INSERT INTO t VALUES(1)", []).unwrap();
    wait_for("its capture", || cluster.nodes[0].pos("9.db") != before);
}

#[test]
#[ignore = "nightly"]
fn a_handoff_opens_no_untouched_database_and_misses_no_later_commit() {
    untouched_databases_follow(&steady());
}

#[test]
#[ignore = "nightly"]
fn untouched_databases_follow_without_passthrough() {
    untouched_databases_follow(&Options {
        fuse_keys: ", passthrough: \"off\"".into(),
        ..steady()
    });
}

/// Returns how often the threads with these names have gone to sleep.
fn sleep_count(node: &Node, names: &[&str]) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let texts = threads.filter_map(|dir| fs::read_to_string(dir.ok()?.path().join("status")).ok());
    let field = |text: &str, key: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(key));
        value.unwrap().trim().to_owned()
    };
    let named = texts.filter(|text| names.contains(&field(text, "Name:").as_str()));
    let counts = named.map(|text| field(&text, "voluntary_ctxt_switches:").parse::<u64>());
    counts.map(Result::unwrap).sum()
}

/// A slow machine only lowers the count.
#[test]
fn an_idle_replica_hardly_wakes_its_lease_guard_and_its_watcher() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &steady());
    let replica = &cluster.nodes[cluster.others(cluster.primary())[0]];
    let look = || (Instant::now(), sleep_count(replica, &["lease", "watch"]));
    let mut last = look();
    wait_for("a second with at most three wake-ups", || {
        last.0.elapsed().as_secs() >= 1 && {
            let (_, before) = std::mem::replace(&mut last, look());
            last.1 - before <= 3
        }
    });
}

fn listed(metrics: &str, family: &str) -> BTreeSet<String> {
    let lines = metrics.lines().filter(|line| line.starts_with(family));
    let names = lines.filter_map(|line| line.split_once("db=\"")?.1.split_once('"'));
    names.map(|(name, _)| name.to_owned()).collect()
}

fn metrics_as(node: &Node, query: &str, accept: &str) -> String {
    let mut tcp = std::net::TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    let head = format!("Host: node\r\nAccept: {accept}\r\nConnection: close");
    write!(tcp, "GET /metrics{query} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    let mut response = String::new();
    tcp.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn metrics_list_the_databases_written_last_and_all_for_a_collector_or_on_request() {
    const PROMETHEUS: &str = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4";
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    fill(&primary, MANY);
    let before = primary.pos("0.db");
    insert(&primary, "0.db");
    wait_for("the capture", || primary.pos("0.db") != before);
    for (query, accept, count) in [
        ("", "*/*", 100),
        ("", PROMETHEUS, MANY),
        ("?databases=all", "*/*", MANY),
        ("?databases=recent", PROMETHEUS, 100),
    ] {
        let metrics = metrics_as(&primary, query, accept);
        assert!(metrics.contains(&format!("\nlitefs_db_count {MANY}\n")));
        for family in [
            "litefs_db_txid",
            "litefs_db_ltx_bytes",
            "litefs_lost_branches",
        ] {
            let names = listed(&metrics, family);
            assert_eq!(names.len(), count, "{family} for {query} {accept}");
            assert!(names.contains("0.db"));
        }
    }
    assert!(metrics_as(&primary, "?databases=x", "*/*").starts_with("HTTP/1.1 400"));
}
