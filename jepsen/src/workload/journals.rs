//! The rollback modes that the other workloads do not have.

use rusqlite::Connection;

use super::Workload;

pub(super) enum Journals {
    /// TRUNCATE and PERSIST.
    Kept,
    /// MEMORY and OFF. A program that dies in a commit damages such a database in any directory, so
    /// these meet no fault that kills.
    Without,
}

impl Workload for Journals {
    fn name(&self) -> &'static str {
        match self {
            Journals::Kept => "journals",
            Journals::Without => "unjournaled",
        }
    }

    fn says(&self) -> &'static str {
        match self {
            Journals::Kept => {
                "rows, by rollback journals that stay (journal_mode TRUNCATE and PERSIST)"
            }
            Journals::Without => "rows, without a journal file (journal_mode MEMORY and OFF)",
        }
    }

    fn journals(&self) -> &'static [&'static str] {
        match self {
            Journals::Kept => &["truncate", "persist"],
            Journals::Without => &["memory", "off"],
        }
    }

    fn prepare(&self, db: &Connection, journal: &str, writes: bool) -> rusqlite::Result<()> {
        match writes {
            true => super::set_journal(db, journal),
            false => Ok(()),
        }
    }
}
