//! Remembers when each database last moved, so that a list of positions can leave the others out.
//!
//! Each replica asks the primary for such a list every few seconds (`freshness`). The whole list of
//! 10,000 databases has half a megabyte.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use tokio::time::Instant;

use litefs_base::{Changes, DbName};

/// How long a series lasts. The whole lists of the next one drop the databases that were removed.
const SERIES: Duration = Duration::from_secs(600);

/// The moves during a series of lists. Each list has a name, which only this node reads.
pub(super) struct Moves {
    epoch: u64,
    began: Instant,
    /// Random, because a static primary keeps its epoch over a restart.
    series: u64,
    changes: Changes,
    /// The number of the last list.
    list_no: u64,
    /// The number of the first list that has the last move of each database.
    list_nos: HashMap<DbName, u64>,
    by_list: BTreeSet<(u64, Option<DbName>)>,
}

impl Moves {
    /// Begins a series. `changes` must be older than its first list.
    pub(super) fn new(epoch: u64, changes: Changes) -> Moves {
        Moves {
            epoch,
            began: Instant::now(),
            series: RandomState::new().hash_one(epoch),
            changes,
            list_no: 0,
            list_nos: HashMap::new(),
            by_list: BTreeSet::new(),
        }
    }

    pub(super) fn goes_on_in(&self, epoch: u64) -> bool {
        self.epoch == epoch && self.began.elapsed() < SERIES
    }

    /// Begins the next list, and returns its name. The caller reads the positions afterwards.
    pub(super) fn next_list(&mut self) -> String {
        self.list_no += 1;
        for db in self.changes.take() {
            if let Some(old) = self.list_nos.insert(db.clone(), self.list_no) {
                self.by_list.remove(&(old, Some(db.clone())));
            }
            self.by_list.insert((self.list_no, Some(db)));
        }
        format!("{:x}-{}", self.series, self.list_no)
    }

    /// Returns the databases that have moved since a list began, if that list is of this series.
    pub(super) fn since(&self, list: &str) -> Option<Vec<DbName>> {
        let no = list.strip_prefix(&format!("{:x}-", self.series))?;
        let no = no.parse().ok().filter(|no: &u64| *no < self.list_no)?;
        let later = self.by_list.range((no + 1, None)..);
        Some(later.filter_map(|(_, db)| db.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use litefs_base::ChangeHub;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_series_ends_with_its_epoch_and_with_time() {
        let moves = Moves::new(1, ChangeHub::new().subscribe());
        assert!(moves.goes_on_in(1) && !moves.goes_on_in(2));
        tokio::time::advance(SERIES).await;
        assert!(!moves.goes_on_in(1));
    }

    #[test]
    fn a_list_of_another_series_or_of_the_future_has_no_moves_since() {
        let hub = ChangeHub::new();
        let [mut ours, mut earlier] = [(); 2].map(|()| Moves::new(1, hub.subscribe()));
        let first = ours.next_list();
        hub.publish(&"a".parse().unwrap());
        let second = ours.next_list();
        assert_eq!(ours.since(&first), Some(vec!["a".parse().unwrap()]));
        let far = format!("{:x}-{}", ours.series, u64::MAX);
        for unknown in [&earlier.next_list(), &second, &far, "", "-"] {
            assert_eq!(ours.since(unknown), None, "{unknown}");
        }
    }
}
