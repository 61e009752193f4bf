//! A replica's side of one loan, as a state machine.
//!
//! ```text
//! CatchingUp ─writes granted─▶ Unused ─a commit─▶ Used ─idle, or wanted─▶ Returning
//!      └──────────────────────────┴─── lost, or given back ──┴──────────────▶
//! ```
//! `Returning` waits for an open transaction, so the loan is renewed in each stage. It can be lost
//! in each stage too, and its commits fail from then on.

use std::time::{Duration, Instant};

use crate::timing::RETRY;
use litefs_base::timeouts::LOAN_IDLE;
use litefs_mutation::mutated;

/// The borrower ends a loan this much earlier than the primary (INV-LOAN-3).
const MARGIN: Duration = Duration::from_millis(300);
/// How long a new loan is kept for its first commit, even if others want it. The program may be in
/// SQLite's busy handler, which sleeps for up to 100 ms.
const FIRST_COMMIT: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    CatchingUp,
    Unused { since: Instant },
    Used { at: Instant },
    Returning,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Term {
    Good { until: Instant, renew_at: Instant },
    Lost,
}

/// The reason for a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The loan ends when it is idle, or when another node wants the database.
    Write,
    /// The loan lasts until it is given back.
    HaltLock,
}

/// The use that this node's writers make of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    Idle,
    /// A program that was refused the lock is about to ask again.
    Expected,
    /// litefs itself is about to write.
    Announced,
    /// A commit is on its way to the primary.
    Sending,
}

/// The primary's response to a request for a loan, or for its renewal.
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    /// When the borrower sent the request.
    pub asked_at: Instant,
    /// How long the request waited on the primary. `ttl` counts from the end of that wait.
    pub waited: Duration,
    pub ttl: Duration,
    pub is_wanted: bool,
}

impl Grant {
    fn term(self, now: Instant) -> Term {
        let begin = match mutated!(LoanCountsFromResponse) {
            true => now,
            false => now.min(self.asked_at + self.waited),
        };
        Term::Good {
            until: begin + self.ttl.saturating_sub(MARGIN),
            renew_at: begin + self.ttl / 3,
        }
    }
}

/// Work for the driver, which then calls [`Borrowing::next`] again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Wait until then, or until something changes.
    Wait(Instant),
    /// Ask for a renewal, and wait for the response until then.
    Renew(Instant),
    /// In the background: revoke writes, send the remaining commits, and return the database.
    Return,
    /// Stop, because the loan is lost and is being returned.
    Stop,
}

/// One loan of a replica.
#[derive(Debug)]
pub struct Borrowing {
    epoch: u64,
    purpose: Purpose,
    stage: Stage,
    term: Term,
    is_wanted: bool,
}

impl Borrowing {
    pub fn new(epoch: u64, purpose: Purpose, grant: Grant, now: Instant) -> Borrowing {
        Borrowing {
            epoch,
            purpose,
            stage: Stage::CatchingUp,
            term: grant.term(now),
            is_wanted: grant.is_wanted,
        }
    }

    /// Decides the next step. `seen` is the newest epoch that the node knows.
    pub fn next(&mut self, seen: u64, writers: Writers, now: Instant) -> Action {
        if !self.is_good(seen, now) {
            self.lose();
        }
        if self.stage != Stage::Returning && (self.is_lost() || self.is_spare(writers, now)) {
            self.give_back();
            return Action::Return;
        }
        let Term::Good { until, renew_at } = &mut self.term else {
            return Action::Stop;
        };
        if matches!(writers, Writers::Expected | Writers::Announced) && !self.is_wanted {
            // The loan stays although it is idle. Only a response tells that another node waits.
            *renew_at = (now + LOAN_IDLE).min(*renew_at);
        }
        if now >= *renew_at {
            *renew_at = now + RETRY;
            return Action::Renew(*until);
        }
        Action::Wait((now + LOAN_IDLE / 2).min(*renew_at).min(*until))
    }

    fn is_spare(&self, writers: Writers, now: Instant) -> bool {
        let is_wanted = self.is_wanted && !mutated!(WantedLoanStays);
        let until = match (self.stage, writers) {
            (Stage::CatchingUp | Stage::Returning, _) | (_, Writers::Sending) => None,
            (Stage::Unused { since }, _) if is_wanted => Some(since + FIRST_COMMIT),
            (Stage::Used { at }, _) if is_wanted => Some(at),
            (Stage::Unused { .. }, Writers::Expected) | (_, Writers::Announced) => None,
            (Stage::Unused { since: at } | Stage::Used { at }, _) => Some(at + LOAN_IDLE),
        };
        self.purpose == Purpose::Write && until.is_some_and(|until| now >= until)
    }

    /// Returns whether the primary still keeps the database for this node, as far as it knows.
    pub fn is_good(&self, seen: u64, now: Instant) -> bool {
        matches!(self.term, Term::Good { until, .. } if now < until)
            && (seen <= self.epoch || mutated!(LoanOutlivesEpoch))
    }

    /// Returns whether a node that has caught up may grant writes.
    pub fn may_open(&self, seen: u64, now: Instant) -> bool {
        self.stage == Stage::CatchingUp && seen >= self.epoch && self.is_good(seen, now)
    }

    pub fn opened(&mut self, now: Instant) {
        if self.stage == Stage::CatchingUp {
            self.stage = Stage::Unused { since: now };
        }
    }

    /// Uses the loan for a further purpose. Returns `false` if it is lost.
    pub fn share(&mut self, purpose: Purpose) -> bool {
        self.purpose = self.purpose.max(purpose);
        !self.is_lost()
    }

    /// Notes that the primary has taken a commit.
    pub fn committed(&mut self, is_wanted: bool, now: Instant) {
        self.is_wanted |= is_wanted;
        if self.stage != Stage::Returning {
            self.stage = Stage::Used { at: now };
        }
    }

    pub fn renewed(&mut self, grant: Grant, now: Instant) {
        self.is_wanted |= grant.is_wanted;
        if !self.is_lost() {
            self.term = grant.term(now);
        }
    }

    /// Notes that the caller does the work of [`Action::Return`].
    pub fn give_back(&mut self) {
        self.stage = Stage::Returning;
    }

    /// Ends the loan after a fence, a refused renewal, or a failed commit.
    pub fn lose(&mut self) {
        self.term = Term::Lost;
    }

    pub fn is_lost(&self) -> bool {
        self.term == Term::Lost
    }

    pub fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Unused { .. } | Stage::Used { .. })
    }

    pub fn is_returning(&self) -> bool {
        self.stage == Stage::Returning
    }

    pub fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    pub fn purpose(&self) -> Purpose {
        self.purpose
    }
}
