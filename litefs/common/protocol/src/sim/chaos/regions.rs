//! The faults of a cluster in several regions: the loss of a region, scaling, a blue-green deploy,
//! a handoff to a standby, and a cut during a change of the voters.
//!
//! Each fault strikes a cluster at rest, and writes must go on after it. No check here counts
//! votes. Node ids are still the numbers of the machines.

use litefs_wan::Region;

use super::{Chaos, HEAL};
use crate::sim::world::{Id, MS, us};
use crate::voter_selection::Layout;

impl Chaos {
    /// Runs each fault once, in an order that the seed decides. Returns `None` if the run fails.
    pub(super) fn region_drills(&mut self) -> Option<()> {
        let mut left = vec![0, 1, 2, 3, 4];
        while !left.is_empty() {
            let (primary, next) = (self.come_to_rest()?, self.world.pick(&left));
            left.retain(|it| *it != next);
            self.world.fleet().command_index += 1;
            match next {
                0 => self.lose_region(primary),
                1 => self.scale(primary),
                2 => self.deploy(),
                3 => self.hand_over_to_standby(primary),
                _ => self.cut_during_change(primary),
            }?;
        }
        Some(())
    }

    /// Lets time pass until `find` has a result. The run fails if that takes too long.
    fn wait_until<T>(
        &mut self,
        what: &str,
        mut find: impl FnMut(&mut Chaos) -> Option<T>,
    ) -> Option<T> {
        let end = self.world.now + self.world.stretched(HEAL);
        while self.world.failure.is_none() {
            if let Some(found) = find(self) {
                return Some(found);
            }
            if self.world.now > end {
                self.world.failure = Some(format!("timed out: {what}{}", self.state()));
            }
            self.pass(10 * MS);
        }
        None
    }

    /// Waits until all running nodes follow one primary, and no vote moves. Returns that primary.
    fn come_to_rest(&mut self) -> Option<Id> {
        let mut busy_at = self.world.now;
        self.wait_until("the votes come to rest", |Chaos { world, .. }| {
            let up = || world.nodes.values().filter(|node| node.is_up);
            let primary = up()
                .find(|node| node.process.is_primary())
                .filter(|primary| {
                    let agreed = (primary.process.epoch(), primary.raft.last());
                    primary.process.change.is_none()
                        && primary.raft.sets().len() == 1
                        && (primary.raft.voters().iter()).all(|id| world.can_reach(primary.id, *id))
                        && up().all(|node| (node.disk.accepted, node.raft.last()) == agreed)
                });
            if primary.is_none() {
                busy_at = world.now;
            }
            (world.now > busy_at + 100 * MS).then_some(primary?.id)
        })
    }

    /// Waits until a majority has a new commit of a node that is not `lost`.
    fn expect_writes(&mut self, what: &'static str, lost: &[Id]) -> Option<()> {
        let first = self.world.no();
        self.wait_until(what, |Chaos { world, .. }| {
            let others = world.ids().into_iter().filter(|id| !lost.contains(id));
            let mut safe = others.flat_map(|id| world.on_majority(id));
            safe.find(|tx| *tx > first && world.client.committed.iter().any(|it| it.id == *tx))
        })?;
        self.world.count(what);
        self.world.note(|| what.to_owned());
        Some(())
    }

    fn pass_up_to(&mut self, ms: u64) {
        let time = self.world.random(0..ms * MS);
        self.pass(time);
    }

    /// Returns the nodes in the region of a node.
    fn nodes_beside(&mut self, id: Id) -> Vec<Id> {
        let (mut ids, fleet) = (self.world.ids(), self.world.fleet());
        ids.retain(|other| fleet.region(*other) == fleet.region(id));
        ids
    }

    fn cut_off(&mut self, ids: &[Id]) {
        self.world.note(|| format!("{ids:?} are cut off"));
        for other in self.world.ids().into_iter().filter(|it| !ids.contains(it)) {
            let ways = ids.iter().flat_map(|id| [(*id, other), (other, *id)]);
            self.world.net.cut.extend(ways);
        }
    }

    fn start_machines(&mut self, regions: Vec<Region>) -> Vec<Id> {
        let spacing_ms = self.world.pick(&[1, 300]);
        let start = |region| {
            self.pass_up_to(spacing_ms);
            self.world.start_machine(region)
        };
        regions.into_iter().map(start).collect()
    }

    fn destroy(&mut self, ids: &[Id]) {
        self.world.check(); // while the nodes of the last news exist
        self.world.note(|| format!("{ids:?} are destroyed"));
        for id in ids {
            self.take_away(*id);
        }
    }

    /// The region of a voter loses its network or its power (INV-ELECT-5).
    fn lose_region(&mut self, primary: Id) -> Option<()> {
        let voters = self.world.nodes[&primary].raft.voters();
        let voter = self.world.pick(&Vec::from_iter(voters));
        let victim = self.world.pick(&[primary, voter]);
        let lost = self.nodes_beside(victim);
        self.cut_off(&lost);
        if self.world.one_in(2) {
            for id in &lost {
                self.world.kill(*id, true);
            }
        }
        self.expect_writes("writes go on without a region", &lost)?;
        self.pass_up_to(1_000);
        self.world.net.cut.clear();
        for id in lost {
            self.revive(id);
        }
        Some(())
    }

    /// Adds machines in the nearest regions, in the same ones or in any, and destroys them again.
    fn scale(&mut self, primary: Id) -> Option<()> {
        let (old, fleet) = (self.world.ids(), self.world.fleet());
        let (here, layout) = (fleet.region(primary), fleet.layout);
        let same = Vec::from_iter(old.iter().map(|id| fleet.region(*id)));
        let mut all = Vec::from_iter(Region::all());
        all.sort_by_key(|region| here.round_trip(*region));
        let regions = match self.world.random(0..4) {
            0 => (0..3).map(|_| self.world.pick(&same)).collect(),
            1 => (0..3).map(|_| self.world.pick(&all)).collect(),
            _ => all[1..4].to_vec(),
        };
        let added = self.start_machines(regions);
        if layout == Layout::All {
            // The added machines may have the majority, so they must go one at a time.
            return added.into_iter().try_for_each(|id| {
                self.come_to_rest()?;
                self.destroy(&[id]);
                self.expect_writes("writes go on without one added machine", &[])
            });
        }
        match self.world.random(0..4) {
            // The votes may still be moving.
            0 => self.pass_up_to(1_500),
            1 => {
                self.move_role(added[0])?;
                self.come_to_rest()?;
            }
            2 => {
                let primary = self.come_to_rest()?;
                let voters = self.world.nodes[&primary].raft.voters();
                if let Some(standby) = old.iter().find(|id| !voters.contains(id)) {
                    self.world.note(|| format!("kill the standby {standby}"));
                    self.world.kill(*standby, false);
                    self.come_to_rest()?;
                }
            }
            _ => _ = self.come_to_rest()?,
        }
        self.destroy(&added);
        self.expect_writes("writes go on without the added machines", &[])?;
        for id in old {
            self.revive(id);
        }
        Some(())
    }

    /// Starts machines of a new release, and destroys all others once the new ones have joined.
    fn deploy(&mut self) -> Option<()> {
        let (mut old, fleet) = (self.world.ids(), self.world.fleet());
        fleet.release += 1;
        let mut regions = Vec::from_iter(old.iter().map(|id| fleet.region(*id)));
        if fleet.layout == Layout::Near && self.world.one_in(3) {
            regions = self.world.some_regions();
        }
        let is_of_all = self.world.fleet().layout == Layout::All;
        let new = self.start_machines(regions);
        let primary = self.come_to_rest()?;
        // A machine beside the primary stands by if it joins before the far ones. `may go` then
        // leaves the old machines out, so they go one at a time (docs/operate/operations.md).
        let voters = self.world.nodes[&primary].raft.voters();
        let is_left_out = |id: &Id| new.contains(id) && !voters.contains(id);
        if is_of_all && self.nodes_beside(primary).iter().any(is_left_out) {
            while let [_, .., last] = old[..] {
                old.pop();
                self.destroy(&[last]);
                self.come_to_rest()?;
            }
        }
        self.destroy(&old);
        self.expect_writes("writes go on after a blue-green deploy", &[])
    }

    /// Picks a node without a vote. If all nodes vote, it starts one beside another.
    fn some_standby(&mut self, primary: Id) -> Id {
        let (mut ids, voters) = (self.world.ids(), self.world.nodes[&primary].raft.voters());
        ids.retain(|id| !voters.contains(id));
        if !ids.is_empty() {
            return self.world.pick(&ids);
        }
        let neighbour = self.any();
        let region = self.world.fleet().region(neighbour);
        self.world.start_machine(region)
    }

    fn hand_over_to_standby(&mut self, primary: Id) -> Option<()> {
        let standby = self.some_standby(primary);
        self.move_role(standby)?;
        self.expect_writes("writes go on after a handoff to a standby", &[])
    }

    /// Gives a node a vote, and then the role.
    fn move_role(&mut self, to: Id) -> Option<()> {
        self.world.fleet().successor = Some(to);
        self.come_to_rest()?;
        self.wait_until("a standby gets the role", |Chaos { world, .. }| {
            let primary = world.nodes.values().find(|it| it.process.is_primary())?;
            if primary.id != to && primary.process.change.is_none() {
                world.hand_over(primary.id, to);
            }
            world.primary_epoch(to)
        })?;
        self.world.fleet().successor = None;
        Some(())
    }

    /// Cuts the network while a standby gets a vote. Writes may stop until the cut ends.
    fn cut_during_change(&mut self, primary: Id) -> Option<()> {
        let standby = self.some_standby(primary);
        self.world.fleet().successor = Some(standby);
        self.wait_until("a change begins", |Chaos { world, .. }| {
            let mut nodes = world.nodes.values();
            (nodes.any(|node| node.raft.voters().contains(&standby))).then_some(())
        })?;
        // Each half of the change takes a heartbeat.
        self.pass_up_to(us(self.world.net.timing.heartbeat) * 3 / 2 / MS);
        if (self.world.nodes.values()).any(|node| node.raft.sets().len() == 2) {
            self.world.count("cuts between two sets of voters");
        }
        if self.world.one_in(3) {
            self.cut();
        } else {
            let victim = self.world.pick(&[primary, primary, standby]);
            let region = self.nodes_beside(victim);
            self.cut_off(&region);
        }
        self.world.fleet().successor = None;
        self.pass(self.world.stretched(1_000 * MS));
        self.pass_up_to(2_000);
        self.world.net.cut.clear();
        self.expect_writes("writes go on after a cut during a change", &[])
    }
}
