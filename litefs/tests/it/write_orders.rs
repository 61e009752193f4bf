//! Capture rests on SQLite's file formats, and not on the order or the size of its writes.
//!
//! Real SQLite runs random transactions through a VFS that reorders, splits and joins its writes.
//! Each seed also runs in a plain directory, and all nodes must have the same rows. A commit
//! that fails must leave no trace.
//! `LITEFS_SIM_FIRST=n LITEFS_SIM_SEEDS=1` repeats a seed.

mod vfs;

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::{Connection, OpenFlags};

use self::vfs::{HABITS, Habit};
use crate::harness::{Cluster, Node, Options, PATIENCE, dump, dump_of};
use crate::loans::patient;

/// One program, as a seed has chosen it.
#[derive(Debug)]
struct Program {
    seed: u64,
    habit: Habit,
    is_on_replica: bool,
    page_size: u32,
    journal_mode: &'static str,
    synchronous: &'static str,
    is_exclusive: bool,
    /// SQLite repeats the commit frame up to the end of a sector.
    pads: bool,
}

impl Program {
    /// Any 14 seeds in a row have each habit on the primary and on a replica.
    fn of(seed: u64, random: &mut StdRng) -> Program {
        let is_on_replica = seed % 2 == 1;
        let modes = ["wal", "wal", "wal", "wal", "delete", "truncate", "persist"];
        let journal_mode = modes[random.random_range(0..if is_on_replica { 5 } else { 7 })];
        Program {
            seed,
            habit: HABITS[usize::try_from(seed).unwrap() % HABITS.len()],
            is_on_replica,
            page_size: [512, 1024, 4096][random.random_range(0..3)],
            journal_mode,
            synchronous: ["off", "normal", "full"][random.random_range(0..3)],
            is_exclusive: !is_on_replica && random.random_ratio(1, 4),
            pads: random.random(),
        }
    }

    /// A last frame that comes first can follow the frames of a rollback without a gap. That looks
    /// like a damaged commit, which must fail cleanly and with a line in the log.
    fn count_refusals(&self, node: &Node) -> usize {
        let is_said = |line: &&str| {
            line.contains("a commit fails SQLite's checksum")
                && line.contains(&format!("/{}.db-wal", self.seed))
        };
        match self.habit {
            Habit::Reversed | Habit::Shuffled => node.log().lines().filter(is_said).count(),
            _ => 0,
        }
    }

    fn create(&self, path: &Path) {
        let db = Connection::open(path).unwrap();
        db.busy_timeout(PATIENCE).unwrap();
        db.pragma_update(None, "page_size", self.page_size).unwrap();
        db.pragma_update(None, "journal_mode", self.journal_mode)
            .unwrap();
        let sql = "CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE flag(v); \
                   INSERT INTO flag VALUES(0)";
        db.execute_batch(sql).unwrap();
    }

    fn open(&self, path: &Path) -> Connection {
        vfs::choose(self.habit, self.seed, self.synchronous == "full");
        let uri = format!("file:{}?psow={}", path.display(), u8::from(!self.pads));
        let db = Connection::open_with_flags_and_vfs(uri, OpenFlags::default(), vfs::NAME).unwrap();
        db.busy_timeout(PATIENCE).unwrap();
        if self.is_exclusive {
            db.pragma_update(None, "locking_mode", "exclusive").unwrap();
        }
        if !self.is_on_replica {
            db.pragma_update(None, "journal_mode", self.journal_mode)
                .unwrap();
        }
        db.pragma_update(None, "synchronous", self.synchronous)
            .unwrap();
        // Transactions spill their cache, and the WAL is reset often.
        db.execute_batch("PRAGMA cache_size=4; PRAGMA wal_autocheckpoint=12")
            .unwrap();
        db
    }

    /// Returns a statement whose values repeat, so that the WAL often has the same page already.
    fn statement(&self, random: &mut StdRng) -> String {
        let (id, letter) = (random.random_range(0..12), random.random_range(97..99));
        let len = [1, self.page_size / 3, self.page_size * 3][random.random_range(0..3)];
        let value = format!("printf('%.*c', {len}, char({letter}))");
        match random.random_range(0..8) {
            0 | 1 => "UPDATE flag SET v=1-v".into(),
            2 => format!("DELETE FROM t WHERE id={id}"),
            3 => format!("UPDATE t SET v={value} WHERE id%3={}", id % 3),
            _ => format!("REPLACE INTO t VALUES({id}, {value})"),
        }
    }

    fn transaction(&self, random: &mut StdRng) -> String {
        let some = |random: &mut StdRng| {
            let count = random.random_range(1..5);
            Vec::from_iter((0..count).map(|_| self.statement(random))).join("; ")
        };
        let (first, second) = (some(random), some(random));
        match random.random_range(0..8) {
            0 => format!("BEGIN IMMEDIATE; {first}; ROLLBACK; BEGIN IMMEDIATE; {first}; COMMIT"),
            1 => format!("BEGIN IMMEDIATE; {first}; {second}; ROLLBACK"),
            2 => format!("BEGIN IMMEDIATE; {first}; SAVEPOINT s; {second}; ROLLBACK TO s; COMMIT"),
            3 => format!("BEGIN IMMEDIATE; {first}; {second}; COMMIT"),
            4 => "PRAGMA wal_checkpoint; UPDATE flag SET v=1-v".into(),
            _ => self.statement(random),
        }
    }
}

fn all_nodes_equal_a_plain_directory(durability: &str, passthrough: &str, first_seed: u64) {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        fuse_keys: format!(", passthrough: \"{passthrough}\""),
        keys: format!("durability: {durability}\nwrite-forwarding: sqlite\n"),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    for seed in litefs_testkit::seeds::choose(14, 280) {
        let random = &mut StdRng::seed_from_u64(first_seed + seed);
        let (program, name) = (Program::of(seed, random), format!("{seed}.db"));
        let (primary, plain_path) = (cluster.primary(), dir.path().join(&name));
        program.create(&plain_path);
        program.create(&cluster.nodes[primary].path(&name));
        cluster.wait_until_level(&name);
        let writer = (primary + usize::from(program.is_on_replica)) % 3;
        let db = program.open(&cluster.nodes[writer].path(&name));
        let plain = Connection::open(&plain_path).unwrap();
        plain.pragma_update(None, "synchronous", "off").unwrap();
        let mut refused_count = 0;
        for _ in 0..24 {
            let sql = program.transaction(random);
            match db.execute_batch(&sql) {
                Ok(()) => plain.execute_batch(&sql).unwrap(),
                Err(_) if program.count_refusals(&cluster.nodes[writer]) > refused_count => {
                    refused_count += 1;
                }
                Err(error) => panic!("{program:?}: {sql}: {error}"),
            }
        }
        drop(db);
        cluster.wait_until_level(&name);
        for node in &cluster.nodes {
            assert_eq!(dump(node, &name), dump_of(&plain), "{program:?}");
        }
    }
}

#[test]
fn any_order_of_writes_is_replicated_with_quorum_and_passthrough() {
    all_nodes_equal_a_plain_directory("quorum", "auto", 0);
}

#[test]
fn any_order_of_writes_is_replicated_with_quorum_and_the_cache() {
    all_nodes_equal_a_plain_directory("quorum", "off", 1 << 40);
}

#[test]
fn any_order_of_writes_is_replicated_with_the_gate_and_passthrough() {
    all_nodes_equal_a_plain_directory("gated", "auto", 2 << 40);
}

#[test]
fn any_order_of_writes_is_replicated_without_a_wait_and_with_the_cache() {
    all_nodes_equal_a_plain_directory("async", "off", 3 << 40);
}
