//! Reads the tables of a database from `sqlite_schema`, whose root is page 1 (section 2.6).

use crate::btree::{Cell, Chain, Header, varint};
use crate::{Error, Pages};

/// The root page of `sqlite_schema`.
pub(crate) const ROOT: u32 = 1;
/// The first four columns of an entry must lie within this many bytes. The fifth is its SQL.
const MAX_ENTRY_LEN: usize = 4096;
/// The most memory that the entries of all tables take. Damaged pages may repeat one without end.
const MAX_TABLES_LEN: usize = 2 << 20;

/// A table of the user.
pub(crate) struct Entry {
    pub(crate) name: String,
    /// Zero for a virtual table.
    pub(crate) root: u32,
}

/// Returns all tables except SQLite's own, such as `sqlite_sequence`.
pub(crate) fn tables(
    pages: &mut dyn Pages,
    header: Header,
    page_count: u32,
) -> Result<Vec<Entry>, Error> {
    let (mut tables, mut todo) = (Vec::new(), vec![ROOT]);
    let (mut seen_count, mut tables_len) = (1, 0);
    while let Some(pgno) = todo.pop() {
        let node = header.node(pages, pgno)?;
        seen_count += node.children.len();
        if !node.has_rowids || seen_count > page_count as usize {
            return Err(Error::Malformed(pgno));
        }
        todo.extend(node.children);
        for cell in &node.cells {
            let record = beginning(pages, header, cell)?;
            let (kind, entry) = parse(&record, header).ok_or(Error::Malformed(pgno))?;
            if kind == "table" && !entry.name.starts_with("sqlite_") {
                tables_len += size_of::<Entry>() + entry.name.len();
                tables.push(entry);
            }
            if tables_len > MAX_TABLES_LEN {
                return Err(Error::TooMuch);
            }
        }
    }
    Ok(tables)
}

fn beginning(pages: &mut dyn Pages, header: Header, cell: &Cell) -> Result<Vec<u8>, Error> {
    let (mut record, mut chain) = (cell.local().to_vec(), Chain::of(cell, header));
    while record.len() < MAX_ENTRY_LEN && chain.next_pgno().is_some() {
        chain.read(pages, &mut record)?;
    }
    record.truncate(MAX_ENTRY_LEN);
    Ok(record)
}

/// Parses the columns `type`, `name`, `tbl_name` and `rootpage` of a record (section 2.1).
fn parse(record: &[u8], header: Header) -> Option<(String, Entry)> {
    let mut offset = 0;
    let mut body = record.get(usize::try_from(varint(record, &mut offset)?).ok()?..)?;
    let mut column = || {
        let serial_type = usize::try_from(varint(record, &mut offset)?).ok()?;
        let len = match serial_type {
            0..=4 => serial_type,
            5 => 6,
            6 | 7 => 8,
            8 => 0,
            9 => return Some(&[1][..]),
            _ => serial_type.checked_sub(12)? / 2,
        };
        body.split_off(..len)
    };
    let (kind, name, _, root) = (column()?, column()?, column()?, column()?);
    let root = root.iter().fold(0, |n, byte| n << 8 | u32::from(*byte));
    let name = text(name, header);
    Some((text(kind, header), Entry { name, root }))
}

fn text(bytes: &[u8], header: Header) -> String {
    let unit = match header.encoding {
        2 => u16::from_le_bytes,
        3 => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
    String::from_utf16_lossy(&units)
}
