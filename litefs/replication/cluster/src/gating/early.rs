//! Lets a response travel beside its commit, and wait on the voter that has forwarded its request
//! (`protocol::offers`). The primary names the ends of its mark, and the voter waits for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use litefs_ltx::Txid;

use super::marks::Marks;
use crate::ports::Ports;
use litefs_base::DbName;
use litefs_base::timeouts::{COMMIT_PATIENCE, snapshot_time};
use litefs_db::LoggedDb as _;
use litefs_db::gating::Mark;
use litefs_protocol::offers::Confirmed;
use litefs_rpc::early::{self, Holder, MarkText, Taking};

/// With more replication lag, a voter leaves the wait to the primary: its stream may be stuck.
const MAX_LAG_MS: i64 = 2000;

/// Begins to take a mark for output that goes to a voter. One that cannot be named is waited for
/// here.
pub fn take_mark(ports: &Arc<Ports>, marks: &Arc<Marks>) -> Option<Taking> {
    let (ports, epoch) = (ports.clone(), ports.primary_epoch());
    marks.take_as(move |mark| {
        let leaving = async move {
            let mark = mark?;
            match epoch.and_then(|epoch| name(&ports, epoch, &mark)) {
                None => mark.confirmed().await.then(MarkText::default),
                text => text,
            }
        };
        leaving.boxed()
    })
}

/// Names a mark. Its TXIDs are those of an epoch only if this node was its primary before and
/// after.
fn name(ports: &Ports, epoch: u64, mark: &Mark) -> Option<MarkText> {
    let ends = mark
        .open_ends()
        .filter(|_| ports.primary_epoch() == Some(epoch))?;
    let dbs = ends
        .iter()
        .filter_map(|(db, _)| ports.store.get(db.as_str()));
    let len = dbs.map(|db| db.history().base_and_len().1).max()?;
    let snapshot_ms = u32::try_from(snapshot_time(len).as_millis()).ok()?;
    early::Mark {
        epoch,
        snapshot_ms,
        ends,
    }
    .to_text()
}

/// Returns the wait for the primary's marks, if this node gets offers and all confirmations.
pub fn holder(ports: &Arc<Ports>) -> Option<Holder> {
    let can_hold = ports.node.gates().heard.has_offer.load(Ordering::Acquire)
        && ports.is_connected.load(Ordering::Acquire)
        && ports.follows_all()
        && ports.lag.known_ms(false).is_some_and(|ms| ms < MAX_LAG_MS);
    let ports = can_hold.then(|| ports.clone())?;
    Some(Arc::new(move |mark| {
        let patience = COMMIT_PATIENCE + Duration::from_millis(mark.snapshot_ms.into());
        let confirmed = tokio::time::timeout(patience, wait(ports.clone(), mark));
        confirmed.map(|it| it == Ok(true)).boxed()
    }))
}

/// Returns whether all ends of a mark are confirmed, once that is decided (INV-GATE-10).
async fn wait(ports: Arc<Ports>, mark: early::Mark) -> bool {
    let heard = &ports.node.gates().heard;
    for (db, end) in &mark.ends {
        loop {
            let news = heard.news.notified();
            let verdict = heard.verdict(db, mark.epoch, *end);
            match verdict.or_else(|| own_verdict(&ports, db, mark.epoch, *end)) {
                Some(true) => break,
                Some(false) => return false,
                None => news.await,
            }
        }
    }
    true
}

/// Decides by this node's own history, if it has become the primary meanwhile.
fn own_verdict(ports: &Ports, db: &DbName, marked_in: u64, end: Txid) -> Option<bool> {
    let (epoch, db) = (ports.primary_epoch()?, ports.store.get(db.as_str())?);
    // Read this first. The epoch of a TXID is final only once a commit has it.
    let txid = db.gate().confirmed_in(epoch)?.txid;
    let verdict = Confirmed { epoch, txid }.verdict(marked_in, end, db.history().epoch_at(end));
    verdict.filter(|_| ports.primary_epoch() == Some(epoch))
}
