//! The job of one database: continues its line from the log, or begins a new line.
//!
//! INV-BACKUP-1: an upload is created only if its number is free, and only by a primary that has
//! read or written the upload before it. Its first record continues that upload's position. So each
//! upload gives a state that a primary had, whatever other primaries do.
//!
//! INV-BACKUP-3: a new writer takes the next number of each line that is not settled, even with no
//! commit to upload. An upload of an earlier writer that arrives late then fails.
//!
//! INV-BACKUP-9: a writer that finds a line continues it unchecked only after an earlier writer's
//! upload. Otherwise its claim must still be the newest.

use std::time::Duration;

use litefs_ltx::{LtxError, Pos, Txid};
use litefs_mutation::mutated;
use litefs_txlog::Record;

use super::agenda::Kind;
use super::board::{ClaimState, Outcome, Ticket};
use super::look;
use super::owner::Parting;
use super::port::Database;
use super::snapshot::{Snapshot, write_empty};
use super::term::{SMALL_LEN, Term};
use super::threads;
use crate::claim::Lost;
use crate::layout::{Break, File, Folder, Label, Number, SNAPSHOTS, TOP_LEVEL};
use crate::{Catalog, Error, State, records};

/// So many files of one level are merged into one of the next.
const FAN_IN: usize = 32;
/// Fewer files are not merged, even if they are large.
const MIN_FAN_IN: usize = 4;
/// A merge takes the memory of a page for each input.
const MERGED_AT_ONCE: usize = 128;
/// A small database gets a new snapshot only after so many bytes of changes.
const MIN_CHANGES_LEN: u64 = 16 << 20;
/// An upload joins only so many bytes of the records of files, unless more than the second wait.
const JOINED_FILES_LEN: usize = 64 << 10;
const FEW_FILES_LEN: u64 = 8 << 20;
/// A job gives up after so many uploads whose number was taken.
const MAX_CONFLICT_COUNT: usize = 4;
/// How long a snapshot or a flush waits for a majority to confirm its last commit.
pub(super) const CONFIRMATION: Duration = Duration::from_secs(10);

/// The end of a database's newest line.
#[derive(Debug)]
pub(super) struct Line {
    /// The files that restore the newest state, from the snapshot on.
    files: Vec<File>,
    end: Number,
    label: Label,
    health: Health,
    /// The upload at which this writer has found the line, unless it has begun it.
    found: Option<(Number, Pos)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Sound,
    /// A new line must begin.
    Abandoned,
    /// The same, and `end` is not the last upload. An upload in the gap would hide it.
    Torn,
}

impl Line {
    /// Makes a newer snapshot the start of the files.
    pub(super) fn rebase(&mut self, snapshot: File) {
        if snapshot.max.line() == self.end.line() && snapshot.max > self.files[0].max {
            self.files.retain(|file| file.max > snapshot.max);
            self.files.insert(0, snapshot);
        }
    }

    /// Returns whether a restore would read too much, or old files cannot expire.
    fn needs_snapshot(&self, retention: Option<Duration>) -> bool {
        let (snapshot, changes) = (self.files[0], &self.files[1..]);
        let age_ms = u128::try_from(self.label.state.time_ms - snapshot.modified_ms).unwrap_or(0);
        changes.iter().map(|file| file.len).sum::<u64>() > snapshot.len.max(MIN_CHANGES_LEN)
            || changes.len() as u64 > (snapshot.len >> 20).clamp(500, 2000)
            || retention.is_some_and(|retention| age_ms > retention.as_millis() / 4)
    }

    /// Returns how many of the last files should be merged now.
    fn merge_count(&self, max_len: u64) -> Option<usize> {
        let level = self
            .files
            .last()
            .filter(|last| last.level < TOP_LEVEL)?
            .level;
        let run = self
            .files
            .iter()
            .rev()
            .take_while(|file| file.level == level);
        let lens = run.scan(0, |len, file| {
            *len += file.len;
            Some(*len)
        });
        let is_due = lens.clone().count() >= FAN_IN || lens.clone().any(|len| len >= max_len / 2);
        let count = lens
            .take(MERGED_AT_ONCE)
            .take_while(|len| *len <= max_len)
            .count();
        (is_due && count >= MIN_FAN_IN).then_some(count)
    }
}

/// Merges LTX files that follow each other into `file`.
fn merge(inputs: &[&[u8]], file: &File, label: &Label) -> Result<Vec<u8>, LtxError> {
    if inputs.len() > MERGED_AT_ONCE {
        let parts = inputs
            .chunks(MERGED_AT_ONCE)
            .map(litefs_ltx::compact_untracked);
        let parts: Vec<Vec<u8>> = parts.collect::<Result<_, _>>()?;
        return merge(
            &Vec::from_iter(parts.iter().map(Vec::as_slice)),
            file,
            label,
        );
    }
    let mut bytes = match inputs {
        [] => litefs_ltx::Encoder::new(label.header(file), Vec::new())?.finish(None)?,
        _ => litefs_ltx::compact_with(inputs, label.header(file))?,
    };
    bytes.shrink_to_fit();
    Ok(bytes)
}

struct Job<'a> {
    term: &'a Term,
    ticket: &'a mut Ticket,
    db: &'a dyn Database,
    folder: Folder,
}

/// Uploads the confirmed commits that a database has now.
pub(super) fn upload(term: &Term, ticket: &mut Ticket) -> Result<Outcome, Error> {
    let Some(db) = term.node.database(&ticket.name) else {
        return Ok(Outcome::Complete);
    };
    let (tip, end) = (db.confirmed()?, db.end().pos);
    let is_known = term.board.lock().known(&ticket.name) == Some(end);
    if end.txid == Txid::ZERO || is_known && !ticket.is_broken {
        return Ok(Outcome::Complete);
    }
    let Some(tip) = term.ordered_tip(ticket, tip) else {
        return Ok(Outcome::Postponed);
    };
    let folder = Folder::new(&*term.store, &ticket.name);
    if term.must_be_new(&ticket.name) && !term.store.list(&folder.level(SNAPSHOTS), "")?.is_empty()
    {
        term.withdraw(ticket.writer, &ticket.name)?;
        return Err(Error::Refused(format!(
            "the URL has a backup of {} already, of Litestream or without its folder .litefs. \
             Choose another backup.url, or run `litefs backup now --take-over` to continue this \
             one: its old states will then expire",
            ticket.name
        )));
    }
    let private = db.private(term.private(&ticket.name));
    term.open(ticket.writer, &ticket.name, (private, end.txid))?;
    let mut job = Job {
        term,
        ticket,
        db: &*db,
        folder,
    };
    for _ in 0..MAX_CONFLICT_COUNT {
        match job.run(tip) {
            // An earlier writer, an earlier try of this one, or a successor has the number.
            Err(Error::Exists(_)) => job.ticket.line = None,
            Ok(Outcome::Complete) if tip < end.txid => return Ok(Outcome::Unconfirmed),
            result => return result,
        }
        term.confirm(job.ticket.writer)?;
    }
    Err(Error::Store(
        "another process writes to the same files".into(),
    ))
}

impl Job<'_> {
    fn run(&mut self, tip: Txid) -> Result<Outcome, Error> {
        if self.ticket.line.is_none() {
            self.ticket.line = self.load()?.map(Box::new);
        }
        if let Some(line) = self
            .ticket
            .line
            .as_mut()
            .filter(|line| line.health == Health::Sound)
            && self.ticket.is_broken
        {
            line.health = Health::Abandoned;
        }
        loop {
            if let Some(outcome) = self.continue_line(tip)? {
                return Ok(outcome);
            }
            self.fence()?;
            if let Some(outcome) = self.begin_line(tip)? {
                return Ok(outcome);
            }
        }
    }

    /// Finds the end of the newest line in the store.
    fn load(&self) -> Result<Option<Line>, Error> {
        let catalog = Catalog::open(&*self.term.store, &self.folder.db)?;
        let Some(chain) = catalog.newest_chain()? else {
            return Ok(None);
        };
        let last = chain.files[chain.files.len() - 1];
        let (label, health) = match catalog.label(&last) {
            Err(error) if error.is_unreadable() => (self.label(self.db.end(), 0), Health::Torn),
            Err(error) => return Err(error),
            Ok(label) if chain.has_gap => (label, Health::Torn),
            Ok(label)
                if self
                    .term
                    .may_be_overtaken(&self.folder.db, chain.end.line()) =>
            {
                (label, Health::Abandoned)
            }
            Ok(label) => (label, Health::Sound),
        };
        // INV-BACKUP-9. This writer's own label may be that of a snapshot which no successor could
        // fence. A later label alone proves nothing: generations restart when the claim is lost.
        if label.writer >= self.ticket.writer && !mutated!(SuccessorAdopted) {
            self.term.confirm(self.ticket.writer)?;
        }
        Ok(Some(Line {
            files: chain.files,
            end: chain.end,
            found: Some((chain.end, label.state.pos)),
            label,
            health,
        }))
    }

    fn last_time_ms(&self) -> i64 {
        self.ticket
            .line
            .as_ref()
            .map_or(0, |line| line.label.state.time_ms)
    }

    /// Replaces the log's times of commits that follow the line with their true times.
    fn correct<'a>(&self, commits: impl IntoIterator<Item = (Txid, &'a mut i64)>) {
        let name = &self.folder.db;
        self.term.see(name, self.db);
        (self.term).correct(name, commits.into_iter(), self.last_time_ms());
    }

    /// Labels a state whose time is that of the log.
    fn label(&self, mut state: State, note: u64) -> Label {
        self.correct([(state.pos.txid, &mut state.time_ms)]);
        self.label_corrected(state, note)
    }

    fn label_corrected(&self, state: State, note: u64) -> Label {
        Label {
            state,
            writer: self.ticket.writer,
            epoch: u32::try_from(self.term.settings.identity.epoch % (1 << 32)).unwrap_or(0),
            note,
        }
    }

    /// Tells the other threads, and the log, where the backup ends.
    fn publish(&self) {
        let Some(line) = self.ticket.line.as_deref() else {
            return;
        };
        let mut board = self.term.board.lock();
        if board.claim_state != ClaimState::Writing(self.ticket.writer) {
            return;
        }
        self.db.hold(Some(line.label.state.pos.txid));
        look::note_head(
            self.term,
            &mut board,
            &self.folder.db,
            (line.end, line.label),
            line.found,
        );
        let track = board.track(&self.folder.db);
        track.known = Some(line.label.state.pos);
        if line.needs_snapshot(self.term.settings.retention) && track.new_snapshot.is_none() {
            let agenda = &mut self.term.figures.lock().agenda;
            agenda.add(Kind::Snapshot, &self.folder.db, threads::now());
            self.term.chores.notify_all();
        }
    }

    /// Uploads records up to `tip`. Returns `None` if the line cannot be continued.
    fn continue_line(&mut self, tip: Txid) -> Result<Option<Outcome>, Error> {
        while let Some(line) = self
            .ticket
            .line
            .as_deref()
            .filter(|l| l.health == Health::Sound)
        {
            let (head, end) = (line.label.state, self.db.end().pos);
            let is_ours =
                || head.pos.txid < end.txid && self.db.has_passed(head.pos) != Some(false);
            if head.pos == end || tip <= head.pos.txid && is_ours() {
                self.fence()?;
                self.publish();
                return Ok(Some(Outcome::Complete));
            }
            let Ok(room) = self.term.room_soon(self.db.len_after(head.pos.txid)) else {
                return Ok(Some(Outcome::Postponed));
            };
            let max_len = room.as_ref().map_or(SMALL_LEN, |_| u64::MAX);
            let records = self.records_after(&head, tip, max_len);
            if records.is_empty() || !self.append(records)? {
                return Ok(None);
            }
            self.publish();
            drop(room);
            if let Some(line) = &self.ticket.line {
                look::glance(self.term, &self.folder, &line.files[0], line.end);
            }
            self.merge()?;
            let is_done =
                |line: &Line| line.health == Health::Sound && line.label.state.pos.txid >= tip;
            if self.ticket.line.as_deref().is_some_and(is_done) {
                return Ok(Some(Outcome::Complete));
            }
        }
        Ok(None)
    }

    /// Reads the confirmed records that continue a state.
    fn records_after(&self, head: &State, tip: Txid, max_len: u64) -> Vec<Record> {
        let max_len = self
            .term
            .batch_len()
            .min(usize::try_from(max_len).unwrap_or(usize::MAX));
        // The records file would have each byte of a new file a second time.
        let is_of_files = (self.term.node.goes_first()).is_some_and(|it| it.0 == self.folder.db);
        let max_len = match is_of_files && self.db.len_after(head.pos.txid) <= FEW_FILES_LEN {
            true => max_len.min(JOINED_FILES_LEN),
            false => max_len,
        };
        let (mut records, mut pos, mut len) = (Vec::new(), head.pos, 0);
        while pos.txid < tip && len < max_len {
            let before = records.len();
            for record in self.db.read_after(pos.txid, max_len - len) {
                let meta = record.meta;
                // A compacted record may begin before the position. Its checksum says nothing then.
                let continues = meta.pre_apply_pos() == pos
                    || meta.min_txid <= pos.txid && self.db.has_passed(pos) == Some(true);
                let fits = records.is_empty() || len + record.ltx.len() <= max_len;
                if !continues || !fits || meta.min_txid > tip || meta.page_size != head.page_size {
                    return records;
                }
                (pos, len) = (meta.pos(), len + record.ltx.len());
                records.push(record);
            }
            if records.len() == before {
                break;
            }
        }
        records
    }

    /// Creates the next upload of the line. Returns false if the records cannot be merged.
    fn append(&mut self, mut records: Vec<Record>) -> Result<bool, Error> {
        let (store, Some(line)) = (&self.term.store, self.ticket.line.as_deref()) else {
            return Ok(false);
        };
        let metas = records.iter_mut().map(|record| &mut record.meta);
        self.correct(metas.map(|meta| (meta.max_txid, &mut meta.timestamp_ms)));
        let state = records
            .last()
            .map_or(line.label.state, |last| (&last.meta).into());
        let label = self.label_corrected(state, records.len() as u64);
        let mut file = File::upload(line.end.next());
        if records.len() > 1 {
            let bytes = records::encode(&records).map_err(|e| Error::Local(e.to_string()))?;
            self.term.check(self.ticket.writer)?;
            store.put(&self.folder.records_key(file.max, &label), bytes, None)?;
        }
        let inputs = Vec::from_iter(records.iter().map(|record| &record.ltx[..]));
        let bytes = match merge(&inputs, &file, &label) {
            Ok(bytes) => bytes::Bytes::from(bytes),
            Err(error) => {
                tracing::warn!(db = self.folder.db, %error, "the backup cannot use the log");
                return Ok(false);
            }
        };
        drop(records);
        let key = self.folder.key(&file);
        self.term.check(self.ticket.writer)?;
        store.create(&key, bytes.clone(), Some(label.state.time_ms))?;
        file.len = bytes.len() as u64;
        self.term.remember(key, bytes);
        self.term.figures.lock().uploaded_ms = Some(self.term.node.now_ms());
        if let Some(line) = &mut self.ticket.line {
            (line.end, line.label) = (file.max, label);
            line.files.push(file);
        }
        Ok(true)
    }

    /// Takes the next number, unless this writer has one of the line already (INV-BACKUP-3).
    fn fence(&mut self) -> Result<(), Error> {
        let is_fenced =
            |line: &Line| line.health == Health::Torn || line.label.writer == self.ticket.writer;
        match self.ticket.line.as_deref().is_none_or(is_fenced) {
            true => Ok(()),
            false => self.append(Vec::new()).map(drop),
        }
    }

    /// Merges the last files, so that a restore reads few. The inputs stay until they expire.
    fn merge(&mut self) -> Result<(), Error> {
        let (term, folder) = (self.term, &self.folder);
        while let Some(line) = self.ticket.line.as_deref_mut()
            && let Some(count) = line.merge_count(term.batch_len() as u64)
        {
            let first = line.files.len() - count;
            let parts = &line.files[first..];
            let _room = term.room_for(parts.iter().map(|file| file.len).sum());
            let mut file = File::new(parts[0].level + 1, parts[0].min, line.end);
            let (key, label) = (
                folder.key(&file),
                Label {
                    note: 0,
                    ..line.label
                },
            );
            let inputs = parts.iter().map(|part| {
                let key = folder.key(part);
                term.recall(&key)
                    .map_or_else(|| term.store.read(&key, 0..part.len), Ok)
            });
            let merged = inputs.collect::<Result<Vec<_>, _>>().and_then(|inputs| {
                let inputs = Vec::from_iter(inputs.iter().map(|input| &input[..]));
                merge(&inputs, &file, &label).map_err(|error| Error::damaged(&key, error))
            });
            let bytes = match merged {
                Err(error) if error.is_unreadable() => {
                    tracing::warn!(db = folder.db, %error, "the backup begins again");
                    line.health = Health::Abandoned;
                    return Ok(());
                }
                merged => bytes::Bytes::from(merged?),
            };
            term.check(self.ticket.writer)?;
            term.store
                .put(&key, bytes.clone(), Some(label.state.time_ms))?;
            file.len = bytes.len() as u64;
            term.remember(key, bytes);
            line.files.splice(first.., [file]);
        }
        Ok(())
    }

    /// Begins a line with a snapshot. Returns an outcome if the job ends here.
    fn begin_line(&mut self, tip: Txid) -> Result<Option<Outcome>, Error> {
        let (term, name, end) = (self.term, self.folder.db.clone(), self.db.end());
        let above = self.ticket.line.as_ref().map(|line| line.end.line());
        if above.is_none() && self.begin_from_log(tip)? {
            return Ok(None);
        }
        if end.page_count == 0 && tip < end.pos.txid {
            return Ok(Some(Outcome::Postponed));
        }
        let turn = term.snapshotting.try_lock();
        if turn.is_none() && end.file_len() > SMALL_LEN {
            return Ok(Some(Outcome::Postponed));
        }
        let _turn = turn.filter(|_| end.file_len() > SMALL_LEN);
        let (cause, parting) = self.break_from_line()?;
        let line = term.new_line(self.ticket.writer, &name, above.unwrap_or(0), &parting)?;
        let (number, began_ms) = (Number::first_of(line), term.true_ms());
        if let Some(line) = self
            .ticket
            .line
            .as_mut()
            .filter(|line| line.health == Health::Sound)
        {
            line.health = Health::Abandoned; // a snapshot that seems to fail may still arrive
        }
        if above.is_some() {
            tracing::info!(
                db = name,
                bytes = end.file_len(),
                has_diverged = matches!(cause, Break::Diverged(_)),
                "the log cannot be appended to the backup, so the whole database is uploaded"
            );
        }
        let snapshot = Snapshot {
            term,
            writer: self.ticket.writer,
            db: self.db,
            folder: &self.folder,
        };
        let label = |state| {
            let (mut label, last_ms) = (self.label(state, cause.note()), self.last_time_ms());
            // The last state of the history before must keep its time (INV-BACKUP-7).
            let is_tied = label.state.time_ms <= last_ms + 1 && !mutated!(TimeBuried);
            if matches!(cause, Break::Diverged(_)) && is_tied {
                label.state.time_ms = began_ms.max(last_ms + 1);
            }
            label
        };
        let (file, label) = match end.page_count {
            0 => write_empty(&snapshot, number, label(end))?,
            _ => snapshot.write(&|_| Ok((number, label(self.confirmed_end()?))))?,
        };
        self.adopt(file, label, above.is_some())?;
        Ok(Some(Outcome::Complete))
    }

    /// Makes a snapshot of the database's first record, if the log still has it. Then every
    /// position of a new database can be restored.
    fn begin_from_log(&mut self, tip: Txid) -> Result<bool, Error> {
        let _room = self.term.room_for(self.db.len_after(Txid::ZERO));
        let records = self.db.read_after(Txid::ZERO, 1);
        let is_first =
            |first: &&Record| first.meta.min_txid == Txid(1) && first.meta.max_txid <= tip;
        let Some(first) = records.first().filter(is_first) else {
            return Ok(false);
        };
        let line =
            self.term
                .new_line(self.ticket.writer, &self.folder.db, 0, &Parting::default())?;
        let mut file = File::snapshot(Number::first_of(line));
        let label = self.label((&first.meta).into(), 0);
        let Ok(bytes) = merge(&[&first.ltx], &file, &label) else {
            return Ok(false);
        };
        (file.len, file.modified_ms) = (bytes.len() as u64, label.state.time_ms);
        self.term.check(self.ticket.writer)?;
        (self.term.store).put(
            &self.folder.key(&file),
            bytes.into(),
            Some(label.state.time_ms),
        )?;
        self.adopt(file, label, false).map(|()| true)
    }

    /// Continues from a new line's snapshot. A successor that came meanwhile could not fence it.
    fn adopt(&mut self, snapshot: File, label: Label, is_again: bool) -> Result<(), Error> {
        self.ticket.line = None;
        self.term.confirm(self.ticket.writer)?;
        self.ticket.is_broken = false;
        self.ticket.line = Some(Box::new(Line {
            files: vec![snapshot],
            end: snapshot.max,
            found: None,
            label,
            health: Health::Sound,
        }));
        self.term.settings.counters.add_snapshot(is_again);
        self.term.figures.lock().uploaded_ms = Some(self.term.node.now_ms());
        self.publish();
        Ok(())
    }

    /// Finds out how a new line relates to the earlier ones, and whether the cluster has lost
    /// commits of its own.
    fn break_from_line(&self) -> Result<(Break, Parting), Error> {
        let Some(line) = &self.ticket.line else {
            let cause = if self.ticket.is_broken {
                Break::AGAIN
            } else {
                Break::Unknown
            };
            return Ok((cause, Parting::default()));
        };
        let catalog = Catalog::open(&*self.term.store, &self.folder.db)?;
        let author = catalog.last_author()?;
        // No primary has uploaded a commit of an epoch after its own.
        let is_later = |txid| {
            let epoch = self.db.epoch_at(txid).and_then(|it| u32::try_from(it).ok());
            epoch
                .zip(author)
                .is_some_and(|(epoch, by)| epoch > by.epoch)
        };
        let has_passed =
            |pos: Pos| (self.db.has_passed(pos)).or_else(|| is_later(pos.txid).then_some(false));
        let is_own_writer = |writer| self.term.owner.lock().claim.is_own(writer);
        // The new line follows the last one that the store has, which may have lost this job's.
        let (history, last) = catalog
            .last_state()?
            .unwrap_or((line.end.line(), line.label.state));
        let has_last = has_passed(last.pos);
        let is_own = has_last == Some(true) || author.is_none_or(|by| is_own_writer(by.writer));
        // A node may not know older positions. Those are its own unless another cluster wrote them.
        let has_diverged = !has_last.unwrap_or(is_own) && !mutated!(DivergenceUnmarked);
        let first = has_diverged.then(|| catalog.first_diverged(&has_passed, &is_own_writer));
        let mut first = first.transpose()?;
        let rejoined = match has_diverged || self.term.has_forked(&self.folder.db) {
            true => catalog.to_rejoin(first, &has_passed)?,
            false => Vec::new(),
        };
        // A cluster that was filled from the backup knows no earlier position. If it has a later
        // state than `last` in a line that was left, its past is that line's.
        let later = rejoined.iter().filter(|(.., end)| *end > last.pos.txid);
        let left_at = later.map(|(_, left_at, _)| *left_at).min();
        if has_last.is_none() && !mutated!(DivergenceUnmarked) {
            first = first.into_iter().chain(left_at).min();
        }
        let is_lost = has_diverged && is_own && !mutated!(LossUnreported);
        let parting = Parting {
            lost: is_lost.then(|| Lost::of(history, &last)),
            rejoined: Vec::from_iter(rejoined.iter().map(|(line, _, last)| (*line, *last))),
            follows: catalog.newest_history().unwrap_or(0),
            has_diverged,
        };
        if let Some(first) = first {
            return Ok((Break::Diverged(first), parting));
        }
        let txid = last.pos.txid;
        let mut since_ms = self.db.reset_after(txid);
        self.correct(since_ms.as_mut().map(|ms| (txid.next(), ms)));
        Ok((since_ms.map_or(Break::AGAIN, Break::Since), parting))
    }

    /// Returns the newest state, once it is confirmed.
    fn confirmed_end(&self) -> Result<State, Error> {
        let (state, deadline) = (self.db.end(), threads::now() + CONFIRMATION);
        self.db.hold(Some(state.pos.txid));
        let needed = self.term.needed_by(&self.folder.db);
        let lacks_files =
            || (needed.iter()).any(|(first, txid)| !self.term.has_first(first, *txid));
        while (self.db.confirmed()? < state.pos.txid || lacks_files()) && threads::now() < deadline
        {
            self.term.check(self.ticket.writer)?;
            threads::sleep(Duration::from_millis(10));
        }
        if lacks_files() {
            return Err(Error::Local("the backup lacks earlier files".into()));
        }
        match self.db.confirmed()? >= state.pos.txid && self.db.has_passed(state.pos) != Some(false)
        {
            true => Ok(state),
            false => Err(Error::Local(
                "no majority has confirmed the last commit".into(),
            )),
        }
    }
}
