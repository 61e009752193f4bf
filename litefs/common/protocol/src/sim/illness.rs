//! Disks that hang or turn read-only. The steps follow `cluster::handoff::give_away`.
//!
//! A node with such a disk still answers heartbeats. It commits, acknowledges and votes for nothing.

use super::world::{Id, Thread, Us, World};
use crate::role::Event;
use crate::successor::Search;
use litefs_base::illness::Cause;

impl World {
    /// Makes a node's disk ill until a time, or until its machine restarts.
    pub(crate) fn make_ill(&mut self, id: Id, cause: Cause, until: Us) {
        self.count("disks that fall ill");
        self.note(|| format!("the disk of {id} is ill: {cause:?}"));
        self.unfollow(id);
        let delays = &mut self.node(id).delays;
        delays.illness = Some((cause, until));
        for thread in [Thread::Commits, Thread::Accept] {
            delays.stalled.insert(thread, until);
        }
        if cause == Cause::DiskHung {
            delays.stalled.insert(Thread::Roles, until);
        }
    }

    pub(crate) fn illness(&self, id: Id) -> Option<Cause> {
        let (cause, until) = self.nodes.get(&id)?.delays.illness?;
        (self.now < until).then_some(cause)
    }

    /// Ends the lease of an ill leader, and has a voter stand that is well. Nothing is drained.
    pub(crate) fn give_away(&mut self, id: Id) {
        let (Some(cause), Some(epoch)) = (self.illness(id), self.leased_epoch(id)) else {
            return;
        };
        let sets = self.nodes[&id].raft.sets();
        let mut search = Search::new(&sets);
        search.hear(id, Some(cause), true);
        for other in self.nodes[&id].raft.voters() {
            if other != id && self.can_reach(id, other) && self.can_reach(other, id) {
                search.hear(other, self.illness(other), true);
            }
        }
        if let Some(to) = search.successor() {
            self.drive_role(id, Event::PassOn { epoch }, to);
            if self.leased_epoch(id).is_none() {
                self.count("an ill primary gives its role away");
            }
        }
    }
}
