//! The first phase: this process has the data directory, and no earlier program can write in it.

use std::fs::File;
use std::time::Duration;

use anyhow::Context;

use litefs_base::cache_note::CacheNote;
use litefs_base::chain;
use litefs_base::mounts::MountRecord;
use litefs_config::{Resolved, Role};
use litefs_exec::{Signals, asks_to_stop};
use litefs_store::data_dir::DataDir;
use litefs_store::original;
use litefs_writer_fencing::replace;
use litefs_writer_fencing::survivors::{self, Survivor};

/// How often to look whether programs that are waited for have ended.
const SURVIVOR_POLL: Duration = Duration::from_millis(200);

pub(crate) struct Claimed {
    pub(super) data_dir: DataDir,
    pub(super) outlived: Outlived,
    pub(super) cache_note: CacheNote,
    /// The keepers of this node's programs inherit this lock.
    pub(crate) programs_lock: Option<File>,
    lock: File,
}

/// Former mounts, and the programs that still have files of them open.
pub(super) struct Outlived {
    pub(super) mounts: Vec<MountRecord>,
    pub(super) programs: Vec<Survivor>,
}

impl Claimed {
    /// Returns `None` if the node is told to stop while it waits for programs.
    pub(crate) async fn start(
        config: &Resolved,
        signals: &mut Signals,
    ) -> anyhow::Result<Option<Claimed>> {
        litefs_adoption::adopt(config)?;
        let data_dir = open_data_dir(config)?;
        for mount in data_dir.mounts() {
            mount.abort_if_dead();
        }
        let lock = data_dir.lock()?;
        let programs = data_dir.wait_for_former_programs()?;
        let cache_note = data_dir.wait_for_former_guard()?;
        let mut former = data_dir.mounts();
        if let Some(stale) = DataDir::describe_mount(&config.fuse.dir, 0)
            && !former.iter().any(|m| m.mount_id == stale.mount_id)
        {
            former.push(stale);
        }
        prepare_mount_point(config)?;
        crate::places::check_witness(config, &data_dir)?;
        crate::places::check_data_dir(config)?;
        crate::places::check_mount_point(config, &data_dir)?;
        crate::places::check_volume(config, &data_dir)?;
        for place in &config.fuse.places {
            crate::places::check_place(config, place, &data_dir)?;
        }
        let outlived = cut_off_survivors(config, &data_dir, former, signals).await?;
        Ok(outlived.map(|outlived| Claimed {
            data_dir,
            outlived,
            cache_note,
            programs_lock: Some(programs),
            lock,
        }))
    }

    /// Lets another process have the data directory.
    pub(crate) fn stop(self) {
        drop(self.programs_lock);
        drop(self.lock);
    }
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
        litefs_db::files::owner::create_private(&root)
            .with_context(|| format!("create directory {} (data.dir)", root.display()))?;
        if is_shared {
            // A failure leads to the warning below.
            let _ = make_private_if_empty(&root);
        }
    }
    let files = root.join("files");
    litefs_db::files::owner::create_root(&files, is_shared)
        .with_context(|| format!("create directory {} (in data.dir)", files.display()))?;
    if litefs_db::files::owner::can_bypass_mount(&files) {
        tracing::warn!(
            "every user can change the databases' files past the mount: run `chmod 700 {}`",
            litefs_base::shell::word(&root)
        );
    }
    DataDir::open(&root)
}

/// Closes a new volume to other users. Platforms mount one with mode 755 or 777.
fn make_private_if_empty(dir: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let mut entries = std::fs::read_dir(dir)?;
    match entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
        true => std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)),
        false => Ok(()),
    }
}

/// Makes sure that no program of a former mount can write. Returns `None` if the node is told to
/// stop while it waits.
#[expect(clippy::disallowed_methods, reason = "polls another process")]
async fn cut_off_survivors(
    config: &Resolved,
    data_dir: &DataDir,
    mut mounts: Vec<MountRecord>,
    signals: &mut Signals,
) -> anyhow::Result<Option<Outlived>> {
    let files = data_dir.files();
    let mut waits = 0_u32;
    loop {
        let holders = |mounts: &[MountRecord]| {
            survivors::of_databases(survivors::find(mounts, &config.fuse.dir), &files)
        };
        let fresh: Vec<MountRecord> = mounts.iter().filter(|m| !m.is_cut_off).cloned().collect();
        let found = holders(&fresh);
        if waits == 0 && !found.is_empty() {
            // From then on no transaction begins on the files that these programs have open.
            tokio::time::sleep(litefs_fuse::KEEP_FILE_ATTRIBUTES).await;
        }
        // Not sooner, because the flags keep these programs from committing.
        replace::resume(&data_dir.fenced());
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
        let may_write = config.lease.role != Role::Replica;
        match replace::cut_off(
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
            Err(error @ replace::CutOffError::CannotFreeze { .. }) => {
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

/// Looks whether a mount can be made. That of a killed daemon stays until it can be: programs are
/// to find it or ours.
fn prepare_mount_point(config: &Resolved) -> anyhow::Result<()> {
    let dir = &config.fuse.dir;
    if !config.fuse.skip_unmount
        && litefs_fuse::is_stale_mount(dir)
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_new_volume_becomes_private_and_one_with_files_keeps_its_mode() {
        for (entry, wanted) in [("lost+found", 0o700), ("uploads", 0o755)] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
            std::fs::create_dir(dir.path().join(entry)).unwrap();
            super::make_private_if_empty(dir.path()).unwrap();
            let mode = dir.path().metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, wanted);
        }
    }
}
