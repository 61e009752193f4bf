//! Keeps loans apart from the proxy's requests that may write on the primary.
//!
//! A transaction that has read cannot wait for another writer: it gets `SQLITE_BUSY` at once, or
//! `SQLITE_BUSY_SNAPSHOT` after that writer's commit (`sqlite3WalBeginWriteTransaction` in wal.c).
//! A loan lasts for round trips, so it would fail requests that succeed on one machine.
//!
//! ```text
//! Open ─a borrower asks─▶ Awaiting ─earlier requests end─▶ Holding ─all end─▶ Lending ─▶ Open
//! ```
//! New requests still begin in `Awaiting`, so one slow request delays only the borrower. They wait
//! from `Holding` on, so a steady flow cannot starve the borrower.
//!
//! INV-LOAN-4: no loan begins while a request runs, and no request begins during a loan. Exempt are
//! a page with a request that has run for [`LONG`], and a loan that is `lending::OVERDUE`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use litefs_mutation::mutated;

use crate::timing::FORWARD_PATIENCE;

/// A request that runs for so long counts as a long poll, and so do the others of its page.
pub const LONG: Duration = Duration::from_secs(2);
/// A borrower's next request arrives within this time: a repeated one, or one for a second database.
const NEXT_ASK: Duration = Duration::from_millis(500);

// A borrower outwaits both `Awaiting` and `Holding`.
const _: () = assert!(2 * LONG.as_millis() < FORWARD_PATIENCE.as_millis());

/// Names a request. Later requests have higher tickets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Open,
    /// A borrower waits for the requests before this ticket.
    Awaiting(Ticket),
    /// The same, and the requests from this ticket on wait for the borrower.
    Holding(Ticket),
    /// Loans may begin, and all requests wait.
    Lending,
}

#[derive(Debug)]
struct Request {
    page: u64,
    /// `None` while it waits.
    began_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Requests {
    all: BTreeMap<Ticket, Request>,
    next: Ticket,
    phase: Phase,
    /// The phase is `Open` from then on.
    until: Option<Instant>,
}

impl Requests {
    pub(super) fn arrives(&mut self, page: u64) -> Ticket {
        let (ticket, began_at) = (self.next, None);
        self.next.0 += 1;
        self.all.insert(ticket, Request { page, began_at });
        ticket
    }

    /// Lets a request begin, unless it is a borrower's turn.
    pub(super) fn try_begin(&mut self, ticket: Ticket, now: Instant) -> bool {
        let may_begin = match self.phase(now) {
            Phase::Open | Phase::Awaiting(_) => true,
            Phase::Holding(first_held) => ticket < first_held,
            Phase::Lending => false,
        };
        if may_begin && let Some(request) = self.all.get_mut(&ticket) {
            request.began_at = Some(now);
        }
        may_begin
    }

    pub(super) fn ends(&mut self, ticket: Ticket) {
        self.all.remove(&ticket);
    }

    /// Notes that a borrower waits only for requests. Returns whether its loan may begin.
    pub(super) fn try_lend(&mut self, now: Instant) -> bool {
        loop {
            let (phase, is_blocked) = match self.phase(now) {
                Phase::Lending => return true,
                Phase::Open if mutated!(RequestsNeverHeld) && self.awaits(self.next, now) => {
                    return false;
                }
                Phase::Open => (Phase::Awaiting(self.next), false),
                Phase::Awaiting(end) | Phase::Holding(end) if self.awaits(end, now) => {
                    (self.phase, true)
                }
                Phase::Awaiting(_) if mutated!(LaterRequestsIgnored) => (Phase::Lending, false),
                Phase::Awaiting(_) => (Phase::Holding(self.next), false),
                Phase::Holding(_) => (Phase::Lending, false),
            };
            (self.phase, self.until) = (phase, Some(now + NEXT_ASK));
            if is_blocked {
                return false;
            }
        }
    }

    /// Notes that a loan is over. The requests that have waited come before the next one.
    pub(super) fn returned(&mut self) {
        if matches!(self.phase, Phase::Lending) {
            self.phase = Phase::Open;
        }
    }

    fn phase(&self, now: Instant) -> Phase {
        match Some(now) < self.until {
            true => self.phase,
            false => Phase::Open,
        }
    }

    /// Returns whether a request before `end` is left that is no long poll.
    fn awaits(&self, end: Ticket, now: Instant) -> bool {
        let is_long = |it: &&Request| it.began_at.is_some_and(|at| now >= at + LONG);
        let polled = BTreeSet::from_iter(self.all.values().filter(is_long).map(|it| it.page));
        let is_poll = |it: &Request| match mutated!(YoungPollsAwaited) {
            true => is_long(&it),
            false => it.began_at.is_some() && polled.contains(&it.page),
        };
        self.all.range(..end).any(|(_, it)| !is_poll(it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(requests: &mut Requests, page: u64, now: Instant) -> Ticket {
        let ticket = requests.arrives(page);
        assert!(requests.try_begin(ticket, now));
        ticket
    }

    #[test]
    fn a_new_long_poll_delays_the_borrower_and_no_request() {
        let (mut requests, start) = (Requests::default(), Instant::now());
        begin(&mut requests, 1, start);
        for now in (0..10).map(|tenth| start + LONG * tenth / 10) {
            assert!(!requests.try_lend(now));
            let other = begin(&mut requests, 2, now);
            requests.ends(other);
        }
        assert!(requests.try_lend(start + LONG));
    }

    #[test]
    fn requests_do_not_wait_for_a_borrower_that_has_given_up() {
        let (mut requests, now) = (Requests::default(), Instant::now());
        let first = begin(&mut requests, 1, now);
        assert!(!requests.try_lend(now));
        begin(&mut requests, 1, now);
        requests.ends(first);
        assert!(!requests.try_lend(now));
        let held = requests.arrives(1);
        assert!(!requests.try_begin(held, now));
        assert!(requests.try_begin(held, now + NEXT_ASK));
    }
}
