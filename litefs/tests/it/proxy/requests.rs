//! Tests that the proxy passes on requests, bodies and streams unchanged.

use super::*;

#[test]
fn requests_arrive_unchanged_except_for_hop_by_hop_headers() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    let sent = "X-Secret: 1\r\nConnection: X-Secret\r\nKeep-Alive: 5\r\nLitefs-Forward: LFSC0\r\nX-Forwarded-For: 9.9.9.9\r\nX-Own: a\r\nX-Own: b\r\n";
    for method in ["GET", "POST"] {
        let seen = ask(replica.proxy, method, "/headers?a=1&b=%2F", sent, "");
        let lines: Vec<&str> = seen.body.lines().collect();
        assert_eq!(lines[0], format!("{method} /headers?a=1&b=%2F"));
        for want in [
            "host: app.example",
            "x-forwarded-for: 9.9.9.9",
            "x-forwarded-host: app.example",
            "x-forwarded-proto: http",
            "forwarded: for=9.9.9.9;host=app.example;proto=http",
            "via: 1.1 litefs",
            "x-own: a",
            "x-own: b",
        ] {
            assert!(
                lines.contains(&want),
                "{method}: no {want:?} in {}",
                seen.body
            );
        }
        for bad in ["x-secret", "keep-alive", "litefs-forward", "connection"] {
            assert!(
                !lines.iter().any(|line| line.starts_with(bad)),
                "{method}: {bad} in {}",
                seen.body
            );
        }
    }
}

#[test]
fn a_forwarded_request_may_have_as_many_headers_as_a_local_one() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    let many: String = (0..190).map(|i| format!("H{i}: x\r\n")).collect();
    let answer = ask(replica.proxy, "POST", "/upload", &many, "x");
    assert_eq!(answer.status, 200, "{answer:?}");
}

#[test]
#[ignore = "nightly"]
fn nodes_reach_a_primary_that_clients_keep_busy() {
    litefs_testkit::require_mount!();
    const MOST: usize = 4096;
    if raise_files(11_000).is_none_or(|files| files < 11_000) {
        litefs_testkit::skip!("too few files may be open");
    }
    let dir = tempfile::tempdir().unwrap();
    let primary = Site::primary(dir.path(), "");
    let cluster = cluster_of(&primary.node);
    // The event stream of a GET does not count.
    let request = format!("POST /events HTTP/1.1\r\nHost: a\r\nLitefs-Forward: {cluster}\r\n\r\n");
    let mut statuses = std::collections::BTreeMap::new();
    let mut clients = Vec::new();
    for _ in 0..MOST + 10 {
        let mut tcp = connect(primary.node.port);
        tcp.write_all(request.as_bytes()).unwrap();
        let mut head = [0; 12];
        tcp.read_exact(&mut head).unwrap();
        *statuses
            .entry(String::from_utf8_lossy(&head).into_owned())
            .or_insert(0) += 1;
        clients.push(tcp);
    }
    assert_eq!(statuses["HTTP/1.1 200"], MOST, "{statuses:?}");
    assert_eq!(statuses["HTTP/1.1 503"], 10, "{statuses:?}");
    assert_eq!(get(primary.node.port, "/info", "").status, 200);
}

#[test]
fn large_bodies_are_streamed_and_refused_before_they_are_sent() {
    litefs_testkit::require_mount!();
    const CHUNK: usize = 256 << 10;
    const CHUNKS: usize = 256;
    let dir = tempfile::tempdir().unwrap();
    let (primary, _relay, replica) = pair(dir.path(), "");
    let chunk: Vec<u8> = (0..=250_u8).cycle().take(CHUNK).collect();
    let mut crc = crc32fast::Hasher::new();
    for _ in 0..CHUNKS {
        crc.update(&chunk);
    }
    let before = [&primary, &replica].map(|site| peak_kb(&site.node));
    let want = format!("primary {} {:08x}", CHUNK * CHUNKS, crc.finalize());
    for framing in [
        "Transfer-Encoding: chunked".to_owned(),
        format!("Content-Length: {}", CHUNK * CHUNKS),
    ] {
        let mut tcp = connect(replica.proxy);
        write!(
            tcp,
            "POST /upload HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{framing}\r\n\r\n"
        )
        .unwrap();
        let is_chunked = framing.ends_with("chunked");
        for _ in 0..CHUNKS {
            if is_chunked {
                write!(tcp, "{CHUNK:x}\r\n").unwrap();
            }
            tcp.write_all(&chunk).unwrap();
            if is_chunked {
                tcp.write_all(b"\r\n").unwrap();
            }
        }
        if is_chunked {
            tcp.write_all(b"0\r\n\r\n").unwrap();
        }
        assert_eq!(read_answer(&mut tcp).unwrap().body, want, "{framing}");
    }
    for (site, before) in [&primary, &replica].into_iter().zip(before) {
        let grown = peak_kb(&site.node) - before;
        assert!(grown < 24 << 10, "{grown} KB more for a body of 64 MiB");
    }
    // Whoever waits to be asked is refused instead, by the program, over both nodes.
    let mut tcp = connect(replica.proxy);
    write!(tcp, "POST /refuse HTTP/1.1\r\nHost: a\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 5000000\r\n\r\n").unwrap();
    let refused = read_answer(&mut tcp).unwrap();
    assert_eq!(refused.status, 413);
    assert_eq!(refused.header("connection"), Some("close"));
    assert!(!refused.head.contains("100 Continue"));
    let mut tcp = connect(replica.proxy);
    write!(tcp, "POST /upload HTTP/1.1\r\nHost: a\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n").unwrap();
    let mut asked = [0; 25];
    tcp.read_exact(&mut asked).unwrap();
    assert_eq!(&asked, b"HTTP/1.1 100 Continue\r\n\r\n");
    tcp.write_all(b"12345").unwrap();
    assert!(
        read_answer(&mut tcp)
            .unwrap()
            .body
            .starts_with("primary 5 ")
    );
}

#[test]
fn websockets_reach_the_node_that_the_rules_name() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, _relay, replica) = pair(dir.path(), "");
    let open = |path: &str, name: &str| {
        let mut tcp = connect(replica.proxy);
        write!(
            tcp,
            "GET {path} HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        )
        .unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            tcp.read_exact(&mut byte).unwrap();
            head.push(byte[0]);
        }
        let head = String::from_utf8(head).unwrap();
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        assert!(head.to_lowercase().contains("upgrade: websocket"), "{head}");
        let mut hello = vec![0; name.len()];
        tcp.read_exact(&mut hello).unwrap();
        assert_eq!(hello, name.as_bytes());
        tcp
    };
    let mut forwarded = open("/ws", "primary");
    let mut local = open("/ws-here", "replica");
    for message in ["a", "bc", &"x".repeat(100_000)] {
        for tcp in [&mut forwarded, &mut local] {
            let mut from = tcp.try_clone().unwrap();
            let mut back = vec![0; message.len()];
            std::thread::scope(|scope| {
                scope.spawn(|| tcp.write_all(message.as_bytes()).unwrap());
                from.read_exact(&mut back).unwrap();
            });
            assert_eq!(back, message.as_bytes());
        }
    }
    // Its end is heard on both sides.
    primary.node.kill();
    assert_eq!(forwarded.read(&mut [0]).unwrap_or(0), 0);
    local.write_all(b"still").unwrap();
    let mut back = [0; 5];
    local.read_exact(&mut back).unwrap();
}

#[test]
fn events_arrive_one_by_one_and_trailers_at_the_end() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), "");
    for (path, site, name) in [
        ("/events", &replica, "replica"),
        ("/events-of-primary", &primary, "primary"),
    ] {
        let mut tcp = connect(replica.proxy);
        write!(
            tcp,
            "GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut seen = Vec::new();
        let first = format!("data: {name} 1\n\n");
        while !String::from_utf8_lossy(&seen).contains(&first) {
            let mut buf = [0; 1024];
            let n = tcp.read(&mut buf).unwrap();
            assert!(n > 0, "{}", String::from_utf8_lossy(&seen));
            seen.extend_from_slice(&buf[..n]);
        }
        assert!(!String::from_utf8_lossy(&seen).contains("data: 2"));
        site.app.release();
        tcp.read_to_end(&mut seen).unwrap();
        let all = parse(&seen).unwrap();
        assert_eq!(all.body.trim_end(), format!("{first}data: 2"), "{path}");
    }
    for (method, name) in [("GET", "replica"), ("POST", "primary")] {
        let request = format!(
            "{method} /trailers HTTP/1.1\r\nHost: a\r\nConnection: close, TE\r\nTE: trailers\r\nTrailer: X-Sum\r\n\
             Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\nX-Sum: 42\r\n\r\n"
        );
        let answer = raw(replica.proxy, request.as_bytes()).unwrap();
        assert!(
            answer.body.starts_with(&format!("{name} body")),
            "{answer:?}"
        );
        assert!(answer.body.contains("x-back: 42"), "{answer:?}");
    }
}

#[test]
fn http2_by_prior_knowledge_is_served() {
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    runtime().block_on(async {
        let tcp = tokio::net::TcpStream::connect(("127.0.0.1", replica.proxy))
            .await
            .unwrap();
        let (send, http) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp))
                .await
                .unwrap();
        tokio::spawn(http);
        let request = |method: &str, path: &str, body: &'static str| {
            hyper::Request::builder()
                .method(method)
                .uri(format!("http://app.example{path}"))
                .header("cookie", "a=1")
                .header("cookie", "b=2")
                .body(Full::new(bytes::Bytes::from(body)))
                .unwrap()
        };
        let many = (0..50).map(|i| {
            let mut send = send.clone();
            let request = match i % 2 {
                0 => request("POST", "/add", "two"),
                _ => request("GET", "/count", ""),
            };
            async move { send.send_request(request).await.unwrap().status().as_u16() }
        });
        let statuses = futures_util::future::join_all(many).await;
        let count = |want| statuses.iter().filter(|s| **s == want).count();
        assert_eq!((count(201), count(200)), (25, 25), "{statuses:?}");
        let mut send = send.clone();
        let seen = send
            .send_request(request("POST", "/headers", "x"))
            .await
            .unwrap();
        assert!(seen.headers().contains_key("litefs-position"));
        let body = seen.into_body().collect().await.unwrap().to_bytes();
        let body = String::from_utf8(body.to_vec()).unwrap();
        for want in [
            "host: app.example",
            "cookie: a=1; b=2",
            "x-forwarded-for: 127.0.0.1",
        ] {
            assert!(body.lines().any(|line| line == want), "{want}: {body}");
        }
    });
    let read = get(replica.proxy, "/count", "Litefs-Consistency: strong\r\n");
    assert_eq!(read.body, "replica 26");
}
