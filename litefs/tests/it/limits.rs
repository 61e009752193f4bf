//! A whole node against clients that send without end, read nothing, or come in thousands.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use crate::callers::{as_node, as_owner};
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, wait_for};

fn begin(node: &Node, text: &str) -> TcpStream {
    let mut tcp = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    tcp.set_read_timeout(Some(PATIENCE)).unwrap();
    tcp.set_write_timeout(Some(PATIENCE)).unwrap();
    tcp.write_all(text.as_bytes()).unwrap();
    tcp
}

/// Does the same on a connection that has rights.
fn begin_on(socket: std::io::Result<UnixStream>, text: &str) -> UnixStream {
    let mut socket = socket.unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.set_write_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(text.as_bytes()).unwrap();
    socket
}

fn status(mut tcp: impl Read) -> u16 {
    let mut line = [0; 12];
    tcp.read_exact(&mut line).unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// Sends `piece` until the node ends the connection. Returns the status of its answer.
fn flood(mut tcp: impl Read + Write, piece: &[u8]) -> u16 {
    let pieces = (1 << 30) / piece.len();
    assert!(
        (0..pieces).any(|_| tcp.write_all(piece).is_err()),
        "the node took a gigabyte"
    );
    status(tcp)
}

fn assert_peak_memory_below(node: &Node, most_mib: u64) {
    let text = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = text
        .split("VmHWM:")
        .nth(1)
        .unwrap()
        .split_whitespace()
        .next();
    let mib = kib.unwrap().parse::<u64>().unwrap() >> 10;
    println!("peak memory: {mib} MiB");
    assert!(mib < most_mib);
}

fn fill(node: &Node, len: usize) {
    let sql = format!("CREATE TABLE IF NOT EXISTS t(v); INSERT INTO t VALUES(zeroblob({len}))");
    node.open("a.db").execute_batch(&sql).unwrap();
}

#[test]
fn requests_without_end_are_refused_in_bounded_memory() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
    for (path, want) in [("/tx", 413), ("/promote", 413), ("/import?name=b.db", 400)] {
        let head = format!("POST {path} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
        assert_eq!(
            flood(begin_on(as_node(node.port), &head), chunk.as_bytes()),
            want,
            "{path}"
        );
    }
    assert_eq!(
        flood(begin(&node, "GET /info HTTP/1.1\r\nA: "), &[b'x'; 4096]),
        431
    );
    fill(&node, 1);
    let mut huge = std::fs::read(node.path("a.db")).unwrap();
    // Pages of 64 KiB, and as many as there can be.
    huge[16..18].copy_from_slice(&[0, 1]);
    huge[28..32].fill(0xfe);
    let head = "POST /import?name=b.db HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n";
    assert_eq!(flood(begin_on(as_owner(node.port), head), &huge), 507);
    assert_eq!(
        std::fs::read_dir(node.data().join("tmp")).unwrap().count(),
        0
    );
    assert_peak_memory_below(&node, 256);
}

#[test]
fn a_replica_passes_only_a_post_on_to_the_primary() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let replica = &cluster.nodes[cluster.others(cluster.primary())[0]];
    for (method, path, want) in [
        ("GET", "/v1/cluster/durability?value=async", " 405 "),
        ("POST", "/v1/cluster/durability?value=async", " 200 "),
    ] {
        let response = replica.ask(method, path).unwrap();
        assert_eq!(&response[8..13], want, "{method}: {response}");
    }
}

#[test]
fn replication_goes_on_beside_thousands_of_clients_that_read_nothing() {
    let dir = litefs_testkit::fixture!();
    litefs::exec::raise_file_limit();
    let node = Node::primary(dir.path(), "");
    fill(&node, 4 << 20);
    let export = || {
        begin_on(
            as_owner(node.port),
            "GET /export?name=a.db HTTP/1.1\r\n\r\n",
        )
    };
    let mut stuck = Vec::from_iter((0..2048).map(|_| begin(&node, "GET /events HTTP/1.1\r\n\r\n")));
    let exports = Vec::from_iter((0..64).map(|_| export()));
    assert!(
        stuck
            .iter()
            .map(status)
            .chain(exports.iter().map(status))
            .all(|it| it == 200)
    );
    for path in ["/events", "/export?name=a.db"] {
        let refusal = node.ask("GET", path).unwrap();
        assert!(
            refusal.starts_with("HTTP/1.1 429") && refusal.contains("retry-after"),
            "{refusal}"
        );
    }
    stuck.extend((0..1500).map(|_| begin(&node, "GET /in")));
    let replica = Node::replica(dir.path(), "replica", &node, "");
    fill(&node, 1);
    assert_same(&node, &replica, "a.db");
    assert_peak_memory_below(&node, 384);
    drop((stuck, exports));
    wait_for("an export to be taken again", || status(export()) == 200);
}
