//! Tests what clients get from a node that is short of memory.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use super::*;
use crate::fake::ALLOWED_LEN;
use litefs_net::memory_budget::{Part, Use};

/// Leaves a little less than a connection and its request need, as clients do that never stall.
fn use_up(site: &Site) -> Part {
    let budget = site.node.budget();
    let len = (ALLOWED_LEN / 8 * 7 - (60 << 10)).saturating_sub(budget.used_len());
    budget.claim().add(Use::Request, len)
}

fn wait_until_used(site: &Site, is_reached: impl Fn(usize) -> bool) {
    let began = Instant::now();
    while !is_reached(site.node.budget().used_len()) {
        assert!(began.elapsed() < PATIENCE, "{:?}", site.node.budget());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Serves its first request with `first`, and later ones with an empty response.
fn site_with_first(first: impl Fn(TcpStream) + Send + Sync + 'static) -> Site {
    let is_later = std::sync::atomic::AtomicBool::new(false);
    site(
        |_| {},
        move |_, tcp| match is_later.swap(true, Ordering::SeqCst) {
            true => say(tcp, "200 OK"),
            false => first(tcp),
        },
    )
}

/// Asks until the node has room. A machine under load may take longer than one request waits.
fn assert_is_served(site: &Site) {
    let request = "POST / HTTP/1.1\r\nContent-Length: 0";
    let is_served = || site.ask(request).starts_with("HTTP/1.1 200 ");
    assert!(litefs_testkit::best_of(4, "the next request", is_served));
}

#[test]
fn a_stalled_download_or_websocket_gives_its_memory_to_the_next_client() {
    const UPGRADE: &str = "\r\nConnection: upgrade\r\nUpgrade: a";
    let stall = |(status, more): (&'static str, &'static str)| {
        let (full, is_full) = mpsc::channel();
        let site = site_with_first(move |mut tcp| {
            let _ = write!(tcp, "HTTP/1.1 {status}{more}\r\n\r\n");
            // The first write that times out shows that all buffers on the way are full.
            for timeout in [Some(Duration::from_millis(500)), None] {
                tcp.set_write_timeout(timeout).unwrap();
                while tcp.write_all(&[b'x'; 64 << 10]).is_ok() {}
                let _ = full.send(());
            }
        });
        // Without room for larger buffers, the transfer's memory does not change.
        let _others = (site.node.budget().claim()).add(Use::Request, ALLOWED_LEN / 2);
        let mut stalled = site.connect(&format!("GET / HTTP/1.1{more}"));
        assert!(read_head(&mut stalled).unwrap().contains(status));
        // An upgrade frees the buffers of its connection after the head. That would leave room.
        is_full.recv_timeout(PATIENCE).unwrap();
        let _rest = use_up(&site);
        assert_is_served(&site);
        let mut rest = Vec::new();
        let len = stalled.take(64 << 20).read_to_end(&mut rest).unwrap();
        assert!(len < 64 << 20, "{status} was not cut off");
        assert!(!rest.ends_with(b"0\r\n\r\n"), "it looks complete");
    };
    std::thread::scope(|scope| {
        for kind in [("200 OK", ""), ("101 Go", UPGRADE)] {
            scope.spawn(move || stall(kind));
        }
    });
}

#[test]
fn a_stalled_upload_gives_its_memory_to_the_next_client() {
    let (began, has_begun) = mpsc::channel();
    let site = site_with_first(move |mut tcp| {
        began.send(()).unwrap();
        let _ = std::io::copy(&mut tcp, &mut std::io::sink());
    });
    let mut stalled = site.connect("POST / HTTP/1.1\r\nContent-Length: 9999999");
    stalled.write_all(b"half").unwrap();
    has_begun.recv_timeout(PATIENCE).unwrap();
    let _others = use_up(&site);
    assert_is_served(&site);
    assert!(read_head(&mut stalled).unwrap().contains(" 408 "));
}

#[test]
fn a_request_without_room_gets_503_before_the_program_sees_it_and_health_needs_no_room() {
    let site = site(|_| {}, |_, _| panic!("the program got a request"));
    let others = use_up(&site);
    let mut refused = site.connect("POST / HTTP/1.1\r\nContent-Length: 0");
    let mut health = String::new();
    (site
        .connect("GET /litefs/health HTTP/1.1")
        .read_to_string(&mut health))
    .unwrap();
    assert!(health.starts_with("HTTP/1.1 ") && !health.contains("memory"));
    let head = read_head(&mut refused).unwrap();
    assert!(
        head.contains(" 503 ") && head.contains("retry-after: 1"),
        "{head}"
    );
    drop((others, refused));
    wait_until_used(&site, |len| len == 0);
}

#[test]
fn a_long_head_counts_before_it_is_complete() {
    let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
    let mut tcp = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
    write!(
        tcp,
        "GET / HTTP/1.1\r\nHost: a\r\nX: {}",
        "x".repeat(60_000)
    )
    .unwrap();
    wait_until_used(&site, |len| len > 60_000);
    drop(tcp);
    wait_until_used(&site, |len| len == 0);
}
