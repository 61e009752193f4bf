//! Makes the summary of a status, whose cost does not grow with nodes times databases.
//!
//! The verdict and the findings come from the code of the whole status. They need the databases
//! that are behind, and one of each durability. The primary chooses those, and the ones to show.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use litefs_ltx::Checksum;

use super::{Answer, Desk, size_of_db};
use crate::ask;
use litefs_api::status::{DbCopy, Detail, NodeStatus, Status};
use litefs_api::summary::{Choice, Counters, DbCounts, Pick, is_match};
use litefs_base::DbName;

/// Up to so many databases, a summary is made of all.
const MAX_WHOLE_COUNT: usize = 100;
/// How many databases each reason for a choice adds.
const CHOSEN_COUNT: usize = 25;

/// A database on the node that chooses.
struct Candidate {
    name: DbName,
    txid: u64,
    committed_ms: i64,
    bytes: u64,
    /// The most transactions of it that a connected replica lacks.
    behind_count: u64,
}

impl Desk {
    pub(crate) async fn summarize(&self, text: &str) -> Status {
        let primary_url = self.target.borrow().clone();
        let of_primary = match primary_url.filter(|_| !self.ports.node.is_known_as_primary()) {
            Some(url) => ask::choice(&self.peers, &url, text).await.ok(),
            None => None,
        };
        // The primary is silent, or it is this node.
        let choice = of_primary.unwrap_or_else(|| self.choose(text));
        let mut status = self.gather(Detail::Summary, choice.pick.as_ref()).await;
        status.database_counts = Some(choice.counts);
        status.databases.retain(|db| is_match(&db.name, text));
        // With a primary, the copies that are not listed have caught up.
        let primary = status.primary.as_ref();
        let is_notable =
            |copy: &DbCopy| copy.behind != Some(0) || copy.differs || Some(&copy.node) == primary;
        for db in &mut status.databases {
            db.copies.retain(is_notable);
        }
        status
    }

    pub(crate) fn choose(&self, text: &str) -> Choice {
        let all = self.databases(|_| true);
        let published = all.iter().map(|db| (db, db.published()));
        let mut candidates: Vec<Candidate> = published
            .filter(|(_, at)| at.pos.txid.0 > 0 && at.pos.post_apply_checksum != Checksum::EMPTY)
            .map(|(db, at)| Candidate {
                name: db.name().clone(),
                txid: at.pos.txid.0,
                committed_ms: at.timestamp_ms,
                bytes: size_of_db(db),
                behind_count: 0,
            })
            .collect();
        // Acknowledgements wait for this lock, so it is held for one database at a time.
        for db in &mut candidates {
            let least = self.replicas.least_acked_txid(&db.name);
            db.behind_count = db.txid.saturating_sub(least.unwrap_or(db.txid));
        }
        let state = self.election.as_ref().map(|e| e.cluster.view().state);
        let own_levels = state.iter().flat_map(|state| &state.databases);
        let by_level: BTreeMap<String, &str> = own_levels
            .map(|(db, level)| (litefs_config::show_durability(*level), db.as_str()))
            .collect();
        choose(&candidates, text, by_level.into_values())
    }

    pub(super) fn counters(&self) -> Counters {
        let waits = self.election.as_ref().map(|e| e.quorum.waits.totals());
        let (wait_count, wait_us) = waits.unwrap_or_default();
        let requests = self.front.requests().unwrap_or_default();
        Counters {
            commit_count: self.ports.node.role.commit_count.load(Ordering::Relaxed),
            sent_bytes: litefs_stream::frame::sent_len(),
            wait_count,
            wait_us,
            request_count: requests.response_count,
            error_count: requests.error_count,
            success_count: requests.success_count,
            forwarded_count: requests.forwarded_count,
            request_us: requests.response_us,
        }
    }
}

fn choose<'a>(all: &'a [Candidate], text: &str, also: impl Iterator<Item = &'a str>) -> Choice {
    let first = |some: &[&'a Candidate], key: fn(&Candidate) -> i128| {
        let mut sorted = some.to_vec();
        sorted.sort_by_key(|db| (Reverse(key(db)), &db.name));
        (sorted.into_iter().take(CHOSEN_COUNT)).map(|db| db.name.as_str())
    };
    let behind = Vec::from_iter(all.iter().filter(|db| db.behind_count > 0));
    let matching = Vec::from_iter(all.iter().filter(|db| is_match(db.name.as_str(), text)));
    let mut names = BTreeSet::from_iter(also);
    // A replica that is stuck lacks many commits of a busy database, or an old one of a quiet one.
    names.extend(first(&behind, |db| db.behind_count.into()));
    names.extend(first(&behind, |db| -i128::from(db.committed_ms)));
    // A node that has lost its stream lacks the newest commits.
    names.extend(first(&Vec::from_iter(all), |db| db.committed_ms.into()));
    names.extend(first(&Vec::from_iter(all), |db| db.bytes.into()));
    // A name that was typed in full must show, however many others contain it.
    names.extend(first(&matching, |db| -(db.name.as_str().len() as i128)));
    Choice {
        pick: (all.len() > MAX_WHOLE_COUNT).then(|| Pick::of(names)),
        counts: DbCounts {
            all: all.len(),
            matching: matching.len(),
            behind: behind.len(),
            bytes: Some(all.iter().map(|db| db.bytes).sum()),
        },
    }
}

/// Returns the round trips from the primary to its replicas in milliseconds, by id.
pub(super) fn trips_of_primary(own: &NodeStatus, answers: &[Answer]) -> BTreeMap<String, u64> {
    let heard = answers.iter().filter_map(|(_, it)| it.as_ref().ok());
    let primaries = heard.chain([own]).filter(|node| node.is_primary);
    let primary = primaries.max_by_key(|node| node.epoch);
    let replicas = primary.into_iter().flat_map(|node| &node.replicas);
    let connected = replicas.filter(|replica| replica.is_connected);
    (connected.filter_map(|it| Some((it.id.clone(), it.round_trip_ms?)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(count: i64) -> Vec<Candidate> {
        let candidate = |no| Candidate {
            name: format!("{no}.db").parse().unwrap(),
            txid: 1000,
            committed_ms: no,
            bytes: 4096,
            behind_count: 0,
        };
        (0..count).map(candidate).collect()
    }

    #[test]
    fn a_summary_of_few_databases_has_them_all() {
        assert_eq!(choose(&candidates(100), "", [].into_iter()).pick, None);
    }

    #[test]
    fn stuck_databases_are_chosen_although_thousands_are_a_moment_behind() {
        let mut all = candidates(10_000);
        all[5000..].iter_mut().for_each(|db| db.behind_count = 2);
        (all[777].behind_count, all[7777].behind_count) = (1, 500);
        all[3333].bytes += 1;
        let choice = choose(&all, "12.DB", ["4000.db"].into_iter());
        let counts = choice.counts;
        assert_eq!((counts.all, counts.matching), (10_000, 100));
        assert_eq!(counts.behind, 5001);
        assert_eq!(counts.bytes, Some(40_960_001));
        let pick = choice.pick.unwrap();
        for name in [
            "777.db", "7777.db", "9999.db", "12.db", "4000.db", "3333.db",
        ] {
            assert!(pick.has(name), "{name}");
        }
        assert!(all.iter().filter(|db| pick.has(db.name.as_str())).count() <= 126);
    }
}
