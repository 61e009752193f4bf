//! Decides whose turn it is to write a database that several nodes want.
//!
//! Borrowers are served in the order in which they first asked. After each loan the primary's own
//! programs have a turn, if one of them has waited. Without that turn the next borrower would get
//! the database before such a program has woken up.

use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use litefs_base::timeouts::LOCAL_TURN;

/// How long a borrower keeps its place after a request has timed out. It asks again.
const PLACE_KEPT: Duration = Duration::from_secs(3);

/// The writers that wait for one database.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Oldest first.
    borrowers: Vec<QueueEntry>,
    local: Local,
}

#[derive(Debug)]
struct QueueEntry {
    id: String,
    /// When its last request ended; `None` while a request waits.
    left_at: Option<Instant>,
}

impl QueueEntry {
    fn is_kept(&self, now: Instant) -> bool {
        self.left_at.is_none_or(|at| now < at + PLACE_KEPT)
    }
}

/// The primary's own programs.
#[derive(Debug, Default, Clone, Copy)]
enum Local {
    #[default]
    Idle,
    Waiting {
        since: Instant,
    },
    /// The turn lasts as long as the wait did, and until the database has moved on from `pos`.
    Writing {
        since: Instant,
        waited: Duration,
        pos: Pos,
    },
}

impl Turns {
    /// Notes that a request for the loan `id` begins to wait.
    pub(super) fn asks(&mut self, id: &str, now: Instant) {
        self.borrowers.retain(|place| place.is_kept(now));
        match self.borrowers.iter_mut().find(|place| place.id == id) {
            Some(place) => place.left_at = None,
            None => self.borrowers.push(QueueEntry {
                id: id.to_owned(),
                left_at: None,
            }),
        }
    }

    /// Notes that a request has ended without the loan.
    pub(super) fn leaves(&mut self, id: &str, now: Instant) {
        if let Some(place) = self.borrowers.iter_mut().find(|place| place.id == id) {
            place.left_at = Some(now);
        }
    }

    /// Notes that a request has got the loan.
    pub(super) fn lent(&mut self, id: &str) {
        self.borrowers.retain(|place| place.id != id);
    }

    /// Notes that a program of the primary waits for the lent database.
    pub(super) fn local_waits(&mut self, now: Instant) {
        if !matches!(self.local, Local::Waiting { .. }) {
            self.local = Local::Waiting { since: now };
        }
    }

    /// Notes that a loan has ended with the database at `pos`.
    pub(super) fn returned(&mut self, pos: Pos, now: Instant) {
        self.local = match self.local {
            Local::Waiting { since } => Local::Writing {
                since: now,
                waited: now - since,
                pos,
            },
            _ => Local::Idle,
        };
    }

    /// Returns whether no writer waits or has a turn, so that this can be forgotten.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        let is_local_over = match self.local {
            Local::Idle => true,
            Local::Waiting { .. } => false,
            Local::Writing { since, .. } => now >= since + LOCAL_TURN,
        };
        is_local_over && !self.borrowers.iter().any(|place| place.is_kept(now))
    }

    /// Returns whether a request for a loan waits.
    pub(super) fn has_borrowers(&self) -> bool {
        self.next().is_some()
    }

    /// Returns whether the database, which is at `at` and is not lent, may be lent as `id`.
    pub(super) fn is_turn_of(&self, id: &str, at: Pos, now: Instant) -> bool {
        !self.is_local_turn(at, now) && self.next().is_none_or(|next| next.id == id)
    }

    /// Returns whether the primary's programs have their turn at the database, which is at `at`.
    pub(super) fn is_local_turn(&self, at: Pos, now: Instant) -> bool {
        matches!(self.local, Local::Writing { since, waited, pos }
            if now < since + LOCAL_TURN && (at == pos || now < since + waited))
    }

    /// Returns the next moment at which time alone may end the turn of the primary's programs.
    pub(super) fn local_end(&self, now: Instant) -> Option<Instant> {
        let Local::Writing { since, waited, .. } = self.local else {
            return None;
        };
        let ends = [since + waited.min(LOCAL_TURN), since + LOCAL_TURN];
        ends.into_iter().find(|end| *end > now)
    }

    fn next(&self) -> Option<&QueueEntry> {
        self.borrowers.iter().find(|place| place.left_at.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_borrower_is_told_each_moment_at_which_the_local_turn_may_end() {
        let (mut turns, began, waited) = (Turns::default(), Instant::now(), LOCAL_TURN / 5);
        turns.local_waits(began);
        assert_eq!(turns.local_end(began), None);
        turns.returned(Pos::ZERO, began + waited);
        let moved = Pos {
            txid: litefs_ltx::Txid(1),
            ..Pos::ZERO
        };
        let mut now = began + waited;
        for at in [moved, Pos::ZERO] {
            now = turns.local_end(now).unwrap();
            assert!(!turns.is_turn_of("a", at, now - Duration::from_nanos(1)));
            assert!(turns.is_turn_of("a", at, now));
        }
        assert_eq!(turns.local_end(now), None);
    }

    #[test]
    fn borrowers_are_served_in_order_and_keep_their_place_between_requests() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        let next = |turns: &Turns| {
            let mut ids = ["a", "b", "c"].into_iter();
            ids.find(|id| turns.is_turn_of(id, Pos::ZERO, now))
        };
        for id in ["c", "b", "a"] {
            turns.asks(id, now);
        }
        turns.leaves("c", now);
        assert_eq!(next(&turns), Some("b"), "c may have given up");
        turns.lent("b");
        turns.asks("c", now);
        assert_eq!(next(&turns), Some("c"));
        turns.leaves("c", now);
        turns.asks("c", now + PLACE_KEPT);
        assert_eq!(next(&turns), Some("a"));
    }

    #[test]
    fn turns_are_over_once_no_writer_has_a_place() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        turns.local_waits(now);
        assert!(!turns.is_over(now + PLACE_KEPT));
        turns.returned(Pos::ZERO, now);
        assert!(!turns.is_over(now) && turns.is_over(now + LOCAL_TURN));
        turns.asks("a", now);
        turns.leaves("a", now);
        assert!(!turns.is_over(now + LOCAL_TURN) && turns.is_over(now + PLACE_KEPT));
    }

    #[test]
    fn a_program_of_the_primary_that_waited_writes_before_the_next_loan() {
        let (mut turns, begin) = (Turns::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        let moved = Pos {
            txid: litefs_ltx::Txid(1),
            ..Pos::ZERO
        };
        turns.asks("a", at(0));
        turns.local_waits(at(0));
        turns.returned(Pos::ZERO, at(10));
        assert!(!turns.is_turn_of("a", Pos::ZERO, at(200)), "it is slow");
        assert!(turns.is_turn_of("a", Pos::ZERO, at(260)), "it gave up");
        assert!(!turns.is_turn_of("a", moved, at(19)));
        assert!(turns.is_turn_of("a", moved, at(20)));
        turns.returned(moved, at(30));
        assert!(turns.is_turn_of("a", moved, at(30)), "no program waited");
    }
}
