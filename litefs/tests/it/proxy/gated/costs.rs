//! What a response costs the daemon. These tests count calls and wake-ups, and time nothing.
//!
//! Heartbeats and the maintenance only add to a count. So the cheapest of many requests is the same
//! on a busy machine.

use std::fs;

use inotify::{EventMask, Inotify, WatchMask};
use rusqlite::Connection;

use super::*;

/// The ways in which SQLite commits, each with other signs for litefs.
const MODES: [&str; 5] = [
    "journal_mode=wal; PRAGMA synchronous=off",
    "locking_mode=exclusive; PRAGMA journal_mode=wal; PRAGMA synchronous=off",
    "journal_mode=delete; PRAGMA synchronous=off",
    "journal_mode=persist; PRAGMA synchronous=off",
    "journal_mode=memory; PRAGMA synchronous=off",
];
/// Tokens show the names of these tenants.
const NAMED: &str = ", db: [0.db, 1.db, 2.db, 3.db]";
/// A read looks at the queue of inotify, and at no file.
const READS_OF_A_READ: u64 = 2;

/// Sums a field of a file in /proc over the daemon's threads. The thread `writes` is left out,
/// because it hears of each file that any other test closes.
fn sum(node: &Node, file: &str, field: &str) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let texts = (tasks.flatten().map(|task| task.path()))
        .filter(|task| fs::read(task.join("comm")).is_ok_and(|name| name != b"writes\n"))
        .filter_map(|task| fs::read_to_string(task.join(file)).ok());
    let value = |text: String| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        line.trim().parse::<u64>().ok()
    };
    texts.filter_map(value).sum()
}

/// Counts the daemon's calls of `read` and its relatives. Sockets use `recv`.
fn read_count(node: &Node) -> u64 {
    sum(node, "io", "syscr:")
}

fn write_count(node: &Node) -> u64 {
    sum(node, "io", "syscw:")
}

/// Counts how often the daemon's threads have gone to sleep.
fn sleep_count(node: &Node) -> u64 {
    sum(node, "status", "voluntary_ctxt_switches:")
}

/// Waits until a response reads no file, so that all databases are quiet.
fn wait_until_quiet(node: &Node, respond: impl Fn()) {
    wait_for("a response that reads no file", || {
        let before = read_count(node);
        respond();
        (before..=before + READS_OF_A_READ).contains(&read_count(node))
    });
}

/// Makes a tenant in each mode, and keeps it open.
fn tenants(node: &Node) -> Vec<(String, Connection)> {
    let open = |(no, mode)| {
        let name = format!("{no}.db");
        let db = node.open(&name);
        (db.execute_batch(&format!("PRAGMA {mode}; CREATE TABLE t(v)"))).unwrap();
        (name, db)
    };
    MODES.iter().enumerate().map(open).collect()
}

fn open_tenants_cost_nothing_and_their_next_commit_holds_responses(fuse_keys: &str) {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 2, fuse_keys, HASTY);
    let primary = world.cluster.primary();
    let (node, others) = (&world.cluster.nodes[primary], world.cluster.others(primary));
    for (name, db) in &tenants(node) {
        wait_until_quiet(node, || _ = world.wait(primary, "timeout=5s"));
        wait_for("a majority", || world.wait(primary, "timeout=5s") == 200);
        world.suspend(&others);
        db.execute("INSERT INTO t VALUES(1)", []).unwrap();
        assert_eq!(world.wait(primary, "timeout=50ms"), 504, "{name}");
        world.resume(&others);
    }
}

#[test]
#[ignore = "nightly"]
fn open_tenants_cost_a_mark_nothing_and_their_next_commit_holds_responses() {
    open_tenants_cost_nothing_and_their_next_commit_holds_responses("");
}

#[test]
#[ignore = "nightly"]
fn so_do_open_tenants_without_passthrough() {
    open_tenants_cost_nothing_and_their_next_commit_holds_responses(", passthrough: \"off\"");
}

#[test]
fn open_tenants_cost_a_token_nothing_and_their_next_commit_is_in_it() {
    let dir = litefs_testkit::fixture!();
    let site = Site::primary(dir.path(), NAMED);
    let token = || {
        ask(site.proxy, "POST", "/headers", "", "")
            .cookie()
            .unwrap()
    };
    // No token waits for a scan, which a commit without a journal needs.
    let tenants = &tenants(&site.node)[..4];
    for (name, db) in tenants {
        wait_until_quiet(&site.node, || _ = token());
        db.execute("INSERT INTO t VALUES(1)", []).unwrap();
        let (token, pos) = (token(), site.node.pos(name).unwrap());
        assert!(token.contains(&format!("{name}:{}", pos.trim())), "{token}");
    }
}

/// The costs of the cheapest of some requests.
#[derive(Debug, Clone, Copy)]
struct Cost {
    opens: u64,
    reads: u64,
    writes: u64,
    sleeps: u64,
}

/// Runs `request` many times. Each count includes the work that follows the response.
fn cheapest(node: &Node, mut request: impl FnMut()) -> Cost {
    /// Longer than the watcher follows a commit.
    const PACE: Duration = Duration::from_millis(30);
    let mut inotify = Inotify::init().unwrap();
    // The closes keep the kernel from merging equal events.
    let mask = WatchMask::OPEN | WatchMask::CLOSE;
    (inotify.watches().add(node.data().join("files"), mask)).unwrap();
    let mut open_count = || {
        let mut buffer = [0; 16 << 10];
        let events = inotify.read_events(&mut buffer).into_iter().flatten();
        events
            .filter(|it| it.mask.contains(EventMask::OPEN))
            .count() as u64
    };
    let counts = || [read_count, write_count, sleep_count].map(|count| count(node));
    let mut least = [u64::MAX; 4];
    for _ in 0..20 {
        let before = counts();
        request();
        std::thread::sleep(PACE);
        let after = counts();
        // A thread that ends takes its count along.
        let more = |index: usize| (after[index].checked_sub(before[index])).unwrap_or(u64::MAX);
        let cost = [open_count(), more(0), more(1), more(2)];
        least = std::array::from_fn(|index| least[index].min(cost[index]));
    }
    let [opens, reads, writes, sleeps] = least;
    Cost {
        opens,
        reads,
        writes,
        sleeps,
    }
}

#[test]
fn a_read_and_a_write_take_few_calls_and_wake_ups() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start_local(dir.path(), 3, "");
    let primary = world.cluster.primary();
    let node = &world.cluster.nodes[primary];
    let db = node.open("a.db");
    db.execute_batch("PRAGMA synchronous=normal").unwrap();
    let tcp = std::cell::RefCell::new(connect(world.proxies[primary]));
    let respond = || {
        let tcp = &mut *tcp.borrow_mut();
        write!(
            tcp,
            "GET /memory HTTP/1.1\r\nHost: a\r\nAccept: text/html\r\n\r\n"
        )
        .unwrap();
        read_until(tcp, "\r\n\r\n");
    };
    let commit = || {
        db.execute("INSERT INTO t VALUES(1)", []).unwrap();
        respond();
    };
    let write = cheapest(node, commit);
    let replica = &world.cluster.nodes[world.cluster.others(primary)[0]];
    let reader = replica.open("a.db");
    reader
        .query_row("SELECT count(*) FROM t", [], |_| Ok(()))
        .unwrap();
    let copy = cheapest(replica, commit);
    wait_until_quiet(node, respond);
    let read = cheapest(node, respond);
    eprintln!("a read: {read:?}\na write: {write:?}\non a replica: {copy:?}");
    assert!(
        read.opens == 0 && read.writes <= 3 && read.sleeps <= 6,
        "{read:?}"
    );
    // Without passthrough the daemon also serves the program's requests.
    if node.has_passthrough() {
        assert!(write.opens == 0 && write.reads <= 22, "{write:?}");
        assert!(write.writes <= 14 && write.sleeps <= 30, "{write:?}");
        assert!(copy.opens == 0 && copy.reads <= 2, "{copy:?}");
        assert!(copy.writes <= 6 && copy.sleeps <= 14, "{copy:?}");
    }
}

#[test]
fn a_replica_learns_only_the_positions_that_have_moved_and_its_strong_reads_stay_fresh() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), NAMED);
    let tenants = tenants(&primary.node);
    let list = |query: &str| -> serde_json::Value {
        let answer = get(
            primary.node.port,
            &format!("/v1/positions?db=*.db{query}"),
            "",
        );
        serde_json::from_str(&answer.body).unwrap()
    };
    let after =
        |last: &serde_json::Value| list(&format!("&since={}", last["list"].as_str().unwrap()));
    wait_for("a list without positions", || {
        after(&list(""))["positions"] == serde_json::json!([])
    });
    let last = list("");
    tenants[0].1.execute("INSERT INTO t VALUES(1)", []).unwrap();
    let moved = after(&last);
    let pos = primary.node.pos("0.db").unwrap();
    assert_eq!(moved["is_partial"], true);
    assert!(
        moved.to_string().contains(&format!("0.db:{}", pos.trim())),
        "{moved}"
    );

    for (name, db) in tenants[..4].iter().cycle().take(20) {
        db.execute("INSERT INTO t VALUES(1)", []).unwrap();
        let answer = get(replica.proxy, "/headers", "Litefs-Consistency: strong\r\n");
        let (token, pos) = (answer.cookie().unwrap(), primary.node.pos(name).unwrap());
        assert!(token.contains(&format!("{name}:{}", pos.trim())), "{token}");
    }
}
