//! The loop of deploys: it collects the facts, and takes the step that `protocol::deploys` names.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::OptionFuture;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::copies::Copies;
use super::data;
use super::prover::Prover;
use super::settings;
use super::site::{CLAIM, Site};
use super::trial::{Barrier, Rules, Trial};
use litefs_base::clock::wall_ms;
use litefs_base::complaint::is_news;
use litefs_base::timeouts::{LOAN_TTL, RUNNING_REQUESTS};
use litefs_base::wait::{HeldRole, Wait};
use litefs_cluster::handoff::fittest;
use litefs_config::{Deploy, Resolved};
use litefs_exec::{LAST_LINES, Order, Origin, Supervisor};
use litefs_protocol::deploys::plan::{Arrival, Plan, Vacancy};
use litefs_protocol::deploys::proof::{Proof, Remains};
use litefs_protocol::deploys::serving::stage;
use litefs_protocol::deploys::steps::{Done, Facts, Flags, Mode, Progress, Run, Step, next};
use litefs_rpc::behaviour::PROBE_DB;
use litefs_rpc::deploys::{DeployStep, Fitness, Open, ReleaseState, Releases, Stage};

const ARRIVAL: &str = "arrival";
/// How often the loop looks at the programs of a trial.
const LOOK: Duration = Duration::from_millis(50);
/// The pause after a step that has failed, and between two searches for a fitter primary.
const RETRY: Duration = Duration::from_millis(500);

/// An undo that fails so often is given up. A shell may have held a lock.
const UNDO_COUNT: u32 = 4;

/// What holds for one turn as the primary.
#[derive(Default)]
struct PrimaryTurn {
    no: Option<u64>,
    done: Done,
    stands_in: bool,
}

/// How the programs are to start.
#[derive(Clone, Copy)]
struct Launch {
    try_revision: u64,
    skips_migration: bool,
    /// The cluster has no current release.
    is_first: bool,
}

pub(super) struct Deployer<'a> {
    config: &'a Resolved,
    section: &'a Deploy,
    site: &'a Arc<Site>,
    supervisor: &'a Arc<Supervisor>,
    copies: Arc<Copies>,
    prover: Arc<Prover>,
    began: Instant,
    vacancy: Vacancy,
    /// The revision at which `litefs deploy` has given the present order.
    commanded: Option<u64>,
    /// It has tried a failed release again by itself, and the last try was undone.
    has_retried: bool,
    run: Option<Run>,
    trial: Option<Arc<Trial>>,
    turn: PrimaryTurn,
    /// The revision at which the primary has let this node go first, and the last renewal.
    claim: Option<(u64, Instant)>,
    hold: Option<Box<dyn Send + Sync>>,
    /// The last revision after which the copies were removed.
    tidied: Option<u64>,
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
            prover: Arc::new(Prover::open(site.api.ports.clone())),
            began: Instant::now(),
            vacancy: Vacancy::default(),
            commanded: None,
            has_retried: false,
            copies: Arc::new(Copies::open(site.api.clone(), site.roles.clone())),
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
            let command = *orders.borrow_and_update();
            if is_informed && command != self.commanded {
                self.commanded = command;
                let ordered = arrival.map(|old| old.commanded(&ledger.releases(), wall_ms()));
                arrival = OptionFuture::from(ordered.map(|new| self.store(new))).await;
            }
            let pause = match arrival
                .as_mut()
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
        let (ledger, started_ms) = (self.site.ledger(), self.site.started_ms);
        let (release, all) = (ledger.release().unwrap_or_default(), ledger.releases());
        // `litefs dev` migrates outside of deploys, and its variables are those of a shell.
        let may_order = self.site.api.is_candidate && PROBE_DB.get().is_none();
        let digest = may_order.then(|| settings::sum(self.config));
        self.store(Arrival::after(saved, release, digest, &all, started_ms))
            .await
    }

    async fn store(&self, arrival: Arrival) -> Arrival {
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

    fn is_primary_only(&self) -> bool {
        self.config.proxy.iter().any(|proxy| proxy.is_primary_only)
    }

    fn turn_no(&self) -> Option<u64> {
        let no = self.site.roles.turn();
        self.site.ledger().leads().then_some(no)
    }

    /// Takes one step. Returns the longest pause before the next.
    async fn round(&mut self, arrival: &mut Arrival, is_informed: bool) -> Option<Duration> {
        let (site, no) = (self.site, self.turn_no());
        let (ledger, releases) = (site.ledger(), site.ledger().releases());
        if self.turn.no != no {
            self.turn = PrimaryTurn {
                no,
                ..PrimaryTurn::default()
            };
            let is_silent = no.is_some() && self.is_primary_only();
            ledger.change_own(|own| own.is_silent = is_silent);
        }
        if releases.open.is_none() && is_informed {
            self.tidy(&releases).await;
        }
        self.watch_programs(&releases);
        let now_ms = i64::try_from(self.began.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.vacancy.hear(&releases, ledger.site(), now_ms);
        let before = arrival.clone();
        arrival.follow(&releases, &mut self.vacancy);
        if arrival.try_revision != before.try_revision {
            tracing::warn!("no release serves, so this node tries its failed one again");
            let last = releases.last_of(&arrival.release);
            self.has_retried = last.is_some_and(|old| old.has_migrated && !old.has_changed_data());
        }
        if *arrival != before {
            self.store(arrival.clone()).await;
        }
        let (arrival, settled) = (&*arrival, releases.settled_revision());
        let open = releases
            .open
            .as_ref()
            .map(|it| (it.record.no, it.record.began_ms));
        let facts = Facts {
            releases: &releases,
            arrival,
            plan: arrival.plan(&releases, &self.vacancy),
            vacancy: &self.vacancy,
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
                candidate: site.api.is_candidate,
                able: site.api.is_candidate && is_informed && !ledger.own().is_stopping,
                first: self.claim.is_some_and(|it| it.0 == releases.revision),
                watchful: site.is_watchful,
                stand_in: self.turn.stands_in,
                primary_only: self.is_primary_only(),
                commanded: self.commanded.is_some_and(|at| match open {
                    Some(_) => settled < at,
                    None => arrival.is_ordered(&releases),
                }),
            },
        };
        let (step, stage) = (next(&facts), self.publish(&facts));
        let launch = Launch {
            try_revision: arrival.try_revision,
            skips_migration: !facts.migrates(),
            is_first: releases.current().is_none(),
        };
        self.guard(&releases);
        let holds = stage == Stage::Deploying || step == Step::TakeRole;

        let handoff = &site.elected().ok()?.handoff;
        self.hold = holds.then(|| self.hold.take().unwrap_or_else(|| handoff.hold()));
        let taken = tokio::select! {
            biased;
            never = site.keep_expecting_load(), if holds => match never {},
            taken = self.take(&step, launch, &releases) => taken,
        };
        let pause = match taken {
            Ok(()) if step != Step::Wait => return Some(Duration::ZERO),
            Ok(()) if holds && self.trial.is_some() => Some(LOOK),
            Ok(()) => self.vacancy.lasts().then_some(RETRY),
            Err(error) => {
                let why = format!("{error:#}");
                if is_news("deploy", &why) {
                    tracing::info!(why, "the deploy waits");
                }
                Some(RETRY)
            }
        };
        match holds || no.is_none() || open.is_some() || ledger.own().is_stopping {
            true => pause,
            false => self.keep_or_pass_role().await.or(pause),
        }
    }

    /// Gives the role to a fitter node. Without one, a former release serves. Returns the pause
    /// before the next search.
    async fn keep_or_pass_role(&mut self) -> Option<Duration> {
        let (ledger, handoff) = (self.site.ledger(), &self.site.elected().ok()?.handoff);
        let own = ledger.fitness();
        let least = match own {
            Fitness::Serving => {
                let is_silent = ledger.own().is_silent;
                ledger.tell_site(if is_silent { Fitness::Booting } else { own });
                return None;
            }
            Fitness::Barred => Fitness::Former,
            _ => Fitness::Serving,
        };
        let best = fittest::find(handoff).await;
        let fitter = best.filter(|(_, fitness)| *fitness >= least);
        let handed =
            OptionFuture::from(fitter.map(|(to, _)| fittest::after_jobs(handoff, to))).await;
        let stood_in = std::mem::replace(&mut self.turn.stands_in, !matches!(handed, Some(Ok(()))));
        if self.turn.stands_in && ledger.leads() {
            ledger.tell_site(own.of_site(best.map(|(_, fitness)| fitness)));
        }
        Some(if stood_in { RETRY } else { Duration::ZERO })
    }

    fn is_outdated(&self, releases: &Releases) -> bool {
        let release = self.site.ledger().release().unwrap_or_default();
        self.run.is_some() && releases.release_state(release) == ReleaseState::Outdated
    }

    /// Notes how far a trial is, and keeps the workers of an old release from a newer schema.
    fn watch_programs(&mut self, releases: &Releases) {
        let is_outdated = self.trial.is_none() && self.is_outdated(releases);
        self.supervisor.set_outdated(is_outdated);
        if let (Some(trial), Some(run)) = (&self.trial, &mut self.run) {
            (run.progress, run.is_set_up) = (trial.progress(), trial.is_set_up());
        }
    }

    /// Keeps old programs from a newer schema, and others from a migration that may be undone.
    /// A trial does that itself.
    fn guard(&self, releases: &Releases) {
        let (ports, is_open) = (&self.site.api.ports, releases.open.is_some());
        let is_deploying = self.run.is_none() && self.site.ledger().own().stage == Stage::Deploying;
        if self.trial.is_some() {
            return;
        }
        if is_deploying || self.is_outdated(releases) || is_open && self.run.is_some() {
            Barrier::raise(ports, Some(self.site));
        } else {
            *ports.store.write_guard.write() = None;
        }
    }

    /// Returns whether a process that is no part of the migration has a database open for writing.
    fn has_other_writers(&self) -> bool {
        let ports = &self.site.api.ports;
        let Some(invalidator) = ports.node.mount.invalidator.lock().clone() else {
            return false;
        };
        let all = data::all(&ports.store).into_iter();
        let files = all
            .filter(|db| !db.name().is_files())
            .filter_map(|db| invalidator.file(db.name().as_str().as_ref()));
        files.flat_map(|file| file.openers()).any(|opener| {
            let is_daemon = || Path::new(&format!("/proc/self/task/{}", opener.thread)).exists();
            opener.is_writer
                && !is_daemon()
                && self.supervisor.origin(opener.thread) != Origin::List
        })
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
        let mut failures = (releases.records.iter().rev()).take_while(|old| !old.has_served());
        let (copies, is_refused) = (
            self.copies.clone(),
            failures.any(|old| old.has_changed_data()),
        );
        if let Ok(Err(error)) = spawn_blocking(move || copies.discard(is_refused)).await {
            tracing::warn!(%error, "cannot remove the savepoint in data.dir/deploy");
        }
    }

    /// Tells the ledger and the log what this node does with its release.
    fn publish(&self, facts: &Facts<'_>) -> Stage {
        let (releases, release) = (facts.releases, &facts.arrival.release);
        let ((stage, fault), mode) = (stage(facts), facts.run.map(|run| run.mode));
        let ledger = self.site.ledger();
        let current = releases.current().map(|it| &*it.release);
        match (stage, releases.last_of(release)) {
            _ if stage == ledger.own().stage => {}
            (Stage::Failed, Some(last)) => {
                let since = releases.records.iter().rev();
                let mut failures = since.take_while(|record| !record.has_served());
                let remedy = if failures.any(|record| record.has_changed_data()) {
                    "Its changes remain, and no earlier release suits them: deploy a fix, or run `litefs restore --before-deploy`"
                } else if last.has_migrated {
                    "Its migration is undone. Deploy a fix or the former release, or restart this node to try again"
                } else {
                    "There was no migration to undo. Deploy a fix or the former release, or restart this node to try again"
                };
                // A log that is searched or counted must have each line of a program once.
                let (why, quoted) = last.why.split_once(LAST_LINES).unwrap_or((&last.why, ""));
                let rest = quoted.rsplit('"').next().unwrap_or_default();
                tracing::error!(release, "the release has failed: {why}{rest}. {remedy}");
            }
            (Stage::Current, _) => tracing::info!(release, "this node has the current release"),
            (Stage::Deploying, _)
                if facts.plan == Plan::Deploy && !facts.arrival.is_ordered(releases) =>
            {
                tracing::warn!(
                    release,
                    current,
                    "no node has had the current release since this one started, so it deploys its own"
                )
            }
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
            own.fault = fault.map(str::to_owned);
        });
        stage
    }

    async fn take(
        &mut self,
        step: &Step,
        launch: Launch,
        releases: &Releases,
    ) -> anyhow::Result<()> {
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
            Step::Start(mode) => {
                if *mode != Mode::Plain {
                    self.vacancy.count_try();
                }
                self.start(*mode, launch);
            }
            Step::Allow(mode) => self.allow(*mode, launch).await?,
            Step::Stop => self.stop().await?,
            Step::TakeRole => {
                let will_migrate = releases.open.is_none()
                    && self
                        .run
                        .as_ref()
                        .is_none_or(|it| it.progress != Progress::Answers);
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
                let (prover, deploy) = (self.prover.clone(), copies.deploy().unwrap_or_default());
                self.capture().await?;
                let expected = data::positions(&site.api.ports.store);
                let undo = move || copies.undo(epoch, is_only_voter, &expected);
                let again = move || {
                    ensure!(
                        prover.remains(deploy)? == Remains::Migration,
                        "its server or another program has written too"
                    );
                    prover.change(Proof::before_undo)?;
                    (1..UNDO_COUNT).fold(undo(), |last, _| last.or_else(|_| undo()))
                };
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

    fn start(&mut self, mode: Mode, launch: Launch) {
        self.run = Some(Run {
            mode,
            try_revision: launch.try_revision,
            progress: Progress::Starting,
            is_set_up: false,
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
            target: (self.config.proxy.iter())
                .map(|proxy| proxy.target.authority().as_str())
                .collect(),
            skips_migration: launch.skips_migration,
            is_blank: launch.is_first && positions.keys().all(|it| it.is_files()),
        };
        let parts = (self.site, self.supervisor, &self.copies, &self.prover);
        self.trial = Some(Trial::start(parts, rules, mode != Mode::Guarded));
    }

    async fn allow(&mut self, mode: Mode, mut launch: Launch) -> anyhow::Result<()> {
        let opening = |trial: Arc<Trial>| spawn_blocking(move || trial.open());
        match (mode, self.trial.clone()) {
            (Mode::Plain, _) => {
                *self.site.api.ports.store.write_guard.write() = None;
                self.trial.take().inspect(|it| it.end());
                self.start(mode, launch);
                // It has passed its trial, and keeps the role without a second answer.
                self.site.ledger().change_own(|own| own.is_booting = false);
            }
            (_, Some(trial)) if opening(trial.clone()).await?? => {
                self.run.iter_mut().for_each(|it| it.mode = mode);
            }
            (_, trial) => {
                tracing::info!(
                    "the release has to write: it starts again, with the data to itself"
                );
                self.stop().await?;
                launch.skips_migration |= trial.is_some_and(|it| it.is_past_migration());
                self.start(mode, launch);
            }
        }
        Ok(())
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let (trial, supervisor) = (self.trial.take(), self.supervisor.clone());
        let (site, stop_timeout) = (self.site.clone(), self.section.stop_timeout);
        // Only the current release may finish its requests, and write at its end.
        let is_current = site.ledger().fitness() >= Fitness::Booting && !site.ledger().is_exposed();
        let halting = spawn_blocking(move || match trial {
            Some(trial) => {
                // Its commits stay in any case, so it may finish its job.
                if trial.has_worked() {
                    supervisor.halt(stop_timeout);
                }
                trial.kill();
                supervisor.halt(Duration::ZERO);
                Barrier::raise(&site.api.ports, Some(&site));
                trial.end_halted();
            }
            None => supervisor.halt(RUNNING_REQUESTS * u32::from(is_current)),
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
        let prover = self.prover.clone();
        let is_repeat = self.has_retried && self.commanded.is_none();
        let has_company = self.site.traced.is_some() && self.has_other_writers();
        spawn_blocking(move || {
            let mut first = Proof::new((no, began_ms), prover.states()?);
            if has_company {
                first.close(prover.states()?);
            }
            prover.change(|proof| *proof = first)?;
            copies.make((no, began_ms), epoch, is_repeat)
        })
        .await??;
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
        let (prover, deploy) = (self.prover.clone(), (open.record.no, open.record.began_ms));
        let has_commits = match self.copies.deploy() == Some(deploy) {
            true if !self.copies.has_commits() => false,
            true if spawn_blocking(move || prover.remains(deploy)).await?? == Remains::Others => {
                self.share().await?;
                false
            }
            true => true,
            false => data::has_commits_of(&self.site.api.ports.store, open),
        };
        let is_sure = has_commits
            || epoch == open.baseline.epoch
            || data::is_accepted(&self.site.elected()?.election, epoch).await;
        ensure!(is_sure, "no majority has accepted this epoch yet");
        Ok(has_commits)
    }
}
