//! `litefs drain`, behind a balancer that goes by the health check.
//!
//! With `LITEFS_OLD_BIN`, the nodes start as that earlier release.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use serde_json::Value;

use super::*;
use crate::cli_cluster::{fails, succeeds};

const HEALTH: &str = "GET /litefs/health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";

fn is_healthy(port: u16) -> bool {
    let Ok(mut tcp) = std::net::TcpStream::connect(("127.0.0.1", port)) else {
        return false;
    };
    let answer = (tcp.write_all(HEALTH.as_bytes()).ok()).and_then(|()| read_answer(&mut tcp));
    answer.is_some_and(|answer| answer.status == 200)
}

/// Returns why a node is not safe to stop.
fn obstacles(node: &Node, timeout: &str) -> String {
    let answer = node.ask("POST", &format!("/v1/drain?idle=1ms&timeout={timeout}"));
    let answer = parse(answer.unwrap().as_bytes()).unwrap();
    let drained: Value = serde_json::from_str(&answer.body).unwrap();
    assert_eq!(drained["isSafeToStop"], false, "{drained}");
    drained["obstacles"].to_string()
}

/// Runs `change` while a client writes through each proxy that is healthy. A client sends five
/// requests after each check. Returns how many rows they added.
fn behind_a_balancer(proxies: &[u16], change: impl FnOnce(&dyn Fn()) + Send) -> usize {
    let rows = AtomicUsize::new(0);
    let some_writes = || {
        let goal = rows.load(SeqCst) + 10;
        wait_for("writes", || rows.load(SeqCst) >= goal);
    };
    std::thread::scope(|scope| {
        let changing = scope.spawn(|| change(&some_writes));
        std::thread::scope(|scope| {
            for port in proxies {
                scope.spawn(|| {
                    while !changing.is_finished() {
                        wait_for("health", || changing.is_finished() || is_healthy(*port));
                        for _ in (0..5).take_while(|_| !changing.is_finished()) {
                            let answer = ask(*port, "POST", "/", "", "");
                            assert_eq!(answer.status, 204, "{}", answer.body);
                            rows.fetch_add(1, SeqCst);
                        }
                    }
                });
            }
        });
    });
    rows.into_inner()
}

#[test]
#[ignore = "nightly"]
fn a_drained_node_can_be_killed_under_load_and_no_request_fails() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, proxies) = rolling::start(dir.path());
    let first = cluster.primary();
    let before = crate::loans::count(&crate::election::create(
        &cluster.nodes[first],
        "app.db",
        "wal",
    ));
    if cluster.nodes[first].options.program.take().is_some() {
        cluster.nodes[first].stop();
        cluster.nodes[first].launch();
        cluster.wait_until_level("app.db");
        cluster.promote(first);
    }
    let rows = behind_a_balancer(&proxies, |some_writes| {
        for is_primary in [true, false] {
            some_writes();
            assert_eq!(cluster.nodes[first].is_primary(), is_primary);
            let node = &mut cluster.nodes[first];
            assert!(succeeds(node, &["drain"]).contains("is drained, and safe to stop"));
            assert!(!node.is_primary());
            let health = get(proxies[first], "/litefs/health", "");
            assert_eq!(health.header("litefs-health"), Some("draining"));
            assert_eq!(health.status, 503);
            node.kill();
            some_writes();
            node.launch();
            wait_for("the restart to end the drain", || {
                is_healthy(proxies[first])
            });
        }
        some_writes();
    });
    cluster.assert_same("app.db");
    let after = crate::loans::count(&cluster.nodes[0].open("app.db"));
    assert_eq!(usize::try_from(after - before), Ok(rows));
    println!("{rows} writes, none refused, none lost");
}

#[test]
#[ignore = "nightly"]
fn a_draining_node_leads_only_if_no_other_can_and_the_majority_is_guarded() {
    let dir = litefs_testkit::fixture!();
    let Sites {
        mut cluster,
        proxies,
        apps: _apps,
    } = three(dir.path(), "");
    let primary = cluster.primary();
    let [drained, other] = cluster.others(primary)[..] else {
        unreachable!()
    };
    let nodes = &cluster.nodes;
    succeeds(&nodes[drained], &["drain", "--idle", "1ms"]);
    assert!(succeeds(&nodes[other], &["status"]).contains("nodes drain"));
    assert!(fails(&nodes[drained], &["promote"]).contains("drains"));
    let name = format!("node{drained}");
    assert!(fails(&nodes[primary], &["handoff", "--to", &name]).contains("drains"));

    // The second drain moves the role to the only node that is left.
    assert!(obstacles(&nodes[primary], "300ms").contains(&format!("{name} (drains or stops too)")));
    wait_for("the handoff", || nodes[other].is_primary());
    assert!(obstacles(&nodes[other], "1s").contains("still the primary"));

    cluster.nodes[other].kill();
    let next = &cluster.nodes[cluster.primary()];
    assert!(obstacles(next, "300ms").contains("does not respond"));
    succeeds(&cluster.nodes[drained], &["drain", "--undo"]);
    wait_for("the role to leave the draining node", || {
        cluster.nodes[drained].is_primary()
    });
    wait_for("health", || is_healthy(proxies[drained]));
}

#[test]
fn a_drain_waits_for_clients_and_requests_and_closes_their_connections() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), "");
    assert!(obstacles(&primary.node, "1m").contains("fixed primary"));
    let mut slow = connect(replica.proxy);
    let request = "GET /slow HTTP/1.1\r\nHost: a\r\n\r\n";
    slow.write_all(request.as_bytes()).unwrap();
    wait_for("the request to count", || {
        let answer = replica.node.ask("POST", "/v1/drain?idle=1ms&timeout=2ms");
        answer.unwrap().contains("1 request(s) are still running")
    });
    primary.app.release();
    let answer = read_answer(&mut slow).unwrap();
    assert_eq!(
        (answer.status, answer.header("connection")),
        (201, Some("close"))
    );

    let is_done = AtomicBool::new(false);
    let answer = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                get(replica.proxy, "/", "");
            }
        });
        let answer = replica
            .node
            .ask("POST", "/v1/drain?idle=1400ms&timeout=1500ms");
        is_done.store(true, SeqCst);
        answer
    });
    assert!(answer.unwrap().contains("clients still send requests"));
    succeeds(&replica.node, &["drain", "--idle", "1ms"]);
}

#[test]
fn a_drain_waits_for_loans_and_for_the_backup() {
    let dir = litefs_testkit::fixture!();
    let store = dir.path().join("store");
    let keys = format!(
        "write-forwarding: sqlite\nbackup: {{url: 'file://{}', interval: 1h}}",
        store.display()
    );
    let cluster = Cluster::start(
        dir.path(),
        3,
        &Options {
            keys,
            ..Options::default()
        },
    );
    let primary = &cluster.nodes[cluster.primary()];
    drop(crate::election::create(primary, "app.db", "wal"));
    cluster.wait_until_level("app.db");
    succeeds(primary, &["backup", "now"]);
    let replica = &cluster.nodes[cluster.others(cluster.primary())[0]];
    let db = replica.open("app.db");
    db.execute_batch("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES('last')")
        .unwrap();
    assert!(obstacles(replica, "300ms").contains("still write app.db"));
    db.execute_batch("COMMIT").unwrap();
    succeeds(replica, &["drain"]);
    let listed = succeeds(primary, &["backup", "list", "--db", "app.db", "--json"]);
    assert!(
        listed.contains(&primary.pos("app.db").unwrap()[..16]),
        "{listed}"
    );
}
