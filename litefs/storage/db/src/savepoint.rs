//! A state of all databases of a node to which they can go back, as after a failed migration.
//!
//! Setting the savepoint copies no page. `primary::keeper` keeps the former version of each page
//! that programs change, and `undo` commits those versions again.
//!
//! ```text
//! <dir>/positions        each database's position, as JSON
//! <dir>/<digits>/        the former pages of a database that has changed (`former_pages`)
//! ```
//!
//! INV-UNDO-1: a page counts as a former version only if it has the checksum that it had at the
//! savepoint. So a missed write or a power cut can make an undo impossible, but never wrong.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use litefs_ltx::{Pos, Txid};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use serde::{Deserialize, Serialize};

use crate::PageChecksums;
use crate::former_pages::{FormerPages, steps};
use crate::range::{LtxRange, RANGE_LEN};
use litefs_base::DbName;
use litefs_base::disk::Disk;
use litefs_base::files::if_found;

const POSITIONS: &str = "positions";
const VERSION: u32 = 1;

/// The contents of the file `positions`.
#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    /// Each name with its position. Its index names its directory.
    databases: Vec<(String, String)>,
}

/// The savepoint of a node. It has no databases while none is set.
#[derive(Debug, Default)]
pub struct Savepoint {
    dir: OnceLock<PathBuf>,
    /// A leaf lock.
    databases: RwLock<BTreeMap<DbName, Arc<Saved>>>,
    /// A leaf lock.
    shortcuts: Mutex<BTreeMap<DbName, Shortcut>>,
}

/// The way from the savepoint to the end of an undo that leaves out the states between them.
#[derive(Debug, Clone)]
pub struct Shortcut {
    /// The position at the savepoint.
    pub from: Pos,
    /// The pages that differ at the end. `None` if only a snapshot can carry them.
    pub range: Option<LtxRange>,
    /// The epoch of the undo. A later one may have another history.
    pub(crate) epoch: u64,
}

/// One database at the savepoint.
#[derive(Debug)]
pub(crate) struct Saved {
    pub(crate) pos: Pos,
    dir: PathBuf,
    /// Order: after the database's lock.
    pages: Mutex<Pages>,
}

#[derive(Debug)]
enum Pages {
    Unopened,
    Open(FormerPages),
    /// The savepoint has ended, or the checksums of its pages are lost.
    Gone,
}

impl Saved {
    /// Returns the former pages. The first call must come before `now`, the database's checksums,
    /// has changed.
    pub(crate) fn pages(
        &self,
        disk: &Arc<dyn Disk>,
        now: &PageChecksums,
    ) -> Option<MappedMutexGuard<'_, FormerPages>> {
        let mut pages = self.pages.lock();
        if matches!(*pages, Pages::Unopened) {
            let opened = FormerPages::open(disk.clone(), &self.dir, self.pos, now);
            *pages = opened.map_or(Pages::Gone, Pages::Open);
        }
        let open = MutexGuard::try_map(pages, |pages| match pages {
            Pages::Open(pages) => Some(pages),
            _ => None,
        });
        open.ok()
    }
}

impl Savepoint {
    /// Names the directory, and reads the savepoint that an earlier run has left there. Call it
    /// before the databases are opened, because recovery captures commits.
    pub fn open(&self, dir: PathBuf) {
        let path = self.dir.get_or_init(|| dir).join(POSITIONS);
        if let Err(error) = self.read().and_then(|stored| self.take(&stored)) {
            tracing::error!(path = %path.display(), %error, "cannot read a file, which is ignored");
        }
    }

    fn dir(&self) -> io::Result<&Path> {
        let dir = self.dir.get().map(PathBuf::as_path);
        dir.ok_or_else(|| io::Error::other("the savepoint has no directory"))
    }

    fn read(&self) -> io::Result<Stored> {
        let Some(bytes) = if_found(std::fs::read(self.dir()?.join(POSITIONS)))? else {
            return Ok(Stored {
                version: VERSION,
                databases: Vec::new(),
            });
        };
        let stored: Stored = serde_json::from_slice(&bytes)?;
        match stored.version {
            VERSION => Ok(stored),
            other => Err(io::Error::other(format!("it has format version {other}"))),
        }
    }

    fn take(&self, stored: &Stored) -> io::Result<()> {
        let (dir, mut databases) = (self.dir()?, self.databases.write());
        for (index, (name, pos)) in stored.databases.iter().enumerate() {
            let parsed = name.parse().ok().zip(pos.parse().ok());
            let (name, pos) = parsed.ok_or(io::ErrorKind::InvalidData)?;
            databases.entry(name).or_insert_with(|| {
                Arc::new(Saved {
                    pos,
                    dir: dir.join(index.to_string()),
                    pages: Mutex::new(Pages::Unopened),
                })
            });
        }
        Ok(())
    }

    /// Sets the savepoint, durably, in place of an earlier one. The databases must stay at these
    /// positions until this returns.
    ///
    /// # Errors
    /// The disk fails.
    pub fn set(&self, disk: &dyn Disk, positions: &BTreeMap<DbName, Pos>) -> io::Result<()> {
        self.clear(disk)?;
        self.shortcuts.lock().clear();
        self.add(disk, positions)
    }

    /// Adds databases that have come into being since the savepoint was set.
    ///
    /// # Errors
    /// The disk fails.
    pub fn add(&self, disk: &dyn Disk, positions: &BTreeMap<DbName, Pos>) -> io::Result<()> {
        let (dir, mut stored) = (self.dir()?, self.read()?);
        let show = |(name, pos): (&DbName, &Pos)| (name.to_string(), pos.to_string());
        stored.databases.extend(positions.iter().map(show));
        let (path, tmp) = (dir.join(POSITIONS), dir.join("positions.tmp"));
        // It gets pages of private databases.
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        disk.write_synced(steps::SET, &tmp, &serde_json::to_vec(&stored)?)?;
        disk.rename(steps::SET, &tmp, &path)?;
        disk.sync_dir(steps::SET, dir.parent().unwrap_or(dir))?;
        self.take(&stored)
    }

    /// Takes a whole copy of a database as its state at the savepoint, until the node stops.
    ///
    /// # Errors
    /// The copy cannot be read.
    pub fn add_copy(
        &self,
        disk: &Arc<dyn Disk>,
        name: &DbName,
        txid: Txid,
        copy: &Path,
    ) -> io::Result<()> {
        let pages = FormerPages::of_copy(disk.clone(), copy)?;
        let saved = Saved {
            pos: Pos {
                txid,
                post_apply_checksum: pages.sums().total(),
            },
            dir: PathBuf::new(),
            pages: Mutex::new(Pages::Open(pages)),
        };
        self.databases.write().insert(name.clone(), Arc::new(saved));
        Ok(())
    }

    /// Ends the savepoint, and removes its files. Small shortcuts stay, for slow replicas.
    ///
    /// # Errors
    /// The disk fails.
    pub fn clear(&self, disk: &dyn Disk) -> io::Result<()> {
        let all = std::mem::take(&mut *self.databases.write());
        for saved in all.values() {
            *saved.pages.lock() = Pages::Gone;
        }
        for shortcut in self.shortcuts.lock().values_mut() {
            (shortcut.range).take_if(|range| range.ltx.len() > RANGE_LEN);
        }
        (self.dir.get()).map_or(Ok(()), |dir| disk.remove_tree(steps::CLEAR, dir))
    }

    /// Returns whether any database is in the savepoint.
    #[must_use]
    pub fn is_set(&self) -> bool {
        !self.databases.read().is_empty()
    }

    /// Returns the position of a database at the savepoint, if it had pages then.
    #[must_use]
    pub fn pos_of(&self, name: &DbName) -> Option<Pos> {
        Some(self.databases.read().get(name)?.pos)
    }

    pub(crate) fn saved(&self, name: &DbName) -> Option<Arc<Saved>> {
        self.databases.read().get(name).cloned()
    }

    /// Returns the shortcut past the commits that this node has undone in an epoch.
    #[must_use]
    pub fn shortcut(&self, name: &DbName, epoch: u64) -> Option<Shortcut> {
        let all = self.shortcuts.lock();
        (all.get(name).filter(|shortcut| shortcut.epoch == epoch)).cloned()
    }

    pub(crate) fn add_shortcut(&self, name: &DbName, shortcut: Shortcut) {
        self.shortcuts.lock().insert(name.clone(), shortcut);
    }
}
