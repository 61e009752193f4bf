//! Binds the directories of `places` from the mount.
//!
//! INV-PLACE-1: a place shows its directory of the mount from before the node answers until it
//! ends, in each role. So the node creates that directory beside the mount, and needs no primary.
//! The placer leaves it there (`Invalidator::is_bound`).
//!
//! The image's files are another matter: they are changes of the cluster's data. So entries of
//! `exec` give them, and a failed release takes them back.

use std::ffi::OsString;
use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;

use anyhow::{Context as _, ensure};

use litefs_base::files::if_found;
use litefs_base::mounts::Place;
use litefs_config::{ExecCommand, Resolved};
use litefs_exec::{Programs, Supervisor};
use litefs_store::data_dir::DataDir;

/// See [`name_links`].
pub(crate) const LINK: &str = "litefs link";

/// Removes the bind mounts of a killed daemon, and creates both ends of each place.
pub(crate) fn prepare(config: &Resolved, data_dir: &DataDir) -> anyhow::Result<()> {
    let work_dir = std::env::current_dir();
    for place in &config.fuse.places {
        let context = || format!("prepare the place {}", place.path.display());
        litefs_fuse::clean_stale_mount(&place.path).with_context(context)?;
        crate::places::check_place(config, place, data_dir)?;
        let make = || {
            fs::create_dir_all(&place.path)?;
            if work_dir.as_ref().is_ok_and(|dir| *dir == place.path) {
                // This process may stand in the mount that has just gone.
                std::env::set_current_dir(&place.path)?;
            }
            make_dirs(&data_dir.files(), &place.name, &place.path.metadata()?)
        };
        make().with_context(context)?;
    }
    Ok(())
}

/// Creates a directory below `files` like that of the image. One that exists stays as it is.
fn make_dirs(files: &Path, name: &Path, image: &Metadata) -> anyhow::Result<()> {
    let (mut dir, last) = (files.to_owned(), files.join(name));
    for part in name {
        dir.push(part);
        if let Some(found) = if_found(dir.symlink_metadata())? {
            ensure!(
                found.is_dir(),
                "the mount has {} as a file or a link: start without this place, and move that away",
                dir.strip_prefix(files)?.display()
            );
            litefs_db::files::dirs::keep(&dir);
            continue;
        }
        // A kill must not leave the directory with another owner.
        let new = files.with_file_name("place.new");
        if_found(fs::remove_dir(&new))?;
        fs::create_dir(&new)?;
        let mode = match dir == last {
            true => lchown(&new, Some(image.uid()), Some(image.gid())).map(|()| image.mode())?,
            false => 0o755,
        };
        fs::set_permissions(&new, Permissions::from_mode(mode))?;
        rustix::fs::rename(&new, &dir)?;
    }
    Ok(())
}

pub(crate) fn bind(config: &Resolved, mount: &mut litefs_fuse::Mounted) -> anyhow::Result<()> {
    for Place { path, name } in &config.fuse.places {
        mount.bind(name, path).with_context(|| {
            let path = path.display();
            format!("bind the place {path}, which needs root with CAP_SYS_ADMIN")
        })?;
    }
    Ok(())
}

/// Returns the commands that give the image's files to the mount.
fn givers(config: &Resolved, if_primary: bool) -> Vec<ExecCommand> {
    let litefs = std::env::current_exe().map_or_else(|_| "litefs".into(), OsString::from);
    let giver = |place: &Place| ExecCommand {
        argv: vec![
            litefs.clone(),
            "link".into(),
            "--covered".into(),
            place.path.clone().into(),
            config.fuse.dir.join(&place.name).into(),
        ],
        if_primary,
        name: Some("places".to_owned()),
        ..ExecCommand::default()
    };
    config.fuse.places.iter().map(giver).collect()
}

/// Puts those commands before the first program of each node, and before the first of the primary.
pub(crate) fn add_givers(config: &mut Resolved) {
    let on_primary = (config.exec.iter()).position(|it| it.if_primary && !it.background);
    if let Some(index) = on_primary {
        let givers = givers(config, true);
        config.exec.splice(index..index, givers);
    }
    if on_primary != Some(0) && !config.exec.is_empty() {
        let givers = givers(config, false);
        config.exec.splice(..0, givers);
    }
}

/// Names the entries `litefs link` before any other. `litefs run --promote` waits for them, and none
/// of them can wait for that command.
pub(crate) fn name_links(config: &mut Resolved) {
    let is_link = |it: &&mut ExecCommand| matches!(&it.argv[..], [litefs, link, ..] if Path::new(litefs).ends_with("litefs") && link == "link");
    for entry in config.exec.iter_mut().take_while(is_link) {
        entry.name.get_or_insert_with(|| LINK.to_owned());
    }
}

/// Runs them on a node without `exec`.
pub(crate) async fn give(config: &Resolved) -> anyhow::Result<()> {
    if config.fuse.places.is_empty() {
        return Ok(());
    }
    let supervisor = Supervisor::start(Programs {
        commands: givers(config, false),
        is_candidate: true,
        outlives: Box::new(|| false),
        after_setup: Box::new(|| {}),
        report: Box::new(drop),
        entries: <_>::default(),
        lock: None,
    })?;
    if supervisor.wait().await? != 0 {
        tracing::error!("the places lack files of the image, until the next start gives them");
    }
    Ok(())
}
