//! The table of pages: which shapes have shown that they only read. It does no I/O.
//!
//! ```text
//!             five clean runs on the primary
//! unknown ───────────────────────────────────▶ local
//!    ▲ │ it wrote, or was never clean           ▲ │ it wrote or failed on a replica
//!    │ ▼                                        │ ▼
//! exception                                    demoted: needs 5, 40, 320 or 2560 clean runs
//! ```
//! The narrowest shape of a URL that is not unknown decides. The first view of a visit also needs
//! the shape [`FIRST_VIEW`], which takes the blame for that view's writes.
//!
//! INV-PROXY-8: a shape becomes local only by clean runs on the primary. A pattern also needs many
//! different values in each of its open parts. Values that may work only once count from their
//! third run, or much later if their first may have written. So one-time links stay far.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::shape::{FIRST_VIEW, OPEN_COUNT, Shapes};

/// The clean runs that a shape needs, by the count of its demotions.
const NEEDED: [u16; 5] = [5, 5, 40, 320, 2560];
/// The runs that show a value to be no one-time value. A double click or a reload makes two.
/// The second count holds if the first run may have written: a customer reloads a link that has
/// worked, and that says nothing of the next link.
const RECURRING_COUNTS: [u16; 2] = [3, 12];
/// A demotion counts as the first if the last one is so old.
const FORGIVEN_MS: i64 = 12 * 3600 * 1000;
/// Each local run earns one credit. A shape stays local while its credit pays for its writes.
const WRITE_COST: u32 = 50;
const MAX_CREDIT: u32 = 2 * WRITE_COST;
/// The bounds of a shape's score. An explained run counts as clean at the upper one, which a shape
/// reaches if over a third of its runs are clean or explained. So a rare wrong explanation never
/// adds up.
const DOUBTED: i8 = -2;
const TRUSTED: i8 = 6;
/// How many shapes the table keeps that are local or demoted, and how many others.
pub(super) const MAX_SETTLED_COUNT: usize = 1024;
pub(super) const MAX_OTHER_COUNT: usize = 2048;
/// How many shapes of each kind one report has.
const REPORTED_COUNT: usize = 64;
/// A larger table is sent less often for its counts alone: a full one twice a minute.
const PAUSE_MS_PER_SHAPE: u64 = 10;
pub(super) const FORMAT_VERSION: u32 = 2;

/// The evidence of one run on the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing was committed.
    Clean,
    /// The write requests beside it account for all commits.
    Explained,
    /// It ran beside a commit.
    Unclear,
    /// It wrote, began a session or waited for an event.
    Bound,
    /// It ended with a redirect, as most actions by GET do.
    Redirect,
}

#[derive(Debug, Default)]
struct Entry {
    is_local: bool,
    clean_count: u16,
    score: i8,
    variety: [u64; OPEN_COUNT],
    is_varied: bool,
    demotion_count: u8,
    demoted_ms: i64,
    credit: u32,
    /// When the credit last paid. All runs of that moment pay once.
    paid_at: Option<Instant>,
    /// Its runs on all nodes. Each eviction halves them.
    heat: u32,
    unreported_count: u32,
}

impl Entry {
    fn has_enough_runs(&self) -> bool {
        self.clean_count >= NEEDED[usize::from(self.demotion_count).min(NEEDED.len() - 1)]
    }

    /// Returns whether the shape is local, if that is known.
    fn verdict(&self) -> Option<bool> {
        let is_exception = match self.demotion_count {
            0 => self.clean_count == 0 && self.score == DOUBTED,
            _ => !self.has_enough_runs(),
        };
        (self.is_local || is_exception).then_some(self.is_local)
    }

    fn is_settled(&self) -> bool {
        self.is_local || self.demotion_count > 0
    }

    fn add_local_runs(&mut self, count: u32) {
        self.heat = self.heat.saturating_add(count);
        self.credit = self.credit.saturating_add(count).min(MAX_CREDIT);
        if self.credit == MAX_CREDIT {
            self.demotion_count = 0;
        }
    }
}

/// The verdicts of a table, as nodes send and store them (formats/pages.md).
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Verdicts {
    format: u32,
    version: u64,
    /// Version 0.6.0 needs this. Without it being true, that version serves unknown pages locally.
    #[serde(default)]
    has_refused_write: bool,
    /// The key, whether it is local, whether it is varied, its demotions, and the last one's time.
    shapes: Vec<(u64, bool, bool, u8, i64)>,
    /// The shapes that are not local: the key, its clean runs, its score and its variety.
    #[serde(default)]
    counts: Vec<(u64, u16, i8, [u64; OPEN_COUNT])>,
}

/// A replica's demotions and local runs since its last report.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Report {
    demoted: Vec<u64>,
    runs: Vec<(u64, u32)>,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    entries: HashMap<u64, Entry>,
    /// Changes whenever a request would go elsewhere, and soon after new clean runs.
    pub(crate) version: u64,
    /// Clean runs were counted, or an exception was found, since the version changed.
    has_new_counts: bool,
    /// The demotions that the primary has yet to hear of.
    unreported: BTreeSet<u64>,
}

impl Table {
    /// Returns the key of the shape that decides, and whether it is local.
    fn decide(&self, shapes: &Shapes) -> Option<(u64, bool)> {
        (shapes.all()).find_map(|it| Some((it.key, self.entries.get(&it.key)?.verdict()?)))
    }

    /// Returns whether a request is local, if that is known, and counts it.
    pub(super) fn visit(&mut self, shapes: &Shapes) -> Option<bool> {
        if shapes.begins_visit && matches!(self.decide(&FIRST_VIEW), Some((_, false))) {
            return Some(false);
        }
        let (key, is_local) = self.decide(shapes)?;
        if is_local && shapes.begins_visit {
            self.visit(&FIRST_VIEW)?;
        }
        if let Some(entry) = self.entries.get_mut(&key).filter(|_| is_local) {
            entry.add_local_runs(1);
            entry.unreported_count = entry.unreported_count.saturating_add(1);
        }
        Some(is_local)
    }

    /// Counts a run with these values, and returns whether they recur.
    fn recur(&mut self, key: u64, is_good: bool) -> bool {
        let entry = self.entries.entry(key).or_default();
        if entry.clean_count == 0 && !is_good {
            entry.score = DOUBTED;
        }
        self.has_new_counts = true;
        entry.heat = entry.heat.saturating_add(1);
        entry.clean_count = entry.clean_count.saturating_add(1);
        entry.clean_count >= RECURRING_COUNTS[usize::from(entry.score == DOUBTED)]
    }

    /// Learns from a run on the primary.
    pub(super) fn note_run(&mut self, shapes: &Shapes, outcome: Outcome, now_ms: i64) {
        let is_good = matches!(outcome, Outcome::Clean | Outcome::Explained);
        let may_work_once =
            (shapes.values_key).is_some_and(|key| !self.recur(key, is_good)) && is_good;
        if shapes.begins_visit && !self.decide(&FIRST_VIEW).is_some_and(|decided| decided.1) {
            // Its write would not count against the page, so its clean run must not count for it.
            return self.note_run(&FIRST_VIEW, outcome, now_ms);
        }
        let before = self.decide(shapes);
        // A known exception does not count against its siblings.
        let is_exception = before == Some((shapes.own_key, false)) && !is_good;
        self.has_new_counts |= is_good;
        let mut has_promoted = false;
        for (index, shape) in shapes.all().enumerate() {
            // Only the URL itself and its other ids become exceptions.
            let is_narrow = index < 2;
            if index > 0 && (is_exception || may_work_once)
                || !(is_good || is_narrow || self.entries.contains_key(&shape.key))
            {
                continue;
            }
            let entry = self.entries.entry(shape.key).or_default();
            let lowest = if is_narrow { DOUBTED } else { 0 };
            entry.heat = entry.heat.saturating_add(1);
            match outcome {
                Outcome::Clean | Outcome::Explained => entry.score = TRUSTED.min(entry.score + 2),
                Outcome::Unclear => entry.score = lowest.max(entry.score - 1),
                Outcome::Redirect => entry.score = lowest,
                Outcome::Bound => (entry.score, entry.clean_count) = (lowest, 0),
            }
            if !entry.is_local && (outcome == Outcome::Clean || entry.score == TRUSTED) {
                entry.clean_count = entry.clean_count.saturating_add(1);
                entry.is_varied |= shapes.add_variety(shape, &mut entry.variety);
                entry.is_local = entry.is_varied && entry.has_enough_runs(); // INV-PROXY-8
                has_promoted |= entry.is_local;
            }
        }
        let is_local = |decided: Option<(u64, bool)>| decided.is_some_and(|it| it.1);
        let after = self.decide(shapes);
        // A page that is known to write waits for a long migration, and an unknown one does not.
        self.has_new_counts |= before.is_none() && after.is_some();
        if has_promoted || is_local(before) != is_local(after) {
            self.change(now_ms);
        }
        self.evict();
    }

    /// Learns from a run on this replica that belonged on the primary. `began` is its start, if
    /// credit may pay for it.
    pub(super) fn note_misplaced(
        &mut self,
        shapes: &Shapes,
        began: Option<Instant>,
        (now, now_ms): (Instant, i64),
    ) {
        let is_visits = shapes.begins_visit && began.is_some();
        let shapes = if is_visits { &FIRST_VIEW } else { shapes };
        let decider = self.decide(shapes).map_or(shapes.page_key(), |it| it.0);
        for key in BTreeSet::from([decider, shapes.own_key]) {
            let entry = self.entries.entry(key).or_default();
            match began.filter(|_| entry.is_local) {
                Some(began) if entry.paid_at > Some(began) => {}
                Some(_) if entry.credit >= WRITE_COST => {
                    (entry.credit, entry.paid_at) = (entry.credit - WRITE_COST, Some(now));
                }
                _ => {
                    self.demote(key, now_ms);
                    if self.unreported.len() < REPORTED_COUNT {
                        self.unreported.insert(key);
                    }
                }
            }
        }
        self.evict();
    }

    fn demote(&mut self, key: u64, now_ms: i64) {
        let entry = self.entries.entry(key).or_default();
        // Several replicas may report the same shape.
        if entry.demotion_count == 0 || entry.verdict() != Some(false) {
            let is_recent = now_ms.saturating_sub(entry.demoted_ms) < FORGIVEN_MS;
            entry.demotion_count = (entry.demotion_count * u8::from(is_recent)).saturating_add(1);
            (entry.is_local, entry.clean_count, entry.credit) = (false, 0, 0);
            (entry.demoted_ms, entry.heat) = (now_ms, entry.heat.max(1));
        }
        self.change(now_ms);
    }

    /// Gives new counts a version, so that all nodes fetch and store them.
    pub(super) fn publish_counts(&mut self, now_ms: i64) {
        let pause_ms = self.entries.len() as u64 * PAUSE_MS_PER_SHAPE;
        if self.has_new_counts && self.version.abs_diff(now_ms.unsigned_abs()) >= pause_ms {
            self.change(now_ms);
        }
    }

    /// The time keeps the versions of different nodes apart.
    fn change(&mut self, now_ms: i64) {
        self.has_new_counts = false;
        self.version = self.version.wrapping_add(1).max(now_ms.unsigned_abs());
    }

    /// Forgets the coldest shapes of a full table. A crawler's URLs compete only with other shapes
    /// that are not settled.
    fn evict(&mut self) {
        if self.entries.len() <= MAX_SETTLED_COUNT + MAX_OTHER_COUNT {
            return;
        }
        for (is_settled, most) in [(true, MAX_SETTLED_COUNT), (false, MAX_OTHER_COUNT)] {
            let entries = (self.entries.iter()).filter(|(_, it)| it.is_settled() == is_settled);
            let mut keys = Vec::from_iter(entries.map(|(key, it)| (it.heat, *key)));
            if keys.len() > most {
                keys.sort_unstable();
                for (heat, key) in keys.split_off(keys.len() - most * 3 / 4) {
                    self.entries.entry(key).or_default().heat = heat.div_ceil(2);
                }
                for (_, key) in keys {
                    self.entries.remove(&key);
                }
            }
        }
    }

    pub(super) fn verdicts(&self) -> Verdicts {
        let shapes = (self.entries.iter()).filter_map(|(key, it)| {
            let is_local = it.verdict()?;
            Some((
                *key,
                is_local,
                it.is_varied,
                it.demotion_count,
                it.demoted_ms,
            ))
        });
        let counts = (self.entries.iter())
            .filter(|(_, entry)| !entry.is_local && entry.clean_count > 0)
            .map(|(key, entry)| (*key, entry.clean_count, entry.score, entry.variety));
        Verdicts {
            format: FORMAT_VERSION,
            version: self.version,
            has_refused_write: true,
            shapes: shapes.collect(),
            counts: counts.collect(),
        }
    }

    /// Takes the primary's verdicts, which include those of `report`.
    pub(super) fn adopt(&mut self, verdicts: Verdicts, report: &Report, now_ms: i64) {
        let mut former = std::mem::take(&mut self.entries);
        let is_understood = (1..=FORMAT_VERSION).contains(&verdicts.format);
        for shape in verdicts.shapes.into_iter().filter(|_| is_understood) {
            let (key, mut it) = (shape.0, former.remove(&shape.0).unwrap_or_default());
            (
                _,
                it.is_local,
                it.is_varied,
                it.demotion_count,
                it.demoted_ms,
            ) = shape;
            (it.clean_count, it.score) = (0, DOUBTED);
            self.entries.insert(key, it);
        }
        for (key, count, score, variety) in verdicts.counts.into_iter().filter(|_| is_understood) {
            let entry = self.entries.entry(key).or_default();
            (entry.clean_count, entry.score) = (count, score.clamp(DOUBTED, TRUSTED));
            (entry.variety, entry.heat) = (variety, entry.heat.max(count.into()));
        }
        (self.version, self.has_new_counts) = (verdicts.version, false);
        self.unreported.retain(|key| !report.demoted.contains(key));
        for key in self.unreported.clone() {
            self.demote(key, now_ms);
        }
    }

    /// Returns the next report. Its demotions stay unreported until [`adopt`](Self::adopt).
    pub(super) fn report(&mut self) -> Report {
        let mut used = Vec::from_iter(self.entries.iter_mut());
        used.retain(|(_, it)| it.unreported_count > 0);
        used.sort_unstable_by_key(|(_, it)| it.unreported_count);
        let runs = (used.into_iter().rev().take(REPORTED_COUNT))
            .map(|(key, it)| (*key, std::mem::take(&mut it.unreported_count)));
        Report {
            demoted: self.unreported.iter().copied().collect(),
            runs: runs.collect(),
        }
    }

    /// On the primary: takes a replica's report.
    pub(super) fn hear(&mut self, report: &Report, now_ms: i64) {
        for (key, count) in &report.runs {
            if let Some(entry) = self.entries.get_mut(key).filter(|it| it.is_local) {
                entry.add_local_runs(*count);
            }
        }
        for key in &report.demoted {
            self.demote(*key, now_ms);
        }
        self.evict();
    }
}
