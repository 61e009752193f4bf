//! Writes on nodes that are not the primary, while links, nodes and power fail: no row is lost whose commit succeeded.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rusqlite::ErrorCode;

use crate::election::create;
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, free_ports, wait_for};
use crate::loans::{HaltLock, count, insert, patient};
use crate::power::Image;

/// A link to a node. What is sent there can be kept back; answers come through.
struct Link {
    port: u16,
    is_blocked: Arc<AtomicBool>,
}

impl Link {
    fn to(node: &Node) -> Link {
        let link = Link {
            port: free_ports(1)[0],
            is_blocked: Arc::default(),
        };
        let (to, is_blocked) = (node.port, link.is_blocked.clone());
        let listener = TcpListener::bind(("127.0.0.1", link.port)).unwrap();
        std::thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                let Ok(far) = TcpStream::connect(("127.0.0.1", to)) else {
                    continue;
                };
                let ends = (near.try_clone().unwrap(), far.try_clone().unwrap());
                let is_blocked = is_blocked.clone();
                std::thread::spawn(move || pass_on(near, far, &is_blocked));
                std::thread::spawn(move || pass_on(ends.1, ends.0, &AtomicBool::new(false)));
            }
        });
        link
    }

    fn block(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Ordering::Release);
    }
}

fn pass_on(mut from: TcpStream, mut to: TcpStream, is_blocked: &AtomicBool) {
    let mut buf = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut buf) {
        while is_blocked.load(Ordering::Acquire) {
            std::thread::sleep(Duration::from_millis(1));
        }
        if to.write_all(&buf[..n]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(std::net::Shutdown::Both);
}

/// A primary and a replica behind a link, with a database of one row that is 0.
fn behind_a_link(dir: &Path) -> (Node, Node, Link) {
    let primary = Node::primary(dir, "");
    drop(create(&primary, "a.db", "wal"));
    insert(&primary.open("a.db"), "0").unwrap();
    let link = Link::to(&primary);
    let mut replica = Node::replica_of_port(dir, "far", link.port, Options::default());
    replica.launch();
    assert_same(&primary, &replica, "a.db");
    (primary, replica, link)
}

/// A renewal that comes late does not begin another loan: the borrower would go on from where it was.
#[test]
fn a_late_renewal_does_not_revive_a_loan() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica, link) = behind_a_link(dir.path());
    let lock = HaltLock::take(&replica, "a.db");
    let db = replica.open("a.db");
    insert(&db, "borrowed").unwrap();
    // Renewals wait on the way; the primary's programs write once nothing was heard for long enough.
    link.block(true);
    let on_primary = primary.open("a.db");
    for _ in 0..3 {
        insert(&on_primary, "primary").unwrap();
    }
    link.block(false);
    let mut rows = 5;
    wait_for("ten commits on the replica", || {
        rows += i64::from(insert(&db, "replica").is_ok());
        rows == 15
    });
    drop(lock);
    assert_eq!(count(&on_primary), rows);
    assert_same(&primary, &replica, "a.db");
}

/// Two nodes make the same change of the same row, and end with the same pages.
#[test]
fn the_same_change_on_two_nodes_is_two_transactions() {
    const STEP: &str = "UPDATE t SET v=v+1";
    let dir = litefs_testkit::fixture!();
    let (primary, replica, link) = behind_a_link(dir.path());
    let _lock = HaltLock::take(&replica, "a.db");
    let db = replica.open("a.db");
    link.block(true);
    let done = std::thread::scope(|scope| {
        let there = scope.spawn(move || db.execute(STEP, []));
        primary.open("a.db").execute(STEP, []).unwrap();
        // Its stream brings the primary's to the replica, whose own is still on the way.
        std::thread::sleep(Duration::from_millis(200));
        link.block(false);
        1 + i64::from(there.join().unwrap().is_ok())
    });
    let v: i64 = (primary.open("a.db"))
        .query_row("SELECT v FROM t", [], |r| r.get(0))
        .unwrap();
    assert_eq!(v, done);
}

/// Its second half is larger than what can be sent.
#[test]
fn a_failed_transaction_of_several_databases_leaves_nothing() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    drop(create(&primary, "a.db", "delete"));
    drop(create(&primary, "b.db", "delete"));
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    assert_same(&primary, &replica, "a.db");
    assert_same(&primary, &replica, "b.db");
    let locks = [
        HaltLock::take(&replica, "a.db"),
        HaltLock::take(&replica, "b.db"),
    ];
    let db = replica.open("a.db");
    let other = replica.path("b.db");
    db.execute("ATTACH ?1 AS b", [other.to_str().unwrap()])
        .unwrap();
    let both = "BEGIN; INSERT INTO t(v) VALUES('half'); INSERT INTO b.t(v) VALUES(randomblob(70000000)); COMMIT";
    db.execute_batch(both).unwrap_err();
    let _ = db.execute_batch("ROLLBACK");
    assert_eq!(count(&db), 0);
    drop(db);
    drop(locks);
    insert(&primary.open("b.db"), "after").unwrap();
    assert_eq!(count(&primary.open("a.db")), 0);
    for name in ["a.db", "b.db"] {
        assert_same(&primary, &replica, name);
    }
}

/// The primary has it, and streams it back; a majority has not.
#[test]
fn a_commit_without_a_majority_fails_on_a_borrower_too() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 5, &options);
    let primary = cluster.primary();
    drop(create(&cluster.nodes[primary], "a.db", "wal"));
    cluster.wait_until_level("a.db");
    let others = cluster.others(primary);
    let lock = HaltLock::take(&cluster.nodes[others[0]], "a.db");
    let db = cluster.nodes[others[0]].open("a.db");
    insert(&db, "with all").unwrap();
    for follower in &others[1..] {
        cluster.nodes[*follower].suspend();
    }
    let done = insert(&db, "with two of five");
    for follower in &others[1..] {
        cluster.nodes[*follower].resume();
    }
    let error = done.unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(ErrorCode::SystemIoFailure));
    wait_for("writes to go on", || insert(&db, "with all again").is_ok());
    drop((db, lock));
    cluster.wait_until_all_vote();
    cluster.assert_same("a.db");
}

/// With `synchronous=NORMAL` a connection from before the lock commits at once, and the primary hears of it afterwards.
#[test]
fn a_program_whose_commits_cannot_be_forwarded_is_stopped() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &patient(Options::default()));
    let primary = cluster.primary();
    drop(create(&cluster.nodes[primary], "a.db", "wal"));
    cluster.wait_until_level("a.db");
    let replica = &cluster.nodes[cluster.others(primary)[0]];
    let db = replica.open("a.db");
    db.pragma_update(None, "synchronous", "normal").unwrap();
    db.busy_timeout(Duration::ZERO).unwrap();
    assert_eq!(count(&db), 0);
    let lock = HaltLock::take(replica, "a.db");
    insert(&db, "small").unwrap();
    let large = "INSERT INTO t(v) VALUES(randomblob(70000000))";
    let _ = db.execute(large, []);
    wait_for("the program to be refused", || insert(&db, "more").is_err());
    drop((db, lock));
    insert(&cluster.nodes[primary].open("a.db"), "after").unwrap();
    cluster.assert_same("a.db");
}

/// The kernel writes back whatever it likes before the power goes.
#[test]
#[ignore = "nightly"]
fn forwarded_commits_survive_a_power_cut_of_a_fixed_primary() {
    litefs_testkit::require_mount!();
    for (mode, reads) in [("wal", true), ("wal", false), ("delete", false)] {
        let dir = tempfile::tempdir().unwrap();
        let Some(image) = Image::new(dir.path(), "disk", 128) else {
            return;
        };
        let options = Options {
            data: Some(image.at.join("data")),
            ..Options::default()
        };
        let mut primary = Node::primary_with(dir.path(), options);
        drop(create(&primary, "a.db", mode));
        let replica = Node::replica(dir.path(), "replica", &primary, "");
        assert_same(&primary, &replica, "a.db");
        let reader = reads.then(|| primary.open("a.db"));
        if let Some(reader) = &reader {
            assert_eq!(count(reader), 0);
        }
        let lock = HaltLock::take(&replica, "a.db");
        let db = replica.open("a.db");
        let rows: i64 = 400;
        for i in 0..rows {
            let v = format!("{i:>2000}");
            insert(&db, &v).unwrap();
            if i % 100 == 50 {
                write_back(&primary.data(), i / 100);
            }
        }
        image.cut();
        primary.kill();
        drop(reader);
        litefs_fuse::clean_stale_mount(&primary.dir.join("mnt")).unwrap();
        image.come_back();
        primary.launch();
        let on_primary = primary.open("a.db");
        assert_eq!(count(&on_primary), rows, "{mode}: {}", primary.log());
        let check: String = on_primary
            .query_row("PRAGMA integrity_check", [], |r| r.get(0))
            .unwrap();
        assert_eq!(check, "ok", "{mode}");
        drop((db, lock));
        on_primary.busy_timeout(PATIENCE).unwrap();
        insert(&on_primary, "after").unwrap();
        drop(on_primary);
        assert_same(&primary, &replica, "a.db");
    }
}

/// Makes every third page of the database durable, and nothing else.
fn write_back(data: &Path, first: i64) {
    let file = File::open(data.join("files/a.db")).unwrap();
    let len = i64::try_from(file.metadata().unwrap().len()).unwrap();
    for at in (first * 4096..len).step_by(3 * 4096) {
        // SAFETY: an open descriptor and numbers.
        unsafe {
            libc::sync_file_range(
                file.as_raw_fd(),
                at,
                4096,
                libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER,
            );
        }
    }
}
