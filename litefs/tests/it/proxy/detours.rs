//! Reads that only the primary's program can answer: they write, or need its memory or files.

use super::writing_reads::FORWARDING;
use super::*;

fn requests(site: &Site) -> usize {
    site.app.state.requests.load(Ordering::Acquire)
}

#[test]
fn a_new_page_and_a_socket_run_on_the_primary_even_without_write_forwarding() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), &FORWARDING.replace("sqlite", "off"));
    for path in ["/add-by-get", "/hasty/1"] {
        let added = get(replica.proxy, path, "");
        assert!(added.body.starts_with("primary") && added.cookie().is_some());
    }
    let mut tcp = connect(replica.proxy);
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket";
    write!(tcp, "GET /ws-here HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n").unwrap();
    super::streams::read_until(&mut tcp, "\r\n\r\nprimary");
    assert_eq!((requests(&replica), requests(&primary)), (0, 3));
    assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 3);
}

#[test]
fn sessions_go_to_the_primary_while_there_is_one() {
    let dir = litefs_testkit::fixture!();
    let keys = format!("{UNLISTED}, primary-redirect-timeout: 1s");
    let (mut primary, _relay, replica) = pair(dir.path(), &keys);
    let off = format!("{UNLISTED}, session-cookies: []");
    let off = Site::replica(dir.path(), "off", primary.node.port, &off);
    let served = |site: &Site, cookie| get(site.proxy, "/count", &format!("Cookie: {cookie}\r\n"));
    wait_for("local pages", || {
        served(&replica, "sessionid=1").body == "replica 1"
            && served(&off, "PHPSESSID=1").body == "off 1"
    });
    assert_eq!(served(&replica, "a=b; PHPSESSID=1").body, "primary 1");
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
    // The relay still accepts connections, so the first reads may have reached a program.
    wait_for("the replica to serve a session", || {
        served(&replica, "PHPSESSID=1").body == "replica 1"
    });
    let renewed = get(replica.proxy, "/session", "Cookie: PHPSESSID=1\r\n");
    assert!(!renewed.head.contains("__litefs_node"), "{renewed:?}");
    // Its write would fail here, and its handler would hide that.
    let before = requests(&replica);
    assert!(get(replica.proxy, "/hasty/1?user=7", "").status >= 502);
    assert_eq!(requests(&replica), before);
}

#[test]
fn a_node_without_its_program_is_unhealthy_and_has_the_primary_answer() {
    let dir = litefs_testkit::fixture!();
    let (_primary, _relay, replica) = pair(dir.path(), "");
    assert_eq!(get(replica.proxy, "/litefs/health", "").status, 200);
    drop(replica.app);
    wait_for("the check to fail", || {
        let health = get(replica.proxy, "/litefs/health", "");
        health.status == 503 && health.body.contains("proxy.target")
    });
    assert_eq!(get(replica.proxy, "/count", "").body, "primary 1");
}

/// Returns the cookies of a browser whose session began with this response.
fn session_of(answer: &Answer) -> String {
    let home = answer.head.split_once("__litefs_node=").unwrap().1;
    let home = home.split(';').next().unwrap();
    format!("Cookie: PHPSESSID=1; __litefs_node={home}\r\n")
}

#[test]
fn a_session_that_begins_with_a_redirect_stays_on_its_node_until_it_writes() {
    let dir = litefs_testkit::fixture!();
    let sites = three(dir.path(), ", local: [/login]");
    let primary = sites.cluster.primary();
    let home = sites.cluster.others(primary)[0];
    let login = get(sites.proxies[home], "/login?next=a", "");
    assert_eq!(login.body, format!("node{home}"));
    assert_eq!(
        sites.apps[primary].state.requests.load(Ordering::Acquire),
        0
    );
    let session = session_of(&login);
    for proxy in &sites.proxies {
        assert_eq!(
            get(*proxy, "/count", &session).body,
            format!("node{home} 0")
        );
        assert!(!get(*proxy, "/headers", &session).body.contains("__litefs"));
        assert_eq!(session_of(&get(*proxy, "/session", &session)), session);
        let missing = get(*proxy, "/upload.png", &session);
        assert_eq!(missing.body, format!("node{home} no /upload.png"));
        let failed = get(*proxy, "/fails-on-replicas", &session);
        assert_eq!((failed.status, failed.body), (500, format!("node{home}")));
    }
    let written = ask(sites.proxies[home], "POST", "/add", &session, "x");
    assert_eq!(written.body, format!("node{primary} added"));
    assert!(written.head.contains("__litefs_node=; "), "{written:?}");
}

#[test]
fn a_session_begins_on_the_primary_and_each_handler_runs_once() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), FORWARDING);
    for path in ["/wrong-password", "/session", "/login"].repeat(10) {
        let answer = get(replica.proxy, path, "");
        assert_eq!(answer.body, "primary");
        assert!(!answer.head.contains("__litefs_node"), "{answer:?}");
    }
    assert_eq!((requests(&primary), requests(&replica)), (30, 0));
}

#[test]
fn a_get_that_committed_at_its_home_runs_nowhere_else() {
    let dir = litefs_testkit::fixture!();
    let sites = three(dir.path(), &format!(", local: [/login]{FORWARDING}"));
    let primary = sites.cluster.primary();
    let others = sites.cluster.others(primary);
    let session = session_of(&get(sites.proxies[others[0]], "/login", ""));
    let entry = sites.proxies[others[1]];
    assert_eq!(get(entry, "/commits-and-breaks", &session).status, 502);
    assert_eq!(get(entry, "/wrong-password", &session).status, 401);
    for node in [primary, others[1]] {
        assert_eq!(sites.apps[node].state.requests.load(Ordering::Acquire), 0);
    }
}

#[test]
fn no_status_and_no_broken_connection_makes_a_local_page_run_again() {
    for (header, status) in [("x-refuse: 1\r\n", 401), ("x-die: 1\r\n", 502)] {
        let dir = litefs_testkit::fixture!();
        let (primary, _relay, replica) = pair(dir.path(), UNLISTED);
        super::writing_reads::earn(replica.proxy, "/count", "replica");
        let before = (requests(&replica), requests(&primary));
        assert_eq!(get(replica.proxy, "/count", header).status, status);
        assert_eq!(
            (requests(&replica), requests(&primary)),
            (before.0 + 1, before.1)
        );
    }
}

#[test]
fn a_replica_serves_new_pages_while_the_primarys_program_is_down() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), UNLISTED);
    drop(primary.app);
    wait_for("the program to end", || {
        get(primary.proxy, "/litefs/health", "").status == 503
    });
    let began = Instant::now();
    for headers in ["", "Cookie: PHPSESSID=1\r\n"] {
        assert_eq!(get(replica.proxy, "/count", headers).body, "replica 1");
    }
    assert!(began.elapsed() < Duration::from_secs(9));
}
