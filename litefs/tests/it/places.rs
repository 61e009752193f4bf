//! The key `places`: directories of the programs show directories of the mount.

#![expect(clippy::disallowed_methods, reason = "what programs do in the mount")]

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::cli_cluster::{litefs, status};
use crate::harness::{Cluster, NOBODY, Node, Options, free_ports, wait_for};

pub(crate) const PLACES: &str = "places: [var/state]\n";

/// Returns a path below a node's place.
pub(crate) fn at(node: &Node, name: &str) -> PathBuf {
    node.dir.join("var/state").join(name)
}

pub(crate) fn text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

pub(crate) fn rights(path: impl AsRef<Path>) -> (u32, u32) {
    let found = fs::metadata(path).unwrap();
    (found.uid(), found.mode() & 0o7777)
}

/// Gives a node that has not started a working directory of its own, and an image with one file.
fn with_image(mut node: Node) -> Node {
    fs::create_dir_all(at(&node, "")).unwrap();
    fs::write(at(&node, "shipped"), "image").unwrap();
    chown(at(&node, ""), Some(NOBODY), Some(NOBODY)).unwrap();
    fs::set_permissions(at(&node, ""), Permissions::from_mode(0o750)).unwrap();
    node.options.current_dir = Some(node.dir.clone());
    node
}

fn options(more: &str) -> Options {
    Options {
        keys: format!("{PLACES}{more}"),
        ..Options::default()
    }
}

/// Returns a fixed primary that has not started.
pub(crate) fn alone(dir: &Path, options: Options) -> Node {
    let mut node = Node::replica_of_port(dir, "primary", 0, options);
    node.become_primary();
    node.options.current_dir = Some(node.dir.clone());
    node
}

/// Returns whether a node's status has these words.
pub(crate) fn says(node: &Node, words: &str) -> bool {
    let status = litefs(node, &["status"]).1;
    Vec::from_iter(status.split_whitespace())
        .join(" ")
        .contains(words)
}

/// Starts a node that must end by itself, and returns its log.
pub(crate) fn refusal(node: &mut Node) -> String {
    node.spawn();
    assert!(!node.wait_until_ready_or_ended(), "{}", node.log());
    node.log()
}

#[test]
fn a_place_leads_into_the_mount_on_every_node_with_the_images_files_owner_and_mode() {
    let dir = litefs_testkit::fixture!();
    let exec = "durability: quorum\nexec: [{cmd: \"sh -c 'cp var/state/shipped seen; exec sleep 600'\", if-primary: true}]";
    let ports = free_ports(3);
    let node = |index| with_image(Node::elector(dir.path(), index, &ports, options(exec)));
    let mut cluster = Cluster {
        nodes: (0..3).map(node).collect(),
    };
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    cluster.wait_until_all_vote();
    let old = cluster.primary();
    let node = &cluster.nodes[old];
    wait_for("the program", || text(node.dir.join("seen")) == "image");
    fs::write(at(node, "upload"), "cat").unwrap();
    fs::remove_file(at(node, "shipped")).unwrap();
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE t(x); INSERT INTO t VALUES (7)";
    (Connection::open(at(node, "app.db")).and_then(|db| db.execute_batch(sql))).unwrap();
    for node in &cluster.nodes {
        wait_for("the upload", || text(at(node, "upload")) == "cat");
        assert_eq!(rights(at(node, "")), (NOBODY, 0o750));
    }
    let on_replica = fs::write(at(&cluster.nodes[(old + 1) % 3], "beside"), "");
    assert_eq!(on_replica.unwrap_err().raw_os_error(), Some(libc::EROFS));

    cluster.nodes[old].kill();
    assert!(fs::write(at(&cluster.nodes[old], "beside"), "").is_err());
    let new = cluster.primary();
    cluster.nodes[old].launch();
    for node in [old, new].map(|index| &cluster.nodes[index]) {
        let db = Connection::open(at(node, "app.db")).unwrap();
        assert_eq!(db.query_row("SELECT x FROM t", [], |row| row.get(0)), Ok(7));
        assert!(text(at(node, "upload")) == "cat" && !at(node, "shipped").exists());
    }
    let state = || status(&cluster.nodes[new])["verdict"]["state"].clone();
    wait_for("a healthy cluster", || state() == "healthy");
    cluster.nodes[old].stop();
    assert_eq!(text(at(&cluster.nodes[old], "shipped")), "image");
}

#[test]
fn a_program_whose_working_directory_is_a_place_stands_in_the_mount() {
    let dir = litefs_testkit::fixture!();
    let mut node = with_image(alone(dir.path(), Options::default()));
    let place = node.dir.canonicalize().unwrap().join("var/state");
    node.options.current_dir = Some(place.clone());
    node.options.keys = format!(
        "places: [{}]\nexec: sh -c 'cp shipped made; exec sleep 600'",
        place.display()
    );
    node.launch();
    let in_mount = node.path("").join(place.strip_prefix("/").unwrap());
    wait_for("the file", || text(in_mount.join("made")) == "image");
    node.stop();
    assert!(!place.join("made").exists());
}

#[test]
fn a_node_without_programs_gives_the_images_files_and_its_place_cannot_be_removed() {
    let dir = litefs_testkit::fixture!();
    let mut node = with_image(alone(dir.path(), options("")));
    node.launch();
    wait_for("the image's file", || text(at(&node, "shipped")) == "image");
    fs::remove_file(at(&node, "shipped")).unwrap();
    for refused in [
        fs::remove_dir(node.path("var/state")),
        fs::rename(node.path("var"), node.path("other")),
    ] {
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(libc::EBUSY));
    }
    fs::write(at(&node, "a"), "a").unwrap();
}

#[test]
fn a_release_that_adds_a_place_succeeds_after_its_first_try_was_undone() {
    let dir = litefs_testkit::fixture!();
    let (ports, fail) = (free_ports(3), dir.path().join("fail"));
    let keys = |release: &str, places: &str, migration: &str| {
        format!(
            "release: {release}\ndeploy: {{}}\ndurability: gated\n{places}\
             proxy: {{addr: '127.0.0.1:{}', target: '127.0.0.1:{1}'}}\n\
             exec: [{{cmd: \"sh -c '{migration}'\", migrate: true}}, \
             {{cmd: python3 -m http.server -b 127.0.0.1 {1}}}]",
            ports[1], ports[2]
        )
    };
    let mut node = with_image(Node::elector(
        dir.path(),
        0,
        &ports[..1],
        Options::default(),
    ));
    node.options.keys = keys("v1", "places: [first]\n", "echo a >first/a");
    node.launch();
    wait_for("the first release", || says(&node, "current v1"));
    node.stop();

    fs::write(&fail, "").unwrap();
    let migration = format!("echo b >>var/state/b && test ! -e {}", fail.display());
    node.options.keys = keys("v2", "places: [first, var/state]\n", &migration);
    node.launch();
    wait_for("the undo", || says(&node, "failed and undone"));
    fs::remove_file(fail).unwrap();
    wait_for("the second release", || says(&node, "current v2"));
    assert_eq!(
        [text(at(&node, "b")), text(at(&node, "shipped"))],
        ["b\n", "image"]
    );
    let work_dir = std::process::Command::new("pwd")
        .arg("-P")
        .current_dir(at(&node, ""))
        .output();
    assert!(work_dir.unwrap().stdout.ends_with(b"/var/state\n"));
}

#[test]
fn a_program_that_outlives_the_daemon_in_a_place_is_cut_off_and_its_commit_stays() {
    let dir = litefs_testkit::fixture!();
    if !crate::survivors::is_on_ext4(dir.path()) {
        return;
    }
    let mut node = alone(dir.path(), options(""));
    node.launch();
    let db = Connection::open(at(&node, "app.db")).unwrap();
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE t(x); INSERT INTO t VALUES (7)";
    db.execute_batch(sql).unwrap();
    node.kill();
    node.launch();
    assert!(node.log().contains("): var/state/app.db"), "{}", node.log());
    assert!(db.execute("INSERT INTO t VALUES (8)", []).is_err());
    drop(db);
    let db = Connection::open(at(&node, "app.db")).unwrap();
    assert_eq!(
        db.query_row("SELECT sum(x) FROM t", [], |row| row.get(0)),
        Ok(7)
    );
}

#[test]
fn a_place_that_would_hide_a_database_or_a_mount_is_refused() {
    let dir = litefs_testkit::fixture!();
    let mut node = with_image(alone(dir.path(), options("")));
    let inner = crate::writeback::SmallDisk::mount(&at(&node, "keys"), c"size=1m");
    assert!(refusal(&mut node).contains("would hide the mount at"));
    drop(inner);
    let db = Connection::open(at(&node, "old.db")).unwrap();
    db.execute_batch("CREATE TABLE t(x)").unwrap();
    assert!(refusal(&mut node).contains("would hide the database old.db"));
}

#[test]
fn a_database_that_was_made_below_the_mount_beside_its_namesake_is_named() {
    let dir = litefs_testkit::fixture!();
    let mut node = alone(dir.path(), Options::default());
    node.launch();
    node.open("a.db")
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    node.stop();
    let bare = Connection::open(node.path("a.db")).unwrap();
    bare.execute_batch("CREATE TABLE u(x)").unwrap();
    drop(bare);
    node.launch();
    assert!(node.log().contains("the mount hides this database"));
}

#[test]
fn a_new_node_does_not_begin_empty_beside_a_database_in_its_data_directory() {
    let dir = litefs_testkit::fixture!();
    let mut node = alone(dir.path(), Options::default());
    fs::create_dir_all(node.data()).unwrap();
    let db = Connection::open(node.data().join("shop.db")).unwrap();
    db.execute_batch("CREATE TABLE t(x)").unwrap();
    assert!(refusal(&mut node).contains("shop.db lies in data.dir"));
}

#[test]
fn a_promoted_command_waits_for_the_links_of_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (ports, binary) = (free_ports(2), env!("CARGO_BIN_EXE_litefs"));
    let keys = format!(
        "files: {{paths: [var]}}\nexec: [{{cmd: {binary} link var/state mnt/var/state, \
         if-primary: true}}, {{cmd: sleep 600, if-primary: true}}]\n"
    );
    let node = |no| {
        let options = Options {
            keys: keys.clone(),
            ..Options::default()
        };
        let node = with_image(Node::elector(dir.path(), no, &ports, options));
        (0..200).for_each(|file| fs::write(at(&node, &format!("{no}-{file}")), "").unwrap());
        node
    };
    let mut nodes = [node(0), node(1)];
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    for node in &nodes {
        let new = at(node, "new").display().to_string();
        let script = format!("echo x >>{new}");
        let url = format!("--url=http://127.0.0.1:{}", node.port);
        let mut command = std::process::Command::new(binary);
        command.args(["run", &url, "--promote", "--", "sh", "-c", &script]);
        assert!(command.status().unwrap().success());
    }
    assert_eq!(text(nodes[1].path("var/state/new")), "x\nx\n");
}

#[test]
fn a_link_is_bound_again_after_its_directory_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        mkdir media mount && mount --bind media media
        "$0" link media mount/media && rm -r mount/media
        "$0" link media mount/media && echo new >media/file && cat mount/media/file"#;
    let output = std::process::Command::new("unshare")
        .args(["-rm", "sh", "-ec", script, env!("CARGO_BIN_EXE_litefs")])
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert_eq!(output.stdout, b"new\n", "{output:?}");
}
