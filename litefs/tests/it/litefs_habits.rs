//! What scripts, dashboards and configurations that were written for LiteFS 0.5 rely on.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::cli_cluster::succeeds;
use crate::find_program;
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, wait_for};

const LITEFS: &str = env!("CARGO_BIN_EXE_litefs");

/// Starts a primary and a replica that have a.db.
fn pair(dir: &Path) -> (Node, Node) {
    let primary = Node::primary(dir, "");
    let replica = Node::replica(dir, "replica", &primary, "");
    primary
        .open("a.db")
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    assert_same(&primary, &replica, "a.db");
    (primary, replica)
}

#[test]
fn info_promote_and_metrics_answer_as_in_litefs() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path());
    for (node, status, commits) in [(&primary, 200, 1), (&replica, 409, 0)] {
        let info = node.ask("GET", "/info").unwrap();
        assert!(
            info.contains(r#""primary":{"hostname":"primary"}"#),
            "{info}"
        );
        let promoted = node.ask("POST", "/promote").unwrap();
        assert!(
            promoted.starts_with(&format!("HTTP/1.1 {status}")),
            "{promoted}"
        );
        let metrics = node.ask("GET", "/metrics").unwrap();
        for sample in [
            &format!("litefs_db_commit_count{{db=\"a.db\"}} {commits}\n"),
            "litefs_lag_seconds ",
            "litefs_db_lag_seconds{",
            "litefs_db_ltx_count{",
            "litefs_db_ltx_bytes{",
            "litefs_db_ltx_reap_count{",
            "litefs_http_frame_send_count ",
            "process_cpu_seconds_total ",
            "process_resident_memory_bytes ",
            "process_open_fds ",
        ] {
            assert!(
                metrics.contains(&format!("\n{sample}")),
                "{sample}\n{metrics}"
            );
        }
    }
    assert!(succeeds(&primary, &["promote"]).contains("already"));
}

#[test]
fn events_have_one_line_for_each_position_and_no_other() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let mut tcp = std::net::TcpStream::connect(("127.0.0.1", primary.port)).unwrap();
    tcp.set_read_timeout(Some(PATIENCE)).unwrap();
    // HTTP/1.0 has no lengths of chunks between the lines.
    tcp.write_all(b"GET /events HTTP/1.0\r\n\r\n").unwrap();
    let lines = BufReader::new(tcp).lines().map(Result::unwrap);
    let body = lines.skip_while(|line| !line.is_empty()).skip(1);
    let mut events = body.map(|line| serde_json::from_str::<Value>(&line).unwrap());
    assert_eq!(events.next().unwrap()["type"], "init");
    let db = primary.open("a.db");
    db.execute_batch("PRAGMA synchronous=off; CREATE TABLE t(x)")
        .unwrap();
    db.execute_batch(&"INSERT INTO t VALUES(1);".repeat(50))
        .unwrap();
    drop(db);
    fs::remove_file(primary.path("a.db")).unwrap();
    for txid in 1..=52 {
        let event = events.next().unwrap();
        assert_eq!(event["data"]["txID"], format!("{txid:016x}"), "{event}");
        assert_eq!(event["data"]["commit"] == 0, txid == 52, "{event}");
    }
}

#[test]
fn an_export_is_the_database_byte_by_byte_on_every_node() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path());
    let file = dir.path().join("export");
    for mode in ["wal", "delete"] {
        let mut db = primary.open(mode);
        db.execute_batch(&format!("PRAGMA journal_mode={mode}; CREATE TABLE t(x)"))
            .unwrap();
        assert_same(&primary, &replica, mode);
        // With a reader, the next transactions stay in the replica's WAL.
        let _reader = replica.open(mode);
        db.execute_batch("CREATE TABLE u(x); INSERT INTO t VALUES(randomblob(20000))")
            .unwrap();
        assert_same(&primary, &replica, mode);
        let pages = db.serialize("main").unwrap().to_vec();
        for node in [&primary, &replica] {
            succeeds(node, &["export", "--name", mode, file.to_str().unwrap()]);
            let exported = fs::read(&file).unwrap();
            assert_eq!(exported[..100], pages[..100], "{mode}");
            assert!(exported == pages, "{mode}");
        }
    }
}

#[test]
fn a_pos_file_that_was_copied_in_does_not_hide_the_position() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    for name in ["a.db-pos", "temporary"] {
        fs::write(node.path(name), "0000000000000063/8000000000000001\n").unwrap();
    }
    #[expect(clippy::disallowed_methods, reason = "what rsync does in the mount")]
    fs::rename(node.path("temporary"), node.path("b.db-pos")).unwrap();
    let is_real = |name| node.pos(name).unwrap().starts_with("0000000000000001/");
    for name in ["b.db", "a.db"] {
        node.open(name).execute_batch("CREATE TABLE t(x)").unwrap();
    }
    assert!(is_real("a.db"));
    wait_for("the position of b.db", || is_real("b.db"));
}

#[test]
fn a_command_in_one_word_is_split_unless_it_names_a_file() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary(dir.path(), "");
    node.stop();
    let program = dir.path().join("my program");
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
    for (word, code) in [("sh -c 'exit 7'", 7), (program.to_str().unwrap(), 0)] {
        let mut mount = Command::new(LITEFS);
        mount.args(["mount", "--", word]).current_dir(&node.dir);
        assert_eq!(mount.output().unwrap().status.code(), Some(code), "{word}");
    }
}

#[test]
fn the_halt_lock_of_run_needs_no_api() {
    let dir = litefs_testkit::fixture!();
    let Some(sqlite) = find_program("sqlite3", "SQLITE3") else {
        return;
    };
    let (primary, replica) = pair(dir.path());
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, db) = (
        format!("http://{}", silent.local_addr().unwrap()),
        replica.path("a.db"),
    );
    let mut run = Command::new(LITEFS);
    run.args(["run", "-url", &url, "-with-halt-lock-on"])
        .arg(&db)
        .arg("--");
    run.args([sqlite, db]).arg("INSERT INTO t VALUES(1)");
    assert!(run.status().unwrap().success());
    assert_eq!(primary.open("a.db").execute("DELETE FROM t", []), Ok(1));
}

#[test]
#[ignore = "nightly"]
fn with_promote_each_node_is_the_primary_throughout_its_migration() {
    let dir = litefs_testkit::fixture!();
    if find_program("sqlite3", "SQLITE3").is_none() {
        return;
    }
    // No busy timeout. The pause is the time in which another node must not take the role.
    let migration = "sqlite3 mnt/a.db 'CREATE TABLE IF NOT EXISTS t(x)'; sleep 1\n\
                     sqlite3 mnt/a.db 'INSERT INTO t VALUES(1)'; touch migrated\n";
    fs::write(dir.path().join("migrate"), migration).unwrap();
    let options = Options {
        lease_keys: ", promote: true, ttl: 2s".into(),
        keys: "exec: [{cmd: sh -e ../migrate, if-candidate: true}, {cmd: sleep 600}]\n".into(),
        ..Options::default()
    };
    let ports = crate::harness::free_ports(3);
    let start = |index| {
        let mut node = Node::elector(dir.path(), index, &ports, options.clone());
        node.options.current_dir = Some(node.dir.clone());
        node.spawn();
        node
    };
    let cluster = Cluster {
        nodes: (0..3).map(start).collect(),
    };
    for node in &cluster.nodes {
        wait_for("the migration", || node.dir.join("migrated").exists());
        assert!(!node.log().contains("program failed"), "{}", node.log());
    }
    let db = cluster.nodes[cluster.primary()].open("a.db");
    assert_eq!(db.execute("DELETE FROM t", []), Ok(3));
}
