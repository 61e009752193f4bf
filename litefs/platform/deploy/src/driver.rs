//! The loop of deploys: it collects the facts, and takes the step that `steps` names.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::OptionFuture;
use litefs_base::complaint::is_news;
use litefs_base::timeouts::EXEC_GRACE;
use litefs_exec::LAST_LINES;
use litefs_mutation::mutated;
use litefs_store::admission::{Admission, Fitness};

use crate::asking::{ask, propose};
use crate::history::{Open, ReleaseState, Releases};
use crate::host::{Cluster, Data, Launch, Programs, Setup, until};
use crate::ledger::{CLAIM, Guard};
use crate::messages::DeployStep;
use crate::plan::{Arrival, Order, Vacancy};
use crate::serving::{Stage, site_report, stage};
use crate::steps::{Done, Facts, Flags, Mode, Passed, Progress, Run, Step, next};

/// The first pause between two looks at the programs of a trial. It grows up to [`RETRY`], because
/// each look takes CPU time from the migration.
const LOOK: Duration = Duration::from_millis(50);
/// The pause after a step that has failed, and between two searches for a fitter primary.
const RETRY: Duration = Duration::from_millis(500);
const LOST: &str = "this node has lost the role";

/// What holds for one turn as the primary.
#[derive(Default)]
struct PrimaryTurn {
    no: Option<u64>,
    done: Done,
    stands_in: bool,
}

struct Driver<'a, C: Cluster, P, D> {
    setup: &'a Setup,
    cluster: &'a C,
    programs: &'a P,
    data: &'a D,
    /// The arrival on the volume. It may be that of an earlier start, until `is_informed`.
    arrival: Arrival,
    /// The node has caught up, and has noted this start.
    is_informed: bool,
    vacancy: Vacancy,
    /// The revision at which `litefs deploy` has given the present order.
    commanded: Option<u64>,
    /// It has tried a failed release again by itself, and the last try was undone.
    has_retried: bool,
    run: Option<Run>,
    /// The uptime at the last start of the programs.
    started_at: Duration,
    passed: Passed,
    /// The releases at the last look.
    seen: Arc<Releases>,
    turn: PrimaryTurn,
    /// The revision at which the primary has let this node go first, and the last renewal.
    claim: Option<(u64, Duration)>,
    hold: Option<C::Hold>,
    /// The last revision after which the savepoint was removed.
    tidied: Option<u64>,
}

/// Starts and halts the programs as their release demands.
pub(crate) async fn run(
    setup: &Setup,
    cluster: &impl Cluster,
    programs: &impl Programs,
    data: &impl Data,
) -> Infallible {
    let mut driver = Driver {
        setup,
        cluster,
        programs,
        data,
        arrival: data.arrival().unwrap_or_default(),
        is_informed: false,
        vacancy: Vacancy::default(),
        commanded: None,
        has_retried: false,
        run: None,
        started_at: Duration::ZERO,
        passed: Passed::Nothing,
        seen: cluster.ledger().releases(),
        turn: PrimaryTurn::default(),
        claim: None,
        hold: None,
        tidied: None,
    };
    loop {
        let news = cluster.news();
        driver.take_orders().await;
        let has_arrival = cluster.ledger().release() == Some(&driver.arrival.release);
        let pause = OptionFuture::from(has_arrival.then(|| driver.round())).await;
        match pause.flatten() {
            Some(Duration::ZERO) => tokio::task::yield_now().await,
            pause => tokio::select! {
                biased;
                () = news => {}
                () = programs.news() => {}
                Some(()) = OptionFuture::from(pause.map(|time| cluster.sleep(time))) => {}
            },
        }
    }
}

/// Begins no further deploy, and waits until a trial has ended and an open deploy of this primary
/// is undone. After [`EXEC_GRACE`] it leaves the undo to its next start.
pub(crate) async fn before_stop(cluster: &impl Cluster) {
    let ledger = cluster.ledger();
    ledger.change_own(|own| own.is_stopping = true);
    let is_busy = || {
        let (own, is_open) = (ledger.own(), ledger.releases().open.is_some());
        own.stage == Stage::Deploying && (own.is_guarded || is_open && ledger.leads())
    };
    until(cluster, EXEC_GRACE, || !is_busy()).await;
}

impl<C: Cluster, P: Programs, D: Data> Driver<'_, C, P, D> {
    /// Notes this start on the volume, and each `litefs deploy`.
    async fn take_orders(&mut self) {
        let (ledger, setup) = (self.cluster.ledger(), self.setup);
        if !self.is_informed && self.cluster.has_caught_up() && ledger.is_settled() {
            let (release, all) = (ledger.release().unwrap_or_default(), ledger.releases());
            let saved = self.data.arrival();
            let woken = (saved.as_ref().zip(setup.slept_ms)).and_then(|(saved, ms)| {
                saved.after_sleep(release, setup.digest, &all, (ms, ledger.site()))
            });
            self.arrival = woken.unwrap_or_else(|| {
                Arrival::after(saved, release, setup.digest, &all, setup.started_ms)
            });
            if self.arrival.unchanged == Some((all.revision, setup.digest)) {
                self.passed = Passed::Migration;
            }
            self.data.store_arrival(&self.arrival).await;
            (self.seen, self.is_informed) = (all, true);
        }
        let command = ledger.own().commanded;
        if self.is_informed && std::mem::replace(&mut self.commanded, command) != command {
            self.arrival = (self.arrival.clone()).commanded(&ledger.releases(), ledger.wall_ms());
            self.passed = Passed::Nothing;
            self.data.store_arrival(&self.arrival).await;
        }
    }

    fn turn_no(&self) -> Option<u64> {
        let no = self.cluster.turn();
        self.cluster.ledger().leads().then_some(no)
    }

    fn is_on_trial(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.mode != Mode::Plain)
    }

    /// Brings the facts up to date, and returns the releases to which they belong.
    async fn look_around(&mut self) -> Arc<Releases> {
        let (ledger, no) = (self.cluster.ledger(), self.turn_no());
        let releases = ledger.releases();
        if self.turn.no != no {
            self.turn = PrimaryTurn {
                no,
                ..PrimaryTurn::default()
            };
            ledger.change_own(|own| own.is_silent = no.is_some() && self.setup.is_primary_only);
        }
        if releases.open.is_none() && self.is_informed {
            self.tidy(&releases).await;
        }
        // The workers of an old release must not meet a newer schema.
        (self.programs).set_outdated(!self.is_on_trial() && self.is_outdated(&releases));
        let before = self.arrival.clone();
        self.follow_trial(&releases);
        let now_ms = i64::try_from(self.cluster.uptime().as_millis()).unwrap_or(i64::MAX);
        self.vacancy.hear(&releases, ledger.site(), now_ms);
        self.arrival.follow(&releases, &mut self.vacancy);
        if self.arrival.try_revision != before.try_revision {
            tracing::warn!("no release serves, so this node tries its failed one again");
            let last = releases.last_of(&self.arrival.release);
            self.has_retried = last.is_some_and(|old| old.has_migrated && !old.has_changed_data());
        }
        if self.arrival != before {
            self.data.store_arrival(&self.arrival).await;
        }
        releases
    }

    /// Notes how far the programs are, and which steps their release need not repeat.
    fn follow_trial(&mut self, releases: &Arc<Releases>) {
        if let (Some(progress), Some(run)) = (self.programs.progress(), &mut self.run)
            && std::mem::replace(&mut run.progress, progress) != run.progress
            && let (Mode::Guarded, Progress::Failed(why)) = (run.mode, &run.progress)
        {
            let why = why.split(LAST_LINES).next();
            tracing::info!(why, "the release starts again, with the data to itself");
            self.passed = Passed::Guard;
        }
        let before = std::mem::replace(&mut self.seen, releases.clone());
        let is_own = |Open { record, .. }: &Open| {
            (&record.release, record.change) == (&self.arrival.release, self.arrival.change)
        };
        if (&before.records, before.is_replaced) != (&releases.records, releases.is_replaced) {
            self.passed = Passed::Nothing;
        } else if releases.open.is_none() && before.open.as_ref().is_some_and(is_own) {
            self.passed = self.passed.max(Passed::Migration);
            self.arrival.unchanged = Some((releases.revision, self.arrival.digest));
        }
    }

    fn facts<'a>(&'a self, releases: &'a Releases) -> Facts<'a> {
        let (ledger, setup, arrival) = (self.cluster.ledger(), self.setup, &self.arrival);
        let open = releases.open.as_ref().map(Open::id);
        Facts {
            releases,
            arrival,
            plan: arrival.plan(releases, &self.vacancy),
            vacancy: &self.vacancy,
            node: &setup.hostname,
            now_ms: ledger.wall_ms(),
            run: self.run.as_ref(),
            passed: self.passed,
            done: &self.turn.done,
            has_savepoint: open.is_some() && self.data.savepoint() == open,
            is: Flags {
                primary: self.turn.no.is_some(),
                exposed: ledger.is_exposed(),
                candidate: setup.is_candidate,
                able: setup.is_candidate && self.is_informed && !ledger.own().is_stopping,
                first: self.claim.is_some_and(|(at, _)| at == releases.revision),
                watchful: setup.is_watchful,
                migrator: setup.has_migration,
                stand_in: self.turn.stands_in,
                primary_only: setup.is_primary_only,
                commanded: self.commanded.is_some_and(|at| match open {
                    Some(_) => releases.settled_revision() < at,
                    None => arrival.is_ordered(releases),
                }),
            },
        }
    }

    /// Takes one step. Returns the longest pause before the next.
    async fn round(&mut self) -> Option<Duration> {
        let (cluster, releases) = (self.cluster, self.look_around().await);
        let facts = self.facts(&releases);
        let (step, stage) = (next(&facts), self.publish(&facts));
        let launch = Launch {
            skips_migration: !facts.starts_migration(),
            may_hand_back: self.setup.is_watchful && self.vacancy.is_site_up(),
            is_first: releases.current().is_none(),
        };
        self.guard(&releases, stage);
        let holds = stage == Stage::Deploying || step == Step::TakeRole;
        let held = self.hold.take().filter(|_| holds);
        self.hold = held.or_else(|| holds.then(|| cluster.hold_role())?);
        let taken = tokio::select! {
            biased;
            never = cluster.expect_load(), if holds => match never {},
            taken = self.take(&step, launch, &releases) => taken,
        };
        let pause = match taken {
            Ok(()) if step != Step::Wait => return Some(Duration::ZERO),
            Ok(()) if holds && self.is_on_trial() => {
                Some((cluster.uptime().saturating_sub(self.started_at) / 20).clamp(LOOK, RETRY))
            }
            Ok(()) => self.vacancy.lasts().then_some(RETRY),
            Err(error) => {
                let why = format!("{error:#}");
                if is_news("deploy", &why) {
                    tracing::info!(why, "the deploy waits");
                }
                Some(RETRY)
            }
        };
        let is_busy = holds || releases.open.is_some() || cluster.ledger().own().is_stopping;
        match is_busy || self.turn.no.is_none() {
            true => pause,
            false => self.keep_or_pass_role().await.or(pause),
        }
    }

    /// Gives the role to a fitter node. Without one, a former release serves. Returns the pause
    /// before the next search.
    async fn keep_or_pass_role(&mut self) -> Option<Duration> {
        let (cluster, ledger) = (self.cluster, self.cluster.ledger());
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
        let best = cluster.fittest().await;
        let fitter = best.filter(|(_, fitness)| *fitness >= least);
        let handed = OptionFuture::from(fitter.map(|(to, _)| cluster.pass_role(to))).await;
        let stood_in = std::mem::replace(&mut self.turn.stands_in, !matches!(handed, Some(Ok(()))));
        if self.turn.stands_in && ledger.leads() {
            ledger.tell_site(site_report(own, best.map(|(_, fitness)| fitness)));
        }
        Some(if stood_in { RETRY } else { Duration::ZERO })
    }

    fn is_outdated(&self, releases: &Releases) -> bool {
        let state = releases.release_state(&self.arrival.release);
        self.run.is_some() && state == ReleaseState::Outdated
    }

    /// Keeps old programs from a newer schema, and others from a migration that may be undone.
    /// A trial does that itself.
    fn guard(&self, releases: &Releases, stage: Stage) {
        let is_barred = match self.run {
            _ if self.is_on_trial() => return,
            Some(_) => releases.open.is_some() || self.is_outdated(releases),
            None => stage == Stage::Deploying,
        };
        let sees_locks = self.setup.sees_locks;
        (self.cluster.ledger()).set_guard(is_barred.then_some(Guard::Barrier { sees_locks }));
    }

    /// Removes what a deploy has left, once for each revision in which none is open.
    async fn tidy(&mut self, releases: &Releases) {
        // Raft may have a deploy of this node that the node has not heard of.
        let is_ahead = (self.data.savepoint()).is_some_and(|(no, _)| no > releases.revision);
        if is_ahead || self.tidied.replace(releases.revision) == Some(releases.revision) {
            return;
        }
        self.turn.done = Done::Nothing;
        self.cluster.ledger().share();
        let is_refused = releases.failures().any(|old| old.has_changed_data());
        if let Err(error) = self.data.clear_savepoint(is_refused).await {
            tracing::warn!(%error, "cannot remove the savepoint in data.dir/deploy");
        }
    }

    /// Tells the ledger and the log what this node does with its release.
    fn publish(&self, facts: &Facts<'_>) -> Stage {
        let (releases, release) = (facts.releases, &facts.arrival.release);
        let ((stage, fault), mode) = (stage(facts), facts.run.map(|run| run.mode));
        let ledger = self.cluster.ledger();
        let current = releases.current().map(|it| &*it.release);
        match (stage, releases.last_of(release)) {
            _ if stage == ledger.own().stage => {}
            (Stage::Failed, Some(last)) => {
                let remedy = if releases.failures().any(|record| record.has_changed_data()) {
                    "Its changes remain, and no earlier release suits them: deploy a fix, or run `litefs restore --before-deploy`"
                } else if last.change != 0 {
                    "Correct its variables or settings, or restart this node to try again"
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
                if facts.arrival.order(releases, facts.vacancy) == Order::Stopgap =>
            {
                tracing::warn!(
                    release,
                    current,
                    "no node has had the current release since this one started, so it deploys its own"
                )
            }
            (Stage::Deploying, _) if facts.arrival.change != 0 => {
                tracing::info!(release, "deploying changed variables or settings")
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
            own.is_guarded = mode == Some(Mode::Guarded);
            own.fault = fault;
        });
        stage
    }

    async fn take(
        &mut self,
        step: &Step,
        launch: Launch,
        releases: &Releases,
    ) -> anyhow::Result<()> {
        let (cluster, data) = (self.cluster, self.data);
        let claim = DeployStep::Claim(self.arrival.release.clone());
        match step {
            Step::Wait => {
                let is_due = |at: Duration| cluster.uptime() > at + CLAIM / 4;
                if let Some((_, at)) = &mut self.claim
                    && self.hold.is_some()
                    && is_due(*at)
                {
                    *at = cluster.uptime();
                    cluster.tell(claim);
                }
            }
            Step::Claim => {
                ask(cluster, claim).await?;
                self.claim = Some((releases.revision, cluster.uptime()));
            }
            Step::Start(mode) => {
                if *mode != Mode::Plain && self.passed == Passed::Nothing {
                    self.vacancy.count_try();
                }
                self.start(*mode, launch);
            }
            Step::Stop => self.stop().await?,
            Step::HandBack => {
                tracing::info!("the migration has changed nothing, so the current release goes on");
                self.stop().await?;
                // It still goes first, and renews that claim at once.
                (self.hold, self.claim) = (None, Some((releases.revision, Duration::ZERO)));
                // A node that keeps the role boots with the data to itself.
                if let Some((to, Fitness::Serving)) = cluster.fittest().await {
                    cluster.pass_role(to).await?;
                }
            }
            Step::TakeRole => {
                let answers = (self.run.iter()).any(|run| run.progress == Progress::Answers);
                // The writes that have waited for the migration may still fill the primary's
                // program. On a replica, each would need its own loans.
                let awaits_writes = !answers || self.passed == Passed::Migration;
                self.take_role(releases.open.is_none() && awaits_writes)
                    .await?;
            }
            Step::Prepare(no) => self.turn.done = self.prepare(*no).await?,
            Step::Share => {
                self.share().await?;
                self.turn.done = Done::Shared(data.has_own_commits());
            }
            Step::Inspect => {
                let open = releases.open.as_ref().context("no deploy is open")?;
                self.turn.done = Done::Inspected(self.inspect(open).await?);
            }
            Step::Undo => {
                let epoch = cluster.writing_epoch()?;
                data.capture().await?;
                let undone = data.undo(epoch).await;
                // That is no refusal: the next turn undoes it.
                ensure!(self.turn_no() == self.turn.no, LOST);
                self.share().await?;
                self.turn.done = Done::Undone(undone.map_err(|error| format!("{error:#}")));
            }
            Step::Propose(next) => propose(cluster, next).await?,
        }
        Ok(())
    }

    fn start(&mut self, mode: Mode, launch: Launch) {
        let (ledger, progress) = (self.cluster.ledger(), Progress::Starting);
        self.started_at = self.cluster.uptime();
        let has_passed_trial = self.run.replace(Run { mode, progress }).is_some();
        if mode != Mode::Plain {
            return self.programs.start_trial(launch, mode != Mode::Guarded);
        }
        if has_passed_trial {
            ledger.set_guard(None);
        }
        self.programs.run_plainly();
        // After a trial it keeps the role without a second answer.
        ledger.change_own(|own| own.is_booting &= !has_passed_trial);
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let ledger = self.cluster.ledger();
        // Only the current release may finish its requests, and write at its end.
        let is_current = ledger.fitness() >= Fitness::Booting && !ledger.is_exposed();
        self.programs.stop(is_current).await?;
        self.run = None;
        ledger.change_own(|own| own.is_booting = self.setup.boots);
        Ok(())
    }

    /// The role may arrive before or after the reply.
    async fn take_role(&self, will_migrate: bool) -> anyhow::Result<()> {
        let (cluster, has_role) = (self.cluster, || self.turn_no().is_some());
        // The takeover does this too, but writes wait for it there.
        cluster.clear_way().await?;
        tokio::select! {
            biased;
            asked = ask(cluster, DeployStep::Role(will_migrate)) => asked?,
            _ = until(cluster, Duration::MAX, has_role) => return Ok(()),
        };
        let has_arrived = until(cluster, CLAIM, has_role).await;
        ensure!(has_arrived, "the role has not arrived");
        Ok(())
    }

    async fn prepare(&self, no: u64) -> anyhow::Result<Done> {
        let (ledger, epoch) = (self.cluster.ledger(), self.cluster.writing_epoch()?);
        // The former primary's clock may be ahead. A restore goes by this time.
        let began_ms = self.data.settle().await?.max(ledger.wall_ms());
        let is_repeat = self.has_retried && self.commanded.is_none();
        (self.data.set_savepoint((no, began_ms), epoch, is_repeat)).await?;
        let ahead_ms = (began_ms + 1 - ledger.wall_ms()).clamp(0, 1000);
        (self
            .cluster
            .sleep(Duration::from_millis(ahead_ms.unsigned_abs())))
        .await;
        self.data.withhold();
        Ok(Done::Prepared(no, self.data.baseline(epoch), began_ms))
    }

    async fn share(&self) -> anyhow::Result<()> {
        self.data.capture().await?;
        self.cluster.ledger().share();
        let has_ended = || self.turn_no() != self.turn.no;
        tokio::select! {
            biased;
            () = self.data.until_shared() => Ok(()),
            _ = until(self.cluster, Duration::MAX, has_ended) => bail!(LOST),
        }
    }

    async fn inspect(&self, open: &Open) -> anyhow::Result<bool> {
        let (data, epoch) = (self.data, self.cluster.writing_epoch()?);
        data.capture().await?;
        let has_commits = match data.savepoint() == Some(open.id()) {
            true if !data.has_own_commits() => false,
            true if data.has_migration(open.id()).await? => true,
            true => self.share().await.map(|()| false)?,
            false => data.has_commits_of(open),
        };
        let is_sure = has_commits
            || epoch == open.baseline.epoch
            || mutated!(AcceptanceSkipped)
            || self.cluster.is_accepted(epoch).await;
        ensure!(is_sure, "no majority has accepted this epoch yet");
        Ok(has_commits)
    }
}
