//! Reads that write: a page runs on the primary until it has shown that it only reads.

use super::*;
use crate::refused_locks::doctor;

/// The closing brace ends the section `proxy`.
pub(super) const FORWARDING: &str = "}\nwrite-forwarding: sqlite\nlog: {debug: false";

fn requests(app: &App) -> usize {
    app.state.requests.load(Ordering::Acquire)
}

/// Returns the output of `litefs pages`, with single blanks.
pub(super) fn pages(node: &Node) -> String {
    let url = format!("http://127.0.0.1:{}", node.port);
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_litefs"));
    let text = command
        .args(["pages", "--url", &url])
        .output()
        .unwrap()
        .stdout;
    Vec::from_iter(std::str::from_utf8(&text).unwrap().split_whitespace()).join(" ")
}

/// Asks for a page until the node with this name serves it. A star becomes a new number each time.
pub(super) fn earn(proxy: u16, path: &str, name: &str) {
    let mut no = 0;
    wait_for("the page to be local", || {
        no += 1;
        let answer = get(proxy, &path.replace('*', &no.to_string()), "");
        assert_eq!(
            (
                answer.header("litefs-committed"),
                answer.header("litefs-pages")
            ),
            (None, None)
        );
        answer.body.contains(name)
    });
}

#[test]
fn by_default_the_seldom_write_of_a_local_page_arrives() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), UNLISTED);
    earn(replica.proxy, "/count", "replica");
    assert_eq!(
        get(replica.proxy, "/count", "x-hasty: 1\r\n").body,
        "replica 2"
    );
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 2);
}

#[test]
fn a_read_that_has_written_on_the_primary_is_not_repeated_when_its_program_breaks() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for count in [2, 3] {
        assert_eq!(get(replica.proxy, "/visit/1", "").status, 200);
        assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), count);
    }
    let answer = get(replica.proxy, "/visit/1", "x-break: 1\r\n");
    assert_eq!(answer.status, 502);
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 4);
}

/// A handler on a shared connection writes into such a transaction, and asks for no lock.
#[test]
fn a_read_is_not_repeated_while_an_earlier_transaction_is_open_on_its_replica() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    let db = replica.node.open("app.db");
    let run_count = || {
        let before = requests(&replica.app);
        assert_eq!(get(replica.proxy, "/count", "x-die: 1\r\n").status, 502);
        requests(&replica.app) - before
    };
    db.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(run_count(), 1);
    db.execute_batch("COMMIT").unwrap();
    wait_for("a repetition after the loan", || run_count() > 1);
}

#[test]
fn a_link_that_works_once_stays_on_the_primary_although_most_such_links_only_read() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for no in 0..40 {
        get(replica.proxy, &format!("/count?token=t{no}"), "");
    }
    // The verdicts of the earlier runs arrive with this one.
    earn(replica.proxy, "/count?token=polled", "replica");
    let answer = get(replica.proxy, "/count?token=new", "x-write: 1\r\n");
    assert_eq!(answer.body, "primary 2");
}

#[test]
fn a_page_that_always_writes_never_runs_on_a_replica() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for kind in ["visit", "hasty", "hasty-at-the-end"] {
        for no in 0..30 {
            get(replica.proxy, &format!("/{kind}/{}", no.max(10)), "");
        }
    }
    assert_eq!((requests(&primary.app), requests(&replica.app)), (90, 0));
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 91);
}

#[test]
fn a_local_page_that_writes_runs_once_and_has_to_earn_its_place_again() {
    for &kind in crate::loan_reports::kinds() {
        let dir = litefs_testkit::fixture!();
        let (primary, _relay, replica) = pair(dir.path(), &FORWARDING.replace("sqlite", kind));
        earn(replica.proxy, "/count", "replica");
        assert!(requests(&primary.app) >= 5);
        for want in ["replica 2", "primary 3"] {
            assert_eq!(get(replica.proxy, "/count", "x-write: 1\r\n").body, want);
        }
        earn(replica.proxy, "/count", "replica");
    }
}

#[test]
fn the_table_of_pages_reaches_all_nodes_and_outlives_a_failover_and_a_stop_of_all() {
    let dir = litefs_testkit::fixture!();
    let mut sites = three(dir.path(), FORWARDING);
    let first = sites.cluster.primary();
    let others = sites.cluster.others(first);
    earn(
        sites.proxies[others[0]],
        "/blog/post-*",
        &format!("node{}", others[0]),
    );
    // An earlier table has only counts.
    let has_table = |no| {
        let table = std::fs::read_to_string(dir.path().join(format!("node{no}/data/pages")));
        table.is_ok_and(|text| text.contains(",true,true,"))
    };
    wait_for("all nodes to have the table", || (0..3).all(has_table));
    let assert_local = |nodes: &[usize]| {
        for &no in nodes {
            wait_for_proxy(sites.proxies[no]);
            wait_for("the node", || {
                get(sites.proxies[no], "/litefs/health", "").status == 200
            });
            assert_eq!(
                get(sites.proxies[no], "/blog/a-new-one", "").body,
                format!("node{no}")
            );
        }
    };
    sites.cluster.nodes[first].kill();
    assert_ne!(sites.cluster.primary(), first);
    assert_local(&others);
    for &no in &others {
        sites.cluster.nodes[no].kill();
    }
    sites.cluster.nodes.iter_mut().for_each(Node::spawn);
    sites
        .cluster
        .nodes
        .iter_mut()
        .for_each(Node::wait_until_ready);
    assert_local(&[0, 1, 2]);
}

#[test]
fn an_unknown_read_runs_locally_without_a_primary_and_a_listed_one_always() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, _relay, replica) =
        pair(dir.path(), &format!(", local: [/blog/*]{FORWARDING}"));
    for _ in 0..2 {
        assert_eq!(
            get(replica.proxy, "/blog/1", "x-write: 1\r\n").body,
            "replica"
        );
    }
    assert_eq!(get(replica.proxy, "/count", "").body, "primary 3");
    primary.node.kill();
    // The relay still accepts connections, so the first reads may have reached a program.
    wait_for("the replica to serve the read", || {
        let answer = get(replica.proxy, "/count", "");
        assert!(
            answer.status == 502 || answer.body == "replica 3",
            "{answer:?}"
        );
        answer.status == 200
    });
}

#[test]
fn event_streams_stay_on_the_primary_however_clean_they_are() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    primary.app.release();
    replica.app.release();
    for headers in ["", "Accept: text/event-stream\r\n"].repeat(10) {
        assert!(
            get(replica.proxy, "/events", headers)
                .body
                .contains("primary")
        );
        earn(replica.proxy, "/count", "replica");
    }
}

#[test]
fn the_command_pages_says_where_each_page_runs_and_shows_no_key() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), FORWARDING);
    earn(replica.proxy, "/blog/k7Qx2LmZ?code=hidden", "replica");
    ask(replica.proxy, "POST", "/add", "", "x");
    let text = pages(&replica.node);
    for row in [
        "GET /blog/*?code 1 0 local has shown that it only reads",
        "primary had yet to show",
        "POST /add 1 1 primary has a method that writes",
    ] {
        assert!(text.contains(row), "{text}");
    }
}

#[test]
fn the_doctor_names_the_largest_cause_of_trips_to_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for (count, method, path, headers, words) in [
        (25, "POST", "/visit", "", None),
        (
            25,
            "POST",
            "/count",
            "",
            Some("commit nothing: POST /count"),
        ),
        (
            30,
            "GET",
            "/count",
            "Cookie: connect.sid=1\r\n",
            Some("`session-cookies: []`"),
        ),
    ] {
        for _ in 0..count {
            assert_eq!(ask(replica.proxy, method, path, headers, "").status, 200);
        }
        let text = doctor(&primary.node);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        let named_count = text.matches("pages-stay-far").count();
        assert_eq!(named_count, usize::from(words.is_some()), "{text}");
        assert!(text.contains(words.unwrap_or_default()), "{text}");
    }
}

#[test]
fn the_doctor_names_a_local_page_whose_challenge_the_primary_refuses() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), FORWARDING);
    earn(replica.proxy, "/challenge", "replica");
    for no in 1..=3 {
        assert!(!doctor(&replica.node).contains("/challenge"), "{no}");
        let challenge = get(replica.proxy, "/challenge", "").body;
        let answer = ask(replica.proxy, "POST", "/challenge", "", &challenge);
        assert_eq!(answer.status, 403);
    }
    assert!(doctor(&replica.node).contains("challenge-in-memory"));
}

#[test]
fn a_request_waits_on_the_primary_until_a_lent_database_is_back() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    let sql = "INSERT INTO t(v) VALUES('borrowed')";
    replica.node.open("app.db").execute(sql, []).unwrap();
    ask(primary.proxy, "POST", "/hasty/1", "", "");
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 3);
}

#[test]
fn a_loan_fails_neither_a_local_page_nor_a_message_on_the_primary() {
    let dir = litefs_testkit::fixture!();
    crate::refused_locks::require_tracing!();
    // Without the library, a transaction that has read fails during any loan.
    let (primary, _relay, replica) =
        pair(dir.path(), &FORWARDING.replace("sqlite", "sqlite-preload"));
    earn(replica.proxy, "/count", "replica");
    let mut socket = connect(replica.proxy);
    let mut exchange = |sent: &str, end: &str| {
        socket.write_all(sent.as_bytes()).unwrap();
        let (mut got, mut byte) = (Vec::new(), [0]);
        while !got.ends_with(end.as_bytes()) {
            socket.read_exact(&mut byte).unwrap();
            got.extend(byte);
        }
    };
    exchange(
        "GET /ws-here HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        "\r\n\r\nprimary",
    );
    let (db, sql) = (replica.node.open("app.db"), "INSERT INTO t(v) VALUES(1)");
    db.execute(sql, []).unwrap();
    assert_eq!(
        get(primary.proxy, "/count", "x-hasty: 1\r\n").body,
        "primary 3"
    );
    db.execute(sql, []).unwrap();
    exchange("hasty", "hasty");
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 5);
}

#[test]
fn a_local_page_that_fails_on_a_replica_goes_back_to_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), UNLISTED);
    earn(replica.proxy, "/in-memory", "replica");
    assert_eq!(get(replica.proxy, "/in-memory", "").body, "primary");
}

#[test]
fn a_stream_that_its_clients_leave_never_becomes_local() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), UNLISTED);
    for no in 0..12 {
        let mut tcp = connect(replica.proxy);
        write!(tcp, "GET /writes-later HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        super::streams::read_until(&mut tcp, "begun ");
        drop(tcp);
        // The verdicts of the earlier runs arrive with this one.
        earn(replica.proxy, &format!("/count?page={no}"), "replica");
    }
    let before = requests(&primary.app);
    let mut tcp = connect(replica.proxy);
    write!(tcp, "GET /writes-later HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    super::streams::read_until(&mut tcp, "begun ");
    assert_eq!(requests(&primary.app), before + 1);
    wait_for("the verdict", || {
        pages(&primary.node).contains("was a long poll")
    });
}

/// Returns a primary and a replica that run `waiting.py`, and the port of the replica's proxy.
fn waiting(dir: &Path, kind: &str) -> (Node, Node, u16) {
    let (ports, at) = (free_ports(4), dir.display());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/waiting.py");
    let options = |name: &str, proxy: u16, program: u16| Options {
        keys: format!(
            "exec: python3 {script} {program} {at}/{name}/mnt\nwrite-forwarding: {kind}\n\
             proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{program}', db: a.db}}\n"
        ),
        ..Options::default()
    };
    let primary = Node::primary_with(dir, options("primary", ports[0], ports[1]));
    drop(crate::election::create(&primary, "a.db", "wal"));
    let options = options("replica", ports[2], ports[3]);
    let replica = Node::replica_with(dir, "replica", &primary, options);
    crate::harness::assert_same(&primary, &replica, "a.db");
    ports.iter().copied().for_each(wait_for_proxy);
    earn(ports[2], "/", "/replica/");
    (primary, replica, ports[2])
}

#[test]
fn the_write_of_a_shell_does_not_count_against_a_read() {
    for &kind in crate::loan_reports::kinds() {
        let dir = litefs_testkit::fixture!();
        let (_primary, replica, proxy) = waiting(dir.path(), kind);
        let first = std::thread::spawn(move || get(proxy, "/", "x-wait: 1\r\n"));
        wait_for("the read", || dir.path().join("replica/began").exists());
        assert!(crate::loans::insert(&replica.open("a.db"), "of a shell").is_ok());
        std::fs::write(dir.path().join("go"), "").unwrap();
        for answer in [first.join().unwrap(), get(proxy, "/", "")] {
            assert!(answer.body.contains("/replica/"), "{kind}");
        }
    }
}
