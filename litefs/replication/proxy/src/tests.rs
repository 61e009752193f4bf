//! Tests the proxy with a fake node and a scripted program.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

mod memory;
mod program;
mod repeats;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::fake::FakeNode;
use super::handle::Proxy;
use super::nodes::Nodes;
use super::port::{Primary, RequestPort as _};
use super::positions::Positions;
use super::server;
use super::token::Token;
use litefs_config::{
    self as config, Consistency, ListenAddr, ProxyRouting, ProxyTimeouts, Redirect,
};

const PATIENCE: Duration = Duration::from_secs(20);
const CLIENTS: usize = 10;

struct Site {
    node: Arc<FakeNode>,
    port: u16,
    slots: Arc<Semaphore>,
    _runtime: tokio::runtime::Runtime,
}

pub(crate) fn config(target: &str) -> config::Proxy {
    config::Proxy {
        named: litefs_base::DatabaseFilter::new(vec!["app.db".parse().unwrap()]),
        addr: ListenAddr::any(0),
        target: target.parse().unwrap(),
        max_lag: None,
        debug: false,
        shows_served_by: false,
        routing: ProxyRouting {
            has_cache: false,
            cache_paths: Vec::new(),
            check: None,
            passthrough: Vec::new(),
            always_forward: Vec::new(),
            local: Vec::new(),
            session_cookies: Vec::new(),
        },
        is_primary_only: false,
        timeouts: ProxyTimeouts {
            primary_redirect: Duration::from_millis(200),
            read: None,
            write: None,
            read_header: Some(PATIENCE),
            idle: Some(PATIENCE),
            wait: Duration::from_millis(200),
        },
        consistency: Consistency::Session,
        redirect: Redirect::Forward,
    }
}

/// Serves a primary's clients; the program is called with each connection once it has read a
/// request's headers from it.
fn site(
    change: impl FnOnce(&mut config::Proxy),
    program: impl Fn(&FakeNode, TcpStream) + Send + Sync + 'static,
) -> Site {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = config(&target.local_addr().unwrap().to_string());
    config.routing.local = vec![config::PathPattern::new("*".into())];
    change(&mut config);
    let node = FakeNode::new();
    node.set_primary(Primary::Here);
    let (of_program, program) = (node.clone(), Arc::new(program));
    std::thread::spawn(move || {
        for mut tcp in target.incoming().map_while(Result::ok) {
            let (node, program) = (of_program.clone(), program.clone());
            std::thread::spawn(move || {
                if read_head(&mut tcp).is_some() {
                    program(&node, tcp);
                }
            });
        }
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let slots = Arc::new(Semaphore::new(CLIENTS));
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let port = listener.local_addr().unwrap().port();
    let _guard = runtime.enter();
    let proxy = Proxy::new(
        config,
        Positions::new(crate::NodePorts::of(&node)),
        Nodes::new(&litefs_net::Dialer::Plain, &node.budget()),
    );
    let stop = CancellationToken::new();
    tokio::spawn(server::serve(
        Arc::new(proxy),
        listener,
        slots.clone(),
        [stop.clone(), stop],
    ));
    drop(_guard);
    Site {
        node,
        port,
        slots,
        _runtime: runtime,
    }
}

fn read_head(tcp: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        tcp.read_exact(&mut byte).ok()?;
        head.push(byte[0]);
    }
    String::from_utf8(head).ok()
}

impl Site {
    fn connect(&self, request: &str) -> TcpStream {
        let mut tcp = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        tcp.set_read_timeout(Some(PATIENCE)).unwrap();
        let of_browser = "Host: a\r\nSec-Fetch-Site: same-origin\r\nConnection: close";
        write!(tcp, "{request}\r\n{of_browser}\r\n\r\n").unwrap();
        tcp
    }

    /// Asks with a request line and headers, for an answer's headers.
    fn ask(&self, request: &str) -> String {
        read_head(&mut self.connect(request)).unwrap()
    }

    fn wait_for_slots(&self, free: usize) {
        let began = Instant::now();
        while self.slots.available_permits() != free {
            assert!(began.elapsed() < PATIENCE, "{:?}", self.slots);
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Responds and closes. Without the header, the proxy could send a write into the closing
/// connection, and would have to report that its outcome is unknown.
fn say(tcp: TcpStream, answer: &str) {
    say_and_stay(&tcp, &format!("{answer}\r\nConnection: close"));
}

fn say_and_stay(mut tcp: &TcpStream, answer: &str) {
    // The proxy may have left.
    let _ = write!(tcp, "HTTP/1.1 {answer}\r\nContent-Length: 0\r\n\r\n");
}

#[test]
fn the_token_of_a_write_has_what_was_written_however_many_databases_its_client_saw() {
    let site = site(
        |_| {},
        |node, tcp| {
            node.put("d40", 7, 1);
            say(tcp, "200 OK");
        },
    );
    let mut seen = Token::default();
    for i in 0..40 {
        let db = format!("d{i:02}");
        site.node.put(&db, 1, 1);
        site.node.age(&db);
        seen.set(db.parse().unwrap(), FakeNode::progress_at(1, 1).into());
    }
    let seen = crate::alias::Key::of(Some("LFSC0")).hide(&seen, &<_>::default());
    let answer = site.ask(&format!(
        "POST / HTTP/1.1\r\nCookie: __txid={}",
        seen.to_text()
    ));
    let written = ":0000000000000007/";
    let lines: Vec<&str> = answer.lines().filter(|l| l.contains(written)).collect();
    assert!(
        lines.len() == 2
            && lines.iter().any(|line| line.starts_with("set-cookie: "))
            && lines.iter().any(|line| line.starts_with("litefs-position")),
        "{answer}"
    );
}

#[test]
fn a_response_looks_at_no_more_databases_beside_a_thousand_tenants_than_beside_twenty() {
    for (method, is_primary) in [("GET", true), ("POST", true), ("GET", false)] {
        let looks = [20, 1000].map(|count| {
            let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
            (0..count).for_each(|no| site.node.put(&format!("{no:04}"), 1, 1));
            if !is_primary {
                site.node.set_primary(Primary::Unknown);
            }
            let request = format!("{method} / HTTP/1.1");
            site.ask(&request);
            site.node.put("new", 2, 1);
            site.node.look_count.store(0, Ordering::Relaxed);
            let answer = site.ask(&request);
            assert!(answer.contains("position: *:"), "{answer}");
            site.node.look_count.load(Ordering::Relaxed)
        });
        // A replica passes over the databases in its token. Commits within one millisecond decide
        // which those are.
        let passed_count = usize::from(!is_primary) * crate::token::MAX_ISSUED_COUNT;
        assert!(looks[1] <= looks[0] + passed_count, "{method}: {looks:?}");
    }
}

#[test]
fn a_primary_does_not_answer_a_strong_read_without_a_commit_that_others_may_have_seen() {
    let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
    site.node.put("app.db", 5, 1);
    let strong = "GET / HTTP/1.1\r\nLitefs-Consistency: strong";
    assert!(site.ask(strong).starts_with("HTTP/1.1 200 "));
    site.node.hide_last(true);
    let seen = Token::of(
        "app.db".parse().unwrap(),
        FakeNode::progress_at(5, 1).into(),
    );
    let session = format!("GET / HTTP/1.1\r\nLitefs-Position: {}", seen.to_text());
    for request in [strong, &session] {
        let answer = site.ask(request);
        assert!(answer.starts_with("HTTP/1.1 504 "), "{request}: {answer}");
    }
    // One of an epoch that this node knows nothing of.
    site.node.hide_last(false);
    let later = session.replace("@1", "@2").replace("5/", "6/");
    assert_ne!(later, session);
    let answer = site.ask(&later);
    assert!(answer.starts_with("HTTP/1.1 504 "), "{answer}");
}

#[test]
fn a_primary_that_loses_its_role_does_not_answer_without_the_commit_that_a_client_saw() {
    let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
    site.node.put("app.db", 5, 1);
    let at = FakeNode::progress_at(5, 1);
    let seen = Token::of("app.db".parse().unwrap(), at.into());
    let session = format!("GET / HTTP/1.1\r\nLitefs-Position: {}", seen.to_text());
    (site.node.is_being_demoted).store(true, std::sync::atomic::Ordering::Release);
    let answer = site.ask(&session);
    assert!(answer.starts_with("HTTP/1.1 50"), "{answer}");
    site.node.put("app.db", 5, 1);
    assert!(site.ask(&session).starts_with("HTTP/1.1 200 "));
}

#[test]
fn a_replica_without_a_primary_serves_only_clients_whose_writes_it_can_know() {
    let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
    site.node.put("app.db", 5, 2);
    site.node.set_primary(Primary::Unknown);
    let position = |txid, epoch| {
        let at = FakeNode::progress_at(txid, epoch);
        let token = Token::of("app.db".parse().unwrap(), at.into());
        format!("Litefs-Position: {}", token.to_text())
    };
    for (header, status) in [
        ("Authorization: Bearer 1", " 504 "),
        ("Litefs-Consistency: session", " 504 "),
        ("Litefs-Consistency: eventual", " 200 "),
        ("Sec-Fetch-Site: same-origin", " 200 "),
        (
            "Sec-Fetch-Site: none\r\nCookie: __txid=0000000000000005",
            " 504 ",
        ),
        (&position(5, 2), " 200 "),
        (&position(4, 1), " 200 "),
        // This client keeps its greatest position, which is from before a restore.
        (&position(9, 1), " 504 "),
    ] {
        let mut tcp = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
        write!(tcp, "GET / HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n").unwrap();
        let head = read_head(&mut tcp).unwrap();
        assert!(head.contains(status), "{header}: {head}");
    }
}

#[test]
fn answers_that_shared_caches_keep_say_nothing_of_positions() {
    let site = site(
        |_| {},
        |node, tcp| {
            // Somebody else commits meanwhile.
            node.put("app.db", 6, 1);
            say(tcp, "200 OK\r\nCache-Control: public, max-age=60");
        },
    );
    site.node.put("app.db", 5, 1);
    let answer = site.ask("GET / HTTP/1.1");
    assert!(
        answer.starts_with("HTTP/1.1 200 ")
            && !answer.contains("set-cookie")
            && !answer.contains("litefs-position"),
        "{answer}"
    );
}

#[test]
fn an_upload_that_is_refused_gets_the_answer() {
    const LEN: usize = 50 << 20;
    let site = site(
        |_| {},
        |_, mut tcp| {
            let _ = tcp.write_all(b"HTTP/1.1 413 No\r\nContent-Length: 0\r\n\r\n");
            let _ = tcp.shutdown(std::net::Shutdown::Write);
            let _ = tcp.read(&mut [0; 1024]);
        },
    );
    let mut tcp = site.connect(&format!("POST / HTTP/1.1\r\nContent-Length: {LEN}"));
    tcp.write_all(&vec![b'x'; LEN]).unwrap();
    let answer = read_head(&mut tcp).unwrap();
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
    assert_eq!(tcp.read(&mut [0]).unwrap(), 0);
    drop(tcp);
    site.wait_for_slots(CLIENTS - 1);
}

#[test]
fn a_client_that_does_not_read_its_answer_is_cut_off() {
    let (ended, has_ended) = mpsc::channel();
    let site = site(
        |config| config.timeouts.write = Some(Duration::from_millis(200)),
        move |_, mut tcp| {
            let _ = tcp.write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            while tcp.write_all(&[b'x'; 64 << 10]).is_ok() {}
            ended.send(()).unwrap();
        },
    );
    let _silent = site.connect("GET / HTTP/1.1");
    has_ended.recv_timeout(PATIENCE).unwrap();
}

#[test]
fn a_websocket_has_the_slot_of_its_connection() {
    let site = site(
        |_| {},
        |_, mut tcp| {
            let _ = tcp
                .write_all(b"HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n");
            let _ = tcp.read(&mut [0]);
        },
    );
    let mut tcp = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
    tcp.write_all(
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    )
    .unwrap();
    assert!(read_head(&mut tcp).unwrap().contains(" 101 "));
    std::thread::sleep(Duration::from_millis(100));
    // One more is held by whoever waits for the next client.
    site.wait_for_slots(CLIENTS - 2);
    drop(tcp);
    site.wait_for_slots(CLIENTS - 1);
}

#[test]
fn the_proxy_adds_at_most_one_kib_to_a_head() {
    const HEAD: &str = "200 OK\r\nDate: x\r\nAccess-Control-Allow-Origin: *";
    let own_len =
        format!("HTTP/1.1 {HEAD}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").len();
    let cookies: String = (0..64).map(|i| format!("__txid_{i}=x; ")).collect();
    for (count, name_len) in [(1, 1), (100, 3), (100, 44), (100, 240)] {
        let site = site(|_| {}, |_, tcp| say(tcp, HEAD));
        for i in 0..count {
            site.node.put(&format!("{i:0name_len$}"), 1, 1);
        }
        for method in ["GET", "POST"] {
            let answer = site.ask(&format!("{method} / HTTP/1.1\r\nCookie: {cookies}"));
            assert!(answer.contains("Max-Age=300") && answer.contains("Max-Age=0"));
            assert!(answer.len() - own_len <= 1024, "{answer}");
        }
    }
}

#[test]
fn a_preflight_needs_no_primary_and_allows_the_token() {
    const HEAD: &str =
        "200 OK\r\nAccess-Control-Allow-Origin: *\r\nAccess-Control-Allow-Headers: a";
    let site = site(
        |config| config.consistency = Consistency::Strong,
        |_, tcp| say(tcp, HEAD),
    );
    site.node.put("app.db", 1, 1);
    site.node.set_primary(Primary::Unknown);
    let answer =
        site.ask("OPTIONS / HTTP/1.1\r\nAccess-Control-Request-Headers: a,litefs-position");
    for want in [
        " 200 ",
        "Allow-Headers: a, litefs-position\r",
        "expose-headers: litefs-position\r",
    ] {
        assert!(answer.contains(want), "{answer}");
    }
}

#[test]
fn an_error_of_the_proxy_that_leaves_a_body_unread_announces_the_close() {
    let site = site(|_| {}, |_, tcp| drop(tcp));
    for (primary, more, status) in [
        (Primary::Here, "", " 502 "),
        (Primary::Here, "Expect: more\r\n", " 417 "),
        (Primary::Unknown, "", " 503 "),
    ] {
        site.node.set_primary(primary);
        let mut tcp = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
        tcp.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(
            tcp,
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n{more}\r\n"
        )
        .unwrap();
        let answer = read_head(&mut tcp).unwrap();
        assert!(
            answer.contains(status) && answer.contains("connection: close"),
            "{answer}"
        );
    }
}

#[test]
fn a_response_names_its_node_only_if_the_operator_wants_that() {
    for is_on in [false, true] {
        let site = site(
            |config| config.shows_served_by = is_on,
            |_, tcp| say(tcp, "200 OK"),
        );
        for path in ["/", "/litefs/health"] {
            let answer = site.ask(&format!("GET {path} HTTP/1.1"));
            for line in ["litefs-node: fake\r", "litefs-region: sin\r"] {
                assert_eq!(answer.contains(line), is_on, "{answer}");
            }
        }
    }
}

/// Returns the body of a response up to the end of its connection, and whether that was a reset.
fn read_to_the_end(mut tcp: TcpStream) -> (String, bool) {
    read_head(&mut tcp).unwrap();
    let mut body = Vec::new();
    let error = tcp.read_to_end(&mut body).err().map(|error| error.kind());
    let is_reset = error == Some(std::io::ErrorKind::ConnectionReset);
    assert!(is_reset || error.is_none(), "{error:?}");
    (String::from_utf8(body).unwrap(), is_reset)
}

const FIRST_CHUNK: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n";

#[test]
fn only_a_whole_response_of_http_1_0_ends_with_an_orderly_close() {
    for (end, is_reset) in [("0\r\n\r\n", false), ("", true), ("no chunk\r\n", true)] {
        let site = site(
            |_| {},
            move |_, mut tcp| {
                tcp.write_all([FIRST_CHUNK, end].concat().as_bytes())
                    .unwrap()
            },
        );
        let got = read_to_the_end(site.connect("GET / HTTP/1.0"));
        assert_eq!(got, ("half".to_owned(), is_reset), "{end:?}");
    }
}

#[test]
fn a_response_of_http_1_0_that_takes_too_long_ends_with_a_reset() {
    let site = site(
        |config| config.timeouts.write = Some(Duration::from_secs(2)),
        |_, mut tcp| {
            tcp.write_all(FIRST_CHUNK.as_bytes()).unwrap();
            let _ = tcp.read(&mut [0]);
        },
    );
    let got = read_to_the_end(site.connect("GET / HTTP/1.0"));
    assert_eq!(got, ("half".to_owned(), true));
}

#[test]
fn an_upgraded_connection_delivers_held_bytes_whatever_has_ended_it() {
    for loses_role in [false, true] {
        let site = site(
            |config| config.routing.always_forward = vec![config::PathPattern::new("/*".into())],
            move |node, mut tcp| {
                let head = "HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: a\r\n\r\n";
                tcp.write_all(head.as_bytes()).unwrap();
                tcp.read_exact(&mut [0]).unwrap();
                node.is_confirming.send_replace(false);
                tcp.write_all(b"last").unwrap();
                if loses_role {
                    let _ = std::io::copy(&mut tcp, &mut std::io::sink());
                }
            },
        );
        let mut tcp = site.connect("GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: a");
        assert!(read_head(&mut tcp).unwrap().starts_with("HTTP/1.1 101"));
        while site.node.is_confirming.receiver_count() == 0 {
            tcp.write_all(b"more").unwrap();
        }
        if loses_role {
            site.node.set_primary(Primary::Unknown);
        }
        // This is more than all buffers hold, so the proxy has tried to pass it on.
        tcp.write_all(&vec![0; 32 << 20]).unwrap();
        site.node.is_confirming.send_replace(true);
        let mut got = String::new();
        tcp.read_to_string(&mut got).unwrap();
        assert_eq!(got, "last", "{loses_role}");
    }
}

#[test]
fn the_future_of_a_request_is_small() {
    fn size_of_result<A, B, C, R>(_: impl Fn(A, B, C) -> R) -> usize {
        size_of::<R>()
    }
    // Each request moves it several times.
    let len = size_of_result(Proxy::serve);
    assert!(len < 6 << 10, "{len}");
}
