//! Leaders that are gone, and leaders that only seem to be.

use std::ops::Range;
use std::time::Duration;

use super::{ms, with_cluster, with_mutant};
use crate::sim::mutants::Mutant;
use crate::sim::world::World;

/// The state in which followers find the address of a dead leader.
#[derive(Debug, Clone, Copy)]
enum Found {
    Silence,
    Refusal,
    NextProcess,
}

/// Returns the median and the 99th percentile of the time from a death until another node leads.
fn failovers(voter_count: u64, found: Found, delay_us: &Range<u64>) -> (Duration, Duration) {
    let one = |seed| {
        with_cluster(voter_count, seed, |mut world| async move {
            world.net.set_faults(delay_us.clone(), 0, 0);
            // At any moment between two heartbeats.
            let phase = Duration::from_micros(seed * 1_013);
            world.sleep(ms(300) + phase).await;
            world.kill(1);
            let death = world.elapsed();
            match found {
                Found::Silence => {}
                Found::Refusal => world.net.refuse_for(1),
                Found::NextProcess => {
                    world.sleep(ms(100)).await;
                    world.start(1).await.unwrap();
                }
            }
            world.leader().await;
            world.elapsed() - death
        })
    };
    let mut times: Vec<Duration> = (0..100).map(one).collect();
    times.sort_unstable();
    let (median, p99) = (times[50], times[98]);
    println!("{voter_count} voters, {found:?}, {delay_us:?} us: median {median:?}, 99 % {p99:?}");
    (median, p99)
}

const NEAR: Range<u64> = 100..1_000;

#[test]
fn a_silent_leader_is_replaced_in_about_800_ms() {
    let (median, p99) = failovers(3, Found::Silence, &NEAR);
    assert!((ms(650)..ms(900)).contains(&median) && p99 < ms(2000));
}

#[test]
fn a_leader_whose_process_has_ended_is_replaced_when_the_promises_end() {
    for (voter_count, found) in [
        (3, Found::Refusal),
        (5, Found::Refusal),
        (3, Found::NextProcess),
    ] {
        let (median, p99) = failovers(voter_count, found, &NEAR);
        assert!(median < ms(550) && p99 < ms(620));
    }
}

#[test]
fn voters_in_different_regions_do_not_split_their_votes() {
    for voter_count in [3, 5] {
        let (median, p99) = failovers(voter_count, Found::Refusal, &(10_000..40_000));
        assert!(median < ms(800) && p99 < ms(1000));
    }
}

#[test]
fn the_second_voter_campaigns_if_the_first_is_gone_too() {
    with_cluster(5, 1, |mut world| async move {
        world.sleep(ms(300)).await;
        world.net.refuse_for(1);
        world.kill(1);
        world.kill(5);
        assert!(world.until(ms(650), |w| w.lease(4).is_some()).await);
    });
}

#[test]
fn a_refused_follower_does_not_depose_a_leader_that_a_majority_hears() {
    for seed in 0..20 {
        with_cluster(3, seed, |world| async move {
            let epoch = world.lease(1).unwrap().epoch;
            let is_deposed = |w: &World| w.lease(1).is_none_or(|lease| lease.epoch != epoch);
            world.net.refuse_for(1);
            for (from, to) in [(&[1, 3][..], &[1, 3][..]), (&[1], &[3]), (&[3], &[1])] {
                world.net.cut(from, to);
                assert!(!world.until(ms(2000), is_deposed).await, "seed {seed}");
                world.net.heal();
                assert!(!world.until(ms(1000), is_deposed).await, "seed {seed}");
            }
        });
    }
}

/// Puts a firewall that refuses connections around a live leader, for one follower after the other.
/// Returns whether its lease is over when another node gets one.
fn lease_ends_first(seed: u64) -> bool {
    with_cluster(3, seed, |world| async move {
        world.net.refuse_for(1);
        world.net.part(&[1], &[2]);
        world.sleep(ms(1000 + seed * 7)).await;
        world.net.part(&[1], &[3]);
        world.leader_except(&[1]).await;
        world.lease(1).is_none()
    })
}

#[test]
fn a_live_leader_that_seems_gone_keeps_its_whole_lease() {
    let is_safe = || (0..30).all(lease_ends_first);
    assert!(is_safe());
    assert!(!with_mutant(Mutant::HintEndsPromise, is_safe));
}
