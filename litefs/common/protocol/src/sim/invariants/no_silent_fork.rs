//! A node that has caught up has the primary's history of each database that the primary knows. A
//! node keeps its own diverged transactions.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use litefs_base::DbName;
use litefs_ltx::Txid;

use super::Invariant;
use crate::sim::client::News;
use crate::sim::world::{Id, Node, World};

#[derive(Default)]
pub(super) struct NoSilentFork {
    committed_by: BTreeMap<u64, Id>,
    /// The databases in which a program of a former primary may still end its transaction. That node
    /// compares the histories again at the end of the try that revokes the write
    /// (`epochs::must_reconnect`).
    written_late: BTreeMap<Id, BTreeSet<DbName>>,
}

/// Returns of which epoch's history a node has all.
fn history_of(node: &Node) -> Option<u64> {
    let process = &node.process;
    let is_caught_up = process.stream.is_connected
        && process.stream.is_caught_up
        && !process.stream.has_own
        && node.disk.accepted == process.stream.followed;
    match process.is_primary() {
        true => Some(process.epoch()),
        false => is_caught_up.then_some(process.stream.followed),
    }
}

impl Invariant for NoSilentFork {
    fn check(&mut self, world: &World) -> Result<(), String> {
        for news in &world.client.news {
            match news {
                News::Committed(commit) => {
                    self.committed_by.insert(commit.id, commit.node);
                }
                News::Replaced { node, db, before } => {
                    let disk = &world.nodes[node].disk;
                    let copy = &disk.dbs[db];
                    let gone = before.iter().find(|tx| {
                        self.committed_by.get(&tx.id) == Some(node)
                            && !copy.has(tx.id)
                            && !disk.quarantine.contains(&tx.id)
                            && !world.client.dropped.contains(&tx.id)
                    });
                    if let Some(tx) = gone {
                        return Err(format!("{node} gave up {db} {} and kept nothing", tx.id));
                    }
                }
                _ => {}
            }
        }
        let up = || world.nodes.values().filter(|node| node.is_up);
        // A step changes the logs of one node only.
        let changed = || up().filter(|node| world.may_have_changed(node.id));
        changed().for_each(|node| self.note_late_writers(node));
        for one in changed() {
            let Some(epoch) = history_of(one) else {
                continue;
            };
            for other in up().filter(|node| history_of(node) == Some(epoch)) {
                match one.id.cmp(&other.id) {
                    Ordering::Less => self.compare(epoch, one, other)?,
                    Ordering::Greater => self.compare(epoch, other, one)?,
                    Ordering::Equal => {}
                }
            }
        }
        Ok(())
    }
}

impl NoSilentFork {
    fn note_late_writers(&mut self, node: &Node) {
        let late = self.written_late.entry(node.id).or_default();
        if node.process.demotions.is_empty() && !node.process.role.is_changing() {
            late.clear();
        }
        if !node.process.is_primary() {
            let open = node.disk.dbs.iter().filter(|(_, copy)| copy.is_primary);
            late.extend(open.map(|(db, _)| db.clone()));
        }
    }

    fn compare(&self, epoch: u64, one: &Node, other: &Node) -> Result<(), String> {
        for (db, copy) in &one.disk.dbs {
            let Some(theirs) = other.disk.dbs.get(db) else {
                continue;
            };
            let is_late = |id| self.written_late.get(id).is_some_and(|it| it.contains(db));
            if is_late(&one.id) || is_late(&other.id) {
                continue;
            }
            let txid = Txid(copy.log.len().min(theirs.log.len()) as u64);
            let (a, b) = (copy.pos_at(txid), theirs.pos_at(txid));
            if a != b || copy.id_at(txid) != theirs.id_at(txid) && !copy.is_dropped() {
                return Err(format!(
                    "{db} of {} and {} in {epoch}: {a} is not {b}",
                    one.id, other.id
                ));
            }
        }
        Ok(())
    }
}
