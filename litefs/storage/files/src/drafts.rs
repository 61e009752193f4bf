//! Sends the files that stay open, such as a log or a mapped index (INV-FILES-13).
//!
//! The primary writes such a file into the table as a *draft*. No node places a draft, so no
//! program sees a half-written file. A close or a sync uses the draft's pieces, and ends it. If the
//! role moves before that, the next primary makes the draft the file (`inheritance`).
//!
//! The kernel serves the writes, so no event tells of them. A thread compares the times of the open
//! files instead. It is not the maintenance, whose chores can take minutes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_fuse::WrittenFile;

use crate::claims::Claim;
use crate::draft_rows::Draft;
use crate::entry::{Attributes, Entry, Piece};
use crate::error::{Error, Result};
use crate::mappings::{Mappings, Writable, with_handles};
use crate::record::Reading;
use crate::sql::Session;
use crate::state::State;
use crate::upload::Upload;
use crate::writing::{Author, Scope, Writer};
use crate::{Files, MAX_FILE_LEN, inheritance, unclosed};
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;

/// With [`YOUNG`], this leaves two of the five seconds for the commit and its way.
const PAUSE: Duration = Duration::from_secs(2);
/// A file that was opened so lately is left to its close. A time so recent proves nothing: the
/// kernel sets it before it copies the bytes (`file_modified` in fs/inode.c).
const YOUNG: Duration = Duration::from_secs(1);
/// The most bytes that one draft adds. A large upload must not hold up a log, or its own close.
const STEP_LEN: u64 = 16 << 20;
/// The bytes of a file that are searched for changes in a second. Its end is read in each round.
const READ_RATE: u64 = 32 << 20;
/// A failover can lose the drafts of one lease, and make an earlier one the file.
const STAMP_COUNT: usize = 32;

/// The open files of which this node has written drafts, each with the attributes of the latest.
#[derive(Debug, Default)]
pub(crate) struct Drafted(BTreeMap<PathBuf, VecDeque<Attributes>>);

impl Drafted {
    /// Returns whether the table may have a draft of a file.
    pub(crate) fn has(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    /// The same for all files at and below a path.
    pub(crate) fn has_below(&self, root: &Path) -> bool {
        self.0.keys().any(|path| path.starts_with(root))
    }

    /// Returns whether a row was made of a draft of this node. The real file is newer then.
    pub(crate) fn is_origin_of(&self, path: &Path, row: &Entry) -> bool {
        let mut stamps = self.0.get(path).into_iter().flatten();
        stamps.any(|stamp| stamp.has_stamp_of(&row.attributes))
    }

    fn note(&mut self, path: &Path, stamp: Attributes) {
        let stamps = self.0.entry(path.to_owned()).or_default();
        stamps.push_front(stamp);
        stamps.truncate(STAMP_COUNT);
    }

    /// The old names stay until the next round.
    pub(crate) fn follow_rename(&mut self, from: &Path, to: &Path) {
        let moved = |(path, stamps): (&PathBuf, &VecDeque<Attributes>)| {
            let rest = path.strip_prefix(from).ok()?;
            Some((to.iter().chain(rest).collect(), stamps.clone()))
        };
        let moved = Vec::from_iter(self.0.iter().filter_map(moved));
        self.0.extend(moved);
    }
}

/// The state of an open file at the last round.
#[derive(Debug, Clone, Copy, Default)]
struct Look {
    /// While the file has these attributes, the table has all its bytes.
    settled: Option<Attributes>,
    /// Until then, only the file's end is read.
    rests_until: Option<Instant>,
    /// The last round has not sent all that it should.
    is_behind: bool,
}

struct Drafter<'a> {
    files: &'a Files,
    writer: Writer<'a>,
    /// By path and inode number.
    looks: BTreeMap<(PathBuf, u64), Look>,
    mappings: Mappings,
    /// The files of [`Writable::unmapped`] that are yet to be stored.
    unmapped: BTreeMap<PathBuf, bool>,
    /// A draft of this round has ended at [`STEP_LEN`].
    has_more: bool,
}

pub(crate) fn run(files: &Files) {
    let mut drafter = Drafter {
        files,
        writer: Writer::new(files, Author::Maintenance),
        looks: BTreeMap::new(),
        mappings: Mappings::default(),
        unmapped: BTreeMap::new(),
        has_more: false,
    };
    loop {
        let next = Instant::now() + PAUSE;
        drafter.round();
        let is_idle = |state: &mut State| !drafter.has_more && !state.is_stopping;
        let mut state = files.state.lock();
        files.drafter.wait_while_until(&mut state, is_idle, next);
        if state.is_stopping {
            return;
        }
    }
}

fn complain(path: &Path, error: &Error) {
    if !matches!(error, Error::Stopping | Error::Changed)
        && is_news("send an open file", &error.to_string())
    {
        tracing::warn!(file = %path.display(), %error, "cannot send a file that is open, so a failover would lose its changes; trying again");
    }
}

fn attributes_of(file: &File) -> Result<Attributes> {
    Ok(Attributes::of(&rustix::fs::fstat(file)?))
}

impl<'a> Drafter<'a> {
    /// Fails while a close stores the file. A large one must not hold up the others.
    fn claim(&self, path: &Path) -> Result<Claim<'a>> {
        self.files.claims.unless_stored(path).ok_or(Error::Changed)
    }

    fn round(&mut self) {
        let files = self.files;
        self.has_more = false;
        let noted = unclosed::noted(files);
        let Writable {
            files: written,
            unmapped,
        } = self.mappings.look(files);
        // A deploy would take these commits for a program's.
        let may_write = inheritance::retry(files)
            && files.node.takes_writes()
            && !files.store.admission.is_watching();
        let is_behind = |(path, open): &(&PathBuf, &WrittenFile)| {
            let look = self.looks.get(&((*path).clone(), open.file.ino()));
            !may_write || look.is_some_and(|it| it.is_behind)
        };
        let kept_up = written.iter().filter(|it| !is_behind(it));
        unclosed::renew(files, &noted, &kept_up.map(|it| it.0.clone()).collect());
        for (path, was_seen) in unmapped.iter().filter(|_| files.node.is_primary()) {
            *self.unmapped.entry(path.clone()).or_default() |= was_seen;
        }
        if !may_write && files.node.is_primary() {
            return;
        }
        for (path, was_seen) in std::mem::take(&mut self.unmapped) {
            if let Err(error) = self.store_unmapped(&path, was_seen) {
                complain(&path, &error);
                self.unmapped.insert(path, was_seen);
            }
        }
        let mut looks = std::mem::take(&mut self.looks);
        for (path, open) in written.iter().filter(|_| may_write) {
            let key = (path.clone(), open.file.ino());
            let mut look = looks.remove(&key).unwrap_or_default();
            if open.since.elapsed() >= YOUNG
                && let Err(error) = self.send_if_changed(path, open, &mut look)
            {
                look.is_behind |= !matches!(error, Error::Changed);
                complain(path, &error);
            }
            self.looks.insert(key, look);
        }
        let drafted = BTreeSet::from_iter(files.state.lock().own.open.drafted.0.keys().cloned());
        for path in drafted.iter().filter(|it| !written.contains_key(*it)) {
            if let Err(error) = self.end(path, may_write) {
                complain(path, &error);
            }
        }
    }

    fn send_if_changed(&mut self, path: &Path, open: &WrittenFile, look: &mut Look) -> Result<()> {
        let files = self.files;
        (files.kernel().ok_or(Error::Stopping)?).write_back(&open.file)?;
        let file = match open.file.backing() {
            Some(file) => file,
            None => files.tree.existing(path)?.open()?.into(),
        };
        let before = attributes_of(&file)?;
        if look.settled == Some(before) || files.is_for_store(path) {
            return Ok(());
        }
        let age_ms = wall_ms().abs_diff(before.mtime_ns / 1_000_000);
        if open.may_be_mapped {
            // A write to a mapping sets the time only if its page is clean. A sync cleans all pages
            // (`folio_clear_dirty_for_io` in mm/page-writeback.c).
            file.sync_data()?;
        }
        let _claim = self.claim(path)?;
        if open.file.path().as_deref() == Some(path) {
            let is_whole = self.send(path, &file, look)?;
            look.settled = (is_whole && Duration::from_millis(age_ms) >= YOUNG).then_some(before);
        }
        Ok(())
    }

    /// Writes a draft, unless the table has the file's bytes. Returns whether it has read them all.
    fn send(&mut self, path: &Path, file: &File, look: &mut Look) -> Result<bool> {
        let (files, real) = (self.files, attributes_of(file)?);
        if real.len > MAX_FILE_LEN {
            return Err(Error::TooLarge);
        }
        let (live, draft) = files.read(|table| Ok((table.live(path)?, table.draft(path)?)))?;
        if !self.has_seen(path, live.as_ref())? {
            if !std::mem::replace(&mut look.is_behind, true) {
                tracing::warn!(file = %path.display(), "another node has changed a file that is open here, so a failover would lose its changes until its close; give each node its own log");
            }
            return Ok(false);
        }
        let draft = draft.filter(|it| it.builds_on(live.as_ref()));
        let last = draft.as_ref().map(|it| &it.entry).or(live.as_ref());
        let known: &[Piece] = (draft.as_ref().map(Draft::pieces))
            .or(live.as_ref().map(|it| &*it.pieces))
            .unwrap_or_default();
        let last_len = last.map_or(0, |it| it.attributes.len);
        let is_appended = files.state.lock().own.open.appended.contains(path);
        let rests = real.len >= last_len && look.rests_until > Some(Instant::now());
        let trusted_count = usize::from(is_appended || rests) * known.len().saturating_sub(1);
        let hole_len = real.len - crate::upload::allocated_len(file, real.len)?;
        let len = real.len.min(last_len + hole_len + STEP_LEN);
        let began = Instant::now();
        let (entry, upload) =
            (self.writer).store((file, Attributes { len, ..real }), known, trusted_count)?;
        if !last.is_some_and(|last| last.has_contents_of(&entry)) {
            self.commit(path, live.as_ref(), &entry, upload)?;
        }
        if !rests {
            look.rests_until = Some(began + Duration::from_millis(len * 1000 / READ_RATE));
        }
        look.is_behind = len < real.len;
        self.has_more |= look.is_behind;
        Ok(len == real.len && (is_appended || !rests))
    }

    /// Returns whether the open file began from the table's row. Otherwise another node has
    /// changed the row, and only the close may replace that version (INV-FILES-9).
    fn has_seen(&self, path: &Path, live: Option<&Entry>) -> Result<bool> {
        let had = self.files.local.get(path)?;
        let drafted = &self.files.state.lock().own.open.drafted;
        Ok(match live {
            None => had.is_none(),
            Some(live) => {
                drafted.is_origin_of(path, live)
                    || live.attributes.kind().is_file()
                        && had.is_some_and(|had| had.has_contents_of(live))
            }
        })
    }

    fn commit(
        &self,
        path: &Path,
        live: Option<&Entry>,
        entry: &Entry,
        mut upload: Upload<'_>,
    ) -> Result<()> {
        let (files, writer) = (self.files, self.writer);
        if !files.read(|table| inheritance::has_parent(table, path))? {
            let (notes, _) = writer.commit(Scope::Names, |it| writer.put_parents(it, path))?;
            writer.note(&notes);
        }
        let tail = upload.take_tail(entry);
        files
            .state
            .lock()
            .own
            .open
            .drafted
            .note(path, entry.attributes);
        let write = |table: &mut Session<'_>| {
            if !files.node.is_primary() || table.live(path)?.as_ref() != live {
                return Err(Error::Changed);
            }
            let mut entry = entry.clone();
            let count = entry.pieces.len() - usize::from(tail.is_some());
            let own = table.draft(path)?.map(|it| it.own_pieces());
            let own = own.unwrap_or_default();
            let held = own.iter().chain(live.iter().flat_map(|it| &it.pieces));
            let unused = upload.number(table, held.copied(), &mut entry.pieces[..count])?;
            table.discard(own.into_iter().filter(|it| unused.contains(it)));
            table.put_draft(path, &entry, live, tail.as_deref().unwrap_or_default());
            Ok(())
        };
        writer.commit(Scope::Pieces, write).map(drop)
    }

    /// Stores what a mapping has written after the close. A mapping cannot change the length.
    fn store_unmapped(&self, path: &Path, was_seen: bool) -> Result<()> {
        let (files, _claim) = (self.files, self.claim(path)?);
        let is_changed = |(had, real): (Entry, Attributes)| {
            had.attributes.len == real.len && (was_seen || !had.attributes.has_stamp_of(&real))
        };
        let is_due = (files.local.get(path)?.zip(files.tree.look(path)?)).is_some_and(is_changed)
            && !files.state.lock().is_unstored(path)
            && !files.is_being_written(path);
        match is_due {
            true => self.writer.record(path, Reading::Always, None),
            false => Ok(()),
        }
    }

    /// Forgets a file that no program has open under this name. If its draft is still there, no
    /// close has stored the last writes, as those of a child that inherited the descriptor.
    fn end(&self, path: &Path, may_write: bool) -> Result<()> {
        let files = self.files;
        let _claim = self.claim(path)?;
        if files.state.lock().is_unstored(path) || with_handles(files).contains_key(path) {
            return Ok(());
        }
        if may_write && files.read(|table| table.draft(path))?.is_some() {
            if files.watches(path) {
                self.writer.record(path, Reading::Always, None)?;
            }
            (self.writer).commit(Scope::Pieces, |table| table.discard_draft(path))?;
        }
        files.state.lock().own.open.drafted.0.remove(path);
        Ok(())
    }
}
