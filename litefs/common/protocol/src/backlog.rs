//! Tracks the commits that a majority does not have yet, for `durability: bounded`.
//!
//! INV-BOUNDED-1: when a commit returns, the transactions that lack a majority are within the
//! bounds on number and age.
//!
//! A majority must also have all transactions before the tracked ones: those of an older epoch or
//! another durability. An acknowledgement proves this only if its position is a tracked one,
//! because a shorter history need not be a prefix of the primary's.

use std::collections::VecDeque;
use std::time::Duration;

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

/// The tracked commits of one database in one epoch, oldest first. Times count from a fixed moment.
#[derive(Debug, Default)]
pub struct Backlog {
    commits: VecDeque<(Pos, Duration)>,
    /// The last one that was counted.
    last: Txid,
    /// The last untracked transaction, while a majority may lack it.
    older: Option<Txid>,
}

impl Backlog {
    /// Tracks a commit.
    pub fn add(&mut self, pos: Pos, now: Duration) {
        if pos.txid <= self.last {
            return;
        }
        let before = pos.txid.prev();
        if before != self.last && !mutated!(BacklogBeginsEmpty) {
            self.older = Some(before);
        }
        self.last = pos.txid;
        self.commits.push_back((pos, now));
    }

    /// Forgets what a majority `has`, which is asked for a transaction and told which positions are
    /// in this history.
    pub fn settle(&mut self, mut has: impl FnMut(Txid, &dyn Fn(Pos) -> bool) -> bool) {
        let commits = &self.commits;
        let is_ours = |pos: Pos| {
            let found = commits.binary_search_by_key(&pos.txid, |(known, _)| known.txid);
            found.is_ok_and(|i| commits[i].0 == pos)
        };
        let older = self.older.filter(|txid| !has(*txid, &is_ours));
        let settled = commits
            .iter()
            .take_while(|(pos, _)| has(pos.txid, &is_ours));
        let settled = settled.count();
        self.older = older;
        self.commits.drain(..settled);
    }

    /// Returns whether a majority may lack a transaction, or one before it.
    pub fn lacks(&self, txid: Txid) -> bool {
        let first = self.commits.front().map(|(pos, _)| pos.txid);
        self.older.or(first).is_some_and(|first| first <= txid)
    }

    /// Returns whether the last commit may return.
    pub fn is_within(&self, ms: u64, transactions: u64, now: Duration) -> bool {
        let is_young =
            |(_, since): &(Pos, Duration)| now.saturating_sub(*since) <= Duration::from_millis(ms);
        self.older.is_none()
            && self.commits.len() as u64 <= transactions
            && self.commits.front().is_none_or(is_young)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn pos(txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            post_apply_checksum: litefs_ltx::Checksum::new(txid),
        }
    }

    /// Settles the backlog with a majority at this position.
    fn settle(backlog: &mut Backlog, by: Pos) {
        backlog.settle(|txid, is_ours| by.txid >= txid && is_ours(by));
    }

    #[test]
    fn a_commit_returns_within_both_bounds_only() {
        let mut backlog = Backlog::default();
        assert!(backlog.is_within(0, 0, at(0)));
        for n in 1..=3 {
            backlog.add(pos(n), at(n * 10));
        }
        backlog.add(pos(3), at(500)); // known already
        assert!(backlog.is_within(100, 3, at(110)));
        assert!(!backlog.is_within(100, 2, at(110)), "three of two");
        assert!(!backlog.is_within(100, 3, at(111)), "the first is older");
        settle(&mut backlog, pos(1));
        assert!(backlog.is_within(100, 2, at(120)));
        settle(&mut backlog, pos(3));
        assert!(backlog.is_within(0, 0, at(9999)));
    }

    #[test]
    fn what_came_before_the_first_that_is_counted_must_be_had() {
        let mut backlog = Backlog::default();
        backlog.add(pos(100), at(0));
        assert!(!backlog.is_within(500, 9, at(1)), "99 others");
        assert!(backlog.lacks(Txid(99)) && !backlog.lacks(Txid(98)));
        settle(&mut backlog, pos(99));
        assert!(!backlog.is_within(500, 9, at(1)), "of this history or not");
        assert!(backlog.lacks(Txid(100)));
        settle(&mut backlog, pos(100));
        assert!(backlog.is_within(0, 0, at(1)) && !backlog.lacks(Txid(100)));
        // The commits in between were asynchronous.
        backlog.add(pos(103), at(2));
        assert!(!backlog.is_within(500, 9, at(3)));
        settle(&mut backlog, pos(103));
        assert!(backlog.is_within(500, 9, at(3)));
    }

    #[test]
    fn a_shorter_history_that_is_another_settles_nothing() {
        let mut backlog = Backlog::default();
        for n in 1..=3 {
            backlog.add(pos(n), at(0));
        }
        let other = Pos {
            post_apply_checksum: litefs_ltx::Checksum::new(9),
            ..pos(2)
        };
        settle(&mut backlog, other);
        assert!(!backlog.is_within(500, 2, at(1)));
        settle(&mut backlog, pos(2));
        assert!(backlog.is_within(500, 1, at(1)));
    }
}
