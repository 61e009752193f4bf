//! Reads the pages of one state, and checks them against the checksum of its position.
//!
//! The newest file is read first, and a page counts only the first time that it is seen. So each
//! page is written once, and a check needs no disk. Memory is one bit a page.
//!
//! INV-BACKUP-4: a restore succeeds only if the checksum of all pages is that of the position.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use litefs_ltx::{Checksum, HEADER_LEN, Header, PageSize, Pgno, StreamReader, page_checksum};
use serde::{Deserialize, Serialize};

use crate::download::{Pace, download};
use crate::layout::{STUB, State};
use crate::store::Files;
use crate::{Catalog, Error, Plan};

/// Neighbouring pages are written together, up to this many bytes.
const RUN_LEN: usize = 1 << 20;
/// The place in a snapshot is noted after so many of its bytes.
const MARK_LEN: u64 = 8 << 20;

/// How far the snapshot of an interrupted restore was read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Mark {
    key: String,
    offset: u64,
    last_pgno: u32,
}

/// Takes the pages of a restore.
pub(crate) trait Sink {
    /// Learns that the next file begins. The files come newest first.
    fn begin(&mut self, _: &Header) {}
    /// Takes a page, which its file has at `offset`.
    fn page(&mut self, pgno: Pgno, data: &[u8], offset: u64) -> Result<(), Error>;
    /// Notes that the pages so far need not be downloaded again.
    fn mark(&mut self, mark: &Mark) -> Result<(), Error>;
    /// Counts bytes that were downloaded.
    fn advance(&mut self, len: u64);
}

/// Forgets the pages. Its function can end the check with an error.
struct Discard<'a>(&'a dyn Fn() -> Result<(), Error>);

impl Sink for Discard<'_> {
    fn page(&mut self, _: Pgno, _: &[u8], _: u64) -> Result<(), Error> {
        Ok(())
    }

    fn mark(&mut self, _: &Mark) -> Result<(), Error> {
        self.0()
    }

    fn advance(&mut self, _: u64) {}
}

/// The pages that have been seen, and their checksum.
struct Seen {
    state: State,
    bits: Vec<u64>,
    checksum: Checksum,
}

impl Seen {
    fn new(state: State) -> Seen {
        Seen {
            state,
            bits: Vec::new(),
            checksum: Checksum::EMPTY,
        }
    }

    fn lacks(&self, pgno: Pgno) -> bool {
        let word = self.bits.get(pgno.index() / 64).copied().unwrap_or(0);
        pgno.get() <= self.state.page_count && word >> (pgno.index() % 64) & 1 == 0
    }

    fn add(&mut self, pgno: Pgno, data: &[u8]) {
        let index = pgno.index() / 64;
        self.bits.resize(self.bits.len().max(index + 1), 0);
        self.bits[index] |= 1 << (pgno.index() % 64);
        self.checksum = self.checksum ^ page_checksum(pgno, data);
    }

    /// Reads a file to its end. Only the reading of a snapshot is marked.
    fn read(
        &mut self,
        key: &str,
        reader: io::Result<StreamReader<impl Read>>,
        is_snapshot: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), Error> {
        let failed = |error| Error::in_file(key, error);
        let mut reader = reader.map_err(failed)?;
        if reader.header().page_size != self.state.page_size {
            return Err(Error::damaged(key, "it has another page size"));
        }
        let (mut page, mut marked) = (vec![0; self.state.page_size.len()], reader.offset());
        let mut offset = marked;
        sink.begin(reader.header());
        while let Some(pgno) = reader.next_page(&mut page).map_err(failed)? {
            if self.lacks(pgno) {
                self.add(pgno, &page);
                sink.page(pgno, &page, offset)?;
            }
            offset = reader.offset();
            if is_snapshot && offset - marked >= MARK_LEN {
                sink.advance(offset - marked);
                sink.mark(&Mark {
                    key: key.to_owned(),
                    offset,
                    last_pgno: pgno.get(),
                })?;
                marked = offset;
            }
        }
        sink.advance(reader.offset() - marked);
        reader.finish().map_err(failed)
    }
}

impl Plan {
    /// Gives each page to `sink` once. With `resumed`, the file has the snapshot's first pages.
    pub(crate) fn read(
        &self,
        files: &dyn Files,
        pace: Pace,
        resumed: Option<(&Mark, &File)>,
        sink: &mut dyn Sink,
    ) -> Result<(), Error> {
        let mut seen = Seen::new(self.state);
        for record in self.records.iter().rev() {
            seen.read(
                &self.folder.own(),
                StreamReader::new(&record.ltx[..]),
                false,
                sink,
            )?;
        }
        let downloads = self.downloads().into_iter().rev();
        let mut wanted = Vec::from_iter(downloads.map(|(key, len)| (key, 0..len)));
        if let (Some((mark, _)), Some((_, range))) = (resumed, wanted.last_mut()) {
            range.start = mark.offset;
        }
        let Some(((snapshot, _), newer)) = wanted.split_last() else {
            unreachable!("a plan begins with a snapshot")
        };
        download(files, &wanted, pace, |download| {
            for (key, _) in newer {
                seen.read(key, StreamReader::new(download.next_file()), false, sink)?;
            }
            let input = download.next_file();
            let Some((mark, file)) = resumed else {
                return seen.read(snapshot, StreamReader::new(input), true, sink);
            };
            let last = Pgno::new(mark.last_pgno).unwrap_or(Pgno::ONE);
            add_from_file(&mut seen, file, last)?;
            sink.advance(mark.offset);
            let header = Header::decode(&files.read(snapshot, 0..HEADER_LEN as u64)?);
            let header = header.map_err(|error| Error::damaged(snapshot, error))?;
            let reader = StreamReader::resume(header, last, mark.offset, input);
            seen.read(snapshot, Ok(reader), true, sink)
        })?;
        let (have, want) = (seen.checksum, self.state.pos.post_apply_checksum);
        match have == want {
            true => Ok(()),
            false => Err(Error::damaged(
                snapshot,
                format!("with the files after it, it gives the checksum {have} instead of {want}"),
            )),
        }
    }

    /// Downloads and checks the state, and keeps nothing. `go_on` is asked now and then.
    ///
    /// # Errors
    /// Damage; the store fails; the error of `go_on`.
    pub fn check(
        &self,
        files: &dyn Files,
        pace: Pace,
        go_on: &dyn Fn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read(files, pace, None, &mut Discard(go_on))
    }
}

/// Counts the pages up to `last` that an earlier run has written.
fn add_from_file(seen: &mut Seen, file: &File, last: Pgno) -> Result<(), Error> {
    let size = seen.state.page_size;
    let mut page = vec![0; size.len()];
    for pgno in (1..=last.get()).filter_map(Pgno::new) {
        if pgno != size.lock_pgno() && seen.lacks(pgno) {
            (file.read_exact_at(&mut page, size.offset(pgno)))
                .map_err(|error| Error::Local(format!("read the unfinished restore: {error}")))?;
            seen.add(pgno, &page);
        }
    }
    Ok(())
}

/// The result of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restored {
    /// The state that the file has. It is later than planned if that one has expired meanwhile.
    pub state: State,
    /// Bytes that an interrupted restore had downloaded already.
    pub resumed_len: u64,
}

/// The file that a restore writes. A note beside it lets the next restore continue.
///
/// The note is not synced. If it is wrong, the checksum fails and the restore begins again.
#[derive(Debug)]
pub struct PartialFile {
    file: File,
    path: PathBuf,
    note: PathBuf,
}

struct FileSink<'a> {
    out: &'a PartialFile,
    page_size: PageSize,
    run: Vec<u8>,
    run_offset: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl FileSink<'_> {
    fn flush(&mut self) -> Result<(), Error> {
        let written = self.out.file.write_all_at(&self.run, self.run_offset);
        self.run.clear();
        written.map_err(self.out.failed())
    }
}

impl Sink for FileSink<'_> {
    fn page(&mut self, pgno: Pgno, data: &[u8], _: u64) -> Result<(), Error> {
        let offset = self.page_size.offset(pgno);
        if offset != self.run_offset + self.run.len() as u64 || self.run.len() >= RUN_LEN {
            self.flush()?;
            self.run_offset = offset;
        }
        self.run.extend_from_slice(data);
        Ok(())
    }

    fn mark(&mut self, mark: &Mark) -> Result<(), Error> {
        let end = self.run_offset + self.run.len() as u64;
        self.flush()?;
        self.run_offset = end;
        // The disk writes while the download goes on, so the sync at the end has little to do.
        // SAFETY: the descriptor is open, and the call touches no memory.
        unsafe {
            libc::sync_file_range(self.out.file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE)
        };
        // A kill after a truncation would leave an empty note. So it is overwritten, and blanks
        // cover the rest of a longer one.
        let write = || {
            let mut options = OpenOptions::new();
            let file = (options.write(true).create(true).truncate(false)).open(&self.out.note)?;
            let mut note = serde_json::to_vec(mark)?;
            let old_len = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
            note.resize(note.len().max(old_len), b' ');
            file.write_all_at(&note, 0)
        };
        write().map_err(self.out.failed())
    }

    fn advance(&mut self, len: u64) {
        (self.progress)(len);
    }
}

impl PartialFile {
    /// Opens the file at `path`, or creates it for its owner alone.
    ///
    /// # Errors
    /// The disk fails, or another restore writes the file.
    pub fn open(path: &Path) -> Result<PartialFile, Error> {
        let failed = |why: String| Error::Local(format!("create {}: {why}", path.display()));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).mode(0o600);
        let file = options.custom_flags(libc::O_NOFOLLOW).open(path);
        let file = file.map_err(|error| failed(error.to_string()))?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(failed("another restore is writing it".into()));
        }
        let mut note = path.as_os_str().to_owned();
        note.push(".json");
        let (path, note) = (path.to_owned(), note.into());
        Ok(PartialFile { file, path, note })
    }

    fn failed(&self) -> impl Fn(io::Error) -> Error {
        |error| Error::Local(format!("write {}: {error}", self.path.display()))
    }

    /// Returns whether a later restore could continue this file.
    #[must_use]
    pub fn can_resume(&self) -> bool {
        self.note.exists()
    }

    /// Removes the file and its note.
    pub fn remove(self) {
        for path in [&self.path, &self.note] {
            // A file that stays does no harm.
            let _ = fs::remove_file(path);
        }
    }

    /// Fills the file with a state, and syncs it. `progress` gets the bytes of each step.
    ///
    /// # Errors
    /// Damage; the store or the disk fails.
    pub fn fill(
        &self,
        files: &dyn Files,
        plan: &Plan,
        pace: Pace,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Restored, Error> {
        let note = fs::read(&self.note).ok();
        let mark: Option<Mark> = note.and_then(|note| serde_json::from_slice(&note).ok());
        let mark = mark.filter(|mark| Some(&mark.key) == plan.downloads().first().map(|f| &f.0));
        let mut result = self.fill_from(files, plan, pace, mark.as_ref(), progress);
        if result.as_ref().is_err_and(Error::is_damage) && mark.is_some() {
            result = self.fill_from(files, plan, pace, None, progress);
        }
        let has_expired = |error: &Error| match error {
            Error::Damaged { key, .. } => files
                .read(key, 0..HEADER_LEN as u64)
                .is_ok_and(|it| it == STUB),
            error => matches!(error, Error::Missing(_)),
        };
        if result.as_ref().is_err_and(has_expired) {
            // Retention may have removed a file that a newer snapshot replaces.
            let again = Catalog::of_history(files, &plan.folder.db, plan.history)?
                .plan(plan.target)?
                .existing()?;
            if again.files != plan.files {
                result = self.fill_from(files, &again, pace, None, progress);
            }
        }
        if result.as_ref().err().is_none_or(Error::is_damage) {
            // There may be no note.
            let _ = fs::remove_file(&self.note);
        }
        result
    }

    fn fill_from(
        &self,
        files: &dyn Files,
        plan: &Plan,
        pace: Pace,
        mark: Option<&Mark>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Restored, Error> {
        if mark.is_none() {
            self.file.set_len(0).map_err(self.failed())?;
        }
        (self.file.set_len(plan.state.file_len())).map_err(self.failed())?;
        let mut sink = FileSink {
            out: self,
            page_size: plan.state.page_size,
            run: Vec::new(),
            run_offset: 0,
            progress,
        };
        plan.read(files, pace, mark.map(|mark| (mark, &self.file)), &mut sink)?;
        sink.flush()?;
        self.file.sync_all().map_err(self.failed())?;
        Ok(Restored {
            state: plan.state,
            resumed_len: mark.map_or(0, |mark| mark.offset),
        })
    }
}
