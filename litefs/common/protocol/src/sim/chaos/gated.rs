//! Scripted failovers for `durability: gated`, in which a single rule protects a released commit.

use super::Chaos;
use crate::sim::plots::Moment;
use crate::sim::world::{Id, MS, Thread};

impl Chaos {
    /// Runs one drill on a new cluster, in which node ids are still the numbers of the machines.
    pub(super) fn gated_drill(&mut self, no: u64) {
        let Some(primary) = self.find_primary() else {
            return;
        };
        self.world.count("drills");
        self.pass(300 * MS);
        match no % 3 {
            0 => self.fetch_after_power_cut(primary),
            1 => self.recover_late_commit(primary),
            _ => self.diverge_with_replica(primary),
        }
        self.pass(1_500 * MS);
    }

    /// A primary is cut off while its clients wait, and the next one raises the same counters. In
    /// between, the next primary's logs are reset in some seeds, and its epoch tables lost in some.
    pub(super) fn collide(&mut self, seed: u64) {
        let Some(old) = self.find_primary() else {
            return;
        };
        self.pass(300 * MS);
        let (near, rest) = self.split(old);
        let others = [near, rest].concat();
        (self.world.net.cut).extend(others.iter().flat_map(|id| [(old, *id), (*id, old)]));
        self.pass(2_500 * MS);
        for id in others {
            for copy in self.world.node(id).disk.dbs.values_mut() {
                match seed % 3 {
                    0 => copy.reset_at = copy.log.len(),
                    1 => copy.epochs = Default::default(),
                    _ => {}
                }
            }
        }
        self.world.net.cut.clear();
        self.pass(1_000 * MS);
    }

    /// Returns the other nodes: as many as a majority needs beside the primary, and the rest.
    fn split(&self, primary: Id) -> (Vec<Id>, Vec<Id>) {
        let mut near = self.world.ids();
        near.retain(|id| *id != primary);
        let rest = near.split_off(near.len() / 2);
        (near, rest)
    }

    fn freeze_streams(&mut self, from: Id, to: &[Id]) {
        (self.world.net.frozen).extend(to.iter().map(|id| (from, *id)));
    }

    /// The primary syncs slowly, reports the longest log, and loses its power before the fetch.
    fn fetch_after_power_cut(&mut self, primary: Id) {
        let (near, rest) = self.split(primary);
        self.stall(&[primary], Thread::Commits);
        self.pass(200 * MS);
        self.freeze_streams(primary, &[&near[..], &rest[..]].concat());
        self.pass(30 * MS);
        self.world.set_paused(primary, true, true);
        self.stall(&rest, Thread::Loop);
        self.stall(&rest, Thread::Roles);
        self.pass(1_200 * MS);
        self.world.net.frozen.clear();
        self.world.set_paused(primary, false, false);
        self.world.plot_power_cut(Moment::Fenced);
    }

    /// A program commits on a former primary that has accepted the next epoch. That node dies
    /// before the capture, and the new primary dies too.
    fn recover_late_commit(&mut self, old: Id) {
        let (world, db) = (&mut self.world, &self.dbs[0]);
        world.run_until(world.now + 2_000 * MS);
        let late = world.now + 4_000 * MS;
        world.write(old, db, 4_000 * MS);
        world.set_paused(old, true, false);
        world.run_until(world.now + 2_000 * MS);
        world.set_paused(old, false, false);
        world.run_until(late - 100 * MS);
        world.set_paused(old, true, false);
        let mut nodes = world.nodes.values();
        let Some(new) = nodes.find(|it| it.id != old && it.process.is_primary()) else {
            return;
        };
        let new = new.id;
        world.write(new, db, MS);
        world.run_until(world.now + 50 * MS);
        world.request(new, db);
        world.run_until(late + 100 * MS);
        world.kill(old, false);
        world.kill(new, false);
        world.start(old);
    }

    /// The primary and one replica go on alone. That replica then follows the next primary.
    fn diverge_with_replica(&mut self, primary: Id) {
        let mut others = self.world.ids();
        others.retain(|id| *id != primary);
        let replica = others.remove(0);
        // Without its own sync, the primary confirms nothing more.
        self.world.node(primary).delays.sync_time = Some(3_000 * MS..3_001 * MS);
        self.freeze_streams(primary, &others);
        self.pass(100 * MS);
        self.stall(&[replica], Thread::Loop);
        self.stall(&[replica], Thread::Roles);
        self.world.kill(primary, true);
        self.world.node(primary).delays.sync_time = None;
        self.world.start(primary);
        self.world.net.frozen.clear();
    }
}
