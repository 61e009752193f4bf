//! Chooses the voter to which an ill primary gives its role.

use std::collections::BTreeSet;

use super::members::is_quorum;
use litefs_base::illness::Cause;

/// The search for a successor among the voters that answer.
pub struct Search<'a> {
    /// The voters: two sets while they change.
    sets: &'a [BTreeSet<u64>],
    /// The nodes that can write a vote.
    voting: BTreeSet<u64>,
    /// The candidates that are well, the nearest first.
    well: Vec<u64>,
}

impl Search<'_> {
    pub fn new(sets: &[BTreeSet<u64>]) -> Search<'_> {
        Search {
            sets,
            voting: BTreeSet::new(),
            well: Vec::new(),
        }
    }

    pub fn hear(&mut self, id: u64, illness: Option<Cause>, is_candidate: bool) {
        if illness.is_none_or(Cause::can_vote) {
            self.voting.insert(id);
        }
        let stays = self.sets.last().is_some_and(|set| set.contains(&id));
        if illness.is_none() && is_candidate && stays {
            self.well.push(id);
        }
    }

    pub fn is_any_well(&self) -> bool {
        !self.well.is_empty()
    }

    /// Returns a voter that is well, if a majority can elect it. Without that, a transfer would
    /// leave no primary at all.
    pub fn successor(&self) -> Option<u64> {
        let first = self.well.first().copied();
        first.filter(|_| is_quorum(self.sets, &self.voting))
    }
}

#[cfg(test)]
mod tests {
    use super::Cause::{DiskFull, DiskHung, DiskReadOnly, Program};
    use super::*;

    #[test]
    fn the_role_goes_only_to_a_well_candidate_that_a_majority_can_elect() {
        let sets = [BTreeSet::from([1, 2, 3])];
        for (own, others, expected) in [
            (DiskHung, &[(2, None, true), (3, None, true)][..], Some(2)),
            (DiskHung, &[(2, None, false), (3, None, true)], Some(3)),
            (
                DiskHung,
                &[(2, Some(Program), true), (3, None, true)],
                Some(3),
            ),
            (
                DiskHung,
                &[(2, Some(DiskReadOnly), true), (3, None, true)],
                None,
            ),
            (DiskReadOnly, &[(3, None, true)], None),
            (DiskFull, &[(3, None, true)], Some(3)),
            (Program, &[(2, Some(Program), true), (3, None, false)], None),
        ] {
            let mut search = Search::new(&sets);
            search.hear(1, Some(own), true);
            for (id, illness, is_candidate) in others {
                search.hear(*id, *illness, *is_candidate);
            }
            assert_eq!(search.successor(), expected, "{own:?} {others:?}");
        }
    }
}
