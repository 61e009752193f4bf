//! Runs statements in batches, in this process or in another.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rusqlite::Connection;
use rusqlite::types::{Assign, ToSql, ValueRef};
use wincode::{SchemaRead, SchemaWrite};

use crate::error::{Error, Result};

#[derive(Debug, Clone, PartialEq, Eq, SchemaRead, SchemaWrite)]
pub(crate) enum Value {
    Null,
    Int(i64),
    Bytes(Vec<u8>),
}

impl Value {
    pub(crate) fn int(&self) -> Option<i64> {
        match self {
            Value::Int(number) => Some(*number),
            _ => None,
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Value::Bytes(bytes) => bytes,
            _ => &[],
        }
    }
}

impl ToSql for Value {
    fn to_sql(&self, parameter: Assign<'_>) -> rusqlite::Result<()> {
        match self {
            Value::Null => parameter.assign_null(),
            Value::Int(number) => parameter.assign_int(*number),
            Value::Bytes(bytes) => parameter.assign_transient_blob(bytes),
        }
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Int(number)
    }
}

impl From<&Path> for Value {
    fn from(path: &Path) -> Value {
        Value::Bytes(path.as_os_str().as_bytes().to_vec())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Bytes(text.into())
    }
}

#[derive(Debug, SchemaRead, SchemaWrite)]
pub(crate) struct Statement {
    text: String,
    values: Vec<Value>,
}

pub(crate) type Row = Vec<Value>;

/// A connection to a database.
pub(crate) trait Sql {
    /// Runs statements, and returns the rows of the last. A failure ends an open transaction.
    fn run(&mut self, batch: &[Statement]) -> Result<Vec<Row>>;
}

impl Sql for Connection {
    fn run(&mut self, batch: &[Statement]) -> Result<Vec<Row>> {
        let result = (batch.iter()).try_fold(Vec::new(), |_, statement| rows_of(self, statement));
        if result.is_err() && !self.is_autocommit() {
            // The first error says more.
            let _ = self.execute_batch("ROLLBACK");
        }
        Ok(result?)
    }
}

fn rows_of(connection: &Connection, statement: &Statement) -> rusqlite::Result<Vec<Row>> {
    let mut prepared = connection.prepare_cached(&statement.text)?;
    let column_count = prepared.column_count();
    let rows = prepared.query_map(rusqlite::params_from_iter(&statement.values), |row| {
        let value = |index| {
            Ok(match row.get_ref(index)? {
                ValueRef::Integer(number) => Value::Int(number),
                ValueRef::Blob(bytes) | ValueRef::Text(bytes) => Value::Bytes(bytes.to_vec()),
                ValueRef::Null | ValueRef::Real(_) => Value::Null,
            })
        };
        (0..column_count).map(value).collect()
    })?;
    rows.collect()
}

/// Sets a connection up. Its commits are not synced: the log of litefs is.
pub(crate) fn configure(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_prepared_statement_cache_capacity(64);
    connection.busy_timeout(std::time::Duration::from_millis(200))?;
    connection.execute_batch(
        "PRAGMA synchronous = NORMAL; PRAGMA cache_size = -1500; PRAGMA secure_delete = OFF;
         PRAGMA journal_size_limit = 8388608; PRAGMA trusted_schema = OFF; PRAGMA temp_store = MEMORY",
    )
}

/// Gathers statements until the result of one is needed, because a batch may cost a round trip.
pub(crate) struct Session<'a> {
    sql: &'a mut dyn Sql,
    queued: Vec<Statement>,
    /// The bytes of all values so far.
    pub(crate) len: usize,
    /// The token of the last change that it has noted.
    pub(crate) noted: Option<i64>,
}

impl<'a> Session<'a> {
    pub(crate) fn new(sql: &'a mut dyn Sql) -> Session<'a> {
        let queued = Vec::new();
        Session {
            sql,
            queued,
            len: 0,
            noted: None,
        }
    }

    pub(crate) fn queue(&mut self, text: impl Into<String>, values: impl Into<Vec<Value>>) {
        let (text, values): (_, Vec<Value>) = (text.into(), values.into());
        self.len += values.iter().map(|it| it.bytes().len()).sum::<usize>();
        self.queued.push(Statement { text, values });
    }

    /// Runs the queued statements, and this one.
    pub(crate) fn rows(
        &mut self,
        text: impl Into<String>,
        values: impl Into<Vec<Value>>,
    ) -> Result<Vec<Row>> {
        self.queue(text, values);
        self.sql.run(&std::mem::take(&mut self.queued))
    }

    /// Runs the queued statements, which frees their memory.
    pub(crate) fn flush(&mut self) -> Result<()> {
        self.sql.run(&std::mem::take(&mut self.queued)).map(drop)
    }

    /// Returns the first value of a query, if that is a number.
    pub(crate) fn int(&mut self, text: &str, values: impl Into<Vec<Value>>) -> Result<Option<i64>> {
        let rows = self.rows(text, values)?;
        Ok(rows.first().and_then(|row| row.first()?.int()))
    }

    /// Returns the numbers in the first column of a query.
    pub(crate) fn ints(&mut self, text: &str, values: impl Into<Vec<Value>>) -> Result<Vec<i64>> {
        let rows = self.rows(text, values)?;
        Ok(rows.iter().filter_map(|row| row.first()?.int()).collect())
    }

    /// Runs `work` in a write transaction.
    pub(crate) fn transact<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.queue("BEGIN IMMEDIATE", []);
        match work(self) {
            Ok(done) => self.rows("COMMIT", []).map(|_| done),
            Err(error) => {
                self.queued.clear();
                if !matches!(error, Error::Sql { .. }) {
                    // This fails if the transaction has not begun yet.
                    let _ = self.rows("ROLLBACK", []);
                }
                Err(error)
            }
        }
    }
}
