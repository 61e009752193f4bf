//! Sleeps and wakes, between the other faults. A sleep is an orderly stop without a handoff.
//!
//! Nodes sleep here at any moment, also in one that `litefs-sleep` would not choose. No invariant
//! may rest on that choice.

use super::Chaos;
use crate::sim::offers::FIRST_OFFER_SEED;
use crate::sim::world::{Id, MS};

/// From this seed on, nodes sleep. The remainder chooses the other kinds of the run.
pub(crate) const FIRST_SLEEP_SEED: u64 = 2 * FIRST_OFFER_SEED;

impl Chaos {
    pub(super) fn sleep_move(&mut self) {
        self.world.check(); // while the nodes of the last news are as they were
        match self.world.random(0..16) {
            0 => self.sleep_together(),
            1..4 => self.sleep_without_vote(),
            4..10 => self.wake_for_visitor(),
            _ => {}
        }
    }

    fn fall_asleep(&mut self, id: Id) {
        self.world.note(|| format!("{id} falls asleep"));
        if self.world.nodes[&id].is_up {
            self.world.node(id).disk.sync_all();
        }
        self.world.kill(id, false);
        self.due.retain(|(_, other)| *other != id);
    }

    fn sleep_without_vote(&mut self) {
        let mut nodes = self.world.nodes.values();
        let guest = nodes.find(|node| node.is_up && !node.raft.voters().contains(&node.id));
        if let Some(id) = guest.map(|node| node.id) {
            self.world.count("sleeps without a vote");
            self.fall_asleep(id);
        }
    }

    /// All nodes stop in any order. Some start again in any order, and the others stay asleep.
    fn sleep_together(&mut self) {
        let mut nodes = self.world.nodes.values();
        if !nodes.any(|node| node.is_up && node.process.is_primary()) {
            return;
        }
        self.world.count("sleeps of all nodes");
        let (victim, mut awake) = (self.victim(), self.world.ids());
        while !awake.is_empty() {
            let id = self.world.pick(&awake);
            awake.retain(|other| *other != id);
            self.fall_asleep(id);
            let next = self.world.now + self.world.random(0..20 * MS);
            self.world.run_until(next);
        }
        for id in self.world.ids() {
            match self.world.one_in(3) {
                true => self.world.count("nodes that sleep on"),
                false => self.later(id, 5, 1_000),
            }
        }
        if self.have_all_joined() && self.world.one_in(3) {
            self.world.count("disks lost in a sleep");
            self.replace_disk(victim);
        }
    }

    fn wake_for_visitor(&mut self) {
        let id = self.any();
        if !self.world.nodes[&id].is_up {
            self.world.count("wakes for a visitor");
            self.world.start(id);
        }
    }
}
