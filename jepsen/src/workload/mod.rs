//! The databases, and what is done to them: a file for each workload.
//!
//! All have `t(id, pad)`, whose rows are written once each, so that `durable` and `same` judge every workload. What else a
//! transaction does is either in its steps (`history::Step`), which checkers read, or its own business, like a transfer.

mod append;
pub(crate) mod attached;
mod bank;
mod counter;
mod exclusive;
mod feed;
mod http;
mod journals;
mod large;
mod lockless;
mod long_fork;
mod mapped;
mod register;
mod schema;
mod set;
pub(crate) mod shop;
pub(crate) mod site;
mod steps;
pub(crate) mod turns;
mod unique_ids;
mod vacuum;

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};
use serde::{Deserialize, Serialize};

use crate::dice::Dice;
use crate::history::{Outcome, Seen, Step};

pub(crate) use bank::TOTAL;
pub(crate) use large::most_mib;

/// What is done to a database. Each method has a default that does nothing beside writing a row.
pub(crate) trait Workload: Sync {
    fn name(&self) -> &'static str;

    /// The start of its databases' names.
    fn stem(&self) -> &'static str {
        self.name()
    }

    /// For people.
    fn says(&self) -> &'static str;
    /// Makes what it needs beside the tables that all have.
    fn create(&self, _db: &Connection) -> rusqlite::Result<()> {
        Ok(())
    }
    /// Looks at a database before a write, and says what the transaction will do beside adding its row.
    fn writes(&self, _db: &Connection, _id: i64, _dice: &mut Dice) -> Vec<Step> {
        Vec::new()
    }
    /// What a read looks at beside the rows.
    fn reads(&self, _dice: &mut Dice) -> Vec<Step> {
        Vec::new()
    }
    /// Does more within a writing transaction.
    fn within(&self, _db: &Connection, _id: i64, _dice: &mut Dice) -> rusqlite::Result<()> {
        Ok(())
    }
    /// Does something of its own after a write. Its outcome is nothing that a client relies on.
    fn between(&self, _db: &Connection, _dice: &mut Dice) {}
    /// Sum of all accounts, where there are any.
    fn sum(&self, _db: &Connection) -> rusqlite::Result<Option<i64>> {
        Ok(None)
    }
    /// Length of what a row carries.
    fn pad(&self, dice: &mut Dice) -> u64 {
        match dice.below(20) {
            0 => 20_000,
            n => 40 * n,
        }
    }
    /// Journal modes; there is a database in each.
    fn journals(&self) -> &'static [&'static str] {
        &["wal", "delete"]
    }
    /// Parameters of the URI by which programs open a database in a journal mode.
    fn parameters(&self, _journal: &str) -> &'static str {
        ""
    }
    /// Sets what its programs set on each connection.
    fn prepare(&self, _db: &Connection, _journal: &str, _writes: bool) -> rusqlite::Result<()> {
        Ok(())
    }
    /// How long a writer keeps its connection, if it closes it at all.
    fn keeps_connections(&self, _dice: &mut Dice) -> Option<Duration> {
        None
    }
    /// A single program uses each database on a node, and only where the primary is.
    fn is_alone(&self) -> bool {
        false
    }
    /// On each node, two programs write its first databases.
    fn has_two_writers(&self) -> bool {
        !self.is_alone()
    }
    /// Every write goes to a second database too, in the same transaction.
    fn has_twin(&self) -> bool {
        false
    }
    /// A program on each node follows the feed of changes of its databases.
    fn is_followed(&self) -> bool {
        false
    }
    /// Clients come through the proxy, not the mount.
    fn is_http(&self) -> bool {
        false
    }
}

impl std::fmt::Debug for dyn Workload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// All workloads.
pub(crate) const ALL: [&dyn Workload; 26] = [
    &set::Set,
    &bank::Bank,
    &register::Register,
    &append::Append,
    &long_fork::LongFork,
    &counter::Counter,
    &unique_ids::UniqueIds,
    &attached::IN_WAL_MODE,
    &attached::WITH_SUPER_JOURNAL,
    &large::Large,
    &schema::Schema,
    &vacuum::Vacuum,
    &exclusive::Exclusive,
    &lockless::Lockless,
    &mapped::Mapped,
    &journals::Journals::Kept,
    &journals::Journals::Without,
    &feed::Feed,
    &http::Http,
    &shop::NUMBERS,
    &shop::LARGE_REPORTS,
    &shop::TENANTS,
    &shop::OPERATOR,
    &shop::UPLOADS,
    &site::Site::Everywhere,
    &site::Site::OnPrimary,
];

/// Those of a run: all at the same time, each with databases of its own.
#[derive(Debug, Clone)]
pub(crate) struct Workloads(Vec<&'static dyn Workload>);

impl FromStr for Workloads {
    type Err = String;
    fn from_str(text: &str) -> Result<Workloads, String> {
        let find = |name: &str| match ALL.iter().find(|workload| workload.name() == name) {
            Some(workload) => Ok(*workload),
            None => Err(format!(
                "no workload is called {name}: {}",
                ALL.map(Workload::name).join(", ")
            )),
        };
        let all = text.split('+').map(find).collect::<Result<_, _>>();
        let all = Workloads(all?);
        if all.is_http() && !all.0.iter().all(|it| it.is_http()) {
            return Err("the clients of a run use either the mount or the proxy".into());
        }
        if all.is_site() && all.0.len() > 1 {
            return Err("the workload site runs alone".into());
        }
        Ok(all)
    }
}

impl std::fmt::Display for Workloads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<&str> = self.0.iter().map(|workload| workload.name()).collect();
        f.write_str(&names.join("+"))
    }
}

/// One database of a workload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Database {
    pub(crate) workload: &'static dyn Workload,
    pub(crate) journal: &'static str,
}

impl Workloads {
    /// One database in each journal mode that programs use.
    pub(crate) fn databases(&self) -> Vec<Database> {
        let both = |workload: &&'static dyn Workload| {
            let workload = *workload;
            (workload.journals())
                .iter()
                .map(move |journal| Database { workload, journal })
        };
        self.0.iter().flat_map(both).collect()
    }

    /// Names of all files.
    pub(crate) fn names(&self) -> Vec<String> {
        let databases = self.databases();
        let twins = databases.iter().filter_map(Database::twin);
        databases.iter().map(Database::name).chain(twins).collect()
    }

    pub(crate) fn has(&self, workload: &dyn Workload) -> bool {
        self.0.iter().any(|own| own.name() == workload.name())
    }

    /// Returns whether the nodes run the files of `litefs init`.
    pub(crate) fn is_site(&self) -> bool {
        self.has(&site::Site::Everywhere) || self.is_primary_only()
    }

    pub(crate) fn is_primary_only(&self) -> bool {
        self.has(&site::Site::OnPrimary)
    }

    pub(crate) fn is_http(&self) -> bool {
        self.0.iter().any(|workload| workload.is_http())
    }
}

impl Database {
    pub(crate) fn name(&self) -> String {
        format!("{}-{}.db", self.workload.stem(), self.journal)
    }

    /// The file that gets the same rows.
    pub(crate) fn twin(&self) -> Option<String> {
        let has_twin = self.workload.has_twin();
        has_twin.then(|| format!("{}-{}-twin.db", self.workload.name(), self.journal))
    }
}

/// Sets the journal mode of a connection. Where another node is the primary, SQLite refuses: the
/// mode stays what it is.
fn set_journal(db: &Connection, journal: &str) -> rusqlite::Result<()> {
    match db.query_row(&format!("PRAGMA journal_mode={journal}"), [], |_| Ok(())) {
        Err(error) if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) => Err(error),
        _ => Ok(()),
    }
}

/// Opens a database that is there, as its programs do.
pub(crate) fn open(
    dir: &Path,
    database: Database,
    busy: Duration,
    writes: bool,
) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX
        | OpenFlags::SQLITE_OPEN_URI;
    let Database { workload, journal } = database;
    let path = dir.join(database.name());
    let uri = format!("file:{}{}", path.display(), workload.parameters(journal));
    let db = Connection::open_with_flags(uri, flags)?;
    db.busy_timeout(busy)?;
    if let Some(twin) = database.twin() {
        // Never one that is not there: it would be made.
        let uri = format!("file:{}?mode=rw", dir.join(twin).display());
        db.execute("ATTACH ?1 AS twin", [uri])?;
    }
    // What is acknowledged survives a power cut: in rollback modes, the removal of the journal must be synced too.
    let synchronous = if database.journal == "wal" {
        "full"
    } else {
        "extra"
    };
    db.pragma_update(None, "synchronous", synchronous)?;
    if database.workload.has_twin() {
        db.pragma_update(Some("twin"), "synchronous", synchronous)?;
    }
    workload.prepare(&db, journal, writes)?;
    Ok(db)
}

/// Makes the databases, on the primary.
pub(crate) fn create(dir: &Path, workloads: &Workloads) -> anyhow::Result<()> {
    for database in workloads.databases() {
        for name in std::iter::once(database.name()).chain(database.twin()) {
            create_one(&dir.join(name), database.journal, |db| {
                database.workload.create(db)
            })?;
        }
    }
    Ok(())
}

/// Makes one database with the tables that all have. `more` runs in the same transaction.
pub(crate) fn create_one(
    path: &Path,
    journal: &str,
    more: impl FnOnce(&Connection) -> rusqlite::Result<()>,
) -> anyhow::Result<()> {
    let mut db = Connection::open(path)?;
    db.busy_timeout(Duration::from_secs(10))?;
    let set = format!("PRAGMA journal_mode={journal}");
    let mode: String = db.query_row(&set, [], |r| r.get(0))?;
    anyhow::ensure!(mode == journal, "{} is in mode {mode}", path.display());
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    tx.execute_batch("CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, pad BLOB)")?;
    tx.execute_batch(steps::SCHEMA)?;
    tx.execute_batch(turns::SCHEMA)?;
    more(&tx)?;
    Ok(tx.commit()?)
}

/// How a write went wrong.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) outcome: Outcome,
    pub(crate) error: rusqlite::Error,
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        Failure {
            outcome: Outcome::Fail,
            error,
        }
    }
}

impl Failure {
    pub(crate) fn at_commit(error: rusqlite::Error, database: Database) -> Failure {
        let outcome = match error.sqlite_error_code() {
            // Of two files, one may have it.
            _ if database.workload.has_twin() => Outcome::Info,
            Some(ErrorCode::DatabaseBusy | ErrorCode::DiskFull) => Outcome::Fail,
            _ => Outcome::Info,
        };
        Failure { outcome, error }
    }
}

/// What a row carries: its identifier tells which bytes.
fn pad_of(id: i64, len: usize) -> Vec<u8> {
    Dice::new(id.unsigned_abs()).bytes(len)
}

/// Writes a row, and does what the workload does with it, in one transaction. The steps get what they saw.
pub(crate) fn write(
    db: &mut Connection,
    database: Database,
    id: i64,
    steps: &mut [Step],
    dice: &mut Dice,
) -> Result<(), Failure> {
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let len = usize::try_from(database.workload.pad(dice)).unwrap_or(0);
    tx.execute("INSERT INTO t VALUES(?1, ?2)", (id, pad_of(id, len)))?;
    tx.execute("UPDATE latest SET id = ?1", [id])?;
    database.workload.within(&tx, id, dice)?;
    for step in steps {
        steps::take(&tx, step)?;
    }
    // By hand: `Transaction::commit` gives the connection back only when it is well.
    tx.execute_batch("COMMIT")
        .map_err(|error| Failure::at_commit(error, database))
}

/// Looks at a snapshot: at its rows twice, and at what the steps say. Returns what it saw of the database, and of its twin.
pub(crate) fn read(
    db: &mut Connection,
    database: Database,
    steps: &mut [Step],
) -> rusqlite::Result<Vec<Seen>> {
    let tx = db.transaction()?;
    let number = |sql: String| tx.query_row(&sql, [], |r| r.get::<_, i64>(0));
    let schemas: &[_] = match database.workload.has_twin() {
        true => &["main", "twin"],
        false => &["main"],
    };
    let mut seen = Vec::new();
    for schema in schemas {
        seen.push(Seen {
            rows: number(format!("SELECT count(*) FROM {schema}.t"))?,
            rows_again: 0,
            sum: None,
            latest: number(format!("SELECT id FROM {schema}.latest"))?,
        });
    }
    seen[0].sum = database.workload.sum(&tx)?;
    for step in steps {
        steps::take(&tx, step)?;
    }
    for (seen, schema) in seen.iter_mut().zip(schemas) {
        seen.rows_again = number(format!("SELECT count(*) FROM {schema}.t"))?;
    }
    tx.commit()?;
    Ok(seen)
}

/// What a database holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// What `PRAGMA integrity_check` says.
    pub integrity: String,
    /// All rows of `t`.
    pub ids: Vec<i64>,
    /// Those that do not carry what was written.
    pub altered: Vec<i64>,
    /// All lists, by key.
    pub lists: BTreeMap<i64, Vec<i64>>,
    /// All registers, by key; of one value each.
    pub registers: BTreeMap<i64, Vec<i64>>,
    /// Rows that go back to earlier values, by key.
    pub states: BTreeMap<i64, i64>,
    /// Sum of all accounts; nothing where there are none.
    pub sum: Option<i64>,
    /// CRC-32 of the schema and all values of all rows.
    pub crc: u32,
}

/// Reads all of a database.
pub(crate) fn content(db: &Connection) -> rusqlite::Result<Content> {
    let integrity = db.query_row("PRAGMA integrity_check", [], |r| r.get(0))?;
    let (mut ids, mut altered) = (Vec::new(), Vec::new());
    let mut all = db.prepare("SELECT id, pad FROM t ORDER BY id")?;
    let mut rows = all.query([])?;
    while let Some(row) = rows.next()? {
        let id = row.get(0)?;
        let pad = row.get_ref(1)?.as_blob().unwrap_or(b"no blob");
        if *pad != pad_of(id, pad.len()) {
            altered.push(id);
        }
        ids.push(id);
    }
    let [lists, registers] = steps::all(db)?;
    let mut crc = crc32fast::Hasher::new();
    let mut tables =
        db.prepare("SELECT name, sql FROM sqlite_schema WHERE type = 'table' ORDER BY name")?;
    let tables = tables.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    let tables: Vec<(String, Option<String>)> = tables.collect::<Result<_, _>>()?;
    for (name, sql) in &tables {
        crc.update(sql.as_deref().unwrap_or_default().as_bytes());
        let mut all = db.prepare(&format!("SELECT * FROM \"{name}\" ORDER BY rowid"))?;
        let columns = all.column_count();
        let mut rows = all.query([])?;
        while let Some(row) = rows.next()? {
            for column in 0..columns {
                match row.get_ref(column)? {
                    ValueRef::Null => crc.update(&[0]),
                    ValueRef::Integer(value) => crc.update(&value.to_le_bytes()),
                    ValueRef::Real(value) => crc.update(&value.to_le_bytes()),
                    ValueRef::Text(bytes) | ValueRef::Blob(bytes) => crc.update(bytes),
                }
            }
        }
    }
    let has_accounts = tables.iter().any(|(name, _)| name == "accounts");
    Ok(Content {
        integrity,
        ids,
        altered,
        lists,
        registers,
        states: turns::all(db)?,
        sum: if has_accounts {
            bank::Bank.sum(db)?
        } else {
            None
        },
        crc: crc.finalize(),
    })
}

/// Whether SQLite says that a database is damaged.
pub(crate) fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
    )
}

/// Names an error, in short.
pub(crate) fn show(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqliteFailure(code, text) => format!(
            "{:?} {}: {}",
            code.code,
            code.extended_code,
            text.as_deref().unwrap_or_default()
        ),
        other => other.to_string(),
    }
}

/// Keys of now: clients on all nodes meet at the same few, and go on to others before the history of one is long.
fn key_of_now(every_ms: u64, keys: u64, dice: &mut Dice) -> i64 {
    let turn = crate::history::now() / 1000 / every_ms;
    i64::try_from(turn * keys + dice.below(keys)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_does_on_a_plain_disk_what_it_says() {
        let dir = std::env::temp_dir().join(format!("jepsen-workloads-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let mut all = Workloads(ALL.to_vec());
        all.0.dedup_by_key(|it| it.stem()); // both sites have the same database
        create(&dir, &all).unwrap();
        for database in all.databases() {
            let mut db = open(&dir, database, Duration::ZERO, true).unwrap();
            let mut dice = Dice::new(1);
            for id in 1..=30 {
                let mut steps = database.workload.writes(&db, id, &mut dice);
                write(&mut db, database, id, &mut steps, &mut dice).unwrap();
                database.workload.between(&db, &mut dice);
            }
            // The same row again fails, and leaves nothing behind.
            let again = write(&mut db, database, 3, &mut [], &mut dice).unwrap_err();
            assert_eq!(again.outcome, Outcome::Fail);
            let mut steps = database.workload.reads(&mut dice);
            let seen = read(&mut db, database, &mut steps).unwrap();
            let sum = (database.workload.name() == "bank").then_some(TOTAL);
            let whole = |sum| Seen {
                rows: 30,
                rows_again: 30,
                sum,
                latest: 30,
            };
            let twin = database.twin().map(|_| whole(None));
            assert_eq!(
                seen,
                [whole(sum)].into_iter().chain(twin).collect::<Vec<_>>()
            );
            drop(db);
            for name in std::iter::once(database.name()).chain(database.twin()) {
                let content = content(&Connection::open(dir.join(&name)).unwrap()).unwrap();
                assert_eq!(content.ids, (1..=30).collect::<Vec<_>>(), "{name}");
                assert_eq!((content.sum, content.integrity.as_str()), (sum, "ok"));
                assert_eq!(content.altered, [0; 0], "{name}");
            }
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn workloads_of_the_proxy_run_without_those_of_the_mount() {
        assert!("http".parse::<Workloads>().is_ok());
        let beside: Workloads = "http+tenants".parse().unwrap();
        assert_eq!(beside.names(), ["http-wal.db"]);
        assert!("set+http".parse::<Workloads>().is_err());
    }

    #[test]
    fn workloads_are_found_by_name() {
        let some: Workloads = "set+append".parse().unwrap();
        assert_eq!(some.to_string(), "set+append");
        assert_eq!(some.names().len(), 4);
        assert!(
            "set+sets"
                .parse::<Workloads>()
                .unwrap_err()
                .contains("no workload is called sets")
        );
    }
}
