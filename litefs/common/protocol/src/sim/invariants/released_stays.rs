//! With `gated`, each commit that a released response showed is in the history of every later
//! primary. The exemptions are those of `no_commit_lost`. Once all is well, no response has to
//! wait.

use std::collections::BTreeMap;

use super::Invariant;
use crate::sim::client::News;
use crate::sim::world::{Id, World};
use litefs_base::DbName;

#[derive(Default)]
pub(super) struct ReleasedStays {
    /// The database of each transaction, and the first node that released it.
    released: BTreeMap<u64, (DbName, Id)>,
    newest_epoch: u64,
}

impl ReleasedStays {
    fn are_in(&self, world: &World, has: impl Fn(&DbName, u64) -> bool) -> Result<(), String> {
        let is_exempt =
            |tx: &u64| world.client.dropped.contains(tx) || world.client.reverted.contains(tx);
        let mut all = self.released.iter();
        match all.find(|(tx, (db, _))| !has(db, **tx) && !is_exempt(tx)) {
            Some((tx, (db, node))) => Err(format!(
                "{node} released {db} {tx}, and epoch {} lacks it",
                self.newest_epoch
            )),
            None => Ok(()),
        }
    }
}

impl Invariant for ReleasedStays {
    fn check(&mut self, world: &World) -> Result<(), String> {
        for news in &world.client.news {
            match news {
                News::Released { node, db, tx } => {
                    (self.released.entry(*tx)).or_insert_with(|| (db.clone(), *node));
                }
                News::Opened(opened) if opened.epoch > self.newest_epoch => {
                    self.newest_epoch = opened.epoch;
                    let has =
                        |db: &DbName, tx| opened.dbs.get(db).is_some_and(|it| it.contains(&tx));
                    self.are_in(world, has)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_healed(&mut self, world: &World) -> Result<(), String> {
        let up = world.nodes.values().filter(|node| node.is_up);
        for primary in up.filter(|node| node.process.is_primary()) {
            let dbs = &primary.disk.dbs;
            self.are_in(world, |db, tx| dbs.get(db).is_some_and(|copy| copy.has(tx)))?;
        }
        match world.waiting_gate() {
            Some((node, db)) => Err(format!("the gate of {db} on {node} stays closed")),
            None => Ok(()),
        }
    }
}
