//! The third phase: programs can open the databases, and their commits are captured.

use std::sync::Arc;

use anyhow::Context;

use super::{Claimed, Opened};
use crate::calls::Calls;
use crate::locks::Locks;
use litefs_base::chain;
use litefs_base::lag::Lag;
use litefs_base::mounts::MountRecord;
use litefs_config::{Passthrough, Resolved, Role};
use litefs_db::NodeContext;
use litefs_mount::LiteVolume;
use litefs_mount::watcher::{Running, Watcher};
use litefs_store::data_dir::DataDir;
use litefs_writer_fencing::last_writers::LastWriters;

pub(crate) struct Mounted {
    pub(super) locks: Locks,
    pub(super) calls: Arc<Calls>,
    pub(super) lag: Arc<Lag>,
    pub(super) watcher: Arc<Watcher>,
    /// A witness has no mount.
    mount: Option<litefs_fuse::Mounted>,
    /// Former mounts that are still in use, and then this one with its bind mounts.
    mounts: Vec<MountRecord>,
    former_count: usize,
    pub(super) connection: Option<u32>,
    watching: Option<Running>,
}

impl Mounted {
    pub(crate) fn start(
        config: &Resolved,
        claimed: &Claimed,
        opened: &Opened,
    ) -> anyhow::Result<Mounted> {
        let Opened {
            node,
            store,
            data_dir,
            ..
        } = opened;
        let lag = Arc::new(Lag::default());
        let watcher = Watcher::new(node.clone());
        let locks = Locks::choose(config);
        let calls = Calls::new(
            config,
            &locks,
            node.clone(),
            store.clone(),
            opened.socket_name.clone(),
        );
        let calls = Arc::new(calls);
        let volume = LiteVolume::new(
            node.clone(),
            store.clone(),
            watcher.clone(),
            lag.clone(),
            opened.survivors.clone(),
            data_dir.fenced(),
            config.fuse.list_virtual,
        )
        .with(opened.files.clone(), calls.clone());
        // The kernel serves the WALs of a fixed primary.
        if matches!(locks, Locks::Told(_)) && node.role.is_candidate {
            let _ = node.mount.guards_wals.set(());
        }
        let mount = || {
            crate::binds::prepare(config, data_dir)?;
            let _ = node.mount.bare.set(clear_mount_point(config)?);
            let mut mounted = litefs_fuse::mount(
                Arc::new(volume),
                &litefs_fuse::MountOptions {
                    mount_point: config.fuse.dir.clone(),
                    backing: data_dir.files(),
                    allow_other: config.fuse.allow_other,
                    passthrough: config.fuse.passthrough == Passthrough::Auto,
                    threads: usize::from(config.fuse.threads.get()),
                    user_space_locks: locks.are_served(),
                },
            )
            .inspect_err(|_| release_bare(node))?;
            crate::binds::bind(config, &mut mounted).inspect_err(|_| release_bare(node))?;
            anyhow::Ok(mounted)
        };
        let mount = (config.lease.role != Role::Witness)
            .then(mount)
            .transpose()?;
        let mut mounts = claimed.outlived.mounts.clone();
        let daemon = i32::try_from(std::process::id()).unwrap_or(0);
        let own = DataDir::describe_mount(&config.fuse.dir, daemon);
        let connection = own.as_ref().and_then(MountRecord::connection);
        let (former_count, binds) = (mounts.len(), config.fuse.places.iter());
        mounts.extend(own);
        mounts.extend(binds.filter_map(|place| DataDir::describe_mount(&place.path, daemon)));
        Ok(Mounted {
            locks,
            calls,
            lag,
            watcher,
            mount,
            mounts,
            former_count,
            connection,
            watching: None,
        })
    }

    /// Records the mount on disk, and starts the capture threads if this node can be the primary.
    pub(crate) fn watch(&mut self, config: &Resolved, opened: &Opened) -> anyhow::Result<()> {
        opened.data_dir.set_mounts(&self.mounts)?;
        if matches!(config.lease.role, Role::Primary | Role::Candidate) {
            let watching = self.watcher.start(opened.store.clone());
            self.watching = Some(watching.context("watch files")?);
        }
        if let Some(mounted) = &self.mount {
            tracing::info!(mount = %config.fuse.dir.display(), passthrough = mounted.passthrough(), "mounted");
        }

        Ok(())
    }

    /// Captures the remaining commits, closes the databases, and unmounts. Blocks.
    pub(crate) fn stop(mut self, opened: &Opened) -> anyhow::Result<()> {
        let Opened {
            node,
            store,
            data_dir,
            ..
        } = opened;
        node.mount.start.decide(false);
        let files_stopped = (opened.files.as_ref()).map_or(Ok(()), |files| files.stop());
        if let Some(watching) = self.watching {
            watching.stop();
        }
        let mut is_in_use = false;
        for db in store.all() {
            is_in_use |= db.replica().handles_in_mount() > 0;
            if let Err(error) = db.replica().close_for_unmount() {
                tracing::error!(db = %db.name(), error = chain(&error), "close");
            }
        }
        // A program with an open database would create its next journal in the bare directory. Its
        // commit would not be captured.
        if let Some(mounted) = self.mount
            && mounted.unmount(!is_in_use).context("unmount")?
        {
            self.mounts.truncate(self.former_count);
            data_dir.set_mounts(&self.mounts)?;
        } else if let Some(connection) = self.connection {
            let writers = LastWriters::of(node, &data_dir.fenced(), self.connection);
            let writers = writers.filter(|_| is_in_use);
            if self.locks.are_served() || opened.files.is_some() {
                // This process answers each close, so closing its own files in the mount would
                // deadlock.
                litefs_fuse::abort_connection(connection).context("end the mount")?;
            } else if writers.is_some() {
                // A program could otherwise open its database again, with a new wal-index. Where
                // this fails, the connection ends with the process.
                let _ = litefs_fuse::abort_connection(connection);
            }
            writers.inspect(LastWriters::end);
        }
        release_bare(node);
        *node.mount.invalidator.lock() = None;
        files_stopped.context("sync the replicated files")
    }
}

/// Makes room for a mount; programs make no files there before the result is released.
fn clear_mount_point(config: &Resolved) -> anyhow::Result<litefs_fuse::BareDir> {
    let dir = &config.fuse.dir;
    let bare = litefs_fuse::BareDir::hold(dir);
    if !config.fuse.skip_unmount
        && litefs_fuse::clean_stale_mount(dir)
            .with_context(|| format!("clean up the mount at {}", dir.display()))?
    {
        tracing::warn!(mount = %dir.display(), "removed the mount of a daemon that was killed");
    }
    if std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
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
