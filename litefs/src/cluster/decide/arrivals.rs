//! Tracks the bytes that travel to replicas, so that a large commit waits while they keep arriving.
//!
//! The wait stays bounded. A replica that takes the same pages again and again stops counting once
//! it has got several times the size of the database.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::base::DbName;

/// A replica may get this many times the database during one commit, and [`BACKLOG_LEN`] more.
const COPIES: u64 = 4;
const BACKLOG_LEN: u64 = 64 << 20;

/// What the connection to each replica has taken. Times count from a fixed moment.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(HashMap<DbName, HashMap<u64, Arrived>>);

#[derive(Debug, Default)]
struct Arrived {
    total_len: u64,
    last_at: Duration,
}

/// The wait of one commit.
#[derive(Debug)]
pub(crate) struct Wait {
    /// The longest pause between two bytes.
    pub(crate) patience: Duration,
    max_len: u64,
    /// Each replica's total when the commit first looked at it.
    first_lens: HashMap<u64, u64>,
}

impl Wait {
    /// Begins the wait for a commit to a database of `db_len` bytes.
    pub(crate) fn new(patience: Duration, db_len: u64) -> Wait {
        Wait {
            patience,
            max_len: COPIES * db_len + BACKLOG_LEN,
            first_lens: HashMap::new(),
        }
    }
}

impl Arrivals {
    /// Notes that the connection to a node has taken bytes of a database.
    pub(crate) fn add(&mut self, node: u64, db: &DbName, len: u64, now: Duration) {
        let of_db = self.0.entry(db.clone()).or_default();
        let arrived = of_db.entry(node).or_default();
        arrived.total_len += len;
        arrived.last_at = now;
    }

    /// Returns the nodes that a commit should still wait for.
    pub(crate) fn receivers(&self, db: &DbName, wait: &mut Wait, now: Duration) -> BTreeSet<u64> {
        let mut receivers = BTreeSet::new();
        for (node, arrived) in self.0.get(db).into_iter().flatten() {
            let first_len = *wait.first_lens.entry(*node).or_insert(arrived.total_len);
            if now < arrived.last_at + wait.patience
                && arrived.total_len - first_len <= wait.max_len
            {
                receivers.insert(*node);
            }
        }
        receivers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_commit_waits_for_a_node_until_its_bytes_pause() {
        let (db, other) = ("a.db".parse().unwrap(), "b.db".parse().unwrap());
        let (mut arrivals, mut wait) = (Arrivals::default(), Wait::new(at(5), 20 << 20));
        arrivals.add(8, &db, 250_000, at(0));
        for second in 5..80 {
            arrivals.add(7, &db, 250_000, at(second));
            arrivals.add(9, &other, 250_000, at(second));
            assert_eq!(arrivals.receivers(&db, &mut wait, at(second)), [7].into());
        }
        assert_eq!(arrivals.receivers(&db, &mut wait, at(83)), [7].into());
        assert_eq!(arrivals.receivers(&db, &mut wait, at(84)), [].into());
    }

    #[test]
    fn a_node_that_gets_the_database_again_and_again_does_not_hold_a_commit_for_good() {
        let db = "a.db".parse().unwrap();
        let (mut arrivals, mut wait) = (Arrivals::default(), Wait::new(at(5), 100 << 20));
        let copies = (0..100).take_while(|second| {
            arrivals.add(7, &db, 100 << 20, at(*second));
            !arrivals.receivers(&db, &mut wait, at(*second)).is_empty()
        });
        assert_eq!(copies.count(), 5);
    }
}
