//! The primary's side of all loans, as a state machine for each database.
//!
//! ```text
//! (here) ─its turn─▶ Revoking ─▶ Out ─returned, or silent─▶ Reclaiming ─writes granted─▶ (here)
//!                       └─ a program keeps the write lock ─▶ (here)
//! ```
//! A borrower's commits are taken only in `Out`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;
use litefs_mutation::mutated;
use serde::{Deserialize, Serialize};

use super::cycles::Cycles;
use super::requests::{Requests, Ticket};
use super::turns::Turns;
use litefs_base::DbName;
use litefs_base::timeouts::LOAN_TTL;

/// Nothing waits for a loan that was asked back so long ago. A dead borrower's loan has expired by
/// then, so this one has a long transaction, which would block writers on one machine too.
pub const OVERDUE: Duration = Duration::from_secs(LOAN_TTL.as_secs() + 1);
/// A loan that has kept a writer out for so long is a problem.
const BLOCKING: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The primary takes SQLite's write lock from its own programs.
    Revoking,
    Out {
        until: Instant,
    },
    /// The primary gives that lock back to them.
    Reclaiming,
}

#[derive(Debug)]
struct Loan {
    id: String,
    epoch: u64,
    stage: Stage,
    is_proxied: bool,
    holder: Holder,
    /// When it was first asked back.
    wanted_at: Option<Instant>,
    /// When it first kept a writer out.
    blocks_since: Option<Instant>,
}

impl Loan {
    fn is_good(&self, id: &str, epoch: u64, now: Instant) -> bool {
        (self.id == id || mutated!(AnyLoanCommits))
            && self.epoch == epoch
            && matches!(self.stage, Stage::Out { until } if now < until)
    }

    /// Asks it back, and returns whether it is worth waiting for.
    fn want(&mut self, now: Instant) -> bool {
        now < *self.wanted_at.get_or_insert(now) + OVERDUE
    }
}

/// A request for a loan.
#[derive(Debug, Clone, Copy)]
pub struct Ask<'a> {
    pub db: &'a DbName,
    /// The borrower chooses it.
    pub id: &'a str,
    /// The primary's epoch, and its position in the database.
    pub epoch: u64,
    pub pos: Pos,
    /// The proxy's requests may write the database.
    pub is_proxied: bool,
}

/// The primary's next step for an [`Ask`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// Revoke writes, and then call [`Lending::revoked`] or [`Lending::not_revoked`].
    Revoke,
    /// Respond with the loan. The borrower has missed an earlier response.
    Lent,
    Wait,
    /// Refuse it. The loan ahead of it waits for one that its own writer has.
    Refuse,
}

/// The user of a loan, as far as the borrower has named it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub node: Option<String>,
    /// Its name and its id.
    pub process: Option<String>,
}

/// A loan that keeps other writers out, as it stands in `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockingLoan {
    pub database: String,
    pub holder: Holder,
    pub for_ms: u64,
}

impl std::fmt::Display for BlockingLoan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let process = self.holder.process.as_deref().unwrap_or("a program");
        let node = self.holder.node.as_deref().unwrap_or("another node");
        let db = &self.database;
        write!(
            f,
            "{process} on {node} has borrowed {db}, and blocks other writers"
        )
    }
}

/// The loans of a primary, and all that waits for them.
#[derive(Debug, Default)]
pub struct Lending {
    loans: BTreeMap<DbName, Loan>,
    turns: BTreeMap<DbName, Turns>,
    cycles: Cycles,
    requests: Requests,
}

impl Lending {
    /// Notes that a request for a loan begins to wait.
    pub fn borrower_arrives(&mut self, db: &DbName, id: &str, now: Instant) {
        self.turns.retain(|_, turns| !turns.is_over(now));
        self.turns(db).asks(id, now);
        self.cycles.arrives(db, id, now);
    }

    /// Notes that a request has ended without the loan.
    pub fn borrower_leaves(&mut self, db: &DbName, id: &str, now: Instant) {
        self.turns(db).leaves(id, now);
        self.cycles.leaves(id);
    }

    /// Notes that the writer of the loan `id` waits for the loan `awaited`. `pos` is that of `db`.
    pub fn writer_awaits(&mut self, db: &DbName, id: &str, pos: Pos, awaited: &str, now: Instant) {
        if self.loan(db, id).is_some() {
            self.cycles.awaits(db, pos, awaited, now);
        }
    }

    /// Decides about a waiting request. In its turn, `is_free` says whether the node can lend.
    pub fn ask(&mut self, ask: Ask<'_>, now: Instant, is_free: impl FnOnce() -> bool) -> Answer {
        let Ask { db, id, epoch, .. } = ask;
        if self.renew(db, id, epoch, now) {
            self.turns(db).lent(id);
            self.cycles.leaves(id);
            return Answer::Lent;
        }
        // A loan ends with its epoch.
        if let Some(loan) = self.loans.get_mut(db).filter(|it| it.epoch == epoch) {
            loan.blocks_since.get_or_insert(now);
            return match self.cycles.must_yield(db, ask.pos, id, now) {
                true => Answer::Refuse,
                false => Answer::Wait,
            };
        }
        let is_turn = match self.cycles.is_turn_of(id, now, |db| !self.is_here(db)) {
            Some(is_turn) => is_turn && !self.turns(db).is_local_turn(ask.pos, now),
            None => self.turns(db).is_turn_of(id, ask.pos, now),
        };
        let may_begin = is_turn && is_free() && (!ask.is_proxied || self.requests.try_lend(now));
        if !may_begin {
            return Answer::Wait;
        }
        let loan = Loan {
            id: id.to_owned(),
            epoch,
            stage: Stage::Revoking,
            is_proxied: ask.is_proxied,
            holder: Holder::default(),
            wanted_at: None,
            blocks_since: None,
        };
        self.loans.insert(db.clone(), loan);
        Answer::Revoke
    }

    /// Begins a loan. Returns `false` if it was recalled meanwhile.
    pub fn revoked(&mut self, db: &DbName, id: &str, now: Instant) -> bool {
        let Some(loan) = self.loan(db, id).filter(|it| it.stage == Stage::Revoking) else {
            return false;
        };
        let until = now + LOAN_TTL;
        loan.stage = Stage::Out { until };
        self.turns(db).lent(id);
        self.cycles.leaves(id);
        true
    }

    /// Notes that the primary's programs keep the database for now.
    pub fn not_revoked(&mut self, db: &DbName, pos: Pos, now: Instant) {
        self.loans.remove(db);
        self.turns(db).returned(pos, now);
    }

    /// Extends a loan. Returns `false` if it is over.
    pub fn renew(&mut self, db: &DbName, id: &str, epoch: u64, now: Instant) -> bool {
        let Some(loan) = self.loan(db, id).filter(|it| it.is_good(id, epoch, now)) else {
            return false;
        };
        let until = now + LOAN_TTL;
        loan.stage = Stage::Out { until };
        true
    }

    pub fn name_holder(&mut self, db: &DbName, id: &str, holder: Holder) {
        if let Some(loan) = self.loan(db, id) {
            loan.holder = holder;
        }
    }

    pub fn may_commit(&self, db: &DbName, id: &str, epoch: u64, now: Instant) -> bool {
        (self.loans.get(db)).is_some_and(|it| it.is_good(id, epoch, now))
    }

    /// Returns how long it is until a loan must be reclaimed, or `None` if there is no such loan.
    pub fn time_left(&self, db: &DbName, id: &str, now: Instant) -> Option<Duration> {
        match self.loans.get(db).filter(|it| it.id == id)?.stage {
            Stage::Revoking => None,
            Stage::Out { until } => Some(until.saturating_duration_since(now)),
            Stage::Reclaiming => Some(Duration::ZERO),
        }
    }

    /// Refuses the further commits of a loan, and returns its epoch. The caller grants writes in
    /// that epoch, and then calls [`Lending::reclaimed`].
    pub fn reclaim(&mut self, db: &DbName, id: &str) -> Option<u64> {
        let loan = self.loan(db, id).filter(|it| it.stage != Stage::Revoking)?;
        loan.stage = Stage::Reclaiming;
        Some(loan.epoch)
    }

    /// Ends a loan with the database at `pos`. Returns `false` if it had ended before.
    pub fn reclaimed(&mut self, db: &DbName, id: &str, pos: Pos, now: Instant) -> bool {
        let Some(loan) = self.loan(db, id).filter(|it| it.stage == Stage::Reclaiming) else {
            return false;
        };
        if loan.is_proxied {
            self.requests.returned();
        }
        self.loans.remove(db);
        self.turns(db).returned(pos, now);
        self.cycles.returned(db);
        true
    }

    /// Ends all loans, because the role changes. Returns them.
    pub fn recall(&mut self) -> Vec<(DbName, String)> {
        let all = self.all();
        self.loans.clear();
        self.turns.clear();
        self.cycles = Cycles::default();
        all
    }

    /// Returns the database and the id of each loan.
    pub fn all(&self) -> Vec<(DbName, String)> {
        let loans = self.loans.iter();
        Vec::from_iter(loans.map(|(db, loan)| (db.clone(), loan.id.clone())))
    }

    pub fn is_here(&self, db: &DbName) -> bool {
        !self.loans.contains_key(db)
    }

    /// Returns whether a loan has begun, and the database is not back yet.
    pub fn is_lent(&self, db: &DbName) -> bool {
        (self.loans.get(db)).is_some_and(|it| it.stage != Stage::Revoking)
    }

    /// Returns whether the borrower should return a database as soon as it can.
    pub fn is_wanted(&self, db: &DbName) -> bool {
        self.loans.get(db).is_some_and(|it| it.wanted_at.is_some())
            || self.turns.get(db).is_some_and(Turns::has_borrowers)
            || self.cycles.is_wanted(db)
    }

    /// Asks all databases back, and returns whether they are here.
    pub fn want_all(&mut self, now: Instant) -> bool {
        for loan in self.loans.values_mut() {
            loan.want(now);
        }
        self.loans.is_empty()
    }

    /// Asks a database back for a writer on the primary. Returns whether the loan is worth waiting
    /// for, or `None` if the database is here.
    pub fn writer_waits(&mut self, db: &DbName, now: Instant) -> Option<bool> {
        let loan = self.loans.get_mut(db)?;
        loan.blocks_since.get_or_insert(now);
        let is_due = loan.want(now);
        self.turns(db).local_waits(now);
        Some(is_due)
    }

    /// Returns the loans that have kept a writer out for too long.
    pub fn blocking(&self, now: Instant) -> impl Iterator<Item = BlockingLoan> {
        self.loans.iter().filter_map(move |(db, loan)| {
            let time = now.saturating_duration_since(loan.blocks_since?);
            (time >= BLOCKING).then(|| BlockingLoan {
                database: db.to_string(),
                holder: loan.holder.clone(),
                for_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
            })
        })
    }

    /// Notes a request of the proxy that may write. Requests of one kind have the same `page`.
    pub fn request_arrives(&mut self, page: u64) -> Ticket {
        self.requests.arrives(page)
    }

    /// Asks the program's databases back, and returns whether the request begins (INV-LOAN-4).
    pub fn try_begin_request(&mut self, ticket: Ticket, now: Instant) -> bool {
        let mut waits = false;
        for loan in self.loans.values_mut().filter(|it| it.is_proxied) {
            waits |= loan.want(now) && !mutated!(RequestBeginsInLoan);
        }
        !waits && self.requests.try_begin(ticket, now)
    }

    pub fn request_ends(&mut self, ticket: Ticket) {
        self.requests.ends(ticket);
    }

    /// Returns when a borrower should ask again, if the primary's programs have their turn.
    pub fn local_turn_end(&self, db: &DbName, now: Instant) -> Option<Instant> {
        self.turns.get(db)?.local_end(now)
    }

    fn loan(&mut self, db: &DbName, id: &str) -> Option<&mut Loan> {
        self.loans.get_mut(db).filter(|it| it.id == id)
    }

    fn turns(&mut self, db: &DbName) -> &mut Turns {
        self.turns.entry(db.clone()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn db() -> DbName {
        "a.db".parse().unwrap()
    }

    fn ask(lending: &mut Lending, id: &str, epoch: u64, now: Instant) -> Answer {
        let (db, pos, is_proxied) = (&db(), Pos::ZERO, true);
        lending.ask(
            Ask {
                db,
                id,
                epoch,
                pos,
                is_proxied,
            },
            now,
            || true,
        )
    }

    /// Lends the database as "a" in epoch 5.
    fn lent() -> (Lending, Instant) {
        let (mut lending, now) = (Lending::default(), Instant::now());
        assert_eq!(ask(&mut lending, "a", 5, now), Answer::Revoke);
        assert_eq!(lending.reclaim(&db(), "a"), None);
        assert!(lending.revoked(&db(), "a", now));
        (lending, now)
    }

    #[test]
    fn one_borrower_has_the_database_until_it_is_taken_back() {
        let (mut lending, now) = lent();
        for (id, epoch, now, answer) in [
            ("a", 5, now, Answer::Lent),
            ("b", 5, now, Answer::Wait),
            ("a", 5, now + LOAN_TTL, Answer::Wait),
            ("b", 5, now + LOAN_TTL, Answer::Wait),
            ("b", 6, now + LOAN_TTL, Answer::Revoke),
        ] {
            assert_eq!(ask(&mut lending, id, epoch, now), answer);
        }
    }

    #[test]
    fn only_the_loan_of_this_epoch_commits() {
        let (mut lending, now) = lent();
        assert!(lending.may_commit(&db(), "a", 5, now));
        for (id, epoch, now) in [("b", 5, now), ("a", 6, now), ("a", 5, now + LOAN_TTL)] {
            assert!(!lending.may_commit(&db(), id, epoch, now));
        }
        lending.reclaim(&db(), "a");
        assert!(!lending.may_commit(&db(), "a", 5, now));
    }

    #[test]
    fn a_long_loan_stops_holding_requests_and_is_a_problem_once_it_blocks_a_writer() {
        let (mut lending, now) = lent();
        let ticket = lending.request_arrives(0);
        assert!(!lending.try_begin_request(ticket, now));
        assert!(lending.try_begin_request(ticket, now + OVERDUE));
        let now = now + BLOCKING;
        assert_eq!(lending.writer_waits(&db(), now), Some(false));
        assert_eq!(lending.blocking(now).count(), 0);
        assert_eq!(lending.blocking(now + BLOCKING).count(), 1);
    }
}
