//! What operators see of deploys, and `litefs deploy` and `restore --before-deploy`.

mod failures;

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli_cluster::{fails, litefs, succeeds};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

/// The migration makes a table with the release's name. Files beside the script steer it.
const PROGRAM: &str = r#"
import http.server, os, sqlite3, sys, time
task, mount, release, port = sys.argv[1:]
def has(name): return os.path.exists(os.path.join(os.path.dirname(__file__), name))
if task == "migrate":
    db = sqlite3.connect(mount + "/a.db", timeout=30, isolation_level=None)
    db.execute(f"CREATE TABLE IF NOT EXISTS {release}(v)")
    while has("hold"): time.sleep(0.05)
    sys.exit(7 if has("fail") else 0)
if has(f"{release}-crashes"): import absent
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if has("strict") and self.headers["Host"] != "shop.test": self.send_error(400)
        else: self.send_error(500 if has("broken") or has(f"{release}-broken") else 200 if has("strict") else 404)
http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Page).serve_forever()
"#;

/// Starts a node, or restarts it, with a release and further sections.
fn run(node: &mut Node, release: &str, keys: &str) {
    if node.child.is_some() {
        node.stop();
    }
    let (ports, dir) = (free_ports(2), node.dir.display());
    let (addr, target) = (ports[0], ports[1]);
    let cmd = |task| format!("python3 {dir}/../app.py {task} {dir}/mnt '{release}' {target}");
    node.options.keys = format!(
        "release: '{release}'\ndeploy: {{check: /}}\ndurability: gated\n\
         proxy: {{addr: '127.0.0.1:{addr}', target: '127.0.0.1:{target}', db: a.db}}\n\
         exec: [{{cmd: \"{}\", migrate: true}}, {{cmd: \"{}\"}}]\n{keys}",
        cmd("migrate"),
        cmd("serve"),
    );
    node.spawn();
}

fn start(dir: &Path, count: usize, keys: &str) -> Cluster {
    fs::write(dir.join("app.py"), PROGRAM).unwrap();
    let (ports, lease_keys) = (free_ports(count), ", ttl: 3s".to_owned());
    let options = Options {
        lease_keys,
        ..Options::default()
    };
    let mut nodes =
        Vec::from_iter((0..count).map(|i| Node::elector(dir, i, &ports, options.clone())));
    nodes.iter_mut().for_each(|node| run(node, "v1", keys));
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    until_status(&cluster.nodes[0], &["healthy", "release v1 "]);
    wait_for("all programs", || {
        status(&cluster.nodes[0]).matches("current v1").count() == count
    });
    cluster
}

/// Returns the text of the status, with one space between words.
fn status(node: &Node) -> String {
    Vec::from_iter(litefs(node, &["status"]).1.split_whitespace()).join(" ")
}

fn until_status(node: &Node, parts: &[&str]) -> String {
    let (deadline, pause) = (
        std::time::Instant::now() + crate::harness::PATIENCE,
        std::time::Duration::from_millis(100),
    );
    loop {
        let text = status(node);
        if parts.iter().all(|part| text.contains(part)) {
            return text;
        }
        assert!(
            std::time::Instant::now() < deadline,
            "{parts:?} in: {text}\n{}",
            node.log()
        );
        std::thread::sleep(pause);
    }
}

/// Runs the command of a remedy that begins with these words.
fn follow(text: &str, words: &str) {
    let line = text
        .split('`')
        .find(|part| part.starts_with(words))
        .unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_litefs"));
    let output = command.args(line.split(' ').skip(1)).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

fn json_of(node: &Node, words: &[&str]) -> Value {
    serde_json::from_str(&litefs(node, &[words, &["--json"]].concat()).1).unwrap()
}

fn tables(node: &Node) -> String {
    let sql = "SELECT group_concat(name) FROM sqlite_schema";
    node.open("a.db")
        .query_row(sql, [], |row| row.get(0))
        .unwrap()
}

fn backup(dir: &Path) -> String {
    format!("backup: {{url: 'file://{}/bucket'}}\n", dir.display())
}

#[test]
fn a_migration_is_shown_without_alarm_and_its_failure_with_a_remedy_that_works() {
    let dir = litefs_testkit::fixture!();
    let (keys, posted) = crate::incidents::webhook();
    let mut cluster = start(dir.path(), 3, &keys);
    let [hold, fail] = ["hold", "fail"].map(|name| dir.path().join(name));
    fs::write(&hold, "").unwrap();
    fs::write(&fail, "").unwrap();
    run(&mut cluster.nodes[2], "v2", &keys);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[2]);
    until_status(
        old,
        &[
            "healthy",
            "deploy v2 (by node2",
            "under way",
            "migrating v2",
            "1 tx",
        ],
    );
    assert!(fails(old, &["restore", "--before-deploy"]).contains("is under way"));

    fs::remove_file(hold).unwrap();
    let failed = [
        "degraded: 1 problem",
        "v2 on node2 has failed",
        "litefs lost list",
        "failed and undone",
    ];
    let text = until_status(old, &failed);
    assert!(succeeds(new, &["lost", "list"]).contains("a.db"));
    let found = json_of(old, &["doctor"])["findings"].to_string();
    assert!(
        found.contains("failed-release") && !found.contains("\"program-"),
        "{found}"
    );
    let incident = &json_of(old, &["incidents"])["incidents"][0];
    assert_eq!(incident["kind"], "deploy", "{incident}");
    assert_eq!(
        &json_of(
            new,
            &["incidents", "show", incident["id"].as_str().unwrap()]
        ),
        incident
    );
    let post_count = || {
        posted
            .lock()
            .unwrap()
            .iter()
            .filter(|it| it["incident"] == *incident)
            .count()
    };
    wait_for("the webhook", || post_count() > 0);

    let (is_ok, out, _) = litefs(new, &["deploy", "--json"]);
    assert!(!is_ok && out.contains("\"outcome\": \"failed\""), "{out}");
    fs::remove_file(fail).unwrap();
    follow(&text, "litefs deploy");
    until_status(
        old,
        &["healthy", "release v2 ", "current v2", "forwarding v1"],
    );
    assert!(succeeds(old, &["incidents"]).contains("node2  served, after a migration"));
    assert!(fails(old, &["restore", "--before-deploy"]).contains("needs a backup"));
    assert_eq!(post_count(), 1);

    cluster.nodes[2].stop();
    let text = until_status(
        &cluster.nodes[0],
        &["verdict down", "older than the last migration"],
    );
    follow(&text, "litefs deploy");
    until_status(&cluster.nodes[0], &["degraded: 1 problem", "as a rollback"]);
}

#[test]
fn a_restore_before_the_deploy_counts_what_it_discards_and_names_what_stays() {
    let dir = litefs_testkit::fixture!();
    let keys = backup(dir.path());
    let node = &mut start(dir.path(), 1, &keys).nodes[0];
    node.open("a.db")
        .execute_batch("INSERT INTO v1 VALUES('kept')")
        .unwrap();
    succeeds(node, &["backup", "now"]);
    run(node, "v2", &keys);
    until_status(node, &["healthy", "current v2"]);
    node.open("a.db")
        .execute_batch("DELETE FROM v1; INSERT INTO v2 VALUES(1)")
        .unwrap();
    node.open("new.db")
        .execute_batch("CREATE TABLE t(v)")
        .unwrap();

    let planned = json_of(
        node,
        &[
            "restore",
            "--before-deploy",
            "--dry-run",
            "--all",
            "--into-cluster",
        ],
    );
    assert_eq!(planned["discarded"], json!({"a.db": 3}));
    assert_eq!(planned["absent"], json!(["new.db"]));
    assert_eq!(tables(node), "v1,v2");
    assert!(succeeds(node, &["backup", "list"]).contains("OUTCOME\nv2 "));
    let states = succeeds(node, &["backup", "list", "--db", "a.db"]);
    assert!(
        states.contains("before v2\n") && states.contains("migration of v2\n"),
        "{states}"
    );

    let said = succeeds(node, &["restore", "--before-deploy"]);
    let parts = [
        "release v2",
        "discards 3 later commits",
        "  new.db\n",
        "to undo this",
        "deploy release v1",
    ];
    assert!(
        parts.map(|part| said.find(part).expect(&said)).is_sorted(),
        "{said}"
    );
    until_status(
        node,
        &["stands in with release v2", "taken back by a restore"],
    );
    run(node, "v1", &keys);
    until_status(node, &["healthy", "current v1"]);
    assert_eq!(tables(node), "v1");
    let kept = node
        .open("a.db")
        .query_row("SELECT v FROM v1", [], |row| row.get(0));
    assert_eq!(kept, Ok("kept".to_owned()));
}

#[test]
#[ignore = "nightly"]
fn a_deploy_whose_node_is_gone_is_down_until_the_printed_restore_has_run() {
    let dir = litefs_testkit::fixture!();
    let keys = backup(dir.path());
    let mut cluster = start(dir.path(), 3, &keys);
    // With `quorum` the replicas get the commits of a migration at once.
    succeeds(&cluster.nodes[0], &["cluster", "durability", "quorum"]);
    succeeds(&cluster.nodes[0], &["backup", "now"]);
    fs::write(dir.path().join("hold"), "").unwrap();
    run(&mut cluster.nodes[2], "v2", &keys);
    wait_for("the migration", || tables(&cluster.nodes[0]) == "v1,v2");
    cluster.nodes[2].kill();
    let text = until_status(
        &cluster.nodes[0],
        &["verdict down", "Start node2 with its volume"],
    );
    follow(&text, "litefs restore");
    until_status(
        &cluster.nodes[0],
        &["degraded: 1 problem", "taken back", "current v1"],
    );
    assert_eq!(tables(&cluster.nodes[cluster.primary()]), "v1");
}

#[test]
fn a_site_that_answers_only_500_is_down_and_a_node_without_a_release_id_is_found() {
    let dir = litefs_testkit::fixture!();
    let node = &mut start(dir.path(), 1, "").nodes[0];
    let lacks_id = |node: &Node| litefs(node, &["doctor"]).1.contains("no-release-id");
    assert!(!lacks_id(node));
    fs::write(dir.path().join("broken"), "").unwrap();
    node.stop();
    node.spawn();
    wait_for("an error of the program", || {
        node.log().contains("code 500")
    });
    until_status(
        node,
        &["verdict down", "the site serves no page", "booting v1"],
    );
    fs::remove_file(dir.path().join("broken")).unwrap();
    until_status(node, &["healthy"]);

    node.stop();
    node.options.keys = node.options.keys.replace("release: 'v1'\n", "");
    node.launch();
    wait_for("the finding", || lacks_id(node));
    assert!(fails(node, &["deploy"]).contains("release"));
}
