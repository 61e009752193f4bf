//! The second phase: the databases are recovered and open, and the session is on disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;

use super::{Claimed, Listeners};
use crate::backups::destination::Destination;
use crate::{encryption, security};
use litefs_base::chain;
use litefs_base::history::History;
use litefs_cluster::ports::LastRun;
use litefs_cluster::ports::STATIC_EPOCH;
use litefs_config::{Passthrough, Resolved, Role};
use litefs_db::log::{LogOptions, ltx_meta};
use litefs_db::{MountState, NodeContext, NodeRole, RoleState, Trust};
use litefs_net::{Dialer, LocalClients, listen};
use litefs_security::encryption::Keys;
use litefs_store::Store;
use litefs_store::data_dir::DataDir;
use litefs_writer_fencing::survivors::Survivors;

pub(crate) struct Opened {
    pub(crate) node: Arc<NodeContext>,
    pub(super) store: Arc<Store>,
    pub(crate) data_dir: DataDir,
    pub(super) dialer: Dialer,
    pub(super) survivors: Arc<Survivors>,
    pub(super) backup: Option<Arc<Destination>>,
    pub(super) last_run: LastRun,
    /// The name of the Unix socket of the API.
    pub(super) socket_name: String,
    pub(super) files: Option<Arc<litefs_files::Files>>,
}

/// A new fixed primary finds out here whether it may begin, and whether it has to be filled. Blocks.
fn open_backup(
    config: &Resolved,
    keys: &Keys,
    data_dir: &DataDir,
) -> anyhow::Result<Option<Destination>> {
    let backup = (config.data.backup.as_ref()).map(|it| Destination::open(it, keys, data_dir));
    if let Some(backup) = backup
        .as_ref()
        .filter(|_| config.lease.role == Role::Primary)
    {
        backup.plan_filling()?;
    }
    Ok(backup)
}

impl Opened {
    /// Also binds the node's port, so that a port in use is reported before a long recovery.
    pub(crate) async fn start(
        config: &Resolved,
        secrets: litefs_security::Files,
        claimed: &Claimed,
    ) -> anyhow::Result<(Opened, Listeners)> {
        let (data_dir, outlived) = (claimed.data_dir.clone(), &claimed.outlived);
        let role = config.lease.role;
        if role.is_elected() {
            let url = config.lease.advertise_url.to_string();
            litefs_cluster::stored_identity::check(
                &data_dir,
                &url,
                config.lease.election.if_copied,
            )?;
        }
        let keys = encryption::start(config.data.encryption_key_file.as_deref(), &data_dir)?;
        let backup = tokio::task::block_in_place(|| open_backup(config, &keys, &data_dir))?;
        let listener = listen(&config.http.addr, "http.addr").await?;
        tracing::info!(addr = %listener.local_addr()?, "http api");

        let last_session = data_dir.last_session();
        let last_run = crate::incidents::last_run(&data_dir, &last_session);
        // A former primary opens as one, to capture the last commits of its epoch.
        let opens_as_primary = match role {
            Role::Primary => true,
            Role::Replica | Role::Witness => false,
            Role::Candidate | Role::Follower => !last_session.is_replica,
        };
        let was_replica = opens_as_primary && last_session.is_dead_replica;
        let node = make_context(config, claimed, opens_as_primary, was_replica, keys.current)?;
        let security = security::start(secrets, config, &node)?;
        let local = LocalClients::beside(&listener)?;
        let survivors = Arc::<Survivors>::default();
        survivors.remember(&outlived.mounts, &outlived.programs);
        let was_cached = claimed.cache_note.is_set() && last_session.trust != Trust::CleanEnd;
        if was_cached {
            tracing::warn!(
                "the last daemon died while programs wrote to the kernel's cache, so all pages are \
                 compared; if fuse-guard was killed too or the power was lost, the last commits \
                 that were not synced are lost"
            );
        }
        let trust = match last_session.trust {
            _ if was_replica => Trust::Nothing,
            Trust::PageCache if was_cached => Trust::LogAndJournals,
            trust => trust,
        };
        let started = std::time::Instant::now();
        // A former primary has accepted its own epoch last. It may have seen a later one since.
        let own_epoch = (opens_as_primary && role.is_elected()).then(|| data_dir.accepted_epoch());
        let store = open_store(&node, trust, own_epoch.filter(|epoch| *epoch > 0)).await?;
        let backup = backup.map(|backup| backup.attach(&store, config.is_candidate()));
        let is_primary = role == Role::Primary;
        if opens_as_primary && !is_primary {
            store.settle_as_replicas();
            node.role.view.publish(RoleState::replica(node.epoch()));
        }
        let files = crate::files::open(config, (&node, &store), &data_dir, last_session.trust)?;
        store.finish_syncs();
        data_dir.begin_session(is_primary, !store.has_broken())?;
        (claimed.cache_note.set(false)).context("reset the file `cache` in data.dir")?;
        node.role.was_replica.store(false, Ordering::Release);
        tracing::info!(
            databases = store.all().len(),
            elapsed_ms = started.elapsed().as_millis(),
            ?trust,
            memory_mib = node.memory.bytes() >> 20,
            "databases are open"
        );

        store.start_survey();
        if !is_primary {
            let store = store.clone();
            tokio::task::spawn_blocking(move || store.look_for_local(std::path::Path::new("")));
        }

        Ok((
            Opened {
                backup,
                files,
                survivors,
                last_run,
                socket_name: local.name.clone(),
                node,
                store,
                data_dir,
                dialer: Dialer::Node(security.clone()),
            },
            Listeners {
                port: listener,
                local,
                security,
            },
        ))
    }

    /// Fills a fixed primary from its backup at its first start. An elected cluster does that when
    /// it begins (`cluster::membership::bootstrap`).
    pub(crate) async fn fill_from_backup(&self) -> anyhow::Result<()> {
        let backup = self.backup.clone();
        let Some(backup) = backup.filter(|it| self.node.is_primary() && it.is_filling()) else {
            return Ok(());
        };
        let store = self.store.clone();
        tokio::task::spawn_blocking(move || backup.fill(&store)).await?
    }

    /// Syncs every database, and records a clean end. Blocks.
    ///
    /// Call it only after `Mounted::stop` has closed the databases. Without it, the next start
    /// recovers as after a crash.
    pub(crate) fn stop(self, is_primary: bool) -> anyhow::Result<()> {
        let Opened {
            node,
            store,
            data_dir,
            ..
        } = self;
        let mut is_clean = true;
        for db in store.all() {
            // The next start shows the whole log in any case.
            let shown = db.replica().show_all().and_then(|()| db.gate().save());
            if let Err(error) = shown.and(db.maintenance().persist(true)) {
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
    }
}

fn make_context(
    config: &Resolved,
    claimed: &Claimed,
    is_primary: bool,
    was_replica: bool,
    key: Option<litefs_security::encryption::Key>,
) -> anyhow::Result<Arc<NodeContext>> {
    let (role, data_dir) = (config.lease.role, &claimed.data_dir);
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
    plain.dirs.places.clone_from(&config.fuse.places);
    if config.lease.election.deploy.is_some() {
        (plain.hooks.savepoint).open(data_dir.deploy().join("savepoint"));
    }
    if let Some(section) = &config.fuse.files {
        let _ = plain.hooks.section.set(section.clone());
    }
    let view = plain.role.view;
    view.publish(match is_primary {
        true => RoleState::primary(data_dir.epoch()),
        false => RoleState::replica(data_dir.epoch()),
    });
    Ok(Arc::new(NodeContext {
        role: NodeRole {
            view,
            is_candidate: role == Role::Candidate,
            forwards_writes: config.write_forwarding.is_on(),
            was_primary: AtomicBool::new(data_dir.was_primary()),
            was_replica: AtomicBool::new(was_replica),
            ..NodeRole::default()
        },
        mount: MountState {
            passthrough: AtomicBool::new(config.fuse.passthrough == Passthrough::Auto),
            has_programs_on_replicas: match config.exec.last() {
                Some(program) => !program.if_primary,
                None => config.proxy.is_some() || config.write_forwarding.is_on(),
            },
            replica_wal: config.fuse.replica_wal,
            cache_note: Some(claimed.cache_note.clone()),
            keeps_wals_uncached: role == Role::Primary && config.durability.is_none(),
            start: litefs_base::latch::Latch::new(role == Role::Primary),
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
        memory: litefs_base::memory::Budget::of_setting(config.data.memory_bytes),
        hostname: match role {
            Role::Replica => litefs_config::os_hostname(),
            _ => config.lease.hostname.clone(),
        },
        ..plain
    }))
}

/// Opens and recovers the databases. Commits that the last run did not capture are logged in
/// `own_epoch`: in a later epoch they could win a takeover against confirmed ones (INV-TAKEOVER-2).
async fn open_store(
    node: &Arc<NodeContext>,
    trust: Trust,
    own_epoch: Option<u64>,
) -> anyhow::Result<Arc<Store>> {
    let before = node.role.now();
    (node.role.view).publish(own_epoch.map_or(before, RoleState::primary));
    let opening = node.clone();
    let opened = tokio::task::spawn_blocking(move || Store::open(opening, trust)).await?;
    node.role.view.publish(before);
    Ok(Arc::new(opened.context("open databases")?))
}
