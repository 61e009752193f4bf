//! Tests that a client that sends invalid data, or nothing at all, does not affect other clients.

use super::*;

#[test]
fn malformed_requests_are_refused_and_harm_no_other_client() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) =
        pair(dir.path(), ", read-header-timeout: 500ms, idle-timeout: 1s");
    let requests = || primary.app.state.requests.load(Ordering::Acquire);
    let before = requests();
    let long = "a".repeat(100_000);
    let many: String = (0..300).map(|i| format!("H{i}: x\r\n")).collect();
    let huge_token = "a:0000000000000001~".repeat(150);
    let table: Vec<(String, &[u16])> = vec![
        ("nonsense\r\n\r\n".into(), &[400]),
        ("GET / HTTP/9.9\r\nHost: a\r\n\r\n".into(), &[400, 505]),
        ("GET /\x01 HTTP/1.1\r\nHost: a\r\n\r\n".into(), &[400]),
        ("GET / HTTP/1.1\r\n\r\n".into(), &[400]),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n".into(),
            &[400],
        ),
        ("POST / HTTP/1.1\r\nHost: a b\r\n\r\n".into(), &[400]),
        ("POST / HTTP/1.1\r\nHost: a@b\r\n\r\n".into(), &[400]),
        ("POST / HTTP/1.1\r\nHost : a\r\n\r\n".into(), &[400]),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nX: 1\r\n folded\r\nContent-Length: 0\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nX: a\0b\r\nContent-Length: 0\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nX: a\rb\r\nContent-Length: 0\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\n: x\r\nContent-Length: 0\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: +5\r\n\r\nhello".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5, 6\r\n\r\nhello".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello"
                .into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999999999999\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked, identity\r\n\r\n".into(),
            &[400],
        ),
        (
            "POST / HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n".into(),
            &[400],
        ),
        ("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n".into(), &[405]),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nExpect: miracles\r\nContent-Length: 0\r\n\r\n".into(),
            &[417],
        ),
        (
            "GET /count HTTP/1.1\r\nHost: a\r\nLitefs-Position: ../../etc\r\n\r\n".into(),
            &[400],
        ),
        (
            format!("GET /count HTTP/1.1\r\nHost: a\r\nLitefs-Position: {huge_token}\r\n\r\n"),
            &[400],
        ),
        (
            "GET /count HTTP/1.1\r\nHost: a\r\nLitefs-Consistency: perfect\r\n\r\n".into(),
            &[400],
        ),
        (
            format!("GET / HTTP/1.1\r\nHost: a\r\nX: {long}\r\n\r\n"),
            &[431],
        ),
        (format!("GET / HTTP/1.1\r\nHost: a\r\n{many}\r\n"), &[431]),
        (
            format!("GET /{long} HTTP/1.1\r\nHost: a\r\n\r\n"),
            &[414, 431],
        ),
    ];
    for site in [&primary, &replica] {
        for (request, want) in &table {
            let shown: String = request.chars().take(120).collect();
            let answer = raw(site.proxy, request.as_bytes());
            let status = answer.as_ref().map(|answer| answer.status);
            assert!(
                status.is_some_and(|s| want.contains(&s)),
                "{shown:?}: {answer:?}"
            );
        }
    }
    assert_eq!(requests(), before, "the program saw something of that");
    // What two servers could understand in two ways is understood in one: nothing is left over for a second request.
    for framing in [
        "Content-Length: 4\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 4",
    ] {
        let smuggled = format!(
            "POST /upload HTTP/1.1\r\nHost: a\r\n{framing}\r\n\r\n0\r\n\r\nGET /add-by-get HTTP/1.1\r\nHost: a\r\n\r\n"
        );
        for site in [&primary, &replica] {
            let answer = raw(site.proxy, smuggled.as_bytes());
            let status = answer.as_ref().map(|a| a.status);
            assert!(
                matches!(status, Some(400))
                    || answer.as_ref().is_some_and(
                        |a| a.body.starts_with("primary 0 ") && !a.body.contains("HTTP/1.1")
                    ),
                "{answer:?}"
            );
        }
    }
    for chunks in [
        "zz\r\nabc\r\n0\r\n\r\n",
        "-1\r\n\r\n",
        "3\r\nabcd\r\n0\r\n\r\n",
        "fffffffffffffffff\r\n",
        "3;\nx\r\nabc\r\n0\r\n\r\n",
    ] {
        for site in [&primary, &replica] {
            let request = format!(
                "POST /add HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}"
            );
            let answer = raw(site.proxy, request.as_bytes());
            assert!(
                answer.as_ref().is_some_and(|a| a.status == 400),
                "{chunks:?}: {answer:?}"
            );
        }
    }
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 1);
    // Slow ones are cut off, with or without a beginning.
    for beginning in ["", "GET / HTTP/1.1\r\nHost", "PRI * HT"] {
        let began = Instant::now();
        let mut tcp = connect(replica.proxy);
        tcp.write_all(beginning.as_bytes()).unwrap();
        let mut rest = Vec::new();
        let _ = tcp.read_to_end(&mut rest);
        let took = began.elapsed();
        assert!(
            took >= Duration::from_millis(400) && took < Duration::from_secs(5),
            "{beginning:?}: {took:?}"
        );
    }
    // A client that stays is served again and again, until it is silent for too long.
    let mut tcp = connect(replica.proxy);
    for _ in 0..3 {
        tcp.write_all(b"GET /count HTTP/1.1\r\nHost: a\r\n\r\n")
            .unwrap();
        let mut buf = [0; 4096];
        let n = tcp.read(&mut buf).unwrap();
        assert!(buf[..n].starts_with(b"HTTP/1.1 200"));
        std::thread::sleep(Duration::from_millis(700));
    }
    assert_eq!(tcp.read(&mut [0; 16]).unwrap_or(0), 0);
    assert_eq!(get(replica.proxy, "/count", "").body, "replica 1");
}

#[test]
fn thousands_of_silent_clients_cost_little() {
    litefs_testkit::require_mount!();
    let clients = match raise_files(11_000) {
        Some(11_000..) => 10_000,
        _ => 500,
    };
    let dir = tempfile::tempdir().unwrap();
    let primary = Site::primary(dir.path(), ", read-header-timeout: 60s, idle-timeout: 60s");
    let before = peak_kb(&primary.node);
    let mut silent = Vec::new();
    for i in 0..clients {
        let mut tcp = connect(primary.proxy);
        // Half of them said something once.
        if i % 2 == 0 {
            tcp.write_all(b"GET /litefs/health HTTP/1.1\r\nHost: a\r\n\r\n")
                .unwrap();
        }
        silent.push(tcp);
    }
    for tcp in silent.iter_mut().step_by(2) {
        let mut buf = [0; 1024];
        let n = tcp.read(&mut buf).unwrap();
        assert!(buf[..n].starts_with(b"HTTP/1.1 200"));
    }
    let read = get(primary.proxy, "/count", "");
    assert_eq!(read.body, "primary 1");
    let grown = peak_kb(&primary.node) - before;
    eprintln!("{clients} clients: {grown} KB");
    assert!(
        grown < 20 * clients,
        "{grown} KB for {clients} silent clients"
    );
}
