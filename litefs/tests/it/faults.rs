//! Faults that are not crashes: damaged bytes on disk and on the wire, peers that lie, replicas left behind, and data
//! directories that do not belong together.

mod disk;
mod strangers;
mod wire;

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rusqlite::Connection;

use crate::callers::{WIRETAP, as_node};
use crate::harness::{Node, Options, assert_same, wait_for};

/// Small enough that a second of writing leaves a stopped replica behind.
pub(crate) const LITTLE_LOG: &str =
    ", retention: 100ms, retention-size: 64KiB, segment-size: 64KiB, compress: false";

fn create(node: &Node, name: &str) -> Connection {
    let db = node.open(name);
    db.query_row("PRAGMA journal_mode=wal", [], |_| Ok(()))
        .unwrap();
    db.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, v BLOB)")
        .unwrap();
    db
}

/// Adds rows of random bytes, each in a transaction of its own.
fn add(db: &Connection, rows: usize, bytes: usize) {
    for _ in 0..rows {
        db.execute(
            "INSERT INTO t(v) VALUES(randomblob(?))",
            [i64::try_from(bytes).unwrap()],
        )
        .unwrap();
    }
}

fn count(db: &Connection) -> i64 {
    db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
        .unwrap()
}

fn no_panic(nodes: &[&Node]) {
    for node in nodes {
        let log = node.log();
        assert!(!log.contains("panicked"), "{log}");
    }
}

fn txid(node: &Node, name: &str) -> u64 {
    let pos = node.pos(name).unwrap();
    u64::from_str_radix(pos.split('/').next().unwrap(), 16).unwrap()
}

/// Files of a directory whose names end so, oldest first.
/// Returns the whole databases that are kept of histories that lost.
fn databases(dir: &Path) -> Vec<PathBuf> {
    let entries = files(dir, "").into_iter();
    entries
        .map(|entry| entry.join("database.db"))
        .filter(|path| path.is_file())
        .collect()
}

fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut found: Vec<PathBuf> = entries
        .map(|e| e.unwrap().path())
        .filter(|p| p.to_str().unwrap().ends_with(suffix))
        .collect();
    found.sort();
    found
}

/// The first TXID that the files of a log have.
pub(crate) fn oldest_in_log(meta: &Path) -> u64 {
    let sealed = files(&meta.join("ltx"), ".ltx").into_iter();
    let all = sealed.chain(files(&meta.join("log"), ".seg"));
    let first = |path: PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        u64::from_str_radix(&name[..16], 16).unwrap()
    };
    all.map(first).min().unwrap_or(0)
}

#[test]
#[ignore = "nightly"]
fn a_replica_behind_the_log_gets_a_delta_snapshot_beside_its_readers() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        data_keys: LITTLE_LOG.into(),
        ..Options::default()
    };
    let primary = Node::primary_with(dir.path(), options.clone());
    // The stream comes through a relay, which holds it back until the reader has its snapshot.
    let relay = Relay::start(primary.port, |_| Fate::Pass);
    let mut replica = Node::replica_of_port(dir.path(), "replica", relay.port, Options::default());
    replica.launch();
    let names = ["wal.db", "delete.db"];
    let writers = names.map(|name| create(&primary, name));
    writers[1]
        .query_row("PRAGMA journal_mode=delete", [], |_| Ok(()))
        .unwrap();
    for (name, db) in names.iter().zip(&writers) {
        add(db, 100, 3000);
        assert_same(&primary, &replica, name);
    }
    let was = names.map(|name| txid(&replica, name));
    replica.stop();
    relay.close();
    for (db, name) in writers.iter().zip(names) {
        db.execute_batch("UPDATE t SET v=randomblob(3000) WHERE id%5=0")
            .unwrap();
        add(db, 200, 3000);
        let meta = primary.meta(name);
        let was = was[names.iter().position(|n| *n == name).unwrap()];
        wait_for("the log to forget where the replica was", || {
            oldest_in_log(&meta) > was + 1
        });
    }
    replica.spawn();
    wait_for("the mount", || replica.log().contains(": mounted "));
    let readers = names.map(|name| {
        let db = replica.open(name);
        db.execute_batch("BEGIN").unwrap();
        assert_eq!(count(&db), 100);
        db
    });
    // A reader in a rollback mode holds SQLite's shared lock: nothing can be written under it.
    readers[1].execute_batch("COMMIT").unwrap();
    relay.open();
    replica.wait_until_ready();
    let copies = replica.log().matches("snapshot is in place").count();
    assert_eq!(copies, 2, "{}", replica.log());
    assert!(replica.log().contains("difference=true"));
    for name in names {
        assert_same(&primary, &replica, name);
    }
    assert_eq!(count(&readers[0]), 100, "the snapshot stays");
    readers[0].execute_batch("COMMIT").unwrap();
    for reader in &readers {
        assert_eq!(count(reader), 300);
    }
    no_panic(&[&primary, &replica]);
}

/// What a relay does with one connection, counted in bytes that the primary sent.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Pass,
    /// Closes after so many.
    Cut(usize),
    /// Keeps the connection, and sends nothing more.
    Stall(usize),
    /// Flips a bit of one.
    Corrupt(usize),
    /// Puts these in.
    Inject(usize, &'static [u8]),
    /// Waits between pieces.
    Slow(Duration),
}

/// Stands between a replica and its primary, inside their TLS.
struct Relay {
    port: u16,
    is_open: Arc<AtomicBool>,
    connections: Arc<AtomicUsize>,
}

impl Relay {
    fn start(to: u16, fate: impl Fn(usize) -> Fate + Send + 'static) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay {
            port: listener.local_addr().unwrap().port(),
            is_open: Arc::new(AtomicBool::new(true)),
            connections: Arc::default(),
        };
        let (is_open, connections) = (relay.is_open.clone(), relay.connections.clone());
        std::thread::spawn(move || {
            for replica in listener.incoming() {
                let Ok(replica) = replica else { return };
                if !is_open.load(Ordering::SeqCst) {
                    continue;
                }
                let (Ok(replica), Ok(primary)) = (WIRETAP.accept(replica), as_node(to)) else {
                    continue;
                };
                let fate = fate(connections.fetch_add(1, Ordering::SeqCst));
                let (from, into) = (replica.try_clone().unwrap(), primary.try_clone().unwrap());
                std::thread::spawn(move || pass(from, into, Fate::Pass));
                std::thread::spawn(move || pass(primary, replica, fate));
            }
        });
        relay
    }

    fn close(&self) {
        self.is_open.store(false, Ordering::SeqCst);
    }

    fn open(&self) {
        self.is_open.store(true, Ordering::SeqCst);
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

/// Copies until either side ends; then both do.
fn pass(mut from: UnixStream, mut into: UnixStream, fate: Fate) {
    let mut buffer = vec![0; 64 << 10];
    let mut done = 0;
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        let range = done..done + n;
        let sent = match fate {
            Fate::Cut(at) if range.contains(&at) => {
                let _ = into.write_all(&buffer[..at - done]);
                break;
            }
            Fate::Stall(at) if range.contains(&at) => {
                let _ = into.write_all(&buffer[..at - done]);
                // Until the replica has had enough and closes: the other direction then ends this one.
                while let Ok(1..) = from.read(&mut buffer) {}
                break;
            }
            Fate::Corrupt(at) if range.contains(&at) => {
                buffer[at - done] ^= 4;
                into.write_all(&buffer[..n])
            }
            Fate::Inject(at, bytes) if range.contains(&at) => into
                .write_all(&buffer[..at - done])
                .and_then(|()| into.write_all(bytes))
                .and_then(|()| into.write_all(&buffer[at - done..n])),
            Fate::Slow(delay) => {
                std::thread::sleep(delay);
                into.write_all(&buffer[..n])
            }
            _ => into.write_all(&buffer[..n]),
        };
        if sent.is_err() {
            break;
        }
        done += n;
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = into.shutdown(Shutdown::Both);
}

#[test]
fn a_replica_follows_the_databases_that_its_patterns_name() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let options = Options {
        lease_keys: ", databases: [app.db, \"tenants/*.db\", \"**/x?.db\"]".into(),
        ..Options::default()
    };
    for dir in ["tenants/deep", "a/b"] {
        fs::create_dir_all(primary.path(dir)).unwrap();
    }
    let taken = ["app.db", "tenants/1.db", "a/b/x1.db"];
    let left = ["other.db", "tenants/deep/1.db", "a/b/x10.db", "x.db"];
    for name in left.iter().chain(&taken) {
        add(&create(&primary, name), 2, 100);
    }
    let replica = Node::replica_with(dir.path(), "replica", &primary, options);
    for name in taken {
        assert_same(&primary, &replica, name);
    }
    // Databases that come later, after others that are not wanted.
    for name in ["tenants/2.txt", "tenants/2.db"] {
        add(&create(&primary, name), 2, 100);
    }
    for name in left {
        add(&primary.open(name), 1, 100);
    }
    assert_same(&primary, &replica, "tenants/2.db");
    for name in left.iter().chain(&["tenants/2.txt"]) {
        assert!(!replica.path(name).exists(), "{name}");
    }
}
