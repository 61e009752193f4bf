//! Writes and reads the copy of a database in an entry of diverged transactions.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_ltx::{PageSize, Pgno, page_checksum};

use crate::{PageChecksums, View};
use litefs_txlog::encryption::{Key, Reader, Writer};

const SCAN_THREADS: usize = 2;

/// Writes the database as its readers see it into an empty file. `main` is the database file.
pub(crate) fn write(view: &View, main: &Path, key: Option<Key>, mut to: &File) -> io::Result<()> {
    let mut page = vec![0; view.page_size.len()];
    if let Some(key) = key {
        let mut writer = Writer::new(&key, to)?;
        for pgno in (1..=view.page_count).filter_map(Pgno::new) {
            view.page(pgno, &mut page)?;
            writer.write_all(&page)?;
        }
        return writer.finish().map(drop);
    }
    if view.main().is_cached() {
        for pgno in (1..=view.page_count).filter_map(Pgno::new) {
            view.page(pgno, &mut page)?;
            to.write_all(&page)?;
        }
        return Ok(());
    }
    io::copy(&mut File::open(main)?, &mut to)?;
    for pgno in view.wal_pages().filter(|p| p.get() <= view.page_count) {
        view.page(pgno, &mut page)?;
        to.write_all_at(&page, view.page_size.offset(pgno))?;
    }
    to.set_len(view.page_size.len_of(view.page_count))
}

/// Reads a copy, and returns the checksums of its pages.
pub fn checksums(
    path: &Path,
    key: Option<Key>,
    page_size: PageSize,
    page_count: u32,
) -> io::Result<PageChecksums> {
    let file = File::open(path)?;
    let Some(key) = key else {
        return PageChecksums::scan(&file, page_size, page_count, SCAN_THREADS);
    };
    let mut reader = Reader::new(&key, file)?;
    let mut sums = PageChecksums::new(page_size);
    let mut page = vec![0; page_size.len()];
    for pgno in (1..=page_count).filter_map(Pgno::new) {
        reader.read_exact(&mut page)?;
        sums.set(pgno, page_checksum(pgno, &page));
    }
    Ok(sums)
}
