//! Builds our data directory from the original's, at the first start.
//!
//! Each database keeps its position. So nodes that were equal send each other nothing, and TXIDs
//! in the cookies of clients stay valid.
//!
//! INV-ADOPT-2: a node starts with all databases of the original, or does not start. The directory
//! is built under another name, synced, and renamed.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use litefs_ltx::Txid;

use super::recovery::{last_ltx, positions_until, recover};
use super::{Error, if_found, is_original, list, quoted};
use crate::{make_meta, steps};
use litefs_base::disk::{Disk, OpenMode, RealDisk};
use litefs_base::files::read_small;
use litefs_base::{DbName, chain};
use litefs_db::files::owner;
use litefs_db::log::{LogOptions, ltx_meta};
use litefs_db::{Db, DbError};

const UPGRADED: &str = "upgraded";
const UNFINISHED: &str = "upgraded.tmp";
/// The file with the [`Txids`] at the time of the adoption.
const ADOPTED: &str = "adopted";

/// The last TXID of each database of the original.
type Txids = BTreeMap<String, u64>;

/// Returns whether `data.dir` has databases of the original and was never used by this program.
///
/// # Errors
/// The directory cannot be read.
pub fn awaits_adoption(root: &Path) -> Result<bool, Error> {
    let is_used = root.join(UPGRADED).exists() || root.join("files").exists();
    Ok(!is_used && root.is_dir() && !databases(root)?.is_empty())
}

/// Returns the directory of our files, given `data.dir`.
///
/// # Errors
/// `WrittenSince` if the original has run again: a start would hide what it has committed.
pub fn data_root(root: &Path) -> Result<PathBuf, Error> {
    let ours = root.join(UPGRADED);
    if !ours.exists() {
        return Ok(root.to_owned());
    }
    let now = txids(root)?;
    if now.is_empty() {
        return Ok(ours);
    }
    let path = ours.join(ADOPTED);
    let read = || Ok(serde_json::from_slice(&read_small(&path)?)?);
    let then: Txids = read().map_err(DbError::io("read", &path))?;
    let is_newer = |(name, txid): &(String, u64)| Some(txid) > then.get(name);
    match now.into_iter().find(is_newer) {
        None => Ok(ours),
        Some((name, _)) => Err(Error::WrittenSince {
            name,
            ours: quoted(ours),
            theirs: quoted(root.join("dbs")),
        }),
    }
}

/// Copies all databases of the original. With `is_shared` every user may write them.
///
/// # Errors
/// Disk, or a database that cannot be recovered. Nothing is left behind then.
pub fn adopt(root: &Path, is_shared: bool) -> Result<(), Error> {
    // Our lock file does not exist yet, so a second daemon waits for the directory itself.
    let lock = File::open(root).map_err(DbError::io("open", root))?;
    lock.lock().map_err(DbError::io("lock", root))?;
    if !awaits_adoption(root)? {
        return Ok(());
    }
    let (new, ours) = (root.join(UNFINISHED), root.join(UPGRADED));
    tracing::info!(to = %ours.display(), "copying the databases of LiteFS 0.5; its files stay");
    RealDisk
        .remove_tree(steps::ADOPT_WRITE, &new)
        .map_err(DbError::io("remove", &new))?;
    build(root, &new, is_shared).inspect_err(|_| {
        // The disk may be full. If this fails too, the next start removes the directory.
        let _ = RealDisk.remove_tree(steps::ADOPT_WRITE, &new);
    })?;
    let renamed = RealDisk.rename(steps::ADOPT_RENAME, &new, &ours);
    Ok(renamed.map_err(DbError::io("rename", &new))?)
}

fn build(root: &Path, new: &Path, is_shared: bool) -> Result<(), Error> {
    owner::create_private(new).map_err(DbError::io("create", new))?;
    let files = new.join("files");
    owner::create_root(&files, is_shared).map_err(DbError::io("create", &files))?;
    // Read first, so that `data_root` notices a LiteFS that writes during the copy.
    let txids = txids(root)?;
    for dir in databases(root)? {
        adopt_database(&dir, new).map_err(|error| Error::Database {
            dir: quoted(&dir),
            name: quoted(name_of(&dir)),
            why: chain(&*error),
        })?;
    }
    let finish = || {
        if let Some(id) = if_found(read_small(root.join("clusterid")))? {
            RealDisk.write_synced(steps::ADOPT_WRITE, &new.join("clusterid"), &id)?;
        }
        RealDisk.write_synced(
            steps::ADOPT_WRITE,
            &new.join(ADOPTED),
            &serde_json::to_vec(&txids)?,
        )?;
        RealDisk.sync_dir(steps::ADOPT_WRITE, &files)?;
        RealDisk.sync_dir(steps::ADOPT_WRITE, new)
    };
    Ok(finish().map_err(DbError::io("write", new))?)
}

fn adopt_database(dir: &Path, new: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let name = dir.file_name().and_then(|name| name.to_str());
    let name: DbName = name.ok_or("its name is not UTF-8")?.parse()?;
    let files = new.join("files");
    let path = files.join(name.as_str());
    let copy = RealDisk
        .open(steps::ADOPT_WRITE, &path, OpenMode::Truncate)
        .map_err(DbError::io("create", &path))?;
    let found = recover(dir, &copy)?;
    let pages = found.checksums.page_count();
    let kept = match pages {
        0 => RealDisk.remove_file(steps::ADOPT_WRITE, &path),
        _ => owner::as_directory(&copy, &files)
            .and_then(|()| RealDisk.sync_all(steps::ADOPT_WRITE, &copy)),
    };
    kept.map_err(DbError::io("write", &path))?;
    // A removed database keeps its position too: a replica may have missed the removal.
    if found.pos.txid > Txid::ZERO {
        let meta = make_meta(&RealDisk, &new.join("dbs"), &name)?;
        Db::begin_at(
            &name,
            &meta,
            found.pos,
            found.timestamp_ms,
            &found.checksums,
            LogOptions::new(ltx_meta),
        )?;
        litefs_db::history::ancestors::begin_ancestors(&meta, &positions_until(dir, found.pos)?)?;
        tracing::info!(db = %name, pos = %found.pos, pages, "taken over from LiteFS 0.5");
    }
    Ok(())
}

/// Lists the directories of the original's databases.
fn databases(root: &Path) -> Result<Vec<PathBuf>, DbError> {
    let mut dirs = list(&root.join("dbs"))?;
    dirs.retain(|dir| is_original(dir));
    Ok(dirs)
}

fn txids(root: &Path) -> Result<Txids, DbError> {
    let mut txids = Txids::new();
    for dir in databases(root)? {
        txids.extend(last_ltx(&dir)?.map(|(txid, _)| (name_of(&dir), txid.0)));
    }
    Ok(txids)
}

fn name_of(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into()
}
