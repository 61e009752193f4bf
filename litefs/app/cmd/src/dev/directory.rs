//! Makes the directory of a local cluster, and keeps a second one out of it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use litefs_types::Region;

use super::plan::Plan;

/// Makes the directory that the user has named, or a new temporary one.
pub(super) fn make_dir(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(dir) = named {
        let made = fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
        return made.with_context(|| format!("--dir {}", dir.display()));
    }
    let parent = std::env::temp_dir();
    let numbered = (2..1000).map(|no| format!("litefs-dev-{no}"));
    for name in std::iter::once("litefs-dev".to_owned()).chain(numbered) {
        match fs::DirBuilder::new().mode(0o700).create(parent.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => {
                let made = made.and_then(|()| parent.join(name).canonicalize());
                return made.with_context(|| format!("make a directory in {}", parent.display()));
            }
        }
    }
    bail!(
        "remove the old litefs-dev directories in {}",
        parent.display()
    )
}

/// Locks the directory, and gives it a secret. Its data belongs to the regions of its first run.
pub(super) fn claim(dir: &Path, plan: &Plan) -> anyhow::Result<File> {
    let nodes = dir.join(".nodes");
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(&nodes)?;
    let lock = File::open(&nodes)?;
    ensure!(
        lock.try_lock().is_ok(),
        "another `litefs dev` runs there: stop it, or name another --dir"
    );
    let list = |regions: &[Region]| Vec::from_iter(regions.iter().map(Region::to_string)).join(",");
    let names = match plan.regions.split_at(plan.candidate_count) {
        (candidates, []) => list(candidates),
        (candidates, followers) => format!("{} --followers {}", list(candidates), list(followers)),
    };
    match fs::read_to_string(nodes.join("regions")) {
        Ok(before) => ensure!(
            before == names,
            "it has other regions: add `--regions {before}`"
        ),
        Err(_) => {
            crate::secret::create(&nodes.join("secret"))?;
            fs::write(nodes.join("regions"), names)?;
        }
    }
    Ok(lock)
}
