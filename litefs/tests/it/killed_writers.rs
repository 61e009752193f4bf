//! A writer is killed after it wrote its commit frame, and before the wal-index shows the commit.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use rusqlite::Connection;

use crate::fences::{insert, rows};
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::old_kernels::BOTH_PATHS;

/// With `synchronous=FULL` SQLite syncs between the commit frame and the wal-index. This program
/// dies in the first sync that follows the write of a page.
const WRITER: &str = r#"
#include <signal.h>
#include <sqlite3.h>
#include <sys/syscall.h>
#include <unistd.h>
static int has_written_page;
ssize_t pwrite64(int fd, const void *data, size_t len, off_t offset) {
    has_written_page |= len == 4096;
    return syscall(SYS_pwrite64, fd, data, len, offset);
}
int fsync(int fd) { return has_written_page ? raise(SIGKILL) : 0; }
int fdatasync(int fd) { return fsync(fd); }
int main(int argc, char **argv) {
    sqlite3 *db;
    sqlite3_open(argv[1], &db);
    sqlite3_busy_timeout(db, 30000);
    return sqlite3_exec(db, "PRAGMA synchronous=FULL; INSERT INTO t VALUES('killed')", 0, 0, 0);
}
"#;

pub(crate) fn kill_a_writer(dir: &Path, database: &Path) {
    let program = dir.join("writer");
    if !program.exists() {
        std::fs::write(dir.join("writer.c"), WRITER).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-rdynamic", "-o", "writer", "writer.c", "-lsqlite3"]);
        assert!(compile.current_dir(dir).status().unwrap().success());
    }
    let status = Command::new(program).arg(database).status().unwrap();
    assert_eq!(status.signal(), Some(libc::SIGKILL), "{status}");
}

fn create(node: &Node, name: &str) -> Connection {
    let db = node.open(name);
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('first')")
        .unwrap();
    db
}

#[test]
fn a_commit_that_the_wal_index_never_showed_reaches_no_replica() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let primary = Node::primary(dir.path(), keys);
        let replica = Node::replica(dir.path(), "replica", &primary, keys);
        let db = create(&primary, "a.db");
        let before = primary.pos("a.db");
        kill_a_writer(dir.path(), &primary.path("a.db"));
        assert_eq!(primary.pos("a.db"), before, "{keys}");
        insert(&db, "next").unwrap();
        assert_same(&primary, &replica, "a.db");
        assert_eq!(rows(&replica.open("a.db")), ["first", "next"], "{keys}");
    }
}

#[test]
#[ignore = "nightly"]
fn a_killed_writers_commit_that_a_majority_has_stays_whatever_comes_next() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            fuse_keys: keys.into(),
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let nexts = ["write", "restart", "truncate", "close", "handoff"].into_iter();
        for (next, is_first_in_wal) in nexts.flat_map(|next| [(next, false), (next, true)]) {
            let name = format!("{next}-{is_first_in_wal}.db");
            let primary = cluster.primary();
            let db = create(&cluster.nodes[primary], &name);
            if is_first_in_wal {
                db.execute_batch("PRAGMA wal_checkpoint(truncate)").unwrap();
            }
            kill_a_writer(dir.path(), &cluster.nodes[primary].path(&name));
            match next {
                "write" => {}
                "close" => drop(db),
                "handoff" => cluster.promote(cluster.others(primary)[0]),
                mode => db
                    .execute_batch(&format!("PRAGMA wal_checkpoint({mode})"))
                    .unwrap(),
            }
            wait_for("writes to go on", || {
                insert(&cluster.nodes[cluster.primary()].open(&name), "next").is_ok()
            });
            cluster.assert_same(&name);
            let found = rows(&cluster.nodes[primary].open(&name));
            assert_eq!(found, ["first", "killed", "next"], "{name}{keys}");
        }
    }
}

/// The next program would build a new wal-index, and find the commit.
#[test]
fn a_handoff_ignores_the_wal_index_of_a_killed_writer_that_was_alone() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            fuse_keys: keys.into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let old = cluster.primary();
        let node = &cluster.nodes[old];
        drop(create(node, "a.db"));
        let before = node.pos("a.db");
        kill_a_writer(dir.path(), &node.path("a.db"));
        wait_for("the commit to be captured", || node.pos("a.db") != before);
        cluster.promote(cluster.others(old)[0]);
        cluster.assert_same("a.db");
        assert_eq!(rows(&node.open("a.db")), ["first", "killed"], "{keys}");
    }
}
