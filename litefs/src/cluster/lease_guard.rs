//! The thread that ends the primary's role with its lease, and settles commits in doubt.
//!
//! INV-ELECT-2: a dedicated thread ends the primary's role when its lease ends. That thread waits
//! only for the clock and the locks. On a replica it sleeps longer, and `Roles::open_writes` wakes
//! it before any program can write.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::decide::timing::GUARD_GRACE;
use super::decide::{doubts, epochs};
use super::election::{CALM_LOOK, Election, LOOK, POLL};
use crate::db::{CommitGate, DbError};

/// A replica sleeps longer after so many looks without a lease and without writers. The thread that
/// ends a turn notes its writers a moment after the turn.
const CALM_AFTER: u32 = 10;

/// A message to the lease guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Look,
    Stop,
}

impl Election {
    /// Ends the epoch when the lease ends, whatever else this process is doing. Runs until
    /// [`Call::Stop`].
    pub(crate) fn guard(&self, calls: &std::sync::mpsc::Receiver<Call>) {
        use std::sync::mpsc::RecvTimeoutError;
        let mut calm_count = 0_u32;
        let node = &self.ports.node;
        let mut reported_turn = None;
        loop {
            let turn = self.roles.turn();
            let epoch = node.role.epoch.load(Ordering::Acquire);
            let is_over = |epoch| {
                let lease = self.cluster.lease().map(|lease| lease.epoch);
                epochs::is_over(epoch, lease, self.ports.newest_epoch())
            };
            let has_old_writers = self.roles.has_old_writers.load(Ordering::Acquire);
            if epochs::must_step_down(self.ports.primary_epoch(), is_over, has_old_writers) {
                let view = self.cluster.view();
                if node.is_primary()
                    && view.is_leader
                    && view.epoch == epoch
                    && self.lease().is_none()
                    && !node.role.is_draining.load(Ordering::Acquire)
                {
                    tracing::warn!(
                        epoch,
                        lease_ms = self.cluster.timing().lease.as_millis(),
                        "no majority has renewed the lease in time, so writes stop: this node has \
                         stalled, or the other voters are silent"
                    );
                }
                let left = self.roles.demote(turn, GUARD_GRACE);
                self.roles.holders.look(&left, &self.roles.data_dir);
                let had_left = self
                    .roles
                    .has_old_writers
                    .swap(!left.is_empty(), Ordering::AcqRel);
                // An ill disk keeps databases too, and has its own line in the log.
                let is_written = !left.is_empty() && !self.ports.condition().has_ill_disk();
                if is_written && reported_turn.replace(turn) != Some(turn) {
                    let names: Vec<&str> = left.iter().map(|db| db.name().as_str()).collect();
                    tracing::error!(
                        databases = names.join(", "),
                        "programs are still in write transactions of an earlier epoch; their \
                         commits will be kept as diverged transactions"
                    );
                }
                if epochs::must_reconnect(had_left, !left.is_empty()) {
                    self.target.send_modify(|_| {});
                }
            }
            if node.is_primary() && node.role.has_doubts.load(Ordering::Acquire) {
                self.settle_doubts();
            }
            self.roles
                .open_left(epoch, || self.lease().map(|lease| lease.epoch));
            let lease = self.cluster.checked_lease();
            if node.is_primary() && lease.is_some_and(|lease| lease.is_confirmed) {
                self.ports.lag.led();
            }
            calm_count = match lease.is_none() && self.roles.is_plain_replica() {
                true => calm_count.saturating_add(1),
                false => 0,
            };
            let wait = match lease.map(|lease| lease.until) {
                // The next answer may say that another node is the primary.
                Some(_) if lease.is_some_and(|lease| !lease.is_confirmed) => POLL,
                Some(_) if node.is_primary() && node.role.has_doubts.load(Ordering::Acquire) => {
                    10 * POLL
                }
                Some(until) if node.is_primary() => until
                    .saturating_duration_since(Instant::now())
                    .clamp(POLL, LOOK),
                // It may become primary at any moment.
                Some(_) => 10 * POLL,
                None if calm_count > CALM_AFTER => CALM_LOOK,
                None => LOOK,
            };
            if let Ok(Call::Stop) | Err(RecvTimeoutError::Disconnected) = calls.recv_timeout(wait) {
                return;
            }
        }
    }

    /// Settles commits that did not get their quorum in time. Blocks.
    fn settle_doubts(&self) {
        let node = &self.ports.node;
        // Clear the flag first, so that a later doubt starts another round.
        node.role.has_doubts.store(false, Ordering::Release);
        let mut locked = Vec::new();
        for db in self.ports.store.all() {
            if !db.is_writable() || !db.is_in_doubt() {
                continue;
            }
            match db.revoke_writes(GUARD_GRACE) {
                Ok(()) => {}
                Err(DbError::Locked { .. }) => {
                    node.role.has_doubts.store(true, Ordering::Release);
                    locked.push(db);
                    continue;
                }
                Err(error) => {
                    tracing::error!(db = %db.name(), error = crate::base::chain(&error), "cannot record a commit in doubt, will try again");
                    node.role.has_doubts.store(true, Ordering::Release);
                    continue;
                }
            }
            // This includes the commits that were captured while writes were revoked.
            let pos = db.logged_pos();
            tracing::warn!(db = %db.name(), %pos, "a commit is in doubt; the database is read-only until a quorum has it");
            doubts::note(&mut self.roles.doubtful.lock(), db, pos, Arc::ptr_eq);
        }
        self.roles.holders.look(&locked, &self.roles.data_dir);
        for db in self.ports.store.all() {
            // INV-ROLE-6: this epoch began with it.
            let unconfirmed = db.unconfirmed_pos().filter(|_| !db.is_writable());
            if let Some(pos) = unconfirmed.filter(|_| !self.roles.is_lent(&db)) {
                doubts::note(&mut self.roles.doubtful.lock(), db, pos, Arc::ptr_eq);
            }
        }
        let epoch = self.ports.node.role.epoch.load(Ordering::Acquire);
        let mut doubtful = self.roles.doubtful.lock();
        // Another epoch has decided about the others.
        doubtful.retain(|(db, pos)| self.is_primary_in(epoch) && db.logged_pos() == *pos);
        let confirmed: Vec<_> = doubtful
            .extract_if(.., |(db, pos)| {
                self.lease().is_some() && self.quorum.has(db, *pos)
            })
            .collect();
        let dbs: Vec<_> = confirmed.iter().map(|(db, _)| db.clone()).collect();
        let leased_epoch = || self.lease().map(|lease| lease.epoch);
        let reopened = self
            .roles
            .reopen_each_unless_draining(epoch, leased_epoch, &dbs);
        for ((db, pos), reopened) in confirmed.into_iter().zip(reopened) {
            match reopened {
                Ok(false) => doubtful.push((db, pos)),
                Ok(true) => {
                    tracing::warn!(db = %db.name(), %pos, "the commit that was in doubt took place");
                }
                Err(error) => self.roles.leave_closed(&db, &error),
            }
        }
        let is_settled = doubtful.is_empty();
        drop(doubtful);
        match is_settled {
            true => self.roles.settled(epoch),
            false => node.role.has_doubts.store(true, Ordering::Release),
        }
    }
}
