//! The rows, or the tables, that a series of commits has changed.

use std::collections::BTreeMap;

/// The most rows of one table that are named. A table with more is named as a whole.
pub const MAX_ROW_COUNT: usize = 10_000;
/// Once so many rows of all tables are named, further tables are named as a whole.
const MAX_TOTAL_COUNT: usize = 2 * MAX_ROW_COUNT;

/// What happened to a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// The row is new.
    Insert,
    /// The row has had other values.
    Update,
    /// The row is gone.
    Delete,
}

/// What happened to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableChange {
    /// These rows changed, by row id. There are none if pages were written with the same rows.
    Rows(BTreeMap<i64, Op>),
    /// Any row may have changed.
    Whole,
}

/// What happened to a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changes {
    /// Only these tables changed.
    Tables(BTreeMap<String, TableChange>),
    /// Any table may have changed, and so may the schema.
    Everything,
}

impl Changes {
    /// Returns whether the rows of a further table may be named.
    pub(crate) fn has_room(&self) -> bool {
        let Changes::Tables(tables) = self else {
            return false;
        };
        let count = |change: &TableChange| match change {
            TableChange::Rows(rows) => rows.len(),
            TableChange::Whole => 0,
        };
        tables.values().map(count).sum::<usize>() < MAX_TOTAL_COUNT
    }

    /// Adds the change of a later commit. A row that changes and changes back stays named, because
    /// a query may have seen it in between.
    pub(crate) fn add(&mut self, table: &str, later: TableChange) {
        let Changes::Tables(tables) = self else {
            return;
        };
        let change = (tables.entry(table.to_owned())).or_insert(TableChange::Rows(BTreeMap::new()));
        if let (TableChange::Rows(rows), TableChange::Rows(later)) = (&mut *change, later) {
            for (rowid, op) in later {
                let net = match (rows.get(&rowid), op) {
                    (Some(Op::Insert), Op::Update) => Op::Insert,
                    (Some(Op::Delete), Op::Insert) => Op::Update,
                    _ => op,
                };
                rows.insert(rowid, net);
            }
            if rows.len() <= MAX_ROW_COUNT {
                return;
            }
        }
        *change = TableChange::Whole;
    }
}
