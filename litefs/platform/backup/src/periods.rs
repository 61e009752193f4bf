//! Remembers which cluster wrote the backup when, so that each can tell its uploads from a copy's.
//!
//! A *period* is the generations of the claim in which one cluster had it without a break. It may
//! continue an earlier period: that of the cluster which it has recovered, or its own last one. The
//! writer's own uploads are those of the newest period, and of all that it continues.

use serde::{Deserialize, Serialize};

/// The writers of older periods are forgotten, and count as another cluster's.
const KEPT_COUNT: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OwnerPeriod {
    /// Its first generation. It ends where the next period begins.
    from: u32,
    /// The id of its cluster. Empty for a copy that has the id of its original.
    cluster: String,
    /// A generation of the period that it continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    continues: Option<u32>,
}

/// Oldest first. Empty while only one cluster has written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct OwnerPeriods(Vec<OwnerPeriod>);

/// The relation of a new owner of the claim to the earlier writers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Past {
    /// It was filled from the backup, and goes on in the last writer's place.
    Recovered,
    /// This process had the claim up to this generation.
    Until(u32),
    /// Only the id of the cluster can tell.
    Unknown,
}

impl OwnerPeriods {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn index_of(&self, generation: u32) -> Option<usize> {
        self.0.iter().rposition(|period| period.from <= generation)
    }

    fn push(&mut self, from: u32, cluster: &str, continues: Option<u32>) {
        self.0.retain(|period| period.from < from);
        let cluster = cluster.to_owned();
        self.0.push(OwnerPeriod {
            from,
            cluster,
            continues,
        });
    }

    /// Begins the period of `cluster` with a generation. `former` names the cluster that had the
    /// claim, and the generation from which on it had it, if no period says so.
    pub(crate) fn begin(&mut self, from: u32, cluster: &str, past: Past, former: (u32, &str)) {
        if self.is_empty() {
            self.push(former.0, former.1, None);
        }
        let continues = match past {
            Past::Recovered => Some(from - 1),
            Past::Until(last) => {
                // A copy of a volume has passed for a successor, so it has no period yet.
                if let Some(index) = self.index_of(last)
                    && self.0.get(index + 1).map_or(from, |next| next.from) > last + 1
                {
                    let copy = OwnerPeriod {
                        from: last + 1,
                        cluster: String::new(),
                        continues: Some(last),
                    };
                    self.0.insert(index + 1, copy);
                }
                Some(last)
            }
            Past::Unknown => self
                .0
                .iter()
                .rfind(|it| it.cluster == cluster)
                .map(|it| it.from),
        };
        self.push(from, cluster, continues);
        self.0.drain(..self.0.len().saturating_sub(KEPT_COUNT));
    }

    /// Returns whether the newest period is that of a generation, or continues it.
    pub(crate) fn is_own(&self, generation: u32) -> bool {
        let earlier = |index: &usize| {
            let found = self.index_of(self.0[*index].continues?)?;
            (found < *index).then_some(found)
        };
        let wanted = self.index_of(generation);
        std::iter::successors(self.0.len().checked_sub(1), earlier).any(|it| Some(it) == wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(periods: &OwnerPeriods) -> Vec<u32> {
        Vec::from_iter([5, 15, 25, 35].into_iter().filter(|it| periods.is_own(*it)))
    }

    #[test]
    fn each_cluster_keeps_its_own_generations_through_take_overs() {
        let mut periods = OwnerPeriods::default();
        periods.begin(10, "b", Past::Recovered, (0, "a"));
        periods.begin(20, "a", Past::Unknown, (0, "b"));
        assert_eq!(own(&periods), [5, 25, 35]);
        periods.begin(30, "b", Past::Unknown, (20, "a"));
        assert_eq!(own(&periods), [5, 15, 35]);
    }

    #[test]
    fn an_original_tells_the_generations_of_a_copy_that_has_its_id() {
        let mut periods = OwnerPeriods::default();
        periods.begin(20, "a", Past::Until(9), (0, "a"));
        assert_eq!(own(&periods), [5, 25, 35]);
        periods.begin(30, "a", Past::Until(19), (20, "a"));
        assert_eq!(own(&periods), [5, 15, 35]);
    }
}
