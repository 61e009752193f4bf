//! The port through which storage reaches a backup, and takes in a restored or adopted database.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use litefs_ltx::{PageSize, Pos, Txid};

use super::{Store, make_meta, steps};
use crate::data_dir::DataDir;
use litefs_base::DbName;
use litefs_base::clock::wall_ms;
use litefs_base::disk::RealDisk;
use litefs_db::files::owner;
use litefs_db::log::{LogOptions, ltx_meta};
use litefs_db::page_checksums::PageChecksums;
use litefs_db::{Db, DbError, Trust};

/// All that storage and replication know of a backup.
pub trait BackupPort: std::fmt::Debug + Send + Sync {
    /// Keeps the log of a replica's database for the backup, if this node may have to upload it.
    fn hold(&self, db: &Db);

    /// Restores the databases of a cluster that is about to begin, if it is set up so, and returns
    /// whether it has any from there. `has_past` says that another node has data. Blocks.
    ///
    /// # Errors
    /// A database cannot be restored, so the cluster must not begin (INV-FILL-1).
    fn seed(&self, store: &Store, has_past: bool) -> anyhow::Result<bool>;

    /// Returns the origin of the cluster, if this node has filled it.
    fn origin(&self) -> Option<Origin>;
}

/// The cluster from whose backup this one was filled.
pub struct Origin {
    pub cluster: String,
    pub settings: Option<serde_json::Value>,
}

/// The state of a database in a restored file.
pub struct RestoredState {
    pub pos: Pos,
    /// When it was committed, in milliseconds since 1970.
    pub time_ms: i64,
    pub page_size: PageSize,
    pub page_count: u32,
    /// The mode, the user and the group of the database, if the backup has them.
    pub permissions: Option<(u32, (u32, u32))>,
}

/// Begins the history of a whole database file, in a data directory that no node has open.
///
/// # Errors
/// The disk fails.
pub fn begin_database(
    data_dir: &DataDir,
    name: &DbName,
    (page_size, page_count): (PageSize, u32),
) -> Result<(), DbError> {
    let path = data_dir.files().join(name.as_str());
    let sums = File::open(&path).and_then(|it| PageChecksums::scan(&it, page_size, page_count, 1));
    let sums = sums.map_err(DbError::io("read", &path))?;
    let pos = Pos {
        txid: Txid::ZERO.next(),
        post_apply_checksum: sums.total(),
    };
    let meta = make_meta(&RealDisk, &data_dir.metas(), name)?;
    Db::begin_at(
        name,
        &meta,
        pos,
        wall_ms(),
        &sums,
        LogOptions::new(ltx_meta),
    )
}

impl Store {
    /// Makes a synced file a database that is at the position of `state`.
    ///
    /// The file gets its name first. A log without its file would stand for a removed database.
    pub fn take_in(
        &self,
        name: &DbName,
        from: &Path,
        state: &RestoredState,
    ) -> Result<(), DbError> {
        let (node, main) = (&self.node, self.node.dirs.files.join(name.as_str()));
        let place = || {
            let (file, dir) = (File::open(from)?, main.parent().unwrap_or(&main));
            let sums = PageChecksums::scan(&file, state.page_size, state.page_count, 1)?;
            owner::create_dirs(dir, state.permissions.map(|(_, owner)| owner))?;
            owner::as_copy(&file, dir, state.permissions)?;
            node.disk
                .rename(steps::ADOPT_RENAME, from, &main)
                .map(|()| sums)
        };
        let sums = place().map_err(DbError::io("write", &main))?;
        let _making = self.making.lock();
        // A start that died here has left a database without pages.
        let meta = match self.dbs.write().remove(name) {
            Some(db) => db.paths().meta.clone(),
            None => make_meta(&*node.disk, &node.dirs.metas, name)?,
        };
        Db::begin_at(
            name,
            &meta,
            state.pos,
            state.time_ms,
            &sums,
            node.log_options,
        )?;
        let db = self.open_db(name, &meta, Trust::Nothing)?;
        self.dbs.write().insert(name.clone(), Arc::new(db));
        (Path::new(name.as_str()).ancestors()).for_each(|path| node.invalidate_name(path));
        node.hub.publish(name);
        Ok(())
    }
}
