//! Limits how often something may happen, and how often an address may fail to prove itself.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Events may come at once if this much time would have allowed them.
const BURST: Duration = Duration::from_secs(2);
/// Connections of one address that may end each second without an allowed request.
const FAILURES_PER_SECOND: u32 = 200;
/// Addresses that are remembered.
const MAX_ADDRESSES: usize = 4096;

/// A token bucket, kept as the time at which it is full again.
#[derive(Debug)]
pub struct Rate {
    cost: Duration,
    full_at: Instant,
}

impl Rate {
    /// Makes a full bucket.
    #[must_use]
    pub fn new(per_second: u32, now: Instant) -> Rate {
        Rate {
            cost: Duration::from_secs(1) / per_second,
            full_at: now,
        }
    }

    fn has_room(&self, now: Instant) -> bool {
        self.full_at + self.cost <= now + BURST
    }

    /// Counts an event. Returns whether it is within the rate.
    pub fn take(&mut self, now: Instant) -> bool {
        let has_room = self.has_room(now);
        if has_room {
            self.full_at = self.full_at.max(now) + self.cost;
        }
        has_room
    }
}

#[derive(Debug)]
enum Address {
    /// A node has connected from it. A stranger at the same address must not lock that node out.
    OfNode,
    Failing(Rate),
}

/// Spares the node the handshakes of addresses whose connections keep failing.
#[derive(Debug, Default)]
pub struct Strangers(Mutex<HashMap<IpAddr, Address>>);

impl Strangers {
    /// Says whether a new connection is to be closed unread.
    #[must_use]
    pub fn is_barred(&self, from: IpAddr, now: Instant) -> bool {
        matches!(self.0.lock().get(&from), Some(Address::Failing(rate)) if !rate.has_room(now))
    }

    /// Counts a connection that ended without an allowed request.
    pub fn note_failure(&self, from: IpAddr, now: Instant) {
        // A sidecar delivers every connection from loopback.
        if from.to_canonical().is_loopback() {
            return;
        }
        let mut all = self.0.lock();
        if all.len() >= MAX_ADDRESSES {
            all.retain(|_, address| matches!(address, Address::OfNode));
        }
        let new = Address::Failing(Rate::new(FAILURES_PER_SECOND, now));
        if let Address::Failing(rate) = all.entry(from).or_insert(new) {
            rate.take(now);
        }
    }

    /// Exempts an address from which a node has connected.
    pub fn note_node(&self, from: IpAddr) {
        self.0.lock().insert(from, Address::OfNode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_allows_a_burst_and_then_its_pace() {
        let start = Instant::now();
        let mut rate = Rate::new(10, start);
        for (second, allowed) in [(0, 20), (1, 10), (60, 20)] {
            let now = start + Duration::from_secs(second);
            assert_eq!((0..99).filter(|_| rate.take(now)).count(), allowed);
        }
    }

    #[test]
    fn an_address_that_keeps_failing_is_barred_for_a_moment_unless_a_node_uses_it() {
        let (strangers, now) = (Strangers::default(), Instant::now());
        let all = [[192, 0, 2, 1], [192, 0, 2, 2], [127, 0, 0, 1]].map(IpAddr::from);
        strangers.note_node(all[1]);
        for from in all.repeat(1000) {
            strangers.note_failure(from, now);
        }
        let barred = |now| all.map(|from| strangers.is_barred(from, now));
        assert_eq!(barred(now), [true, false, false]);
        assert_eq!(barred(now + Duration::from_secs(1)), [false; 3]);
        for no in 0..20_000_u32 {
            strangers.note_failure(no.to_be_bytes().into(), now);
        }
        assert!(strangers.0.lock().len() <= MAX_ADDRESSES);
    }
}
