//! Saves a node's diverged transactions before another history replaces them.
//!
//! ```text
//! dbs/<digits>/lost/<id>/lost.json          describes the entry, with a CRC-32
//! dbs/<digits>/lost/<id>/database.db        the whole database, as SQLite's readers saw it
//! dbs/<digits>/lost/<id>/transactions.seg   each record of the log since the divergence
//! dbs/<digits>/lost/<id>.tmp/               being created or deleted; the next start removes it
//! ```
//!
//! Invariants:
//! - INV-LOST-1: an entry is complete and durable under its name before its data is overwritten,
//!   and before the log drops it. Only `discard` removes an entry.
//! - INV-LOST-2: transactions that a node wrote as the primary are dropped without an entry only if
//!   the new history contains exactly the position at which they end.
//!
//! After a crash the log may be at the winner's position while the files are at neither the old nor
//! the new one. The marker `giving-way` holds the winner's position, and tells recovery that the
//! diverged history is already saved. It exists from before the log is reset until the database
//! belongs to a primary again.
//!
//! Positions locate the divergence. The primary sends positions from its history ([`Milestone`]).
//! The newest one that the local log has too, with the same checksum, is common to both histories.
//!
//! Format: docs/internals/formats/lost.md.
//!
//! | module | job |
//! |---|---|
//! | this one | compares histories, and writes entries |
//! | `copy` | the copy of the database in an entry |
//! | `lineage` | decides whether to save a history when the comparison cannot |

pub mod copy;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use litefs_ltx::{Checksum, Pos, Txid};

use crate::log::{ApartWriter, Log, Milestone, Older, Record, write_apart};
use crate::{Content, DbError, DbFiles, Marker, View};
use litefs_base::disk::{Disk, OpenMode, crash_point};

pub use super::diverged_entry::{Copied, Entry, Logged, METADATA, Reason, Winner};

/// The disk steps that save diverged transactions and clean up.
pub mod steps {
    litefs_base::disk::steps! {
        CLEAN = "lost.clean:remove",
        DIR = "lost.keep:dir",
        DATABASE = "lost.keep:database",
        DATABASE_SYNC = "lost.keep:database_sync",
        TRANSACTIONS = "lost.keep:transactions",
        METADATA = "lost.keep:metadata",
        REPLACE = "lost.keep:replace",
        RENAME = "lost.keep:rename",
        KEPT = "lost.keep:kept",
        MARK = "lost.mark:write",
        UNMARK = "lost.mark:remove",
    }
}

/// The disk steps that remove an entry at an operator's request.
pub mod discard_steps {
    litefs_base::disk::steps! {
        RENAME = "lost.discard:rename",
        REMOVE = "lost.discard:remove",
    }
}

pub use litefs_ranges::diverged_entry::DIR;
/// The whole database.
pub const DATABASE: &str = "database.db";
/// Records of the log.
pub const TRANSACTIONS: &str = "transactions.seg";
/// The extension of a directory that is being created or deleted.
pub const UNFINISHED: &str = "tmp";
/// Each database keeps this many whole copies, and more while they fit into `KEPT_BYTES`.
const KEPT_COPIES: usize = 3;
const KEPT_BYTES: u64 = 256 << 20;
/// Writes wait for an undo, so its entry has a whole copy only of a database up to this length.
const UNDONE_COPY_LEN: u64 = 4 << 20;
/// The most bytes of the log that an entry holds. The rest stays in `quarantine`.
const MAX_LOG_LEN: u64 = 256 << 20;
/// The most local positions that are compared with the primary's.
const MAX_OWN_MILESTONES: usize = 1 << 17;

/// Derives the id of an entry from its database and its subject.
#[must_use]
pub fn entry_id(database: &str, what: &str) -> String {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64GoIso);
    digest.update(database.as_bytes());
    digest.update(b"\n");
    digest.update(what.as_bytes());
    format!("{:016x}", digest.finalize())
}

/// How the local history relates to the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// The primary's history contains the last local position.
    Within,
    /// The histories diverge, after this position if it is known.
    Parted(Option<Pos>),
    /// The positions do not decide. Holds a common position, if one is known.
    Unknown(Option<Pos>),
}

impl Relation {
    pub(super) fn fork(self) -> Option<Pos> {
        match self {
            Relation::Within => None,
            Relation::Parted(fork) | Relation::Unknown(fork) => fork,
        }
    }
}

/// Compares two histories, both newest first. The local one ends at `end`.
pub(super) fn relate(end: Pos, ours: &[Milestone], theirs: &[Milestone]) -> Relation {
    if theirs.iter().any(|m| m.pos == end) {
        return Relation::Within;
    }
    let of_ours: BTreeMap<Txid, Checksum> = ours
        .iter()
        .map(|m| (m.pos.txid, m.pos.post_apply_checksum))
        .collect();
    let is_ours =
        |pos: Pos| pos.txid <= end.txid && of_ours.get(&pos.txid) == Some(&pos.post_apply_checksum);
    let common = theirs.iter().position(|m| is_ours(m.pos));
    // After the newest common position, a TXID that both have must differ in its checksum.
    let differs = theirs[..common.unwrap_or(theirs.len())]
        .iter()
        .any(|m| m.pos.txid <= end.txid && of_ours.contains_key(&m.pos.txid));
    let Some(fork) = common.map(|i| theirs[i].pos) else {
        return match differs {
            true => Relation::Parted(None),
            false => Relation::Unknown(None),
        };
    };
    let next_of = |list: &[Milestone]| {
        let after = list.iter().rev().find(|m| m.pos.txid > fork.txid);
        after.map(|m| m.epoch).filter(|epoch| *epoch > 0)
    };
    // One epoch has one history.
    let is_other_epoch = match (next_of(ours), next_of(theirs)) {
        (Some(ours), Some(theirs)) => ours != theirs,
        _ => false,
    };
    if differs || is_other_epoch {
        Relation::Parted(Some(fork))
    } else {
        Relation::Unknown(Some(fork))
    }
}

/// When an entry gets a copy of the whole database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// No log has its pages.
    Always,
    /// The log lacks some of the diverged transactions.
    UnlessMany,
    /// As `UnlessMany`, but only on a volume with room: the entry has all diverged transactions.
    IfRoom,
}

/// The history to save, and the reason.
pub(super) struct Divergence {
    pub(super) reason: Reason,
    /// The last position of the diverged history.
    pub(super) last: Pos,
    pub(super) fork: Option<Pos>,
    pub(super) winner: Option<(u64, Pos)>,
    /// A remark for the operator.
    pub(super) note: Option<&'static str>,
}

/// Saves the diverged transactions of one database.
pub(super) struct Diverged<'a> {
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    /// A transaction that stands for an unknown number of commits, or zero.
    pub(super) uncounted: Txid,
}

impl Diverged<'_> {
    /// Compares the local history with positions of the primary's.
    pub(super) fn relation(&self, inner: &Content, theirs: &[Milestone]) -> Relation {
        let ours = self.log.milestones(inner.pos.txid, MAX_OWN_MILESTONES);
        relate(inner.pos, &ours, theirs)
    }

    /// Notes durably that the local history is saved. The files are meaningless until they reach
    /// `target`.
    fn mark_diverged_saved(&self, target: Pos) -> Result<(), DbError> {
        let mark = self.files.begin_marker(Marker::DivergedSaved);
        let tmp = mark.with_extension("tmp");
        self.disk()
            .write_synced(steps::MARK, &tmp, target.to_string().as_bytes())
            .and_then(|()| self.disk().rename(steps::MARK, &tmp, &mark))
            .map_err(DbError::io("write", &mark))
    }

    /// Saves the local history, which ends at `last`. Then writes a marker to record that another
    /// history is replacing it. `winner` is the epoch and the position of the replacing history.
    pub(super) fn save_and_mark(
        &self,
        reason: Reason,
        last: Pos,
        fork: Option<Pos>,
        winner: (u64, Pos),
    ) -> Result<Older, DbError> {
        let older = self.save_diverged(&Divergence {
            reason,
            last,
            fork,
            winner: Some(winner),
            note: None,
        })?;
        self.mark_diverged_saved(winner.1)?;
        Ok(older)
    }

    /// Returns whether the history that ended at `last` is saved, and its pages were not those of
    /// that position.
    pub(super) fn has_wrong_copy(&self, last: Pos) -> bool {
        let id = entry_id(self.files.name.as_str(), &last.to_string());
        let copy = Entry::read(&self.diverged_dir().join(id))
            .ok()
            .and_then(|entry| entry.copy);
        copy.is_some_and(|copy| copy.checksum != last.post_apply_checksum.to_string())
    }

    /// Returns whether the files may be a mix of a saved history and its replacement.
    pub(super) fn is_diverged_saved(&self) -> bool {
        (self.files.read_marker(Marker::DivergedSaved))
            .is_some_and(|target| target == self.log.end_pos().to_string())
    }

    /// Removes the marker: from now on the files may have changes that are not saved.
    pub(super) fn unmark_diverged_saved(&self) -> Result<(), DbError> {
        if !self.files.is_marked(Marker::DivergedSaved) {
            return Ok(());
        }
        crash_point(steps::UNMARK);
        self.files.unmark(Marker::DivergedSaved)
    }

    fn diverged_dir(&self) -> PathBuf {
        self.files.paths.meta.join(DIR)
    }

    fn disk(&self) -> &dyn Disk {
        &*self.files.node.disk
    }

    /// Removes the unfinished entries that a crash or a full disk left.
    pub(super) fn clean_diverged(&self) -> Result<(), DbError> {
        let Ok(dirs) = fs::read_dir(self.diverged_dir()) else {
            return Ok(());
        };
        for dir in dirs.filter_map(Result::ok).map(|entry| entry.path()) {
            if dir.extension().is_some_and(|e| e == UNFINISHED) {
                self.disk()
                    .remove_tree(steps::CLEAN, &dir)
                    .map_err(DbError::io("remove", &dir))?;
            }
        }
        Ok(())
    }

    /// Saves the database and its log since the divergence, durably (INV-LOST-1). Returns whether
    /// the old log may be removed.
    pub(super) fn save_diverged(&self, divergence: &Divergence) -> Result<Older, DbError> {
        // Otherwise a program has removed the WAL.
        let is_failover = divergence.winner.is_some() || divergence.reason != Reason::Replaced;
        if let Some(files) = self.files.node.placed_files()
            && is_failover
            && !self.files.name.is_files()
        {
            files.note_lost_rows();
        }
        let dir = self.diverged_dir();
        let id = entry_id(self.files.name.as_str(), &divergence.last.to_string());
        let (path, tmp) = (dir.join(&id), dir.join(format!("{id}.{UNFINISHED}")));
        if let Ok(kept) = Entry::read(&path)
            && is_as_whole(&kept, divergence.fork)
        {
            // The entry exists. Most likely the node died before it replaced this history.
            self.say_kept(&kept, &path);
            // The log may be removed if the entry has all of it.
            return Ok(older(kept.transactions.is_whole));
        }
        let (entry, older) = self.make_entry(divergence, &id, &tmp).inspect_err(|_| {
            // Free the space. The database and its log are unchanged.
            let _ = self.disk().remove_tree(steps::CLEAN, &tmp);
        })?;
        if path.exists() {
            self.disk()
                .remove_tree(steps::REPLACE, &path)
                .map_err(DbError::io("remove", &path))?;
        }
        self.disk()
            .rename(steps::RENAME, &tmp, &path)
            .map_err(DbError::io("rename", &path))?;
        crash_point(steps::KEPT);
        self.say_kept(&entry, &path);
        if let Some(tell) = self.files.node.hooks.on_diverged.get() {
            tell(&entry);
        }
        self.files
            .node
            .hooks
            .observations
            .note_lost(entry.as_lost());
        Ok(older)
    }

    fn say_kept(&self, entry: &Entry, path: &Path) {
        let (id, last, reason) = (&entry.id, &entry.last, entry.reason);
        let winner = entry.winner.as_ref().map(|w| w.pos.as_str());
        if entry.copy.is_none() && entry.note.is_some() {
            tracing::error!(
                db = %self.files.name, was = last, now = winner, %reason, lost = entry.lost_count,
                note = entry.note.as_deref(), dir = %path.display(),
                "this node's history has diverged and is replaced; only the transactions are \
                 kept: see `litefs lost show {id}`, and use `litefs lost discard` on entries that \
                 you do not need"
            );
            return;
        }
        tracing::warn!(
            db = %self.files.name, was = last, now = winner, %reason, lost = entry.lost_count, dir = %path.display(),
            "this node's history has diverged and is replaced; a copy is kept: see `litefs lost \
             show {id}`, and run `litefs lost discard {id}` once you do not need it"
        );
    }

    fn make_entry(
        &self,
        divergence: &Divergence,
        id: &str,
        tmp: &Path,
    ) -> Result<(Entry, Older), DbError> {
        self.begin_entry(tmp)?;
        let path = tmp.join(TRANSACTIONS);
        let after = divergence.fork.map_or(Txid::ZERO, |fork| fork.txid);
        let apart = write_apart(self.log, after, &path, MAX_LOG_LEN, steps::TRANSACTIONS)
            .map_err(DbError::io("write", &path))?;
        let has_all = divergence.fork.is_some() && apart.is_all_there_is && apart.is_from_there;
        let need = match divergence.reason {
            Reason::NotInLog => Need::Always, // INV-FILE-1
            _ if has_all && apart.last >= divergence.last.txid => Need::IfRoom,
            _ => Need::UnlessMany,
        };
        let (copy, note) = self.copy_database(&tmp.join(DATABASE), need)?;
        let mut note = note.or_else(|| divergence.note.map(str::to_owned));
        if let Some(copy) = &copy
            && copy.checksum != divergence.last.post_apply_checksum.to_string()
        {
            let last = divergence.last;
            note = Some(format!(
                "the copy has checksum {}, but the diverged history ended at {last}: it was half \
                 written, or its pages were damaged",
                copy.checksum
            ));
        }
        let end = self.log.end();
        let epoch = end.map_or(0, |end| end.epoch);
        let entry = Entry {
            version: 1,
            id: id.to_owned(),
            database: self.files.name.to_string(),
            when_ms: litefs_base::clock::wall_ms(),
            reason: match divergence.reason {
                // A winner of a later epoch means that this node lost an election.
                Reason::Replaced if divergence.winner.is_some_and(|(of, _)| of > epoch) => {
                    Reason::LostElection
                }
                reason => reason,
            },
            node_id: format!("{:016X}", self.files.node.node_id),
            hostname: self.files.node.hostname.clone(),
            last: divergence.last.to_string(),
            epoch,
            fork: divergence.fork.map(|fork| fork.to_string()),
            winner: divergence.winner.map(|(epoch, pos)| Winner {
                epoch,
                pos: pos.to_string(),
            }),
            is_undone: false,
            is_original: (divergence.fork)
                .is_some_and(|fork| !self.log.is_compacted_after(fork.txid))
                && self.files.node.role.was_primary.load(Ordering::Acquire),
            lost_count: divergence
                .fork
                .filter(|fork| divergence.reason != Reason::NotInLog && fork.txid >= self.uncounted)
                .map(|fork| divergence.last.txid.0.saturating_sub(fork.txid.0)),
            transactions: Logged {
                is_whole: apart.is_all_there_is
                    && (divergence.fork.is_none() || apart.is_from_there),
                ..Logged::from(apart)
            },
            copy,
            note,
        };
        self.describe(&entry, tmp)?;
        Ok((entry, older(apart.is_all_there_is)))
    }

    fn begin_entry(&self, tmp: &Path) -> Result<(), DbError> {
        let disk = self.disk();
        disk.remove_tree(steps::DIR, tmp)
            .map_err(DbError::io("remove", tmp))?;
        disk.create_dir_all(steps::DIR, tmp)
            .map_err(DbError::io("create directory", tmp))?;
        // The rename makes the entry durable. This sync does the same for its parent.
        disk.sync_dir(steps::DIR, &self.files.paths.meta)
            .map_err(DbError::io("sync", &self.files.paths.meta))
    }

    fn describe(&self, entry: &Entry, tmp: &Path) -> Result<(), DbError> {
        let (disk, path) = (self.disk(), tmp.join(METADATA));
        disk.write_synced(steps::METADATA, &path, &entry.to_bytes())
            .and_then(|()| disk.sync_dir(steps::METADATA, tmp))
            .map_err(DbError::io("write", &path))
    }

    /// Saves the commits that an undo is about to take back. `records` lead from `fork`, or from no
    /// pages, to the state `inner`. The cluster loses nothing, so no hook hears of the entry.
    pub(super) fn save_undone(
        &self,
        inner: &Content,
        fork: Option<Pos>,
        mut records: impl Iterator<Item = std::io::Result<Record>>,
    ) -> Result<(), DbError> {
        let (node, dir) = (&self.files.node, self.diverged_dir());
        let id = entry_id(self.files.name.as_str(), &inner.pos.to_string());
        let (path, tmp) = (dir.join(&id), dir.join(format!("{id}.{UNFINISHED}")));
        if path.exists() {
            return Ok(());
        }
        let mut save = || {
            self.begin_entry(&tmp)?;
            let segment = tmp.join(TRANSACTIONS);
            let mut writer = ApartWriter::new(self.log, &segment, steps::TRANSACTIONS);
            let written = records.try_for_each(|record| writer.push(&record?));
            let apart = written.and_then(|()| writer.finish());
            let apart = apart.map_err(DbError::io("write", &segment))?;
            let len = inner.checksums.page_size().len_of(inner.page_count);
            let (copy, note) = match len <= UNDONE_COPY_LEN {
                true => self.copy_database(&tmp.join(DATABASE), Need::IfRoom)?,
                false => (None, Some("only the changed pages are kept".to_owned())),
            };
            let entry = Entry {
                version: 1,
                id: id.clone(),
                database: self.files.name.to_string(),
                when_ms: litefs_base::clock::wall_ms(),
                reason: Reason::Replaced,
                node_id: format!("{:016X}", node.node_id),
                hostname: node.hostname.clone(),
                last: inner.pos.to_string(),
                epoch: self.log.end().map_or(0, |end| end.epoch),
                fork: fork.map(|fork| fork.to_string()),
                winner: None,
                lost_count: fork.map(|fork| inner.pos.txid.0.saturating_sub(fork.txid.0)),
                is_original: true,
                is_undone: true,
                transactions: apart.into(),
                copy,
                note,
            };
            self.describe(&entry, &tmp)?;
            (self.disk().rename(steps::RENAME, &tmp, &path)).map_err(DbError::io("rename", &path))
        };
        save().inspect_err(|_| drop(self.disk().remove_tree(steps::CLEAN, &tmp)))
    }

    /// Copies the database as its readers see it. Returns a note instead if the copy would take
    /// too much room.
    fn copy_database(
        &self,
        path: &Path,
        need: Need,
    ) -> Result<(Option<Copied>, Option<String>), DbError> {
        let Some(view) = View::open(&self.files.paths, true)? else {
            return Ok((None, None));
        };
        if need != Need::Always
            && self.files.name.is_files()
            && self.files.node.placed_files().is_some()
        {
            let note = "the whole database was not copied: the files that differ are kept by name";
            return Ok((None, Some(note.to_owned())));
        }
        let bytes = view.page_size.len_of(view.page_count);
        let copies = copies_in(&self.diverged_dir());
        let are_many = copies.len() >= KEPT_COPIES;
        if need != Need::Always && are_many && copies.iter().sum::<u64>() + bytes > KEPT_BYTES {
            let note = format!(
                "the whole database was not copied: there are {} copies already",
                copies.len()
            );
            return Ok((None, Some(note)));
        }
        let free_len = litefs_base::files::free_len(&self.files.paths.meta);
        if need == Need::IfRoom && free_len.is_some_and(|free_len| bytes > free_len / 2) {
            let note =
                "the whole database was not copied: it would take over half of the free space";
            return Ok((None, Some(note.to_owned())));
        }
        let disk = self.disk();
        let copy = || -> std::io::Result<Checksum> {
            let key = self.files.node.log_options.key;
            let file = disk.open(steps::DATABASE, path, OpenMode::Truncate)?;
            disk.change(steps::DATABASE, &mut || {
                copy::write(&view, &self.files.paths.main, key, &file)
            })?;
            disk.sync_all(steps::DATABASE_SYNC, &file)?;
            let sums = copy::checksums(path, key, view.page_size, view.page_count)?;
            Ok(sums.total())
        };
        let checksum = copy().map_err(DbError::io("keep a copy", path))?;
        let copied = Copied {
            bytes,
            page_size: view.page_size.get(),
            page_count: view.page_count,
            checksum: checksum.to_string(),
        };
        Ok((Some(copied), None))
    }
}

fn older(has_all: bool) -> Older {
    match has_all {
        true => Older::Remove,
        false => Older::Quarantine,
    }
}

/// Returns whether an existing entry has everything that a new one would have.
fn is_as_whole(kept: &Entry, fork: Option<Pos>) -> bool {
    let txid = |text: &String| text.parse::<Pos>().map(|pos| pos.txid).ok();
    match (&kept.fork, fork) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(kept), Some(fork)) => txid(kept).is_some_and(|kept| kept <= fork.txid),
    }
}

/// Returns the lengths of the whole databases that are kept.
fn copies_in(dir: &Path) -> Vec<u64> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let whole = entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_none_or(|e| e != UNFINISHED));
    whole
        .filter_map(|path| Some(fs::metadata(path.join(DATABASE)).ok()?.len()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(txid: u64, sum: u64, epoch: u64) -> Milestone {
        let pos = Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(sum),
        };
        Milestone { pos, epoch }
    }

    #[test]
    fn histories_part_after_the_newest_position_that_both_have() {
        let ours = [at(7, 17, 1), at(6, 16, 1), at(5, 5, 1), at(4, 4, 1)];
        let end = ours[0].pos;
        let theirs = [at(9, 29, 2), at(6, 26, 2), at(5, 5, 1), at(4, 4, 1)];
        let fork = at(5, 5, 1).pos;
        assert_eq!(relate(end, &ours, &theirs), Relation::Parted(Some(fork)));
        // Neither log has a common position any more.
        let (newer, recent) = (&ours[..2], &theirs[..2]);
        assert_eq!(relate(end, newer, recent), Relation::Parted(None));
        // They have no TXID in common after it, but the epochs differ.
        let theirs = [at(9, 29, 2), at(5, 5, 1)];
        assert_eq!(relate(end, &ours, &theirs), Relation::Parted(Some(fork)));
        // A compacted record has no epoch, and may contain the last local position.
        let theirs = [at(9, 29, 0), at(5, 5, 1)];
        assert_eq!(relate(end, &ours, &theirs), Relation::Unknown(Some(fork)));
        let theirs = [at(9, 29, 1), at(7, 17, 1)];
        assert_eq!(relate(end, &ours, &theirs), Relation::Within);
        assert_eq!(relate(end, &ours, &[at(9, 9, 2)]), Relation::Unknown(None));
        assert_eq!(relate(end, &ours, &[]), Relation::Unknown(None));
    }

    #[test]
    fn metadata_that_was_changed_is_seen() {
        let entry = Entry {
            version: 1,
            id: entry_id("a.db", "x"),
            database: "a.db".into(),
            when_ms: 5,
            reason: Reason::LostElection,
            node_id: String::new(),
            hostname: "h\ncrc32 00000000".into(),
            last: "0000000000000007/8000000000000011".into(),
            epoch: 1,
            fork: None,
            winner: None,
            lost_count: Some(2),
            is_original: false,
            is_undone: false,
            transactions: Logged::default(),
            copy: None,
            note: None,
        };
        let bytes = entry.to_bytes();
        assert_eq!(Entry::from_bytes(&bytes).unwrap(), entry);
        for len in 0..bytes.len() - 1 {
            assert!(Entry::from_bytes(&bytes[..len]).is_err(), "{len}");
        }
        for i in 0..bytes.len() - 1 {
            let mut bad = bytes.clone();
            bad[i] ^= 1;
            assert!(Entry::from_bytes(&bad).is_err(), "byte {i}");
        }
    }
}
