use std::time::Duration;

use super::{ms, with_cluster, with_mutant};
use crate::error::Error;
use crate::member::NodeId;
use crate::sim::mutants::Mutant;
use crate::sim::runtime::Clock;
use crate::sim::world::{World, stand};

/// Returns the others of three.
fn others(id: NodeId) -> Vec<NodeId> {
    (1..=3).filter(|i| *i != id).collect()
}

#[test]
fn another_leads_when_the_leader_dies_and_it_follows_when_it_comes_back() {
    with_cluster(3, 1, |mut world| async move {
        let epoch = world.lease(1).unwrap().epoch;
        world.kill(1);
        let leader = world.leader_except(&[1]).await;
        let lease = world.lease(leader).unwrap();
        assert!(lease.epoch > epoch);
        world.start(1).await.unwrap();
        let follows = |w: &World| w.view(1).leader.map(|l| l.0) == Some(leader);
        assert!(world.until(ms(1000), follows).await);
        assert_eq!(
            world.lease(leader).unwrap().epoch,
            lease.epoch,
            "undisturbed"
        );
        assert_eq!(world.view(1).state.cluster_id, "c1");
    });
}

#[test]
fn a_minority_does_not_win_and_its_epoch_does_not_grow() {
    with_cluster(3, 2, |mut world| async move {
        world.kill(1);
        world.kill(2);
        let epoch = world.view(3).epoch;
        let led = world.until(ms(5000), |w| !w.holders().is_empty()).await;
        assert!(!led);
        assert_eq!(
            world.view(3).epoch,
            epoch,
            "only asked whether it could win"
        );
    });
}

#[test]
fn a_leader_in_a_minority_ends_before_another_begins() {
    for seed in 0..100 {
        with_cluster(3, seed, |world| async move {
            let old = world.lease(1).unwrap().epoch;
            world.net.part(&[1], &others(1));
            let mut ended = None;
            loop {
                world.sleep(Duration::from_micros(200)).await;
                let lease = world.lease(1);
                assert!(lease.is_none_or(|lease| lease.epoch == old));
                if lease.is_some() {
                    ended = None;
                } else {
                    ended.get_or_insert(world.elapsed());
                }
                let elected = (2..=3).any(|id| world.view(id).epoch > old);
                if elected {
                    break;
                }
                assert!(
                    world.elapsed() < Duration::from_secs(20),
                    "seed {seed}: nobody is elected"
                );
            }
            let ended =
                ended.unwrap_or_else(|| panic!("seed {seed}: lease holds while others vote"));
            let gap = world.elapsed() - ended;
            assert!(gap > ms(100), "seed {seed}: {gap:?}");
            // The election is over; the old leader hears of it when it is reachable again.
            world.net.heal();
            let follows = |w: &World| w.view(1).epoch > old && !w.view(1).is_leader;
            assert!(world.until(ms(5000), follows).await);
        });
    }
}

#[test]
fn a_node_that_was_away_disturbs_nobody() {
    with_cluster(3, 3, |mut world| async move {
        let epoch = world.lease(1).unwrap().epoch;
        world.net.part(&[3], &[1, 2]);
        world.sleep(ms(5000)).await;
        world.net.heal();
        let lost = world
            .until(ms(3000), |w| w.lease(1).is_none_or(|l| l.epoch != epoch))
            .await;
        assert!(!lost, "after a partition");
        world.set_paused(2, true);
        world.sleep(ms(5000)).await;
        world.set_paused(2, false);
        let lost = world
            .until(ms(3000), |w| w.lease(1).is_none_or(|l| l.epoch != epoch))
            .await;
        assert!(!lost, "after a pause");
    });
}

#[test]
fn a_leader_that_was_stopped_has_no_lease_when_it_continues() {
    with_cluster(3, 4, |mut world| async move {
        let old = world.lease(1).unwrap();
        world.set_paused(1, true);
        world.sleep(ms(600)).await;
        assert_eq!(world.lease(1), None, "nothing ran there meanwhile");
        assert!(
            world.view(1).is_leader,
            "though it does not know better yet"
        );
        world.leader_except(&[1]).await;
        world.set_paused(1, false);
        assert_eq!(world.lease(1), None);
        let knows = |w: &World| w.view(1).epoch > old.epoch && !w.view(1).is_leader;
        assert!(world.until(ms(1000), knows).await);
    });
}

/// Returns whether a leader believes its lease when its machine wakes up.
fn lease_after_suspension() -> bool {
    with_cluster(3, 8, |mut world| async move {
        world.stop_machine(1, Some(Clock::BootTime));
        world.sleep(ms(3000)).await;
        assert_eq!(world.holders().len(), 1, "of the others");
        world.set_paused(1, false);
        world.lease(1).is_some()
    })
}

#[test]
fn a_leader_whose_machine_was_suspended_has_no_lease_when_it_wakes_up() {
    assert!(!lease_after_suspension());
    assert!(with_mutant(
        Mutant::IgnoresSuspension,
        lease_after_suspension
    ));
}

#[test]
fn confirm_asks_a_quorum_and_others_are_told_who_leads() {
    with_cluster(3, 5, |world| async move {
        let epoch = world.lease(1).unwrap().epoch;
        assert_eq!(
            world
                .on(1, |c| async move { c.confirm().await })
                .await
                .unwrap(),
            epoch
        );
        let error = world
            .on(2, |c| async move { c.confirm().await })
            .await
            .unwrap_err();
        assert!(
            matches!(
                &error,
                Error::NotLeader {
                    node_id: 2,
                    leader: Some((1, _))
                }
            ),
            "{error}"
        );
        world.net.part(&[1], &[2, 3]);
        let error = world
            .on(1, |c| async move { c.confirm().await })
            .await
            .unwrap_err();
        assert!(matches!(error, Error::NoQuorum), "{error}");
    });
}

#[test]
fn a_voter_does_not_stand_within_its_promise() {
    with_cluster(3, 6, |world| async move {
        world.sleep(ms(1000)).await;
        world.on(2, stand).await;
        assert!(!world.until(ms(1000), |w| w.view(2).epoch != 1).await);
    });
}

/// Cuts a winner off before its first heartbeat. Returns whether the lease that the votes gave it
/// has ended when another node gets one.
fn first_lease_ends_first() -> bool {
    with_cluster(5, 6, |mut world| async move {
        world.net.set_faults(3_000..3_001, 0, 0);
        world.kill(1);
        let winner = world.leader().await;
        world.net.part(&[winner], &[2, 3, 4, 5]);
        world.call(2, stand);
        world.leader_except(&[winner]).await;
        world.lease(winner).is_none()
    })
}

#[test]
fn a_vote_is_a_promise_on_which_the_first_lease_rests() {
    assert!(first_lease_ends_first());
    assert!(!with_mutant(
        Mutant::VoteWithoutPromise,
        first_lease_ends_first
    ));
}

/// Returns whether another node leads within 2.5 s once the leader is heard, and hears nobody.
fn replaces_a_deaf_leader(seed: u64) -> bool {
    with_cluster(3, seed, |world| async move {
        world.net.cut(&[2, 3], &[1]);
        world.call(1, |c| async move {
            while matches!(c.confirm().await, Err(Error::NoQuorum)) {
                tokio::time::sleep(ms(1)).await;
            }
        });
        let is_replaced = |w: &World| w.holders().iter().any(|(id, _)| *id != 1);
        world.until(ms(2500), is_replaced).await
    })
}

#[test]
fn one_way_partitions_do_not_keep_a_leader_without_a_lease() {
    assert!((0..20).all(replaces_a_deaf_leader));
    assert!(!with_mutant(Mutant::NeverSilent, || {
        replaces_a_deaf_leader(7)
    }));
}

/// Returns in how many of 40 runs a leader has its lease again in the same epoch after a fault.
fn comebacks(fault_ms: u64, set_fault: fn(&mut World, bool)) -> usize {
    let comes_back = |seed: &u64| {
        let phase = Duration::from_micros(seed * 2_613);
        // Of three, a leader would also win a voter back that asks for votes.
        with_cluster(5, *seed, |mut world| async move {
            let epoch = world.lease(1).unwrap().epoch;
            world.sleep(ms(300) + phase).await;
            set_fault(&mut world, true);
            world.sleep(ms(fault_ms)).await;
            assert_eq!(world.lease(1), None);
            set_fault(&mut world, false);
            let is_back = |w: &World| w.lease(1).is_some_and(|lease| lease.epoch == epoch);
            world.until(ms(150), is_back).await
        })
    };
    (0..40).filter(comes_back).count()
}

#[test]
fn a_lease_comes_back_in_its_epoch_after_a_short_stall_or_outage() {
    let stall: fn(&mut World, bool) = |world, is_on| world.set_paused(1, is_on);
    let outage: fn(&mut World, bool) = |world, is_on| match is_on {
        true => world.net.part(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]),
        false => world.net.heal(),
    };
    let (stalls, outages) = (comebacks(600, stall), comebacks(700, outage));
    println!("of 40: {stalls} after a stall of 600 ms, {outages} after an outage of 700 ms");
    assert!(stalls >= 35 && outages >= 25);
    assert!(with_mutant(Mutant::SilentAtOnce, || comebacks(700, outage)) < 5);
}
