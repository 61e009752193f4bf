//! What the threads of this crate know together, and the part of it that outlives a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use litefs_ltx::{Pos, Txid};

use crate::Status;
use crate::entry::Needs;
use crate::error::Result;
use crate::halves::Halves;
use crate::inheritance::Inheritance;
use crate::local::Local;
use crate::table::Cursor;
use crate::unclosed::Unclosed;
use litefs_base::{DbPattern, FilePatterns};
use litefs_db::Trust;

/// Keys of the table `settings`. The first two are in both databases, the others in the local one.
pub(crate) const SECTION: &str = "section";
pub(crate) const ID: &str = "id";
pub(crate) const CHECK: &str = "check";
pub(crate) const JOINING: &str = "joining";
/// In the hidden database: the primary still stores the files that it had before the patterns.
pub(crate) const SHARING: &str = "sharing";
/// In the hidden database: the volumes of the voters.
pub(crate) const ROOMS: &str = "rooms";
/// In the hidden database, before a node's id: that node has files in `lost-files`.
pub(crate) const KEPT: &str = "kept ";
pub(crate) const OWN: [&str; 2] = ["own", "own token"];

/// `status` names so many paths of each kind.
const MAX_NAMED_COUNT: usize = 20;

/// How closely real files are compared with what the node has placed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    /// They are believed.
    #[default]
    None,
    /// By type, length and time. Files that the node does not know are moved aside.
    Stamps,
    /// Also by their checksums.
    Bytes,
}

/// A path whose real state the table lacks, with all below it.
#[derive(Debug, Clone)]
pub(crate) struct Unstored {
    pub(crate) why: String,
    /// Its program got an error. It may have ignored that, so the change is still stored.
    pub(crate) has_failed: bool,
    /// That error was the lack of a primary, and so was the last.
    pub(crate) lacks_primary: bool,
    /// When its program made the change.
    pub(crate) since: Instant,
}

impl Unstored {
    /// Describes a change that no program waits for.
    pub(crate) fn new(why: &str) -> Unstored {
        Unstored {
            why: why.to_owned(),
            has_failed: false,
            lacks_primary: false,
            since: Instant::now(),
        }
    }
}

/// What the kernel must forget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stale {
    Nothing,
    Attributes,
    Name,
}

/// The work of this crate's threads.
#[derive(Debug, Default)]
pub(crate) struct Work {
    /// The placer has work, and the maintenance has.
    pub(crate) is_due: bool,
    pub(crate) has_chores: bool,
    /// The comparison of all files that is owed.
    pub(crate) check: Check,
    /// The trees that are to be compared, and whether the placer is at one of them.
    pub(crate) to_check: BTreeSet<PathBuf>,
    pub(crate) is_checking: bool,
    /// The comparisons that were put off, because their paths were busy.
    pub(crate) owed: BTreeMap<PathBuf, Check>,
    /// Files that become databases on this primary, and that the table may still have.
    pub(crate) handed_over: BTreeSet<PathBuf>,
    /// Names that have changed, and that the kernel may still know as they were.
    pub(crate) unshown: Vec<(PathBuf, Stale)>,
    /// The same, once the placer has given them to the invalidator. Each has the time of that.
    pub(crate) untold: VecDeque<(PathBuf, Instant)>,
    pub(crate) earlier: crate::earlier::Earlier,
    pub(crate) reserved: Reserved,
    /// The setting [`ROOMS`].
    pub(crate) rooms: (u64, crate::Rooms),
}

/// The room that the placer must leave for the table.
#[derive(Debug, Default)]
pub(crate) struct Reserved {
    /// The room that a snapshot of the table needs, and the position that it replaces.
    pub(crate) of_snapshot: Option<(u64, Option<Pos>)>,
    /// The end of the records that were admitted last, and the room that they take.
    pub(crate) of_records: (Txid, u64),
}

/// What `status` reports.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    pub(crate) refusal: Option<String>,
    pub(crate) unstored: BTreeMap<PathBuf, Unstored>,
    pub(crate) unplaced: BTreeMap<PathBuf, String>,
    /// Why the placer's last round has failed.
    pub(crate) failure: Option<String>,
    /// Why this node takes no more of the table.
    pub(crate) too_small: Option<String>,
    /// How often in a row it has refused that.
    pub(crate) refused_count: u32,
    /// The nodes that have the setting [`KEPT`].
    pub(crate) kept_on: BTreeSet<u64>,
}

/// What this node has written into the table.
#[derive(Debug, Default)]
pub(crate) struct Own {
    /// Two positions between which it has committed no change of a name.
    pub(crate) nameless: Option<(Pos, Pos)>,
    /// Its last change, and the epoch of that.
    pub(crate) change: Cursor,
    pub(crate) epoch: u64,
    /// The table has lost a change before that one, and the placer has not compared all since.
    pub(crate) has_parted: bool,
    /// The tokens of its uploads.
    pub(crate) uploads: BTreeSet<i64>,
    /// Databases that a program writes over. An upload may be a database, and the next one not.
    pub(crate) overwritten: BTreeSet<PathBuf>,
    pub(crate) halves: Halves,
    pub(crate) open: OpenFiles,
    pub(crate) retries: crate::retries::Retries,
    pub(crate) outdated: Vec<crate::overlap::Outdated>,
    pub(crate) locks: crate::locks::Notes,
}

/// The files that programs have open for writing, here or on the last primary.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles {
    /// Those to which programs have only appended since they were stored.
    pub(crate) appended: BTreeSet<PathBuf>,
    /// Those that are new, and of which nothing is stored yet.
    pub(crate) created: BTreeSet<PathBuf>,
    pub(crate) drafted: crate::drafts::Drafted,
    pub(crate) unclosed: Unclosed,
    pub(crate) inheritance: Inheritance,
    /// The position of the table after that step.
    pub(crate) inherited: Option<Txid>,
}

impl OpenFiles {
    /// Learns that the table may have drafts of another primary.
    pub(crate) fn expect_drafts(&mut self) {
        (self.inheritance, self.inherited) = (Inheritance::Due, None);
    }
}

impl Own {
    /// Returns its last change, if that is of another epoch.
    pub(crate) fn before(&self, epoch: u64) -> Option<Cursor> {
        (self.epoch != epoch && self.change.no > 0).then_some(self.change)
    }
}

#[derive(Debug)]
pub(crate) struct State {
    /// The cluster's patterns, once this node has seen them.
    pub(crate) patterns: Option<Arc<FilePatterns>>,
    /// The node has neither read the table, nor found that there is none.
    pub(crate) is_starting: bool,
    /// The node may have files from before the patterns. It stores them.
    pub(crate) is_joining: bool,
    pub(crate) is_stopping: bool,
    /// The last transaction of the hidden database whose files programs see.
    pub(crate) placed: Txid,
    /// Counts the snapshots, after which `placed` may be of another history.
    pub(crate) generation: u64,
    /// A snapshot is being put in place, so the position of the hidden database may be the old one.
    is_being_replaced: bool,
    /// Removals that wait for their rows.
    pub(crate) waiting: BTreeMap<PathBuf, Needs>,
    /// Removals whose rows were lost, until the table says so.
    pub(crate) revived: BTreeMap<PathBuf, Needs>,
    pub(crate) epoch_began: Instant,
    pub(crate) work: Work,
    pub(crate) faults: Faults,
    pub(crate) own: Own,
}

impl State {
    pub(crate) fn load(local: &Local, trust: Trust) -> Result<State> {
        let setting = |key| local.read(|table| table.setting(key));
        let owed = match setting(CHECK)?.int().unwrap_or(0) {
            0 => Check::None,
            1 => Check::Stamps,
            _ => Check::Bytes,
        };
        let check = owed.max(match trust {
            Trust::CleanEnd => Check::None,
            Trust::Nothing => Check::Bytes,
            _ => Check::Stamps,
        });
        if check != owed {
            local.write(|table| table.set(CHECK, (check as i64).into()))?;
        }
        Ok(State {
            patterns: section_in(setting(SECTION)?.bytes()).map(Arc::new),
            is_starting: true,
            is_joining: setting(JOINING)?.int() == Some(1),
            is_stopping: false,
            placed: Txid::ZERO,
            generation: 0,
            is_being_replaced: false,
            waiting: BTreeMap::new(),
            revived: BTreeMap::new(),
            epoch_began: Instant::now(),
            work: Work {
                is_due: true,
                has_chores: true,
                check,
                ..Work::default()
            },
            faults: Faults::default(),
            own: Own {
                change: local.read(|table| table.cursor(OWN))?,
                open: OpenFiles {
                    unclosed: Unclosed::load(local)?,
                    ..OpenFiles::default()
                },
                ..Own::default()
            },
        })
    }

    pub(crate) fn forget_position(&mut self, is_being_replaced: bool) {
        (self.placed, self.work.is_due) = (Txid::ZERO, true);
        self.generation += 1;
        self.is_being_replaced = is_being_replaced;
    }

    /// Notes the position at which a round of the placer began, unless it may be of a history that
    /// is gone. Its TXID could pass for one of the new history (INV-FILES-2).
    pub(crate) fn note_placed(&mut self, txid: Txid, generation: u64) {
        if self.generation == generation && !self.is_being_replaced {
            self.placed = txid;
        }
    }

    pub(crate) fn raise_check(&mut self, check: Check) -> Check {
        self.work.check = self.work.check.max(check);
        self.work.check
    }

    /// Returns whether some real files are not what the local table says.
    pub(crate) fn has_loose_ends(&self) -> bool {
        !(self.faults.unstored.is_empty()
            && self.work.to_check.is_empty()
            && self.faults.unplaced.is_empty())
    }

    pub(crate) fn is_unstored(&self, path: &Path) -> bool {
        let mut named = path.ancestors().filter(|it| it.file_name().is_some());
        !self.faults.unstored.is_empty() && named.any(|it| self.faults.unstored.contains_key(it))
    }

    /// Returns whether a change of this very path has failed. The maintenance stores such a file
    /// once it is closed. It leaves any other open file to its close.
    pub(crate) fn has_failed(&self, path: &Path) -> bool {
        (self.faults.unstored.get(path)).is_some_and(|unstored| unstored.has_failed)
    }

    /// A failure stays one: the maintenance leaves other open files to their close, which is over
    /// here.
    pub(crate) fn note_unstored(&mut self, path: &Path, mut new: Unstored) {
        if let Some(old) = self.faults.unstored.get(path).filter(|_| !new.has_failed) {
            (new.has_failed, new.lacks_primary) = (old.has_failed, old.lacks_primary);
        }
        self.faults.unstored.insert(path.to_owned(), new);
    }

    /// Has the unstored files at and below a path stored under their new names too.
    pub(crate) fn follow_rename(&mut self, from: &Path, to: &Path) {
        let moved = |(path, it): (&PathBuf, &Unstored)| {
            let rest = path.strip_prefix(from).ok()?;
            Some((to.iter().chain(rest).collect(), it.clone()))
        };
        let moved = Vec::from_iter(self.faults.unstored.iter().filter_map(moved));
        self.faults.unstored.extend(moved);
        self.own.open.drafted.follow_rename(from, to);
        self.own.open.created.remove(to);
        if self.own.open.created.remove(from) {
            self.own.open.created.insert(to.to_owned());
        }
    }

    /// `locked`: the files that are not in place because of a lock.
    pub(crate) fn status(&self, locked: Vec<(PathBuf, String)>) -> Status {
        let unstored = (self.faults.unstored.iter())
            .filter(|(path, it)| !self.own.halves.is_on_its_way(path, it))
            .map(|(path, it)| (path.clone(), it.why.clone()));
        let all = (self
            .faults
            .too_small
            .clone()
            .or(self.faults.failure.clone()))
        .map(|why| (PathBuf::new(), why));
        let unplaced = (self.faults.unplaced.iter()).map(|(path, why)| (path.clone(), why.clone()));
        Status {
            is_on: self.patterns.is_some(),
            refusal: self.faults.refusal.clone(),
            is_joining: self.is_joining,
            kept_on: self.faults.kept_on.iter().copied().collect(),
            unstored: unstored.take(MAX_NAMED_COUNT).collect(),
            unplaced: all
                .into_iter()
                .chain(unplaced)
                .chain(locked)
                .take(MAX_NAMED_COUNT)
                .collect(),
            ..Status::default()
        }
    }
}

/// Writes patterns as JSON: a list of the paths, and one of the exceptions. Their order is lost.
pub(crate) fn section_text(patterns: &FilePatterns) -> String {
    let lists = [&patterns.paths, &patterns.except];
    serde_json::json!(lists.map(|list| BTreeSet::from_iter(list.iter().map(DbPattern::as_str))))
        .to_string()
}

pub(crate) fn section_in(text: &[u8]) -> Option<FilePatterns> {
    let lists: [Vec<String>; 2] = serde_json::from_slice(text).ok()?;
    let [paths, except] =
        lists.map(|list| list.iter().map(|it| it.parse().ok()).collect::<Option<_>>());
    Some(FilePatterns {
        paths: paths?,
        except: except?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_round_that_began_before_the_end_of_a_snapshot_counts() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = State::load(&Local::open(dir.path()).unwrap(), Trust::CleanEnd).unwrap();
        let before = state.generation;
        state.forget_position(true);
        let during = state.generation;
        state.note_placed(Txid(9), before);
        state.note_placed(Txid(9), during);
        assert_eq!(state.placed, Txid::ZERO);
        state.forget_position(false);
        state.note_placed(Txid(9), during);
        assert_eq!(state.placed, Txid::ZERO);
        state.note_placed(Txid(7), state.generation);
        assert_eq!(state.placed, Txid(7));
    }

    #[test]
    fn a_release_leaves_its_file_to_the_maintenance_only_after_a_failure_of_that_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = State::load(&Local::open(dir.path()).unwrap(), Trust::CleanEnd).unwrap();
        let [parent, file] = ["up", "up/cat"].map(Path::new);
        let failure = Unstored {
            has_failed: true,
            ..Unstored::new("closed")
        };
        state.note_unstored(parent, failure.clone());
        state.note_unstored(file, Unstored::new("renamed"));
        assert!(!state.has_failed(file));
        state.note_unstored(file, failure);
        assert!(state.has_failed(file));
    }

    #[test]
    fn a_later_change_keeps_the_failure_of_a_close() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = State::load(&Local::open(dir.path()).unwrap(), Trust::CleanEnd).unwrap();
        let [from, to] = ["part", "cat"].map(Path::new);
        state.note_unstored(
            from,
            Unstored {
                has_failed: true,
                ..Unstored::new("closed")
            },
        );
        state.follow_rename(from, to);
        let later = Unstored::new("renamed");
        state.note_unstored(to, later.clone());
        let kept = &state.faults.unstored[to];
        assert_eq!((kept.has_failed, kept.since), (true, later.since));
    }
}
