//! Encryption at rest, as an operator uses it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::election::create;
use crate::harness::{Node, Options, assert_same, first_in_log, wait_for};
use crate::lost::{Former, id, insert, json, list, lost};

/// Nothing in it repeats, so compression leaves it readable.
const MARKER: &str = "Zq8xW3vK7pLm2RtY9bNc";
const OLD: &str = "old-key-0123456789abcdef0123456789";
const NEW: &str = "new-key-0123456789abcdef0123456789";

/// Writes the key file, and returns the options of a node that uses it.
fn with_keys(dir: &Path, lines: &[&str]) -> Options {
    let mut data_keys = ", segment-size: 64KiB, retain-without-replicas: true".to_owned();
    if !lines.is_empty() {
        fs::write(dir.join("key"), lines.join("\r\n")).unwrap();
        data_keys += &format!(", encryption-key-file: {}/key", dir.display());
    }
    Options {
        data_keys,
        ..Options::default()
    }
}

/// Reads all files below a directory, except those that the mount shows.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() && !path.ends_with("files") {
            all.extend(files(&path));
        } else if let Ok(bytes) = fs::read(&path) {
            all.insert(path, bytes);
        }
    }
    all
}

fn readable(node: &Node) -> Vec<PathBuf> {
    let mut all = files(&node.data());
    all.retain(|_, bytes| String::from_utf8_lossy(bytes).contains(MARKER));
    all.into_keys().collect()
}

#[test]
fn a_replica_catches_up_from_the_encrypted_log_of_a_killed_primary() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary_with(dir.path(), with_keys(dir.path(), &[OLD]));
    let mut replica =
        Node::replica_with(dir.path(), "replica", &primary, with_keys(dir.path(), &[]));
    let db = create(&primary, "a.db", "delete");
    // With this much, the log is shorter than a snapshot.
    db.execute_batch("INSERT INTO t(v) VALUES(zeroblob(4000000))")
        .unwrap();
    assert_same(&primary, &replica, "a.db");
    replica.stop();
    let first = first_in_log(&replica.meta("a.db"));
    for _ in 0..12 {
        insert(&db, MARKER);
        db.execute_batch("INSERT INTO t(v) VALUES(randomblob(30000))")
            .unwrap();
    }
    drop(db);
    wait_for("compaction", || {
        files(&primary.meta("a.db").join("ltx")).len() > 1
    });
    primary.kill();
    assert_eq!(readable(&primary), [""; 0].map(PathBuf::from));
    primary.launch();
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    replica.stop();
    assert_eq!(
        first_in_log(&replica.meta("a.db")),
        first,
        "a snapshot resets the log"
    );
    assert!(!readable(&replica).is_empty(), "the replica has no key");
}

#[test]
fn diverged_transactions_stay_usable_through_every_change_of_the_key() {
    let dir = litefs_testkit::fixture!();
    let dir = dir.path();
    let sql = format!("INSERT INTO t(v) VALUES('{MARKER}'), (hex(zeroblob(50000)))");
    let mut pair = Former::start(dir, with_keys(dir, &[OLD]), "wal", &sql);
    let wrote = pair.part();
    let mut differing = None;
    let stages = [&[OLD][..], &[NEW, OLD], &[NEW], &["none", NEW], &[], &[OLD]];
    for (i, lines) in stages.into_iter().enumerate() {
        pair.former.options = with_keys(dir, lines);
        pair.former.launch();
        pair.check(dir, 0, &wrote, &format!("{lines:?}"));
        let node = &mut pair.former;
        let entry = list(node).remove(0);
        assert!(entry["note"].is_null(), "{entry}");
        let pages = json(node, &["show", id(&entry), "--pages"])["differingPages"].clone();
        assert!(pages.is_array() && *differing.get_or_insert(pages.clone()) == pages);
        let out = dir.join(format!("ltx-{i}"));
        let output = lost(
            node,
            &["export", id(&entry), "--ltx", "-o", out.to_str().unwrap()],
        );
        assert!(output.status.success(), "{output:?}");
        litefs_ltx::verify(&files(&out).pop_first().unwrap().1).unwrap();
        node.stop();

        let is_on = lines.first().is_some_and(|line| *line != "none");
        assert_eq!(readable(node).is_empty(), is_on, "{lines:?}");
        assert_eq!(node.log().contains("needs only the first key"), is_on);
        assert!(!node.log().contains(OLD) && !node.log().contains(NEW));
        // This is the first thing that a version without encryption does.
        assert_eq!(fs::create_dir_all(node.data().join("tmp")).is_err(), is_on);
    }
    pair.former.launch();
    let node = &pair.former;
    let (url, out) = (
        format!("http://127.0.0.1:{}", node.port),
        dir.join("export.db"),
    );
    let mut export = std::process::Command::new(env!("CARGO_BIN_EXE_litefs"));
    let output = export
        .args(["export", "-url", &url, "-name", "a.db"])
        .arg(out)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(
        lost(node, &["discard", id(&list(node)[0]), "--yes"])
            .status
            .success()
    );
    assert!(list(node).is_empty());
}

#[test]
fn a_missing_or_wrong_key_refuses_the_start_and_changes_nothing() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary_with(dir.path(), with_keys(dir.path(), &[OLD]));
    insert(&create(&node, "a.db", "delete"), MARKER);
    let pos = node.pos("a.db");
    node.stop();
    let before = files(&node.data());
    for (lines, more, why) in [
        (&[][..], "", "it is not set, but"),
        (&[], ", encryption-key-file: $NOT_SET", "variable NOT_SET"),
        (&[], ", encryption-key-file: ''", "it is empty"),
        (&[], ", encryption-key-file: no-such-key", "No such file"),
        (&[NEW], "", "which is not in"),
        (&["none"], "", "which is not in"),
        (&[""], "", "there is no key in it"),
    ] {
        node.options = with_keys(dir.path(), lines);
        node.options.data_keys += more;
        node.spawn();
        assert!(!node.wait_until_ready_or_ended());
        assert_eq!(node.child.take().unwrap().wait().unwrap().code(), Some(2));
        let log = node.log();
        assert!(
            log.contains("data.encryption-key-file") && log.contains(why),
            "{log}"
        );
        assert!(files(&node.data()) == before, "{why}");
    }
    node.options = with_keys(dir.path(), &[OLD]);
    node.launch();
    assert_eq!(node.pos("a.db"), pos);
}
