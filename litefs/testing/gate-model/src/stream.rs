//! The steps of a replica that follows the primary of an epoch.

use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::state::{Sent, State};
use crate::writes::require;

impl<const N: usize> State<N> {
    /// Opens a stream, or goes on with it. Returns what the primary has sent.
    fn follow(&mut self, n: usize, epoch: u8) -> Option<Sent> {
        require(!self.nodes[n].has_led(epoch))?;
        let sent = self.sent_in(epoch)?;
        self.observe_epoch(n, epoch)?;
        Some(sent)
    }

    /// A replica logs and syncs the next record, and adds it to its queue.
    pub(crate) fn take_record(&mut self, n: usize, epoch: u8) -> Option<()> {
        let sent = self.follow(n, epoch)?;
        let end = match sent.began.history.contains(self.nodes[n].log.history)
            && sent.began.history != self.nodes[n].log.history
        {
            true => sent.began,
            false => End {
                history: sent.history.up_to(self.nodes[n].log.history.txid() + 1),
                epoch,
            },
        };
        self.append(n, end, epoch)
    }

    /// Logs the next record on the way to `end`. `primary` is the epoch of the sender, or zero if
    /// the sender is no primary.
    pub(crate) fn append(&mut self, n: usize, end: End, primary: u8) -> Option<()> {
        let syncs_later = self.is(Mutant::AckBeforeSync) || self.is(Mutant::ReportBeforeSync);
        let own = self.nodes[n].log.history;
        require(self.seems_to_contain(end.history, own) && end.history.txid() > own.txid())?;
        let node = &mut self.nodes[n];
        require(!node.has_writers() && !node.is_frozen())?;
        node.log.history = end.history.up_to(node.log.history.txid() + 1);
        // The records before the last may be compacted, and then have no epoch.
        if node.log.history == end.history {
            node.log.epoch = node.log.epoch.max(end.epoch);
        }
        if !syncs_later {
            node.synced = node.log;
        }
        match &mut node.gate {
            Some(gate) => gate.end_from = primary,
            None => node.show_queue(),
        }
        Some(())
    }

    /// A replica takes a snapshot. It has diverged, or the primary's log does not reach back to it.
    pub(crate) fn take_snapshot(&mut self, n: usize, epoch: u8, history: History) -> Option<()> {
        let sent = self.follow(n, epoch)?;
        let own = self.nodes[n].log.history;
        // A stream keeps its order, so no snapshot is older than what this primary sent before.
        require(!sent.history.contains(own) || history.txid() > own.txid())?;
        self.install(n, End { history, epoch }, epoch)
    }

    /// A replica that has caught up accepts the epoch. A primary without the database sends
    /// nothing, so the replica then keeps a history of its own.
    pub(crate) fn accept(&mut self, n: usize, epoch: u8) -> Option<()> {
        let Sent { began, history, .. } = self.follow(n, epoch)?;
        let own = self.nodes[n].log.history;
        let is_caught_up =
            own.txid() >= began.history.txid() && self.seems_to_contain(history, own);
        require(is_caught_up || began == End::default())?;
        let node = &mut self.nodes[n];
        (node.accepted, node.synced) = (epoch, node.log);
        Some(())
    }

    /// Counts each replica for the position that it can acknowledge now.
    pub(crate) fn acknowledge(&mut self) {
        for n in 0..N {
            let node = &self.nodes[n];
            let epoch = node.seen;
            let Some(sent) = self.sent_in(epoch).filter(|_| !node.has_led(epoch)) else {
                continue;
            };
            let mut pos = match self.is(Mutant::AckBeforeSync) {
                true => node.log.history,
                false => node.synced.history,
            };
            if self.is(Mutant::AckByTxid) {
                pos = sent.history.up_to(pos.txid());
            }
            let has_say = node.accepted == epoch || self.is(Mutant::UnacceptedCounts);
            if has_say && sent.history.contains(pos) {
                let part = self.nodes[n].part(epoch);
                part.counted = part.counted.max(pos);
            }
        }
    }
}
