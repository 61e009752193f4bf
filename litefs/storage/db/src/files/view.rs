//! The database as SQLite's readers see it: the file, overlaid by the committed frames of its WAL.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;

use litefs_fuse::Current;
use litefs_ltx::{PageSize, Pgno, page_checksum};
use litefs_sqlite_format::header::{self, DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{
    WAL_HEADER_LEN, WalCursor, WalEnd, WalFrameHeader, WalHeader, WalReader, page_offset,
};

use crate::error::open_if_found;
use crate::files::inspect::read_header;
use crate::{DbError, DbFiles, DbPaths, PageChecksums, log};
use litefs_base::files::{if_found, read_full, read_padded};

/// Reads pages. The files may change meanwhile, so the caller compares checksums or holds locks.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) page_size: PageSize,
    pub(crate) page_count: u32,
    pub(crate) header: DbHeader,
    /// The path of the database file, for error messages.
    path: PathBuf,
    main: Current,
    wal: Option<Current>,
    /// Page to its last committed frame.
    frames: HashMap<Pgno, u32>,
    /// Where the committed part of the WAL ends.
    pub(crate) wal_end: Option<(WalHeader, WalCursor)>,
    /// Whether pages of the file have checksums, which those of the WAL lack.
    has_page_sums: bool,
    /// The database file has a header. Otherwise only the WAL may have one.
    pub(crate) has_header_in_file: bool,
}

impl View {
    /// Opens a database. Returns `None` if the file has no pages or is not a database.
    ///
    /// With `with_wal` the frames' own checksums say what is committed.
    pub(crate) fn open(paths: &DbPaths, with_wal: bool) -> Result<Option<View>, DbError> {
        View::open_as(paths, with_wal, None)
    }

    /// Like [`View::open`], but uses `page_size` if the header is unreadable. It may be encrypted.
    pub(crate) fn open_as(
        paths: &DbPaths,
        with_wal: bool,
        page_size: Option<PageSize>,
    ) -> Result<Option<View>, DbError> {
        let Some(main) = open_if_found(&paths.main, Current::open)? else {
            return Ok(None);
        };
        let mut head = [0; DB_HEADER_LEN];
        let io = || DbError::io("read", &paths.main);
        let len = main.metadata().map_err(io())?.len();
        let n = read_full(&main, &mut head, 0).map_err(io())?;
        let in_file_header = DbHeader::parse(&head[..n]);
        let (wal, frames, wal_end, page_count_in_wal) = match with_wal {
            true => read_wal(paths)?,
            false => Wal::default(),
        };
        let in_wal = || -> Result<Option<DbHeader>, DbError> {
            // The first page may be in the WAL alone.
            let (Some(wal), Some((wal_header, _)), Some(frame)) =
                (&wal, &wal_end, frames.get(&Pgno::ONE))
            else {
                return Ok(None);
            };
            let mut head = [0; DB_HEADER_LEN];
            let at = page_offset(wal_header.page_size, *frame);
            read_full(wal, &mut head, at).map_err(DbError::io("read", &paths.wal))?;
            Ok(DbHeader::parse(&head))
        };
        let found = match in_file_header {
            Some(header) => Some(header),
            None => in_wal()?,
        };
        let Some(header) = found.or(page_size.map(DbHeader::unreadable)) else {
            return Ok(None);
        };
        let page_size = wal_end
            .as_ref()
            .map_or(header.page_size, |(h, _)| h.page_size);
        // A header that counts more pages than the file has is damaged. The WAL's count may be
        // larger, because the WAL has pages too.
        let in_file = u32::try_from(len.div_ceil(u64::from(page_size.get()))).unwrap_or(u32::MAX);
        let page_count =
            page_count_in_wal.unwrap_or_else(|| header::page_count(&header, len).min(in_file));
        let has_page_sums = has_page_sums(&main);
        Ok(Some(View {
            has_page_sums,
            page_size,
            page_count,
            header,
            path: paths.main.clone(),
            main,
            wal,
            frames,
            wal_end,
            has_header_in_file: in_file_header.is_some(),
        }))
    }

    /// Returns whether the file has all pages that its header counts. A WAL with commits is taken
    /// to have any missing pages.
    pub(crate) fn is_whole(&self) -> bool {
        if self.wal_end.is_some_and(|(_, end)| end.frame_no > 0) {
            return true;
        }
        let len = self.main.metadata().map_or(0, |m| m.len());
        let said = self.header.page_count_in_header.unwrap_or(0);
        self.page_size.len_of(said) <= len
    }

    /// Reads a page into `buf`, as a checkpoint would write it. Bytes past the end of the file are
    /// zeros.
    pub(crate) fn page(&self, pgno: Pgno, buf: &mut [u8]) -> std::io::Result<()> {
        if let (Some(wal), Some(frame)) = (&self.wal, self.frames.get(&pgno)) {
            read_padded(wal, buf, page_offset(self.page_size, *frame))?;
            if self.has_page_sums {
                page_sum::put(buf);
            }
            return Ok(());
        }
        self.page_in_file(pgno, buf)
    }

    /// Reads a page from the database file alone.
    pub(crate) fn page_in_file(&self, pgno: Pgno, buf: &mut [u8]) -> std::io::Result<()> {
        read_padded(&self.main, buf, self.page_size.offset(pgno))
    }

    pub(crate) fn main(&self) -> &Current {
        &self.main
    }

    /// Computes the checksum of every page. A truncated file without a WAL gives fewer than
    /// `page_count`.
    pub(crate) fn checksums(&self) -> Result<PageChecksums, DbError> {
        self.scan().map_err(DbError::io("read", &self.path))
    }

    /// Reads the first page.
    pub(crate) fn first_page(&self) -> Result<Vec<u8>, DbError> {
        let mut page = vec![0; self.page_size.len()];
        let read = self.page(Pgno::ONE, &mut page);
        read.map(|()| page).map_err(DbError::io("read", &self.path))
    }

    fn scan(&self) -> std::io::Result<PageChecksums> {
        let (len, page_len) = (self.main.metadata()?.len(), u64::from(self.page_size.get()));
        let in_file = match self.header.page_count_in_header {
            Some(_) => len / page_len,
            // By SQLite's rule a last, partial page counts then, and ends in zeros.
            None => len.div_ceil(page_len),
        };
        let in_file = u32::try_from(in_file).map_or(self.page_count, |n| n.min(self.page_count));
        let mut sums = PageChecksums::scan(&self.main, self.page_size, in_file, SCAN_THREADS)?;
        let mut buf = vec![0; self.page_size.len()];
        if self.wal_end.is_some_and(|(_, end)| end.frame_no > 0) {
            // The database may have grown since its last checkpoint. New pages without a frame are
            // zeros.
            for pgno in (in_file + 1..=self.page_count).filter_map(Pgno::new) {
                self.page_in_file(pgno, &mut buf)?;
                sums.set(pgno, page_checksum(pgno, &buf));
            }
        }
        for pgno in self.frames.keys().filter(|p| p.get() <= self.page_count) {
            self.page(*pgno, &mut buf)?;
            sums.set(*pgno, page_checksum(*pgno, &buf));
        }
        Ok(sums)
    }

    /// Returns the pages that have a committed frame in the WAL.
    pub(crate) fn wal_pages(&self) -> impl Iterator<Item = Pgno> + '_ {
        self.frames.keys().copied()
    }
}

impl DbFiles {
    /// Reads the database header as of the last commit in the files. It takes no lock.
    ///
    /// # Errors
    /// The disk fails.
    pub fn header_bytes(&self) -> Result<Option<Vec<u8>>, DbError> {
        let Some(view) = View::open(&self.paths, true)? else {
            return Ok(None);
        };
        let mut page = view.first_page()?;
        page.truncate(DB_HEADER_LEN);
        Ok(DbHeader::parse(&page).map(|_| page))
    }
}

/// Returns whether the pages of a database file have checksums of their own.
pub(crate) fn has_page_sums(main: &File) -> bool {
    read_header(main).is_some_and(|header| {
        let mut page = vec![0; header.page_size.len()];
        header.reserved > 0
            && read_full(main, &mut page, 0).is_ok_and(|n| n == page.len())
            && page_sum::are_kept(&page)
    })
}

const SCAN_THREADS: usize = 2;
/// How much of a WAL is read at a time.
const PIECE_LEN: usize = 256 << 10;

type Wal = (
    Option<Current>,
    HashMap<Pgno, u32>,
    Option<(WalHeader, WalCursor)>,
    Option<u32>,
);

/// Finds the committed frames of a WAL.
fn read_wal(paths: &DbPaths) -> Result<Wal, DbError> {
    let io = || DbError::io("read", &paths.wal);
    let Some(wal) = if_found(Current::open(&paths.wal)).map_err(io())? else {
        return Ok(Wal::default());
    };
    let Some(header) = read_wal_header(&wal).map_err(io())? else {
        return Ok(Wal::default());
    };
    let mut frames = HashMap::new();
    let (mut end, mut page_count) = (header.start(), None);
    // Frames whose commit has not come yet, and where they end.
    let (mut pending, mut at) = (HashMap::new(), end);
    let mut bytes = vec![0; PIECE_LEN];
    loop {
        let n = read_full(&wal, &mut bytes, at.offset(header.page_size)).map_err(io())?;
        let mut reader = WalReader::new(header, at, &bytes[..n]);
        while let Some(frame) = reader.next_frame() {
            pending.insert(frame.header.pgno, frame.frame_no);
            if frame.header.commit != 0 {
                frames.extend(pending.drain());
                (end, page_count) = (reader.cursor(), Some(frame.header.commit));
            }
        }
        at = reader.cursor();
        let goes_on = matches!(
            reader.end(),
            Some(WalEnd::Bytes | WalEnd::PartialFrame { .. })
        );
        if n < bytes.len() || !goes_on {
            break; // the rest is from before the last reset
        }
    }
    Ok((Some(wal), frames, Some((header, end)), page_count))
}

/// Reads the header of a WAL. Returns `None` if the WAL is too short or its header is invalid.
pub fn read_wal_header(wal: &File) -> std::io::Result<Option<WalHeader>> {
    let mut head = [0; WAL_HEADER_LEN];
    let len = read_full(wal, &mut head, 0)?;
    Ok(WalHeader::decode(&head[..len]).ok())
}

/// Returns where the committed part of the WAL ends.
pub(crate) fn cursor_of(view: &View) -> Option<log::WalCursor> {
    view.wal_end.map(|(header, end)| log::WalCursor {
        salt1: header.salts.0,
        salt2: header.salts.1,
        frame_no: end.frame_no,
        checksum1: end.checksum.0,
        checksum2: end.checksum.1,
    })
}

/// Returns whether a frame has neither salts nor a checksum.
///
/// After SQLite has overwritten a frame, it writes the following ones like this until the commit.
/// Some versions, such as 3.40, leave them so if a savepoint was rolled back in between. Only the
/// wal-index shows such a commit, and it is lost with the wal-index.
pub(crate) fn is_unsigned(head: &WalFrameHeader) -> bool {
    (head.salts.0, head.salts.1) == (0, 0) && (head.checksum.0, head.checksum.1) == (0, 0)
}
