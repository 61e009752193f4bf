//! The parts of a node on which the driver acts. Each call that waits is a future, so that the
//! simulation can run all drivers on one thread, by its own clock.

use std::convert::Infallible;
use std::time::Duration;

use litefs_base::wait::RECHECK;
use litefs_store::admission::Fitness;

use crate::history::{Baseline, DeployId, Open, Releases};
use crate::ledger::Ledger;
use crate::messages::{DeployStep, Reply};
use crate::plan::Arrival;
use crate::steps::Progress;

/// The facts of a node that hold for its whole run.
pub(crate) struct Setup {
    pub(crate) hostname: String,
    /// When it started, in milliseconds since 1970.
    pub(crate) started_ms: i64,
    /// When it fell asleep, if this start is a wake.
    pub(crate) slept_ms: Option<i64>,
    /// The digest of its settings. A node without one never orders the current release.
    pub(crate) digest: Option<u32>,
    pub(crate) is_candidate: bool,
    /// See `Flags::watchful`.
    pub(crate) is_watchful: bool,
    /// An entry of `exec` has `migrate`.
    pub(crate) has_migration: bool,
    /// Its program runs on the primary only.
    pub(crate) is_primary_only: bool,
    /// Its program runs on each node, behind the proxy.
    pub(crate) boots: bool,
    /// The mount serves the locks, so it can refuse a commit after an open.
    pub(crate) sees_locks: bool,
}

/// How the programs start on trial.
#[derive(Clone, Copy)]
pub(crate) struct Launch {
    pub(crate) skips_migration: bool,
    /// They halt after a migration that has changed nothing, because the current release can go on.
    pub(crate) may_hand_back: bool,
    /// The cluster has no current release.
    pub(crate) is_first: bool,
}

/// The clock, the role, Raft and the other nodes.
pub(crate) trait Cluster {
    /// Keeps the role on this node until it is dropped.
    type Hold;

    fn ledger(&self) -> &Ledger;
    /// Returns the time by a monotonic clock.
    fn uptime(&self) -> Duration;
    async fn sleep(&self, time: Duration);
    /// Ends at the first change of the ledger, the role or `has_caught_up` after this call.
    fn news(&self) -> impl Future<Output = ()>;
    /// Returns whether this node has once had all that its primary had.
    fn has_caught_up(&self) -> bool;
    /// Counts how often this node has become the primary.
    fn turn(&self) -> u64;
    /// Returns the epoch in which programs here may write.
    fn writing_epoch(&self) -> anyhow::Result<u64>;
    fn hold_role(&self) -> Option<Self::Hold>;
    /// Lengthens the lease while it runs.
    async fn expect_load(&self) -> Infallible;
    /// Ends the programs that could write too early on a primary.
    async fn clear_way(&self) -> anyhow::Result<()>;
    /// Returns the best other node for the role.
    async fn fittest(&self) -> Option<(u64, Fitness)>;
    /// Lets the jobs finish, and hands the role over.
    async fn pass_role(&self, to: u64) -> anyhow::Result<()>;
    /// Sends a wish to the primary, which may be this node.
    async fn send(&self, wish: DeployStep) -> anyhow::Result<Reply>;
    /// Sends a wish without waiting for the reply.
    fn tell(&self, wish: DeployStep);
    /// Proposes a revision to Raft, which may take it even after an error.
    async fn submit(&self, next: &Releases) -> anyhow::Result<()>;
    /// Asks whether a majority has accepted an epoch. No takeover then takes an earlier one's
    /// commits.
    async fn is_accepted(&self, epoch: u64) -> bool;
}

/// The entries of `exec`.
pub(crate) trait Programs {
    /// Runs them without their migration. A trial ends, and its programs go on.
    fn run_plainly(&self);
    /// Starts them on trial. Unless they are alone, their first write ends them.
    fn start_trial(&self, launch: Launch, is_alone: bool);
    /// Returns how far a trial is.
    fn progress(&self) -> Option<Progress>;
    /// Ends when a trial has news. Its failure may give no event.
    async fn news(&self);
    /// Says whether the data has a newer schema than theirs.
    fn set_outdated(&self, is_outdated: bool);
    /// Ends them. `may_finish` lets those without a trial finish their requests.
    async fn stop(&self, may_finish: bool) -> anyhow::Result<()>;
}

/// The volume and its databases.
pub(crate) trait Data {
    fn arrival(&self) -> Option<Arrival>;
    async fn store_arrival(&self, arrival: &Arrival);
    /// Logs all that programs have committed.
    async fn capture(&self) -> anyhow::Result<()>;
    /// Ends all loans, and captures. Returns the time of the newest commit.
    async fn settle(&self) -> anyhow::Result<i64>;
    /// Returns the deploy whose savepoint is on the volume.
    fn savepoint(&self) -> Option<DeployId>;
    /// Sets the savepoint, and begins the proof. The undo of a repeat keeps no pages.
    async fn set_savepoint(&self, id: DeployId, epoch: u64, is_repeat: bool) -> anyhow::Result<()>;
    /// `is_refused` says that a failed release has left its changes.
    async fn clear_savepoint(&self, is_refused: bool) -> anyhow::Result<()>;
    /// Keeps further commits from the replicas, unless a commit needs them.
    fn withhold(&self);
    fn baseline(&self, epoch: u64) -> Baseline;
    /// Ends when a majority has all present commits.
    async fn until_shared(&self);
    /// Returns whether the databases may have commits of the savepoint's deploy.
    fn has_own_commits(&self) -> bool;
    /// Returns whether they may have commits of another node's deploy.
    fn has_commits_of(&self, open: &Open) -> bool;
    /// See `Proof::has_migration`.
    async fn has_migration(&self, id: DeployId) -> anyhow::Result<bool>;
    /// Takes the migration back, unless anything else has committed since.
    async fn undo(&self, epoch: u64) -> anyhow::Result<()>;
}

/// Waits until a condition holds, and returns whether it did in time.
pub(crate) async fn until(
    cluster: &impl Cluster,
    patience: Duration,
    is_done: impl Fn() -> bool,
) -> bool {
    let end = cluster.uptime().saturating_add(patience);
    loop {
        let news = cluster.news();
        match is_done() {
            false if cluster.uptime() < end => {}
            is_done => return is_done,
        }
        tokio::select! {
            biased;
            () = news => {}
            () = cluster.sleep(RECHECK) => {}
        }
    }
}
