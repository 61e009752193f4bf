//! Refuses a start that would hide data, or lose it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use litefs_base::files::is_database;
use litefs_base::mounts::Place;
use litefs_base::shell::word;
use litefs_config::{ConfigError, Resolved, Role};
use litefs_store::data_dir::DataDir;

/// A mount point is usually empty. The search ends after so many names.
const MAX_ENTRY_COUNT: usize = 100_000;

/// Fails if the mount would hide a database of which this node has no copy. Programs would begin an
/// empty one in its place.
pub(crate) fn check_mount_point(config: &Resolved, data_dir: &DataDir) -> anyhow::Result<()> {
    let dir = &config.fuse.dir;
    if config.lease.role == Role::Witness || DataDir::describe_mount(dir, 0).is_some() {
        return Ok(());
    }
    let has_namesake = |name: &PathBuf| data_dir.files().join(name).exists();
    let (namesakes, hidden): (Vec<_>, Vec<_>) =
        databases_below(dir).into_iter().partition(has_namesake);
    for name in namesakes {
        tracing::error!(
            file = %dir.join(name).display(),
            "the mount hides this database, and programs get the cluster's of that name. A program \
             may have written it while litefs was down: stop the node, and move the file out"
        );
    }
    let Some(name) = hidden.first() else {
        return Ok(());
    };
    let names = Vec::from_iter(hidden.iter().map(|name| name.display().to_string()));
    let aside = config.data.dir.join("former");
    let moved = aside.join(name.file_name().unwrap_or_default());
    let (from, aside, moved) = (word(dir.join(name)), word(&aside), word(&moved));
    bail!(
        "the mount would hide {} in {} (fuse.dir), and programs would begin empty. Stop those \
         programs, move each database out, and import it:\n  \
         mkdir -p {aside} && mv {from}* {aside}/\n  \
         litefs mount -- litefs import --name {} {moved}\n\
         If the cluster has the data already, moving is enough",
        names.join(", "),
        dir.display(),
        word(name),
    )
}

/// Fails if a new node's `data.dir` has a database of the user, as a former volume does.
pub(crate) fn check_volume(config: &Resolved, data_dir: &DataDir) -> anyhow::Result<()> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let is_new = entries(&data_dir.files()).next().is_none() && !data_dir.raft().exists();
    let mut paths = entries(&config.data.dir).map(|it| it.path());
    match paths.find(|it| {
        is_new && it.is_file() && !it.ends_with(litefs_files::PLACED_FILE) && is_database(it)
    }) {
        None => Ok(()),
        Some(path) => bail!(
            "{} lies in data.dir, and this new node would begin empty beside it. If this is your \
             volume, set data.dir to its subdirectory .litefs, and name it under `adopt`. Otherwise \
             move the database out, and bring it in with `litefs import`",
            path.display()
        ),
    }
}

/// Fails if the bind mount of a place would hide a database or another mount. A dead mount hides
/// them too, so call it again once that is gone.
pub(crate) fn check_place(
    config: &Resolved,
    place: &Place,
    data_dir: &DataDir,
) -> anyhow::Result<()> {
    let (dir, shown) = (&place.path, place.path.display());
    if DataDir::describe_mount(dir, 0).is_some() {
        return Ok(());
    }
    ensure!(
        dir.symlink_metadata().ok().is_none_or(|it| it.is_dir()),
        "the place {shown} is a file or a link: name a directory in `places`"
    );
    let is_below = |path: &Path| path.starts_with(dir) && path != dir;
    ensure!(
        !std::env::current_dir().is_ok_and(|it| is_below(&it)),
        "the working directory lies within the place {shown}, and the mount may lack it: start \
         litefs in {shown}, or outside it"
    );
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    if let Some(inner) = litefs_fuse::parse_mountinfo(&table).find(|it| is_below(&it.at)) {
        bail!(
            "the place {shown} would hide the mount at {}: mount that elsewhere, and link to it",
            inner.at.display()
        );
    }
    // The volume has hidden the image's databases too.
    let is_adopted = config.data.volumes.iter().any(|it| it.name == place.name);
    if is_adopted && litefs_fuse::parse_mountinfo(&table).all(|it| it.at != *dir) {
        return Ok(());
    }
    let is_hidden = |name: &PathBuf| !data_dir.files().join(&place.name).join(name).exists();
    let Some(name) = databases_below(dir).into_iter().find(is_hidden) else {
        return Ok(());
    };
    bail!(
        "the place {shown} would hide the database {}, and programs would begin empty. If this is \
         your volume, mount it elsewhere, and name it under `adopt`. If the image's build has made \
         it, remove it in the Dockerfile. Otherwise move the database out, and bring it in with \
         `litefs import --name {}`",
        name.display(),
        word(place.name.join(&name)),
    )
}

/// Returns the paths of the databases below a directory, relative to it. It follows no link.
fn databases_below(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut open, mut left) = (Vec::new(), vec![PathBuf::new()], MAX_ENTRY_COUNT);
    while let Some(dir) = open.pop() {
        let entries = fs::read_dir(top.join(&dir)).into_iter().flatten().flatten();
        for entry in entries.take(left) {
            left -= 1;
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => open.push(dir.join(entry.file_name())),
                Ok(kind) if kind.is_file() && is_database(&entry.path()) => {
                    found.push(dir.join(entry.file_name()));
                }
                _ => {}
            }
        }
    }
    found.sort();
    found
}

/// Fails if a node that may be the primary would lose its `data.dir` with its container.
pub(crate) fn check_data_dir(config: &Resolved) -> anyhow::Result<()> {
    match litefs_doctor::host::volatile_place(config).filter(|_| config.is_candidate()) {
        Some(refusal) => bail!(refusal),
        None => Ok(()),
    }
}

/// Fails if a new witness names no durability. One that has voted keeps its cluster as it is.
pub(crate) fn check_witness(config: &Resolved, data_dir: &DataDir) -> Result<(), ConfigError> {
    if config.lease.role != Role::Witness || config.durability.is_some() || data_dir.raft().exists()
    {
        return Ok(());
    }
    let problem = "a cluster with a witness must name one, because a witness confirms no commit";
    let remedy = "write the same line on all nodes. With `durability: async`, writes go on while \
                  one node is down, and a failover can lose the last commits. `gated` and `quorum` \
                  lose nothing, and stop writes while a node with data is down";
    Err(ConfigError::setting("durability", problem, remedy))
}
