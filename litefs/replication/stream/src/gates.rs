//! Decides when a replica is told that a database is gated, and what is confirmed or offered.

use std::collections::HashMap;

use litefs_ltx::Pos;

use super::message::Hello;

/// What one replica has been told, by stream id. `None` stands for a database that is not gated.
#[derive(Debug)]
pub(super) struct SentGates {
    /// The replica has gated databases, so it must also hear of those that are not.
    has_gated: bool,
    /// Has only the databases that the primary knows.
    sent: HashMap<u16, Option<Pos>>,
    /// The id and the instance of the replica.
    pub(super) taker: (u64, u64),
    offered: HashMap<u16, Pos>,
}

impl SentGates {
    pub(super) fn new(hello: &Hello) -> SentGates {
        SentGates {
            has_gated: hello.has_gated,
            sent: HashMap::new(),
            taker: (hello.node_id, hello.instance),
            offered: HashMap::new(),
        }
    }

    /// Returns whether the state of a database has been looked at before.
    pub(super) fn knows(&self, stream: u16) -> bool {
        self.sent.contains_key(&stream)
    }

    /// Returns whether the replica may hold responses until more of a database is confirmed.
    pub(super) fn may_be_awaited(&self, stream: u16) -> bool {
        !self.offered.is_empty() && self.sent.get(&stream).is_some_and(Option::is_some)
    }

    /// Returns whether an offer is news, and takes it as told. The first one of a connection always
    /// is: it tells the replica that it counts.
    pub(super) fn is_offer_due(&mut self, stream: u16, offer: Pos, confirmed: Pos) -> bool {
        (offer.txid > confirmed.txid || self.offered.is_empty())
            && self.offered.insert(stream, offer) != Some(offer)
    }

    /// Returns whether the replica must be told this state, and takes it as told.
    pub(super) fn is_due(&mut self, stream: u16, confirmed: Option<Pos>) -> bool {
        match self.sent.insert(stream, confirmed) {
            Some(before) => before != confirmed,
            None => confirmed.is_some() || self.has_gated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(has_gated: bool) -> SentGates {
        let sent = HashMap::new();
        SentGates {
            has_gated,
            sent,
            taker: (1, 1),
            offered: HashMap::new(),
        }
    }

    #[test]
    fn only_a_replica_with_gates_hears_that_a_database_has_none() {
        assert!(!replica(false).is_due(1, None));
        let mut gates = replica(true);
        let states = [None, None, Some(Pos::ZERO), Some(Pos::ZERO), None];
        let told = states.map(|state| gates.is_due(1, state));
        assert_eq!(told, [true, false, true, false, true]);
    }
}
