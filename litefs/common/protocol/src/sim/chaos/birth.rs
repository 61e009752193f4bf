//! The birth of a cluster: one node begins it, and the others ask to vote
//! (`cluster::membership::founding`).

use std::collections::BTreeSet;

use super::{Chaos, HEAL, begin};
use crate::beginning::first_voter_count;
use crate::sim::client::Promise;
use crate::sim::raft::Durability;
use crate::sim::world::MS;

/// Destroys the first node as soon as a client knows of a commit. Returns why the other two do not
/// go on with that commit.
pub(crate) fn lose_the_first_node(seed: u64, durability: Durability) -> Result<(), String> {
    let mut chaos = begin(seed, false);
    let world = &mut chaos.world;
    world.setting.is_gated = durability == Durability::Gated;
    for id in 1..=3 {
        world.add(id);
        world.start(id);
    }
    let durabilities = Vec::from_iter(chaos.dbs.iter().map(|db| (db.clone(), durability)));
    world.raft_form(&BTreeSet::from([1]), &durabilities);
    world.node(1).disk.founding = Some(first_voter_count(3, 0));
    if !chaos.pass_until_known() {
        return Err("no commit is confirmed".to_owned());
    }
    chaos.world.kill(1, true);
    chaos.find_primary();
    chaos.pass(500 * MS);
    chaos.world.failure.map_or(Ok(()), Err)
}

impl Chaos {
    fn pass_until_known(&mut self) -> bool {
        let end = self.world.now + HEAL;
        while self.world.now < end && self.world.failure.is_none() {
            self.pass(MS);
            let mut commits = self.world.client.committed.iter();
            if commits.any(|commit| matches!(commit.promise, Promise::Quorum { .. }))
                || self
                    .world
                    .counts
                    .contains_key("responses released on a primary")
            {
                return true;
            }
        }
        false
    }
}
