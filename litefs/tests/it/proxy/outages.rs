//! Tests the proxy while the program or the primary is down.

use super::*;

/// That refusal makes the sender wait for the next primary.
#[test]
fn a_node_with_an_empty_disk_says_that_it_is_not_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (app, ports) = (App::start(dir.path().join("node0/mnt"), "a"), free_ports(4));
    let mut node = Node::elector(dir.path(), 0, &ports[..3], options(&app, ports[3], ""));
    node.spawn();
    wait_for_proxy(ports[3]);
    wait_for_proxy(node.port);
    let answer = client::forward(node.port, "LFSC0000000000000000");
    assert_eq!(answer.header("litefs-refused"), Some("not-primary"));
}

#[test]
fn a_write_that_is_cut_off_is_not_done_twice() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, _relay, replica) = pair(dir.path(), ", primary-redirect-timeout: 2s");
    // A GET counts as a write where its path is always forwarded.
    let answers = std::thread::scope(|scope| {
        let asked = ["POST", "GET"]
            .map(|method| scope.spawn(|| ask(replica.proxy, method, "/slow", "", "x")));
        wait_for("the program to have both", || {
            primary.app.state.entered.load(Ordering::Acquire) == 2
        });
        primary.node.kill();
        let answers = asked.map(|asked| asked.join().unwrap());
        primary.app.release();
        answers
    });
    for answer in answers {
        assert_eq!(answer.status, 502, "{answer:?}");
        assert!(answer.body.contains("is not known"), "{answer:?}");
    }
    assert_eq!(primary.app.state.entered.load(Ordering::Acquire), 2);
    assert_eq!(replica.app.state.entered.load(Ordering::Acquire), 0);
}

#[test]
fn a_program_that_comes_later_is_waited_for() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(2);
    let options = Options {
        keys: format!(
            "proxy: {{addr: '127.0.0.1:{}', target: '127.0.0.1:{}', db: app.db}}",
            ports[0], ports[1]
        ),
        ..Options::default()
    };
    let _node = Node::primary_with(dir.path(), options);
    let answer = std::thread::scope(|scope| {
        let asked = scope.spawn(|| {
            wait_for("the proxy", || {
                std::net::TcpStream::connect(("127.0.0.1", ports[0])).is_ok()
            });
            ask(ports[0], "POST", "/", "", "x")
        });
        std::thread::sleep(Duration::from_millis(300));
        assert!(!asked.is_finished());
        let listener = std::net::TcpListener::bind(("127.0.0.1", ports[1])).unwrap();
        let (mut tcp, _) = listener.accept().unwrap();
        let mut seen = [0; 4096];
        let n = tcp.read(&mut seen).unwrap();
        assert!(seen[..n].starts_with(b"POST / HTTP/1.1\r\n"));
        tcp.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        asked.join().unwrap()
    });
    assert_eq!(answer.status, 204);
}

#[test]
fn nodes_without_a_program_say_so() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    primary
        .open("app.db")
        .execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
        .unwrap();
    let replica = Site::replica(dir.path(), "replica", primary.port, "");
    let answer = ask(replica.proxy, "POST", "/add", "", "x");
    assert_eq!(answer.status, 502);
    assert!(
        answer.body.contains("has no proxy") && answer.body.contains("proxy.target"),
        "{answer:?}"
    );
    assert_eq!(get(replica.proxy, "/litefs/health", "").status, 200);
    // Another node's word is only taken within a cluster, and never passed on.
    let marked = |cluster: &str| client::forward(replica.node.port, cluster);
    assert_eq!(
        marked("LFSC0000000000000000").header("litefs-refused"),
        Some("other-cluster")
    );
    let cluster = cluster_of(&replica.node);
    assert_eq!(
        marked(&cluster).header("litefs-refused"),
        Some("not-primary")
    );
    assert_eq!(replica.app.state.requests.load(Ordering::Acquire), 0);
    let flying = Site::replica(dir.path(), "flying", primary.port, ", redirect: fly-replay");
    let answer = ask(flying.proxy, "POST", "/add", "", "x");
    assert_eq!(
        (answer.status, answer.header("fly-replay")),
        (200, Some("instance=primary"))
    );
    assert_eq!(flying.app.state.requests.load(Ordering::Acquire), 0);
    // Health follows the lag.
    let late = Site::replica(dir.path(), "late", primary.port, ", max-lag: 100ms");
    assert_eq!(get(late.proxy, "/litefs/health", "").status, 200);
    let mut primary = primary;
    primary.kill();
    wait_for("the lag to show", || {
        get(late.proxy, "/litefs/health", "").status == 503
    });
}

#[test]
#[ignore = "nightly"]
fn writes_wait_for_the_next_primary() {
    let dir = litefs_testkit::fixture!();
    let mut sites = three(dir.path(), ", primary-redirect-timeout: 20s");
    let old = sites.cluster.primary();
    let others = sites.cluster.others(old);
    let (a, b) = (others[0], others[1]);
    let first = ask(sites.proxies[a], "POST", "/add", "", "first");
    assert_eq!(
        (first.status, first.body),
        (201, format!("node{old} added"))
    );
    // By a handoff nothing is lost, and nobody is told to come back.
    sites.cluster.wait_until_level("app.db");
    let statuses = std::thread::scope(|scope| {
        let proxies = &sites.proxies;
        let writers: Vec<_> = (0..3)
            .map(|i| {
                scope.spawn(move || {
                    (0..30)
                        .map(|n| {
                            ask(proxies[i], "POST", "/add", "", &format!("handoff {i} {n}")).status
                        })
                        .collect::<Vec<_>>()
                })
            })
            .collect();
        sites.cluster.promote(a);
        writers
            .into_iter()
            .flat_map(|w| w.join().unwrap())
            .collect::<Vec<_>>()
    });
    // A program that was in the middle of it may say so itself.
    let done = statuses.iter().filter(|s| **s == 201).count();
    assert!(
        statuses.iter().all(|s| [201, 500].contains(s)) && done > 60,
        "{statuses:?}"
    );
    let primary = sites.cluster.primary();
    let kept = rows(
        &sites.cluster.nodes[primary],
        "SELECT count(*) FROM t WHERE v LIKE 'handoff%'",
    );
    assert_eq!(kept, i64::try_from(done).unwrap());
    // The primary dies: writes are held, and done once.
    sites.cluster.wait_until_level("app.db");
    sites.cluster.nodes[primary].kill();
    // `fuse-guard` has the daemon's sockets a moment longer. A write sent then has no known outcome.
    wait_for("the sockets to close", || {
        sites.cluster.nodes[primary].ask("GET", "/info").is_none()
    });
    let survivors: Vec<usize> = [old, a, b].into_iter().filter(|i| *i != primary).collect();
    let answers: Vec<Answer> = std::thread::scope(|scope| {
        let proxies = &sites.proxies;
        let asked: Vec<_> = survivors
            .iter()
            .map(|i| {
                scope.spawn(move || ask(proxies[*i], "POST", "/add", "", &format!("held {i}")))
            })
            .collect();
        asked.into_iter().map(|a| a.join().unwrap()).collect()
    });
    let new = sites.cluster.primary();
    for answer in &answers {
        assert_eq!(answer.status, 201, "{answer:?}");
        assert_eq!(answer.body, format!("node{new} added"));
    }
    let held = rows(
        &sites.cluster.nodes[new],
        "SELECT count(*) FROM t WHERE v LIKE 'held%'",
    );
    assert_eq!(held, 2);
    // Its reader finds it on the other node, and what is confirmed is confirmed there.
    let other = survivors.iter().copied().find(|i| *i != new).unwrap();
    let token = answers[0].cookie().unwrap();
    let all = rows(&sites.cluster.nodes[new], "SELECT count(*) FROM t");
    let read = get(sites.proxies[other], "/count", &with(&token));
    assert_eq!(read.body, format!("node{other} {all}"));
    for i in [new, other] {
        let read = get(sites.proxies[i], "/count", "Litefs-Consistency: strong\r\n");
        assert_eq!(read.body, format!("node{i} {all}"));
    }
    drop(sites.apps);
}
