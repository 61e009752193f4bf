//! Builds the data directory of a node whose volumes hold data, before its first start.
//!
//! The directory is built under another name, synced, and renamed (INV-VOLUME-2). An interruption
//! starts over.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use crate::copy::{Progress, check_room, copy_tree};
use crate::note::{Adopted, Note};
use crate::originals::{self, BEFORE};
use crate::survey::{Survey, digest, survey};
use litefs_base::files::{if_found, with_suffix};
use litefs_base::room::Room;
use litefs_base::shell::word;
use litefs_base::{DbName, FILES_DB, GIVEN_DIR, GIVES_NOTHING};
use litefs_config::{Resolved, Role, Volume};
use litefs_db::files::owner;
use litefs_files::{MAX_FILE_COUNT, MAX_FILE_LEN};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader, page_count};
use litefs_store::data_dir::{ADOPTS_NOTHING, DataDir};

/// A volume with data that the node has yet to adopt.
struct Held<'a> {
    volume: &'a Volume,
    digest: u64,
    found: Survey,
}

/// Adopts the data on the node's volumes, unless it has done so before. Blocks.
///
/// # Errors
/// The node must not start. The volumes are as they were.
pub fn adopt(config: &Resolved) -> anyhow::Result<()> {
    let (dir, Some(first)) = (&config.data.dir, config.data.volumes.first()) else {
        return Ok(());
    };
    // The node's own lock file may not exist yet.
    let lock = File::open(&first.dir).with_context(|| missing(first))?;
    lock.lock()
        .context("wait for another start on this volume")?;
    let held = find_held(config)?;
    check_past(config)?;
    let Some(first) = held.first() else {
        return Ok(());
    };
    let (from, new) = (first.volume.dir.display(), with_suffix(dir, ".adopting"));
    let take = || {
        if_found(fs::remove_dir_all(&new))?;
        check(config, &held)?;
        let _lock = dir
            .exists()
            .then(|| crate::keep_nodes_out(dir))
            .transpose()?;
        build(config, &held, &new)?;
        if dir.exists() {
            let unused = format!(".unused-{}", litefs_base::clock::wall_ms());
            crate::rename(dir, &with_suffix(dir, &unused))?;
        }
        crate::rename(&new, dir)?;
        crate::sync(dir)
    };
    // The disk may be full. If this fails too, the next start removes the directory.
    (take().inspect_err(|_| drop(fs::remove_dir_all(&new))))
        .with_context(|| format!("adopt the data in {from}, which stays as it is"))?;
    tracing::info!(data = %dir.display(), "adopted the data; the originals stay");
    Ok(())
}

/// Lets a new cluster begin although no node has a volume's data.
///
/// # Errors
/// This node has such data, or the disk fails.
pub fn adopt_nothing(config: &Resolved) -> anyhow::Result<()> {
    let dir = &config.data.dir;
    ensure!(
        Note::read(dir)?.adopted.is_empty() && find_held(config)?.is_empty(),
        "the volume of this node has data, which the cluster begins with: see this node's log"
    );
    let path = dir.join(ADOPTS_NOTHING);
    (owner::create_private(dir).and_then(|()| fs::write(&path, "")))
        .with_context(|| format!("write {}", path.display()))
}

fn missing(volume: &Volume) -> String {
    let dir = volume.dir.display();
    format!(
        "open {dir} (adopt): mount the volume there, or create the directory on a node without it"
    )
}

/// Also fails if the node has left, or its originals have changed (INV-VOLUME-4).
fn find_held(config: &Resolved) -> anyhow::Result<Vec<Held<'_>>> {
    let (note, data) = (Note::read(&config.data.dir)?, word(&config.data.dir));
    ensure!(
        note.left.is_none(),
        "this node has left litefs, and its volumes have plain files. If `litefs leave` was \
         interrupted, run it again. To adopt those files anew, move {data} away on all nodes"
    );
    let mut held = Vec::new();
    for volume in &config.data.volumes {
        fs::read_dir(&volume.dir).with_context(|| missing(volume))?;
        let adopted = note.adopted.get(&volume.name);
        if let Some(adopted) = adopted {
            originals::check_unchanged(config, volume, adopted)?;
        } else if !originals::are_retired(volume)
            && let Some(digest) = digest(&volume.dir)?
        {
            let found = survey(&volume.dir)?;
            held.push(Held {
                volume,
                digest,
                found,
            });
        }
    }
    Ok(held)
}

/// Fails if a volume has given its data to a cluster of which the node knows nothing any more. Empty
/// nodes would begin an empty one (INV-VOLUME-2).
fn check_past(config: &Resolved) -> anyhow::Result<()> {
    let dir = &config.data.dir;
    let retired = config
        .data
        .volumes
        .iter()
        .find(|it| originals::are_retired(it));
    match retired.filter(|_| !is_used(dir) && !dir.join(ADOPTS_NOTHING).exists()) {
        None => Ok(()),
        Some(volume) => bail!(
            "a cluster has adopted the data of {top}, and {} is gone. To join that cluster or to \
             restore its backup, run `litefs adopt --nothing` with this volume. To begin again from \
             the originals, move all in {top}/{BEFORE} over the links in {top}, and remove {BEFORE} \
             and {}",
            word(dir),
            originals::MARKER,
            top = word(&volume.dir),
        ),
    }
}

/// Returns whether a data directory has been part of a cluster.
fn is_used(dir: &Path) -> bool {
    let has_id = fs::read(dir.join("clusterid")).is_ok_and(|it| !it.trim_ascii().is_empty());
    let has_databases = fs::read_dir(dir.join("dbs")).is_ok_and(|mut all| all.next().is_some());
    has_id || has_databases
}

/// Refuses before any change.
fn check(config: &Resolved, held: &[Held<'_>]) -> anyhow::Result<()> {
    let (dir, data) = (&config.data.dir, word(&config.data.dir));
    ensure!(
        !is_used(dir),
        "this node belongs to a cluster that began without that data. To begin with it, stop all \
         nodes, and move {data} away on each. To go on with the cluster's data, move the volume's \
         files away"
    );
    ensure!(
        config.is_candidate(),
        "only a node that may be the primary can adopt: give it the volume, or write `candidate: \
         true` under lease"
    );
    let parent = dir.parent().context("data.dir is the root")?;
    fs::create_dir_all(parent)?;
    let device = parent.metadata()?.dev();
    ensure!(
        dir.metadata().ok().is_none_or(|it| it.dev() == device),
        "data.dir is a volume of its own, so it cannot be replaced in one step: set it to {data}/.litefs"
    );
    for Held { volume, found, .. } in held {
        let at = |name: &str| volume.dir.join(name);
        if is_used(&volume.dir) && (at("files").is_dir() || at("clusterid").is_file()) {
            bail!("it is a data directory of litefs: name it in data.dir, and remove `adopt`");
        }
        ensure!(
            at(BEFORE).symlink_metadata().is_err(),
            "litefs needs the name {BEFORE} there for the originals: move that away"
        );
        let (len, name) = &found.longest;
        let is_replicated = (config.fuse.files.iter()).any(|it| it.covers(&volume.name.join(name)));
        ensure!(
            *len <= MAX_FILE_LEN || !is_replicated,
            "{} has more than {} GiB: move it away, or name it in files.except",
            name.display(),
            MAX_FILE_LEN >> 30
        );
    }
    let count: u64 = held.iter().map(|it| it.found.count).sum();
    ensure!(
        count < MAX_FILE_COUNT,
        "it has {count} names, and at most {MAX_FILE_COUNT} are replicated"
    );
    // Each ordinary file is in the table too.
    let len = held
        .iter()
        .map(|it| 2 * it.found.len - it.found.database_len);
    check_room(parent, len.sum(), Room::reserve)
}

fn build(config: &Resolved, held: &[Held<'_>], new: &Path) -> anyhow::Result<()> {
    owner::create_private(new)?;
    owner::create_root(&new.join("files"), config.fuse.allow_other)?;
    let (data_dir, mut note) = (DataDir::open(new)?, Note::new());
    let (files, mut databases) = (data_dir.files(), BTreeSet::new());
    let len: u64 = held.iter().map(|it| it.found.len).sum();
    tracing::info!(mib = len >> 20, "adopting the data of this node's volumes");
    let tell = |percent| tracing::info!(percent, "adopting");
    let mut progress = Progress::new(3 * len, &tell);
    for it in held {
        let (volume, to) = (it.volume, files.join(&it.volume.name));
        fs::create_dir_all(&to)?;
        copy_tree((&volume.dir, &it.found), &to, &mut progress)?;
        for name in it.found.databases.iter().map(|name| volume.name.join(name)) {
            if begin_database(&data_dir, &name)? {
                databases.insert(name);
            }
        }
        let notes = files.join(GIVEN_DIR).join(&volume.name);
        (DirBuilder::new().recursive(true).mode(0o700)).create(notes.join(GIVES_NOTHING))?;
        let names = it.found.databases.iter().filter(|it| it.to_str().is_some());
        let adopted = Adopted {
            digest: it.digest,
            databases: names.cloned().collect(),
        };
        note.adopted.insert(volume.name.clone(), adopted);
    }
    let patterns = config
        .fuse
        .files
        .as_ref()
        .context("no file is replicated")?;
    litefs_files::make_first_table((new, &files), patterns, &mut |path, len| {
        progress.add(len);
        !databases.contains(path)
    })?;
    let is_begun = begin_database(&data_dir, &PathBuf::from(FILES_DB))?;
    ensure!(is_begun, "the table of files is not whole: check the disk");
    for it in held {
        let is_same = digest(&it.volume.dir)? == Some(it.digest);
        ensure!(
            is_same,
            "a program is writing {}: stop it first",
            it.volume.dir.display()
        );
    }
    data_dir.set_cluster_id(&format!("LFSC{:016X}", rand::random::<u64>()))?; // INV-VOLUME-3
    note.write(&data_dir)?;
    // The first start need not compare everything again.
    data_dir.end_session(config.lease.role == Role::Primary)?;
    crate::sync(new)
}

/// Makes a file a database of the node. Returns `false` for one that stays an ordinary file, as an
/// upload does that is cut short or has further bytes.
fn begin_database(data_dir: &DataDir, path: &Path) -> anyhow::Result<bool> {
    let (file, mut head) = (File::open(data_dir.files().join(path))?, [0; DB_HEADER_LEN]);
    let len = file.metadata()?.len();
    let header = (file.read_exact_at(&mut head, 0).ok()).and_then(|()| DbHeader::parse(&head));
    let name = path.to_str().and_then(|it| it.parse::<DbName>().ok());
    let Some((name, header)) = name.zip(header) else {
        return Ok(false);
    };
    let (size, count) = (header.page_size, page_count(&header, len));
    if size.len_of(count) != len {
        return Ok(false);
    }
    litefs_store::seed::begin_database(data_dir, &name, (size, count))?;
    Ok(true)
}
