//! Says which commits of a database are confirmed. All code that reports success asks here.
//!
//! INV-GATE-6: a commit is confirmed once no failover can take it back, as far as the durability of
//! its database promises that.
//!
//! | durability | on the primary | on another node |
//! |---|---|---|
//! | `async`, `bounded` | each captured commit | each commit that it shows |
//! | `quorum` | the last commit once a majority has it, and each one before | each commit that it shows (INV-HIDE-2), but not the last one of its own |
//! | `gated` | up to the position of the gate | up to the position of the gate |

use litefs_ltx::{Pos, Txid};

use super::{Attention, Db, DbError};

impl Db {
    /// Returns whether a commit waits for other nodes before its program goes on.
    #[must_use]
    pub fn commits_wait(&self) -> bool {
        self.status.commit_wait().is_some() || self.is_borrowed()
    }

    /// Waits until other nodes have `pos` as durably as promised. After `Some(false)` the commit is
    /// in doubt. Returns `None` if commits do not wait.
    #[must_use]
    pub fn wait_for_majority(&self, pos: Pos) -> Option<bool> {
        let has_majority = self.status.commit_wait()?.wait(self.history(), pos);
        // The wait also ends if the durability becomes `gated`.
        self.status.commit_wait();
        Some(has_majority)
    }

    /// Returns the last logged transaction that is confirmed.
    #[must_use]
    pub fn confirmed(&self) -> Txid {
        let (node, shown) = (&self.node, self.pos().txid);
        if let Some(confirmed) = self.gate().confirmed() {
            return confirmed;
        }
        let wait = node.commit_wait_of(&self.name);
        if !node.is_primary() {
            // A borrower logs only what its lender has accepted.
            let is_own = wait.is_some() && self.is_writable() && !self.is_borrowed();
            return if is_own { shown.prev() } else { shown };
        }
        if node.is_gated(&self.name) {
            return Txid::ZERO; // its gate is about to be switched on
        }
        let (Some(wait), Some(last)) = (wait.filter(|it| it.hides(&self.name)), self.log.end())
        else {
            return shown;
        };
        // Replicas acknowledge only what they are sent. A takeover has settled earlier epochs.
        let is_inherited =
            last.epoch < node.epoch() && self.hidden_pos().is_none() && !node.is_founding();
        // A commit begins only once a majority has the one before it.
        match is_inherited || wait.has(self.history(), last.pos()) {
            true => last.max_txid,
            false => last.min_txid.prev(),
        }
    }

    /// Logs what programs have committed, and returns [`confirmed`](Db::confirmed).
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_and_confirm(&self) -> Result<Txid, DbError> {
        if self.status.attention() != Attention::Asleep || self.programs.is_wal_open() {
            self.primary().capture_wal()?;
        }
        Ok(self.confirmed())
    }

    /// Leaves this database out of marks until a program opens or changes it. litefs is about to
    /// give it contents that no program has seen, and their way to the voters may take minutes.
    pub fn leave_out_of_marks(&self) {
        let is_new = || self.published().page_count == 0 && !self.paths.main.exists();
        self.gate().leave_out_if(|| {
            self.node.is_closed_in_mount(&self.paths.relative)
                && (self.status.is_untouched() || is_new())
        });
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Weak};

    use super::*;
    use crate::{CommitWait, LoggedDb, NodeContext, RoleState, Trust};
    use litefs_base::DbName;
    use litefs_base::disk::{Disk, Step};

    /// A durability that is `quorum`, and becomes `gated` while a commit waits.
    #[derive(Default)]
    struct Switching {
        is_gated: AtomicBool,
    }

    impl CommitWait for Switching {
        fn waits(&self, _: &DbName) -> bool {
            !self.has_gated()
        }
        fn wait(&self, _: &dyn LoggedDb, _: Pos) -> bool {
            self.is_gated.store(true, Ordering::SeqCst);
            true
        }
        fn is_gated(&self, _: &DbName) -> bool {
            self.has_gated()
        }
        fn has_gated(&self) -> bool {
            self.is_gated.load(Ordering::SeqCst)
        }
        fn hides(&self, db: &DbName) -> bool {
            self.waits(db)
        }
        fn has(&self, _: &dyn LoggedDb, _: Pos) -> bool {
            false
        }
    }

    /// Returns a database that programs may still write on a node that has lost its role.
    fn on_a_former_primary(dir: &Path) -> (Db, Arc<Switching>) {
        let node = NodeContext::new(dir.join("files"), dir.join("metas"), dir.join("mnt"));
        let (node, wait) = (Arc::new(node), Arc::new(Switching::default()));
        assert!(node.hooks.commit_wait.set(wait.clone()).is_ok());
        node.role.view.publish(RoleState::primary(0));
        for dir in [&node.dirs.files, &node.dirs.metas] {
            std::fs::create_dir_all(dir).unwrap();
        }
        let (name, meta) = ("a.db".parse().unwrap(), node.dirs.metas.join("a"));
        let db = Db::open(node.clone(), name, meta, Trust::CleanEnd).unwrap();
        node.role.view.publish(RoleState::replica(0));
        assert!(db.is_writable() && db.commits_wait() && !db.gate().is_on());
        (db, wait)
    }

    #[test]
    fn a_database_that_is_opened_while_the_role_ends_has_its_gate_on() {
        #[derive(Debug)]
        struct Demoting(Weak<NodeContext>);
        impl Disk for Demoting {
            fn read_file(&self, _: Step, path: &Path) -> std::io::Result<Vec<u8>> {
                if path.ends_with("page-checksums.0") {
                    let node = self.0.upgrade().unwrap();
                    node.role.view.publish(RoleState::replica(0));
                }
                std::fs::read(path)
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let node = Arc::new_cyclic(|this| {
            let [files, metas, mount] = ["files", "metas", "mnt"].map(|it| dir.path().join(it));
            let mut node = NodeContext::new(files, metas, mount);
            node.disk = Arc::new(Demoting(this.clone()));
            node
        });
        let is_gated = true.into();
        assert!((node.hooks.commit_wait.set(Arc::new(Switching { is_gated }))).is_ok());
        node.role.view.publish(RoleState::primary(0));
        let (name, meta) = ("a.db".parse().unwrap(), node.dirs.metas.join("a"));
        let db = Db::open(node.clone(), name, meta, Trust::Running).unwrap();
        assert!(!node.is_primary() && db.is_writable());
        assert!(db.gate().is_on());
    }

    #[test]
    fn a_commit_stops_waiting_only_once_its_gate_is_on() {
        let dir = tempfile::tempdir().unwrap();
        let (db, wait) = on_a_former_primary(dir.path());
        wait.is_gated.store(true, Ordering::SeqCst);
        assert!(!db.commits_wait());
        assert!(db.gate().is_on());
    }

    #[test]
    fn a_wait_that_the_switch_to_gated_ends_leaves_the_gate_on() {
        let dir = tempfile::tempdir().unwrap();
        let (db, _) = on_a_former_primary(dir.path());
        assert_eq!(db.wait_for_majority(db.pos()), Some(true));
        assert!(db.gate().is_on());
    }
}
