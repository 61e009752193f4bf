//! The queries on a table of names. The hidden database has one, and each node has another for what
//! it has placed.

use std::collections::VecDeque;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::entry::{Attributes, Entry, HOLE_ID, Named, PIECE_LEN, Piece, checksum, path_in};
use crate::error::{Error, Result};
use crate::sql::{Row, Session, Value};

/// The `user_version` of both databases.
pub(crate) const VERSION: i64 = 1;
const COLUMNS: &str = "path, mode, uid, gid, mtime_ns, len, contents, needs";
/// The most rows that are in memory at a time.
pub(crate) const PAGE_LEN: i64 = 200;

pub(crate) const NAMES: &str = "CREATE TABLE IF NOT EXISTS names (
    path BLOB PRIMARY KEY, mode INT, uid INT, gid INT, mtime_ns INT, len INT, contents BLOB,
    needs BLOB, removed_ms INT) WITHOUT ROWID";
pub(crate) const SETTINGS: &str =
    "CREATE TABLE IF NOT EXISTS settings (key BLOB PRIMARY KEY, value) WITHOUT ROWID";
/// The rest of the hidden database.
pub(crate) const SHARED: [&str; 5] = [
    "CREATE INDEX IF NOT EXISTS removed ON names (removed_ms) WHERE removed_ms IS NOT NULL",
    "CREATE TABLE IF NOT EXISTS pieces (id INTEGER PRIMARY KEY, bytes BLOB)",
    "CREATE TABLE IF NOT EXISTS uploads (no INTEGER PRIMARY KEY, token INT, touched_ms INT)",
    "CREATE TABLE IF NOT EXISTS garbage (id INTEGER PRIMARY KEY)",
    "CREATE TABLE IF NOT EXISTS changes (no INTEGER PRIMARY KEY, token INT, path BLOB, is_tree INT)",
];
/// A node that has missed more changes compares all names.
const KEPT_CHANGE_COUNT: i64 = 20_000;

/// A place in the list of changes. The token tells one history from another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) no: i64,
    pub(crate) token: i64,
}

/// A name that has changed, and with `is_tree` all below it.
#[derive(Debug)]
pub(crate) struct Changed {
    pub(crate) cursor: Cursor,
    pub(crate) path: PathBuf,
    pub(crate) is_tree: bool,
}

/// Returns two values between which all paths below a directory lie.
pub(crate) fn bounds(dir: &Path) -> [Value; 2] {
    let with = |end: u8| Value::Bytes([dir.as_os_str().as_bytes(), &[end]].concat());
    match dir.as_os_str().is_empty() {
        true => [Value::Bytes(Vec::new()), Value::Bytes(vec![0xff; 256])],
        false => [with(b'/'), with(b'/' + 1)],
    }
}

fn named(rows: &[Row]) -> Result<Vec<Named>> {
    rows.iter().map(|row| Named::from_row(row)).collect()
}

impl Session<'_> {
    /// Returns whether the tables are there.
    pub(crate) fn has_tables(&mut self) -> Result<bool> {
        match self.int("PRAGMA user_version", [])?.unwrap_or(0) {
            version @ (0 | VERSION) => Ok(version == VERSION),
            other => Err(Error::Version(other)),
        }
    }

    pub(crate) fn setting(&mut self, key: &str) -> Result<Value> {
        let rows = self.rows("SELECT value FROM settings WHERE key = ?", [key.into()])?;
        Ok(rows.into_iter().flatten().next().unwrap_or(Value::Null))
    }

    pub(crate) fn set(&mut self, key: &str, value: Value) {
        self.queue("REPLACE INTO settings VALUES (?, ?)", [key.into(), value]);
    }

    pub(crate) fn get(&mut self, path: &Path) -> Result<Option<Named>> {
        Ok(self.select("path = ?", [path.into()])?.pop())
    }

    /// Returns the entry of a name, unless that is removed or only reserved.
    pub(crate) fn live(&mut self, path: &Path) -> Result<Option<Entry>> {
        Ok(self.get(path)?.and_then(Named::live))
    }

    /// Returns the first such name below a directory.
    pub(crate) fn first_live_below(&mut self, dir: &Path) -> Result<Option<PathBuf>> {
        let condition = "path > ? AND path < ? AND needs IS NULL ORDER BY path LIMIT 1";
        Ok(self.select(condition, bounds(dir))?.pop().map(|it| it.path))
    }

    /// Keeps a free name for an empty file of one node. Its row counts as removed on all nodes.
    pub(crate) fn reserve(&mut self, path: &Path, attributes: Attributes, node: u64) -> Result<()> {
        let old = self.get(path)?;
        if old.as_ref().is_none_or(|it| it.removal.is_some()) {
            self.discard(old.into_iter().flat_map(|it| it.entry.pieces));
            let mut row = Entry::without_contents(Attributes {
                len: 0,
                ..attributes
            })
            .to_row(path);
            row.push(serde_json::json!([["", node]]).to_string().as_str().into());
            self.queue(
                "REPLACE INTO names VALUES (?, ?, ?, ?, ?, ?, ?, ?, NULL)",
                row,
            );
        }
        Ok(())
    }

    /// Ends the reservations at and below a path.
    pub(crate) fn release(&mut self, path: &Path) {
        let text = "DELETE FROM names WHERE needs IS NOT NULL AND removed_ms IS NULL AND";
        self.queue(format!("{text} path = ?"), [path.into()]);
        self.queue(format!("{text} path > ? AND path < ?"), bounds(path));
    }

    /// Adds the piece of zeros. Release 0.4 reads it as any other. The trigger keeps that release
    /// from deleting it, and the piece 0 keeps the numbers of its uploads positive.
    pub(crate) fn add_hole(&mut self) -> Result<()> {
        if self
            .int("SELECT id FROM pieces WHERE id = ?", [HOLE_ID.into()])?
            .is_none()
        {
            self.queue(
                format!("REPLACE INTO pieces VALUES ({HOLE_ID}, zeroblob({PIECE_LEN})), (0, x'')"),
                [],
            );
            self.queue(
                "CREATE TRIGGER IF NOT EXISTS hole BEFORE DELETE ON pieces WHEN old.id <= 0
                 BEGIN SELECT RAISE(IGNORE); END",
                [],
            );
        }
        Ok(())
    }

    /// Returns the rows for which a condition holds.
    pub(crate) fn select(
        &mut self,
        condition: &str,
        values: impl Into<Vec<Value>>,
    ) -> Result<Vec<Named>> {
        named(&self.rows(
            format!("SELECT {COLUMNS} FROM names WHERE {condition}"),
            values,
        )?)
    }

    /// Returns the first names below a directory that come after another, in the order of bytes.
    pub(crate) fn below(&mut self, dir: &Path, after: Option<&Path>) -> Result<Vec<Named>> {
        let [first, last] = bounds(dir);
        let values = [after.map_or(first, Value::from), last, PAGE_LEN.into()];
        self.select("path > ? AND path < ? ORDER BY path LIMIT ?", values)
    }

    pub(crate) fn put(&mut self, path: &Path, entry: &Entry) {
        self.queue(
            "REPLACE INTO names VALUES (?, ?, ?, ?, ?, ?, ?, NULL, NULL)",
            entry.to_row(path),
        );
    }

    pub(crate) fn delete(&mut self, path: &Path) {
        self.queue("DELETE FROM names WHERE path = ?", [path.into()]);
    }

    pub(crate) fn delete_below(&mut self, dir: &Path) {
        self.queue("DELETE FROM names WHERE path > ? AND path < ?", bounds(dir));
    }

    /// Gives a name and all below it another path, which must be free.
    pub(crate) fn rename(&mut self, from: &Path, to: &Path) {
        let rest_at = Value::Int(i64::try_from(from.as_os_str().len()).unwrap_or(0) + 1);
        let [first, last] = bounds(from);
        self.queue(
            "UPDATE names SET path = ? WHERE path = ?",
            [to.into(), from.into()],
        );
        self.queue(
            "UPDATE names SET path = CAST(? || substr(path, ?) AS BLOB) WHERE path > ? AND path < ?",
            [to.into(), rest_at, first, last],
        );
    }

    /// Returns the bytes of a piece, if the table has them with that checksum.
    pub(crate) fn piece(&mut self, piece: Piece) -> Result<Option<Vec<u8>>> {
        let rows = self.rows("SELECT bytes FROM pieces WHERE id = ?", [piece.id.into()])?;
        Ok(match rows.into_iter().flatten().next() {
            Some(Value::Bytes(bytes)) if checksum(&bytes) == piece.checksum => Some(bytes),
            _ => None,
        })
    }

    /// Leaves pieces that no name needs any more to the maintenance.
    pub(crate) fn discard(&mut self, pieces: impl IntoIterator<Item = Piece>) {
        for piece in pieces.into_iter().filter(|it| !it.is_hole()) {
            self.queue(
                "INSERT OR IGNORE INTO garbage VALUES (?)",
                [piece.id.into()],
            );
        }
    }

    /// Deletes all names below a directory, with their pieces.
    pub(crate) fn discard_below(&mut self, dir: &Path) -> Result<()> {
        let mut all = Below::new(dir);
        while let Some(named) = all.next(|dir, after| self.below(dir, after))? {
            self.discard(named.entry.pieces);
        }
        self.delete_below(dir);
        Ok(())
    }

    /// Tells the other nodes that a name has changed.
    pub(crate) fn note_change(&mut self, path: &Path, is_tree: bool) {
        let (token, is_tree) = (
            Value::Int(*self.noted.insert(rand::random())),
            i64::from(is_tree).into(),
        );
        self.queue(
            "INSERT INTO changes VALUES (NULL, ?, ?, ?)",
            [token, path.into(), is_tree],
        );
        // In steps, so that most commits leave the list's first page alone.
        self.queue(
            "DELETE FROM changes WHERE no <= last_insert_rowid() / 1000 * 1000 - ?",
            [KEPT_CHANGE_COUNT.into()],
        );
    }

    /// Returns the next changes. Returns `None` if the list does not have the cursor.
    pub(crate) fn changes_after(&mut self, cursor: Cursor) -> Result<Option<Vec<Changed>>> {
        let text = "SELECT no, token, path, is_tree FROM changes WHERE no >= ? ORDER BY no LIMIT ?";
        let rows = self.rows(text, [cursor.no.into(), PAGE_LEN.into()])?;
        let changed = |row: &Row| {
            let path = match row[2].bytes() {
                [] => PathBuf::new(),
                _ => path_in(&row[2])?,
            };
            let (cursor, is_tree) = (cursor_in(row), row[3].int() == Some(1));
            Ok(Changed {
                cursor,
                path,
                is_tree,
            })
        };
        match rows.split_first() {
            Some((first, rest)) if cursor_in(first) == cursor => {
                rest.iter().map(changed).collect::<Result<_>>().map(Some)
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn has_change(&mut self, cursor: Cursor) -> Result<bool> {
        let token = self.int("SELECT token FROM changes WHERE no = ?", [cursor.no.into()])?;
        Ok(token == Some(cursor.token))
    }

    /// Returns whether the list has a change of a name, or of a whole directory above it.
    pub(crate) fn has_changed(&mut self, path: &Path) -> Result<bool> {
        let text = "SELECT no FROM changes WHERE path = ?1
            OR is_tree AND substr(?1, 1, length(path) + 1) = CAST(path || '/' AS BLOB) LIMIT 1";
        Ok(self.int(text, [path.into()])?.is_some())
    }

    pub(crate) fn last_change(&mut self) -> Result<Cursor> {
        let last = self.rows("SELECT no, token FROM changes ORDER BY no DESC LIMIT 1", [])?;
        Ok(last.first().map(cursor_in).unwrap_or_default())
    }

    /// Reads a cursor from two settings.
    pub(crate) fn cursor(&mut self, [no, token]: [&str; 2]) -> Result<Cursor> {
        Ok(cursor_in(&vec![self.setting(no)?, self.setting(token)?]))
    }

    pub(crate) fn set_cursor(&mut self, [no, token]: [&str; 2], cursor: Cursor) {
        self.set(no, cursor.no.into());
        self.set(token, cursor.token.into());
    }

    /// Returns the number of the oldest change, and the place of the newest.
    pub(crate) fn change_range(&mut self) -> Result<(i64, Cursor)> {
        let first = self.int("SELECT min(no) FROM changes", [])?.unwrap_or(0);
        Ok((first, self.last_change()?))
    }
}

fn cursor_in(row: &Row) -> Cursor {
    Cursor {
        no: row[0].int().unwrap_or(0),
        token: row[1].int().unwrap_or(0),
    }
}

/// Goes through the names below a directory, a page at a time. It holds no connection between them.
#[derive(Debug)]
pub(crate) struct Below<'a> {
    dir: &'a Path,
    page: VecDeque<Named>,
    last: Option<PathBuf>,
    is_done: bool,
}

impl<'a> Below<'a> {
    pub(crate) fn new(dir: &'a Path) -> Below<'a> {
        Below {
            dir,
            page: VecDeque::new(),
            last: None,
            is_done: false,
        }
    }

    /// Returns the next name. `read` is [`Session::below`].
    pub(crate) fn next(
        &mut self,
        read: impl FnOnce(&Path, Option<&Path>) -> Result<Vec<Named>>,
    ) -> Result<Option<Named>> {
        if self.page.is_empty() && !self.is_done {
            self.page = read(self.dir, self.last.as_deref())?.into();
            self.last = self.page.back().map(|named| named.path.clone());
            self.is_done = i64::try_from(self.page.len()) != Ok(PAGE_LEN);
        }
        Ok(self.page.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Attributes;

    #[test]
    fn a_rename_moves_a_tree_and_leaves_names_that_only_begin_alike() {
        let mut connection = rusqlite::Connection::open_in_memory().unwrap();
        let mut table = Session::new(&mut connection);
        table.queue(NAMES, []);
        let dir = Attributes {
            mode: 0o40_755,
            uid: 0,
            gid: 0,
            mtime_ns: 0,
            len: 0,
        };
        let path = |bytes: &[u8]| PathBuf::from(std::ffi::OsStr::from_bytes(bytes));
        for name in [
            &b"\xe4"[..],
            b"\xe4/\xff\xfe",
            b"\xe4.x",
            b"\xe40",
            b"\xff\xff",
        ] {
            table.put(&path(name), &Entry::without_contents(dir));
        }
        table.rename(&path(b"\xe4"), Path::new("b/c"));
        let all = table.below(Path::new(""), None).unwrap();
        let expected = [
            &b"b/c"[..],
            b"b/c/\xff\xfe",
            b"\xe4.x",
            b"\xe40",
            b"\xff\xff",
        ];
        assert_eq!(
            Vec::from_iter(all.into_iter().map(|it| it.path)),
            expected.map(path)
        );
    }
}
