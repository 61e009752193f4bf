//! The verdict of `litefs status`, against real nodes.

use serde_json::Value;

use crate::cli_cluster::succeeds;
use crate::election::create;
use crate::harness::{Cluster, Node, wait_for};
use crate::lost::{commit_alone, id, insert, list, long_lease};

/// Returns the report of a node, and its problem of this kind.
fn report(node: &Node, kind: &str) -> (Value, Option<Value>) {
    let status: Value = serde_json::from_str(&succeeds(node, &["status", "--json"])).unwrap();
    let problems = status["verdict"]["problems"].as_array().unwrap();
    let found = problems.iter().find(|it| it["kind"] == kind).cloned();
    (status, found)
}

fn wait_until_healthy(node: &Node) {
    wait_for("a healthy cluster", || {
        succeeds(node, &["status"]).starts_with("verdict     healthy\n")
    });
}

#[test]
fn the_verdict_names_lost_commits_until_they_are_discarded_and_then_a_dead_voter() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &long_lease());
    let former = cluster.primary();
    let db = create(&cluster.nodes[former], "a.db", "wal");
    insert(&db, "everywhere");
    cluster.wait_until_level("a.db");
    wait_until_healthy(&cluster.nodes[former]);
    let began_ms = report(&cluster.nodes[former], "").0["timeMs"].as_i64();

    let others = cluster.others(former);
    commit_alone(&mut cluster, former, &db, 1);
    cluster.nodes[former].kill();
    drop(db);
    for other in &others {
        cluster.nodes[*other].spawn();
    }
    for other in &others {
        cluster.nodes[*other].wait_until_ready();
    }
    insert(&cluster.nodes[cluster.primary()].open("a.db"), "kept");
    cluster.nodes[former].launch();
    cluster.assert_same("a.db");

    let named = format!(
        "warning: node{former} keeps diverged transactions, which the cluster has lost: 1 of \
         a.db. Run `litefs lost list --url http://"
    );
    for restarts in [false, true] {
        if restarts {
            cluster.nodes[former].stop();
            cluster.nodes[former].launch();
        }
        for node in &cluster.nodes {
            wait_for("the lost commit in the status", || {
                succeeds(node, &["status"]).contains(&named)
            });
        }
    }
    let keeper = &cluster.nodes[former];
    let entry = &list(keeper)[0];
    let problem = report(keeper, "diverged").1.unwrap();
    assert_eq!(problem["sinceMs"], entry["whenMs"]);
    succeeds(keeper, &["lost", "discard", id(entry), "--yes"]);
    cluster.wait_until_all_vote();
    wait_until_healthy(&cluster.nodes[others[0]]);

    let dead = cluster.others(cluster.primary())[0];
    cluster.nodes[dead].kill();
    let primary = &cluster.nodes[cluster.primary()];
    let (status, problem) = report(primary, "silent-voters");
    assert_eq!(status["verdict"]["state"], "degraded", "{status}");
    let since_ms = problem.unwrap()["sinceMs"].as_i64();
    assert!(began_ms < since_ms, "{status}");
    assert!(since_ms <= status["timeMs"].as_i64(), "{status}");
    let text = succeeds(primary, &["status"]);
    let warning = format!("\nwarning: voters do not answer: node{dead}; writes stop");
    assert!(text.starts_with("verdict     degraded: "), "{text}");
    assert!(text.contains(&warning), "{text}");
}
