//! One event of a feed, and its text (docs/reference/changes.md).
//!
//! The rows of each table are rendered once, and all listeners share them. Names are JSON strings,
//! so none can end a line of the stream.

use axum::body::Bytes;
use litefs_ltx::Pos;
use litefs_rows::{Changes, Op, TableChange};

use crate::events::rfc3339;

/// The most bytes of rows in one event. Further tables are named as a whole.
const MAX_ROWS_LEN: usize = 512 << 10;
/// Longer rows are sent without a copy for each listener.
const COPIED_LEN: usize = 4 << 10;

/// The changes that lead to a position.
#[derive(Debug)]
pub struct Event {
    pub(super) pos: Pos,
    /// The `position` and `time` members, and all that comes before them.
    head: String,
    pub(super) timestamp_ms: i64,
    /// `None` stands for everything.
    tables: Option<Vec<Table>>,
    pub(super) between: Between,
}

/// The states inside an event that readers of other nodes may have seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Between {
    /// No other state.
    Nothing,
    /// Other rows of the event's tables: this node has applied several commits at once.
    SameTables,
    /// Rows of any table: the primary has logged only the net effect of several commits.
    Anything,
}

#[derive(Debug)]
struct Table {
    name: String,
    quoted: String,
    /// JSON objects with commas between them. `None` stands for the whole table.
    rows: Option<Bytes>,
}

/// Text on its way to a listener.
#[derive(Default)]
pub(super) struct Text {
    chunks: Vec<Bytes>,
    tail: Vec<u8>,
    pub(super) len: usize,
}

impl Text {
    pub(super) fn add(&mut self, text: impl AsRef<[u8]>) {
        self.tail.extend_from_slice(text.as_ref());
        self.len += text.as_ref().len();
    }

    fn add_shared(&mut self, bytes: &Bytes) {
        if bytes.len() <= COPIED_LEN {
            return self.add(bytes);
        }
        self.chunks
            .extend([std::mem::take(&mut self.tail).into(), bytes.clone()]);
        self.len += bytes.len();
    }

    pub(super) fn into_chunks(mut self) -> Vec<Bytes> {
        self.chunks.push(self.tail.into());
        self.chunks
    }
}

impl Event {
    /// Renders changes.
    #[must_use]
    pub fn new(pos: Pos, timestamp_ms: i64, changes: Changes, between: Between) -> Event {
        let mut room_len = MAX_ROWS_LEN;
        let table = |(name, change): (String, TableChange)| {
            let quoted = quote(&name);
            let rows = render(&quoted, &change, room_len);
            room_len -= rows.as_ref().map_or(0, Bytes::len);
            Table { name, quoted, rows }
        };
        let tables = match changes {
            Changes::Tables(tables) => Some(tables.into_iter().map(table).collect()),
            Changes::Everything => None,
        };
        let time = rfc3339(timestamp_ms);
        let head = format!("id: {pos}\ndata: {{\"position\":\"{pos}\",\"time\":\"{time}\"");
        Event {
            pos,
            head,
            timestamp_ms,
            tables,
            between,
        }
    }

    /// Returns an event at the same position that names everything.
    pub(super) fn as_everything(&self) -> Event {
        Event::new(
            self.pos,
            self.timestamp_ms,
            Changes::Everything,
            Between::Nothing,
        )
    }

    pub(super) fn is_everything(&self) -> bool {
        self.tables.is_none()
    }

    /// Returns about how many bytes a listener of the tables `wanted` gets.
    pub(super) fn text_len(&self, wanted: &[String]) -> usize {
        let len = |it: &Table| self.head.len() + it.rows.as_ref().map_or(0, Bytes::len);
        self.tables_among(wanted).map(len).sum()
    }

    fn tables_among(&self, wanted: &[String]) -> impl Iterator<Item = &Table> {
        // SQLite ignores the case of ASCII letters in names.
        (self.tables.iter().flatten()).filter(|table| {
            wanted.is_empty() || wanted.iter().any(|it| it.eq_ignore_ascii_case(&table.name))
        })
    }

    /// Returns about how much memory the event takes.
    pub(super) fn len(&self) -> usize {
        let len = |it: &Table| {
            size_of::<Table>() + 2 * it.quoted.len() + it.rows.as_ref().map_or(0, Bytes::len)
        };
        size_of::<Event>() + self.head.len() + self.tables.iter().flatten().map(len).sum::<usize>()
    }

    /// Writes the event for a listener of the tables `wanted`, or of all if that is empty. Writes
    /// nothing if none of them has changed. Without `names_rows`, tables are named as a whole.
    pub(super) fn write(&self, wanted: &[String], names_rows: bool, out: &mut Text) {
        let (mut rows, mut whole) = (Vec::new(), Vec::new());
        for table in self.tables_among(wanted) {
            match table.rows.as_ref().filter(|_| names_rows) {
                Some(named) => rows.extend((!named.is_empty()).then_some(named)),
                None => whole.push(table.quoted.as_str()),
            }
        }
        if self.tables.is_some() && rows.is_empty() && whole.is_empty() {
            return;
        }
        out.add(&self.head);
        out.add(",\"rows\":[");
        for (index, named) in rows.into_iter().enumerate() {
            out.add(if index == 0 { "" } else { "," });
            out.add_shared(named);
        }
        out.add("],\"tables\":[");
        out.add(whole.join(","));
        out.add(match self.tables {
            Some(_) => "],\"everything\":false}\n\n",
            None => "],\"everything\":true}\n\n",
        });
    }
}

/// Returns a JSON string. JSON allows three of Unicode's line ends in it, and some readers of
/// lines split there, such as Python's `splitlines`.
fn quote(name: &str) -> String {
    (serde_json::Value::from(name).to_string())
        .replace('\u{85}', r"\u0085")
        .replace('\u{2028}', r"\u2028")
        .replace('\u{2029}', r"\u2029")
}

/// Renders the rows of a table, unless they take more than `room_len` bytes.
fn render(quoted: &str, change: &TableChange, room_len: usize) -> Option<Bytes> {
    let TableChange::Rows(rows) = change else {
        return None;
    };
    let mut text = String::new();
    for (rowid, op) in rows {
        let op = match op {
            Op::Insert => "insert",
            Op::Update => "update",
            Op::Delete => "delete",
        };
        let comma = if text.is_empty() { "" } else { "," };
        text += &format!(r#"{comma}{{"table":{quoted},"rowid":{rowid},"op":"{op}"}}"#);
        if text.len() > room_len {
            return None;
        }
    }
    Some(text.into_bytes().into_boxed_slice().into())
}
