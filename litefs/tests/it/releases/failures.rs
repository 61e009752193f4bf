//! What operators learn of a deploy that goes wrong, and what keeps them from making it worse.

use std::io::{Read as _, Write as _};

use super::*;

/// Asks a node's proxy as a visitor of the shop. Returns the response.
fn visit(node: &Node, path: &str) -> String {
    let address = node.options.keys.split("addr: '").nth(1).unwrap();
    let mut tcp = std::net::TcpStream::connect(address.split('\'').next().unwrap()).unwrap();
    write!(tcp, "GET {path} HTTP/1.0\r\nHost: shop.test\r\n\r\n").unwrap();
    let mut response = String::new();
    tcp.read_to_string(&mut response).unwrap();
    response
}

fn steer(dir: &Path, name: &str) {
    fs::write(dir.join(name), "").unwrap();
}

#[test]
fn a_migration_that_hangs_is_a_problem_and_an_incident_until_writes_run_again() {
    let dir = litefs_testkit::fixture!();
    let (keys, posted) = crate::incidents::webhook();
    let mut cluster = start(dir.path(), 3, &keys);
    steer(dir.path(), "hold");
    run(&mut cluster.nodes[2], "v2", &keys);
    let old = &cluster.nodes[0];
    let held = || {
        let posts = posted.lock().unwrap();
        let incidents = posts.iter().map(|post| post["incident"].clone());
        Vec::from_iter(incidents.filter(|incident| incident["kind"] == "held-writes"))
    };
    let said = "node2 runs the migration of release v2";
    until_status(old, &["verdict down", "writes wait", said]);
    wait_for("the beginning", || held().len() == 1);
    assert!(litefs(old, &["doctor"]).1.contains("held-writes"));
    assert!(succeeds(old, &["incidents"]).contains("node2 held all writes"));

    fs::remove_file(dir.path().join("hold")).unwrap();
    until_status(old, &["healthy", "current v2"]);
    wait_for("the end", || held().len() == 2);
    assert!(held()[1]["writesStoppedMs"].as_i64() >= Some(20_000));
}

#[test]
fn a_failure_has_the_last_lines_of_its_program_and_visitors_cannot_read_them() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = start(dir.path(), 3, "");
    steer(dir.path(), "v2-crashes");
    steer(dir.path(), "v3-broken");
    for (release, cause, line) in [
        ("v2", "(exit code 1)", "No module named 'absent'"),
        ("v3", "deploy.check with 500", "code 500, message"),
    ] {
        run(&mut cluster.nodes[2], release, "");
        let (old, new) = (&cluster.nodes[0], &cluster.nodes[2]);
        let text = until_status(old, &[&format!("failed {release}"), cause, line]);
        assert!(!text.contains("memory"), "{text}");
        let incidents = json_of(old, &["incidents"])["incidents"].to_string();
        assert!(incidents.contains(line), "{incidents}");
        let health = visit(new, "/litefs/health");
        assert!(
            health.contains(" 503 ") && !health.contains(line),
            "{health}"
        );
    }
}

#[test]
fn a_new_machine_checks_its_release_with_the_host_of_the_primarys_visitors() {
    let dir = litefs_testkit::fixture!();
    steer(dir.path(), "strict");
    steer(dir.path(), "v2-broken");
    let mut cluster = start(dir.path(), 3, "");
    let warning = "deploy.check has had no success: the program answers it with 400";
    until_status(&cluster.nodes[0], &["healthy", warning]);
    assert!(
        litefs(&cluster.nodes[0], &["doctor"])
            .1
            .contains("check-shows-no-page")
    );

    // This node has seen no visitor, and is down while the first one comes.
    cluster.promote(0);
    cluster.nodes[2].stop();
    assert!(visit(&cluster.nodes[0], "/").contains(" 200 "));
    wait_for("a success", || !status(&cluster.nodes[0]).contains(warning));
    run(&mut cluster.nodes[2], "v2", "");
    let failed = ["failed v2", "deploy.check with 500 for http://shop.test"];
    until_status(&cluster.nodes[0], &failed);
    run(&mut cluster.nodes[2], "v3", "");
    until_status(&cluster.nodes[0], &["healthy", "current v3"]);
}

#[test]
fn an_earlier_deploy_is_taken_back_only_by_name_and_other_restores_name_the_migration() {
    let dir = litefs_testkit::fixture!();
    let keys = backup(dir.path());
    let mut cluster = start(dir.path(), 3, &keys);
    cluster.promote(0);
    succeeds(&cluster.nodes[0], &["backup", "now"]);
    for index in [2, 0] {
        run(&mut cluster.nodes[index], "v2", &keys);
        wait_for("the release", || {
            status(&cluster.nodes[1]).matches("current v2").count() == 2 - index / 2
        });
    }
    steer(dir.path(), "v3-crashes");
    run(&mut cluster.nodes[1], "v3", &keys);
    until_status(&cluster.nodes[0], &["verdict degraded", "failed v3"]);
    // A handoff interrupts a restore. One follows a failed release, and one may follow a restore.
    wait_for("a primary with v2", || cluster.primary() != 1);
    let node = &cluster.nodes[cluster.primary()];
    succeeds(node, &["backup", "now"]);

    let (is_ok, out, error) = litefs(node, &["restore", "--before-deploy"]);
    assert!(!is_ok && error.contains("--release v2"), "{error}");
    assert!(out.contains("release v3 came after it"), "{out}");
    let error = fails(node, &["restore", "--before-deploy", "--release", "v3"]);
    assert!(error.contains("no deploy of release v3"), "{error}");
    assert_eq!(tables(node), "v1,v2");
    succeeds(node, &["restore", "--before-deploy", "--release", "v2"]);
    wait_for("the restore", || tables(node) == "v1");
    wait_for("a primary that stands in for v1", || {
        let stands_in = r#"so this one serves release="v2" current="v1""#;
        cluster.nodes[cluster.primary()].log().contains(stands_in)
    });
    assert!(fails(node, &["restore", "--before-deploy"]).contains("--yes"));
    succeeds(node, &["restore", "--before-deploy", "--yes"]);

    let copy = dir.path().join("copy.db");
    let copy = copy.to_str().unwrap();
    for (words, is_noted) in [
        (&["restore", "--db", "a.db", "-o", copy][..], false),
        (&["restore", "--db", "a.db", "--into-cluster"], true),
        (&["import", "--name", "a.db", copy], true),
    ] {
        let (is_ok, _, note) = litefs(node, words);
        assert!(is_ok && note.contains("next start") == is_noted, "{note}");
    }
}
