//! Runs the programs of `exec` once they may start, until it is time to stop.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::first_sync;
use super::phases::{Joined, Serving};
use litefs_base::illness::ProgramEvent;
use litefs_base::timeouts::{EXEC_GRACE, LAST_HANDOFF};
use litefs_cluster::primary_programs::{PausedWorkers, Processes};
use litefs_cluster::tasks::Elected;
use litefs_config::Resolved;
use litefs_db::gating::Gates;
use litefs_exec::{Programs, Signals, Supervisor, asks_to_stop};

/// How long a program has to end before a restart. None of its responses can leave any more.
const RESTART_GRACE: Duration = Duration::from_secs(1);

/// The programs of `exec`, as the role sees them.
struct Supervised(Arc<Supervisor>);

impl Processes for Supervised {
    fn start(&self) {
        self.0.grant_role();
    }

    fn end(&self, grace: Duration) {
        self.0.revoke_role(grace);
    }

    fn pause_workers(&self, grace: Duration) -> PausedWorkers {
        Box::new(self.0.rest_workers(grace))
    }

    fn spare_workers(&self) -> PausedWorkers {
        Box::new(self.0.spare_workers())
    }

    fn has_ending_workers(&self) -> bool {
        self.0.has_ending_workers()
    }
}

/// Returns the node's exit code, once a signal asks it to stop or its programs have ended.
pub(super) async fn run(
    config: &Resolved,
    signals: &mut Signals,
    joined: &Joined,
    serving: &Serving,
    lock: Option<std::fs::File>,
) -> anyhow::Result<i32> {
    let programs = programs(config, joined, lock);
    let promotion = joined.elected.as_deref().and_then(Elected::promote);
    let asking = promotion
        .as_ref()
        .map(tokio::task::JoinHandle::abort_handle);
    let code = supervise(config, signals, joined, serving, programs, promotion).await;
    if let Some(asking) = asking {
        asking.abort();
    }
    code
}

/// Connects the programs to the node.
///
/// A program that fails before the node has caught up may only lack a primary. Such a failure does
/// not end the node, make it ill, or release the role that `lease.promote` holds for the setup.
fn programs(config: &Resolved, joined: &Joined, lock: Option<std::fs::File>) -> Programs {
    let (elected, ports) = (joined.elected.as_deref(), &joined.roles.ports);
    let (ready, skips_sync) = (ports.ready.subscribe(), config.skip_sync);
    let is_excused = move || !skips_sync && !*ready.borrow();
    let vote_is_needed = elected.map(Elected::vote_is_needed);
    let release_role = elected.map(Elected::after_setup);
    let after_setup = move || release_role.iter().for_each(|release| release());
    let outlives = {
        let is_excused = is_excused.clone();
        move || is_excused() || vote_is_needed.as_ref().is_some_and(|is_needed| is_needed())
    };
    let (condition, after_failure) = (ports.condition().clone(), after_setup.clone());
    let report = move |event| match event {
        ProgramEvent::Failed(_) if is_excused() => condition.note_program(ProgramEvent::Stopped),
        ProgramEvent::Failed(_) => {
            after_failure();
            condition.note_program(event);
        }
        _ => condition.note_program(event),
    };
    Programs {
        commands: config.exec.clone(),
        is_candidate: config.is_candidate(),
        outlives: Box::new(outlives),
        after_setup: Box::new(after_setup),
        report: Box::new(report),
        entries: ports.condition().entries.clone(),
        lock,
    }
}

/// Starts the proxy, waits for the node to catch up, and runs the programs until it is time to
/// stop.
async fn supervise(
    config: &Resolved,
    signals: &mut Signals,
    joined: &Joined,
    serving: &Serving,
    programs: Programs,
    promotion: Option<tokio::task::JoinHandle<()>>,
) -> anyhow::Result<i32> {
    let (roles, ports, front) = (&joined.roles, &joined.roles.ports, &serving.front);
    front.start().await?;
    tokio::select! {
        () = first_sync::until_programs_may_start(config, joined) => {}
        () = signals.until_stop() => return Ok(0),
    }
    if config.exec.is_empty() {
        tokio::select! {
            given = super::binds::give(config) => given?,
            () = signals.until_stop() => return Ok(0),
        }
    }
    front.programs_start().await;
    super::announcer::ready(ports);
    if config.exec.is_empty() {
        tokio::select! {
            () = signals.until_stop() => serving.sleeper.ending.give_up(),
            () = serving.sleeper.ending.until_due() => {}
        }
        return Ok(0);
    }
    let has_caught_up = *ports.ready.borrow();
    if let Some(promotion) = promotion.filter(|_| has_caught_up && !config.skip_sync) {
        tokio::select! {
            ended = promotion => ended?,
            () = signals.until_stop() => return Ok(0),
        }
    }
    let history = ports.node.gates().history();
    ports.node.gates().programs_start_in(history);
    let supervisor = match ports.admission().release() {
        Some(_) => Supervisor::halted(programs),
        None => Supervisor::start(programs),
    };
    let supervisor = Arc::new(supervisor.context("start programs")?);
    let _ = joined.calls.supervisor.set(Arc::downgrade(&supervisor));
    let end = tokio::select! {
        end = run_programs(config, &supervisor, signals, joined, serving) => end,
        never = litefs_deploy::node::run(config, &serving.deploys, &supervisor) => match never {},
        never = restart_after_losses(&supervisor, ports.node.gates(), history) => match never {},
        never = roles.programs.follow(Arc::new(Supervised(supervisor.clone())), ports) => match never {},
    };
    tokio::task::spawn_blocking(move || supervisor.end_leftovers()).await?;
    end
}

/// Restarts the program whenever the history number changes. The proxy sends it nothing meanwhile.
async fn restart_after_losses(
    supervisor: &Arc<Supervisor>,
    gates: &Gates,
    mut known: u64,
) -> Infallible {
    let mut numbers = gates.watch_history();
    loop {
        // The sender lives as long as `gates`.
        known = (numbers.wait_for(|number| *number != known).await).map_or(known, |number| *number);
        tracing::warn!(
            "a failover has lost commits that the program could see, and that no client has seen: \
             the program restarts, because its memory may hold them"
        );
        let supervisor = supervisor.clone();
        // A panic is in the log.
        let _ = tokio::task::spawn_blocking(move || supervisor.restart(RESTART_GRACE)).await;
        gates.programs_start_in(known);
    }
}

/// Runs the programs until they have ended, or were told to.
async fn run_programs(
    config: &Resolved,
    supervisor: &Supervisor,
    signals: &mut Signals,
    joined: &Joined,
    serving: &Serving,
) -> anyhow::Result<i32> {
    let (roles, mut role) = (&joined.roles, joined.roles.ports.primary.subscribe());
    let signal = loop {
        tokio::select! {
            code = supervisor.wait() => return Ok(code?),
            signal = signals.recv() => {
                if asks_to_stop(signal) {
                    break signal;
                }
                supervisor.signal(signal);
            }
            () = serving.sleeper.ending.until_due() => return end_for_sleep(config, supervisor, joined, serving).await,
            // The new role may remove the cause of a program's failure, such as a read-only
            // database.
            Ok(()) = role.changed() => supervisor.hurry(),
        }
    };
    let began = Instant::now();
    serving.sleeper.ending.give_up();
    serving.deploys.before_stop().await;
    let _rest = roles.programs.finish_work_for_stop(&roles.ports).await;
    serving.hand_over_first(config, joined).await;
    if let Some(deploy) = &config.lease.election.deploy
        && !roles.ports.node.is_primary()
    {
        // A small primary needs a while for the writes that a migration has held. The proxy logs
        // those that it cuts off later.
        let until = began + deploy.stop_timeout / 2;
        let _ = tokio::time::timeout_at(until.into(), serving.front.outlast_writes()).await;
    }
    roles.programs.before_stop().await;
    // `shutdown` sends TERM. A second one makes many programs quit without saving.
    if signal != rustix::process::Signal::TERM && !supervisor.signal(signal) {
        return Ok(0);
    }
    let left = |all: Duration| {
        all.saturating_sub(began.elapsed() + LAST_HANDOFF)
            .max(RESTART_GRACE)
    };
    let grace =
        (config.lease.election.deploy.as_ref()).map_or(EXEC_GRACE, |it| left(it.stop_timeout));
    Ok(supervisor.shutdown(grace).await?)
}

/// Ends the programs of a node that falls asleep. A platform would start it again at once after
/// any code but 0.
async fn end_for_sleep(
    config: &Resolved,
    supervisor: &Supervisor,
    joined: &Joined,
    serving: &Serving,
) -> anyhow::Result<i32> {
    serving.deploys.begin_no_more().await;
    joined.roles.programs.before_stop().await;
    let deploy = config.lease.election.deploy.as_ref();
    (supervisor.shutdown(deploy.map_or(EXEC_GRACE, |it| it.stop_timeout))).await?;
    Ok(0)
}
