//! Tells which stored states are in the past of the newest one.
//!
//! A line has the past of the line before it, up to the TXID at which it has diverged. It may also
//! *rejoin* older lines, when a cluster gets the backup back and still has their states:
//!
//! ```text
//! line 1   1 2 3 4 5              production
//! line 2         4' 5'            a copy; has diverged at 4
//! line 3              6 7         production; has diverged at 4, and rejoins line 1 up to 5
//! ```
//! The first is in the label of the line's snapshot, and the second in the claim. So is the
//! note that a line has arrived too late to be the past of the next one.

use std::collections::HashSet;

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use super::{Catalog, Change, History, HistoryEnd, Located, Spot, if_readable, last_where};
use crate::Error;
use crate::claim::{self, Listed, Rejoined};
use crate::layout::{Break, Label, Number, State};

const NEVER: Txid = Txid(u64::MAX);
/// A new line looks for its states in so many lines before it.
const REJOINED_COUNT: usize = 32;

#[derive(Debug, Clone, Copy)]
struct Link {
    line: u32,
    /// The first TXID that the next line lacks.
    left_at: Txid,
    /// The first TXID that the newest line lacks.
    lacked_from: Txid,
    /// Its snapshot has arrived after the next line had begun.
    is_stray: bool,
}

/// The lines from some line on, oldest first.
pub(super) struct Lineage(Vec<Link>);

impl Lineage {
    /// Passes what each line has on to the lines from which it has it.
    fn new(mut links: Vec<Link>, listed: &Listed) -> Lineage {
        let newest = links.last().map_or(0, |link| link.line);
        let mut next = NEVER;
        for index in (0..links.len()).rev() {
            let Link { line, left_at, .. } = links[index];
            let through = |it: &Rejoined| {
                let later = links[index + 1..].iter().find(|link| link.line == it.by)?;
                Some(later.lacked_from.min(Txid(it.txid.saturating_add(1))))
            };
            let others = listed.rejoined.iter().filter(|it| it.line == line);
            let rejoined = others.filter_map(through).fold(Txid(1), Txid::max);
            let skips =
                |(last, writer): &(u32, u32)| *last < line && line < *writer && *writer <= newest;
            if listed.skipped.iter().any(skips) {
                // The next line has told where it leaves the line before this one.
                if let Some(before) = index.checked_sub(1) {
                    links[before].left_at = left_at;
                }
                links[index] = Link {
                    left_at: Txid(1),
                    lacked_from: rejoined,
                    is_stray: true,
                    line,
                };
            } else {
                next = rejoined.max(next.min(left_at));
                links[index].lacked_from = next;
            }
        }
        Lineage(links)
    }

    /// Returns the history that has a TXID of a line, if the newest line lacks it.
    fn history_of(&self, line: u32, txid: Txid) -> Option<History> {
        let is_on_the_way = |link: &&Link| link.line == line || link.line > line && !link.is_stray;
        let mut links = self.0.iter().filter(is_on_the_way).peekable();
        links.peek().filter(|link| link.lacked_from <= txid)?;
        links.find(|link| link.left_at <= txid).map(Link::history)
    }
}

impl Link {
    fn history(&self) -> History {
        History {
            number: self.line,
            first_txid: self.lacked_from,
        }
    }
}

impl Catalog<'_> {
    /// Returns the first TXID of the line before that the line with this first snapshot lacks.
    fn fork_of(&self, index: usize) -> Result<Txid, Error> {
        let (snapshot, line) = (&self.snapshots[index], self.snapshots[index].max.line());
        let label = if_readable(self.label(snapshot))?;
        // Only the snapshot that has begun the line says it.
        let label = label.filter(|_| snapshot.max == Number::first_of(line));
        Ok(match label.as_ref().map(Break::of) {
            Some(Break::Diverged(txid)) => txid,
            Some(_) => NEVER,
            // No state is known to be in both histories.
            None => Txid(1),
        })
    }

    fn links(&self, from_line: u32) -> Result<Vec<Link>, Error> {
        let mut links = Vec::new();
        for (_, last) in self.lines().into_iter().rev() {
            let line = self.snapshots[last].max.line();
            if line >= from_line {
                let next = (last + 1 < self.snapshots.len()).then(|| self.fork_of(last + 1));
                links.push(Link {
                    left_at: next.transpose()?.unwrap_or(NEVER),
                    lacked_from: NEVER,
                    is_stray: false,
                    line,
                });
            }
        }
        Ok(links)
    }

    fn lineage(&self, from_line: u32) -> Result<Lineage, Error> {
        let (links, mut listed) = (self.links(from_line)?, Listed::default());
        if links.len() > 1
            && let Some((_, mut claim)) = if_readable(claim::read(self.files))?.flatten()
        {
            listed = claim.databases.remove(&self.folder.db).unwrap_or_default();
        }
        if mutated!(RejoinForgotten) {
            listed.rejoined.clear();
        }
        Ok(Lineage::new(links, &listed))
    }

    /// Finds the state with exactly this TXID in the past of the newest line. A line that cannot be
    /// read is passed over, because an older one may have the state too.
    pub(super) fn find_own(&self, txid: Txid) -> Result<Option<(Located, State)>, Error> {
        let holds = |state: &State| state.pos.txid <= txid;
        for line in self.lines() {
            let number = self.snapshots[line.0].max.line();
            if let Some((located, state)) = if_readable(self.last_in(line, &holds))?.flatten()
                && state.pos.txid == txid
                && self.lineage(number)?.history_of(number, txid).is_none()
            {
                return Ok(Some((located, state)));
            }
        }
        Ok(None)
    }

    /// Returns whether the newest line's past has a position. Two histories may have reached it.
    fn has_own(&self, pos: Pos) -> Result<bool, Error> {
        let found = self.find_own(pos.txid)?;
        Ok(found.is_some_and(|(_, state)| state.pos == pos) && !mutated!(EqualPositionIgnored))
    }

    /// Returns the history that has a state of a line, if the one that was asked for does not.
    pub(super) fn history_of(&self, line: u32, pos: Pos) -> Result<Option<History>, Error> {
        match self.lineage(line)?.history_of(line, pos.txid) {
            Some(history) if !self.has_own(pos)? => Ok(Some(history)),
            _ => Ok(None),
        }
    }

    /// Replaces the line of each change, newest first, with its history.
    pub(super) fn name_histories(&self, changes: &mut [Change]) -> Result<(), Error> {
        let oldest = changes.last().and_then(|change| change.history);
        let lineage = self.lineage(oldest.unwrap_or(u32::MAX))?;
        let mut own = HashSet::new();
        for of_line in changes.chunk_by_mut(|a, b| a.history == b.history) {
            for change in &mut *of_line {
                let of = |line| lineage.history_of(line, change.state.pos.txid);
                change.history = change.history.and_then(of).map(|it| it.number);
            }
            // If the cluster has reached some of the left states again, it is the oldest of them.
            let count = of_line.partition_point(|change| change.history.is_some());
            let as_len = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
            let is_own = |pos: Pos| Ok::<_, Error>(own.contains(&pos) || self.has_own(pos)?);
            let is_left = |no| Ok(!is_own(of_line[as_len(no) - 1].state.pos)?);
            let left_count = as_len(last_where((0, count as u64), is_left)?);
            for change in &mut of_line[left_count..count] {
                if is_own(change.state.pos)? {
                    change.history = None;
                }
            }
            let current = of_line.iter().filter(|change| change.history.is_none());
            own.extend(current.map(|change| change.state.pos));
        }
        Ok(())
    }

    /// Returns the histories beside the newest, each with its last state, oldest first. A history
    /// is left out if neither its last upload nor its last snapshot can be read.
    ///
    /// # Errors
    /// The store fails.
    pub fn histories(&self) -> Result<Vec<HistoryEnd>, Error> {
        let mut found = Vec::new();
        for link in self.lineage(0)?.0.iter().filter(|it| it.left_at != NEVER) {
            let index = self
                .snapshots
                .partition_point(|it| it.max.line() <= link.line)
                - 1;
            let (end, has_gap) = self.end_after(index)?;
            let (last, is_cut) = match self.label_at(end) {
                Err(error) if error.is_unreadable() => {
                    let snapshot = if_readable(self.label(&self.snapshots[index]))?;
                    (snapshot, has_gap || error.is_damage())
                }
                last => (Some(last?), has_gap),
            };
            let last = last.filter(|last| link.lacked_from <= last.state.pos.txid);
            found.extend(last.map(|last| HistoryEnd {
                history: link.history(),
                last: last.state,
                is_cut,
            }));
        }
        Ok(found)
    }

    /// Returns the first TXID of the newest history that is not in the cluster's. Its last state
    /// must not be in the cluster's. A position that the node does not know is the cluster's if
    /// one of its own writers has uploaded it.
    pub(crate) fn first_diverged(
        &self,
        has_passed: &dyn Fn(Pos) -> Option<bool>,
        is_own: &dyn Fn(u32) -> bool,
    ) -> Result<Txid, Error> {
        // An older line counts only as far as the newest history has it.
        let mut end = NEVER;
        for line in self.lines() {
            let holds =
                |state: &State| state.pos.txid < end && has_passed(state.pos) != Some(false);
            let common = match if_readable(self.last_in(line, &holds))?.flatten() {
                Some(((spot, ..), state)) if has_passed(state.pos).is_none() => {
                    if_readable(self.last_own(line.0, spot, state, is_own))?.flatten()
                }
                found => found.map(|(_, state)| state),
            };
            match common {
                Some(state) => return Ok(state.pos.txid.next()),
                None if mutated!(ForkOfOlderLine) => {}
                None => {
                    let first = if_readable(self.label(&self.snapshots[line.0]))?;
                    let txid = first.map_or(NEVER, |first| first.state.pos.txid);
                    end = end.min(txid).min(self.fork_of(line.0)?);
                }
            }
        }
        Ok(Txid(1))
    }

    /// Returns the last state up to `state` that an own writer has uploaded to the line that begins
    /// with the snapshot `first`. `state` is that of `spot`, or within the next upload.
    fn last_own(
        &self,
        first: usize,
        spot: Spot,
        state: State,
        is_own: &dyn Fn(u32) -> bool,
    ) -> Result<Option<State>, Error> {
        let spot_of = |number| Spot {
            index: self.snapshots.partition_point(|it| it.max.0 <= number) - 1,
            number: Number(number),
        };
        let holds = |number| Ok(is_own(self.author(spot_of(number))?.writer));
        let is_within = self.label_at(spot)?.state != state;
        let (low, high) = (
            self.snapshots[first].max.0,
            spot.number.0 + u64::from(is_within),
        );
        if !holds(low)? {
            return Ok(None);
        }
        Ok(Some(match last_where((low, high), holds)? {
            last if last == high => state,
            last => self.label_at(spot_of(last))?.state,
        }))
    }

    /// Returns the lines of which the cluster has more than a new line would get from the newest
    /// one. Each comes with the first TXID that the new line would lack, and the last that the
    /// cluster has.
    pub(crate) fn to_rejoin(
        &self,
        diverged_at: Option<Txid>,
        has_passed: &dyn Fn(Pos) -> Option<bool>,
    ) -> Result<Vec<(u32, Txid, Txid)>, Error> {
        let mut lines = self.lines();
        lines.truncate(REJOINED_COUNT);
        let oldest = lines.last().map(|line| self.snapshots[line.0].max.line());
        let lineage = self.lineage(oldest.unwrap_or(0))?;
        let mut found = Vec::new();
        for (line, link) in lines.into_iter().zip(lineage.0.iter().rev()) {
            let lacked_from = link.lacked_from.min(diverged_at.unwrap_or(NEVER));
            // A node may not know older positions of its own history, so the last one decides.
            let holds = |state: &State| has_passed(state.pos) != Some(false);
            if lacked_from != NEVER
                && let Some((_, state)) = if_readable(self.last_in(line, &holds))?.flatten()
                && state.pos.txid >= lacked_from
                && has_passed(state.pos) == Some(true)
            {
                found.push((link.line, lacked_from, state.pos.txid));
            }
        }
        Ok(found)
    }

    /// Returns the label of the upload that brought a state. Empty uploads may follow that one.
    fn author(&self, mut spot: Spot) -> Result<Label, Error> {
        loop {
            let label = self.label_at(spot)?;
            if label.note > 0 || spot.number == self.snapshots[spot.index].max {
                return Ok(label);
            }
            spot.number = spot.number.prev();
        }
    }

    /// Returns the newest line and its last state, if that can be read.
    pub(crate) fn last_state(&self) -> Result<Option<(u32, State)>, Error> {
        let Some(last) = self.newest_chain()?.and_then(|mut chain| chain.files.pop()) else {
            return Ok(None);
        };
        Ok(if_readable(self.label(&last))?.map(|label| (last.max.line(), label.state)))
    }

    /// Returns the label with which the newest state was uploaded, if that can be read.
    pub(crate) fn last_author(&self) -> Result<Option<Label>, Error> {
        let last = self.snapshots.len().checked_sub(1);
        let author = last.map(|index| self.author(self.end_after(index)?.0));
        Ok(if_readable(author.transpose())?.flatten())
    }

    /// Refuses a diverged state that a copy has made, while the cluster had another one.
    pub(super) fn check_was_own(
        &self,
        spot: Spot,
        state: &State,
        history: History,
    ) -> Result<(), Error> {
        let claim = claim::read(self.files)?.unwrap_or_default().1;
        match history.first_txid == Txid(1) || claim.is_own(self.author(spot)?.writer) {
            true => Ok(()),
            false => Err(Error::NotKept(format!(
                "another cluster wrote the backup of {} at that time. This cluster's last state \
                 before that has TXID {}: choose it. `--history {}` gives the other cluster's TXID \
                 {} instead",
                self.folder.db,
                history.first_txid.prev(),
                history.number,
                state.pos.txid
            ))),
        }
    }
}
