//! Reads that write: the proxy finds them while they run, and learns their shapes.

use super::*;
use crate::refused_locks::{doctor, require_tracing};

/// The closing brace ends the section `proxy`.
const FORWARDING: &str = "}\nwrite-forwarding: sqlite-immediate\nlog: {debug: false";

fn requests(app: &App) -> usize {
    app.state.requests.load(Ordering::Acquire)
}

#[test]
fn a_read_that_waits_for_the_write_lock_goes_to_the_primary_and_takes_its_shape_along() {
    let dir = testkit::fixture!();
    require_tracing!();
    let sites = three(dir.path(), "");
    let primary = sites.cluster.primary();
    let replica = sites.cluster.others(primary)[0];
    for path in ["/visit/1", "/visit/2", "/visit/30"] {
        let answer = get(sites.proxies[replica], path, "");
        assert_eq!(answer.body, format!("node{primary} visited"));
        assert_eq!(answer.header("litefs-committed"), None);
    }
    let app = &sites.apps[replica];
    assert_eq!(requests(app), 1);
    wait_for("the replica to serve other reads", || {
        get(sites.proxies[replica], "/count", "").body == format!("node{replica} 3")
    });
    wait_for("the advice", || {
        doctor(&sites.cluster.nodes[primary]).contains("always-forward: [\"/visit/*\"]")
    });
}

#[test]
fn a_read_that_has_written_on_the_primary_is_not_repeated_when_its_program_breaks() {
    let dir = testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for count in [2, 3] {
        assert_eq!(get(replica.proxy, "/visit/1", "").status, 200);
        assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), count);
    }
    let answer = get(replica.proxy, "/visit/1", "x-break: 1\r\n");
    assert_eq!(answer.status, 502);
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 4);
}

#[test]
fn a_write_at_home_does_not_run_without_a_primary() {
    let dir = testkit::fixture!();
    require_tracing!();
    let (mut primary, _relay, replica) = pair(
        dir.path(),
        &format!(", primary-redirect-timeout: 1s{FORWARDING}"),
    );
    let session = detours::session_of(&get(replica.proxy, "/session", ""));
    primary.node.stop();
    let before = requests(&replica.app);
    assert_eq!(
        ask(replica.proxy, "POST", "/hasty/1", &session, "").status,
        503
    );
    assert_eq!(requests(&replica.app), before);
}

#[test]
fn with_write_forwarding_only_the_first_read_of_a_shape_and_a_trial_borrow() {
    let dir = testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    assert_eq!(get(replica.proxy, "/visit/1", "").body, "replica visited");
    for no in 2..12 {
        let answer = get(replica.proxy, &format!("/visit/{no}"), "");
        let node = if no == 6 { "replica" } else { "primary" };
        assert_eq!(answer.body, format!("{node} visited"), "{no}");
    }
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 12);
    assert!(get(replica.proxy, "/count", "").body.starts_with("replica"));
}

#[test]
fn a_write_that_fails_behind_a_200_is_made_on_the_primary() {
    for more in ["", FORWARDING] {
        let dir = testkit::fixture!();
        require_tracing!();
        let sites = three(dir.path(), more);
        let primary = sites.cluster.primary();
        let replica = sites.proxies[sites.cluster.others(primary)[0]];
        for path in ["/hasty/1", "/hasty-at-the-end/1"] {
            let answer = get(replica, path, "");
            assert_eq!(answer.body.trim(), format!("node{primary}"), "{path}{more}");
        }
        let node = &sites.cluster.nodes[primary];
        assert_eq!(rows(node, "SELECT count(*) FROM t"), 2);
    }
}

#[test]
fn a_session_at_home_writes_in_transactions_that_read_first() {
    let dir = testkit::fixture!();
    require_tracing!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    let session = detours::session_of(&get(replica.proxy, "/session", ""));
    for (no, method) in [(1, "GET"), (2, "GET"), (3, "POST")] {
        let answer = ask(replica.proxy, method, &format!("/hasty/{no}"), &session, "");
        assert_eq!(answer.body, "replica");
        assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 1 + no);
        // This write waits until the database is back.
        (primary.node.open("app.db").execute_batch("BEGIN IMMEDIATE")).unwrap();
    }
    assert_eq!(requests(&primary.app), 0);
}

#[test]
fn a_request_waits_on_the_primary_until_a_lent_database_is_back() {
    let dir = testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    let sql = "INSERT INTO t(v) VALUES('borrowed')";
    replica.node.open("app.db").execute(sql, []).unwrap();
    ask(primary.proxy, "POST", "/hasty/1", "", "");
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 3);
}

#[test]
fn a_page_that_fails_only_on_a_current_replica_is_named() {
    let dir = testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    for _ in 0..2 {
        assert!(!doctor(&replica.node).contains("regions-differ"));
        assert_eq!(get(replica.proxy, "/in-memory", "").status, 200);
    }
    assert!(doctor(&replica.node).contains("/in-memory got 404 on a replica"));
}

/// Returns a primary and a replica that run `throttled.py`, and the port of the replica's proxy.
fn throttled(dir: &Path, kind: &str) -> (Node, Node, u16) {
    let (ports, at) = (free_ports(4), dir.display());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/throttled.py");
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
    wait_for("the replica's program", || {
        get(ports[2], "/", "").body.contains("/replica/")
    });
    (primary, replica, ports[2])
}

#[test]
fn a_read_is_not_repeated_while_its_writer_gets_no_processor() {
    let dir = testkit::fixture!();
    require_tracing!();
    let (primary, _replica, proxy) = throttled(dir.path(), "sqlite-immediate");
    assert!(get(proxy, "/late", "").body.contains("/replica/"));
    wait_for("the write", || dir.path().join("replica/written").exists());
    assert_eq!(crate::loans::count(&primary.open("a.db")), 1);
}

#[test]
fn the_write_of_a_shell_or_of_a_session_at_home_does_not_count_against_a_read() {
    let kinds = ["sqlite-immediate", "sqlite-blocking"];
    for (kind, is_of_shell) in [true, false]
        .into_iter()
        .flat_map(|it| kinds.map(|kind| (kind, it)))
    {
        let dir = testkit::fixture!();
        let (_primary, replica, proxy) = throttled(dir.path(), kind);
        let session = detours::session_of(&get(proxy, "/login", ""));
        let first = std::thread::spawn(move || get(proxy, "/beside", ""));
        wait_for("the read", || dir.path().join("replica/began").exists());
        match is_of_shell {
            true => assert!(crate::loans::insert(&replica.open("a.db"), "of a shell").is_ok()),
            false => assert!(
                ask(proxy, "POST", "/", &session, "")
                    .body
                    .contains("/replica/")
            ),
        }
        std::fs::write(dir.path().join("go"), "").unwrap();
        for answer in [first.join().unwrap(), get(proxy, "/beside", "")] {
            assert!(answer.body.contains("/replica/"), "{kind} {is_of_shell}");
        }
    }
}
