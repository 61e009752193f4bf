//! Settles commits that did not get their quorum in time.
//!
//! INV-ROLE-6: a database with such a commit is read-only until a majority has it in this epoch.

use std::sync::Arc;

use super::Roles;
use crate::quorum::Quorum;
use litefs_base::complaint::is_news;
use litefs_base::{chain, parallel};
use litefs_db::{CommitWait, Db, DbError};
use litefs_protocol::doubts;
use litefs_protocol::role::{Event, Turn};
use litefs_protocol::timing::GUARD_GRACE;

impl Roles {
    /// Returns how many databases are read-only until a quorum has their last commit.
    pub(crate) fn doubtful_count(&self) -> usize {
        self.access.doubtful.lock().len()
    }

    /// Performs `Action::Settle`. Blocks.
    pub(super) fn settle_doubts(&self, turn: Turn, quorum: &Quorum) {
        if self.send(Event::Settle(turn)).is_err() {
            return;
        }
        self.close_doubtful();
        if !self.open_confirmed(turn.epoch, quorum) {
            return self.tell(Event::Doubt);
        }
        let was_known = self.node.is_known_as_primary();
        self.tell(Event::Settled(turn));
        if !was_known && self.node.role.now().announced_epoch() == Some(turn.epoch) {
            self.make_known(turn.epoch);
            self.ports.ready.send_replace(true);
        }
    }

    /// Makes each database with a commit in doubt read-only, and notes that commit.
    fn close_doubtful(&self) {
        let note = |db: Arc<Db>, pos| {
            doubts::note(&mut self.access.doubtful.lock(), db, pos, Arc::ptr_eq);
        };
        let mut locked = Vec::new();
        for db in self.store.all() {
            if !db.is_writable() || !db.primary().is_in_doubt() {
                continue;
            }
            match db.write_access().revoke_writes(GUARD_GRACE) {
                Ok(()) => {
                    // This includes the commits that were captured while writes were revoked.
                    let pos = db.logged_pos();
                    tracing::warn!(db = %db.name(), %pos, "a commit is in doubt; the database is read-only until a quorum has it");
                    note(db, pos);
                    continue;
                }
                Err(DbError::Locked { .. }) => locked.push(db),
                Err(error) => {
                    let error = chain(&error);
                    if is_news(format_args!("doubt {}", db.name()), &error) {
                        tracing::error!(db = %db.name(), error, "cannot record a commit in doubt, will try again");
                    }
                }
            }
            self.tell(Event::Doubt);
        }
        self.holders.look(&locked);
        for db in self.store.all() {
            // This epoch began with it.
            let hidden = db.hidden_pos().filter(|_| !db.is_writable());
            if let Some(pos) = hidden.filter(|_| !self.is_lent(&db)) {
                note(db, pos);
            }
        }
    }

    /// Opens the databases whose noted commit a majority has. Returns whether none is left.
    fn open_confirmed(&self, epoch: u64, quorum: &Quorum) -> bool {
        let mut doubtful = self.access.doubtful.lock();
        // Another epoch has decided about the others.
        let goes_on = self.ports.primary_epoch() == Some(epoch);
        doubtful.retain(|(db, pos)| goes_on && db.logged_pos() == *pos);
        let confirmed = Vec::from_iter(doubtful.extract_if(.., |(db, pos)| {
            self.writing_epoch().is_some() && quorum.has(db.history(), *pos)
        }));
        if confirmed.is_empty() {
            return doubtful.is_empty();
        }
        let Some(permit) = self.permit_in(epoch) else {
            doubtful.extend(confirmed);
            return false;
        };
        parallel::map(&confirmed, |(db, pos)| match permit.reopen(db) {
            Ok(()) => {
                tracing::warn!(db = %db.name(), %pos, "the commit that was in doubt took place");
            }
            Err(error) => self.leave_closed(db, &error),
        });
        doubtful.is_empty()
    }
}
