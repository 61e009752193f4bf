//! The key `adopt`, and `litefs leave`: the data of a volume arrives whole and once, and goes back.

#![expect(clippy::disallowed_methods, reason = "what users do on their volumes")]

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rusqlite::Connection;

use crate::cli_cluster::{status, succeeds};
use crate::harness::{Cluster, NOBODY, Node, Options, free_ports, wait_for};
use crate::places::{PLACES, alone, at, refusal, rights, says, text};
use crate::writeback::SmallDisk;

fn volume(node: &Node) -> PathBuf {
    node.dir.join("volume")
}

/// Gives a node that has not started an empty volume, with its data directory inside.
fn with_volume(mut node: Node) -> Node {
    fs::create_dir_all(volume(&node).join("lost+found")).unwrap();
    node.options.keys += &format!("{PLACES}adopt: {{var/state: volume}}\n");
    node.options.data = Some(volume(&node).join(".litefs"));
    node.options.current_dir = Some(node.dir.clone());
    node
}

fn electors(dir: &Path, count: usize) -> Cluster {
    let (ports, keys) = (free_ports(count), "durability: quorum\n".to_owned());
    let options = Options {
        keys,
        ..Options::default()
    };
    let node = |index| with_volume(Node::elector(dir, index, &ports, options.clone()));
    Cluster {
        nodes: (0..count).map(node).collect(),
    }
}

/// Makes a node name only another, as a DNS name does that lacks the machines that are down.
fn names_only(node: &mut Node, port: u16) {
    let (name, own) = (node.dir.file_name().unwrap().display(), node.port);
    node.options.lease = Some(format!(
        "{{type: raft, hostname: {name}, advertise-url: 'http://127.0.0.1:{own}', \
         peers: ['http://localhost:{port}']}}"
    ));
}

fn picture() -> Vec<u8> {
    let noise = (0..700_000_u32).map(|no| no.wrapping_mul(2_654_435_761).to_be_bytes()[0]);
    noise.chain(std::iter::repeat_n(0, 600_000)).collect()
}

/// Copies a database with its companion, as a crash leaves them.
fn crash(to: &Path, companion: &str, sql: &str) {
    let dir = tempfile::tempdir().unwrap();
    let db = Connection::open(dir.path().join("a")).unwrap();
    db.execute_batch(sql).unwrap();
    for end in ["", companion] {
        let (from, to) = (
            dir.path().join(format!("a{end}")),
            format!("{}{end}", to.display()),
        );
        // This process would drop its locks if it closed the file itself.
        assert!(
            Command::new("cp")
                .arg(from)
                .arg(to)
                .status()
                .unwrap()
                .success()
        );
    }
}

/// Fills a volume as a program has left it that crashed. Each database has rows whose sum is 7.
fn fill(top: &Path) {
    fs::create_dir_all(top.join("tmp")).unwrap();
    fs::create_dir_all(top.join("db")).unwrap();
    fs::write(top.join("tmp/picture"), picture()).unwrap();
    fs::write(top.join("key"), "secret").unwrap();
    symlink("tmp/picture", top.join("latest")).unwrap();
    let table = "CREATE TABLE t(x, pad); INSERT INTO t VALUES (7, zeroblob(300000))";
    crash(
        &top.join("db/wal.db"),
        "-wal",
        &format!("PRAGMA journal_mode=wal; {table}"),
    );
    let spilled = "PRAGMA cache_size=2; BEGIN; UPDATE t SET x = 1, pad = randomblob(900000)";
    crash(
        &top.join("hot.db"),
        "-journal",
        &format!("{table}; {spilled}"),
    );
    let cut = fs::read(top.join("hot.db")).unwrap();
    fs::write(top.join("tmp/cut.db"), &cut[..5000]).unwrap();
    for (name, mode) in [
        ("", 0o750),
        ("key", 0o600),
        ("db", 0o700),
        ("db/wal.db", 0o640),
    ] {
        chown(top.join(name), Some(NOBODY), Some(NOBODY)).unwrap();
        fs::set_permissions(top.join(name), Permissions::from_mode(mode)).unwrap();
    }
}

fn sum(database: PathBuf) -> i64 {
    let db = Connection::open(database).unwrap();
    let check: String = db
        .query_row("PRAGMA integrity_check", [], |row| row.get(0))
        .unwrap();
    assert_eq!(check, "ok");
    db.query_row("SELECT sum(x) FROM t", [], |row| row.get(0))
        .unwrap()
}

fn add_row(database: PathBuf) {
    let db = Connection::open(database).unwrap();
    db.execute("INSERT INTO t VALUES (1, '')", []).unwrap();
}

fn assert_has_the_data(top: &Path, wal_sum: i64) {
    assert_eq!(
        [sum(top.join("db/wal.db")), sum(top.join("hot.db"))],
        [wal_sum, 7]
    );
    assert!(fs::read(top.join("latest")).unwrap() == picture());
    assert_eq!(top.join("tmp/cut.db").metadata().unwrap().len(), 5000);
    let found = ["", "key", "db", "db/wal.db"].map(|name| rights(top.join(name)));
    assert_eq!(
        found,
        [0o750, 0o600, 0o700, 0o640].map(|mode| (NOBODY, mode))
    );
}

/// Describes the user's names below a directory, with their bytes and times.
fn listing(top: &Path) -> BTreeMap<PathBuf, (u32, u32, i64)> {
    let (mut all, mut left) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(dir) = left.pop() {
        for path in fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            let (name, about) = (
                path.strip_prefix(top).unwrap(),
                path.symlink_metadata().unwrap(),
            );
            if !name.starts_with("lost+found") && !name.to_string_lossy().starts_with(".litefs") {
                let sum = crc32fast::hash(&fs::read(&path).unwrap_or_default());
                all.insert(name.to_owned(), (about.mode(), sum, about.mtime_nsec()));
                left.extend(about.is_dir().then_some(path));
            }
        }
    }
    all
}

/// Runs a command with a node's litefs.yml. Returns its error, if it fails.
fn command(node: &Node, words: &[&str]) -> Result<(), String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    command.args(words).args(["--config", "litefs.yml"]);
    let done = command.current_dir(&node.dir).output().unwrap();
    match done.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8(done.stderr).unwrap()),
    }
}

fn until_logged(node: &Node, words: &str) {
    wait_for(words, || node.log().contains(words));
}

fn until_retired(node: &Node) {
    let has_link = |name| volume(node).join(name).is_symlink();
    wait_for("the links", || {
        ["hot.db", "db/wal.db", "tmp/cut.db"]
            .into_iter()
            .all(has_link)
    });
}

#[test]
fn a_volume_arrives_whole_on_nodes_that_start_before_it_and_leaves_from_another_node() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = electors(dir.path(), 3);
    fill(&volume(&cluster.nodes[2]));
    let originals = listing(&volume(&cluster.nodes[2]));
    cluster.nodes[..2].iter_mut().for_each(Node::spawn);
    until_logged(&cluster.nodes[0], "before a cluster is begun");
    cluster.nodes[2].spawn();
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    for node in &cluster.nodes {
        assert_has_the_data(&at(node, ""), 7);
    }
    cluster.wait_until_all_vote();
    let holder = &cluster.nodes[2];
    wait_for("a healthy cluster", || {
        status(holder)["verdict"]["state"] == "healthy"
    });
    until_retired(holder);
    assert_eq!(listing(&volume(holder).join("before-litefs")), originals);
    assert!(Connection::open(volume(holder).join("hot.db")).is_err());

    cluster.nodes[2].kill();
    let new = cluster.primary();
    add_row(at(&cluster.nodes[new], "db/wal.db"));
    fs::write(at(&cluster.nodes[new], "tmp/later"), "later").unwrap();
    cluster.nodes[2].launch();
    assert!(!cluster.nodes[2].log().contains("adopting"));
    assert_has_the_data(&at(&cluster.nodes[2], ""), 8);
    assert!(
        command(&cluster.nodes[0], &["leave"])
            .unwrap_err()
            .contains("stop it first")
    );
    cluster.nodes[0].stop();
    assert!(
        command(&cluster.nodes[0], &["leave"])
            .unwrap_err()
            .contains("the only voter")
    );

    cluster.nodes[0].launch();
    cluster.wait_until_all_vote();
    cluster.promote(0);
    for name in ["node1", "node2"] {
        succeeds(&cluster.nodes[0], &["cluster", "remove", name]);
    }
    let last = &mut cluster.nodes[0];
    wait_for("the list of voters", || {
        text(last.data().join("voters")).lines().count() == 1
    });
    last.stop();
    command(last, &["leave"]).unwrap();
    assert_has_the_data(&volume(last), 8);
    assert_eq!(text(volume(last).join("tmp/later")), "later");
}

#[test]
fn a_node_that_leaves_has_the_newest_data_or_the_originals_and_does_not_start_again() {
    for words in [&["leave"][..], &["leave", "--as-before"]] {
        let dir = litefs_testkit::fixture!();
        let mut node = with_volume(alone(dir.path(), Options::default()));
        fill(&volume(&node));
        let originals = listing(&volume(&node));
        node.launch();
        until_retired(&node);
        assert!(!node.log().contains("stopped abruptly"));
        add_row(at(&node, "db/wal.db"));
        node.stop();
        for _ in 0..2 {
            command(&node, words).unwrap();
        }
        let kept = volume(&node).join(if words.len() == 1 {
            "before-litefs"
        } else {
            ""
        });
        assert_eq!(listing(&kept), originals);
        assert_has_the_data(&volume(&node), if words.len() == 1 { 8 } else { 7 });
        assert!(refusal(&mut node).contains("has left litefs"));
    }
}

#[test]
fn an_adopted_volume_gets_nothing_of_the_first_image_and_never_begins_empty_afterwards() {
    let dir = litefs_testkit::fixture!();
    let mut node = with_volume(alone(dir.path(), Options::default()));
    fill(&volume(&node));
    fs::create_dir_all(at(&node, "db")).unwrap();
    fs::write(at(&node, "db/first-run"), "").unwrap();
    let built = Connection::open(at(&node, "built.db")).unwrap();
    built.execute_batch("CREATE TABLE t(x)").unwrap();
    node.launch();
    until_retired(&node);
    let mark = node.path(".litefs-given/var/state/.litefs-adopted");
    wait_for("the notes", || !mark.exists());
    node.stop();
    fs::write(at(&node, "of-the-next-image"), "").unwrap();
    node.launch();
    wait_for("the new file", || at(&node, "of-the-next-image").exists());
    assert!(!at(&node, "db/first-run").exists() && !at(&node, "built.db").exists());
    node.stop();
    fs::rename(volume(&node).join(".litefs"), node.dir.join("away")).unwrap();
    assert!(refusal(&mut node).contains("a cluster has adopted the data"));
    command(&node, &["adopt", "--nothing"]).unwrap();
    node.launch();
}

#[test]
fn empty_nodes_that_may_not_know_all_machines_wait_for_the_volume() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = electors(dir.path(), 2);
    let port = cluster.nodes[0].port;
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| names_only(node, port));
    cluster.nodes[0].spawn();
    until_logged(&cluster.nodes[0], "litefs adopt --nothing");
    cluster.nodes[0].stop();
    fill(&volume(&cluster.nodes[0]));
    assert!(
        command(&cluster.nodes[0], &["adopt", "--nothing"])
            .unwrap_err()
            .contains("has data")
    );
    cluster.nodes.iter_mut().rev().for_each(Node::spawn);
    for node in &mut cluster.nodes {
        node.wait_until_ready();
        assert_has_the_data(&at(node, ""), 7);
    }
}

#[test]
fn a_new_application_begins_once_it_is_told_and_a_late_volume_neither_joins_nor_begins() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = electors(dir.path(), 3);
    let ports = [0, 1].map(|index| cluster.nodes[index].port);
    for (node, port) in cluster.nodes.iter_mut().zip([ports[1], ports[0], ports[0]]) {
        names_only(node, port);
    }
    cluster.nodes[..2].iter_mut().for_each(Node::spawn);
    let waits = |node: &Node| node.log().contains("litefs adopt --nothing");
    wait_for("the advice", || cluster.nodes.iter().any(waits));
    let other = cluster.nodes[..2].iter().find(|node| !waits(node));
    command(other.unwrap_or(&cluster.nodes[0]), &["adopt", "--nothing"]).unwrap();
    cluster.nodes[..2]
        .iter_mut()
        .for_each(Node::wait_until_ready);

    let late = &mut cluster.nodes[2];
    fill(&volume(late));
    let originals = listing(&volume(late));
    late.spawn();
    until_logged(late, "this node is of another cluster");
    assert!(!late.is_primary() && !late.log().contains(": ready "));
    assert_eq!(listing(&volume(late)), originals);

    let member = &mut cluster.nodes[1];
    member.stop();
    fill(&volume(member));
    assert!(refusal(member).contains("began without that data"));
}

#[test]
fn two_nodes_with_data_begin_no_cluster_and_a_list_of_empty_machines_does() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = electors(dir.path(), 3);
    cluster.nodes[1..]
        .iter()
        .for_each(|node| fill(&volume(node)));
    cluster.nodes.iter_mut().for_each(Node::spawn);
    for node in &cluster.nodes[1..] {
        until_logged(node, "this node is of another cluster");
    }
    for node in &mut cluster.nodes {
        node.stop();
        assert!(!node.log().contains("beginning a cluster"));
        fs::remove_dir_all(volume(node)).unwrap();
        fs::create_dir(volume(node)).unwrap();
    }
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.wait_until_all_vote();
}

#[test]
fn too_little_room_and_a_database_in_use_are_refused_before_any_change() {
    let dir = litefs_testkit::fixture!();
    let disk = SmallDisk::mount(&dir.path().join("primary/volume"), c"size=12m");
    let mut node = with_volume(alone(dir.path(), Options::default()));
    fill(&volume(&node));
    let db = Connection::open(volume(&node).join("open.db")).unwrap();
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(x)")
        .unwrap();
    assert!(refusal(&mut node).contains("a program has this database open"));
    drop(db);
    let (originals, count) = (listing(&disk.0), fs::read_dir(&disk.0).unwrap().count());
    assert!(refusal(&mut node).contains("enlarge the volume"));
    assert_eq!(
        (listing(&disk.0), fs::read_dir(&disk.0).unwrap().count()),
        (originals, count)
    );
    disk.resize("size=64m");
    node.launch();
    assert_has_the_data(&at(&node, ""), 7);
}

#[test]
fn a_kill_during_the_adoption_starts_over() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = electors(dir.path(), 2);
    let (top, node) = (volume(&cluster.nodes[0]), &mut cluster.nodes[0]);
    fill(&top);
    (0..2000).for_each(|no| fs::write(top.join(format!("tmp/{no}")), "upload").unwrap());
    let (originals, new) = (listing(&top), top.join(".litefs.adopting/files"));
    for step in ["var/state/tmp", ".litefs-files"] {
        node.spawn();
        wait_for(step, || new.join(step).exists() || node.data().exists());
        node.kill();
        assert!(listing(&top) == originals);
    }
    cluster.nodes.iter_mut().for_each(Node::spawn);
    for node in &mut cluster.nodes {
        node.wait_until_ready();
        assert_has_the_data(&at(node, ""), 7);
        assert_eq!(fs::read_dir(at(node, "tmp")).unwrap().count(), 2002);
        succeeds(node, &["verify"]);
        assert!(!node.data().join("lost-files").exists());
    }
}

#[test]
fn a_failed_first_release_returns_to_the_adopted_data_and_the_old_image_still_works() {
    let dir = litefs_testkit::fixture!();
    let ports = free_ports(3);
    let keys = format!(
        "release: v1\ndeploy: {{}}\ndurability: gated\n\
         proxy: {{addr: '127.0.0.1:{}', target: '127.0.0.1:{1}'}}\n\
         exec: [{{cmd: \"sh -c 'test -e good || ! rm -r var/state/tmp var/state/key var/state/hot.db'\", migrate: true}}, \
         {{cmd: python3 -m http.server -b 127.0.0.1 {1}}}]\n",
        ports[1], ports[2]
    );
    let options = Options {
        keys,
        ..Options::default()
    };
    let mut node = with_volume(Node::elector(dir.path(), 0, &ports[..1], options));
    fill(&volume(&node));
    node.launch();
    wait_for("the undo", || says(&node, "failed and undone"));
    node.stop();
    assert_has_the_data(&volume(&node), 7);
    add_row(volume(&node).join("db/wal.db"));
    assert!(refusal(&mut node).contains("there are two versions"));

    fs::rename(node.data(), node.dir.join("first")).unwrap();
    node.launch();
    wait_for("the undo", || says(&node, "failed and undone"));
    fs::write(node.dir.join("good"), "").unwrap();
    until_retired(&node);
    assert_has_the_data(&at(&node, ""), 8);
}
