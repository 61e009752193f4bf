//! Runs the programs of `exec` once the node is ready, until it is time to stop.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use super::phases::Joined;
use crate::cluster::roles::Roles;
use crate::cluster::tasks::Elected;
use crate::config::Resolved;
use crate::exec::{Programs, Signals, Supervisor, asks_to_stop};

/// How long programs have to end after they were asked to.
const EXEC_GRACE: Duration = Duration::from_secs(30);

/// Returns the node's exit code, once a signal asks it to stop or its programs have ended.
pub(super) async fn run(
    config: &Resolved,
    signals: &mut Signals,
    joined: &Joined,
    front: &crate::proxy::Front,
    lock: Option<std::fs::File>,
) -> anyhow::Result<i32> {
    let Joined { roles, elected, .. } = joined;
    let programs = Programs {
        commands: config.exec.clone(),
        is_candidate: config.is_candidate(),
        outlives: match elected {
            Some(elected) => Box::new(elected.vote_is_needed()),
            None => Box::new(|| false),
        },
        after_setup: match elected {
            Some(elected) => Box::new(elected.after_setup()),
            None => Box::new(|| {}),
        },
        lock,
    };
    let promotion = elected.as_ref().and_then(Elected::promote);
    let asking = promotion
        .as_ref()
        .map(tokio::task::JoinHandle::abort_handle);
    let code = supervise(config, signals, roles, front, programs, promotion).await;
    if let Some(asking) = asking {
        asking.abort();
    }
    code
}

/// Waits for the node to be ready, runs the programs, and returns when it is time to stop.
async fn supervise(
    config: &Resolved,
    signals: &mut Signals,
    roles: &Roles,
    front: &crate::proxy::Front,
    programs: Programs,
    promotion: Option<tokio::task::JoinHandle<()>>,
) -> anyhow::Result<i32> {
    let ports = &roles.ports;
    let mut ready = ports.ready.subscribe();
    if !config.skip_sync {
        loop {
            tokio::select! {
                r = ready.wait_for(|r| *r) => { r?; break; }
                signal = signals.recv() => if asks_to_stop(signal) { return Ok(0); },
            }
        }
    }
    tracing::info!(primary = ports.node.is_primary(), "ready");
    front.start().await?;
    if config.exec.is_empty() {
        while !asks_to_stop(signals.recv().await) {}
        return Ok(0);
    }
    if let Some(mut promotion) = promotion.filter(|_| !config.skip_sync) {
        loop {
            tokio::select! {
                ended = &mut promotion => break ended?,
                signal = signals.recv() => if asks_to_stop(signal) { return Ok(0); },
            }
        }
    }
    let supervisor = Arc::new(Supervisor::start(programs).context("start programs")?);
    let end = tokio::select! {
        end = run_programs(&supervisor, signals, roles) => end,
        never = roles.programs.follow(&supervisor, ports.role.subscribe()) => match never {},
    };
    tokio::task::spawn_blocking(move || supervisor.end_leftovers()).await?;
    end
}

/// Runs the programs until they have ended, or were told to.
async fn run_programs(
    supervisor: &Supervisor,
    signals: &mut Signals,
    roles: &Roles,
) -> anyhow::Result<i32> {
    let mut role = roles.ports.role.subscribe();
    loop {
        tokio::select! {
            code = supervisor.wait() => return Ok(code?),
            signal = signals.recv() => {
                if asks_to_stop(signal) {
                    roles.programs.before_stop().await;
                }
                // `shutdown` sends TERM. A second one makes many programs quit without saving.
                let is_term = signal == rustix::process::Signal::TERM;
                if !is_term && !supervisor.signal(signal) && asks_to_stop(signal) {
                    return Ok(0);
                }
                if asks_to_stop(signal) {
                    return Ok(supervisor.shutdown(EXEC_GRACE).await?);
                }
            }
            // The new role may remove the cause of a program's failure, such as a read-only
            // database.
            Ok(()) = role.changed() => supervisor.hurry(),
        }
    }
}
