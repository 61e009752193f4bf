//! What this node has heard of the primary's gates. Responses of the primary wait here for that
//! (INV-GATE-10).
//!
//! It says nothing about this node's own copy: a small response may overtake a large commit.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use litefs_ltx::Txid;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::range::Upstream;
use litefs_base::DbName;
use litefs_protocol::offers::Confirmed;

/// The confirmations of all databases.
#[derive(Debug, Default)]
pub struct Heard {
    /// The history of the newest primary, and how far it is confirmed. A leaf lock.
    confirmed: Mutex<HashMap<DbName, (Arc<Upstream>, Txid)>>,
    /// Whether the last stream has brought an offer, so that its primary counts this node.
    pub has_offer: AtomicBool,
    /// Wakes its waiters at each confirmation, also at one of this node as the primary.
    pub news: Notify,
}

impl Heard {
    /// Notes that the history of a primary is confirmed up to a transaction.
    pub fn confirm(&self, db: &DbName, upstream: &Arc<Upstream>, txid: Txid) {
        let mut all = self.confirmed.lock();
        if all
            .get(db)
            .is_none_or(|(of, at)| (of.epoch, *at) < (upstream.epoch, txid))
        {
            all.insert(db.clone(), (upstream.clone(), txid));
            drop(all);
            self.news.notify_waiters();
        }
    }

    /// Returns [`Confirmed::verdict`] for one end of a mark.
    #[must_use]
    pub fn verdict(&self, db: &DbName, epoch: u64, end: Txid) -> Option<bool> {
        let (upstream, txid) = self.confirmed.lock().get(db)?.clone();
        let made_in = upstream.table.as_ref().and_then(|it| it.epoch_at(end));
        Confirmed {
            epoch: upstream.epoch,
            txid,
        }
        .verdict(epoch, end, made_in)
    }
}
