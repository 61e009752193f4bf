//! Counts a far voter in advance (`protocol::offers`). Each stream asks for its own voter's offer.

use std::sync::atomic::Ordering;

use litefs_ltx::Pos;

use super::Quorum;
use litefs_db::Db;

impl Quorum {
    /// Returns the offer to a voter, which is given by its id and its instance.
    pub(super) fn offer_to(&self, db: &Db, epoch: u64, voter: (u64, u64)) -> Option<Pos> {
        self.has_far_stream.store(true, Ordering::SeqCst);
        if !self.is_voter(voter.0) {
            return None;
        }
        // A voter may take the offer after the voters have changed. A change that the count below
        // misses reads its floor later than this, so the floor covers the offer (INV-QUORUM-4).
        let floor = db.pos().txid;
        let offer = db.gate().offer(|is_ours| {
            let (acks, me) = (&mut self.known.lock().acks, self.node.node_id);
            acks.offer(epoch, db.name(), me, voter, is_ours, |nodes| {
                self.is_majority(nodes)
            })
        });
        offer.filter(|offer| offer.txid <= floor)
    }

    /// Confirms, and has the streams ask for their offers again.
    pub(crate) fn confirm_and_offer(&self, db: &Db) {
        self.confirm(db);
        if self.has_far_stream.load(Ordering::SeqCst) {
            self.node.gates().news.publish(db.name());
        }
    }

    /// Returns whether a node's acknowledgement can raise an offer although it confirms nothing.
    pub(super) fn raises_offers(&self, node: u64) -> bool {
        self.has_far_stream.load(Ordering::SeqCst)
            && self.is_voter(node)
            && !self.is_majority(&[self.node.node_id, node].into())
    }

    fn is_voter(&self, node: u64) -> bool {
        self.view.borrow().voters.contains_key(&node)
    }
}
