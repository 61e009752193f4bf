//! Uploads a snapshot of exactly one position, while programs write and without a local copy.
//!
//! The pages are read without SQLite's locks. If all are still those of the start, they go straight
//! into the snapshot. Otherwise the store serves as scratch space:
//!
//! ```text
//! pages as they are ─▶ staged file ─▶ + the log's newer pages ─▶ snapshot of a later position
//! ```
//! INV-BACKUP-5: a snapshot appears only if the checksum of its pages is that of its position.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::Bytes;
use litefs_ltx::{Checksum, Decoder, Pgno, StreamReader, StreamWriter, Txid, page_checksum};
use litefs_txlog::Record;

use super::port::{Database, Pages};
use super::term::{SMALL_LEN, Term};
use crate::download::{Pace, download};
use crate::layout::{File, Folder, Label, Number};
use crate::store::Upload;
use crate::{Error, State};

/// The role is checked after so many pages.
const CHECKED_COUNT: u32 = 256;

/// Returns the number and the label for a snapshot at a confirmed TXID, no lower than the given one.
pub(super) type Choose<'a> = &'a dyn Fn(Txid) -> Result<(Number, Label), Error>;

pub(super) struct Snapshot<'a> {
    pub(super) term: &'a Term,
    pub(super) writer: u32,
    pub(super) db: &'a dyn Database,
    pub(super) folder: &'a Folder,
}

/// Counts the bytes that pass.
struct Counted<W>(W, u64);

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|len| self.1 += *len as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// A snapshot that is being uploaded.
struct Output {
    key: String,
    file: File,
    label: Label,
    writer: StreamWriter<Counted<Box<dyn Upload>>>,
    checksum: Checksum,
}

fn changed(why: &str) -> Error {
    Error::Local(format!("the snapshot must begin again: {why}"))
}

/// Returns the store's error, or else says that the pages were not the expected ones.
fn write_error(error: io::Error) -> Error {
    (error.downcast::<Error>()).unwrap_or_else(|error| changed(&error.to_string()))
}

impl Output {
    fn page(&mut self, pgno: Pgno, data: &[u8]) -> Result<(), Error> {
        self.checksum = self.checksum ^ page_checksum(pgno, data);
        self.writer.page(pgno, data).map_err(write_error)
    }

    fn finish(self, snapshot: &Snapshot<'_>) -> Result<(File, Label), Error> {
        if self.checksum != self.label.state.pos.post_apply_checksum {
            return Err(changed(&format!(
                "the pages of {} have another checksum",
                self.key
            )));
        }
        let Counted(upload, len) = self.writer.finish().map_err(write_error)?;
        snapshot.term.check(snapshot.writer)?;
        upload.finish()?;
        let modified_ms = self.label.state.time_ms.max(snapshot.term.node.now_ms());
        let file = File {
            len,
            modified_ms,
            ..self.file
        };
        Ok((file, self.label))
    }
}

/// Writes the snapshot of a removed database.
pub(super) fn write_empty(
    snapshot: &Snapshot<'_>,
    number: Number,
    label: Label,
) -> Result<(File, Label), Error> {
    snapshot.begin(number, label)?.finish(snapshot)
}

impl Snapshot<'_> {
    /// Uploads a snapshot, and returns its file and its label.
    pub(super) fn write(&self, choose: Choose<'_>) -> Result<(File, Label), Error> {
        let mut pages = self.db.pin()?;
        if pages.start().file_len() <= SMALL_LEN {
            let staged = self.stage(&mut *pages, Vec::new())?;
            let (output, newer) = self.prepare(&mut *pages, choose)?;
            return self.correct(&staged[..], output, newer);
        }
        let (number, label) = choose(pages.start().pos.txid)?;
        if label.state.pos == pages.start().pos {
            if let Some(done) = self.write_exact(&mut *pages, number, label)? {
                return Ok(done);
            }
            pages = self.db.pin()?;
        }
        let key = format!("{}/{number}-{:08x}.staged", self.folder.own(), self.writer);
        let upload = self
            .term
            .store
            .begin(&key, pages.start().file_len(), None)?;
        let Counted(upload, len) = self.stage(&mut *pages, Counted(upload, 0))?;
        let written = upload.finish().and_then(|()| {
            let (output, newer) = self.prepare(&mut *pages, choose)?;
            download(
                &*self.term.store,
                &[(key.clone(), 0..len)],
                Pace::PATIENT,
                |download| self.correct(download.next_file(), output, newer),
            )
        });
        // Retention removes the file if this fails.
        let _ = self.term.store.delete(&[key]);
        written
    }

    fn begin(&self, number: Number, label: Label) -> Result<Output, Error> {
        let (file, state) = (File::snapshot(number), label.state);
        let key = self.folder.key(&file);
        let upload = self
            .term
            .store
            .begin(&key, state.file_len(), Some(state.time_ms))?;
        Ok(Output {
            writer: StreamWriter::new(label.header(&file), Counted(upload, 0))
                .map_err(write_error)?,
            checksum: Checksum::EMPTY,
            key,
            file,
            label,
        })
    }

    /// Uploads the pages as they are read. Returns `None` at the first one that has changed.
    fn write_exact(
        &self,
        pages: &mut dyn Pages,
        number: Number,
        label: Label,
    ) -> Result<Option<(File, Label)>, Error> {
        let mut output = self.begin(number, label)?;
        loop {
            self.term.check(self.writer)?;
            match pages.next_pages()? {
                _ if !pages.is_exact() => return Ok(None),
                none if none.is_empty() => return output.finish(self).map(Some),
                read => (read.iter()).try_for_each(|(pgno, data)| output.page(*pgno, data))?,
            }
        }
    }

    /// Writes all pages to `out`, each in the version that it has when it is read.
    fn stage<W: Write>(&self, pages: &mut dyn Pages, out: W) -> Result<W, Error> {
        let label = Label {
            state: pages.start(),
            writer: 0,
            epoch: 0,
            note: 0,
        };
        let header = label.header(&File::snapshot(Number(1)));
        let mut writer = StreamWriter::new(header, out).map_err(write_error)?;
        loop {
            self.term.check(self.writer)?;
            let read = pages.next_pages()?;
            if read.is_empty() {
                return writer.finish().map_err(write_error);
            }
            for (pgno, data) in read {
                writer.page(pgno, &data).map_err(write_error)?;
            }
        }
    }

    /// Chooses the position, once all pages are staged.
    fn prepare(&self, pages: &mut dyn Pages, choose: Choose<'_>) -> Result<(Output, Newer), Error> {
        let mut corrections = BTreeMap::new();
        while let Some(some) = Some(pages.corrections()?).filter(|some| !some.is_empty()) {
            corrections.extend(some);
        }
        let (number, label) = choose(pages.end()?)?;
        if label.state.page_size != pages.start().page_size {
            return Err(changed("the page size has changed"));
        }
        let newer = Newer::find(self, pages.start().pos.txid, label.state, corrections)?;
        Ok((self.begin(number, label)?, newer))
    }

    /// Copies the staged pages to the output, and replaces those that have a newer version.
    fn correct(
        &self,
        staged: impl Read,
        mut output: Output,
        mut newer: Newer,
    ) -> Result<(File, Label), Error> {
        let (state, key) = (output.label.state, self.folder.own());
        let unread = |error| Error::in_file(&key, error);
        let mut staged = StreamReader::new(staged).map_err(unread)?;
        let (staged_count, mut page) = (staged.header().commit, vec![0; state.page_size.len()]);
        let pgnos = (1..=state.page_count).filter_map(Pgno::new);
        for pgno in pgnos.filter(|pgno| *pgno != state.page_size.lock_pgno()) {
            if pgno.get() % CHECKED_COUNT == 0 {
                self.term.check(self.writer)?;
            }
            if pgno.get() <= staged_count {
                staged.next_page(&mut page).map_err(unread)?;
            }
            let data = newer.page(self, pgno)?;
            output.page(pgno, data.map_or(&page[..], |data| data))?;
        }
        output.finish(self)
    }
}

/// The pages that differ from the staged ones.
struct Newer {
    end: State,
    corrections: BTreeMap<Pgno, Bytes>,
    /// For each page in the log, the TXID before the last record that has it.
    places: BTreeMap<Pgno, Txid>,
    /// The next of those pages, as many as fit in memory.
    window: BTreeMap<Pgno, Bytes>,
}

fn unreadable(error: litefs_ltx::LtxError) -> Error {
    changed(&error.to_string())
}

impl Newer {
    fn find(
        snapshot: &Snapshot<'_>,
        mut txid: Txid,
        end: State,
        corrections: BTreeMap<Pgno, Bytes>,
    ) -> Result<Newer, Error> {
        let mut places = BTreeMap::new();
        while txid < end.pos.txid {
            for record in read(snapshot, txid, end.pos.txid, 1 << 20)? {
                let index = Decoder::new(&record.ltx).and_then(|decoder| decoder.index());
                places.extend(
                    index
                        .map_err(unreadable)?
                        .entries()
                        .iter()
                        .map(|e| (e.pgno, txid)),
                );
                txid = record.meta.max_txid;
            }
        }
        Ok(Newer {
            end,
            corrections,
            places,
            window: BTreeMap::new(),
        })
    }

    /// Returns the newer version of a page, if it has one. Pages are asked for in order.
    fn page(&mut self, snapshot: &Snapshot<'_>, pgno: Pgno) -> Result<Option<&Bytes>, Error> {
        if self.places.contains_key(&pgno) && !self.window.contains_key(&pgno) {
            self.window.clear();
            let max_count = (snapshot.term.batch_len() / self.end.page_size.len()).max(1);
            let next = self.places.range(pgno..).take(max_count);
            let mut wanted = Vec::from_iter(next.map(|(pgno, txid)| (*txid, *pgno)));
            wanted.sort();
            for of_record in wanted.chunk_by(|a, b| a.0 == b.0) {
                let records = read(snapshot, of_record[0].0, self.end.pos.txid, 1)?;
                let decoder = Decoder::new(&records[0].ltx).map_err(unreadable)?;
                let index = decoder.index().map_err(unreadable)?;
                for entry in of_record.iter().filter_map(|(_, pgno)| index.find(*pgno)) {
                    let mut page = vec![0; self.end.page_size.len()];
                    decoder.page_at(entry, &mut page).map_err(unreadable)?;
                    self.window.insert(entry.pgno, page.into());
                }
            }
        }
        Ok(self
            .window
            .get(&pgno)
            .or_else(|| self.corrections.get(&pgno)))
    }
}

/// Reads at least one record after a TXID, and none past `end`.
fn read(
    snapshot: &Snapshot<'_>,
    after: Txid,
    end: Txid,
    max_len: usize,
) -> Result<Vec<Record>, Error> {
    snapshot.term.check(snapshot.writer)?;
    let mut records = snapshot.db.read_after(after, max_len);
    records.retain(|record| record.meta.max_txid <= end);
    match records.is_empty() {
        true => Err(changed("the log no longer has the commits since its start")),
        false => Ok(records),
    }
}
