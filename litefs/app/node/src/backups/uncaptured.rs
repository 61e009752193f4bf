//! Keeps the backup from looking complete while it lacks commits that litefs cannot capture
//! (INV-SYNC-2 in `db::uncaptured`).

use std::time::Instant;

use litefs_backup::Error;

use super::Backups;
use litefs_base::chain;
use litefs_db::{Db, UNCAPTURED_ADVICE};

fn lacks(db: &Db, why: &str) -> String {
    format!("the last commits of {} may be missing: {why}", db.name())
}

impl Backups {
    fn takes(&self, db: &Db) -> bool {
        (self.destination()).is_ok_and(|destination| destination.takes(db.name()))
    }

    /// Captures the commits that programs have made so far, in one database or in all. Blocks.
    ///
    /// # Errors
    /// A database has writes that cannot be captured. The others are captured all the same.
    pub(crate) fn capture(&self, only: Option<&str>, until: Instant) -> Result<(), Error> {
        let asked = Instant::now();
        let is_wanted = |db: &Db| {
            only.is_none_or(|name| name == db.name().as_str())
                && self.takes(db)
                && !db.status().is_untouched()
        };
        let mut result = Ok(());
        for db in self.ports.store.matching(is_wanted) {
            let why = match db.primary().wait_for_commits(asked, until) {
                Ok(true) => continue,
                Ok(false) if db.status().has_uncaptured_writes() => UNCAPTURED_ADVICE.to_owned(),
                Ok(false) => "its file is being written; try again".to_owned(),
                Err(error) => chain(&error),
            };
            result = result.and(Err(Error::Refused(lacks(&db, &why))));
        }
        result
    }

    /// Returns the problem of the first database of the backup that is named as not captured.
    pub(super) fn uncaptured_problem(&self) -> Option<String> {
        let why = |db: &Db| db.status().why_uncaptured();
        let all = self.ports.store.matching(|db| why(db).is_some());
        let first = all.iter().find(|db| self.takes(db))?;
        Some(lacks(first, why(first)?))
    }
}
