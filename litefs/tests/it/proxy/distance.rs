//! The proxy of a replica that is far from its primary, where requests go by mux connections.

use super::*;
use crate::regions::{self, Regions};

const PROXY: u16 = 8080;

fn mux_count() -> usize {
    if litefs_net::has_bbr() { 4 } else { 8 }
}

/// Starts a fixed primary in iad and a replica in sin, and waits for the mux connections.
fn far_pair(dir: &Path) -> (Regions, Vec<App>) {
    let names = ["iad", "sin"];
    let mut world = Regions::prepare(dir, &names, &Options::default());
    let mut apps = Vec::new();
    for name in names {
        let app = world.inside(name, |node| App::start(node.dir.join("mnt"), name));
        let node = world.node(name);
        node.options.config = Some(format!(
            "data: {{dir: {}}}\nfuse: {{dir: {}}}\nsecurity: {{secret-file: {}}}\n\
             lease: {{type: static, hostname: iad, advertise-url: 'http://{}:{}', candidate: {}}}\n{}",
            node.data().display(),
            node.dir.join("mnt").display(),
            dir.join("secret").display(),
            litefs_wan::address(0),
            node.port,
            name == "iad",
            options(
                &app,
                PROXY,
                &format!("{PRIMARY_ONLY}, primary-redirect-timeout: 1s")
            )
            .keys,
        ));
        node.launch();
        apps.push(app);
    }
    // The stream is one more connection.
    wait_for("the trunks", || connection_count(&world) > mux_count());
    // A mux connection and its padding take nine round trips.
    for _ in 0..10 {
        world.inside("sin", |_| ask(PROXY, "POST", "/upload", "", "x"));
    }
    (world, apps)
}

/// Counts the replica's connections to the primary.
fn connection_count(world: &Regions) -> usize {
    world.inside("sin", |node| {
        let table = std::fs::read_to_string("/proc/thread-self/net/tcp").unwrap();
        let established = format!(":{:04X} 01 ", node.port);
        table.matches(&established).count()
    })
}

/// Sends requests at once, and waits until their responses have begun. The program ends them.
fn begin_responses(world: &Regions, count: usize, headers: &str) -> Vec<std::net::TcpStream> {
    let streams: Vec<_> = world.inside("sin", |_| {
        let open = |_| {
            let mut tcp = connect(PROXY);
            write!(
                tcp,
                "GET /events-of-primary HTTP/1.1\r\nHost: a\r\n{headers}Connection: close\r\n\r\n"
            )
            .unwrap();
            tcp
        };
        (0..count).map(open).collect()
    });
    for tcp in &streams {
        tcp.peek(&mut [0]).unwrap();
    }
    streams
}

#[test]
fn event_streams_and_requests_beyond_the_bound_get_connections_of_their_own() {
    let dir = regions::fixture!();
    let (world, _apps) = far_pair(dir.path());
    let _events = begin_responses(&world, 20, "Accept: text/event-stream\r\n");
    assert!(connection_count(&world) > mux_count() + 20);
    // A request whose response is late has no seat meanwhile.
    let _others = [64, 20].map(|count| begin_responses(&world, count, ""));
    assert!(connection_count(&world) > mux_count() + 40);
}

#[test]
fn requests_to_a_far_primary_dial_nothing_and_none_is_lost_after_its_death() {
    const AT_ONCE: usize = 30;
    let dir = regions::fixture!();
    let (mut world, apps) = far_pair(dir.path());
    let before = connection_count(&world);
    let streams = begin_responses(&world, AT_ONCE, "");
    assert!(connection_count(&world) < before + AT_ONCE / 2);
    apps[0].release();
    for mut tcp in streams {
        assert!(read_answer(&mut tcp).unwrap().body.contains("data: 2"));
    }

    // The ends of those pipes are on their way to the primary. If they arrived while it dies, its
    // kernel would reset their mux connections. They arrive before this request, which takes
    // another mux connection than the next one.
    world.inside("sin", |_| ask(PROXY, "POST", "/upload", "", "x"));

    // The replica learns of the death half a round trip later.
    let mut tcp = world.inside("sin", |_| connect(PROXY));
    world.node("iad").kill();
    write!(
        tcp,
        "POST /add HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let answer = read_answer(&mut tcp).unwrap();
    assert!(
        answer.body.contains("nothing of this request was done"),
        "{answer:?}"
    );
}

#[test]
fn long_bodies_trailers_and_websockets_reach_a_far_primary() {
    let dir = regions::fixture!();
    let (world, _apps) = far_pair(dir.path());
    world.inside("sin", |_| {
        let head = "HTTP/1.1\r\nHost: a\r\nConnection: close, TE\r\nTE: trailers\r\n";
        let long = "x".repeat(150_000);
        let want = format!("iad 150000 {:08x}", crc32fast::hash(long.as_bytes()));
        assert_eq!(ask(PROXY, "POST", "/upload", "", &long).body, want);
        let chunked = format!(
            "POST /trailers {head}Trailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n\
             3\r\nabc\r\n0\r\nX-Sum: 42\r\n\r\n"
        );
        let answer = raw(PROXY, chunked.as_bytes()).unwrap();
        assert!(answer.body.contains("x-back: 42"), "{answer:?}");

        let mut tcp = connect(PROXY);
        let upgrade = "Connection: upgrade\r\nUpgrade: websocket";
        write!(tcp, "GET /ws HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n").unwrap();
        let mut seen = Vec::new();
        while !seen.ends_with(b"\r\n\r\niad") {
            let mut byte = [0];
            tcp.read_exact(&mut byte).unwrap();
            seen.push(byte[0]);
        }
        tcp.write_all(b"echo").unwrap();
        tcp.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(std::io::read_to_string(tcp).unwrap(), "echo");
    });
}

#[test]
fn pages_and_uploads_have_no_slow_start_after_a_quiet_time() {
    const ROUND_TRIP: Duration = Duration::from_millis(236);
    let dir = regions::fixture!();
    if !litefs_net::has_bbr() {
        litefs_testkit::skip!("the kernel has no BBR");
    }
    let (world, _apps) = far_pair(dir.path());
    // Padding opens the window only for 128 KiB. The first longer upload has a slow start.
    let first = "x".repeat(2_000_000);
    world.inside("sin", |_| ask(PROXY, "POST", "/upload", "", &first));
    // Slow start needs three, four and nine round trips.
    for (path, len, most) in [
        ("/page", 1, 2),
        ("/upload", 100_000, 2),
        ("/upload", 2_000_000, 5),
    ] {
        let is_quick = || {
            // Linux halves an idle window about once in half a second.
            std::thread::sleep(Duration::from_secs(3));
            let (body, began) = ("x".repeat(len), std::time::Instant::now());
            assert_eq!(
                world
                    .inside("sin", |_| ask(PROXY, "POST", path, "", &body))
                    .status,
                200
            );
            began.elapsed() < most * ROUND_TRIP
        };
        // A busy machine can only add time.
        let what = format!("{path} with {len} bytes");
        assert!(litefs_testkit::best_of(8, &what, is_quick), "{what}");
    }
}
