//! Compares the tracker with SQLite itself, on random schemas and transactions.
//!
//! `litefs_testkit::seeds` says which seeds run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::{Changes, Commit, MAX_ROW_COUNT, Op, Page, Pages, TableChange, Tracker};

const TRANSACTIONS_PER_SEED: u64 = 200;

type Rows = BTreeMap<i64, Vec<Value>>;
type Tables = BTreeMap<String, Rows>;

#[derive(Clone, Default)]
struct Image(Vec<Page>);

impl Pages for Image {
    fn page(&mut self, pgno: u32) -> Option<Page> {
        self.0.get((pgno as usize).checked_sub(1)?).cloned()
    }
}

/// A database, and its pages after the last commit.
struct Subject {
    sql: Connection,
    path: PathBuf,
    image: Image,
    _dir: tempfile::TempDir,
}

impl Subject {
    fn new(setup: &str) -> Subject {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let dir = dir.unwrap();
        let path = dir.path().join("db");
        let sql = Connection::open(&path).unwrap();
        sql.execute_batch(&format!("pragma synchronous=off; {setup}"))
            .unwrap();
        let mut subject = Subject {
            sql,
            path,
            image: Image::default(),
            _dir: dir,
        };
        subject.run("");
        subject
    }

    /// Runs SQL, and returns the pages that differ afterwards.
    fn run(&mut self, sql: &str) -> Commit {
        self.sql
            .execute_batch(sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
        self.sql
            .execute_batch("pragma wal_checkpoint(truncate)")
            .unwrap();
        let page_len: u32 = self
            .sql
            .query_row("pragma page_size", [], |row| row.get(0))
            .unwrap();
        let (file, mut commit) = (std::fs::read(&self.path).unwrap(), Commit::default());
        let mut now = Vec::new();
        for (pgno, bytes) in (1..).zip(file.chunks(page_len as usize)) {
            now.push(match self.image.page(pgno).filter(|old| **old == *bytes) {
                Some(same) => same,
                None => commit
                    .pages
                    .entry(pgno)
                    .or_insert(Some(bytes.into()))
                    .clone()
                    .unwrap(),
            });
            commit.page_count = pgno;
        }
        self.image = Image(now);
        commit
    }

    fn tracker(&mut self) -> Tracker {
        let mut tracker = Tracker::new(self.image.0.len().try_into().unwrap());
        assert_eq!(tracker.prepare(&mut self.image, usize::MAX), Ok(true));
        tracker
    }

    fn changes_of(&mut self, sql: &str) -> Changes {
        let (mut tracker, mut old) = (self.tracker(), self.image.clone());
        tracker.follow(&mut old, &[self.run(sql)])
    }

    /// Reads rows. The column `id` stands in for the row id of a `WITHOUT ROWID` table.
    fn rows(&self, table: &str, rowid: Option<i64>) -> Rows {
        let key = if table.starts_with('w') {
            "id"
        } else {
            "rowid"
        };
        let filter = rowid.map_or(String::new(), |rowid| format!("where {key} = {rowid}"));
        let query = format!("select {key}, * from \"{table}\" {filter}");
        let mut query = self.sql.prepare(&query).unwrap();
        let count = query.column_count();
        let values = |row: &rusqlite::Row<'_>| (1..count).map(|at| row.get_unwrap(at)).collect();
        let rows = query.query_map([], |row| Ok((row.get(0)?, values(row))));
        rows.unwrap().map(Result::unwrap).collect()
    }

    fn tables(&self) -> Tables {
        let query = "select name from pragma_table_list
            where type in ('table', 'virtual') and name not like 'sqlite%'";
        let mut query = self.sql.prepare(query).unwrap();
        let names = query.query_map([], |row| row.get::<_, String>(0)).unwrap();
        let with_rows = |name: String| (name.clone(), self.rows(&name, None));
        names.map(Result::unwrap).map(with_rows).collect()
    }
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// Returns a statement that makes a table. The first letter of its name says of which kind.
fn create(rng: &mut StdRng, no: u64) -> String {
    let padding = "x".repeat(pick(rng, &[0, 0, 3000]));
    match rng.random_range(0..8) {
        0 => format!("create table w{no}(id integer primary key, k, v) without rowid;"),
        1 => format!("create virtual table v{no} using fts5(id, k, v);"),
        2 => format!("create table \"t{no} é\"(id unique, k, v /* {padding} */);"),
        3 => format!("create table t{no}(id integer primary key autoincrement, k, v);"),
        4 => format!("create table t{no}(id integer primary key, k, v);"),
        _ => format!(
            "create table t{no}(id integer primary key, k, v); create index i{no} on t{no}(k);"
        ),
    }
}

fn statement(rng: &mut StdRng, table: &str) -> String {
    let (id, other) = (rng.random_range(-20..400_i64), rng.random_range(0..400));
    let (len, letter) = (
        pick(rng, &[0, 5, 40, 40, 300, 470, 3000, 9000]),
        rng.random_range(97..100),
    );
    let value = format!("printf('%.{len}c', char({letter}))");
    let range = format!("id between {id} and {id} + {}", pick(rng, &[0, 0, 3, 100]));
    let table = format!("\"{table}\"");
    match rng.random_range(0..100) {
        0..28 => format!("replace into {table}(id, k, v) values({id}, {other}, {value});"),
        28..30 => format!("replace into {table}(id, k, v) values({id} << 53, 0, {value});"),
        30..45 => format!(
            "with recursive n(i) as (values(0) union all select i + 1 from n where i < 25)
             replace into {table}(id, k, v) select ({id} + i * {other}) % 400, i, {value} from n;"
        ),
        45..58 => format!("update {table} set v = {value} where {range};"),
        // A value of the same length is overwritten in place, so only an overflow page changes.
        58..72 => format!(
            "update {table} set v = substr(v, 1, length(v) - 1) || char({letter}) where {range};"
        ),
        72..88 => format!("delete from {table} where {range};"),
        88..90 => format!("delete from {table};"),
        90..95 => format!("update or replace {table} set id = {other} where id = {id};"),
        _ => format!("pragma incremental_vacuum({other});"),
    }
}

/// Returns a transaction, and whether it changes the schema.
fn transaction(rng: &mut StdRng, tables: &Tables, no: u64, can_undo: bool) -> (String, bool) {
    let names: Vec<&str> = tables.keys().map(String::as_str).collect();
    let table = pick(rng, &names);
    match rng.random_range(0..200) {
        0 | 1 => return (create(rng, no), true),
        2 if names.len() > 1 => return (format!("drop table \"{table}\""), true),
        3 if table.starts_with('t') => {
            return (format!("alter table \"{table}\" add c{no} default 7"), true);
        }
        4 => return ("vacuum".to_owned(), true),
        _ => {}
    }
    let mut sql = "begin;".to_owned();
    for _ in 0..pick(rng, &[1, 1, 2, 5]) {
        let table = pick(rng, &names);
        let one = statement(rng, table);
        sql += &match rng.random_range(0..8) {
            0 if can_undo => format!("savepoint s; {one} rollback to s; release s;"),
            1 => format!("savepoint s; {one} release s;"),
            _ => one,
        };
    }
    (sql + "commit", false)
}

fn differences(before: &Rows, after: &Rows) -> BTreeMap<i64, Op> {
    let rowids: BTreeSet<i64> = before.keys().chain(after.keys()).copied().collect();
    let op = |rowid| match (before.get(&rowid), after.get(&rowid)) {
        (None, _) => Some((rowid, Op::Insert)),
        (_, None) => Some((rowid, Op::Delete)),
        (old, new) => (old != new).then_some((rowid, Op::Update)),
    };
    rowids.into_iter().filter_map(op).collect()
}

/// Brings a copy up to date by queries of only what `changes` names.
fn update(copy: &mut Tables, changes: &Changes, subject: &Subject) {
    let Changes::Tables(tables) = changes else {
        return *copy = subject.tables();
    };
    for (name, change) in tables {
        match (copy.get_mut(name), change) {
            (None, _) => assert!(name.starts_with('v'), "{name} is no shadow table"),
            (Some(rows), TableChange::Whole) => *rows = subject.rows(name, None),
            (Some(rows), TableChange::Rows(named)) => {
                for rowid in named.keys() {
                    rows.remove(rowid);
                    rows.extend(subject.rows(name, Some(*rowid)));
                }
            }
        }
    }
}

fn random_subject(rng: &mut StdRng, journal: &str) -> Subject {
    let tables: String = (0..rng.random_range(1..5))
        .map(|no| create(rng, no))
        .collect();
    Subject::new(&format!(
        "pragma page_size={}; pragma auto_vacuum={}; pragma encoding='{}'; pragma secure_delete={};
         pragma cache_size={}; pragma journal_mode={journal}; {tables}",
        pick(rng, &[512, 512, 1024, 4096, 4096, 16384, 65536]),
        pick(rng, &[0, 1, 2]),
        pick(rng, &["UTF-8", "UTF-8", "UTF-16le", "UTF-16be"]),
        pick(rng, &[0, 0, 1]),
        pick(rng, &[5, 2000]),
    ))
}

/// Runs one seed. Returns how many rows were named, and how often a table with row ids was not.
fn run_seed(seed: u64) -> (usize, usize) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let journal = pick(
        rng,
        &[
            "wal", "wal", "delete", "truncate", "persist", "memory", "off",
        ],
    );
    let mut subject = random_subject(rng, journal);
    let (mut tracker, mut copy) = (subject.tracker(), subject.tables());
    let (mut no, mut named_count, mut whole_count) = (0, 0, 0);
    while no < TRANSACTIONS_PER_SEED {
        if rng.random_range(0..60) == 0 {
            tracker = Tracker::new(subject.image.0.len().try_into().unwrap());
        }
        let is_prepared = tracker
            .prepare(&mut subject.image, pick(rng, &[1, 5, 50]))
            .unwrap();
        let (mut old, before) = (subject.image.clone(), copy.clone());
        let (mut commits, mut is_new_schema) = (Vec::new(), false);
        for _ in 0..pick(rng, &[1, 1, 1, 3]) {
            no += 1;
            let (sql, changes_schema) = transaction(rng, &before, no + 10, journal != "off");
            commits.push(subject.run(&sql));
            is_new_schema = changes_schema;
            if is_new_schema {
                break;
            }
        }
        let is_damaged = rng.random_range(0..30) == 0;
        if is_damaged {
            // An empty page stands for a version that is lost.
            let at = rng.random_range(0..old.0.len());
            old.0[at] = Page::from([]);
        }
        let changes = tracker.follow(&mut old, &commits);
        update(&mut copy, &changes, &subject);
        assert!(
            copy == subject.tables(),
            "seed {seed}, transaction {no}: {changes:?}"
        );
        let Changes::Tables(tables) = changes else {
            assert!(
                is_new_schema || is_damaged,
                "seed {seed}, transaction {no}: everything"
            );
            continue;
        };
        for (name, change) in tables.iter().filter(|(name, _)| name.starts_with('t')) {
            match change {
                TableChange::Rows(rows) if commits.len() == 1 => {
                    let mut want = differences(&before[name], &copy[name]);
                    // After ADD COLUMN, a write of the same values makes a row's record longer.
                    let is_altered = |id| before[name].get(id).is_some_and(|row| row.len() > 3);
                    for (id, _) in rows.iter().filter(|(id, _)| is_altered(*id)) {
                        want.entry(*id).or_insert(Op::Update);
                    }
                    assert_eq!(*rows, want, "seed {seed}, transaction {no}, table {name}");
                    named_count += rows.len();
                }
                TableChange::Whole if is_prepared && !is_damaged => whole_count += 1,
                _ => {}
            }
        }
    }
    (named_count, whole_count)
}

#[test]
fn a_copy_that_reads_only_what_is_named_equals_the_database() {
    let seeds = litefs_testkit::seeds::choose(4, 40);
    let count = (seeds.end - seeds.start) * TRANSACTIONS_PER_SEED;
    let (named, whole) =
        (seeds.map(run_seed)).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    println!("{count} transactions: {named} rows named exactly, {whole} tables named as a whole");
    assert!(
        whole * 1000 <= named,
        "{whole} tables as a whole, and {named} rows"
    );
}

fn only(table: &str, change: TableChange) -> Changes {
    Changes::Tables([(table.to_owned(), change)].into())
}

#[test]
fn a_row_that_changes_and_changes_back_is_named() {
    let mut subject = Subject::new("create table t(v); insert into t values('a')");
    let (mut tracker, mut old) = (subject.tracker(), subject.image.clone());
    let commits = ["update t set v = 'b'", "update t set v = 'a'"].map(|sql| subject.run(sql));
    let want = only("t", TableChange::Rows([(1, Op::Update)].into()));
    assert_eq!(tracker.follow(&mut old, &commits), want);
}

#[test]
fn a_table_with_too_many_changed_rows_is_named_as_a_whole() {
    let mut subject = Subject::new("create table t(v); create table other(v)");
    let changes = subject.changes_of(&format!(
        "with recursive n(i) as (values(0) union all select i + 1 from n where i < {MAX_ROW_COUNT})
         insert into t select i from n"
    ));
    assert_eq!(changes, only("t", TableChange::Whole));
}

#[test]
fn the_rows_of_all_tables_together_are_bounded() {
    let each =
        |sql: &str| String::from_iter((0..5).map(|no| sql.replace("NAME", &format!("t{no}"))));
    let mut subject = Subject::new(&each(
        "create table NAME as
         with recursive n(i) as (values(1) union all select i + 1 from n where i < 9000)
         select i from n;",
    ));
    let Changes::Tables(tables) = subject.changes_of(&each("delete from NAME;")) else {
        panic!("no table is named");
    };
    let whole = tables.values().filter(|it| **it == TableChange::Whole);
    assert_eq!((tables.len(), whole.count()), (5, 2));
}

#[test]
fn one_row_of_a_large_table_takes_a_few_pages() {
    struct Counted(Image, usize);
    impl Pages for Counted {
        fn page(&mut self, pgno: u32) -> Option<Page> {
            self.1 += 1;
            self.0.page(pgno)
        }
    }
    let mut subject = Subject::new(
        "pragma page_size=512; create table t(v);
         with recursive n(i) as (values(0) union all select i + 1 from n where i < 20000)
         insert into t select zeroblob(100) from n",
    );
    let (mut tracker, mut old) = (subject.tracker(), Counted(subject.image.clone(), 0));
    let changes = tracker.follow(&mut old, &[subject.run("delete from t where rowid = 777")]);
    assert_eq!(
        changes,
        only("t", TableChange::Rows([(777, Op::Delete)].into()))
    );
    assert!(old.1 < 20, "{} reads", old.1);
}

#[test]
fn an_encrypted_database_names_everything() {
    let mut image = Image(vec![Page::from([0xa5; 512])]);
    let mut tracker = Tracker::new(1);
    assert_eq!(
        tracker.prepare(&mut image, 10),
        Err(crate::Error::Malformed(1))
    );
    let commit = Commit {
        pages: [(1, Some(Page::from([0x5a; 512])))].into(),
        page_count: 1,
    };
    assert_eq!(tracker.follow(&mut image, &[commit]), Changes::Everything);
}

#[test]
fn a_schema_with_megabytes_of_names_names_everything() {
    let name = "n".repeat(1900);
    let tables = (0..1200).map(|no| format!("create table {name}{no}(v);"));
    let tables: String = tables.collect();
    let mut subject = Subject::new(&format!("begin; create table t(v); {tables} commit"));
    let (mut old, page_count) = (subject.image.clone(), subject.run("").page_count);
    let mut tracker = Tracker::new(page_count);
    assert_eq!(tracker.prepare(&mut old, 10), Err(crate::Error::TooMuch));
    let commit = subject.run("insert into t values(1)");
    assert_eq!(tracker.follow(&mut old, &[commit]), Changes::Everything);
}
