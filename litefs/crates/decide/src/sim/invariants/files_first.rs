//! A node takes no row, and opens writes with none, unless it has the file that the row names
//! (INV-FILES-2).
//!
//! Three kinds of rows are exempt. A power cut or a lost disk may take an unconfirmed file from the
//! primary. A row that one epoch has lost can come back in the next, without its file, if a row of
//! that epoch stays too (INV-TAKEOVER-4). And an unconfirmed row of a new database may stay without
//! its file: if only the winner knows that database (INV-TAKEOVER-3), or if lost files come back.
//! A winner must have reported that database (INV-TAKEOVER-5). A report alone excuses nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::Invariant;
use crate::sim::client::{News, Opened, Promise};
use crate::sim::store::Tx;
use crate::sim::world::{Id, World};
use litefs_base::DbName;

#[derive(Default)]
pub(super) struct FilesFirst {
    /// The database and the file of each row.
    named: BTreeMap<u64, (DbName, u64)>,
    /// The rows that a quorum has acknowledged, or that a response has shown.
    confirmed: BTreeSet<u64>,
    /// The databases that each winner alone has known, in its last attempt.
    unknown: BTreeMap<Id, Vec<DbName>>,
    /// The databases that winners have reported since an epoch was last opened.
    reported: BTreeSet<DbName>,
    /// The last epoch that was opened, and the transactions that it began with.
    last: (u64, BTreeMap<DbName, BTreeSet<u64>>),
}

fn is_excused(world: &World, file: u64) -> bool {
    world.client.excused.contains(&file) || world.client.reverted.contains(&file)
}

impl FilesFirst {
    fn opened(&mut self, world: &World, opened: &Opened) -> Result<(), String> {
        let has = |db: &DbName, id: &u64| opened.dbs.get(db).is_some_and(|it| it.contains(id));
        self.named.retain(|row, (db, _)| has(db, row));
        let (files, Opened { node, epoch, .. }) = (DbName::files(), opened);
        let (last, began_with) = std::mem::replace(&mut self.last, (*epoch, opened.dbs.clone()));
        let reported = std::mem::take(&mut self.reported);
        let was_lost = |tx: &Tx| {
            tx.epoch < last && !(began_with.get(&files)).is_some_and(|it| it.contains(&tx.id))
        };
        let kept = (world.nodes.get(node)).and_then(|node| node.disk.dbs.get(&files));
        if kept.is_some_and(|files| files.log.iter().any(was_lost)) {
            self.named.retain(|row, (db, file)| {
                has(&files, file)
                    || began_with.contains_key(db)
                    || self.confirmed.contains(row)
                    || !reported.contains(db)
            });
        }
        let unknown = self.unknown.remove(node).unwrap_or_default();
        self.named.retain(|row, (db, file)| {
            has(&files, file)
                || !unknown.contains(db)
                || self.confirmed.contains(row)
                || !reported.contains(db)
        });
        let mut all = self.named.iter();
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
                News::KeepsUnknown { node, dbs } => _ = self.unknown.insert(*node, dbs.clone()),
                News::Reports { dbs } => self.reported.extend(dbs.iter().cloned()),
                News::Took { node, row } => {
                    let dbs = world.nodes.get(node).map(|it| &it.disk.dbs);
                    let files = dbs.map(|dbs| dbs.get(&DbName::files()));
                    if let Some(((db, file), files)) = self.named.get(row).zip(files)
                        && !files.is_some_and(|files| files.has(*file))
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
