//! Decides, without I/O, how much of a database's history on this node is confirmed.
//!
//! Invariants:
//! - INV-GATE-1: no failover can lose a transaction of this node's history up to `confirmed`. So
//!   a node believes a primary only about commits that both of them have. An equal position does
//!   not show that (INV-LOST-5).
//! - INV-GATE-2: a node confirms nothing while another history replaces its files. Afterwards it
//!   reports whether programs can have seen a commit that is gone.

use std::collections::VecDeque;

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use crate::epoch_table::Descent;

/// The most positions that are kept. A majority that is further behind confirms nothing.
const MAX_ENDS: usize = 1 << 14;

/// What one node knows of one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Confirmation {
    /// Where the ranges of this history end, from the confirmed position on. Never empty.
    ends: VecDeque<Pos>,
    /// The newest transaction that programs can have seen.
    shown: Txid,
    confirmed: Txid,
    /// The transaction that programs saw when the gate began. No request waits for its own commit
    /// up to here.
    began: Txid,
    /// The newest position that a primary has confirmed, and its epoch. It may be ahead of `ends`.
    told: Option<(u64, Pos)>,
    /// This history is that of the primary of an epoch, up to a transaction.
    joined: Option<(u64, Txid)>,
    /// Up to a transaction, an equal position of the primary of an epoch is the same commit.
    shared: Option<(u64, Txid)>,
    is_replacing: bool,
}

impl Confirmation {
    /// Begins with the position that programs see. Nothing is confirmed.
    pub fn at(pos: Pos) -> Confirmation {
        Confirmation {
            ends: VecDeque::from([pos]),
            shown: pos.txid,
            confirmed: Txid::ZERO,
            began: pos.txid,
            told: None,
            shared: None,
            joined: None,
            is_replacing: false,
        }
    }

    /// Returns the last transaction that is confirmed.
    pub fn confirmed(&self) -> Txid {
        self.confirmed
    }

    /// Returns the position after that transaction, if it is known.
    pub fn confirmed_pos(&self) -> Option<Pos> {
        (self.ends.front().copied()).filter(|pos| pos.txid == self.confirmed)
    }

    /// Returns the newest position that the primary of an epoch has confirmed.
    pub fn told_in(&self, epoch: u64) -> Option<Pos> {
        self.told.filter(|told| told.0 == epoch).map(|told| told.1)
    }

    /// Returns the transaction that must be confirmed before a program's output may leave, if any.
    pub fn mark(&self) -> Option<Txid> {
        match self.is_replacing && !mutated!(MarksWhileFrozen) {
            true => Some(Txid(u64::MAX)),
            false => (self.shown > self.confirmed).then_some(self.shown),
        }
    }

    /// Returns whether programs see a commit that is not confirmed.
    pub fn is_ahead(&self) -> bool {
        self.mark().is_some()
    }

    /// Returns whether programs see an unconfirmed commit that the primary of an epoch may lack.
    pub fn may_differ_from(&self, epoch: u64) -> bool {
        self.mark().is_some() && self.joined.is_none_or(|(of, _)| of != epoch)
    }

    /// Returns the position after a transaction, if this history still has it.
    pub fn pos_at(&self, txid: Txid) -> Option<Pos> {
        let found = self.ends.binary_search_by_key(&txid, |end| end.txid);
        self.ends.get(found.ok()?).copied()
    }

    /// Returns whether a range of this history ends at a position that is not before `confirmed`.
    pub fn has(&self, pos: Pos) -> bool {
        let found = self.ends.binary_search_by_key(&pos.txid, |end| end.txid);
        found.is_ok_and(|index| self.ends[index] == pos || mutated!(BelievesByTxid))
    }

    /// Notes a range that continues this history. Programs do not see it yet.
    pub fn logged(&mut self, pos: Pos) {
        if self.ends.back().is_none_or(|end| end.txid < pos.txid) {
            if self.ends.len() >= MAX_ENDS {
                self.ends.pop_front();
            }
            self.ends.push_back(pos);
            self.settle();
        }
    }

    /// Notes that programs are about to see a later position of this history.
    pub fn will_show(&mut self, pos: Pos) {
        if !self.is_replacing {
            self.logged(pos);
            self.shown = self.shown.max(pos.txid);
        }
    }

    /// Notes that the files are about to get a state that may lack commits of this history.
    pub fn will_replace(&mut self) {
        self.is_replacing = !mutated!(ReplacementUnnoticed);
    }

    /// Notes that the files are about to be removed, as the primary of an epoch says.
    pub fn will_drop(&mut self, epoch: u64, at: Pos) {
        match self.joined {
            // One epoch has one history, so the removal follows all that programs have seen.
            Some((of, end)) if of == epoch && (self.shown..at.txid).contains(&end) => {
                self.will_show(at)
            }
            _ => self.will_replace(),
        }
    }

    /// Notes the position that the files have. Returns whether they have lost a commit that was
    /// visible and not confirmed: the history number must change then.
    #[must_use]
    pub fn shows(&mut self, pos: Pos) -> bool {
        self.will_show(pos);
        if !self.is_replacing && (pos.txid < self.confirmed || self.has(pos)) {
            return false;
        }
        let is_lost = self.shown > self.confirmed && !mutated!(NumberSurvivesSnapshot);
        *self = Confirmation {
            told: self.told,
            ..Confirmation::at(pos)
        };
        self.settle();
        is_lost
    }

    /// Notes that the log has dropped the commits after `pos`. Returns whether a mark may wait for
    /// one of them: the history number must change then.
    #[must_use]
    pub fn takes_back(&mut self, pos: Pos) -> bool {
        if self.is_replacing || pos.txid < self.confirmed || !self.has(pos) {
            return false;
        }
        let is_lost = self.shown > pos.txid;
        self.ends.retain(|end| end.txid <= pos.txid);
        let known = [&mut self.joined, &mut self.shared].into_iter().flatten();
        for txid in known
            .map(|it| &mut it.1)
            .chain([&mut self.shown, &mut self.began])
        {
            *txid = pos.txid.min(*txid);
        }
        is_lost
    }

    /// Notes that the primary of an epoch has sent the history up to `pos`.
    pub fn joined(&mut self, epoch: u64, pos: Pos) {
        if self.has(pos) {
            self.joined = Some((epoch, pos.txid));
            self.settle();
        }
    }

    /// Notes how this history compares with that of the primary of an epoch, at the transaction
    /// `end`. Returns whether unconfirmed commits count as lost because their descent cannot be
    /// shown: the history number must change then, before any mark is released.
    #[must_use]
    pub fn descends(&mut self, epoch: u64, end: Txid, descent: Descent) -> bool {
        let covers =
            |known: Option<(u64, Txid)>| known.is_some_and(|it| it.0 == epoch && it.1 >= end);
        if descent == Descent::Parted || self.is_replacing || covers(self.shared) {
            return false;
        }
        let is_lost = descent == Descent::Unknown
            && !covers(self.joined)
            && self.shown > self.confirmed.max(self.began);
        self.shared = Some((epoch, end));
        self.settle();
        is_lost
    }

    /// Notes that a majority has a position of this history, and this node is its primary in an
    /// epoch. An earlier run of this node passes zero for the epoch.
    pub fn confirm(&mut self, epoch: u64, pos: Pos) {
        if self.has(pos) {
            self.shared = self.shared.max(Some((epoch, pos.txid)));
        }
        self.tell(epoch, pos);
        self.settle();
    }

    /// Notes that a majority has a position of the primary of an epoch.
    pub fn tell(&mut self, epoch: u64, pos: Pos) {
        if (self.told).is_none_or(|(known, at)| (known, at.txid) < (epoch, pos.txid)) {
            self.told = Some((epoch, pos));
            self.settle();
        }
    }

    /// Confirms the part of an offer that its primary has sent, and that is on disk here. Returns
    /// the end of that part (INV-GATE-9).
    pub fn take_offer(&mut self, epoch: u64, offer: Pos, durable: Pos) -> Option<Txid> {
        let (of, sent) = self.joined?;
        let is_of_sender = of == epoch || mutated!(OfferOutlivesStream);
        if !is_of_sender || self.is_replacing || !self.has(durable) {
            return None;
        }
        let own = match mutated!(OfferTakenUnsynced) {
            true => sent,
            false => sent.min(durable.txid),
        };
        let pos = match offer.txid <= own {
            true => offer,
            false => self.pos_at(own)?,
        };
        self.tell(epoch, pos);
        Some(pos.txid)
    }

    fn settle(&mut self) {
        let Some((epoch, told)) = self.told.filter(|_| !self.is_replacing) else {
            return;
        };
        let is_shared = (self.shared).is_some_and(|(of, end)| of == epoch && told.txid <= end);
        let common = match self.joined {
            _ if self.has(told) && (is_shared || mutated!(BelievesByPosition)) => told.txid,
            Some((of, end)) if of == epoch || mutated!(BelievesAcrossEpochs) => told.txid.min(end),
            _ => return,
        };
        self.confirmed = self.confirmed.max(common);
        while self.ends.len() > 1 && self.ends[0].txid < self.confirmed {
            self.ends.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use litefs_ltx::Checksum;

    use super::*;
    use crate::sim::mutants::Mutant;

    /// A position of the history `line`.
    fn pos(line: u64, txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(line << 32 | txid),
        }
    }

    fn showing(txids: std::ops::RangeInclusive<u64>) -> Confirmation {
        let mut known = Confirmation::at(pos(1, *txids.start()));
        txids.for_each(|txid| assert!(!known.shows(pos(1, txid))));
        known
    }

    #[test]
    fn the_end_of_any_range_confirms_what_came_before() {
        let mut known = showing(1..=5);
        known.confirm(1, pos(1, 3));
        assert_eq!((known.confirmed(), known.mark()), (Txid(3), Some(Txid(5))));
        known.confirm(1, pos(1, 5));
        assert_eq!(
            (known.confirmed_pos(), known.mark()),
            (Some(pos(1, 5)), None)
        );
    }

    #[test]
    fn no_mark_waits_for_a_commit_that_the_log_has_dropped() {
        let mut known = showing(1..=5);
        known.confirm(1, pos(1, 4));
        assert!(!known.shows(pos(1, 4)) && known.mark() == Some(Txid(5)));
        assert!(known.takes_back(pos(1, 4)));
        assert_eq!((known.mark(), known.has(pos(1, 5))), (None, false));
        // Programs have never seen this one.
        known.logged(pos(2, 5));
        assert!(!known.takes_back(pos(1, 4)));
    }

    #[test]
    fn a_position_of_another_history_confirms_nothing() {
        let mut known = showing(1..=5);
        known.joined(1, pos(1, 5));
        assert!(!known.descends(2, Txid(4), Descent::Shared));
        for txid in [4, 5, 9] {
            known.tell(2, pos(2, txid));
            assert_eq!(known.confirmed(), Txid::ZERO);
        }
    }

    #[test]
    fn an_equal_position_confirms_only_commits_whose_descent_is_shown() {
        let mut known = showing(1..=5);
        known.tell(2, pos(1, 5));
        assert!(!known.descends(2, Txid(5), Descent::Parted));
        // A program has committed the fifth after the stream began.
        assert!(!known.descends(2, Txid(4), Descent::Shared));
        assert_eq!(known.confirmed(), Txid::ZERO);
        assert!(!known.descends(2, Txid(5), Descent::Shared));
        assert_eq!(known.confirmed(), Txid(5));
    }

    #[test]
    fn a_commit_of_unknown_descent_is_lost_once_unless_it_is_older_than_the_gate() {
        for (last, is_lost) in [(4, false), (5, true)] {
            let mut known = showing(4..=last);
            known.tell(2, pos(1, last));
            assert_eq!(known.descends(2, Txid(last), Descent::Unknown), is_lost);
            assert!(!known.descends(2, Txid(last), Descent::Unknown));
            assert_eq!(known.mark(), None);
        }
    }

    #[test]
    fn a_node_that_lags_confirms_what_the_same_primary_has_sent() {
        let mut known = showing(1..=2);
        known.tell(7, pos(1, 9));
        known.logged(pos(1, 4));
        assert_eq!(known.confirmed(), Txid::ZERO);
        known.joined(7, pos(1, 4));
        assert_eq!(known.confirmed(), Txid(4));
        // A borrower's own commit, which the primary may never get.
        assert!(!known.shows(pos(3, 5)));
        assert_eq!((known.confirmed(), known.mark()), (Txid(4), Some(Txid(5))));
    }

    #[test]
    fn ranges_that_are_only_logged_hold_no_output() {
        let mut known = showing(1..=1);
        known.confirm(1, pos(1, 1));
        known.logged(pos(1, 2));
        assert_eq!(known.mark(), None);
        known.will_show(pos(1, 2));
        assert_eq!(known.mark(), Some(Txid(2)));
    }

    #[test]
    fn a_replaced_history_is_lost_only_if_it_was_ahead_of_the_confirmed_position() {
        for (confirmed, is_lost) in [(4, true), (5, false)] {
            let mut known = showing(1..=5);
            known.confirm(1, pos(1, confirmed));
            known.will_replace();
            known.will_show(pos(2, 8));
            known.tell(2, pos(2, 8));
            assert_eq!(known.confirmed(), Txid(confirmed));
            assert!(known.mark() > Some(Txid(8)));
            assert_eq!(known.shows(pos(2, 8)), is_lost);
            known.joined(2, pos(2, 8));
            assert_eq!((known.confirmed(), known.mark()), (Txid(8), None));
        }
    }

    #[test]
    fn a_removal_loses_nothing_of_the_same_primary() {
        for (epoch, is_lost) in [(1, false), (2, true)] {
            let mut known = showing(1..=2);
            known.joined(1, pos(1, 2));
            known.will_drop(epoch, pos(0, 7));
            assert_eq!(known.shows(pos(0, 7)), is_lost);
            assert_eq!(known.mark(), Some(Txid(7)));
        }
    }

    #[test]
    fn a_step_back_that_was_not_announced_counts_as_a_loss() {
        let mut known = showing(1..=5);
        assert!(known.shows(pos(2, 4)));
        assert_eq!(known.mark(), Some(Txid(4)));
    }

    #[test]
    fn an_offer_confirms_only_what_its_primary_has_sent_and_the_disk_has() {
        let mut known = showing(1..=6);
        known.joined(7, pos(1, 5));
        for (epoch, offer, durable, confirmed) in [
            (6, 9, pos(1, 5), 0),
            (7, 9, pos(2, 5), 0),
            (7, 9, pos(1, 2), 2),
            (7, 3, pos(1, 5), 3),
            // The sixth is a borrower's own commit.
            (7, 9, pos(1, 6), 5),
        ] {
            let taken = known.take_offer(epoch, pos(1, offer), durable);
            assert_eq!(
                [taken.unwrap_or_default(), known.confirmed()],
                [Txid(confirmed); 2]
            );
        }
        known.joined(7, pos(1, 6));
        assert_eq!(
            known.confirmed(),
            Txid(5),
            "the offer itself is not believed"
        );
    }

    #[test]
    fn each_broken_rule_fails_its_test() {
        let believes: fn() = a_position_of_another_history_confirms_nothing;
        let replaces = a_replaced_history_is_lost_only_if_it_was_ahead_of_the_confirmed_position;
        for (mutant, test) in [
            (Mutant::BelievesByTxid, believes),
            (Mutant::BelievesAcrossEpochs, believes),
            (
                Mutant::BelievesByPosition,
                an_equal_position_confirms_only_commits_whose_descent_is_shown,
            ),
            (Mutant::MarksWhileFrozen, replaces),
            (Mutant::ReplacementUnnoticed, replaces),
            (Mutant::NumberSurvivesSnapshot, replaces),
        ] {
            litefs_mutation::set(&[mutant]);
            assert!(std::panic::catch_unwind(test).is_err(), "{mutant:?}");
        }
        litefs_mutation::clear();
    }
}
