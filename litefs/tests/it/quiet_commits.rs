//! Programs with the library commit without the daemon, and are heard whenever they must be.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::election::{count, create};
use crate::harness::{Cluster, Node, Options, wait_for};

const INSERT: &str = "INSERT INTO t(v) VALUES(randomblob(100))";
const OK: i32 = 0;
const IOERR: i32 = 10;

/// Runs each line of its input on one connection, and prints SQLite's result code. With a second
/// argument it seeks and writes, like a SQLite that is built without `USE_PREAD`.
const PROGRAM: &str = r#"
#include <sqlite3.h>
#include <stdio.h>
#include <unistd.h>
static ssize_t seek_and_write(int fd, const void *data, size_t len, off_t at) {
    return lseek(fd, at, SEEK_SET) < 0 ? -1 : write(fd, data, len);
}
int main(int argc, char **argv) {
    sqlite3_vfs *vfs = sqlite3_vfs_find(0);
    for (int i = 0; argc > 2 && i < 2; i++)
        vfs->xSetSystemCall(vfs, i ? "pwrite" : "pwrite64", (sqlite3_syscall_ptr)seek_and_write);
    sqlite3 *db;
    sqlite3_open(argv[1], &db);
    sqlite3_busy_timeout(db, 10000);
    for (char line[999]; fgets(line, sizeof line, stdin); fflush(stdout))
        printf("%d\n", sqlite3_exec(db, line, 0, 0, 0));
}
"#;

struct Program(Child, BufReader<ChildStdout>);

impl Program {
    /// Starts it with the library. Its commits are not synced, so no sync can refuse them.
    fn start(dir: &Path, node: &Node, arguments: &[&str]) -> Program {
        let program = dir.join("program");
        if !program.exists() {
            std::fs::write(dir.join("program.c"), PROGRAM).unwrap();
            let mut compile = Command::new("cc");
            compile.args(["-o", "program", "program.c", "-lsqlite3"]);
            assert!(compile.current_dir(dir).status().unwrap().success());
        }
        let mut command = crate::preload::run(node, &[program.to_str().unwrap()]);
        command.args(arguments).stdin(Stdio::piped());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut program = Program(child, output);
        program.must("PRAGMA synchronous=OFF");
        program
    }

    fn run(&mut self, sql: &str) -> i32 {
        writeln!(self.0.stdin.as_ref().unwrap(), "{sql}").unwrap();
        let mut line = String::new();
        self.1.read_line(&mut line).unwrap();
        line.trim().parse().unwrap()
    }

    fn must(&mut self, sql: &str) {
        assert_eq!(self.run(sql), OK, "{sql}");
    }

    /// Commits until the database has the quiet mark, and returns the number of new rows.
    fn become_quiet(&mut self, node: &Node, name: &str) -> i64 {
        let mut row_count = 0;
        wait_for("the quiet mark", || {
            self.must(INSERT);
            row_count += 1;
            has_mark(node, name)
        });
        row_count
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Reads past the mount, where a close would drop this process's locks.
fn has_mark(node: &Node, name: &str) -> bool {
    let index = std::fs::read(node.data().join(format!("files/{name}-shm")));
    index.is_ok_and(|bytes| bytes.get(120) == Some(&b'q'))
}

/// Starts three voters with a database, or skips the test.
macro_rules! cluster {
    ($dir:expr) => {{
        let options = Options {
            keys: "durability: gated\nwrite-forwarding: sqlite-preload\n".to_owned(),
            ..Options::default()
        };
        let cluster = Cluster::start($dir.path(), 3, &options);
        let primary = cluster.primary();
        if !cluster.nodes[primary].has_passthrough() {
            litefs_testkit::skip!("the mount has no passthrough");
        }
        drop(create(&cluster.nodes[primary], "a.db", "wal"));
        cluster.wait_until_level("a.db");
        (cluster, primary)
    }};
}

fn set_durability(node: &Node, value: &str) -> String {
    let path = format!("/v1/cluster/durability?value={value}");
    node.ask("POST", &path).unwrap()
}

#[test]
fn a_connection_from_a_replicas_time_commits_on_the_primary_while_the_daemon_stands_still() {
    let dir = litefs_testkit::fixture!();
    let (cluster, first) = cluster!(dir);
    let next = cluster.others(first)[0];
    let node = &cluster.nodes[next];
    // A program without the library has the WAL first.
    let shell = node.open("a.db");
    let before = count(&shell);
    let mut program = Program::start(dir.path(), node, &["a.db"]);
    program.must(INSERT);
    assert!(!has_mark(node, "a.db") && !node.data().join("was-primary").exists());
    cluster.promote(next);
    let row_count = program.become_quiet(node, "a.db");
    node.suspend();
    let (done, is_done) = mpsc::channel();
    let committed = std::thread::scope(|scope| {
        scope.spawn(|| done.send(program.run(INSERT)));
        let committed = is_done.recv_timeout(Duration::from_secs(10));
        node.resume();
        committed
    });
    assert_eq!(committed, Ok(OK));
    cluster.assert_same("a.db");
    assert_eq!(count(&shell), before + row_count + 2);
}

#[test]
fn a_connection_from_the_primarys_time_fails_its_commit_on_a_replica_without_a_primary() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, first) = cluster!(dir);
    let mut program = Program::start(dir.path(), &cluster.nodes[first], &["a.db"]);
    program.become_quiet(&cluster.nodes[first], "a.db");
    let next = cluster.others(first)[0];
    cluster.promote(next);
    program.must(INSERT);
    let before = count(&cluster.nodes[next].open("a.db"));
    program.must(&format!("BEGIN; {INSERT}"));
    cluster.nodes[next].kill();
    assert_eq!(program.run("COMMIT"), IOERR);
    cluster.nodes[next].launch();
    cluster.assert_same("a.db");
    assert_eq!(count(&cluster.nodes[first].open("a.db")), before);
}

#[test]
fn a_quiet_writer_and_a_borrower_lose_no_update() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary) = cluster!(dir);
    let [here, there] = [primary, cluster.others(primary)[0]].map(|i| &cluster.nodes[i]);
    let [mut local, mut far] = [here, there].map(|it| Program::start(dir.path(), it, &["a.db"]));
    let mut row_count = count(&here.open("a.db"));
    for _ in 0..3 {
        row_count += local.become_quiet(here, "a.db") + 60;
        std::thread::scope(|scope| {
            scope.spawn(|| (0..50).for_each(|_| local.must(INSERT)));
            (0..10).for_each(|_| far.must(INSERT));
        });
    }
    cluster.assert_same("a.db");
    assert_eq!(count(&here.open("a.db")), row_count);
}

#[test]
fn after_a_switch_to_quorum_each_kind_of_connection_needs_a_majority() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, primary) = cluster!(dir);
    let node = &cluster.nodes[primary];
    let kinds: [(&[&str], &str, &str); 4] = [
        (&["plain.db"], "", ""),
        (&["seeks.db", "seek"], "", ""),
        (&["large.db"], "PRAGMA page_size=65536;", ""),
        (&["alone.db"], "", "PRAGMA locking_mode=EXCLUSIVE;"),
    ];
    let mut programs = kinds.map(|(arguments, first, later)| {
        let mut program = Program::start(dir.path(), node, arguments);
        program.must(&format!(
            "{first} PRAGMA journal_mode=wal; CREATE TABLE t(v)"
        ));
        program.become_quiet(node, arguments[0]);
        program.must(&format!("{later} {INSERT}"));
        program
    });
    let response = set_durability(node, "quorum");
    assert!(response.contains(r#""unheld":[]"#), "{response}");
    for program in &mut programs {
        program.must(&format!("{INSERT}; BEGIN; {INSERT}"));
    }
    (kinds[..3].iter()).for_each(|(arguments, ..)| cluster.assert_same(arguments[0]));
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    let results = std::thread::scope(|scope| {
        let commits = (programs.each_mut()).map(|program| scope.spawn(|| program.run("COMMIT")));
        commits.map(|commit| commit.join().unwrap())
    });
    assert_eq!(results, [IOERR; 4]);
}

#[test]
fn a_transaction_from_before_a_switch_to_quorum_is_named_until_it_ends() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary) = cluster!(dir);
    let node = &cluster.nodes[primary];
    let mut program = Program::start(dir.path(), node, &["a.db"]);
    program.become_quiet(node, "a.db");
    program.must(&format!("BEGIN; {INSERT}"));
    let response = set_durability(node, "quorum");
    assert!(response.contains(r#""unheld":["a.db"]"#), "{response}");
    program.must("COMMIT");
    wait_for("its end", || {
        (node.ask("GET", "/v1/cluster").unwrap()).contains(r#""unheld":[]"#)
    });
    program.must(INSERT);
    assert!(!has_mark(node, "a.db"));
    cluster.assert_same("a.db");
}

#[test]
fn a_wal_index_that_loses_its_name_loses_its_mark() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, primary) = cluster!(dir);
    let node = &cluster.nodes[primary];
    std::fs::create_dir(node.path("old")).unwrap();
    let mut programs = ["old/b.db", "c.db"].map(|name| {
        let mut program = Program::start(dir.path(), node, &[name]);
        program.must("PRAGMA journal_mode=wal; CREATE TABLE t(v)");
        program.become_quiet(node, name);
        program
    });
    let removed = std::fs::File::open(node.data().join("files/c.db-shm")).unwrap();
    std::fs::rename(node.path("old"), node.path("new")).unwrap();
    std::fs::remove_file(node.path("c.db-shm")).unwrap();
    programs[1].must(INSERT);
    let mut byte = [1];
    std::os::unix::fs::FileExt::read_exact_at(&removed, &mut byte, 120).unwrap();
    assert_eq!((byte, has_mark(node, "new/b.db")), ([0], false));
    cluster.assert_same("new/b.db");
    set_durability(node, "quorum");
    programs[0].must(&format!("BEGIN; {INSERT}"));
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
    assert_eq!(programs[0].run("COMMIT"), IOERR);
}

#[test]
fn a_relayed_commit_fails_once_the_daemon_is_dead() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, primary) = cluster!(dir);
    set_durability(&cluster.nodes[primary], "quorum");
    let mut program = Program::start(dir.path(), &cluster.nodes[primary], &["a.db"]);
    program.must(&format!("{INSERT}; BEGIN; {INSERT}"));
    cluster.nodes[primary].kill();
    assert_eq!(program.run("COMMIT"), IOERR);
}
