//! Machines that their host pauses, and clocks that are set.

use std::time::Duration;

use super::{ms, with_cluster, with_mutant};
use crate::sim::mutants::Mutant;
use crate::sim::runtime::Clock;
use crate::sim::world::World;

/// Pauses the leader until another leads, and resumes it out of the others' reach. Returns whether
/// it takes its lease for confirmed, and how long it keeps the lease.
fn resumed(shown_by: Option<Clock>) -> (bool, Duration) {
    with_cluster(3, 8, move |mut world| async move {
        world.net.part(&[1], &[2, 3]);
        world.sleep(ms(20)).await;
        world.stop_machine(1, shown_by);
        world.sleep(ms(3000)).await;
        world.leader_except(&[1]).await;
        world.set_paused(1, false);
        let (begin, is_confirmed) = (world.elapsed(), world.is_confirmed(1));
        assert!(world.until(ms(540), |w| w.lease(1).is_none()).await);
        (is_confirmed, world.elapsed() - begin)
    })
}

#[test]
fn a_pause_that_the_hosts_clock_shows_ends_the_lease_within_two_heartbeats() {
    let (is_confirmed, kept) = resumed(Some(Clock::Host));
    assert!(!is_confirmed && kept <= ms(200), "{kept:?}");
    let (is_confirmed, kept) = with_mutant(Mutant::IgnoresJumps, || resumed(Some(Clock::Host)));
    assert!(is_confirmed && kept > ms(300), "{kept:?}");
}

#[test]
fn a_pause_that_the_wall_clock_shows_leaves_the_lease_unconfirmed() {
    assert!(!resumed(Some(Clock::Wall)).0);
}

#[test]
fn after_a_pause_that_no_clock_shows_a_leader_keeps_only_the_rest_of_its_lease() {
    let (is_confirmed, kept) = resumed(None);
    assert!(is_confirmed && kept <= ms(520), "{kept:?}");
}

#[test]
fn clocks_that_are_set_do_not_cost_a_leader_its_lease() {
    for seed in 0..10 {
        with_cluster(3, seed, |world| async move {
            world.net.set_faults(35_000..45_000, 0, 0);
            let is_lost = |w: &World| !w.is_confirmed(1) && w.lease(1).is_none();
            for clock in [Clock::Wall, Clock::Host].repeat(5) {
                world.sleep(ms(10 + seed)).await;
                world.node(1).unwrap().0.advance(clock, ms(3_600_000));
                assert!(!world.is_confirmed(1), "seed {seed}");
                assert!(!world.until(ms(300), is_lost).await, "seed {seed}");
                assert!(world.is_confirmed(1), "seed {seed}");
            }
        });
    }
}
