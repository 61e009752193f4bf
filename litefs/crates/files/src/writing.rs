//! Commits to the hidden database: on the primary, or on a replica that borrows it.

use std::time::{Duration, Instant};

use ltx::Txid;

use crate::Files;
use crate::error::{Error, Result};
use crate::sql::Session;
use litefs_db::{Db, DbError};

/// How long a change waits for a primary. Its program cannot be interrupted meanwhile.
const PATIENCE: Duration = Duration::from_secs(10);
/// A close outlasts several failovers. Its program may ignore an error, and then commit the row.
const CLOSE_PATIENCE: Duration = Duration::from_secs(60);
/// How often a commit is made again that no primary or majority has confirmed.
const DOUBT_COUNT: u32 = 3;
const POLL: Duration = Duration::from_millis(2);

/// On whose behalf a node writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Author {
    /// A program waits. Its change replaces what the table has.
    Program,
    /// The same, in a close or a sync.
    Close,
    /// litefs stores an earlier change. That gives way to a change from another node.
    Upkeep,
}

/// What a commit changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Names,
    /// Nothing that a row could need.
    Pieces,
}

pub(crate) fn disk_error(error: &DbError) -> Error {
    tracing::error!(
        error = litefs_base::chain(error),
        "cannot log a change of files"
    );
    std::io::Error::from_raw_os_error(error.errno()).into()
}

/// Writes the hidden database.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) files: &'a Files,
    pub(crate) author: Author,
    /// When the program made the change.
    pub(crate) began: Instant,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(files: &'a Files, author: Author) -> Writer<'a> {
        Writer {
            files,
            author,
            began: Instant::now(),
        }
    }

    /// Returns whether a change may begin on this node.
    pub(crate) fn may_write(self) -> bool {
        let node = &self.files.node;
        match self.author {
            Author::Program | Author::Close => node.is_primary() || node.role.forwards_writes,
            Author::Upkeep => node.keeps_writers(),
        }
    }

    /// Runs `work` in a transaction, and logs it (INV-FILES-1). It may run several times, also
    /// after a commit that has taken place.
    pub(crate) fn commit<T>(
        self,
        scope: Scope,
        mut work: impl FnMut(&mut Session<'_>) -> Result<T>,
    ) -> Result<(T, Txid)> {
        let patience = if self.author == Author::Close {
            CLOSE_PATIENCE
        } else {
            PATIENCE
        };
        let (store, mut until) = (&self.files.store, Instant::now() + patience);
        let mut doubts = 0..DOUBT_COUNT;
        loop {
            self.files.check_is_running()?;
            // A change that has begun outlasts the role: its program may ignore an error, and
            // commit the row.
            if !self.files.node.keeps_writers() {
                return Err(Error::ReadOnly);
            }
            if let Some(db) = store.files_db() {
                let loans = store.loans.get().filter(|_| !db.is_writable());
                let _loan = loans.and_then(|loans| loans.obtain_for_node(&db));
                let may_doubt = db.commits_wait();
                match db
                    .is_writable()
                    .then(|| self.try_commit(&db, scope, &mut work))
                {
                    Some(Err(error)) if error.is_busy() => {}
                    Some(Err(error)) if may_doubt && error.is_io() && doubts.next().is_some() => {
                        until = until.max(Instant::now() + PATIENCE);
                    }
                    Some(result) => return result,
                    None => {}
                }
            }
            if Instant::now() > until {
                return Err(Error::NoPrimary);
            }
            std::thread::sleep(POLL * 10);
        }
    }

    fn try_commit<T>(
        self,
        db: &Db,
        scope: Scope,
        work: &mut impl FnMut(&mut Session<'_>) -> Result<T>,
    ) -> Result<(T, Txid)> {
        let files = self.files;
        files.read(|table| {
            let before = db.pos();
            let epoch = files.epoch();
            let (done, own) = table.transact(|table| {
                // The placer would not see the loss once this change has taken the place of the last.
                let own = files.state.lock().own.before(epoch);
                if let Some(own) = own
                    && !table.has_change(own)?
                    && own.no >= table.change_range()?.0
                {
                    files.state.lock().own.has_parted = true;
                }
                let done = work(table)?;
                let own = (scope == Scope::Names).then(|| table.last_change());
                Ok((done, own.transpose()?))
            })?;
            db.primary()
                .capture_returned_commits()
                .map_err(|error| disk_error(&error))?;
            if db.commits_wait() {
                db.sync_log().map_err(|error| disk_error(&error))?;
            }
            let (after, mut state) = (db.pos(), files.state.lock());
            if let Some(own) = own {
                (state.own.change, state.own.epoch) = (own, epoch);
            }
            // Otherwise another node has committed in between.
            let is_alone = after.txid <= before.txid.next();
            let earlier = state.own.nameless.filter(|(_, last)| *last == before);
            let first = earlier.map_or(before, |(first, _)| first);
            state.own.nameless = (scope == Scope::Pieces && is_alone).then_some((first, after));
            Ok((done, after.txid))
        })
    }

    /// Waits until a gated commit is confirmed. The next small file waits for all before it, so a
    /// large one must not get far ahead of the link.
    pub(crate) fn pace(self, txid: Txid) {
        let (db, until) = (self.files.store.files_db(), Instant::now() + PATIENCE);
        let is_ahead =
            |db: &Db| db.gate().confirmed().is_some_and(|it| it < txid) && db.pos().txid >= txid;
        while db.as_deref().is_some_and(is_ahead)
            && Instant::now() < until
            && self.files.check_is_running().is_ok()
        {
            std::thread::sleep(POLL);
        }
    }
}
