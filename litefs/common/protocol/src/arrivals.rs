//! Tracks the bytes that travel to replicas, so that a large commit waits while they keep arriving.
//!
//! The wait stays bounded, in bytes and in time. The bytes that a replica gets may be those of a
//! snapshot that the commit does not need, or the same pages again and again.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use litefs_base::DbName;

/// A replica may get this much during one commit: the largest record, and as much before it.
const RECORDS_LEN: u64 = 128 << 20;
/// It may also get the database this many times, if the commit travels as a snapshot.
const COPIES: u64 = 4;
/// No bytes hold a commit for longer. Its program has the write lock, and cannot be killed.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// What the connection to each replica has taken. Times count from a fixed moment.
#[derive(Debug, Default)]
pub struct Arrivals {
    by_db: HashMap<DbName, HashMap<u64, Arrived>>,
    /// When idle and dropped databases were last forgotten.
    swept_at: Duration,
}

#[derive(Debug, Default)]
struct Arrived {
    total_len: u64,
    last_at: Duration,
}

/// The wait of one commit.
#[derive(Debug)]
pub struct Wait {
    /// The longest pause between two bytes.
    pub patience: Duration,
    /// The size of the database if the commit travels as a snapshot, otherwise 0.
    pub snapshot_len: u64,
    until: Duration,
    /// Each replica's total when the commit first looked at it.
    first_lens: HashMap<u64, u64>,
}

impl Wait {
    /// Begins the wait for a commit.
    pub fn new(patience: Duration, now: Duration) -> Wait {
        Wait {
            patience,
            snapshot_len: 0,
            until: now + MAX_WAIT,
            first_lens: HashMap::new(),
        }
    }
}

impl Arrivals {
    /// Notes that the connection to a node has taken bytes of a database.
    pub fn add(&mut self, node: u64, db: &DbName, len: u64, now: Duration) {
        if now >= self.swept_at + MAX_WAIT {
            self.swept_at = now;
            self.by_db.retain(|_, of_db| {
                of_db.retain(|_, arrived| now < arrived.last_at + MAX_WAIT);
                !of_db.is_empty()
            });
        }
        let of_db = self.by_db.entry(db.clone()).or_default();
        let arrived = of_db.entry(node).or_default();
        arrived.total_len += len;
        arrived.last_at = now;
    }

    /// Returns the nodes that a commit should still wait for.
    pub fn receivers(&self, db: &DbName, wait: &mut Wait, now: Duration) -> BTreeSet<u64> {
        let mut receivers = BTreeSet::new();
        let max_len = RECORDS_LEN + COPIES * wait.snapshot_len;
        for (node, arrived) in self.by_db.get(db).into_iter().flatten() {
            let first_len = *wait.first_lens.entry(*node).or_insert(arrived.total_len);
            if now < wait.until.min(arrived.last_at + wait.patience)
                && arrived.total_len.saturating_sub(first_len) <= max_len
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
        let (mut arrivals, mut wait) = (Arrivals::default(), Wait::new(at(5), at(0)));
        arrivals.add(8, &db, 250_000, at(0));
        for second in 5..80 {
            arrivals.add(7, &db, 250_000, at(second));
            arrivals.add(9, &other, 250_000, at(second));
            assert_eq!(arrivals.receivers(&db, &mut wait, at(second)), [7].into());
        }
        assert_eq!(arrivals.receivers(&db, &mut wait, at(83)), [7].into());
        assert_eq!(arrivals.receivers(&db, &mut wait, at(84)), [].into());
    }

    /// Returns for how many seconds a commit waits for a node that gets `rate` bytes in each.
    fn seconds_waited(snapshot_len: u64, rate: u64) -> usize {
        let db = "a.db".parse().unwrap();
        let (mut arrivals, mut wait) = (Arrivals::default(), Wait::new(at(5), at(0)));
        wait.snapshot_len = snapshot_len;
        let seconds = (0..10_000).take_while(|second| {
            arrivals.add(7, &db, rate, at(*second));
            !arrivals.receivers(&db, &mut wait, at(*second)).is_empty()
        });
        seconds.count()
    }

    #[test]
    fn the_wait_is_bounded_in_bytes_and_in_time() {
        assert_eq!(seconds_waited(0, 1 << 20), 129);
        assert_eq!(seconds_waited(100 << 20, 100 << 20), 6);
        assert_eq!(seconds_waited(0, 250_000), 300);
        assert_eq!(seconds_waited(1 << 30, 250_000), 300);
    }

    #[test]
    fn a_database_without_bytes_is_forgotten() {
        let mut arrivals = Arrivals::default();
        arrivals.add(7, &"dropped.db".parse().unwrap(), 1, at(0));
        arrivals.add(7, &"a.db".parse().unwrap(), 1, MAX_WAIT);
        assert_eq!(arrivals.by_db.len(), 1);
    }
}
