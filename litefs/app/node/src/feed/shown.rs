//! Decides which commits the listeners of a feed may hear of.

use litefs_ltx::Txid;

use litefs_db::Db;

/// Returns the last TXID that a query on this node finds, and that is confirmed (INV-FEED-4). The
/// feed asks again while a commit is past it.
pub(super) fn announced_txid(db: &Db) -> Txid {
    let (last, confirmed) = (db.pos().txid, db.confirmed());
    // Only a commit that waits for another node is logged before programs see it.
    let is_seen = !db.is_writable() && !db.is_borrowed() || db.is_last_seen();
    confirmed.min(if is_seen { last } else { last.prev() })
}
