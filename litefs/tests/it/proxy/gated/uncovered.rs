//! A process whose calls do not wait has each synced commit wait. The tests' process is one.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use super::calls::assert_is_unconfirmed;
use super::valves::{Valves, Way};
use super::*;

const FULL: &str = "PRAGMA journal_mode=wal; PRAGMA synchronous=full";
const INSERT: &str = "INSERT INTO t VALUES('claim')";
const FUSE_PATHS: [&str; 2] = ["", ", passthrough: \"off\""];

/// Opens a database, and returns a function that begins a commit on a thread of its own.
fn prepare(node: &Node, name: &str, pragmas: &str) -> impl FnOnce() -> Receiver<bool> + use<> {
    let db = node.open(name);
    let table = "CREATE TABLE IF NOT EXISTS t(v)";
    db.execute_batch(&format!("{pragmas}; {table}")).unwrap();
    move || {
        let (sender, has_succeeded) = channel();
        std::thread::spawn(move || {
            let is_ok = db.execute_batch(INSERT).is_ok();
            drop(db);
            sender.send(is_ok)
        });
        has_succeeded
    }
}

fn rows(node: &Node) -> String {
    let sql = "SELECT group_concat(v) FROM t";
    node.open("a.db")
        .query_row(sql, [], |row| row.get(0))
        .unwrap()
}

/// Starts a commit of `a.db` in another process, and returns once it is logged.
fn begin_in_shell(node: &Node, mut shell: Command) -> Child {
    let before = node.pos("a.db");
    shell.arg(node.path("a.db")).args([FULL, INSERT]);
    let child = shell.stdout(Stdio::null()).spawn().unwrap();
    wait_for("the commit in the log", || node.pos("a.db") != before);
    child
}

#[test]
fn each_synced_commit_waits_for_a_majority_while_readers_go_on() {
    for (fuse_keys, forwarding) in FUSE_PATHS
        .into_iter()
        .zip(["off", "sqlite-preload"])
        .chain([(FUSE_PATHS[0], "sqlite"), (FUSE_PATHS[1], "off")])
    {
        let (dir, keys) = (
            litefs_testkit::fixture!(),
            format!("write-forwarding: {forwarding}\n"),
        );
        let site = Gated::start(dir.path(), 2, fuse_keys, &keys);
        let primary = site.cluster.primary();
        let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
        // A journal's removal holds its directory while it waits.
        let directories = ["delete", "persist", "truncate"];
        directories
            .iter()
            .for_each(|it| std::fs::create_dir(node.path(it)).unwrap());
        let waiting = [
            ("a.db", FULL),
            ("memory.db", "PRAGMA journal_mode=memory"),
            ("delete/a.db", "PRAGMA journal_mode=delete"),
            ("persist/a.db", "PRAGMA journal_mode=persist"),
            ("truncate/a.db", "PRAGMA journal_mode=truncate"),
        ];
        let commits = waiting.map(|(name, pragmas)| prepare(node, name, pragmas));
        let normal = "PRAGMA journal_mode=wal; PRAGMA synchronous=normal";
        let unsynced = prepare(node, "normal.db", normal);
        // The sync holds the WAL's inode, which root's open needs for its `fchown`.
        let reader = node.open("a.db");
        let count = || reader.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, u8>(0));
        assert_eq!(count(), Ok(1));
        other.suspend();
        let commits = commits.map(|begin| begin());
        assert!(unsynced().recv().unwrap());
        assert_is_unconfirmed(node);
        assert_eq!(count(), Ok(1));
        let ended = commits.each_ref().map(|it| it.try_recv().ok());
        assert_eq!(ended, [None; 5], "{forwarding}{fuse_keys}");
        other.resume();
        for ((name, _), commit) in waiting.into_iter().zip(commits) {
            assert!(commit.recv().unwrap(), "{name}");
            site.wait_for_row(1 - primary, name, "claim");
            site.cluster.assert_same(name);
        }
        assert!(!node.log().contains("comparing all pages"));
    }
}

#[test]
fn the_commit_of_a_program_that_is_killed_in_its_wait_takes_place_on_all_nodes() {
    for fuse_keys in FUSE_PATHS {
        let dir = litefs_testkit::fixture!();
        let site = Gated::start(dir.path(), 2, fuse_keys, "write-forwarding: off\n");
        let primary = site.cluster.primary();
        let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
        // This keeps the wal-index, and has a snapshot from before that commit.
        let stays = node.open("a.db");
        stays.execute_batch("BEGIN; SELECT * FROM t").unwrap();
        other.suspend();
        let mut shell = begin_in_shell(node, Command::new("sqlite3"));
        shell.kill().unwrap();
        other.resume();
        shell.wait().unwrap();
        assert_eq!(
            site.wait(primary, "timeout=10s"),
            200,
            "nothing has read since"
        );
        let next = "INSERT INTO t VALUES('next')";
        assert!(stays.execute_batch(next).is_err());
        stays.execute_batch(&format!("ROLLBACK; {next}")).unwrap();
        site.cluster.wait_until_level("a.db");
        assert_eq!([node, other].map(rows), ["old,claim,next"; 2]);
        assert!(!node.log().contains("comparing all pages"));
    }
}

#[test]
fn no_checkpoint_and_no_close_takes_back_a_failed_commit_that_other_nodes_have() {
    for fuse_keys in FUSE_PATHS {
        let dir = litefs_testkit::fixture!();
        let site = Gated::start(dir.path(), 2, fuse_keys, "write-forwarding: off\n");
        let primary = site.cluster.primary();
        let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
        let mut expected = "old".to_owned();
        // A close that does not sync meets the refusal at the removal of the WAL.
        for next in ["wal_checkpoint(truncate)", "synchronous", "synchronous=off"] {
            let db = node.open("a.db");
            db.execute_batch(INSERT).unwrap();
            crate::killed_writers::kill_a_writer(dir.path(), &node.path("a.db"));
            let ran = db.execute_batch(&format!("PRAGMA {next}"));
            assert_eq!(ran.is_err(), next.starts_with("wal"), "{next}{fuse_keys}");
            drop(db);
            expected += ",claim,killed";
            assert_eq!(rows(node), expected, "{next}{fuse_keys}");
            assert_eq!(site.wait(primary, "timeout=10s"), 200);
            site.cluster.wait_until_level("a.db");
            assert_eq!(rows(other), expected, "{next}{fuse_keys}");
        }
        assert!(!node.meta("a.db").join("lost").exists(), "{}", node.log());
    }
}

#[test]
fn a_commit_fails_once_its_node_has_lost_the_role() {
    for (fuse_keys, pragmas) in [
        (FUSE_PATHS[0], FULL),
        (FUSE_PATHS[1], FULL),
        (FUSE_PATHS[0], "PRAGMA journal_mode=delete"),
    ] {
        let dir = litefs_testkit::fixture!();
        let mut site = Gated::start(dir.path(), 3, fuse_keys, "");
        let old = site.cluster.primary();
        let others = site.cluster.others(old);
        let begin = prepare(&site.cluster.nodes[old], "b.db", pragmas);
        others.iter().for_each(|it| site.cluster.nodes[*it].kill());
        assert!(!begin().recv().unwrap());
        site.suspend(&[old]);
        let new = site.elect(&others, &others);
        site.resume(&[old]);
        // No further commit is needed to release its responses.
        wait_for("all commits of the former primary to be decided", || {
            site.wait(old, "timeout=1s") == 200
        });
        site.add(new, "b.db", "new");
        site.wait_for_row(old, "b.db", "new");
        site.cluster.assert_same("b.db");
        assert_eq!(site.read(old, "/?b.db"), "new;");
        assert!(!site.cluster.nodes[old].log().contains("was overwritten"));
    }
}

#[test]
fn a_connection_that_overwrites_its_failed_commit_has_the_next_one_on_all_nodes() {
    // The next commit has fewer frames, or more.
    for next_len in [1, 40_000] {
        let dir = litefs_testkit::fixture!();
        let (valves, keys) = (Arc::new(Valves::default()), "write-forwarding: off\n");
        let site = Gated::start_with(dir.path(), 2, "", keys, |nodes| valves.install(nodes));
        let primary = site.cluster.primary();
        let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
        let db = node.open("a.db");
        db.execute_batch("CREATE TABLE blobs(v)").unwrap();
        let mut select = db.prepare("SELECT * FROM t").unwrap();
        let mut open_rows = select.query([]).unwrap();
        assert!(open_rows.next().unwrap().is_some());
        valves.close(primary, &[1 - primary], Way::Acks);
        assert!(
            db.execute_batch("INSERT INTO blobs VALUES(randomblob(20000))")
                .is_err()
        );
        valves.open();
        assert_eq!(site.wait(primary, "timeout=30s"), 200);
        let next = format!("INSERT INTO t VALUES(printf('%.{next_len}c', 'x'))");
        db.execute_batch(&next).unwrap();
        assert!(node.log().contains("was overwritten"));
        assert_eq!(node.log().matches("comparing all pages").count(), 1);
        site.cluster.wait_until_level("a.db");
        site.cluster.assert_same("a.db");
        assert_eq!(rows(other).len(), "old,".len() + next_len);
    }
}

#[test]
fn a_program_with_a_private_wal_index_waits_too_and_is_killed_in_place_of_an_error() {
    use std::os::unix::process::ExitStatusExt as _;
    let dir = litefs_testkit::fixture!();
    let mut site = Gated::start(dir.path(), 2, "", "write-forwarding: off\n");
    let primary = site.cluster.primary();
    let node = &site.cluster.nodes[primary];
    drop(prepare(node, "b.db", FULL));
    let shell = |node: &Node| {
        let mut shell = Command::new("sqlite3");
        shell.arg(node.path("b.db")).stdout(Stdio::null());
        shell.args(["PRAGMA locking_mode=exclusive", INSERT]);
        shell.status().unwrap()
    };
    assert!(shell(node).success());
    site.cluster.nodes[1 - primary].kill();
    let ended = shell(&site.cluster.nodes[primary]);
    assert_eq!(ended.signal(), Some(libc::SIGKILL));
}

#[test]
fn a_commit_on_a_replica_waits_for_a_majority_too() {
    let dir = litefs_testkit::fixture!();
    let site = Gated::start(dir.path(), 5, "", "write-forwarding: sqlite\n");
    let primary = site.cluster.primary();
    let others = site.cluster.others(primary);
    let (borrower, rest) = (&site.cluster.nodes[others[0]], &others[1..]);
    let begin = prepare(borrower, "a.db", FULL);
    // A reader there that met a half-written header would ask for the write lock, and so wait.
    let lenders_pos = || site.cluster.nodes[primary].pos("a.db");
    let before = lenders_pos();
    site.suspend(rest);
    let commit = begin();
    wait_for("the commit on both nodes", || {
        lenders_pos() != before && borrower.pos("a.db") == lenders_pos()
    });
    assert_is_unconfirmed(borrower);
    assert_eq!(commit.try_recv().ok(), None);
    site.resume(rest);
    assert!(commit.recv().unwrap());
    site.cluster.wait_until_level("a.db");
    site.cluster.assert_same("a.db");
}

/// Go makes its own system calls, so the library cannot delay them.
#[test]
fn a_program_with_the_symbol_of_cgo_waits_in_its_commit_although_it_has_the_library() {
    const SOURCE: &str = r#"
        #include <sqlite3.h>
        #include <stdio.h>
        void crosscall2(void) {}
        int main(int count, char **words) {
            sqlite3 *db;
            int failure = sqlite3_open(words[2], &db);
            for (int i = 3; i < count; i++) failure |= sqlite3_exec(db, words[i], 0, 0, 0);
            return failure || !fopen(words[1], "w");
        }"#;
    let dir = litefs_testkit::fixture!();
    let [source, program, called] = ["go.c", "go", "called"].map(|it| dir.path().join(it));
    std::fs::write(&source, SOURCE).unwrap();
    let mut cc = Command::new("cc");
    cc.arg(&source)
        .args(["-rdynamic", "-lsqlite3", "-o"])
        .arg(&program);
    assert!(cc.status().unwrap().success());
    let site = Gated::start(dir.path(), 2, "", "write-forwarding: sqlite-preload\n");
    let primary = site.cluster.primary();
    let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
    other.suspend();
    let words = [&program, &called].map(|it| it.to_str().unwrap());
    let mut child = begin_in_shell(node, crate::preload::run(node, &words));
    assert_is_unconfirmed(node);
    assert!(!called.exists());
    other.resume();
    assert!(child.wait().unwrap().success() && called.exists());
}

#[test]
fn a_key_lets_commits_return_at_once() {
    let dir = litefs_testkit::fixture!();
    let site = Gated::start(dir.path(), 2, "", HASTY);
    let primary = site.cluster.primary();
    let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
    let begin = prepare(node, "a.db", FULL);
    other.suspend();
    assert!(begin().recv().unwrap());
    assert_is_unconfirmed(node);
    other.resume();
}
