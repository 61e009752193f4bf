//! The thread that ends the primary's role with its lease, and settles commits in doubt.
//!
//! INV-ELECT-2: a dedicated thread ends the primary's role when its lease ends. That thread waits
//! only for the clock and the locks. On a replica it sleeps longer, and `Roles::open_writes` wakes
//! it before any program can write.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_consensus::{Cluster, Durability, Lease};
use tokio::sync::watch;

use crate::election::{Election, LOOK, POLL};
use crate::ports::Ports;
use crate::roles::{Call, Roles};
use litefs_base::complaint::is_news;
use litefs_base::observations::span_ms;
use litefs_db::{CommitWait, DbError, NodeContext};
use litefs_protocol::timing::GUARD_GRACE;
use litefs_protocol::{doubts, epochs};
use litefs_store::Store;
use litefs_types::observation::What;

/// A replica sleeps longer after so many looks without a lease and without writers.
const CALM_AFTER: u32 = 10;
/// How often such a replica looks. It is no whole second, because the reads of the host's clock must
/// fall on all parts of a second (`litefs_consensus::pause`).
const CALM_LOOK: Duration = Duration::from_millis(900);
/// A primary is at rest after this time without a commit.
const REST_AFTER: Duration = Duration::from_secs(3);
/// How often a primary at rest looks. Like [`CALM_LOOK`], it does not divide a second.
const REST_LOOK: Duration = Duration::from_millis(300);

/// Notices that a primary has no commits.
struct Rest {
    commit_count: u64,
    busy_at: Instant,
}

impl Rest {
    /// Returns whether the node is at rest. `commit_count` is `None` unless it is a calm primary.
    fn look(&mut self, commit_count: Option<u64>, now: Instant) -> bool {
        if commit_count != Some(self.commit_count) {
            (self.commit_count, self.busy_at) = (commit_count.unwrap_or(0), now);
        }
        now - self.busy_at >= REST_AFTER
    }
}

/// The parts that the thread `lease` uses.
pub(crate) struct LeaseGuard {
    pub(crate) election: Arc<Election>,
    pub(crate) cluster: Cluster,
    pub(crate) ports: Arc<Ports>,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) store: Arc<Store>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) target: watch::Sender<Option<String>>,
}

impl LeaseGuard {
    /// Ends the epoch when the lease ends, whatever else this process is doing. Runs until
    /// [`Call::Stop`].
    pub(crate) fn run(&self, calls: &std::sync::mpsc::Receiver<Call>) {
        use std::sync::mpsc::RecvTimeoutError;
        let mut calm_count = 0_u32;
        let node = &self.node;
        let mut reported_turn = None;
        let mut rest = Rest {
            commit_count: 0,
            busy_at: Instant::now(),
        };
        loop {
            let turn = self.roles.turn();
            let epoch = node.role.epoch.load(Ordering::Acquire);
            let is_over = |epoch| {
                let lease = self.cluster.lease().map(|lease| lease.epoch);
                epochs::is_over(epoch, lease, self.ports.newest_epoch())
            };
            let has_old_writers = self.roles.has_old_writers();
            if epochs::must_step_down(self.ports.primary_epoch(), is_over, has_old_writers) {
                let view = self.cluster.view();
                if node.is_primary()
                    && view.is_leader
                    && view.epoch == epoch
                    && self.election.lease().is_none()
                    && !node.role.is_draining.load(Ordering::Acquire)
                {
                    tracing::warn!(
                        epoch,
                        lease_ms = self.cluster.timing().lease.as_millis(),
                        "no majority has renewed the lease in time, so writes stop: this node has \
                         stalled, or the other voters are silent"
                    );
                    // A primary needs no commit for this, so no database delays the demotion.
                    let quiet_ms = self.ports.lag.quiet_ms(0).map(span_ms);
                    (node.hooks.observations).note(What::LeaseEnded { epoch, quiet_ms });
                }
                let left = self.roles.demote(turn, GUARD_GRACE);
                self.roles.holders.look(&left);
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
            }
            if self.roles.must_reconnect.swap(false, Ordering::AcqRel) {
                self.target.send_modify(|_| {});
            }
            if node.is_primary() && node.role.has_doubts.load(Ordering::Acquire) {
                self.settle_doubts();
            }
            self.roles
                .open_left(epoch, || self.election.epoch_of_lease());
            let lease = self.cluster.checked_lease();
            let leads = node.is_primary() && lease.is_some_and(|lease| lease.is_confirmed);
            if let Some(lease) = lease.filter(|_| leads) {
                self.ports.lag.led(self.stalled_ms(lease));
            }
            let commit_count = leads.then(|| node.role.commit_count.load(Ordering::Relaxed));
            let is_resting = rest.look(commit_count, Instant::now());
            self.cluster.set_resting(is_resting);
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
                    .clamp(POLL, if is_resting { REST_LOOK } else { LOOK }),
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

    /// Returns the time since a majority renewed the lease or confirmed a commit, if writes need
    /// a majority.
    fn stalled_ms(&self, lease: Lease) -> u32 {
        let durability = self.cluster.watch().borrow().state.durability;
        if !matches!(durability, Durability::Quorum | Durability::Gated) {
            return 0;
        }
        let left = lease.until.saturating_duration_since(Instant::now());
        span_ms(self.cluster.timing().lease.saturating_sub(left).as_millis())
            .min(self.node.hooks.observations.unconfirmed_ms())
    }

    /// Settles commits that did not get their quorum in time. Blocks.
    fn settle_doubts(&self) {
        let node = &self.node;
        // Clear the flag first, so that a later doubt starts another round.
        node.role.has_doubts.store(false, Ordering::Release);
        let mut locked = Vec::new();
        for db in self.store.all() {
            if !db.is_writable() || !db.primary().is_in_doubt() {
                continue;
            }
            match db.write_access().revoke_writes(GUARD_GRACE) {
                Ok(()) => {}
                Err(DbError::Locked { .. }) => {
                    node.role.has_doubts.store(true, Ordering::Release);
                    locked.push(db);
                    continue;
                }
                Err(error) => {
                    let error = litefs_base::chain(&error);
                    if is_news(format_args!("doubt {}", db.name()), &error) {
                        tracing::error!(db = %db.name(), error, "cannot record a commit in doubt, will try again");
                    }
                    node.role.has_doubts.store(true, Ordering::Release);
                    continue;
                }
            }
            // This includes the commits that were captured while writes were revoked.
            let pos = db.logged_pos();
            tracing::warn!(db = %db.name(), %pos, "a commit is in doubt; the database is read-only until a quorum has it");
            doubts::note(&mut self.roles.doubtful.lock(), db, pos, Arc::ptr_eq);
        }
        self.roles.holders.look(&locked);
        for db in self.store.all() {
            // INV-ROLE-6: this epoch began with it.
            let hidden = db.hidden_pos().filter(|_| !db.is_writable());
            if let Some(pos) = hidden.filter(|_| !self.roles.is_lent(&db)) {
                doubts::note(&mut self.roles.doubtful.lock(), db, pos, Arc::ptr_eq);
            }
        }
        let epoch = self.node.role.epoch.load(Ordering::Acquire);
        let mut doubtful = self.roles.doubtful.lock();
        // Another epoch has decided about the others.
        doubtful.retain(|(db, pos)| self.election.is_primary_in(epoch) && db.logged_pos() == *pos);
        let confirmed: Vec<_> = doubtful
            .extract_if(.., |(db, pos)| {
                self.election.lease().is_some() && self.election.quorum.has(db.history(), *pos)
            })
            .collect();
        let dbs: Vec<_> = confirmed.iter().map(|(db, _)| db.clone()).collect();
        let leased_epoch = || self.election.epoch_of_lease();
        let reopened = (self.roles).reopen_each_unless_draining(epoch, leased_epoch, &dbs);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_without_commits_for_three_seconds_is_at_rest() {
        let begin = Instant::now();
        let mut rest = Rest {
            commit_count: 0,
            busy_at: begin,
        };
        for (second, commit_count, is_resting) in [
            (5, None, false),
            (7, Some(0), false),
            (8, Some(0), true),
            (9, Some(1), false),
            (12, Some(1), true),
            (13, None, false),
            (17, Some(1), false),
        ] {
            let now = begin + Duration::from_secs(second);
            assert_eq!(rest.look(commit_count, now), is_resting, "{second}");
        }
    }
}
