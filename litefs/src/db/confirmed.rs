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

use std::sync::atomic::Ordering;

use ltx::Txid;

use super::{Attention, Db, DbError};

impl Db {
    /// Returns the last logged transaction that is confirmed.
    #[must_use]
    pub fn confirmed(&self) -> Txid {
        let (node, shown) = (&self.node, self.pos().txid);
        if let Some(confirmed) = self.gate().confirmed() {
            return confirmed;
        }
        let wait = node.gate_of(&self.name);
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
        let is_inherited = last.epoch < node.role.epoch.load(Ordering::Acquire)
            && self.unconfirmed_pos().is_none()
            && !node.is_founding();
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
        if self.status.attention() != Attention::Asleep {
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
