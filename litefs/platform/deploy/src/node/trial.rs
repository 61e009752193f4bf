//! The programs of a release that has not served: it guards their writes, and judges the server.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::databases::Databases;
use super::site::{PAUSE, Site, boot_pause};
use crate::ledger::Guard;
use crate::proof::{Proof, States};
use crate::steps::Progress;
use litefs_base::complaint::is_news;
use litefs_base::wait::{Signal, Wait};
use litefs_exec::{Order, Origin, Supervisor};
use litefs_proxy::Checked;
use litefs_store::admission::{Admission, Intent};

/// How long the role waits for killed programs to end.
const ROLE_PATIENCE: Duration = Duration::from_secs(8);
/// A refusal waits so long, so that the kill arrives before the program can handle an error.
const KILLING: Duration = Duration::from_millis(100);
/// A server has failed once it has answered 500 so often, a second apart.
const ERROR_COUNT: u32 = 3;
/// How often a trial looks whether its server listens. A server gives no event for that.
const LISTEN_LOOK: Duration = Duration::from_millis(20);
/// A longer time between two such looks may have had jobs.
const PROMPT: Duration = Duration::from_millis(100);

/// How long a change of a file by a server that listens waits for the verdict.
const VERDICT_PATIENCE: Duration = Duration::from_secs(5);
/// A check that takes longer may itself be waiting for that write.
const SLOW_CHECK: Duration = Duration::from_secs(1);

/// What happens to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Door {
    /// It ends the programs.
    Guarded,
    /// The programs are killed.
    Shut,
    Open,
}

struct State {
    door: Door,
    /// The turn as the primary in which the programs have the data to themselves.
    turn: Option<u64>,
    /// The index of the entry that runs.
    entry_index: usize,
    /// The entries before the server have changed a file.
    has_changed_files: bool,
    /// The states at a look that the server has outlived without its port.
    deaf: Option<States>,
    /// When the running check began.
    asked_at: Option<Instant>,
    /// The server's verdict.
    verdict: Progress,
    judge: Option<tokio::task::AbortHandle>,
}

/// The settings of a trial.
pub(super) struct Rules {
    /// Whether each entry of `exec` is a migration.
    pub(super) migrations: Vec<bool>,
    /// The last migration, if the list is to end there unless data has changed.
    pub(super) hands_back_after: Option<usize>,
    pub(super) start_timeout: Duration,
    /// The same, or less if the server has used up that time under its guard.
    pub(super) patience: Duration,
    pub(super) skips_migration: bool,
    /// The host and the port of the server.
    pub(super) target: String,
    /// The cluster has no release and no data, so the server need not answer.
    pub(super) is_blank: bool,
}

pub(super) struct Trial {
    site: Arc<Site>,
    supervisor: Arc<Supervisor>,
    parts: Arc<Databases>,
    rules: Rules,
    runtime: Handle,
    began: Instant,
    /// When the server was last seen without its port, and the states of an open deploy then.
    /// Nothing once it has listened. It is held while the proof changes. Order: before `state` and
    /// the prover's locks.
    deaf_at: Mutex<Option<(Instant, Option<States>)>>,
    /// Order: before the supervisor's lock and the store's.
    state: Mutex<State>,
    /// Is notified when the verdict comes, or the programs are killed.
    decided: Signal,
    /// Wakes the driver.
    pub(super) news: Notify,
}

impl Trial {
    /// Starts the programs, which are halted.
    pub(super) fn start(parts: &Arc<Databases>, rules: Rules, is_alone: bool) -> Arc<Trial> {
        let (site, supervisor) = (&parts.site, &parts.supervisor);
        let trial = Arc::new(Trial {
            site: site.clone(),
            supervisor: supervisor.clone(),
            parts: parts.clone(),
            rules,
            runtime: Handle::current(),
            began: Instant::now(),
            deaf_at: Mutex::new(Some((Instant::now(), None))),
            state: Mutex::new(State {
                door: if is_alone { Door::Open } else { Door::Guarded },
                turn: is_alone.then(|| site.ports().node.role.now().turn().no),
                entry_index: 0,
                has_changed_files: false,
                deaf: None,
                asked_at: None,
                verdict: Progress::Starting,
                judge: None,
            }),
            decided: Signal::default(),
            news: Notify::new(),
        });
        site.ledger.set_guard(Some(Guard::Trial(trial.clone())));
        let this = Arc::downgrade(&trial);
        supervisor.resume(Order {
            skips_migration: trial.rules.skips_migration,
            is_on_trial: true,
            on_entry: Some(Arc::new(move |index| {
                this.upgrade().iter().for_each(|it| it.enter(index))
            })),
        });
        trial
    }

    /// Returns whether all data is as it was before the open deploy. Blocks.
    fn is_unchanged(&self) -> bool {
        // A database that was just copied into the mount.
        self.site.roles.watcher.take_in(&self.site.ports().store);
        let deploy = self.parts.undoer.deploy();
        // Without a proof the answer is yes, so the question is whether a page has changed.
        let has_new_pages =
            |id| (self.parts.prover).shows(id, |proof, now| !proof.is_unchanged(now));
        !self.state.lock().has_changed_files
            && deploy.is_some_and(|id| !has_new_pages(id).unwrap_or(true))
    }

    /// Learns that an entry starts, so the one before it has succeeded.
    fn enter(self: &Arc<Self>, index: usize) {
        self.look_at_trace(true);
        let follows_migration = (self.rules.hands_back_after).is_some_and(|last| last + 1 == index);
        if follows_migration && self.is_unchanged() {
            let mut state = self.state.lock();
            if state.door == Door::Open {
                state.verdict = Progress::Unchanged;
                self.shut(&mut state);
            }
        }
        let (is_server, deaf_at) = (
            index + 1 == self.rules.migrations.len(),
            self.deaf_at.lock(),
        );
        let noted = is_server.then(|| self.prove_setup(deaf_at.is_none()));
        let mut state = self.state.lock();
        if state.door == Door::Shut {
            return;
        }
        state.entry_index = index;
        if let Some(noted) = noted.filter(|_| state.judge.is_none()) {
            let this = self.clone();
            let judging = self.runtime.spawn(async move {
                let verdict = match noted {
                    Ok(()) => this.judge().await,
                    Err(error) => Progress::Failed(format!("{error:#}")),
                };
                this.state.lock().verdict = verdict;
                this.decided.notify();
                this.news.notify_one();
            });
            state.judge = Some(judging.abort_handle());
        }
    }

    fn listens(&self) -> bool {
        TcpStream::connect(&self.rules.target)
            .and_then(litefs_net::unless_mirrored)
            .is_ok()
    }

    fn is_alone(&self) -> bool {
        self.state.lock().turn.is_some()
    }

    /// Notes in the proof that the entries before the server have ended. Blocks.
    fn prove_setup(&self, has_listened: bool) -> anyhow::Result<()> {
        if !self.is_alone() {
            return Ok(());
        }
        let (now, has_changed_files) = (
            self.parts.prover.states()?,
            self.state.lock().has_changed_files,
        );
        self.parts.prover.change(|proof| {
            proof.before_server(now.clone(), has_changed_files);
            if has_listened {
                proof.close(now);
            }
        })
    }

    /// Returns whether the server has begun to listen, and keeps the proof up to date. Blocks.
    fn has_listened(&self) -> bool {
        let mut deaf_at = self.deaf_at.lock();
        let Some((last_look, earlier)) = deaf_at.take_if(|_| self.is_set_up()) else {
            return deaf_at.is_none();
        };
        // In this order: a kill is no end of its own, and these commits are older than a refused
        // connection.
        let has_ended = self.supervisor.failure().is_some() && self.state.lock().door != Door::Shut;
        let prover = &self.parts.prover;
        let then = self.is_alone().then(|| prover.states());
        let listens = self.listens();
        let is_prompt = last_look.elapsed() <= PROMPT;
        let deaf = {
            let mut state = self.state.lock();
            // A server that has just ended refuses connections too, so this look is no proof yet.
            if !has_ended {
                state.deaf.clone_from(&earlier);
            }
            state.deaf.clone()
        };
        let guards_wals = self.site.ports().node.mount.guards_wals.get().is_some();
        let sees_commits = self.site.traced.is_none() || guards_wals;
        let noted = then.map(|then| {
            let now = if listens { prover.states()? } else { then? };
            prover.change(|proof| match listens {
                true => proof.note_listening(earlier, now.clone(), is_prompt),
                false if has_ended => proof.note_crash(deaf, now.clone(), sees_commits),
                false => proof.note_booting(&now),
            })?;
            anyhow::Ok(now)
        });
        // The stored proof then undoes less.
        let complain = |error: &_| {
            tracing::warn!("cannot note which commits are the migration: {error:#}");
        };
        let then = noted.and_then(|noted| noted.inspect_err(complain).ok());
        *deaf_at = (!listens).then(|| (Instant::now(), then));
        listens
    }

    /// Returns whether the programs have committed what no undo may take back. Blocks.
    pub(super) fn has_worked(&self) -> bool {
        self.is_alone()
            && !self.is_interrupted()
            && self.has_listened()
            && self.parts.prover.has_others()
    }

    /// Asks the server until it answers below 500. A 502 or a 503 says that it still boots.
    #[expect(clippy::disallowed_methods, reason = "polls the program")]
    async fn judge(self: &Arc<Self>) -> Progress {
        let (began, limit, mut error_count) = (Instant::now(), self.rules.patience, 0);
        if self.rules.is_blank {
            return Progress::Answers;
        }
        let look = |this: Arc<Trial>| tokio::task::spawn_blocking(move || this.has_listened());
        while began.elapsed() < limit && look(self.clone()).await.is_ok_and(|listens| !listens) {
            // Only the proof needs a prompt look.
            sleep(match self.is_alone() {
                true => LISTEN_LOOK,
                false => boot_pause(began.elapsed()),
            })
            .await;
        }
        loop {
            let patience = limit.saturating_sub(began.elapsed());
            self.state.lock().asked_at = Some(Instant::now());
            let checked = timeout(patience, self.site.front.check()).await;
            self.state.lock().asked_at = None;
            let checked = checked.ok().flatten();
            let is_error = checked.as_ref().is_some_and(Checked::is_error);
            error_count += u32::from(is_error);
            let is_over = error_count >= ERROR_COUNT || began.elapsed() >= limit;
            let failed = |why: String| Progress::Failed(self.supervisor.explain(&why));
            match checked {
                Some(checked) if checked.is_good() => return Progress::Answers,
                Some(checked) if is_over => return failed(checked.to_string()),
                None if is_over => {
                    return failed(format!(
                        "the program did not answer within deploy.start-timeout ({:?}) at {}",
                        self.rules.start_timeout, self.rules.target
                    ));
                }
                _ if is_error => sleep(PAUSE.max(boot_pause(began.elapsed()))).await,
                _ => sleep(boot_pause(began.elapsed())).await,
            }
        }
    }

    /// A program may catch the error of a lock that the kernel has refused.
    ///
    /// Without a trace, an entry that `has_ended` may have failed for lack of the library.
    fn look_at_trace(&self, has_ended: bool) {
        let has_tried = self.site.traced.as_ref().is_some_and(|it| {
            it.latest().began_at > Some(self.began) || has_ended && it.may_have_missed(self.began)
        });
        let mut state = self.state.lock();
        if state.door == Door::Guarded && has_tried {
            self.shut(&mut state);
        }
    }

    fn shut(&self, state: &mut State) {
        self.supervisor.kill();
        state.door = Door::Shut;
        self.decided.notify();
        self.news.notify_one();
    }

    pub(super) fn progress(&self) -> Progress {
        // In this order: a refused write may be the cause of the failure.
        let failure = self.supervisor.failure();
        self.look_at_trace(failure.is_some());
        let state = self.state.lock();
        match (state.door, &state.verdict) {
            (Door::Shut, _) if state.turn.is_none() => Progress::Failed("it writes".to_owned()),
            // The verdict is the cause of this kill.
            (Door::Shut, Progress::Failed(_) | Progress::Unchanged) => state.verdict.clone(),
            // The node has lost the role.
            (Door::Shut, _) => Progress::Starting,
            (_, verdict) => failure.map_or_else(|| verdict.clone(), Progress::Failed),
        }
    }

    /// Returns whether all entries before the last one have succeeded.
    fn is_set_up(&self) -> bool {
        self.state.lock().judge.is_some()
    }

    /// Returns whether a guarded server has used up its time, without an attempt to write.
    pub(super) fn is_overdue(&self) -> bool {
        let state = self.state.lock();
        state.door == Door::Guarded
            && matches!(state.verdict, Progress::Failed(_))
            && self.began.elapsed() >= self.rules.start_timeout
    }

    /// Kills the programs. Does not block.
    pub(super) fn kill(&self) {
        self.shut(&mut self.state.lock());
    }

    /// Stops watching programs that are halted. Blocks.
    pub(super) fn end_halted(&self) {
        // A server that has never listened may have changed a schema since the last look.
        self.has_listened();
        let was_alone = self.is_alone();
        // INV-DEPLOY-3: they would be stored after the undo, and a further try would build on them.
        if let Some(files) = self.site.files.as_ref().filter(|_| was_alone) {
            litefs_files::take_back_unstored(files, self.began);
        }
        self.end();
    }

    /// Stops watching. The programs are halted, or their release is current.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.judge.iter().for_each(tokio::task::AbortHandle::abort);
        (state.door, state.turn) = (Door::Open, None);
    }

    /// Returns whether there is a migration, and nothing else has written. Blocks.
    fn may_undo(&self) -> bool {
        let deploy = self.parts.undoer.deploy().filter(|_| self.is_alone());
        deploy.is_some_and(|id| {
            self.parts
                .prover
                .shows(id, Proof::may_undo)
                .unwrap_or(false)
        })
    }

    /// Holds a change of a file that would end the right to undo. Returns whether it may go on.
    ///
    /// A lock cannot wait. SQLite holds a mutex of the database meanwhile (`unixShmLock` in
    /// os_unix.c), so the check would wait too.
    fn await_verdict(&self, intent: Intent) -> bool {
        // The first test spares a server's own migration a change of the proof at each commit.
        let may_listen = || self.deaf_at.lock().is_none() || self.listens();
        let has_listened = self.is_set_up() && may_listen() && self.has_listened();
        let may_wait = has_listened && intent == Intent::File;
        if !may_wait || self.state.lock().verdict == Progress::Answers || !self.may_undo() {
            return true;
        }
        let wait = Wait::on([&self.decided]).within(VERDICT_PATIENCE);
        let _ = wait.block_until(|| {
            let state = self.state.lock();
            let is_check = state.asked_at.is_some_and(|at| at.elapsed() > SLOW_CHECK);
            is_check || state.verdict != Progress::Starting || state.door == Door::Shut
        });
        !matches!(self.state.lock().verdict, Progress::Failed(_))
    }

    /// Notes a change that is about to be made in the open deploy.
    fn prove(&self, intent: Intent, origin: Origin) -> anyhow::Result<()> {
        if !self.is_alone() {
            return Ok(());
        }
        if intent != Intent::File {
            return match origin {
                Origin::List => Ok(()),
                Origin::Worker | Origin::Outside => self.parts.prover.close(),
            };
        }
        if origin != Origin::List || self.has_listened() {
            self.parts.prover.change(Proof::note_other_file)?;
        }
        self.state.lock().has_changed_files = true;
        self.parts.undoer.add_files()
    }
}

impl Admission for Trial {
    fn minds(&self, intent: Intent) -> bool {
        match intent {
            Intent::Name => !self.is_alone(),
            Intent::Open => self.site.traced.is_some(),
            Intent::Lock | Intent::Write | Intent::File => true,
        }
    }

    fn admit(&self, intent: Intent, thread: Option<u32>) -> bool {
        let origin = thread.map_or(Origin::List, |thread| self.supervisor.origin(thread));
        match (intent, origin) {
            (Intent::Open, Origin::List) | (Intent::Name, Origin::Outside) => return true,
            // The mount will not see its commits.
            (Intent::Open, _) => {
                return !self.site.ports().node.is_primary() || self.parts.prover.close().is_ok();
            }
            // It waits for the verdict.
            (_, Origin::Outside) => {
                if intent == Intent::Write && is_news("outside write", "") {
                    tracing::warn!(
                        "refused a write of a shell or a job, since this release has not served yet"
                    );
                }
                return false;
            }
            _ => {}
        }
        let is_open = || self.state.lock().door == Door::Open;
        if !(is_open() && self.await_verdict(intent) && is_open()) {
            self.kill();
            #[expect(clippy::disallowed_methods, reason = "a grace period")]
            std::thread::sleep(KILLING);
            return false;
        }
        let complain = |error: &_| {
            tracing::error!("refused a change, because a failure could not be undone: {error:#}");
        };
        self.prove(intent, origin).inspect_err(complain).is_ok()
    }

    fn runs_migration(&self) -> bool {
        self.rules.migrations[self.state.lock().entry_index]
    }

    /// INV-DEPLOY-1: while the kernel has the locks, the mount cannot refuse a write on a primary.
    /// An election can bring the role at any moment, and a kill takes time.
    fn prepare_for_role(&self) -> bool {
        self.look_at_trace(false);
        let mut state = self.state.lock();
        let is_unproven = state.verdict != Progress::Answers;
        let is_unguarded = self.site.traced.is_some() && state.door == Door::Guarded && is_unproven;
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
        let role = site.ports().node.role.now();
        turn.is_some_and(|no| no != role.turn().no || role.standing().is_none())
    }
}
