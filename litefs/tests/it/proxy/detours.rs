//! Reads that only the primary's program can answer: they write, or need its memory or files.

use super::*;

fn requests(site: &Site) -> usize {
    site.app.state.requests.load(Ordering::Acquire)
}

#[test]
fn a_get_that_writes_is_repeated_on_the_primary_and_then_goes_straight_there() {
    let dir = testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), "");
    for _ in 0..2 {
        let added = get(replica.proxy, "/add-by-get", "");
        assert_eq!(added.body, "primary added");
        assert!(added.cookie().is_some());
    }
    assert_eq!((requests(&replica), requests(&primary)), (1, 2));
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 3);
    assert!(replica.node.log().contains("proxy.always-forward"));
}

#[test]
fn sessions_and_missing_files_go_to_the_primary_while_there_is_one() {
    let dir = testkit::fixture!();
    let (mut primary, _relay, replica) = pair(dir.path(), "");
    let off = ", session-cookies: [], retry-on-primary: []";
    let off = Site::replica(dir.path(), "off", primary.node.port, off);
    let answered_by = |site: &Site, name: &str| {
        let session = "Cookie: a=b; PHPSESSID=1\r\n";
        for (path, headers) in [("/session", ""), ("/count", session), ("/upload.png", "")] {
            let answer = get(site.proxy, path, headers);
            assert!(answer.body.starts_with(name), "{path}: {answer:?}");
        }
    };
    answered_by(&replica, "primary");
    answered_by(&off, "off");
    assert_eq!(
        get(replica.proxy, "/count", "Cookie: sessionid=1\r\n").body,
        "replica 1"
    );
    assert_eq!(
        get(replica.proxy, "/count?EIO=4&transport=polling", "").body,
        "primary 1"
    );
    assert_eq!(
        ask(replica.proxy, "POST", "/poll?sid=7", "", "x").status,
        404
    );
    assert!(replica.node.log().contains("always-forward: [\"/poll\"]"));
    primary.node.kill();
    answered_by(&replica, "replica");
}

#[test]
fn a_node_without_its_program_is_unhealthy_and_has_the_primary_answer() {
    let dir = testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    assert_eq!(get(replica.proxy, "/litefs/health", "").status, 200);
    drop(replica.app);
    wait_for("the check to fail", || {
        let health = get(replica.proxy, "/litefs/health", "");
        health.status == 503 && health.body.contains("proxy.target")
    });
    assert_eq!(get(replica.proxy, "/count", "").body, "primary 1");
}
