//! The model: all states that any cluster has had, and those that were reported as uploaded.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use litefs_ltx::Pos;

use crate::State;
use crate::tests::model::Content;

/// A state that some cluster has had.
pub(super) struct Made {
    /// Its time is that of the first commit that gave it.
    pub(super) state: State,
    pub(super) pages: Vec<Bytes>,
    pub(super) parent: Pos,
    /// The families that have had it.
    pub(super) families: BTreeSet<u32>,
}

/// A state that a writer has reported as uploaded.
#[derive(Debug, Clone)]
pub(super) struct Report {
    pub(super) db: String,
    /// Its time is the one that the backup gave it.
    pub(super) state: State,
    pub(super) family: u32,
    pub(super) reported_ms: i64,
    /// Whether an operator has since told a cluster to go on without the commits that it lacks.
    pub(super) is_waived: bool,
}

/// A position, with the ids of the files and the records from which it is restored.
type Inputs = (Pos, Vec<Option<u64>>, Vec<Bytes>);

#[derive(Default)]
pub(super) struct Ledger {
    made: HashMap<(String, Pos), Made>,
    pub(super) reports: Vec<Report>,
    /// How many writes the bucket had had when the reports were last checked.
    pub(super) checked_write_count: u64,
    pub(super) restored_inputs: RefCell<HashSet<Inputs>>,
    /// Whether the store has lost or mixed up files since the world was last at rest.
    pub(super) is_harmed: bool,
    /// The databases of which the store has lost files, or has had two versions of a file. What the
    /// backup says about their earlier states may be wrong.
    pub(super) scarred_ms: HashMap<String, i64>,
}

impl Ledger {
    pub(super) fn made(&self, db: &str, pos: Pos) -> Option<&Made> {
        self.made.get(&(db.to_owned(), pos))
    }

    /// Notes that a family has the states of a database.
    pub(super) fn learn(&mut self, db: &str, content: &Content, family: u32) {
        let mut parent = Pos::ZERO;
        for (state, pages) in &content.states {
            let made = self.made.entry((db.to_owned(), state.pos));
            let made = made.or_insert_with(|| Made {
                state: *state,
                pages: pages.clone(),
                families: BTreeSet::new(),
                parent,
            });
            made.families.insert(family);
            parent = state.pos;
        }
    }

    /// Returns a database as a restore leaves it: without a log or earlier positions.
    pub(super) fn restored(&self, db: &str, state: State) -> Content {
        let last = self.made(db, state.pos);
        let line = std::iter::successors(last, |made| self.made(db, made.parent));
        let mut states = Vec::from_iter(line.map(|made| (made.state, made.pages.clone())));
        states[0].0 = state;
        states.reverse();
        Content {
            states,
            known_from: state.pos.txid,
            ..Content::default()
        }
    }

    /// Returns whether `earlier` is in the past of `later`.
    pub(super) fn descends(&self, db: &str, later: Pos, earlier: Pos) -> bool {
        let mut past = std::iter::successors(self.made(db, later), |it| self.made(db, it.parent));
        past.any(|made| made.parent == earlier)
    }

    /// Returns whether no harm was done to a database's files since a time.
    pub(super) fn is_intact_since(&self, db: &str, ms: i64) -> bool {
        self.scarred_ms
            .get(db)
            .is_none_or(|scarred_ms| *scarred_ms < ms)
    }
}
