//! A node never begins empty beside data, and never as a second fixed primary.

use std::fs;
use std::path::Path;

use rusqlite::Connection;

use crate::cli_cluster::succeeds;
use crate::harness::{Node, Options, assert_same, free_ports, wait_for};

const SCHEMA: &str = "CREATE TABLE t(x); INSERT INTO t VALUES(1)";

/// Starts a node that must end by itself, and returns its log.
fn refusal(node: &mut Node) -> String {
    node.spawn();
    assert!(!node.wait_until_ready_or_ended(), "it has begun");
    node.log()
}

fn has_row(node: &Node, name: &str) -> bool {
    (node.open(name).query_row("SELECT x FROM t", [], |_| Ok(()))).is_ok()
}

/// Makes a node with these keys under `lease`.
fn fixed(dir: &Path, index: usize, port: u16, keys: &str) -> Node {
    let mut node = Node::elector(dir, index, &[port; 3], Options::default());
    node.options.lease = Some(format!("{{type: static, {keys}}}"));
    node
}

#[test]
fn a_mount_hides_no_database_that_the_node_lacks() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::elector(dir.path(), 0, &free_ports(1), Options::default());
    let (old, aside) = (node.path("sub/a.db"), dir.path().join("a.db"));
    fs::create_dir(node.path("sub")).unwrap();
    Connection::open(&old)
        .unwrap()
        .execute_batch(SCHEMA)
        .unwrap();
    assert!(refusal(&mut node).contains("litefs import --name sub/a.db"));

    fs::rename(&old, &aside).unwrap();
    node.launch();
    succeeds(
        &node,
        &["import", "--name", "sub/a.db", aside.to_str().unwrap()],
    );
    node.stop();
    fs::copy(&aside, &old).unwrap();
    node.launch();
    assert!(has_row(&node, "sub/a.db"));
}

#[test]
fn a_new_cluster_begins_beside_a_backup_only_as_its_file_says() {
    litefs_testkit::require_mount!();
    for is_fixed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}/backup", dir.path().display());
        let keys = |more: &str| format!("backup: {{url: '{url}'{more}}}\n");
        let mut node = Node::elector(dir.path(), 0, &free_ports(1), Options::default());
        node.options.lease.take_if(|_| is_fixed);
        node.options.keys = keys("");
        node.launch();
        node.open("a.db").execute_batch(SCHEMA).unwrap();
        succeeds(&node, &["backup", "now"]);
        for (restore, has_data) in [("if-empty", true), ("never", false)] {
            node.stop();
            fs::remove_dir_all(node.data()).unwrap();
            node.options.keys = keys("");
            node.spawn();
            wait_for("the refusal", || node.log().contains("`restore: if-empty`"));
            assert!(!node.log().contains(": ready "));
            node.stop();
            node.options.keys = keys(&format!(", restore: {restore}"));
            node.launch();
            assert_eq!(has_row(&node, "a.db"), has_data, "{restore} {is_fixed}");
        }
    }
}

#[test]
fn an_empty_fixed_primary_takes_no_write_beside_its_replica() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    primary.open("a.db").execute_batch(SCHEMA).unwrap();
    assert_same(&primary, &replica, "a.db");
    primary.stop();
    fs::remove_dir_all(primary.data()).unwrap();
    let url = format!("http://127.0.0.1:{}", primary.port);
    let lease = format!("{{type: static, advertise-url: '{url}', reconnect-delay: 10s}}");
    primary.options.lease = Some(lease);

    replica.suspend();
    primary.spawn();
    wait_for("the mount", || primary.path(".lag").exists());
    let path = primary.path("a.db");
    let writer = std::thread::spawn(move || Connection::open(path)?.execute_batch(SCHEMA));
    replica.resume();
    assert!(!primary.wait_until_ready_or_ended());
    assert!(primary.log().contains("does not begin empty"));
    drop(writer.join().unwrap());
    assert!(!primary.data().join("files/a.db").exists());

    replica.stop();
    fs::remove_dir_all(primary.data()).unwrap();
    crate::volumes::copy_dir(&replica.data(), &primary.data());
    primary.launch();
    replica.launch();
    primary
        .open("a.db")
        .execute("INSERT INTO t VALUES(2)", [])
        .unwrap();
    assert_same(&primary, &replica, "a.db");
}

#[test]
fn a_second_fixed_primary_ends_and_can_follow_the_first() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(2);
    let keys = format!(
        "reconnect-delay: 50ms, advertise-url: 'http://127.0.0.1:{}'",
        ports[0]
    );
    let [mut first, mut second] = [0, 1].map(|i| fixed(dir.path(), i, ports[i], &keys));
    first.launch();
    first.open("a.db").execute_batch(SCHEMA).unwrap();
    assert!(refusal(&mut second).contains("`candidate: false`"));
    // Without a copied file, each machine makes a secret of its own.
    let secret = second.dir.join("litefs.secret");
    std::fs::remove_file(&secret).unwrap();
    assert!(refusal(&mut second).contains("`candidate: false`"));
    std::fs::write(secret, crate::callers::SECRET).unwrap();

    second.options.lease = Some(format!("{{type: static, candidate: false, {keys}}}"));
    second.launch();
    assert_same(&first, &second, "a.db");
}

#[test]
fn a_second_fixed_primary_ends_when_the_first_comes_back() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(2);
    let keys = format!(
        "reconnect-delay: 50ms, advertise-url: 'http://127.0.0.1:{}'",
        ports[0]
    );
    let [mut first, mut second] = [0, 1].map(|i| fixed(dir.path(), i, ports[i], &keys));
    second.launch();
    first.launch();
    wait_for("the second to end", || second.has_ended());
    assert!(second.log().contains("another node answers"));
    assert!(!first.has_ended());
}

#[test]
fn a_node_without_the_key_candidate_is_no_primary_at_the_address_of_another_machine() {
    let dir = litefs_testkit::fixture!();
    let keys = "advertise-url: 'http://192.0.2.1:20202'";
    let mut node = fixed(dir.path(), 0, free_ports(1)[0], keys);
    // The node has a network of its own, so no packet leaves.
    let script = "ip link set lo up && exec \"$@\"";
    node.options.wrapper = ["unshare", "-n", "sh", "-c", script, "-"]
        .map(Into::into)
        .into();
    assert!(refusal(&mut node).contains("no address of this machine"));
}

#[test]
fn a_data_directory_that_ends_with_its_container_is_refused_unless_the_file_accepts_that() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::elector(dir.path(), 0, &free_ports(1), Options::default());
    let script = format!(
        "cd {} && mkdir -p lower upper work data && mount -t overlay overlay \
         -o lowerdir=lower,upperdir=upper,workdir=work data && TMPDIR=$PWD/lower exec \"$@\"",
        node.dir.display()
    );
    node.options.wrapper = ["unshare", "-m", "sh", "-c", &script, "-"]
        .map(Into::into)
        .into();
    assert!(refusal(&mut node).contains("on the container's own disk"));
    node.options.keys = "doctor: {ignore: [volatile-data-dir]}\n".into();
    node.launch();
}
