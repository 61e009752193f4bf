//! A far voter holds the primary's response until its own disk completes a majority. A response
//! that arrives while the primary hears no acknowledgement has taken one round trip.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::valves::{Valves, Way};
use super::*;

/// With write forwarding, new pages and WebSockets run on the primary.
const FORWARDING: &str = "write-forwarding: sqlite\n";

/// Starts far voters. Returns the primary, and the others. The first of those has taken an offer.
fn start(dir: &Path, count: usize, keys: &str) -> (Gated, Arc<Valves>, usize, Vec<usize>) {
    let valves = Arc::new(Valves::default());
    let world = Gated::start_with(dir, count, "", &format!("{HASTY}{keys}"), |nodes| {
        valves.install(nodes);
        for node in nodes {
            node.options.env.push(("LITEFS_ALL_FAR".into(), "1".into()));
        }
    });
    let primary = world.cluster.primary();
    let others = world.cluster.others(primary);
    // The primary lacks one acknowledgement.
    valves.close(primary, &others[..=count / 2], Way::Acks);
    commit(&world, primary, "offered.db", "first");
    commit(&world, primary, "offered.db", "second");
    world.wait_for_row(others[0], "offered.db", "second");
    assert_eq!(world.wait(others[0], "timeout=4s"), 200);
    assert_eq!(world.wait(primary, "timeout=10ms"), 504);
    valves.open();
    assert_eq!(world.wait(primary, "timeout=20s"), 200);
    (world, valves, primary, others)
}

fn commit(world: &Gated, node: usize, db: &str, value: &str) {
    let sql = format!("CREATE TABLE IF NOT EXISTS t(v); INSERT INTO t VALUES('{value}')");
    world.cluster.nodes[node]
        .open(db)
        .execute_batch(&sql)
        .unwrap();
}

/// Sends a write, and checks that it has no response while the primary confirms nothing.
fn held_write(world: &Gated, through: usize, primary: usize, value: &str) -> TcpStream {
    let write = world.send(through, "POST /?a.db", value);
    world.wait_for_row(primary, "a.db", value);
    assert_eq!(world.wait(primary, "timeout=300ms"), 504);
    assert!(is_silent(&write));
    write
}

fn assert_plain(answer: &Answer, body: &str) {
    assert_eq!((answer.status, &*answer.body), (200, body));
    assert_eq!(
        answer.header("content-length"),
        Some(&*body.len().to_string())
    );
    assert_eq!(
        answer
            .header("litefs-mark")
            .or(answer.header("litefs-pieces")),
        None
    );
}

#[test]
fn beside_a_dead_voter_all_output_takes_one_trip_and_outlives_the_primary_with_its_files() {
    let dir = litefs_testkit::fixture!();
    let keys = format!("{FORWARDING}files: {{paths: ['*.jpg']}}\n");
    let (mut world, valves, primary, others) = start(dir.path(), 3, &keys);
    let (voter, proxy) = (others[0], world.proxies[others[0]]);
    assert_plain(&get(proxy, "/large", ""), &"x".repeat(32 << 20));
    world.cluster.nodes[others[1]].kill();
    let listeners = world.listen(voter);

    valves.close(primary, &others, Way::Acks);
    std::fs::write(world.cluster.nodes[primary].path("a.jpg"), "picture").unwrap();
    assert_plain(&ask(proxy, "POST", "/?a.db", "", "new"), "added");
    assert_plain(&get(proxy, "/visit?a.db", ""), "visit;");
    for mut tcp in listeners {
        read_until(&mut tcp, "old;new;visit;");
    }
    assert_eq!(world.wait(primary, "timeout=10ms"), 504);

    world.cluster.nodes[primary].kill();
    world.cluster.nodes[voter].kill();
    let next = world.elect(&others, &others);
    world.wait_for_row(next, "a.db", "visit");
    assert_eq!(
        std::fs::read(world.cluster.nodes[next].path("a.jpg")).unwrap(),
        b"picture"
    );
}

#[test]
fn events_and_trailers_take_one_trip() {
    let dir = litefs_testkit::fixture!();
    let (world, valves, primary, others) = start(dir.path(), 3, FORWARDING);
    let (proxy, accept) = (world.proxies[others[0]], "Accept: text/event-stream");
    valves.close(primary, &others, Way::Acks);
    world.add(others[0], "a.db", "new");
    let mut events = connect(proxy);
    write!(
        events,
        "GET /events?a.db HTTP/1.1\r\nHost: a\r\n{accept}\r\n\r\n"
    )
    .unwrap();
    read_until(&mut events, "\r\n\r\n8\r\nold;new;\r\n");
    let answer = get(proxy, "/trailer?a.db", "Connection: TE\r\nTE: trailers\r\n");
    assert_eq!(answer.body.to_lowercase().trim(), "body;x-row: late;");
    read_until(&mut events, "\r\nold;new;late;\r\n");
    assert_eq!(world.wait(primary, "timeout=10ms"), 504);
}

#[test]
fn output_that_has_overtaken_a_lost_commit_reaches_no_client() {
    let dir = litefs_testkit::fixture!();
    let (mut world, valves, primary, others) = start(dir.path(), 3, FORWARDING);
    let listeners = world.listen(others[0]);
    valves.close(primary, &others, Way::Records);
    let mut write = held_write(&world, others[0], primary, "lost");
    world.cluster.nodes[primary].kill();

    let answer = read_answer(&mut write).unwrap();
    assert!(
        answer.status == 502 && answer.body.contains("no majority"),
        "{answer:?}"
    );
    for mut tcp in listeners {
        let mut rest = Vec::new();
        let _ = tcp.read_to_end(&mut rest); // the connection may be reset
        assert_eq!(String::from_utf8_lossy(&rest), "");
    }
}

#[test]
fn after_a_handoff_the_next_primary_releases_what_waits_on_a_voter() {
    let dir = litefs_testkit::fixture!();
    let (world, valves, primary, others) = start(dir.path(), 3, "");
    valves.close(primary, &others[..1], Way::Records);
    let mut write = world.send(others[0], "POST /?a.db", "new");
    world.wait_for_row(others[1], "a.db", "new");
    world.cluster.promote(others[1]);
    assert_plain(&read_answer(&mut write).unwrap(), "added");
}

#[test]
fn handoffs_under_load_fail_no_write_and_lose_none() {
    let dir = litefs_testkit::fixture!();
    let (world, _valves, primary, _) = start(dir.path(), 3, "");
    let (world, is_over, count) = (&world, &AtomicBool::new(false), &AtomicUsize::new(0));
    let deadline = Instant::now() + 4 * crate::harness::PATIENCE;
    std::thread::scope(|scope| {
        for node in 0..3 {
            scope.spawn(move || {
                while !is_over.load(Ordering::SeqCst) && Instant::now() < deadline {
                    world.add(node, "a.db", "x");
                    count.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        for step in 1..=4 {
            let goal = count.load(Ordering::SeqCst) + 20;
            wait_for("more writes", || count.load(Ordering::SeqCst) >= goal);
            world.cluster.promote((primary + step) % 3);
        }
        is_over.store(true, Ordering::SeqCst);
    });
    let rows = world.read(world.cluster.primary(), "/?a.db");
    assert_eq!(rows.matches('x').count(), count.load(Ordering::SeqCst));
}

#[test]
fn a_mark_of_more_than_eight_databases_waits_on_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (world, valves, primary, others) = start(dir.path(), 3, "");
    let commit_to = |no| commit(&world, primary, &format!("tenant {no}.db"), "x");
    (0..8).for_each(commit_to);
    world.add(primary, "a.db", "made");
    valves.close(primary, &others, Way::Acks);
    (0..7).for_each(commit_to);
    world.add(others[0], "a.db", "eighth");
    commit_to(7);
    let mut write = held_write(&world, others[0], primary, "ninth");
    valves.open();
    assert_plain(&read_answer(&mut write).unwrap(), "added");
}

#[test]
fn neither_a_client_nor_a_program_can_forge_an_early_response() {
    let dir = litefs_testkit::fixture!();
    let (world, valves, primary, others) = start(dir.path(), 3, FORWARDING);
    for proxy in &world.proxies {
        assert_plain(&get(*proxy, "/forge", ""), "forged");
    }
    valves.close(primary, &others, Way::Records);
    let node = &world.cluster.nodes[primary];
    let of_node = format!(
        "Litefs-Forward: {}\r\nLitefs-Mark: 1 0 a:1\r\n",
        cluster_of(node)
    );
    let forged = format!("{of_node}Litefs-Forward: early\r\n");
    // The last is the request of a node that has not asked.
    let as_client = |index: usize| OwnedFd::from(connect(world.proxies[index]));
    let senders = [
        (as_client(primary), &forged, "a"),
        (as_client(others[0]), &forged, "b"),
        (
            crate::callers::as_node(node.port).unwrap().into(),
            &of_node,
            "c",
        ),
    ];
    let writes = senders.map(|(socket, headers, value)| {
        let mut tcp = std::fs::File::from(socket);
        let head = "Host: a\r\nConnection: close\r\nContent-Length: 1";
        write!(
            tcp,
            "POST /?a.db HTTP/1.1\r\n{head}\r\n{headers}\r\n{value}"
        )
        .unwrap();
        world.wait_for_row(primary, "a.db", value);
        tcp
    });
    assert_eq!(world.wait(primary, "timeout=300ms"), 504);
    assert!(writes.iter().all(is_silent));
    valves.open();
    for mut tcp in writes {
        assert_plain(&read_answer(&mut tcp).unwrap(), "added");
    }
}

#[test]
fn one_of_five_voters_waits_for_a_third_disk_or_for_the_end_of_the_gate() {
    let dir = litefs_testkit::fixture!();
    let (world, valves, primary, others) = start(dir.path(), 5, "");
    valves.close(primary, &others[..3], Way::Acks);
    world.add(others[0], "a.db", "on three");
    valves.close(primary, &others, Way::Acks);
    let mut write = held_write(&world, others[0], primary, "on two");
    world.set_durability(primary, "async");
    assert_plain(&read_answer(&mut write).unwrap(), "added");
}
