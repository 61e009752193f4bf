//! Starts and stops one node: its store, mount, API and programs.
//!
//! A starting node locks the data directory, removes a dead mount, opens every database, and
//! mounts. It then follows or serves, and runs the programs once it has caught up. A stopping node
//! ends the programs and the API, captures the remaining commits, unmounts, and syncs.

mod api;
mod bare_dir;
mod diverged;
mod encryption;
mod metrics;
mod privileges;
mod proxied;
mod security;
mod status;
mod upkeep;
mod upload;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{broadcast, oneshot, watch};

use crate::api::{HttpDial, Server};
use crate::base::chain;
use crate::base::history::History;
use crate::base::lag::Lag;
use crate::cluster::fetch::Lent;
use crate::cluster::ports::{Ports, STATIC_EPOCH};
use crate::cluster::primary_programs::PrimaryPrograms;
use crate::cluster::roles::Roles;
use crate::cluster::tasks::Elected;
use crate::config::{Passthrough, Resolved, Role};
use crate::db::log::{LogOptions, ltx_meta};
use crate::db::{MountState, NodeContext, NodeRole, Trust};
use crate::exec::{Programs, Signals, Supervisor, asks_to_stop};
use crate::mount::LiteVolume;
use crate::mount::watcher::Watcher;
use crate::net::{LocalClients, listen};
use crate::replication::receive::{ReceiveConfig, Receiver};
use crate::replication::replicas::Replicas;
use crate::replication::send::{SendConfig, Sender};
use crate::store::data_dir::DataDir;
use crate::store::{Store, original};
use crate::survivors::{self, MountRecord, Survivor};
use crate::write_forwarding::{Borrower, Lender, Tenure};
use api::Api;

/// How long programs have to end after they were asked to.
const EXEC_GRACE: Duration = Duration::from_secs(30);
/// How long a node that elects its primary waits at first before it connects to it again.
const ELECTED_RECONNECT: Duration = Duration::from_millis(20);
/// How long programs have, when the node stops, to end their transactions in databases that it has on loan.
const GIVE_BACK: Duration = Duration::from_secs(3);
/// How long a primary that stops keeps its port open after the handoff. Proxies that still forward
/// to it get a refusal and try the new primary; a closed connection would leave the write in doubt.
const LINGER: Duration = Duration::from_millis(500);

/// Runs a node until it is told to stop or its program ends; returns the exit code.
///
/// # Errors
/// Whatever keeps the node from starting or running; `crate::exit::code_of` maps it.
pub fn run(config: Resolved) -> anyhow::Result<i32> {
    // SAFETY: the process has one thread until the runtime is built.
    let secrets = unsafe { security::read(&config) }?;
    if let Err(error) = privileges::drop_unneeded(!config.exec.is_empty()) {
        tracing::warn!(%error, "cannot drop the capabilities that the node does not need");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(2)
        .build()?;
    crate::exec::raise_file_limit();
    let result = runtime.block_on(run_node(config, secrets));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

async fn run_node(
    config: Resolved,
    secrets: Option<crate::security::Files>,
) -> anyhow::Result<i32> {
    let mut signals = Signals::install().context("install signal handlers")?;
    let role = config.lease.role;
    let data_dir = open_data_dir(&config)?;
    for mount in data_dir.mounts() {
        mount.abort_if_dead();
    }
    let _lock = data_dir.lock()?;
    let programs = data_dir.wait_for_former_programs()?;
    let mut former = data_dir.mounts();
    if let Some(stale) = DataDir::describe_mount(&config.fuse.dir, 0)
        && !former.iter().any(|m| m.mount_id == stale.mount_id)
    {
        former.push(stale);
    }
    prepare_mount_point(&config)?;
    let Some(outlived) = cut_off_survivors(&config, &data_dir, former, &mut signals).await? else {
        return Ok(0);
    };
    let key = encryption::start(config.data.encryption_key_file.as_deref(), &data_dir)?;
    let listener = listen(&config.http.addr, "http.addr").await?;
    tracing::info!(addr = %listener.local_addr()?, "http api");

    let last_session = data_dir.last_session();
    // Who is to be elected first finds what its last tenure left behind.
    let opens_as_primary = match role {
        Role::Primary => true,
        Role::Replica | Role::Witness => false,
        Role::Candidate | Role::Follower => !last_session.is_replica,
    };
    let was_replica = opens_as_primary && last_session.is_dead_replica;
    let node = make_context(&config, &data_dir, opens_as_primary, was_replica, key)?;
    let dialer = security::start(secrets, &config, &node)?;
    let local = LocalClients::beside(&listener, &dialer)?;
    node.mount
        .survivors
        .remember(&outlived.mounts, &outlived.programs);
    let trust = match node.role.was_replica.load(Ordering::Acquire) {
        true => Trust::Nothing,
        false => last_session.trust,
    };
    let started = std::time::Instant::now();
    let store = {
        let node = node.clone();
        let opened = tokio::task::spawn_blocking(move || Store::open(node, trust)).await?;
        Arc::new(opened.context("open databases")?)
    };
    let is_primary = role == Role::Primary;
    if opens_as_primary && !is_primary {
        store.settle_as_replicas();
        node.role.is_primary.store(false, Ordering::Release);
    }
    data_dir.begin_session(is_primary, !store.has_broken())?;
    node.role.was_replica.store(false, Ordering::Release);
    tracing::info!(
        databases = store.all().len(),
        elapsed_ms = started.elapsed().as_millis(),
        ?trust,
        "databases are open"
    );

    if !is_primary {
        let store = store.clone();
        tokio::task::spawn_blocking(move || store.look_for_local(std::path::Path::new("")));
    }

    let lag = Arc::new(Lag::default());
    let watcher = Watcher::new(node.clone());
    let volume = LiteVolume::new(
        node.clone(),
        store.clone(),
        watcher.clone(),
        lag.clone(),
        config.fuse.list_virtual,
    );
    let mount = || {
        let _ = node.mount.bare.set(clear_mount_point(&config)?);
        let mounted = fuse::mount(
            Arc::new(volume),
            &fuse::MountOptions {
                mount_point: config.fuse.dir.clone(),
                backing: data_dir.files(),
                allow_other: config.fuse.allow_other,
                passthrough: config.fuse.passthrough == Passthrough::Auto,
                threads: usize::from(config.fuse.threads.get()),
                user_space_locks: config.forwards_writes,
            },
        )
        .inspect_err(|_| release_bare(&node))?;
        anyhow::Ok(mounted)
    };
    let mounted = (role != Role::Witness).then(mount).transpose()?;
    let mut mounts = outlived.mounts;
    let daemon = i32::try_from(std::process::id()).unwrap_or(0);
    let own = DataDir::describe_mount(&config.fuse.dir, daemon);
    let connection = own.as_ref().and_then(MountRecord::connection);
    mounts.extend(own);
    data_dir.set_mounts(&mounts)?;
    let watching = if is_primary || role == Role::Candidate {
        Some(watcher.start(store.clone()).context("watch files")?)
    } else {
        None
    };
    if let Some(mounted) = &mounted {
        tracing::info!(mount = %config.fuse.dir.display(), passthrough = mounted.passthrough(), "mounted");
    }

    let ports = Ports::new(
        node.clone(),
        store.clone(),
        data_dir.clone(),
        lag,
        dialer.clone(),
        config.lease.databases.clone(),
    )?;
    let (events, _) = broadcast::channel(1024);
    let replicas = Replicas::new(node.history.clone());
    let hostname = node.hostname.clone();
    let sender = Sender::new(
        ports.clone(),
        replicas.clone(),
        SendConfig {
            hostname: hostname.clone(),
            ..SendConfig::default()
        },
    );
    let _ = node.hooks.on_diverged.set(diverged::teller(events.clone()));
    tokio::spawn(api::publish_roles(
        ports.clone(),
        events.clone(),
        hostname.clone(),
    ));
    let _ = node.hooks.on_position.set(api::tx_events(events.clone()));
    let (target, targets) = watch::channel(None);
    let roles = Roles::new(
        ports.clone(),
        watcher.clone(),
        PrimaryPrograms::new(&config.exec),
    );
    let elected = match role.is_elected() {
        true => {
            let (roles, replicas, target) = (roles.clone(), replicas.clone(), target.clone());
            Some(Elected::start(&config, &data_dir, roles, replicas, target).await?)
        }
        false => None,
    };
    let lender = Lender::new(roles.clone(), tenure_of(&node, elected.as_ref()));
    let borrower = Borrower::new(roles.clone(), lender.clone(), target.clone());
    let _ = roles.loans.set(borrower.clone());
    let _ = node.hooks.loans.set(borrower.clone());
    let for_winner = elected.as_ref().map(|_| {
        let config = SendConfig {
            hostname: hostname.clone(),
            ..SendConfig::default()
        };
        let readers = Replicas::new(node.history.clone());
        Sender::new(Arc::new(Lent(ports.clone())), readers, config)
    });
    let api = Arc::new(Api {
        ports: ports.clone(),
        hostname: hostname.clone(),
        is_candidate: config.is_candidate(),
        mount: config.fuse.dir.clone(),
        replicas: replicas.clone(),
        events,
        election: elected.as_ref().map(Elected::election),
        tenure: tenure_of(&node, elected.as_ref()),
        target: target.subscribe(),
    });
    let desk = status::Desk::new(
        &config,
        hostname.clone(),
        ports.clone(),
        replicas.clone(),
        elected.as_ref().map(Elected::election),
    );
    let fixed_primary = is_primary.then(|| desk.me.clone());
    let front = crate::proxy::Front::new(
        Arc::new(proxied::Proxied {
            programs: roles.programs.clone(),
            ports: ports.clone(),
            election: elected.as_ref().map(Elected::election),
            target: target.subscribe(),
        }),
        config.proxy.as_ref(),
        &dialer,
    );
    let server = Server::new(api, sender.clone(), for_winner)
        .with_forwarded(front.clone())
        .with_net(dialer.clone(), local);
    let (stop_http, http_stopped) = oneshot::channel::<()>();
    let http = {
        let lost = crate::api::lost::router(Arc::new(diverged::Lost(ports.clone())));
        let desk = crate::api::status::router(Arc::new(desk));
        let mut router = server
            .router()
            .merge(desk)
            .merge(lost)
            .merge(crate::api::loans::router(lender.clone()))
            .merge(front.router());
        if let Some(elected) = &elected {
            router = router.merge(crate::api::cluster::router(elected.api(), dialer.clone()));
        } else {
            router = router.merge(crate::api::cluster::static_router(fixed_primary));
        }
        tokio::spawn(async move {
            server
                .serve(listener, router, async { drop(http_stopped.await) })
                .await
        })
    };
    let mut receiving = None;
    if !is_primary && role != Role::Witness {
        let receiver = Receiver::new(
            ports.clone(),
            Arc::new(HttpDial {
                dialer,
                ..HttpDial::default()
            }),
            ReceiveConfig {
                hostname,
                reconnect_delay: match role.is_elected() {
                    true => config.lease.reconnect_delay.min(ELECTED_RECONNECT),
                    false => config.lease.reconnect_delay,
                },
                ..ReceiveConfig::default()
            },
        );
        receiving = Some(tokio::spawn(receiver.run(targets)));
        if role == Role::Replica {
            target.send_replace(Some(config.lease.advertise_url.to_string()));
        }
    }
    let guard_of_lease = elected.as_ref().map(Elected::run).transpose()?;
    let (stop_upkeep, upkeep_stopped) = std::sync::mpsc::channel::<()>();
    let upkeep = {
        let store = store.clone();
        let pace = config.data.retention_monitor_interval;
        let attendance = upkeep::Attendance {
            node: node.clone(),
            data_dir: data_dir.clone(),
            replicas,
            written_ms: i64::MIN,
        };
        let below = bare_dir::Below::new(node.clone());
        std::thread::Builder::new()
            .name("upkeep".into())
            .spawn(move || upkeep::run(&store, pace, attendance, below, &upkeep_stopped))?
    };

    let programs = Programs {
        commands: config.exec.clone(),
        is_candidate: config.is_candidate(),
        outlives: match &elected {
            Some(elected) => Box::new(elected.vote_is_needed()),
            None => Box::new(|| false),
        },
        after_setup: match &elected {
            Some(elected) => Box::new(elected.after_setup()),
            None => Box::new(|| {}),
        },
        lock: Some(programs),
    };
    let promotion = elected.as_ref().and_then(Elected::promote);
    let asking = promotion
        .as_ref()
        .map(tokio::task::JoinHandle::abort_handle);
    let code = supervise(&config, &mut signals, &roles, &front, programs, promotion).await;
    if let Some(asking) = asking {
        asking.abort();
    }

    tracing::info!("stopping");
    let borrowing = borrower.stopped.clone();
    let given_back = tokio::task::spawn_blocking(move || borrower.stop());
    if tokio::time::timeout(GIVE_BACK, given_back).await.is_err() {
        tracing::warn!("programs are still in transactions on borrowed databases");
    }
    let clients = tokio::spawn(front.stop());
    if let Some(elected) = &elected {
        let was_primary = node.is_primary();
        elected.leave().await;
        if was_primary && !node.is_primary() && config.proxy.is_some() {
            tokio::time::sleep(LINGER).await;
        }
    }
    drop(target);
    sender.close();
    let _ = stop_http.send(());
    // Those that were cut off are in the log.
    let _ = clients.await;
    if let Err(error) = http.await {
        tracing::warn!(%error, "http server");
    }
    if let Some(guard) = guard_of_lease {
        guard.stop();
    }
    let is_primary = node.is_primary();
    if let Some(elected) = &elected {
        elected.shutdown().await;
    }
    if let Some(receiving) = receiving {
        receiving.abort();
    }
    borrowing.cancel();
    drop(stop_upkeep);
    let ended = tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        lender.stop();
        if upkeep.join().is_err() {
            tracing::error!("the upkeep thread panicked");
        }
        if let Some(watching) = watching {
            watching.stop();
        }
        let mut is_in_use = false;
        for db in store.all() {
            is_in_use |= db.handles_in_mount() > 0;
            if let Err(error) = db.close_for_unmount() {
                tracing::error!(db = %db.name(), error = chain(&error), "close");
            }
        }
        // Who has a database open would make its next journal in the bare directory, and commit where nobody sees it.
        if let Some(mounted) = mounted
            && mounted.unmount(!is_in_use).context("unmount")?
        {
            mounts.pop();
            data_dir.set_mounts(&mounts)?;
        } else if node.role.forwards_writes
            && let Some(connection) = connection
        {
            // Locks are ours to serve, and closing what we have open there would wait for us.
            fuse::abort_connection(connection).context("end the mount")?;
        }
        release_bare(&node);
        *node.mount.invalidator.lock() = None;
        let mut is_clean = true;
        for db in store.all() {
            if let Err(error) = db.persist(true) {
                is_clean = false;
                tracing::error!(db = %db.name(), error = chain(&error), "cannot write down the state");
            }
        }
        if store.has_broken() {
            data_dir.begin_session(is_primary, false)?;
        } else if is_clean {
            data_dir.end_session(is_primary)?;
        }
        drop(node.mount.guard.lock().take());
        Ok(())
    })
    .await?;
    ended?;
    code
}

/// Opens the data directory. At the first start it takes over the databases of LiteFS 0.5.
fn open_data_dir(config: &Resolved) -> anyhow::Result<DataDir> {
    let (dir, is_shared) = (&config.data.dir, config.fuse.allow_other);
    if original::awaits_adoption(dir)? {
        // This fails while LiteFS still serves the mount.
        prepare_mount_point(config)?;
        original::adopt(dir, is_shared)?;
    }
    let root = original::data_root(dir)?;
    if !config.fuse.dir.starts_with(&root) {
        crate::db::files::owner::create_private(&root)
            .with_context(|| format!("create directory {} (data.dir)", root.display()))?;
    }
    let files = root.join("files");
    crate::db::files::owner::create_root(&files, is_shared)
        .with_context(|| format!("create directory {} (in data.dir)", files.display()))?;
    if crate::db::files::owner::can_bypass_mount(&files) {
        tracing::warn!(
            "every user can change the databases' files past the mount: run `chmod 700 {}`",
            root.display()
        );
    }
    DataDir::open(&root)
}

/// Says in which epoch this node may act as the primary.
fn tenure_of(node: &Arc<NodeContext>, elected: Option<&Elected>) -> Tenure {
    if let Some(elected) = elected {
        let election = elected.election();
        return Arc::new(move |seen| election.open_tenure(seen));
    }
    let node = node.clone();
    Arc::new(move |_| {
        node.is_primary()
            .then(|| node.role.epoch.load(Ordering::Acquire))
    })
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
            // What a program failed for, such as a database that it cannot write, may be over.
            Ok(()) = role.changed() => supervisor.hurry(),
        }
    }
}

/// Who still has files of former mounts open.
struct Outlived {
    mounts: Vec<MountRecord>,
    programs: Vec<Survivor>,
}

/// Sees to it that no program writes to databases unseen; nothing if it is told to stop while it waits.
async fn cut_off_survivors(
    config: &Resolved,
    data_dir: &DataDir,
    mut mounts: Vec<MountRecord>,
    signals: &mut Signals,
) -> anyhow::Result<Option<Outlived>> {
    survivors::resume(&data_dir.fenced());
    let files = data_dir.files();
    let mut waits = 0_u32;
    loop {
        let holders = |mounts: &[MountRecord]| {
            survivors::of_databases(survivors::find(mounts, &config.fuse.dir), &files)
        };
        let fresh: Vec<MountRecord> = mounts.iter().filter(|m| !m.is_cut_off).cloned().collect();
        let found = holders(&fresh);
        if found.is_empty() {
            let programs = holders(&mounts);
            mounts.retain(|m| m.is_cut_off);
            if programs.is_empty() {
                mounts.clear();
            }
            return Ok(Some(Outlived { mounts, programs }));
        }
        let list: Vec<String> = found.iter().map(ToString::to_string).collect();
        let list = list.join(", ");
        if waits == 0 {
            // From then on no transaction begins on the files that these programs have open.
            tokio::time::sleep(fuse::KEEP_FILE_ATTRIBUTES).await;
        }
        let may_write = config.lease.role != Role::Replica;
        match survivors::cut_off(
            &found,
            &files,
            &data_dir.tmp(),
            &data_dir.fenced(),
            may_write,
        ) {
            Ok(()) => {
                tracing::error!(
                    programs = list,
                    "programs have databases open through the mount of a daemon that ended; their \
                     commits are kept, and their descriptors are cut off: restart them"
                );
                for mount in &mut mounts {
                    mount.is_cut_off = true;
                }
                data_dir.set_mounts(&mounts)?;
                return Ok(Some(Outlived {
                    mounts,
                    programs: found,
                }));
            }
            Err(error @ survivors::CutOffError::CannotFreeze { .. }) => {
                if waits.is_multiple_of(50) {
                    tracing::error!(
                        programs = list,
                        error = chain(&error),
                        "programs have databases open through the mount of a daemon that ended, and could write to them \
                         unseen; waiting for them to end: stop them"
                    );
                }
            }
            Err(error) => return Err(error).context("cut off programs of a former mount"),
        }
        waits += 1;
        tokio::select! {
            () = tokio::time::sleep(SURVIVOR_POLL) => {}
            signal = signals.recv() => if asks_to_stop(signal) { return Ok(None); },
        }
    }
}

/// How often to look whether programs that are waited for have ended.
const SURVIVOR_POLL: Duration = Duration::from_millis(200);

fn make_context(
    config: &Resolved,
    data_dir: &DataDir,
    is_primary: bool,
    was_replica: bool,
    key: Option<crate::encryption::Key>,
) -> anyhow::Result<Arc<NodeContext>> {
    let role = config.lease.role;
    if role == Role::Primary {
        data_dir.set_was_primary(true)?;
        if data_dir.cluster_id()?.is_none() {
            data_dir.set_cluster_id(&format!("LFSC{:016X}", rand::random::<u64>()))?;
        }
        if data_dir.epoch() == 0 {
            data_dir.set_epoch(STATIC_EPOCH)?;
        }
    }
    let mut log_options = LogOptions::new(ltx_meta);
    log_options.key = key;
    log_options.segment_bytes = config.data.segment_size_bytes;
    log_options.retention_age = config.data.retention.unwrap_or(Duration::MAX);
    log_options.retention_bytes = config.data.retention_size_bytes.unwrap_or(u64::MAX);
    let mount = &config.fuse.dir;
    let real_mount = mount.canonicalize().or_else(|_| {
        // That of a killed daemon answers nothing.
        let dir = mount.parent().unwrap_or(mount).canonicalize()?;
        Ok::<_, std::io::Error>(dir.join(mount.file_name().unwrap_or_default()))
    });
    let mut plain = NodeContext::new(data_dir.files(), data_dir.metas(), mount.clone());
    if let Ok(real_mount) = real_mount {
        plain.dirs.real_mount = real_mount;
    }
    Ok(Arc::new(NodeContext {
        role: NodeRole {
            is_primary: AtomicBool::new(is_primary),
            is_candidate: role == Role::Candidate,
            forwards_writes: config.forwards_writes,
            was_primary: AtomicBool::new(data_dir.was_primary()),
            was_replica: AtomicBool::new(was_replica),
            epoch: AtomicU64::new(data_dir.epoch()),
            ..NodeRole::default()
        },
        mount: MountState {
            passthrough: AtomicBool::new(config.fuse.passthrough == Passthrough::Auto),
            replica_wal: config.fuse.replica_wal,
            ..MountState::default()
        },
        node_id: match role.is_elected() {
            true => data_dir.node_id()?,
            false => rand::random(),
        },
        history: Arc::new(History::new(
            config
                .data
                .retention
                .filter(|_| !config.data.retain_without_replicas),
            data_dir.replicas_seen_ms(),
        )),
        log_options,
        hostname: match role {
            Role::Replica => os_hostname(),
            _ => config.lease.hostname.clone(),
        },
        ..plain
    }))
}

/// Looks whether a mount can be made. That of a killed daemon stays until it can be: programs are to find it or ours.
fn prepare_mount_point(config: &Resolved) -> anyhow::Result<()> {
    let dir = &config.fuse.dir;
    if !config.fuse.skip_unmount
        && fuse::is_stale_mount(dir)
            .with_context(|| format!("clean up the mount at {}", dir.display()))?
    {
        return Ok(());
    }
    if dir.metadata().is_ok_and(|m| !m.is_dir()) {
        anyhow::bail!(
            "fuse.dir {} is not a directory; move it away, or set another fuse.dir",
            dir.display()
        );
    }
    std::fs::create_dir_all(dir)
        .with_context(|| format!("create mount point {} (fuse.dir)", dir.display()))?;
    Ok(())
}

/// Makes room for a mount; programs make no files there before the result is released.
fn clear_mount_point(config: &Resolved) -> anyhow::Result<fuse::BareDir> {
    let dir = &config.fuse.dir;
    let bare = fuse::BareDir::hold(dir);
    if !config.fuse.skip_unmount
        && fuse::clean_stale_mount(dir)
            .with_context(|| format!("clean up the mount at {}", dir.display()))?
    {
        tracing::warn!(mount = %dir.display(), "removed the mount of a daemon that was killed");
    }
    let hidden: Vec<_> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
        .collect();
    let databases: Vec<String> = hidden
        .iter()
        .filter(|entry| crate::base::files::is_database(&entry.path()))
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    if !databases.is_empty() {
        tracing::error!(
            mount = %dir.display(), databases = databases.join(", "),
            "databases were made in the mount point while nothing was mounted, and are hidden \
             now: stop litefs, move them away, and restore their contents with `litefs import` or \
             by hand"
        );
    } else if !hidden.is_empty() {
        tracing::warn!(mount = %dir.display(), "the mount point is not empty; its contents are hidden while litefs runs");
    }
    Ok(bare)
}

/// Lets programs write the directory below the mount, and remove it.
fn release_bare(node: &NodeContext) {
    if let Some(bare) = node.mount.bare.get() {
        bare.release();
    }
}

fn os_hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}
