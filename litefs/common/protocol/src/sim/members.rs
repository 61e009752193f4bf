//! Changes of the voters. The steps follow `cluster::voters`.
//!
//! A node becomes a voter once it has caught up. A machine with an empty disk replaces the node
//! that it was before. In the seeds of a platform, the shipped `protocol::voter_selection` chooses
//! the voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use litefs_ltx::Pos;

use super::distance::FIRST_FAR_SEED;
use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::regions::Fleet;
use super::world::{Id, MACHINE, MS, Us, World};
use crate::beginning::is_founded;
use crate::members;
use crate::voter_selection::{self, Fitness, Layout, MemberKind};
use crate::witness::may_change_voters;
use litefs_base::DbName;

/// From this seed on a platform moves the machines, up to those across regions.
pub(crate) const FIRST_PLATFORM_SEED: u64 = FIRST_FAR_SEED / 2;
/// From this seed on it also moves volumes, which leaves time for fewer changes of the voters.
pub(crate) const FIRST_VOLUME_SEED: u64 = FIRST_FAR_SEED / 4 * 3;
/// A node is absent after this silence. It is shorter than a node's, so that votes move more often.
const SILENCE: Us = 400 * MS;

/// What primaries know of the other nodes. Every node gets Raft's log here, as a standby does.
#[derive(Debug, Default)]
pub(super) struct Seating {
    /// When a primary last reached each node.
    heard: BTreeMap<Id, Us>,
    /// The nodes that have been given a place.
    members: BTreeSet<Id>,
    /// `None` if all machines are in one place.
    pub(super) fleet: Option<Fleet>,
}

/// A change of the voters on its way.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) goal: BTreeSet<Id>,
    epoch: u64,
    /// The positions that the new voters must have on disk.
    floor: BTreeMap<DbName, Pos>,
    is_begun: bool,
}

impl World {
    /// Makes voters of nodes that have caught up, and continues a change that has begun.
    pub(crate) fn take_in(&mut self, id: Id) {
        let process = &self.nodes[&id].process;
        if !process.is_primary() {
            self.process(id).change = None;
            return;
        }
        if process.change.is_some() {
            self.go_on_with_change(id);
            // As `Quorum::expect_voters`: commits may have waited only for the coming voters.
            if self.nodes[&id].process.change.is_none() {
                self.confirm_all(id);
            }
            return;
        }
        let (epoch, node) = (process.epoch(), &self.nodes[&id]);
        let waited = Duration::from_micros(self.now);
        if (node.disk.founding).is_some_and(|wanted| is_founded(wanted, &node.raft.sets(), waited))
        {
            self.node(id).disk.founding = None;
            self.confirm_all(id);
        }
        let voters = self.nodes[&id].raft.voters();
        if let Some(mut seating) = self.seating().take() {
            let goal = self.select_voters(id, &voters, &mut seating);
            *self.seating() = Some(seating);
            if goal != voters && self.nodes[&id].raft.sets().len() == 1 {
                self.begin_change(id, goal);
            }
            return;
        }
        let newcomer = self.ids().into_iter().find(|other| {
            !voters.contains(other)
                && self.can_reach(id, *other)
                && self.can_reach(*other, id)
                && self.nodes[other].disk.accepted == epoch
        });
        if let Some(newcomer) = newcomer {
            let replaces = |v: &Id| v % MACHINE == newcomer % MACHINE && *v != id;
            let mut goal: BTreeSet<Id> = voters.into_iter().filter(|v| !replaces(v)).collect();
            goal.insert(newcomer);
            self.begin_change(id, goal);
        }
    }

    fn select_voters(&self, id: Id, voters: &BTreeSet<Id>, seating: &mut Seating) -> BTreeSet<Id> {
        let epoch = self.nodes[&id].process.epoch();
        let all: BTreeSet<Id> = voters.iter().copied().chain(self.ids()).collect();
        let node = |other: Id| {
            let answers = self.can_reach(id, other) && self.can_reach(other, id);
            let heard = seating.heard.entry(other).or_insert(self.now);
            *heard = if answers { self.now } else { *heard };
            let silence = self.now - *heard;
            let is_far_voter = seating.fleet.is_some() && voters.contains(&other);
            voter_selection::Node {
                id: other,
                kind: match () {
                    () if voters.contains(&other) => MemberKind::Voter,
                    () if seating.members.contains(&other) => MemberKind::Standby,
                    () => MemberKind::Asking,
                },
                fitness: match () {
                    () if other == id => Fitness::Fit,
                    () if answers && self.nodes[&other].disk.accepted == epoch => Fitness::Fit,
                    // A far voter accepts a new epoch later than a near standby.
                    () if answers && is_far_voter => Fitness::Fit,
                    () if silence > SILENCE => Fitness::Absent,
                    () => Fitness::Doubtful,
                },
                is_witness: false,
                is_needed: other == id,
                preference: (false, 0, false),
                region: String::new(),
                round_trip: None,
                is_well: true,
                machine: voter_selection::Machine {
                    uptime: Duration::from_secs(MACHINE - other % MACHINE),
                    ..voter_selection::Machine::default()
                },
                silence: Duration::from_micros(silence),
            }
        };
        let mut nodes: Vec<voter_selection::Node> = all.into_iter().map(node).collect();
        let mut layout = Layout::All;
        if let Some(fleet) = &seating.fleet {
            layout = fleet.layout;
            for node in &mut nodes {
                fleet.describe(id, node);
            }
        }
        let selection = voter_selection::plan(&nodes, layout);
        seating.members = selection
            .voters
            .union(&selection.standbys)
            .copied()
            .collect();
        // Across regions a change is often slow or fails. Its new voters ask until it has begun.
        for node in nodes.iter().filter(|it| it.kind == MemberKind::Asking) {
            if seating.fleet.is_some() && selection.voters.contains(&node.id) {
                seating.members.remove(&node.id);
            }
        }
        selection.voters
    }

    pub(crate) fn begin_change(&mut self, id: Id, goal: BTreeSet<Id>) {
        let process = &self.nodes[&id].process;
        if !process.is_primary() || process.change.is_some() {
            return;
        }
        let epoch = process.epoch();
        let floor = self.ends(id);
        self.process(id).change = Some(Change {
            goal,
            epoch,
            floor,
            is_begun: false,
        });
        self.go_on_with_change(id);
    }

    fn ends(&self, id: Id) -> BTreeMap<DbName, Pos> {
        let dbs = &self.nodes[&id].disk.dbs;
        let ends = dbs.iter().map(|(db, copy)| (db.clone(), copy.pos()));
        ends.filter(|(_, pos)| pos.txid.0 > 0).collect()
    }

    fn go_on_with_change(&mut self, id: Id) {
        let Some(change) = self.nodes[&id].process.change.clone() else {
            return;
        };
        if change.epoch != self.nodes[&id].process.epoch()
            || self.raft_lease(id) != Some(change.epoch)
        {
            self.process(id).change = None;
            return;
        }
        if change.is_begun {
            if !self.nodes[&id].raft_loop.is_changing_members {
                self.count("changes of the voters");
                self.process(id).change = None;
            }
            return;
        }
        let mut caught_up = BTreeSet::new();
        for other in &change.goal {
            if *other != id && !(self.can_reach(id, *other) && self.can_reach(*other, id)) {
                continue;
            }
            // Asked as a winner asks, but it syncs before it answers.
            self.node(*other).disk.sync_all();
            if members::is_caught_up(&self.report(*other), change.epoch, &change.floor) {
                caught_up.insert(*other);
            }
        }
        let goal = change.goal.clone();
        if may_change_voters(caught_up.len(), 0, goal.len()) || is_on(Mutant::NoBarrier) {
            let is_begun = self.raft_change(id, goal);
            self.moment(id, Moment::ChangesVoters);
            self.process(id).change = is_begun.then_some(Change { is_begun, ..change });
        } else if self.one_in(100) {
            self.process(id).change = None;
        }
    }
}
