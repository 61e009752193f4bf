//! Reads that write: the proxy finds them while they run, and learns their shapes.

use super::*;
use crate::refused_locks::{doctor, require_tracing};

/// The closing brace ends the section `proxy`.
const FORWARDING: &str = "}\nwrite-forwarding: sqlite\nlog: {debug: false";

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
    assert!(app.state.writing.try_lock().is_err(), "it still waits");
    let count = get(sites.proxies[replica], "/count", "");
    assert_eq!(count.body, format!("node{replica} 3"));
    assert!(doctor(&sites.cluster.nodes[primary]).contains("always-forward: [\"/visit/*\"]"));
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
