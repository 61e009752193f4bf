//! Clients read their writes although their token does not name the database.

use super::*;

/// Checks that the replica answers this client only once it has the second row.
fn assert_reads_its_write(relay: &Relay, replica: &Site, token: &str) {
    assert!(!token.contains("app.db"), "{token}");
    assert_eq!(get(replica.proxy, "/count", "").body, "replica 1");
    for headers in [with(token), format!("Litefs-Position: {token}\r\n")] {
        assert_eq!(get(replica.proxy, "/count", &headers).body, "primary 2");
    }
    let wait = format!("/v1/wait?db=app.db&timeout=100ms&pos={token}");
    assert_eq!(get(replica.node.port, &wait, "").status, 504);
    relay.open();
    wait_for("the replica to answer", || {
        let read = get(replica.proxy, "/count", &with(token));
        assert!(read.body.ends_with(" 2"), "{read:?}");
        read.body == "replica 2"
    });
}

/// Returns the part of a token that stands for the databases that it leaves out.
fn moment(answer: &Answer) -> String {
    let token = answer.cookie().unwrap();
    assert!(token.starts_with("*:"), "{token}");
    token.split('~').next().unwrap().to_owned()
}

/// Makes more databases than a token has room for, and waits until a replica has them.
fn add_tenants(primary: &Site, replica: &Site) {
    for no in 0..10 {
        let name = format!("tenant-{no:036}.db");
        let tenant = primary.node.open(&name);
        tenant.execute_batch("CREATE TABLE t(x)").unwrap();
        wait_for("the tenant", || {
            (replica.node.pos(&name)).is_some_and(|pos| Some(pos) == primary.node.pos(&name))
        });
    }
}

#[test]
fn a_write_that_other_tenants_push_out_of_the_token_is_still_read() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, relay, late) = pair(dir.path(), ", wait-timeout: 500ms");
    let current = Site::replica(dir.path(), "current", primary.node.port, "");
    relay.close();
    let written = ask(late.proxy, "POST", "/add", "", "x").cookie().unwrap();
    add_tenants(&primary, &current);
    // The tenants' positions would hold a read back by themselves, so only the moment is sent.
    let [of_primary, of_replica] =
        [&primary, &current].map(|site| moment(&get(site.proxy, "/count", &with(&written))));
    assert_eq!(
        get(late.proxy, "/count", &with(&of_replica)).body,
        "primary 2"
    );
    assert_reads_its_write(&relay, &late, &of_primary);
    // A moment that the replica has reached needs no primary.
    primary.node.kill();
    assert_eq!(
        get(late.proxy, "/count", &with(&of_primary)).body,
        "replica 2"
    );
}

#[test]
fn a_token_names_no_database_and_covers_one_that_proxy_db_leaves_out() {
    let dir = litefs_testkit::fixture!();
    let (_primary, relay, replica) = pair(dir.path(), ", db: other.db, wait-timeout: 500ms");
    relay.close();
    let token = ask(replica.proxy, "POST", "/add", "", "x")
        .cookie()
        .unwrap();
    assert_reads_its_write(&relay, &replica, &token);
    let stranger = get(replica.proxy, "/count", "");
    assert!(!stranger.head.contains("app.db"), "{stranger:?}");
    let wait = format!("/v1/wait?db=app.db&timeout=5s&pos={token}");
    assert_eq!(get(replica.node.port, &wait, "").status, 200);
}

#[test]
fn a_read_waits_for_a_new_tenant_that_its_node_does_not_know_yet() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), ", wait-timeout: 500ms");
    relay.close();
    let tenant = primary.node.open("acme.db");
    tenant.execute_batch("CREATE TABLE t(x)").unwrap();
    let answer = ask(primary.proxy, "POST", "/headers", "", "");
    assert!(!answer.head.contains("acme"), "{answer:?}");
    let token = with(&answer.cookie().unwrap());
    assert_eq!(get(replica.proxy, "/count", &token).body, "primary 1");
    relay.open();
    wait_for("the replica to answer", || {
        get(replica.proxy, "/count", &token).body == "replica 1"
    });
    assert!(replica.node.pos("acme.db").is_some());
}

#[test]
fn a_client_without_cookies_reads_its_write_and_is_served_by_a_current_replica() {
    let dir = litefs_testkit::fixture!();
    let (_primary, relay, replica) = pair(dir.path(), ", wait-timeout: 500ms");
    let read = || {
        let request = "GET /count HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        raw(replica.proxy, request.as_bytes()).unwrap().body
    };
    relay.close();
    assert_eq!(ask(replica.proxy, "POST", "/add", "", "x").status, 201);
    assert_eq!(read(), "primary 2");
    relay.open();
    wait_for("the replica to answer", || read() == "replica 2");
    let pages = super::writing_reads::pages(&replica.node);
    assert!(pages.contains("its client has no token"), "{pages}");
}

#[test]
fn a_position_has_a_commit_although_the_next_writer_is_between_the_two_index_headers() {
    use std::os::unix::fs::FileExt as _;
    /// The change counter in the second copy, which SQLite writes first.
    const OFFSET: u64 = 48 + 8;
    let dir = litefs_testkit::fixture!();
    let primary = Site::primary(dir.path(), "");
    let db = primary.node.open("app.db");
    db.execute("INSERT INTO t(v) VALUES('x')", []).unwrap();
    let mut index = std::fs::File::options();
    let index = index.read(true).write(true);
    let index = index.open(primary.node.path("app.db-shm")).unwrap();
    let flip = || {
        let mut byte = [0];
        index.read_exact_at(&mut byte, OFFSET).unwrap();
        index.write_all_at(&[!byte[0]], OFFSET).unwrap();
    };
    let port = primary.proxy;
    // This handler does not use the database, so it does not repair the header.
    let position = || ask(port, "POST", "/headers", "", "").cookie();
    for _ in 0..5 {
        db.execute("INSERT INTO t(v) VALUES('x')", []).unwrap();
        flip();
        let during = std::thread::scope(|scope| {
            let asked = scope.spawn(position);
            std::thread::sleep(Duration::from_millis(50));
            flip();
            asked.join().unwrap()
        });
        assert_eq!(during, position());
    }
}

#[test]
fn a_replica_that_is_far_behind_has_the_primary_answer_without_a_wait() {
    let dir = litefs_testkit::fixture!();
    let (_primary, relay, replica) = pair(dir.path(), ", wait-timeout: 1h, max-lag: 1s");
    let is_healthy = || get(replica.proxy, "/litefs/health", "").status == 200;
    let token = ask(replica.proxy, "POST", "/add", "", "x")
        .cookie()
        .unwrap();
    get(replica.proxy, "/count", &with(&token));
    relay.close();
    let token = ask(replica.proxy, "POST", "/add", "", "x")
        .cookie()
        .unwrap();
    wait_for("the lag to show", || !is_healthy());
    assert_eq!(
        get(replica.proxy, "/count", &with(&token)).body,
        "primary 3"
    );
}

#[test]
fn a_read_without_a_primary_fills_a_token_that_no_node_answers_with_older_rows() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, relay, late) = pair(dir.path(), ", wait-timeout: 500ms");
    let current = Site::replica(dir.path(), "current", primary.node.port, "");
    relay.close();
    assert_eq!(ask(primary.proxy, "POST", "/add", "", "x").status, 201);
    add_tenants(&primary, &current);
    primary.node.kill();
    wait_for("the replica to miss its primary", || {
        let strong = "Litefs-Consistency: strong\r\n";
        get(current.proxy, "/count", strong).status >= 500
    });
    let eventual = "Litefs-Consistency: eventual\r\n";
    let read = get(current.proxy, "/count", eventual);
    assert_eq!(read.body, "current 2");
    let token = read.header("litefs-position").unwrap();
    assert!(token.starts_with("*:"), "{token}");
    assert_ne!(get(late.proxy, "/count", &with(token)).body, "replica 1");
}
