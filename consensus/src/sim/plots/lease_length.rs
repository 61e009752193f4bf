//! Leases that get longer and shorter, also across restarts.

use super::distance::across;
use super::{ms, with_cluster, with_mutant};
use crate::sim::mutants::Mutant;
use crate::sim::net::Region::Iad;
use crate::sim::world::World;

/// Cuts the leader off and restarts the others without a setting. Returns whether the lease of the
/// old leader has ended when another node gets one.
async fn lease_ends_first(mut world: World) -> bool {
    world.net.part(&[1], &[2, 3]);
    for id in [2, 3] {
        world.kill(id);
        world.set_ttl(id, None);
        world.start(id).await.unwrap();
    }
    let is_replaced = |w: &World| w.holders().iter().any(|(id, _)| *id != 1);
    assert!(world.until(ms(15_000), is_replaced).await);
    world.lease(1).is_none()
}

#[test]
fn voters_that_restart_with_a_shorter_ttl_keep_their_longer_promise() {
    let is_safe = || across(&[Iad; 3], Some(ms(10_000)), 1, lease_ends_first);
    assert!(is_safe());
    assert!(!with_mutant(Mutant::RestartForgetsLength, is_safe));
}

/// Makes node 1 lead again with another setting, while the disks of the others are slow.
async fn lead_with(world: &mut World, ttl_ms: u64, sync_ms: u64) {
    world
        .on(1, |c| async move { c.transfer(2).await })
        .await
        .unwrap();
    world.kill(1);
    world.set_ttl(1, Some(ms(ttl_ms)));
    world.start(1).await.unwrap();
    world.sleep(ms(1000)).await;
    for id in [2, 3] {
        world.disk(id).set_sync_ms(sync_ms..sync_ms + 1);
    }
    world.call(2, |c| async move { c.transfer(1).await });
    assert_eq!(world.leader_except(&[2]).await, 1);
    world.sleep(ms(20)).await;
}

#[test]
fn a_longer_lease_counts_only_once_the_voters_have_it_on_disk() {
    let is_safe = || {
        with_cluster(3, 1, |mut world| async move {
            lead_with(&mut world, 10_000, 200).await;
            lease_ends_first(world).await
        })
    };
    assert!(is_safe());
    assert!(!with_mutant(Mutant::PromisesBeforeStoring, is_safe));
    assert!(!with_mutant(Mutant::LeaseAsAsked, is_safe));
}

#[test]
fn a_leader_with_a_longer_ttl_than_its_voters_keeps_its_lease() {
    with_cluster(3, 1, |mut world| async move {
        lead_with(&mut world, 10_000, 100).await;
        assert!(!world.until(ms(20_000), |w| w.lease(1).is_none()).await);
        world.net.part(&[1], &[2, 3]);
        assert!(!world.until(ms(8000), |w| w.lease(1).is_none()).await);
    });
}

/// Returns how long a voter waits at a start, `after_ms` after its leader shortened the lease.
fn wait_of_a_start(after_ms: u64) -> u128 {
    across(&[Iad; 3], Some(ms(5000)), 1, |mut world| async move {
        lead_with(&mut world, 540, 0).await;
        world.sleep(ms(after_ms)).await;
        world.kill(3);
        world.set_ttl(3, None);
        world.start(3).await.unwrap();
        let (node, cluster) = world.node(3).unwrap();
        let (begin, has_ended) = (world.elapsed(), |_: &World| {
            !node.enter(|| cluster.inner.promise.is_starting())
        });
        assert!(world.until(ms(10_000), has_ended).await);
        (world.elapsed() - begin).as_millis()
    })
}

#[test]
fn the_disk_gets_a_shorter_promise_only_when_the_longer_one_has_ended() {
    assert!(wait_of_a_start(1000) > 5000);
    assert!(wait_of_a_start(6000) < 600);
    assert!(with_mutant(Mutant::ShortensAtOnce, || wait_of_a_start(1000)) < 600);
}
