//! Files that have the name of a database but are not a whole database.
//!
//! INV-FILE-2: no part of such a file is sent to other nodes.
//!
//! | the file | effect on the database |
//! |---|---|
//! | is still being copied | none, until the copy ends |
//! | is empty | dropped, unless the file is written within [`REPLACED_AFTER`] |
//! | has fewer pages than its header says | other nodes keep their state; the log names the file |
//! | is unreadable to SQLite | dropped on other nodes after [`REPLACED_AFTER`]; the file stays |
//!
//! A copying program opens the file with `O_WRONLY`. SQLite never does, because it also reads
//! pages.

use std::time::Duration;

use litefs_fuse::{Current, CurrentMetadata};

use super::full_scan::Scanned;
use crate::files::content::StandIn;
use crate::{DbError, Primary, Stamp, View, Writable};

/// How long a file may be empty, or unreadable to SQLite, until the database counts as replaced.
const REPLACED_AFTER: Duration = Duration::from_secs(3);
/// How long a file may stay empty while a copying program has it open.
const EMPTY_FOR_A_WRITER: Duration = Duration::from_secs(60);

/// The file at the name of a database.
pub(crate) enum Found {
    /// No file.
    Nothing,
    Whole(View),
    /// An encrypted database whose pages are those that were captured from its WAL.
    AsCaptured,
    StandIn(StandIn),
}

/// The next action for a stand-in.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Wait,
    /// Logs that the file is not replicated.
    Tell,
    /// The database is dropped.
    Drop,
}

fn next(what: StandIn, age: Duration, is_copying: bool) -> Next {
    let patience = match what {
        StandIn::Empty if is_copying => EMPTY_FOR_A_WRITER,
        _ => REPLACED_AFTER,
    };
    match what {
        _ if age < patience => Next::Wait,
        StandIn::Copying => Next::Wait,
        StandIn::Part => Next::Tell,
        StandIn::Empty | StandIn::Foreign => Next::Drop,
    }
}

impl Primary<'_> {
    /// Inspects the file at the database's name as SQLite reads it, with or without the WAL.
    pub(crate) fn find(&self, inner: &Writable, with_wal: bool) -> Result<Found, DbError> {
        let len = match CurrentMetadata::at(&self.paths.main) {
            Ok(m) => m.len,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Found::Nothing),
            Err(e) => return Err(DbError::io("look at", &self.paths.main)(e)),
        };
        if len == 0 {
            return Ok(Found::StandIn(StandIn::Empty));
        }
        if self.files.is_being_copied() {
            return Ok(Found::StandIn(StandIn::Copying));
        }
        let view = View::open(self.paths, with_wal)?;
        // The WAL may belong to the replaced database. Reading through it would mix the two.
        let is_readable = |view: &View| !inner.file.is_replaced() || view.has_header_in_file;
        match view.filter(is_readable) {
            Some(view) if view.is_whole() => Ok(Found::Whole(view)),
            Some(_) => Ok(Found::StandIn(StandIn::Part)),
            None if self.read_encrypted(inner)?.is_some() => Ok(Found::AsCaptured),
            None => Ok(Found::StandIn(StandIn::Foreign)),
        }
    }

    /// Returns whether the file is a database that lacks some of its pages, or no database so far.
    /// No program can have told a client that such a file is made.
    pub(super) fn is_unfinished(&self) -> bool {
        match View::open(self.paths, true) {
            Ok(Some(view)) => !view.is_whole(),
            Ok(None) => self.status.published().page_count == 0,
            Err(_) => false,
        }
    }

    /// Returns whether a new database has no commit yet: its file is empty, or a program is in the
    /// middle of copying it into the mount.
    pub(super) fn has_no_commit_yet(&self) -> bool {
        let is_empty = || self.files.stamp().is_some_and(|stamp| stamp.size == 0);
        self.status.published().page_count == 0
            && (is_empty() || self.files.is_being_copied() && self.is_unfinished())
    }

    /// Notes a stand-in, and drops the database once it counts as replaced.
    pub(super) fn handle_stand_in(
        &self,
        inner: &mut Writable,
        what: StandIn,
        stamp: Stamp,
    ) -> Result<Scanned, DbError> {
        if inner.page_count == 0 {
            if matches!(what, StandIn::Copying | StandIn::Part) {
                return Ok(Scanned::StandIn);
            }
            // This is an ordinary file. The watcher reports the next write to it.
            inner.stamp = Some(stamp);
            self.forget_replaced(inner)?;
            return Ok(Scanned::Clean);
        }
        let mut since = inner.note_stand_in(what);
        let next = next(what, since.at.elapsed(), self.files.is_being_copied());
        if next == Next::Tell && !since.is_told {
            since.is_told = true;
            tracing::error!(
                db = %self.name, path = %self.paths.main.display(), bytes = stamp.size, pos = %inner.pos,
                "the file has fewer pages than its header says, like an interrupted copy: it is \
                 not replicated, and other nodes keep their database; copy it again"
            );
        }
        inner.stand_in = Some(since);
        if next != Next::Drop {
            return Ok(Scanned::StandIn);
        }
        match what {
            StandIn::Foreign => self.drop_for_foreign_file(inner)?,
            _ => self.commit_drop(inner)?,
        }
        inner.stamp = Some(stamp);
        inner.stand_in = None;
        Ok(Scanned::Clean)
    }

    /// Drops the database, because a file that SQLite cannot read has taken its place.
    pub(crate) fn drop_for_foreign_file(&self, inner: &mut Writable) -> Result<(), DbError> {
        let pos = inner.pos;
        self.commit_drop(inner)?;
        tracing::warn!(
            db = %self.name, path = %self.paths.main.display(), was = %pos,
            "a file that SQLite cannot read, perhaps an encrypted one, has taken the place of \
             the database: other nodes drop the database; the file stays here and is not \
             replicated"
        );
        Ok(())
    }

    /// Returns whether an unreadable or incomplete file has replaced the database. Such a file is
    /// not replicated until a program changes it.
    #[must_use]
    pub fn is_replaced_by_other(&self) -> bool {
        let Some(mut locked) = self.state.try_lock() else {
            return false; // another thread is writing it
        };
        let inner = locked.content();
        if inner.page_count > 0 {
            let stand_in = inner.stand_in;
            return stand_in.is_some_and(|since| since.what == StandIn::Part && since.is_told);
        }
        let was_replicated = self.log.end().is_some();
        let len = litefs_base::files::current_len(&self.paths.main);
        was_replicated && len > 0 && !litefs_base::files::is_database(&self.paths.main)
    }

    /// Returns whether a stand-in has the database's name. No program may be in a transaction.
    pub(crate) fn is_to_be_replaced(&self) -> Result<bool, DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return Err(DbError::WritesRevoked);
        };
        if inner.page_count == 0 || self.files.has_hot_journal()? {
            return Ok(false);
        }
        let Found::StandIn(what) = self.find(&inner, false)? else {
            return Ok(false);
        };
        inner.note_stand_in(what);
        if self.node.is_primary() && inner.in_doubt().is_none() {
            // A handoff takes the locks again and again, which keeps the watcher from doing this.
            let main = &self.paths.main;
            let stamp = Current::open(main).and_then(|main| Stamp::of(&main));
            let stamp = stamp.map_err(DbError::io("look at", main))?;
            self.handle_stand_in(&mut inner, what, stamp)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_never_dropped_and_a_copy_under_way_is_waited_for() {
        let (soon, later) = (REPLACED_AFTER / 2, REPLACED_AFTER * 2);
        for (what, age, is_copying, wanted) in [
            (StandIn::Empty, soon, false, Next::Wait),
            (StandIn::Empty, later, false, Next::Drop),
            (StandIn::Empty, later, true, Next::Wait),
            (StandIn::Empty, 2 * EMPTY_FOR_A_WRITER, true, Next::Drop),
            (StandIn::Foreign, soon, false, Next::Wait),
            (StandIn::Foreign, later, false, Next::Drop),
            (StandIn::Part, soon, false, Next::Wait),
            (StandIn::Part, 100 * later, false, Next::Tell),
            (StandIn::Copying, 100 * later, true, Next::Wait),
        ] {
            assert_eq!(next(what, age, is_copying), wanted, "{what:?} {age:?}");
        }
    }
}
