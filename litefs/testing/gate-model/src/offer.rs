//! A voter takes an offer, and releases the primary's responses that wait for it (INV-GATE-9).
//!
//! The model counts an acknowledgement as soon as it can be sent. So an offer that keeps the rules
//! reaches no state that `Confirmed` does not reach.

use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::state::State;
use crate::writes::require;

impl<const N: usize> State<N> {
    /// Returns whether the primary would confirm a position if a node acknowledged everything.
    fn is_offered(&self, n: usize, epoch: u8, pos: History) -> bool {
        let mut assumed = *self;
        for (i, node) in assumed.nodes.iter_mut().enumerate() {
            if i == n || node.has_led(epoch) && self.is(Mutant::OfferBeforeSync) {
                node.part(epoch).counted = pos;
            }
        }
        self.nodes[n].accepted == epoch && assumed.is_on_majority(epoch, pos)
            || self
                .sent_in(epoch)
                .is_some_and(|sent| sent.confirmed.contains(pos))
    }

    /// `Offered(epoch, offer)` arrives, or the node looks at it again.
    pub(crate) fn take_offer(&mut self, n: usize, epoch: u8, offer: History) -> Option<()> {
        require(!self.nodes[n].has_led(epoch) && self.is_offered(n, epoch, offer))?;
        let is_fenced = self.nodes[n].seen > epoch;
        let is_late = is_fenced && self.is(Mutant::OfferTakenAfterFence);
        let is_unsynced = !is_fenced && self.is(Mutant::OfferTakenUnsynced);
        if is_late || is_unsynced {
            let synced = self.nodes[n].synced;
            self.append(
                n,
                End {
                    history: offer,
                    epoch,
                },
                epoch,
            )?;
            if is_unsynced {
                self.nodes[n].synced = synced;
            }
        }
        let node = self.nodes[n];
        let sender = node.gate?.end_from;
        require(!node.is_frozen())?;
        require(
            sender == epoch && (!is_fenced || is_late)
                || sender > epoch && self.is(Mutant::OfferOutlivesStream),
        )?;
        let own = if is_unsynced { node.log } else { node.synced };
        let pos = offer.up_to(own.history.txid());
        if !self.is_confirmed(pos) {
            self.released = pos;
        }
        // The node's own gate may be that far already.
        let _ = self.believe(n, epoch, pos);
        Some(())
    }
}
