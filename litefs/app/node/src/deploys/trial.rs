//! The programs of a release that has not served: it guards their writes, and judges the server.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::copies::Copies;
use super::data::{self, Positions};
use super::site::{PAUSE, Site, boot_pause};
use litefs_base::wait::Wait;
use litefs_exec::{Order, Supervisor};
use litefs_protocol::deploys::steps::Progress;
use litefs_rpc::behaviour::PROBE_DB;
use litefs_rpc::deploys;
use litefs_store::write_guard::{WriteGuard, WriteIntent};

/// How long a write waits for the role. Its program cannot be killed meanwhile.
const ROLE_PATIENCE: Duration = Duration::from_secs(8);
/// A refusal waits so long, so that the kill arrives before the program can handle an error.
const KILLING: Duration = Duration::from_millis(100);
/// A server has failed once it has answered 500 so often, a second apart.
const ERROR_COUNT: u32 = 3;

/// What happens to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Door {
    /// None has come.
    Guarded,
    /// One waits for the role.
    Knocked,
    /// One was refused, and the programs are killed.
    Shut,
    Open,
}

struct State {
    door: Door,
    /// The turn as the primary in which the door has opened.
    turn: Option<u64>,
    /// The index of the entry that runs.
    entry_index: usize,
    /// That entry has read nothing older than this.
    seen: Positions,
    /// It has taken a lock, or is no migration.
    has_read: bool,
    /// The primary holds its writes for it.
    is_paused: bool,
    /// The server's verdict.
    verdict: Progress,
    judge: Option<tokio::task::AbortHandle>,
}

/// The settings of a trial.
pub(super) struct Rules {
    /// Whether each entry of `exec` is a migration.
    pub(super) migrations: Vec<bool>,
    pub(super) start_timeout: Duration,
    pub(super) skips_migration: bool,
    /// The first failure ends the trial. Otherwise the programs restart until they answer.
    pub(super) is_strict: bool,
    /// The cluster has no release and no data, so the server need not answer.
    pub(super) is_blank: bool,
}

pub(super) struct Trial {
    site: Arc<Site>,
    supervisor: Arc<Supervisor>,
    copies: Arc<Copies>,
    rules: Rules,
    runtime: Handle,
    began: Instant,
    /// Order: before the supervisor's lock and the store's.
    state: Mutex<State>,
    door_moved: Condvar,
    /// Wakes the deployer.
    pub(super) news: Notify,
}

impl Trial {
    /// Starts the programs, which are halted.
    pub(super) fn start(
        site: &Arc<Site>,
        supervisor: &Arc<Supervisor>,
        copies: &Arc<Copies>,
        rules: Rules,
        is_alone: bool,
    ) -> Arc<Trial> {
        let trial = Arc::new(Trial {
            site: site.clone(),
            supervisor: supervisor.clone(),
            copies: copies.clone(),
            rules,
            runtime: Handle::current(),
            began: Instant::now(),
            state: Mutex::new(State {
                door: if is_alone { Door::Open } else { Door::Guarded },
                turn: is_alone.then(|| site.roles.turn()),
                entry_index: 0,
                seen: Positions::new(),
                has_read: true,
                is_paused: false,
                verdict: Progress::Starting,
                judge: None,
            }),
            door_moved: Condvar::new(),
            news: Notify::new(),
        });
        *site.api.ports.store.write_guard.write() = Some(trial.clone());
        let this = Arc::downgrade(&trial);
        supervisor.resume(Order {
            skips_migration: trial.rules.skips_migration,
            is_on_trial: trial.rules.is_strict,
            on_entry: Some(Arc::new(move |index| {
                this.upgrade().iter().for_each(|it| it.enter(index))
            })),
        });
        trial
    }

    fn positions(&self) -> Positions {
        data::positions(&self.site.api.ports.store)
    }

    /// Learns that an entry starts, so the one before it has succeeded.
    fn enter(self: &Arc<Self>, index: usize) {
        self.look_at_trace();
        let mut state = self.state.lock();
        if state.door == Door::Shut {
            return;
        }
        if state.door == Door::Guarded {
            (state.seen, state.has_read) = (self.positions(), !self.rules.migrations[index]);
            if std::mem::take(&mut state.is_paused) {
                // The pause also ends by itself.
                let site = self.site.clone();
                self.runtime
                    .spawn(async move { site.ask(deploys::DeployStep::Resume).await });
            }
        }
        state.entry_index = index;
        if index + 1 == self.rules.migrations.len() && state.judge.is_none() {
            let this = self.clone();
            let judging = self.runtime.spawn(async move {
                let verdict = this.judge().await;
                this.state.lock().verdict = verdict;
                this.news.notify_one();
            });
            state.judge = Some(judging.abort_handle());
        }
    }

    /// Asks the server until it answers below 500. A 502 or a 503 says that it still boots.
    #[expect(clippy::disallowed_methods, reason = "polls the program")]
    async fn judge(&self) -> Progress {
        let (began, limit, mut error_count) = (Instant::now(), self.rules.start_timeout, 0);
        if self.rules.is_blank {
            return Progress::Answers;
        }
        loop {
            let patience = if self.rules.is_strict {
                limit.saturating_sub(began.elapsed())
            } else {
                limit
            };
            let status = timeout(patience, self.site.front.probe())
                .await
                .ok()
                .flatten();
            error_count += u32::from(status == Some(500));
            let is_over =
                self.rules.is_strict && (error_count >= ERROR_COUNT || began.elapsed() >= limit);
            match status {
                Some(..500) => return Progress::Answers,
                Some(status) if is_over => {
                    return Progress::Failed(format!(
                        "the program answers deploy.check with {status}"
                    ));
                }
                None if is_over => {
                    return Progress::Failed(format!(
                        "the program did not answer within deploy.start-timeout ({limit:?})"
                    ));
                }
                Some(500) => sleep(PAUSE.max(boot_pause(began.elapsed()))).await,
                _ => sleep(boot_pause(began.elapsed())).await,
            }
        }
    }

    /// A program may catch the error of a lock that the kernel has refused.
    fn look_at_trace(&self) {
        let refused_at = self
            .site
            .traced
            .as_ref()
            .and_then(|it| it.latest().began_at);
        let mut state = self.state.lock();
        if state.door == Door::Guarded && refused_at > Some(self.began) {
            self.shut(&mut state);
        }
    }

    fn shut(&self, state: &mut State) {
        self.supervisor.kill();
        state.door = Door::Shut;
        self.door_moved.notify_all();
        self.news.notify_one();
    }

    pub(super) fn progress(&self) -> Progress {
        // In this order: a refused write may be the cause of the failure.
        let failure = self.supervisor.failure();
        self.look_at_trace();
        let state = self.state.lock();
        match state.door {
            Door::Knocked | Door::Shut => Progress::WantsToWrite,
            _ => failure.map_or_else(|| state.verdict.clone(), Progress::Failed),
        }
    }

    /// Returns whether all entries before the last one have succeeded.
    pub(super) fn is_set_up(&self) -> bool {
        self.state.lock().judge.is_some()
    }

    /// Returns whether a further start needs no migration, because it had nothing to do.
    pub(super) fn is_past_migration(&self) -> bool {
        let left = &self.rules.migrations[self.state.lock().entry_index..];
        self.rules.skips_migration || !left.contains(&true)
    }

    /// Lets the programs write, unless they may have read older data. Returns whether it did.
    pub(super) fn open(&self) -> bool {
        let mut state = self.state.lock();
        let may_go_on = state.door != Door::Shut && state.seen == self.positions();
        if may_go_on {
            (state.door, state.turn) = (Door::Open, Some(self.site.roles.turn()));
            self.door_moved.notify_all();
        }
        may_go_on
    }

    /// Kills the programs. Does not block.
    pub(super) fn kill(&self) {
        self.shut(&mut self.state.lock());
    }

    /// Takes back the changes of files that the halted programs have left unstored. Blocks.
    ///
    /// INV-DEPLOY-3: they would be stored after the undo, and a further try would build on them.
    pub(super) fn take_back_files(&self) {
        let was_alone = self.state.lock().turn.is_some();
        if let Some(files) = self.site.api.files.as_ref().filter(|_| was_alone) {
            litefs_files::take_back_unstored(files, self.began);
        }
    }

    /// Stops watching. The programs are halted, or their release is current.
    pub(super) fn end(&self) {
        *self.site.api.ports.store.write_guard.write() = None;
        let mut state = self.state.lock();
        state.judge.iter().for_each(tokio::task::AbortHandle::abort);
        (state.door, state.turn) = (Door::Open, None);
        self.door_moved.notify_all();
    }

    /// Has the primary hold its writes for a moment, and catches up with it.
    fn before_first_read(&self) {
        let deadline = Instant::now() + PAUSE;
        let (site, (tell, replied)) = (self.site.clone(), std::sync::mpsc::channel());
        self.runtime
            .spawn(async move { tell.send(site.ask(deploys::DeployStep::Pause).await.ok()) });
        if let Ok(Some(reply)) = replied.recv_timeout(PAUSE) {
            let wait = Wait::on([&self.site.api.ports.node.hub.changed]).by(deadline);
            let _ = wait.block_until(|| data::digest(&self.positions()) == reply.digest);
        }
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.has_read, true) {
            // The program may have read files already.
            state.seen.retain(|name, _| name.is_files());
            state
                .seen
                .extend(self.positions().into_iter().filter(|it| !it.0.is_files()));
            state.is_paused = true;
        }
    }
}

fn is_probe(database: &Path) -> bool {
    PROBE_DB
        .get()
        .is_some_and(|probe| database == Path::new(probe))
}

impl WriteGuard for Trial {
    fn ignores(&self, database: &Path) -> bool {
        is_probe(database)
    }

    fn minds(&self, intent: WriteIntent) -> bool {
        let state = self.state.lock();
        match (intent, state.door) {
            (WriteIntent::Read, door) => door == Door::Guarded && !state.has_read,
            (WriteIntent::File, Door::Open) => !self.copies.has_files(),
            (_, door) => door != Door::Open,
        }
    }

    fn admit(&self, intent: WriteIntent) -> bool {
        if intent == WriteIntent::Read {
            if self.minds(intent) {
                self.before_first_read();
            }
            return true;
        }
        let mut state = self.state.lock();
        if intent == WriteIntent::Lock && matches!(state.door, Door::Guarded | Door::Knocked) {
            state.door = Door::Knocked;
            self.news.notify_one();
            (self.door_moved).wait_while_for(
                &mut state,
                |it| it.door == Door::Knocked,
                ROLE_PATIENCE,
            );
        }
        if state.door != Door::Open {
            self.shut(&mut state);
            drop(state);
            #[expect(clippy::disallowed_methods, reason = "a grace period")]
            std::thread::sleep(KILLING);
            return false;
        }
        drop(state);
        let complain = |error: &_| {
            tracing::error!("refused a change of a file, which could not be undone: {error:#}")
        };
        intent != WriteIntent::File || self.copies.add_files().inspect_err(complain).is_ok()
    }

    /// INV-DEPLOY-1: while the kernel has the locks, the mount cannot refuse a write on a primary.
    /// An election can bring the role at any moment, and a kill takes time.
    fn prepare_for_role(&self) -> bool {
        self.look_at_trace();
        let mut state = self.state.lock();
        let is_starting = self.rules.is_strict && state.verdict == Progress::Starting;
        let is_unguarded = self.site.traced.is_some() && state.door == Door::Guarded && is_starting;
        // The undo refuses commits of a later turn.
        if is_unguarded || state.turn.is_some() {
            self.shut(&mut state);
        }
        let is_shut = state.door == Door::Shut;
        drop(state);
        !is_shut || self.supervisor.await_kill(ROLE_PATIENCE)
    }

    fn is_interrupted(&self) -> bool {
        let (turn, site) = (self.state.lock().turn, &self.site);
        turn.is_some_and(|it| it != site.roles.turn() || !site.api.ports.node.is_primary())
    }
}

/// Refuses the writes of old programs on a node that has become the primary, until they are halted.
pub(super) struct Barrier(pub(super) Arc<litefs_cluster::ports::Ports>);

impl WriteGuard for Barrier {
    fn ignores(&self, database: &Path) -> bool {
        is_probe(database)
    }

    fn minds(&self, intent: WriteIntent) -> bool {
        intent != WriteIntent::Read
            && self.0.node.is_primary()
            && self.0.ledger.service() != deploys::Service::All
    }

    fn admit(&self, intent: WriteIntent) -> bool {
        !self.minds(intent)
    }
}
