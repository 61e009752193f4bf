//! Writes the data of a stopped node to the top of its volumes, as plain files.
//!
//! All copies are made first. The note then says that the node has left, so no start changes the
//! data while they move. A second run goes on from there.

use std::fs;

use anyhow::{Context as _, ensure};

use crate::copy::{Progress, check_room, copy_tree, give_rights};
use crate::note::{Left, Note};
use crate::originals::{self, BEFORE, MARKER, names_in};
use crate::survey::survey;
use litefs_base::files::if_found;
use litefs_base::room::Room;
use litefs_config::{Resolved, Volume};
use litefs_db::Trust;
use litefs_store::data_dir::DataDir;

/// The directory on each volume whose names move to the top.
const LEAVING: &str = ".litefs-leaving";

/// Gives each volume plain files again. `tell` gets the percentage of a long copy. Blocks.
///
/// # Errors
/// The node runs, another node may have newer data, or a volume lacks room.
pub fn leave(config: &Resolved, way: Left, tell: &dyn Fn(u64)) -> anyhow::Result<()> {
    let (dir, volumes) = (&config.data.dir, &config.data.volumes);
    ensure!(
        !volumes.is_empty(),
        "litefs.yml names no volume: give each place one under `adopt`"
    );
    let _lock = crate::keep_nodes_out(dir)?;
    let (data_dir, mut note) = (DataDir::open(dir)?, Note::read(dir)?);
    ensure!(
        note.left.is_none_or(|earlier| earlier == way),
        "this node has left already, with the other data. The cluster's last files are in {}",
        data_dir.files().display()
    );
    if note.left.is_none() {
        if way == Left::AsNow {
            check_is_newest(config, &data_dir)?;
        }
        originals::retire(config)?;
        for volume in volumes {
            let staged = volume.dir.join(LEAVING);
            if_found(fs::remove_dir_all(&staged))?;
            match way {
                Left::AsNow => stage(&data_dir, volume, tell)
                    .inspect_err(|_| drop(fs::remove_dir_all(&staged)))
                    .with_context(|| format!("write plain files to {}", volume.dir.display()))?,
                Left::AsBefore => ensure!(
                    volume.dir.join(BEFORE).exists() || !originals::are_retired(volume),
                    "{} is gone: leave without --as-before",
                    volume.dir.join(BEFORE).display()
                ),
            }
        }
        ensure!(
            way == Left::AsNow || !note.adopted.is_empty(),
            "this node has adopted nothing: run this on the node that had the volume"
        );
        note.left = Some(way);
        note.write(&data_dir)?;
    }
    volumes.iter().try_for_each(|volume| {
        move_to_top(volume, &note).context("move what is in the way, and run this command again")
    })
}

/// Fails unless the node has ended as the primary, and no other node can follow it in that role.
fn check_is_newest(config: &Resolved, data_dir: &DataDir) -> anyhow::Result<()> {
    let has_volume = |name: &std::path::Path| config.data.volumes.iter().any(|it| it.name == name);
    if let Some(place) = config.fuse.places.iter().find(|it| !has_volume(&it.name)) {
        let path = place.path.display();
        anyhow::bail!("the place {path} has no volume: name a directory for it under `adopt`");
    }
    let last = data_dir.last_session();
    ensure!(
        last.trust == Trust::CleanEnd && !last.is_replica && data_dir.voters().len() <= 1,
        "another node may have newer data, because this one has not stopped as the only voter. \
         Start it, and run `litefs promote` there. Remove each other node with `litefs cluster \
         remove`, and then stop this one"
    );
    Ok(())
}

fn stage(data_dir: &DataDir, volume: &Volume, tell: &dyn Fn(u64)) -> anyhow::Result<()> {
    let (from, to) = (
        data_dir.files().join(&volume.name),
        volume.dir.join(LEAVING),
    );
    let found = survey(&from)?;
    check_room(&volume.dir, found.len, Room::floor)?;
    fs::create_dir(&to)?;
    copy_tree(
        (&from, &found),
        &to,
        &mut Progress::new(2 * found.len, tell),
    )?;
    crate::sync(&to)
}

fn move_to_top(volume: &Volume, note: &Note) -> anyhow::Result<()> {
    let (top, staged) = (&volume.dir, volume.dir.join(LEAVING));
    let before = top.join(BEFORE);
    if note.left == Some(Left::AsBefore) && top.join(MARKER).exists() && before.exists() {
        crate::rename(&before, &staged)?;
    }
    let adopted = note.adopted.get(&volume.name).into_iter();
    // The marker goes before the first name moves, so these directories are not the user's.
    if top.join(MARKER).exists() {
        for database in adopted.flat_map(|it| &it.databases) {
            originals::remove_link(volume, database)?;
        }
        fs::remove_file(top.join(MARKER))?;
        crate::sync(top)?;
    }
    if let Some(names) = if_found(names_in(&staged))? {
        (names.iter()).try_for_each(|name| crate::rename(&staged.join(name), &top.join(name)))?;
        give_rights(&staged.metadata()?, top)?;
        fs::remove_dir(&staged)?;
    }
    crate::sync(top)
}
