//! Compares the rows of one table before and after a commit.
//!
//! Both trees are walked from the root, and the unwritten subtrees that both have are skipped. Rows
//! are matched by row id, so a row that only moved to another page cancels out.

use std::collections::{BTreeMap, BTreeSet};

use crate::btree::{Cell, Chain, Header};
use crate::pages::Overlay;
use crate::{Commit, Error, MAX_ROW_COUNT, Op, Pages, TableChange};

/// The most bytes of pages that one comparison reads.
const MAX_READ_LEN: usize = 4 << 20;
/// The most rows and child pages that one comparison holds.
const MAX_ENTRY_COUNT: usize = 4 * MAX_ROW_COUNT;

/// One commit, and the state before it.
pub(crate) struct Diff<'a> {
    pub(crate) old: &'a mut dyn Pages,
    pub(crate) commit: &'a Commit,
    pub(crate) header: Header,
    /// The written pages, and all pages above them in the old trees.
    pub(crate) dirty: &'a BTreeSet<u32>,
}

/// The work that a comparison has done.
#[derive(Default)]
struct Spent {
    read_len: usize,
    entry_count: usize,
}

impl Spent {
    fn add(&mut self, read_len: usize, entry_count: usize) -> Result<(), Error> {
        self.read_len += read_len;
        self.entry_count += entry_count;
        let is_within = self.read_len <= MAX_READ_LEN && self.entry_count <= MAX_ENTRY_COUNT;
        is_within.then_some(()).ok_or(Error::TooMuch)
    }
}

type Rows = BTreeMap<i64, Cell>;

impl Diff<'_> {
    /// Compares the table whose root is the dirty page `root`.
    pub(crate) fn table(&mut self, root: u32) -> Result<TableChange, Error> {
        let (header, spent) = (self.header, &mut Spent::default());
        if !header.node(self.old, root)?.has_rowids {
            return Ok(TableChange::Whole); // section 2.4: WITHOUT ROWID is stored as an index
        }
        let (mut before, mut after, mut clean) = (Rows::new(), Rows::new(), Vec::new());
        let dirty = self.dirty;
        collect(self.old, header, vec![root], &mut before, spent, |pgno| {
            dirty.contains(&pgno) || {
                clean.push(pgno);
                false
            }
        })?;
        clean.sort_unstable();
        let mut is_kept = vec![false; clean.len()];
        let is_new = |pgno| {
            clean
                .binary_search(&pgno)
                .map(|at| is_kept[at] = true)
                .is_err()
        };
        collect(
            &mut self.new_pages(),
            header,
            vec![root],
            &mut after,
            spent,
            is_new,
        )?;
        // SQLite frees pages without writing them (section 1.5).
        let freed = clean.iter().zip(is_kept).filter(|(_, is_kept)| !is_kept);
        let freed = freed.map(|(pgno, _)| *pgno).collect();
        collect(self.old, header, freed, &mut before, spent, |_| true)?;

        let mut rows = BTreeMap::new();
        for (rowid, new) in after {
            match before.remove(&rowid) {
                None => rows.insert(rowid, Op::Insert),
                Some(old) if self.is_same(&old, &new, spent)? => None,
                Some(_) => rows.insert(rowid, Op::Update),
            };
        }
        rows.extend(before.into_keys().map(|rowid| (rowid, Op::Delete)));
        Ok(TableChange::Rows(rows))
    }

    fn new_pages(&mut self) -> Overlay<'_> {
        Overlay {
            below: self.old,
            commits: std::slice::from_ref(self.commit),
        }
    }

    /// Returns whether two cells have the same payload. `auto_vacuum` moves overflow pages, so
    /// other page numbers do not mean other bytes.
    fn is_same(&mut self, old: &Cell, new: &Cell, spent: &mut Spent) -> Result<bool, Error> {
        if old.payload_len != new.payload_len || old.local() != new.local() {
            return Ok(false);
        }
        let (mut old, mut new) = (Chain::of(old, self.header), Chain::of(new, self.header));
        while let Some(pgno) = old.next_pgno() {
            if new.next_pgno() == Some(pgno) && !self.dirty.contains(&pgno) {
                break;
            }
            spent.add(self.header.usable_len, 0)?;
            let (mut old_part, mut new_part) = (Vec::new(), Vec::new());
            old.read(self.old, &mut old_part)?;
            new.read(&mut self.new_pages(), &mut new_part)?;
            if old_part != new_part {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Adds the rows below the pages `todo`. Descends only into the children that `enters` accepts.
fn collect(
    pages: &mut dyn Pages,
    header: Header,
    mut todo: Vec<u32>,
    rows: &mut Rows,
    spent: &mut Spent,
    mut enters: impl FnMut(u32) -> bool,
) -> Result<(), Error> {
    while let Some(pgno) = todo.pop() {
        let node = header.node(pages, pgno)?;
        if !node.has_rowids {
            return Err(Error::Malformed(pgno));
        }
        // A child takes a sixteenth of the memory of a row.
        let entry_count = node.cells.len() + node.children.len() / 16;
        spent.add(header.usable_len, entry_count)?;
        todo.extend(node.children.into_iter().filter(|child| enters(*child)));
        rows.extend(node.cells.into_iter().map(|cell| (cell.rowid, cell)));
    }
    Ok(())
}
