//! Decides which commits the listeners of a feed may hear of.

use ltx::Txid;

use crate::db::{Db, NodeContext};
use crate::node::backups::confirmed;

/// Returns the last TXID that a query on this node finds, and that is confirmed as far as the
/// database's durability promises that (INV-FEED-4). The feed asks again while a commit is past it.
pub(super) fn announced_txid(node: &NodeContext, db: &Db) -> Txid {
    let last = db.pos().txid;
    // A read-only database shows only confirmed commits (INV-HIDE). A borrower logs only what its
    // lender has accepted.
    let waits = db.is_writable() && !db.is_borrowed() && node.gate_of(db.name()).is_some();
    let confirmed = match waits {
        false => last,
        true if node.is_primary() => confirmed(node, db).unwrap_or(Txid::ZERO),
        true => last.prev(),
    };
    // Only a commit that waits for another node is logged before programs see it. It may
    // have begun before the durability changed, so `waits` does not tell.
    let is_seen = !db.is_writable() && !db.is_borrowed() || db.is_last_seen();
    // With `gated`, every node may show commits that are not confirmed.
    let confirmed = confirmed.min(db.gate().confirmed().unwrap_or(last));
    confirmed.min(if is_seen { last } else { last.prev() })
}
