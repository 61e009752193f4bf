//! The moves of a platform: it adds machines, destroys them, and lets them sleep. No operator acts,
//! so the primary moves the votes by itself (`members`).

use std::collections::BTreeSet;

use super::Chaos;
use crate::sim::world::{Id, MACHINE};
use crate::voter_selection::margin;

const MAX_NODE_COUNT: usize = 7;

impl Chaos {
    pub(super) fn platform_move(&mut self) {
        match self.world.random(0..12) {
            0..2 => self.add_machine(),
            2..5 => self.destroy_machines(),
            5 => {
                let id = self.victim();
                self.world.note(|| format!("{id} sleeps"));
                self.world.kill(id, false);
                self.later(id, 1_000, 4_000);
            }
            _ => {}
        }
    }

    fn add_machine(&mut self) {
        let last = self.world.ids().iter().map(|id| id % MACHINE).max();
        let id = last.unwrap_or(0).max(self.last_machine) + 1;
        if self.world.nodes.len() < MAX_NODE_COUNT && id < MACHINE {
            self.last_machine = id;
            self.world.note(|| format!("machine {id} is new"));
            self.world.add(id);
            self.world.start(id);
        }
    }

    /// Destroys as many of the oldest machines at once as the voters can lose.
    fn destroy_machines(&mut self) {
        let Some(first) = self.world.nodes.values().next() else {
            return;
        };
        let (sets, ids) = (first.raft.sets(), self.world.ids());
        let mut nodes = self.world.nodes.values();
        let is_agreed = nodes.all(|node| node.raft.sets() == sets && node.disk.accepted > 0);
        let ([voters], true) = (&sets[..], is_agreed) else {
            return;
        };
        let mut left: BTreeSet<Id> = ids.iter().copied().collect();
        for id in ids {
            left.remove(&id);
            if left.len() < 3 || margin(voters.len(), voters.intersection(&left).count()) < 0 {
                return;
            }
            self.world.note(|| format!("machine {id} is destroyed"));
            self.world.count("machines destroyed");
            self.last_machine = self.last_machine.max(id % MACHINE);
            self.take_away(id);
        }
    }
}
