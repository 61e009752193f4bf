//! A node takes no row, and opens writes with none, unless it has the file that the row names
//! (INV-FILES-2).
//!
//! A winner may keep an unconfirmed row without its file only if a winner has reported its database
//! (INV-TAKEOVER-5). A file that a disk itself has lost is excused, as for the other invariants.

use std::collections::{BTreeMap, BTreeSet};

use super::Invariant;
use crate::sim::client::{News, Opened, Promise};
use crate::sim::world::World;
use litefs_base::DbName;

#[derive(Default)]
pub(super) struct FilesFirst {
    /// The database and the file of each row.
    named: BTreeMap<u64, (DbName, u64)>,
    /// The rows that a quorum has acknowledged, or that a response has shown.
    confirmed: BTreeSet<u64>,
    /// The databases that winners have reported since an epoch was last opened.
    reported: BTreeSet<DbName>,
}

fn is_excused(world: &World, file: u64) -> bool {
    world.client.excused.contains(&file) || world.client.reverted.contains(&file)
}

impl FilesFirst {
    fn opened(&mut self, world: &World, opened: &Opened) -> Result<(), String> {
        let has = |db: &DbName, id: &u64| opened.dbs.get(db).is_some_and(|it| it.contains(id));
        let (files, Opened { node, epoch, .. }) = (DbName::files(), opened);
        let reported = std::mem::take(&mut self.reported);
        self.named.retain(|row, (db, file)| {
            let is_reported = reported.contains(db) && !self.confirmed.contains(row);
            !(has(db, row) && !has(&files, file) && is_reported)
        });
        let mut all = self.named.iter().filter(|(row, (db, _))| has(db, row));
        match all.find(|(_, (_, file))| !has(&files, file) && !is_excused(world, *file)) {
            Some((row, (db, file))) => Err(format!(
                "{node} opened {epoch} with {db} {row}, and without its file {file}"
            )),
            None => Ok(()),
        }
    }
}

impl Invariant for FilesFirst {
    fn check(&mut self, world: &World) -> Result<(), String> {
        for news in &world.client.news {
            match news {
                News::Names { db, row, file } => _ = self.named.insert(*row, (db.clone(), *file)),
                News::Committed(commit) if matches!(commit.promise, Promise::Quorum { .. }) => {
                    self.confirmed.insert(commit.id);
                }
                News::Released { tx, .. } => _ = self.confirmed.insert(*tx),
                News::Opened(opened) => self.opened(world, opened)?,
                News::Reports { dbs } => self.reported.extend(dbs.iter().cloned()),
                News::Took { node, row } => {
                    let dbs = world.nodes.get(node).map(|it| &it.disk.dbs);
                    let files = dbs.map(|dbs| dbs.get(&DbName::files()));
                    if let Some(((db, file), files)) = self.named.get(row).zip(files)
                        && !files.is_some_and(|files| files.has(*file))
                        && (!self.reported.contains(db) || self.confirmed.contains(row))
                        && !is_excused(world, *file)
                    {
                        return Err(format!("{node} took {db} {row} before its file {file}"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
