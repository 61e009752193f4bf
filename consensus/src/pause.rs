//! Pauses of a virtual machine, as far as the machine can see them.
//!
//! A host that pauses a machine may stop its monotonic and boot-time clocks too. A lease then looks
//! younger than it is. Two other clocks can show the gap, by a jump ahead of the monotonic one:
//!
//! | clock | jumps | effect on a lease from before the jump |
//! |---|---|---|
//! | the host's (`host_clock`) | when the machine resumes | unconfirmed, and shorter by the jump |
//! | the wall clock | when a program sets it afterwards | unconfirmed |
//!
//! INV-LEASE-4: after a jump, a lease is unconfirmed until a majority answers a later request.
//!
//! A jump proves no pause, because clocks are also set. So it never ends a lease before a majority
//! has had the time to answer. A busy machine sees no jump: all its clocks go on together.

use std::time::Duration;

use litefs_mutation::mutated;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::raft::{RaftInstant, TypeConfig};
use crate::runtime;
use crate::timing::{MAX_LEASE, Timing};

/// The host's clock is read at most this often, because each read leaves the virtual machine.
pub(crate) const HOST_INTERVAL: Duration = Duration::from_millis(10);
/// The host's clock counts whole seconds.
const HOST_RESOLUTION: Duration = Duration::from_secs(1);
/// Smaller jumps are ignored. The default lease has a margin of 30 ms.
const NOISE: Duration = Duration::from_millis(20);
/// Two clocks may drift apart by one part in so many, twice what NTP can cause.
const DRIFT_DIVISOR: u32 = 1000;

/// Compares one clock with the monotonic one.
#[derive(Debug, Default)]
struct Comparison {
    /// A moment, and the latest time that the clock can have had then.
    bound: Option<(RaftInstant, Duration)>,
}

impl Comparison {
    /// Reads the clock. Returns how far it has jumped ahead at least, if it has.
    fn jump(
        &mut self,
        resolution: Duration,
        read: impl FnOnce() -> Option<Duration>,
    ) -> Option<Duration> {
        // A thread that is preempted between these reads finds a smaller jump, never a larger one.
        let before = TypeConfig::now();
        let time = read()?;
        let after = TypeConfig::now();
        let latest = time.saturating_add(resolution);
        let (since, bound) = self.bound.replace((before, latest))?;
        let bound_at = |moment: RaftInstant| {
            let passed = moment - since;
            bound.saturating_add(passed + passed / DRIFT_DIVISOR)
        };
        let jump = time.saturating_sub(bound_at(after));
        if jump > NOISE {
            return Some(jump);
        }
        // Many reads of a coarse clock give a closer bound than one.
        self.bound = Some((before, latest.min(bound_at(before))));
        None
    }
}

#[derive(Debug, Default)]
struct Clocks {
    wall: Comparison,
    host: Comparison,
}

#[derive(Debug, Default)]
struct Jumps {
    /// When the last jump of any clock was noticed.
    last: Option<RaftInstant>,
    /// Recent jumps of the host's clock: when each was noticed, and its length.
    of_host: Vec<(RaftInstant, Duration)>,
}

/// What this node knows about pauses of its machine.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    /// Taken before `jumps`, and held while a device is read. Commits never take it.
    clocks: Mutex<Clocks>,
    jumps: Mutex<Jumps>,
}

impl Pauses {
    pub(crate) fn new() -> Pauses {
        let pauses = Pauses::default();
        pauses.look();
        pauses
    }

    /// Reads the clocks, and returns how far one of them has jumped since the last look.
    pub(crate) fn look(&self) -> Option<Duration> {
        let mut clocks = self.clocks.lock();
        let wall = clocks.wall.jump(Duration::ZERO, runtime::wall_time);
        let host = match clocks.host.bound {
            Some((read_at, _)) if TypeConfig::now() < read_at + HOST_INTERVAL => None,
            _ => clocks.host.jump(HOST_RESOLUTION, runtime::host_time),
        };
        let jump = wall.max(host).filter(|_| !mutated!(IgnoresJumps))?;
        let now = TypeConfig::now();
        let mut jumps = self.jumps.lock();
        jumps.last = Some(now);
        jumps.of_host.retain(|(at, _)| now < *at + MAX_LEASE);
        jumps.of_host.extend(host.map(|length| (now, length)));
        Some(jump)
    }

    /// Returns when a jump was last noticed.
    pub(crate) fn last_jump(&self) -> Option<RaftInstant> {
        self.jumps.lock().last
    }

    /// Returns the length, by the monotonic clock, of a lease that began at `sent`.
    pub(crate) fn shorten(&self, sent: RaftInstant, lease: Duration) -> Duration {
        // A lease is chosen so that a round trip takes less than two heartbeats.
        let round = Timing::of_lease(lease).heartbeat * 2;
        let jumps = self.jumps.lock();
        let since = jumps.of_host.iter().filter(|(at, _)| sent <= *at);
        since.fold(lease, |lease, (at, length)| {
            let shortest = *at - sent + round;
            lease.saturating_sub(*length).max(shortest).min(lease)
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::sim::world;

    #[test]
    fn a_coarse_clock_that_drifts_shows_a_pause_once_and_nothing_else() {
        for seed in 0..50 {
            world::run(seed, |world| async move {
                let mut rng = SmallRng::seed_from_u64(seed);
                let rate = rng.random_range(0.9995..1.0005);
                let mut offset = Duration::from_millis(rng.random_range(100_000..101_000));
                let mut clock = Comparison::default();
                let mut look = |offset: Duration| {
                    let seconds = (world.elapsed().mul_f64(rate) + offset).as_secs();
                    clock.jump(HOST_RESOLUTION, || Some(Duration::from_secs(seconds)))
                };
                // A busy machine looks seldom, and an idle one every 100 ms.
                for longest in [60_000, 100] {
                    offset -= Duration::from_secs(30);
                    for _ in 0..200 {
                        let wait = Duration::from_millis(rng.random_range(1..=longest));
                        world.sleep(wait).await;
                        assert_eq!(look(offset), None, "seed {seed}");
                    }
                }
                let pause = Duration::from_millis(1200);
                let jump = look(offset + pause);
                assert!(jump.is_some_and(|jump| jump <= pause), "seed {seed}");
                assert_eq!(look(offset + pause), None, "seed {seed}");
            });
        }
    }
}
