//! Tells the databases that are in use from the quiet ones (`db::in_use`, INV-GATE-8).

use std::io::ErrorKind;
use std::sync::Arc;

use super::{Look, Watcher};
use litefs_db::in_use::QUIET_AFTER;
use litefs_db::{Db, NodeContext};
use litefs_store::Store;

/// With more databases in use, responses do not wait for the maintenance to find the quiet ones.
const FEW: usize = 4;

impl Watcher {
    /// Returns the databases that may have a commit which is not captured, or which programs do not
    /// see yet. That covers each write that returned before the call.
    pub fn in_use(&self, store: &Store) -> Vec<Arc<Db>> {
        if self.node.gates().is_any_writable() {
            self.take_events(store);
        }
        let dbs = listed(&self.node, store);
        if dbs.len() > FEW {
            self.ask(Look::InUse, QUIET_AFTER);
        }
        dbs
    }

    /// Finds the databases that have become quiet. Blocks.
    pub fn settle(&self, store: &Store) {
        let Some(_alone) = self.settling.try_lock() else {
            return;
        };
        for db in listed(&self.node, store) {
            if !db.settle(|| self.watch_all_writes(&db)) {
                // A check that ran meanwhile may have relied on the mark that is new.
                self.look_at(&db.paths().relative);
            }
        }
    }

    /// Arms the marks on the files that have the names now. A missing file needs none, because its
    /// creation is a request of the mount.
    fn watch_all_writes(&self, db: &Db) -> bool {
        let main = &db.paths().relative;
        let is_watched = |look| match self.try_arm(&look, true) {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        let is_running = self.marks.lock().watches.is_some();
        is_running && is_watched(Look::File(main.clone())) && is_watched(Look::Wal(main.clone()))
    }
}

fn listed(node: &NodeContext, store: &Store) -> Vec<Arc<Db>> {
    let names = node.hooks.in_use.names();
    (names.iter().filter_map(|name| store.get(name.as_str()))).collect()
}
