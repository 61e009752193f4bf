//! A client reads the commits that a program makes after the head of its response.

use std::net::TcpStream;

use super::browser::Jar;
use super::writing_reads::FORWARDING;
use super::*;

pub(super) fn read_until(tcp: &mut TcpStream, end: &str) -> Vec<u8> {
    let (mut got, mut byte) = (Vec::new(), [0]);
    while !got.ends_with(end.as_bytes()) {
        tcp.read_exact(&mut byte).unwrap();
        got.extend(byte);
    }
    got
}

#[test]
fn a_client_reads_the_row_of_its_stream_on_a_late_replica_and_then_reads_locally_again() {
    // The response to the PUT states its length.
    for method in ["POST", "GET", "PUT"] {
        let dir = litefs_testkit::fixture!();
        let (primary, relay, replica) = pair(dir.path(), &format!(", local: [/count]{FORWARDING}"));
        let mut tcp = connect(primary.proxy);
        let head = "HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        write!(tcp, "{method} /writes-later {head}").unwrap();
        let token = parse(&read_until(&mut tcp, "begun "))
            .unwrap()
            .cookie()
            .unwrap();
        // A read during the stream does not end the promise.
        let during = get(replica.proxy, "/count", &with(&token));
        assert_eq!(during.body, "primary 1");
        let token = during.header("litefs-position").unwrap();
        relay.close();
        primary.app.release();
        assert!(std::io::read_to_string(tcp).unwrap().contains("saved"));
        let after = get(replica.proxy, "/count", &with(token));
        assert_eq!(after.body, "primary 2");
        relay.open();
        let last = get(replica.proxy, "/count", &with(&after.cookie().unwrap()));
        assert_eq!(last.body, "replica 2");
    }
}

#[test]
fn a_stream_stays_covered_when_a_later_one_of_its_browser_ends() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), &format!(", local: [/count]{FORWARDING}"));
    let mut tcp = connect(primary.proxy);
    let head = "HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    write!(tcp, "POST /writes-later {head}").unwrap();
    let begun = parse(&read_until(&mut tcp, "begun ")).unwrap();
    let open = begun.cookie().unwrap();
    // The primary knows no stream of this later moment, as if that had ended.
    let at = open.find('*').unwrap();
    let at = at + open[at..].find('/').unwrap() + 9;
    let ended = format!("{}ffffffff{}", &open[..at], &open[at + 8..]);
    let cookies = format!("Cookie: __txid={open}; __txid={ended}\r\n");
    let during = get(replica.proxy, "/count", &cookies);
    let token = during.header("litefs-position").unwrap();
    relay.close();
    primary.app.release();
    assert!(std::io::read_to_string(tcp).unwrap().contains("saved"));
    assert_eq!(get(replica.proxy, "/count", &with(token)).body, "primary 2");
}

#[test]
fn a_browser_reads_the_write_of_its_socket_on_each_node_and_stays_local_on_that_of_the_socket() {
    let dir = litefs_testkit::fixture!();
    let keys = ", local: [/count]";
    let (primary, relay, late) = pair(dir.path(), keys);
    let own = Site::replica(dir.path(), "own", primary.node.port, keys);
    wait_for("the node", || get(own.proxy, "/count", "").body == "own 1");
    let (mut jar, mut tcp) = (Jar::default(), connect(own.proxy));
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket";
    write!(tcp, "GET /ws-here HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n").unwrap();
    jar.take(&parse(&read_until(&mut tcp, "\r\n\r\nprimary")).unwrap());
    let mut read = |site: &Site| {
        let answer = get(site.proxy, "/count", &jar.header());
        jar.take(&answer);
        answer.body
    };
    relay.close();
    for count in [2, 3] {
        tcp.write_all(b"hasty").unwrap();
        read_until(&mut tcp, "hasty");
        assert_eq!(read(&late), format!("primary {count}"));
        assert_eq!(read(&own), format!("own {count}"));
    }
    drop(tcp);
    relay.open();
    wait_for("a local read", || read(&late) == "replica 3");
    assert_eq!(jar.0.len(), 1, "{:?}", jar.0);
}

#[test]
fn a_page_without_a_length_keeps_its_visitor_local_and_its_late_commit_is_read() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), ", local: [/count], wait-timeout: 10s");
    let (mut jar, mut tcp) = (Jar::default(), connect(replica.proxy));
    let head = "HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    write!(tcp, "GET /writes-later {head}").unwrap();
    jar.take(&parse(&read_until(&mut tcp, "begun ")).unwrap());
    relay.close();
    primary.app.release();
    assert!(std::io::read_to_string(tcp).unwrap().contains("saved"));
    super::browser::waits(&relay, &replica, &jar, "replica 2");
}

#[test]
fn an_event_leaves_a_replica_only_once_that_shows_its_row() {
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    for (path, headers, first, sent, event) in [
        (
            "/events-that-write",
            "Accept: text/event-stream\r\n",
            "begun \r\n",
            "",
            "saved",
        ),
        ("/ws-here", upgrade, "\r\n\r\nprimary", "hasty", "hasty"),
    ] {
        let dir = litefs_testkit::fixture!();
        let (primary, relay, replica) = pair(dir.path(), &format!(", max-lag: 60s{FORWARDING}"));
        let mut tcp = connect(replica.proxy);
        write!(tcp, "GET {path} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").unwrap();
        read_until(&mut tcp, first);
        relay.close();
        primary.app.release();
        tcp.write_all(sent.as_bytes()).unwrap();
        let count = |site: &Site| rows(&site.node, "SELECT count(*) FROM t");
        wait_for("the row", || count(&primary) == 2);
        // Silence can only be shown by a time.
        tcp.set_read_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        assert!(tcp.peek(&mut [0]).is_err(), "{path}");
        tcp.set_read_timeout(Some(crate::harness::PATIENCE))
            .unwrap();
        relay.open();
        read_until(&mut tcp, event);
        assert_eq!(count(&replica), 2, "{path}");
    }
}
