//! `write-forwarding: sqlite-preload`: locks stay in the kernel, and a library makes a writer wait.

use std::process::{Child, Command, Output, Stdio};

use crate::harness::{Node, wait_for};
use crate::loans::{count, insert};
use crate::refused_locks::{doctor, pair};

const KIND: &str = "sqlite-preload";

/// Returns `litefs run` of a program on a node.
pub(crate) fn run(node: &Node, program: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    let url = format!("--url=http://127.0.0.1:{}", node.port);
    command.args(["run", &url, "--"]).args(program);
    command.current_dir(node.path(""));
    command
}

fn text(done: std::io::Result<Output>) -> String {
    let done = done.unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && said.is_empty(), "{said}");
    String::from_utf8(done.stdout).unwrap()
}

macro_rules! require_shell {
    () => {
        if crate::find_program("sqlite3", "").is_none() {
            litefs_testkit::skip!("sqlite3 is not installed");
        }
    };
}

#[test]
fn a_program_without_a_busy_timeout_writes_on_a_replica_also_after_a_read() {
    let dir = litefs_testkit::fixture!();
    require_shell!();
    let (primary, replica) = pair(dir.path(), KIND);
    let write = "INSERT INTO t(v) VALUES(1)";
    for (sql, row_count) in [
        (write.to_owned(), 1),
        (format!("BEGIN; SELECT * FROM t; {write}; COMMIT"), 3),
    ] {
        text(run(&replica, &["sqlite3", "a.db", &sql]).output());
        assert_eq!(count(&primary.open("a.db")), row_count);
        // The database is lent, or on its way back.
        text(run(&primary, &["sqlite3", "a.db", write]).output());
        wait_for("that row", || {
            let rows = run(&replica, &["sqlite3", "a.db", "SELECT count(*) FROM t"]).output();
            text(rows).trim() == (row_count + 1).to_string()
        });
    }
    let said = doctor(&replica);
    assert!(said.contains("is `sqlite-preload`"), "{said}");
    assert!(!said.contains("failed-write"), "{said}");
}

/// PHP loads its extensions with `RTLD_DEEPBIND`.
#[test]
fn php_writes_on_a_replica_after_a_read_and_without_a_busy_timeout() {
    let dir = litefs_testkit::fixture!();
    let modules = Command::new("php").arg("-m").output();
    if !modules.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("pdo_sqlite")) {
        litefs_testkit::skip!("PHP with pdo_sqlite is not installed");
    }
    let (primary, replica) = pair(dir.path(), KIND);
    let script = "(new PDO('sqlite:a.db', null, null, [PDO::ATTR_TIMEOUT => 0]))\
                  ->exec('BEGIN; SELECT * FROM t; INSERT INTO t(v) VALUES(1); COMMIT');";
    text(run(&replica, &["php", "-r", script]).output());
    assert_eq!(count(&primary.open("a.db")), 1);
}

#[test]
fn a_transaction_that_has_read_and_loses_to_another_nodes_commit_is_named() {
    let dir = litefs_testkit::fixture!();
    require_shell!();
    let (primary, replica) = pair(dir.path(), KIND);
    let first = primary.open("a.db");
    first.execute_batch("BEGIN IMMEDIATE").unwrap();
    insert(&first, "saved").unwrap();
    let sql = "BEGIN; SELECT count(*) FROM t; INSERT INTO t(v) VALUES(1); COMMIT";
    let mut late = run(&replica, &["sqlite3", "a.db", sql]).spawn().unwrap();
    wait_for("its wait", || {
        replica.log().contains("does not lend the database")
    });
    first.execute_batch("COMMIT").unwrap();
    assert!(!late.wait().unwrap().success());
    wait_for("the finding", || doctor(&replica).contains("failed-write"));
}

#[test]
fn programs_with_and_without_the_library_lose_no_update() {
    let dir = litefs_testkit::fixture!();
    require_shell!();
    let (primary, replica) = pair(dir.path(), KIND);
    let own = primary.open("a.db");
    insert(&own, "0").unwrap();
    let script = "yes 'UPDATE t SET v=v+1 WHERE rowid=1;' | head -40 | \
                  $0 sqlite3 -cmd '.timeout 1000' a.db 2>&1 | grep -c 'database is locked'";
    crate::harness::assert_same(&primary, &replica, "a.db");
    let writers = [&primary, &replica].map(|node| {
        ["env", "env -u LD_PRELOAD"].map(|env| {
            let mut writer = run(node, &["sh", "-c", script, env]);
            writer.stdout(Stdio::piped()).spawn().unwrap()
        })
    });
    let refused_count = |writer: Child| {
        let said = writer.wait_with_output().unwrap().stdout;
        String::from_utf8_lossy(&said)
            .trim()
            .parse::<i64>()
            .unwrap()
    };
    let refused: i64 = writers.into_iter().flatten().map(refused_count).sum();
    crate::harness::assert_same(&primary, &replica, "a.db");
    let sum: i64 = (own.query_row("SELECT v + 0 FROM t", [], |row| row.get(0))).unwrap();
    assert_eq!(sum, 160 - refused);
}

#[test]
fn locks_stay_in_the_kernel_and_a_program_without_the_library_is_named() {
    let dir = litefs_testkit::fixture!();
    let (_primary, replica) = pair(dir.path(), KIND);
    let db = replica.open("a.db");
    assert_eq!(count(&db), 0);
    let index = replica.path("a.db-shm").metadata().unwrap();
    let mut locks = litefs::base::ListedLock::all().into_iter();
    assert!(locks.any(|it| it.is_on(&index) && it.pid == Some(std::process::id())));
    wait_for("the finding", || {
        doctor(&replica).contains("program-without-library")
    });
    assert!(doctor(&replica).contains("LD_PRELOAD"));
}

/// Such a reader sometimes finds the header of the wal-index half written, and asks for WRITE.
#[test]
fn a_busy_reader_with_the_library_causes_no_loan_and_no_finding() {
    let dir = litefs_testkit::fixture!();
    require_shell!();
    let (primary, replica) = pair(dir.path(), KIND);
    let script = "yes 'SELECT count(*) FROM t;' | sqlite3 a.db | grep -qx 300";
    let mut reader = run(&replica, &["sh", "-c", script]).spawn().unwrap();
    let writer = primary.open("a.db");
    for _ in 0..300 {
        insert(&writer, "row").unwrap();
        // The pace lets the reader meet single commits.
        std::thread::sleep(std::time::Duration::from_millis(8));
    }
    assert!(reader.wait().unwrap().success());
    assert!(!primary.log().contains("lent to another node"));
    assert!(!doctor(&replica).contains("sqlite3 has opened"));
}

#[test]
fn the_users_own_library_stays_first_and_other_kinds_add_none() {
    for (kind, library_count) in [(KIND, 1), ("sqlite", 0)] {
        let dir = litefs_testkit::fixture!();
        let (primary, _replica) = pair(dir.path(), kind);
        let mut command = run(&primary, &["sh", "-c", "echo $LD_PRELOAD"]);
        let list = text(command.env("LD_PRELOAD", "libm.so.6").output());
        assert!(list.starts_with("libm.so.6"), "{list}");
        assert_eq!(list.matches(":/").count(), library_count, "{list}");
    }
}

#[test]
fn the_helper_of_the_files_is_no_program_without_the_library() {
    let dir = litefs_testkit::fixture!();
    let options = crate::harness::Options {
        keys: format!("write-forwarding: {KIND}\nfiles: {{paths: ['*.txt']}}\n"),
        ..Default::default()
    };
    let primary = Node::primary_with(dir.path(), options);
    text(run(&primary, &["sh", "-c", "echo a >a.txt"]).output());
    let said = doctor(&primary);
    assert!(said.contains("is `sqlite-preload`"), "{said}");
    assert!(!said.contains("program-without-library"), "{said}");
}
