//! Voters in several regions, without a setting.

use std::time::Duration;

use super::ms;
use crate::Cluster;
use crate::sim::net::Region::{self, Fra, Gru, Iad, Nrt, Sin, Syd};
use crate::sim::world::{self, World, member};

const THREE: &[Region] = &[Iad, Fra, Sin];
const FARTHEST: &[Region] = &[Fra, Gru, Syd];
const SIX: &[Region] = &[Iad, Fra, Sin, Syd, Gru, Nrt];

/// Plays a plot with one voter in each region, once all have measured their distances.
pub(super) fn across<T, F: Future<Output = T>>(
    regions: &[Region],
    ttl: Option<Duration>,
    seed: u64,
    plot: impl FnOnce(World) -> F,
) -> T {
    world::run(seed, |mut world| async move {
        let count = regions.len() as u64;
        world.add(1..=count);
        for (id, region) in (1..).zip(regions) {
            world.net.locate(id, *region);
            world.set_ttl(id, ttl);
        }
        world.form(count).await;
        world.sleep(ms(11_000 + seed * 13)).await;
        plot(world).await
    })
}

/// Says whether node 1 keeps its first lease all the time.
async fn keeps_lease(world: &World, time: Duration) -> bool {
    let is_lost = |w: &World| w.lease(1).is_none_or(|lease| lease.epoch != 1);
    !world.until(time, is_lost).await
}

#[test]
fn all_regions_vote_and_the_first_leader_stays_through_jitter_and_loss() {
    for regions in [THREE, FARTHEST, SIX] {
        for seed in 0..5 {
            across(regions, None, seed, |world| async move {
                world.net.set_faults(0..30_000, 2, 0);
                assert!(keeps_lease(&world, ms(20_000)).await, "{regions:?} {seed}");
            });
        }
    }
}

#[test]
fn the_first_leader_keeps_its_lease_while_far_voters_join() {
    for seed in 0..10 {
        world::run(seed, |mut world| async move {
            world.add(1..=4);
            for (id, region) in (1..).zip([Gru, Sin, Syd, Iad]) {
                world.net.locate(id, region);
                world.disk(id).set_sync_ms(5..50);
            }
            world.form(1).await;
            for id in 2..=4 {
                world.start(id).await.unwrap();
                let add = async move |c: Cluster| c.add_voter(id, member(id)).await;
                let added = world.call(1, add);
                assert!(keeps_lease(&world, ms(6000)).await, "{seed} {id}");
                added.await.unwrap().unwrap();
            }
        });
    }
}

#[test]
fn a_failover_takes_one_election_and_one_round_trip_after_the_promise() {
    for (regions, is_killed, longest) in [
        (THREE, true, 1700),
        (THREE, false, 2400),
        (SIX, true, 1800),
        (SIX, false, 2400),
    ] {
        for seed in 0..20 {
            let took = across(regions, None, seed, |mut world| async move {
                world.kill(1);
                if is_killed {
                    world.net.refuse_for(1);
                }
                let death = world.elapsed();
                let leader = world.leader().await;
                assert_eq!(world.view(leader).epoch, 2, "{regions:?} {seed}");
                world.elapsed() - death
            });
            assert!(took < ms(longest), "{regions:?} {seed}: {took:?}");
        }
    }
}

#[test]
fn the_voter_that_reaches_a_majority_soonest_is_elected() {
    for seed in 0..10 {
        across(
            &[Iad, Nrt, Sin, Syd, Gru],
            None,
            seed,
            |mut world| async move {
                let known = |id| {
                    world.node(1).unwrap().0.enter(|| {
                        let trip = world.cluster(1).round_trip_to_majority(id);
                        trip.unwrap().as_millis() / 10
                    })
                };
                assert_eq!([1, 2, 3, 4, 5].map(known), [17, 10, 9, 10, 26]);
                world.kill(1);
                assert_eq!(world.leader().await, 3);
            },
        );
    }
}

#[test]
fn a_transfer_takes_one_way_and_one_round_trip_to_a_majority() {
    for (to, longest) in [(2, 300), (3, 300), (4, 320), (5, 340), (6, 280)] {
        across(SIX, None, to, |world| async move {
            let (begin, transfer) = (world.elapsed(), move |c: Cluster| async move {
                c.transfer_drained(to).await
            });
            let transfer = world.call(1, transfer);
            assert_eq!(world.leader_except(&[1]).await, to);
            let took = world.elapsed() - begin;
            assert!(took < ms(longest), "{to}: {took:?}");
            transfer.await.unwrap().unwrap();
            assert!(world.cluster(to).was_handed(2));
            assert!(!world.until(ms(3000), |w| w.lease(to).is_none()).await);
        });
    }
}

#[test]
fn a_stall_of_half_a_second_does_not_end_the_lease() {
    for seed in 0..20 {
        across(THREE, None, seed, |mut world| async move {
            world.net.part(&[1], &[2, 3]);
            assert!(keeps_lease(&world, ms(500)).await);
            world.net.heal();
            assert!(keeps_lease(&world, ms(2000)).await, "{seed}");
            world.set_paused(1, true);
            assert!(keeps_lease(&world, ms(500)).await);
            world.set_paused(1, false);
            assert!(keeps_lease(&world, ms(2000)).await, "{seed}");
        });
    }
}

#[test]
fn late_responses_count_while_a_deep_buffer_fills() {
    // The lease grows with the buffer. A configured one is just long enough for it.
    for ttl in [None, Some(ms(2200))] {
        across(THREE, ttl, 1, |world| async move {
            for queue_ms in (100..=1500).step_by(100) {
                world.net.fill_buffers(1, ms(queue_ms));
                assert!(keeps_lease(&world, ms(1000)).await, "{ttl:?} {queue_ms}");
            }
        });
    }
}

#[test]
fn a_leader_that_expects_stalls_keeps_its_lease_through_the_first() {
    across(&[Iad, Iad, Iad], None, 1, |mut world| async move {
        let expect = |c: Cluster| async move { c.expect_stalls(ms(3200)) };
        world.on(1, expect).await;
        world.sleep(ms(245_000)).await;
        assert_eq!(world.timing_of(1).lease, ms(4800));
        world.set_paused(1, true);
        assert!(keeps_lease(&world, ms(3200)).await);
        world.set_paused(1, false);
        assert!(keeps_lease(&world, ms(3000)).await);
    });
}

/// Counts how often the lease of node 1 is renewed in ten seconds.
async fn renewal_count(world: &World) -> usize {
    let mut ends = std::collections::BTreeSet::new();
    for _ in 0..500 {
        ends.insert(world.lease(1).unwrap().until);
        world.sleep(ms(20)).await;
    }
    ends.len()
}

#[test]
fn a_leader_at_rest_sends_fewer_heartbeats_unless_its_lease_is_configured() {
    for (ttl, at_rest) in [(None, 26..34), (Some(ms(540)), 95..115)] {
        across(&[Iad, Iad], ttl, 1, |world| async move {
            for (is_resting, expected) in [(true, at_rest), (false, 95..115)] {
                world.cluster(1).set_resting(is_resting);
                let count = renewal_count(&world).await;
                assert!(expected.contains(&count), "{ttl:?} {is_resting}: {count}");
                assert_eq!(world.timing_of(1).lease, ms(540));
            }
        });
    }
}

#[test]
fn a_leader_at_rest_survives_the_same_stalls_and_is_replaced_almost_as_soon() {
    for seed in 0..25 {
        across(&[Iad, Iad, Iad], None, seed, |mut world| async move {
            world.cluster(1).set_resting(true);
            assert!(keeps_lease(&world, ms(2000 + seed * 11)).await);
            if seed % 2 == 0 {
                world.set_paused(1, true);
                assert!(keeps_lease(&world, ms(420)).await, "{seed}");
                world.set_paused(1, false);
                return assert!(keeps_lease(&world, ms(2000)).await, "{seed}");
            }
            let begin = world.elapsed();
            world.net.refuse_for(1);
            world.kill(1);
            world.leader_except(&[1]).await;
            let took = world.elapsed() - begin;
            assert!(took < ms(930), "{seed}: {took:?}");
        });
    }
}

#[test]
fn a_successor_does_not_inherit_what_rest_has_added() {
    across(&[Iad, Iad, Iad], None, 1, |world| async move {
        world.cluster(1).set_resting(true);
        world.sleep(ms(2000)).await;
        let transfer = world.on(1, |c| async move { c.transfer_drained(2).await });
        transfer.await.unwrap();
        assert_eq!(world.leader_except(&[1]).await, 2);
        assert_eq!(world.timing_of(2).lease, ms(540));
    });
}

#[test]
fn an_expected_load_lengthens_the_successors_lease_for_a_while() {
    for busy in [1, 2] {
        across(&[Iad, Iad, Iad], None, 1, |world| async move {
            world.cluster(busy).expect_load();
            let transfer = world.on(1, |c| async move { c.transfer_drained(2).await });
            transfer.await.unwrap();
            assert_eq!(world.leader_except(&[1]).await, 2);
            assert_eq!(world.timing_of(2).lease, ms(2500));
            world.sleep(ms(20_000)).await;
            assert_eq!(world.timing_of(2).lease, ms(540));
        });
    }
}

#[test]
fn a_leader_that_was_elected_under_load_starts_quickly_once_that_is_over() {
    across(&[Iad, Iad, Iad], None, 1, |mut world| async move {
        world.kill(1);
        (2..=3).for_each(|id| world.cluster(id).expect_load());
        let leader = world.leader_except(&[1]).await;
        assert_eq!(world.timing_of(leader).lease, ms(2500));
        world.sleep(ms(20_000)).await;
        world.kill(leader);
        world.start(leader).await.unwrap();
        world.sleep(ms(600)).await;
        let (node, cluster) = world.node(leader).unwrap();
        assert!(!node.enter(|| cluster.inner.promise.is_starting()));
    });
}

#[test]
fn rest_and_work_in_turn_do_not_look_like_stalls() {
    across(THREE, None, 1, |world| async move {
        let before = world.timing_of(1).lease;
        for turn in 0..40 {
            world.cluster(1).set_resting(turn % 2 == 0);
            assert!(keeps_lease(&world, ms(1500 + turn * 13)).await);
        }
        assert!(world.timing_of(1).lease <= before + ms(50));
    });
}

#[test]
fn the_lease_in_one_data_centre_grows_with_a_stall_and_shrinks_again() {
    across(&[Iad, Iad, Iad], None, 1, |mut world| async move {
        let lease = |w: &World| w.timing_of(1).lease;
        assert_eq!(lease(&world), ms(540));
        for stall_ms in [400, 480, 600] {
            world.set_paused(1, true);
            assert!(keeps_lease(&world, ms(stall_ms)).await, "{stall_ms}");
            world.set_paused(1, false);
            assert!(keeps_lease(&world, ms(1000)).await, "{stall_ms}");
        }
        world.sleep(ms(245_000)).await;
        assert_eq!(lease(&world), ms(540));
    });
}

#[test]
fn a_successor_keeps_the_lease_that_stalls_have_made_long_for_its_first_seconds() {
    across(&[Iad, Iad, Iad], None, 1, |mut world| async move {
        for stall_ms in [400, 480, 600] {
            world.set_paused(1, true);
            world.sleep(ms(stall_ms)).await;
            world.set_paused(1, false);
            world.sleep(ms(1000)).await;
        }
        let transfer = world.on(1, |c| async move { c.transfer_drained(2).await });
        transfer.await.unwrap();
        assert_eq!(world.leader_except(&[1]).await, 2);
        world.set_paused(2, true);
        assert!(!world.until(ms(600), |w| w.lease(2).is_none()).await);
        world.set_paused(2, false);
        world.sleep(ms(245_000)).await;
        assert_eq!(world.timing_of(2).lease, ms(540));
    });
}

#[test]
fn a_configured_lease_counts_and_the_needed_one_is_named() {
    for (ttl, needed) in [(600, Some(ms(1200))), (2000, None)] {
        across(THREE, Some(ms(ttl)), 1, |world| async move {
            assert_eq!(world.timing_of(1).lease, ms(ttl));
            assert_eq!(world.cluster(1).needed_ttl(), needed);
        });
    }
    across(&[Iad, Iad, Iad], Some(ms(200)), 1, |world| async move {
        assert_eq!(world.cluster(1).needed_ttl(), None);
    });
}

/// Restarts two far voters. Returns whether the winner keeps its lease from the time that its
/// takeover ends, a round trip after the vote.
fn keeps_lease_after_a_wake(
    founder: Region,
    seed: u64,
    sync_ms: u64,
    has_founder_followed: bool,
) -> bool {
    across(&[founder, Sin], None, seed, |mut world| async move {
        if has_founder_followed {
            let handed = world.on(1, |c| async move { c.transfer(2).await });
            handed.await.unwrap();
            world.sleep(ms(5000)).await;
        }
        for id in [1, 2] {
            world.kill(id);
            world.disk(id).set_sync_ms(sync_ms / 2..sync_ms + 1);
        }
        world.net.set_faults(0..40_000, 0, 0);
        world.start(2).await.unwrap();
        world.sleep(ms(2000 + seed * 17)).await;
        world.start(1).await.unwrap();
        let leader = world.leader().await;
        world.sleep(ms(300)).await;
        !world.until(ms(3000), |w| w.lease(leader).is_none()).await
    })
}

#[test]
fn the_first_lease_after_a_wake_lasts_between_far_voters_with_slow_disks() {
    for (founder, sync_ms, has_followed) in [
        (Iad, 150, false),
        (Iad, 300, false),
        (Iad, 300, true),
        (Gru, 50, false),
    ] {
        for seed in 0..30 {
            let is_kept = keeps_lease_after_a_wake(founder, seed, sync_ms, has_followed);
            assert!(is_kept, "{founder:?} {sync_ms} {has_followed} {seed}");
        }
    }
}
