//! `GET /v1/changes` and `litefs changes` on real nodes.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use rusqlite::Connection;
use serde_json::{Value, json};

use crate::election::create;
use crate::harness::{Cluster, Node, Options, PATIENCE, wait_for};
use crate::hidden::Paused;

const DB: &str = "a.db";

struct Listener {
    stream: BufReader<TcpStream>,
    /// The id of the last event or heartbeat.
    id: String,
}

impl Listener {
    /// Connects. HTTP/1.0 spares the test the chunks of a body.
    fn resume(node: &Node, query: &str, id: &str) -> Listener {
        let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let head =
            format!("GET /v1/changes?db={DB}{query} HTTP/1.0\r\nLast-Event-ID: {id}\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut listener = Listener {
            stream: BufReader::new(stream),
            id: id.to_owned(),
        };
        assert!(listener.line().contains(" 200 "));
        listener
    }

    /// Connects, and takes the first event.
    fn new(node: &Node, query: &str) -> Listener {
        let mut listener = Listener::resume(node, query, "");
        assert_eq!(listener.next(), json!("everything"));
        listener
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(
            self.stream.read_line(&mut line).unwrap() > 0,
            "the stream has ended"
        );
        line
    }

    fn event(&mut self) -> Value {
        loop {
            let line = self.line();
            if let Some(id) = line.strip_prefix("id: ") {
                id.trim().clone_into(&mut self.id);
            } else if let Some(data) = line.strip_prefix("data: ") {
                return serde_json::from_str(data).unwrap();
            }
        }
    }

    /// Returns the next event in short: "everything", or a list of rows and tables.
    fn next(&mut self) -> Value {
        let event = self.event();
        if event["everything"] == true {
            return json!("everything");
        }
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let row = |row: &Value| {
            json!(format!(
                "{} {} {}",
                text(&row["op"]),
                text(&row["table"]),
                row["rowid"]
            ))
        };
        let rows = event["rows"].as_array().unwrap().iter().map(row);
        rows.chain(event["tables"].as_array().unwrap().clone())
            .collect()
    }
}

fn rows(db: &Connection, filter: &str) -> BTreeMap<i64, String> {
    let mut query = db
        .prepare(&format!("SELECT id, v FROM t WHERE {filter}"))
        .unwrap();
    let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)));
    rows.unwrap().map(Result::unwrap).collect()
}

fn pair(dir: &std::path::Path, mode: &str) -> (Node, Node, Connection) {
    let primary = Node::primary(dir, "");
    let db = create(&primary, DB, mode);
    let replica = Node::replica(dir, "replica", &primary, "");
    wait_for("the table", || {
        replica.pos(DB).is_some() && replica.pos(DB) == primary.pos(DB)
    });
    (primary, replica, db)
}

#[test]
fn the_primary_and_a_replica_name_rows_that_a_query_finds() {
    for mode in ["wal", "delete", "truncate", "persist"] {
        let dir = litefs_testkit::fixture!();
        let (primary, replica, db) = pair(dir.path(), mode);
        let mut listeners =
            [&primary, &replica].map(|node| (Listener::new(node, ""), node.open(DB)));
        for (sql, want) in [
            (
                "INSERT INTO t VALUES (1, 'a'), (2, 'b')",
                json!(["insert t 1", "insert t 2"]),
            ),
            (
                "UPDATE t SET v = hex(zeroblob(9000)) WHERE id = 2",
                json!(["update t 2"]),
            ),
            (
                "UPDATE t SET v = substr(v, 2) || 'x' WHERE id = 2",
                json!(["update t 2"]),
            ),
            ("DELETE FROM t WHERE id = 1", json!(["delete t 1"])),
            (
                "CREATE TABLE w(k PRIMARY KEY) WITHOUT ROWID",
                json!("everything"),
            ),
            ("INSERT INTO w VALUES (1)", json!(["w"])),
            ("VACUUM", json!("everything")),
            ("DELETE FROM t", json!(["delete t 2"])),
        ] {
            db.execute_batch(sql).unwrap();
            for (listener, reader) in &mut listeners {
                assert_eq!(listener.next(), want, "{mode}: {sql}");
                assert!(rows(reader, "1") == rows(&db, "1"), "{mode}: {sql}");
            }
        }
    }
}

/// The writer commits faster than the primary captures, and checkpoints often.
#[test]
fn a_copy_that_follows_the_feed_ends_equal_to_the_database() {
    for mode in ["wal", "delete", "memory", "off"] {
        let dir = litefs_testkit::fixture!();
        let (primary, replica, db) = pair(dir.path(), mode);
        db.execute_batch("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 100")
            .unwrap();
        let follow = |node: &Node, mut listener: Listener| {
            let (db, mut copy) = (node.open(DB), BTreeMap::new());
            // Row 0 is written last. A query of the whole table may find it before its event.
            while !copy.contains_key(&0) {
                let event = listener.event();
                if event["everything"] == true || event["tables"] != json!([]) {
                    copy = rows(&db, "1");
                }
                for row in event["rows"].as_array().unwrap() {
                    copy.remove(&row["rowid"].as_i64().unwrap());
                    copy.extend(rows(&db, &format!("id = {}", row["rowid"])));
                }
            }
            copy
        };
        std::thread::scope(|scope| {
            let copies = [&primary, &replica].map(|node| {
                let listener = Listener::new(node, "");
                scope.spawn(move || follow(node, listener))
            });
            for no in 1..600_u32 {
                let (id, len) = (no * 7919 % 61 + 1, no % 5 * 1500);
                db.execute_batch(&match no % 4 {
                    0 => format!("DELETE FROM t WHERE id = {id}"),
                    _ => format!("REPLACE INTO t VALUES ({id}, {no} || hex(zeroblob({len})))"),
                })
                .unwrap();
            }
            // A commit of its own range, so that its row is the last one named.
            wait_for("the replica", || {
                rows(&replica.open(DB), "1") == rows(&db, "1")
            });
            db.execute_batch("INSERT INTO t VALUES (0, 'end')").unwrap();
            for copy in copies {
                assert!(copy.join().unwrap() == rows(&db, "1"), "{mode}");
            }
        });
    }
}

#[test]
fn a_row_that_comes_and_goes_between_two_captures_is_named_on_the_primary() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let db = create(&primary, DB, "wal");
    db.execute_batch("PRAGMA synchronous = OFF").unwrap();
    wait_for("the table", || primary.pos(DB).is_some());
    let mut listener = Listener::new(&primary, "");
    let mut unnamed: Vec<i64> = (1..=100).collect();
    for id in &unnamed {
        db.execute_batch(&format!("INSERT INTO t VALUES ({id}, 'x'); DELETE FROM t"))
            .unwrap();
    }
    while !unnamed.is_empty() {
        for row in listener.event()["rows"].as_array().unwrap() {
            unnamed.retain(|id| row["rowid"] != *id);
        }
    }
}

#[test]
fn a_listener_resumes_on_another_node_and_hears_only_of_its_tables() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica, db) = pair(dir.path(), "wal");
    let (mut first, mut other) = (Listener::new(&primary, ""), Listener::new(&replica, ""));
    let mut step = |sql| {
        db.execute_batch(sql).unwrap();
        assert_eq!(first.next(), other.next());
        first.id.clone()
    };
    step("CREATE TABLE u(v)");
    let id = step("INSERT INTO u VALUES (0)");
    step("INSERT INTO u VALUES (1)");
    step("INSERT INTO t VALUES (7, 'a')");
    assert_eq!(
        Listener::resume(&replica, "&tables=T,x", &id).next(),
        json!(["insert t 7"])
    );
    let unknown = format!("{}/8000000000000001", &id[..16]);
    assert_eq!(
        Listener::resume(&replica, "", &unknown).next(),
        json!("everything")
    );
}

#[test]
fn a_transaction_beyond_the_memory_of_the_feed_is_not_missed() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica, db) = pair(dir.path(), "wal");
    let listeners = [&primary, &replica].map(|node| Listener::new(node, ""));
    db.execute_batch("INSERT INTO t VALUES (1, zeroblob(40 << 20))")
        .unwrap();
    for mut listener in listeners {
        let event = listener.next();
        assert!(
            event == json!("everything") || event == json!(["t"]),
            "{event}"
        );
    }
}

#[test]
fn with_gated_a_commit_is_announced_only_once_it_is_confirmed() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "durability: gated\ncalls-wait: false\n".into(),
        lease_keys: ", ttl: 4s".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 3, &options);
    let (primary, wait) = (cluster.primary(), "/v1/wait?confirmed=true");
    let node = &cluster.nodes[primary];
    let db = create(node, DB, "wal");
    cluster.wait_until_level(DB);
    let listen = |node| Listener::new(node, "");
    let mut listeners: Vec<_> = cluster.nodes.iter().map(listen).collect();
    let paused = Paused::new(&cluster, &cluster.others(primary));
    db.execute_batch("INSERT INTO t VALUES (1, 'returns')")
        .unwrap();
    let waited = node.ask("GET", &format!("{wait}&timeout=300ms")).unwrap();
    assert!(waited.starts_with("HTTP/1.1 504"), "{waited}");
    assert_eq!(listen(node).id, listeners[primary].id);
    drop(paused);
    for listener in &mut listeners {
        assert_eq!(listener.next(), json!(["insert t 1"]));
    }
}

#[test]
#[ignore = "nightly"]
fn with_quorum_a_commit_is_announced_only_once_it_is_confirmed() {
    for mode in ["wal", "delete"] {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let primary = cluster.primary();
        let db = create(&cluster.nodes[primary], DB, mode);
        cluster.wait_until_level(DB);
        let mut listeners: Vec<_> = cluster
            .nodes
            .iter()
            .map(|node| Listener::new(node, ""))
            .collect();
        db.execute_batch("INSERT INTO t VALUES (1, 'confirmed')")
            .unwrap();
        for listener in &mut listeners {
            assert_eq!(listener.next(), json!(["insert t 1"]), "{mode}");
        }
        let confirmed = listeners[primary].id.clone();
        let _paused = Paused::new(&cluster, &cluster.others(primary));
        db.execute_batch("INSERT INTO t VALUES (2, 'in doubt')")
            .unwrap_err();
        // The feed has had the whole wait of the commit to announce it.
        let newest = Listener::new(&cluster.nodes[primary], "");
        assert_eq!(newest.id, confirmed, "{mode}");
    }
}

#[test]
fn a_feed_goes_on_through_a_handoff_and_a_failover() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 3, &options);
    let first = cluster.primary();
    let second = cluster.others(first)[0];
    drop(create(&cluster.nodes[first], DB, "wal"));
    cluster.wait_until_level(DB);
    let mut listeners: BTreeMap<_, _> = cluster
        .nodes
        .iter()
        .map(|node| Listener::new(node, ""))
        .enumerate()
        .collect();
    let insert = |cluster: &Cluster, listeners: &mut BTreeMap<usize, Listener>, id: i64| {
        let db = cluster.nodes[cluster.primary()].open(DB);
        db.execute("INSERT INTO t VALUES (?, 'x')", [id]).unwrap();
        for listener in listeners.values_mut() {
            assert_eq!(listener.next(), json!([format!("insert t {id}")]));
        }
    };
    insert(&cluster, &mut listeners, 1);
    cluster.promote(second);
    insert(&cluster, &mut listeners, 2);
    cluster.nodes[second].kill();
    listeners.remove(&second);
    insert(&cluster, &mut listeners, 3);
}

#[test]
fn the_command_prints_rows_until_the_node_stops() {
    let dir = litefs_testkit::fixture!();
    let (_primary, mut replica, db) = pair(dir.path(), "wal");
    let url = format!("http://127.0.0.1:{}", replica.port);
    let command = |db| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
        command.args(["changes", "--url", &url, "--db", db]);
        command
    };
    let unknown = command("other.db").output().unwrap();
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("other.db does not exist"));
    let mut child = command(DB)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.next().unwrap().ends_with(" reread everything"));
    db.execute_batch("INSERT INTO t VALUES (5, 'a')").unwrap();
    let line = lines.next().unwrap();
    assert_eq!(
        line,
        format!("{} insert t 5", replica.pos(DB).unwrap().trim())
    );
    replica.stop();
    assert_eq!(child.wait().unwrap().code(), Some(1));
}
