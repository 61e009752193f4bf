//! The loop of deploys: it collects the facts, and takes the step that `protocol::deploys` names.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::OptionFuture;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::copies::Copies;
use super::data;
use super::site::{CLAIM, Site};
use super::trial::{Barrier, Rules, Trial};
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;
use litefs_base::timeouts::{LOAN_TTL, RUNNING_REQUESTS};
use litefs_base::wait::{HeldRole, Wait};
use litefs_cluster::handoff::fittest;
use litefs_config::{Deploy, Resolved};
use litefs_exec::{Order, Supervisor};
use litefs_protocol::deploys::plan::{Arrival, Moment, Plan};
use litefs_protocol::deploys::steps::{Done, Facts, Flags, Mode, Progress, Run, Step, next};
use litefs_rpc::deploys::{DeployStep, Fitness, Open, Outcome, ReleaseState, Releases, Stage};

const ARRIVAL: &str = "arrival";
/// How often the loop looks at the programs of a trial.
const LOOK: Duration = Duration::from_millis(50);
/// The pause after a step that has failed, and between two searches for a fitter primary.
const RETRY: Duration = Duration::from_millis(500);

/// An undo that fails so often is given up. A shell may have held a lock.
const UNDO_COUNT: u32 = 4;
/// These differ at each start (systemd.exec(5), "Environment Variables"), or in each container.
const PASSING: [&str; 5] = [
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "SYSTEMD_EXEC_PID",
    "WATCHDOG_PID",
    "HOSTNAME",
];

/// What holds for one turn as the primary.
#[derive(Default)]
struct PrimaryTurn {
    no: Option<u64>,
    done: Done,
    stands_in: bool,
}

pub(super) struct Deployer<'a> {
    config: &'a Resolved,
    section: &'a Deploy,
    site: &'a Arc<Site>,
    supervisor: &'a Arc<Supervisor>,
    copies: Arc<Copies>,
    run: Option<Run>,
    trial: Option<Arc<Trial>>,
    turn: PrimaryTurn,
    /// The revision at which the primary has let this node go first, and the last renewal.
    claim: Option<(u64, Instant)>,
    hold: Option<Box<dyn Send + Sync>>,
    /// The last revision after which the copies were removed.
    tidied: Option<u64>,
}

/// A failed release gets another try once these differ.
fn settings(config: &Resolved) -> u32 {
    let variables = std::env::vars_os()
        .filter(|(name, _)| !PASSING.iter().any(|it| name == it))
        .map(|(name, value)| litefs_rpc::behaviour::digest([name.as_bytes(), value.as_bytes()]));
    let keys = format!(
        "{:?}{:?}{:?}",
        config.exec,
        config.lease.election.deploy,
        config
            .proxy
            .as_ref()
            .map(|it| (&it.target, &it.routing.check))
    );
    variables.fold(
        litefs_rpc::behaviour::digest([keys.as_bytes()]),
        u32::wrapping_add,
    )
}

impl<'a> Deployer<'a> {
    /// Returns nothing if this node takes no part in deploys.
    pub(super) fn new(
        config: &'a Resolved,
        site: &'a Arc<Site>,
        supervisor: &'a Arc<Supervisor>,
    ) -> Option<Self> {
        site.ledger().release()?;
        Some(Deployer {
            config,
            section: config.lease.election.deploy.as_ref()?,
            site,
            supervisor,
            copies: Arc::new(Copies::open(site.api.clone())),
            run: None,
            trial: None,
            turn: PrimaryTurn::default(),
            claim: None,
            hold: None,
            tidied: None,
        })
    }

    #[expect(clippy::disallowed_methods, reason = "polls the program")]
    pub(super) async fn run(mut self) -> Infallible {
        let (ports, ledger) = (&self.site.api.ports, self.site.ledger());
        let (mut releases, mut roles) = (ledger.changes(), ports.role.subscribe());
        let (mut ready, mut orders) = (ports.ready.subscribe(), self.site.ordered.subscribe());
        let mut arrival: Option<Arrival> = ports.data_dir.deploy_note(ARRIVAL);
        let mut is_informed = false;
        loop {
            if !is_informed && *ready.borrow() && ports.node.is_primary() == ledger.leads() {
                (arrival, is_informed) = (Some(self.arrive(arrival).await), true);
            }
            let pause = match arrival
                .as_ref()
                .filter(|it| Some(&*it.release) == ledger.release())
            {
                Some(arrival) => self.round(arrival, is_informed).await,
                None => None,
            };
            if pause == Some(Duration::ZERO) {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                _ = releases.changed() => {}
                _ = roles.changed() => {}
                _ = ready.changed() => {}
                _ = orders.changed() => {}
                Some(()) = OptionFuture::from(self.trial.as_ref().map(|it| it.news.notified())) => {}
                Some(()) = OptionFuture::from(pause.map(sleep)) => {}
            }
        }
    }

    /// Notes this start on the volume.
    async fn arrive(&self, saved: Option<Arrival>) -> Arrival {
        let ledger = self.site.ledger();
        let now = Moment {
            revision: ledger.releases().revision,
            ms: self.site.started_ms,
        };
        let release = ledger.release().unwrap_or_default();
        let arrival = Arrival::after(saved, release, settings(self.config), now);
        let (data_dir, note) = (self.site.api.ports.data_dir.clone(), arrival.clone());
        if let Ok(Err(error)) =
            spawn_blocking(move || data_dir.set_deploy_note(ARRIVAL, &note)).await
        {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot note this node's release"
            );
        }
        arrival
    }

    fn turn_no(&self) -> Option<u64> {
        let no = self.site.roles.turn();
        self.site.ledger().leads().then_some(no)
    }

    /// Takes one step. Returns the longest pause before the next.
    async fn round(&mut self, arrival: &Arrival, is_informed: bool) -> Option<Duration> {
        let (site, no) = (self.site, self.turn_no());
        let (ledger, releases) = (site.ledger(), site.ledger().releases());
        if self.turn.no != no {
            self.turn = PrimaryTurn {
                no,
                ..PrimaryTurn::default()
            };
        }
        if releases.open.is_none() && is_informed {
            self.tidy(&releases).await;
        }
        self.watch_programs(&releases).await;
        let ordered = *site.ordered.borrow();
        let open = releases
            .open
            .as_ref()
            .map(|it| (it.record.no, it.record.began_ms));
        let facts = Facts {
            releases: &releases,
            arrival,
            plan: arrival.plan(&releases, ordered),
            node: &site.api.hostname,
            now_ms: wall_ms(),
            run: self.run.as_ref(),
            done: &self.turn.done,
            copies: self
                .copies
                .deploy()
                .filter(|it| Some(*it) == open)
                .map(|it| it.0),
            is: Flags {
                primary: no.is_some(),
                exposed: ledger.is_exposed(),
                able: site.api.is_candidate && is_informed && !ledger.own().is_stopping,
                first: self.claim.is_some_and(|it| it.0 == releases.revision),
                watchful: site.is_watchful,
                stand_in: self.turn.stands_in,
                ordered: open.zip(ordered).is_some_and(|(open, at)| open.0 <= at),
            },
        };
        let (step, plan, stage) = (next(&facts), facts.plan, self.publish(&facts));
        let holds = stage == Stage::Deploying || step == Step::TakeRole;

        let handoff = &site.elected().ok()?.handoff;
        self.hold = holds.then(|| self.hold.take().unwrap_or_else(|| handoff.hold()));
        let taken = tokio::select! {
            biased;
            never = site.keep_expecting_load(), if holds => match never {},
            taken = self.take(&step, plan, &releases) => taken,
        };
        let pause = match taken {
            Ok(()) if step != Step::Wait => return Some(Duration::ZERO),
            Ok(()) => self.trial.as_ref().filter(|_| holds).map(|_| LOOK),
            Err(error) => {
                let why = format!("{error:#}");
                if is_news("deploy", &why) {
                    tracing::info!(why, "the deploy waits");
                }
                Some(RETRY)
            }
        };
        if holds
            || no.is_none()
            || open.is_some()
            || ledger.fitness() == Fitness::Serving
            || ledger.own().is_stopping
        {
            return pause;
        }
        // A fitter node gets the role. Without one, a former release serves.
        let least = match ledger.fitness() {
            Fitness::Barred => Fitness::Former,
            _ => Fitness::Serving,
        };
        let fitter = fittest::find(handoff).await.filter(|it| it.1 >= least);
        let handed =
            OptionFuture::from(fitter.map(|(to, _)| fittest::after_jobs(handoff, to))).await;
        let stood_in = std::mem::replace(&mut self.turn.stands_in, !matches!(handed, Some(Ok(()))));
        Some(if stood_in { RETRY } else { Duration::ZERO })
    }

    /// Notes how far a trial is, and keeps the programs of an old release from a newer schema.
    async fn watch_programs(&mut self, releases: &Releases) {
        let Some(trial) = self.trial.clone() else {
            let (ports, release) = (&self.site.api.ports, self.site.ledger().release());
            let is_outdated =
                release.is_some_and(|it| releases.release_state(it) == ReleaseState::Outdated);
            let bars = self.run.is_some() && (is_outdated || releases.open.is_some());
            *ports.store.write_guard.write() = bars.then(|| Arc::new(Barrier(ports.clone())) as _);
            return self
                .supervisor
                .set_outdated(is_outdated && self.run.is_some());
        };
        let progress = trial.progress();
        // A failover may discard those commits, and a later try must not skip their migration.
        let is_void = matches!(progress, Progress::Failed(_))
            && releases.open.is_some()
            && (self.capture().await.is_err() || self.copies.has_commits());
        if let Some(run) = &mut self.run {
            (run.progress, run.is_set_up) = (progress, trial.is_set_up() && !is_void);
        }
    }

    /// Removes what a deploy has left, once for each revision in which none is open.
    async fn tidy(&mut self, releases: &Releases) {
        // Raft may have a deploy of this node that the node has not heard of.
        let is_ahead = self
            .copies
            .deploy()
            .is_some_and(|it| it.0 > releases.revision);
        if is_ahead || self.tidied.replace(releases.revision) == Some(releases.revision) {
            return;
        }
        self.turn.done = Done::Nothing;
        self.site.ledger().share();
        let last = releases.records.last();
        let is_mended = last.is_some_and(|it| it.outcome == Outcome::Served && !it.is_rollback);
        // After a refused undo, the copies are all that an operator without a backup has.
        let mut since = releases
            .records
            .iter()
            .rev()
            .take_while(|it| it.outcome != Outcome::Served);
        if since.all(|it| it.outcome != Outcome::Unfinished) {
            let copies = self.copies.clone();
            if let Ok(Err(error)) = spawn_blocking(move || copies.discard(is_mended)).await {
                tracing::warn!(%error, "cannot remove the copies in data.dir/deploy");
            }
        }
    }

    /// Tells the ledger and the log what this node does with its release.
    fn publish(&self, facts: &Facts<'_>) -> Stage {
        let Facts {
            releases,
            arrival,
            is,
            ..
        } = *facts;
        let (release, mode) = (&arrival.release, facts.run.map(|it| it.mode));
        let is_trying = facts.run.is_some_and(|it| {
            it.mode != Mode::Plain && (it.plan != Plan::Retry || it.progress == Progress::Answers)
        });
        let came_late = releases
            .current()
            .is_some_and(|it| it.no <= arrival.since.revision);
        let is_stranded = (releases.current())
            .is_some_and(|it| releases.release_state(&it.release) == ReleaseState::Outdated);
        // Every visitor can read the fault, so it names no release.
        let (stage, fault) = match facts.plan {
            _ if is_trying || facts.copies.is_some() => {
                (Stage::Deploying, "this node deploys its release")
            }
            Plan::Join => (Stage::Current, ""),
            Plan::Deploy | Plan::RollBack if !self.site.api.is_candidate => (Stage::Waiting, ""),
            Plan::Deploy | Plan::RollBack if is.first || mode.is_some() => {
                (Stage::Deploying, "this node deploys its release")
            }
            Plan::Deploy | Plan::RollBack => {
                (Stage::Waiting, "this node waits for another node's deploy")
            }
            Plan::Retry | Plan::Refuse => (
                Stage::Failed,
                "this node's release has failed; see `litefs status`",
            ),
            Plan::Forward
                if is.stand_in && releases.release_state(release) == ReleaseState::Former =>
            {
                (Stage::StandingIn, "")
            }
            Plan::Forward if is_stranded => {
                (Stage::Forwarding, "no release serves; see `litefs status`")
            }
            Plan::Forward if came_late || is.stand_in => (
                Stage::Forwarding,
                "this node's release is not the current one; see `litefs status`",
            ),
            Plan::Forward => (Stage::Forwarding, ""),
        };
        let ledger = self.site.ledger();
        let current = releases.current().map(|it| &*it.release);
        match (stage, releases.last_of(release)) {
            _ if stage == ledger.own().stage => {}
            (Stage::Failed, Some(last)) => {
                let remedy = match last.outcome {
                    Outcome::Unfinished => {
                        "Its changes remain, and no release serves: run `litefs restore --before-deploy`, or deploy a fix"
                    }
                    _ => {
                        "The data is as before. Deploy a fix or the former release, or try again with `litefs deploy`"
                    }
                };
                tracing::error!(release, "the release has failed: {}. {remedy}", last.why);
            }
            (Stage::Current, _) => tracing::info!(release, "this node has the current release"),
            (Stage::Deploying, _) => tracing::info!(release, current, "deploying"),
            (Stage::Forwarding, _) => tracing::info!(
                release,
                current,
                "another release is current, and gets all requests"
            ),
            (Stage::StandingIn, _) => tracing::warn!(
                release,
                current,
                "no node has the current release, so this one serves"
            ),
            _ => {}
        }
        ledger.change_own(|own| {
            (own.stage, own.is_alone) = (
                stage,
                matches!(mode, Some(Mode::Alone(_))) && facts.is.primary,
            );
            own.fault = (!fault.is_empty()).then(|| fault.to_owned());
        });
        stage
    }

    async fn take(&mut self, step: &Step, plan: Plan, releases: &Releases) -> anyhow::Result<()> {
        let (site, copies) = (self.site.clone(), self.copies.clone());
        let claim = DeployStep::Claim(site.ledger().release().unwrap_or_default().to_owned());
        match step {
            Step::Wait => {
                if let Some((_, at)) = self
                    .claim
                    .as_mut()
                    .filter(|it| it.1.elapsed() > CLAIM / 4 && self.hold.is_some())
                {
                    *at = Instant::now();
                    tokio::spawn(async move { site.ask(claim).await });
                }
            }
            Step::Claim => {
                self.claim = site
                    .ask(claim)
                    .await
                    .map(|_| Some((releases.revision, Instant::now())))?
            }
            Step::Start(mode) => self.start(*mode, plan, plan != Plan::Deploy, releases),
            Step::Allow(mode) => self.allow(*mode, plan, releases).await?,
            Step::Stop => self.stop().await?,
            Step::TakeRole => {
                let will_migrate = releases.open.is_none()
                    && self
                        .run
                        .as_ref()
                        .is_none_or(|it| it.progress != Progress::Answers);
                if will_migrate {
                    spawn_blocking(move || copies.begin_early()).await?;
                }
                self.take_role(will_migrate).await?;
            }
            Step::Prepare(no) => self.turn.done = self.prepare(*no).await?,
            Step::Share => {
                self.share().await?;
                self.turn.done = Done::Shared(copies.has_commits());
            }
            Step::Inspect => {
                let open = releases.open.as_ref().context("no deploy is open")?;
                self.turn.done = Done::Inspected(self.inspect(open).await?);
            }
            Step::Undo => {
                let view = site.elected()?.election.cluster.view();
                let (epoch, is_only_voter) = (site.api.writing_epoch()?, view.voters.len() == 1);
                let undo = move || copies.undo(epoch, is_only_voter);
                let again =
                    move || (1..UNDO_COUNT).fold(undo(), |last, _| last.or_else(|_| undo()));
                let undone = spawn_blocking(again).await?;
                // That is no refusal: the next turn undoes it.
                ensure!(
                    site.api.ports.primary_epoch() == Some(epoch),
                    "this node has lost the role"
                );
                self.share().await?;
                self.turn.done = Done::Undone(undone.map_err(|error| format!("{error:#}")));
            }
            Step::Propose(next) => site.propose(next.clone()).await?,
            Step::Report(record) => drop(site.ask(DeployStep::Note(record.clone())).await?),
        }
        Ok(())
    }

    fn start(&mut self, mode: Mode, plan: Plan, skips_migration: bool, releases: &Releases) {
        let (progress, is_set_up) = (Progress::Starting, false);
        self.run = Some(Run {
            mode,
            plan,
            progress,
            is_set_up,
        });
        if mode == Mode::Plain {
            return self.supervisor.resume(Order {
                skips_migration: true,
                ..Order::default()
            });
        }
        let positions = data::positions(&self.site.api.ports.store);
        let rules = Rules {
            migrations: self.config.exec.iter().map(|it| it.migrate).collect(),
            start_timeout: self.section.start_timeout,
            skips_migration,
            is_strict: plan != Plan::Retry,
            is_blank: releases.current().is_none() && positions.keys().all(|it| it.is_files()),
        };
        let is_alone = mode != Mode::Guarded;
        self.trial = Some(Trial::start(
            self.site,
            self.supervisor,
            &self.copies,
            rules,
            is_alone,
        ));
    }

    async fn allow(&mut self, mode: Mode, plan: Plan, releases: &Releases) -> anyhow::Result<()> {
        match (mode, self.trial.clone()) {
            (Mode::Plain, _) => {
                self.trial.take().inspect(|it| it.end());
                self.start(mode, plan, true, releases);
                // It has answered, and must not pass the role on for lack of a second answer.
                self.site.ledger().change_own(|own| own.is_booting = false);
            }
            (_, Some(trial)) if trial.open() => self.run.iter_mut().for_each(|it| it.mode = mode),
            (_, trial) => {
                tracing::info!(
                    "the release has to write: it starts again, with the data to itself"
                );
                self.stop().await?;
                self.start(
                    mode,
                    plan,
                    trial.is_some_and(|it| it.is_past_migration()),
                    releases,
                );
            }
        }
        Ok(())
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let (trial, supervisor) = (self.trial.take(), self.supervisor.clone());
        trial.iter().for_each(|it| it.kill());
        // Only the current release may finish its requests, and write at its end.
        let is_current =
            self.site.ledger().fitness() >= Fitness::Booting && !self.site.ledger().is_exposed();
        let halting = spawn_blocking(move || {
            supervisor.halt(RUNNING_REQUESTS * u32::from(is_current));
            if let Some(trial) = trial {
                trial.take_back_files();
                trial.end();
            }
        });
        halting.await?;
        self.run = None;
        let boots = self.config.proxy.iter().any(|it| !it.is_primary_only);
        self.site.ledger().change_own(|own| own.is_booting = boots);
        Ok(())
    }

    /// The role may arrive before or after the reply.
    async fn take_role(&self, will_migrate: bool) -> anyhow::Result<()> {
        // The takeover does this too, but writes wait for it there.
        let roles = self.site.roles.clone();
        spawn_blocking(move || roles.clear_way()).await??;
        let wait = || Wait::on([&self.site.api.ports.node.hooks.role_changed]);
        let has_role = || self.turn_no().is_some();
        tokio::select! {
            asked = self.site.ask(DeployStep::Role(will_migrate)) => asked?,
            _ = wait().until(has_role) => return Ok(()),
        };
        let arrived = wait().within(CLAIM).until(has_role).await;
        ensure!(arrived.is_ok(), "the role has not arrived");
        Ok(())
    }

    async fn capture(&self) -> anyhow::Result<()> {
        let roles = self.site.roles.clone();
        let capturing = spawn_blocking(move || {
            roles.watcher.take_in(&roles.ports.store);
            data::capture(&roles.ports.store)
        });
        Ok(capturing.await??)
    }

    async fn prepare(&self, no: u64) -> anyhow::Result<Done> {
        let (ports, epoch) = (&self.site.api.ports, self.site.api.writing_epoch()?);
        let (roles, copies) = (self.site.roles.clone(), self.copies.clone());
        let is_quiet =
            move || roles.await_loans(LOAN_TTL) && roles.ports.store.await_files(LOAN_TTL);
        ensure!(
            spawn_blocking(is_quiet).await?,
            "a database is lent, or files are being placed"
        );
        self.capture().await?;
        // The former primary's clock may be ahead. A restore goes by this time.
        let newest = ports
            .store
            .all()
            .iter()
            .map(|db| db.published().timestamp_ms)
            .max();
        let began_ms = wall_ms().max(newest.unwrap_or(0));
        spawn_blocking(move || copies.make((no, began_ms), epoch)).await??;
        let ahead_ms = (began_ms + 1 - wall_ms()).clamp(0, 1000);
        #[expect(clippy::disallowed_methods, reason = "outwaits a clock")]
        sleep(Duration::from_millis(ahead_ms.unsigned_abs())).await;
        let state = self.site.elected()?.election.cluster.view().state;
        let mut settings = state.databases.values().chain([&state.durability]);
        if settings.all(|it| {
            matches!(
                it,
                litefs_consensus::Durability::Async | litefs_consensus::Durability::Gated
            )
        }) {
            ports.ledger.withhold();
        }
        Ok(Done::Prepared(
            no,
            data::baseline(&ports.store, epoch),
            began_ms,
        ))
    }

    async fn share(&self) -> anyhow::Result<()> {
        let (api, election) = (&self.site.api, &self.site.elected()?.election);
        self.capture().await?;
        api.ports.ledger.share();
        let mut wait = api.wait_for_majority().in_role(HeldRole {
            changed: &api.ports.node.hooks.role_changed,
            is_held: Box::new(|| self.turn_no() == self.turn.no),
        });
        let (mut witnesses, mut asked_at) = (BTreeSet::new(), Instant::now());
        let all = data::all(&api.ports.store).into_iter();
        for (txid, db) in Vec::from_iter(all.map(|db| (db.pos().txid, db))) {
            while txid.0 > 0 && !data::is_shared(&db, txid, election, &api.replicas, &witnesses) {
                if asked_at.elapsed() > CLAIM && api.replicas.connected().is_empty() {
                    (witnesses, asked_at) = (
                        data::voters(election, |it| it.is_witness).await,
                        Instant::now(),
                    );
                }
                wait.next().await?;
            }
        }
        Ok(())
    }

    async fn inspect(&self, open: &Open) -> anyhow::Result<bool> {
        let epoch = self.site.api.writing_epoch()?;
        self.capture().await?;
        let has_commits = match self.copies.deploy() == Some((open.record.no, open.record.began_ms))
        {
            true => self.copies.has_commits(),
            false => data::has_commits_of(&self.site.api.ports.store, open),
        };
        let is_sure = has_commits
            || epoch == open.baseline.epoch
            || data::is_accepted(&self.site.elected()?.election, epoch).await;
        ensure!(is_sure, "no majority has accepted this epoch yet");
        Ok(has_commits)
    }
}
