//! The regions, ages and releases of machines, for the seeds in which they decide the votes.
//!
//! `chaos::regions` has the faults of these seeds.

use std::time::Duration;

use litefs_consensus::Timing;
use litefs_wan::{Link, Region};

use super::distance::FIRST_FAR_SEED;
use super::members::Seating;
use super::world::{Id, MACHINE, World};
use crate::voter_selection::{self, Layout};

/// From this seed on, the primary gives the votes by region.
pub(crate) const FIRST_REGION_SEED: u64 = 2 * FIRST_FAR_SEED;

/// A machine's region and release, and the command that made it.
#[derive(Debug, Clone, Copy)]
struct Machine {
    region: Region,
    command_index: u64,
    release: u64,
}

/// All machines that a cluster has had.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) layout: Layout,
    /// The index of the command that makes the next machines. Commands count as an hour apart.
    pub(super) command_index: u64,
    /// The release of the next machines.
    pub(super) release: u64,
    /// The node that is about to get the primary's role.
    pub(super) successor: Option<Id>,
    /// Whether links have jitter, have loss, and are narrow.
    flaws: [bool; 3],
    /// Machine 1 is the first.
    machines: Vec<Machine>,
}

impl Fleet {
    fn machine(&self, id: Id) -> Machine {
        self.machines[usize::try_from(id % MACHINE - 1).expect("an index")]
    }

    pub(super) fn region(&self, id: Id) -> Region {
        self.machine(id).region
    }

    /// Adds what a primary knows of a node's machine.
    pub(super) fn describe(&self, primary: Id, node: &mut voter_selection::Node) {
        let machine = self.machine(node.id);
        let since_command = Duration::from_hours(2 + self.command_index - machine.command_index);
        node.is_needed |= self.successor == Some(node.id);
        node.region = machine.region.to_string();
        node.round_trip = Some(self.region(primary).round_trip(machine.region));
        node.machine.age = since_command + Duration::from_secs(node.id * 7 % 30);
        node.machine.uptime = node.machine.age;
        node.machine.release = Some(machine.release.to_string());
    }
}

impl World {
    /// Starts the first machines. Even seeds have [`Layout::Near`].
    pub(super) fn start_fleet(&mut self, seed: u64) {
        let fleet = Fleet {
            layout: match seed % 2 {
                0 => Layout::Near,
                _ => Layout::All,
            },
            command_index: 0,
            release: 0,
            successor: None,
            // A narrow link ends leases, and these seeds wait for a cluster at rest.
            flaws: [self.one_in(2), self.one_in(2), false],
            machines: Vec::new(),
        };
        self.seating().insert(Seating::default()).fleet = Some(fleet);
        for region in self.some_regions() {
            self.start_machine(region);
        }
    }

    pub(super) fn fleet(&mut self) -> &mut Fleet {
        let fleet = self.seating().as_mut().and_then(|it| it.fleet.as_mut());
        fleet.expect("a seed with regions")
    }

    /// Draws 3 to 8 regions with 1 to 3 machines each. Returns the region of each machine.
    pub(super) fn some_regions(&mut self) -> Vec<Region> {
        let (mut left, mut regions) = (Vec::from_iter(Region::all()), Vec::new());
        // Small clusters have the fewest choices, and cost the least time.
        let most_count = self.pick(&[1, 2, 3, 3]);
        for _ in 0..self.pick(&[3, 3, 3, 4, 4, 5, 6, 7, 8]) {
            let region = self.pick(&left);
            left.retain(|it| *it != region);
            regions.extend((0..=self.random(0..most_count)).map(|_| region));
        }
        regions
    }

    /// Starts a new machine, and lengthens the lease if its distance needs that.
    pub(super) fn start_machine(&mut self, region: Region) -> Id {
        let fleet = self.fleet();
        let machine = Machine {
            region,
            command_index: fleet.command_index,
            release: fleet.release,
        };
        fleet.machines.push(machine);
        let (id, flaws) = (fleet.machines.len() as u64, fleet.flaws);
        self.note(|| format!("{id} is {machine:?}"));
        let mut lease = self.net.timing.lease;
        for other in self.ids() {
            let link = Link::between(region, self.fleet().region(other));
            let link = self.flawed(link, flaws);
            lease = lease.max(Timing::default().lease + 6 * (link.delay + link.jitter));
            for way in [(id, other), (other, id)] {
                self.net.wires.entry(way).or_default().link = link;
            }
        }
        self.net.timing = Timing::of_lease(lease);
        for node in self.nodes.values_mut() {
            node.raft.asked = self.net.timing;
        }
        self.add(id);
        self.start(id);
        id
    }
}
