//! Undoes transactions of a rollback mode from their journals, as SQLite would.

use std::fs::File;
use std::os::unix::fs::FileExt;

use litefs_sqlite_format::journal;

use super::super_journal::{Mark, SuperJournal};
use crate::log::Log;
use crate::{DbError, DbFiles, steps};

/// The result of recovering a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rollback {
    /// There was no hot journal.
    None,
    /// It was played back.
    Done,
    /// It was played back, and the log must not restore its transaction (INV-SUPER-2).
    Final,
    /// It is left for SQLite to decide.
    Left,
}

impl DbFiles {
    /// Removes the journal of a transaction over several databases that was being logged, so that
    /// the transaction stays (INV-SUPER-2).
    pub(crate) fn finish_commit(&self) -> Result<(), DbError> {
        let file = File::open(&self.paths.journal).ok();
        if let Some(name) = file.and_then(|file| journal::super_journal(&file).ok()?)
            && let SuperJournal::There(Some(path)) =
                self.node.find_super_journal(&name, &self.paths.relative)
            && self.node.super_journal_mark(&path) == Mark::Keep
        {
            self.remove(steps::ROLL_BACK_REMOVE, "-journal")?;
            self.node.end_super_journal(&path);
            tracing::info!(db = %self.name, "finished the commit of a transaction of several databases");
        }
        Ok(())
    }

    /// Undoes a transaction that was under way when its program died, as SQLite would.
    pub(crate) fn roll_back_journal(&self, log: &Log) -> Result<Rollback, DbError> {
        let Ok(file) = File::open(&self.paths.journal) else {
            return Ok(Rollback::None);
        };
        if !self.paths.main.exists() {
            return Ok(Rollback::None); // SQLite ignores a journal without a database
        }
        let mut head = [0; 1];
        if file.read_at(&mut head, 0).unwrap_or(0) == 0 || !journal::is_hot_header(&head) {
            return Ok(Rollback::None);
        }
        let mut super_journal = None;
        if let Ok(Some(name)) = journal::super_journal(&file) {
            // A transaction of several databases is committed when the file that they share is
            // gone.
            match self.node.find_super_journal(&name, &self.paths.relative) {
                SuperJournal::There(path) => super_journal = path,
                SuperJournal::Gone => {
                    // SQLite cannot remove the journal while writes are revoked, so every reader
                    // would wait.
                    self.remove(steps::ROLL_BACK_REMOVE, "-journal")?;
                    return Ok(Rollback::None);
                }
                SuperJournal::NotSeen => return Ok(Rollback::None),
                SuperJournal::Unknown => {
                    tracing::warn!(db = %self.name, super_journal = %String::from_utf8_lossy(&name), "a transaction of several databases was under way, and litefs cannot locate its super-journal: SQLite recovers it at the next open");
                    return Ok(Rollback::Left);
                }
            }
        }
        let plan = match journal::playback(&file) {
            Ok(plan) => plan,
            Err(error) => {
                tracing::warn!(db = %self.name, %error, "journal cannot be rolled back here, left to sqlite");
                return Ok(Rollback::None);
            }
        };
        let mut result = Rollback::Done;
        if let Some(path) = &super_journal {
            (self.node.give_up_super_journal(path)).map_err(DbError::io("write", path))?;
            if self.node.super_journal_mark(path) == Mark::Undo {
                result = Rollback::Final;
            }
        }
        self.play_back(log, &file, plan)?;
        self.remove(steps::ROLL_BACK_REMOVE, "-journal")?;
        tracing::info!(db = %self.name, "rolled back an interrupted transaction");
        if let Some(path) = super_journal {
            self.node.end_super_journal(&path);
        }
        Ok(result)
    }

    /// Rolls the file back ahead of the program, which is about to do the same. A reader could
    /// otherwise see the transaction, because a journal is not hot while RESERVED is held.
    pub(crate) fn undo_in_file(&self, log: &Log) -> Result<(), DbError> {
        if self.has_wal_bytes() {
            return Ok(()); // a journal beside a WAL belongs to no running transaction
        }
        let Ok(journal) = File::open(&self.paths.journal) else {
            return Ok(());
        };
        match journal::playback(&journal) {
            Ok(plan) => self.play_back(log, &journal, plan),
            Err(_) => Ok(()), // nothing was written under its protection
        }
    }

    /// Writes back the pages that a journal saved.
    fn play_back(&self, log: &Log, journal: &File, plan: journal::Playback) -> Result<(), DbError> {
        let main = self.open_to_roll_back(log)?;
        main.resize(steps::ROLL_BACK_CUT, plan.page_size.len_of(plan.page_count))?;
        let mut page = vec![0; plan.page_size.len()];
        for (pgno, offset) in plan.pages {
            journal
                .read_exact_at(&mut page, offset)
                .map_err(DbError::io("read", &self.paths.journal))?;
            main.write_page(steps::ROLL_BACK_PAGE, plan.page_size, pgno, &page)?;
        }
        main.sync(steps::FILES_SYNC)
    }
}
