//! One database carries ordinary files, and each commit to another one names its newest file.
//!
//! The steps mirror `After` in `stream`. A replica of the model does not wait for files: it
//! refuses the rows, and they come again.

use litefs_ltx::Pos;

use super::client::News;
use super::mutants::{Mutant, is_on};
use super::store::{Copy, Tx};
use super::world::{Id, World};
use litefs_base::DbName;

/// Seeds from here on have files, and are otherwise like those from zero on.
pub(crate) const FIRST_FILES_SEED: u64 = 4 * super::gates::FIRST_GATED_SEED;

impl World {
    fn files_of(&self, id: Id) -> Option<&Copy> {
        self.nodes[&id].disk.dbs.get(&DbName::files())
    }

    /// A program that has closed a file begins to write its row. The close has logged the file.
    pub(crate) fn name_a_file(&mut self, id: Id, db: &DbName, row: u64) {
        if let Some(file) = self.files_of(id).and_then(|files| files.log.last())
            && !db.is_files()
        {
            let (db, file) = (db.clone(), file.id);
            self.client.news.push(News::Names { db, row, file });
        }
    }

    /// Returns the position of the files that the rows need which a node reads now.
    pub(crate) fn files_needed(&self, id: Id, db: &DbName) -> Option<Pos> {
        self.files_of(id).filter(|_| !db.is_files()).map(Copy::pos)
    }

    /// Returns whether a replica has the files that some rows need, and syncs them.
    pub(crate) fn has_files(&mut self, id: Id, needed: Pos) -> bool {
        let files = self.node(id).disk.dbs.get_mut(&DbName::files());
        let has = files.map_or(Pos::ZERO, |files| {
            files.sync();
            files.pos_at(needed.txid)
        });
        if has != needed {
            self.count("rows come before their files");
        }
        has == needed || is_on(Mutant::RowsOvertake)
    }

    /// Tells the invariants where a stream has led a node.
    pub(crate) fn took(&mut self, node: Id, txs: &[Tx]) {
        let took = |tx: &Tx| News::Took { node, row: tx.id };
        self.client.news.extend(txs.last().map(took));
    }

    /// A primary counts itself for a row only once its files are on disk.
    pub(crate) fn sync_files(&mut self, id: Id) {
        if let Some(files) = self.node(id).disk.dbs.get_mut(&DbName::files()) {
            files.sync();
        }
    }
}
