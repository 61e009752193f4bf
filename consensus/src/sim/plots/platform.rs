//! Plots in which platforms restore disks, replace machines, and lose a majority.

use std::collections::BTreeMap;

use super::{ms, with_cluster};
use crate::command::Command;
use crate::error::Error;
use crate::member::{Member, NodeId};
use crate::reform::Reform;
use crate::sim::world::{World, member};

fn members(ids: &[NodeId]) -> BTreeMap<NodeId, Member> {
    ids.iter().map(|id| (*id, member(*id))).collect()
}

async fn prefer(world: &World, leader: NodeId, region: &'static str) {
    let set = move |c: crate::Cluster| async move {
        c.propose(Command::SetPreferredRegion(region.into())).await
    };
    world.on(leader, set).await.unwrap();
}

async fn set_members(
    world: &World,
    leader: NodeId,
    voters: &[NodeId],
    learners: &[NodeId],
) -> Result<(), Error> {
    let (voters, learners) = (members(voters), members(learners));
    let set = |c: crate::Cluster| async move { c.set_members(voters, learners).await };
    world.on(leader, set).await
}

#[test]
fn a_voter_whose_disk_was_restored_is_noticed_and_gets_the_log_again() {
    for seed in 0..10 {
        with_cluster(3, seed, |mut world| async move {
            let restore = world.disk(3).snapshot();
            prefer(&world, 1, "fra").await;
            world.sleep(ms(500)).await;
            assert_eq!(world.cluster(1).noticed().take_reverted(), [].into());
            world.kill(3);
            restore();
            world.start(3).await.unwrap();
            let has_it = |w: &World| w.view(3).state.preferred_region == "fra";
            assert!(world.until(ms(2000), has_it).await, "seed {seed}");
            assert_eq!(world.cluster(1).noticed().take_reverted(), [3].into());
            world.kill(2);
            prefer(&world, 1, "sin").await;
        });
    }
}

#[test]
fn a_transfer_to_a_voter_whose_disk_was_just_restored_leaves_a_leader() {
    for seed in 0..10 {
        with_cluster(3, seed, |mut world| async move {
            let restore = world.disk(3).snapshot();
            prefer(&world, 1, "fra").await;
            world.sleep(ms(500)).await;
            world.kill(2);
            world.kill(3);
            restore();
            world.start(3).await.unwrap();
            let transfer = world.on(1, |c| async move { c.transfer(3).await }).await;
            assert!(
                matches!(transfer, Err(Error::TransferFailed { .. })),
                "{transfer:?}"
            );
            let leader = world.leader().await;
            assert_eq!(world.view(leader).state.preferred_region, "fra");
        });
    }
}

#[test]
fn all_voters_are_replaced_and_a_former_voter_stays_a_learner() {
    for seed in 0..10 {
        with_cluster(3, seed, |mut world| async move {
            world.add(5..=6);
            for id in 4..=6 {
                world.start(id).await.unwrap();
            }
            set_members(&world, 1, &[1, 3, 4, 5, 6], &[2])
                .await
                .unwrap();
            assert_eq!(world.view(1).learners, members(&[2]));
            world
                .on(1, |c| async move { c.transfer(4).await })
                .await
                .unwrap();
            assert_eq!(world.leader().await, 4);
            set_members(&world, 4, &[4, 5, 6], &[3]).await.unwrap();
            for id in 1..=2 {
                world.kill(id);
            }
            let view = world.view(4);
            assert_eq!(
                (view.voters, view.learners),
                (members(&[4, 5, 6]), members(&[3]))
            );
            world.kill(4);
            assert!(matches!(world.leader().await, 5 | 6), "seed {seed}");
        });
    }
}

#[test]
fn a_lone_voter_takes_one_other_voter_at_a_time() {
    with_cluster(1, 1, |world| async move {
        let refused = set_members(&world, 1, &[1, 2, 3], &[]).await;
        assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
    });
}

#[test]
fn survivors_go_on_without_a_majority_and_the_lost_voters_stop_when_they_return() {
    for (seed, survivor_count) in (0..20).zip([1, 2].into_iter().cycle()) {
        with_cluster(5, seed, |mut world| async move {
            prefer(&world, 1, "fra").await;
            world.sleep(ms(500)).await;
            let all = [1, 2, 3, 4, 5];
            let (lost, survivors) = all.split_at(5 - survivor_count);
            for id in lost {
                world.kill(*id);
            }
            world.sleep(ms(3000)).await;
            let reform = Reform {
                voters: survivors.iter().copied().collect(),
                members: members(survivors),
                epoch: 1,
                commands: vec![Command::Expel(lost.iter().copied().collect())],
            };
            world
                .on(5, |c| async move { c.reform(reform).await })
                .await
                .unwrap();
            assert_eq!(world.leader().await, 5);
            assert_eq!(world.view(5).state.preferred_region, "fra");
            prefer(&world, 5, "sin").await;
            let epoch = world.view(5).epoch;

            for id in lost {
                world.start(*id).await.unwrap();
            }
            let have_stopped = |w: &World| lost.iter().all(|id| w.cluster(*id).is_expelled());
            assert!(world.until(ms(10_000), have_stopped).await, "seed {seed}");
            world.sleep(ms(2000)).await;
            let holders: Vec<_> = world.holders().iter().map(|h| (h.0, h.1.epoch)).collect();
            assert_eq!(holders, [(5, epoch)]);

            world.kill(5);
            world.start(5).await.unwrap();
            let leader = world.leader().await;
            assert_eq!(world.view(leader).state.preferred_region, "sin");
        });
    }
}
