//! The routes that also exist in LiteFS 0.5, over a plain socket.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use crate::callers::as_node;
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, dump, wait_for};

fn send(node: &Node, route: &str, body: &[u8]) -> UnixStream {
    let mut tcp = as_node(node.port).unwrap();
    tcp.set_read_timeout(Some(PATIENCE)).unwrap();
    let len = body.len();
    let head = format!(
        "{route} HTTP/1.1\r\nhost: node\r\ncontent-length: {len}\r\nconnection: close\r\n\r\n"
    );
    tcp.write_all(&[head.as_bytes(), body].concat()).unwrap();
    tcp
}

/// Returns the head and the body of the response.
fn ask(node: &Node, route: &str, body: &[u8]) -> (String, Vec<u8>) {
    let mut response = Vec::new();
    send(node, route, body).read_to_end(&mut response).unwrap();
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    let body = response.split_off(end.unwrap() + 4);
    (String::from_utf8(response).unwrap(), body)
}

#[test]
fn an_export_is_imported_under_another_name_and_shows_in_the_reports() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let sql = "CREATE TABLE t(x); INSERT INTO t VALUES('kept')";
    primary.open("a").execute_batch(sql).unwrap();
    assert_same(&primary, &replica, "a");

    let (head, file) = ask(&primary, "GET /export?name=a", b"");
    assert!(head.contains("content-length: 8192"), "{head}");
    let (_, imported) = ask(&replica, "POST /import?name=b", &file);
    let imported = String::from_utf8(imported).unwrap();
    assert!(
        imported.contains(r#""txid":"0000000000000001""#),
        "{imported}"
    );
    assert_same(&primary, &replica, "b");
    assert_eq!(dump(&replica, "b"), dump(&primary, "a"));

    let get = |path| primary.ask("GET", path).unwrap();
    wait_for("the replica's series", || {
        get("/metrics").contains("\nlitefs_replica_db_txid{node=")
    });
    let metrics = get("/metrics");
    for line in ["litefs_subscriber_count 1", "litefs_db_txid{db=\"a\"} 2"] {
        assert!(
            metrics.lines().any(|found| found == line),
            "{line} in {metrics}"
        );
    }
    let (pos, vars) = (primary.pos("a").unwrap(), get("/debug/vars"));
    assert!(
        vars.contains(pos.trim().split_once('/').unwrap().1),
        "{pos} in {vars}"
    );
}

#[test]
fn responses_and_refusals_name_the_node_and_its_cluster() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    for (method, path, status, text) in [
        (
            "GET",
            "/info",
            200,
            r#"","isPrimary":true,"candidate":true,"path":"/"#,
        ),
        (
            "GET",
            "/export?name=zzz",
            404,
            r#""action":"`litefs status` lists the databases"#,
        ),
        ("GET", "/export", 400, "is missing"),
        (
            "GET",
            "/export?name=../etc/passwd",
            400,
            "cannot name a database",
        ),
        ("POST", "/stream", 426, "upgrade: litefs-stream/1"),
        ("GET", "/v1/cluster", 404, "no such endpoint"),
    ] {
        let (head, body) = ask(&primary, &format!("{method} {path}"), b"");
        let response = head + &String::from_utf8(body).unwrap();
        let status = format!("HTTP/1.1 {status}");
        for part in [&status, "\nlitefs-id: ", "\nlitefs-cluster-id: LFSC", text] {
            assert!(response.contains(part), "{path}: {part} in {response}");
        }
    }
}

#[test]
fn events_begin_with_init_and_tell_of_a_new_primary() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let next = cluster.others(cluster.primary())[0];
    let lines = BufReader::new(send(&cluster.nodes[next], "GET /events", b"")).lines();
    let mut events = lines
        .map(Result::unwrap)
        .filter(|line| line.starts_with('{'));
    let first = events.next().unwrap();
    assert!(
        first.ends_with(r#""isPrimary":false},"type":"init"}"#),
        "{first}"
    );
    cluster.promote(next);
    assert!(events.any(|event| event.ends_with(r#""isPrimary":true},"type":"primaryChange"}"#)));
}

#[test]
fn an_import_behind_a_writer_ends_with_the_role() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    let node = &cluster.nodes[primary];
    let writer = node.open("a");
    writer
        .execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(x)")
        .unwrap();
    cluster.wait_until_level("a");
    let (_, file) = ask(node, "GET /export?name=a", b"");
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let (began, mut import) = (Instant::now(), send(node, "POST /import?name=a", &file));
    wait_for("the body of the import", || {
        let mut files = std::fs::read_dir(node.data().join("tmp"))
            .unwrap()
            .flatten();
        files.any(|file| file.path().extension() == Some("db".as_ref()))
    });
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    let mut response = String::new();
    import.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 409"), "{response}");
    assert!(response.contains("the primary changed"), "{response}");
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "it has waited out its timeout"
    );
}
