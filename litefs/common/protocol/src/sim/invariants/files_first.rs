//! A node takes no row, and opens writes with none, unless it has the file that the row names
//! (INV-FILES-2).
//!
//! A row may lack its file only if litefs has reported that, and only for these causes:
//! - A power cut has taken the file from a primary, which warns at its next start.
//! - The row is unconfirmed, and a winner has reported its database (INV-TAKEOVER-5). The row came
//!   back after an epoch had lost it (INV-TAKEOVER-4), or only the winner knew its database
//!   (INV-TAKEOVER-3), or lost files came back beside a new database.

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
    /// The rows that an epoch began without.
    lost: BTreeSet<u64>,
    /// The databases that each winner alone has known, in its last attempt.
    unknown: BTreeMap<Id, Vec<DbName>>,
    /// The databases that winners have reported since an epoch was last opened.
    reported: BTreeSet<DbName>,
    /// The last epoch that was opened, and the transactions that it began with.
    last: (u64, BTreeMap<DbName, BTreeSet<u64>>),
}

impl FilesFirst {
    fn opened(&mut self, world: &World, opened: &Opened) -> Result<(), String> {
        let has = |db: &DbName, id: &u64| opened.dbs.get(db).is_some_and(|it| it.contains(id));
        let lost = self.named.iter().filter(|(row, (db, _))| !has(db, row));
        self.lost.extend(lost.map(|it| it.0));
        let (files, Opened { node, epoch, .. }) = (DbName::files(), opened);
        let (last, began_with) = std::mem::replace(&mut self.last, (*epoch, opened.dbs.clone()));
        let reported = std::mem::take(&mut self.reported);
        let was_lost = |tx: &Tx| {
            tx.epoch < last && !(began_with.get(&files)).is_some_and(|it| it.contains(&tx.id))
        };
        let kept = (world.nodes.get(node)).and_then(|node| node.disk.dbs.get(&files));
        let are_files_back = kept.is_some_and(|files| files.log.iter().any(was_lost));
        let unknown = self.unknown.remove(node).unwrap_or_default();
        let lacks_file = |row: &u64, (db, file): &(DbName, u64)| has(db, row) && !has(&files, file);
        self.named.retain(|row, named| {
            let db = &named.0;
            let has_cause = self.lost.contains(row)
                || unknown.contains(db)
                || are_files_back && !began_with.contains_key(db);
            let is_reported = has_cause && reported.contains(db) && !self.confirmed.contains(row);
            !(is_reported && lacks_file(row, named))
        });
        match self.named.iter().find(|it| lacks_file(it.0, it.1)) {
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
                News::WarnsOfLoss { txs } => self.named.retain(|_, (_, file)| !txs.contains(file)),
                News::Took { node, row } => {
                    let dbs = world.nodes.get(node).map(|it| &it.disk.dbs);
                    let files = dbs.map(|dbs| dbs.get(&DbName::files()));
                    if let Some(((db, file), files)) = self.named.get(row).zip(files)
                        && !files.is_some_and(|files| files.has(*file))
                        // A winner fetches such a row after its report, and `opened` judges it.
                        && !(self.lost.contains(row) && self.reported.contains(db))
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
