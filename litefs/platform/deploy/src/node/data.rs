//! Answers a deploy's questions about the databases, and waits until a majority has them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use litefs_ltx::{Pos, Txid};

use crate::history::{Baseline, Open};
use litefs_base::DbName;
use litefs_cluster::election::Election;
use litefs_db::{Db, DbError};
use litefs_rpc::cluster::{Overview, show_id};
use litefs_store::Store;
use litefs_stream::replicas::Replicas;

pub(super) type Positions = BTreeMap<DbName, Pos>;

/// Returns the application's databases, also those that were lately removed.
pub(super) fn all(store: &Store) -> Vec<Arc<Db>> {
    store.matching(|db| !crate::is_probe(db.name().as_str()))
}

pub(super) fn len(db: &Db) -> u64 {
    let at = db.published();
    u64::from(at.page_count) * u64::from(at.page_size)
}

/// Returns what programs see of the databases that have pages.
pub(super) fn positions(store: &Store) -> Positions {
    let live = all(store).into_iter().filter(|db| len(db) > 0);
    live.map(|db| (db.name().clone(), db.pos())).collect()
}

/// Logs all that programs have committed. Blocks.
pub(super) fn capture(store: &Store) -> Result<(), DbError> {
    for db in store.all() {
        if db.is_writable() && !db.primary().has_no_news() {
            db.primary().capture_returned_commits()?;
            db.primary().capture_now()?;
        }
    }
    Ok(())
}

/// Returns the epochs of a database's commits after a TXID, oldest first, each with the count of
/// its commits. Zero is an epoch that is not known.
pub(super) fn epochs_after(db: &Db, mut after: Txid) -> Vec<(u64, u64)> {
    let end = db.logged_pos().txid;
    let table = db.history().epoch_table(end, None);
    let lasts = table
        .starts()
        .iter()
        .map(|it| Txid(it.first.0.saturating_sub(1)));
    let mut epochs = Vec::new();
    for last in lasts.chain([end]) {
        if after < last && last <= end {
            epochs.push((table.epoch_at(last).unwrap_or(0), last.0 - after.0));
            after = last;
        }
    }
    epochs
}

pub(super) fn baseline(store: &Store, epoch: u64) -> Baseline {
    let all = all(store);
    let epochs = all.iter().flat_map(|db| epochs_after(db, Txid::ZERO));
    Baseline {
        epoch,
        commit_count: epochs.filter(|it| it.0 == epoch).map(|it| it.1).sum(),
        database_count: all.iter().filter(|db| len(db) > 0).count() as u64,
    }
}

/// Returns whether the databases may have commits of another node's deploy.
pub(super) fn has_commits_of(store: &Store, open: &Open) -> bool {
    let (before, now) = (open.baseline, baseline(store, open.baseline.epoch));
    let is_unclear = |db: &Arc<Db>| {
        db.published().timestamp_ms > open.record.began_ms
            && db.history().epoch_at(db.logged_pos().txid).is_none()
    };
    now.commit_count > before.commit_count
        || now.database_count < before.database_count
        || all(store).iter().any(is_unclear)
}

/// Returns whether a majority has a commit of a database. `witnesses` count without it.
pub(super) fn is_shared(
    db: &Db,
    txid: Txid,
    election: &Election,
    replicas: &Replicas,
    witnesses: &BTreeSet<u64>,
) -> bool {
    let acked = replicas.acked(db.name()).into_iter();
    // A replica never hears of a database that was made and removed again.
    let has_it = |pos: Pos| pos.txid >= txid || pos == Pos::ZERO && len(db) == 0;
    let holders = acked
        .filter(|it| has_it(it.1.pos) || has_it(it.1.durable))
        .map(|it| it.0);
    let holders = holders
        .chain([election.node_id()])
        .chain(witnesses.iter().copied());
    db.confirmed() >= txid && election.cluster.view().is_quorum(&holders.collect())
}

/// Asks the other voters, until those that `count` are a majority with this one. Returns those.
pub(super) async fn voters(
    election: &Election,
    count: impl Fn(&Overview) -> bool,
) -> BTreeSet<u64> {
    let view = election.view_with_addresses();
    let others = view.voters.iter().filter(|it| *it.0 != view.node_id);
    let mut asked = FuturesUnordered::from_iter(others.map(|(id, member)| async {
        let it = election.peers.overview(&member.url).await.ok()?;
        (it.node.id == show_id(*id) && count(&it)).then_some(*id)
    }));
    let mut nodes = BTreeSet::from([view.node_id]);
    while !view.is_quorum(&nodes)
        && let Some(answer) = asked.next().await
    {
        nodes.extend(answer);
    }
    nodes
}
