//! Decides which node's copy of each database a new primary starts from, without I/O.
//!
//! A node has *accepted* an epoch once it has on disk everything that the epoch's primary began
//! with.
//!
//! Invariants:
//! - INV-TAKEOVER-1: a node that accepted the newest epoch wins over one that did not, whatever
//!   their TXIDs. Only such nodes hold the commits that a quorum acknowledged in that epoch.
//! - INV-TAKEOVER-2: among those nodes the most advanced copy wins: first by the epoch of its last
//!   transaction, then by TXID. A snapshot carries the epoch that sent it, which began with at
//!   least that state. A compacted range that ends the sender's history carries the epoch that the
//!   sender knows. So a commit that a quorum acknowledged never gets a lower epoch on any node that
//!   has it.
//!   A borrower's commits that no primary has accepted count only between equal copies.
//! - INV-TAKEOVER-3: a database that none of those nodes knows stays unchanged on the winner. No
//!   quorum has acknowledged its rows, and they may outlive their files.
//! - INV-TAKEOVER-4: no quorum has acknowledged a commit of an epoch that none of those nodes has
//!   accepted. So the files of such an epoch give way to the files of rows that it had lost, and
//!   that the winner keeps. If the winner also keeps rows of that epoch, no copy suits both.
//!   Files that only came by a snapshot of such an epoch give way to the longest ones, if rows
//!   may need those. A winner has such files if its last attempt broke off after their fetch.
//! - INV-TAKEOVER-5: the winner reports each database whose rows may lack their files by the last
//!   two rules. It cannot read rows, so it may report a database that lacks none.

use std::collections::{BTreeMap, BTreeSet};

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use crate::epoch_table::Descent;
use litefs_base::DbName;

/// Where a database is on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DbReport {
    pub pos: Pos,
    /// Epoch of its last transaction, or a later one which had it when it began.
    pub epoch: u64,
    /// The epoch in which its last transaction was committed, if the node knows it.
    pub made_in: Option<u64>,
    /// The transactions after this one are a borrower's, and no primary has accepted them.
    pub disowned_after: Option<Txid>,
    /// The transactions after this one are of an epoch that the node has not accepted.
    pub unaccepted_after: Option<Txid>,
    /// Whether responses wait for its last transaction. Only the winner's own report has it.
    pub is_awaited: bool,
}

impl DbReport {
    pub fn new(pos: Pos, epoch: u64) -> DbReport {
        DbReport {
            pos,
            epoch,
            made_in: None,
            disowned_after: None,
            unaccepted_after: None,
            is_awaited: false,
        }
    }

    /// Returns whether this copy may stand for a winning one (INV-LOST-5).
    fn is_same_as(&self, winner: &DbReport) -> bool {
        self.pos == winner.pos
            && match Descent::between(self.made_in, winner.made_in) {
                Descent::Shared => true,
                Descent::Parted => false,
                // The winner would confirm its own commit, which may be a lost one.
                Descent::Unknown => !self.is_awaited || self.epoch == winner.epoch,
            }
    }

    fn rank(&self) -> (u64, Txid, Txid, u64) {
        let epoch = if mutated!(TxidOnly) { 0 } else { self.epoch };
        let accepted = self.disowned_after.unwrap_or(self.pos.txid);
        // For two histories of equal length any order will do, if all nodes use the same.
        let checksum = self.pos.post_apply_checksum.get();
        (epoch, accepted, self.pos.txid, checksum)
    }
}

/// A node's answer to a fence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub node: u64,
    pub accepted_epoch: u64,
    pub databases: BTreeMap<DbName, DbReport>,
    /// The node has more databases, which it cannot read. Their acknowledged commits may be only on
    /// a node that has not answered yet.
    pub is_damaged: bool,
}

/// A database to be fetched before writes are opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    pub db: DbName,
    pub(crate) from: u64,
    pub pos: Pos,
}

/// One try of a winner to have a quorum take nothing older than its epoch (INV-ELECT-1).
#[derive(Debug)]
pub(crate) struct Round {
    own: Report,
    granted: BTreeSet<u64>,
    reports: Vec<Report>,
}

impl Round {
    /// Begins with the winner's own report.
    pub(crate) fn new(own: Report) -> Round {
        Round {
            granted: BTreeSet::from([own.node]),
            own,
            reports: Vec::new(),
        }
    }

    /// Adds another node's report.
    pub(crate) fn heard(&mut self, report: Report) {
        if self.granted.insert(report.node) {
            self.reports.push(report);
        }
    }

    /// Returns whether a node that answered has a database that it cannot read.
    pub(crate) fn is_damaged(&self) -> bool {
        self.reports.iter().chain([&self.own]).any(|r| r.is_damaged)
    }

    /// Returns all reports, the winner's own too.
    pub(crate) fn reports(&self) -> Vec<&Report> {
        self.reports.iter().chain([&self.own]).collect()
    }

    /// Returns the nodes that refuse older epochs.
    pub(crate) fn granted(&self) -> &BTreeSet<u64> {
        &self.granted
    }

    /// Returns what the winner has to fetch before it opens writes.
    pub(crate) fn plan(&self) -> Vec<Wanted> {
        plan(&self.own, &self.reports)
    }

    /// Returns the databases whose newest rows may lack their files (INV-TAKEOVER-5).
    pub(crate) fn doubted_rows(&self) -> Vec<DbName> {
        let (all, wanted, files) = (self.reports(), self.plan(), DbName::files());
        let newest = all.iter().map(|it| it.accepted_epoch).max().unwrap_or(0);
        let source_of = |db: &DbName| {
            let from = wanted.iter().find(|it| it.db == *db).map(|it| it.from);
            all.iter()
                .copied()
                .find(|it| Some(it.node) == from)
                .unwrap_or(&self.own)
        };
        let Some(chosen) = source_of(&files).databases.get(&files) else {
            return Vec::new();
        };
        let is_known = |db: &DbName| {
            (all.iter()).any(|it| it.accepted_epoch == newest && it.databases.contains_key(db))
        };
        // Within the newest accepted epoch there is one history, and the longest files suit all
        // rows.
        let is_later = |it: &DbReport| it.epoch > newest || it.unaccepted_after.is_some();
        let has_forked = (all.iter().flat_map(|it| it.databases.values())).any(is_later);
        let is_doubted = |db: &&DbName| {
            let source = source_of(db);
            let Some(rows) = source.databases.get(*db) else {
                return false;
            };
            let came_together = (source.databases.get(&files))
                .is_some_and(|it| it.pos == chosen.pos && it.epoch == rows.epoch);
            (has_forked || !is_known(db) || !is_known(&files)) && !came_together
        };
        let names = BTreeSet::from_iter(all.iter().flat_map(|it| it.databases.keys()));
        let rows = names.into_iter().filter(|db| !db.is_files());
        rows.filter(is_doubted).cloned().collect()
    }
}

/// Returns the databases that `own` has to fetch, each with its source.
fn plan(own: &Report, others: &[Report]) -> Vec<Wanted> {
    let all = || others.iter().chain([own]);
    let newest = all().map(|r| r.accepted_epoch).max().unwrap_or(0);
    let mut best: BTreeMap<&DbName, (DbReport, u64)> = BTreeMap::new();
    let has_say = |r: &&Report| r.accepted_epoch == newest || mutated!(TxidOnly);
    for report in all().filter(has_say) {
        for (db, standing) in &report.databases {
            let entry = best.entry(db).or_insert((*standing, report.node));
            // Among equals, prefer ours, which needs no fetch, and then one with a known epoch.
            let order = |it: &DbReport, node| (it.rank(), node == own.node, it.made_in.is_some());
            let is_better = order(standing, report.node) > order(&entry.0, entry.1);
            if is_better && !mutated!(FirstReport) {
                *entry = (*standing, report.node);
            }
        }
    }
    let (files, sources) = (DbName::files(), Vec::from_iter(all().filter(has_say)));
    if let Some(older) = files_of_kept_rows(&best, &sources, newest) {
        best.entry(&files).and_modify(|it| *it = older);
    }
    best.into_iter()
        .filter(|(db, (standing, from))| {
            *from != own.node && !(own.databases.get(*db)).is_some_and(|s| s.is_same_as(standing))
        })
        .map(|(db, (standing, from))| Wanted {
            db: db.clone(),
            from,
            pos: standing.pos,
        })
        .collect()
}

/// Returns a copy of the files that suits the best rows, and its node, if the best files do not
/// (INV-TAKEOVER-4).
fn files_of_kept_rows(
    best: &BTreeMap<&DbName, (DbReport, u64)>,
    sources: &[&Report],
    accepted_epoch: u64,
) -> Option<(DbReport, u64)> {
    let files = DbName::files();
    let (later, holder) = best.get(&files)?;
    let holder = sources.iter().find(|it| it.node == *holder)?;
    let rows = || best.iter().filter(|(db, _)| !db.is_files());
    let is_lacking = |db, it: &DbReport| holder.databases.get(db).map(|it| it.pos) != Some(it.pos);
    let is_only_copied = |it: &DbReport| {
        it.epoch > accepted_epoch && it.made_in.is_some_and(|epoch| epoch <= accepted_epoch)
    };
    let is_older = |it: &DbReport| {
        it.unaccepted_after.is_none() && (it.epoch <= accepted_epoch || is_only_copied(it))
    };
    let needs_older = rows().any(|(db, (it, _))| is_older(it) && is_lacking(*db, it));
    // A longer copy has all that the later epoch began with, and so each acknowledged commit.
    let began_with = match later.unaccepted_after {
        None if is_only_copied(later) && !mutated!(CopiedFilesWin) => later.pos.txid,
        Some(txid) if rows().all(|(_, (it, _))| is_older(it)) && !mutated!(LaterFilesWin) => txid,
        _ => return None,
    };
    let is_longer = |it: &DbReport| it.disowned_after.unwrap_or(it.pos.txid) > began_with;
    (sources.iter())
        .filter_map(|report| Some((*report.databases.get(&files)?, report.node)))
        .filter(|(it, _)| needs_older && it.made_in == Some(accepted_epoch) && is_longer(it))
        .max_by_key(|(it, _)| (it.disowned_after.unwrap_or(it.pos.txid), it.rank()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_ltx::Checksum;

    fn standing(epoch: u64, txid: u64) -> DbReport {
        let pos = Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(epoch << 32 | txid),
        };
        DbReport::new(pos, epoch)
    }

    fn report(node: u64, accepted_epoch: u64, databases: &[(&str, u64, u64)]) -> Report {
        let of = |(name, epoch, txid): &(&str, u64, u64)| {
            (name.parse().unwrap(), standing(*epoch, *txid))
        };
        Report {
            node,
            accepted_epoch,
            databases: databases.iter().map(of).collect(),
            is_damaged: false,
        }
    }

    #[test]
    fn one_damaged_report_marks_the_round_as_damaged() {
        let mut round = Round::new(report(1, 3, &[]));
        assert!(!round.is_damaged());
        round.heard(Report {
            is_damaged: true,
            ..report(2, 3, &[])
        });
        assert!(round.is_damaged());
    }

    fn fetched(own: &Report, others: &[Report]) -> Vec<(String, u64, u64)> {
        plan(own, others)
            .iter()
            .map(|w| (w.db.to_string(), w.from, w.pos.txid.0))
            .collect()
    }

    #[test]
    fn the_most_advanced_copy_wins_for_each_database() {
        let own = report(1, 3, &[("a", 3, 10), ("b", 3, 7)]);
        let other = report(2, 3, &[("a", 3, 9), ("b", 3, 8), ("c", 3, 1)]);
        assert_eq!(
            fetched(&own, &[other]),
            [("b".into(), 2, 8), ("c".into(), 2, 1)]
        );
    }

    #[test]
    fn a_later_epoch_is_right_over_a_longer_history() {
        let own = report(1, 3, &[("a", 3, 100)]);
        assert_eq!(
            fetched(&own, &[report(2, 3, &[("a", 4, 95)])]),
            [("a".into(), 2, 95)],
            "followed a later epoch"
        );
        assert_eq!(
            fetched(&own, &[report(2, 5, &[("a", 3, 90)])]),
            [("a".into(), 2, 90)],
            "accepted one in which nothing was written yet"
        );
    }

    #[test]
    fn a_node_that_did_not_accept_the_newest_epoch_is_ignored() {
        let own = report(1, 5, &[("a", 5, 10)]);
        let stale = report(2, 4, &[("a", 4, 900), ("own", 4, 3)]);
        assert_eq!(fetched(&own, &[stale]), []);
    }

    #[test]
    fn another_commit_at_the_same_position_is_fetched() {
        let at = |node, epoch, made_in, is_awaited| {
            let mut report = report(node, epoch, &[("a", 3, 10)]);
            for it in report.databases.values_mut() {
                (it.epoch, it.made_in, it.is_awaited) = (epoch, made_in, is_awaited);
            }
            report
        };
        for (theirs, is_awaited, count) in [
            (Some(4), false, 1),
            (Some(3), true, 0),
            (None, false, 0),
            (None, true, 1),
        ] {
            let fetched = fetched(&at(1, 3, Some(3), is_awaited), &[at(2, 4, theirs, false)]);
            assert_eq!(fetched.len(), count, "{theirs:?} {is_awaited}");
        }
        let others = [at(2, 4, None, false), at(3, 4, Some(4), false)];
        let own = at(1, 3, Some(3), false);
        assert_eq!(fetched(&own, &others), [("a".into(), 3, 10)]);
    }

    #[test]
    fn commits_that_no_primary_has_accepted_win_only_between_equal_copies() {
        let mut own = report(1, 3, &[("a", 3, 13)]);
        (own.databases.values_mut()).for_each(|it| it.disowned_after = Some(Txid(10)));
        assert_eq!(fetched(&own, &[report(2, 3, &[("a", 3, 10)])]), []);
        let other = report(2, 3, &[("a", 3, 11)]);
        assert_eq!(fetched(&own, &[other]), [("a".into(), 2, 11)]);
    }

    #[test]
    fn rows_that_come_back_bring_their_files() {
        use litefs_base::FILES_DB;
        let with = |node, rows: (u64, u64), files: (u64, u64)| {
            let mut report = report(
                node,
                2,
                &[("a", rows.0, rows.1), (FILES_DB, files.0, files.1)],
            );
            let it = report.databases.get_mut(&DbName::files()).unwrap();
            it.made_in = Some(files.0);
            it.unaccepted_after = (files.0 == 3).then_some(Txid(50));
            report
        };
        let source_of_files = |former: &Report, follower: &Report| {
            let wanted = plan(&report(9, 0, &[]), &[former.clone(), follower.clone()]);
            wanted.iter().find(|it| it.db.is_files()).unwrap().from
        };
        let (former, follower) = (with(1, (2, 12), (2, 52)), with(2, (2, 10), (3, 60)));
        assert_eq!(fetched(&former, std::slice::from_ref(&follower)), []);
        assert_eq!(source_of_files(&former, &follower), 1);
        for (former, follower, why) in [
            (&with(1, (2, 12), (2, 49)), &follower, "may lack a file"),
            (&with(1, (2, 12), (2, 50)), &follower, "has no other file"),
            (&with(1, (2, 10), (2, 52)), &follower, "has no other row"),
            (&former, &with(2, (3, 11), (3, 60)), "loses its rows"),
        ] {
            assert_eq!(source_of_files(former, follower), 2, "the first {why}");
        }
    }

    #[test]
    fn files_from_an_attempt_that_broke_off_give_way_to_longer_ones() {
        use litefs_base::FILES_DB;
        let with = |node, databases: &[_], made_in| {
            let mut report = report(node, 3, databases);
            report.databases.get_mut(&DbName::files()).unwrap().made_in = made_in;
            report
        };
        let takes_files = |own_made_in, rows_txid, files_txid| {
            // The files and `b` came as snapshots in epoch 4.
            let own = with(
                1,
                &[("a", 3, 33), ("b", 4, 7), (FILES_DB, 4, 29)],
                own_made_in,
            );
            let other = with(
                2,
                &[("a", 3, rows_txid), (FILES_DB, 3, files_txid)],
                Some(3),
            );
            plan(&own, &[other]).iter().any(|it| it.db.is_files())
        };
        assert!(takes_files(Some(3), 45, 30));
        assert!(!takes_files(Some(3), 45, 28), "they may lack a file");
        assert!(!takes_files(Some(3), 33, 30), "no row needs them");
        assert!(!takes_files(None, 45, 30), "ours may have later commits");
    }

    #[test]
    fn nothing_is_fetched_that_is_here() {
        let own = report(2, 5, &[("a", 5, 10)]);
        let same = report(1, 5, &[("a", 5, 10)]);
        assert_eq!(fetched(&own, std::slice::from_ref(&same)), []);
        // This node accepted an older epoch, but has the same copy.
        let own = report(2, 4, &[("a", 5, 10), ("mine", 4, 1)]);
        assert_eq!(fetched(&own, &[same]), []);
    }
}
