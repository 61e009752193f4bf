//! Lists the files that this node has placed or stored. No other node gets this database.
//!
//! It tells an outdated copy, which may be replaced, from a file that only this node has.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rusqlite::Connection;

use crate::entry::Entry;
use crate::error::Result;
use crate::sql::{self, Session};
use crate::table::{NAMES, SETTINGS, VERSION};

/// Its name in the data directory.
pub const FILE: &str = "placed.db";

const SCHEMA: [&str; 7] = [
    NAMES,
    SETTINGS,
    // A renamed file is found by its first piece.
    "CREATE INDEX IF NOT EXISTS first ON names (substr(contents, 1, 16))",
    "CREATE TABLE IF NOT EXISTS totals (count INT, len INT)",
    "INSERT INTO totals SELECT 0, 0 WHERE NOT EXISTS (SELECT 1 FROM totals)",
    "CREATE TRIGGER IF NOT EXISTS more AFTER INSERT ON names
     BEGIN UPDATE totals SET count = count + 1, len = len + new.len; END",
    "CREATE TRIGGER IF NOT EXISTS less AFTER DELETE ON names
     BEGIN UPDATE totals SET count = count - 1, len = len - old.len; END",
];

/// A change that the local table gets once the cluster's has it.
#[derive(Debug)]
pub(crate) enum Note {
    Put(PathBuf, Entry),
    Delete(PathBuf),
    Rename(PathBuf, PathBuf),
}

impl Note {
    pub(crate) fn queue(&self, table: &mut Session<'_>) {
        match self {
            Note::Put(path, entry) => table.put(path, entry),
            Note::Delete(path) => table.delete(path),
            Note::Rename(from, to) => {
                table.delete_below(to);
                table.delete(to);
                table.rename(from, to);
            }
        }
    }
}

/// The local table. A leaf lock.
#[derive(Debug)]
pub(crate) struct Local(Mutex<Connection>);

impl Local {
    /// Opens it. A damaged one begins empty, and the node then compares all files.
    pub(crate) fn open(data_dir: &Path) -> Result<Local> {
        Local::try_open(data_dir).or_else(|error| {
            tracing::warn!(%error, "cannot read {FILE} in data.dir, so all files are compared");
            remove(data_dir)?;
            Local::try_open(data_dir)
        })
    }

    fn try_open(data_dir: &Path) -> Result<Local> {
        let path = data_dir.join(FILE);
        std::fs::File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path)?;
        let connection = Connection::open(path)?;
        sql::configure(&connection)?;
        // `REPLACE` runs the trigger of a deletion only with the last of these.
        connection.execute_batch(
            "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA recursive_triggers = ON",
        )?;
        let local = Local(Mutex::new(connection));
        if !local.read(|table| table.has_tables())? {
            local.write(|table| {
                SCHEMA.into_iter().for_each(|text| table.queue(text, []));
                table.queue(format!("PRAGMA user_version = {VERSION}"), []);
            })?;
        }
        Ok(local)
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&mut Session<'_>) -> Result<T>) -> Result<T> {
        read(&mut Session::new(&mut *self.0.lock()))
    }

    /// Runs the statements that `write` queues, in one transaction.
    pub(crate) fn write(&self, write: impl FnOnce(&mut Session<'_>)) -> Result<()> {
        self.read(|table| {
            table.transact(|table| {
                write(table);
                Ok(())
            })
        })
    }

    /// Makes all writes durable. Only a checkpoint syncs them (sqlite.org/wal.html).
    pub(crate) fn sync(&self) -> Result<()> {
        self.read(|table| table.rows("PRAGMA wal_checkpoint", []).map(drop))
    }

    pub(crate) fn get(&self, path: &Path) -> Result<Option<Entry>> {
        Ok(self.read(|table| table.get(path))?.map(|named| named.entry))
    }

    pub(crate) fn note(&self, path: &Path, entry: Option<&Entry>) -> Result<()> {
        self.write(|table| match entry {
            Some(entry) => table.put(path, entry),
            None => table.delete(path),
        })
    }

    /// Returns another name with the very pieces of a file: its name before a rename.
    pub(crate) fn former_name(
        &self,
        path: &Path,
        entry: &Entry,
    ) -> Result<Option<crate::entry::Named>> {
        let condition =
            "substr(contents, 1, 16) = substr(?1, 1, 16) AND contents = ?1 AND path != ?2 LIMIT 1";
        Ok(self
            .read(|table| table.select(condition, [entry.contents(), path.into()]))?
            .pop())
    }

    /// Returns the number of names, and the bytes of all files.
    pub(crate) fn totals(&self) -> Result<(u64, u64)> {
        let rows = self.read(|table| table.rows("SELECT count, len FROM totals", []))?;
        let at = |index: usize| {
            rows.first()
                .and_then(|row| row[index].int())
                .unwrap_or(0)
                .cast_unsigned()
        };
        Ok((at(0), at(1)))
    }
}

/// Forgets what a node has placed. Without the section `files`, programs change files unseen.
///
/// # Errors
/// The disk fails.
pub fn remove(data_dir: &Path) -> std::io::Result<()> {
    let remove = |suffix| std::fs::remove_file(data_dir.join(format!("{FILE}{suffix}")));
    (["-wal", ""].into_iter()).try_for_each(|it| litefs_base::files::if_found(remove(it)).map(drop))
}
