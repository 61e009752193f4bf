//! How long a lease is, and the times that follow from it.
//!
//! A leader asks for a lease in each request, and each voter says what it grants (`promise`). So
//! the nodes need not agree on a setting, and the length may change at any moment. Without a
//! setting, the leader asks for the longest of these:
//!
//! | because of | lease |
//! |---|---|
//! | nothing | 540 ms |
//! | a machine that is known to stall | 1.5 times the expected wait for a renewal |
//! | voters that are 10 ms away or more | 700 ms and two round trips |
//! | a stall in the last minutes | 1.5 times the longest wait for a renewal |
//! | a transfer in the last seconds | that of the former leader |
//! | a load that was announced in the last seconds, such as a deploy | 2.5 s |
//!
//! The round trip is the one to the farthest voter that a majority needs once a nearer one fails.
//! A leader at rest asks for [`REST`] more, and waits that much longer between heartbeats.

use std::time::Duration;

/// The lease in one data centre.
pub(crate) const DEFAULT_LEASE: Duration = Duration::from_millis(540);
/// An idle leader adds this time to both its lease and its heartbeat interval, so it survives
/// stalls as long as a busy leader does. If this were half of the lease or more, voters would write
/// their promise to disk whenever the leader changes between idle and busy.
pub(crate) const REST: Duration = Duration::from_millis(260);
/// No node promises more, whatever it is asked for.
pub(crate) const MAX_LEASE: Duration = Duration::from_secs(3600);
/// Stalls make a lease this long at most. A failover waits for its end, and short partitions
/// look like stalls.
pub(crate) const MAX_STALL_LEASE: Duration = Duration::from_millis(2500);
/// The round trip from which voters count as far apart.
const FAR: Duration = Duration::from_millis(10);
/// Covers a heartbeat's interval, and a link that loses all packets for half a second. TCP's
/// retransmission and the response then take a round trip each.
const FAR_LEASE: Duration = Duration::from_millis(700);
/// Stalls that are known in advance cannot be partitions, so they may make a lease longer.
const MAX_EXPECTED_STALL_LEASE: Duration = Duration::from_secs(5);
/// Measured leases are multiples of this, because voters write each longer one to disk.
const STEP_MS: u64 = 50;

/// The times that belong to a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The time between two heartbeats. A heartbeat does not wait for the response to the last.
    pub heartbeat: Duration,
    /// How long a leader may act after it sent the requests that a majority answered.
    pub lease: Duration,
    /// How long a voter that answered elects no other node.
    ///
    /// The lease runs from when the leader sent, and the promise from when the voter received.
    /// So only the rates of the two clocks need a margin: over a twentieth, twenty times what NTP
    /// can cause (INV-LEASE-1).
    pub promise: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing::of_lease(DEFAULT_LEASE)
    }
}

impl Timing {
    /// Returns the times for a lease: a heartbeat is 100 ms and a promise 570 ms for each 540 ms.
    #[must_use]
    pub fn of_lease(lease: Duration) -> Timing {
        let lease_ms = millis(lease.min(MAX_LEASE));
        Timing {
            heartbeat: Duration::from_millis((lease_ms * 100 / 540).max(1)),
            lease: Duration::from_millis(lease_ms),
            promise: Duration::from_millis((lease_ms * 570).div_ceil(540)),
        }
    }

    /// Returns how long after its promise a voter campaigns if the leader refuses connections.
    /// `place` voters go before it, and the request of each has the time to arrive.
    #[must_use]
    pub fn successor_delay(&self, place: u32, round_trip: Duration) -> Duration {
        (self.heartbeat / 2 + round_trip).saturating_mul(place)
    }

    /// Returns how much longer voters wait for a leader that is silent. It may only be busy.
    #[must_use]
    pub fn grace(&self) -> Duration {
        self.heartbeat * 5 / 2
    }
}

/// Returns the lease that a distance and a stall need; zero if they need none.
///
/// `longest_wait` is the greatest age that a lease had lately when a majority renewed it.
pub(crate) fn needed_lease(round_trip: Duration, longest_wait: Duration) -> Duration {
    let for_distance = match round_trip < FAR {
        true => Duration::ZERO,
        false => FAR_LEASE + round_trip * 2,
    };
    let for_stalls = (longest_wait * 3 / 2).min(MAX_STALL_LEASE);
    let needed = for_distance.max(for_stalls);
    match needed <= DEFAULT_LEASE {
        true => needed,
        false => Duration::from_millis(millis(needed).next_multiple_of(STEP_MS)),
    }
}

/// Returns the lease for a machine that is known to stall for so long.
pub(crate) fn lease_for(expected_stall: Duration) -> Duration {
    (expected_stall.saturating_mul(3) / 2).min(MAX_EXPECTED_STALL_LEASE)
}

/// Returns whole milliseconds.
pub(crate) fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn a_promise_outlasts_any_lease_by_a_twentieth() {
        for lease in (1..5000).chain([60_000, u64::MAX]) {
            let timing = Timing::of_lease(ms(lease));
            assert_eq!(timing.lease, ms(lease).min(MAX_LEASE));
            assert!(timing.lease + timing.lease / 20 <= timing.promise);
        }
        let default = Timing::default();
        assert_eq!((default.heartbeat, default.promise), (ms(100), ms(570)));
    }

    #[test]
    fn the_needed_lease_follows_distance_and_stalls() {
        for (round_trip, wait, needed) in [
            (1, 102, 153),
            (9, 360, 540),
            (1, 700, 1050),
            (22, 180, 750),
            (236, 480, 1200),
            (338, 1400, 2100),
            (338, 9000, 2500),
        ] {
            assert_eq!(needed_lease(ms(round_trip), ms(wait)), ms(needed));
        }
    }
}
