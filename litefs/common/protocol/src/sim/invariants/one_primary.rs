//! At most one node has writes open under a lease, and each epoch belongs to one node. Programs
//! cannot write on a replica.
//!
//! A lease from before a pause that no clock showed is exempt. All other rules hold for it too.

use std::collections::BTreeMap;

use super::Invariant;
use crate::sim::client::{News, Opened};
use crate::sim::world::{Id, World};

#[derive(Default)]
pub(super) struct OnePrimary {
    owners: BTreeMap<u64, Id>,
}

impl Invariant for OnePrimary {
    fn check(&mut self, world: &World) -> Result<(), String> {
        for news in &world.client.news {
            // The same node may open an epoch twice, if its lease comes back before another
            // election.
            if let News::Opened(opened) = news
                && let Some(other) = self.owners.insert(opened.epoch, opened.node)
                && other != opened.node
            {
                let Opened { node, epoch, .. } = opened;
                return Err(format!("{other} and {node} opened {epoch}"));
            }
        }
        let mut primary = None;
        for (id, node) in world.nodes.iter().filter(|(_, node)| node.is_up) {
            let process = &node.process;
            // Only a node with a lease counts. The lease guard steps down a little later.
            if process.is_primary()
                && !node.raft.is_lease_stale
                && world.leased_epoch(*id) == Some(process.epoch())
                && let Some(other) = primary.replace(*id)
            {
                return Err(format!("{other} and {id} have writes open"));
            }
            let is_settled = !process.role.is_changing() && !process.role.owes_revocation();
            if !process.is_primary()
                && is_settled
                && let Some((db, _)) = node.disk.dbs.iter().find(|(_, copy)| copy.is_primary)
            {
                return Err(format!("{id} is not the primary, and programs write {db}"));
            }
        }
        Ok(())
    }
}
