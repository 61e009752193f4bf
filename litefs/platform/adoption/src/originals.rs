//! Moves the originals aside, so that the old image fails instead of serving old rows.
//!
//! | the top of the volume has | the originals are |
//! |---|---|
//! | neither of the names below | at the top |
//! | `.litefs-moving` | on their way into that directory |
//! | only `.litefs-adopted` | in `before-litefs`, unless the user has removed that |

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::note::{Adopted, Note};
use crate::survey::{digest, is_users};
use litefs_base::files::if_found;
use litefs_base::shell::word;
use litefs_config::{Resolved, Volume};

pub(crate) const BEFORE: &str = "before-litefs";
pub(crate) const MARKER: &str = ".litefs-adopted";
const MOVING: &str = ".litefs-moving";
/// Its directory does not exist, so no program can create a database through the link.
const NOWHERE: &str = "/moved-into-litefs/run-litefs-leave-to-go-back";
const MARKER_TEXT: &str = "litefs has adopted the data of this volume, and does not adopt it again \
    while this file exists.\nThe originals are in before-litefs. `litefs leave` gives plain files back.\n";

/// Returns whether the top of a volume no longer has its originals. It holds no data then, also
/// for a node that has lost its data directory.
pub(crate) fn are_retired(volume: &Volume) -> bool {
    [MARKER, MOVING]
        .iter()
        .any(|name| volume.dir.join(name).exists())
}

/// Fails if a program has used the volume without litefs since the adoption (INV-VOLUME-4).
pub(crate) fn check_unchanged(
    config: &Resolved,
    volume: &Volume,
    adopted: &Adopted,
) -> anyhow::Result<()> {
    let is_file = |name| {
        volume
            .dir
            .join(name)
            .symlink_metadata()
            .is_ok_and(|it| it.is_file())
    };
    let is_unchanged = match are_retired(volume) {
        true => volume.dir.join(MOVING).exists() || !adopted.databases.iter().any(is_file),
        false => digest(&volume.dir)?.is_none_or(|now| now == adopted.digest),
    };
    ensure!(
        is_unchanged,
        "the files in {dir} have changed since this node adopted them, so there are two versions. \
         To go on with those files, stop all nodes, move {} away on each, and remove any {MARKER} \
         here. To go on with the cluster's data, move the other files out of {dir}",
        word(&config.data.dir),
        dir = word(&volume.dir),
    );
    Ok(())
}

/// Moves the originals of all volumes aside, or goes on with that. Blocks.
///
/// # Errors
/// They have changed, or a volume cannot be written.
pub fn retire(config: &Resolved) -> anyhow::Result<()> {
    let note = Note::read(&config.data.dir)?;
    for volume in &config.data.volumes {
        if let Some(adopted) = note.adopted.get(&volume.name) {
            check_unchanged(config, volume, adopted)?;
            retire_one(volume, adopted).with_context(|| {
                format!("move the originals in {} to {BEFORE}", volume.dir.display())
            })?;
        }
    }
    Ok(())
}

fn retire_one(volume: &Volume, adopted: &Adopted) -> anyhow::Result<()> {
    let (top, moving) = (&volume.dir, volume.dir.join(MOVING));
    if !are_retired(volume) {
        fs::create_dir(&moving)?;
        crate::copy::give_rights(&top.metadata()?, &moving)?;
    }
    if moving.exists() {
        fs::write(top.join(MARKER), MARKER_TEXT)?;
        crate::sync(top)?;
        for name in names_in(top)?.iter().filter(|it| is_users(it)) {
            crate::rename(&top.join(name), &moving.join(name))?;
        }
        crate::sync(top)?;
        crate::rename(&moving, &top.join(BEFORE))?;
        tracing::info!(dir = %top.join(BEFORE).display(), "the originals have moved; remove them once you need no way back");
    }
    let links = adopted.databases.iter().map(|name| top.join(name));
    for link in links.filter(|it| top.join(BEFORE).exists() && it.symlink_metadata().is_err()) {
        fs::create_dir_all(link.parent().unwrap_or(top))?;
        symlink(NOWHERE, link)?;
    }
    Ok(())
}

/// Removes the link that stands for a database, and its directories as far as they are empty.
pub(crate) fn remove_link(volume: &Volume, database: &Path) -> std::io::Result<()> {
    let link = volume.dir.join(database);
    if link
        .read_link()
        .is_ok_and(|target| target == Path::new(NOWHERE))
    {
        if_found(fs::remove_file(&link))?;
    }
    for dir in database
        .ancestors()
        .skip(1)
        .filter(|it| it.file_name().is_some())
    {
        // A directory with other names stays, and the caller reports it.
        let _ = fs::remove_dir(volume.dir.join(dir));
    }
    Ok(())
}

pub(crate) fn names_in(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().into()))
        .collect()
}
