//! Finds loans that wait for each other, and keeps their databases from doing that again.
//!
//! A transaction on attached databases takes their write locks one after the other. Two nodes that
//! do so in opposite orders each have the loan for which the other waits. A borrower therefore
//! tells the primary when the writer of one loan waits for another.
//!
//! The primary refuses one request of such a cycle. It takes no loan away, because the open
//! transaction would then end with an I/O error. It also *ties* the databases: for some minutes
//! it lends them to one transaction at a time.
//!
//! A borrower knows the process of a lock, and not its transaction. So two threads can look like
//! one transaction, and each rule here only delays or refuses a request. INV-LOAN-3 needs none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use crate::timing::LEND_PATIENCE;
use litefs_base::DbName;

/// A cycle counts once it has lasted so long. Independent transactions usually commit by then.
const STUCK: Duration = Duration::from_millis(250);
/// How long the databases of a cycle stay tied.
const TIED: Duration = Duration::from_secs(600);
/// A tie delays a request so long at most. The loan ahead of it may be its own program's halt lock.
const TIE_PATIENCE: Duration = Duration::from_millis(1500);

const _: () = assert!(TIE_PATIENCE.as_millis() < LEND_PATIENCE.as_millis());

/// A request for a loan that waits on the primary.
#[derive(Debug)]
struct Waiter {
    db: DbName,
    since: Instant,
}

/// The wait of a process that has the write lock of a lent database.
#[derive(Debug)]
struct Edge {
    /// The id of the loan for which it waits.
    awaited: String,
    since: Instant,
    /// The position of the lent database. A commit shows that its transaction did not wait.
    pos: Pos,
}

#[derive(Debug)]
struct Tie {
    dbs: BTreeSet<DbName>,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Cycles {
    /// By the id of the loan.
    waiters: BTreeMap<String, Waiter>,
    /// By the lent database.
    edges: BTreeMap<DbName, Edge>,
    /// No database is in two of them.
    ties: Vec<Tie>,
}

impl Cycles {
    pub(super) fn arrives(&mut self, db: &DbName, id: &str, now: Instant) {
        self.ties.retain(|tie| now < tie.until);
        let (db, since) = (db.clone(), now);
        self.waiters.insert(id.to_owned(), Waiter { db, since });
    }

    /// Notes that a request has ended, with or without its loan.
    pub(super) fn leaves(&mut self, id: &str) {
        self.waiters.remove(id);
    }

    /// Notes that the writer of a lent database, which is at `pos`, waits for another loan.
    pub(super) fn awaits(&mut self, db: &DbName, pos: Pos, awaited: &str, now: Instant) {
        if (self.edges.get(db)).is_none_or(|edge| edge.awaited != awaited || edge.pos != pos) {
            let edge = Edge {
                awaited: awaited.to_owned(),
                since: now,
                pos,
            };
            self.edges.insert(db.clone(), edge);
        }
    }

    /// Notes that the loan of a database is over.
    pub(super) fn returned(&mut self, db: &DbName) {
        self.edges.remove(db);
    }

    /// Returns whether a request for a lent database is to be refused, and ties its cycle.
    ///
    /// The request for the last name yields. Requests are repeated, so their age would not choose
    /// the same one each time.
    pub(super) fn must_yield(&mut self, db: &DbName, pos: Pos, id: &str, now: Instant) -> bool {
        if self.edges.get(db).is_some_and(|edge| edge.pos != pos) {
            self.edges.remove(db);
        }
        let Some(mut dbs) = self.cycle(db, id, now).filter(|dbs| dbs.last() == Some(db)) else {
            return false;
        };
        for tie in Vec::from_iter(self.ties.extract_if(.., |tie| !tie.dbs.is_disjoint(&dbs))) {
            dbs.extend(tie.dbs);
        }
        let until = now + TIED;
        self.ties.push(Tie { dbs, until });
        true
    }

    /// Returns the databases whose writers lead from a request back to itself.
    fn cycle<'a>(&'a self, mut db: &'a DbName, id: &str, now: Instant) -> Option<BTreeSet<DbName>> {
        let mut dbs = BTreeSet::new();
        loop {
            let edge = (self.edges.get(db)).filter(|edge| now >= edge.since + STUCK)?;
            dbs.insert(db.clone()).then_some(())?;
            if edge.awaited == id {
                return Some(dbs);
            }
            db = &self.waiters.get(&edge.awaited)?.db;
        }
    }

    /// Returns whether a request has its turn among tied databases, or `None` if no tie decides.
    pub(super) fn is_turn_of(
        &self,
        id: &str,
        now: Instant,
        is_lent: impl Fn(&DbName) -> bool,
    ) -> Option<bool> {
        let waiter = self.waiters.get(id)?;
        let tie = self.tie_of(&waiter.db)?;
        if self.has_begun(tie, id) {
            return Some(true);
        }
        let rivals = (self.waiters.iter()).filter(|(_, rival)| tie.dbs.contains(&rival.db));
        let first = rivals.min_by_key(|(_, rival)| rival.since);
        let is_turn = first.is_some_and(|(first, _)| first == id) && !tie.dbs.iter().any(is_lent);
        (is_turn || now < waiter.since + TIE_PATIENCE).then_some(is_turn)
    }

    /// Returns whether another transaction waits for a database that is tied to this one.
    pub(super) fn is_wanted(&self, db: &DbName) -> bool {
        self.tie_of(db).is_some_and(|tie| {
            let mut waiters = self.waiters.iter();
            waiters.any(|(id, waiter)| tie.dbs.contains(&waiter.db) && !self.has_begun(tie, id))
        })
    }

    fn tie_of(&self, db: &DbName) -> Option<&Tie> {
        self.ties.iter().find(|tie| tie.dbs.contains(db))
    }

    /// Returns whether the process of a request has locked one of the tied databases.
    fn has_begun(&self, tie: &Tie, id: &str) -> bool {
        let mut edges = tie.dbs.iter().filter_map(|db| self.edges.get(db));
        edges.any(|edge| edge.awaited == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loans::lending::{Answer, Ask, Lending};

    /// A primary. The id of a loan is its database and its node, such as `a1`.
    struct Primary {
        lending: Lending,
        now: Instant,
        pos: Pos,
    }

    fn db(id: &str) -> DbName {
        id[..1].parse().unwrap()
    }

    impl Primary {
        /// Lends the first of each pair, whose writer then waits for the second.
        fn with(waits: &[(&str, &str)]) -> Primary {
            let mut primary = Primary {
                lending: Lending::default(),
                now: Instant::now(),
                pos: Pos::ZERO,
            };
            for (held, _) in waits {
                assert_eq!(primary.arrive(held), Answer::Revoke);
            }
            for (held, awaited) in waits {
                primary.tell(held, awaited);
                assert_eq!(primary.arrive(awaited), Answer::Wait);
            }
            primary
        }

        /// Has broken a cycle of `a` and `b`, and lends nothing.
        fn with_tie() -> Primary {
            let mut primary = Primary::with(&[("a1", "b1"), ("b2", "a2")]);
            primary.now += STUCK;
            assert_eq!(primary.ask("b1"), Answer::Refuse);
            for id in ["b1", "a2"] {
                primary.lending.borrower_leaves(&db(id), id, primary.now);
            }
            primary.give_back("a1");
            primary.give_back("b2");
            primary
        }

        fn arrive(&mut self, id: &str) -> Answer {
            self.now += Duration::from_micros(1);
            self.lending.borrower_arrives(&db(id), id, self.now);
            self.ask(id)
        }

        fn ask(&mut self, id: &str) -> Answer {
            let ask = Ask {
                db: &db(id),
                id,
                epoch: 1,
                pos: self.pos,
                is_proxied: false,
            };
            let answer = self.lending.ask(ask, self.now, || true);
            assert!(answer != Answer::Revoke || self.lending.revoked(ask.db, id, self.now));
            answer
        }

        fn tell(&mut self, held: &str, awaited: &str) {
            (self.lending).writer_awaits(&db(held), held, self.pos, awaited, self.now);
        }

        fn give_back(&mut self, id: &str) {
            self.lending.reclaim(&db(id), id).unwrap();
            assert!(self.lending.reclaimed(&db(id), id, self.pos, self.now));
        }
    }

    #[test]
    fn exactly_one_request_of_a_cycle_is_refused() {
        for (waits, wanted) in [
            (&[("a1", "b1"), ("b2", "a2")][..], &["b1"][..]),
            (&[("a1", "b1"), ("b2", "c2"), ("c3", "a3")], &["c2"]),
            (&[("a1", "b1"), ("b2", "a2"), ("c3", "b3")], &["b1"]),
        ] {
            let mut primary = Primary::with(waits);
            primary.now += STUCK;
            let mut awaited = Vec::from_iter(waits.iter().map(|(_, awaited)| *awaited));
            awaited.retain(|id| primary.ask(id) == Answer::Refuse);
            assert_eq!(awaited, wanted);
        }
    }

    #[test]
    fn a_borrower_that_names_no_wait_is_in_no_cycle() {
        let mut primary = Primary::with(&[]);
        assert_eq!(
            ["a1", "b2"].map(|id| primary.arrive(id)),
            [Answer::Revoke; 2]
        );
        primary.tell("a1", "b1");
        primary.tell("b9", "a2");
        assert_eq!(["b1", "a2"].map(|id| primary.arrive(id)), [Answer::Wait; 2]);
        primary.now += STUCK;
        assert_eq!(["b1", "a2"].map(|id| primary.ask(id)), [Answer::Wait; 2]);
    }

    #[test]
    fn a_commit_shows_that_the_writers_did_not_wait_for_each_other() {
        let mut primary = Primary::with(&[("a1", "b1"), ("b2", "a2")]);
        primary.pos.txid.0 += 1;
        assert_eq!(primary.ask("a2"), Answer::Wait);
        (primary.pos, primary.now) = (Pos::ZERO, primary.now + STUCK);
        assert_eq!(primary.ask("b1"), Answer::Wait);
    }

    #[test]
    fn the_databases_of_a_cycle_go_to_one_transaction_at_a_time() {
        let mut primary = Primary::with_tie();
        assert_eq!(primary.arrive("a3"), Answer::Revoke);
        assert!(!primary.lending.is_wanted(&db("a")));
        assert_eq!(primary.arrive("b4"), Answer::Wait);
        assert!(primary.lending.is_wanted(&db("a")));
        assert_eq!(primary.arrive("c4"), Answer::Revoke, "it is not tied");
        assert_eq!(primary.arrive("b3"), Answer::Wait);
        primary.tell("a3", "b3");
        assert_eq!(primary.ask("b3"), Answer::Revoke, "it passes b4");
        primary.give_back("a3");
        assert_eq!(primary.arrive("a5"), Answer::Wait);
        primary.give_back("b3");
        assert_eq!(primary.ask("a5"), Answer::Wait, "b4 came first");
        assert_eq!(primary.ask("b4"), Answer::Revoke);
    }

    #[test]
    fn a_tie_delays_no_request_for_long_and_ends() {
        let mut primary = Primary::with_tie();
        assert_eq!(primary.arrive("a3"), Answer::Revoke);
        assert_eq!(primary.arrive("b4"), Answer::Wait);
        primary.now += TIE_PATIENCE;
        assert_eq!(primary.ask("b4"), Answer::Revoke);
        primary.give_back("b4");
        primary.now += TIED;
        assert_eq!(primary.arrive("b5"), Answer::Revoke);
    }
}
