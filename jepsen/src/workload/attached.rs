//! Transactions on two databases, one attached to the other.
//!
//! SQLite commits the files one after the other. So an acknowledged row is in both, and one whose COMMIT failed in any way may
//! be in either.

use rusqlite::Connection;

use super::Workload;
use crate::dice::Dice;

pub(crate) struct Attached {
    name: &'static str,
    says: &'static str,
    journals: &'static [&'static str],
}

pub(super) const IN_WAL_MODE: Attached = Attached {
    name: "attached",
    says: "transactions on two databases (ATTACH) in WAL mode",
    journals: &["wal"],
};

/// Nodes with write forwarding refuse these transactions.
pub(crate) const WITH_SUPER_JOURNAL: Attached = Attached {
    name: "super-journal",
    says: "transactions on two databases (ATTACH) in a rollback mode",
    journals: &["delete"],
};

impl Workload for Attached {
    fn name(&self) -> &'static str {
        self.name
    }

    fn says(&self) -> &'static str {
        self.says
    }

    fn journals(&self) -> &'static [&'static str] {
        self.journals
    }

    fn within(&self, db: &Connection, id: i64, _: &mut Dice) -> rusqlite::Result<()> {
        db.execute(
            "INSERT INTO twin.t SELECT * FROM main.t WHERE id = ?1",
            [id],
        )?;
        db.execute("UPDATE twin.latest SET id = ?1", [id])?;
        Ok(())
    }

    fn has_twin(&self) -> bool {
        true
    }
}
