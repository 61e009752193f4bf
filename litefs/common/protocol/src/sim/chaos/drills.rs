//! Scripted failovers in which a single rule protects a commit. Random faults set these up only
//! once in hundreds of seeds. The seed still decides the times, the nodes and the work.

use litefs_consensus::Timing;

use super::Chaos;
use crate::sim::plots::Moment;
use crate::sim::raft::Durability;
use crate::sim::world::{Id, MS, Thread, Us};

/// Long enough for an election, and for the winner's wait for stragglers.
const FAILOVER: Us = 1_600 * MS;

impl Chaos {
    /// Runs one drill on a new cluster, in which node ids are still the numbers of the machines.
    pub(super) fn drill(&mut self, no: u64) {
        let Some(primary) = self.find_primary() else {
            return;
        };
        self.world.count("drills");
        match no % 7 {
            // The winner must wait for the only nodes that have the last commits.
            0 => {
                let ahead = self.fail_over_to_laggard(primary);
                self.stall(&ahead, Thread::Roles);
            }
            // The old primary answers in their place, with what its disk has kept.
            1 => {
                let ahead = self.fail_over_to_laggard(primary);
                self.stall(&ahead, Thread::Roles);
                self.world.start(primary);
            }
            // The best copy has come in compacted ranges.
            2 => {
                self.world.net.compactions = 1;
                self.fail_over_to_laggard(primary);
            }
            // A power cut takes the commits that a node has just reported.
            3 => {
                self.world
                    .raft_set(primary, &self.dbs[0], Durability::Async);
                self.fail_over_to_laggard(primary);
                self.world.plot_power_cut(Moment::Fenced);
            }
            4 => self.create_twice(primary),
            5 => self.restart_under_long_lease(primary),
            _ => self.hand_over_to_laggard(primary),
        }
        self.pass(FAILOVER);
    }

    /// Cuts the primary's power while a minority lags, and lets only that minority campaign.
    /// Returns the other replicas.
    fn fail_over_to_laggard(&mut self, primary: Id) -> Vec<Id> {
        let mut lagging = self.world.ids();
        lagging.retain(|id| *id != primary);
        let ahead = lagging.split_off(lagging.len() / 2);
        self.pass(400 * MS);
        self.world
            .net
            .frozen
            .extend(lagging.iter().map(|id| (primary, *id)));
        self.pass(300 * MS);
        self.world
            .note(|| format!("power cut of {primary}, while {lagging:?} lag"));
        self.world.kill(primary, true);
        self.world.net.frozen.clear();
        self.stall(&ahead, Thread::Loop);
        ahead
    }

    /// Two primaries in turn create the same database, and die before they send it. The first one
    /// acknowledges its own copy to the second.
    fn create_twice(&mut self, first: Id) {
        self.create_unsent(first);
        if let Some(second) = self.find_primary() {
            self.world.start(first);
            self.create_unsent(second);
        }
    }

    fn create_unsent(&mut self, primary: Id) {
        let (world, db) = (&mut self.world, &self.dbs[4]);
        world.raft_set(primary, db, Durability::Quorum);
        world.run_until(world.now + 800 * MS);
        world
            .net
            .frozen
            .extend(world.ids().into_iter().map(|id| (primary, id)));
        world.write(primary, db, MS);
        world.run_until(world.now + 200 * MS);
        world.note(|| format!("kill {primary}, before it sends {db}"));
        world.kill(primary, false);
        world.net.frozen.clear();
    }

    /// Cuts a primary with a long lease off, and restarts the other nodes with a short one.
    fn restart_under_long_lease(&mut self, primary: Id) {
        let long = Timing::of_lease(4 * self.world.net.timing.lease);
        self.world.node(primary).raft.asked = long;
        self.pass(300 * MS);
        let world = &mut self.world;
        for id in world.ids().into_iter().filter(|id| *id != primary) {
            world.net.cut.extend([(primary, id), (id, primary)]);
            world.kill(id, false);
            world.start(id);
        }
    }

    /// Hands over while only the primary has the last commits, and it is slow to answer a fence.
    fn hand_over_to_laggard(&mut self, primary: Id) {
        for db in &self.dbs {
            self.world.raft_set(primary, db, Durability::Async);
        }
        self.pass(400 * MS);
        let mut others = self.world.ids();
        others.retain(|id| *id != primary);
        let to = self.world.pick(&others);
        let frozen = &mut self.world.net.frozen;
        frozen.extend(others.iter().map(|id| (primary, *id)));
        self.pass(100 * MS);
        self.stall(&[primary], Thread::Roles);
        self.world.hand_over(primary, to);
        self.pass(200 * MS);
        self.world.net.frozen.remove(&(primary, to));
        self.pass(200 * MS);
        self.world.net.frozen.clear();
    }

    pub(super) fn stall(&mut self, ids: &[Id], thread: Thread) {
        let until = self.world.now + FAILOVER;
        for id in ids {
            self.world.node(*id).delays.stalled.insert(thread, until);
        }
    }
}

/// Has a program commit on a primary that has answered its fence. The other replicas have not heard
/// of the new epoch, and a late sender gives them the commit. Returns the rule that breaks.
pub(crate) fn commit_after_the_fence(seed: u64) -> Option<String> {
    let mut chaos = super::start(seed, false, false);
    let (old, db) = (chaos.wait_for_primary(), chaos.dbs[0].clone());
    let world = &mut chaos.world;
    world.raft_set(old, &db, Durability::Quorum);
    world.write(old, &db, MS);
    world.run_until(world.now + 2_000 * MS);
    let mut unaware = world.ids();
    unaware.retain(|id| *id != old);
    let winner = unaware.pop()?;
    let (epoch, commit_at) = (world.primary_epoch(old)?, world.now + FAILOVER);
    world.write(old, &db, FAILOVER);
    let delays = &mut world.node(old).delays;
    delays.stalled.insert(Thread::Sender, commit_at + 10 * MS);
    // The commit looks at its lease only after its own sync.
    delays.slow_disk = 300 * MS;
    for id in unaware {
        let late = [Thread::Roles, Thread::Loop].map(|it| (it, commit_at + FAILOVER));
        world.node(id).delays.stalled.extend(late);
    }
    world.drive_role(old, crate::role::Event::PassOn { epoch }, winner);
    world.run_until(commit_at + 2 * FAILOVER);
    world.failure.take()
}
