//! Starts and stops one node: its store, mount, API and programs.
//!
//! ```text
//! Claimed ─▶ Opened ─▶ Mounted ─▶ Joined ─▶ Serving ─▶ programs
//! ```
//! The `phases` stop in the opposite order, also when a later one fails to start. `routes` has the
//! handlers of the operator's API, and `proxied` implements the ports of the proxy.
//!
//! This crate knows all parts but the commands.

mod announcer;
mod api;
mod ask;
mod backups;
mod bare_dir;
mod binds;
mod calls;
mod checkup;
mod disk_watch;
mod diverged;
mod diverged_index;
mod drain;
mod encryption;
mod feed;
mod files;
mod first_sync;
mod fixed_primary;
mod incidents;
mod locks;
mod logs;
mod maintenance;
mod metrics;
mod originals;
mod output_watch;
mod phases;
mod places;
mod privileges;
mod programs;
mod proxied;
mod replacement;
mod reports;
mod restored_files;
mod restores;
mod room;
mod routes;
mod security;
mod sleep;
mod sqlite_locks;
mod state_watcher;
mod status;
mod traces;
mod upload;
mod usage;
mod verify;
mod voter_rooms;
mod warnings;

use std::time::Duration;

use anyhow::Context;

use litefs_config::Resolved;
use litefs_exec::Signals;
use phases::{Claimed, Joined, Listeners, Mounted, Opened, Serving};

/// Runs a node until it is told to stop or its program ends; returns the exit code.
///
/// # Errors
/// Whatever keeps the node from starting or running; `litefs_cmd::exit::code_of` maps it.
pub fn run(mut config: Resolved) -> anyhow::Result<i32> {
    // SAFETY: no other thread runs until the runtime is built.
    let secrets = unsafe { security::read(&config) }?;
    litefs_base::memory::tune_allocator();
    litefs_deploy::node::name_release(&mut config);
    binds::name_links(&mut config);
    binds::add_givers(&mut config);
    let has_programs = !config.exec.is_empty();
    let drop_privileges = move || {
        if let Err(error) = privileges::drop_unneeded(has_programs) {
            tracing::warn!(%error, "cannot drop the capabilities that the node does not need");
        }
    };
    drop_privileges();
    litefs_fuse::also_on_main_thread(drop_privileges);
    litefs_exec::reap_if_first_process().context("start the thread that reaps orphans")?;
    // Two even with one core: a task that waits for a lock must not stop Raft's heartbeats.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(2)
        .build()?;
    litefs_exec::raise_file_limit();
    let result = runtime.block_on(run_node(config, secrets));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

async fn run_node(config: Resolved, secrets: litefs_security::Files) -> anyhow::Result<i32> {
    let mut signals = Signals::install().context("install signal handlers")?;
    let Some(mut claimed) = Claimed::start(&config, &mut signals).await? else {
        return Ok(0);
    };
    let code = run_claimed(&config, secrets, &mut signals, &mut claimed).await;
    claimed.stop();
    code
}

async fn run_claimed(
    config: &Resolved,
    secrets: litefs_security::Files,
    signals: &mut Signals,
    claimed: &mut Claimed,
) -> anyhow::Result<i32> {
    let (opened, listeners) = Opened::start(config, secrets, claimed).await?;
    let preparing = async {
        opened.fill_from_backup().await?;
        anyhow::Ok(match opened.data_dir.cluster_id()? {
            Some(_) => config.clone(),
            None => sleep::with_stopped_peers(config).await,
        })
    };
    let config = &tokio::select! {
        biased;
        prepared = preparing => prepared?,
        () = signals.until_stop() => return Ok(0),
    };
    let mut mounted = Mounted::start(config, claimed, &opened)?;
    let joining = async {
        mounted.watch(config, &opened)?;
        Joined::start(config, &opened, &mounted).await
    };
    let (code, is_primary) = match joining.await {
        Ok(mut joined) => {
            let code = run_joined(config, signals, claimed, &mut joined, listeners).await;
            (code, joined.stop().await?)
        }
        Err(error) => (Err(error), opened.node.is_primary()),
    };
    let stopping = tokio::task::spawn_blocking(move || {
        mounted.stop(&opened)?;
        opened.stop(is_primary)
    });
    let stopped = stopping.await?;
    if let (Err(error), Err(_)) = (&code, &stopped) {
        tracing::error!(error = format!("{error:#}"), "the node has failed");
    }
    stopped.and(code)
}

async fn run_joined(
    config: &Resolved,
    signals: &mut Signals,
    claimed: &mut Claimed,
    joined: &mut Joined,
    listeners: Listeners,
) -> anyhow::Result<i32> {
    let exporter = traces::start(config, joined)?;
    let serving = Serving::start(config, joined, listeners);
    let deposed = fixed_primary::Deposed::default();
    let running = async {
        tokio::select! {
            biased;
            checked = fixed_primary::check(config, joined, &deposed) => checked?,
            () = signals.until_stop() => return Ok(0),
        }
        joined.run(config)?;
        tokio::spawn(announcer::serve_manager(joined.roles.ports.clone()));
        tokio::spawn(originals::retire(
            config.clone(),
            joined.roles.ports.clone(),
        ));
        let lock = claimed.programs_lock.take();
        programs::run(config, signals, joined, &serving, lock).await
    };
    let code = running.await;
    announcer::stopping();
    tracing::info!("stopping");
    serving.stop(config, joined).await;
    if let Some(exporter) = exporter {
        exporter.stop().await;
    }
    let barred = joined.elected.as_ref().and_then(|e| e.identity.barred());
    match barred.or_else(|| deposed.get().cloned()) {
        Some(why) => Err(anyhow::anyhow!(why)),
        None => code,
    }
}
