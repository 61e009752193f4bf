//! Scripted failovers in which a single rule of offers protects a response that waits on a voter.

use super::start;
use crate::sim::gates::FIRST_GATED_SEED;
use crate::sim::offers::Confirmers;
use crate::sim::world::{MS, Thread, Us, World};

/// The fault that meets a commit which the third voter never gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drill {
    /// The primary loses its power during its sync, and the voter dies.
    PrimaryUnsynced,
    /// The same the other way round.
    VoterUnsynced,
    /// The offer and the record arrive after the next primary's fence.
    LateStream,
    /// Only the offer arrives, and the next primary uses the same TXID.
    OfferAlone,
}

fn wait(world: &mut World, ms: Us) {
    world.run_until(world.now + ms * MS);
}

/// Runs a drill on three voters. Returns whether the voter has released a response whose commit the
/// next primary lacks, or `None` if the seed does not get that far.
pub(crate) fn loses_a_response(seed: u64, drill: Drill) -> Option<bool> {
    let mut chaos = start(FIRST_GATED_SEED + 3 * seed, false, false);
    let (old, db) = (chaos.wait_for_primary(), &chaos.dbs[0]);
    let world = &mut chaos.world;
    let others = Vec::from_iter(world.ids().into_iter().filter(|id| *id != old));
    let [voter, third] = others[..] else {
        return None;
    };
    world.write(old, db, MS);
    wait(world, 2_500);
    world.setting.confirmers = Confirmers::Voters;
    wait(world, 50);
    let offer = |world: &World| {
        world.nodes[&voter]
            .process
            .commits
            .gates
            .heard
            .offers
            .get(db)
            .copied()
    };
    let (first_offer, slow) = (offer(world)?, Some(3_000 * MS..3_001 * MS));
    let stall = |world: &mut World, id, thread, ms: Us| {
        let until = world.now + ms * MS;
        world.node(id).delays.stalled.insert(thread, until);
    };
    world.net.frozen.extend([(old, third), (voter, old)]);
    match drill {
        Drill::PrimaryUnsynced => world.node(old).delays.sync_time = slow,
        Drill::VoterUnsynced => world.node(voter).delays.sync_time = slow,
        Drill::LateStream => _ = world.net.frozen.insert((old, voter)),
        Drill::OfferAlone => stall(world, old, Thread::Sender, 221),
    }
    world.write(old, db, MS);
    wait(world, 20);
    world.request(old, db);
    wait(world, 200);
    let tx = world.nodes[&old].disk.dbs[db].log.last()?.id;
    match drill {
        Drill::PrimaryUnsynced | Drill::VoterUnsynced => {
            world.kill(old, true);
            world.kill(voter, true);
            let back = if drill == Drill::VoterUnsynced {
                voter
            } else {
                old
            };
            world.node(back).delays.sync_time = None;
            world.start(back);
        }
        Drill::LateStream => {
            world.set_paused(old, true, true);
            stall(world, voter, Thread::Loop, 3_000);
            wait(world, 2_500);
        }
        Drill::OfferAlone => {
            (0..20 * MS).find(|_| {
                world.run_until(world.now + 1);
                offer(world) != Some(first_offer)
            })?;
            // So the next primary makes no offer that would replace this one.
            stall(world, voter, Thread::Accept, 4_000);
            world.kill(old, true);
        }
    }
    world.net.frozen.clear();
    wait(world, 2_500);
    let mut running = world.nodes.values().filter(|it| it.is_up && !it.is_paused);
    let next = running.find(|it| it.process.is_primary())?.id;
    world.write(next, db, MS);
    wait(world, 300);
    let is_released = (world.counts.keys()).any(|it| it.starts_with("early responses released"));
    Some(is_released && !world.nodes[&next].disk.dbs[db].has(tx))
}
