//! B-tree pages, from which the feed of changes derives rows.

use litefs_rows::{Changes, Commit, Page, Pages, TableChange, Tracker};

use crate::{MIB, Target, put};

const PAGE_LEN: usize = 512;

/// The tracker ends on any pages, and finds no changed row in a commit that writes the same bytes.
/// The two halves of the input are the database before and after a commit.
pub const BTREE: Target = Target {
    check,
    seeds: || vec![[database(b'a'), database(b'b')].concat()],
    fixed_bytes: 8 * MIB,
};

struct Image<'a>(&'a [u8]);

impl Pages for Image<'_> {
    fn page(&mut self, pgno: u32) -> Option<Page> {
        let index = (pgno as usize).checked_sub(1)?;
        Some(Page::from(
            &self.0.as_chunks::<PAGE_LEN>().0.get(index)?[..],
        ))
    }
}

/// Returns a commit that writes each page of `bytes`.
fn writes_all(bytes: &[u8]) -> Commit {
    let pages = bytes.as_chunks::<PAGE_LEN>().0.iter();
    let pages = (1..).zip(pages.map(|page| Some(page[..].into())));
    Commit {
        pages: pages.collect(),
        page_count: (bytes.len() / PAGE_LEN).try_into().unwrap(),
    }
}

fn check(input: &[u8]) -> Option<()> {
    let (old, new) = input.split_at(input.len() / PAGE_LEN / 2 * PAGE_LEN);
    let (same, pages) = (writes_all(old), &mut Image(old));
    let mut tracker = Tracker::new(same.page_count);
    let prepared = loop {
        match tracker.prepare(pages, 1) {
            Ok(false) => {}
            end => break end,
        }
    };
    if let Changes::Tables(tables) = tracker.follow(pages, &[same]) {
        for change in tables.values() {
            assert!(
                !matches!(change, TableChange::Rows(rows) if !rows.is_empty()),
                "{change:?}"
            );
        }
    }
    tracker.follow(pages, &[writes_all(new)]);
    prepared.ok().map(drop)
}

/// Returns a b-tree page with one cell, whose header begins at `start`.
fn node(kind: u8, start: usize, right_child: Option<u8>, cell: &[u8]) -> Vec<u8> {
    let (mut page, offset) = (vec![0; PAGE_LEN], PAGE_LEN - cell.len());
    let mut header = vec![kind, 0, 0, 0, 1, 0, 0, 0];
    header.extend(right_child.into_iter().flat_map(|pgno| [0, 0, 0, pgno]));
    header.extend(u16::try_from(offset).unwrap().to_be_bytes());
    put(&mut page, start, &header).unwrap();
    put(&mut page, offset, cell).unwrap();
    page
}

/// Returns a database with one table: a root, two leaves, and an overflow page full of `letter`.
fn database(letter: u8) -> Vec<u8> {
    let mut schema = node(
        13,
        100,
        None,
        b"\x0e\x01\x06\x17\x0f\x0f\x01\x00tablett\x02",
    );
    put(&mut schema, 0, b"SQLite format 3\0").unwrap();
    // 39 of this row's 547 bytes stay on its leaf.
    let long_row = [&[0x84, 0x23, 2][..], &[0; 39], &[0, 0, 0, 5]].concat();
    let mut overflow = vec![letter; PAGE_LEN];
    put(&mut overflow, 0, &[0; 4]).unwrap();
    let root = node(5, 0, Some(4), &[0, 0, 0, 3, 1]);
    let leaves = [
        node(13, 0, None, &[3, 1, 2, 15, letter]),
        node(13, 0, None, &long_row),
    ];
    [schema, root, leaves.concat(), overflow].concat()
}
