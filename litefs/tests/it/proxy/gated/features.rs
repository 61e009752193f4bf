//! The gate beside equal positions, copied files, imports and branches.

use std::fs;

use super::*;

/// Makes a database outside the mount.
fn template(dir: &Path, mode: &str) -> std::path::PathBuf {
    let path = dir.join(format!("{mode}.template"));
    let sql = format!("PRAGMA journal_mode={mode}; CREATE TABLE t AS SELECT 'copied' v");
    let db = rusqlite::Connection::open(&path).unwrap();
    db.execute_batch(&sql).unwrap();
    path
}

/// Sends an import, and leaves its response unread.
fn import(node: &Node, name: &str, from: &Path) -> std::os::unix::net::UnixStream {
    let (mut tcp, bytes) = (
        crate::callers::as_owner(node.port).unwrap(),
        fs::read(from).unwrap(),
    );
    let head = format!("Host: localhost\r\nContent-Length: {}", bytes.len());
    write!(tcp, "POST /import?name={name} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    tcp.write_all(&bytes).unwrap();
    tcp
}

impl Gated {
    /// Waits until a mark on the primary is confirmed.
    fn until_confirmed(&self, primary: usize) {
        wait_for("a majority", || self.wait(primary, "timeout=5s") == 200);
    }
}

#[test]
#[ignore = "nightly"]
fn a_lost_commit_is_not_confirmed_by_an_equal_one_of_the_next_primary() {
    let dir = litefs_testkit::fixture!();
    // A large transaction resets the next primary's log. A restart leaves it only its files.
    for afterwards in ["nothing", "reset", "restart"] {
        let mut world = Gated::start(&dir.path().join(afterwards), 3, "", "memory: 32MiB\n");
        let old = world.cluster.primary();
        let (others, history) = (world.cluster.others(old), world.read(old, "/history"));
        others.iter().for_each(|i| world.cluster.nodes[*i].kill());
        let mut write = world.send(old, "POST /?a.db", "same");
        world.wait_for_row(old, "a.db", "same");
        let lost_at = world.cluster.nodes[old].pos("a.db");

        world.suspend(&[old]);
        let next = world.elect(&others, &others);
        world.add(next, "a.db", "same");
        assert_eq!(world.cluster.nodes[next].pos("a.db"), lost_at);
        if afterwards != "nothing" {
            let db = world.cluster.nodes[next].open("a.db");
            let large = "CREATE TABLE report AS SELECT zeroblob(10000000)";
            db.execute_batch(large).unwrap();
            world.until_confirmed(next);
        }
        if afterwards == "restart" {
            others.iter().for_each(|i| world.cluster.nodes[*i].kill());
            world.elect(&others, &others);
        }
        world.resume(&[old]);

        assert_eq!(read_answer(&mut write).unwrap().status, 502, "{afterwards}");
        let lost = world.cluster.nodes[old].meta("a.db").join("lost");
        wait_for("the diverged transaction", || lost.exists());
        assert_eq!(world.wait(old, &format!("history={history}")), 409);
        world.cluster.assert_same("a.db");
    }
}

#[test]
#[ignore = "nightly"]
fn a_mark_covers_files_that_were_just_copied_renamed_or_emptied() {
    let dir = litefs_testkit::fixture!();
    let (wal, journal) = (template(dir.path(), "wal"), template(dir.path(), "delete"));
    for (name, fuse_keys) in [("default", ""), ("cached", ", passthrough: \"off\"")] {
        // Among replicated files, a copy is one of them until SQLite opens it.
        let keys = "files: {paths: [uploads]}\n";
        let world = Gated::start(&dir.path().join(name), 3, fuse_keys, keys);
        let primary = world.cluster.primary();
        let (others, node) = (world.cluster.others(primary), &world.cluster.nodes[primary]);
        let copy = |from, to: &str| _ = fs::copy(from, node.path(to)).unwrap();
        #[expect(clippy::disallowed_methods, reason = "what a user does in the mount")]
        let rename = |from, to| fs::rename(node.path(from), node.path(to)).unwrap();
        fs::create_dir(node.path("dir")).unwrap();
        let changes: [(&str, bool, &dyn Fn()); 6] = [
            ("wal.db", true, &|| copy(&wal, "wal.db")),
            ("dir/b.db", true, &|| copy(&journal, "dir/b.db")),
            ("moved/b.db", true, &|| rename("dir", "moved")),
            ("c.db", true, &|| rename("wal.db", "c.db")),
            ("c.db", true, &|| copy(&journal, "c.db")),
            ("c.db", false, &|| drop(fs::File::create(node.path("c.db")))),
        ];
        for (db, is_there, change) in changes {
            world.suspend(&others);
            change();
            assert_eq!(world.wait(primary, "timeout=100ms"), 504, "{name} {db}");
            world.resume(&others);
            world.until_confirmed(primary);
            assert_eq!(node.pos(db).is_some(), is_there, "{name} {db}");
        }

        world.suspend(&others);
        fs::write(node.path("picture.png"), "no database").unwrap();
        let _open = fs::File::create(node.path("lock")).unwrap();
        let status = world.wait(primary, "timeout=2s");
        world.resume(&others);
        assert_eq!(status, 200, "ordinary files hold no output");
    }
}

#[test]
#[ignore = "nightly"]
fn an_import_waits_for_a_majority_and_holds_output_only_once_a_program_opens_it() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 3, "", "");
    let primary = world.cluster.primary();
    let (others, node) = (world.cluster.others(primary), &world.cluster.nodes[primary]);
    let template = template(dir.path(), "delete");
    world.until_confirmed(primary);

    world.suspend(&others);
    let mut imported = import(node, "new.db", &template);
    wait_for("the import's commit", || node.pos("new.db").is_some());
    assert_eq!(world.read(primary, "/?a.db"), "old;");
    drop(node.open("new.db"));
    assert_eq!(world.wait(primary, "timeout=100ms"), 504);
    assert!(is_silent(&imported));
    world.resume(&others);
    assert_eq!(read_answer(&mut imported).unwrap().status, 200);

    world.suspend(&others);
    let answer = read_answer(&mut import(node, "a.db", &template)).unwrap();
    world.resume(&others);
    assert_eq!(answer.status, 409, "{answer:?}");
    assert!(answer.body.contains("before a majority"), "{answer:?}");
}

#[test]
fn a_removal_is_confirmed_by_a_replica_that_never_had_the_database() {
    let dir = litefs_testkit::fixture!();
    // Among replicated files, a copy becomes a database only at its first use.
    let mut world = Gated::start(dir.path(), 3, "", "files: {paths: []}\n");
    let primary = world.cluster.primary();
    let others = world.cluster.others(primary);
    world.cluster.nodes[others[0]].stop();
    world.suspend(&others[1..]);
    let node = &world.cluster.nodes[primary];
    fs::copy(template(dir.path(), "delete"), node.path("brief.db")).unwrap();
    wait_for("the copy's commit", || node.pos("brief.db").is_some());
    fs::remove_file(node.path("brief.db")).unwrap();
    assert_eq!(world.wait(primary, "timeout=100ms"), 504);

    world.cluster.nodes[others[0]].spawn();
    world.cluster.nodes[others[0]].wait_until_ready();
    world.until_confirmed(primary);
    world.until_confirmed(others[0]);
    world.resume(&others[1..]);
}

#[test]
fn a_database_without_a_commit_holds_no_output_when_the_role_comes_back() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 3, "", "");
    let primary = world.cluster.primary();
    let db = world.cluster.nodes[primary].open("empty.db");
    db.execute_batch("BEGIN; CREATE TABLE t(v); ROLLBACK")
        .unwrap();
    drop(db);
    world.cluster.promote(world.cluster.others(primary)[0]);
    world.cluster.promote(primary);
    world.until_confirmed(primary);
}
