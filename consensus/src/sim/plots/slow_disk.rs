//! Disks that need up to a second for a sync.

use std::time::Duration;

use super::{ms, with_cluster, with_mutant};
use crate::sim::mutants::Mutant;
use crate::sim::world::World;
use crate::{Command, Durability};

/// Makes syncs of some nodes take about a time.
fn slow_down(world: &World, ids: &[u64], sync_ms: u64) {
    for id in ids {
        world.disk(*id).set_sync_ms(sync_ms * 9 / 10..sync_ms + 1);
    }
}

/// Returns how long a cluster of three is without a leader after the death of the first, with slow
/// disks on some of the others.
fn failover(seed: u64, slow: &'static [u64], sync_ms: u64) -> Option<Duration> {
    with_cluster(3, seed, move |mut world| async move {
        slow_down(&world, slow, sync_ms);
        world
            .sleep(ms(300) + Duration::from_micros(seed * 613))
            .await;
        world.kill(1);
        let death = world.elapsed();
        let found = world.until(ms(20_000), |w| !w.holders().is_empty()).await;
        found.then(|| world.elapsed() - death)
    })
}

/// Returns the median and the worst of many.
fn failovers(slow: &'static [u64], sync_ms: u64) -> (Duration, Duration) {
    let one = |seed| failover(seed, slow, sync_ms).unwrap_or(Duration::MAX);
    let mut times: Vec<_> = (0..20).map(one).collect();
    times.sort_unstable();
    println!(
        "syncs of {sync_ms} ms on {slow:?}: median {:?}, worst {:?}",
        times[10], times[19]
    );
    (times[10], times[19])
}

#[test]
fn another_leads_however_slow_the_disks_are() {
    let mut late = Vec::new();
    for (sync_ms, median, worst) in [
        (10, 900, 1000),
        (100, 1000, 1100),
        (200, 1100, 1200),
        (500, 1400, 1500),
        (1000, 1900, 2000),
    ] {
        for slow in [&[2][..], &[2, 3]] {
            let (took, longest) = failovers(slow, sync_ms);
            if took >= ms(median) || longest >= ms(worst) {
                late.push((sync_ms, slow));
            }
        }
    }
    assert!(late.is_empty(), "too late: {late:?}");
}

/// Returns whether a leader keeps its lease while an entry is written that takes a second on some
/// disks.
fn keeps_its_lease(slow: &'static [u64]) -> bool {
    (0..10).all(|seed| {
        with_cluster(3, seed, move |world| async move {
            let epoch = world.lease(1).unwrap().epoch;
            slow_down(&world, slow, 1000);
            let command = Command::SetDurability {
                db: None,
                value: Some(Durability::Quorum),
            };
            let proposal = world.call(1, |c| async move { c.propose(command).await });
            let is_over = |w: &World| w.lease(1).is_none_or(|lease| lease.epoch != epoch);
            let lost = world.until(ms(4000), is_over).await;
            !lost && proposal.await.unwrap().is_ok()
        })
    })
}

#[test]
fn a_setting_that_takes_a_second_to_write_does_not_cost_the_leader_its_role() {
    for slow in [&[1][..], &[2, 3], &[1, 2, 3]] {
        assert!(keeps_its_lease(slow), "{slow:?}");
    }
    assert!(!with_mutant(Mutant::AppendWaits, || keeps_its_lease(&[
        2, 3
    ])));
}

/// Returns whether a leader keeps its lease while the only other voter that runs takes a second to
/// write a snapshot.
fn keeps_its_lease_over_a_snapshot() -> bool {
    with_cluster(3, 1, |mut world| async move {
        let epoch = world.lease(1).unwrap().epoch;
        world.net.part(&[3], &[1, 2]);
        for n in 0..400 {
            let command = Command::SetPreferredRegion(format!("r{n}"));
            let proposal = world.on(1, |c| async move { c.propose(command).await });
            proposal.await.unwrap();
        }
        // The leader purges its log once the requests for those entries have failed.
        world.sleep(ms(20_000)).await;
        slow_down(&world, &[3], 1000);
        world.net.heal();
        world.kill(2);
        let is_over = |w: &World| w.lease(1).is_none_or(|lease| lease.epoch != epoch);
        let lost = world.until(ms(20_000), is_over).await;
        assert!(lost || world.disk(3).file("snapshot").is_some());
        !lost
    })
}

#[test]
fn a_snapshot_that_takes_a_second_to_write_does_not_cost_the_leader_its_role() {
    assert!(keeps_its_lease_over_a_snapshot());
    assert!(!with_mutant(
        Mutant::HeartbeatWaits,
        keeps_its_lease_over_a_snapshot
    ));
}

#[test]
fn a_handoff_works_on_slow_disks() {
    for seed in 0..20 {
        with_cluster(3, seed, |world| async move {
            slow_down(&world, &[1, 2, 3], 500);
            let begin = world.elapsed();
            let handed = world.on(1, |c| async move { c.transfer(3).await }).await;
            handed.unwrap();
            assert!(world.until(ms(2000), |w| w.lease(3).is_some()).await);
            let took = world.elapsed() - begin;
            assert!(took < ms(2200), "seed {seed}: {took:?}");
        });
    }
}
