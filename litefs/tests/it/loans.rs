//! Writes on nodes that are not the primary: by the halt lock, with real programs.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};

use crate::election::create;
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, free_ports, wait_for};
use crate::roles::far_away;

/// Longer than a primary waits for a borrower that it does not hear of.
const LOAN_TTL: Duration = Duration::from_secs(3);

/// A halt lock that this process has.
pub(crate) struct HaltLock {
    _file: File,
}

fn set_lock(file: &File, kind: libc::c_int) {
    // SAFETY: flock is a C struct of integers, for which all zeroes is a value.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::c_short::try_from(kind).unwrap();
    lock.l_start = 72;
    lock.l_len = 1;
    // SAFETY: the descriptor is open, and the struct outlives the call.
    let done = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLKW, &raw const lock) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
}

impl HaltLock {
    pub(crate) fn take(node: &Node, name: &str) -> HaltLock {
        let path = node.path(&format!("{name}-lock"));
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.unwrap();
        set_lock(&file, libc::F_WRLCK);
        HaltLock { _file: file }
    }
}

pub(crate) fn insert(db: &Connection, v: &str) -> rusqlite::Result<usize> {
    db.execute("INSERT INTO t(v) VALUES(?1)", [v])
}

pub(crate) fn count(db: &Connection) -> i64 {
    db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
        .unwrap()
}

/// A busy machine does not change the primary.
pub(crate) fn patient(options: Options) -> Options {
    Options {
        lease_keys: ", ttl: 4s".into(),
        ..options
    }
}

/// Three nodes of either kind of lease: the primary is the first, and all are level.
///
/// Taken apart with `_dir` first: what is named last is dropped first, and the mounts have to go before their directory.
struct Nodes {
    nodes: Vec<Node>,
    _dir: tempfile::TempDir,
}

impl Nodes {
    fn start(lease: &str, mode: &str) -> Nodes {
        Nodes::with(lease, mode, "")
    }

    fn with(lease: &str, mode: &str, keys: &str) -> Nodes {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: keys.into(),
            ..Options::default()
        };
        let nodes = match lease {
            "static" => {
                let primary = Node::primary_with(dir.path(), options.clone());
                let replicas = ["a", "b"]
                    .map(|name| Node::replica_with(dir.path(), name, &primary, options.clone()));
                [primary].into_iter().chain(replicas).collect()
            }
            _ => {
                let mut nodes = Cluster::start(dir.path(), 3, &patient(options)).nodes;
                let primary = nodes.iter().position(Node::is_primary).unwrap();
                nodes.swap(0, primary);
                nodes
            }
        };
        drop(create(&nodes[0], "a.db", mode));
        for replica in &nodes[1..] {
            assert_same(&nodes[0], replica, "a.db");
        }
        Nodes { _dir: dir, nodes }
    }
}

/// Python as LiteFS's users have it: the lock by `fcntl`, then its own connection.
const PYTHON: &str = r#"
import fcntl, sqlite3, struct, sys
path, mode = sys.argv[1:3]
lock = open(path + "-lock", "r+b", buffering=0)
F_OFD_SETLKW = 38
def set_lock(kind):
    fcntl.fcntl(lock, F_OFD_SETLKW, struct.pack("hhqqi4x", kind, 0, 72, 1, 0))
set_lock(fcntl.F_WRLCK)
db = sqlite3.connect(path)
for line in sys.stdin:
    if line == "unlock\n":
        set_lock(fcntl.F_UNLCK)
    else:
        db.execute("INSERT INTO t(v) VALUES(?)", (line,))
        db.commit()
    print("done", flush=True)
"#;

struct Program {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Program {
    fn run(mut command: Command) -> Program {
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.spawn().unwrap();
        Program {
            input: child.stdin.take().unwrap(),
            output: BufReader::new(child.stdout.take().unwrap()),
            child,
        }
    }

    fn python(node: &Node, mode: &str) -> Program {
        let mut python = Command::new("python3");
        python.args(["-c", PYTHON]).arg(node.path("a.db")).arg(mode);
        Program::run(python)
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
        let mut answer = String::new();
        self.output.read_line(&mut answer).unwrap();
        assert_eq!(answer, "done\n");
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_program_with_the_halt_lock_writes_on_a_replica() {
    litefs_testkit::require_mount!();
    for (lease, mode) in [
        ("static", "wal"),
        ("static", "delete"),
        ("raft", "wal"),
        ("raft", "delete"),
    ] {
        let Nodes { _dir, nodes } = Nodes::start(lease, mode);
        let on_primary = nodes[0].open("a.db");
        let mut program = Program::python(&nodes[1], mode);
        for i in 1..=20 {
            program.tell("row");
            assert_eq!(
                count(&on_primary),
                i,
                "{lease}, {mode}: on the primary once it is committed"
            );
        }
        // Its own programs wait meanwhile.
        on_primary.busy_timeout(Duration::from_millis(50)).unwrap();
        let refused = insert(&on_primary, "too early").unwrap_err();
        assert_eq!(
            refused.sqlite_error_code(),
            Some(ErrorCode::DatabaseBusy),
            "{lease}, {mode}"
        );
        on_primary.busy_timeout(PATIENCE).unwrap();
        program.tell("unlock");
        insert(&on_primary, "after").unwrap();
        assert_eq!(count(&on_primary), 21);
        for replica in &nodes[1..] {
            assert_same(&nodes[0], replica, "a.db");
        }
    }
}

#[test]
fn litefs_run_takes_the_halt_lock_for_a_program() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("static", "wal");
    let insert = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('INSERT INTO t(v) VALUES(1)'); db.commit()";
    // On the primary too.
    for node in [&nodes[1], &nodes[2], &nodes[0]] {
        let ran = Command::new(env!("CARGO_BIN_EXE_litefs"))
            .args(["run", "-with-halt-lock-on"])
            .arg(node.path("a.db"))
            .args(["-url", &format!("http://127.0.0.1:{}", node.port)])
            .args(["--", "python3", "-c", insert])
            .arg(node.path("a.db"))
            .output()
            .unwrap();
        assert!(
            ran.status.success(),
            "{}",
            String::from_utf8_lossy(&ran.stderr)
        );
    }
    assert_eq!(count(&nodes[0].open("a.db")), 3);
    assert_same(&nodes[0], &nodes[1], "a.db");
}

/// `litefs run -with-halt-lock-on a.db -- sh -c SCRIPT`
fn run_with_lock(node: &Node, script: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    command.args(["run", "-with-halt-lock-on"]);
    command.arg(node.path("a.db"));
    command.args(["-url", &format!("http://127.0.0.1:{}", node.port)]);
    command.args(["--", "sh", "-c", script]);
    command
}

#[test]
fn the_halt_lock_ends_with_the_program_whatever_that_leaves_running() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("static", "wal");
    let on_primary = nodes[0].open("a.db");
    for (node, code) in [(&nodes[1], 7), (&nodes[0], 0)] {
        let ran = run_with_lock(node, &format!("sleep 60 & echo $!; exit {code}"));
        let mut ran = { ran }.stdout(Stdio::piped()).spawn().unwrap();
        let mut left = String::new();
        BufReader::new(ran.stdout.take().unwrap())
            .read_line(&mut left)
            .unwrap();
        assert_eq!(ran.wait().unwrap().code(), Some(code));
        insert(&on_primary, "after the program").unwrap();
        let left = left.trim().parse().unwrap();
        // SAFETY: the process runs for a minute, so that the number is still its own.
        let killed = unsafe { libc::kill(left, libc::SIGKILL) };
        assert_eq!(killed, 0, "it still ran");
    }
}

#[test]
fn signals_reach_the_program_that_has_the_halt_lock() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("static", "wal");
    let script = "trap 'exit 9' TERM; echo ready; while :; do sleep 0.02; done";
    let ran = run_with_lock(&nodes[1], script);
    let mut ran = { ran }.stdout(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    BufReader::new(ran.stdout.take().unwrap())
        .read_line(&mut said)
        .unwrap();
    assert_eq!(said, "ready\n");
    // SAFETY: the child is ours and not yet waited for.
    unsafe { libc::kill(i32::try_from(ran.id()).unwrap(), libc::SIGTERM) };
    assert_eq!(ran.wait().unwrap().code(), Some(9));
    insert(&nodes[0].open("a.db"), "after the program").unwrap();
}

#[test]
fn the_primary_writes_again_once_the_holder_is_killed() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, mut nodes } = Nodes::start("static", "wal");
    let on_primary = nodes[0].open("a.db");
    let mut program = Program::python(&nodes[1], "wal");
    program.tell("row");
    program.child.kill().unwrap();
    let killed = Instant::now();
    insert(&on_primary, "after the program").unwrap();
    assert!(killed.elapsed() < LOAN_TTL, "{:?}", killed.elapsed());
    drop(program);

    let mut program = Program::python(&nodes[1], "wal");
    program.tell("row");
    nodes[1].kill();
    let killed = Instant::now();
    insert(&on_primary, "after the node").unwrap();
    let took = killed.elapsed();
    assert!(took < LOAN_TTL + Duration::from_secs(2), "{took:?}");
    drop(program);
    nodes[1].launch();
    assert_eq!(count(&on_primary), 4);
    assert_same(&nodes[0], &nodes[1], "a.db");
    assert!(
        !nodes[1].log().contains("kept as diverged"),
        "nothing was lost"
    );
}

#[test]
fn a_loan_lasts_as_long_as_its_program() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("raft", "wal");
    let mut program = Program::python(&nodes[1], "wal");
    let began = Instant::now();
    let mut rows = 0;
    while began.elapsed() < LOAN_TTL * 2 {
        program.tell("row");
        rows += 1;
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(count(&nodes[0].open("a.db")), rows);
}

/// Each reads a number and writes the next, under the lock, as only one at a time may.
#[test]
fn nodes_that_want_the_lock_at_the_same_time_take_turns() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("raft", "wal");
    insert(&nodes[0].open("a.db"), "0").unwrap();
    assert_same(&nodes[0], &nodes[1], "a.db");
    assert_same(&nodes[0], &nodes[2], "a.db");
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(move || {
                for _ in 0..10 {
                    let lock = HaltLock::take(node, "a.db");
                    let db = node.open("a.db");
                    let v: i64 = db
                        .query_row("SELECT CAST(v AS INTEGER) FROM t", [], |r| r.get(0))
                        .unwrap();
                    db.execute("UPDATE t SET v=?1", [v + 1]).unwrap();
                    drop(db);
                    drop(lock);
                }
            });
        }
    });
    let v: i64 = (nodes[0].open("a.db"))
        .query_row("SELECT v FROM t", [], |r| r.get(0))
        .unwrap();
    assert_eq!(v, 30);
    assert_same(&nodes[0], &nodes[1], "a.db");
}

#[test]
#[ignore = "nightly"]
fn a_program_waits_for_the_halt_lock_as_long_as_another_holds_it() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("static", "wal");
    create(&nodes[0], "b.db", "wal");
    assert_same(&nodes[0], &nodes[2], "b.db");
    let held = [(&nodes[1], "a.db"), (&nodes[0], "b.db")];
    let locks = held.map(|(holder, name)| HaltLock::take(holder, name));
    std::thread::scope(|scope| {
        let waiting = held.map(|(_, name)| {
            let waits = &nodes[2];
            scope.spawn(move || drop(HaltLock::take(waits, name)))
        });
        // Longer than a program waits that finds no primary.
        std::thread::sleep(Duration::from_secs(32));
        let got = waiting.iter().any(|waiting| waiting.is_finished());
        drop(locks);
        assert!(!got, "two have the lock");
    });
}

#[test]
fn commits_of_a_borrower_survive_a_failover() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let Nodes { _dir, mut nodes } = Nodes::start("raft", mode);
        let lock = HaltLock::take(&nodes[1], "a.db");
        let db = nodes[1].open("a.db");
        let mut committed = 0;
        for _ in 0..20 {
            insert(&db, "before").unwrap();
            committed += 1;
        }
        nodes[0].kill();
        // The program keeps the lock, and may write again once there is a primary.
        wait_for("a commit in the next tenure", || {
            insert(&db, "after").is_ok()
        });
        committed += 1;
        drop(lock);
        nodes[0].launch();
        let primary = nodes.iter().position(Node::is_primary).unwrap();
        for i in (0..3).filter(|i| *i != primary) {
            assert_same(&nodes[primary], &nodes[i], "a.db");
        }
        assert!(count(&nodes[primary].open("a.db")) >= committed, "{mode}");
    }
}

/// A fixed primary that dies has in its log what the borrower committed, and perhaps not in its files.
#[test]
fn forwarded_commits_survive_a_kill_of_a_fixed_primary() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let Nodes { _dir, mut nodes } = Nodes::start("static", mode);
        let reader = nodes[0].open("a.db");
        assert_eq!(count(&reader), 0);
        let lock = HaltLock::take(&nodes[1], "a.db");
        let db = nodes[1].open("a.db");
        for _ in 0..20 {
            insert(&db, "row").unwrap();
        }
        nodes[0].kill();
        drop(reader);
        nodes[0].launch();
        assert_eq!(count(&nodes[0].open("a.db")), 20, "{mode}");
        drop((db, lock));
        insert(&nodes[0].open("a.db"), "after").unwrap();
        for replica in &nodes[1..] {
            assert_same(&nodes[0], replica, "a.db");
        }
    }
}

/// Programs that know nothing of any lock but SQLite's count on three nodes at the same time.
fn count_everywhere(lease: &str, mode: &str, kind: &str) {
    const EACH: i64 = 25;
    let Nodes { _dir, nodes } = Nodes::with(lease, mode, &format!("write-forwarding: {kind}\n"));
    insert(&nodes[0].open("a.db"), "0").unwrap();
    for replica in &nodes[1..] {
        assert_same(&nodes[0], replica, "a.db");
    }
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(move || {
                let db = node.open("a.db");
                for _ in 0..EACH {
                    db.execute("UPDATE t SET v=v+1", []).unwrap();
                }
            });
        }
    });
    for replica in &nodes[1..] {
        assert_same(&nodes[0], replica, "a.db");
    }
    let sum: i64 = (nodes[0].open("a.db"))
        .query_row("SELECT v FROM t", [], |r| r.get(0))
        .unwrap();
    assert_eq!(sum, 3 * EACH, "{lease}, {mode}");
}

#[test]
fn with_write_forwarding_any_program_writes_on_any_node() {
    litefs_testkit::require_mount!();
    count_everywhere("static", "wal", "sqlite");
    crate::refused_locks::require_tracing!();
    count_everywhere("static", "delete", "sqlite-preload");
}

#[test]
fn write_forwarding_works_with_an_elected_primary() {
    litefs_testkit::require_mount!();
    crate::refused_locks::require_tracing!();
    count_everywhere("raft", "wal", "sqlite-preload");
}

/// The kernel serves what such a connection writes; SQLite syncs the WAL at each commit, which we see.
#[test]
fn a_connection_from_before_the_lock_commits_on_the_primary_too() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("raft", "wal");
    let db = nodes[1].open("a.db");
    db.pragma_update(None, "synchronous", "full").unwrap();
    assert_eq!(count(&db), 0);
    let on_primary = nodes[0].open("a.db");
    let lock = HaltLock::take(&nodes[1], "a.db");
    for i in 1..=20 {
        insert(&db, "row").unwrap();
        assert_eq!(count(&on_primary), i, "once it is committed");
    }
    drop(lock);
    insert(&on_primary, "after").unwrap();
    assert_same(&nodes[0], &nodes[1], "a.db");
}

/// The kernel takes such a commit while the borrower's daemon stands still, and its loan expires.
#[test]
fn a_commit_that_the_lender_never_got_is_kept_although_it_made_an_equal_one() {
    const STEP: &str = "INSERT INTO t(v) VALUES('same')";
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::start("raft", "wal");
    let (db, on_primary) = (nodes[1].open("a.db"), nodes[0].open("a.db"));
    db.pragma_update(None, "synchronous", "off").unwrap();
    assert_eq!(count(&db), 0);
    let _lock = HaltLock::take(&nodes[1], "a.db");
    insert(&db, "first").unwrap();
    wait_for("the first row", || count(&on_primary) == 1);

    nodes[1].suspend();
    let is_committed = std::thread::scope(|scope| {
        let there = scope.spawn(move || db.execute(STEP, []));
        wait_for("the end of the loan", || {
            on_primary.execute(STEP, []).is_ok()
        });
        nodes[1].resume();
        there.join().unwrap().is_ok()
    });

    let lost = nodes[1].meta("a.db").join("lost");
    wait_for("the diverged transaction", || lost.exists() == is_committed);
    assert_same(&nodes[0], &nodes[1], "a.db");
    assert_eq!(count(&on_primary), 2);
}

/// The first asks for the loan and then sends its transaction; those that follow at once only send theirs.
#[test]
fn a_burst_of_forwarded_transactions_costs_a_round_trip_each_and_one_more() {
    litefs_testkit::require_mount!();
    const DELAY: Duration = Duration::from_millis(150);
    const ROUND_TRIP: Duration = Duration::from_millis(300);
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        keys: "write-forwarding: sqlite\n".into(),
        ..Options::default()
    };
    let primary = Node::primary_with(dir.path(), options.clone());
    drop(create(&primary, "a.db", "wal"));
    let near = free_ports(1)[0];
    far_away(near, primary.port, DELAY);
    let mut replica = Node::replica_of_port(dir.path(), "far", near, options);
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    let db = replica.open("a.db");
    let timed = |_| {
        let begin = Instant::now();
        insert(&db, "row").unwrap();
        begin.elapsed()
    };
    // A busy machine can delay any burst. A further round trip would delay all of them.
    let mut bursts: Vec<Vec<Duration>> = Vec::new();
    while bursts.last().is_none_or(|took| took[0] >= ROUND_TRIP * 3) {
        assert!(bursts.len() < 8, "{bursts:?}");
        bursts.push((0..5).map(timed).collect());
        // This waits until the database is back.
        (primary.open("a.db").execute_batch("BEGIN IMMEDIATE")).unwrap();
    }
    if bursts.len() > 1 {
        litefs_testkit::note_repeat(&format!(
            "the quickest first and later write of {bursts:.0?}"
        ));
    }
    assert!(bursts[0][0] >= ROUND_TRIP * 2, "{bursts:?}");
    let next = bursts.iter().flat_map(|took| &took[1..]).min().unwrap();
    assert!((ROUND_TRIP..ROUND_TRIP * 2).contains(next), "{bursts:?}");
    let row_count = usize::try_from(count(&primary.open("a.db"))).unwrap();
    assert_eq!(row_count, 5 * bursts.len());
}

/// A handoff waits for transactions on other nodes, as for those on the primary.
#[test]
fn a_handoff_fails_no_forwarded_transaction() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "write-forwarding: sqlite\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    drop(create(&cluster.nodes[cluster.primary()], "a.db", "wal"));
    cluster.wait_until_level("a.db");
    let is_over = AtomicBool::new(false);
    let write = |node: &Node| {
        let db = node.open("a.db");
        db.busy_timeout(PATIENCE).unwrap();
        let mut rows = 0;
        while !is_over.load(Ordering::Acquire) {
            insert(&db, "row").unwrap();
            rows += 1;
        }
        rows
    };
    let written: i64 = std::thread::scope(|scope| {
        let write = &write;
        let writers = cluster.nodes.iter().map(|n| scope.spawn(move || write(n)));
        let writers: Vec<_> = writers.collect();
        for _ in 0..6 {
            let next = (cluster.primary() + 1) % 3;
            cluster.promote(next);
        }
        is_over.store(true, Ordering::Release);
        writers.into_iter().map(|w| w.join().unwrap()).sum()
    });
    let db = cluster.nodes[cluster.primary()].open("a.db");
    assert_eq!(count(&db), written);
    cluster.assert_same("a.db");
}

#[test]
fn a_forwarded_transaction_may_last_longer_than_a_loan() {
    litefs_testkit::require_mount!();
    let Nodes { _dir, nodes } = Nodes::with("static", "wal", "write-forwarding: sqlite\n");
    let db = nodes[1].open("a.db");
    let before = count(&db);
    db.execute_batch("BEGIN IMMEDIATE").unwrap();
    insert(&db, "slow").unwrap();
    // The length of the transaction is what is tested.
    std::thread::sleep(LOAN_TTL + LOAN_TTL / 2);
    db.execute_batch("COMMIT").unwrap();
    let on_primary = nodes[0].open("a.db");
    insert(&on_primary, "next").unwrap();
    assert_eq!(count(&on_primary), before + 2);
}

/// SQLite does not call the busy handler for such a transaction, so its one try must succeed.
#[test]
fn a_transaction_that_read_first_can_write_on_the_primary_right_after_a_loan() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let Nodes { _dir, nodes } = Nodes::with("static", mode, "write-forwarding: sqlite\n");
        for _ in 0..10 {
            assert_same(&nodes[0], &nodes[1], "a.db");
            insert(&nodes[1].open("a.db"), "forwarded").unwrap();
            let sql = "BEGIN; CREATE TEMP TABLE n AS SELECT count(*) FROM t;
                       INSERT INTO t(v) VALUES('here'); COMMIT";
            nodes[0].open("a.db").execute_batch(sql).unwrap();
        }
    }
}
