//! Clients read their writes although their token does not name the database.

use super::*;

/// Starts two nodes with this `proxy.db`. Their programs use `app.db`.
fn pair_with_db(dir: &Path, db: &str) -> (Site, Relay, Site) {
    pair(dir, &format!(", db: {db}, wait-timeout: 500ms"))
}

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
    assert!(
        token.starts_with("*:") && !token.contains("app.db"),
        "{token}"
    );
    token.split('~').next().unwrap().to_owned()
}

#[test]
fn a_write_that_other_tenants_push_out_of_the_token_is_still_read() {
    let dir = testkit::fixture!();
    let (mut primary, relay, late) = pair_with_db(dir.path(), "'*.db'");
    let current = Site::replica(dir.path(), "current", primary.node.port, ", db: '*.db'");
    relay.close();
    let written = ask(late.proxy, "POST", "/add", "", "x").cookie().unwrap();
    for i in 0..8 {
        let name = format!("tenant-{i:036}.db");
        primary
            .node
            .open(&name)
            .execute_batch("CREATE TABLE t(x)")
            .unwrap();
        wait_for("the tenant", || {
            current
                .node
                .pos(&name)
                .is_some_and(|pos| Some(pos) == primary.node.pos(&name))
        });
    }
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
fn a_wrong_name_in_proxy_db_is_logged_and_clients_still_read_their_writes() {
    for db in ["ap.db", "'tennants/*'"] {
        let dir = testkit::fixture!();
        let (primary, relay, replica) = pair_with_db(dir.path(), db);
        relay.close();
        let token = ask(replica.proxy, "POST", "/add", "", "x")
            .cookie()
            .unwrap();
        assert_reads_its_write(&relay, &replica, &token);
        assert_eq!(primary.node.log().matches("proxy.db names").count(), 1);
    }
}
